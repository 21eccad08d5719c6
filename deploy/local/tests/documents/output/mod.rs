//! Checks the output that the pages show.
//!
//! - [`replay`] runs the signer's commands that need no running node, and compares all that they print.
//! - [`wording`] covers the rest without starting a node: it looks for each line's words in the programs' source.
//!
//! A page shows output in a `console` block, after a line that begins with `$`, or alone in a `text` block. It writes `…`
//! where it leaves something out.

mod replay;
mod wording;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A command with its output, as a page shows them.
struct Example {
    /// The page's path in the repository.
    page: String,
    /// The commands of the block so far. The last one has printed the output. A `text` block has none.
    commands: Vec<String>,
    output: Vec<String>,
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The examples of all pages, each page's in their order. Other tests generate the reference of the commands.
fn examples() -> Vec<Example> {
    let root = repository();
    let mut found = Vec::new();
    for path in crate::pages(&root).iter().filter(|path| !path.starts_with(root.join("docs/reference/cli"))) {
        let page = path.strip_prefix(&root).unwrap().display().to_string();
        let text = fs::read_to_string(path).unwrap().replace("\\\n", " ");
        for block in text.split("```").skip(1).step_by(2) {
            let mut lines = block.lines().map(str::trim);
            if !matches!(lines.next(), Some("console" | "text")) {
                continue;
            }
            let mut example = Example { page: page.clone(), commands: Vec::new(), output: Vec::new() };
            for line in lines.filter(|line| !line.is_empty()) {
                if let Some(command) = line.strip_prefix("$ ") {
                    let mut commands = example.commands.clone();
                    commands.push(command.to_owned());
                    found.push(example);
                    example = Example { page: page.clone(), commands, output: Vec::new() };
                } else {
                    example.output.push(line.to_owned());
                }
            }
            found.push(example);
        }
    }
    found.retain(|example| !example.commands.is_empty() || !example.output.is_empty());
    found
}
