//! The folders that descriptions give. The deployment test `operators::init` runs the real programs from them.

mod defaults;

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use clap::Parser;
use holdfast_proto::{pki, tls::Credentials};
use tempfile::TempDir;

use super::*;
use crate::args::{Args, Command};

pub const ONE_MACHINE: &str = "network = 'regtest'\nsigners = ['localhost']\nreplicas = ['localhost']\n\
    [node.bitcoind]\nurl = '127.0.0.1:1'\nuser = 'us'\npassword_file = 'bitcoind.password'";

pub fn init(folder: &TempDir, description: &str) -> Result<Output, Failure> {
    fs::write(folder.path().join("machines.toml"), description).unwrap();
    run(folder, "@/machines.toml")
}

/// `@` stands for the folder.
pub fn run(folder: &TempDir, arguments: &str) -> Result<Output, Failure> {
    fs::write(folder.path().join("bitcoind.password"), "hunter2").unwrap();
    fs::write(folder.path().join("watchtower.login"), "tower:hunter3").unwrap();
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/postgres");
    let words = ["holdfast", "init", "--out", "@/out"].into_iter().chain(arguments.split_whitespace());
    let words = words.map(|word| word.replace('@', folder.path().to_str().unwrap()));
    let args = Args::try_parse_from(words.chain([format!("--postgres-scripts={scripts}")])).unwrap();
    let Command::Init(init) = args.command else { panic!("another command") };
    init.run()
}

pub fn read(folder: &TempDir, file: &str) -> String {
    fs::read_to_string(folder.path().join("out").join(file)).unwrap()
}

pub fn settings(folder: &TempDir, file: &str) -> serde_json::Value {
    toml::from_str(&read(folder, file)).unwrap()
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
    assert_eq!(holders("../bitcoind.password"), "replica-a replica-a replica-b replica-b");
    assert_eq!(holders("../watchtower.login"), "signer-1 signer-2");
    assert_eq!(holders("authority/gateway/token.key"), "authority shop-1 shop-2");
    assert_eq!(holders("authority/node-health.token"), "authority replica-a replica-b shop-1");
    assert_eq!(holders("authority/signer-health.token"), "authority shop-1 signer-1 signer-2");
    let monitor: serde_json::Value =
        serde_json::from_str(&read(&folder, "shop-1.example/monitor/prometheus.yml")).unwrap();
    let tokens = [0, 1, 2].map(|job| monitor["scrape_configs"][job]["authorization"]["credentials_file"].as_str());
    assert_eq!(tokens, [Some("node-health.token"), Some("signer-health.token"), None]);
    assert_eq!(holders("authority/node-database/authority/ca.key"), "authority");
    assert!(
        holders("signer-1.example/signer/guard-postgres-password")
            .ends_with("guard-3 signer-1 signer-1 signer-2 signer-2")
    );
    assert!(
        holders("replica-a.example/node/postgres-password").ends_with("db-3 replica-a replica-a replica-b replica-b")
    );
    assert!(out.join("signer-1.example/creates-keys").exists() && !out.join("signer-2.example/creates-keys").exists());
    assert!(out.join("guard-3.example/creates-guard").exists());

    init(&folder, EXAMPLE).unwrap();
    assert!(contents() == first);
    for front in ["front-2.example", "replica-a.example"] {
        init(&folder, &format!("fronts = ['{front}']\n{EXAMPLE}")).unwrap();
    }
    assert!(out.join("replica-a.example/front.toml").exists() && !out.join("front-2.example").exists());
    init(&folder, EXAMPLE).unwrap();
    assert!(!out.join("replica-a.example/front.toml").exists());
    let first = contents();
    let other = init(&folder, &EXAMPLE.replace("network = \"bitcoin\"", "network = \"signet\"")).unwrap_err();
    assert!(other.message.contains("is for the node holdfast.internal on bitcoin") && contents() == first);
    let missing = init(&folder, &EXAMPLE.replace("watchtower.login", "absent")).unwrap_err();
    assert!(missing.message.contains("absent") && contents() == first);

    let secrets = [
        "replica-a.example/node/postgres-password",
        "signer-2.example/signer/guard-postgres-password",
        "signer-2.example/signer/custody-file-passphrase",
        "shop-1.example/gateway/operator-gateway.key",
        "shop-1.example/gateway/tls.key",
        "replica-a.example/postgres/machine.key",
        "guard-3.example/postgres/machine.pem",
    ];
    let before = secrets.map(|file| read(&folder, file));
    fs::write(folder.path().join("machines.toml"), EXAMPLE).unwrap();
    run(&folder, "@/machines.toml --rotate passwords,passphrase,certificates,gateway").unwrap();
    assert!(secrets.iter().zip(&before).all(|(file, before)| read(&folder, file) != *before));
    assert_eq!(read(&folder, secrets[0]), read(&folder, "db-3.example/postgres/postgres.password"));
    assert_eq!(read(&folder, "authority/passphrase.4"), before[2]);
}

