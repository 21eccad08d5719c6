//! Accepts one share of a [routed](super::routed) payment, and waits for its outcome.

use std::{sync::Arc, time::Duration};

use holdfast_commit::queue::CommitLock;
use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{Message, error::Error, node::v1, scid, scope::Scope};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, fingerprint},
        limits,
        outcomes::Outcomes,
        parse,
    },
    gateways::{Subject, Submission},
    restore::{MAY_BE_LOST, may_be_done},
    spend::{Permit, is_denial},
};
use holdfast_routing::MAX_CLTV_DELTA;
use lightning::{
    ln::channelmanager::RecipientOnionFields,
    routing::router::{MAX_PATH_LENGTH_ESTIMATE, Path, RouteHop},
    types::{
        features::{ChannelFeatures, NodeFeatures},
        payment::{PaymentHash, PaymentPreimage, PaymentSecret},
    },
};

use super::{
    Sending,
    begin::{Outgoing, Stored, ordered_before},
    budget::Budget,
    entry::Entry,
    job::{Job, Transfer, damaged},
    parts::{Part, further_id},
    record::{Record, Stage},
    routed::{Share, parameters},
    routing::with_records,
};
use crate::records::{part_message, payment_message};

/// The routes say what they cost, and nothing is tried again.
const NO_BUDGET: Budget = Budget { max_fee_msat: 0, timeout: Duration::ZERO };
/// Each step writes them all.
const MOST_SHARES: usize = 255;

impl Sending {
    /// Answers when the share or the wait has ended. The share goes on if the caller goes away.
    pub async fn send_to_route(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::SendToRouteRequest,
        submission: Submission,
    ) -> Result<v1::SubmitResponse, Error> {
        self.calls.must_run()?;
        let (share, wait) = (share(&request, &submission)?, parse::wait(request.wait)?);
        let (this, id, ldk_id) = (self.clone(), share.transfer.hash, share.part.ldk_id);
        let kind = if request.preimage.is_empty() { PaymentKind::Bolt11 } else { PaymentKind::Keysend };
        let row = PaymentChange {
            amount_msat: Some(share.part.path.final_value_msat()),
            ..PaymentChange::of_hash(id, Direction::Outbound, kind, PaymentStatus::Pending)
        };
        let route = request.route.unwrap_or_default().encode_to_vec();
        let outgoing = Outgoing::new(row, &share.key, &[b"route", &id, &route], NO_BUDGET, wait)?;
        let (outgoing, over) = (outgoing.submitted(Some(submission)), self.outcomes.watch(ldk_id));
        let begun = self.calls.spend_once(permit, outgoing.key.clone(), move |asked| async move {
            if matches!(asked, Asked::Before(_)) {
                return Ok(());
            }
            let accepted = this.accept_share(&outgoing, share).await;
            if accepted.is_ok() {
                this.advance_routed(id).await;
            }
            this.calls.committed().await.and(accepted)
        });
        begun.await?;

        let is_open = self.accepted.get(&id).is_some_and(|entry| entry.record.has_share(&ldk_id));
        if !is_open {
            self.calls.committed().await?;
        } else if let Some(commit) = Outcomes::wait(over, wait).await {
            self.calls.queue().durable(commit).await;
        } else {
            let payment = v1::Payment { status: v1::PaymentStatus::Pending.into(), ..Default::default() };
            return Ok(v1::SubmitResponse { payment: Some(payment), ..Default::default() });
        }
        let payment = self.calls.reader().attempt(&request.idempotency_key).await?.map(payment_message);
        let failed_part = self.calls.reader().part(ldk_id).await?.map(part_message);
        Ok(v1::SubmitResponse { payment, failed_part, ..Default::default() })
    }

