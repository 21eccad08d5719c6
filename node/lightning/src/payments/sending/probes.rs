//! Finds out whether an amount can reach a node, and for which fee, by sending HTLCs that nobody can claim.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use holdfast_proto::{
    error::Error,
    node::{
        count, default_max_fee_msat, signed,
        v1::{self, FailureReason},
    },
    signer::v1::approve_request::What,
};
use lightning::{
    ln::channelmanager::{PaymentId, RecipientOnionFields},
    routing::router::{Path, PaymentParameters, Route, RouteParameters, Router as _},
    sign::EntropySource,
};
use tokio::{task::block_in_place, time::Instant};

use super::probe_results::{ProbeResult, payment_hash, secret};
use crate::{
    calls::{limits, parse},
    gossip::{routes::FINAL_CLTV_DELTA, scid},
    payments::{Payments, bolt11, records},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Each failure teaches the scorer about a channel. After this many, the answer is no.
const MAX_ATTEMPTS: i32 = 12;

impl Payments {
    pub async fn probe(&self, request: v1::ProbeRequest) -> Result<v1::ProbeResponse, Error> {
        self.calls.must_run()?;
        self.calls.must_sign()?;
        let route_params = self.route_parameters(&request)?;
        let timeout = limits::duration("retry_for", request.retry_for)?.unwrap_or(DEFAULT_TIMEOUT);
        let deadline = Instant::now() + timeout;
        self.peers_are_back().await;

        let mut answer = v1::ProbeResponse::default();
        while answer.attempt_count < MAX_ATTEMPTS {
            let channels = self.manager.list_usable_channels();
            let first_hops: Vec<_> = channels.iter().collect();
            let inflight = self.manager.compute_inflight_htlcs();
            let us = self.manager.get_our_node_id();
            let found = block_in_place(|| self.router.find_route(&us, &route_params, Some(&first_hops), inflight));
            let route = match found {
                Ok(route) => route,
                Err(why) => {
                    tracing::debug!(why, "found no route for a probe");
                    if answer.attempt_count == 0 {
                        answer.failure_reason = FailureReason::NoRoute.into();
                    }
                    return Ok(answer);
                }
            };
            answer.attempt_count += 1;
            answer.part_count = count(route.paths.len());
            answer.fee_msat = signed(route.get_total_fees());
            answer.hops = route.paths.first().map(hops).unwrap_or_default();
            let public = route.paths.into_iter().filter_map(public_part);
            let probes: Vec<_> = public.map(|path| (PaymentId(self.keys.get_secure_random_bytes()), path)).collect();
            let approve = |id| self.calls.approve(&[], Some(What::Probe(secret(id).to_vec())));
            try_join_all(probes.iter().map(|(id, _)| approve(id))).await?;
            let waiting = block_in_place(|| {
                // Events are handled under the same mutex, so no probe ends before this call waits for it.
                self.calls.queue().with_state(|| {
                    self.calls.must_run()?;
                    Ok::<_, Error>(probes.into_iter().map(|(id, path)| self.begin_probe(id, path)).collect::<Vec<_>>())
                })
            })?;
            let outcomes = tokio::time::timeout_at(deadline, join_all(waiting)).await;
            let Ok(outcomes) = outcomes else {
                answer.failure_reason = FailureReason::Timeout.into();
                return Ok(answer);
            };
            match outcomes.into_iter().find_map(Result::err) {
                None => {
                    answer.reachable = true;
                    (answer.failure_reason, answer.failed_short_channel_id) = Default::default();
                    return Ok(answer);
                }
                Some(channel) => {
                    answer.failed_short_channel_id = channel.map(scid::format).unwrap_or_default();
                    answer.failure_reason = FailureReason::NotForwarded.into();
                }
            }
        }
        Ok(answer)
    }

    /// Sends a probe. Returns a future of its result.
    fn begin_probe(&self, id: PaymentId, path: Path) -> impl Future<Output = ProbeResult> + use<> {
        let first = path.hops.first().map(|hop| hop.short_channel_id);
        let route = Route { paths: vec![path], route_params: None };
        let onion = RecipientOnionFields::spontaneous_empty();
        let waiting = match self.manager.send_payment_with_route(route, payment_hash(&id), onion, id) {
            Ok(()) => Ok(self.probe_results.wait_for(id.0)),
            Err(error) => {
                tracing::debug!(?error, "could not send a probe");
                Err(first)
            }
        };
        async move {
            match waiting {
                // The sender is dropped only with the node.
                Ok(receiver) => receiver.await.unwrap_or(Err(None)),
                Err(channel) => Err(channel),
            }
        }
    }

    fn route_parameters(&self, request: &v1::ProbeRequest) -> Result<RouteParameters, Error> {
        let given_msat = limits::optional_payable_msat("amount_msat", request.amount_msat)?;
        let (params, amount_msat) = match (request.node_id.as_str(), request.invoice.trim()) {
            ("", "") => return Err(Error::misuse("node_id", "is needed, or an invoice")),
            (node_id, "") => {
                let payee = parse::node_id(node_id)?;
                if payee == self.manager.get_our_node_id() {
                    return Err(Error::misuse("node_id", "is this node's own"));
                }
                (PaymentParameters::for_keysend(payee, FINAL_CLTV_DELTA, true), given_msat)
            }
            ("", text) => {
                let payee = parse::payee("invoice", text)?;
                let (invoice, _) = payee.bolt11().map_err(|why| Error::misuse("invoice", why))?;
                let given_msat = parse::amount_for(&payee, request.amount_msat)?;
                bolt11::must_be_for(self.network, &invoice)?;
                (PaymentParameters::from_bolt11_invoice(&invoice), given_msat.or(invoice.amount_milli_satoshis()))
            }
            _ => return Err(Error::misuse("node_id", "must be absent if an invoice is given")),
        };
        let amount_msat = amount_msat.ok_or_else(|| Error::misuse("amount_msat", "is needed"))?;
        let max_fee_msat = limits::optional_msat("max_fee_msat", request.max_fee_msat)?;
        let mut route = RouteParameters::from_payment_params_and_value(params, amount_msat);
        route.max_total_routing_fee_msat = Some(max_fee_msat.unwrap_or_else(|| default_max_fee_msat(amount_msat)));
        Ok(route)
    }
}

/// The part of a path that a probe can test. The peer behind a private channel could tell a probe from a payment, and a path
/// that ends at our own peer only uses our channel, whose balance we know.
fn public_part(mut path: Path) -> Option<Path> {
    while path.hops.last().is_some_and(|hop| !hop.maybe_announced_channel) {
        let value = path.final_value_msat();
        path.hops.pop();
        if let Some(last) = path.hops.last_mut() {
            last.fee_msat += value;
        }
    }
    (path.hops.len() >= 2).then_some(path)
}

fn hops(path: &Path) -> Vec<v1::PaymentHop> {
    records::hops(path).into_iter().map(records::hop_message).collect()
}
