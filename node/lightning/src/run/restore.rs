//! The running node's part in noticing, and in accepting, that its database has [lost commits](crate::restore).

use holdfast_model::Effect;
use holdfast_proto::{error::Error, lightning::parse, node::v1, signer::v1::Progress};
use lightning::ln::channelmanager::RecentPaymentDetails;
use tokio::task::{block_in_place, spawn_blocking};

use super::LightningNode;
use crate::{
    calls::waiting::Withdrawal,
    commit::queue::CommitLock,
    gateways::{Spending, Subject},
    restore::Restore,
};

impl LightningNode {
    pub fn restore(&self) -> &Restore {
        &self.channels.restore
    }

    /// Waits until the database durably has a new count, which the signers should record.
    pub async fn next_progress(&self) -> Progress {
        let (restore, queue) = (self.restore(), self.calls.queue());
        loop {
            restore.due().await;
            if queue.take_updated() {
                restore.changed();
            }
            if let Some(progress) = restore.advance(block_in_place(|| self.onchain.wallet.next_indexes()))
                && queue.committed().await
            {
                return progress;
            }
        }
    }

    pub async fn accept_database_loss(&self) -> Result<v1::AcceptDatabaseLossResponse, Error> {
        if self.restore().behind().is_some() {
            self.read_journal().await?;
            self.payments.receiving.find_lost_deposits().await?;
        }
        let was_behind = block_in_place(|| self.calls.queue().with_state(|locked| self.accept_loss(locked)))?;
        self.calls.committed().await?;
        if was_behind {
            tracing::warn!("an operator has accepted that the database lost commits");
            self.restore().witnessed().await;
            // Channels resume, or are given up, only at the start of a connection.
            self.hub().peers().iter().for_each(|peer| self.hub().disconnect(&peer.node_id));
        }
        Ok(v1::AcceptDatabaseLossResponse { was_behind })
    }

    /// Carries out an operator's decision that every request has failed of which the signers know nothing.
    pub async fn decide_rest(&self) -> Result<(), Error> {
        self.calls.must_run()?;
        self.restore().admit()?;
        if self.restore().is_undecided() {
            // A payment that was being claimed at the loss may have got its receipt since.
            self.payments.receiving.find_lost_deposits().await?;
            self.restore().decide();
        }
        self.payments.sending.fail_unknown().await?;
        self.payments.sending.enter_unrepeated().await?;
        self.calls.committed().await
    }

    /// Learns from the signers which hashes the lost commits have dealt with. It is safe to repeat.
    async fn read_journal(&self) -> Result<(), Error> {
        let oldest_s = self.payments.sending.accepted.oldest_s().unwrap_or(u64::MAX);
        let since_s = self.payments.receiving.expiry.through_s().min(oldest_s);
        let mut after = 0;
        loop {
            let keys = self.keys().clone();
            let page = spawn_blocking(move || keys.payments_since(since_s, after)).await;
            let page = match page.map_err(|error| Error::Internal(format!("asking the signer: {error}")))? {
                // The signers are of version 0.5.
                Err(Error::Refused { rule, .. }) if rule == "order" => return Ok(()),
                page => page?,
            };
            for payment in &page.ordered {
                let hash = parse::array("payment_hash", &payment.payment_hash)?;
                self.payments.sending.note_lost_key(hash, &payment.order_digest).await?;
            }
            self.payments.receiving.find_listed_deposits(&page.received_hashes).await?;
            self.calls.committed().await?;
            after = page.listed_through;
            if after == 0 {
                return Ok(());
            }
        }
    }

    fn accept_loss(&self, locked: &CommitLock<'_>) -> Result<bool, Error> {
        self.calls.must_run()?;
        let withdrawals = Withdrawal::open(&self.onchain.kv)?;
        if let Some(indexes) = self.restore().lost_indexes() {
            self.onchain.wallet.skip_to(indexes);
        }
        if !self.restore().accept(locked, self.manager.list_channels().iter().map(|channel| channel.channel_id)) {
            return Ok(false);
        }
        self.restore().note_undecided();
        self.calls.queue().effect(Effect::CommitsLost);
        self.payments.sending.accepted.expire_all(locked);
        self.payments.sending.end_superseded(locked);
        self.onchain.give_up_withdrawals(locked, withdrawals);
        // Denials were lost too.
        self.gateways.deny(Subject::All(Spending::Payments));
        self.gateways.deny(Subject::All(Spending::Withdrawals));
        for payment in self.manager.list_recent_payments() {
            // The refund may have been claimed since, and would be paid again.
            if let RecentPaymentDetails::AwaitingInvoice { payment_id } = payment {
                self.manager.abandon_payment(payment_id);
            }
        }
        Ok(true)
    }
}
