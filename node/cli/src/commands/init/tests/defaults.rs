//! What a node gets without asking, what it must choose, and what an existing node keeps.

use std::fs;

use super::*;

const GATEWAYS: &str = "gateways = ['localhost']";

/// Returns a folder as version 0.8 has left it for a description without `version`.
fn without_roles(description: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    init(&folder, description).unwrap();
    for record in [HAS_ROLES, PROVES_DEPOSITS, RECEIPTS, WRITES_LIMITS] {
        disk::remove(&folder.path().join("out").join(record)).unwrap();
    }
    folder
}

/// Returns the lines that a refusal asks for.
fn lines_of(failure: Failure) -> String {
    failure.hint.unwrap().split_once('\n').unwrap().1.to_owned()
}

#[test]
fn the_version_makes_no_difference_and_a_rollback_keeps_the_safe_values() {
    let written = ["", "version = 1", "version = 2"].map(|version| {
        let folder = tempfile::tempdir().unwrap();
        init(&folder, &format!("{version}\n{GATEWAYS}\n{ONE_MACHINE}")).unwrap();
        ["signer", "node", "gateway", "cli"].map(|program| settings(&folder, &format!("localhost/{program}.toml")))
    });
    assert!(written.iter().all(|files| *files == written[0]));
    let [signer, node, gateway, cli] = &written[0];
    let rules = json!({ "max_daily_loss_sat": 25_000_000, "daily_repayments_sat": 100_000_000, "channel_places": 32 });
    assert!(signer["rules"] == rules && signer["bitcoind"].is_object());
    assert!(node["commits"]["move_history"] == true && node["operators"]["unlisted"] == "none");
    assert!(
        node["channels"]["accept_without_anchors"] == false && node["wallet"]["fund_from_withdrawal_change"] == false
    );
    assert!(gateway["receipts"] == true && gateway["pins"].is_string() && cli["pins"].is_string());

    let folder = tempfile::tempdir().unwrap();
    run(&folder, "--network regtest --bitcoind-cookie /cookie").unwrap();
    assert!(read(&folder, DESCRIPTION).contains("\nversion = 2\n") && EXAMPLE.contains("\nversion = 2\n"));
}

#[test]
fn only_a_new_node_checks_deposits_by_itself_even_if_its_gateway_comes_later() {
    let depth = |folder: &TempDir, more: &str| {
        init(folder, &format!("version = 2\n{GATEWAYS}\n{more}\n{ONE_MACHINE}")).unwrap();
        settings(folder, "localhost/gateway.toml")["deposit_confirmations"].as_i64()
    };
    let new = tempfile::tempdir().unwrap();
    init(&new, ONE_MACHINE).unwrap();
    assert_eq!(["", "node.wallet.deposit_confirmations = 9"].map(|more| depth(&new, more)), [Some(6), Some(9)]);
    let existing = without_roles(&format!("{GATEWAYS}\n{ONE_MACHINE}"));
    assert_eq!(["", "gateway.deposit_confirmations = 6"].map(|more| depth(&existing, more)), [None, Some(6)]);
}

#[test]
fn receipts_never_begin_by_themselves_on_an_existing_node() {
    let receipts = |folder: &TempDir, more: &str| {
        init(folder, &format!("version = 2\n{GATEWAYS}\n{more}\n{ONE_MACHINE}")).unwrap();
        settings(folder, "localhost/gateway.toml")["receipts"].as_bool()
    };
    let new = tempfile::tempdir().unwrap();
    assert_eq!(["", "", "gateway.receipts = false"].map(|more| receipts(&new, more)), [true, true, false].map(Some));

    let gets_gateways_later = tempfile::tempdir().unwrap();
    init(&gets_gateways_later, ONE_MACHINE).unwrap();
    assert_eq!(receipts(&gets_gateways_later, ""), Some(true));

    let existing = without_roles(&format!("{GATEWAYS}\n{ONE_MACHINE}"));
    assert_eq!(["", "", "gateway.receipts = true"].map(|more| receipts(&existing, more)), [None, None, Some(true)]);
}

