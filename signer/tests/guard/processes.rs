//! Random requests to two signers in processes of their own, over Postgres with a synchronous standby. Meanwhile, signers
//! are killed and frozen, and the standby takes over.

use std::{
    env, fs,
    io::{Read, Write},
    net::Shutdown,
    ops::Range,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use holdfast_postgres::{
    PgConfig,
    server::{Pair, Server},
};
use holdfast_signer::guard::{Copies, Guard, GuardStore};
use rustix::process::{Pid, Signal, kill_process};

use super::{
    asks::{Answer, Ask, BEFORE, World, check, keys_id, open, opened},
    fresh::{self, prepare, wait},
    history::Recorder,
    random::Dice,
};

const CLIENTS: usize = 4;
const CHANNELS: u8 = 6;
/// Each has a kill and a freeze. The standby takes over in the middle.
const ROUNDS: usize = 7;
/// How long a client waits before it asks the other signer. It doubles with each attempt.
const PATIENCE: Duration = Duration::from_millis(100);

#[test]
fn p3_p5_p6_killed_and_frozen_signers_answer_like_one() {
    let seed: u64 = env::var("HOLDFAST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("HOLDFAST_SEED={seed} repeats the random choices, but not the timing of the processes");
    let mut dice = Dice(seed);
    let mut pair = wait(async {
        let primary = Server::start(&["autovacuum=off"]).await;
        prepare(&primary).await;
        Pair::of(primary).await
    });
    let before: Vec<Ask> = (0..CHANNELS).flat_map(opened).collect();
    let guard = open(store(pair.config()));
    before.iter().for_each(|ask| assert_eq!(ask.to(&guard, BEFORE), Some(Answer::Done)));
    let world = known(&guard);
    drop(guard);

    let folder = tempfile::tempdir().unwrap();
    let sockets = ["a", "b"].map(|name| folder.path().join(name));
    let ports = [pair.primary.port, pair.standby.port];
    let mut signers = sockets.each_ref().map(|socket| Signer::start(socket, ports));
    signers.iter_mut().for_each(Signer::wait);
    let recorder = Recorder::new();
    thread::scope(|scope| {
        // Clients end when this closure does, even if it panics, because they get no more seeds then.
        let (seeds, taken) = mpsc::sync_channel::<u64>(0);
        let taken = Arc::new(Mutex::new(taken));
        for _ in 0..CLIENTS {
            let client = Client { sockets: &sockets, recorder: &recorder, world: world.clone() };
            let (taken, dice) = (Arc::clone(&taken), Dice(dice.roll(u64::MAX)));
            scope.spawn(move || client.run(&taken, dice));
        }
        drop(taken);
        // Returns when clients have taken all requests. Their last ones are still under way.
        let send = |dice: &mut Dice, count: Range<u64>| {
            for _ in 0..count.start + dice.roll(count.end - count.start) {
                seeds.send(dice.roll(u64::MAX)).expect("all clients have ended");
            }
        };
        for round in 0..ROUNDS {
            send(&mut dice, 1..50);
            let killed = &mut signers[dice.roll(2) as usize];
            killed.restart();
            send(&mut dice, 1..40);
            killed.wait();

            send(&mut dice, 1..50);
            let frozen = &mut signers[dice.roll(2) as usize];
            frozen.signal(Signal::STOP);
            send(&mut dice, 1..40);
            frozen.signal(Signal::CONT);

            if round == ROUNDS / 2 {
                // Commits reach only the primary now, get no answer, and are lost with it.
                wait(pair.cut());
                send(&mut dice, 6..7);
                pair.primary.crash();
                wait(pair.promote());
            }
        }
    });

    let mut client = Client { sockets: &sockets, recorder: &recorder, world };
    for signer in [0, 1].repeat(10) {
        let answered = client.ask(signer, dice.roll(u64::MAX), Duration::from_secs(10));
        assert!(answered, "signer {signer} does not answer, although all is well again");
    }
    drop(signers);
    // A killed signer's last commit may still be on its way. After this one, the store refuses it.
    open(store(pair.standby.config())).self_test().unwrap();

    let calls = recorder.calls();
    let answered = calls.iter().filter(|call| call.answered.is_some()).count();
    let permitted = calls.iter().filter(|call| matches!(call.answered, Some((_, Answer::Done)))).count();
    println!("{} calls, {answered} answered, {permitted} permitted", calls.len());
    assert!(answered > 300 && permitted > 60, "too few to find anything");
    check(&before, store(pair.standby.config()), calls);
}

fn store(servers: PgConfig) -> Arc<dyn GuardStore> {
    // The promoted server has no standby.
    Arc::new(fresh::open(&fresh::guard(servers, Copies::One)))
}

/// The records, as far as this signer knows.
fn known(guard: &Guard) -> World {
    let channel = |channel| (channel, (*guard.known_state(&keys_id(channel))).clone());
    World { node: (*guard.node()).clone(), channels: (0..CHANNELS).map(channel).collect() }
}

/// A request that makes sense in `world`. Client and signer both derive it, because requests have no encoding.
fn request(seed: u64, world: &World) -> Ask {
    let mut dice = Dice(seed);
    let channel = dice.roll(CHANNELS.into()) as u8;
    dice.ask(&world.node, channel, &world.channels[&channel])
}

struct Client<'a> {
    sockets: &'a [PathBuf; 2],
    recorder: &'a Recorder<Ask, Answer>,
    /// The records, as the signer that answered last knew them.
    world: World,
}

impl Client<'_> {
    /// Goes to the other signer if one does not answer, as the real client does. Also changes now and then without a
    /// reason, so that both have work.
    fn run(mut self, seeds: &Mutex<Receiver<u64>>, mut dice: Dice) {
        // A function, so that the lock is free while the client asks.
        let next = || seeds.lock().unwrap().recv();
        let mut signer = 0;
        while let Ok(seed) = next() {
            signer ^= usize::from(dice.roll(4) == 0);
            let mut patience = PATIENCE;
            for _ in 0..=dice.roll(5) {
                if self.ask(signer, seed, patience) {
                    break;
                }
                signer = 1 - signer;
                patience *= 2;
            }
        }
    }

    /// Returns whether the signer answered.
    fn ask(&mut self, signer: usize, seed: u64, patience: Duration) -> bool {
        let mut newer = None;
        self.recorder.call(request(seed, &self.world), |id, _| {
            let (world, answer) = exchange(&self.sockets[signer], &(id, seed, &self.world), patience)?;
            newer = Some(world);
            Some(answer)
        });
        let Some(world) = newer else { return false };
        self.world = world;
        true
    }
}

