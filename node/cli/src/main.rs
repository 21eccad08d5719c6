//! The program `holdfast`, with which operators control a node.
//!
//! It finds the leader among the configured replicas, makes a call or two, prints the answer, and exits with a code
//! that tells scripts what to do next ([`Exit`]). `commands` mirrors the command line, one file for each group.

mod approval_key;
mod args;
mod cluster;
mod commands;
mod confirm;
mod failure;
mod help;
mod idempotency;
mod key_files;
mod lookup;
mod names;
mod orders;
mod output;
mod settings;
mod shown;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod values;

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
};

use clap::{
    CommandFactory,
    error::{ContextKind, ContextValue},
};
use holdfast_input::secret;
use holdfast_ops::exit::Exit;
use serde_json::json;

use args::{Args, Command};
use cluster::Cluster;
use commands::{leader, manual, node, payment, pki, signer, wallet, watch};
use failure::Failure;
use key_files::KeyFiles;
use output::Output;
use settings::Settings;

fn main() -> ExitCode {
    let mut args = match help::parse(&Vec::from_iter(std::env::args_os())) {
        Ok(args) => args,
        Err(error) if error.use_stderr() && wants_json() => {
            let text = without_secrets(&error).unwrap_or_else(|| error.to_string());
            return report(&Failure::new(Exit::Usage, text.trim_start_matches("error: ").trim_end()), true);
        }
        Err(error) => {
            // If this cannot be written, there is nowhere left to report it.
            let _ = print_without_secrets(&error);
            return if error.use_stderr() { Exit::Usage.into() } else { Exit::Ok.into() };
        }
    };
    let json = args.json;
    shown::group_digits(!json && io::stdout().is_terminal());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report(&Failure::new(Exit::Software, format!("cannot start the runtime: {error}")), json),
    };
    let key_files = KeyFiles::below(settings::state_folder());
    args.connection.key_files = key_files.clone();
    let outcome = runtime.block_on(run(args)).map(|output| print(&output, json));
    let code = outcome.as_ref().map_or_else(|failure| report(failure, json), |exit| (*exit).into());
    key_files.end(outcome.as_ref().copied());
    code
}

/// For a command line that does not parse.
fn wants_json() -> bool {
    std::env::args_os().take_while(|word| word != "--").any(|word| word == "--json")
}

fn print_without_secrets(error: &clap::Error) -> io::Result<()> {
    without_secrets(error).map_or_else(|| error.print(), |text| io::stderr().write_all(text.as_bytes()))
}

/// A usage error repeats the wrong argument, which may be a URL with a password. `None` if it is not.
fn without_secrets(error: &clap::Error) -> Option<String> {
    let ContextValue::String(value) = error.get(ContextKind::InvalidValue).or(error.get(ContextKind::InvalidArg))?
    else {
        return None;
    };
    secret::misplaced(value).map(|_| error.to_string().replace(value, &secret::hidden(value)))
}

async fn run(args: Args) -> Result<Output, Failure> {
    let Args { connection, json, command } = args;
    let cluster = || Ok::<_, Failure>(Cluster::new(Settings::load(connection.clone())?, !json));
    match command {
        Command::Info => node::info(&cluster()?).await,
        Command::Balance => node::balance(&cluster()?).await,
        Command::Doctor(doctor) => doctor.run(cluster()).await,
        Command::Drill(drill) => drill.run(connection, !json).await,
        Command::Recover(recover) => recover.run(&cluster()?).await,
        Command::Decode { text } => node::decode(&cluster()?, text).await,
        Command::SignMessage { message } => node::sign_message(&cluster()?, message).await,
        Command::Pay(send) => send.run(&cluster()?).await,
        Command::Address(new) => new.run(&cluster()?).await,
        Command::Payments(list) => payment::Command::List(list).run(&cluster()?).await,
        Command::Channel(command) => command.run(&cluster()?).await,
        Command::Funding(command) => command.run(&cluster()?).await,
        Command::ChannelBackup(command) => command.run(&cluster()?).await,
        Command::Database(command) => command.run(&cluster()?).await,
        Command::Forward(command) => command.run(&cluster()?).await,
        Command::Front(command) => command.run(&cluster()?).await,
        Command::Graph(command) => command.run(&cluster()?).await,
        Command::Invoice(command) => command.run(&cluster()?).await,
        Command::Leader(command) => leader::run(&cluster()?, command).await,
        Command::Ledger(command) => command.run(&cluster()?).await,
        Command::Offer(command) => command.run(&cluster()?).await,
        Command::Payment(command) => command.run(&cluster()?).await,
        Command::Peer(command) => command.run(&cluster()?).await,
        Command::Quarantine(command) => command.run(&cluster()?).await,
        Command::Refund(command) => command.run(&cluster()?).await,
        Command::Sealed(command) => command.run(connection, !json).await,
        Command::Signer(args) => signer::run(connection, args, !json).await,
        Command::Order(command) => command.run(connection, !json).await,
        Command::Policy(command) => command.run(connection).await,
        Command::Wallet(command) => wallet::run(&cluster()?, command).await,
        Command::Watch(args) => {
            let settings = Settings::load(connection)?;
            watch::run(&settings, &args, json, &mut io::stdout()).await.map(|()| Output::printed())
        }
        Command::Init(init) => init.run(),
        Command::Pki(command) => pki::run(command),
        Command::Manual(command) => manual::run(&command, Args::command()).map(|()| Output::printed()),
    }
}

fn print(output: &Output, json: bool) -> Exit {
    if output.json.is_null() {
        return output.exit;
    }
    let text = if json { format!("{:#}", output.json) } else { output.text.trim_end().to_owned() };
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Exit::Io,
        _ => output.exit,
    }
}

fn report(failure: &Failure, json: bool) -> ExitCode {
    let text = if json {
        let Failure { exit, message, hint, facts, .. } = failure;
        let mut error = json!({ "exit_code": *exit as u8, "message": message, "hint": hint });
        for (name, value) in facts.iter() {
            error[name] = value.clone();
        }
        format!("{:#}", json!({ "error": error }))
    } else {
        failure.to_string()
    };
    // If this cannot be written, there is nowhere left to report it.
    let _ = writeln!(io::stderr(), "{text}");
    failure.exit.into()
}