#[test]
fn only_admins_and_capped_gateways_may_spend() {
    let folder = tempfile::tempdir().unwrap();
    for (more, role, approvers) in [
        ("", "invoice", json!(["admin"])),
        ("[node.operators]\nscreeners = ['gateway']", "invoice", json!(["admin"])),
        ("[signer.daily_orders_sat]\ngateway = 'unlimited'", "spend", json!(["admin", "gateway"])),
        ("[signer.daily_orders_sat]\ngateway = 5", "spend", json!(["admin", "gateway"])),
    ] {
        let top = "gateways = ['localhost']\nmonitor = 'localhost'\noperators = ['admin', 'books']";
        init(&folder, &format!("{top}\n{ONE_MACHINE}\n[node.operators.roles]\nbooks = 'read'\n{more}")).unwrap();
        let signer = settings(&folder, "localhost/signer.toml");
        assert_eq!((&signer["operators"], &signer["approvers"]), (&json!(["admin"]), &approvers));
        assert_eq!(signer["rules"]["max_daily_loss_sat"], 25_000_000);
        assert_eq!(
            read(&folder, &format!("localhost/{}", signer["bitcoind"]["login_file"].as_str().unwrap())),
            "us:hunter2"
        );
        let roles = json!({ "admin": "admin", "books": "read", "gateway": role, "monitor": "read" });
        let operators = &settings(&folder, "localhost/node.toml")["operators"];
        assert_eq!((&operators["unlisted"], &operators["roles"]), (&json!("none"), &roles));
    }
}

