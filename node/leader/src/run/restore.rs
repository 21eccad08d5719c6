//! The running node's part in noticing, and in accepting, that its database has [lost commits](holdfast_requests::restore).

use std::cmp;

use holdfast_commit::queue::CommitLock;
use holdfast_model::{Effect, PaymentFilter};
use holdfast_onchain::{
    labels::{self, Kind, skip_lost_addresses},
    withdrawals::record::Withdrawal,
};
use holdfast_payments::sending::notes::Notes;
use holdfast_proto::{
    error::Error,
    node::v1,
    signer::v1::{PaymentNote, Progress},
};
use holdfast_requests::{
    calls::parse,
    gateways::{Spending, Subject},
    restore::{OWNER_LOST, Restore},
};
use holdfast_wallet::SIGNERS_WINDOW;
use lightning::ln::channelmanager::RecentPaymentDetails;
use tokio::task::{block_in_place, spawn_blocking};

use super::{LightningNode, listen::peer_of_unspent};

/// The journal's times come from the signers' clocks, so the node reads it from this much earlier. That repeats nothing.
const OVERLAP_S: u64 = 15 * 60;
/// After an old image, the wallet leaves out at least this many addresses, because an operator's books may lack some.
const LOST_ADDRESSES: u32 = 1000;
/// Names the newest address of books that have none.
const NO_ADDRESS: &str = "none";
const NEWEST_ADDRESS: &str = "newest_address";

impl LightningNode {
    pub fn restore(&self) -> &Restore {
        &self.channels.restore
    }

