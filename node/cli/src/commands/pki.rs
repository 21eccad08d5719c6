//! `holdfast pki`: issues and shows certificates. It needs no connection to a replica.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::{
    identity::Role,
    pki::{self, Issued, PkiError, Shown},
    tls::TlsError,
};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{failure::Failure, output::Output, shown::fields};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create the CA of a new trust domain
    Init {
        /// Folder for ca.pem and ca.key; keep it offline
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Trust domain that all identities start with: spiffe://DOMAIN/...
        #[arg(long)]
        domain: String,
    },
    /// Issue certificates: OUT/ROLE-NAME.pem and .key, with ca.pem beside them
    Issue {
        /// The CA's folder
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Folder for the files
        #[arg(long, value_name = "DIR", default_value = ".")]
        out: PathBuf,
        /// How many days the certificates are valid
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..))]
        days: u32,
        /// Host name or IP address of the machine, for clients that check it; may be repeated
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Role of the identities: replica, signer, operator or front
        role: Role,
        /// Names of the identities; each gets a certificate of its own
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Revoke certificates, and those of the same name that `init` has replaced, in the CA's ca.pem; then copy that file to every machine and operator
    Revoke {
        /// The CA's folder
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Certificates in PEM
        #[arg(required = true, value_name = "FILE")]
        certificates: Vec<PathBuf>,
    },
    /// Show what certificates contain
    Show {
        /// Certificates in PEM
        #[arg(required = true, value_name = "FILE")]
        certificates: Vec<PathBuf>,
    },
}

pub fn run(command: Command) -> Result<Output, Failure> {
    match command {
        Command::Init { dir, domain } => {
            let made = pki::init(&dir, &domain).map_err(failure)?;
            let said = format!(
                "created the CA of {domain}: {}\nkeep {} offline: it can issue any identity\n",
                made.certificate.display(),
                made.key.display()
            );
            Ok(Output::ok(files(&made), said))
        }
        Command::Issue { dir, out, days, hosts, role, names } => {
            let lifetime = Duration::from_secs(u64::from(days) * 24 * 60 * 60);
            let mut all = Vec::new();
            for name in names {
                all.push(pki::issue_for_hosts(&dir, role, &name, &hosts, &out, lifetime).map_err(failure)?);
            }
            let said: String = all.iter().map(|issued| issued_text(issued, role)).collect();
            Ok(Output::ok(json!({ "issued": all.iter().map(files).collect::<Vec<_>>() }), said))
        }
        Command::Revoke { dir, mut certificates } => {
            let ca = pki::revoke(&dir, &certificates).map_err(failure)?;
            let mut said = String::new();
            for earlier in replaced(&dir, &certificates)? {
                match pki::revoke(&dir, std::slice::from_ref(&earlier)) {
                    Err(PkiError::File(TlsError::OtherAuthority { .. })) => {
                        said += &format!(
                            "cannot revoke {}, which another CA has issued: it is valid until `init --rotate authority` has dropped that CA\n",
                            earlier.display()
                        );
                        continue;
                    }
                    revoked => revoked.map_err(failure)?,
                };
                said += &format!("also revoked {}, an earlier certificate of that name\n", earlier.display());
                certificates.push(earlier);
            }
            said += &format!(
                "revoked in {}: copy it over the ca.pem of every machine and operator\n\
                 open connections stay: restart the programs that may have one with a thief\n",
                ca.display()
            );
            Ok(Output::ok(json!({ "ca": ca, "revoked": certificates }), said))
        }
        Command::Show { certificates } => {
            let mut all = Vec::new();
            for file in &certificates {
                all.push((file, pki::show(file).map_err(failure)?));
            }
            let json: Vec<_> = all.iter().map(|(file, shown)| shown_json(file, shown)).collect();
            let text: Vec<_> = json.iter().map(certificate_text).collect();
            Ok(Output::ok(json!({ "certificates": json }), text.join("\n")))
        }
    }
}

/// The other certificates of these names that `init` has replaced. They are still valid, and a thief may have any of them.
fn replaced(dir: &Path, certificates: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let named: Vec<_> = certificates.iter().map(|file| pki::show(file).map_err(failure)).collect::<Result<_, _>>()?;
    let is_replaced = |file: &PathBuf| {
        pki::show(file).is_ok_and(|shown| {
            file.to_string_lossy().ends_with(&format!(".{}.pem", shown.serial))
                && named.iter().any(|it| it.identity == shown.identity)
                && named.iter().all(|it| it.serial != shown.serial)
        })
    };
    // Only `init` makes this folder.
    let issued = fs::read_dir(dir.join("issued")).into_iter().flatten().flatten();
    Ok(issued.map(|entry| entry.path()).filter(is_replaced).collect())
}

pub fn failure(error: PkiError) -> Failure {
    let exit = match error {
        PkiError::Exists(_) | PkiError::OtherAuthority(_) => Exit::CannotCreate,
        PkiError::Write { .. } | PkiError::Random(_) => Exit::Io,
        PkiError::Identity(_) | PkiError::Host(_) | PkiError::NoServer => Exit::Usage,
        PkiError::NotAnAuthority { .. } | PkiError::File(_) | PkiError::Unusable(_) | PkiError::Clock => Exit::Config,
        PkiError::Crypto(_) => Exit::Software,
    };
    Failure::new(exit, error.to_string())
}

fn files(issued: &Issued) -> Value {
    json!({
        "identity": issued.identity.as_ref().map(ToString::to_string),
        "certificate": issued.certificate,
        "key": issued.key,
        "ca": issued.ca,
    })
}

fn issued_text(issued: &Issued, role: Role) -> String {
    let identity = issued.identity.as_ref().map(ToString::to_string).unwrap_or_default();
    let (certificate, key) = (issued.certificate.display(), issued.key.display());
    let mut said = format!("issued {identity}\n  certificate = \"{certificate}\"\n  key = \"{key}\"\n");
    said += &format!("  ca = \"{}\"\n", issued.ca.display());
    if role == Role::Operator {
        said += "to make a cli.toml, add endpoints = [\"HOST:PORT\", ...] to these lines\n";
    }
    said
}

fn shown_json(file: &Path, shown: &Shown) -> Value {
    let rfc3339 = |time: SystemTime| OffsetDateTime::from(time).format(&Rfc3339).ok();
    let now = SystemTime::now();
    let left = shown.not_after.duration_since(now).ok().map(|left| left.as_secs() / 86_400);
    json!({
        "file": file,
        "uri": shown.uri,
        "authority": shown.identity.is_none(),
        "role": shown.identity.as_ref().map(|identity| identity.role.as_str()),
        "name": shown.identity.as_ref().map(|identity| &identity.name),
        "hosts": shown.hosts,
        "subject": shown.subject,
        "issuer": shown.issuer,
        "serial": shown.serial,
        "start_time": rfc3339(shown.not_before),
        "expire_time": rfc3339(shown.not_after),
        "days_left": left,
        "valid": shown.not_before <= now && now <= shown.not_after,
    })
}

fn certificate_text(certificate: &Value) -> String {
    let names = ["file", "uri", "authority", "hosts", "issuer", "serial", "start_time", "expire_time", "days_left"];
    let warning = if certificate["valid"] == true { "" } else { "NOT VALID NOW\n" };
    format!("{}{warning}", fields(certificate, &names))
}
