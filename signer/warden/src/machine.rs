//! The machine's configuration, its files, and the state that its quotes vouch for.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as AnyError,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use holdfast_proto::{
    error::Error,
    identity::Role,
    rule::Rule,
    tls::{self, Credentials},
};
use holdfast_sealed::{quote::Release, v1};
use holdfast_signer::{
    config::{CustodyConfig, FileCustody, SignerConfig},
    private_file,
    sealed::SealedConfig,
};
use prost::Message;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use crate::{Boot, Disk, programs::Programs, signer::Signer, tpm::Tpm};

/// Where the warden of an image listens.
const IMAGES_PORT: u16 = 9912;

/// The signer's configuration, with the parts that a sealed one must have.
pub struct Settings {
    pub signer: SignerConfig,
    pub sealed: SealedConfig,
    pub custody: FileCustody,
    pub approvers: BTreeMap<String, Vec<u8>>,
}

impl Settings {
    pub fn load(path: &Path) -> Result<Self, Box<dyn AnyError>> {
        let signer = SignerConfig::load(path)?;
        let wrong = |why: &str| format!("{}: {why}: see docs/how-to/sealed-signer.md", path.display());
        let sealed = signer.sealed.clone().ok_or_else(|| wrong("has no table [sealed]"))?;
        let CustodyConfig::File(custody) = signer.custody.clone() else {
            return Err(wrong("the TPM guards the passphrase of a file, so [custody] has no other backend").into());
        };
        if signer.listen.port() < 1024 || signer.listen.port() == IMAGES_PORT {
            return Err(wrong("`listen` needs a port above 1023, and not the warden's: take 9911").into());
        }
        if signer.operators.as_ref().is_some_and(Vec::is_empty) {
            return Err(wrong("`operators` is empty, so nobody could run a task").into());
        }
        if signer.telemetry.otlp_endpoint.is_some() {
            return Err(wrong("a sealed signer sends no traces, so [telemetry] must go").into());
        }
        Ok(Self { approvers: sealed.policy().approvers.into_iter().collect(), signer, sealed, custody })
    }
}

pub struct Machine {
    pub settings: Settings,
    pub signer: Signer,
    pub programs: Programs,
    pub fingerprint: String,
    /// What this machine runs.
    pub release: Release,
    /// The file with the key of `age` that belongs to the state's recipient.
    pub identity: PathBuf,
    /// Held by whatever changes the keys or the guard.
    pub work: Mutex<Work>,
    /// Held by whatever only reads them.
    pub reading: Mutex<()>,
    tpm: Tpm,
    /// The parts that never change.
    state: v1::State,
}

/// What the warden remembers until it ends.
#[derive(Default)]
pub struct Work {
    /// The ids of the tasks that it has begun.
    pub begun: BTreeSet<Vec<u8>>,
    pub shares: Vec<Zeroizing<Vec<u8>>>,
}

impl Machine {
    /// Also returns the credentials with which the warden serves.
    pub async fn open(boot: Boot) -> Result<(Self, Credentials), Box<dyn AnyError>> {
        let (settings, is_new) = (Settings::load(&boot.config)?, boot.disk == Disk::Created);
        let (tls, passphrase) = (&settings.signer.tls, &settings.custody.passphrase_file);
        if is_new {
            let key = Zeroizing::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem());
            create_once(&tls.key, key.as_bytes())?;
            create_once(passphrase, Zeroizing::new(hex::encode(random()?)).as_bytes())?;
        }
        let (credentials, tls_key) = tls::serve_uncertified(&tls.key, &tls.ca)?;
        let programs = Programs::new(&boot.config, &boot.scratch)?;
        let identity = boot.scratch.join("identity");
        let recipient = programs.new_recipient(&identity).await?;
        let state = v1::State {
            tls_key,
            generation: boot.generation,
            is_new,
            challenge: random()?.to_vec(),
            recipient,
            ..Default::default()
        };
        let tpm = Tpm::open(&boot.scratch).await?;
        let own = tpm.quote(&[0; 32], state.encode_to_vec()).await?;
        let machine = Self {
            signer: Signer::new(programs.clone(), &boot.scratch)?,
            fingerprint: own.fingerprint(),
            release: own.release().ok_or("the TPM's quote is malformed")?,
            work: Mutex::default(),
            reading: Mutex::default(),
            settings,
            programs,
            identity,
            tpm,
            state,
        };
        Ok((machine, credentials))
    }

    pub fn challenge(&self) -> &[u8] {
        &self.state.challenge
    }

    pub async fn attest(&self, nonce: &[u8; 32]) -> Result<v1::Attestation, Error> {
        // Anybody can prepare a disk that names a node. But the signer starts only if it has that node's seed.
        let node_id = self.recorded_node().filter(|_| self.signer.is_ready()).unwrap_or_default();
        let state = v1::State { node_id, has_seed: self.recorded_node().is_some(), ..self.state.clone() };
        self.tpm.quote(nonce, state.encode_to_vec()).await
    }

    pub fn may_sign(&self) -> bool {
        self.recorded_node().is_some() && self.settings.signer.tls.certificate.exists()
    }

    /// Fails unless a seed would be safe here, and none is here yet.
    pub fn check_empty(&self) -> Result<(), Error> {
        let why = match (self.recorded_node(), self.state.is_new) {
            (None, true) => return Ok(()),
            (Some(_), _) => "this machine has a seed already",
            (None, false) => {
                "a machine takes a seed only in the boot that has created its encrypted disk: prepare the disk again"
            }
        };
        Err(Error::refused(Rule::Sealed, why))
    }

    pub fn set_certificate(&self, pem: &str) -> Result<(), Error> {
        let tls = &self.settings.signer.tls;
        let (key, ca) = (tls::read_private(&tls.key).map_err(internal)?, fs::read(&tls.ca).map_err(internal)?);
        let new =
            Credentials::from_pem(pem.as_bytes(), &key, &ca).map_err(|why| Error::misuse("pem", why.to_string()))?;
        if new.identity().role != Role::Signer {
            return Err(Error::misuse("pem", format!("is for {}, which is no signer", new.identity())));
        }
        private_file::replace(&tls.certificate, pem.as_bytes()).map_err(internal)
    }

    pub fn recorded_node(&self) -> Option<String> {
        Some(fs::read_to_string(self.settings.signer.data_dir.join("node_id")).ok()?.trim().to_owned())
    }
}

pub fn internal(error: impl ToString) -> Error {
    Error::Internal(error.to_string())
}

pub fn make_folder_of(file: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(file.parent().unwrap_or(file))
}

/// The warden may start again within one boot.
fn create_once(file: &Path, content: &[u8]) -> io::Result<()> {
    make_folder_of(file)?;
    if file.exists() { Ok(()) } else { private_file::create(file, content) }
}

fn random() -> Result<Zeroizing<[u8; 32]>, Error> {
    let mut bytes = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *bytes).map_err(internal)?;
    Ok(bytes)
}