#[test]
fn a_gateway_without_a_cap_or_an_unknown_name_stops_a_new_node_and_warns_an_older_one() {
    for (more, says) in [
        ("[node.operators.roles]\ngateway = 'admin'", "set one such as"),
        ("[node.operators.roles]\ngateway = 'spend'", "set one such as"),
        ("[machine.localhost.signer]\napprovers = ['gateway']", "set one such as"),
        ("[signer.daily_orders_sat]\ngatway = 5", "names `gatway`"),
        ("[signer]\noperators = ['amdin']", "names `amdin`"),
        ("[signer]\napprovers = ['Admin']", "names `Admin`"),
        ("[node.operators.roles]\namdin = 'read'", "names `amdin`"),
        ("[node.operators]\nscreeners = ['shop']", "names `shop`"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let doubtful = format!("gateways = ['localhost']\n{ONE_MACHINE}\n{more}");
        assert!(init(&folder, &doubtful).unwrap_err().message.contains(says), "{more}");
        assert!(!folder.path().join("out").exists());
        init(&folder, ONE_MACHINE).unwrap();
        assert!(init(&folder, &doubtful).unwrap_err().message.contains(says), "{more}");

        // As version 0.5 has left the folder.
        fs::remove_file(folder.path().join("out").join(FIRST_BOUND)).unwrap();
        for _ in 0..2 {
            assert!(init(&folder, &doubtful).unwrap().text.contains(says), "{more}");
        }
    }
}

#[test]
fn the_summary_names_what_comes_on_top_of_the_bound_and_each_operator_without_a_cap() {
    let folder = tempfile::tempdir().unwrap();
    let top = "gateways = ['localhost']\noperators = ['ann', 'ben', 'payroll']";
    let signer = "rules.max_daily_loss_sat = '300'\ndaily_orders_sat = { gateway = 'unlimited', payroll = 5 }";
    let said = init(&folder, &format!("{top}\n{ONE_MACHINE}\n[signer]\n{signer}")).unwrap().text;
    assert!(said.contains("daily loss limit is 300sat") && said.contains("come on top"), "{said}");
    assert!(said.contains("without a daily order limit: ann, ben, gateway\n") && !said.contains("warning"), "{said}");
    assert_eq!(settings(&folder, "localhost/signer.toml")["daily_orders_sat"], json!({ "payroll": 5 }));
}

#[test]
fn a_node_without_a_first_bound_leaves_places_and_repayments_to_the_signer() {
    let folder = tempfile::tempdir().unwrap();
    let description = format!("gateways = ['localhost']\n{ONE_MACHINE}\n[signer]\ndaily_orders_sat.gateway = 7\n");
    let rules = || settings(&folder, "localhost/signer.toml")["rules"].clone();
    let said = init(&folder, &description).unwrap().text;
    assert!(said.contains("11500000sat at a time, and 111500000sat in a day"), "{said}");
    assert!(said.contains("is 300472007sat: the daily loss limit, 275472000sat to close 32 "), "{said}");
    assert!(said.contains("an estimate, which assumes a working defence on chain"), "{said}");

    // As version 0.5 has left the folder.
    fs::remove_file(folder.path().join("out").join(FIRST_BOUND)).unwrap();
    assert!(init(&folder, &description).unwrap().text.contains("is 300472007sat"));
    assert_eq!(rules(), json!({ "max_daily_loss_sat": 25_000_000 }));
}

#[test]
fn a_higher_bound_loosens_no_other_rule() {
    let folder = tempfile::tempdir().unwrap();
    let rules = |lines: &str| {
        init(&folder, &format!("{ONE_MACHINE}\n[signer.rules]\nchannel_places = 1\n{lines}")).unwrap();
        settings(&folder, "localhost/signer.toml")["rules"].clone()
    };
    for sat in [5, 50] {
        let expected = json!({ "max_daily_loss_sat": sat, "daily_repayments_sat": 20, "channel_places": 1 });
        assert_eq!(rules(&format!("max_daily_loss_sat = {sat}")), expected);
    }
    assert_eq!(rules("daily_repayments_sat = 200")["daily_repayments_sat"], 200);
}

#[test]
fn a_gateways_approval_key_is_copied_into_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("vote.key"), "the key").unwrap();
    init(&folder, &format!("gateways = ['localhost']\n{ONE_MACHINE}\n[gateway]\napproval_key = 'vote.key'")).unwrap();
    let path = settings(&folder, "localhost/gateway.toml")["approval_key"].as_str().unwrap().to_owned();
    assert_eq!(read(&folder, &format!("localhost/{path}")), "the key");
}

#[test]
fn an_added_gateway_is_named_until_its_certificate_has_it() {
    let folder = tempfile::tempdir().unwrap();
    let with = |hosts: &str| init(&folder, &EXAMPLE.replace("\"shop-2.example\"", hosts)).unwrap().text;
    assert!(!with("'shop.example', '10.0.0.1'").contains("--rotate gateway"));
    let pinned = read(&folder, "authority/gateway/tls.cert");

    let text = with("'shop.example', '10.0.0.1', 'new.example', '10.0.0.2'");
    assert!(text.contains("does not name new.example, 10.0.0.2, so") && text.contains("--rotate gateway"), "{text}");
    assert_eq!(read(&folder, "authority/gateway/tls.cert"), pinned);
    assert!(!run(&folder, "@/machines.toml --rotate gateway").unwrap().text.contains("--rotate gateway"));
}

