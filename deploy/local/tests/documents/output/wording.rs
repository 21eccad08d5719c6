//! Checks that the programs still have the words of each shown line of output.
//!
//! A program builds a line from *phrases* and values. A phrase is the text of a string literal between its placeholders,
//! or a name in a `.proto` file. So a shown line must be a sequence of whole phrases and values, and it fails once its
//! message is reworded, or its label or column is renamed.
//!
//! This does not check numbers, punctuation, the order of lines and columns, lines that a page lacks, or which command
//! prints a phrase. So a wrong label of one word passes if any program has that word as a phrase.

use std::{collections::BTreeSet, fs};

use super::{examples, replay, repository};
use crate::sources;

/// The examples' operators, and the prefix of all metrics. The words of an example's commands count as values too.
const NAMES: &str = "ann ben cem gateway me holdfast";
/// Phrases that no literal has: those of the operating system, of psql, of the sealed signer's boot script, the levels
/// of a log, a name that a macro makes, and a path from a configuration.
const OTHER_PHRASES: &[&str] = &[
    "Connection refused",
    "No such file or directory",
    "os error",
    "ALTER DATABASE",
    "ANALYZE",
    "the state is created, generation",
    "INFO",
    "WARN",
    "temporary_channel_failure",
    "/etc/holdfast/gateway/tls.cert",
];
/// Commands whose output is not Holdfast's.
const OTHER_COMMANDS: [&str; 2] = ["boltzcli ", "cat "];

#[test]
fn the_programs_have_the_words_of_all_shown_output() {
    let phrases = Phrases::of_programs();
    let mut unknown = Vec::new();
    let mut seen = 0;
    for example in examples().iter().filter(|example| !replay::covers(example)) {
        if example.commands.last().is_some_and(|command| OTHER_COMMANDS.iter().any(|it| command.starts_with(it))) {
            continue;
        }
        let values = words(&format!("{NAMES} {}", example.commands.join(" ")));
        for line in &example.output {
            seen += 1;
            if let Some(word) = phrases.first_unknown(line, &values) {
                unknown.push(format!("{}: from `{word}` on: {line}", example.page));
            }
        }
    }
    assert!(seen > 250, "only {seen} lines found");
    assert!(
        unknown.is_empty(),
        "output that no program prints. Run the command again, and copy its output. If the word is an example's value or \
         comes from another program, add it to a list in {}:\n{}",
        file!(),
        unknown.join("\n")
    );
}

#[derive(Default)]
struct Phrases(BTreeSet<Vec<String>>);

impl Phrases {
    fn of_programs() -> Self {
        let root = repository();
        let mut phrases = Self(OTHER_PHRASES.iter().copied().map(words).collect());
        for (_, source) in sources::of_programs(&root) {
            phrases.add_rust(&source);
        }
        for file in crate::files(&root.join("proto"), ".proto") {
            phrases.add_proto(&fs::read_to_string(file).unwrap());
        }
        phrases
    }

    fn add_rust(&mut self, source: &str) {
        for literal in sources::string_literals(source) {
            let literal = literal.replace("\\\n", " ").replace("\\n", "\n");
            // What follows a `{` is a placeholder up to the next `}`.
            let texts = literal.split('{').map(|part| part.split_once('}').map_or(part, |(_, text)| text));
            self.0.extend(texts.flat_map(str::lines).map(words));
        }
    }

    /// The command line and the gateway print the names of fields, and those of enum values with or without their prefix.
    fn add_proto(&mut self, source: &str) {
        for (declaration, _) in source.lines().filter_map(|line| line.split("//").next()?.split_once(" = ")) {
            let name = declaration.rsplit(' ').next().unwrap();
            let words = words(name);
            if !name.contains(char::is_lowercase) {
                self.0.extend((1..words.len()).map(|prefix| words[prefix..].to_vec()));
            }
            self.0.insert(words);
        }
    }

    /// Returns the word at which the line stops being a sequence of phrases and `values`.
    fn first_unknown(&self, line: &str, values: &[String]) -> Option<String> {
        let (words, continues) = words_of_line(line);
        let is_gap = |at: usize| words.get(at).is_some_and(|word| word == "…");
        // Each position at which a piece can end, and whether that piece is a phrase of one word.
        let mut ends = BTreeSet::from([(0, false)]);
        for (start, word) in words.iter().enumerate() {
            let after_other = ends.contains(&(start, false));
            if !after_other && !ends.contains(&(start, true)) {
                continue;
            }
            if is_gap(start) || values.contains(word) {
                ends.insert((start + 1, false));
            }
            // Most common words are a phrase somewhere, so a chain of them could spell any sentence.
            if self.0.contains(&words[start..=start]) && (after_other || !continues[start]) {
                ends.insert((start + 1, true));
            }
            for end in start + 1..=words.len() {
                let piece = &words[start..end];
                let is_phrase = piece.len() > 1 && self.0.contains(piece);
                let lacks_end = is_gap(end) && self.0.iter().any(|phrase| phrase.starts_with(piece));
                let lacks_start = start > 0 && is_gap(start - 1) && self.0.iter().any(|phrase| phrase.ends_with(piece));
                if is_phrase || lacks_end || lacks_start {
                    ends.insert((end, false));
                }
            }
        }
        words.get(ends.last().unwrap().0).cloned()
    }
}

/// The line's words, and for each of them whether it continues a sentence or a snake_case name.
fn words_of_line(line: &str) -> (Vec<String>, Vec<bool>) {
    let is_plain = |token: &str| token.chars().all(char::is_alphabetic) && !words(token).is_empty();
    let mut found = Vec::new();
    let mut previous = "";
    for token in line.split(' ') {
        let continues = is_plain(previous) && is_plain(token.trim_end_matches([',', '.', ':', ';']));
        let is_snake_case = token.contains('_');
        let token_words = words(token).into_iter().enumerate();
        found.extend(token_words.map(|(index, word)| (word, continues || (is_snake_case && index > 0))));
        previous = token;
    }
    found.into_iter().unzip()
}

/// The words of a text in lower case, and each `…` that stands alone. Leaves out numbers, units and shortened ids.
fn words(text: &str) -> Vec<String> {
    let runs = text.split(|c: char| !c.is_alphanumeric() && c != '…');
    let is_word = |run: &&str| *run == "…" || run.chars().all(char::is_alphabetic);
    runs.filter(is_word).map(str::to_lowercase).filter(|word| !["", "sat", "msat"].contains(&word.as_str())).collect()
}

#[test]
fn output_with_other_words_is_noticed() {
    let mut phrases = Phrases::default();
    phrases.add_rust(
        r#"// "it was paused"
        let quote = '"';
        println!("{name} has paused signing for {} s: run resume", ["it", "was", "paused"]);"#,
    );
    phrases.add_proto("  int64 fee_limit_msat = 1; // old_name = 2\n  PAYMENT_STATUS_HELD = 3;");
    let unknown = |line| phrases.first_unknown(line, &words("ann"));
    for right in ["ann has paused signing for 5 s: run resume", "ann has paused …", "fee limit  1_000sat  held"] {
        assert_eq!(unknown(right), None, "{right}");
    }
    for wrong in [
        "ann has stopped signing for 5 s: run resume",
        "ann has paused",
        "it was paused",
        "was_paused",
        "old name  5sat",
    ] {
        assert!(unknown(wrong).is_some(), "{wrong}");
    }
}
