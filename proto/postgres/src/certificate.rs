//! Explains why a certificate is not accepted.
//!
//! psql accepts the certificates that openssl makes by default, and rustls does not. Its names for their faults, such as
//! `CaUsedAsEndEntity`, do not tell an operator what to change.

use std::{error::Error, io};

use rustls::CertificateError;

/// The reason of a failed connection begins with this if the server's certificate is the cause.
pub const SERVER_CERTIFICATE: &str = "the server's certificate";

const MAKE_ONE: &str = "make one with `openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN=HOST \
                        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST -keyout server.key \
                        -out server.crt`, and use it as ca_file too, or add `-CA ca.crt -CAkey ca.key`";

/// Returns `None` unless `error` is a handshake in which we have refused the server's certificate.
pub(crate) fn explain_server(error: &(dyn Error + 'static)) -> Option<String> {
    let tls = error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()?;
    let rustls::Error::InvalidCertificate(problem) = tls else { return None };
    let why = match problem {
        _ if is_named(problem, "CaUsedAsEndEntity") => {
            format!("is a CA certificate, and must have basicConstraints=CA:FALSE: {MAKE_ONE}")
        }
        _ if is_version_1(problem) => {
            format!("has X.509 version 1, and must have version 3 with a subjectAltName: {MAKE_ONE}")
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!(
                "does not name {} in its subjectAltName, and its common name does not count: {MAKE_ONE}",
                expected.to_str()
            )
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was issued by no CA in ca_file: add the certificate of its issuer to that file".into()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired: renew it".into(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet: check the clock of this machine".into()
        }
        other => format!("is not usable ({other}): {MAKE_ONE}"),
    };
    Some(format!("{SERVER_CERTIFICATE} {why}"))
}

/// openssl makes such a certificate if it gets no extension.
pub(crate) fn is_version_1(problem: &CertificateError) -> bool {
    is_named(problem, "UnsupportedCertVersion")
}

/// rustls has no variant for some faults, and passes on the error of its verifier.
fn is_named(problem: &CertificateError, name: &str) -> bool {
    matches!(problem, CertificateError::Other(inner) if inner.0.to_string() == name)
}
