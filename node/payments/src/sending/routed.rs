//! Drives a payment whose routes its payer chooses. Each call adds one [`Share`], which is sent once and never replaced.
//!
//! The payment succeeds with its first share, and fails with its last. A share that fails leaves a row under its id.

use std::time::Instant;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::queue::CommitLock;
use holdfast_gossip::{
    first_hop::{outbound::sendable_msat, small_payments::is_small},
    payment_router::{Choice, Request},
};
use holdfast_model::{Direction, Effect, PaymentChange, PaymentStatus};
use holdfast_proto::{
    error::Error,
    node::{Word, v1::FailureReason},
    signer::v1::{Payment, PaymentNote, approve_request::What},
};
use holdfast_routing::{MAX_CLTV_DELTA, part_identity};
use lightning::{
    ln::channelmanager::PaymentId,
    routing::router::{Path, PaymentParameters, RouteParameters},
};
use serde::{Deserialize, Serialize};
use tokio::task::block_in_place;

use super::{
    Sending,
    accepted::{Accepted, reservation},
    entry::Entry,
    job::{Job, Transfer, damaged},
    parts::Part,
    record::{Record, Stage},
    state::{self, GUARD_PAUSE, POLL_INTERVAL, Peers, ShareNext, State},
    unused_orders::Payee,
};
use crate::records::{EndedPart, outbound_part};

#[derive(Clone, Serialize, Deserialize)]
pub struct Share {
    /// Its id follows from the key. The last hop's blocks are set when it leaves.
    pub part: Part,
    pub transfer: Transfer,
    /// The amount that the payee waits for. Other nodes may send some of it.
    pub total_msat: u64,
    /// Of the HTLC that reaches the payee.
    pub final_height: u32,
    pub stage: Stage,
    pub key: String,
    /// The fingerprint of the request under that key, in hex.
    #[serde(default)]
    pub request: String,
    pub token: Option<String>,
}

impl Share {
    pub(super) fn payee(&self) -> Option<PublicKey> {
        self.part.path.hops.last().map(|hop| hop.pubkey)
    }

    fn cost_msat(&self) -> u64 {
        self.part.path.final_value_msat() + self.part.path.fee_msat()
    }
}

impl Record {
    /// None, unless the payer chooses the routes.
    pub fn shares(&self) -> &[Share] {
        if let Job::Routed(shares) = &self.job { shares } else { &[] }
    }

    pub fn has_share(&self, ldk_id: &[u8; 32]) -> bool {
        self.shares().iter().any(|share| share.part.ldk_id == *ldk_id)
    }

    pub(super) fn has_failed(&self, share: &Share) -> bool {
        share.stage == Stage::Begun && self.parts.iter().all(|part| part.ldk_id != share.part.ldk_id)
    }
}

/// The signers' answer for the share with this id.
type Approval = ([u8; 32], Result<(), Error>);

impl Sending {
    /// Takes a step for each share. The driver and the calls may do so at the same time.
    pub(super) async fn advance_routed(&self, id: [u8; 32]) {
        let Some(entry) = self.accepted.get(&id).filter(|entry| entry.state() != State::Inherited) else { return };
        let approval = self.approve_share(id, &entry.record).await;
        block_in_place(|| {
            let peers = self.peers();
            self.calls.queue().with_state(|locked| self.step_routed(locked, id, approval, peers));
        });
    }

    /// The signers count all HTLCs with one hash together.
    async fn approve_share(&self, hash: [u8; 32], record: &Record) -> Option<Approval> {
        let mut amount_msat = 0;
        let mut delivered_msat = 0;
        for share in record.shares() {
            if record.has_failed(share) {
                continue;
            }
            amount_msat = share.cost_msat().saturating_add(amount_msat);
            delivered_msat = share.part.path.final_value_msat().saturating_add(delivered_msat);
            let Stage::Unapproved { order } = &share.stage else { continue };
            let Ok(order) = hex::decode(order) else { return Some((share.part.ldk_id, Err(damaged()))) };
            self.accepted.ended.begins_again(&hash).await;
            let _turn = self.backlog.turn_at_signer().await;
            let what = What::Payment(Payment { payment_hash: hash.to_vec(), amount_msat });
            let note = PaymentNote {
                amount_msat: delivered_msat,
                idempotency_key: share.key.clone(),
                request: hex::decode(&share.request).unwrap_or_default(),
                ..record.note(hash, &share.transfer)
            };
            return Some((share.part.ldk_id, self.calls.approve_part(&order, Some(what), 0, Some(note)).await));
        }
        None
    }