    async fn accept_share(&self, outgoing: &Outgoing, share: Share) -> Result<(), Error> {
        let (id, place) = (outgoing.row.payment_id, self.backlog.payments.enter()?);
        let _turn = self.beginning.take(&hex::encode(id)).await;
        let joined = self.accepted.get(&id);
        let joins = joined.is_some();
        let stored = if joins { Stored::default() } else { self.stored(id).await? };
        let mut status = stored.outbound;
        if status == Some(PaymentStatus::Pending) {
            // It may just have ended.
            self.calls.committed().await?;
            status = self.outbound_row(id).await?.map(|row| row.status);
        }
        if status == Some(PaymentStatus::Failed) {
            self.must_own_failure(outgoing).await?;
        } else if status.is_some() {
            return Err(ordered_before(id));
        }
        self.imported.must_not_contain(id, Direction::Outbound).await?;
        let record = Record::new(Job::Routed(Vec::new()), Stage::Begun, 0, NO_BUDGET);
        if !joins && self.repeats_lost(id, &record, status.is_some()).await? {
            return Err(may_be_done(MAY_BE_LOST));
        }
        if let Some(submission) = &outgoing.submission {
            self.accepted.gateways.make_room(submission).await?;
        }
        let is_circle = |it: &Share| it.payee() == Some(self.manager.get_our_node_id());
        // The first share that goes to another node has the hash checked for all.
        let may_be_wrapped = joined.map_or(stored.inbound.is_some(), |it| it.record.shares().iter().all(is_circle));
        let checked = if may_be_wrapped && !is_circle(&share) { self.must_not_be_wrapped(id).await } else { Ok(()) };
        let key = share.key.clone();
        let accept = |locked: &CommitLock<'_>| {
            let entry = match self.accepted.get(&id) {
                Some(entry) => entry,
                None if joins => return Err(Error::unavailable("the outcome of the payment's other parts")),
                None => Entry::new(record),
            };
            let added = checked.and_then(|()| self.add_share(locked, outgoing, share, entry));
            added.inspect_err(|error| match (is_denial(error), joins) {
                (true, true) => self.accepted.gateways.deny(Subject::Key(&key)),
                (true, false) => self.turn_away(outgoing, error),
                (false, _) => {}
            })
        };
        place.block(|| self.calls.queue().with_state(accept)).await
    }

    fn add_share(
        &self,
        locked: &CommitLock<'_>,
        outgoing: &Outgoing,
        share: Share,
        mut entry: Entry,
    ) -> Result<(), Error> {
        let (id, record) = (outgoing.row.payment_id, &entry.record);
        let open: Vec<_> = record.shares().iter().filter(|it| !record.has_failed(it)).chain([&share]).collect();
        let amount_msat = open.iter().map(|it| it.part.path.final_value_msat()).sum::<u64>();
        let target = |it: &Share| (it.total_msat, it.payee(), it.transfer.payment_secret());
        let fits = !record.may_be_paid
            && open.len() <= MOST_SHARES
            && (open.len() == 1 || amount_msat <= share.total_msat)
            && record.shares().iter().all(|it| Scope::of_key(&it.key) == Scope::of_key(&share.key))
            && open.iter().all(|it| target(it) == target(&share));
        let (Job::Routed(shares), true) = (&mut entry.record.job, fits) else { return Err(ordered_before(id)) };
        self.check_route(&share)?;
        self.admit(locked, outgoing)?;
        shares.push(Share { request: outgoing.fingerprint(), ..share });
        let row = PaymentChange { amount_msat: Some(amount_msat), ..outgoing.row.clone() };
        self.enter(locked, outgoing, row, entry.due_now());
        Ok(())
    }

    fn check_route(&self, share: &Share) -> Result<(), Error> {
        let (hops, us) = (&share.part.path.hops, self.manager.get_our_node_id());
        if let Some(hop) = hops.iter().find(|hop| self.router.avoids(&hop.pubkey)) {
            return Err(Error::misuse(
                "route",
                format!("has node {}, which the blocklist or `avoid_nodes` excludes", hop.pubkey),
            ));
        }
        if hops.iter().rev().skip(1).any(|hop| hop.pubkey == us) {
            return Err(Error::misuse("route", "leads through this node: only its last hop may return"));
        }
        let first_height = share.final_height + hops.iter().map(|hop| hop.cltv_expiry_delta).sum::<u32>();
        let next_height = self.manager.current_best_block().height + 1;
        if share.final_height <= next_height || first_height > next_height + MAX_CLTV_DELTA {
            let why = format!("must expire within {MAX_CLTV_DELTA} blocks after block {next_height}: get a new one");
            return Err(Error::misuse("route", why));
        }
        Ok(())
    }
}

