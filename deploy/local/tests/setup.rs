//! The set-up scripts cope with a newcomer's machine, or name the obstacle before the build.

use std::{env, process::Command};

/// Copies the scripts, and defines `fake NAME SCRIPT`, which puts a program on `PATH`. No test can install a package.
const PRELUDE: &str = r#"
    exec 2>&1
    mkdir -p bin deploy/local/scripts
    cp "$SOURCES"/../../Cargo.toml .
    cp "$SOURCES"/scripts/*.sh deploy/local/scripts
    PATH=$HOME/bin:$HOME/deploy/local/scripts:$PATH
    fake() { printf '#!/usr/bin/env bash\n%s\n' "$2" >"bin/$1"; chmod +x "bin/$1"; }
    lacks() { fake has.sh "[[ \$1 != @($1) ]] || grep -qsw \$1 installed"; mv bin/has.sh deploy/local/scripts; }
    fake cargo 'echo "cargo 1.1000.0 {\"target_directory\":\"$HOME/built\"}"'
    fake bitcoind 'echo Bitcoin Core daemon version v30.0.0'
    fake id 'echo 0'
    fake apt-get 'exit 100'
"#;

#[test]
fn the_shells_settings_do_not_reach_the_tests() {
    let script = r#"umask 077; ulimit -Sn 256; ulimit -Hn 1000
        export AWS_PROFILE=work COLUMNS=40
        PGSSLMODE=require RUST_LOG=off LC_TIME=de_DE HOLDFAST_CA=mine HOLDFAST_KEEP=1 NO_PROXY=corp environment.sh \
            bash -c 'echo $(umask) $(ulimit -n) $AWS_PROFILE $COLUMNS $PGSSLMODE $RUST_LOG $LC_TIME $HOLDFAST_CA \
                $HOLDFAST_KEEP $no_proxy'"#;
    expect(script, 0, "0022 1000 1 corp,localhost,127.0.0.1");
}

#[test]
fn only_an_unsuitable_tmpdir_is_replaced() {
    for name in ["a b", &"long".repeat(20)] {
        expect(&format!("mkdir '{name}'; TMPDIR=~/'{name}' environment.sh printenv TMPDIR"), 1, "using /tmp");
    }
    expect("TMPDIR=~/missing environment.sh printenv TMPDIR", 1, "using /tmp");
    expect("TMPDIR=/tmp/. environment.sh printenv TMPDIR", 0, "/tmp/.");
}

#[test]
fn an_old_rust_is_refused_with_a_remedy() {
    expect("fake cargo 'echo cargo 1.85.0'; system.sh build", 69, "rustup update");
}

#[test]
fn an_old_or_missing_bitcoind_is_not_used() {
    expect("bitcoind.sh --find", 0, "bin/bitcoind");
    expect("fake bitcoind 'echo Bitcoin Core version v27.1.0'; bitcoind.sh --find", 1, "28 or newer");
    expect("HOLDFAST_BITCOIND=~/missing system.sh demo", 72, "not an executable");
}

#[test]
fn a_newer_compiler_is_found_or_asked_for() {
    let old = "for name in bitcoind c++ g++-{12..15} clang++; do fake $name false; done";
    expect(&format!("{old}; fake g++-13 true; compiler.sh"), 0, "g++-13");
    expect(&format!("{old}; lacks g++-12; system.sh demo"), 69, "cannot run without g++-12");
}

#[test]
fn a_broken_repository_and_a_conflict_do_not_stop_the_other_packages() {
    let apt = r#"lacks 'git|npm|jq'
        fake apt-get 'case $* in update* | *npm*) exit 100 ;; *--yes*) echo "$@" >installed ;; esac'"#;
    expect(&format!("{apt}; system.sh test-rest && cat installed"), 0, "--no-remove --yes git jq\n");
    expect(&format!("{apt}; CI=true system.sh test-rest"), 69, "cannot run without npm");
}

#[test]
fn make_test_installs_nothing_that_only_the_other_tests_need() {
    let apt = r#"lacks 'chromium|etcd-server|gdb|npm|prometheus|tor'
        fake apt-get 'case $* in *--yes*) echo "$@" >installed ;; esac'"#;
    expect(&format!("{apt}; system.sh test && cat installed"), 0, "--no-remove --yes gdb\n");
    let tools = r#"for tool in example moto npm p11-kit patroni python vault
        do fake $tool.sh "echo $tool >>~/installed"; done
        mv bin/*.sh deploy/local/scripts"#;
    expect(&format!("{tools}; tools.sh test; echo got $(cat installed)."), 0, "got moto.");
    expect(
        &format!("{tools}; tools.sh; echo got $(uniq installed)."),
        0,
        "got moto p11-kit patroni vault python npm example.",
    );
}

#[test]
fn sudo_gets_the_proxy_and_may_refuse() {
    let user = r#"lacks git; fake id 'echo 1000'; fake sudo 'echo "$@"; false'"#;
    expect(&format!("{user}; system.sh test-rest"), 77, "as root: apt-get install --no-install-recommends git");
    expect(&format!("{user}; http_proxy=unused system.sh test-rest"), 77, "--preserve-env=http_proxy");
}

#[test]
fn a_full_disk_is_named_and_an_earlier_build_counts() {
    let disk = "fake df 'echo; echo disk 9000 8000 1000'";
    expect(&format!("{disk}; obstacles.sh 3000"), 69, "built has only 1000 MB free: free 2000 MB");
    expect(&format!("{disk}; mkdir built; fake du 'echo 2000'; obstacles.sh 3000"), 0, "");
    expect("fake bitcoind false; touch .cache; obstacles.sh 1", 69, "set XDG_CACHE_HOME");
}

#[test]
fn a_user_without_a_name_is_refused_with_a_remedy() {
    expect("fake id false; obstacles.sh 1", 69, "add one to /etc/passwd");
}

/// Runs the script in a new home folder, and checks its exit code and a part of its output.
#[track_caller]
fn expect(script: &str, code: i32, text: &str) {
    let home = tempfile::tempdir().unwrap();
    let output = Command::new("bash")
        .args(["-ec", &format!("{PRELUDE}{script}")])
        .current_dir(&home)
        .env_clear()
        .env("PATH", env::var_os("PATH").unwrap())
        .env("HOME", home.path())
        .env("TMPDIR", home.path())
        .env("SOURCES", env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(code) && printed.contains(text), "{}: {printed}", output.status);
}
