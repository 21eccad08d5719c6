//! How a handler asks the leader: within the token's [scope](crate::scope), and with the checks of
//! [`receiving`](crate::receiving).

use std::{collections::HashSet, sync::Arc, time::Duration};

use bitcoin::Network;
use futures::FutureExt;
use holdfast_client::{Error, v1};
use holdfast_proto::{Message, for_each_node_call, node::Word, rule::Rule};
use hyper::body::Bytes;
use tonic::Status;

use crate::{
    contract::{decode, encode},
    gateway::{Call, POLL, ShortIds},
    receiving::deposits::List,
    scope::Scoped,
};

/// Calls a method of the leader, through takeovers.
macro_rules! ask {
    ($call:expr, $method:ident, $request:expr) => {
        $crate::leader::Leader($call.clone()).$method($request)
    };
}

/// Has a method for each unary call of the node.
pub struct Leader(pub Call);

macro_rules! leader {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        #[allow(dead_code)]
        impl Leader {
            $(pub async fn $call(self, request: v1::$request) -> Result<v1::$answer, Status> {
                let answer = self.0.on_leader($name, request.encode_to_vec().into()).await?;
                Message::decode(answer).map_err(|error| Status::internal(error.to_string()))
            })*
        }
    };
}

for_each_node_call!(leader);

/// Collects the list `$items` from all pages of a method.
macro_rules! ask_all {
    ($call:expr, $method:ident, $items:ident, $request:expr) => {
        async {
            let (mut request, mut all) = ($request, Vec::new());
            loop {
                let page = $crate::leader::ask!($call, $method, request.clone()).await?;
                all.extend(page.$items);
                if page.next_page_token.is_empty() {
                    return Ok::<_, tonic::Status>(all);
                }
                request.page_token = page.next_page_token;
            }
        }
    };
}

pub(crate) use {ask, ask_all};

impl Call {
    /// See [`Node::on_leader`](holdfast_client::Node::on_leader). [`is_certain`](crate::gateway::is_certain) tells whether
    /// an error means that nothing was done.
    pub async fn on_leader(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let request = self.scope_request(method, request)?;
        if let Some((deposits, list)) = self.gateway.deposits().zip(List::of_method(method)) {
            let ask = || self.unchecked(method, request.clone());
            return deposits.list(&self.gateway.node, list, self.is_subscription, ask).boxed().await;
        }
        match &self.gateway.receiving {
            Some(receiving) => {
                let request = receiving.prepare(method, request)?;
                let answer = self.unchecked(method, request.clone()).await?;
                receiving.verify(&self.gateway.node, method, request, answer).await
            }
            None => self.unchecked(method, request).await,
        }
    }

    /// The same, without the checks of [`receiving`](crate::receiving). Pass nothing of the answer to a client.
    async fn unchecked(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let answer = match &self.token.scope {
            // Boxed, because every handler's future would otherwise have room for it.
            Some(scope) => Scoped { call: self, scope }.ask(method, request).boxed().await,
            None => self.unscoped(method, request).await,
        };
        // After lost commits, the leader refuses a lookup that it cannot answer. A client may read a refusal as "not paid".
        answer.map_err(|status| match (method, Error::from(status.clone())) {
            ("GetPayment" | "GetInvoice", Error::Refused { rule: Rule::DatabaseBehind, why }) => {
                holdfast_proto::node::status(Error::unavailable(why))
            }
            _ => status,
        })
    }

    /// Calls `ListPayments`. A page can be large, and [`Self::on_leader`] would encode it again after its checks.
    pub async fn payments_page(&self, request: &v1::ListPaymentsRequest) -> Result<v1::ListPaymentsResponse, Status> {
        let answer = self.unchecked("ListPayments", encode(request)).await?;
        match &self.gateway.receiving {
            Some(receiving) => receiving.payments(&self.gateway.node, request, answer).await,
            None => decode(answer),
        }
    }

    /// A page of payments that also lists those without a receipt, as pending.
    pub async fn whole_page(&self, request: &v1::ListPaymentsRequest) -> Result<v1::ListPaymentsResponse, Status> {
        let mut list: v1::ListPaymentsResponse = decode(self.unchecked("ListPayments", encode(request)).await?)?;
        if let Some(receiving) = &self.gateway.receiving {
            receiving.check(&list)?;
            receiving.confirm_payments(&self.gateway.node, request.direction(), &mut list.payments).await?;
        }
        Ok(list)
    }

    pub async fn info(&self) -> Result<v1::GetInfoResponse, Status> {
        let gateway = self.gateway.clone();
        let ask = async move { gateway.node.info().await.map_err(|failure| failure.status()) };
        let info = self.gateway.pace.call(&self.token, "GetInfo", self.is_subscription, ask.boxed()).await?;
        self.gateway.receiving.iter().try_for_each(|receiving| receiving.check(&info))?;
        Ok(info)
    }