fn share(request: &v1::SendToRouteRequest, submission: &Submission) -> Result<Share, Error> {
    let hash = parse::hash("payment_hash", &request.payment_hash)?;
    let (path, final_height) = path(&request.route.clone().unwrap_or_default())?;
    let given = |field, text: &str| (!text.is_empty()).then(|| parse::hash(field, text)).transpose();
    let preimage = given("preimage", &request.preimage)?.map(PaymentPreimage);
    let secret = given("payment_secret", &request.payment_secret)?;
    let total_msat = limits::msat("total_msat", request.total_msat)?.max(path.final_value_msat());
    if preimage.is_some_and(|preimage| PaymentHash::from(preimage).0 != hash) {
        return Err(Error::misuse("payment_hash", "is not the hash of the preimage"));
    }
    if secret.is_none() && total_msat > path.final_value_msat() {
        return Err(Error::misuse("payment_secret", "is needed for a payment in parts"));
    }
    let random = fingerprint(&[submission.key.as_bytes()]);
    // Without any secret, LDK payees reject a probe with a code that clients do not take for its arrival.
    let secret = secret.or(preimage.is_none().then_some(random)).map(PaymentSecret);
    let onion = secret.map_or_else(RecipientOnionFields::spontaneous_empty, RecipientOnionFields::secret_only);
    let mut onion = with_records(onion, &request.custom_records)?;
    let metadata = hex::decode(&request.metadata).map_err(|_| Error::misuse("metadata", "must be hex"))?;
    onion.payment_metadata = Some(metadata).filter(|metadata| !metadata.is_empty());
    let transfer = Transfer::new(hash, &onion, &parameters(&path));
    Ok(Share {
        part: Part { ldk_id: further_id(hash, hash, random).ok_or_else(damaged)?.0, path },
        transfer: preimage.into_iter().fold(transfer, Transfer::with_preimage),
        total_msat,
        final_height,
        stage: Stage::Unapproved { order: hex::encode(&request.order) },
        key: submission.key.clone(),
        request: String::new(),
        token: submission.token().map(str::to_owned),
    })
}

/// Also returns the block at which the last HTLC expires.
fn path(route: &v1::ExactRoute) -> Result<(Path, u32), Error> {
    let wrong = |why: &str| Error::misuse("route", why);
    let last = route.hops.last().filter(|_| route.hops.len() <= usize::from(MAX_PATH_LENGTH_ESTIMATE));
    let final_height = limits::height("route", last.ok_or_else(|| wrong("must have 1 to 19 hops"))?.expiry_height)?;
    let (mut hops, mut next) = (Vec::<RouteHop>::new(), (0, final_height));
    for hop in route.hops.iter().rev() {
        let (msat, height) =
            (limits::payable_msat("route", hop.amount_msat)?, limits::height("route", hop.expiry_height)?);
        let id = scid::parse(&hop.short_channel_id);
        let id = id.filter(|id| *id != 0 && hops.iter().all(|other| other.short_channel_id != *id));
        hops.push(RouteHop {
            pubkey: parse::node_id(&hop.node_id)?,
            node_features: NodeFeatures::empty(),
            short_channel_id: id.ok_or_else(|| wrong("must name another channel for each hop"))?,
            channel_features: ChannelFeatures::empty(),
            fee_msat: msat.checked_sub(next.0).ok_or_else(|| wrong("has a hop that forwards more than it gets"))?,
            cltv_expiry_delta: height.checked_sub(next.1).ok_or_else(|| wrong("has a hop that raises the expiry"))?,
            // Keeps the payee from becoming one that the node probes.
            maybe_announced_channel: false,
        });
        next = (msat, height);
    }
    hops.reverse();
    Ok((Path { hops, blinded_tail: None }, final_height))
}
