//! Answers a peer that wants to open a channel: the node's own rules come first, and then the operator's screeners.

use std::time::Instant;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::queue::CommitLock;
use holdfast_proto::closing;
use holdfast_signer_client::with_slots;
use lightning::{
    ln::types::ChannelId,
    util::config::{ChannelConfigOverrides, ChannelHandshakeConfigUpdate},
};
use parking_lot::MutexGuard;
use tokio::task::block_in_place;

use super::{
    acceptance::{ChannelRequest, Confirmations, Holdings, Refusal, check_bound, decide},
    events::ChannelEvents,
    open_limiter::OpenLimiter,
    places,
    screeners::Requested,
    user_id,
};
use crate::{
    peers::gate::{fee_rates, open_requests::OpenTerms},
    precautions,
};

impl ChannelEvents {
    pub(super) fn requested(&self, asked: Requested) {
        let count = |confirmations| match confirmations {
            Confirmations::Zero => Ok(confirmations),
            Confirmations::Awaited => {
                self.open_limiter().count(&self.acceptance, asked.request.peer, Instant::now()).map(|()| confirmations)
            }
        };
        match self.judge(&asked).and_then(count) {
            Ok(_) if self.screeners.submit(&asked, user_id::new(&*self.keys)) => {}
            Ok(_) if !self.acceptance.accept_unscreened => self.answer(&asked, Err(Refusal::Unscreened)),
            decided => self.answer(&asked, decided),
        }
    }

