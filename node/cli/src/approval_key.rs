//! Your approval key, in a file or in a PKCS#11 token. It is opened only to sign, so that a pause works without it.

use std::{
    error::Error,
    fs::File,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use bitcoin::hashes::{Hash, sha256};
use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    mechanism::Mechanism,
    object::{Attribute, AttributeType, ObjectClass, ObjectHandle},
    session::{Session, UserType},
    types::AuthPin,
};
use holdfast_input::file;
use holdfast_proto::quorum::{ApprovalKey, FileKey};
use parking_lot::Mutex;
use serde::Deserialize;
use zeroize::Zeroizing;

/// The curve's object identifier, in DER.
const P256: [u8; 10] = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];

type Attempt<T> = Result<T, Box<dyn Error>>;

#[derive(Debug)]
pub enum OwnKey {
    File(PathBuf),
    Token(Token),
}

impl OwnKey {
    /// Never replaces a key.
    pub fn create(&self) -> Result<(), String> {
        match self {
            Self::File(path) => create_file(path).map_err(|error| format!("cannot create {}: {error}", path.display())),
            Self::Token(token) => token.with_session(|session| token.generate(session)),
        }
    }
}

impl ApprovalKey for OwnKey {
    fn public_key(&self) -> Result<Vec<u8>, String> {
        match self {
            Self::File(path) => FileKey::load(path)?.public_key(),
            Self::Token(token) => token.with_session(|session| {
                let key = token.find_public(session)?;
                let [Attribute::EcPoint(point)] = &session.get_attributes(key, &[AttributeType::EcPoint])?[..] else {
                    return Err("the key is no EC key".into());
                };
                // Most tokens wrap the point in an OCTET STRING.
                Ok(point[point.len().saturating_sub(65)..].to_vec())
            }),
        }
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, String> {
        match self {
            Self::File(path) => FileKey::load(path)?.sign(message),
            Self::Token(token) => token.with_session(|session| {
                let key = token.find(session, ObjectClass::PRIVATE_KEY)?;
                Ok(session.sign(&Mechanism::Ecdsa, key, sha256::Hash::hash(message).as_byte_array())?)
            }),
        }
    }
}

fn create_file(path: &Path) -> Attempt<()> {
    let pem = Zeroizing::new(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem());
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(pem.as_bytes())?;
    Ok(file.sync_all()?)
}

/// `[approval_token]` of `cli.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    pub module: PathBuf,
    token_label: String,
    key_label: String,
    /// Absent if the token has a PIN pad.
    pub pin_file: Option<PathBuf>,
    #[serde(skip)]
    session: Mutex<Option<Session>>,
}

impl Token {
    fn with_session<T>(&self, work: impl FnOnce(&Session) -> Attempt<T>) -> Result<T, String> {
        let mut kept = self.session.lock();
        let session = kept.take().map_or_else(|| self.log_in(), Ok);
        let done = session.and_then(|session| work(kept.insert(session)));
        done.map_err(|error| format!("PKCS#11 token {}: {error}", self.token_label))
    }

    fn log_in(&self) -> Attempt<Session> {
        let library = Pkcs11::new(&self.module)?;
        library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))?;
        let mut slots = library.get_slots_with_token()?;
        slots.retain(|slot| library.get_token_info(*slot).is_ok_and(|info| info.label() == self.token_label));
        let [slot] = slots[..] else {
            return Err(format!("{} tokens have this label: connect exactly one", slots.len()).into());
        };
        let read = |path: &Path| -> Attempt<AuthPin> {
            let pin = file::password(path).map_err(|error| format!("{}: {error}", path.display()))?;
            Ok(AuthPin::from(pin.as_str()))
        };
        let session = library.open_rw_session(slot)?;
        session.login(UserType::User, self.pin_file.as_deref().map(read).transpose()?.as_ref())?;
        Ok(session)
    }

    fn label(&self) -> Attribute {
        Attribute::Label(self.key_label.clone().into_bytes())
    }

    fn find(&self, session: &Session, class: ObjectClass) -> Attempt<ObjectHandle> {
        match session.find_objects(&[self.label(), Attribute::Class(class)])?[..] {
            [key] => Ok(key),
            [] => Err(format!("no key has the label {}: `holdfast policy key --new` makes one", self.key_label).into()),
            _ => Err(format!("several keys have the label {}: rename the others", self.key_label).into()),
        }
    }

    /// The halves of a key share their id. Their labels may differ: a YubiKey chooses those itself.
    fn find_public(&self, session: &Session) -> Attempt<ObjectHandle> {
        let id = session.get_attributes(self.find(session, ObjectClass::PRIVATE_KEY)?, &[AttributeType::Id])?;
        let Some(id) = id.into_iter().find(|id| matches!(id, Attribute::Id(bytes) if !bytes.is_empty())) else {
            return self.find(session, ObjectClass::PUBLIC_KEY);
        };
        match session.find_objects(&[id, Attribute::Class(ObjectClass::PUBLIC_KEY)])?[..] {
            [key] => Ok(key),
            _ => self.find(session, ObjectClass::PUBLIC_KEY),
        }
    }

    fn generate(&self, session: &Session) -> Attempt<()> {
        use Attribute::{EcParams, Extractable, Private, Sensitive, Sign, Verify};
        if !session.find_objects(&[self.label()])?.is_empty() {
            return Err(format!("the key {} exists already, and is never replaced", self.key_label).into());
        }
        let public = [self.label(), Attribute::Token(true), EcParams(P256.to_vec()), Verify(true)];
        let private =
            [self.label(), Attribute::Token(true), Private(true), Sensitive(true), Extractable(false), Sign(true)];
        session.generate_key_pair(&Mechanism::EccKeyPairGen, &public, &private)?;
        Ok(())
    }
}
