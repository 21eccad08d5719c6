//! The command line. Each group of commands is in its own file below [`commands`](crate::commands).

use clap::{Parser, Subcommand};

use crate::{
    commands::{
        channel, channel_backup, database, doctor, forward, front, funding, graph, invoice, leader,
        manual::ManualCommand, offer, order, payment, peer, pki, policy, refund, sealed, signer, wallet, watch,
    },
    settings::Connection,
};

/// Operate a Holdfast node
///
/// List all replicas as endpoints; the program finds the one that leads. Amounts need a unit: sat, msat or btc.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, arg_required_else_help = true)]
pub struct Args {
    #[command(flatten)]
    pub connection: Connection,
    /// Print JSON instead of text. Errors go to stderr, as JSON too
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Describe the node and the replica that answers
    Info,
    /// Show on-chain and Lightning balances
    Balance,
    /// Examine all parts, and say what is wrong and how to fix it
    ///
    /// Exits with 69 if a part does not work, with 78 if there is a risk, and otherwise with 0.
    Doctor(doctor::Doctor),
    /// Exercise each protection: the signers, their rehearsals, a handover and back, and an alert
    ///
    /// Moves no money. Payments pause for a moment at each handover. Exits with 69 if a step fails.
    Drill(crate::commands::drill::Drill),
    /// After a loss: look at what is left, say what will come back, and recover it
    ///
    /// Asks before it changes anything, and names the steps that remain for you. Safe to repeat.
    Recover(crate::commands::recover::Recover),
    /// Pay an invoice or an offer; short for `payment send`
    Pay(payment::Send),
    /// Create an on-chain address; short for `wallet new-address`
    Address(wallet::NewAddress),
    /// List payments; short for `payment list`
    Payments(payment::List),
    /// Open, close and list channels, and set their fees
    #[command(subcommand)]
    Channel(channel::Command),
    /// Open several channels at once, or from a cold wallet
    #[command(subcommand)]
    Funding(funding::Command),
    /// Export a static channel backup, and recover funds with it
    #[command(subcommand)]
    ChannelBackup(channel_backup::Command),
    /// Continue after the database was restored from a backup, or lost
    #[command(subcommand)]
    Database(database::Command),
    /// List payments that the node forwarded for others, and turn forwarding on or off
    #[command(subcommand)]
    Forward(forward::Command),
    /// List the fronts, which hold the connections to peers, and cut one off
    #[command(subcommand, visible_alias = "fronts")]
    Front(front::Command),
    /// Show the public network, and find routes in it
    #[command(subcommand)]
    Graph(graph::Command),
    /// Create, list, settle and cancel BOLT 11 invoices
    #[command(subcommand)]
    Invoice(invoice::Command),
    /// Show which replica leads, or hand over to another one
    #[command(subcommand)]
    Leader(leader::Command),
    /// List every movement of money, and check that the books equal the money
    #[command(subcommand)]
    Ledger(crate::commands::ledger::Command),
    /// Create, list and disable BOLT 12 offers
    #[command(subcommand)]
    Offer(offer::Command),
    /// Approve the orders that wait, or sign an order to pay for programs that call the API
    #[command(subcommand)]
    Order(order::Command),
    /// Send, probe and list payments
    #[command(subcommand)]
    Payment(payment::Command),
    /// Connect, disconnect and list peers
    #[command(subcommand)]
    Peer(peer::Command),
    /// Show the peers and payments that are set aside because they crashed the node, and take them back
    #[command(subcommand)]
    Quarantine(crate::commands::quarantine::Command),
    /// Show or set how many people must approve an order
    #[command(subcommand)]
    Policy(policy::Command),
    /// Create and claim BOLT 12 refunds
    #[command(subcommand)]
    Refund(refund::Command),
    /// Check and operate a sealed signer, which has no shell
    #[command(subcommand)]
    Sealed(sealed::Command),
    /// Show the signers, pause signing, and limit daily spending
    Signer(signer::Args),
    /// Use the on-chain wallet
    #[command(subcommand)]
    Wallet(wallet::Command),
    /// Follow events: payments, channels, forwards, transactions, deposits, leaders
    Watch(watch::Watch),
    /// Decode an invoice, an offer or a refund
    Decode {
        /// A BOLT 11 invoice, or a BOLT 12 offer or refund
        text: String,
    },
    /// Sign a message with the node key, as LND and Core Lightning verify it
    SignMessage {
        /// The text to sign
        message: String,
    },
    /// Create the certificates, configuration and install script of each machine, or rotate its secrets
    Init(crate::commands::init::Init),
    /// Create, inspect and revoke certificates
    #[command(subcommand)]
    Pki(pki::Command),
    #[command(flatten)]
    Manual(ManualCommand),
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, error::ErrorKind};

    use super::*;

    const NODE: &str = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619";

    fn parse(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(std::iter::once("holdfast").chain(line.split_whitespace()))
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Args::command().debug_assert();
    }

    #[test]
    fn options_may_stand_before_or_after_the_command() {
        for line in ["-e a:1 --endpoint b:2 --json info", "info -e a:1 --endpoint b:2 --json"] {
            let args = parse(line).unwrap();
            let endpoints: Vec<_> = args.connection.endpoints.iter().map(ToString::to_string).collect();
            assert_eq!((endpoints.join(" "), args.json), ("a:1 b:2".to_owned(), true), "{line}");
        }
    }

    #[test]
    fn invalid_command_lines_are_usage_errors() {
        let id = "ab".repeat(32);
        for line in [
            "frobnicate",
            "pay",
            "invoice create",
            "invoice create 2500",
            "invoice create 1,000sat",
            "invoice create 5sat --hash abcd",
            "invoice settle",
            "invoice settle abcd",
            "leader take",
            "signer stop",
            "signer pause --signer nowhere",
            "signer limits set",
            "signer limits set --daily-allowance 5000",
            "payment list --status accepted",
            "payment probe",
            "forward list --since yesterday",
            "pki issue --dir d root a",
            "pki issue --dir d replica",
            "pki issue --dir d --days 0 replica a",
            "info -e nowhere",
            "info --timeout 10",
            "offer create",
            "watch --from yesterday",
            "watch --count 0",
            "order sign payout bcrt1qx",
            "completions",
            "channel-backup",
            "channel-backup recover",
            "graph show --limit 1001",
            &format!("graph route {NODE}"),
            &format!("graph route {NODE} 5sat --max-hops 20"),
            "peer connect 02ab@host:1",
            &format!("peer connect {NODE}"),
            &format!("channel open {NODE} 1000000"),
            &format!("channel open {NODE} 1000000sat --max-htlcs 484"),
            &format!("channel open {NODE} 1000000sat --fee-rate 0"),
            &format!("channel close {id} --yes"),
            &format!("channel close {id} --force --to bcrt1qx"),
            &format!("payment keysend {NODE}"),
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.use_stderr() && error.kind() != ErrorKind::DisplayHelp, "{line}");
        }
    }
}
