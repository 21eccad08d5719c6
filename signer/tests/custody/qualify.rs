//! Tests `holdfast-signer qualify`, with SoftHSM and with the wrapper around it.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Command, Output, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::suite::wait_for;
use crate::support::{MODULE, PIN, compile, configure_softhsm, init_token, libraries, write_private};

/// A token, and a configuration for it. The confinement allows only the folder `hsm`.
struct Site(tempfile::TempDir);

impl Site {
    /// With a profile, the token is behind the wrapper.
    fn new(profile: Option<&str>) -> Self {
        let site = Self(tempfile::tempdir().unwrap());
        for folder in ["tmp", "root/etc", "root/log"] {
            fs::create_dir_all(site.at(folder)).unwrap();
        }
        init_token(&configure_softhsm(&site.at("hsm")), "one");
        write_private(&site.at("hsm/pin"), PIN);
        let mut module = PathBuf::from(MODULE);
        if let Some(profile) = profile {
            module = site.at("hsm/softhsm-wrapper.so");
            compile("custody/wrapper.c", &module);
            fs::write(site.at("hsm/profile"), format!("root {}\n{profile}", site.at("root").display())).unwrap();
        }
        let config = format!(
            "network = 'regtest'\ndata_dir = 'data'\nlisten = '127.0.0.1:1'\n[tls]\ncertificate = 'a'\nkey = 'b'\nca = 'c'\n\
             [custody]\nbackend = 'pkcs11'\n[custody.pkcs11]\nmodule = {module:?}\ntoken = 'pkcs11:token=one'\n\
             pin_file = 'hsm/pin'\n[confinement]\n"
        );
        fs::write(site.at("signer.toml"), config).unwrap();
        site
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("SOFTHSM2_CONF", self.at("hsm/softhsm2.conf")).env("TMPDIR", self.at("tmp"));
        command
    }

    fn signer(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(env!("CARGO_BIN_EXE_holdfast-signer"));
        command.args(arguments).arg("--config").arg(self.at("signer.toml"));
        command
    }

    fn qualify(&self) -> Value {
        report(&self.signer(&["qualify", "--json"]).output().unwrap())
    }

    /// Replaces the content of `[confinement]`.
    fn confine(&self, lines: &str) {
        let config = fs::read_to_string(self.at("signer.toml")).unwrap();
        let (before, _) = config.split_once("[confinement]").unwrap();
        fs::write(self.at("signer.toml"), format!("{before}[confinement]\n{lines}")).unwrap();
    }

    /// SoftHSM has a file for each key, and one for the token.
    fn keys(&self) -> usize {
        let token = fs::read_dir(self.at("hsm/tokens")).unwrap().next().unwrap().unwrap().path();
        let files = fs::read_dir(token).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| file.extension().is_some_and(|kind| kind == "object")).count() - 1
    }
}

fn report(output: &Output) -> Value {
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(output.status.code(), Some(if report["qualified"] == true { 0 } else { 78 }), "{output:?}");
    assert!(!report.to_string().contains(PIN));
    report
}

fn failed(report: &Value) -> Vec<&str> {
    let checks = report["checks"].as_array().unwrap().iter();
    checks.filter(|check| check["passed"] == false).map(|check| check["name"].as_str().unwrap()).collect()
}

fn denials<'a>(report: &'a Value, field: &str) -> Vec<&'a str> {
    report["denials"].as_array().expect("strace").iter().filter_map(|denial| denial[field].as_str()).collect()
}

#[test]
fn softhsm_will_do_and_keeps_only_the_keys_that_it_had() {
    let site = Site::new(None);
    site.confine(&format!("read_paths = {:?}\n", libraries::outside_the_system(MODULE)));
    let report = site.qualify();
    assert!(report["qualified"] == true && report["identity"] == "token", "{report}");
    assert_eq!(denials(&report, "what"), [""; 0]);
    assert!(site.keys() == 0 && !site.at("data").exists() && fs::read_dir(site.at("tmp")).unwrap().count() == 0);

    assert!(site.signer(&["init"]).output().unwrap().status.success());
    let text = String::from_utf8(site.signer(&["qualify"]).output().unwrap().stdout).unwrap();
    assert!(text.contains("ECDHs") && text.ends_with("This backend will do.\n"), "{text}");
    let own_label = site.signer(&["qualify", "--trial=holdfast"]).output();
    assert_eq!(own_label.unwrap().status.code(), Some(64));
    assert!(site.keys() == 3 && site.signer(&["check"]).output().unwrap().status.success());
}

#[test]
fn a_slow_token_limits_the_payments() {
    let report = Site::new(Some("one-at-a-time\nslow-sign 50\nslow-derive 50")).qualify();
    let speed = |name: &str| report["speed"][format!("{name}_per_second")].as_f64().unwrap();
    // The token answers 20 calls a second, and an ECDH takes more than one.
    assert!(speed("signatures") <= 20.0 && speed("ecdh") <= 16.0 && speed("received") > 0.0, "{report}");
    assert!(speed("received") < speed("forwards").min(speed("signatures")), "{report}");
}

