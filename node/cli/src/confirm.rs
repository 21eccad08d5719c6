//! Asks before a command spends money or does something that cannot be undone.

use std::io::{self, BufRead, IsTerminal, Write};

use holdfast_ops::exit::Exit;

use crate::{cluster::Cluster, failure::Failure};

/// Whether a person is at the terminal. Scripts are not asked.
pub fn has_reader(cluster: &Cluster) -> bool {
    cluster.interactive && io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The option of every command that asks before it pays.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Consent {
    /// Do not ask for confirmation; scripts are never asked
    #[arg(short, long)]
    yes: bool,
}

impl Consent {
    pub fn is_needed(self, cluster: &Cluster) -> bool {
        !self.yes && has_reader(cluster)
    }

    /// Succeeds unless a person is at the terminal, and does not answer yes.
    pub fn ask(self, cluster: &Cluster, question: &str) -> Result<(), Failure> {
        if self.is_needed(cluster) { confirm(question) } else { Ok(()) }
    }
}

/// Succeeds if the person at the terminal answers yes.
pub fn confirm(question: &str) -> Result<(), Failure> {
    ask(question, &mut io::stdin().lock(), &mut io::stderr())
}

fn ask(question: &str, answers: &mut impl BufRead, questions: &mut impl Write) -> Result<(), Failure> {
    let terminal = |error: io::Error| Failure::new(Exit::Io, format!("cannot use the terminal: {error}"));
    write!(questions, "{}\nType yes to continue: ", question.trim_end())
        .and_then(|()| questions.flush())
        .map_err(terminal)?;
    let mut answer = String::new();
    answers.read_line(&mut answer).map_err(terminal)?;
    match answer.trim() {
        "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Usage, "not confirmed; nothing was done")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_is_yes() {
        for (answer, goes_on) in [("yes\n", true), (" yes \r\n", true), ("y\n", false), ("\n", false), ("", false)] {
            let mut asked = Vec::new();
            let done = ask("Really?\n", &mut answer.as_bytes(), &mut asked);
            assert_eq!(done.is_ok(), goes_on, "{answer:?}");
            assert_eq!(String::from_utf8(asked).unwrap(), "Really?\nType yes to continue: ");
        }
    }
}
