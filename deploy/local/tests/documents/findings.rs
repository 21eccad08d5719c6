//! Writes docs/reference/doctor.md from the `Check`s in the doctor's sources.
//!
//! The checks are private constants of three crates, so this reads their source instead of linking them. The doctor's
//! unit tests fail if the page lacks a finding that they provoke.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use quote::ToTokens;
use syn::{Expr, ExprLit, ExprStruct, Item, Lit};

const SOURCES: [&str; 3] = ["node/doctor/src", "node/src/replica/doctor", "node/cli/src/commands"];
const SEVERITIES: [&str; 3] = ["Outage", "Risk", "Note"];
const HEAD: &str = "\
# The doctor's findings

[`holdfast doctor`](../how-to/monitor.md#ask-the-doctor) prints these names in brackets, with what it has found. The severity is the
usual one. For example, a server that is down is only a risk if it is a standby. With `copies = \"managed\"`, the doctor leaves
Postgres' copies, durability, checksums and backups to your provider.

*Generated from the checks in the code. Edit those, not this page.*

| finding | severity | risk | remedy |
|---|---|---|---|
";

/// `HOLDFAST_WRITE_DOCS=1` writes the page.
#[test]
fn the_reference_of_findings_matches_the_doctor() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let files = SOURCES.iter().flat_map(|folder| crate::files(&root.join(folder), ".rs"));
    let rows: BTreeSet<Row> = files.flat_map(|file| rows(&fs::read_to_string(file).unwrap())).collect();
    assert!(rows.len() > 70, "only {} checks found", rows.len());
    let mut page = HEAD.to_owned();
    for Row { name, severity, risk, remedy } in rows {
        let severity = severity.to_lowercase();
        page += &format!("| `{name}` | {severity} | {risk} | {} |\n", with_links(&remedy));
    }
    let path = root.join("docs/reference/doctor.md");
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    assert!(written == page, "docs/reference/doctor.md is out of date: run this test with HOLDFAST_WRITE_DOCS=1");
}

#[test]
fn a_check_can_take_its_fields_from_constants() {
    let source = r#"
        const REMEDY: &str = "start it";
        const DOWN: Check = Check { name: "down", severity: Outage, risk: "payments {wait}", remedy: REMEDY };
        const SPARE: Check = Check { severity: FindingSeverity::Risk, risk: DOWN.name, ..DOWN };
        fn varying(severity: Severity) -> Check { Check { severity, ..DOWN } }
    "#;
    let found = rows(source).into_iter().map(|row| [row.name, row.severity, row.risk, row.remedy].join("; "));
    assert_eq!(Vec::from_iter(found), ["down; Outage; payments {wait}; start it", "down; Risk; down; start it"]);
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    name: String,
    severity: String,
    risk: String,
    remedy: String,
}

/// Returns the checks of one file, except for variants whose severity the program chooses at run time.
fn rows(source: &str) -> Vec<Row> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    if !source.contains("Check {") {
        return Vec::new();
    }
    let constants = Constants::of(source);
    let row = |check: ExprStruct| {
        let field = |name| constants.field(&check, name);
        Some(Row { name: field("name")?, severity: field("severity")?, risk: field("risk")?, remedy: field("remedy")? })
    };
    let is_whole_word = |at: &usize| !source[..*at].ends_with(char::is_alphanumeric);
    let starts = source.match_indices("Check {").map(|(at, _)| at).filter(is_whole_word);
    starts.filter_map(|at| leading_struct(&source[at..])).filter_map(row).collect()
}

/// Parses the struct expression with which `text` begins, if there is one. A string in it may contain braces.
fn leading_struct(text: &str) -> Option<ExprStruct> {
    text.match_indices('}').take(10).find_map(|(end, _)| syn::parse_str(&text[..=end]).ok())
}

/// The values of a file's constants, by name.
struct Constants(BTreeMap<String, Expr>);

impl Constants {
    fn of(source: &str) -> Self {
        let constants = syn::parse_file(source).unwrap().items.into_iter().filter_map(|item| match item {
            Item::Const(constant) => Some((constant.ident.to_string(), *constant.expr)),
            _ => None,
        });
        Self(constants.collect())
    }

    fn field(&self, check: &ExprStruct, name: &str) -> Option<String> {
        match check.fields.iter().find(|field| field.member.to_token_stream().to_string() == name) {
            Some(field) => self.text(&field.expr),
            None => self.field(self.check(check.rest.as_ref()?)?, name),
        }
    }

    fn text(&self, value: &Expr) -> Option<String> {
        match value {
            Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) => Some(text.value()),
            Expr::Field(field) => self.field(self.check(&field.base)?, &field.member.to_token_stream().to_string()),
            Expr::Path(path) => {
                let name = path.path.segments.last()?.ident.to_string();
                if SEVERITIES.contains(&name.as_str()) { Some(name) } else { self.text(self.0.get(&name)?) }
            }
            _ => None,
        }
    }

    fn check(&self, name: &Expr) -> Option<&ExprStruct> {
        match self.0.get(&name.to_token_stream().to_string())? {
            Expr::Struct(check) => Some(check),
            _ => None,
        }
    }
}

/// Turns each page that a remedy names into a link, so that `every_link_resolves` checks it.
fn with_links(remedy: &str) -> String {
    let link = |word: &str| match word.strip_prefix("docs/") {
        Some(page) => format!("[{}](../{page})", page.split('#').next().unwrap()),
        None => word.to_owned(),
    };
    remedy.split(' ').map(link).collect::<Vec<_>>().join(" ")
}
