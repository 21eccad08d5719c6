//! A fake replica without a node, database or signer. Its API runs on a real socket with real certificates.

use std::{path::PathBuf, sync::Mutex, time::Duration};

use holdfast_model::{LazyList, Page, TransactionPlace};
use holdfast_proto::{
    Message, for_each_leader_call,
    identity::Role,
    node::{duration, timestamp, v1::node_client::NodeClient},
    pki,
    rule::Rule,
    tls::{self, Credentials},
};
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
};
use tonic::transport::Channel;

use crate::*;

/// Answers with made-up figures.
#[derive(Debug, Default)]
pub(super) struct Fake {
    pub leads: bool,
    pub leader: String,
    pub leader_api: String,
    pub away: Vec<String>,
    /// While this is locked, the signer is unavailable and the node does not answer.
    pub stuck: Arc<Mutex<()>>,
    pub operators: Arc<Operators>,
    pub log: Arc<FakeLog>,
    /// How many times the lead was handed over.
    pub handovers: Arc<Mutex<u32>>,
}

impl Fake {
    pub fn leading() -> Self {
        Self { leads: true, leader: "a".into(), ..Self::default() }
    }

    pub fn standing_by(leader: &str, api: &str) -> Self {
        Self { leader: leader.into(), leader_api: api.into(), ..Self::default() }
    }

    fn payments() -> Vec<v1::Payment> {
        let payment = |sequence: u8, direction: v1::PaymentDirection, status: v1::PaymentStatus| v1::Payment {
            payment_id: hex::encode([sequence; 32]),
            payment_hash: hex::encode([sequence; 32]),
            direction: direction.into(),
            status: status.into(),
            amount_msat: Some(i64::from(sequence) * 1000),
            fee_msat: (direction == v1::PaymentDirection::Outbound).then_some(1),
            sequence: sequence.into(),
            kind: v1::PaymentKind::Bolt11.into(),
            create_time: Some(timestamp(1_700_000_000_000)),
            update_time: Some(timestamp(1_700_000_000_500)),
            ..Default::default()
        };
        vec![
            payment(3, v1::PaymentDirection::Outbound, v1::PaymentStatus::Failed),
            payment(2, v1::PaymentDirection::Outbound, v1::PaymentStatus::Succeeded),
            payment(1, v1::PaymentDirection::Inbound, v1::PaymentStatus::Pending),
        ]
    }
}

#[async_trait]
impl Backend for Fake {
    fn leading(&self) -> Option<Arc<dyn NodeOps>> {
        self.leads.then(|| Arc::new(FakeNode) as Arc<dyn NodeOps>)
    }

    fn readiness(&self) -> Result<(), Vec<String>> {
        if self.stuck.try_lock().is_err() {
            return Err(vec!["signer: no answer".into()]);
        }
        if self.away.is_empty() { Ok(()) } else { Err(self.away.clone()) }
    }

    fn watched(&self) -> Watched {
        let stuck = self.stuck.try_lock().is_err();
        let away = |name: &str| (stuck && name == "signer").then(|| "no answer".into());
        let part = |name: &str| Part { name: name.into(), away: away(name), took: Some(Duration::from_millis(2)) };
        Watched {
            parts: ["postgres", "signer", "bitcoind"].map(part).into(),
            bitcoind_height: Some(101),
            ..Watched::default()
        }
    }

    fn htlcs(&self) -> Option<Htlcs> {
        let _wait = self.stuck.lock();
        self.leads.then_some(Htlcs { inbound: 1, inbound_msat: 1_000, ..Htlcs::default() })
    }

    async fn filter_owned(&self, request: v1::FilterOwnedRequest) -> Result<v1::FilterOwnedResponse, Error> {
        Ok(v1::FilterOwnedResponse { ids: request.ids })
    }

    async fn payment_count(&self, _: &v1::ListPaymentsRequest) -> Result<i64, Error> {
        Ok(0)
    }

    async fn books(&self) -> Result<crate::Books, Error> {
        Ok(crate::Books { wallet_msat: 7_000, channels_msat: 900_000 })
    }

    async fn revoked_tokens(&self, _: v1::ListRevokedTokensRequest) -> Result<v1::ListRevokedTokensResponse, Error> {
        Ok(v1::ListRevokedTokensResponse::default())
    }

    fn operators(&self) -> Arc<Operators> {
        self.operators.clone()
    }

    fn events(&self) -> Arc<dyn EventSource> {
        self.log.clone()
    }

    async fn info(&self) -> Result<v1::GetInfoResponse, Error> {
        Ok(v1::GetInfoResponse {
            replica: "a".into(),
            network: v1::Network::Regtest.into(),
            leading: self.leads,
            term: 7,
            ..Default::default()
        })
    }

    async fn leader(&self) -> Result<v1::GetLeaderResponse, Error> {
        let phases = [("lock".to_owned(), duration(Duration::from_millis(1))), ("load".to_owned(), duration(PHASE))];
        Ok(v1::GetLeaderResponse {
            term: 7,
            leader: self.leader.clone(),
            api_address: self.leader_api.clone(),
            leading: self.leads,
            elect_time: Some(timestamp(1_700_000_000_000)),
            takeovers: vec![v1::Takeover {
                term: 7,
                replica: self.leader.clone(),
                elect_time: Some(timestamp(1_700_000_000_000)),
                phases: phases.into(),
            }],
        })
    }

