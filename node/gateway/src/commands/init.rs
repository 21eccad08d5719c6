//! `holdfast-gateway init`.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use holdfast_ops::exit::Exit;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::ServerName;
use time::{Duration, OffsetDateTime};
use zeroize::Zeroizing;

use super::{ConfigFile, Failure};

#[derive(clap::Args)]
pub struct Init {
    #[command(flatten)]
    file: ConfigFile,
    /// A name or address by which clients reach the gateways, besides localhost; may be repeated
    #[arg(long = "host", value_name = "HOST", value_parser = host)]
    hosts: Vec<String>,
}

impl Init {
    /// Creates what is missing, and returns what it has done.
    pub fn run(self) -> Result<String, Failure> {
        let (api, mut said) = (self.file.load()?.api, String::new());
        if api.certificate.exists() != api.key.exists() {
            let (certificate, key) = (api.certificate.display(), api.key.display());
            return Err((
                Exit::CannotCreate,
                format!("only one of {certificate} and {key} exists: restore or remove it"),
            ));
        }
        let kept = |file: &Path| format!("kept {}\n", file.display());
        if api.certificate.exists() {
            said += &kept(&api.certificate);
            if !self.hosts.is_empty() {
                said += "--host has changed nothing: for other names, remove the certificate and its key first\n";
            }
        } else {
            let (certificate, key) = self_signed(self.hosts).map_err(|error| (Exit::Software, error.to_string()))?;
            said += &(create(&api.key, &key, 0o600)? + &create(&api.certificate, &certificate, 0o644)?);
        }
        if api.token_key.exists() {
            return Ok(said + &kept(&api.token_key));
        }
        let mut key = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *key).map_err(|error| (Exit::Software, format!("no random numbers: {error}")))?;
        Ok(said + &create(&api.token_key, &Zeroizing::new(hex::encode(*key) + "\n"), 0o600)?)
    }
}

fn host(text: &str) -> Result<String, String> {
    ServerName::try_from(text)
        .map(|_| text.to_owned())
        .map_err(|_| "must be a host name or an IP address, without a port".into())
}

/// Clients trust this very certificate, so it lasts long. Not even its key could sign another one for them.
fn self_signed(hosts: Vec<String>) -> Result<(String, Zeroizing<String>), rcgen::Error> {
    let local = ["localhost", "127.0.0.1", "::1"].map(String::from);
    let mut params = CertificateParams::new([hosts, local.into()].concat())?;
    params.distinguished_name.push(DnType::CommonName, "Holdfast gateway");
    params.not_before = OffsetDateTime::now_utc() - Duration::days(1);
    params.not_after = params.not_before + Duration::days(3650);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok((params.self_signed(&key)?.pem(), Zeroizing::new(key.serialize_pem())))
}

fn create(file: &Path, content: &str, mode: u32) -> Result<String, Failure> {
    let write = || -> io::Result<()> {
        fs::create_dir_all(file.parent().unwrap_or(Path::new("")))?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(file)?;
        file.write_all(content.as_bytes()).and_then(|()| file.sync_all())
    };
    write().map_err(|error| (Exit::CannotCreate, format!("cannot create {}: {error}", file.display())))?;
    Ok(format!("created {}\n", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateways_key_is_on_the_curve_that_lnd_uses() {
        let (_, key) = self_signed(Vec::new()).unwrap();
        assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}
