//! Everything in the listing of the last release is still there, except what `removed.txt` and the changelog name.
//!
//! A listing has one fact in each line. It is read from the `.proto` files, and from the reference pages and default
//! configurations, which other tests compare with the programs. `softhsm-tests/tests/upgrades` checks the JSON keys.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
};

/// The one kind of fact that may go, and must not come: a command does not run without this option.
const NEEDS: &str = ": needs ";

const RELEASED: &str = include_str!("91acd22.txt");
const REMOVED: &str = include_str!("removed.txt");

#[test]
fn the_interface_loses_only_what_is_named() {
    let today = listing(&root());
    let released: BTreeSet<_> = RELEASED.lines().collect();
    let has = |start: &str| released.iter().any(|line| line.starts_with(start));
    let kinds = ["proto", "command", "variable", "exit", "setting", "metric", "view"];
    for kind in kinds.into_iter().chain(["route GET /v1", "route GET /holdfast"]) {
        assert!(has(kind), "the listing has no {kind}");
    }
    let gone = released.iter().copied().filter(|line| !line.contains(NEEDS) && !today.contains(*line));
    let is_stricter = |line: &&str| {
        line.split_once(NEEDS).is_some_and(|(command, _)| has(&format!("{command}:"))) && !released.contains(line)
    };
    let broken: BTreeSet<_> = gone.chain(today.iter().map(String::as_str).filter(is_stricter)).collect();
    let named: BTreeSet<_> = REMOVED.lines().filter(|line| !line.is_empty() && !line.starts_with(['#', '['])).collect();
    let unnamed = Vec::from_iter(broken.difference(&named).copied());
    assert!(unnamed.is_empty(), "released and now missing or changed, or newly needed:\n{}", unnamed.join("\n"));
    let stale = Vec::from_iter(named.difference(&broken).copied());
    assert!(stale.is_empty(), "removed.txt names lines that have not changed:\n{}", stale.join("\n"));
}

#[test]
fn the_changelog_names_each_removal() {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let newest = changelog.split("\n## ").nth(1).unwrap();
    let mut lines = REMOVED.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    assert!(lines.peek().is_none_or(|first| first.starts_with('[')), "removed.txt must begin with a heading");
    for words in lines.filter_map(|line| line.strip_prefix('[')?.strip_suffix(']')) {
        assert!(newest.contains(words), "the changelog's newest version does not mention {words}");
    }
}

/// `HOLDFAST_RELEASE` names a folder with the sources of a release. The listing gets that folder's name.
#[test]
#[ignore = "a part of `make release-fixtures`"]
fn write_the_listing_of_a_release() {
    let release = PathBuf::from(env::var_os("HOLDFAST_RELEASE").expect("HOLDFAST_RELEASE is set"));
    let file = root().join("deploy/local/tests/interface").join(release.file_name().unwrap()).with_extension("txt");
    assert!(!file.exists(), "{} must stay as it is", file.display());
    let facts = listing(&release);
    fs::write(file, facts.into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn listing(root: &Path) -> BTreeSet<String> {
    let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
    let mut all = BTreeSet::new();
    for file in ["node/v1/node", "signer/v1/signer", "signer/v1/error", "front/v1/front"] {
        all.extend(statements(&read(&format!("proto/proto/holdfast/{file}.proto"))));
    }
    for program in ["holdfast", "holdfast-front", "holdfast-gateway", "holdfast-node", "holdfast-signer"] {
        all.extend(commands(program, &read(&format!("docs/reference/cli/{program}.md"))));
    }
    for (program, folder) in [("node", "node/config"), ("front", "node/front"), ("signer", "signer")] {
        all.extend(settings(program, &read(&format!("{folder}/src/config.toml"))));
    }
    all.extend(settings("gateway", &read("node/gateway/src/config.toml")));
    all.extend(settings("init", &read("node/cli/src/commands/init/example.toml")));
    for package in ["chain", "invoices", "ln", "router", "ver", "wallet"] {
        all.extend(statements(&read(&format!("node/gateway/proto/{package}rpc.proto"))));
    }
    all.extend(own_routes(&read("docs/reference/openapi.json")));
    all.extend(lnd_routes(&read("node/gateway/src/lnd/mod.rs")));
    let exits = read("proto/ops/src/exit.rs");
    let exits = exits.lines().filter_map(|line| line.trim().strip_suffix(',').filter(|code| code.contains(" = ")));
    all.extend(exits.map(|code| format!("exit {code}")));
    all.extend(metrics(&read("docs/reference/metrics.md")));
    all.extend(views(&read("docs/reference/sql.md")));
    all
}

/// Every call, field and enum value, with its type and number and the blocks around it.
fn statements(proto: &str) -> Vec<String> {
    let code: Vec<_> = proto.lines().flat_map(|line| line.split("//").take(1)).collect();
    let (mut blocks, mut found) = (Vec::new(), Vec::new());
    // A route has braces between its quotes.
    let mut is_quoted = false;
    let ends = |c: char| {
        is_quoted ^= c == '"';
        c == ';' || !is_quoted && "{}".contains(c)
    };
    for piece in code.join(" ").split_inclusive(ends) {
        let words: Vec<_> = piece.trim_end_matches(['{', '}', ';']).split_whitespace().collect();
        match (piece.chars().last(), &words[..]) {
            (Some('{'), ["rpc", call, ..]) => {
                found.push(format!("proto {}: {}", blocks.join("."), words.join(" ")));
                blocks.push((*call).to_owned());
            }
            (Some('{'), [.., name]) | (Some(';'), ["package", name]) => blocks.push((*name).to_owned()),
            (Some('}'), _) => drop(blocks.pop()),
            (_, [] | ["syntax" | "import" | "reserved", ..]) => {}
            _ => {
                // A field may become deprecated.
                let words: Vec<_> = words.into_iter().take_while(|word| !word.starts_with('[')).collect();
                found.push(format!("proto {}: {}", blocks.join("."), words.join(" ")));
            }
        }
    }
    found
}

/// Every route of our own REST API, with its call and the role that a token needs.
fn own_routes(openapi: &str) -> Vec<String> {
    let (openapi, mut found) = (openapi.parse::<serde_json::Value>().unwrap(), Vec::new());
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let [call, about] = ["operationId", "description"].map(|key| operation[key].as_str().unwrap());
            let role = about.split_once("Needs the role `").and_then(|(_, rest)| rest.split('`').next()).unwrap();
            found.push(format!("route {} {path}: {call} for {role}", method.to_uppercase()));
        }
    }
    found
}