#[test]
fn options_never_replace_an_edited_description() {
    let folder = tempfile::tempdir().unwrap();
    let options = "--network regtest --bitcoind-cookie /cookie";
    run(&folder, options).unwrap();
    let options = format!("{options} --allow-old-kernel");
    run(&folder, &options).unwrap();
    let edited = read(&folder, DESCRIPTION) + "[signer.rules]\nmax_daily_loss_sat = 7";
    fs::write(folder.path().join("out").join(DESCRIPTION), &edited).unwrap();
    for arguments in [options.as_str(), ""] {
        run(&folder, arguments).unwrap();
        let signer = settings(&folder, "localhost/signer.toml");
        assert!(signer["rules"]["max_daily_loss_sat"] == 7 && signer["confinement"]["require"] == false);
        assert_eq!(signer["bitcoind"]["login_file"], "/cookie");
    }
    assert!(run(&folder, &format!("{options} --gateway")).unwrap_err().message.contains("your edits"));
    assert_eq!(read(&folder, DESCRIPTION), edited);
}

pub const TOKEN: &str =
    "backend = 'pkcs11'\npkcs11 = { module = 'p11.so', token = 'pkcs11:token=ours', pin_file = '/pin' }";
pub const KMS: &str =
    "backend = 'aws-kms'\naws-kms = { key = 'alias/ours', account = '111122223333', timeout_ms = '9' }";

pub const VAULT: &str = "backend = 'vault'\n[signer.custody.vault]\naddresses = ['https://a:8200']\nkey = 'ours'\n\
    login = { method = 'approle', role_id = 'signer', secret_id_file = '/pin' }";

/// Describes two signers and a gateway, whose databases exist already.
pub fn with_custody(custody: &str) -> String {
    format!(
        "network = 'regtest'\nsigners = ['one', 'two']\nreplicas = ['node']\ngateways = ['shop']\n\
         machine_files = ['/pin']\nnode.bitcoind = {{ url = 'a:1', cookie_file = '/cookie' }}\n\
         [signer]\ndata_dir = '/keys'\nbitcoind = {{ url = 'b:1', login_file = 'watchtower.login' }}\n\
         guard = {{ backend = 'postgres', postgres.host = 'guard' }}\n[signer.custody]\n{custody}"
    )
}

#[test]
fn custody_that_a_signer_would_refuse_stops_a_new_node_and_warns_an_older_one() {
    let folder = tempfile::tempdir().unwrap();
    for (custody, says) in [
        ("backend = 'kms'".into(), "unknown variant `kms`"),
        ("backend = 'aws-kms'".into(), "needs the table"),
        ("aws-kms.key = 'alias/ours'".into(), "missing field `backend`"),
        (KMS.replace("key = 'alias/ours', ", ""), "missing field `key`"),
        (KMS.replace("account = '111122223333', ", ""), "does not name its AWS account"),
        (VAULT.replace("https", "http"), "https"),
        (TOKEN.replace("pkcs11:token=", ""), "must begin with `pkcs11:`"),
        (format!("{TOKEN}\n[machine.two.signer.custody]\n{KMS}"), "of two: [custody.pkcs11] does nothing"),
    ] {
        let error = init(&folder, &with_custody(&custody)).unwrap_err().message;
        assert!(error.contains(says) && !error.contains("line "), "{says}: {error}");
        assert!(!folder.path().join("out").exists());
    }
    init(&folder, &with_custody(KMS)).unwrap();
    assert!(init(&folder, &with_custody("backend = 'aws-kms'")).unwrap().text.contains("warning: [signer.custody]"));
}

