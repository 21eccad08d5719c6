//! Which configurations are valid, and what the errors say about the others.

use holdfast_postgres::PgTls;

use super::*;

fn parse(text: &str) -> Result<NodeConfig, String> {
    NodeConfig::parse(text, Path::new("/etc/holdfast"))
}

fn changed(from: &str, to: &str) -> Result<NodeConfig, String> {
    assert!(COMMENTED_DEFAULT.contains(from), "{from}");
    parse(&COMMENTED_DEFAULT.replace(from, to))
}

#[test]
fn keys_that_separate_fronts_make_useless_are_refused() {
    let separate = COMMENTED_DEFAULT.replace("# listen = ", "listen = ");
    assert!(NodeConfig::parse(&separate, Path::new("")).unwrap().fronts.listen.is_some());
    let error = NodeConfig::parse(&separate.replace("#max_inbound =", "max_inbound ="), Path::new("")).unwrap_err();
    assert!(error.contains("move peers.max_inbound to front.toml"), "{error}");
}

#[test]
fn the_printed_default_parses() {
    let config = parse(COMMENTED_DEFAULT).unwrap();
    assert_eq!(config.network, Network::Bitcoin);
    assert_eq!(config.api.advertise, None);
    assert_eq!(config.operators, None, "a copy of the example must not replace the stored roles");
    assert_eq!(config.bitcoind[0].auth, BitcoindAuth::Cookie("/var/lib/bitcoind/.cookie".into()));
}

#[test]
fn a_node_may_have_several_signers() {
    let config = changed("[\"signer-1.example:9911\"]", "[\"a.example:9911\", \"b.example:9911\"]").unwrap();
    let signers: Vec<_> = config.signer.endpoints.iter().map(|endpoint| endpoint.as_str()).collect();
    assert_eq!(signers, ["a.example:9911", "b.example:9911"]);
}

#[test]
fn a_node_may_have_several_bitcoinds() {
    let with = |table: &str| changed("[bitcoind]", &format!("[[bitcoind]]\n{table}\n[[bitcoind]]"));
    let second = "url = \"https://b.example\"\nuser = \"u\"\npassword_file = \"b.password\"\nca_file = \"b.pem\"";
    let [b, a] = &with(second).unwrap().bitcoind[..] else { panic!("expected two") };
    assert_eq!((b.url.address(), a.url.address()), ("b.example:443", "127.0.0.1:8332"));
    assert_eq!(b.auth, BitcoindAuth::Password { user: "u".into(), file: "/etc/holdfast/b.password".into() });
    assert_eq!(b.ca_file.as_deref(), Some(Path::new("/etc/holdfast/b.pem")));
    for (table, says) in [
        ("url = \"http://127.0.0.1:8332\"\ncookie_file = \"c\"", "lists 127.0.0.1:8332 twice"),
        ("url = \"b.example:1\"\ncookie_file = \"c\"\nca_file = \"b.pem\"", "b.example:1 needs a url with https://"),
        ("url = \"b.example\"\ncookie_file = \"c\"", "is not of the form host:port"),
        ("url = \"b.example:1\"\ncookie = \"c\"", "unknown field `cookie`"),
    ] {
        let error = with(table).unwrap_err();
        assert!(error.contains(says), "{table}: {error}");
    }
}

/// A line `#key = value`, without a space after `#`, is an optional key with its default.
#[test]
fn the_commented_keys_are_known_and_show_their_defaults() {
    let commented: Vec<&str> = COMMENTED_DEFAULT
        .lines()
        .filter(|line| line.strip_prefix('#').is_some_and(|l| l.starts_with(|c: char| c.is_ascii_lowercase())))
        .collect();
    assert!(commented.len() >= 8, "{commented:?}");
    let default = format!("{:?}", parse(COMMENTED_DEFAULT).unwrap());
    let mut exclusive = String::from(COMMENTED_DEFAULT);
    for line in commented {
        if line.starts_with("#user") || line.starts_with("#password_file") {
            exclusive = exclusive.replace(line, &line[1..]);
        } else {
            assert_eq!(format!("{:?}", changed(line, &line[1..]).unwrap()), default, "{line}");
        }
    }
    let config = parse(&exclusive.replace("cookie_file", "#cookie_file")).unwrap();
    assert!(matches!(config.bitcoind[0].auth, BitcoindAuth::Password { .. }));
    assert!(parse(&exclusive).unwrap_err().contains("either cookie_file, or user and password_file"));
}

#[test]
fn unknown_keys_are_errors_in_every_table() {
    for table in [
        "[tls]",
        "[postgres]",
        "[commits]",
        "[signer]",
        "[bitcoind]",
        "[channels]",
        "[peers]",
        "[tor]",
        "[gossip]",
        "[api]",
        "[health]",
        "[events]",
        "[telemetry]",
    ] {
        let error = changed(&format!("\n{table}\n"), &format!("\n{table}\nsurprise = 1\n")).unwrap_err();
        assert!(error.contains("surprise"), "{table}: {error}");
    }
    assert!(parse(&format!("surprise = 1\n{COMMENTED_DEFAULT}")).unwrap_err().contains("surprise"));
}

