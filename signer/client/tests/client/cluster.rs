//! Two signers of one node, each in a process of its own. The test holds their guard store, and can cut them off from it.

use std::{
    env, fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use holdfast_postgres::server::reserve_address;
use holdfast_proto::{identity::Role, pki, tls::Credentials};
use holdfast_signer::{
    guard::{Changes, Commit, EmbeddedStore, GuardStore, Name, Page, StoreError},
    service::serve,
};
use holdfast_signer_client::{Destinations, Grpc, RemoteKeys};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::signer::{TERM, core, options};

/// Tells a process which signer it is: the cluster's folder, and the signer's number.
const FOLDER: &str = "HOLDFAST_TEST_CLUSTER";
const NUMBER: &str = "HOLDFAST_TEST_SIGNER";

pub struct Cluster {
    dir: tempfile::TempDir,
    signers: [Process; 2],
    /// Signers that cannot reach the store.
    cut_off: [Arc<AtomicBool>; 2],
}

struct Process {
    address: SocketAddr,
    child: Option<Child>,
}

impl Cluster {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), "test").unwrap();
        for role in [Role::Signer, Role::Replica] {
            pki::issue(dir.path(), role, "a", dir.path(), Duration::from_secs(3600)).unwrap();
        }
        let store = Arc::new(EmbeddedStore::in_memory().unwrap());
        let cut_off = [0, 1].map(|signer| {
            let cut_off = Arc::new(AtomicBool::new(false));
            let socket = UnixListener::bind(store_of(dir.path(), signer)).unwrap();
            thread::spawn({
                let (store, cut_off) = (store.clone(), cut_off.clone());
                move || serve_store(&store, &socket, &cut_off)
            });
            cut_off
        });
        let signers = [0, 1].map(|signer| {
            let address = reserve_address();
            fs::write(address_of(dir.path(), signer), address.to_string()).unwrap();
            Process { address, child: None }
        });
        let mut cluster = Self { dir, signers, cut_off };
        cluster.restart(0);
        cluster.restart(1);
        cluster
    }

    /// Returns when the signer answers.
    pub fn restart(&mut self, signer: usize) {
        let Process { address, child } = &mut self.signers[signer];
        assert!(child.is_none(), "runs already");
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "cluster::one_signer", "--ignored", "--nocapture"]);
        command.env(FOLDER, self.dir.path()).env(NUMBER, signer.to_string());
        // The signer ends when this test does, because its input ends then.
        let started = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let started = child.insert(started);
        let deadline = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(*address).is_err() {
            assert!(started.try_wait().unwrap().is_none(), "signer {signer} has ended");
            assert!(Instant::now() < deadline, "signer {signer} does not listen");
            thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn kill(&mut self, signer: usize) {
        let mut child = self.signers[signer].child.take().expect("runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn freeze(&self, signer: usize) {
        self.signal(signer, Signal::STOP);
    }

    pub fn thaw(&self, signer: usize) {
        self.signal(signer, Signal::CONT);
    }

    fn signal(&self, signer: usize, signal: Signal) {
        let child = self.signers[signer].child.as_ref().expect("runs");
        kill_process(Pid::from_child(child), signal).unwrap();
    }

    pub fn cut_off(&self, signer: usize, is_cut_off: bool) {
        self.cut_off[signer].store(is_cut_off, Ordering::SeqCst);
    }

    /// A client that uses these signers.
    pub fn client(&self, signers: &[usize]) -> Arc<Grpc> {
        let endpoints: Vec<_> = signers.iter().map(|signer| self.signers[*signer].address.to_string()).collect();
        self.client_of(&endpoints)
    }

    pub fn address(&self, signer: usize) -> SocketAddr {
        self.signers[signer].address
    }

    pub fn client_of(&self, endpoints: &[String]) -> Arc<Grpc> {
        Arc::new(Grpc::new(endpoints, &credentials(self.dir.path(), Role::Replica)).unwrap())
    }

    /// Keys of the leader, over these signers.
    pub fn keys(&self, signers: &[usize]) -> RemoteKeys {
        let client = self.client(signers);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        assert_eq!(runtime.block_on(client.announce_term(TERM)), Ok(TERM));
        RemoteKeys::over(client, options(Duration::from_secs(120)), TERM, Destinations::Signer).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.signers.iter_mut().filter_map(|signer| signer.child.as_mut()) {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
#[ignore = "a part of the tests with a cluster"]
fn one_signer() {
    let folder = PathBuf::from(env::var_os(FOLDER).expect("set by the cluster"));
    let signer: usize = env::var(NUMBER).unwrap().parse().unwrap();
    thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        process::exit(0);
    });
    let core = core(Remote(store_of(&folder, signer)));
    let address = fs::read_to_string(address_of(&folder, signer)).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        serve(core, listener, credentials(&folder, Role::Signer), std::future::pending()).await.unwrap();
    });
}

