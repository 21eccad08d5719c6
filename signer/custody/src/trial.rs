//! Tries the configured backend with throwaway keys: creates them as `init` does, uses them as `run` does, and removes
//! them. It touches no other key.

use std::{
    fs,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bitcoin::{Network, secp256k1::SecretKey};
use holdfast_signer_keys::{NodeIdentity, error::CustodyError, random, same_seed, secp};
use serde::{Deserialize, Serialize};

#[cfg(feature = "aws")]
use super::aws::secrets_manager;
use super::{Custody, CustodyConfig, IdentityPlace, init_with_identity, open, pkcs11::throwaway};

/// How many payments are in flight during a measurement, and how long each kind of call is measured.
const CALLERS: usize = 4;
const MEASURING: Duration = Duration::from_secs(1);

/// What a trial has found so far. It contains no secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// Whether the backend will do, with `init --identity` as in `identity`.
    pub qualified: bool,
    pub identity: Option<String>,
    pub checks: Vec<Check>,
    pub speed: Option<Speed>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Check {
    pub name: String,
    pub passed: bool,
    pub detail: String,
}

/// Each figure is per second.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Speed {
    pub ecdh_per_second: f64,
    pub signatures_per_second: f64,
    /// Each takes one ECDH, to open its onion.
    pub forwards_per_second: f64,
    /// Each also takes a signature, for its invoice.
    pub received_per_second: f64,
}

pub struct Trial<'a> {
    config: CustodyConfig,
    network: Network,
    folder: &'a Path,
    findings: Findings,
    /// Gets the findings after each check, because a vendor's library may crash in the next one.
    progress: &'a dyn Fn(&Findings),
}

impl<'a> Trial<'a> {
    /// `folder` is empty, and takes the place of the data directory. Keys in a token get its name as their label, so
    /// that name must be unique.
    pub fn new(config: &CustodyConfig, network: Network, folder: &'a Path, progress: &'a dyn Fn(&Findings)) -> Self {
        let mut config = config.clone();
        match &mut config {
            CustodyConfig::File(file) => file.path = folder.join("seed.sealed"),
            CustodyConfig::Pkcs11(token) => token.label = folder.file_name().unwrap_or_default().display().to_string(),
            CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) | CustodyConfig::Vault(_) => {}
        }
        Self { config, network, folder, findings: Findings::default(), progress }
    }

    /// Calls `started` at the point where a signer has finished its start.
    pub fn run(mut self, measures: bool, started: impl FnOnce() -> Result<(), CustodyError>) -> Findings {
        self.findings.qualified = match self.config.clone() {
            #[cfg(feature = "aws")]
            CustodyConfig::AwsSecretsManager(secret) => {
                self.check("secret", secrets_manager::inspect(&secret), String::clone).is_some()
            }
            // After a wrong PIN, nothing may try it again.
            CustodyConfig::Pkcs11(token) => {
                self.check("login", throwaway::log_in(&token), String::clone).is_some() && {
                    let works = self.try_keys(&[IdentityPlace::Token, IdentityPlace::Sealed], measures, started);
                    let removed = throwaway::remove(&token);
                    self.check("removal", removed, |()| "no throwaway key is left".into()).and(works).is_some()
                }
            }
            _ => self.try_keys(&[IdentityPlace::Sealed], measures, started).is_some(),
        };
        self.findings
    }

    fn try_keys(
        &mut self,
        places: &[IdentityPlace],
        measures: bool,
        started: impl FnOnce() -> Result<(), CustodyError>,
    ) -> Option<()> {
        let made = places.iter().find_map(|place| self.create(*place))?;
        let opened = self.start(made).and_then(|opened| started().map(|()| opened));
        let opened = self.check("start", opened, |_| "the keys are found again, and the seed opens".into())?;
        self.check("running", opened.self_test(), |()| "a signature and an ECDH match the node id".into())?;
        if measures {
            let speed = Speed::measure(&*opened.identity());
            self.findings.speed = self.check("load", speed, |_| format!("{CALLERS} callers at once"));
            self.findings.speed?;
        }
        Some(())
    }

    fn create(&mut self, place: IdentityPlace) -> Option<Arc<dyn Custody>> {
        let (name, detail) = match place {
            IdentityPlace::Token => ("token", "the token creates the node key, and seals the seed"),
            IdentityPlace::Sealed => ("sealed", "the seed is sealed, and the node key derives from it"),
        };
        let made = init_with_identity(&self.config, self.network, self.folder, place);
        let made = self.check(&format!("identity {name}"), made, |_| detail.into());
        match made {
            Some(_) => self.findings.identity = Some(name.into()),
            // Makes room for the next attempt. The last check reports keys that stay.
            None => {
                let _ = fs::remove_file(self.folder.join("seed.sealed"));
                if let CustodyConfig::Pkcs11(token) = &self.config {
                    let _ = throwaway::remove(token);
                }
            }
        }
        made
    }

    fn start(&self, made: Arc<dyn Custody>) -> Result<Arc<dyn Custody>, CustodyError> {
        let (node_id, seed) = (made.identity().public_key(), made.unseal()?);
        // A token may have few sessions.
        drop(made);
        let opened = open(&self.config, self.network, self.folder, &node_id)?;
        match same_seed(&opened.unseal()?, &seed) {
            true => Ok(opened),
            false => Err(CustodyError::Wrong("the backend returns another seed than before".into())),
        }
    }

    fn check<T>(&mut self, name: &str, result: Result<T, CustodyError>, say: impl Fn(&T) -> String) -> Option<T> {
        let detail = result.as_ref().map_or_else(ToString::to_string, say);
        self.findings.checks.push(Check { name: name.into(), passed: result.is_ok(), detail });
        (self.progress)(&self.findings);
        result.ok()
    }
}

impl Speed {
    fn measure(identity: &dyn NodeIdentity) -> Result<Self, CustodyError> {
        let ecdh = per_second(|bytes| match SecretKey::from_slice(bytes) {
            Ok(key) => identity.ecdh(&key.public_key(secp())).map(drop),
            Err(_) => Ok(()),
        })?;
        let signatures = per_second(|digest| identity.sign(digest).map(drop))?;
        let rounded = |rate: f64| (rate * 10.0).round() / 10.0;
        Ok(Self {
            ecdh_per_second: rounded(ecdh),
            signatures_per_second: rounded(signatures),
            forwards_per_second: rounded(ecdh),
            received_per_second: rounded(1.0 / (1.0 / ecdh + 1.0 / signatures)),
        })
    }
}

/// Each call gets random bytes.
fn per_second(call: impl Fn(&[u8; 32]) -> Result<(), CustodyError> + Sync) -> Result<f64, CustodyError> {
    let began = Instant::now();
    let repeat = || {
        let mut calls = 0;
        while calls == 0 || began.elapsed() < MEASURING {
            call(&*random()?)?;
            calls += 1;
        }
        Ok::<u32, CustodyError>(calls)
    };
    let calls = thread::scope(|scope| {
        let callers = [(); CALLERS].map(|()| scope.spawn(repeat));
        let counts = callers.map(|caller| caller.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        counts.into_iter().sum::<Result<u32, _>>()
    })?;
    Ok(f64::from(calls) / began.elapsed().as_secs_f64())
}
