//! `init` and `import`: creates the keys in the token, and seals the seed with one of them.

use std::{path::Path, time::Instant};

use bitcoin::{
    Network,
    secp256k1::{PublicKey, Secp256k1},
};
use cryptoki::{
    error::{Error, RvError},
    mechanism::Mechanism,
    object::{Attribute, ObjectHandle},
    session::Session,
};
use holdfast_signer_keys::{NodeIdentity, Seed, SeedIdentity, random};

use super::{
    Pkcs11Custody,
    ecdh::{self, fresh_key},
    error::{CallError, name},
    identity,
    login::{Pin, find_token},
    module::Module,
    objects::{self, Keys, SECP256K1},
    point::{self, Lookup},
    probe::{Probe, SealKind},
    seal::{seal_aes, seal_ecdh, unseal},
};
use crate::seed::sealed::{self, Header, Lock, SealedSeed, TokenCipher, TokenKeys};

/// Where the node key comes from.
pub enum NodeKey {
    /// The token creates it. The seed is a fresh one.
    InToken,
    /// It derives from this seed.
    FromSeed(Seed),
}

/// Creates everything or nothing: after a failure, it destroys the keys again. Returns the node id.
pub fn provision(
    config: &Pkcs11Custody,
    network: Network,
    path: &Path,
    node_key: &NodeKey,
    deadline: Instant,
) -> Result<PublicKey, CallError> {
    sealed::refuse_existing(path)?;
    let module = Module::of(&config.module);
    let entered = module.enter(deadline)?.exclusive(deadline)?;
    let (slot, token) = find_token(&entered, &config.token)?;
    let kind = Probe::of(&entered, slot)?.can_make(matches!(node_key, NodeKey::InToken))?;
    let session = entered.library.open_rw_session(slot)?;
    Pin::new(config.pin_file.clone()).log_in(&entered.library, slot, &session)?;
    let used = objects::labels_in_use(&session, &config.label)?;
    if !used.is_empty() {
        let why =
            format!("PKCS#11 token {} already holds {}; init never replaces keys", token.label(), used.join(" and "));
        return Err(CallError::refused(why));
    }
    let mut maker = Maker { session: &session, label: &config.label, made: vec![] };
    let sealed = maker.make(network, node_key, kind).and_then(|sealed| {
        // Check now what every start will check: tokens do not always follow the template.
        Keys::find(&session, &config.label, &keys_of(&sealed)?, &sealed.header.node_id)?;
        sealed.create(path)?;
        Ok(sealed)
    });
    match sealed {
        Ok(sealed) => Ok(sealed.header.node_id),
        Err(failure) => Err(maker.destroy(failure)),
    }
}

fn keys_of(sealed: &SealedSeed) -> Result<TokenKeys, CallError> {
    match sealed.header.lock {
        Lock::Token(keys) => Ok(keys),
        _ => Err(CallError::refused("the seed is not sealed by a PKCS#11 token")),
    }
}

struct Maker<'a> {
    session: &'a Session,
    label: &'a str,
    made: Vec<ObjectHandle>,
}