    /// Fails while the node is held, or still listens to its peers after a moment.
    pub async fn admit(&self) -> Result<(), Error> {
        self.requests.admit().await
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

    /// Accepts the loss, and skips the addresses up to the one that the request names.
    pub async fn accept_loss_and_skip(
        &self,
        request: v1::AcceptDatabaseLossRequest,
    ) -> Result<v1::AcceptDatabaseLossResponse, Error> {
        let next_index = match request.newest_address.trim() {
            "" => return self.accept_database_loss().await,
            NO_ADDRESS => 0,
            address => self.index_of(address).await? + 1,
        };
        let accepted = self.accept_database_loss().await?;
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                skip_lost_addresses(&self.onchain.wallet, &self.onchain.kv, [next_index, 0]);
                self.restore().note_addresses_skipped(locked);
            });
        });
        self.calls.committed().await?;
        self.restore().witnessed().await;
        Ok(v1::AcceptDatabaseLossResponse { needs_newest_address: false, ..accepted })
    }

    async fn index_of(&self, address: &str) -> Result<u32, Error> {
        let address = parse::address(address, self.onchain.network).map_err(|error| match error {
            Error::Misuse { why, .. } => Error::misuse(NEWEST_ADDRESS, why),
            other => other,
        })?;
        let (wallet, script) = (self.onchain.wallet.clone(), address.script_pubkey());
        let found = spawn_blocking(move || wallet.receive_index(&script)).await;
        found.map_err(|error| Error::Internal(format!("searching for an address: {error}")))?.ok_or_else(|| {
            let why = format!(
                "{address} is no deposit address of this wallet, or over {SIGNERS_WINDOW} ahead of those that it knows: \
                 check it, or name an older one first"
            );
            Error::misuse(NEWEST_ADDRESS, why)
        })
    }

    pub async fn accept_database_loss(&self) -> Result<v1::AcceptDatabaseLossResponse, Error> {
        let _turn = self.payments.sending.beginning.take("lost commits").await;
        self.calls.must_run()?;
        let answer = |was_behind| v1::AcceptDatabaseLossResponse {
            was_behind,
            needs_newest_address: self.restore().needs_newest_address(),
        };
        if self.restore().behind().is_none() {
            return self.calls.committed().await.map(|()| answer(false));
        }
        self.restore().must_have_usable_guard()?;
        if self.restore().is_old_image() {
            // Nothing but its peer's word could show that one of these has not moved on.
            let open = self.channels.lost.iter().filter(|id| peer_of_unspent(&self.monitors, **id).is_some());
            block_in_place(|| open.for_each(|id| self.restore().note_stale(*id)));
        }
        // The restored rows must not get indexes that clients have passed.
        self.calls.queue().effect(Effect::CommitsLost);
        self.read_journal().await?;
        self.payments.receiving.find_lost_deposits().await?;
        let newest = self.calls.reader().payments(1, None, &PaymentFilter::default()).await?;
        self.restore().note_last_row(newest.first().map_or(0, |row| row.sequence));
        let was_behind = block_in_place(|| self.calls.queue().with_state(|locked| self.accept_loss(locked)))?;
        self.calls.committed().await?;
        if was_behind {
            tracing::warn!("an operator has accepted that the database lost commits");
            self.restore().witnessed().await;
            // Channels resume, or are given up, only at the start of a connection.
            self.hub().peers().iter().for_each(|peer| self.hub().disconnect(&peer.node_id));
            self.payments.sending.advance_all_lost().await;
            self.calls.committed().await?;
        }
        Ok(answer(was_behind))
    }

    /// Carries out an operator's decision that every request has failed of which the signers know nothing.
    pub async fn decide_rest(&self) -> Result<(), Error> {
        self.calls.must_run()?;
        self.restore().admit()?;
        if self.restore().is_undecided() {
            // A payment that was being claimed at the loss may have got its receipt since.
            self.payments.receiving.find_lost_deposits().await?;
            self.payments.sending.fail_unknown().await?;
            self.restore().decide();
        }
        // New payments have been held back until just now.
        self.payments.sending.fail_unknown().await?;
        self.calls.committed().await
    }

    /// Returns the addresses that lost commits may have given out.
    pub fn lost_addresses(&self) -> Vec<String> {
        let all = labels::all(&self.onchain.kv).into_iter();
        let lost = all.filter(|(kind, _, label)| *kind == Kind::Address && label == OWNER_LOST);
        lost.map(|(_, address, _)| address).collect()
    }

    /// Writes the rows of the payments in the signers' journal, sent and received. It is safe to repeat.
    async fn read_journal(&self) -> Result<(), Error> {
        let oldest_s = self.payments.sending.accepted.oldest_s().unwrap_or(u64::MAX);
        let since_s = self.payments.receiving.expiry.through_s().min(oldest_s).saturating_sub(OVERLAP_S);
        self.restore().note_lost_since(since_s);
        let mut tail = self.journal_tail(since_s, 0).await?;
        // If our clock was further ahead of the signers', that time comes after some lost payments.
        if let Some(commit) = self.restore().journal_through()? {
            tail = cmp::max_by_key(tail, self.journal_tail(0, commit).await?, JournalTail::reach);
        }
        self.payments.receiving.find_listed_deposits(&tail.received_hashes).await?;
        let mut notes = Notes::default();
        notes.extend(tail.notes, tail.lacks_pages || !self.restore().has_notes());
        self.payments.sending.restore_rows(notes).await
    }

    /// Reads the journal after a commit of the guard, or from a time if `after` is 0.
    async fn journal_tail(&self, since_s: u64, mut after: u64) -> Result<JournalTail, Error> {
        let mut tail = JournalTail::default();
        loop {
            let keys = self.keys().clone();
            let page = spawn_blocking(move || keys.payments_since(since_s, after)).await;
            let page = page.map_err(|error| Error::Internal(format!("asking the signer: {error}")))??;
            tail.notes.extend(page.notes);
            tail.received_hashes.extend(page.received_hashes);
            tail.lacks_pages |= page.lacks_pages;
            after = page.listed_through;
            if after == 0 {
                return Ok(tail);
            }
        }
    }

    fn accept_loss(&self, locked: &CommitLock<'_>) -> Result<bool, Error> {
        self.calls.must_run()?;
        let withdrawals = Withdrawal::open(&self.onchain.kv)?;
        if let Some(indexes) = self.restore().lost_indexes() {
            skip_lost_addresses(&self.onchain.wallet, &self.onchain.kv, indexes);
        }
        let was_old_image = self.restore().is_old_image();
        if was_old_image {
            let [receive, change] = self.onchain.wallet.next_indexes();
            skip_lost_addresses(&self.onchain.wallet, &self.onchain.kv, [receive + LOST_ADDRESSES, change]);
        }
        if !self.restore().accept(locked, self.manager.list_channels().iter().map(|channel| channel.channel_id)) {
            return Ok(false);
        }
        self.restore().note_undecided();
        self.payments.sending.accepted.expire_all(locked);
        self.onchain.give_up_pending(locked);
        self.onchain.give_up_withdrawals(locked, withdrawals, was_old_image);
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

/// The payments in the signers' journal, from some point to its end.
#[derive(Default)]
struct JournalTail {
    notes: Vec<PaymentNote>,
    received_hashes: Vec<Vec<u8>>,
    lacks_pages: bool,
}

impl JournalTail {
    /// Of two tails, the one with the greater reach contains the other.
    fn reach(&self) -> (usize, bool) {
        (self.notes.len() + self.received_hashes.len(), self.lacks_pages)
    }
}
