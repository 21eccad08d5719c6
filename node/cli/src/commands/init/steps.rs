//! Tells the operator what to do with the folders, and in which order.

use std::path::Path;

use serde_json::json;

use super::description::Description;
use crate::output::Output;

/// One run of `install.sh`. A database starts only when all its machines run, and the programs need it. So a machine
/// that has both gets two steps.
pub struct Step {
    pub host: String,
    pub packages: Vec<&'static str>,
}

impl Step {
    pub fn is_database(&self) -> bool {
        self.packages.contains(&DATABASE_PACKAGE)
    }

    fn commands(&self, all: &[Self]) -> [String; 2] {
        let packages: Vec<_> = self.packages.iter().map(|name| format!("./{name}_*.deb")).collect();
        let has_programs = all.iter().any(|other| other.host == self.host && !other.is_database());
        let install = if self.is_database() && has_programs {
            "sudo ./install.sh --only-database"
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
        } else if checks_pins && description.is_strict() {
            vec![format!("copy /etc/holdfast/pins.toml from {first} into the folder")]
        } else {
            vec![]
        }
    }

    fn is_operator(&self) -> bool {
        self.host.starts_with("operator-")
    }
}

pub const DATABASE_PACKAGE: &str = "holdfast-postgres";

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
        let commands = step.commands(steps);
        let preparations = step.preparations(description);
        let once: String =
            preparations.iter().flat_map(|what| [indent, "the first time, ", what.as_str(), "\n"]).collect();
        let [packages, install] = &commands;
        text += &if is_here {
            format!("{once}next: sudo {out}/localhost/install.sh\n")
        } else if once.is_empty() {
            format!("  {out}/{}: {packages} && {install}\n", step.host)
        } else {
            format!("  {out}/{}: {packages}\n{once}    {install}\n", step.host)
        };
        machines.push(json!({ "folder": folder.join(&step.host), "commands": commands, "preparations": preparations }));
    }
    text += &format!("keep {out} secret and offline afterwards: its authority can admit anybody to this node\n");
    text.extend(notes.iter().flat_map(|note| [note.as_str(), "\n"]));
    Output::ok(json!({ "machines": machines, "notes": notes }), text)
}