    /// Carries out the screeners' verdicts. Runs until dropped.
    pub async fn follow_screeners(&self) {
        loop {
            for (asked, verdict) in self.screeners.decided().await {
                let answer = |_: &CommitLock<'_>| match verdict {
                    // Other channels may have opened meanwhile.
                    Ok(()) => self.answer(&asked, self.judge(&asked)),
                    Err(why) => {
                        let ChannelRequest { peer, capacity_sat, .. } = asked.request;
                        tracing::info!(%peer, capacity_sat, why, "a screener has not accepted a channel");
                        self.abandon(asked.temporary, peer, &why);
                    }
                };
                block_in_place(|| self.queue.with_state(answer));
            }
        }
    }

    fn judge(&self, Requested { temporary, request, params }: &Requested) -> Result<Confirmations, Refusal> {
        let ChannelRequest { peer, capacity_sat, .. } = *request;
        // The operator may still replace this database.
        if self.restore.behind().is_some() {
            return Err(Refusal::Behind);
        }
        let channels = self.manager.list_channels();
        // LDK keeps ids apart only for each peer. Our records and calls would take the new channel for the other one.
        let is_taken = self.queue.used_ids.has(temporary)
            || channels.iter().any(|channel| channel.channel_id == *temporary)
            || self.screeners.has(temporary);
        let holdings = Holdings {
            channels: channels.len(),
            channels_with_peer: self.manager.list_channels_with_counterparty(&peer).len(),
            spendable_sat: self.wallet.balance().spendable_sat,
            reserve_sat: self.exposure().with_new(capacity_sat).reserve().total.to_sat(),
        };
        let highest = fee_rates::highest(&*self.fees, has_anchors(request), self.acceptance.max_htlcs);
        decide(&self.acceptance, request, &holdings).and_then(|confirmations| match confirmations {
            _ if is_taken => Err(Refusal::TakenId),
            _ if self.router.avoids(&peer) => Err(Refusal::Avoided),
            _ if params.commitment_feerate_sat_per_1000_weight > highest => {
                Err(Refusal::FeeRate { max_sat_per_vb: highest / 250 })
            }
            _ => Ok(confirmations),
        })
    }

    fn answer(&self, Requested { temporary, request, params }: &Requested, decided: Result<Confirmations, Refusal>) {
        let ChannelRequest { peer, capacity_sat, .. } = *request;
        let most = if has_anchors(request) { u16::MAX } else { fee_rates::HTLCS_WITHOUT_ANCHORS };
        let slots = self.acceptance.max_htlcs.min(most);
        let all_slots = slots.saturating_add(params.max_accepted_htlcs);
        let fits = |confirmations| match precautions::missing_for_channel(&self.keys) {
            Some(missing) => Err(Refusal::Unprepared(missing)),
            None => self.fits_bound(request, all_slots).map(|()| confirmations),
        };
        let confirmations = match decided.and_then(fits) {
            Ok(confirmations) => confirmations,
            Err(refusal) => {
                match self.open_limiter().may_log(Instant::now()) {
                    true => tracing::info!(%peer, capacity_sat, why = %refusal, "refused a channel"),
                    false => tracing::debug!(%peer, capacity_sat, why = %refusal, "refused a channel"),
                }
                return self.abandon(*temporary, peer, &refusal.told());
            }
        };
        let id = user_id::new(&*self.keys);
        let handshake = ChannelHandshakeConfigUpdate { max_accepted_htlcs: Some(slots), ..Default::default() };
        let limits = Some(ChannelConfigOverrides { handshake_overrides: Some(handshake), update_overrides: None });
        let accept = || {
            with_slots(params.max_accepted_htlcs, slots, || match confirmations {
                Confirmations::Awaited => self.manager.accept_inbound_channel(temporary, &peer, id, limits),
                Confirmations::Zero => {
                    self.manager.accept_inbound_channel_from_trusted_peer_0conf(temporary, &peer, id, limits)
                }
            })
        };
        let judged = OpenTerms {
            capacity_sat,
            push_msat: request.push_msat,
            is_announced: request.is_announced,
            kind: Some(request.kind.clone()),
            params: params.clone(),
        };
        let Some(accepted) = self.open_requests.accept(&(peer, *temporary), judged, accept) else {
            return self.abandon(*temporary, peer, "other terms came under the same id: ask again");
        };
        let unconfirmed = confirmations == Confirmations::Zero;
        match accepted {
            Ok(()) => tracing::info!(%peer, capacity_sat, unconfirmed, "accepted a channel"),
            // LDK has told the peer.
            Err(error) => tracing::info!(%peer, capacity_sat, ?error, "could not accept a channel"),
        }
    }

    /// Asks a signer.
    fn fits_bound(&self, request: &ChannelRequest, slots: u16) -> Result<(), Refusal> {
        let loss = self.keys.loss();
        if !has_anchors(request) {
            check_bound(&loss, request.capacity_sat)?;
        }
        let Some(free) = places::free(&loss, &self.manager, &self.router.close_limits) else { return Ok(()) };
        let is_known = self.is_named(&request.peer)
            || places::is_established(&loss, &self.manager.list_channels_with_counterparty(&request.peer));
        let kept = if is_known { 0 } else { places::kept_for_named_peers(&loss) };
        let free = free.saturating_sub(kept);
        let needed = closing::places(slots);
        if needed <= free { Ok(()) } else { Err(Refusal::Places { needed, free }) }
    }

    /// Whether the settings list the peer, or an operator has added it.
    fn is_named(&self, peer: &PublicKey) -> bool {
        self.acceptance.allowed_peers.contains(peer)
            || self.acceptance.zero_conf_peers.contains(peer)
            || self.dialer.known().iter().any(|known| known.node_id == *peer && known.persistent)
    }

    fn abandon(&self, channel: ChannelId, peer: PublicKey, why: &str) {
        let refuse = || self.manager.force_close_broadcasting_latest_txn(&channel, &peer, why.to_owned());
        if let Err(error) = self.open_requests.refuse(&(peer, channel), refuse) {
            tracing::debug!(%channel, ?error, "the channel was gone already");
        }
    }

    fn open_limiter(&self) -> MutexGuard<'_, OpenLimiter> {
        self.open_limiter.lock()
    }
}

fn has_anchors(request: &ChannelRequest) -> bool {
    request.kind.requires_anchors_zero_fee_htlc_tx()
}