/// `holdfast init` of version 0.8 wrote them, and a rollback to that version needs them.
#[test]
fn a_removed_switch_changes_nothing_and_its_unsafe_value_is_logged() {
    let default = parse(COMMENTED_DEFAULT).unwrap();
    for (table, key, safe) in [
        ("channels", "accept_without_anchors", false),
        ("commits", "move_history", true),
        ("wallet", "fund_from_withdrawal_change", false),
    ] {
        let with =
            |value: &str| changed(&format!("\n[{table}]\n"), &format!("\n[{table}]\n{key} = {value}\n")).unwrap();
        for value in [format!("{safe}"), format!("'{safe}'")] {
            assert_eq!(format!("{:?}", with(&value)), format!("{default:?}"), "{key} = {value}");
        }
        let mut config = with(&(!safe).to_string());
        let [line] = &std::mem::take(&mut config.ignored)[..] else { panic!("{key}: expected one line") };
        assert!(line.contains(&format!("{table}.{key}")) && line.contains(&format!("always {safe}")), "{line}");
        assert_eq!(format!("{config:?}"), format!("{default:?}"), "{key}");
    }
}

#[test]
fn an_error_says_what_is_wrong() {
    for (from, to, says) in [
        ("\"bitcoin\"", "\"testnet\"", "testnet4"),
        ("[\"signer-1.example:9911\"]", "[]", "endpoints is empty"),
        ("[\"signer-1.example:9911\"]", "[\"a.example:1\", \"b.example:1\", \"a.example:1\"]", "a.example:1 twice"),
        ("signer-1.example:9911", "signer-1.example", "host:port"),
        ("#alias = \"holdfast\"", "alias = \"a name of more than thirty-two bytes\"", "32 bytes"),
        ("#max_capacity_sat = 1000000000", "max_capacity_sat = 100", "is more than max_capacity_sat"),
        ("#zero_conf_peers = []", "zero_conf_peers = [\"bob\"]", "`bob` is not a node id"),
        ("#burn_exempt_peers = []", "burn_exempt_peers = [\"eve\"]", "`eve` is not a node id"),
        ("#color = \"#1f6f54\"", "color = \"green\"", "#rrggbb"),
        ("#announce = []", "announce = [\"nowhere\"]", "nowhere"),
        ("#mode = \"onion\"", "mode = \"all\"", "needs socks"),
        ("#mode = \"onion\"", "mode = \"none\"", "`onion` or `all`"),
        ("# rapid_sync_url = \"https", "rapid_sync_url = \"http", "unprotected"),
        ("# rapid_sync_ca_file", "rapid_sync_ca_file", "needs rapid_sync_url"),
        ("0.0.0.0:9736", "0.0.0.0:0", "[api] needs advertise"),
        ("# instance = \"%H", "instance = \"a/b", "%H for the host name"),
        ("#deadline_seconds = 300", "deadline_seconds = 0", "0 seconds"),
        ("#deposit_confirmations = 6", "deposit_confirmations = 0", "from 1 to 144"),
        ("#interval_ms = 0", "interval_ms = 201", "from 0 to 200, is 201"),
        ("#keep_days = 30", "keep_days = 0", "from 1 to 36500"),
        ("# [operators]", "[operators]\nunlisted = \"none\"", "lets nobody in"),
        ("# [operators]", "[operators]\nunlisted = \"root\"", "root"),
        ("# [operators]", "[operators]\nsurprise = 1", "surprise"),
    ] {
        let error = changed(from, to).unwrap_err();
        assert!(error.contains(says), "{to}: {error}");
    }
    let error = NodeConfig::load(Path::new("/nowhere/node.toml")).unwrap_err().to_string();
    assert!(error.contains("/nowhere/node.toml"), "{error}");
}

#[test]
fn a_file_from_a_template_and_a_windows_editor_is_the_same_configuration() {
    let plain = COMMENTED_DEFAULT.replace("#port = 5432", "port = 15432").replace("#keep_days = 30", "keep_days = 7");
    let quoted = plain.replace("= 15432", "= \"15432\"").replace("keep_days = 7", "keep_days = \"7\"");
    let saved = format!("\u{feff}{quoted}").replace('\n', "\r\n");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let config = NodeConfig::load(file.path()).unwrap();
    assert_eq!(config.postgres.servers[0].port, 15432);
    assert_eq!(format!("{config:?}"), format!("{:?}", parse(&plain).unwrap()));
    file.as_file().set_len(100 << 20).unwrap();
    assert!(NodeConfig::load(file.path()).unwrap_err().to_string().contains("larger than 1 MiB"));
}