#[test]
fn an_existing_node_without_roles_stops_with_the_lines_that_keep_everybodys_rights() {
    let description = format!("{GATEWAYS}\n{ONE_MACHINE}");
    let folder = without_roles(&description);
    fs::write(folder.path().join("out/localhost/node.toml"), "# as before").unwrap();
    let lines = lines_of(init(&folder, &description).unwrap_err());
    assert_eq!(lines_of(init(&folder, &description).unwrap_err()), lines);
    assert_eq!(read(&folder, "localhost/node.toml"), "# as before");

    init(&folder, &format!("{lines}\n{description}")).unwrap();
    let roles = &settings(&folder, "localhost/node.toml")["operators"]["roles"];
    assert_eq!(roles, &json!({ "admin": "admin", "gateway": "spend" }));

    let open = format!("{ONE_MACHINE}\n[node.operators]\nunlisted = 'admin'");
    assert!(lines_of(init(&without_roles(&open), &open).unwrap_err()).contains("signer.approvers = "));
}

#[test]
fn an_existing_admin_keeps_their_rights_at_the_signers() {
    let description = format!("{ONE_MACHINE}\n[node.operators.roles]\nalice = 'admin'");
    let folder = without_roles(ONE_MACHINE);
    // Version 0.5 has left no first bound, and so `init` does not refuse the unknown name itself.
    disk::remove(&folder.path().join("out").join(FIRST_BOUND)).unwrap();
    let lines = lines_of(init(&folder, &description).unwrap_err());
    init(&folder, &format!("{lines}\n{description}")).unwrap();
    assert_eq!(settings(&folder, "localhost/signer.toml")["operators"], json!(["admin", "alice"]));
}

#[test]
fn a_node_that_ran_without_limits_gets_the_signers_defaults() {
    let description =
        format!("node.operators.unlisted = 'none'\n{ONE_MACHINE}\n[signer.rules]\nonchain_daily_fee_sat = 100000000");
    let folder = without_roles(&description);
    for _ in 0..2 {
        init(&folder, &description).unwrap();
        assert_eq!(
            settings(&folder, "localhost/signer.toml")["rules"],
            json!({ "onchain_daily_fee_sat": 100_000_000 })
        );
    }
}

#[test]
fn an_adopted_node_must_state_its_rights_and_needs_no_other_choice() {
    let folder = tempfile::tempdir().unwrap();
    pki::init(&folder.path().join("pki"), "ours.example").unwrap();
    for (file, text) in [
        ("s/signer.toml", include_str!("../../../../../../signer/src/config.toml")),
        ("a/node.toml", include_str!("../../../../../config/src/config.toml")),
    ] {
        disk::put(&folder.path().join(file), text, 0o644).unwrap();
    }
    let lines = lines_of(run(&folder, "--adopt s=@/s --adopt a=@/a --authority @/pki").unwrap_err());
    let mut description: toml::Table = read(&folder, DESCRIPTION).parse().unwrap();
    settings::merge(&mut description, &format!("gateways = ['shop']\n{lines}").parse().unwrap());
    settings::merge(&mut description, &"node.operators.roles.gateway = 'invoice'".parse().unwrap());
    let said = init(&folder, &description.to_string()).unwrap().text;
    assert!(said.contains("warning: s is no watchtower"), "{said}");
    assert!(settings(&folder, "shop/gateway.toml")["receipts"].is_null());
}

#[test]
fn only_a_new_node_on_bitcoin_must_choose_its_copies() {
    let own = format!("{}\n[node.postgres]\nhost = 'db'\n", ONE_MACHINE.replace("regtest", "bitcoin"));
    let voter = format!("{}\n[node.postgres]\n", EXAMPLE.replace("#voter = false", "voter = true"));
    for (description, replica) in [(&own, "localhost"), (&voter, "replica-a.example")] {
        let folder = tempfile::tempdir().unwrap();
        assert!(init(&folder, description).unwrap_err().message.contains("set `copies` in [node.postgres]"));
        assert!(!folder.path().join("out").exists());
        init(&folder, &format!("{description}copies = 'one'")).unwrap();
        assert_eq!(settings(&folder, &format!("{replica}/node.toml"))["postgres"]["copies"], "one");
        init(&folder, description).unwrap();
    }
    init(&tempfile::tempdir().unwrap(), &own.replace("'bitcoin'", "'signet'")).unwrap();
}

