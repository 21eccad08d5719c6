//! An honest node pays nothing, and a thief gets nothing.
//!
//! - [`honest`]: a node and its peers follow BOLT 2, and nothing that they do may cost anything;
//! - [`search`]: a thief tries everything in small worlds; [`thief`]: and at random in larger ones;
//! - [`oracle`]: whether the thief has stolen something. It knows nothing of the rules;
//! - [`cases`]: single thefts, each beside an honest case; [`bids`]: the fees of the watchtower;
//! - [`amounts`], [`updates`], [`queries`], [`grants`], [`steps`]: tables of edge cases, most in the notation of [`sketch`].

mod amounts;
mod bids;
mod cases;
mod grants;
mod honest;
mod node;
mod oracle;
mod queries;
mod search;
mod sketch;
mod steps;
mod thief;
mod updates;

use bitcoin::secp256k1::SecretKey;
use lightning::{
    ln::{
        chan_utils::{ChannelPublicKeys, ChannelTransactionParameters},
        channel_keys::{DelayedPaymentBasepoint, HtlcBasepoint, RevocationBasepoint},
    },
    types::features::ChannelTypeFeatures,
};

use self::node::Node;
use super::*;
use crate::channel::Bytes;

/// The height of the chain.
const HEIGHT: u32 = 1000;
/// The amount of an HTLC in small worlds.
const UNIT: u64 = 1_000_000;

/// A channel with its first commitments, and a funding output on the chain.
fn opened(balance_msat: u64) -> Ledger {
    let mut ledger = Ledger { book: Book::funded_with(balance_msat), backed: true, ..Ledger::default() };
    for side in [Side::Holder, Side::Counterparty] {
        ledger.commit(FundingSpend::Commitment(side, 0), &Money { balance_msat, ..Money::default() });
    }
    ledger
}

/// The numbers of the unrevoked commitments of a side. The thieves' commitments keep them, so that equal states are equal.
const OLDER: u64 = 1;
const NEWER: u64 = 2;

/// Records the next commitment, which becomes [`NEWER`]. The one before becomes [`OLDER`].
fn commit_next(ledger: &mut Ledger, side: Side, money: &Money) {
    ledger.commit(FundingSpend::Commitment(side, NEWER + 1), money);
    let [older, newer] = [OLDER, NEWER].map(|number| FundingSpend::Commitment(side, number).index());
    ledger.balances.swap(older, newer);
    for htlc in &mut ledger.htlcs {
        let (before, after) = (htlc.state(older), htlc.state(newer));
        htlc.set(older, after);
        htlc.set(newer, before);
    }
}

/// A payment hash. It is also its own preimage.
fn hash(number: u64) -> Digest {
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&number.to_be_bytes());
    Bytes(hash)
}

/// An HTLC of one unit for the first payment.
fn htlc(outgoing: bool, expiry: u32) -> Listed {
    Listed { hash: hash(0), outgoing, expiry, amount_msat: UNIT }
}

const VALUE_SAT: u64 = 1_000_000;

/// Only the funder, the type and the value matter here.
fn parameters(we_fund: bool, anchors: bool) -> ChannelTransactionParameters {
    let key = SecretKey::from_slice(&[1; 32]).unwrap().public_key(&bitcoin::secp256k1::Secp256k1::new());
    ChannelTransactionParameters {
        holder_pubkeys: ChannelPublicKeys {
            funding_pubkey: key,
            revocation_basepoint: RevocationBasepoint(key),
            payment_point: key,
            delayed_payment_basepoint: DelayedPaymentBasepoint(key),
            htlc_basepoint: HtlcBasepoint(key),
        },
        holder_selected_contest_delay: 144,
        is_outbound_from_holder: we_fund,
        counterparty_parameters: None,
        funding_outpoint: None,
        splice_parent_funding_txid: None,
        channel_type_features: match anchors {
            true => ChannelTypeFeatures::anchors_zero_htlc_fee_and_dependencies(),
            false => ChannelTypeFeatures::only_static_remote_key(),
        },
        channel_value_satoshis: VALUE_SAT,
    }
}

/// Random numbers from a seed (SplitMix64).
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % sides
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.roll(from.len() as u64) as usize]
    }
}

/// A number from the environment, for longer runs.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}
