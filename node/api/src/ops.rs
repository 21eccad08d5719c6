//! Calls that only the leader's node can answer. Those that change something return after the commit (P2).

use async_trait::async_trait;
use holdfast_model::{LazyList, Page, TransactionPlace};
use holdfast_proto::{error::Error, for_each_leader_call, node::v1};

tokio::task_local! {
    pub(crate) static CALLER: String;
}

/// The name of the operator whose call this task answers.
pub fn caller() -> String {
    CALLER.try_with(String::clone).unwrap_or_default()
}

macro_rules! leader_calls {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        /// The calls of node.proto that the API passes on unchanged.
        #[async_trait]
        pub trait LeaderCalls: Send + Sync {
            $(async fn $call(&self, request: v1::$request) -> Result<v1::$answer, Error>;)*
        }
    };
}

for_each_leader_call!(leader_calls);

/// Adds the lists that the API cuts into pages, and the searches of the graph, which it runs one at a time.
#[async_trait]
pub trait NodeOps: LeaderCalls + 'static {
    async fn list_peers(&self) -> Result<Vec<v1::Peer>, Error>;
    async fn list_blocked_nodes(&self, history: bool) -> Result<Vec<v1::BlockedNode>, Error>;
    async fn list_fronts(&self) -> Result<Vec<v1::Front>, Error>;
    async fn list_channels(&self) -> Result<Vec<v1::Channel>, Error>;
    async fn list_addresses(
        &self,
        include_change: bool,
        page: Page<(bool, u32, bool)>,
    ) -> Result<Vec<v1::WalletAddress>, Error>;
    async fn list_utxos(&self, include_mempool: bool) -> Result<LazyList<v1::Utxo>, Error>;
    async fn list_withdrawals(&self, only_open: bool) -> Result<Vec<v1::Withdrawal>, Error>;
    async fn list_labels(&self, reference: &str, page: Page<(v1::LabelKind, String)>) -> Result<Vec<v1::Label>, Error>;
    async fn list_transactions(
        &self,
        request: &v1::ListTransactionsRequest,
        page: Page<TransactionPlace>,
    ) -> Result<Vec<v1::Transaction>, Error>;
    async fn add_totals(&self, channels: &mut [v1::Channel]) -> Result<(), Error>;
    async fn list_closed_channels(
        &self,
        request: &v1::ListChannelsRequest,
        page: Page<[u8; 32]>,
    ) -> Result<Vec<v1::Channel>, Error>;
    async fn describe_graph(&self, request: v1::DescribeGraphRequest) -> Result<v1::DescribeGraphResponse, Error>;
    async fn find_route(&self, request: v1::FindRouteRequest) -> Result<v1::FindRouteResponse, Error>;
    async fn plan_route(&self, request: v1::PlanRouteRequest) -> Result<v1::PlanRouteResponse, Error>;
    /// Sorted by channel id.
    async fn channel_recoveries(&self) -> Result<Vec<v1::ChannelRecovery>, Error>;
}