#[test]
fn a_new_node_on_bitcoin_gets_a_database_on_one_disk_only_by_choice() {
    let (folder, options) = (tempfile::tempdir().unwrap(), "--network bitcoin --bitcoind-cookie /cookie");
    assert!(run(&folder, options).unwrap_err().message.contains("pass --one-copy"));
    assert!(!folder.path().join("out").exists());
    for options in [&format!("{options} --one-copy"), options] {
        run(&folder, options).unwrap();
        let postgres = &settings(&folder, "localhost/node.toml")["postgres"];
        assert_eq!([&postgres["host"], &postgres["copies"]], ["/run/postgresql", "one"]);
    }
}

#[test]
fn the_steps_name_the_backup_and_on_bitcoin_the_reserve() {
    for (description, is_mainnet) in [(ONE_MACHINE, false), (EXAMPLE, true)] {
        let said = init(&tempfile::tempdir().unwrap(), description).unwrap().text;
        assert!(said.contains("holdfast-signer backup"), "{said}");
        assert_eq!(said.contains("300000sat at the address that `holdfast-signer reserve address`"), is_mainnet);
    }
}

#[test]
fn a_change_of_custody_keeps_the_old_settings_and_pin_and_prints_the_move() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("pin"), "1234").unwrap();
    let token = TOKEN.replace("/pin", "pin");
    for same_seed in [token.clone(), token.replace("pin_file", "sessions = 2, pin_file")] {
        assert!(!init(&folder, &with_custody(&same_seed)).unwrap().text.contains("--move-seed"));
    }
    for _ in 0..2 {
        let said = init(&folder, &with_custody(KMS)).unwrap().text;
        assert_eq!(said.matches("sudo ./install.sh --move-seed").count(), 2, "{said}");
        assert!(said.contains("--from signer.old-1.toml"), "{said}");
        let creating: Vec<_> = said.lines().filter(|line| line.contains("holdfast-signer init")).collect();
        assert!(matches!(creating[..], [line] if line.contains("without keys yet")), "{said}");
        for signer in ["one", "two"] {
            let old = settings(&folder, &format!("{signer}/signer.old-1.toml"));
            assert_eq!(
                read(&folder, &format!("{signer}/{}", old["custody"]["pkcs11"]["pin_file"].as_str().unwrap())),
                "1234"
            );
        }
    }
    // Nobody knows whether the seed has left the token, so those settings stay too.
    assert!(init(&folder, &with_custody(&KMS.replace("ours", "other"))).unwrap().text.contains("signer.old-2.toml"));
    assert_eq!(settings(&folder, "one/signer.old-1.toml")["custody"]["backend"], "pkcs11");
}

#[test]
fn a_change_of_custody_before_the_install_gives_the_steps_for_a_new_signer() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("pin"), "1234").unwrap();
    init(&folder, ONE_MACHINE).unwrap();
    let with_token = format!("{ONE_MACHINE}\n[signer.custody]\n{}", TOKEN.replace("/pin", "pin"));
    let said = init(&folder, &with_token).unwrap().text;
    assert!(said.contains("--no-keys"), "{said}");
    assert_eq!(said.contains("install.sh --move-seed"), Path::new("/etc/holdfast/signer.toml").exists(), "{said}");

    fs::write(folder.path().join("out/localhost/pins.toml"), "").unwrap();
    assert!(init(&folder, &with_token).unwrap().text.contains("install.sh --move-seed"));
}

#[test]
fn only_another_key_or_another_vault_moves_the_seed() {
    for (before, after, moves) in [
        ("'https://a:8200'", "'https://b:8200', 'https://a:8200'", false),
        ("method = 'approle', role_id = 'signer', secret_id_file", "method = 'token', token_file", false),
        ("https://a", "https://b", true),
        ("'ours'", "'other'", true),
    ] {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("secret-id"), "1234").unwrap();
        let vault = VAULT.replace("/pin", "secret-id");
        init(&folder, &with_custody(&vault)).unwrap();
        // `install.sh` knows by this name that a new one needs no restart.
        assert_eq!(read(&folder, "two/signer/custody-vault-login-secret_id"), "1234");

        let said = init(&folder, &with_custody(&vault.replace(before, after))).unwrap().text;
        assert_eq!(said.contains("--move-seed"), moves, "{after}: {said}");
    }
}