#[test]
fn the_steps_name_all_that_each_backend_needs() {
    let seed = "/keys/seed.sealed from one into the folder";
    let secret = KMS.replace("aws-kms", "aws-secretsmanager").replace("key =", "secret =");
    let file = "backend = 'file'\nfile = { path = '/keys/seed.sealed', passphrase_file = '/pin' }";
    let elsewhere = file.replace("/keys/", "/usb/");
    for (custody, first, second) in [
        (TOKEN, vec!["pkcs11:token=ours, with the PIN in /pin", "can never leave it"], vec!["clone", seed]),
        (KMS, vec!["SignerRole", "InitRole"], vec!["SignerRole", seed]),
        (secret.as_str(), vec!["SignerRole", "InitRole"], vec!["SignerRole"]),
        (VAULT, vec!["unlimited uses", "transit/datakey/plaintext/ours"], vec!["transit/decrypt/ours", seed]),
        (file, vec![], vec![seed]),
        (elsewhere.as_str(), vec![], vec!["/usb/seed.sealed from one to /usb/seed.sealed"]),
    ] {
        let output = init(&tempfile::tempdir().unwrap(), &with_custody(custody)).unwrap();
        let pins = vec!["pins.toml from one"];
        for (index, wanted) in [first, second, vec![], pins.clone(), pins].iter().enumerate() {
            let said = output.json["machines"][index]["preparations"].as_array().unwrap();
            assert_eq!(said.len(), wanted.len(), "{}", output.text);
            for (line, words) in said.iter().zip(wanted) {
                assert!(line.as_str().unwrap().contains(words) && output.text.contains(words), "{words}: {line}");
            }
        }
    }
}

#[test]
fn both_databases_are_complete_before_a_program_on_their_machines_starts() {
    let output = init(&tempfile::tempdir().unwrap(), EXAMPLE).unwrap();
    let steps = output.json["machines"].as_array().unwrap().iter().map(|step| {
        let host = step["folder"].as_str().unwrap().rsplit('/').next().unwrap().trim_end_matches(".example");
        format!("{host}{}", step["commands"][1].as_str().unwrap().split_once("install.sh").unwrap().1)
    });
    assert_eq!(
        steps.collect::<Vec<_>>().join(", "),
        "replica-a --only-database, replica-b --only-database, db-3, signer-1 --only-database, signer-2 --only-database, \
         guard-3, signer-1, signer-2, replica-a, replica-b, shop-1, shop-2, operator-admin"
    );
}

#[test]
fn an_operator_installs_the_package_that_revokes_a_certificate() {
    let output = init(&tempfile::tempdir().unwrap(), EXAMPLE).unwrap();
    let packages = |host: &str| {
        let mut steps = output.json["machines"].as_array().unwrap().iter();
        let step = steps.find(|step| step["folder"].as_str().unwrap().ends_with(host)).unwrap();
        step["commands"][0].as_str().unwrap()
    };
    assert_eq!(packages("operator-admin"), "sudo apt install ./holdfast_*.deb ./holdfast-signer_*.deb");
    // This machine has the monitor, which is an operator too, but no person.
    assert_eq!(packages("shop-1.example"), "sudo apt install ./holdfast_*.deb ./holdfast-gateway_*.deb");
}

#[test]
fn a_second_run_keeps_the_pins_of_each_program_that_remains() {
    let folder = tempfile::tempdir().unwrap();
    let description = format!("operators = ['ann', 'ben']\n{ONE_MACHINE}");
    let with_gateway = format!("gateways = ['localhost']\n{description}");
    init(&folder, &with_gateway).unwrap();
    let pins = ["localhost/cli/pins", "localhost/gateway/pins", "operator-ben/cli/pins", "operator-ben/pins.toml"];
    for file in pins {
        fs::write(folder.path().join("out").join(file), file).unwrap();
    }
    init(&folder, &with_gateway).unwrap();
    assert_eq!(pins.map(|file| read(&folder, file)), pins);
    init(&folder, &description).unwrap();
    assert!(!folder.path().join("out/localhost/gateway").exists());
}

