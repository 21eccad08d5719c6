//! Follows the event log. If a stream breaks, it continues at the next replica after the last message, so that no event
//! is missed or repeated.

use std::time::Duration;

use holdfast_proto::{
    error::Error,
    node::v1::{WatchEventsRequest, WatchEventsResponse, node_client::NodeClient},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::{
    failure::{Cause, Problem},
    replicas::{Answer, Client, Replicas},
};

/// How long a replica may take to open a stream.
const OPEN_WITHIN: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(200);
/// When to try again a leader that has ended or refused the stream.
const RETURN_AFTER: Duration = Duration::from_secs(10);

pub struct Watch {
    replicas: Replicas,
    request: WatchEventsRequest,
    stream: Option<Streaming<WatchEventsResponse>>,
    /// The endpoint that serves, or is asked next.
    at: usize,
    /// How many have failed since the last message.
    lost: usize,
    /// The term of the last leader that was preferred, and since when it does not serve.
    term: Option<i64>,
    left: Option<Instant>,
}

/// What has happened to a [`Watch`].
#[expect(clippy::large_enum_variant, reason = "nearly all steps are messages")]
pub enum Step {
    Opened {
        endpoint: String,
    },
    Message(WatchEventsResponse),
    /// The next step tries another replica.
    Lost {
        endpoint: String,
        problem: Problem,
    },
}

impl Watch {
    pub fn new(replicas: Replicas, request: WatchEventsRequest) -> Self {
        Self { replicas, request, stream: None, at: 0, lost: 0, term: None, left: None }
    }

    /// Continues at the leader if it can, because a standby learns of new events only by polling. Cheap to repeat.
    pub async fn prefer(&mut self, leader: &Answer) {
        let is_new = self.term.replace(leader.leader.term) != Some(leader.leader.term);
        if is_new || self.left.is_some_and(|left| left.elapsed() >= RETURN_AFTER) {
            match open_on(leader.client(), &leader.endpoint, self.request.clone()).await {
                Ok(stream) => (self.stream, self.left) = (Some(stream), None),
                Err(_) => self.left = Some(Instant::now()),
            }
        }
    }

    /// The next message, however long the replicas are unavailable. Fails if they refuse us, or the cursor.
    pub async fn next(&mut self) -> Result<WatchEventsResponse, Cause> {
        loop {
            if let Step::Message(message) = self.step().await? {
                return Ok(message);
            }
        }
    }

    /// Like [`Self::next`], and also reports each connection and each loss.
    pub async fn step(&mut self) -> Result<Step, Cause> {
        let endpoints = &self.replicas.endpoints;
        let Some(endpoint) = endpoints.get(self.at) else { return Err(Cause::NoLeader(vec![])) };
        let endpoint = endpoint.to_string();
        let problem = match &mut self.stream {
            None => {
                if self.lost > 0 && self.lost.is_multiple_of(endpoints.len()) {
                    sleep(AGAIN).await;
                }
                match open(&self.replicas, &endpoint, self.request.clone()).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        return Ok(Step::Opened { endpoint });
                    }
                    Err(problem) => problem,
                }
            }
            Some(stream) => match stream.message().await {
                Ok(Some(message)) => {
                    (self.request.after, self.request.from_oldest, self.lost) = (Some(message.cursor), false, 0);
                    return Ok(Step::Message(message));
                }
                Ok(None) => Problem::Unreached("the stream ended".into()),
                Err(status) => Problem::of_call(status, &endpoint),
            },
        };
        (self.stream, self.at, self.lost) = (None, (self.at + 1) % endpoints.len(), self.lost + 1);
        self.left.get_or_insert_with(Instant::now);
        let is_misuse = |status: &tonic::Status| {
            matches!(Error::from(status.clone()), Error::Misuse { .. } | Error::NotFound(_) | Error::AlreadyExists(_))
        };
        match problem.is_ours() || matches!(&problem, Problem::Status(status) if is_misuse(status)) {
            true => Err(Cause::Replica { endpoint, problem }),
            false => Ok(Step::Lost { endpoint, problem }),
        }
    }
}

async fn open(
    replicas: &Replicas,
    endpoint: &str,
    request: WatchEventsRequest,
) -> Result<Streaming<WatchEventsResponse>, Problem> {
    open_on(NodeClient::new(replicas.reach(endpoint).await?), endpoint, request).await
}

async fn open_on(
    mut client: Client,
    endpoint: &str,
    request: WatchEventsRequest,
) -> Result<Streaming<WatchEventsResponse>, Problem> {
    match timeout(OPEN_WITHIN, client.watch_events(request)).await {
        Ok(Ok(stream)) => Ok(stream.into_inner()),
        Ok(Err(status)) => Err(Problem::of_call(status, endpoint)),
        Err(_) => Err(Problem::Unreached(format!("no answer within {OPEN_WITHIN:?}"))),
    }
}