    async fn diagnose(&self) -> v1::DiagnoseResponse {
        v1::DiagnoseResponse::default()
    }

    async fn handover(&self, _force: bool) -> Result<v1::HandoverResponse, Error> {
        *self.handovers.lock().unwrap() += 1;
        Ok(v1::HandoverResponse { term: 8 })
    }

    async fn payment(&self, request: v1::GetPaymentRequest) -> Result<v1::Payment, Error> {
        let found = Self::payments().into_iter().find(|payment| payment.payment_id == request.payment_id);
        found.ok_or_else(|| Error::NotFound("no such payment".into()))
    }

    async fn payments(&self, rows: Rows, _: v1::ListPaymentsRequest) -> Result<Vec<v1::Payment>, Error> {
        let older = |payment: &v1::Payment| rows.before.is_none_or(|before| payment.sequence.unsigned_abs() < before);
        Ok(Self::payments().into_iter().filter(older).take(rows.limit as usize).collect())
    }

    async fn invoice(&self, _: v1::GetInvoiceRequest) -> Result<v1::Invoice, Error> {
        Ok(v1::Invoice::default())
    }

    async fn invoices(&self, _: Rows, _: v1::ListInvoicesRequest) -> Result<Vec<v1::Invoice>, Error> {
        Ok(Vec::new())
    }

    async fn forwards(&self, _: Rows, _: v1::ListForwardsRequest) -> Result<v1::ListForwardsResponse, Error> {
        Ok(v1::ListForwardsResponse::default())
    }

    async fn ledger_entries(&self, _: Rows) -> Result<Vec<v1::LedgerEntry>, Error> {
        Ok(Vec::new())
    }

    async fn ledger_entries_after(&self, _: LedgerCursor, _: u32) -> Result<Vec<v1::LedgerEntry>, Error> {
        Ok(Vec::new())
    }

    async fn ledger_cursor_at(&self, _: Timestamp) -> Result<LedgerCursor, Error> {
        Ok(LedgerCursor::BEGINNING)
    }

    async fn ledger_end(&self) -> Result<(LedgerCursor, i64), Error> {
        Ok((LedgerCursor::BEGINNING, 0))
    }

    async fn offer(&self, _: v1::GetOfferRequest) -> Result<v1::Offer, Error> {
        Ok(v1::Offer::default())
    }

    async fn offers(&self, _: Rows) -> Result<Vec<v1::Offer>, Error> {
        Ok(Vec::new())
    }

    async fn channel_backup(&self) -> Result<v1::ChannelBackup, Error> {
        Ok(v1::ChannelBackup::default())
    }

    fn decode(&self, _: v1::DecodeRequest) -> Result<v1::DecodeResponse, Error> {
        Ok(v1::DecodeResponse::default())
    }
}

const PHASE: Duration = Duration::from_millis(34);

/// A log in memory, which replicas may share.
#[derive(Debug, Default)]
pub(super) struct FakeLog(Mutex<Vec<v1::Event>>, watch::Sender<()>);

impl FakeLog {
    /// Adds an event.
    pub fn push(&self, sequence: i64, kind: v1::EventKind) {
        self.0.lock().unwrap().push(v1::Event { sequence, kind: kind.into(), ..Default::default() });
    }
}

#[async_trait]
impl EventSource for FakeLog {
    async fn newest(&self) -> Result<u64, Error> {
        Ok(self.0.lock().unwrap().last().map_or(0, |event| event.sequence.unsigned_abs()))
    }

    async fn page(&self, after: u64, limit: u32) -> Result<EventPage, Error> {
        let newest = self.newest().await?;
        let all = self.0.lock().unwrap();
        let events = all.iter().filter(|event| event.sequence.unsigned_abs() > after).take(limit as usize);
        Ok(EventPage { pruned_through: 0, newest, events: events.cloned().collect() })
    }

    fn urgent(&self) -> &watch::Sender<()> {
        &self.1
    }
}

struct FakeNode;

/// Most answers are empty.
fn made_up(call: &str) -> Result<Vec<u8>, Error> {
    let balance = v1::GetBalanceResponse { onchain_confirmed_sat: 1_000_000, lightning_sat: 500, ..Default::default() };
    match call {
        "NewAddress" => Ok(v1::WalletAddress { address: "bcrt1qfake".into(), ..Default::default() }.encode_to_vec()),
        "GetBalance" => Ok(balance.encode_to_vec()),
        "ConnectPeer" => Err(Error::refused(Rule::PeerUnreachable, "nobody answers")),
        _ => Ok(Vec::new()),
    }
}

macro_rules! leader_calls {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        #[async_trait]
        impl LeaderCalls for FakeNode {
            $(async fn $call(&self, _: v1::$request) -> Result<v1::$answer, Error> {
                Ok(Message::decode(&made_up($name)?[..]).unwrap())
            })*
        }
    };
}

