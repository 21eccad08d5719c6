//! A program's own certificate and key, and the authority that it trusts.

use std::{fmt, path::Path, sync::Arc, time::SystemTime};

use bitcoin::hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256};
use parking_lot::{Mutex, RwLock};
use rustls::{
    ClientConfig, Error, ServerConfig,
    client::{ResolvesClientCert, Resumption, danger::ServerCertVerifier},
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use webpki::EndEntityCert;
use zeroize::Zeroizing;

use super::{
    connect::{Expect, explain_certificate},
    error::TlsError,
    files::Files,
    loaded::{ALPN, Loaded, Pem},
    verify,
};
use crate::{
    identity::{Identity, Role},
    quorum::ApprovalKey,
};

/// A certificate, its key and the trusted authority, checked against each other. Cheap to clone.
///
/// If a file is replaced, the next connection uses the new one. A certificate of another identity, or one that would
/// have been refused at start, is ignored.
#[derive(Clone)]
pub struct Credentials(Arc<Held>, Option<Arc<dyn ApprovalKey>>);

struct Held {
    identity: Identity,
    current: RwLock<Arc<Loaded>>,
    files: Option<Mutex<Files>>,
}

impl Credentials {
    /// Reads three PEM files: our chain (leaf first), its key, and the authority's certificates.
    ///
    /// Fails if the other side would refuse us later: if the certificate has expired, comes from another authority, has
    /// no identity, or does not match the key. Also fails if others may read the key.
    pub fn load(certificate: &Path, key: &Path, ca: &Path) -> Result<Self, TlsError> {
        // Before reading, so that a change in between is noticed.
        let files = Files::new([certificate, key, ca]);
        let (identity, loaded) = files.load()?;
        Ok(Self::holding(identity, loaded, Some(files)))
    }

    pub(super) fn holding(identity: Identity, loaded: Loaded, files: Option<Files>) -> Self {
        Self(Arc::new(Held { identity, current: RwLock::new(Arc::new(loaded)), files: files.map(Mutex::new) }), None)
    }

    /// Like [`load`](Self::load), from PEM in memory.
    pub fn from_pem(certificate: &[u8], key: &[u8], ca: &[u8]) -> Result<Self, TlsError> {
        let pem = Pem {
            certificate: Zeroizing::new(certificate.to_vec()),
            key: Zeroizing::new(key.to_vec()),
            ca: Zeroizing::new(ca.to_vec()),
        };
        let (identity, loaded) = Loaded::new(&pem, Path::new("<certificate>"), Path::new("<key>"), Path::new("<ca>"))?;
        Ok(Self::holding(identity, loaded, None))
    }

    /// Approves each order that these credentials sign with this key.
    pub fn with_approval_key(self, key: Option<Arc<dyn ApprovalKey>>) -> Self {
        Self(self.0, key)
    }

    pub fn approval_key(&self) -> Option<&dyn ApprovalKey> {
        self.1.as_deref()
    }

    /// A secret that depends only on `purpose` and on the certificate's key.
    pub fn derive(&self, purpose: &str) -> Zeroizing<[u8; 32]> {
        let mut engine = HmacEngine::<sha256::Hash>::new(self.current().key_hash.as_slice());
        engine.input(purpose.as_bytes());
        Zeroizing::new(Hmac::from_engine(engine).to_byte_array())
    }

    /// The identity in our own certificate.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// When the first certificate expires, in our chain or of the authority.
    pub fn expires(&self) -> SystemTime {
        self.current().expires
    }

    /// Whether the other side refuses new connections, because that time has passed. Open ones continue.
    pub fn has_expired(&self) -> bool {
        self.expires() < SystemTime::now()
    }

    /// Signs a message with the key of our certificate. Returns our certificates, ours first, and the signature.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<(Vec<CertificateDer<'static>>, Vec<u8>), Error> {
        let current = self.current();
        let unusable = || Error::General("the certificate's key cannot sign".into());
        let own = current.own.resolve(&[], &[]).ok_or_else(unusable)?;
        let schemes = current.provider.signature_verification_algorithms.supported_schemes();
        let signature = own.key.choose_scheme(&schemes).ok_or_else(unusable)?.sign(message)?;
        Ok((own.cert.clone(), signature))
    }

    /// Returns the identity that signed a message, if it is in our trust domain, or why the signature is not valid.
    /// `certificates` are those that [`Self::sign`] returned.
    pub(crate) fn verify(
        &self,
        certificates: &[CertificateDer<'_>],
        message: &[u8],
        signature: &[u8],
    ) -> Result<Identity, String> {
        let current = self.current();
        let (leaf, intermediates) = certificates.split_first().ok_or("there is no certificate")?;
        let now = UnixTime::now();
        let identity = current.checked.identity(certificates, now, || {
            current.clients.verify_client_cert(leaf, intermediates, now).map_err(|error| match error {
                Error::InvalidCertificate(problem) => explain_certificate(&problem),
                other => other.to_string(),
            })?;
            verify::identity_of(leaf).map_err(|problem| problem.to_string())
        })?;
        let key = EndEntityCert::try_from(leaf).map_err(|error| error.to_string())?;
        let algorithms = current.provider.signature_verification_algorithms.all;
        match algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()) {
            true => Ok(identity),
            false => Err("the signature does not match".into()),
        }
    }

    /// Reads the files again if they have changed.
    pub(super) fn current(&self) -> Arc<Loaded> {
        if let Some(files) = &self.0.files {
            let renewed = files.lock().renewed(&self.0.identity);
            if let Some(renewed) = renewed {
                *self.0.current.write() = Arc::new(renewed);
            }
        }
        Arc::clone(&self.0.current.read())
    }

    pub(super) fn client_config(&self, expect: impl Into<Expect>) -> Arc<ClientConfig> {
        let inner = self.current();
        let verifier: Arc<dyn ServerCertVerifier> = match expect.into() {
            Expect::Role(role) => Arc::new(verify::ServerOfRole::new(
                inner.roots.clone(),
                inner.revoked.clone(),
                inner.provider.clone(),
                self.0.identity.domain.clone(),
                role,
            )),
            Expect::Key(first) => first,
        };
        let mut config = inner
            .client
            .clone()
            .dangerous() // because the verifier is ours: it verifies the chain and then the identity
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(inner.own.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        if matches!(self.0.identity.role, Role::Replica | Role::Front) {
            // A path with a wrong MTU carries a small handshake, but no payment, so it would look healthy after each
            // reconnect (P10). These names, which servers ignore, make the first message larger than an Ethernet frame.
            config.alpn_protocols.extend((b'a'..=b'f').map(|letter| vec![letter; 250]));
        }
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Arc::new(config)
    }

    pub(super) fn server_config(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.0.identity.to_string()).finish()
    }
}
