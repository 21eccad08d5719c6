//! Revokes certificates, in a list that follows the authority's certificate in `ca.pem`.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};

use super::{Authority, CA_CERTIFICATE, PkiError, first_certificate, now, read};
use crate::{
    durable,
    tls::{Revoked, TlsError, parse},
};

const LIST: &str = "-----BEGIN X509 CRL-----";

/// Revokes `certificates` in addition to those that are revoked already. Returns the file that all parts now need.
pub fn revoke(dir: &Path, certificates: &[PathBuf]) -> Result<PathBuf, PkiError> {
    let (ca, file) = (Authority::load(dir)?, dir.join(CA_CERTIFICATE));
    let unreadable = |file: &Path| {
        let file = file.to_owned();
        |problem| TlsError::Identity { file, problem }
    };
    let der = first_certificate(ca.pem.as_bytes(), &file)?;
    let own = parse(&der).map_err(unreadable(&file))?;
    let earlier = Revoked::read(ca.pem.as_bytes(), &file)?;
    let mut serials: BTreeSet<_> = earlier.serials_of(own.subject().as_raw()).map(<[u8]>::to_vec).collect();
    for certificate in certificates {
        let der = first_certificate(read(certificate)?.as_bytes(), certificate)?;
        let parsed = parse(&der).map_err(unreadable(certificate))?;
        if parsed.is_ca() {
            let why = "it is a CA's: name the certificate of a machine or an operator".into();
            return Err(TlsError::Unusable { file: certificate.clone(), why }.into());
        }
        if parsed.verify_signature(Some(own.public_key())).is_err() {
            return Err(TlsError::OtherAuthority { file: certificate.clone(), ca: file }.into());
        }
        serials.insert(parsed.raw_serial().to_vec());
    }

    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let this_update = epoch + now()?;
    let entry = |serial: &Vec<u8>| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time: this_update,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update,
        next_update: epoch + ca.not_after,
        crl_number: (serials.len() as u64).into(),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let certificates = ca.pem.split(LIST).next().unwrap_or_default().trim_end();
    let pem = format!("{certificates}\n{}", list.signed_by(&ca.issuer)?.pem()?);

    durable::replace(&file, pem.as_bytes(), 0o644).map_err(|source| PkiError::Write { file: file.clone(), source })?;
    Ok(file)
}

/// Whether the authority in `dir` has issued this certificate, which has neither expired nor been revoked.
pub fn is_valid(dir: &Path, certificate: &Path) -> Result<bool, PkiError> {
    let file = dir.join(CA_CERTIFICATE);
    let pem = read(&file)?;
    let own = first_certificate(pem.as_bytes(), &file)?;
    let own = parse(&own).map_err(|problem| TlsError::Identity { file: file.clone(), problem })?;
    let der = first_certificate(read(certificate)?.as_bytes(), certificate)?;
    let parsed = parse(&der).map_err(|problem| TlsError::Identity { file: certificate.to_owned(), problem })?;
    let revoked = Revoked::read(pem.as_bytes(), &file)?;
    let is_revoked = revoked.serials_of(own.subject().as_raw()).any(|serial| serial == parsed.raw_serial());
    Ok(!is_revoked && parsed.validity().is_valid() && parsed.verify_signature(Some(own.public_key())).is_ok())
}