#[test]
fn a_second_run_removes_only_files_that_init_has_written() {
    let folder = tempfile::tempdir().unwrap();
    let machine = folder.path().join("out/localhost");
    let smaller = ONE_MACHINE.replace("user = 'us'\npassword_file", "cookie_file");
    init(&folder, &smaller).unwrap();
    let mut expected = files(&machine);

    let more = "operators = ['ann']\ngateways = ['localhost']\nmonitor = 'localhost'";
    init(&folder, &format!("{more}\n{ONE_MACHINE}\nca_file = 'out/authority/ca.pem'")).unwrap();
    for name in ["signer/seed.sealed", "signer/data/node_id", "gateway/revoked/shop", "cli/approval.key"] {
        disk::put(&machine.join(name), name, 0o600).unwrap();
        expected.push(machine.join(name));
    }
    expected.sort();
    init(&folder, &smaller).unwrap();
    assert_eq!(files(&machine), expected);
}

#[test]
fn p8_a_lost_passphrase_or_authority_is_named_and_never_replaced() {
    for lost in [&["passphrase"][..], &["ca.pem", "ca.key"]] {
        let folder = tempfile::tempdir().unwrap();
        init(&folder, ONE_MACHINE).unwrap();
        let secrets = || (credentials(&folder), read(&folder, "localhost/signer/custody-file-passphrase"));
        let before = secrets();
        let authority = folder.path().join("out/authority");
        for name in lost {
            fs::rename(authority.join(name), folder.path().join(name)).unwrap();
        }
        assert!(init(&folder, ONE_MACHINE).unwrap_err().message.contains(&format!("{} is missing", lost[0])));
        for name in lost {
            fs::rename(folder.path().join(name), authority.join(name)).unwrap();
        }
        init(&folder, ONE_MACHINE).unwrap();
        assert!(secrets() == before);
    }
}

#[test]
fn a_login_that_cannot_work_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("blank"), "\r\n").unwrap();
    for (description, says) in [
        (EXAMPLE.replace("bitcoind.password", "blank"), "blank is empty"),
        (EXAMPLE.replace("watchtower.login", "bitcoind.password"), "write USER:PASSWORD"),
        (with_custody(KMS).replace("/cookie", "~/.bitcoin/.cookie"), "whole path"),
    ] {
        let error = init(&folder, &description).unwrap_err().message;
        assert!(error.contains(says) && !error.contains("hunter2"), "{says}: {error}");
    }
}

fn credentials(folder: &TempDir) -> [String; 3] {
    ["replica-localhost.pem", "replica-localhost.key", "ca.pem"]
        .map(|file| read(folder, &format!("localhost/node/{file}")))
}

fn accepts([_, _, ca]: &[String; 3], [certificate, key, _]: &[String; 3]) -> bool {
    Credentials::from_pem(certificate.as_bytes(), key.as_bytes(), ca.as_bytes()).is_ok()
}

#[test]
fn a_revocation_ends_the_earlier_certificates_of_that_name() {
    let folder = tempfile::tempdir().unwrap();
    init(&folder, ONE_MACHINE).unwrap();
    let dir = folder.path().join("out/authority");
    let signers = || {
        ["signer-localhost.pem", "signer-localhost.key", "ca.pem"]
            .map(|file| read(&folder, &format!("localhost/signer/{file}")))
    };
    let (first, other) = (credentials(&folder), signers());
    run(&folder, "@/machines.toml --rotate certificates").unwrap();
    let second = credentials(&folder);
    assert!(accepts(&second, &first));
    let certificates = vec![dir.join("issued/replica-localhost.pem")];
    crate::commands::pki::run(crate::commands::pki::Command::Revoke { dir, certificates }).unwrap();
    run(&folder, "@/machines.toml").unwrap();
    let now = credentials(&folder);
    assert_eq!([&first, &second, &now, &other].map(|it| accepts(&now, it)), [false, false, true, true]);
}

#[test]
fn a_revocation_names_the_earlier_certificate_that_it_cannot_reach() {
    let folder = tempfile::tempdir().unwrap();
    init(&folder, ONE_MACHINE).unwrap();
    let first = credentials(&folder);
    for _ in 0..2 {
        run(&folder, "@/machines.toml --rotate authority").unwrap();
    }
    let dir = folder.path().join("out/authority");
    let certificates = vec![dir.join("issued/replica-localhost.pem")];
    let said = crate::commands::pki::run(crate::commands::pki::Command::Revoke { dir, certificates }).unwrap().text;
    assert!(said.contains("cannot revoke") && said.contains("init --rotate authority"), "{said}");
    run(&folder, "@/machines.toml --rotate authority").unwrap();
    assert!(!accepts(&credentials(&folder), &first));
}

