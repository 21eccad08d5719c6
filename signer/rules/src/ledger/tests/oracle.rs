//! Computes our worst-case balance. Knows commitments and preimages, and none of the rules.

use super::*;

/// How many blocks we need to claim an incoming HTLC after the peer has claimed the outgoing one.
const BLOCKS_TO_CLAIM: u32 = 40;

/// The least that we end up with, whichever commitments the peers broadcast, and whenever they reveal a preimage. `live` has
/// those commitments of each channel that can still be broadcast, and `known` the hashes whose preimages we have.
pub fn worst(live: &[Vec<&Money>], known: &BTreeSet<Digest>) -> u64 {
    after_broadcasts(live, &mut vec![], known)
}

fn after_broadcasts<'a>(live: &[Vec<&'a Money>], broadcast: &mut Vec<&'a Money>, known: &BTreeSet<Digest>) -> u64 {
    let Some((channel, others)) = live.split_first() else { return after_claims(broadcast, known) };
    let outcomes = channel.iter().map(|money| {
        broadcast.push(money);
        let least = after_broadcasts(others, broadcast, known);
        broadcast.pop();
        least
    });
    outcomes.min().unwrap_or(0)
}

fn after_claims(broadcast: &[&Money], known: &BTreeSet<Digest>) -> u64 {
    let htlcs: Vec<&Listed> = broadcast.iter().flat_map(|money| &money.htlcs).collect();
    let hashes: BTreeSet<Digest> = htlcs.iter().map(|htlc| htlc.hash).collect();
    let of_payment = |hash: &Digest| {
        let htlcs: Vec<&Listed> = htlcs.iter().filter(|htlc| htlc.hash == *hash).copied().collect();
        least_of_payment(&htlcs, known.contains(hash))
    };
    broadcast.iter().map(|money| money.balance_msat).chain(hashes.iter().map(of_payment)).sum()
}

/// What the HTLCs of one payment leave us at worst.
fn least_of_payment(htlcs: &[&Listed], is_known: bool) -> u64 {
    let sum = |is_ours: &dyn Fn(&Listed) -> bool| -> u64 {
        htlcs.iter().filter(|htlc| is_ours(htlc)).map(|htlc| htlc.amount_msat).sum()
    };
    if is_known {
        // The peer claims at once, and so do we.
        return sum(&|htlc| !htlc.outgoing);
    }
    let never_claimed = sum(&|htlc| htlc.outgoing);
    let claimed_at = |moment: u32| {
        sum(&|htlc| match htlc.outgoing {
            true => htlc.expiry < moment,
            false => htlc.expiry >= moment + BLOCKS_TO_CLAIM,
        })
    };
    let moments = htlcs.iter().filter(|htlc| htlc.outgoing).map(|htlc| claimed_at(htlc.expiry));
    moments.fold(never_claimed, u64::min)
}