#[test]
fn no_key_accepts_or_repeats_a_url_with_a_password() {
    let mut seen = 0;
    for line in COMMENTED_DEFAULT.lines() {
        let Some((key, value)) = line.trim_start_matches(['#', ' ']).split_once(" = ") else { continue };
        for url in ["\"https://me:hunter2@host:1\"", "\"socks5://me:hunter2@host:1/x\""] {
            let value = if value.starts_with('[') { format!("[{url}]") } else { url.to_owned() };
            let error = changed(&format!("\n{line}\n"), &format!("\n{key} = {value}\n")).unwrap_err();
            assert!(!error.contains("hunter2"), "{key}: {error}");
            seen += 1;
        }
    }
    assert!(seen > 60, "{seen}");
    let login = changed("\ncookie_file =", "\nuser = \"me:hunter2\"\npassword_file =").unwrap_err();
    assert!(login.contains("without a colon") && !login.contains("hunter2"), "{login}");
}

#[test]
fn a_single_listen_address_is_advertised_by_default() {
    let text = COMMENTED_DEFAULT.replace("0.0.0.0:9736", "10.0.0.1:9736");
    assert_eq!(parse(&text).unwrap().api.advertise.unwrap().as_str(), "10.0.0.1:9736");
    let config = parse(&text.replace("# advertise = ", "advertise = ")).unwrap();
    assert_eq!(config.api.advertise.unwrap().as_str(), "replica-a.example:9736");
}

#[test]
fn relative_paths_start_at_the_configuration_file() {
    let config = parse(&COMMENTED_DEFAULT.replace("/etc/holdfast/", "").replace("/var/lib/bitcoind/", "")).unwrap();
    assert_eq!(config.tls.key, Path::new("/etc/holdfast/tls/replica-a.key"));
    assert_eq!(config.postgres.password_file.as_deref(), Some(Path::new("/etc/holdfast/postgres.password")));
    assert_eq!(config.postgres.tls, PgTls::Require { ca_file: "/etc/holdfast/tls/postgres-ca.pem".into() });
    assert_eq!(config.bitcoind[0].auth, BitcoindAuth::Cookie("/etc/holdfast/.cookie".into()));
}

#[test]
fn variables_can_replace_the_whole_file() {
    let text = COMMENTED_DEFAULT.replace("\n#user", "\n# user").replace("\n#password_file", "\n# password_file");
    let (mut table, mut variables) = (String::new(), Vec::new());
    for line in text.lines().map(|line| line.trim_start_matches('#')).filter(|line| !line.starts_with(' ')) {
        match line.split_once(" = ") {
            Some((key, value)) => {
                let name = format!("HOLDFAST_NODE__{table}{key}").to_uppercase();
                variables.extend(NodeConfig::variable(&name, &value.replace(['"', '[', ']'], "")));
            }
            None if line.starts_with('[') => table = line.replace('[', "").replace(']', "__"),
            None => {}
        }
    }
    assert!(variables.len() > 40, "{variables:?}");
    let config: NodeConfig = config::parse("", Path::new(""), &variables).unwrap();
    assert_eq!(format!("{config:?}"), format!("{:?}", parse(COMMENTED_DEFAULT).unwrap()));
}

#[test]
fn a_variable_reaches_into_a_list_of_one_bitcoind() {
    let variables = [NodeConfig::variable("HOLDFAST_NODE__BITCOIND__URL", "b.example:1").unwrap()];
    let text = COMMENTED_DEFAULT.replace("[bitcoind]", "[[bitcoind]]");
    let config: NodeConfig = config::parse(&text, Path::new(""), &variables).unwrap();
    assert_eq!(config.bitcoind[0].url.address(), "b.example:1");
}

#[test]
fn an_invalid_policy_is_refused_by_name() {
    #[derive(Debug, Deserialize)]
    struct Config {
        #[serde(deserialize_with = "Acceptance::checked")]
        channels: Acceptance,
    }
    let parse = |table: &str| toml::from_str::<Config>(&format!("[channels]\n{table}")).map(|config| config.channels);
    assert_eq!(parse("").unwrap(), Acceptance::default());
    let peer = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798";
    assert_eq!(parse(&format!("allowed_peers = [\"{peer}\"]")).unwrap().allowed_peers, [peer.parse().unwrap()].into());
    for (table, says) in [
        ("min_capacity_sat = 5\nmax_capacity_sat = 4", "min_capacity_sat = 5 is more than max_capacity_sat = 4"),
        ("zero_conf_peers = [\"02ab\"]", "`02ab` is not a node id"),
        ("max_channels = -1", "max_channels"),
        ("max_chanels = 1", "max_chanels"),
    ] {
        let error = parse(table).unwrap_err().to_string();
        assert!(error.contains(says), "{table}: {error}");
    }
}
