//! Certificates and a key, checked against each other and ready for rustls.

use std::{path::Path, sync::Arc, time::SystemTime};

use bitcoin::hashes::{Hash, sha256};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, InconsistentKeys, RootCertStore, ServerConfig, WantsVerifier,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use zeroize::Zeroizing;

use super::{checked::CheckedChains, error::TlsError, revoked::Revoked, verify};
use crate::identity::{Identity, Role};

/// The ALPN protocol name of HTTP/2.
pub(super) const ALPN: &[u8] = b"h2";

pub(super) struct Pem {
    pub(super) certificate: Zeroizing<Vec<u8>>,
    pub(super) key: Zeroizing<Vec<u8>>,
    pub(super) ca: Zeroizing<Vec<u8>>,
}

pub(super) struct Loaded {
    pub(super) expires: SystemTime,
    pub(super) own: Arc<SingleCertAndKey>,
    pub(super) key_hash: Zeroizing<[u8; 32]>,
    pub(super) clients: Arc<verify::ClientsOfDomain>,
    /// The chains that `clients` has just accepted for a signed message.
    pub(super) checked: CheckedChains,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) revoked: Arc<Revoked>,
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) client: ConfigBuilder<ClientConfig, WantsVerifier>,
    pub(super) server: Arc<ServerConfig>,
}

/// Who vouches for our own key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Vouched {
    ByAuthority,
    Otherwise,
}

impl Loaded {
    pub(super) fn new(pem: &Pem, certificate: &Path, key: &Path, ca: &Path) -> Result<(Identity, Self), TlsError> {
        Self::vouched(pem, [certificate, key, ca], Vouched::ByAuthority)
    }

    pub(super) fn vouched(
        pem: &Pem,
        [certificate, key, ca]: [&Path; 3],
        by: Vouched,
    ) -> Result<(Identity, Self), TlsError> {
        let chain = certificates(&pem.certificate, certificate)?;
        let leaf = &chain[0];
        let identity = verify::identity_of(leaf)
            .map_err(|problem| TlsError::Identity { file: certificate.to_owned(), problem })?;
        verify::valid_now(leaf, certificate)?;

        let mut expires = chain.iter().filter_map(verify::expires).min();
        let mut roots = RootCertStore::empty();
        for root in certificates(&pem.ca, ca)? {
            verify::valid_now(&root, ca)?;
            expires = expires.into_iter().chain(verify::expires(&root)).min();
            roots.add(root).map_err(|e| TlsError::Unusable { file: ca.to_owned(), why: e.to_string() })?;
        }
        let (roots, revoked) = (Arc::new(roots), Arc::new(Revoked::read(&pem.ca, ca)?));
        revoked.check(leaf, &chain[1..]).map_err(|_| TlsError::Unusable {
            file: certificate.to_owned(),
            why: format!("{} revokes it: issue a new one", ca.display()),
        })?;

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let unusable = |e: rustls::Error| TlsError::Unusable { file: certificate.to_owned(), why: e.to_string() };
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|e| TlsError::Unusable { file: ca.to_owned(), why: e.to_string() })?;
        if by == Vouched::ByAuthority {
            clients.verify_client_cert(leaf, &chain[1..], UnixTime::now()).map_err(|e| match e {
                rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                    TlsError::OtherAuthority { file: certificate.to_owned(), ca: ca.to_owned() }
                }
                // The dates of an intermediate authority may be the cause.
                e => chain
                    .iter()
                    .find_map(|one| verify::valid_now(one, certificate).err())
                    .unwrap_or_else(|| unusable(e)),
            })?;
            if identity.role != Role::Operator {
                verify::verify_server(leaf, &chain[1..], &roots, &provider, UnixTime::now()).map_err(unusable)?;
            }
        }

        let private = PrivateKeyDer::from_pem_slice(&pem.key)
            .map_err(|_| TlsError::Pem { file: key.to_owned(), wants: "private key" })?;
        let key_hash = Zeroizing::new(sha256::Hash::hash(private.secret_der()).to_byte_array());
        let own = CertifiedKey::from_der(chain, private, &provider).map_err(|e| match e {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                TlsError::KeyMismatch { key: key.to_owned(), certificate: certificate.to_owned() }
            }
            e => TlsError::Unusable { file: key.to_owned(), why: e.to_string() },
        })?;
        let own = Arc::new(SingleCertAndKey::from(own));

        const TLS_1_3: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];
        let client =
            ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(TLS_1_3).map_err(unusable)?;
        let clients = Arc::new(verify::ClientsOfDomain::new(clients, revoked.clone(), identity.domain.clone()));
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(TLS_1_3)
            .map_err(unusable)?
            .with_client_cert_verifier(clients.clone())
            .with_cert_resolver(own.clone());
        server.alpn_protocols = vec![ALPN.to_vec()];
        // No resumption: a resumed session does not present its certificate again, and could outlive it.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let expires = expires.unwrap_or(SystemTime::UNIX_EPOCH);
        let checked = CheckedChains::default();
        Ok((
            identity,
            Self {
                expires,
                own,
                key_hash,
                clients,
                checked,
                roots,
                revoked,
                provider,
                client,
                server: Arc::new(server),
            },
        ))
    }
}

/// Reads at least one certificate.
pub(super) fn certificates(pem: &[u8], file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let missing = || TlsError::Pem { file: file.to_owned(), wants: "certificate" };
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|_| missing())?;
    if all.is_empty() { Err(missing()) } else { Ok(all) }
}
