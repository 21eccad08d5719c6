//! Keys in a PKCS#11 token. The token creates the node key, which never leaves it, and encrypts the seed.
//!
//! - [`confinement`]: the files that it needs; [`rights`]: those that it may not use; [`login`]: finding the token and
//!   logging in;
//! - [`module`]: the library; [`worker`]: the threads that own the sessions and reconnect; [`queue`]: the calls that
//!   wait for them; [`lock`]: taking turns with other processes;
//! - [`probe`]: the token's capabilities; [`objects`]: its keys; [`provision`]: creating them;
//!   [`throwaway`]: removing those of a trial; [`adopt`]: using them after a loss; [`pin`]: changing the PIN;
//! - [`identity`]: signatures; [`ecdh`], [`batch`], [`point`]: ECDH; [`seal`]: the seed.

mod adopt;
mod batch;
mod confinement;
mod ecdh;
mod error;
mod identity;
mod lock;
mod login;
mod module;
mod objects;
mod pin;
mod point;
mod probe;
mod provision;
mod queue;
mod rights;
mod seal;
pub(super) mod throwaway;
mod worker;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use bitcoin::{Network, secp256k1::PublicKey};
use cryptoki::slot::Limit;
use holdfast_custody_config::{Pkcs11Custody, pkcs11::TokenUri};
use holdfast_signer_keys::{NodeIdentity, Seed, SeedIdentity, error::CustodyError, prove, random};
use parking_lot::Mutex;

pub(super) use self::confinement::allow;
pub use self::lock::TokenLock;
use self::{
    ecdh::Pace,
    error::CallError,
    identity::TokenIdentity,
    login::{Pin, begin_write, find_token},
    module::Module,
    probe::Probe,
    provision::NodeKey,
    worker::{Access, Workers},
};
use super::backend::{Custody, IdentityPlace};
use crate::seed::sealed::{Lock, SealedSeed};

/// Creating keys can take a token far longer than using them.
const INIT_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Pkcs11Backend {
    workers: Arc<Workers>,
    identity: Arc<dyn NodeIdentity>,
    in_token: bool,
    sealed: SealedSeed,
}

impl Pkcs11Backend {
    /// Creates the keys and the sealed seed, and opens them. Fails if any of them exists. The sealed seed's header
    /// records where the node key is.
    pub fn init(
        config: &Pkcs11Custody,
        network: Network,
        data_dir: &Path,
        place: IdentityPlace,
    ) -> Result<Self, CustodyError> {
        let node_key = match place {
            IdentityPlace::Token => NodeKey::InToken,
            IdentityPlace::Sealed => NodeKey::FromSeed(random()?),
        };
        Self::provision(config, network, data_dir, node_key)
    }

    /// Like [`init`](Self::init), for an existing seed. The node key derives from it.
    pub fn import(config: &Pkcs11Custody, network: Network, data_dir: &Path, seed: Seed) -> Result<Self, CustodyError> {
        Self::provision(config, network, data_dir, NodeKey::FromSeed(seed))
    }

    /// Seals the seed with the keys that the token has. Returns whether it has any.
    pub fn adopt(
        config: &Pkcs11Custody,
        network: Network,
        data_dir: &Path,
        node_id: PublicKey,
        seed: Seed,
    ) -> Result<bool, CustodyError> {
        let (config, path) = (config.clone(), sealed_path(data_dir));
        on_own_thread(INIT_TIMEOUT, move |deadline| adopt::adopt(&config, network, &path, node_id, &seed, deadline))
    }

    pub fn change_pin(config: &Pkcs11Custody, new: &Path) -> Result<Option<TokenLock>, CustodyError> {
        let lock = TokenLock::acquire(&config.module, Instant::now() + INIT_TIMEOUT)?;
        let (config, new) = (config.clone(), new.to_owned());
        on_own_thread(INIT_TIMEOUT, move |deadline| pin::change(&config, &new, deadline))?;
        Ok(lock)
    }

    fn provision(
        config: &Pkcs11Custody,
        network: Network,
        data_dir: &Path,
        node_key: NodeKey,
    ) -> Result<Self, CustodyError> {
        let path = sealed_path(data_dir);
        let node_id = {
            let config = config.clone();
            let make = move |deadline| provision::provision(&config, network, &path, &node_key, deadline);
            on_own_thread(INIT_TIMEOUT, make)?
        };
        Self::open(config, network, data_dir, &node_id)
    }

