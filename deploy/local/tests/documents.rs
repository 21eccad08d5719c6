//! Checks that the documentation matches the code, and that its links work.

#[path = "documents/alerts.rs"]
mod alerts;
#[path = "documents/findings.rs"]
mod findings;
#[path = "documents/output/mod.rs"]
mod output;
#[path = "documents/sources.rs"]
mod sources;
#[path = "documents/words.rs"]
mod words;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

const FRONT: &str = include_str!("../../../node/front/src/config.toml");
const GATEWAY: &str = include_str!("../../../node/gateway/src/config.toml");
const NODE: &str = include_str!("../../../node/config/src/config.toml");
const SIGNER: &str = include_str!("../../../signer/src/config.toml");

/// `HOLDFAST_WRITE_DOCS=1` writes the page.
#[test]
fn the_configuration_reference_matches_the_programs() {
    let page = format!(
        "# Configuration\n\n\
         Each program reads one TOML file, and checks all of it before it starts anything. Unknown keys are errors. Lines that\n\
         start with `#` and no space are optional keys with their defaults.\n\n\
         Environment variables override the file, or replace the default one: `HOLDFAST_NODE__API__LISTEN` is `listen` in `[api]`.\n\
         The other prefixes are `HOLDFAST_SIGNER`, `HOLDFAST_FRONT`, `HOLDFAST_GATEWAY` and, for `cli.toml`, `HOLDFAST_CLI`. Write `aws-kms` as `AWS_KMS`.\n\
         A list is `a,b`, or TOML such as `[\"a\", \"b\"]`, which `postgres.host` and `[[bitcoind]]` need. Relative paths start at\n\
         the file's folder. Secrets stay in files. A front also reads `HOLDFAST_FRONT_<TABLE>_<KEY>`.\n\n\
         *Generated from the `config.toml` of each program. Edit that file, not this page.*\n\n\
         ## The signer: `holdfast-signer config`\n\n```toml\n{SIGNER}```\n\n\
         ## A replica: `holdfast-node config`\n\n```toml\n{NODE}```\n\n\
         ## A front: `holdfast-front config`\n\n```toml\n{FRONT}```\n\n\
         ## A gateway: `holdfast-gateway config`\n\n```toml\n{GATEWAY}```\n"
    );
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == page,
        "docs/reference/configuration.md is out of date: run this test with HOLDFAST_WRITE_DOCS=1"
    );
}

