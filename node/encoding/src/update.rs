//! The steps of a monitor update, as `ChannelMonitorUpdate::write` encodes them.
//!
//! Its tests are in `node/commit/src/update_tests.rs`.

use bitcoin::Txid;
use lightning::{
    chain::channelmonitor::ChannelMonitorUpdate,
    ln::chan_utils::{HTLCOutputInCommitment, HolderCommitmentTransaction},
    types::payment::PaymentPreimage,
    util::ser::Writeable,
};

use crate::scanner::{Field, Field::*, Scanner};

// Types of steps. The first two are `LatestHolderCommitmentTXInfo` and `LatestCounterpartyCommitmentTXInfo`.
const HOLDER_COMMITMENT: u8 = 0;
const COUNTERPARTY_COMMITMENT: u8 = 1;
const PAYMENT_PREIMAGE: u8 = 2;
const COMMITMENT_SECRET: u8 = 3;
const CHANNEL_FORCE_CLOSED: u8 = 4;

/// Whether an update contains nothing but a secret with which the peer revokes its old commitment.
pub fn is_revocation(update: &[u8]) -> bool {
    steps(update).is_some_and(|steps| matches!(steps[..], [(COMMITMENT_SECRET, _)]))
}

/// Whether an update has a commitment of ours in which the peer has claimed HTLCs that we offered.
pub fn has_claims(update: &[u8]) -> bool {
    contents(update, HOLDER_COMMITMENT).any(|step| step.record(1).is_some_and(|claimed| !claimed.0.is_empty()))
}

/// Whether an open channel's monitor only takes note of this update, and neither signs nor broadcasts.
pub fn is_off_chain(update: &[u8]) -> bool {
    let noted = [HOLDER_COMMITMENT, COUNTERPARTY_COMMITMENT, PAYMENT_PREIMAGE, COMMITMENT_SECRET];
    steps(update).is_some_and(|steps| steps.iter().all(|(kind, _)| noted.contains(kind)))
}

/// Whether an update has a new commitment or a revocation. A monitor whose channel is closing refuses those.
pub fn changes_commitments(update: &[u8]) -> bool {
    let changes = [HOLDER_COMMITMENT, COUNTERPARTY_COMMITMENT, COMMITMENT_SECRET];
    steps(update).is_none_or(|steps| steps.iter().any(|(kind, _)| changes.contains(kind)))
}

pub fn preimages(update: &[u8]) -> impl Iterator<Item = PaymentPreimage> {
    contents(update, PAYMENT_PREIMAGE).filter_map(|step| step.record(0)?.read())
}

/// Our new commitments, each with its HTLCs that have no output.
pub fn our_commitments(update: &[u8]) -> impl Iterator<Item = (HolderCommitmentTransaction, Trimmed)> {
    contents(update, HOLDER_COMMITMENT).filter_map(|step| {
        // Each HTLC comes with a signature and a source.
        Some((step.record(0)?.read()?, trimmed(step.record(2)?, &[Optional, Optional])?))
    })
}

/// The HTLCs without an output in this new commitment of the peer.
pub fn their_trimmed(update: &[u8], txid: Txid) -> Option<Trimmed> {
    let is_wanted = |step: &Scanner<'_>| step.record(0).and_then(|mut found| found.read::<Txid>()) == Some(txid);
    // Each HTLC comes with a source.
    trimmed(contents(update, COUNTERPARTY_COMMITMENT).find(is_wanted)?.record(6)?, &[Optional])
}

/// The same update without the broadcast, if it does nothing but force-close the channel with one.
// The caller has LDK's decoder of updates already. Optimising a copy here would take most of this crate's build time.
#[inline]
pub fn without_broadcast(update: &ChannelMonitorUpdate) -> Option<ChannelMonitorUpdate> {
    let mut bytes = update.encode();
    let mut rest = Scanner(&bytes);
    rest.skip(HEAD)?;
    let (1, CHANNEL_FORCE_CLOSED) = rest.read::<(u64, u8)>()? else { return None };
    // The first record is `should_broadcast`. The HTLCs that the peer has just failed may follow it.
    let failed = rest.sized()?.0.strip_prefix(&[0, 1, 1])?;
    let flag = rest.since(&bytes).len() - failed.len() - 1;
    bytes[flag] = 0;
    Scanner(&bytes).read()
}

type Trimmed = Vec<HTLCOutputInCommitment>;

fn trimmed(list: Scanner<'_>, after_each: &[Field]) -> Option<Trimmed> {
    let mut htlcs: Trimmed = list.all(|rest| {
        let htlc = rest.read()?;
        rest.skip(after_each).map(|()| htlc)
    })?;
    htlcs.retain(|htlc| htlc.transaction_output_index.is_none());
    Some(htlcs)
}

/// The TLV streams of the steps of one type.
fn contents(update: &[u8], kind: u8) -> impl Iterator<Item = Scanner<'_>> {
    steps(update).into_iter().flatten().filter(move |(of, _)| *of == kind).map(|(_, content)| content)
}

/// The version and the number of an update.
const HEAD: &[Field] = &[Version(1), Bytes(8)];

fn steps(update: &[u8]) -> Option<Vec<(u8, Scanner<'_>)>> {
    let mut rest = Scanner(update);
    rest.skip(HEAD)?;
    rest.list(|rest| Some((rest.read()?, rest.sized()?)))
}
