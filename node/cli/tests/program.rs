//! Runs the program as a shell would.

// The unit tests use the rest of it.
#[path = "../src/testing.rs"]
#[allow(dead_code)]
mod testing;

use std::{
    io::Write,
    process::{Command, Output, Stdio},
};

use holdfast_proto::node::v1;
use testing::{Fake, Trust};

fn holdfast(args: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.env_clear().envs(environment.iter().copied()).args(args).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn usage_errors_are_64_and_help_is_not_an_error() {
    assert_eq!(holdfast(&["frobnicate"], &[]).status.code(), Some(64));
    assert_eq!(holdfast(&["--help"], &[]).status.code(), Some(0));
    let lost = holdfast(&["info"], &[]);
    assert_eq!(lost.status.code(), Some(64));
    assert!(stderr(&lost).contains("--endpoint"), "{}", stderr(&lost));
}

#[test]
fn a_usage_error_does_not_repeat_a_password() {
    let url = "https://user:hunter2@replica:1";
    let in_one = format!("--timeout={url}");
    for (line, environment) in [
        (&["-e", url, "info"][..], &[][..]),
        (&[&in_one, "info"], &[]),
        (&["info", url], &[]),
        (&["info"], &[("HOLDFAST_ENDPOINTS", url)]),
    ] {
        let said = stderr(&holdfast(line, environment));
        assert!(said.contains("***@replica") && !said.contains("hunter2"), "{line:?}: {said}");
    }
}

#[test]
fn json_goes_to_stdout_and_errors_in_json_to_stderr() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let made = holdfast(&["--json", "pki", "init", "--dir", dir, "--domain", "example"], &[]);
    assert!(made.status.success());
    let json: serde_json::Value = serde_json::from_slice(&made.stdout).unwrap();
    assert!(json["certificate"].as_str().unwrap().ends_with("ca.pem"));

    let again = holdfast(&["pki", "init", "--dir", dir, "--domain", "example", "--json"], &[]);
    assert_eq!((again.status.code(), again.stdout.len()), (Some(73), 0));
    let json: serde_json::Value = serde_json::from_slice(&again.stderr).unwrap();
    assert_eq!(json["error"]["exit_code"], 73);

    let wrong = holdfast(&["info", "--json", "-e", "https://user:hunter2@replica:1"], &[]);
    let json: serde_json::Value = serde_json::from_slice(&wrong.stderr).unwrap();
    assert_eq!((wrong.status.code(), &json["error"]["exit_code"]), (Some(64), &64.into()));
    assert!(json["error"]["message"].as_str().unwrap().contains("***@replica"), "{json}");
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_override_the_environment_which_overrides_the_default_file() {
    let (trust, info) = (Trust::new(), v1::GetInfoResponse { alias: "alice".into(), ..Default::default() });
    let (endpoint, _stop) = trust.start(Fake::leading().answers("get_info", &info)).await;
    let [cert, key, ca] = ["operator-alice.pem", "operator-alice.key", "ca.pem"].map(|name| trust.file(name));
    let files = [("HOLDFAST_CERT", cert.as_str()), ("HOLDFAST_KEY", &key), ("HOLDFAST_CA", &ca)];
    let found =
        holdfast(&["info"], &[&files[..], &[("HOLDFAST_ENDPOINTS", &format!("127.0.0.1:1, {endpoint}"))]].concat());
    assert!(String::from_utf8_lossy(&found.stdout).contains("alice"), "{}", stderr(&found));
    // The flag wins, and nothing listens at its address.
    let environment = [&files[..], &[("HOLDFAST_ENDPOINTS", &endpoint)]].concat();
    let lost = holdfast(&["info", "-e", "127.0.0.1:1", "--timeout", "1ms"], &environment);
    assert_eq!(lost.status.code(), Some(69), "{}", stderr(&lost));

    std::fs::create_dir(trust.path().join("holdfast")).unwrap();
    let relative = std::fs::read_to_string(trust.settings(&[&endpoint])).unwrap().replace("= \"", "= \"../");
    std::fs::write(trust.path().join("holdfast/cli.toml"), relative).unwrap();
    let found = holdfast(&["info"], &[("XDG_CONFIG_HOME", trust.path().to_str().unwrap())]);
    assert!(found.status.success(), "{}", stderr(&found));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_at_a_terminal_is_asked_before_a_payment() {
    let trust = Trust::new();
    let invoice =
        v1::DecodedInvoice { amount_msat: Some(250_000_000), description: "1 cup coffee".into(), ..Default::default() };
    let decoded = v1::DecodeResponse { content: Some(v1::decode_response::Content::Invoice(invoice)) };
    let payment = v1::Payment { status: v1::PaymentStatus::Succeeded.into(), ..Default::default() };
    let fake = Fake::leading().answers("decode", &decoded).answers("pay_invoice", &payment);
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let config = trust.settings(&[&endpoint]);
    let pay = ["--config", &config, "pay", "lnbc2500u1x"];

    let (code, text) = at_a_terminal(&pay, "no\n");
    assert_eq!(code, Some(64), "{text}");
    for shown in ["250_000sat", "at most 2_550sat", "1 cup coffee", "not confirmed"] {
        assert!(text.contains(shown), "{text}");
    }
    assert_eq!(asked.take::<v1::DecodeRequest>().0, "decode");
    assert_eq!(at_a_terminal(&pay, "yes\n").0, Some(0));
    assert_eq!(asked.take::<v1::PayInvoiceRequest>().0, "pay_invoice");
    for unasked in ["--yes", "--json"] {
        let (code, text) = at_a_terminal(&[&pay[..], &[unasked]].concat(), "");
        assert!(code == Some(0) && !text.contains("Pay this?"), "{text}");
    }
    let script = holdfast(&pay, &[]);
    assert!(script.status.success() && !stderr(&script).contains("Pay this?"), "{}", stderr(&script));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_at_a_terminal_is_asked_before_the_wallet_is_emptied() {
    let trust = Trust::new();
    let balance = v1::GetBalanceResponse { onchain_spendable_sat: 70_000, ..Default::default() };
    let fake = Fake::leading().answers("get_balance", &balance);
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let config = trust.settings(&[&endpoint]);
    let (code, text) = at_a_terminal(&["--config", &config, "wallet", "send-all", "bcrt1qx"], "no\n");
    assert!(code == Some(64) && text.contains("Send 70_000sat"), "{text}");
    assert_eq!(asked.take::<v1::GetBalanceRequest>().0, "get_balance");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_at_a_terminal_is_asked_before_each_kind_of_spending() {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let config = trust.settings(&[&endpoint]);
    for line in spending_commands() {
        let line: Vec<_> = line.split(' ').chain(["--config", &config, "--idempotency-key=k"]).collect();
        let (code, text) = at_a_terminal(&line, "no\n");
        assert!(code == Some(64) && text.contains("5_000sat") && asked.count() == 0, "{line:?}: {text}");
        let (_, text) = at_a_terminal(&[&line[..], &["--yes"]].concat(), "");
        assert!(!text.contains("Type yes") && !asked.take_all().is_empty(), "{line:?}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_was_killed_stops_an_equal_one_until_its_key_has_an_outcome() {
    let trust = Trust::new();
    let paid = v1::Payment { status: v1::PaymentStatus::Succeeded.into(), ..Default::default() };
    let opened = v1::Channel { funding_outpoint: "ab:0".into(), ..Default::default() };
    let prompt = Fake::leading().answers("send_keysend", &paid).answers("open_channel", &opened);
    let late = Fake { hangs_at: &["send_coins", "send_keysend", "create_refund", "open_channel"], ..Fake::leading() };
    let (began, asked) = (late.asked.clone(), prompt.asked.clone());
    let ((late, _stop), (prompt, _stop_too)) = (trust.start(late).await, trust.start(prompt).await);
    let (config, state) = (trust.settings(&[&prompt]), trust.file("state"));
    let environment = [("XDG_STATE_HOME", state.as_str()), ("HOLDFAST_CONFIG", &config)];
    for line in spending_commands() {
        let line: Vec<_> = line.split(' ').collect();
        let mut first = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        let mut first = first.env_clear().envs(environment).args(["-e", &late]).args(&line).spawn().unwrap();
        // The first call asks for the node's id.
        testing::until(|| began.count() == 2).await;
        first.kill().unwrap();
        first.wait().unwrap();
        let (_, request) = began.take_all().pop().unwrap();

        let retyped = line.join(" ").replace(PAYEE, &PAYEE.to_uppercase());
        let line: Vec<_> = retyped.split(' ').collect();
        let again = holdfast(&[&line[..], &["--json"]].concat(), &environment);
        assert_eq!(again.status.code(), Some(75), "{line:?}: {}", stderr(&again));
        assert!(asked.take_all().iter().all(|(call, _)| *call == "get_info"), "{line:?} has paid again");
        let said: serde_json::Value = serde_json::from_slice(&again.stderr).unwrap();
        let key = said["error"]["idempotency_key"].as_str().unwrap();
        assert!(String::from_utf8_lossy(&request).contains(key), "{line:?}: {said}");

        for more in [&["--idempotency-key", key][..], &[], &[]] {
            let ran = holdfast(&[&line[..], more].concat(), &environment);
            assert!(ran.status.success() && ran.stderr.is_empty(), "{line:?} {more:?}: {}", stderr(&ran));
        }
        assert!(stderr(&holdfast(&line, &environment[1..])).contains("--idempotency-key"), "{line:?}");
        asked.take_all();
    }
}

const PAYEE: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";

fn spending_commands() -> [String; 5] {
    const NODE: &str = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619";
    [
        format!("wallet send {PAYEE} 5000sat"),
        format!("wallet send-many {PAYEE}=2000sat bcrt1qy=3000sat"),
        format!("payment keysend {NODE} 5000sat"),
        "refund create 5000sat".into(),
        format!("channel open {NODE} 900000sat --push 5000sat"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_groups_digits_for_people_and_not_for_scripts() {
    let trust = Trust::new();
    let trouble = Some(holdfast_proto::error::Error::refused("loss-bound", "it needs 2500000sat"));
    let (endpoint, _stop) = trust.start(Fake { trouble, ..Fake::leading() }).await;
    let config = trust.settings(&[&endpoint]);
    let line = ["--config", &config, "balance"];
    assert!(at_a_terminal(&line, "").1.contains("it needs 2_500_000sat"));
    assert!(stderr(&holdfast(&line, &[])).contains("it needs 2500000sat"));
}

/// Runs `holdfast` on a terminal of its own, and types `answer`.
fn at_a_terminal(args: &[&str], answer: &str) -> (Option<i32>, String) {
    let line = format!("{} {}", env!("CARGO_BIN_EXE_holdfast"), args.join(" "));
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let mut terminal = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    terminal.stdin.take().unwrap().write_all(answer.as_bytes()).unwrap();
    let output = terminal.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn the_yearly_renewal_keeps_every_edit() {
    const ONE_MACHINE: &str = "network = 'regtest'\nsigners = ['localhost']\nreplicas = ['localhost']\n\
        [node.bitcoind]\nurl = '127.0.0.1:1'\nuser = 'us'\npassword_file = 'bitcoind.password'";
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    std::fs::write(path("machines.toml"), ONE_MACHINE).unwrap();
    std::fs::write(path("bitcoind.password"), "hunter2").unwrap();
    let years = ["first", "renewed"].map(path);
    for year in &years {
        let init = holdfast(&["init", &path("machines.toml"), "--out", &path("out")], &[]);
        assert!(init.status.success(), "{}", stderr(&init));
        std::fs::rename(path("out/localhost"), year).unwrap();
        std::fs::remove_dir_all(path("out/authority/issued")).unwrap();
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/commands/init/test-install.sh");
    let ran = Command::new(script).args(years).arg(env!("CARGO_BIN_EXE_holdfast")).output().unwrap();
    assert!(ran.status.success(), "{}", stderr(&ran));
}

#[test]
fn an_approval_key_needs_no_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("approval.key");
    let made = holdfast(&["policy", "key", "--new", "--approval-key", file.to_str().unwrap()], &[]);
    assert!(made.status.success() && made.stdout.starts_with(b"04"), "{}", stderr(&made));
}
