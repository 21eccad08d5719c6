//! Runs `make test-extended` and `make release` in a small repository with the real Makefile and scripts.
//!
//! The real checks take hours, so a shell script replaces cargo. It passes, fails or is interrupted as each test asks.

use std::{
    env, fs,
    os::unix::process::CommandExt,
    process::{Command, Output},
};

use tempfile::TempDir;

/// Notes which check has called it, and then runs the commands in the variable with that check's name.
const CARGO: &str = r#"
case "$*" in
  *p2_no_crash_closes*) check=crashes ;;
  *thefts::adversary*) check=adversary ;;
  *) check=ldk ;;
esac
echo "cargo runs $check"
eval "$(printenv $check)"
echo 'test result: ok. 1 passed'
"#;
const THREE: &str = "make test-extended ONLY=ldk,crashes,adversary";

#[test]
fn a_second_call_continues_where_the_first_was_stopped() {
    for signal in ["INT", "KILL"] {
        let repository = Repository::new();
        let first = repository.run(&format!("crashes='kill -{signal} 0' {THREE}"));
        assert!(!first.success && first.checks().contains(&"ldk"));

        let second = repository.run(THREE);
        assert_eq!(second.checks(), ["crashes", "adversary"]);
        assert!(second.success && !second.text.contains("earlier failures"));

        let third = repository.run(THREE);
        assert!(third.success && third.checks().is_empty());
    }
}

#[test]
fn a_failed_check_is_repeated_last_and_its_failure_stays_visible() {
    let repository = Repository::new();
    let first = repository.run("ldk='exit 1' make test-extended ONLY=ldk,crashes");
    assert!(!first.success && first.row("ldk").starts_with("failed"));

    let second = repository.run(THREE);
    assert_eq!(second.checks(), ["adversary", "ldk"]);
    assert!(second.success && second.row("ldk").ends_with("earlier failures: 1"));
}

#[test]
fn a_check_that_runs_no_test_fails() {
    let [call, idle, busy] = ["Finished test profile", "test result: ok. 0 passed", "test result: ok. 2 passed"];
    for (lines, passes) in [
        (&[call, idle][..], false),
        (&[call, idle, call, busy], false),
        (&[call, busy, call, idle], false),
        (&[call, call, idle, busy, idle], true),
    ] {
        let prints = lines.join("; echo ");
        let run = Repository::new().run(&format!("ldk='echo {prints}; exit' make test-extended ONLY=ldk"));
        assert_eq!((run.success, run.row("ldk").contains("no test matched")), (passes, !passes), "{lines:?}");
    }
}

#[test]
fn a_result_counts_only_for_the_files_of_its_commit() {
    let repository = Repository::new();
    let check = "make test-extended ONLY=crashes";
    let edited_meanwhile = repository.run(&format!("crashes='touch new' {check}"));
    assert_eq!(edited_meanwhile.row("crashes"), "not run");
    for change in ["echo 1 >new", "echo 2 >new", "rm new", "touch new", "git add new && git commit --message next"] {
        let run = repository.run(&format!("{change} && {check}"));
        assert!(run.success && run.checks() == ["crashes"], "after {change}");
    }
    let back = repository.run(&format!("git checkout HEAD~ && {check}"));
    assert!(back.success && back.checks().is_empty());
}

#[test]
fn a_short_search_says_so_and_does_not_replace_the_full_one() {
    let repository = Repository::new();
    let short = repository.run(&format!("adversary='echo CUT SHORT' {THREE} MINUTES=1"));
    assert!(short.row("adversary").ends_with(" MINUTES=1; searches cut short: 1"));
    assert!(repository.run(&format!("{THREE} MINUTES=1")).checks().is_empty());
    assert_eq!(repository.run(THREE).checks(), ["adversary"]);
}

#[test]
fn budgets_are_short_unless_one_variable_asks_for_those_of_the_targets() {
    let repository = Repository::new();
    let run = |make: &str| repository.run(&format!("adversary='echo got $HOLDFAST_MINUTES $HOLDFAST_SEED' {make}"));
    let short = run(THREE);
    let seed = short.row("got").strip_prefix("0.25 ").unwrap();
    assert!(short.row("adversary").contains("with BUDGET=short "));
    assert!(short.row("adversary").ends_with(&format!(" MINUTES=0.25 SEED={seed}")));

    let full = run(&format!("{THREE} BUDGET=full"));
    assert_eq!(full.checks(), ["crashes", "adversary"]);
    assert!(full.row("adversary").ends_with("with BUDGET=full"));
    assert_eq!([full.row("got"), run("make adversary").row("got")], ["20 1"; 2]);

    let wrong = run(&format!("{THREE} BUDGET=long"));
    assert!(!wrong.success && wrong.text.contains("choose short or full"));
}

#[test]
fn each_search_gets_the_seed_of_its_commit() {
    let repository = Repository::new();
    let tell = "crashes='echo from $HOLDFAST_CRASH_SEED' adversary='echo also $HOLDFAST_SEED'";
    let seeds = [(); 2].map(|()| {
        let run = repository.run(&format!("git commit --allow-empty --message next && {tell} {THREE}"));
        assert_eq!(run.row("from"), run.row("also"));
        assert!(run.row("crashes").ends_with(&format!(" SEED={}", run.row("from"))));
        run.row("from").to_owned()
    });
    assert_ne!(seeds[0], seeds[1]);
}