fn exchange(socket: &Path, request: &(usize, u64, &World), patience: Duration) -> Option<(World, Answer)> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(patience)).unwrap();
    stream.write_all(&postcard::to_vec(request).unwrap()).ok()?;
    stream.shutdown(Shutdown::Write).ok()?;
    let mut answer = vec![];
    stream.read_to_end(&mut answer).ok()?;
    postcard::from_bytes(&answer).ok()
}

/// The signer's side of [`exchange`]. Closes the connection if there is no answer.
fn serve(guard: &Guard, mut stream: UnixStream) -> Option<()> {
    let mut received = vec![];
    stream.read_to_end(&mut received).ok()?;
    let (id, seed, world): (usize, u64, World) = postcard::from_bytes(&received).ok()?;
    let answer = request(seed, &world).to(guard, id)?;
    // The answer may be a record that lacks its last fields, so it comes last.
    stream.write_all(&postcard::to_vec(&(known(guard), answer)).unwrap()).ok()
}

struct Signer {
    command: Command,
    process: Child,
    socket: PathBuf,
}

/// The socket and the database of a signer's process.
const SOCKET: &str = "HOLDFAST_TEST_SOCKET";
const DATABASE: &str = "HOLDFAST_TEST_DATABASE";

impl Signer {
    fn start(socket: &Path, ports: [u16; 2]) -> Self {
        let database = format!(
            "host = [\"127.0.0.1\", \"127.0.0.1\"]\nport = {ports:?}\ntls = \"disable\"\ndatabase = \"postgres\"\n\
             user = \"holdfast_signer\""
        );
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "guard::processes::one_signer", "--ignored", "--nocapture"]);
        // The signer ends when this test does, because its input ends then.
        command.env(SOCKET, socket).env(DATABASE, database).stdin(Stdio::piped()).stdout(Stdio::null());
        let process = command.spawn().unwrap();
        Self { command, process, socket: socket.to_owned() }
    }

    fn signal(&mut self, signal: Signal) {
        assert_eq!(self.process.try_wait().unwrap(), None, "a signer has ended by itself");
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    fn restart(&mut self) {
        self.signal(Signal::KILL);
        self.process.wait().unwrap();
        self.process = self.command.spawn().unwrap();
    }

    /// Waits until the signer accepts requests.
    fn wait(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while UnixStream::connect(&self.socket).is_err() {
            assert_eq!(self.process.try_wait().unwrap(), None, "a signer does not start");
            assert!(Instant::now() < deadline, "a signer does not listen");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Signer {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "a process of the test above"]
fn one_signer() {
    let database = env::var(DATABASE).expect("set by the test above");
    let socket = env::var_os(SOCKET).unwrap();
    thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        process::exit(0);
    });
    let guard = open(store(toml::from_str(&database).unwrap()));
    // A killed signer leaves its socket behind.
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).unwrap();
    thread::scope(|scope| {
        for stream in listener.incoming() {
            let guard = &guard;
            scope.spawn(move || serve(guard, stream.unwrap()));
        }
    });
}