#[test]
fn machines_one_step_apart_accept_each_other_while_the_authority_rotates() {
    let folder = tempfile::tempdir().unwrap();
    init(&folder, ONE_MACHINE).unwrap();
    let (stolen, authority) = (credentials(&folder), folder.path().join("out/authority"));
    pki::revoke(&authority, &[authority.join("issued/replica-localhost.pem")]).unwrap();
    let steps = ["", "--rotate authority", "--rotate authority", "--rotate authority"].map(|option| {
        run(&folder, &format!("@/machines.toml {option}")).unwrap();
        credentials(&folder)
    });
    assert!(steps.windows(2).all(|pair| accepts(&pair[0], &pair[1]) && accepts(&pair[1], &pair[0])));
    assert!(!accepts(&steps[3], &steps[0]));
    assert!(steps.iter().all(|step| !accepts(step, &stolen)));
}

#[test]
fn the_databases_authority_takes_the_same_three_steps() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = "[database]\nmachines = ['a', 'b', 'c']\narchive = '/archive'";
    let tower = "[signer.bitcoind]\nurl = 'tower:1'\nlogin_file = 'watchtower.login'";
    init(&folder, &format!("{}\n{cluster}\n{tower}", ONE_MACHINE.replace("localhost", "node"))).unwrap();
    let files = || ["a/postgres/ca.pem", "a/postgres/machine.pem"].map(|file| read(&folder, file));
    let mut steps = vec![files()];
    for _ in 0..3 {
        run(&folder, "@/machines.toml --rotate authority").unwrap();
        let step = files();
        run(&folder, "@/machines.toml").unwrap();
        assert!(files() == step && read(&folder, "node/node/postgres-ca") == step[0]);
        steps.push(step);
    }
    let accepts = |one: usize, other: usize| {
        fs::write(folder.path().join("ca"), &steps[one][0]).unwrap();
        fs::write(folder.path().join("machine"), &steps[other][1]).unwrap();
        let mut openssl = std::process::Command::new("openssl");
        openssl
            .current_dir(folder.path())
            .args(["verify", "-CAfile", "ca", "machine"])
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!((0..3).all(|step| accepts(step, step + 1) && accepts(step + 1, step)));
    assert!(!accepts(3, 0) && !accepts(3, 1));
}

#[test]
fn init_names_the_day_on_which_the_first_certificate_expires() {
    let folder = tempfile::tempdir().unwrap();
    let authority = folder.path().join("out/authority");
    let issued = authority.join("issued");
    let signer = issued.join("signer-localhost.pem");
    init(&folder, ONE_MACHINE).unwrap();
    // This one is older than the others, but not yet due for renewal.
    for file in ["signer-localhost.pem", "signer-localhost.key", "ca.pem"] {
        fs::remove_file(issued.join(file)).unwrap();
    }
    let (role, lifetime) = (holdfast_proto::identity::Role::Signer, std::time::Duration::from_secs(100 * 86_400));
    pki::issue_for_hosts(&authority, role, "localhost", &[], &issued, lifetime).unwrap();
    let day = time::OffsetDateTime::from(pki::show(&signer).unwrap().not_after).date();
    let notes = init(&folder, ONE_MACHINE).unwrap().json["notes"].to_string();
    assert!(notes.contains(&format!("the first certificate expires on {day}")), "{notes}");
}

