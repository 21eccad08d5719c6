//! Serves `holdfast.node.v1` over gRPC. Every call runs through [`Service::answer`], which checks the caller; `calls!`
//! has one line for each.

use std::{future::Future, sync::Arc, time::Instant};

use holdfast_ops::{telemetry, trace};
use holdfast_proto::{
    error::Error,
    node::{
        self,
        v1::{
            self,
            node_server::{Node, NodeServer},
        },
    },
    tls::{self, Credentials},
};
use tokio::{
    net::TcpListener,
    sync::{Mutex, watch},
};
use tonic::{Request, Response, Status};
use tonic_health::server::health_reporter;
use tracing::{Instrument, Span};

use crate::operators::Operators;
use crate::{
    Backend, Metrics, NodeOps,
    door::Door,
    events::{self, EventStream, Places},
    limits,
    paging::{Query, Rows, lazy_page, page},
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
    let (reporter, health) = health_reporter();
    tokio::spawn(serving::report(backend.clone(), reporter, watched.clone()));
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
        .add_service(Door { operators, metrics, inner: NodeServer::new(service) })
        .add_service(health)
        .add_service(reflection)
        .add_service(older_reflection)
        .serve_with_incoming_shutdown(tls::incoming(listener, credentials), shutdown)
        .await
}

/// The client queues further ones.
const CALLS_PER_CONNECTION: u32 = 10_000;

struct Service {
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    operators: Arc<Operators>,
    /// The name of this replica.
    replica: String,
    /// Limits the number of open streams.
    watchers: Places,
    /// Held while a call searches the graph. Only one may do so at a time, because gossip and scoring stop meanwhile.
    searches: Mutex<()>,
    /// Changes when streams must end.
    stopping: watch::Receiver<()>,
}

impl Service {
    /// Checks the caller and the sizes of the fields, answers the call, counts it and logs errors.
    async fn answer<Q, A, F>(
        &self,
        method: &'static str,
        request: Request<Q>,
        answer: impl FnOnce(Q) -> F,
    ) -> Result<Response<A>, Status>
    where
        Q: prost::Message,
        F: Future<Output = Result<A, Error>>,
    {
        let started = Instant::now();
        let caller =
            tls::peer_identity(&request).and_then(|caller| self.operators.authorise(&caller, method).map(|()| caller));
        let (caller, result) = match caller {
            Ok(caller) => {
                let span = traced(method, &request);
                let result = match limits::check(method, request.get_ref()) {
                    Ok(()) => answer(request.into_inner()).instrument(span).await,
                    Err(error) => Err(error),
                };
                (caller.to_string(), result)
            }
            Err(error) => (String::new(), Err(error)),
        };
        self.metrics.answered(method, &result, started.elapsed());
        match result {
            Ok(answer) => {
                tracing::debug!(method, caller, "answered");
                Ok(Response::new(answer))
            }
            Err(error) => {
                tracing::info!(method, caller, %error, "a call failed");
                Err(node::status(error))
            }
        }
    }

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

