//! Warns of the valid certificates of machines that have left `machines.toml`.
//!
//! It revokes none: a mistyped name would cut off a running signer, and some certificates were issued by hand.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use holdfast_proto::{identity::Role, pki};

use super::{
    description::{Description, GATEWAY, MONITOR},
    disk::{copy, entries},
};
use crate::failure::Failure;

/// All gateways share one certificate, and a monitor's successor inherits its certificate. So `authority/issued` does not
/// show that such a machine has left. This folder has a copy of each one's certificate, as in `gateway/HOST.pem`.
const SHARED: &str = "authority/removed";

/// Keeps the certificates of the gateways and monitors that have left. Call it before their folders are deleted.
pub fn remember(description: &Description, out: &Path) -> Result<(), Failure> {
    for folder in entries(out)? {
        let host = folder.file_name().unwrap_or_default().to_string_lossy();
        for name in [GATEWAY, MONITOR] {
            let certificate = folder.join(format!("{name}/operator-{name}.pem"));
            if certificate.exists() && !runs_on(description, name, &host) {
                copy(&certificate, &out.join(SHARED).join(format!("{name}/{host}.pem")))?;
            }
        }
    }
    Ok(())
}

/// Returns one warning for each machine that has left, for as long as the CA accepts one of its certificates.
pub fn warnings(description: &Description, out: &Path) -> Result<Vec<String>, Failure> {
    let ca = out.join("authority");
    let identities = description.identities();
    let mut own: BTreeMap<(Role, String), Vec<PathBuf>> = BTreeMap::new();
    for file in valid_certificates(&ca, &ca.join("issued"))? {
        let Some(identity) = pki::show(&file).ok().and_then(|shown| shown.identity) else { continue };
        let is_machine = identity.role != Role::Operator || [GATEWAY, MONITOR].contains(&identity.name.as_str());
        if is_machine && !identities.contains(&(identity.role, identity.name.as_str())) {
            own.entry((identity.role, identity.name)).or_default().push(file);
        }
    }
    let mut warnings = Vec::new();
    for ((role, name), files) in &own {
        let machine = format!("{role}/{name}");
        let at_once = match role {
            Role::Replica | Role::Operator => {
                Some(format!("holdfast-signer revoke {machine} --cert FILE --key FILE --ca FILE"))
            }
            Role::Front => Some(format!("holdfast front cut {name}")),
            Role::Signer => None,
        };
        let commands = at_once.into_iter().chain([revocation(&ca, files)]).collect();
        warnings.push(warning(&machine, commands, secrets(*role, name)));
    }
    for name in description.service_operators() {
        for file in valid_certificates(&ca, &out.join(SHARED).join(name))? {
            let host = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if !runs_on(description, name, &host) {
                // Other machines have this name, so the signers must go on accepting it.
                let commands = vec![revocation(&ca, &[file])];
                warnings.push(warning(&format!("the {name} {host}"), commands, secrets(Role::Operator, name)));
            }
        }
    }
    Ok(warnings)
}

/// Whether the service operator of this name belongs on `host`.
fn runs_on(description: &Description, name: &str, host: &str) -> bool {
    match name {
        GATEWAY => description.installed_on("gateway").iter().any(|gateway| gateway == host),
        _ => description.monitor.as_deref() == Some(host),
    }
}

/// Returns the certificates in `folder` that the CA in `ca` accepts.
fn valid_certificates(ca: &Path, folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut files = entries(folder)?;
    files.retain(|file| file.extension().is_some_and(|ending| ending == "pem"));
    // A file that is no certificate admits nobody.
    files.retain(|file| pki::is_valid(ca, file).unwrap_or(false));
    Ok(files)
}

fn revocation(ca: &Path, files: &[PathBuf]) -> String {
    let files: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    format!("holdfast pki revoke --dir {} {}", ca.display(), files.join(" "))
}

/// Names the secrets that such a machine shares with others, and which no revocation takes from it.
fn secrets(role: Role, name: &str) -> Option<&'static str> {
    match (role, name) {
        (Role::Replica, _) => Some("the passwords of the database and of bitcoind"),
        (Role::Signer, _) => Some("the seed or the means to open it, and the guard's password"),
        (Role::Operator, GATEWAY) => Some("`token.key`, which makes macaroons, and the key of the gateways' tls.cert"),
        (Role::Operator | Role::Front, _) => None,
    }
}

fn warning(machine: &str, commands: Vec<String>, secrets: Option<&str>) -> String {
    let mut text = format!(
        "warning: machines.toml lacks {machine}, whose certificate is still valid. If that machine has left, run:\n  {}\n  \
         Then run init again, and install every folder.",
        commands.join("\n  ")
    );
    if let Some(secrets) = secrets {
        text += &format!(" Also erase its disk, which has {secrets}.");
    }
    text
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::super::tests::{ONE_MACHINE, init};
    use crate::commands::pki;

    /// Runs the command `holdfast pki revoke` that `init` has printed.
    fn revoke_as_told(said: &str) {
        let line = said.lines().find_map(|line| line.trim().strip_prefix("holdfast pki revoke --dir ")).unwrap();
        let mut paths = line.split(' ').map(std::path::PathBuf::from);
        let dir = paths.next().unwrap();
        pki::run(pki::Command::Revoke { dir, certificates: paths.collect() }).unwrap();
    }

    fn with(folder: &TempDir, replica: &str, gateways: &str) -> String {
        let machines = ONE_MACHINE.replace("replicas = ['localhost']", &format!("replicas = ['{replica}']"));
        let machines = machines.replace("localhost", "signer.example");
        let rights = "[signer.daily_orders_sat]\ngateway = 5";
        let tower = "[signer.bitcoind]\nurl = 'tower:1'\nlogin_file = 'watchtower.login'";
        init(folder, &format!("gateways = [{gateways}]\n{machines}\n{rights}\n{tower}")).unwrap().text
    }

    #[test]
    fn a_replica_that_has_left_is_named_until_its_certificate_is_revoked() {
        let folder = tempfile::tempdir().unwrap();
        assert!(!with(&folder, "old.example", "'shop.example'").contains("still valid"));
        with(&folder, "new.example", "'shop.example'");
        let said = with(&folder, "new.example", "'shop.example'");
        assert_eq!(said.matches("still valid").count(), 1, "{said}");
        assert!(said.contains("holdfast-signer revoke replica/old.example") && said.contains("passwords of"), "{said}");
        revoke_as_told(&said);
        assert!(!with(&folder, "new.example", "'shop.example'").contains("still valid"));
    }

    #[test]
    fn a_gateway_that_has_left_is_named_although_the_others_share_its_certificate() {
        let folder = tempfile::tempdir().unwrap();
        with(&folder, "replica.example", "'old.example', 'shop.example'");
        with(&folder, "replica.example", "'shop.example'");
        let said = with(&folder, "replica.example", "'shop.example'");
        assert!(said.contains("lacks the gateway old.example") && said.contains("token.key"), "{said}");
        assert!(!said.contains("holdfast-signer revoke"), "{said}");
        revoke_as_told(&said);
        assert!(!with(&folder, "replica.example", "'shop.example'").contains("still valid"));
    }
}