#[test]
fn an_expired_authority_is_named_costs_no_file_and_is_replaced_in_one_step() {
    let folder = tempfile::tempdir().unwrap();
    init(&folder, ONE_MACHINE).unwrap();
    let mut old = rcgen::CertificateParams::default();
    old.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    old.subject_alt_names = vec![rcgen::SanType::URI("spiffe://holdfast.internal".try_into().unwrap())];
    old.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::from_pem(&read(&folder, "authority/ca.key")).unwrap();
    fs::write(folder.path().join("out/authority/ca.pem"), old.self_signed(&key).unwrap().pem()).unwrap();

    let before = (files(folder.path()), credentials(&folder));
    assert!(init(&folder, ONE_MACHINE).unwrap_err().message.contains("has expired"));
    assert!((files(folder.path()), credentials(&folder)) == before);
    run(&folder, "@/machines.toml --rotate authority").unwrap();
    let after = credentials(&folder);
    assert!(accepts(&after, &after) && !accepts(&after, &before.1));
}

#[test]
fn adoption_keeps_each_machines_settings_and_the_authority() {
    let folder = tempfile::tempdir().unwrap();
    let ca = pki::init(&folder.path().join("pki"), "ours.example").unwrap().ca;
    let node = format!("{}\n[operators.roles]\nalice = 'admin'", include_str!("../../../../config/src/config.toml"));
    let signer = format!("operators = ['alice']\n{}", include_str!("../../../../../signer/src/config.toml"));
    let other = node.replace("127.0.0.1:8332", "10.0.0.2:8332");
    let by_hand = [("s/signer.toml", signer.as_str()), ("a/node.toml", node.as_str()), ("b/node.toml", other.as_str())];
    for (file, text) in by_hand {
        disk::put(&folder.path().join(file), text, 0o644).unwrap();
    }
    run(&folder, "--adopt s=@/s --adopt a=@/a --adopt b=@/b --authority @/pki").unwrap();
    run(&folder, "").unwrap();
    for (file, text) in by_hand {
        let [mut theirs, ours] = [text, read(&folder, file).as_str()].map(|text| text.parse::<toml::Table>().unwrap());
        theirs.remove("tls");
        let mut both = ours.clone();
        settings::merge(&mut both, &theirs);
        assert_eq!(both, ours);
    }
    assert_eq!(read(&folder, "operator-alice/cli/ca.pem"), fs::read_to_string(ca).unwrap());
}

#[test]
fn a_description_that_cannot_work_is_refused_before_anything_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let without =
        |from, to| format!("{}{}", &EXAMPLE[..EXAMPLE.find(from).unwrap()], &EXAMPLE[EXAMPLE.find(to).unwrap()..]);
    for (description, says) in [
        (EXAMPLE.replace("\"bitcoin\"", "\"mainnet\""), "not one of bitcoin"),
        (EXAMPLE.replace("signer-2.example", "signer-1.example"), "named twice"),
        (EXAMPLE.replace("guard-3.example", "db-3.example"), "named twice"),
        (EXAMPLE.replace("signer-2.example", "../etc"), "must have 1 to 63"),
        (EXAMPLE.replace("signer-2.example", ".."), "cannot be a folder's name"),
        (EXAMPLE.replace("signer-2.example", "localhost"), "cannot reach `localhost`"),
        (EXAMPLE.replace("\nreplicas = [", "\nreplica = ["), "unknown field `replica`"),
        (EXAMPLE.replace("node.bitcoind", "node.bitcoin"), "need a bitcoind"),
        (EXAMPLE.replace("replica-a.example:8332", "http://me:hunter2@chain.example"), "contains a password"),
        (format!("{EXAMPLE}operators = ['me']"), "move it above"),
        (format!("{EXAMPLE}[signer]\naprovers = ['me']"), "[signer] has no key `aprovers`"),
        (format!("{EXAMPLE}[gateway.webhooks.mine]\nurll = 'a'"), "has no key `urll`"),
        (format!("{EXAMPLE}[machine.'replica-a.example'.node.chanels]"), "has no key `chanels`"),
        (format!("{EXAMPLE}[machine.'replica-c.example'.node]"), "runs no `node`"),
        (without("\n[signer.bitcoind]", "\n[signer.rules]"), "the watchtower needs"),
        (EXAMPLE.replace("version = 2", "version = 3"), "needs a newer holdfast"),
        (format!("operators = ['gateway']\n{EXAMPLE}"), "has the name"),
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