    /// Returns the height up to which confirmations count.
    ///
    /// Call it before you ask for a list. The list is then proven against a chain that is at least this long.
    pub async fn proven_height(&self) -> Result<i32, Status> {
        let height = self.info().await?.block_height;
        match self.gateway.deposits() {
            Some(deposits) => deposits.signed_height(&self.gateway.node, height).await,
            None => Ok(height),
        }
    }

    /// The channels that have not closed, or else the closed ones.
    pub async fn channels(&self, closed: bool) -> Result<Vec<v1::Channel>, Status> {
        ask_all!(self.quickly(), list_channels, channels, v1::ListChannelsRequest { closed, ..Default::default() })
            .await
    }

    /// The closed channels that may still change.
    pub async fn watched_closed_channels(&self) -> Result<Vec<v1::Channel>, Status> {
        let request = v1::ListChannelsRequest { closed: true, only_watched: true, ..Default::default() };
        ask_all!(self.quickly(), list_channels, channels, request).await
    }

    /// The channels with these ids, whether open or closed.
    pub async fn channels_among(&self, mut ids: HashSet<String>) -> Result<Vec<v1::Channel>, Status> {
        let mut found = Vec::new();
        // A channel that closes meanwhile is in the second list.
        for closed in [false, true] {
            if ids.is_empty() {
                break;
            }
            let request =
                v1::ListChannelsRequest { closed, channel_ids: Vec::from_iter(ids.clone()), ..Default::default() };
            let listed: Vec<v1::Channel> = ask_all!(self.quickly(), list_channels, channels, request).await?;
            found.extend(listed.into_iter().filter(|channel| ids.remove(&channel.channel_id)));
        }
        Ok(found)
    }
}

/// Answers that all clients share.
impl Call {
    /// Returns the node's network. Only the first call can need a leader.
    pub async fn network(&self) -> Result<Network, Status> {
        let ask = || async {
            let named = self.for_all().info().await?.network();
            named.word().parse::<Network>().map_err(|error| Status::internal(error.to_string()))
        };
        self.gateway.network.get_or_try_init(ask).await.copied()
    }

    pub async fn polled_info(&self) -> Result<Arc<v1::GetInfoResponse>, Status> {
        self.gateway.polled_info.get(POLL / 2, self.for_all().info()).await
    }

    pub async fn polled_channels(&self) -> Result<Arc<Vec<v1::Channel>>, Status> {
        self.gateway.polled_channels.get(POLL / 2, self.for_all().channels(false)).await
    }

    pub async fn polled_peers(&self) -> Result<Arc<Vec<v1::Peer>>, Status> {
        let peers = ask_all!(self.for_all(), list_peers, peers, v1::ListPeersRequest::default());
        self.gateway.polled_peers.get(POLL / 2, peers).await
    }

    /// Of the channels that these payments came by. The report of a payment must not wait for them, so some may be missing.
    pub async fn short_ids(&self, payments: &[v1::Payment]) -> Arc<ShortIds> {
        if payments.iter().all(|it| it.parts.is_empty()) {
            return Arc::default();
        }
        let (call, wanted) = (self.for_all(), payments.iter().flat_map(|it| &it.parts).map(|it| &it.channel_id));
        let named = |channels: Vec<v1::Channel>| {
            channels
                .into_iter()
                .filter(|it| !it.short_channel_id.is_empty())
                .map(|it| (it.channel_id, it.short_channel_id))
        };
        let ask = || async { Ok(named(call.channels(false).await?).collect()) };
        let mut known: Arc<ShortIds> = Arc::default();
        let read = async {
            known = self.gateway.short_ids.get(Duration::MAX, ask()).await?;
            if !wanted.clone().all(|id| known.contains_key(id)) {
                known = self.gateway.short_ids.get(POLL, ask()).await?;
            }
            let others = wanted.filter(|id| id.len() == 64 && !known.contains_key(*id));
            let others = call.channels_among(others.cloned().collect()).await?;
            if !others.is_empty() {
                Arc::make_mut(&mut known).extend(named(others));
            }
            Ok::<_, Status>(())
        };
        // If a lookup fails or is late, the ids from the earlier ones still count.
        let _ = tokio::time::timeout(POLL, read).await;
        known
    }

    /// Each check encodes all channels, so readers cause no more of them than the leader makes by itself.
    pub async fn polled_ledger(&self) -> Result<Arc<v1::CheckLedgerResponse>, Status> {
        let call = self.for_all();
        // In a task, or a client that hangs up would leave no result for the next one.
        let check = tokio::spawn(async move {
            let check = ask!(call, check_ledger, v1::CheckLedgerRequest {});
            call.gateway.polled_ledger.get(10 * POLL, check).await
        });
        check.await.map_err(|error| Status::internal(error.to_string()))?
    }
}
