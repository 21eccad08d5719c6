//! Verifies the other side's certificate: our authority issued it, it is valid now, and its identity is in our trust
//! domain.

use std::{
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_parser::{extensions::GeneralName, prelude::X509Certificate};

use super::{
    error::{IdentityProblem, TlsError},
    revoked::Revoked,
};
use crate::identity::{Identity, Role};

/// The one URI subject alternative name of a certificate, parsed.
pub(crate) fn identity_of(certificate: &CertificateDer<'_>) -> Result<Identity, IdentityProblem> {
    uri_of(certificate)?.parse().map_err(IdentityProblem::Malformed)
}

pub(crate) fn uri_of(certificate: &CertificateDer<'_>) -> Result<String, IdentityProblem> {
    let parsed = parse(certificate)?;
    let names =
        parsed.subject_alternative_name().map_err(|e| IdentityProblem::Unreadable(format!("its names: {e}")))?;
    let uris: Vec<&str> = names
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })
        .collect();
    match uris[..] {
        [] => Err(IdentityProblem::None),
        [uri] => Ok(uri.to_owned()),
        _ => Err(IdentityProblem::Several(uris.len())),
    }
}

/// The DNS names and IP addresses of a certificate, in their order.
pub(crate) fn hosts_of(certificate: &CertificateDer<'_>) -> Result<Vec<String>, IdentityProblem> {
    let parsed = parse(certificate)?;
    let names =
        parsed.subject_alternative_name().map_err(|e| IdentityProblem::Unreadable(format!("its names: {e}")))?;
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    };
    Ok(names.iter().flat_map(|extension| &extension.value.general_names).filter_map(host).collect())
}

pub(crate) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, IdentityProblem> {
    match x509_parser::parse_x509_certificate(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err(IdentityProblem::Unreadable("bytes follow it".into())),
        Err(e) => Err(IdentityProblem::Unreadable(e.to_string())),
    }
}

/// Checks a certificate's dates. rustls ignores those of the authority's certificate, and its error about ours has no
/// date.
pub(super) fn valid_now(certificate: &CertificateDer<'_>, file: &Path) -> Result<(), TlsError> {
    let parsed = parse(certificate).map_err(|problem| TlsError::Identity { file: file.to_owned(), problem })?;
    let (validity, now) = (parsed.validity(), x509_parser::time::ASN1Time::now());
    if now > validity.not_after {
        return Err(TlsError::Expired { file: file.to_owned(), since: validity.not_after.to_string() });
    }
    if now < validity.not_before {
        return Err(TlsError::NotYetValid { file: file.to_owned(), from: validity.not_before.to_string() });
    }
    Ok(())
}

/// When the certificate expires.
pub fn expires(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let seconds = parse(certificate).ok()?.validity().not_after.timestamp();
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(u64::try_from(seconds).ok()?))
}

pub(super) fn verify_server(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
    now: UnixTime,
) -> Result<(), Error> {
    let parsed = ParsedCertificate::try_from(leaf)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)
}

/// Verifies a server for a client: its chain, then its trust domain and its role.
#[derive(Debug)]
pub(super) struct ServerOfRole {
    roots: Arc<RootCertStore>,
    revoked: Arc<Revoked>,
    provider: Arc<CryptoProvider>,
    domain: String,
    expect: Role,
}

impl ServerOfRole {
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        revoked: Arc<Revoked>,
        provider: Arc<CryptoProvider>,
        domain: String,
        expect: Role,
    ) -> Self {
        Self { roots, revoked, provider, domain, expect }
    }
}

impl ServerCertVerifier for ServerOfRole {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server(leaf, intermediates, &self.roots, &self.provider, now)?;
        self.revoked.check(leaf, intermediates)?;
        let identity = in_domain(leaf, &self.domain)?;
        if identity.role != self.expect {
            return Err(refuse(IdentityProblem::Role { is: identity.to_string(), expected: self.expect }));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies a client for a server: its chain, then its trust domain. The service checks its role.
#[derive(Debug)]
pub(super) struct ClientsOfDomain {
    chain: Arc<dyn ClientCertVerifier>,
    revoked: Arc<Revoked>,
    domain: String,
}

impl ClientsOfDomain {
    pub(super) fn new(chain: Arc<dyn ClientCertVerifier>, revoked: Arc<Revoked>, domain: String) -> Self {
        Self { chain, revoked, domain }
    }
}

impl ClientCertVerifier for ClientsOfDomain {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(leaf, intermediates, now)?;
        self.revoked.check(leaf, intermediates)?;
        in_domain(leaf, &self.domain)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

fn in_domain(leaf: &CertificateDer<'_>, domain: &str) -> Result<Identity, Error> {
    let identity = identity_of(leaf).map_err(refuse)?;
    if identity.domain != domain {
        return Err(refuse(IdentityProblem::Domain { is: identity.to_string(), ours: domain.to_owned() }));
    }
    Ok(identity)
}

fn refuse(problem: IdentityProblem) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(problem))))
}
