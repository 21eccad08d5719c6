//! `holdfast-signer guard schema`: prints the SQL that prepares a Postgres database for the guard.

use holdfast_signer::guard;

use crate::commands::Failure;

/// The signers may read the tables, and add commits through a function. They cannot change or delete anything.
#[derive(clap::Args)]
#[command(after_help = "\
Example, as the owner of the database:
  holdfast-signer guard schema | psql --set ON_ERROR_STOP=1 holdfast_guard

You can run it again at any time, for example after an upgrade. See docs/how-to/postgres.md#the-guard.")]
pub struct Args {
    /// The role with which the signers log in. It must exist
    #[arg(long, value_name = "NAME", default_value = "holdfast_signer")]
    role: String,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    print!("{}", guard::schema(&args.role));
    Ok(())
}
