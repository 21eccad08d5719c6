//! Signers for the tests.

use std::{
    any::Any,
    collections::VecDeque,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use bitcoin::{
    Network,
    hashes::{Hash, sha256},
};
use holdfast_postgres::server::reserve_address;
use holdfast_proto::{
    identity::{Identity, Role},
    pki,
    tls::Credentials,
};
use holdfast_signer::{
    custody::SeedOnly,
    guard::{EmbeddedStore, GuardStore},
    rules::RulesConfig,
    service::{SignerCore, serve},
};
use holdfast_signer_client::{
    ClientConfig, Destinations, Error, Fatal, Options, RemoteKeys, Transport, for_each_call, v1,
};
use tokio::sync::oneshot;

pub const SEED: [u8; 32] = [42; 32];
pub const TERM: u64 = 3;

/// A signer whose operator allows more than these tests pay.
pub fn core(guard: impl GuardStore + 'static) -> Arc<SignerCore> {
    let custody = Arc::new(SeedOnly::new("file", &SEED.into()).unwrap());
    let core = SignerCore::new(
        custody,
        Network::Regtest,
        Arc::new(guard),
        RulesConfig { max_daily_loss_sat: Some(1000 * 100_000_000), channel_places: Some(1000), ..Default::default() },
    );
    let core = Arc::new(core.unwrap());
    allow(&core, 21_000_000 * 100_000_000);
    // Some tests open a channel without anchors, which needs a pass for its capacity.
    let amount_sat = 1_000_000_u64;
    let id = sha256::Hash::hash(&[&b"channel\0"[..], &amount_sat.to_be_bytes()].concat()).to_byte_array().to_vec();
    core.allow(&operator(), v1::AllowRequest { id, amount_sat }).unwrap();
    core
}

/// Sets what may leave each day without an order.
fn allow(core: &SignerCore, sat: u64) {
    let limits = v1::SetLimitsRequest { daily_allowance_sat: Some(sat) };
    core.set_limits(&operator(), limits).unwrap();
}

fn operator() -> Identity {
    Identity::new("test", Role::Operator, "alice").unwrap()
}

/// A signer in the same process, with faults on demand: each call first takes one of `faults`.
pub struct InProcess {
    pub core: Arc<SignerCore>,
    caller: Identity,
    pub faults: Mutex<VecDeque<Error>>,
    calls: Mutex<Vec<&'static str>>,
    advances: Mutex<Vec<v1::AdvanceRequest>>,
}

impl InProcess {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            core: core(EmbeddedStore::in_memory().unwrap()),
            caller: Identity::new("test", Role::Replica, "a").unwrap(),
            faults: Mutex::default(),
            calls: Mutex::default(),
            advances: Mutex::default(),
        })
    }

    /// Returns the calls since the last time.
    pub fn calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }

    /// Returns the `Advance` requests since the last time.
    pub fn advances(&self) -> Vec<v1::AdvanceRequest> {
        std::mem::take(&mut *self.advances.lock().unwrap())
    }

    pub fn order(&self, faults: impl IntoIterator<Item = Error>) {
        self.faults.lock().unwrap().extend(faults);
    }

    /// Pauses signing, or resumes it.
    pub fn pause(&self, paused: bool) {
        self.core.set_pause(&operator(), v1::SetPauseRequest { paused }).unwrap();
    }

    /// Sets what may leave each day without an order.
    pub fn allow(&self, sat: u64) {
        allow(&self.core, sat);
    }

    fn before(&self, call: &'static str, request: &dyn Any) -> Result<(), Error> {
        self.calls.lock().unwrap().push(call);
        self.advances.lock().unwrap().extend(request.downcast_ref::<v1::AdvanceRequest>().cloned());
        self.faults.lock().unwrap().pop_front().map_or(Ok(()), Err)
    }
}

macro_rules! in_process {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl Transport for InProcess {
            $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
                self.before(stringify!($call), &request)?;
                self.core.$call(&self.caller, request)
            })*
        }
    };
}

for_each_call!(in_process);

/// Panics with the reason instead of ending the process.
pub fn panic_on_fatal() -> Arc<dyn Fn(Fatal) + Send + Sync> {
    Arc::new(|fatal| panic!("fatal: {fatal}"))
}

pub fn options(deadline: Duration) -> Options {
    Options { deadline, on_fatal: panic_on_fatal() }
}

/// Keys over an in-process signer, in term 3.
pub fn keys(signer: &Arc<InProcess>) -> RemoteKeys {
    signer.announce_term(v1::AnnounceTermRequest { term: TERM }).unwrap();
    let keys = RemoteKeys::over(signer.clone(), options(Duration::from_secs(5)), TERM, Destinations::Signer).unwrap();
    signer.calls();
    keys
}

/// A signer behind gRPC and mutual TLS, with its guard in a file. It can be killed and restarted.
pub struct Server {
    dir: tempfile::TempDir,
    address: SocketAddr,
    running: Option<Running>,
}

struct Running {
    runtime: tokio::runtime::Runtime,
    core: std::sync::Weak<SignerCore>,
    // Dropped with the rest; the server is only ever killed.
    _shutdown: oneshot::Sender<()>,
}

impl Server {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        pki::init(&pki, "test").unwrap();
        for role in [Role::Signer, Role::Replica] {
            pki::issue(&pki, role, "a", &pki, Duration::from_secs(3600)).unwrap();
        }
        drop(EmbeddedStore::create(&guard(dir.path())).unwrap());
        let address = reserve_address();
        let mut server = Self { dir, address, running: None };
        server.restart();
        server
    }

    pub fn restart(&mut self) {
        assert!(self.running.is_none(), "runs already");
        let core = core(open_guard(&guard(self.dir.path())));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind(self.address)).unwrap();
        let (shutdown, wait) = oneshot::channel::<()>();
        let weak = Arc::downgrade(&core);
        let credentials = self.credentials(Role::Signer);
        runtime.spawn(async move {
            let _ = serve(core, listener, credentials, async move { drop(wait.await) }).await;
        });
        self.running = Some(Running { runtime, core: weak, _shutdown: shutdown });
    }

    /// Cuts every connection, and finishes no call.
    pub fn kill(&mut self) {
        let running = self.running.take().expect("runs");
        running.runtime.shutdown_timeout(Duration::from_secs(10));
        assert!(running.core.upgrade().is_none(), "a part of the signer lives on");
    }

    pub fn config(&self, deadline: Duration) -> ClientConfig {
        ClientConfig { endpoints: vec![self.address.to_string()], deadline, on_fatal: panic_on_fatal() }
    }

    pub fn credentials(&self, role: Role) -> Credentials {
        let file = |kind: &str| self.dir.path().join(format!("pki/{role}-a.{kind}"));
        Credentials::load(&file("pem"), &file("key"), &self.dir.path().join("pki/ca.pem")).unwrap()
    }
}

/// Another thread may still be dropping the old store, which keeps the file locked until then.
fn open_guard(path: &Path) -> EmbeddedStore {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match EmbeddedStore::open(path) {
            Ok(store) => return store,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        thread::yield_now();
    }
}

fn guard(dir: &Path) -> PathBuf {
    dir.join("guard")
}
