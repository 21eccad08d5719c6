//! `holdfast refund`.

use std::time::Duration;

use holdfast_proto::{
    node::{self, v1},
    orders::LONGEST,
};

use crate::{
    cluster::{Call, Client, Cluster},
    commands::payment::{self, Budget},
    confirm::Consent,
    failure::Failure,
    idempotency::{Once, Wait},
    key_files::Spellings,
    orders::{self, Bill},
    output::Output,
    shown,
    values::{Amount, duration},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a refund; anyone who has it can claim the money
    Create {
        /// Amount to refund, such as 2500sat
        amount: Amount,
        /// Text for the payee
        #[arg(default_value = "")]
        description: String,
        /// How long it can be claimed
        #[arg(long, value_name = "TIME", default_value = "1d", value_parser = duration)]
        expiry: Duration,
        #[command(flatten)]
        budget: Budget,
        #[command(flatten)]
        consent: Consent,
    },
    /// Claim a refund that somebody else created
    Claim {
        /// BOLT 12 refund (lnr1...)
        refund: String,
        /// Your note, never shown to the payer
        #[arg(long, default_value = "", hide_default_value = true)]
        label: String,
        /// Wait this long for the payment; it may also arrive later
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
        wait: Duration,
        #[command(flatten)]
        once: Once,
    },
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Create { amount, description, expiry, budget, consent } => {
                let Budget { max_fee, retry_for, label, once } = budget;
                consent.ask(cluster, &format!("Let anyone who has this refund claim {}?", shown::msat(amount.msat)))?;
                let command = Spellings::new(format!("refund {} {description}", amount.msat));
                let key = once.stored_key(cluster, &command).await?;
                let mut request = v1::CreateRefundRequest {
                    amount_msat: amount.msat,
                    description,
                    expiry: Some(node::duration(expiry)),
                    max_fee_msat: max_fee.map(|fee| fee.msat),
                    retry_for: retry_for.map(node::duration),
                    label,
                    idempotency_key: key.to_string(),
                    order: vec![],
                };
                let call = async |mut c: Client| c.create_refund(request.clone()).await;
                let created = cluster.on_leader(Call::Patient(Some(&key)), call).await?;
                // The order must name the refund, so we send it in a second call.
                if let Some(order) =
                    Bill::parse(&created.refund).and_then(|bill| orders::payment(bill, Some(amount), max_fee))
                {
                    request.order = orders::sign(cluster, Some(order), &key, LONGEST).await?;
                    let call = async |mut c: Client| c.create_refund(request.clone()).await;
                    cluster.on_leader(Call::Patient(Some(&key)), call).await?;
                }
                Ok(Output::ok(shown::json(&created), created.refund))
            }
            Self::Claim { refund, label, wait, once } => {
                let (key, wait) = (once.key()?, Wait::of(wait));
                let request = v1::ClaimRefundRequest { refund, label, wait: None, idempotency_key: key.to_string() };
                let call = async |mut c: Client| {
                    c.claim_refund(v1::ClaimRefundRequest { wait: wait.left(), ..request.clone() }).await
                };
                Ok(payment::outcome(&cluster.on_leader(Call::Patient(Some(&key)), call).await?))
            }
        }
    }
}
