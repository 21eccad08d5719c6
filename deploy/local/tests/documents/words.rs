//! Checks that what users read has one word for each thing, as docs/reference/glossary.md defines them.
//!
//! It searches the pages, the programs' messages, their default configurations, the API's comments, the alerts, the
//! dashboards, the status page and the diagrams. The help texts are among the pages, because the reference of the
//! commands is generated from them.
//!
//! Commands, settings and other fixed names may keep a retired word. So it skips code in backquotes, and words that are
//! part of a name, such as `loss-bound`. It cannot notice a synonym that [`RETIRED`] lacks.

use std::{fs, path::Path};

use crate::{files, pages, sources, without_code};

const RETIRED: &[Retired] = &[
    Retired::everywhere(&["limit without authorisation", "limit without an order"], "daily allowance"),
    Retired::everywhere(
        &["cap", "capped", "uncapped", "operator's daily limit", "gateway's daily limit"],
        "daily order limit",
    ),
    Retired::everywhere(&["authorisation", "authorise", "authorised"], "order"),
    Retired::everywhere(&["loss bound", "the bound", "a bound", "signers' bound"], "daily loss limit"),
    Retired::everywhere(&["channel quota"], "channel places"),
    Retired::everywhere(&["forwarding limit"], "daily repayment limit"),
    Retired::everywhere(&["peer proxy", "peer proxies"], "front"),
    Retired::everywhere(&["signer database"], "guard"),
    Retired::everywhere(&["audit log"], "journal"),
    Retired::everywhere(&["switchover", "switches over"], "handover"),
    Retired::everywhere(&["self-test"], "rehearsal"),
    Retired::everywhere(&["emergency sweep"], "rescue"),
    Retired::everywhere(&["headroom"], "room"),
    Retired::everywhere(&["acceptor"], "screener"),
    Retired::everywhere(
        &["peer without a channel", "peers without a channel", "peers without a confirmed channel"],
        "stranger",
    ),
    Retired::everywhere(&["a pass", "the pass", "one-time override"], "override"),
    Retired::everywhere(&["pinned public key", "the pins", "needs pins", "and pins"], "pinned keys"),
    Retired::everywhere(&["authority", "authorities"], "CA"),
    Retired::everywhere(&["coin"], "UTXO"),
    Retired { words: &["description"], write: "machines.toml", within: &["node/cli/src/commands/init"] },
    Retired {
        words: &["token"],
        write: "macaroon",
        within: &[
            "node/gateway/",
            "node/requests/",
            "node/payments/",
            "proto/proto/",
            "docs/how-to/gateway.md",
            "docs/reference/api.md",
            "docs/reference/lnd-api.md",
        ],
    },
    Retired::everywhere(&["channel's monitor"], "channel monitor"),
    Retired::everywhere(&["wallet's reserve"], "wallet reserve"),
    Retired::everywhere(&["watchtower's reserve", "signers' reserve"], "watchtower reserve"),
];

const EXCEPTIONS: &[Exception] = &[
    Exception {
        within: "",
        text: "switchover of postgres",
        reason: "that is Patroni's word for a change of the primary",
    },
    Exception { within: "", text: "certificate authority", reason: "it spells out the abbreviation" },
    Exception {
        within: "proto/src/pki.rs",
        text: "holdfast authority of",
        reason: "the certificates of existing nodes name their issuer so",
    },
    Exception {
        within: "node/",
        text: "the coins that may be spent have only",
        reason: "gateways of version 0.9 recognise this refusal by its words",
    },
    Exception {
        within: "node/gateway/src/commands/token.rs",
        text: "holdfast-gateway token revoke",
        reason: "it is a command to copy",
    },
    Exception {
        within: "node/cli/src/commands/init",
        text: "change its description rather than this file",
        reason: "another header would make each installed file of an existing node differ from its new one",
    },
];

