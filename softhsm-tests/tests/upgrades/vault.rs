//! A seed that a release has sealed behind Vault opens with today's signer.
//!
//! The fixture's folder `vault` has the signer's data, its node id, and Vault's backup of the Transit key.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use holdfast_local::{ports::Port, process::Launch, programs::Programs};
use holdfast_proto::{identity::Role, pki};
use holdfast_test_vault::{KEY, Login, Vault};
use serde_json::{Value, json};

use super::fixture;

pub const FOLDER: &str = "vault";
const NODE_ID: &str = "node-id";
const KEY_BACKUP: &str = "transit-key.backup";

pub fn record(programs: &Programs, here: &Path) -> Result<()> {
    let (vault, folder) = (Vault::start()?, here.join(FOLDER));
    fs::create_dir(&folder)?;
    fs::write(folder.join(NODE_ID), run_signer(programs, &vault, &folder, &["init"])?.trim())?;
    let exportable = json!({ "exportable": true, "allow_plaintext_backup": true });
    vault.root("POST", &format!("transit/keys/{KEY}/config"), exportable)?;
    let backup = vault.root("GET", &format!("transit/backup/{KEY}"), json!({}))?;
    Ok(fs::write(folder.join(KEY_BACKUP), backup["data"]["backup"].as_str().context("Vault has sent no backup")?)?)
}

#[test]
fn p8_a_seed_of_91acd22_opens_behind_vault() -> Result<()> {
    let here = tempfile::tempdir()?;
    fixture::unpack("91acd22", here.path())?;
    let (vault, programs, folder) = (Vault::start()?, Programs::find()?, here.path().join(FOLDER));
    let check = || run_signer(&programs, &vault, &folder, &["check", "--json"]);
    assert!(check().is_err(), "another Transit key has opened the seed");

    let backup = fs::read_to_string(folder.join(KEY_BACKUP))?;
    vault.root("POST", &format!("transit/restore/{KEY}"), json!({ "backup": backup, "force": true }))?;
    let report: Value = serde_json::from_str(&check()?)?;
    assert_eq!(report["custody"], "proved");
    assert_eq!(report["node_id"], fs::read_to_string(folder.join(NODE_ID))?);
    Ok(())
}

/// Runs a command of the signer whose data is below `folder`. Each run gets new settings and certificates, because a
/// fixture outlives Vault's addresses and any certificate.
fn run_signer(programs: &Programs, vault: &Vault, folder: &Path, command: &[&str]) -> Result<String> {
    let home = tempfile::tempdir()?;
    let ca = home.path().join("ca");
    pki::init(&ca, "holdfast.test")?;
    let tls = pki::issue(&ca, Role::Signer, "signer", home.path(), pki::LEAF_LIFETIME)?;
    let (port, health_port) = (Port::lease()?, Port::lease()?);
    let settings = format!(
        "network = 'regtest'\ndata_dir = {:?}\nlisten = '{}'\nhealth_listen = '{}'\n\
         tls = {{ certificate = {:?}, key = {:?}, ca = {:?} }}\n{}",
        folder.join("data"),
        port.address(),
        health_port.address(),
        tls.certificate,
        tls.key,
        tls.ca,
        vault.custody_table(Login::Token),
    );
    let file = home.path().join("signer.toml").display().to_string();
    fs::write(&file, settings)?;
    Launch::new(&programs.signer, [command, &["--config", &file]].concat()).run()
}
