//! The folder `authority`: everything that a second run must not create anew, and how it rotates.
//!
//! `ca.pem` and `ca.key` always issue. While the authority rotates, the machines also trust the one in `next`, and then the
//! one in `previous`. So machines that are one step apart still accept each other.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::{identity::Role, pki, tls::Credentials};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use time::OffsetDateTime;
use tokio_rustls::rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
    server::ParsedCertificate,
};
use zeroize::Zeroizing;

use super::{
    description::Description,
    disk::{copy, entries, put, read, read_optional, remove},
};
use crate::{commands::pki::failure, failure::Failure};

const DAY: Duration = Duration::from_secs(86_400);
/// What all gateways share.
pub const GATEWAY_FILES: [&str; 3] = ["tls.key", "tls.cert", "token.key"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Rotation {
    Certificates,
    Authority,
    Passwords,
    Passphrase,
    Gateway,
}

pub struct Authority<'a> {
    pub folder: PathBuf,
    description: &'a Description,
}

impl<'a> Authority<'a> {
    /// A new folder gets a copy of the `adopted` authority, or else a new one.
    pub fn open(out: &Path, description: &'a Description, adopted: Option<&Path>) -> Result<Self, Failure> {
        let Description { domain, network, .. } = description;
        let this = Self { folder: out.join("authority"), description };
        this.refuse_losses(out)?;
        let (record, node) = (this.folder.join("node.txt"), format!("{domain} on {network}"));
        match read_optional(&record)?.trim() {
            earlier if earlier == node => {}
            "" if entries(out)?.is_empty() => put(&record, &format!("{node}\n"), 0o600)?,
            "" => {
                let why = format!("{} is not empty, and init has not made it", out.display());
                return Err(Failure::new(Exit::CannotCreate, why).hint("pass a new folder with --out"));
            }
            earlier => {
                let why = format!("{} is for the node {earlier}", out.display());
                return Err(Failure::new(Exit::Config, why).hint("keep its domain and network, or pass another --out"));
            }
        }
        match adopted {
            _ if this.has("ca.pem") => {}
            Some(adopted) => copy_authority(adopted, &this.folder)?,
            None => drop(pki::init(&this.folder, domain).map_err(failure)?),
        }
        if this.has("next/ca.pem") && this.has("previous/ca.pem") {
            // An earlier run was interrupted.
            this.promote_next()?;
        }
        Ok(this)
    }

    /// Rotates all of these, or refuses before it has changed anything.
    pub fn rotate(&self, what: &[Rotation]) -> Result<(), Failure> {
        let wants = |one| what.contains(&one);
        let Description { database, guard, signer, .. } = self.description;
        if !wants(Rotation::Authority) && days_left(&self.folder.join("ca.pem"))?.is_none() {
            return Err(Failure::new(Exit::Config, format!("the CA in {} has expired", self.folder.display()))
                .hint("run this again with `--rotate authority`, and install every folder"));
        } else if wants(Rotation::Passwords) && database.is_none() && guard.is_none() {
            return Err(Failure::new(
                Exit::Usage,
                "init has made no password, because there is no [database] or [guard]",
            )
            .hint("change a password of your own at its server and in its file, and leave out `--rotate passwords`"));
        } else if wants(Rotation::Passphrase) && signer.contains_key("custody") {
            return Err(Failure::new(Exit::Usage, "init has made no passphrase, because there is a [signer.custody]")
                .hint("run `holdfast-signer change-secret` on each signer"));
        } else if wants(Rotation::Gateway) && self.description.gateways.names().is_empty() {
            return Err(Failure::new(
                Exit::Usage,
                "init has made no certificate for clients, because there are no `gateways`",
            )
            .hint("add them to machines.toml, or leave out `--rotate gateway`"));
        }
        if wants(Rotation::Authority) {
            self.note("authority")?;
            self.advance()?;
        }
        if wants(Rotation::Certificates) {
            self.note("certificates")?;
            // Certificates of other names were issued by hand, and nothing here would replace them.
            for (role, name) in self.description.identities() {
                remove(&self.folder.join(format!("issued/{role}-{name}.key")))?;
            }
            for purpose in ["node", "guard"] {
                let machines = entries(&self.folder.join(format!("{purpose}-database")))?;
                machines.iter().filter(|it| it.is_dir()).try_for_each(|it| remove(&it.join("machine.key")))?;
            }
        }
        if wants(Rotation::Gateway) {
            self.note("gateway")?;
            remove(&self.folder.join("gateway/tls.cert"))?;
        }
        if wants(Rotation::Passwords) {
            self.note("passwords")?;
            for purpose in ["node", "guard"] {
                remove(&self.folder.join(format!("{purpose}-database/clients/postgres.password")))?;
            }
        }
        if wants(Rotation::Passphrase) {
            self.note("passphrase")?;
            // Copies of the sealed seed still need the old one.
            let (file, number) = (self.secret("passphrase")?, self.rotations()?.lines().count());
            copy(&file, &self.folder.join(format!("passphrase.{number}")))?;
            remove(&file)?;
            self.secret("passphrase")?;
        }
        Ok(())
    }