/// Words that users no longer read, and the word that has replaced them.
struct Retired {
    /// These are in lower case, and also match with a plural `s`. An ordinary word is listed only in phrases.
    words: &'static [&'static str],
    write: &'static str,
    /// The words are retired in the files whose paths begin with one of these.
    within: &'static [&'static str],
}

impl Retired {
    const fn everywhere(words: &'static [&'static str], write: &'static str) -> Self {
        Self { words, write, within: &[""] }
    }
}

/// A text that may keep its retired word.
struct Exception {
    /// The exception holds in the files whose paths begin with this.
    within: &'static str,
    /// The text in lower case.
    text: &'static str,
    reason: &'static str,
}

#[test]
fn users_read_no_retired_word() {
    let texts = texts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    assert!(texts.len() > 500, "only {} files found", texts.len());
    let faults = faults(&texts, RETIRED, EXCEPTIONS);
    assert!(faults.is_empty(), "correct these, or add an exception to {}:\n{}", file!(), faults.join("\n"));
}

#[test]
fn a_retired_word_is_noticed_in_each_kind_of_file() {
    let retired = [Retired::everywhere(&["peer proxy"], "front")];
    for (path, content) in [
        ("page.md", "> Start a *Peer\n> proxy*."),
        ("message.rs", "fail(\"start a peer \\\n    proxy\")"),
        ("config.toml", "# Start a peer\n# proxy.\nkey = 1"),
        ("api.proto", "int64 count = 1; // of the peer\n  // proxy's peers"),
        ("alerts.yml", "summary: A peer proxy is down"),
        ("diagram.svg", "<text>Peer proxy</text>"),
    ] {
        let faults = faults(&[Text::new(path, content)], &retired, &[]);
        assert_eq!(faults.len(), 1, "{path}");
        assert!(faults[0].starts_with(&format!("{path}: peer proxy: write \"front\"")), "{faults:?}");
    }
}

#[test]
fn names_code_and_other_folders_may_keep_a_retired_word() {
    let retired = [Retired { words: &["token"], write: "macaroon", within: &["gateway/"] }];
    let count = |path: &str, content: &str| faults(&[Text::new(path, content)], &retired, &[]).len();
    assert_eq!(count("gateway/page.md", "Two tokens, and a token."), 2);
    assert_eq!(count("gateway/page.md", "Run `token new`, and see token-limit, token.key and [this](#token)."), 0);
    assert_eq!(count("gateway/main.rs", "// a token\nlet token = format!(\"Bearer {token}\", map[\"token\"]);"), 0);
    assert_eq!(count("signer/page.md", "Two tokens, and a token."), 0);
}

#[test]
fn an_exception_covers_only_its_text_and_fails_once_it_is_unused() {
    let retired = [Retired::everywhere(&["coin"], "UTXO")];
    let exceptions = [Exception { within: "old.md", text: "toss a coin", reason: "no money" }];
    let found = |path: &str, content: &str| faults(&[Text::new(path, content)], &retired, &exceptions);
    assert_eq!(found("old.md", "Toss a coin."), [""; 0]);
    assert_eq!(found("old.md", "Toss a coin, and spend a coin.").len(), 1);
    assert_eq!(found("old.md", "Spend a UTXO."), ["the exception \"toss a coin\" (no money) is unused: delete it"]);
    assert_eq!(found("new.md", "Toss a coin.").len(), 2);
}

/// What users read of one file.
struct Text {
    /// The file's path in the repository.
    path: String,
    /// Its sentences in lower case, on one line, and without code and emphasis.
    prose: String,
}

impl Text {
    fn new(path: &str, content: &str) -> Self {
        let prose = match path.rsplit('.').next() {
            Some("rs") => messages(content),
            Some("toml") => comments(content, "# "),
            Some("proto") => comments(content, "// "),
            _ => without_code(content),
        };
        let words = prose.split_whitespace().filter(|word| ![">", "#"].contains(word));
        let prose = words.collect::<Vec<_>>().join(" ").replace(['*', '[', ']'], "").to_lowercase();
        Self { path: path.to_owned(), prose }
    }
}

