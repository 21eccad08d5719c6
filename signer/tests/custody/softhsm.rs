//! SoftHSM for one test, with its tokens in the test's own directory.
//!
//! SoftHSM finds its tokens through an environment variable when it is loaded, once a process. So each test runs itself
//! again in a child process that has the variable from the start.

use std::{env, fs, path::PathBuf, process::Command, sync::Arc};

use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    session::{Session, UserType},
    types::AuthPin,
};
use holdfast_signer::config::{CustodyConfig, Pkcs11Custody};

use super::suite::Subject;
pub use crate::support::{MODULE, PIN, write_private};
use crate::support::{compile, configure_softhsm, init_token, run_again};

const DIRECTORY: &str = "HOLDFAST_TEST_SOFTHSM";

/// Runs `body` in a child process in which SoftHSM has no tokens yet.
pub fn in_its_own_process(body: impl FnOnce(&SoftHsm)) {
    if let Some(hsm) = SoftHsm::of_this_process() {
        return body(&hsm);
    }
    let directory = tempfile::tempdir().unwrap();
    let mut child = Command::new(env::current_exe().unwrap());
    child.env(DIRECTORY, directory.path()).env("SOFTHSM2_CONF", configure_softhsm(directory.path()));
    run_again(child.env("P11_KIT_SERVER_ADDRESS", format!("unix:path={}", directory.path().join("p11-kit").display())));
}

pub struct SoftHsm {
    directory: PathBuf,
}

impl SoftHsm {
    /// None in a process that was not started for it.
    pub fn of_this_process() -> Option<Self> {
        env::var_os(DIRECTORY).map(|directory| Self { directory: directory.into() })
    }

    pub fn tokens(&self) -> PathBuf {
        self.directory.join("tokens")
    }

    /// A file through which a test communicates with the wrapper module, or with another process.
    pub fn signal(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a control file for the wrapper module (see `wrapper.c`). It applies until `untell`.
    pub fn tell(&self, what: &str, content: &str) {
        fs::write(self.signal(what), content).unwrap();
    }

    pub fn untell(&self, what: &str) {
        fs::remove_file(self.signal(what)).unwrap();
    }

    /// The content of a file that the wrapper module wrote.
    pub fn told(&self, what: &str) -> String {
        fs::read_to_string(self.signal(what)).unwrap_or_default()
    }

    /// SoftHSM behind `wrapper.c`, compiled for this test.
    pub fn wrapper(&self) -> PathBuf {
        let library = self.directory.join("wrapper.so");
        compile("custody/wrapper.c", &library);
        library
    }

    /// A token behind the wrapper.
    pub fn wrapped_token(&self, label: &str) -> Token {
        let mut token = self.token(label);
        token.config.module = self.wrapper();
        token
    }

    /// A new token and a backend configured for it, without keys.
    pub fn token(&self, label: &str) -> Token {
        self.token_beside(label, label)
    }

    /// Like [`token`](Self::token), for a label that another token may already have. `name` distinguishes the two.
    pub fn token_beside(&self, label: &str, name: &str) -> Token {
        init_token(&self.directory.join("softhsm2.conf"), label);
        let data_dir = self.directory.join(format!("data-{name}"));
        fs::create_dir(&data_dir).unwrap();
        write_private(&data_dir.join("pin"), PIN);
        self.existing(label, name)
    }

    /// A token that this or another process has made.
    pub fn existing(&self, label: &str, name: &str) -> Token {
        let data_dir = self.directory.join(format!("data-{name}"));
        let pin_file = data_dir.join("pin");
        let config = Pkcs11Custody {
            module: MODULE.into(),
            token: format!("pkcs11:token={label}").parse().unwrap(),
            pin_file,
            label: "holdfast".into(),
            sessions: 3,
            timeout: std::time::Duration::from_secs(20),
        };
        Token { label: label.to_owned(), config, data_dir, tokens: self.tokens() }
    }
}

pub struct Token {
    pub label: String,
    pub config: Pkcs11Custody,
    pub data_dir: PathBuf,
    tokens: PathBuf,
}

impl Token {
    /// Loses and restores the whole token directory.
    pub fn subject(&self) -> Subject {
        let (here, away) = (Arc::new(self.tokens.clone()), Arc::new(self.tokens.with_extension("away")));
        let (from, to) = (here.clone(), away.clone());
        Subject {
            config: CustodyConfig::Pkcs11(self.config.clone()),
            data_dir: self.data_dir.clone(),
            sealed: Some(self.data_dir.join("seed.sealed")),
            lose: Box::new(move || fs::rename(&*from, &*to).unwrap()),
            restore: Box::new(move || fs::rename(&*away, &*here).unwrap()),
        }
    }

    /// The serial numbers of all tokens with this label.
    pub fn serials(&self) -> Vec<String> {
        let library = Pkcs11::new(&self.config.module).unwrap();
        let slots = library.get_slots_with_token().unwrap().into_iter();
        let infos = slots.map(|slot| library.get_token_info(slot).unwrap());
        infos.filter(|info| info.label() == self.label).map(|info| info.serial_number().to_owned()).collect()
    }

    /// A logged-in session for the test itself, in which it can change the token.
    pub fn session(&self) -> Session {
        let library = Pkcs11::new(MODULE).unwrap();
        // The backend under test has initialised the library already, unless it is in another process.
        let _ = library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK));
        let slot = library
            .get_slots_with_token()
            .unwrap()
            .into_iter()
            .find(|slot| library.get_token_info(*slot).unwrap().label() == self.label)
            .unwrap();
        let session = library.open_rw_session(slot).unwrap();
        match session.login(UserType::User, Some(&AuthPin::from(PIN))) {
            Ok(()) => {}
            Err(e) => assert!(e.to_string().contains("already logged into"), "{e}"),
        }
        session
    }
}