    fn step_routed(&self, locked: &CommitLock<'_>, id: [u8; 32], mut approval: Option<Approval>, peers: Peers) {
        let entry = self.accepted.get(&id).filter(|entry| matches!(entry.record.job, Job::Routed(_)));
        let Some(mut entry) = entry.filter(|_| self.may_act()) else { return };
        let awaits_guard = approval.take_if(|(_, answer)| state::share_awaits_guard(entry.record.age(), answer));
        let pause = if awaits_guard.is_some() { GUARD_PAUSE } else { POLL_INTERVAL };
        let (shares, mut open, mut refusal) = (entry.record.shares().to_vec(), Vec::new(), None);
        for mut share in shares {
            let is_asked = matches!(share.stage, Stage::Unapproved { .. });
            let approved = match approval.take_if(|(of, _)| is_asked && *of == share.part.ldk_id) {
                Some((_, answer)) => answer.map(|()| share.stage = Stage::Approved),
                None => Ok(()),
            };
            match approved.and_then(|()| self.send_share(locked, &mut entry.record, &mut share, peers)) {
                Ok(()) if !entry.record.has_failed(&share) => open.push(share),
                Ok(()) => self.accepted.share_failed(locked, id, &share, FailureReason::NotSent),
                Err(error) => {
                    tracing::warn!(payment_id = hex::encode(id), %error, "cannot send a part along its route");
                    self.accepted.share_failed(locked, id, &share, FailureReason::Refused);
                    refusal = Some(error);
                }
            }
        }
        let failure = open.is_empty().then(|| state::after_last_share(&entry.record, refusal.as_ref()));
        let due = open.iter().any(|share| share.stage != Stage::Begun).then(|| Instant::now() + pause);
        entry.record.job = Job::Routed(open);
        self.accepted.put(locked, id, entry.with_due(due));
        if let Some(reason) = failure {
            self.accepted.fail_with(locked, id, Some(id), reason, refusal.as_ref());
        }
    }

    /// Begins an approved share, unless its peer is about to come back. It has failed if the record gets no part for it.
    fn send_share(
        &self,
        _: &CommitLock<'_>,
        record: &mut Record,
        share: &mut Share,
        peers: Peers,
    ) -> Result<(), Error> {
        if share.stage != Stage::Approved {
            return Ok(());
        }
        self.calls.must_sign()?;
        self.accepted.gateways.must_not_be_revoked(share.token.as_deref())?;
        let (mut path, channels) = (share.part.path.clone(), self.manager.list_channels());
        let ours = |id| channels.iter().find(|it| [it.short_channel_id, it.outbound_scid_alias].contains(&Some(id)));
        let is_awaited = path.hops.iter().filter_map(|hop| ours(hop.short_channel_id)).any(|it| !it.is_usable);
        let first = ours(path.hops[0].short_channel_id).filter(|it| it.counterparty.node_id == path.hops[0].pubkey);
        // LDK counts from the next block.
        let blocks = share.final_height.saturating_sub(self.manager.current_best_block().height + 1);
        let has_room = |channel| {
            share.cost_msat() <= sendable_msat(channel, &self.router.close_limits)
                && (!is_small(path.final_value_msat()) || self.router.small.free_slots(channel) > 0)
        };
        let fits = first.is_some_and(has_room) && blocks > 0;
        let next = state::next_for_share(record.age(), peers, is_awaited, fits);
        if next != ShareNext::Wait {
            share.stage = Stage::Begun;
        }
        if next != ShareNext::Send {
            return Ok(());
        }
        let last = path.hops.len() - 1;
        path.hops[last].cltv_expiry_delta = blocks;
        // A peer may forward over a private channel only by its alias.
        let back = ours(path.hops[last].short_channel_id).filter(|it| last > 0 && !it.is_announced);
        if let Some(alias) = back.and_then(|it| it.get_inbound_payment_scid()) {
            path.hops[last].short_channel_id = alias;
        }
        // The ledger tells the parts of a payment apart by their paths.
        while record.parts.iter().any(|part| part_identity(&part.path) == part_identity(&path)) {
            path.hops[last].cltv_expiry_delta += 1;
        }
        let (id, route) = (PaymentId(share.transfer.hash), parameters(&path));
        let request =
            Request { id, choice: Choice::Given(vec![path]), total_msat: share.total_msat, granted_fee_msat: u64::MAX };
        self.send_parts(PaymentId(share.part.ldk_id), record, &share.transfer, route, request)?;
        self.calls.queue().wake();
        Ok(())
    }

