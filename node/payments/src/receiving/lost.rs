//! Learns from the signers' receipts which payments have arrived in commits that the database has [lost](holdfast_requests::restore).
//!
//! Such a payment succeeds again, under a new index, so that a client that was away does not miss it.

use hex::FromHex;
use holdfast_commit::queue::CommitLock;
use holdfast_lightning::ledger::note_found;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentFilter, PaymentKind, PaymentRow, PaymentStatus};
use holdfast_proto::{error::Error, lightning::parse, receipts::SIGNED_AT_ONCE, signer::v1::OrderState};
use holdfast_requests::restore::OWNER_LOST;
use holdfast_signer_client::RemoteKeys;
use tokio::{
    task::{block_in_place, spawn_blocking},
    time::{Duration, Instant, sleep, timeout_at},
};

use super::Receiving;
use crate::expiry::{self, Expired};

/// The namespace of the hashes whose claim is [possible](LostClaim::Possible).
const CLAIMS: &str = "lost-claims";
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const PAGE: u32 = 1000;
/// Other held payments have deadlines, so their timeout waits only this long for the signers.
const SIGNER_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a lookup's row, or its absence, is the last word on what lost commits have claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostClaim {
    Decided,
    /// The signers have an HTLC that no working channel has. Its payer may know the preimage, and a receipt may follow.
    Possible,
}

impl LostClaim {
    /// Call it before you answer that the hash is unpaid for good, or unknown.
    pub fn must_be_decided(self) -> Result<(), Error> {
        match self {
            Self::Decided => Ok(()),
            Self::Possible => Err(Error::unavailable(
                "lost commits may have claimed this payment: ask again when its channel is resolved on chain",
            )),
        }
    }
}

impl Receiving {
    /// Settles each open or held invoice that has a receipt. No invoice expires while the node is held.
    pub async fn find_lost_deposits(&self) -> Result<(), Error> {
        let reader = self.calls.reader();
        let open = PaymentFilter { payable: Some(Expired::read(reader).await?.invoices()), ..Default::default() };
        let held = PaymentFilter { status: Some(PaymentStatus::Held), ..Default::default() };
        for filter in [open, held] {
            let mut rows = reader.payments(PAGE, None, &filter).await?;
            while let Some(last) = rows.last().map(|row| row.sequence) {
                for some in rows.chunks(SIGNED_AT_ONCE) {
                    self.settle_received(some.iter().map(|row| row.payment_id).collect()).await?;
                }
                rows = reader.payments(PAGE, Some(last), &filter).await?;
            }
        }
        Ok(())
    }

    /// Settles those of these hashes that have a receipt, also if the database has no row for them.
    pub async fn find_listed_deposits(&self, hashes: &[Vec<u8>]) -> Result<(), Error> {
        let mut unsettled = Vec::new();
        for hash in hashes {
            let hash = parse::array("received_hashes", hash)?;
            let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
            if row.is_none_or(|row| row.status != PaymentStatus::Succeeded) {
                unsettled.push(hash);
            }
        }
        for some in unsettled.chunks(SIGNED_AT_ONCE) {
            self.settle_received(some.to_vec()).await?;
        }
        Ok(())
    }

    /// Call it before you look a hash up. Its receipt may have come after the loss was accepted.
    pub async fn find_lost_deposit(&self, hash: [u8; 32]) -> Result<LostClaim, Error> {
        if self.restore.loss_accepted_ms().is_none() {
            return Ok(LostClaim::Decided);
        }
        let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
        if row.is_some_and(|row| row.status == PaymentStatus::Succeeded || !self.restore.precedes_loss(row.sequence)) {
            return Ok(LostClaim::Decided);
        }
        self.settle_received(vec![hash]).await?;
        Ok(if self.kv.get(CLAIMS, &hex::encode(hash)).is_some() { LostClaim::Possible } else { LostClaim::Decided })
    }

    /// Settles each possible claim when it gets its receipt, even if nobody looks it up. Runs until dropped.
    pub async fn follow_lost_claims(&self) {
        loop {
            tokio::select! {
                () = self.restore.until_any_loss() => {}
                () = self.kv.until_any(CLAIMS, |_| true) => {}
            }
            sleep(POLL_INTERVAL).await;
            let mut hashes: Vec<_> =
                self.kv.names(CLAIMS).into_iter().filter_map(|it| <[u8; 32]>::from_hex(it).ok()).collect();
            if self.restore.loss_accepted_ms().is_some() && !self.restore.may_be_behind() {
                hashes.extend(block_in_place(|| self.claims.in_lost_channels()));
                hashes.sort_unstable();
                hashes.dedup();
            }
            for some in hashes.chunks(SIGNED_AT_ONCE) {
                if let Err(error) = self.settle_received(some.to_vec()).await {
                    tracing::debug!(%error, "cannot ask the signers about lost claims");
                }
            }
        }
    }

