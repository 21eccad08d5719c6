//! Serves `holdfast.node.v1` over gRPC. Every call runs through `Service::answer`, which checks the caller. Most then go
//! to the leader's node unchanged, and the others have an entry in `handlers!`.

use std::{
    collections::HashSet,
    future::Future,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::{telemetry, trace};
use holdfast_proto::{
    encoded::{self, Answers, NodeServer},
    error::Error,
    for_each_leader_call, for_each_node_call,
    node::{self, v1},
    rule::Rule,
    tls::{self, Credentials},
};
use prost::{Message, bytes::Bytes};
use tokio::{
    net::TcpListener,
    sync::{Mutex, watch},
};
use tokio_stream::StreamExt;
use tonic::{Request, Status};
use tracing::{Instrument, Span};

use crate::operators::Operators;
use crate::{
    Backend, Metrics, NodeOps,
    door::Door,
    events::{self, Places},
    keys, ledger, limits,
    ops::CALLER,
    paging::{Query, Rows, first_page, lazy_page, log_page, page, wanted},
    serving,
};

/// Serves until `shutdown` completes, and then until the calls in flight have been answered.
pub async fn serve(
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    listener: TcpListener,
    credentials: Credentials,
    replica: String,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let operators = backend.operators();
    let (stopping, watched) = watch::channel(());
    let health = serving::health(backend.clone(), watched.clone());
    let service = Service {
        backend,
        metrics: metrics.clone(),
        operators: operators.clone(),
        replica,
        watchers: Places::default(),
        searches: Mutex::default(),
        stopping: watched,
    };
    let shutdown = async {
        shutdown.await;
        // End the streams, because they do not end by themselves.
        drop(stopping);
    };
    let (reflection, older_reflection) = serving::reflection();
    let (health, reflection, older_reflection) = (
        Door { operators: operators.clone(), metrics: metrics.clone(), inner: health },
        Door { operators: operators.clone(), metrics: metrics.clone(), inner: reflection },
        Door { operators: operators.clone(), metrics: metrics.clone(), inner: older_reflection },
    );
    tls::server()
        .max_concurrent_streams(CALLS_PER_CONNECTION)
        // `h2` ends a connection if its unread small frames, at 256 bytes each, fill half of the window.
        .initial_connection_window_size(4 * 256 * CALLS_PER_CONNECTION)
        .add_service(Door { operators, metrics, inner: NodeServer(Arc::new(service)) })
        .add_service(health)
        .add_service(reflection)
        .add_service(older_reflection)
        .serve_with_incoming_shutdown(tls::incoming(listener, credentials), shutdown)
        .await
}

/// The client queues further ones.
const CALLS_PER_CONNECTION: u32 = 10_000;
/// After a handover, a call whose work is committed has this long to finish.
const TIME_TO_FINISH: Duration = Duration::from_millis(500);

struct Service {
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    operators: Arc<Operators>,
    /// The name of this replica.
    replica: String,
    /// Limits the number of open streams.
    watchers: Places,
    /// When the next call may search the graph. Held while one does.
    searches: Mutex<Option<Instant>>,
    /// Changes when streams must end.
    stopping: watch::Receiver<()>,
}

#[tonic::async_trait]
impl encoded::Node for Service {
    /// Checks the caller and the sizes of the fields, answers the call, counts it and logs errors.
    async fn answer(&self, method: &'static str, request: Request<Bytes>) -> Result<Answers, Status> {
        let started = Instant::now();
        let caller =
            tls::peer_identity(&request).and_then(|caller| self.operators.authorise(&caller, method).map(|()| caller));
        let (caller, result) = match caller {
            Ok(caller) => {
                let span = traced(method, &request);
                let run = async {
                    keys::check(&*self.backend, method, &request).await?;
                    self.run(method, &caller.name, request.into_inner()).await
                };
                let result = CALLER.scope(caller.name.clone(), run.instrument(span)).await;
                (caller.to_string(), result)
            }
            Err(error) => (String::new(), Err(error)),
        };
        // Clients know this refusal as UNAVAILABLE.
        let (result, status): (_, fn(Error) -> Status) = match result {
            Err(Error::Refused { rule: Rule::PeerUnreachable, why }) => {
                (Err(Error::unavailable(why)), node::peer_unavailable)
            }
            result => (result, node::status),
        };
        self.metrics.answered(method, &result, started.elapsed());
        match result {
            Ok(answer) => {
                tracing::debug!(method, caller, "answered");
                Ok(answer)
            }
            Err(error) => {
                tracing::info!(method, caller, %error, "a call failed");
                Err(status(error))
            }
        }
    }
}

impl Service {
    /// The node if this replica leads; else an error that names the leader.
    async fn node(&self) -> Result<Arc<dyn NodeOps>, Error> {
        if let Some(node) = self.backend.leading() {
            return Ok(node);
        }
        let us = &self.replica;
        Err(Error::unavailable(match self.backend.leader().await {
            Ok(leader) if leader.leader == *us => format!("replica {us} leads, but its node is still starting"),
            Ok(leader) if !leader.leader.is_empty() => {
                format!("replica {us} stands by: {} leads, its API is at {}", leader.leader, leader.api_address)
            }
            Ok(_) => format!("replica {us} stands by, and no replica leads"),
            Err(why) => format!("replica {us} stands by, and cannot tell who leads: {why}"),
        }))
    }

    /// A node that has handed over commits nothing more, so a call that still waits for it must go to the next leader.
    async fn until_stopped<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let stopped = async {
            let _ = self.stopping.clone().changed().await;
            tokio::time::sleep(TIME_TO_FINISH).await;
        };
        tokio::select! {
            answer = call => answer,
            () = stopped => Err(Error::unavailable("this replica no longer leads")),
        }
    }

    /// Payments wait while a call searches for a route, so all such calls together get a quarter of the time.
    async fn search<T>(&self, search: impl Future<Output = T>) -> T {
        let mut next = self.searches.lock().await;
        tokio::time::sleep_until(next.unwrap_or_else(Instant::now).into()).await;
        let (began, found) = (Instant::now(), search.await);
        *next = Some(began + 4 * began.elapsed());
        found
    }

    async fn handover(&self, request: v1::HandoverRequest) -> Result<v1::HandoverResponse, Error> {
        if let Some(term) = request.term {
            let newest = self.backend.leader().await?;
            if newest.term > term || newest.term == term && newest.leader.is_empty() {
                return Ok(v1::HandoverResponse { term: newest.term });
            }
        }
        self.node().await?;
        self.backend.handover(request.force).await
    }

    async fn watch_events(&self, caller: &str, request: v1::WatchEventsRequest) -> Result<Answers, Error> {
        let place = self.watchers.take(caller)?;
        let events = events::watch(self.backend.events(), request, self.stopping.clone(), place).await?;
        Ok(Box::pin(events.map(encoded::item)))
    }
}