    /// Finds and checks the keys, and checks the token's capabilities.
    pub fn open(
        config: &Pkcs11Custody,
        network: Network,
        data_dir: &Path,
        node_id: &PublicKey,
    ) -> Result<Self, CustodyError> {
        let path = sealed_path(data_dir);
        let sealed = SealedSeed::read(&path, network, node_id)?;
        let Lock::Token(ids) = sealed.header.lock else {
            let why = format!("sealed seed {} is not sealed by a PKCS#11 token", path.display());
            return Err(CustodyError::Wrong(why));
        };
        let access = Access {
            module: Module::of(&config.module),
            uri: config.token.clone(),
            pin: Pin::new(config.pin_file.clone()),
            label: config.label.clone(),
            ids,
            node_id: *node_id,
            connected: Arc::default(),
            blocked_restart: Mutex::default(),
        };
        let workers = Workers::start(access, config.timeout)?;
        let uri = config.token.clone();
        let limit = workers.call(move |_, entered| {
            let (slot, token) = find_token(entered, &uri)?;
            Probe::of(entered, slot)?.can_use(&ids)?;
            // p11-kit's server answers one call at a time. If it dies during several, its client can hang for ever.
            Ok(if entered.is_p11_kit() { Limit::Max(1) } else { token.max_session_count() })
        })?;
        let workers = Arc::new(workers.with_limit(sessions(u8::MAX, limit)));
        let in_token = ids.identity_id.is_some();
        let identity: Arc<dyn NodeIdentity> = match in_token {
            true => {
                let sessions = sessions(config.sessions, limit);
                workers.add(sessions - 1)?;
                let pace = if sessions > 1 { ecdh::measure(&workers, node_id)? } else { Pace::OneAfterAnother };
                {
                    let workers = workers.clone();
                    Arc::new(TokenIdentity { workers, node_id: *node_id, pace, batches: Arc::default() })
                }
            }
            // The token only decrypts the seed, once.
            false => Arc::new(child_of(&unseal(&workers, &sealed)?, node_id, &path)?),
        };
        Ok(Self { workers, identity, in_token, sealed })
    }
}

impl Custody for Pkcs11Backend {
    fn backend(&self) -> &'static str {
        "pkcs11"
    }

    fn identity(&self) -> Arc<dyn NodeIdentity> {
        self.identity.clone()
    }

    fn identity_in_token(&self) -> bool {
        self.in_token
    }

    fn unseal(&self) -> Result<Seed, CustodyError> {
        unseal(&self.workers, &self.sealed)
    }

    fn self_test(&self) -> Result<(), CustodyError> {
        let result = prove(&*self.identity);
        self.workers.note_self_test(result.is_ok());
        result
    }

    fn needs_new_process(&self) -> bool {
        self.in_token && self.workers.need_new_process()
    }

    fn has_refused_pin(&self) -> bool {
        self.workers.has_refused_pin()
    }
}

fn unseal(workers: &Workers, sealed: &SealedSeed) -> Result<Seed, CustodyError> {
    let sealed = sealed.clone();
    workers.call(move |connection, _| seal::unseal(&connection.session, connection.keys.seal, &sealed))
}

fn child_of(seed: &Seed, node_id: &PublicKey, path: &Path) -> Result<SeedIdentity, CustodyError> {
    let identity = SeedIdentity::new(seed)?;
    match identity.public_key() {
        found if found == *node_id => Ok(identity),
        found => {
            let why = format!("the seed in {} gives node id {found}, not the recorded {node_id}", path.display());
            Err(CustodyError::Wrong(why))
        }
    }
}

/// Leaves one of the token's sessions free for an operator's tool.
fn sessions(wanted: u8, limit: Limit) -> usize {
    let most = match limit {
        Limit::Max(most) => most.saturating_sub(1),
        Limit::Infinite | Limit::Unavailable => u64::MAX,
    };
    // It is at most 255.
    u64::from(wanted).min(most).max(1) as usize
}

fn sealed_path(data_dir: &Path) -> PathBuf {
    data_dir.join("seed.sealed")
}

/// Runs `work`, which may write to the token. A call into a PKCS#11 library may hang, so the caller's thread only waits.
fn on_own_thread<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce(Instant) -> Result<T, CallError> + Send + 'static,
) -> Result<T, CustodyError> {
    let (answer, answered) = mpsc::sync_channel(1);
    let deadline = Instant::now() + timeout;
    let thread = thread::Builder::new()
        .name("token-init".into())
        .spawn(move || {
            // The caller may have given up.
            let _ = answer.send(begin_write().and_then(|_writing| work(deadline)));
        })
        .map_err(|e| CustodyError::Unavailable(format!("no thread for the PKCS#11 token: {e}")))?;
    match answered.recv_timeout(timeout) {
        Ok(result) => {
            // The thread notifies the library when it exits, and the process must not end during that.
            let _ = thread.join();
            result.map_err(|failure| failure.error)
        }
        Err(_) => {
            Err(CustodyError::Unavailable(format!("the PKCS#11 token did not answer within {} s", timeout.as_secs())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_limits_the_sessions() {
        for (wanted, limit, sessions_used) in [
            (4, Limit::Infinite, 4),
            (4, Limit::Unavailable, 4),
            (4, Limit::Max(16), 4),
            (4, Limit::Max(3), 2),
            (4, Limit::Max(1), 1),
            (0, Limit::Infinite, 1),
        ] {
            assert_eq!(sessions(wanted, limit), sessions_used);
        }
    }
}