#[test]
fn only_the_short_budget_runs_a_part_of_a_deployment() {
    let repository = Repository::new();
    // These stand in for root and for the containers.
    let stand_ins = "mkdir bin && ln --symbolic /bin/true bin/unshare && ln --force --symbolic /bin/echo \
        deploy/release/test-layout.sh && git add . && git commit --message stand-ins";
    assert!(repository.run(stand_ins).success);
    for (budget, arguments) in [("short", "target/debug short"), ("full", "target/debug")] {
        let run = repository.run(&format!("PATH=$HOME/bin:$PATH make test-extended ONLY=layout BUDGET={budget}"));
        assert!(run.success && run.text.lines().any(|line| line == arguments), "{budget}");
    }
}

#[test]
fn a_plain_call_keeps_the_full_budget_of_a_check() {
    let (repository, check) = (Repository::new(), "make test-extended ONLY=crashes");
    let fails_late = "crashes='[ $HOLDFAST_CRASH_SEEDS -lt 500 ] || exit 1'";
    for budget in ["BUDGET=full", ""] {
        assert!(repository.run(&format!("{fails_late} {check} {budget}")).row("crashes").starts_with("failed"));
    }
    assert!(repository.run(&format!("{check} BUDGET=full")).success);
    let plain = repository.run(check);
    assert!(plain.checks().is_empty() && plain.row("crashes").contains("BUDGET=full"));
}

#[test]
fn a_dry_run_or_a_wrong_value_leaves_no_result() {
    let repository = Repository::new();
    for (words, why) in [
        ("--dry-run", "option -n"),
        ("--touch", "option -t"),
        ("--keep-going --ignore-errors", "option -i"),
        ("SEEDS=1k", "SEEDS is '1k'"),
        ("MINUTES=0", "MINUTES is '0'"),
        ("SEED=f08", "SEED is 'f08'"),
        ("OPTIMIZE=false", "choose yes or no"),
    ] {
        assert!(repository.run(&format!("{THREE} {words}")).text.contains(why), "{words}");
    }
    assert_eq!(repository.run("make extended-results").row("crashes"), "not run");
}

#[test]
fn a_check_that_cannot_run_names_all_that_it_lacks() {
    let run = Repository::new().run("HOLDFAST_LND=./absent make test-extended ONLY=clients,upgrades FROM=v0");
    assert!(!run.success && run.checks().is_empty());
    for (check, need) in [("clients", "HOLDFAST_LND"), ("clients", "HOLDFAST_RTL"), ("upgrades", "the commit v0")] {
        assert!(run.row(check).starts_with("cannot run") && run.row(check).contains(need), "{need}");
    }
}

#[test]
fn a_release_names_each_check_that_has_not_passed_on_its_commit() {
    let repository = Repository::new();
    let all = repository.run("make extended-results");
    repository.run("crashes='exit 1' make test-extended ONLY=ldk,crashes,upgrades");

    // The repository has nothing to build, so the release ends after its list.
    let release = repository.run("make release");
    let mut expected = all.not_passed();
    expected.retain(|check| *check != "ldk");
    assert_eq!(release.not_passed(), expected);
    for (check, result) in [("ldk", "passed"), ("crashes", "failed"), ("upgrades", "cannot run"), ("ci", "not run")] {
        assert!(release.row(check).starts_with(result), "{check}");
    }

    let next = repository.run("git commit --allow-empty --message next && make release");
    assert!(next.not_passed().contains(&"ldk"));
}

#[test]
fn the_nightly_workflow_has_every_check_that_needs_no_other_node() {
    let workflow = include_str!("../../../.github/workflows/extended.yml");
    let after_key = workflow.rsplit_once("check:\n").unwrap().1;
    let matrix: Vec<_> = after_key.lines().map_while(|line| line.trim().strip_prefix("- ")).collect();
    let all = Repository::new().run("make extended-results");
    let mut expected = all.not_passed();
    expected.retain(|check| !["ci", "clients", "examples"].contains(check) && !check.starts_with("interop-"));
    assert_eq!(matrix, expected);
}

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Self(TempDir::new().unwrap());
        fs::write(repository.0.path().join("cargo.sh"), CARGO).unwrap();
        let setup = repository.run(
            r#"set -e
            cd "$SOURCES"
            cp --recursive --parents Makefile .gitignore deploy/release "$HOME"
            for script in has jobs softhsm test-extended; do cp --parents deploy/local/scripts/$script.sh "$HOME"; done
            cd
            mkdir --parents signer/client/ldk-tests
            for script in system bitcoind without-cover; do ln --symbolic /bin/true deploy/local/scripts/$script.sh; done
            git init --quiet --initial-branch main
            git config user.name test
            git config user.email test@example.com
            git add .
            git commit --quiet --message first"#,
        );
        assert!(setup.success);
        repository
    }

    /// Runs shell commands as a terminal would: in their own process group, which they may signal. They get none of the
    /// variables of the `make` that has started this test.
    fn run(&self, commands: &str) -> Run {
        let folder = self.0.path();
        let Output { status, stdout, stderr } = Command::new("env")
            .args(["--default-signal=INT", "sh", "-c", commands])
            .current_dir(folder)
            .process_group(0)
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap())
            .env("HOME", folder)
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("SOURCES", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
            .env("CARGO", format!("sh '{}/cargo.sh'", folder.display()))
            .output()
            .unwrap();
        let text = String::from_utf8([stdout, stderr].concat()).unwrap();
        println!("$ {commands}\n{text}");
        Run { success: status.success(), text }
    }
}

struct Run {
    success: bool,
    text: String,
}

impl Run {
    /// The checks that have really started, in their order.
    fn checks(&self) -> Vec<&str> {
        self.text.lines().filter_map(|line| line.strip_prefix("cargo runs ")).collect()
    }

    /// The rest of the line that begins with `name`.
    fn row(&self, name: &str) -> &str {
        self.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap().trim()
    }

    fn not_passed(&self) -> Vec<&str> {
        self.row("not passed:").split(' ').collect()
    }
}