/// Starts a trace of the call, or continues the caller's.
fn traced<Q>(method: &'static str, request: &Request<Q>) -> Span {
    let span = tracing::info_span!(target: trace::TARGET, "call", otel.name = method, otel.kind = "server");
    if let Some(parent) = trace::parent(request) {
        telemetry::continue_trace(&span, parent);
    }
    span
}

fn parse<Q: Message + Default>(method: &str, request: Bytes) -> Result<Q, Error> {
    let request = Q::decode(request).map_err(|error| Error::Internal(error.to_string()))?;
    limits::check(method, &request).map(|()| request)
}

type Running<'a> = Pin<Box<dyn Future<Output = Result<Answers, Error>> + Send + 'a>>;

/// Runs the method with the call's name, so a unary call without one does not compile.
macro_rules! dispatch {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        impl Service {
            fn run<'a>(&'a self, method: &'static str, caller: &'a str, request: Bytes) -> Running<'a> {
                match method {
                    $($name => Box::pin(async move {
                        let answer: v1::$answer = self.$call(parse::<v1::$request>(method, request)?).await?;
                        Ok(encoded::single(limits::abridged(method, answer).encode_to_vec()))
                    }),)*
                    "WatchEvents" => Box::pin(async move { self.watch_events(caller, parse(method, request)?).await }),
                    _ => Box::pin(async move { Err(Error::Internal(format!("the stream {method} has no handler"))) }),
                }
            }
        }
    };
}