    /// One line for each rotation so far. With them, `install.sh` recognises an outdated folder.
    pub fn rotations(&self) -> Result<Zeroizing<String>, Failure> {
        read_optional(&self.folder.join("rotations"))
    }

    /// The last of the three steps that was taken, if any. The databases' authorities follow it.
    pub fn step(&self) -> Result<Option<&'static str>, Failure> {
        Ok(match (self.has("next/ca.pem"), self.has("previous/ca.pem")) {
            (true, _) => Some("1"),
            (_, true) => Some("2"),
            _ => self.rotations()?.lines().any(|line| line == "authority").then_some("3"),
        })
    }

    /// What the operator still has to do about the authority.
    pub fn advice(&self) -> Result<Option<String>, Failure> {
        let again = "install every folder, and then run init with `--rotate authority`";
        Ok(match days_left(&self.folder.join("ca.pem"))?.unwrap_or(0) {
            _ if self.has("next/ca.pem") => Some(format!("step 1 of 3, the new CA is trusted: {again}")),
            _ if self.has("previous/ca.pem") => {
                Some(format!("step 2 of 3, the new CA issues: repeat each `holdfast pki issue`, {again}"))
            }
            days @ ..730 => Some(format!("the CA expires in {days} days: {again}")),
            _ => None,
        })
    }

    /// Names the day on which the first of the machines' certificates expires. Nothing renews them by itself.
    pub fn expiry_note(&self) -> Result<Option<String>, Failure> {
        let mut ends = Vec::new();
        for (role, name) in self.description.identities() {
            let file = self.folder.join(format!("issued/{role}-{name}.pem"));
            if file.exists() {
                ends.push(pki::show(&file).map_err(failure)?.not_after);
            }
        }
        Ok(ends.into_iter().min().map(|end| {
            format!(
                "the first certificate expires on {}, which can stop the node: in the 90 days before, run init again, \
                 and install every folder",
                OffsetDateTime::from(end).date()
            )
        }))
    }

    /// The machines' `ca.pem`. A program refuses one that has an expired authority.
    pub fn trusted(&self) -> Result<String, Failure> {
        let mut all = String::new();
        for file in ["previous/ca.pem", "ca.pem", "next/ca.pem"].map(|file| self.folder.join(file)) {
            if file.exists() && days_left(&file)?.is_some() {
                all += &format!("{}\n", read(&file)?.trim_end());
            }
        }
        Ok(all)
    }

    /// Returns a certificate and its key. Replaces one that is in its last 90 days, revoked, or of an earlier authority.
    pub fn certificate(&self, role: Role, name: &str) -> Result<[PathBuf; 2], Failure> {
        let (issued, ca) = (self.folder.join("issued"), self.folder.join("ca.pem"));
        let [certificate, key] = ["pem", "key"].map(|ending| issued.join(format!("{role}-{name}.{ending}")));
        let [pem, secret] = [read_optional(&certificate)?, read_optional(&key)?];
        let is_valid = Credentials::from_pem(pem.as_bytes(), secret.as_bytes(), read(&ca)?.as_bytes()).is_ok();
        if !is_valid || days_left(&certificate)? < days_left(&ca)?.min(Some(90)) {
            let mut hosts = Vec::new();
            if let Ok(old) = pki::show(&certificate) {
                // It stays, in case it has to be revoked.
                copy(&certificate, &issued.join(format!("{role}-{name}.{}.pem", old.serial)))?;
                hosts = old.hosts;
                hosts.retain(|host| *host != pki::server_name(&self.description.domain, role));
            }
            for file in [&certificate, &key, &issued.join("ca.pem")] {
                remove(file)?;
            }
            pki::issue_for_hosts(&self.folder, role, name, &hosts, &issued, pki::LEAF_LIFETIME).map_err(failure)?;
        }
        Ok([certificate, key])
    }

    /// Returns a file with 32 random bytes in hex, and creates it the first time.
    pub fn secret(&self, name: &str) -> Result<PathBuf, Failure> {
        let file = self.folder.join(name);
        if !file.exists() {
            let mut random = Zeroizing::new([0; 32]);
            getrandom::fill(&mut *random)
                .map_err(|error| Failure::new(Exit::Io, format!("no random numbers: {error}")))?;
            put(&file, &Zeroizing::new(hex::encode(&random[..])), 0o600)?;
        }
        Ok(file)
    }

    /// Clients pin the gateways' certificate, so it does not come from the authority, and outlasts its rotation.
    pub fn gateway_files(&self) -> Result<[PathBuf; 3], Failure> {
        let files = GATEWAY_FILES.map(|name| self.folder.join("gateway").join(name));
        let [key, certificate, _] = &files;
        if !certificate.exists() {
            let (pem, pair) = self_signed(&self.gateway_hosts())
                .map_err(|error| Failure::new(Exit::Software, format!("the gateways' certificate: {error}")))?;
            put(key, &Zeroizing::new(pair.serialize_pem()), 0o600)?;
            put(certificate, &pem, 0o600)?;
        }
        self.secret("gateway/token.key")?;
        Ok(files)
    }

    /// Names the gateways that their certificate lacks. Only the operator may replace it, because clients pin it.
    pub fn gateway_warning(&self) -> Option<String> {
        let der = CertificateDer::from_pem_file(self.folder.join("gateway/tls.cert")).ok()?;
        let certificate = ParsedCertificate::try_from(&der).ok()?;
        let mut missing = self.gateway_hosts();
        missing.retain(|host| {
            ServerName::try_from(host.as_str()).is_ok_and(|name| verify_server_name(&certificate, &name).is_err())
        });
        (!missing.is_empty()).then(|| {
            format!(
                "warning: the gateways' certificate does not name {}, so clients refuse that host: run init with \
                 `--rotate gateway`, and give every client the new certificate",
                missing.join(", ")
            )
        })
    }

    fn gateway_hosts(&self) -> Vec<String> {
        self.description.gateways.names().iter().map(|name| self.description.host("gateway", name)).collect()
    }

    /// Fails if the machines' folders depend on a secret that is gone. A new one would replace its last copies.
    fn refuse_losses(&self, out: &Path) -> Result<(), Failure> {
        let lost = |name: &str| {
            let file = self.folder.join(name);
            Failure::new(Exit::NoInput, format!("{} is missing or empty, but this node has had one", file.display()))
        };
        if !self.has("ca.pem") && entries(out)?.iter().any(|folder| folder.join("install/known").exists()) {
            return Err(lost("ca.pem").hint("put the CA's files back, or pass another --out for a new node"));
        }
        for host in self.description.installed_on("signer") {
            let copy = out.join(host).join("signer/custody-file-passphrase");
            let is_needed = copy.exists() && !self.description.own(host, "signer").contains_key("custody");
            if is_needed && read_optional(&self.folder.join("passphrase"))?.trim().is_empty() {
                return Err(lost("passphrase").hint(format!("put it back, or copy {} there", copy.display())));
            }
        }
        Ok(())
    }

    /// Takes one of the three steps. Nobody accepts an expired authority, so it needs no overlap.
    fn advance(&self) -> Result<(), Failure> {
        let [previous, next] = ["previous", "next"].map(|name| self.folder.join(name));
        let has_expired = days_left(&self.folder.join("ca.pem"))?.is_none();
        if self.has("previous/ca.pem") && !has_expired {
            return remove(&previous);
        }
        if !self.has("next/ca.pem") {
            remove(&next)?;
            pki::init(&next, &self.description.domain).map_err(failure)?;
            if !has_expired {
                return Ok(());
            }
        }
        copy_authority(&self.folder, &previous)?;
        self.promote_next()?;
        if has_expired { remove(&previous) } else { Ok(()) }
    }

    fn promote_next(&self) -> Result<(), Failure> {
        let next = self.folder.join("next");
        copy_authority(&next, &self.folder)?;
        remove(&next.join("ca.pem"))?;
        remove(&next)
    }

    fn note(&self, rotation: &str) -> Result<(), Failure> {
        let earlier = self.rotations()?;
        let lines: String = earlier.lines().chain([rotation]).flat_map(|line| [line, "\n"]).collect();
        put(&self.folder.join("rotations"), &lines, 0o600)
    }

    fn has(&self, file: &str) -> bool {
        self.folder.join(file).exists()
    }
}

