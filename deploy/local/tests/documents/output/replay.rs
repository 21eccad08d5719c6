//! Runs the signer's commands as the pages show them, and compares the output. Only ids, keys and times may differ.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::PathBuf,
    process::Command,
    thread,
};

use holdfast_local::programs::Programs;
use tempfile::TempDir;

use super::{Example, examples};

/// The commands of `holdfast-signer` that need no other program, and no history of payments.
const OFFLINE: [&str; 10] =
    ["init", "import", "check", "list", "pins", "backup", "verify-share", "change-secret", "rewrap", "reserve address"];
const CONFIG: &str = "/etc/holdfast/signer.toml";
const DATA: &str = "/var/lib/holdfast-signer";
/// Replaces a value that differs in each run.
const MASK: &str = "<value>";

#[test]
fn the_signers_commands_print_what_the_pages_show() {
    let mut examples = examples();
    examples.retain(covers);
    assert!(examples.len() >= 10, "only {} commands found", examples.len());
    let wrong: Vec<String> = thread::scope(|scope| {
        let pages = examples.chunk_by(|a, b| a.page == b.page);
        let runs: Vec<_> = pages.map(|page| scope.spawn(move || replay(page))).collect();
        runs.into_iter().flat_map(|run| run.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "output that differs from its page:\n\n{}", wrong.join("\n"));
}

pub(super) fn covers(example: &Example) -> bool {
    offline_arguments(example).is_some()
}

fn offline_arguments(example: &Example) -> Option<&str> {
    let command = example.commands.last()?;
    let command = command.strip_prefix("sudo -u holdfast-signer ").unwrap_or(command);
    let arguments = command.strip_prefix("holdfast-signer ")?;
    OFFLINE.iter().any(|name| arguments.starts_with(name)).then_some(arguments)
}

/// Runs one page's commands in their order on one machine, and describes each difference.
fn replay(page: &[Example]) -> Vec<String> {
    let mut machine = Machine::new();
    let mut wrong = Vec::new();
    for example in page {
        let arguments = offline_arguments(example).unwrap();
        machine.prepare_keys_for(arguments);
        let printed = machine.run(arguments);
        let shown = example.output.join("\n");
        if !is_shown_as(&printed, &shown) {
            wrong
                .push(format!("{}: `holdfast-signer {arguments}` shows\n{shown}\nbut prints\n{printed}", example.page));
        }
    }
    wrong
}

/// A folder that plays the root of a signer's machine, with the files that the pages name.
struct Machine {
    root: TempDir,
    /// All output so far.
    printed: String,
}

impl Machine {
    fn new() -> Self {
        let machine = Self { root: TempDir::new().unwrap(), printed: String::new() };
        let root = machine.root.path().display();
        for (config, passphrase) in [
            (CONFIG, "/etc/holdfast/signer/custody-file-passphrase"),
            ("/etc/holdfast/new.toml", "/etc/holdfast/new-passphrase"),
        ] {
            let settings = format!(
                "network = 'regtest'\ndata_dir = '{root}{DATA}'\nlisten = '127.0.0.1:9911'\n\
                 [tls]\ncertificate = 'unused'\nkey = 'unused'\nca = 'unused'\n\
                 [custody]\nbackend = 'file'\n\
                 [custody.file]\npath = '{root}{DATA}/seed.sealed'\npassphrase_file = '{root}{passphrase}'\n"
            );
            machine.write(config, &settings);
            machine.write(passphrase, &format!("the passphrase for {config}"));
        }
        machine.write("words.txt", &format!("{}about", "abandon ".repeat(11)));
        fs::create_dir_all(machine.path("/media/usb")).unwrap();
        fs::create_dir_all(machine.path(DATA)).unwrap();
        machine
    }

    /// `init` and `import` need a signer without keys, and the other commands need one with keys.
    fn prepare_keys_for(&mut self, arguments: &str) {
        if arguments.starts_with("init") || arguments.starts_with("import") {
            fs::remove_dir_all(self.path(DATA)).unwrap();
            fs::create_dir(self.path(DATA)).unwrap();
            return;
        }
        if !self.path(DATA).join("node_id").exists() {
            self.run("init");
        }
        self.write(&format!("{DATA}/new"), "the passphrase for change-secret");
    }

    /// Returns stdout and then stderr, as they would read on a real machine.
    fn run(&mut self, arguments: &str) -> String {
        let mut command = Command::new(Programs::find().unwrap().signer);
        // `import` prints its own command line.
        command.arg0("holdfast-signer");
        command.current_dir(self.root.path()).args(arguments.split_whitespace().map(|word| self.argument(word)));
        // The pages rely on the default path, which is outside the folder.
        if !arguments.starts_with("verify-share") && !arguments.starts_with("rewrap") {
            command.arg("--config").arg(self.path(CONFIG));
        }
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let printed = printed.replace(self.root.path().to_str().unwrap(), "");
        let printed = printed.replace(&format!(" --config {CONFIG}"), "");
        self.printed.push_str(&printed);
        printed
    }

    /// A reader copies an id or a share's name from earlier output, so this takes the newest word of the same form.
    fn argument(&self, shown: &str) -> PathBuf {
        let copied = self.printed.split_whitespace().rfind(|word| masked(word) == masked(shown));
        let word = copied.unwrap_or(shown);
        if word.starts_with('/') { self.path(word) } else { word.into() }
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn path(&self, file: &str) -> PathBuf {
        self.root.path().join(file.trim_start_matches('/'))
    }
}

/// Compares without the values that vary, and without the spaces that align columns. `…` matches any text.
fn is_shown_as(printed: &str, shown: &str) -> bool {
    let normal = |text: &str| text.split_whitespace().map(masked).collect::<Vec<_>>().join(" ");
    let (printed, shown) = (normal(printed), normal(shown));
    let Some((start, later)) = shown.split_once('…') else { return printed == shown };
    let (middle, end) = later.rsplit_once('…').unwrap_or(("", later));
    let between = printed.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
    between.and_then(|text| middle.split('…').try_fold(text, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// Masks a time, and each id, address or extended key in the word, whether it is whole or ends with `…`.
fn masked(word: &str) -> String {
    if word.starts_with("20") && word.contains('T') && word.ends_with('Z') {
        return MASK.to_owned();
    }
    let is_separator = |c: char| !c.is_alphanumeric() && c != '…';
    let mask = |part: &str| {
        let run = part.trim_end_matches(is_separator);
        let value = run.trim_end_matches('…');
        let is_id = value.len() >= 8 && value.chars().all(|c| c.is_ascii_hexdigit());
        let varies = is_id || value.starts_with("bcrt1") || value.starts_with("tpub");
        if varies { part.replacen(run, MASK, 1) } else { part.to_owned() }
    };
    word.split_inclusive(is_separator).map(mask).collect()
}

#[test]
fn only_values_that_vary_may_differ() {
    let printed = "node id  03c19d7679e27b7e\nmade     2026-12-30T16:37:25Z\nshares   5, and 3 needed\n";
    for right in ["node id 02405551…\nmade 2027-01-01T00:00:00Z\nshares 5, and 3 needed", "node id …\nshares 5, …"]
    {
        assert!(is_shown_as(printed, right), "{right}");
    }
    for wrong in ["node id 02405551…", "node 02405551…\n…", "…\nshares 5, and 2 needed", "…\nshares …\nmade …"]
    {
        assert!(!is_shown_as(printed, wrong), "{wrong}");
    }
}
