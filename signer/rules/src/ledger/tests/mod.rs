//! An honest node pays nothing, and a thief gets nothing.
//!
//! - [`honest`]: a node and its peers follow BOLT 2, and nothing that they do may cost anything;
//! - [`search`]: a thief tries everything in small worlds; [`thief`]: and at random in larger ones;
//! - [`oracle`]: whether the thief has stolen something. It knows nothing of the rules;
//! - [`cases`]: single thefts, each beside an honest case.
//!
//! Each condition of the ledger has a test that fails without it. To see that, make one of these changes:
//!
//! | condition | a change that a test must notice | test |
//! |---|---|---|
//! | `charge_balance`: our balance does not fall | never charge | `search::forward` |
//! | `worth`: in no transaction that can be broadcast | `min` becomes `max` | `search::forward` |
//! | `worth_at`: open payments do not change it | do not subtract what came in | `honest` |
//! | `worth_at`: what came in cannot be taken back | at least 0 | `search::forward` |
//! | `infer`: the peer gets a payment only for its preimage | do not ask for it | `search::forward` |
//! | `charge_payment`: what leaves has come in | never charge | `search::forward` |
//! | `charge_payment`: or an operator has ordered it | without `max(ordered)` | `honest` |
//! | `give_back`: what comes back was paid before | without `min(*charged)` | `cases::the_allowance_..` |
//! | `charge_balance`: income is not for the allowance | without `came_in` | `cases::income_does_not_refill_..` |
//! | `begin_day`: on the same day | never clear | `cases::the_allowance_..` |
//! | `outgoing`: counted if in any transaction | `max` becomes `min` | `search::forward` |
//! | `exposed_msat`: what was claimed counts as well | `Settled` counts nothing | `search::forward` |
//! | `incoming`: counted only if in every transaction | `min` becomes `max` | `search::forward` |
//! | `incoming`: in a channel that exists | without `backed` | `cases::a_channel_that_nobody_funded_..` |
//! | `exposed_msat`: over all channels | look only at this one's outgoing HTLCs | `search::several` |
//! | `exposed_msat`: whenever the peer claims | `EXPIRY_DELTA` is 39 | `search::expiries` |
//! | `exposed_msat`: what is about to expire covers nothing | `EXPIRED` is 5 | `cases::an_incoming_htlc_may_fail_..` |
//! | `exposed_msat`: income covers nothing | without `is_income` | `cases::income_cannot_be_passed_on` |
//! | `close_accounts`: if the payment is over in all channels | only in this one | `search::forward` |
//! | `is_over`: and in every transaction | in any | `search::forward` |
//! | `accept`, `settle`: everywhere at once | only in this channel | `search::forward`, the thefts |
//! | `accept`, `pay`: an order is carried out once | keep it | `search::order`, the thefts |
//! | `close`: what came in is ours then | do not raise `book_msat` | `search::receive` |
//! | `ended`: what is on the chain is not revoked | ignore it | `cases::what_is_on_the_chain_..` |
//! | `resolve_on_chain`: what the peer has claimed was paid | forget the HTLC | `cases::what_was_claimed_..` |
//! | `resolve_on_chain`: one timeout brings back one HTLC | end all of the hash | `cases::one_timeout_..` |
//! | `Money::of`: a fee counts if it is paid | trust the fee rate | `cases::a_fee_that_nobody_pays_..` |
//! | `Money::of`: only small HTLCs lack an output | do not check | `cases::htlcs_without_an_output_..` |

mod cases;
mod honest;
mod oracle;
mod search;
mod thief;

use bitcoin::secp256k1::SecretKey;
use lightning::{
    ln::{
        chan_utils::{ChannelPublicKeys, ChannelTransactionParameters},
        channel_keys::{DelayedPaymentBasepoint, HtlcBasepoint, RevocationBasepoint},
    },
    types::features::ChannelTypeFeatures,
};

use super::{cost::*, *};
use crate::channel::Bytes;

/// What the signer knows of a node's channels.
#[derive(Clone, Debug, Default)]
struct Node {
    ledgers: Vec<Ledger>,
    /// What may still be paid for a hash without being received.
    orders: BTreeMap<Digest, u64>,
    income: BTreeSet<Digest>,
}

/// The height of the chain.
const HEIGHT: u32 = 1000;
/// The amount of an HTLC in small worlds.
const UNIT: u64 = 1_000_000;

struct Others<'a> {
    node: &'a Node,
    of: usize,
}

impl Payments for Others<'_> {
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger> {
        let others = self.node.ledgers.iter().enumerate().filter(|(i, _)| *i != self.of);
        others.map(|(_, ledger)| ledger).filter(|ledger| ledger.has_payment(hash)).collect()
    }

    fn ordered_msat(&self, hash: &Digest) -> u64 {
        self.node.orders.get(hash).copied().unwrap_or(0)
    }

    fn claim_msat(&self) -> u64 {
        0
    }

    fn lapsed_msat(&self, _: &Digest) -> u64 {
        0
    }

    fn is_income(&self, hash: &Digest) -> bool {
        self.node.income.contains(hash)
    }

    fn height(&self) -> u32 {
        HEIGHT
    }
}

impl Node {
    /// A node with these balances in its channels.
    fn new(balances_msat: &[u64]) -> Self {
        Self { ledgers: balances_msat.iter().map(|msat| opened(*msat)).collect(), ..Self::default() }
    }

    /// Returns what a change of a channel costs, and its next ledger.
    fn judge(&self, of: usize, change: impl FnOnce(&mut Ledger)) -> (Cost, Ledger) {
        self.judge_with(of, true, change)
    }

    fn judge_with(&self, of: usize, is_complete: bool, change: impl FnOnce(&mut Ledger)) -> (Cost, Ledger) {
        let mut after = self.ledgers[of].clone();
        change(&mut after);
        let cost = compare(&self.ledgers[of], &mut after, is_complete, &Others { node: self, of });
        (cost, after)
    }

    /// Makes a change as `spending/settle.rs` does.
    fn accept(&mut self, of: usize, after: Ledger, cost: &Cost) {
        self.ledgers[of] = after;
        for Paid { hash, msat: paid_msat, .. } in &cost.paid {
            if let Some(left_msat) = self.orders.get_mut(hash) {
                *left_msat = left_msat.saturating_sub(*paid_msat);
            }
            self.ledgers.iter_mut().for_each(|ledger| ledger.close(hash));
        }
    }
}

/// A channel with its first commitments, and a funding output on the chain.
fn opened(balance_msat: u64) -> Ledger {
    let mut ledger = Ledger { book_msat: balance_msat as i64, backed: true, ..Ledger::default() };
    for side in [Side::Holder, Side::Counterparty] {
        ledger.commit(Place::Commitment(side, 0), &Money { balance_msat, ..Money::default() });
    }
    ledger
}

/// The numbers of the unrevoked commitments of a side. The thieves' commitments keep them, so that equal states are equal.
const OLDER: u64 = 1;
const NEWER: u64 = 2;

/// Records the next commitment, which becomes [`NEWER`]. The one before becomes [`OLDER`].
fn commit_next(ledger: &mut Ledger, side: Side, money: &Money) {
    ledger.commit(Place::Commitment(side, NEWER + 1), money);
    let [older, newer] = [OLDER, NEWER].map(|number| Place::Commitment(side, number).index());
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