    /// Returns the overdue held payments that lost commits may have claimed. No working channel waits for their failure.
    pub(super) async fn possibly_claimed_holds(&self, height: u32) -> Vec<[u8; 32]> {
        let mut possible = Vec::new();
        if self.restore.loss_accepted_ms().is_none() {
            return possible;
        }
        let deadline = Instant::now() + SIGNER_TIMEOUT;
        for hash in self.holds.due(height) {
            if !self.is_in_working_channel(hash)
                && !matches!(timeout_at(deadline, self.find_lost_deposit(hash)).await, Ok(Ok(LostClaim::Decided)))
            {
                possible.push(hash);
            }
        }
        possible
    }

    fn is_in_working_channel(&self, hash: [u8; 32]) -> bool {
        let mut channels = block_in_place(|| self.manager.list_channels());
        channels.retain(|channel| !self.restore.has_moved_on(&channel.channel_id));
        channels.iter().any(|it| {
            it.pending_inbound_htlcs.iter().any(|htlc| htlc.payment_hash.0 == hash)
                || it.pending_outbound_htlcs.iter().any(|htlc| htlc.payment_hash.0 == hash)
        })
    }

    async fn settle_received(&self, hashes: Vec<[u8; 32]>) -> Result<(), Error> {
        let asked = hashes.clone();
        let keys = self.keys.clone();
        let asking = self.asking.clone().lock_owned().await;
        let ask = move || {
            let _asking = asking;
            received(&keys, &asked)
        };
        let answer = spawn_blocking(ask).await;
        let answer = answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))?;
        let answer = answer.map_err(|error| Error::unavailable(format!("the signers' receipts: {error}")))?;
        for &(hash, amount_msat) in &answer.paid {
            note_found(&self.kv, Direction::Inbound, hash);
            self.restore_deposit(hash, amount_msat).await?;
        }
        if !answer.paid.is_empty() {
            self.calls.committed().await?;
        }
        for hash in hashes {
            self.note_claim(hash, answer.awaited.iter().any(|awaited| *awaited == hash)).await?;
        }
        Ok(())
    }

    /// Stores whether a claim is possible, so that no replica reports its invoice as expired meanwhile.
    async fn note_claim(&self, hash: [u8; 32], is_awaited: bool) -> Result<(), Error> {
        let name = hex::encode(hash);
        let was_possible = self.kv.get(CLAIMS, &name).is_some();
        if !is_awaited && !was_possible {
            return Ok(());
        }
        let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
        let is_open = row.as_ref().is_none_or(|row| matches!(row.status, PaymentStatus::Pending | PaymentStatus::Held));
        let is_possible = is_awaited && is_open && !self.is_in_working_channel(hash);
        let store = |_: &CommitLock<'_>| {
            if let Some(row) = &row {
                self.expiry.set_spared(row.sequence, expiry::of_row(row).unwrap_or(u64::MAX), is_possible);
            }
            if is_possible { self.kv.put(CLAIMS, &name, vec![1]) } else { self.kv.delete(CLAIMS, &name) }
        };
        if is_possible != was_possible {
            block_in_place(|| self.calls.queue().with_state(store));
        }
        Ok(())
    }

    pub(crate) async fn restore_deposit(&self, hash: [u8; 32], amount_msat: u64) -> Result<(), Error> {
        let turn = self.arrivals.turn().await;
        let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
        let settle = |locked: &CommitLock<'_>| {
            self.claims.saw_receipt(locked, hash, amount_msat);
            if !self.has_just_ended(locked, &hash, &turn) {
                self.settle_lost(locked, hash, row.as_ref(), amount_msat);
            }
        };
        block_in_place(|| self.calls.queue().with_state(settle));
        Ok(())
    }

    fn settle_lost(&self, locked: &CommitLock<'_>, hash: [u8; 32], row: Option<&PaymentRow>, amount_msat: u64) {
        tracing::info!(payment_hash = hex::encode(hash), amount_msat, "a payment has arrived in the lost commits");
        let preimage = self.holds.claimed(hash).or_else(|| self.preimage_of(row?));
        // Without its invoice, a payment looks like one that never had any.
        let kind = row.map_or(PaymentKind::Keysend, |row| row.kind);
        self.calls.queue().effect(Effect::Payment(PaymentChange {
            amount_msat: Some(amount_msat),
            preimage: preimage.map(|preimage| preimage.0),
            label: row.is_none().then(|| OWNER_LOST.to_owned()),
            ..PaymentChange::of_hash(hash, Direction::Inbound, kind, PaymentStatus::Succeeded)
        }));
        self.arrivals.end(locked, hash);
    }
}

struct Received {
    /// The hashes that others have paid, with their amounts.
    paid: Vec<([u8; 32], u64)>,
    awaited: Vec<Vec<u8>>,
}

/// Blocks.
fn received(keys: &RemoteKeys, hashes: &[[u8; 32]]) -> Result<Received, Error> {
    let mut paid = Vec::new();
    let answer = keys.receipts(hashes)?;
    for receipt in answer.receipts {
        let hash = parse::array("payment_hash", &receipt.payment_hash)?;
        // An internal payment gets its receipt before its payer is charged. Its note or its repetition books both sides.
        let is_own = keys.outcomes_of_hashes(&[hash])?.iter().any(|outcome| outcome.state() == OrderState::CarriedOut);
        if !is_own {
            paid.push((hash, receipt.amount_msat));
        }
    }
    Ok(Received { paid, awaited: answer.awaited_hashes })
}