for_each_leader_call!(leader_calls);

#[async_trait]
impl NodeOps for FakeNode {
    async fn list_channels(&self) -> Result<Vec<v1::Channel>, Error> {
        Ok(vec![v1::Channel {
            channel_id: "cd".repeat(32),
            counterparty: "02".repeat(33),
            capacity_sat: 100_000,
            outbound_msat: 60_000_000,
            inbound_msat: 40_000_000,
            usable: true,
            state: v1::ChannelState::Ready.into(),
            ..Default::default()
        }])
    }

    async fn list_peers(&self) -> Result<Vec<v1::Peer>, Error> {
        Ok(Default::default())
    }

    async fn list_blocked_nodes(&self, _: bool) -> Result<Vec<v1::BlockedNode>, Error> {
        Ok(Default::default())
    }

    async fn list_fronts(&self) -> Result<Vec<v1::Front>, Error> {
        Ok(Default::default())
    }

    async fn list_addresses(&self, _: bool, _: Page<(bool, u32, bool)>) -> Result<Vec<v1::WalletAddress>, Error> {
        Ok(Default::default())
    }

    async fn list_utxos(&self, _: bool) -> Result<LazyList<v1::Utxo>, Error> {
        Ok(Default::default())
    }

    async fn list_withdrawals(&self, _: bool) -> Result<Vec<v1::Withdrawal>, Error> {
        Ok(Default::default())
    }

    async fn list_labels(&self, _: &str, _: Page<(v1::LabelKind, String)>) -> Result<Vec<v1::Label>, Error> {
        Ok(Default::default())
    }

    async fn list_transactions(
        &self,
        _: &v1::ListTransactionsRequest,
        _: Page<TransactionPlace>,
    ) -> Result<Vec<v1::Transaction>, Error> {
        Ok(Default::default())
    }

    async fn add_totals(&self, _: &mut [v1::Channel]) -> Result<(), Error> {
        Ok(())
    }

    async fn list_closed_channels(
        &self,
        _: &v1::ListChannelsRequest,
        _: Page<[u8; 32]>,
    ) -> Result<Vec<v1::Channel>, Error> {
        Ok(Default::default())
    }

    async fn describe_graph(&self, _: v1::DescribeGraphRequest) -> Result<v1::DescribeGraphResponse, Error> {
        Ok(Default::default())
    }

    async fn plan_route(&self, _: v1::PlanRouteRequest) -> Result<v1::PlanRouteResponse, Error> {
        Ok(Default::default())
    }

    async fn find_route(&self, _: v1::FindRouteRequest) -> Result<v1::FindRouteResponse, Error> {
        Ok(Default::default())
    }

    async fn channel_recoveries(&self) -> Result<Vec<v1::ChannelRecovery>, Error> {
        Ok(Default::default())
    }
}

/// A trust domain in a temporary folder.
pub(super) struct Trust(tempfile::TempDir);

impl Trust {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), "test").unwrap();
        Self(dir)
    }

    pub fn credentials(&self, role: Role, name: &str) -> Credentials {
        let file = |end: &str| -> PathBuf { self.0.path().join(format!("{role}-{name}.{end}")) };
        if !file("pem").exists() {
            pki::issue(self.0.path(), role, name, self.0.path(), pki::LEAF_LIFETIME).unwrap();
        }
        Credentials::load(&file("pem"), &file("key"), &self.0.path().join("ca.pem")).unwrap()
    }

    /// Serves `fake` as replica `name` until the sender is dropped.
    pub async fn serve(
        &self,
        name: &str,
        listener: TcpListener,
        fake: Fake,
        metrics: Arc<Metrics>,
    ) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel::<()>();
        let credentials = self.credentials(Role::Replica, name);
        tokio::spawn(serve(Arc::new(fake), metrics, listener, credentials, name.into(), async { drop(stopped.await) }));
        stop
    }
}

/// One replica's API.
pub(super) struct Fixture {
    trust: Trust,
    endpoint: String,
    pub metrics: Arc<Metrics>,
    _stop: oneshot::Sender<()>,
}

impl Fixture {
    pub async fn leading() -> Self {
        Self::of(Fake::leading()).await
    }

    pub async fn standing_by(leader: &str, api: &str) -> Self {
        Self::of(Fake::standing_by(leader, api)).await
    }

    pub async fn of(fake: Fake) -> Self {
        let trust = Trust::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let metrics = Arc::new(Metrics::new());
        let stop = trust.serve("a", listener, fake, metrics.clone()).await;
        Self { trust, endpoint, metrics, _stop: stop }
    }

    pub async fn channel(&self, role: Role, name: &str) -> Channel {
        let credentials = self.trust.credentials(role, name);
        tls::connect(&self.endpoint, &credentials, Role::Replica, Duration::from_secs(20)).await.unwrap()
    }

    pub async fn client(&self, role: Role, name: &str) -> NodeClient<Channel> {
        NodeClient::new(self.channel(role, name).await)
    }
}