fn credentials(folder: &Path, role: Role) -> Credentials {
    let file = |kind: &str| folder.join(format!("{role}-a.{kind}"));
    Credentials::load(&file("pem"), &file("key"), &folder.join("ca.pem")).unwrap()
}

fn store_of(folder: &Path, signer: usize) -> PathBuf {
    folder.join(format!("store-{signer}"))
}

fn address_of(folder: &Path, signer: usize) -> PathBuf {
    folder.join(format!("address-{signer}"))
}

/// A signer's connection to the store. Each call has its own, so a frozen signer holds up nobody.
struct Remote(PathBuf);

#[derive(Serialize, Deserialize)]
enum Ask {
    Read(u64),
    Append { after: u64, number: u64, page: Vec<u8>, records: Rows },
    Journal(u64, usize),
}

/// Records by key.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;
/// The fields of [`Changes`].
type Changed = (Option<Page>, Option<Vec<u8>>, Rows);

impl Remote {
    fn ask<T: DeserializeOwned>(&self, ask: &Ask) -> Result<T, StoreError> {
        let away = |error: std::io::Error| StoreError::Unavailable(error.to_string());
        let mut stream = UnixStream::connect(&self.0).map_err(away)?;
        stream.write_all(&postcard::to_vec(ask).unwrap()).map_err(away)?;
        stream.shutdown(Shutdown::Write).map_err(away)?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).map_err(away)?;
        postcard::from_bytes(&answer).map_err(|_| StoreError::Unavailable("the connection was cut".into()))
    }
}

impl GuardStore for Remote {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        let (newest, since, records): Changed = self.ask(&Ask::Read(since))?;
        let records = records.into_iter().map(|(key, record)| Ok((Name::from_key(&key)?, record)));
        Ok(Changes { newest, since, records: records.collect::<Result<_, StoreError>>()? })
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        let Commit { after, number, page, records } = commit.clone();
        self.ask(&Ask::Append { after, number, page, records: rows(records) })
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.ask(&Ask::Journal(since, limit))
    }

    fn is_shared(&self) -> bool {
        true
    }
}

fn serve_store(store: &Arc<EmbeddedStore>, socket: &UnixListener, cut_off: &AtomicBool) {
    for stream in socket.incoming() {
        let (mut stream, store) = (stream.unwrap(), store.clone());
        if cut_off.load(Ordering::SeqCst) {
            continue;
        }
        thread::spawn(move || {
            let mut ask = Vec::new();
            stream.read_to_end(&mut ask).unwrap();
            // A signer that was killed may have sent a part.
            let Ok(ask) = postcard::from_bytes(&ask) else { return };
            let answer = match ask {
                Ask::Read(since) => {
                    let Changes { newest, since, records } = store.read(since).unwrap();
                    postcard::to_vec(&(newest, since, rows(records)))
                }
                Ask::Append { after, number, page, records } => {
                    let name = |(key, record): (Vec<u8>, Vec<u8>)| (Name::from_key(&key).unwrap(), record);
                    let records = records.into_iter().map(name).collect();
                    postcard::to_vec(&store.append(&Commit { after, number, page, records }).unwrap())
                }
                Ask::Journal(since, limit) => postcard::to_vec(&store.journal(since, limit).unwrap()),
            };
            // The signer may have been killed.
            let _ = stream.write_all(&answer.unwrap());
        });
    }
}

fn rows(records: Vec<(Name, Vec<u8>)>) -> Rows {
    records.into_iter().map(|(name, record)| (name.key(), record)).collect()
}
