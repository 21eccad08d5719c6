//! The scripts behind `make test`, `make test-rest` and `make flakes` run the right tests, and name those that they skip.

use std::{env, process::Command};

/// Copies the scripts, and gives them a small workspace. Its cargo lists the tests, or prints those that it would run.
const PRELUDE: &str = r#"
    exec 2>&1
    mkdir bin
    cp "$SOURCES"/scripts/{*.sh,needs.txt} bin
    PATH=$HOME/bin:$PATH
    fake() { printf '#!/usr/bin/env bash\n%s\n' "$2" >"bin/$1"; chmod +x "bin/$1"; }
    fake cargo 'all=$*; case $all in
        *--list) cat ~/listing ;;
        *) echo "runs ${all#*--exact }."; echo "test result: ok. 1 passed" ;;
    esac'
    printf '%s\n' 'package ends' 'kill::one: test' 'takeovers::cut_off::two: test' '2 tests, 0 benchmarks' \
        'package rules' 'quick: test' 'search::slow: test' 'package tools' 'script: test' 'package new' 'search::any: test' >listing
    printf '%s\n' '# A comment.' 'ends: only' '  kill::' '' 'tools: only' 'rules: except' '  search::' >bin/suites.txt
"#;

#[test]
fn each_test_is_in_exactly_one_suite() {
    expect("CI=true test.sh --suite test --", 0, "runs kill::one quick search::any.");
    expect("CI=true test.sh --suite test-rest --", 0, "runs takeovers::cut_off::two search::slow script.");
    expect("CI=true test.sh --", 0, "runs kill::one takeovers::cut_off::two quick search::slow script search::any.");
}

#[test]
fn a_mistake_in_the_list_fails_both_suites() {
    for (line, complaint) in [
        ("  renamed", "no test matches rules renamed"),
        ("  kill::", "no test matches rules kill::"),
        ("gone: only", "no package gone has tests"),
        ("ends: except", "ends has two headings"),
        ("new: all", "\"new: all\" is no heading"),
    ] {
        for suite in ["test", "test-rest"] {
            expect(&format!("echo '{line}' >>bin/suites.txt; test.sh --suite {suite} --"), 1, complaint);
        }
    }
}

#[test]
fn a_failed_build_a_failed_test_and_an_empty_choice_fail_the_run() {
    expect("fake cargo 'cat ~/listing; exit 101'; test.sh --suite test --", 101, "");
    expect("fake cargo '[[ $* == *--list ]] || exit 101; cat ~/listing'; test.sh --suite test --", 101, "");
    expect("true >listing; test.sh --", 1, "no test has run");
}

#[test]
fn a_test_that_cannot_run_is_skipped_and_named_only_by_its_own_suite_and_outside_ci() {
    let lacking = "fake has.sh false";
    let rest = expect(&format!("{lacking}; test.sh --suite test-rest --"), 0, "runs search::slow script.");
    let note = rest.split_once("NOT RUN, because this machine lacks network-namespaces").expect(&rest).1;
    assert!(note.ends_with(":\n  takeovers::cut_off::\n"), "{rest}");

    assert!(!expect(&format!("{lacking}; test.sh --suite test --"), 0, "runs kill::one").contains("NOT RUN"));
    expect(&format!("{lacking}; CI=true test.sh --suite test-rest --"), 0, "runs takeovers::cut_off::two");
}

#[test]
fn flakes_tries_each_seed_and_says_how_to_repeat_a_failure() {
    let setup = r#"printf '%s\n' 'holdfast-softhsm-tests: only' '# P3' '  kill:: p3_' 'rules: except' '  search::' >bin/suites.txt
        fake test.sh 'echo "$HOLDFAST_DELAYS: $*."; case $HOLDFAST_DELAYS in
            5) echo "        FAIL [   8.120s] (1/2) holdfast-softhsm-tests::deployments kill::one"; exit 100 ;;
            6) echo "test kill::two ... FAILED"; exit 101 ;;
            9) exit 101 ;;
        esac'"#;
    let flakes = |settings: &str, code, text| expect(&format!("{setup}; {settings}"), code, text);
    flakes("SEED=1 flakes.sh", 0, "3: --workspace --test deployments -- kill:: p3_.\nno test has failed");
    flakes("SEED=1 RUNS=1 flakes.sh tor", 0, "== seed 1\n1: --workspace --test deployments -- tor.\nno test");
    let repeats = ":\n  make flakes ONLY=kill::one SEED=5 RUNS=1\n  make flakes ONLY=kill::two SEED=6 RUNS=1\n";
    flakes("SEED=4 RUNS=4 flakes.sh", 1, repeats);
    flakes("SEED=9 flakes.sh", 1, "seed 9 has ended before any test failed");
    for runs in ["0", "9223372036854775807"] {
        expect(&format!("RUNS={runs} flakes.sh"), 64, "pass a whole number from 1 to");
    }
}

#[test]
fn the_processor_time_includes_orphans() {
    // The orphan works for 0.6 s, and the command ends only after it has been reaped.
    let script = r#"fake orphan 'exec perl -e "1 until (times)[0] + (times)[1] > 0.6"'
        timed.sh bash -c 'pid=$(orphan >/dev/null & echo $!); while [ -e /proc/$pid ]; do sleep 0.2; done; exit 7'"#;
    let printed = expect(script, 7, "Processor time: ");
    assert!(!printed.contains("time: 0 s"), "{printed}");
}

#[test]
fn no_orphan_stays_frozen() {
    let freeze = r#"orphan & until grep -q "(stopped)" /proc/$!/status; do sleep 0.1; done"#;
    // The command ends by itself, or somebody ends the script.
    for end in ["true", "kill -TERM $PPID; exec sleep 90"] {
        let run = format!("timed.sh bash -c '{freeze}; {end}' | timeout 60 cat");
        expect(&format!("fake orphan 'kill -STOP $$; echo thawed'; {run}"), 0, "thawed");
    }
}

/// Runs the script in a new home folder, checks its exit code and a part of its output, and returns the output.
#[track_caller]
fn expect(script: &str, code: i32, text: &str) -> String {
    let home = tempfile::tempdir().unwrap();
    let output = Command::new("bash")
        .args(["-ec", &format!("{PRELUDE}{script}")])
        .current_dir(&home)
        .env_clear()
        .env("PATH", env::var_os("PATH").unwrap())
        .env("HOME", home.path())
        .env("SOURCES", env!("CARGO_MANIFEST_DIR"))
        .env("NEXTEST", "no")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.code() == Some(code) && printed.contains(text), "{}: {printed}", output.status);
    printed
}
