//! Limits what closes and breaches can cost: `commitment-feerate`, `loss-bound`.
//!
//! The kernel counts our balance before the fees of a close. So a thief could burn it as fees: with a commitment that is
//! mostly fee, with hundreds of HTLCs that are not worth a claim, or with thousands of channels. Each has a fixed limit:
//!
//! 1. No commitment has more HTLCs than the channel has [`slots`]. That also limits those without an output.
//! 2. No commitment or close pays more than a fixed fee, even if the peer pays it. The peer can later send us the same
//!    money, and then publish the old commitment.
//! 3. A channel needs [`places`], or the order of an operator without a cap, before any money of ours can enter it.
//!
//! [`cost`] adds up the worst case. None of this draws on a purse, so a peer can hold up only their own channel.

pub(crate) mod cost;
pub mod places;

use std::collections::BTreeSet;

use holdfast_proto::closing::{self, ANCHORS_SAT, DUST_SAT, MOST_HTLCS};

use crate::{
    Refusal, Rule,
    bound::Bound,
    channel::{Admission, ChannelState, Closing, Funding, TxId},
    orders::Purpose,
    pass::Pass,
    spending::{Books, budget::has_pass},
};

/// Judges a channel's next record. A channel may always repeat a fee or a number of HTLCs that it has had before.
pub(crate) fn check(books: &mut dyn Books, keys_id: &[u8; 32], next: &mut ChannelState) -> Result<(), Refusal> {
    let before = books.channel(keys_id);
    let Closing { most_fee_sat, most_htlcs, .. } = next.closing;
    let slots = slots(keys_id);
    if most_htlcs > before.closing.most_htlcs.max(slots) {
        return Rule::LossBound.refuse(format!(
            "the commitment has {most_htlcs} HTLCs, and the channel was opened with {slots} slots: force-close it"
        ));
    }
    let limit_sat = fee_limit_sat(books.bound(), keys_id, before);
    if most_fee_sat > limit_sat {
        let why = format!(
            "the fee is {most_fee_sat}sat, and rules.max_commitment_fee_sat allows this channel {limit_sat}sat"
        );
        let pass = Pass { purpose: fee_pass(next), msat: most_fee_sat.saturating_mul(1000) };
        pass.demand(&|pass| has_pass(books, pass), Rule::CommitmentFeerate, why)?;
    }
    let is_paying = !next.ledger.is_settled() && next.ledger != before.ledger;
    if is_paying && !places::is_closed(books, next) {
        places::admit(books, keys_id, next, Admission::Placed)?;
    }
    Ok(())
}

/// Admits a channel that we are about to fund.
pub(crate) fn fund(books: &mut dyn Books, keys_id: &[u8; 32], admission: Admission) -> Result<(), Refusal> {
    let mut channel = books.channel(keys_id).clone();
    channel.closing.is_funded = true;
    places::admit(books, keys_id, &mut channel, admission)?;
    books.set_channel(*keys_id, channel);
    Ok(())
}

/// Stops counting the channels that these transactions would have funded, because none of them can confirm any more.
pub(crate) fn forget_fundings(books: &mut dyn Books, replaced: &BTreeSet<TxId>) {
    for keys_id in books.channel_ids() {
        let channel = books.channel(&keys_id);
        if matches!(&channel.fundings[..], [funding] if replaced.contains(&funding.outpoint.txid)) {
            let closing = Closing { is_funded: false, admission: None, last_day: None, ..channel.closing };
            store(books, &keys_id, closing);
        }
    }
}

/// Lets the channels of a guard of version 0.5 or earlier keep their terms.
pub(crate) fn inherit(books: &mut dyn Books) {
    // Those versions have not recorded fees, but the least that a penalty brings. Without a bound, that leaves out this much.
    const DUST_EXPOSURE_SAT: u64 = 1_000_000;
    let usual_sat = DUST_EXPOSURE_SAT + ANCHORS_SAT + 2 * DUST_SAT;
    for keys_id in books.channel_ids() {
        let channel = books.channel(&keys_id);
        if places::is_closed(books, channel) {
            continue;
        }
        let capacity_sat = channel.parameters().channel_value_sat;
        let penalties_sat =
            [channel.risk.penalty_sat, channel.penalty_msat.map(|msat| (msat / 1000).saturating_sub(usual_sat))];
        let burnt_sat = capacity_sat.saturating_sub(penalties_sat.into_iter().flatten().min().unwrap_or(capacity_sat));
        let is_open = channel.risk.is_funded || places::is_on_chain(channel) || channel.holder.newest > Some(0);
        let closing = Closing {
            most_fee_sat: channel.closing.most_fee_sat.max(burnt_sat),
            is_funded: channel.closing.is_funded || channel.risk.is_funded,
            admission: channel.closing.admission.or(is_open.then_some(Admission::Exempt)),
            ..channel.closing
        };
        store(books, &keys_id, closing);
    }
}

/// Returns how many HTLCs a channel can hold, as its leader has declared in the keys id.
///
/// Leaders of version 0.5 declare only the peer's, and other programs none. A false number takes places or holds the channel.
pub fn slots(keys_id: &[u8; 32]) -> u16 {
    let marked = |at: usize, mark: &[u8]| Some(u16::from_be_bytes(*keys_id[at..].strip_prefix(mark)?.first_chunk()?));
    let peers = marked(16, b"htlcs=").unwrap_or(MOST_HTLCS);
    marked(10, b"all=").unwrap_or(peers.saturating_add(MOST_HTLCS)).min(2 * MOST_HTLCS)
}

/// Returns the highest fee that needs no pass.
fn fee_limit_sat(bound: Bound, keys_id: &[u8; 32], channel: &ChannelState) -> u64 {
    bound.max_commitment_fee_sat.saturating_mul(closing::places(slots(keys_id))).max(channel.closing.most_fee_sat)
}

fn fee_pass(channel: &ChannelState) -> Purpose {
    Purpose::commitment_fee(&channel.fundings.first().map(Funding::output).unwrap_or_default())
}

fn store(books: &mut dyn Books, keys_id: &[u8; 32], closing: Closing) {
    if closing != books.channel(keys_id).closing {
        let next = ChannelState { closing, ..books.channel(keys_id).clone() };
        books.set_channel(*keys_id, next);
    }
}
