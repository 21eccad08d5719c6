//! Finds out whether an amount can reach a node, and for which fee, by sending HTLCs that nobody can claim.

use std::{sync::Arc, time::Duration};

use bitcoin::secp256k1::PublicKey;
use futures::future::{join_all, try_join_all};
use holdfast_gossip::{first_hop::outbound::can_send, scid};
use holdfast_proto::{
    error::Error,
    node::{
        count, default_max_fee_msat, signed,
        v1::{self, FailureReason},
    },
    signer::v1::approve_request::What,
};
use holdfast_requests::{
    calls::{limits, parse},
    clock::unix_now,
};
use holdfast_routing::public_part;
use lightning::{
    ln::channelmanager::{PaymentId, RecentPaymentDetails, RecipientOnionFields, RetryableSendFailure},
    routing::router::{Path, PaymentParameters, Route, RouteParameters},
    sign::EntropySource,
    types::payment::PaymentSecret,
};
use tokio::{task::block_in_place, time::Instant};

use super::{
    Sending, destination,
    probe_results::{ProbeResult, is_probe, payment_hash, secret},
};
use crate::{records, routes::FINAL_CLTV_DELTA};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Each failure teaches the pathfinder about a channel. After this many, the answer is no.
const MAX_ATTEMPTS: i32 = 12;

impl Sending {
    pub async fn probe(&self, request: v1::ProbeRequest) -> Result<v1::ProbeResponse, Error> {
        let mut params = self.destination(&request.node_id, &request.invoice, request.amount_msat)?;
        if parse::node_id(&request.node_id).is_ok_and(|payee| payee == self.manager.get_our_node_id()) {
            return Err(Error::misuse("node_id", "is this node's own"));
        }
        let max_fee_msat = limits::optional_msat("max_fee_msat", request.max_fee_msat)?;
        params.max_total_routing_fee_msat = max_fee_msat.or(Some(default_max_fee_msat(params.final_value_msat)));
        let timeout = limits::duration("retry_for", request.retry_for)?.unwrap_or(DEFAULT_TIMEOUT);
        self.probe_routes(&params, timeout, MAX_ATTEMPTS).await
    }

    /// The payee and the amount of a probe or a quote.
    pub fn destination(
        &self,
        node_id: &str,
        invoice: &str,
        amount_msat: Option<i64>,
    ) -> Result<RouteParameters, Error> {
        destination::parse(node_id, invoice, amount_msat, self.network)
    }

    /// Probes the ways to frequent payees, one HTLC at a time. Never returns.
    pub async fn keep_probing(self: Arc<Self>) {
        let policy = &self.router.policy;
        let Some(pause) = Duration::from_secs(3600).checked_div(policy.probes_per_hour.into()) else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(pause).await;
            let Some((payee, usual_msat)) = block_in_place(|| self.next_to_probe()) else { continue };
            let amount_msat = usual_msat.min(u64::from(policy.max_probe_sat.get()) * 1000);
            let params = PaymentParameters::from_node_id(payee, FINAL_CLTV_DELTA).with_max_path_count(1);
            let params = RouteParameters::from_payment_params_and_value(params, amount_msat);
            match self.probe_routes(&params, DEFAULT_TIMEOUT, 1).await {
                Ok(found) => {
                    tracing::info!(%payee, amount_msat, reachable = found.reachable, "probed a frequent payee")
                }
                Err(error) => tracing::debug!(%error, "could not probe a frequent payee"),
            }
        }
    }

    /// `None` while a hop holds a probe, even an earlier leader's.
    fn next_to_probe(&self) -> Option<(PublicKey, u64)> {
        use RecentPaymentDetails::{Abandoned, Pending};
        let is_busy = self.manager.list_recent_payments().iter().any(|payment| match payment {
            Pending { payment_id, payment_hash, .. } | Abandoned { payment_id, payment_hash } => {
                is_probe(payment_id, payment_hash)
            }
            _ => false,
        });
        if is_busy { None } else { self.router.pathfinder().memory.next_to_probe(unix_now()) }
    }

    async fn probe_routes(
        &self,
        params: &RouteParameters,
        timeout: Duration,
        attempts: i32,
    ) -> Result<v1::ProbeResponse, Error> {
        self.calls.must_run()?;
        self.calls.confirm_pause().await;
        self.calls.must_sign()?;
        // The pathfinder sees all the HTLCs as one payment.
        let series = PaymentId(self.keys.get_secure_random_bytes());
        let answer = self.probe_series(series, params, Instant::now() + timeout, attempts).await;
        block_in_place(|| self.router.pathfinder().finish(series));
        answer
    }

    async fn probe_series(
        &self,
        series: PaymentId,
        params: &RouteParameters,
        deadline: Instant,
        attempts: i32,
    ) -> Result<v1::ProbeResponse, Error> {
        self.peers_are_back().await;
        let mut answer = v1::ProbeResponse::default();
        while answer.attempt_count < attempts {
            let channels = self.manager.list_usable_channels();
            let first_hops: Vec<_> = channels.iter().collect();
            let route = match block_in_place(|| self.router.route(Some(series), params, &first_hops)) {
                Ok(route) => route,
                Err(why) => {
                    tracing::debug!(%why, "found no route for a probe");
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
                self.calls.queue().with_state(|_| {
                    self.calls.must_run()?;
                    Ok::<_, Error>(
                        probes.into_iter().map(|(id, path)| self.begin_probe(series, id, path)).collect::<Vec<_>>(),
                    )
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

    /// Sends HTLCs with the hash of the probe `id`. The pathfinder counts them towards `series`.
    pub(super) fn send_probes(
        &self,
        series: PaymentId,
        id: PaymentId,
        paths: Vec<Path>,
    ) -> Result<(), RetryableSendFailure> {
        // Other HTLCs may have left while the signers were asked.
        if !can_send(self.manager.list_usable_channels(), &paths, &self.router.close_limits) {
            return Err(RetryableSendFailure::RouteNotFound);
        }
        let onion = RecipientOnionFields::secret_only(PaymentSecret(self.keys.get_secure_random_bytes()));
        let (hash, route) = (payment_hash(&id), Route { paths, route_params: None });
        self.router
            .watch(series, hash, &route.paths, || self.manager.send_payment_with_route(route.clone(), hash, onion, id))
    }

    /// Sends a probe. Returns a future of its result.
    fn begin_probe(&self, series: PaymentId, id: PaymentId, path: Path) -> impl Future<Output = ProbeResult> + use<> {
        let first = path.hops.first().map(|hop| hop.short_channel_id);
        let waiting = match self.send_probes(series, id, vec![path]) {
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
}

fn hops(path: &Path) -> Vec<v1::PaymentHop> {
    records::hops(path).into_iter().map(records::hop_message).collect()
}
