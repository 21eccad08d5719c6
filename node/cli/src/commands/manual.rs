//! `holdfast completions` and `holdfast man`.

use holdfast_ops::exit::Exit;
pub use holdfast_ops::manual::ManualCommand;

use crate::failure::Failure;

/// `program` is the whole command line.
pub fn run(command: &ManualCommand, program: clap::Command) -> Result<(), Failure> {
    command.run(program).map_err(|error| Failure::new(Exit::Io, error.to_string()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::args::Args;

    #[test]
    fn completions_and_manual_know_every_command() {
        holdfast_ops::manual::covers_every_command(&Args::command()).unwrap();
    }
}