impl Maker<'_> {
    fn make(&mut self, network: Network, node_key: &NodeKey, kind: SealKind) -> Result<SealedSeed, CallError> {
        let (identity_id, node_id, seed) = match node_key {
            NodeKey::InToken => {
                let (id, node_id) = self.make_identity()?;
                (Some(id), node_id, random()?)
            }
            NodeKey::FromSeed(seed) => (None, SeedIdentity::new(seed)?.public_key(), seed.clone()),
        };
        let seal_id = *random()?;
        let header =
            |cipher| Header { network, node_id, lock: Lock::Token(TokenKeys { identity_id, seal_id, cipher }) };
        let (key, sealed) = match kind {
            SealKind::AesGcm => {
                let key = self.make_aes(&seal_id)?;
                let header = header(TokenCipher::AesGcm);
                let (nonce, ciphertext) = seal_aes(self.session, key, &header.associated_data(), &seed)?;
                (key, SealedSeed { header, nonce, ciphertext })
            }
            SealKind::Ecdh => {
                let label = objects::seal_label(self.label);
                let (public, key) = self.make_pair(&label, &seal_id, &[Attribute::Derive(true)])?;
                let to = objects::public_key(self.session, public, &label)?;
                let ephemeral = fresh_key()?;
                let point = ephemeral.public_key(&Secp256k1::new());
                let header = header(TokenCipher::Ecdh { ephemeral: point });
                let (nonce, ciphertext) = seal_ecdh(&ephemeral, &to, &header.associated_data(), &seed)?;
                (key, SealedSeed { header, nonce, ciphertext })
            }
        };
        match *unseal(self.session, key, &sealed)? == *seed {
            true => Ok(sealed),
            false => Err(CallError::refused("the PKCS#11 token does not decrypt what it encrypted")),
        }
    }

    /// Creates a node key, and proves that it can sign and derive.
    fn make_identity(&mut self) -> Result<([u8; 16], PublicKey), CallError> {
        let (id, label) = (*random()?, objects::identity_label(self.label));
        let (public, private) = self.make_pair(&label, &id, &[Attribute::Sign(true), Attribute::Derive(true)])?;
        let node_id = objects::public_key(self.session, public, &label)?;
        identity::sign(self.session, private, &*random()?, &node_id)?;
        let point = fresh_key()?.public_key(&Secp256k1::new());
        if let Lookup::Ask { shifted } = point::lookup(&point, &node_id) {
            ecdh::both(self.session, private, &point, &shifted, &node_id).map_err(|failure| {
                CallError::refused(format!(
                    "the PKCS#11 token does not give the x coordinate of an ECDH (CKM_ECDH1_DERIVE with CKD_NULL), \
                     which the node key needs: {}; use `init --identity sealed` to derive the node key from the sealed \
                     seed",
                    failure.what()
                ))
            })?;
        }
        Ok((id, node_id))
    }

    /// Returns the public and the private key.
    fn make_pair(
        &mut self,
        label: &str,
        id: &[u8; 16],
        usage: &[Attribute],
    ) -> Result<(ObjectHandle, ObjectHandle), CallError> {
        let public = [
            Attribute::Token(true),
            Attribute::Private(false),
            Attribute::EcParams(SECP256K1.to_vec()),
            Attribute::Verify(true),
            Attribute::Label(label.into()),
            Attribute::Id(id.to_vec()),
        ];
        let private = [&guarded(label, id), usage].concat();
        let pair =
            self.session.generate_key_pair(&Mechanism::EccKeyPairGen, &public, &private).map_err(no_such_curve)?;
        self.made.extend([pair.1, pair.0]);
        Ok(pair)
    }

    fn make_aes(&mut self, id: &[u8; 16]) -> Result<ObjectHandle, CallError> {
        let usage = [Attribute::ValueLen(32.into()), Attribute::Encrypt(true), Attribute::Decrypt(true)];
        let template = [&guarded(&objects::seal_label(self.label), id), &usage[..]].concat();
        let key = self.session.generate_key(&Mechanism::AesKeyGen, &template)?;
        self.made.push(key);
        Ok(key)
    }

    /// Removes what was created, and reports if that fails as well.
    fn destroy(self, failure: CallError) -> CallError {
        match objects::destroy(self.session, self.made) {
            0 => failure,
            left => {
                let why = format!(
                    "{}; {left} keys with the label {} are left in the PKCS#11 token",
                    failure.what(),
                    self.label
                );
                CallError::refused(why)
            }
        }
    }
}

fn guarded(label: &str, id: &[u8; 16]) -> [Attribute; 6] {
    [
        Attribute::Token(true),
        Attribute::Private(true),
        Attribute::Sensitive(true),
        Attribute::Extractable(false),
        Attribute::Label(label.into()),
        Attribute::Id(id.to_vec()),
    ]
}

/// A token does not list its curves, so an unsupported one only shows when the token creates a key.
fn no_such_curve(error: Error) -> CallError {
    match error {
        Error::Pkcs11(code @ (RvError::CurveNotSupported | RvError::DomainParamsInvalid), _) => {
            CallError::refused(format!("the PKCS#11 token does not support keys on secp256k1 ({})", name(&code)))
        }
        error => error.into(),
    }
}