/// Checks every relative link in every page: the file must exist, and so must the heading, if the link names one.
#[test]
fn every_link_resolves() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let pages = pages(&root);
    assert!(pages.len() > 20, "{pages:?}");
    let mut broken = Vec::new();
    for page in &pages {
        let text = without_code(&fs::read_to_string(page).unwrap());
        for link in ["](", "src=\"", "srcset=\"", "href=\""].iter().flat_map(|start| text.split(start).skip(1)) {
            let link = link.split([')', '"', ' ']).next().unwrap();
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let found = target.exists() && (heading.is_empty() || headings(&target).contains(heading));
            if !found {
                broken.push(format!("{}: {link}", page.strip_prefix(&root).unwrap().display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// Checks every `holdfast ...` command in the pages: the program must have the command and its options.
#[test]
fn every_command_in_the_pages_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let reference = root.join("docs/reference/cli");
    let commands: BTreeMap<String, BTreeSet<String>> =
        pages(&reference).iter().flat_map(|page| options(page)).collect();
    assert!(commands.len() > 60, "{commands:?}");
    let mut wrong = Vec::new();
    let mut seen = 0;
    for page in pages(&root).iter().filter(|page| !page.starts_with(&reference)) {
        for line in code(&fs::read_to_string(page).unwrap()) {
            let words: Vec<&str> =
                line.split_whitespace().map(|word| word.trim_matches(&['(', ')', '$', '[', ']', '"'][..])).collect();
            for (at, program) in words.iter().enumerate().filter(|(_, word)| commands.contains_key(**word)) {
                // In other places, the word can be the name of a package, a user or a unit.
                let begins = at == 0 || ["--", "|", "&&", ";"].contains(&words[at - 1]);
                let known = words.get(at + 1).is_some_and(|next| commands.contains_key(&format!("{program} {next}")));
                if !begins && !known {
                    continue;
                }
                seen += 1;
                if let Err(why) = check(&commands, &words[at..]) {
                    wrong.push(format!("{}: {why}: {line}", page.strip_prefix(&root).unwrap().display()));
                }
            }
        }
    }
    assert!(seen > 100, "only {seen} commands found");
    assert!(wrong.is_empty(), "commands that do not exist:\n{}", wrong.join("\n"));
}

/// Pages quote error messages so that readers can search for them. A program must still print each of them.
#[test]
fn quoted_messages_are_in_the_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let sources = ["node", "signer", "proto"].iter().flat_map(|folder| files(&root.join(folder), ".rs"));
    let sources = sources.filter(|file| file.strip_prefix(&root).unwrap().iter().any(|part| part == "src"));
    let sources: String = sources.map(|file| fs::read_to_string(file).unwrap()).collect();
    // Joins strings that continue on the next line.
    let sources: String = sources.split("\\\n").map(|part| part.trim_start_matches(' ')).collect();
    let mut unknown = Vec::new();
    let mut seen = 0;
    for page in pages(&root) {
        let text = fs::read_to_string(&page).unwrap();
        let tables = text.split("\n\n").filter(|part| {
            ["| the message contains", "| the signer says", "| the log says"].iter().any(|head| part.starts_with(head))
        });
        for cell in tables.flat_map(|table| table.lines().skip(2)).filter_map(|row| row.split('|').nth(1)) {
            for message in cell.split('`').skip(1).step_by(2) {
                seen += 1;
                if !sources.contains(message) {
                    unknown.push(format!("{}: {message}", page.strip_prefix(&root).unwrap().display()));
                }
            }
        }
    }
    assert!(seen > 20, "only {seen} messages found");
    assert!(unknown.is_empty(), "messages that no program prints:\n{}", unknown.join("\n"));
}

/// Each command on a program's reference page, with its options and those of every command.
fn options(page: &Path) -> Vec<(String, BTreeSet<String>)> {
    let text = fs::read_to_string(page).unwrap();
    let mut sections = text.split("\n## ");
    let program = sections.next().unwrap().split('`').nth(1).unwrap().to_owned();
    let long = |section: &str| -> BTreeSet<String> {
        let rows = section.lines().filter(|line| line.starts_with("| "));
        let words = rows.flat_map(|row| row.split('`')).filter_map(|code| code.split_whitespace().next());
        words.filter(|word| word.starts_with("--")).map(str::to_owned).collect()
    };
    let mut global = BTreeSet::from(["--help".to_owned(), "--version".to_owned()]);
    let mut found = Vec::new();
    for section in sections {
        match section.strip_prefix('`').and_then(|rest| rest.split('`').next()) {
            Some(command) => found.push((command.to_owned(), &long(section) | &global)),
            None => global.extend(long(section)),
        }
    }
    found.push((program, global));
    found
}

/// Checks a command line. The first of `words` is the program's name.
fn check(commands: &BTreeMap<String, BTreeSet<String>>, words: &[&str]) -> Result<(), String> {
    let is_group = |command: &str| commands.keys().any(|other| other.starts_with(&format!("{command} ")));
    let mut command = words[0].to_owned();
    let mut rest = words[1..].iter();
    while let Some(word) = rest.next() {
        let longer = format!("{command} {word}");
        if commands.contains_key(&longer) {
            command = longer;
        } else if ["|", ">", "#", "&&", ";", "--"].contains(word) {
            break;
        } else if let Some(option) = word.strip_prefix("--") {
            let option = format!("--{}", option.split('=').next().unwrap());
            if !commands[&command].contains(&option) {
                return Err(format!("`{command}` has no {option}"));
            }
            if is_group(&command) && !word.contains('=') && !["--json", "--help", "--version"].contains(&&*option) {
                // Skips the value of an option in front of the command.
                rest.next();
            }
        } else if is_group(&command) && word.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit()) {
            return Err(format!("`{command}` has no command {word}"));
        }
    }
    Ok(())
}

#[test]
fn a_command_that_does_not_exist_is_noticed() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli/holdfast.md");
    let commands = options(&page).into_iter().collect();
    let check = |line: &str| check(&commands, &line.split(' ').collect::<Vec<_>>());
    for wrong in [
        "holdfast nonsense",
        "holdfast --json nonsense",
        "holdfast channel nonsense",
        "holdfast order sign nonsense",
        "holdfast invoice 5sat",
        "holdfast channel list --nonsense",
    ] {
        assert!(check(wrong).is_err(), "{wrong}");
    }
    for right in ["holdfast channel", "holdfast --config x --json channel list", "holdfast invoice create 5sat tea"] {
        assert_eq!(check(right), Ok(()), "{right}");
    }
}

/// All code on a page: the lines of code blocks, joined where a line ends with a backslash, and code within sentences.
fn code(page: &str) -> Vec<String> {
    let joined = page.replace("\\\n", " ");
    let mut found = Vec::new();
    for (at, part) in joined.split("```").enumerate() {
        let (blocks, prose): (Vec<&str>, Vec<&str>) =
            part.lines().partition(|line| at % 2 == 1 || line.starts_with("    "));
        found.extend(blocks.into_iter().map(str::to_owned));
        found.extend(prose.join(" ").split('`').skip(1).step_by(2).map(str::to_owned));
    }
    found
}

fn pages(folder: &Path) -> Vec<PathBuf> {
    files(folder, ".md")
}

/// All files below `folder` whose names end with `end`, except build results and hidden folders.
fn files(folder: &Path, end: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && !["target", "vendor"].contains(&name.as_str()) {
            found.extend(files(&path, end));
        } else if name.ends_with(end) {
            found.push(path);
        }
    }
    found
}

