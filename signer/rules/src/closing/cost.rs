//! Adds up what closes, breaches and claims can cost in a day, while the defended fee rate is enough.
//!
//! With the default settings, the most expensive close costs:
//!
//! | for | at 100 sat/vB |
//! |---|--:|
//! | the commitment's fee | 1,450,000 sat |
//! | a child that gets it confirmed (CPFP) | 606,500 sat |
//! | a claim of 50,400 sat for each HTLC and both balances | 6,552,000 sat |
//! | **one place** | **8,608,500 sat** |

use super::{fee_limit_sat, fee_pass, places, slots};
use crate::{
    bound::Bound,
    channel::{Admission, ChannelState},
    spending::{Books, budget::noted_msat},
};

/// Returns the closing cost of all places, free or taken, and of the channels that need none.
pub fn total_sat(books: &dyn Books) -> u64 {
    let bound = books.bound();
    let places = bound.channel_places.max(places::taken(books));
    let places_sat = bound.prices.places_sat(places, bound.max_commitment_fee_sat);
    books
        .channel_ids()
        .iter()
        .map(|keys_id| beside_places_sat(books, bound, keys_id))
        .fold(places_sat, u64::saturating_add)
}

fn beside_places_sat(books: &dyn Books, bound: Bound, keys_id: &[u8; 32]) -> u64 {
    let channel = books.channel(keys_id);
    let limit_sat = fee_limit_sat(bound, keys_id, channel);
    let fee_sat = || limit_sat.max(noted_msat(books, &fee_pass(channel)) / 1000);
    let was_admitted = channel.closing.admission.is_some();
    let stake_sat = match places::admission(books, channel) {
        Some(Admission::Placed) => return fee_sat() - limit_sat,
        // Deposits can fill it during the attack.
        Some(Admission::Exempt) => channel.parameters().channel_value_sat,
        None if places::is_closed(books, channel) => {
            let claims_sat = bound.prices.claim_sat() * channel.sightings.outputs.len() as u64;
            claims_sat.max(htlcs_msat(channel).div_ceil(1000))
        }
        None if channel.ledger.is_enforceable() || was_admitted && !places::is_cancelled(channel) => {
            channel.ledger.most_msat().div_ceil(1000)
        }
        None => 0,
    };
    // Without anchors, nobody can raise a commitment's fee, so all of our money can stay frozen.
    if stake_sat == 0 || !channel.has_anchors() {
        return stake_sat;
    }
    // The same money can justify the fee of a child, and then that of its own claim.
    bound.prices.close_sat(slots(keys_id).max(channel.closing.most_htlcs), fee_sat()).min(stake_sat.saturating_mul(2))
}

fn htlcs_msat(channel: &ChannelState) -> u64 {
    channel.ledger.htlcs().map(|(htlc, _)| htlc.amount_msat).fold(0, u64::saturating_add)
}