    /// The final row if a share has succeeded under a leader of version 0.3, which takes it for a payment of its own.
    pub(super) async fn paid_meanwhile(&self, id: [u8; 32], record: &Record) -> Result<Option<PaymentChange>, Error> {
        for share in record.shares() {
            if let Some(row) = self.outbound_row(share.part.ldk_id).await?
                && row.preimage.is_some()
                && row.payment_hash == Some(id)
            {
                let paid = PaymentChange::of_hash(id, Direction::Outbound, row.kind, PaymentStatus::Succeeded);
                let sent = record.shares().iter().filter(|it| it.stage == Stage::Begun);
                let fee_msat = Some(sent.map(|it| it.part.path.fee_msat()).sum());
                return Ok(Some(PaymentChange { preimage: row.preimage, fee_msat, ..paid }));
            }
        }
        Ok(None)
    }
}

impl Accepted {
    /// Settles the shares that a payment has at its end.
    pub(super) fn end_shares(&self, locked: &CommitLock<'_>, id: [u8; 32], status: PaymentStatus) {
        let routed = |entry: &Entry| (!entry.record.shares().is_empty()).then(|| entry.record.clone());
        let Some(record) = self.look(&id, routed).flatten() else { return };
        for share in record.shares() {
            // A record that version 0.3 has outdated has no parts.
            let was_out = share.stage == Stage::Begun && (record.parts.is_empty() || !record.has_failed(share));
            match status == PaymentStatus::Succeeded && was_out {
                true => self.settle_share(locked, share, share.cost_msat()),
                false => self.share_failed(locked, id, share, FailureReason::NotSent),
            }
        }
    }

    /// If LDK has reported the failure, the store keeps that row.
    fn share_failed(&self, locked: &CommitLock<'_>, payment_id: [u8; 32], share: &Share, reason: FailureReason) {
        let (path, failure) = (&share.part.path, Some(reason.word()));
        let ended = EndedPart { payment_id, path, hold_times: &[], failure, failed_channel: None, reported: None };
        self.queue.effect(Effect::PaymentPart(outbound_part(share.part.ldk_id, ended)));
        self.gateways.restore.failed();
        self.note_unused_order(payment_id, share.token.as_deref(), Payee::Hash(payment_id), &share.stage);
        self.settle_share(locked, share, 0);
    }

    fn settle_share(&self, locked: &CommitLock<'_>, share: &Share, cost_msat: u64) {
        self.gateways.charge(share.token.as_deref(), &reservation(&share.key), cost_msat);
        self.outcomes.notify(locked, &share.part.ldk_id, &self.queue);
    }
}

/// Parameters that admit a path, which must have a hop.
pub(super) fn parameters(path: &Path) -> RouteParameters {
    let payment_params = PaymentParameters::from_node_id(path.hops[path.hops.len() - 1].pubkey, 0)
        .with_max_total_cltv_expiry_delta(MAX_CLTV_DELTA);
    RouteParameters { payment_params, final_value_msat: path.final_value_msat(), max_total_routing_fee_msat: None }
}