/// The certificate comes last, and so marks a complete copy.
fn copy_authority(from: &Path, to: &Path) -> Result<(), Failure> {
    ["ca.key", "ca.pem"].into_iter().try_for_each(|file| copy(&from.join(file), &to.join(file)))
}

/// `None` if it has expired.
fn days_left(certificate: &Path) -> Result<Option<u64>, Failure> {
    let left = pki::show(certificate).map_err(failure)?.not_after.duration_since(SystemTime::now());
    Ok(left.ok().map(|left| left.as_secs() / DAY.as_secs()))
}

fn self_signed(hosts: &[String]) -> Result<(String, KeyPair), rcgen::Error> {
    let others = hosts.iter().map(String::as_str).filter(|host| *host != "localhost");
    let names: Vec<_> = others.chain(["localhost", "127.0.0.1", "::1"]).map(String::from).collect();
    let (mut params, now, pair) =
        (CertificateParams::new(names)?, OffsetDateTime::now_utc(), KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?);
    params.distinguished_name.push(DnType::CommonName, "Holdfast gateway");
    (params.not_before, params.not_after) = (now - DAY, now + 3650 * DAY);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok((params.self_signed(&pair)?.pem(), pair))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateways_key_is_on_the_curve_that_lnd_uses() {
        let (_, key) = self_signed(&[]).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}