    async fn handover(&self, request: v1::HandoverRequest) -> Result<v1::HandoverResponse, Error> {
        if let Some(term) = request.term {
            let newest = self.backend.leader().await?;
            if newest.term > term || newest.term == term && newest.leader.is_empty() {
                return Ok(v1::HandoverResponse { term: newest.term });
            }
        }
        self.node().await?;
        self.backend.handover().await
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

/// Implements the calls that have a single answer. In each line, `s` is the service and `q` the request.
macro_rules! calls {
    ($($name:ident $method:literal $request:ident -> $answer:ident |$service:ident, $body:pat_param| $work:expr;)*) => {
        #[tonic::async_trait]
        impl Node for Service {
            $(async fn $name(&self, request: Request<v1::$request>) -> Result<Response<v1::$answer>, Status> {
                let $service = self;
                let answer = self.answer($method, request, |$body| async move { $work }).await?;
                Ok(answer.map(|answer| limits::abridged($method, answer)))
            })*

            type WatchEventsStream = EventStream;

            async fn watch_events(&self, r: Request<v1::WatchEventsRequest>) -> Result<Response<EventStream>, Status> {
                let caller = tls::peer_identity(&r).map(|caller| caller.name);
                self.answer("WatchEvents", r, |q| async move {
                    let place = self.watchers.take(&caller?)?;
                    events::watch(self.backend.events(), q, self.stopping.clone(), place).await
                })
                .await
            }
        }
    };
}

calls! {
    get_info "GetInfo" GetInfoRequest -> GetInfoResponse |s, _| s.backend.info().await;
    get_leader "GetLeader" GetLeaderRequest -> GetLeaderResponse |s, _| s.backend.leader().await;
    diagnose "Diagnose" DiagnoseRequest -> DiagnoseResponse |s, _| Ok(s.backend.diagnose().await);
    sign_message "SignMessage" SignMessageRequest -> SignMessageResponse |s, q| s.node().await?.sign_message(q).await;
    handover "Handover" HandoverRequest -> HandoverResponse |s, q| s.handover(q).await;

    get_balance "GetBalance" GetBalanceRequest -> GetBalanceResponse |s, _| s.node().await?.balance().await;
    list_ledger_entries "ListLedgerEntries" ListLedgerEntriesRequest -> ListLedgerEntriesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (entries, next) = rows.page(s.backend.ledger_entries(rows).await?);
        Ok(v1::ListLedgerEntriesResponse { entries, next_page_token: query.token(&next) })
    };
    check_ledger "CheckLedger" CheckLedgerRequest -> CheckLedgerResponse |s, _| s.node().await?.check_ledger().await;
    new_address "NewAddress" NewAddressRequest -> WalletAddress |s, q| s.node().await?.new_address(q).await;
    list_addresses "ListAddresses" ListAddressesRequest -> ListAddressesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let all = s.node().await?.list_addresses(q.include_change).await?;
        let (addresses, next) = lazy_page(all, q.page_size, &q.page_token)?;
        Ok(v1::ListAddressesResponse { addresses, next_page_token: query.token(&next) })
    };
    list_utxos "ListUtxos" ListUtxosRequest -> ListUtxosResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (utxos, next) = lazy_page(s.node().await?.list_utxos().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListUtxosResponse { utxos, next_page_token: query.token(&next) })
    };
    list_transactions "ListTransactions" ListTransactionsRequest -> ListTransactionsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let all = s.node().await?.list_transactions(q.from_height).await?;
        // Each of them waits for the wallet's mutex.
        let page = tokio::task::spawn_blocking(move || lazy_page(all, q.page_size, &q.page_token)).await;
        let (transactions, next) = page.map_err(|error| Error::Internal(error.to_string()))??;
        Ok(v1::ListTransactionsResponse { transactions, next_page_token: query.token(&next) })
    };
    quote_fee "QuoteFee" QuoteFeeRequest -> QuoteFeeResponse |s, q| s.node().await?.quote_fee(q).await;
    send_coins "SendCoins" SendCoinsRequest -> SendCoinsResponse |s, q| s.node().await?.send_coins(q).await;
    bump_transaction "BumpTransaction" BumpTransactionRequest -> BumpTransactionResponse
        |s, q| s.node().await?.bump_transaction(q).await;
    set_label "SetLabel" SetLabelRequest -> Label |s, q| s.node().await?.set_label(q).await;
    list_labels "ListLabels" ListLabelsRequest -> ListLabelsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (labels, next) = page(s.node().await?.list_labels().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListLabelsResponse { labels, next_page_token: query.token(&next) })
    };
    get_descriptors "GetDescriptors" GetDescriptorsRequest -> GetDescriptorsResponse
        |s, _| s.node().await?.descriptors().await;
    rescan_wallet "RescanWallet" RescanWalletRequest -> RescanWalletResponse |s, q| s.node().await?.rescan(q).await;

    connect_peer "ConnectPeer" ConnectPeerRequest -> Peer |s, q| s.node().await?.connect_peer(q).await;
    disconnect_peer "DisconnectPeer" DisconnectPeerRequest -> DisconnectPeerResponse
        |s, q| s.node().await?.disconnect_peer(q).await;
    list_peers "ListPeers" ListPeersRequest -> ListPeersResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (peers, next) = page(s.node().await?.list_peers().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListPeersResponse { peers, next_page_token: query.token(&next) })
    };
    list_fronts "ListFronts" ListFrontsRequest -> ListFrontsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let (fronts, next) = page(s.node().await?.list_fronts().await?, q.page_size, &q.page_token)?;
        Ok(v1::ListFrontsResponse { fronts, next_page_token: query.token(&next) })
    };
    cut_front "CutFront" CutFrontRequest -> CutFrontResponse |s, q| s.node().await?.cut_front(q).await;
    admit_front "AdmitFront" AdmitFrontRequest -> AdmitFrontResponse |s, q| s.node().await?.admit_front(q).await;

    open_channel "OpenChannel" OpenChannelRequest -> Channel |s, q| s.node().await?.open_channel(q).await;
    close_channel "CloseChannel" CloseChannelRequest -> Channel |s, q| s.node().await?.close_channel(q).await;
    get_channel "GetChannel" GetChannelRequest -> Channel |s, q| s.node().await?.get_channel(q).await;
    list_channels "ListChannels" ListChannelsRequest -> ListChannelsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let node = s.node().await?;
        let all = if q.closed { node.list_closed_channels().await? } else { node.list_channels().await? };
        let (channels, next) = page(all, q.page_size, &q.page_token)?;
        Ok(v1::ListChannelsResponse { channels, next_page_token: query.token(&next) })
    };
    set_channel_policy "SetChannelPolicy" SetChannelPolicyRequest -> Channel
        |s, q| s.node().await?.set_channel_policy(q).await;
    export_channel_backup "ExportChannelBackup" ExportChannelBackupRequest -> ChannelBackup
        |s, _| s.backend.channel_backup().await;
    recover_channels "RecoverChannels" RecoverChannelsRequest -> RecoverChannelsResponse
        |s, q| s.node().await?.recover_channels(q).await;
    accept_database_loss "AcceptDatabaseLoss" AcceptDatabaseLossRequest -> AcceptDatabaseLossResponse
        |s, _| s.node().await?.accept_database_loss().await;
    list_channel_recoveries "ListChannelRecoveries" ListChannelRecoveriesRequest -> ListChannelRecoveriesResponse
        |s, mut q| {
            let query = Query::of(&mut q)?;
            let all = s.node().await?.channel_recoveries().await?;
            let (channels, next) = page(all, q.page_size, &q.page_token)?;
            Ok(v1::ListChannelRecoveriesResponse { channels, next_page_token: query.token(&next) })
        };

    create_invoice "CreateInvoice" CreateInvoiceRequest -> Invoice |s, q| s.node().await?.create_invoice(q).await;
    get_invoice "GetInvoice" GetInvoiceRequest -> Invoice |s, q| s.backend.invoice(q).await;
    list_invoices "ListInvoices" ListInvoicesRequest -> ListInvoicesResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (invoices, next) = rows.page(s.backend.invoices(rows, q).await?);
        Ok(v1::ListInvoicesResponse { invoices, next_page_token: query.token(&next) })
    };
    settle_invoice "SettleInvoice" SettleInvoiceRequest -> Payment |s, q| s.node().await?.settle_invoice(q).await;
    cancel_invoice "CancelInvoice" CancelInvoiceRequest -> Payment |s, q| s.node().await?.cancel_invoice(q).await;

    pay_invoice "PayInvoice" PayInvoiceRequest -> Payment |s, q| s.node().await?.pay_invoice(q).await;
    pay_offer "PayOffer" PayOfferRequest -> Payment |s, q| s.node().await?.pay_offer(q).await;
    send_keysend "SendKeysend" SendKeysendRequest -> Payment |s, q| s.node().await?.send_keysend(q).await;
    get_payment "GetPayment" GetPaymentRequest -> Payment |s, q| s.backend.payment(q).await;
    list_payments "ListPayments" ListPaymentsRequest -> ListPaymentsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (payments, next) = rows.page(s.backend.payments(rows, q).await?);
        Ok(v1::ListPaymentsResponse { payments, next_page_token: query.token(&next) })
    };
    probe "Probe" ProbeRequest -> ProbeResponse |s, q| s.node().await?.probe(q).await;

    create_offer "CreateOffer" CreateOfferRequest -> Offer |s, q| s.node().await?.create_offer(q).await;
    get_offer "GetOffer" GetOfferRequest -> Offer |s, q| s.backend.offer(q).await;
    list_offers "ListOffers" ListOffersRequest -> ListOffersResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let (offers, next) = rows.page(s.backend.offers(rows).await?);
        Ok(v1::ListOffersResponse { offers, next_page_token: query.token(&next) })
    };
    disable_offer "DisableOffer" DisableOfferRequest -> Offer |s, q| s.node().await?.disable_offer(q).await;
    create_refund "CreateRefund" CreateRefundRequest -> CreateRefundResponse
        |s, q| s.node().await?.create_refund(q).await;
    claim_refund "ClaimRefund" ClaimRefundRequest -> Payment |s, q| s.node().await?.claim_refund(q).await;

    list_forwards "ListForwards" ListForwardsRequest -> ListForwardsResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let rows = Rows::of(q.page_size, &q.page_token)?;
        let answer = s.backend.forwards(rows, q).await?;
        let (forwards, next) = rows.page(answer.forwards);
        Ok(v1::ListForwardsResponse { forwards, next_page_token: query.token(&next), totals: answer.totals })
    };
    describe_graph "DescribeGraph" DescribeGraphRequest -> DescribeGraphResponse |s, mut q| {
        let query = Query::of(&mut q)?;
        let node = s.node().await?;
        let _turn = s.searches.lock().await;
        let graph = node.describe_graph(q).await?;
        Ok(v1::DescribeGraphResponse { next_page_token: query.token(&graph.next_page_token), ..graph })
    };
    find_route "FindRoute" FindRouteRequest -> FindRouteResponse |s, q| {
        let node = s.node().await?;
        let _turn = s.searches.lock().await;
        node.find_route(q).await
    };
    decode "Decode" DecodeRequest -> DecodeResponse |s, q| s.backend.decode(q);

    reserve_budget "ReserveBudget" ReserveBudgetRequest -> ReserveBudgetResponse
        |s, q| s.node().await?.reserve_budget(q).await;
    settle_budget "SettleBudget" SettleBudgetRequest -> SettleBudgetResponse
        |s, q| s.node().await?.settle_budget(q).await;
    revoke_token "RevokeToken" RevokeTokenRequest -> RevokeTokenResponse |s, q| s.node().await?.revoke_token(q).await;
    list_revoked_tokens "ListRevokedTokens" ListRevokedTokensRequest -> ListRevokedTokensResponse
        |s, _| s.backend.revoked_tokens().await;
    hold_cursor "HoldCursor" HoldCursorRequest -> HoldCursorResponse |s, q| s.node().await?.hold_cursor(q).await;
}

#[cfg(test)]
mod tests;
