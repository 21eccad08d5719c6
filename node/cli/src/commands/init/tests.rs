//! The folders that descriptions give. The deployment test `operators::init` runs the real programs from them.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use clap::Parser;
use tempfile::TempDir;

use super::*;
use crate::args::{Args, Command};

fn init(folder: &TempDir, description: &str) -> Result<Output, Failure> {
    let [file, out] = ["machines.toml", "out"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&file, description).unwrap();
    fs::write(folder.path().join("bitcoind.password"), "hunter2").unwrap();
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/postgres");
    let args = Args::parse_from(["holdfast", "init", &file, "--out", &out, "--postgres-scripts", scripts]);
    let Command::Init(init) = args.command else { panic!("another command") };
    init.run()
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

#[test]
fn each_machine_gets_only_its_own_secrets_and_a_second_run_keeps_them() {
    let folder = tempfile::tempdir().unwrap();
    let machines = init(&folder, EXAMPLE).unwrap().json["machines"].clone();
    assert_eq!(machines.as_array().unwrap().len(), 13);
    let out = folder.path().join("out");
    let contents = || files(&out).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>();
    let first = contents();
    let holders = |secret: &str| {
        let secret = fs::read(out.join(secret)).unwrap();
        let copies = first.iter().filter(|(content, _)| *content == secret).map(|(_, file)| file);
        let copies = copies.inspect(|file| assert_eq!(file.metadata().unwrap().permissions().mode() & 0o77, 0));
        let machine = |file: &PathBuf| file.strip_prefix(&out).unwrap().iter().next().unwrap().display().to_string();
        copies.map(machine).collect::<Vec<_>>().join(" ").replace(".example", "")
    };
    assert_eq!(holders("authority/ca.key"), "authority");
    assert_eq!(holders("authority/passphrase"), "authority signer-1 signer-2");
    assert_eq!(holders("../bitcoind.password"), "replica-a replica-b");
    assert_eq!(holders("authority/node-database/authority/ca.key"), "authority");
    assert!(holders("signer-1.example/signer/guard-postgres-password").ends_with("guard-3 signer-1 signer-2"));
    assert!(holders("replica-a.example/node/postgres-password").ends_with("db-3 replica-a replica-b"));
    assert!(out.join("signer-1.example/creates-keys").exists() && !out.join("signer-2.example/creates-keys").exists());
    assert!(out.join("guard-3.example/creates-guard").exists());

    init(&folder, EXAMPLE).unwrap();
    assert!(contents() == first);
    init(&folder, &EXAMPLE.replace("front-2.example", "replica-a.example")).unwrap();
    assert!(out.join("replica-a.example/front.toml").exists() && !out.join("front-2.example").exists());
    init(&folder, EXAMPLE).unwrap();
    assert!(!out.join("replica-a.example/front.toml").exists());
    let first = contents();
    let other = init(&folder, &EXAMPLE.replace("network = \"bitcoin\"", "network = \"signet\"")).unwrap_err();
    assert!(other.message.contains("is for the node holdfast.internal on bitcoin") && contents() == first);
}

#[test]
fn the_yearly_renewal_keeps_every_edit() {
    let folder = tempfile::tempdir().unwrap();
    let description = "network = 'regtest'\nsigners = ['localhost']\nreplicas = ['localhost']\n\
        [node.bitcoind]\nurl = '127.0.0.1:1'\nuser = 'us'\npassword_file = 'bitcoind.password'";
    let years = ["first", "renewed"].map(|name| folder.path().join(name));
    for year in &years {
        init(&folder, description).unwrap();
        fs::rename(folder.path().join("out/localhost"), year).unwrap();
        fs::remove_dir_all(folder.path().join("out/authority/issued")).unwrap();
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/commands/init/test-install.sh");
    let ran = std::process::Command::new(script).args(years).output().unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
}

#[test]
fn a_description_that_cannot_work_is_refused_before_anything_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let without =
        |from, to| format!("{}{}", &EXAMPLE[..EXAMPLE.find(from).unwrap()], &EXAMPLE[EXAMPLE.find(to).unwrap()..]);
    for (description, says) in [
        (EXAMPLE.replace("\"bitcoin\"", "\"mainnet\""), "not one of bitcoin"),
        (EXAMPLE.replace("signer-2.example", "signer-1.example"), "named twice"),
        (EXAMPLE.replace("guard-1.example", "db-1.example"), "named twice"),
        (EXAMPLE.replace("signer-2.example", "../etc"), "must have 1 to 63"),
        (EXAMPLE.replace("signer-2.example", ".."), "cannot be a folder's name"),
        (EXAMPLE.replace("signer-2.example", "localhost"), "cannot reach `localhost`"),
        (EXAMPLE.replace("\nreplicas = [", "\nreplica = ["), "unknown field `replica`"),
        (EXAMPLE.replace("node.bitcoind", "node.bitcoin"), "need a bitcoind"),
        (EXAMPLE.replace("chain.example:8332", "http://me:hunter2@chain.example"), "contains a password"),
        (format!("{EXAMPLE}operators = ['me']"), "move it above"),
        (format!("{EXAMPLE}[node.other]\npassword = 'hunter2'"), "put it into a file"),
        (EXAMPLE.replace("archive/guard", "archive/node"), "same archive"),
        (without("\n[guard]", "\n# [node], "), "must share a guard"),
        (without("\n[database]", "\n[guard]"), "share a database"),
    ] {
        let error = init(&folder, &description).unwrap_err().message;
        assert!(error.contains(says) && !error.contains("hunter2"), "{says}: {error}");
        assert!(!folder.path().join("out").exists());
    }
}