/// In each entry, `s` is the service and `q` the request.
macro_rules! handlers {
    ($($call:ident $request:ident -> $answer:ident |$service:ident, $body:pat_param| $work:expr;)*) => {
        impl Service {
            $(async fn $call(&self, $body: v1::$request) -> Result<v1::$answer, Error> {
                let $service = self;
                $work
            })*
        }
    };
}

macro_rules! pass_on {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        handlers! { $($call $request -> $answer |s, q| s.until_stopped(s.node().await?.$call(q)).await;)* }
    };
}

for_each_node_call!(dispatch);
for_each_leader_call!(pass_on);

handlers! {
    get_info GetInfoRequest -> GetInfoResponse |s, _| s.backend.info().await;
    get_leader GetLeaderRequest -> GetLeaderResponse |s, _| s.backend.leader().await;
    diagnose DiagnoseRequest -> DiagnoseResponse |s, _| Ok(s.backend.diagnose().await);

    list_ledger_entries ListLedgerEntriesRequest -> ListLedgerEntriesResponse |s, q| ledger::list(&*s.backend, q).await;
    list_addresses ListAddressesRequest -> ListAddressesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let page = wanted::<v1::WalletAddress>(q.page_size, &q.page_token)?;
        let (addresses, next) = first_page(s.node().await?.list_addresses(q.include_change, page).await?, q.page_size)?;
        Ok(v1::ListAddressesResponse { addresses, next_page_token: query.token(&next) })
    };
    list_utxos ListUtxosRequest -> ListUtxosResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (utxos, next) = lazy_page(s.node().await?.list_utxos(q.include_mempool).await?, q.page_size, &q.page_token)?;
        Ok(v1::ListUtxosResponse { utxos, next_page_token: query.token(&next) })
    };
    list_transactions ListTransactionsRequest -> ListTransactionsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let page = wanted::<v1::Transaction>(q.page_size, &q.page_token)?;
        let (transactions, next) = first_page(s.node().await?.list_transactions(&q, page).await?, q.page_size)?;
        Ok(v1::ListTransactionsResponse { transactions, next_page_token: query.token(&next), filtered: true })
    };
    list_withdrawals ListWithdrawalsRequest -> ListWithdrawalsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let all = s.node().await?.list_withdrawals(q.only_open).await?;
        let (withdrawals, next) = page(all, q.page_size, &q.page_token)?;
        Ok(v1::ListWithdrawalsResponse { withdrawals, next_page_token: query.token(&next) })
    };
    list_labels ListLabelsRequest -> ListLabelsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let page = wanted::<v1::Label>(q.page_size, &q.page_token)?;
        let (labels, next) = first_page(s.node().await?.list_labels(&q.reference, page).await?, q.page_size)?;
        Ok(v1::ListLabelsResponse { labels, next_page_token: query.token(&next) })
    };

    list_peers ListPeersRequest -> ListPeersResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (peers, next) = page(s.node().await?.list_peers().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListPeersResponse { peers, next_page_token: query.token(&next) })
    };
    list_blocked_nodes ListBlockedNodesRequest -> ListBlockedNodesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let page = if q.history { log_page } else { page };
        let (nodes, next) = page(s.node().await?.list_blocked_nodes(q.history).await?, q.page_size, &q.page_token)?;
        Ok(v1::ListBlockedNodesResponse { nodes, next_page_token: query.token(&next) })
    };
    list_fronts ListFrontsRequest -> ListFrontsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (fronts, next) = page(s.node().await?.list_fronts().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListFrontsResponse { fronts, next_page_token: query.token(&next) })
    };

    list_channels ListChannelsRequest -> ListChannelsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let node = s.node().await?;
        let (mut channels, next) = if q.closed {
            let page = wanted::<v1::Channel>(q.page_size, &q.page_token)?;
            first_page(node.list_closed_channels(&q, page).await?, q.page_size)?
        } else {
            let mut open = node.list_channels().await?;
            let named: HashSet<String> = q.channel_ids.iter().map(|id| id.to_lowercase()).collect();
            open.retain(|channel| named.is_empty() || named.contains(&channel.channel_id));
            page(open, q.page_size, &q.page_token)?
        };
        if q.include_totals {
            node.add_totals(&mut channels).await?;
        }
        Ok(v1::ListChannelsResponse { channels, next_page_token: query.token(&next) })
    };
    export_channel_backup ExportChannelBackupRequest -> ChannelBackup |s, _| s.backend.channel_backup().await;
    list_channel_recoveries ListChannelRecoveriesRequest -> ListChannelRecoveriesResponse
        |s, mut q| {
            let query = Query::of(&mut q)?;
            let all = s.node().await?.channel_recoveries().await?;
            let (channels, next) = page(all, q.page_size, &q.page_token)?;
            Ok(v1::ListChannelRecoveriesResponse { channels, next_page_token: query.token(&next) })
        };

    get_invoice GetInvoiceRequest -> Invoice |s, q| s.backend.invoice(q).await;
    list_invoices ListInvoicesRequest -> ListInvoicesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (invoices, next) = rows.page(s.backend.invoices(rows, q).await?);
        Ok(v1::ListInvoicesResponse { invoices, next_page_token: query.token(&next) })
    };

    get_payment GetPaymentRequest -> Payment |s, q| s.backend.payment(q).await;
    list_payments ListPaymentsRequest -> ListPaymentsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let count = if q.include_count { s.backend.payment_count(&q).await? } else { 0 };
        let (payments, next) = rows.page(s.backend.payments(rows, q).await?);
        Ok(v1::ListPaymentsResponse { payments, next_page_token: query.token(&next), count })
    };

    get_offer GetOfferRequest -> Offer |s, q| s.backend.offer(q).await;
    list_offers ListOffersRequest -> ListOffersResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (offers, next) = rows.page(s.backend.offers(rows).await?);
        Ok(v1::ListOffersResponse { offers, next_page_token: query.token(&next) })
    };

    list_forwards ListForwardsRequest -> ListForwardsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let answer = s.backend.forwards(rows, q).await?;
        let (forwards, next) = rows.page(answer.forwards);
        Ok(v1::ListForwardsResponse { forwards, next_page_token: query.token(&next), ..answer })
    };
    describe_graph DescribeGraphRequest -> DescribeGraphResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let node = s.node().await?;
        // Holds up gossip, but no payment.
        let _turn = s.searches.lock().await;
        let graph = node.describe_graph(q).await?;
        Ok(v1::DescribeGraphResponse { next_page_token: query.token(&graph.next_page_token), ..graph })
    };
    find_route FindRouteRequest -> FindRouteResponse |s, q| s.search(s.node().await?.find_route(q)).await;
    plan_route PlanRouteRequest -> PlanRouteResponse |s, q| s.search(s.node().await?.plan_route(q)).await;
    decode DecodeRequest -> DecodeResponse |s, q| s.backend.decode(q);

    filter_owned FilterOwnedRequest -> FilterOwnedResponse |s, q| s.backend.filter_owned(q).await;
    list_revoked_tokens ListRevokedTokensRequest -> ListRevokedTokensResponse |s, q| s.backend.revoked_tokens(q).await;
}

#[cfg(test)]
mod tests;