/// Code can look like a link, for example `[u8](x)`.
fn without_code(page: &str) -> String {
    let prose = page.split("```").step_by(2).collect::<String>();
    prose.split('`').step_by(2).collect()
}

/// The anchors that GitHub creates for a page's headings.
fn headings(page: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(page).unwrap();
    text.lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// A restart helps only after exit code 69, when another part was unavailable. docs/reference/errors.md lists all exit
/// codes except 64, which means wrong usage.
#[test]
fn systemd_units_do_not_restart_after_errors_that_a_restart_cannot_fix() {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/errors.md")).unwrap();
    let ends = page.split("## The program does not start").nth(1).unwrap().split("\n#").next().unwrap();
    let rows: Vec<Vec<&str>> =
        ends.lines().filter(|line| line.starts_with("| ")).skip(1).map(|line| line.split(" | ").collect()).collect();
    assert!(rows.len() > 10, "{rows:?}");
    for (unit, program) in [
        (include_str!("../../systemd/holdfast-node.service"), "replica"),
        (include_str!("../../systemd/holdfast-signer.service"), "signer"),
        (include_str!("../../systemd/holdfast-front.service"), "front"),
        (include_str!("../../systemd/holdfast-gateway.service"), "gateway"),
    ] {
        let of_program = rows.iter().filter(|row| row[1].split(", ").any(|name| name == program || name == "all"));
        let codes = of_program.flat_map(|row| row[2].split(", ")).filter(|code| *code != "69").chain(["64"]);
        let listed = unit.lines().find_map(|line| line.strip_prefix("RestartPreventExitStatus=")).unwrap();
        let (listed, codes): (BTreeSet<&str>, BTreeSet<&str>) = (listed.split(' ').collect(), codes.collect());
        assert_eq!(listed, codes, "{program}");
    }
}
