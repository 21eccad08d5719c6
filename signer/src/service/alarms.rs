//! Warns operators of a danger that the signer cannot prevent: a replica that does nothing while a peer takes our
//! money.

use std::collections::BTreeMap;

use bitcoin::Network;
use holdfast_proto::signer::v1;
use prost::Message;

use super::signer::SignerCore;
use crate::{
    clock::now_ms,
    rules::{channel::ChannelState, spending::Books},
};

/// When money can be lost, and in which channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deadline {
    /// Blocks from now. Negative if the deadline has passed.
    pub(super) blocks: i64,
    pub(super) channel: [u8; 32],
}

/// A peer closed its channel with a transaction that it should not have sent. At the deadline, it can take all of the
/// money.
const BREACH: &str = "breach";
/// The next node has claimed a payment, or still can although the HTLC has expired. After the deadline, the previous
/// node can take back what it owes us for it. Honest payments are in this state for a moment.
const PAYMENT: &str = "payment";
/// When 36 blocks are left, LDK closes the channel and claims the payment. Its claim is final before this threshold.
const LATE_PAYMENT: i64 = 24;
/// In seconds. Mainnet practically never goes this long without a block.
const SILENCE: u64 = 3 * 3600;

impl SignerCore {
    /// The nearest deadline of each kind.
    pub(super) fn deadlines(&self) -> BTreeMap<&'static str, Deadline> {
        self.guard.look(|draft| {
            let height = draft.chain().height;
            let (mut nearest, mut by_hash) = (BTreeMap::new(), BTreeMap::new());
            let mut add = |what, at: u32, channel| {
                let deadline = Deadline { blocks: i64::from(at) - i64::from(height), channel };
                nearest
                    .entry(what)
                    .and_modify(|known: &mut Deadline| *known = deadline.min(*known))
                    .or_insert(deadline);
            };
            for (keys_id, channel) in draft.channels() {
                if let Some(closed) = channel.sightings.unpunished() {
                    add(BREACH, closed + contest_delay(channel), keys_id);
                }
                let claimed = channel.ledger.htlcs().filter(|(htlc, preimage)| htlc.outgoing && preimage.is_some());
                for hash in channel.ledger.overdue(height).chain(claimed.map(|(htlc, _)| htlc.hash)) {
                    let until = by_hash.entry(hash).or_insert_with(|| {
                        let channels = draft.channels_with(&hash).into_iter().map(|id| draft.channel(&id));
                        let unclaimed = channels.filter(|channel| !channel.sightings.has_claimed(&hash));
                        unclaimed.filter_map(|channel| channel.ledger.claimable_until(&hash)).min()
                    });
                    if let Some(at) = *until {
                        add(PAYMENT, at, keys_id);
                    }
                }
            }
            nearest
        })
    }

    /// Logs the deadlines that need an operator. Call this after each new block.
    pub(super) fn warn_of_deadlines(&self) {
        for (what, Deadline { blocks, channel }) in self.deadlines() {
            let channel = hex::encode(channel);
            match what {
                BREACH => {
                    tracing::error!(blocks, channel, "a peer closed a channel with an old state: punish it in time")
                }
                _ if blocks <= LATE_PAYMENT => {
                    tracing::error!(blocks, channel, "a payment is overdue: claim it on the chain, or it is lost");
                }
                _ => {}
            }
        }
    }

    /// The age of the newest block by its timestamp, which only a miner can choose.
    pub(super) fn chain_age_seconds(&self) -> Option<u64> {
        let newest = self.guard.look(|draft| draft.chain().time())?;
        Some((now_ms() / 1000).saturating_sub(newest.into()))
    }

    /// Logs when no block has come for hours, and when one comes again. Returns whether none comes.
    pub(super) fn warn_of_silence(&self, was_silent: bool) -> bool {
        let is_silent = self.network != Network::Regtest && self.chain_age_seconds() > Some(SILENCE);
        match (was_silent, is_silent) {
            (false, true) => {
                tracing::error!("the signer has seen no new block for three hours: is the leader hiding them?")
            }
            (true, false) => tracing::info!("the signer sees new blocks again"),
            _ => {}
        }
        is_silent
    }
}

/// How long the peer has to wait for its money after it has closed the channel.
fn contest_delay(channel: &ChannelState) -> u32 {
    let parameters = channel.fundings.first().map(|funding| funding.parameters.encoded.as_slice());
    let parameters = parameters.and_then(|encoded| v1::ChannelParameters::decode(encoded).ok());
    parameters.map_or(0, |parameters| parameters.holder_selected_contest_delay)
}
