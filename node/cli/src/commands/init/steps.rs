//! Tells the operator what to do with the folders, and in which order.

use std::path::Path;

use holdfast_proto::closing::FIRST_RESERVE_SAT;
use serde_json::json;

use super::description::Description;
use crate::output::Output;

/// One run of `install.sh`. A database starts only when all its machines run, and the programs need it. So a machine
/// that has both gets two steps.
pub struct Step {
    pub host: String,
    pub packages: Vec<&'static str>,
    /// The name of the signer's old settings, if its custody has changed. A seed that exists must then move.
    pub moves_from: Option<String>,
}

impl Step {
    pub fn is_database(&self) -> bool {
        self.packages.contains(&DATABASE_PACKAGE)
    }

    fn commands(&self, all: &[Self], moves: bool) -> [String; 2] {
        let packages: Vec<_> = self.packages.iter().map(|name| format!("./{name}_*.deb")).collect();
        let has_programs = all.iter().any(|other| other.host == self.host && !other.is_database());
        let install = if self.is_database() && has_programs {
            "sudo ./install.sh --only-database"
        } else if moves {
            "sudo ./install.sh --move-seed"
        } else if self.is_operator() {
            "./install.sh"
        } else {
            "sudo ./install.sh"
        };
        [format!("sudo apt install {}", packages.join(" ")), install.into()]
    }

    /// Lists what a new machine needs between the two commands, and `init` cannot put into its folder.
    fn preparations(&self, description: &Description) -> Vec<String> {
        let checks_pins = self.is_operator() || description.installed_on("gateway").contains(&self.host);
        let Some(first) = description.installed_on("signer").first() else {
            let from_stack = "deploy the stack, and put its pins.toml into the folder: docs/how-to/aws.md";
            return if checks_pins { vec![from_stack.into()] } else { vec![] };
        };
        if self.is_database() {
            vec![]
        } else if self.host == *first {
            description.before_creating_keys(first)
        } else if description.signers.contains(&self.host) {
            description.before_joining(&self.host, first)
        } else if checks_pins {
            vec![format!("copy /etc/holdfast/pins.toml from {first} into the folder")]
        } else {
            vec![]
        }
    }

    /// Lists what to do before the last command, and says whether that command moves the seed. After a change of custody,
    /// this has the steps both for a signer with keys and for one without, because only its machine knows which it is.
    fn instructions(&self, description: &Description, folder: &Path) -> (Vec<String>, bool) {
        let mut for_new = self.preparations(description);
        let Some(old) = &self.moves_from else { return (for_new, false) };
        let delete = format!("delete signer.old-* from {}'s folder", self.host);
        if self.looks_new(folder) {
            for_new.push(format!(
                "{delete}. But if this signer has keys already, keep them, and pass --move-seed instead"
            ));
            return (for_new, false);
        }
        let mut lines = description.before_moving(&self.host, old);
        lines.push(format!("if this signer has no keys yet, nothing moves: {delete}, and leave out --move-seed"));
        lines.extend(for_new.iter().map(|what| format!("without keys yet, {what}")));
        (lines, true)
    }

    /// Whether this is the machine on which `init` runs, and `install.sh` has left no trace of a signer on it.
    fn looks_new(&self, folder: &Path) -> bool {
        let traces = [folder.join("localhost/pins.toml"), "/etc/holdfast/signer.toml".into()];
        self.host == "localhost" && traces.iter().all(|trace| matches!(trace.try_exists(), Ok(false)))
    }

    fn is_operator(&self) -> bool {
        self.host.starts_with("operator-")
    }
}

pub const DATABASE_PACKAGE: &str = "holdfast-postgres";

/// Returns the note about what a new node needs between its install and its first money.
pub fn before_money(description: &Description) -> Option<String> {
    let signer = description.host("signer", description.signers.first()?);
    let mut note = format!(
        "before a new node gets money, back up its seed on {signer}: sudo -u holdfast-signer holdfast-signer backup --help"
    );
    if description.network == "bitcoin" {
        note += &format!(
            ". It gives out no address until then. Its first channel also needs {FIRST_RESERVE_SAT}sat at the address that \
             `holdfast-signer reserve address` prints"
        );
    }
    Some(note)
}

pub fn output(description: &Description, folder: &Path, steps: &[Step], notes: &[String]) -> Output {
    let out = folder.display();
    let is_here = matches!(steps, [only] if only.host == "localhost");
    let mut text = String::new();
    if !is_here {
        text += "in this order, copy each folder to its machine, and run in it:\n";
    }
    let indent = if is_here { "" } else { "    " };
    let mut machines = Vec::new();
    for step in steps {
        let (preparations, moves) = step.instructions(description, folder);
        let commands = step.commands(steps, moves);
        let when = if moves { "" } else { "the first time, " };
        let once: String = preparations.iter().flat_map(|what| [indent, when, what.as_str(), "\n"]).collect();
        let [packages, install] = &commands;
        text += &if is_here {
            format!("{once}next: {}\n", install.replace("./", &format!("{out}/localhost/")))
        } else if once.is_empty() {
            format!("  {out}/{}: {packages} && {install}\n", step.host)
        } else {
            format!("  {out}/{}: {packages}\n{once}    {install}\n", step.host)
        };
        machines.push(json!({ "folder": folder.join(&step.host), "commands": commands, "preparations": preparations }));
    }
    text += &format!("keep {out} secret and offline afterwards: its CA can admit anybody to this node\n");
    text.extend(notes.iter().flat_map(|note| [note.as_str(), "\n"]));
    Output::ok(json!({ "machines": machines, "notes": notes }), text)
}