/// The same for LND's API, from the rows `Role Call handler "route"...;` of the gateway's table.
fn lnd_routes(source: &str) -> Vec<String> {
    let table = source.split_once("\ncalls! {").and_then(|(_, rest)| rest.split_once("\n}")).expect("the table").0;
    let mut found = Vec::new();
    for row in table.split(';').filter_map(|row| row.rsplit("{\n").next()) {
        if let [role, call, ..] = row.split_whitespace().collect::<Vec<_>>()[..] {
            let routes = row.split('"').skip(1).step_by(2);
            found.extend(routes.map(|route| format!("route {route}: {call} for {}", role.to_lowercase())));
        }
    }
    found
}

/// Every command with its options, the options that it needs, and each number of arguments that it accepts.
fn commands(program: &str, page: &str) -> Vec<String> {
    let words = page.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let variables = words.filter(|word| word.starts_with("HOLDFAST_"));
    let mut found: Vec<_> = variables.map(|name| format!("variable {program} {name}")).collect();
    for section in page.split("\n## ").skip(1) {
        let command = section.strip_prefix('`').and_then(|rest| rest.split('`').next()).unwrap_or(program);
        let mut add = |fact: String| found.push(format!("command {command}: {fact}"));
        let (mut least, mut most) = (0, 0);
        for cell in section.lines().filter_map(|line| line.strip_prefix("| `")?.split("` | ").next()) {
            if cell.starts_with('-') {
                let value = if cell.contains('<') { " VALUE" } else { "" };
                cell.split("`, `")
                    .flat_map(|name| name.split(' ').take(1))
                    .for_each(|name| add(format!("{name}{value}")));
            } else {
                least += usize::from(cell.starts_with('<'));
                most += 1;
            }
        }
        if let Some(usage) = section.lines().find(|line| line.starts_with(&format!("    {command}"))) {
            usage.split(' ').filter(|word| word.starts_with("--")).for_each(|name| add(format!("needs {name}")));
            (least..=most).for_each(|count| add(format!("runs with {count} arguments")));
        }
    }
    found
}

/// Every key of a default configuration, also those in comments.
fn settings(program: &str, file: &str) -> Vec<String> {
    let mut table = "";
    let mut found = Vec::new();
    for line in file.lines().map(|line| line.trim_start_matches(['#', ' '])) {
        let is_name = |name: &&str| !name.is_empty() && !name.contains([' ', '`']);
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).filter(is_name) {
            table = name.trim_matches(['[', ']']);
        } else if let Some(key) = line.split_once(" = ").map(|(key, _)| key).filter(is_name) {
            // The keys of this table are the names of operators.
            found
                .push(format!("setting {program} [{table}] {}", if table == "operators.roles" { "NAME" } else { key }));
        }
    }
    found
}

/// Every metric with its type, and each of its labels.
fn metrics(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (metric, kind) in rows(page).filter(|(metric, _)| metric.starts_with("holdfast_")) {
        let mut parts = metric.split(['{', ',', '}']).filter(|part| !part.is_empty());
        let name = parts.next().unwrap();
        found.push(format!("metric {name}: {kind}"));
        found.extend(parts.map(|label| format!("metric {name}: label {}", label.trim())));
    }
    found
}

/// Every column with its position, on which `SELECT *` depends, and its type.
fn views(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for section in page.split("\n### ").skip(1) {
        let view = section.lines().next().unwrap();
        found.extend(rows(section).zip(1..).map(|((column, kind), at)| format!("view {view}: {at} {column} {kind}")));
    }
    found
}

/// The first two cells of the table rows that begin with code.
fn rows(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((name, rest.split(" |").next()?))
    })
}
