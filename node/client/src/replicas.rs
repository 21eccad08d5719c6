//! Asks the replicas which of them leads.

use std::{
    collections::{HashSet, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use holdfast_net::HostPort;
use holdfast_proto::{
    identity::Role,
    node::v1::{GetLeaderRequest, GetLeaderResponse, node_client::NodeClient},
    tls::{self, Credentials},
};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::failure::{Cause, Problem};

pub type Client = NodeClient<Channel>;

/// How long a replica may take to say who leads.
const ASK_WITHIN: Duration = Duration::from_secs(3);

/// The replicas of one node, and the operator who calls them.
#[derive(Clone, Debug)]
pub struct Replicas {
    /// One name is enough if it has an address for each replica, or is that of their load balancer.
    pub endpoints: Vec<HostPort>,
    pub credentials: Credentials,
}

/// One replica's answer, or why there is none.
#[derive(Clone, Debug)]
pub struct Seen {
    pub endpoint: String,
    pub answer: Result<Answer, Problem>,
}

#[derive(Clone, Debug)]
pub struct Answer {
    pub endpoint: String,
    pub channel: Channel,
    pub leader: GetLeaderResponse,
}

impl Answer {
    pub fn client(&self) -> Client {
        NodeClient::new(self.channel.clone())
    }
}

impl Replicas {
    /// Asks every replica, and the leader that they name, once. With `only_leader`, stops when it has found the leader,
    /// which is then the last. Fails if a replica refuses our certificate.
    pub async fn look(&self, only_leader: bool) -> Result<Vec<Seen>, Cause> {
        let mut seen: Vec<Seen> = Vec::new();
        let mut ahead: VecDeque<String> = self.endpoints.iter().map(ToString::to_string).collect();
        let mut asked = HashSet::new();
        while let Some(endpoint) = ahead.pop_front() {
            if !asked.insert(endpoint.clone()) {
                continue;
            }
            if let Some(addresses) = several_addresses(&endpoint).await {
                addresses.into_iter().rev().for_each(|address| ahead.push_front(address));
                continue;
            }
            let answer = self.ask(&endpoint).await;
            match &answer {
                Err(problem) if problem.is_ours() => return Err(Cause::Replica { endpoint, problem: problem.clone() }),
                Ok(Answer { leader, .. }) if leader.leading && only_leader => ahead.clear(),
                Ok(Answer { leader, .. }) if !leader.leading && !leader.api_address.is_empty() => {
                    ahead.push_front(leader.api_address.clone());
                }
                _ => {}
            }
            seen.push(Seen { endpoint, answer });
        }
        Ok(seen)
    }

    /// Connects to one replica.
    pub async fn reach(&self, endpoint: &str) -> Result<Channel, Problem> {
        tls::reach(endpoint, &self.credentials, Role::Replica, ASK_WITHIN).await.map_err(Problem::of_connection)
    }

    async fn ask(&self, endpoint: &str) -> Result<Answer, Problem> {
        let channel = self.reach(endpoint).await?;
        match timeout(ASK_WITHIN, NodeClient::new(channel.clone()).get_leader(GetLeaderRequest {})).await {
            Ok(Ok(leader)) => Ok(Answer { endpoint: endpoint.to_owned(), channel, leader: leader.into_inner() }),
            Ok(Err(status)) => Err(Problem::of_call(status, endpoint)),
            Err(_) => Err(Problem::Unreached(format!("no answer within {ASK_WITHIN:?}"))),
        }
    }
}

/// The addresses of a name that stands for a group of replicas. One of each IP version is still a single replica.
async fn several_addresses(endpoint: &str) -> Option<Vec<String>> {
    let addresses = timeout(ASK_WITHIN, endpoint.parse::<HostPort>().ok()?.addresses()).await.ok()?.ok()?;
    let (v4, v6): (Vec<&SocketAddr>, Vec<_>) = addresses.iter().partition(|address| address.is_ipv4());
    (v4.len() > 1 || v6.len() > 1).then(|| addresses.iter().map(ToString::to_string).collect())
}
