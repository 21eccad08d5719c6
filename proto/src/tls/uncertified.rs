//! Connections to a server that has no certificate of the authority, because it is new or its own has expired. The client
//! learns the server's key, and must trust nothing until something else has vouched for that key.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tonic::transport::Channel;
use zeroize::Zeroizing;

use super::{
    connect::{ConnectError, Expect, reach_as},
    credentials::Credentials,
    error::{TlsError, read_private},
    loaded::{Loaded, Pem, Vouched, certificates},
    verify,
};
use crate::pki::{self, PkiError};

/// The credentials of such a server, and its public key. It still admits only the clients of the authority.
pub fn serve_uncertified(key: &Path, ca: &Path) -> Result<(Credentials, Vec<u8>), PkiError> {
    let private = read_private(key)?;
    let own = pki::self_signed(key, &private, ca)?;
    let public_key = public_key(&certificates(own.as_bytes(), key)?[0]).unwrap_or_default();
    let authority = holdfast_input::file::pem(ca).map_err(|source| TlsError::Read { file: ca.to_owned(), source })?;
    let pem =
        Pem { certificate: Zeroizing::new(own.into_bytes()), key: private, ca: Zeroizing::new(authority.to_vec()) };
    let (identity, loaded) = Loaded::vouched(&pem, [key, key, ca], Vouched::Otherwise)?;
    Ok((Credentials::holding(identity, loaded, None), public_key))
}

/// Connects to such a server, and returns its key as a SubjectPublicKeyInfo in DER. The channel never reconnects to a server
/// with another key.
pub async fn reach_uncertified(
    endpoint: &str,
    credentials: &Credentials,
    timeout: Duration,
) -> Result<(Channel, Vec<u8>), ConnectError> {
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    let first = Arc::new(FirstKey { key: OnceLock::new(), algorithms });
    let channel = reach_as(endpoint, credentials, Expect::Key(first.clone()), timeout).await?;
    Ok((channel, first.key.get().cloned().unwrap_or_default()))
}

fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(verify::parse(certificate).ok()?.public_key().raw.to_vec())
}

/// Accepts any server at first, and then only those with the same key.
#[derive(Debug)]
pub(super) struct FirstKey {
    key: OnceLock<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for FirstKey {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let key = public_key(leaf).ok_or(CertificateError::BadEncoding)?;
        match *self.key.get_or_init(|| key.clone()) == key {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(Error::General("the server has changed its key".into())),
        }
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
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
