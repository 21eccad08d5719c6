//! `holdfast database`.

use holdfast_input::value::pasted;
use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::json;

use crate::{
    cluster::{Call, Client, Cluster},
    confirm,
    failure::Failure,
    names::PaymentName,
    output::Output,
    shown,
    values::Hex32,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Continue with a database that has lost commits, and then compare your books with it
    AcceptLoss {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        /// After a snapshot of the whole machine: the newest deposit address in your books, or `none`
        #[arg(long, value_name = "ADDRESS")]
        newest_address: Option<String>,
    },
    /// Give a scope back the addresses, deposits and offers that are newer than the backup; this cannot be undone
    Assign {
        /// The scope of the program that has created them
        #[arg(long, value_name = "NAME")]
        scope: String,
        /// Its addresses, payment hashes and offers (lno1...); those that have not lost their scope are skipped
        #[arg(value_name = "ADDRESS_OR_HASH", required_unless_present = "rest")]
        references: Vec<String>,
        /// Instead of a list: all addresses and deposits that have lost their scope, and have no new one yet
        #[arg(long, conflicts_with = "references")]
        rest: bool,
    },
    /// End a pending payment whose outcome the database has lost, and the signers cannot tell
    Decide {
        /// The payment's id
        #[arg(required_unless_present = "rest")]
        payment_id: Option<PaymentName>,
        /// Instead of one payment: every request that neither the database nor the signers know
        #[arg(long, conflicts_with_all = ["payment_id", "preimage"])]
        rest: bool,
        /// It was paid, and the payee has given you this preimage
        #[arg(long, value_name = "HEX", required_unless_present = "failed")]
        preimage: Option<Hex32>,
        /// It was not paid. Your programs may then refund it, or pay it again
        #[arg(long, conflicts_with = "preimage")]
        failed: bool,
    },
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::AcceptLoss { yes, newest_address } => Self::accept_loss(cluster, yes, newest_address).await,
            Self::Assign { scope, references, rest } => {
                let references = references.iter().map(|text| pasted(text).to_owned()).collect();
                let request = v1::AssignLostDepositsRequest { scope, references, rest };
                let call = async |mut c: Client| c.assign_lost_deposits(request.clone()).await;
                let assigned = cluster.on_leader(Call::Patient(None), call).await?;
                let text = format!(
                    "addresses assigned: {}\nLightning deposits assigned: {}\noffers assigned: {}",
                    assigned.address_count, assigned.payment_count, assigned.offer_count
                );
                Ok(Output::ok(shown::json(&assigned), text))
            }
            Self::Decide { payment_id, rest, preimage, failed } => {
                let payment_id = match payment_id {
                    Some(name) => name.whole(cluster).await?,
                    None => String::new(),
                };
                let preimage = preimage.map(|preimage| preimage.0).unwrap_or_default();
                let request = v1::DecideLostPaymentRequest { payment_id, preimage, failed, rest };
                let call = async |mut c: Client| c.decide_lost_payment(request.clone()).await;
                cluster.on_leader(Call::Patient(None), call).await?;
                let status = if failed { "failed" } else { "succeeded" };
                let subject = if rest { "every unknown request" } else { "the payment" };
                Ok(Output::ok(json!({ "status": status }), format!("{subject} has {status}")))
            }
        }
    }

    async fn accept_loss(cluster: &Cluster, yes: bool, newest_address: Option<String>) -> Result<Output, Failure> {
        if !yes {
            if !confirm::has_reader(cluster) {
                let message =
                    "accepting the loss cannot be undone, and there is no terminal to confirm it; nothing was done";
                return Err(Failure::new(Exit::Usage, message).hint("if you mean it, repeat it with --yes"));
            }
            confirm::confirm(
                "Continue with this database?\n\
                 This cannot be undone. Peers are asked to close the channels that have moved on since its backup. New \
                 withdrawals, and payments without an order, then wait for `holdfast database decide`.",
            )?;
        }
        let newest_address = newest_address.as_deref().map(pasted).unwrap_or_default().to_owned();
        let request = v1::AcceptDatabaseLossRequest { newest_address };
        let call = async |mut c: Client| c.accept_database_loss(request.clone()).await;
        let accepted = cluster.on_leader(Call::Patient(None), call).await?;
        let mut text = match accepted.was_behind {
            true => {
                "the node takes requests again; `holdfast channel list` shows which channels close\n\
                 if your macaroons have scopes, give them back their deposits with `holdfast database assign`\n\
                 give the same command each offer that is newer than the backup, or nobody can pay it\n\
                 once your programs have repeated their open requests, run `holdfast database decide --rest --failed`"
            }
            false if request.newest_address.is_empty() => "the database is not behind the signers; nothing has changed",
            false => "the node gives out only addresses that follow the one in your books",
        }
        .to_owned();
        if accepted.needs_newest_address {
            text += "\nthe node gives out no address until you repeat this command with `--newest-address ADDRESS`";
        }
        let json = json!({ "was_behind": accepted.was_behind, "needs_newest_address": accepted.needs_newest_address });
        Ok(Output::ok(json, text))
    }
}