/// The string literals of a Rust file. A single word in lower case is left out, because it is usually a key or a name.
fn messages(source: &str) -> String {
    let literals = sources::string_literals(source).into_iter();
    let messages = literals.filter(|literal| literal.contains(|c: char| c == ' ' || c.is_uppercase()));
    let unwrapped = |message: &str| without_code(&message.replace("\\\n", "").replace("\\n", " "));
    messages.map(unwrapped).collect::<Vec<_>>().join(" | ")
}

/// The comments of a file, which begin with `mark`.
fn comments(source: &str, mark: &str) -> String {
    let lines = source.lines().filter_map(|line| line.split_once(mark)).map(|(_, comment)| comment);
    without_code(&lines.collect::<Vec<_>>().join(" "))
}

fn texts(root: &Path) -> Vec<Text> {
    // The changelog describes earlier versions in their words.
    let pages = pages(root).into_iter().filter(|page| !page.ends_with("CHANGELOG.md"));
    let others = [
        ("node", "config.toml"),
        ("signer", "config.toml"),
        ("node/cli", "example.toml"),
        ("proto", "node.proto"),
        ("deploy/monitoring", "alerts.yml"),
        ("deploy/monitoring", ".json"),
        ("node/api", ".html"),
        ("docs/images", ".svg"),
    ];
    let others = others.into_iter().flat_map(|(folder, end)| {
        let found = files(&root.join(folder), end);
        assert!(!found.is_empty(), "{folder} has no {end}");
        found
    });
    let text = |file: &Path, content: &str| Text::new(file.strip_prefix(root).unwrap().to_str().unwrap(), content);
    let whole = pages.chain(others).map(|file| text(&file, &fs::read_to_string(&file).unwrap()));
    whole.chain(sources::of_programs(root).into_iter().map(|(file, source)| text(&file, &source))).collect()
}

/// Describes each use of a retired word, and each exception that no text needs.
fn faults(texts: &[Text], retired: &[Retired], exceptions: &[Exception]) -> Vec<String> {
    let mut faults = Vec::new();
    let mut unused: Vec<&Exception> = exceptions.iter().collect();
    for Text { path, prose } in texts {
        let applies = |exception: &Exception| path.starts_with(exception.within) && prose.contains(exception.text);
        unused.retain(|exception| !applies(exception));
        let rest =
            exceptions.iter().filter(|it| applies(it)).fold(prose.clone(), |rest, it| rest.replace(it.text, "…"));
        for row in retired.iter().filter(|row| row.within.iter().any(|start| path.starts_with(start))) {
            for word in row.words {
                for at in occurrences(&rest, word) {
                    let context = &rest[rest.floor_char_boundary(at.saturating_sub(30))..];
                    let context = &context[..context.floor_char_boundary(80)];
                    faults.push(format!("{path}: {word}: write \"{}\" in: {context}", row.write));
                }
            }
        }
    }
    let delete = |it: &Exception| format!("the exception \"{}\" ({}) is unused: delete it", it.text, it.reason);
    faults.extend(unused.into_iter().map(delete));
    faults
}

/// Finds `word` and its plural, unless they are part of a longer word, a name, a path, an anchor or a placeholder.
fn occurrences(prose: &str, word: &str) -> Vec<usize> {
    let joins = |c: char| c.is_alphanumeric() || "-_/#{}".contains(c);
    let stands_alone = |at: &usize| {
        let (before, after) = (&prose[..*at], &prose[at + word.len()..]);
        let after = after.strip_prefix('s').unwrap_or(after);
        // A full stop joins only the parts of a name, as in `token.key`.
        !before.strip_suffix('.').unwrap_or(before).ends_with(joins)
            && !after.strip_prefix('.').unwrap_or(after).starts_with(joins)
    };
    prose.match_indices(word).map(|(at, _)| at).filter(stands_alone).collect()
}
