//! What LDK and the wallet hold for each account, read from their own state and never from the ledger.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use holdfast_commit::queue::CommitLock;
use holdfast_encoding::EncodedManager;
use holdfast_model::Account;
use lightning::{
    chain::channelmonitor::{ANTI_REORG_DELAY, Balance, BalanceSource},
    ln::{
        channel_state::{
            ChannelDetails, InboundHTLCDetails, InboundHTLCStateDetails as Inbound, OutboundHTLCDetails,
            OutboundHTLCStateDetails as Outbound,
        },
        types::ChannelId,
    },
    util::sweep::OutputSpendStatus,
};

use super::{Books, Ledger, LedgerParts, coin};
use crate::channels::recovery::record;

/// An account is at rest while this does not change.
#[derive(Clone, Debug, PartialEq)]
pub enum Holding {
    Wallet {
        msat: i64,
    },
    Open(OpenChannel),
    /// The chain has yet to decide how much we get.
    Closing,
    /// Only outputs that nobody else can spend are left.
    Closed {
        msat: i64,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct OpenChannel {
    update_id: u64,
    /// The capacity while our funding transaction is unconfirmed. The wallet's account has that money until then.
    unfunded_msat: i64,
    inbound: Vec<InboundHTLCDetails>,
    outbound: Vec<OutboundHTLCDetails>,
}

/// With more possible balances than this, one of them would match by chance.
const MOST_BALANCES: usize = 1024;

impl OpenChannel {
    fn new(channel: ChannelDetails, update_id: u64) -> Self {
        let is_unfunded = channel.is_outbound && channel.confirmations.unwrap_or(0) == 0;
        let unfunded_msat = if is_unfunded { channel.channel_value_satoshis.cast_signed() * 1000 } else { 0 };
        let (inbound, outbound) = (channel.pending_inbound_htlcs, channel.pending_outbound_htlcs);
        Self { update_id, unfunded_msat, inbound, outbound }
    }

    /// The balances that the account may have, given LDK's share; none if there are too many.
    ///
    /// LDK changes the share only when both sides have removed an HTLC, but a payment may be booked as soon as its
    /// preimage is known. Until then, each such HTLC counts wholly or not at all.
    pub fn balances(&self, share_msat: u64) -> BTreeSet<i64> {
        let claimed =
            self.inbound.iter().filter(|htlc| htlc.state == Some(Inbound::AwaitingRemoteRevokeToRemoveFulfill));
        // LDK shows an HTLC as committed until the peer signs for its claim.
        let offered = self.outbound.iter().filter(|htlc| {
            matches!(htlc.state, Some(Outbound::Committed | Outbound::AwaitingRemoteRevokeToRemoveSuccess))
        });
        let changes = claimed.map(|htlc| htlc.amount_msat.cast_signed());
        let mut balances = BTreeSet::from([share_msat.cast_signed() - self.unfunded_msat]);
        for change in changes.chain(offered.map(|htlc| -htlc.amount_msat.cast_signed())) {
            balances = balances.iter().flat_map(|msat| [*msat, msat + change]).collect();
            if balances.len() > MOST_BALANCES {
                return BTreeSet::new();
            }
        }
        balances
    }
}

impl Ledger {
    /// `None` in the middle of a reorganisation, or while transactions wait to be booked.
    pub(super) fn holdings(&self, _: &CommitLock<'_>) -> Option<BTreeMap<Account, Holding>> {
        let LedgerParts { manager, monitors, sweeper, wallet, spends, unfunded, kv, .. } = &self.parts;
        let tip = manager.current_best_block();
        let mut open: HashMap<_, _> = manager.list_channels().into_iter().map(|one| (one.channel_id, one)).collect();
        let Books { journal, channels } = &*self.books();
        let coins_sat = journal.coins_sat().filter(|_| wallet.best_block().block_hash == tip.block_hash)?;
        let mut all = BTreeMap::from([(Account::Wallet, Holding::Wallet { msat: coins_sat.cast_signed() * 1000 })]);

        let reorganised = spends.unconfirmed();
        for (id, book) in channels {
            let holding = match (monitors.get_monitor(*id), open.remove(id)) {
                (Ok(monitor), Some(channel)) => {
                    Holding::Open(OpenChannel::new(channel, monitor.get_latest_update_id()))
                }
                // LDK does not notice a reorganisation of more than six blocks.
                _ if reorganised.iter().any(|tx| book.is_spent_by(tx)) => Holding::Closing,
                // The monitor finds nothing in a commitment that is newer than the database.
                _ if record::may_find_more(kv, *id) => Holding::Closing,
                (Ok(monitor), None) => {
                    let is_deep = |(_, height, _): &(_, u32, _)| height + ANTI_REORG_DELAY <= tip.height + 1;
                    let left_sat: Option<u64> = unfunded.left_in(&monitor).iter().map(certain_sat).sum();
                    match left_sat.filter(|_| monitor.get_relevant_txids().iter().all(is_deep)) {
                        Some(sat) => Holding::Closed { msat: sat.cast_signed() * 1000 },
                        None => Holding::Closing,
                    }
                }
                (Err(()), _) => Holding::Closed { msat: 0 },
            };
            all.insert(Account::Channel(id.0), holding);
        }
        for output in sweeper.tracked_spendable_outputs() {
            let (Some(id), (outpoint, sat)) = (output.channel_id, coin(&output.descriptor)) else { continue };
            // The sweeper misses a rescue that came before it got the output.
            let is_spent = matches!(output.status, OutputSpendStatus::PendingThresholdConfirmations { .. })
                || wallet.spenders(outpoint).iter().any(|txid| journal.has(txid));
            if let Holding::Closed { msat } = all.entry(Account::Channel(id.0)).or_insert(Holding::Closed { msat: 0 })
                && !is_spent
            {
                *msat += sat.cast_signed() * 1000;
            }
        }
        Some(all)
    }
}

/// What a balance of a closed channel is certain to bring in. `None` if that is still open.
fn certain_sat(balance: &Balance) -> Option<u64> {
    match balance {
        Balance::ClaimableAwaitingConfirmations {
            amount_satoshis, source: BalanceSource::HolderForceClosed, ..
        } => Some(*amount_satoshis),
        // It is the peer's unless we learn the preimage, and the peer need never take it back.
        Balance::MaybePreimageClaimableHTLC { .. } => Some(0),
        _ => None,
    }
}

/// Our share of each of these channels in millisatoshi, without HTLCs in flight. LDK shows it only in its encoding.
pub fn shares(manager: &[u8], is_open: impl Fn(&ChannelId) -> bool) -> HashMap<ChannelId, u64> {
    let channels = EncodedManager::parse(manager).into_iter().flat_map(|manager| manager.channels);
    channels.filter(|channel| is_open(&channel.id)).map(|channel| (channel.id, channel.share_msat)).collect()
}

#[cfg(test)]
mod tests {
    use lightning::types::payment::PaymentHash;

    use super::*;

    fn channel(inbound: &[(u64, Inbound)], outbound: &[(u64, Outbound)]) -> OpenChannel {
        let (payment_hash, cltv_expiry, is_dust) = (PaymentHash([0; 32]), 0, false);
        let inbound = inbound.iter().cloned().map(|(amount_msat, state)| InboundHTLCDetails {
            htlc_id: 0,
            amount_msat,
            cltv_expiry,
            payment_hash,
            state: Some(state),
            is_dust,
        });
        let outbound = outbound.iter().cloned().map(|(amount_msat, state)| OutboundHTLCDetails {
            htlc_id: None,
            amount_msat,
            cltv_expiry,
            payment_hash,
            state: Some(state),
            skimmed_fee_msat: None,
            is_dust,
        });
        OpenChannel { update_id: 0, unfunded_msat: 0, inbound: inbound.collect(), outbound: outbound.collect() }
    }

    #[test]
    fn only_an_htlc_that_may_be_settled_excuses_a_difference_and_only_its_own_amount() {
        let inbound = [(1, Inbound::Committed), (20, Inbound::AwaitingRemoteRevokeToRemoveFulfill)];
        let outbound = [(300, Outbound::Committed), (4, Outbound::AwaitingRemoteRevokeToRemoveFailure)];
        assert_eq!(channel(&inbound, &outbound).balances(1000), [700, 720, 1000, 1020].into());
        let many: Vec<_> = (0..483).map(|number| (1 << (number % 30), Outbound::Committed)).collect();
        assert!(channel(&[], &many).balances(1 << 40).is_empty());
    }
}
