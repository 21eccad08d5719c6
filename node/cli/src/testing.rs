//! A fake replica. It gives prepared answers over real mutual TLS, and records the requests.

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use holdfast_proto::{
    Message,
    encoded::{self, Answers, NodeServer},
    error::Error,
    for_each_node_call,
    identity::Role,
    node::{self, v1},
    pki,
    tls::{self, Credentials},
};
use tokio::{net::TcpListener, sync::oneshot, time::sleep};
use tokio_stream::{StreamExt, wrappers::IntervalStream};
use tonic::{Request, Status, codegen::Bytes};

/// Answers each call with an empty message, unless another answer was prepared.
#[derive(Clone, Default)]
pub struct Fake {
    pub leads: bool,
    pub leader: String,
    pub leader_api: String,
    /// Never answers, except to say who leads and what is wrong.
    pub hangs: bool,
    /// Never answers these calls.
    pub hangs_at: &'static [&'static str],
    /// The error that every call returns.
    pub error: Option<Error>,
    /// The error that every call returns, except those that describe the node.
    pub trouble: Option<Error>,
    /// Messages by the call's name.
    pub answers: HashMap<&'static str, Vec<u8>>,
    pub asked: Asked,
    pub log: Arc<Mutex<Vec<v1::Event>>>,
}

/// Names of calls with their requests, in order.
#[derive(Clone, Default)]
pub struct Asked(Arc<Mutex<Vec<Call>>>);

/// The name of a call and its encoded request.
type Call = (&'static str, Vec<u8>);

impl Fake {
    pub fn leading() -> Self {
        Self { leads: true, leader: "a".into(), ..Self::default() }
    }

    pub fn standing_by(leader: &str, api: &str) -> Self {
        Self { leader: leader.into(), leader_api: api.into(), ..Self::default() }
    }

    pub fn answers(mut self, call: &'static str, message: &impl Message) -> Self {
        self.answers.insert(call, message.encode_to_vec());
        self
    }

    async fn unary(&self, call: &'static str, request: Bytes) -> Result<Vec<u8>, Status> {
        let mut answer = self.answers.get(call).cloned().unwrap_or_default();
        if call == "get_leader" {
            let (leader, api_address) = (self.leader.clone(), self.leader_api.clone());
            let status =
                v1::GetLeaderResponse { term: 7, leader, api_address, leading: self.leads, ..Default::default() };
            answer = status.encode_to_vec();
        } else if !(self.hangs && call == "diagnose") {
            self.asked.0.lock().unwrap().push((call, request.to_vec()));
            if self.hangs || self.hangs_at.contains(&call) {
                std::future::pending::<()>().await;
            }
            if let Some(error) = self.trouble.as_ref().filter(|_| call != "get_info") {
                return Err(node::status(error.clone()));
            }
        }
        Ok(answer)
    }

    /// Streams the log from its beginning, or from a cursor.
    fn watch_events(&self, v1::WatchEventsRequest { after, topics, .. }: v1::WatchEventsRequest) -> Answers {
        let (log, mut cursor) = (self.log.clone(), after.unwrap_or(0));
        let first = v1::WatchEventsResponse { cursor, event: None };
        let next = move |_| {
            let is_next =
                |event: &&v1::Event| event.sequence > cursor && (topics.is_empty() || topics.contains(&event.topic));
            let event = log.lock().unwrap().iter().find(is_next).cloned()?;
            cursor = event.sequence;
            Some(v1::WatchEventsResponse { cursor, event: Some(event) })
        };
        let later = IntervalStream::new(tokio::time::interval(Duration::from_millis(1))).filter_map(next);
        Box::pin(tokio_stream::once(first).chain(later).map(Ok).map(encoded::item))
    }
}

impl Asked {
    pub fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Removes all calls.
    #[allow(dead_code)]
    pub fn take_all(&self) -> Vec<Call> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// Removes the last call, and returns its name and request.
    pub fn take<Q: Message + Default>(&self) -> (&'static str, Q) {
        let (call, request) = self.0.lock().unwrap().pop().expect("nothing was asked");
        (call, Q::decode(&request[..]).unwrap())
    }
}

macro_rules! names {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => { [$(($name, stringify!($call))),*] };
}

#[tonic::async_trait]
impl encoded::Node for Fake {
    async fn answer(&self, method: &'static str, request: Request<Bytes>) -> Result<Answers, Status> {
        if let Some(error) = &self.error {
            return Err(node::status(error.clone()));
        }
        match for_each_node_call!(names).into_iter().find(|(name, _)| *name == method) {
            Some((_, call)) => self.unary(call, request.into_inner()).await.map(encoded::single),
            None => Ok(self.watch_events(Message::decode(request.into_inner()).unwrap())),
        }
    }
}

/// A trust domain and the command's settings, in a temporary folder.
pub struct Trust(tempfile::TempDir);

impl Trust {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), "test").unwrap();
        pki::issue(dir.path(), Role::Operator, "alice", dir.path(), pki::LEAF_LIFETIME).unwrap();
        Self(dir)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The path of a file in the folder.
    pub fn file(&self, name: &str) -> String {
        self.path().join(name).to_str().unwrap().to_owned()
    }

    /// Writes a `cli.toml` for operator alice, and returns its path.
    pub fn settings(&self, endpoints: &[&str]) -> String {
        let files = "certificate = \"operator-alice.pem\"\nkey = \"operator-alice.key\"\nca = \"ca.pem\"";
        let config = self.file("cli.toml");
        std::fs::write(&config, format!("endpoints = {endpoints:?}\n{files}")).unwrap();
        config
    }

    pub fn replica(&self, name: &str) -> Credentials {
        let file = |end: &str| self.path().join(format!("replica-{name}.{end}"));
        if !file("pem").exists() {
            pki::issue(self.path(), Role::Replica, name, self.path(), pki::LEAF_LIFETIME).unwrap();
        }
        Credentials::load(&file("pem"), &file("key"), &self.path().join("ca.pem")).unwrap()
    }

    /// Serves `fake` as replica `name` until the sender is dropped.
    pub fn serve(&self, name: &str, listener: TcpListener, fake: Fake) -> oneshot::Sender<()> {
        let (stop, stopped) = oneshot::channel::<()>();
        let incoming = tls::incoming(listener, self.replica(name));
        let serving = tls::server().add_service(NodeServer(Arc::new(fake))).serve_with_incoming(incoming);
        // Dropping the server ends all streams at once.
        tokio::spawn(async move {
            tokio::select! {
                _ = serving => {}
                _ = stopped => {}
            }
        });
        stop
    }

    /// Serves one replica, whose endpoint it returns.
    pub async fn start(&self, fake: Fake) -> (String, oneshot::Sender<()>) {
        let listener = listen().await;
        (address(&listener), self.serve("a", listener, fake))
    }
}

pub async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

pub fn address(listener: &TcpListener) -> String {
    listener.local_addr().unwrap().to_string()
}

/// Waits until a condition holds.
pub async fn until(condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), holds).await.expect("the condition never became true");
}
