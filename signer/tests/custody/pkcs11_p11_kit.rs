//! Tests SoftHSM behind a real `p11-kit server`.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    thread,
};

use bitcoin::secp256k1::{Secp256k1, ecdh::SharedSecret};
use holdfast_signer::custody::CustodyError;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{
    softhsm::{MODULE, SoftHsm, Token, in_its_own_process},
    suite::{assert_wrong, conforms, key, wait_for},
};

/// The folder of the server's programs, and the client's library.
fn installed() -> [PathBuf; 2] {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/local/scripts/p11-kit.sh");
    let found = Command::new(script).stderr(Stdio::inherit()).output().unwrap();
    assert!(found.status.success(), "p11-kit is not installed: run 'make p11-kit'");
    let paths: Vec<_> = String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect();
    paths.try_into().unwrap()
}

/// Dropping it kills the server, and the process that it has started for each connection.
struct Server(Child);

impl Server {
    fn start(hsm: &SoftHsm, programs: &Path) -> Self {
        let socket = hsm.signal("p11-kit");
        let _ = fs::remove_file(&socket);
        let mut server = Command::new("setpriv");
        server.args(["--pdeathsig", "KILL"]).arg(programs.join("p11-kit-server"));
        server.args(["--foreground", "--provider", MODULE, "--name"]).arg(&socket).arg("pkcs11:token=one");
        let server = server.env("P11_KIT_PRIVATEDIR", programs).stdout(Stdio::null()).process_group(0).spawn();
        let server = Self(server.unwrap());
        wait_for("the server to listen", || std::os::unix::net::UnixStream::connect(&socket).is_ok());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

fn remote_token(hsm: &SoftHsm) -> (Token, Server, PathBuf) {
    let ([programs, client], mut token) = (installed(), hsm.token("one"));
    token.config.module = client;
    (token, Server::start(hsm, &programs), programs)
}

#[test]
fn a_token_behind_p11_kit_conforms() {
    in_its_own_process(|hsm| {
        let (token, _server, _) = remote_token(hsm);
        conforms(&token.subject(), 200);
    });
}

#[test]
fn a_server_that_is_killed_under_load_causes_only_a_pause() {
    in_its_own_process(|hsm| {
        let (token, mut server, programs) = remote_token(hsm);
        let identity = token.subject().init().unwrap().identity();
        let (answers, failures, is_over) = (AtomicU32::new(0), AtomicU32::new(0), AtomicBool::new(false));
        let call = |caller| {
            let (ours, point) = (key(caller), key(caller).public_key(&Secp256k1::new()));
            while !is_over.load(Relaxed) {
                match identity.ecdh(&point).and_then(|shared| identity.sign(&shared).map(|_| shared)) {
                    Ok(shared) => {
                        assert_eq!(*shared, SharedSecret::new(&identity.public_key(), &ours).secret_bytes());
                        answers.fetch_add(1, Relaxed)
                    }
                    Err(CustodyError::Unavailable(_)) => failures.fetch_add(1, Relaxed),
                    Err(error) => panic!("{error}"),
                };
            }
        };
        let grows = |what, count: &AtomicU32, by| {
            let before = count.load(Relaxed);
            wait_for(what, || count.load(Relaxed) >= before + by);
        };
        thread::scope(|scope| {
            let _callers = [0, 1, 2, 3].map(|caller| scope.spawn(move || call(caller)));
            let _end = End(&is_over);
            for _ in 0..3 {
                grows("answers", &answers, 50);
                drop(server);
                grows("failures", &failures, 1);
                server = Server::start(hsm, &programs);
            }
            grows("answers from the last server", &answers, 50);
        });
    });
}

/// Ends the callers, also after a panic.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Its client drops the mechanisms whose parameters it cannot send.
#[test]
fn an_old_p11_kit_is_named_as_the_cause() {
    in_its_own_process(|hsm| {
        let mut token = hsm.token("one");
        token.config.module = hsm.signal("p11-kit-client.so");
        fs::rename(hsm.wrapper(), &token.config.module).unwrap();
        hsm.tell("lacks", "1050 1087");
        let why = assert_wrong(token.subject().init(), "an old p11-kit");
        assert!(why.contains("use p11-kit 0.26.2 or newer") && !why.contains("lacks"), "{why}");
    });
}