#[test]
fn a_token_without_plain_ecdh_will_do_for_a_sealed_identity() {
    let site = Site::new(Some("no-null-kdf"));
    let report = site.qualify();
    assert!(report["qualified"] == true && report["identity"] == "sealed", "{report}");
    assert_eq!((failed(&report), site.keys()), (vec!["identity token"], 0));
}

#[test]
fn the_lines_that_it_prints_allow_what_was_denied() {
    let site = Site::new(Some("reads /etc/a\"ä.conf\nwrites /log/new\nconnects 1792\nreads-to-create /etc/b\nudev"));
    for file in ["a\"ä.conf", "b"] {
        fs::write(site.at("root/etc").join(file), "").unwrap();
    }
    let mut report = site.qualify();
    let (denied, root) = (denials(&report, "what"), site.at("root").display().to_string());
    for what in
        [&format!("reading {root}/etc/a\"ä.conf"), &format!("writing {root}/log"), "TCP port 1792", "a netlink socket"]
    {
        assert!(denied.contains(&what), "{what}: {report}");
    }
    // A library stops at its first failure, so each round may show more.
    let mut lines = std::collections::BTreeMap::new();
    for _ in 0..6 {
        lines.extend(denials(&report, "allow").iter().map(|line| (line[..9].to_owned(), format!("{line}\n"))));
        site.confine(&lines.values().cloned().collect::<String>());
        report = site.qualify();
        if failed(&report).is_empty() {
            return assert!(lines["read_path"].contains("/etc/b") && site.keys() == 0, "{lines:?}");
        }
    }
    panic!("{lines:?}: {report}");
}

/// The real libudev runs inside the confinement.
#[test]
fn the_paths_that_we_ship_for_usb_let_libudev_find_devices() {
    let site = Site::new(Some("udev"));
    let shipped = include_str!("../../../deploy/systemd/examples/holdfast-signer.service.d/vendor-usb.conf");
    let table: String = shipped.lines().filter_map(|line| Some(format!("{}\n", line.strip_prefix("#   ")?))).collect();
    let mut table = table.parse::<toml::Table>().unwrap()["confinement"].as_table().unwrap().clone();
    // A machine without USB lacks some of them.
    for paths in table.iter_mut().filter_map(|(_, value)| value.as_array_mut()) {
        paths.retain(|path| fs::exists(path.as_str().unwrap()).unwrap());
    }
    site.confine(&table.to_string());
    let report = site.qualify();
    assert_eq!(failed(&report), [""; 0], "{report}");
    site.confine(&table.to_string().replace("\"/sys/bus\", ", ""));
    let report = site.qualify();
    assert!(failed(&report) == ["login"] && denials(&report, "what").contains(&"reading /sys/bus"), "{report}");
}

#[test]
fn a_wrong_pin_is_tried_once() {
    let site = Site::new(Some(""));
    write_private(&site.at("hsm/pin"), "wrong-pin");
    let report = site.qualify();
    assert!(failed(&report) == ["login"] && !report.to_string().contains("wrong-pin"), "{report}");
    assert_eq!(fs::read_to_string(site.at("hsm/logins")).unwrap(), ".");
}

#[test]
fn a_crash_of_the_library_is_reported_with_the_keys_that_it_leaves() {
    let report = Site::new(Some("crash")).qualify();
    assert_eq!(failed(&report), ["process", "leftovers"], "{report}");
}

#[test]
fn it_works_without_strace() {
    let site = Site::new(None);
    let qualify = || report(&site.signer(&["qualify", "--json"]).env("PATH", site.at("root")).output().unwrap());
    let missing = qualify();
    // Where tracing is forbidden, it fails at once.
    fs::write(site.at("root/strace"), "#!/bin/sh\nexit 1\n").unwrap();
    fs::set_permissions(site.at("root/strace"), fs::Permissions::from_mode(0o755)).unwrap();
    for report in [missing, qualify()] {
        assert!(report["qualified"] == true && report["denials"].is_null(), "{report}");
    }
}

#[test]
fn after_ctrl_c_it_ends_only_when_its_keys_and_folders_are_gone() {
    let site = Site::new(Some(""));
    fs::write(site.at("hsm/hang"), "").unwrap();
    let mut qualify = site.signer(&["qualify"]).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the throwaway node key", || site.keys() == 2);
    kill_process(Pid::from_child(&qualify), Signal::INT).unwrap();
    let mut said = BufReader::new(qualify.stderr.take().unwrap()).lines();
    assert!(said.next().unwrap().unwrap().contains("until the trial has removed its keys"));
    fs::remove_file(site.at("hsm/hang")).unwrap();
    assert_eq!(qualify.wait().unwrap().code(), Some(75));
    assert_eq!((site.keys(), fs::read_dir(site.at("tmp")).unwrap().count()), (0, 0));
}
