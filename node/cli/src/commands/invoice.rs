//! `holdfast invoice`.

use std::{io::Read, time::Duration};

use holdfast_ops::exit::Exit;
use holdfast_proto::node::{self, v1};

use crate::{
    cluster::{Call, Client, Cluster},
    commands::{Page, page, payment},
    failure::Failure,
    idempotency::Once,
    names::PaymentName,
    output::Output,
    shown::{self, fields},
    values::{AmountOrAny, Hex32, When, duration},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create an invoice
    Create(Create),
    /// List invoices, newest first
    List {
        #[command(flatten)]
        page: Page,
        /// Only invoices with this label
        #[arg(long, default_value = "", hide_default_value = true)]
        label: String,
        /// Only invoices created at or after this time: 2026-01-31 (UTC), or 30d for 30 days ago
        #[arg(long, value_name = "WHEN")]
        since: Option<When>,
        /// Only invoices created before this time
        #[arg(long, value_name = "WHEN")]
        until: Option<When>,
    },
    /// Show an invoice and its state
    Show {
        /// The invoice's payment hash, 64 hex digits
        payment_hash: PaymentName,
    },
    /// Claim the payment of a hold invoice
    Settle {
        /// The invoice's payment hash; not needed with --preimage
        #[arg(required_unless_present = "preimage")]
        payment_hash: Option<PaymentName>,
        /// The preimage, needed if the invoice was created with --hash; `-` reads it from standard input
        #[arg(long, value_name = "HEX")]
        preimage: Option<String>,
    },
    /// Cancel an unpaid invoice, or return the payment of a hold invoice
    Cancel {
        /// The invoice's payment hash
        payment_hash: PaymentName,
    },
}

#[derive(Debug, clap::Args)]
pub struct Create {
    /// An amount such as 2500sat, or `any` to let the payer choose
    amount: AmountOrAny,
    /// Text for the payer
    #[arg(default_value = "")]
    description: String,
    /// SHA-256 of a description that the payer gets elsewhere, as in LNURL
    #[arg(long, value_name = "HEX", conflicts_with = "description")]
    description_hash: Option<Hex32>,
    /// A preimage of your choice, with which the node settles; `-` reads it from standard input
    #[arg(long, value_name = "HEX", conflicts_with_all = ["hold", "hash"])]
    preimage: Option<String>,
    /// How long it can be paid
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    expiry: Duration,
    /// Your note, never shown to the payer
    #[arg(long, default_value = "", hide_default_value = true)]
    label: String,
    /// Hold the payment until you run `invoice settle` or `invoice cancel`
    #[arg(long)]
    hold: bool,
    /// Like --hold, but for the hash of your own preimage, which you later pass to `invoice settle`
    #[arg(long, value_name = "PAYMENT_HASH")]
    hash: Option<Hex32>,
    /// Blocks that must remain before the payment's deadline when it arrives [default with --hold: 144, a day]
    #[arg(long, value_name = "BLOCKS")]
    final_cltv_delta: Option<i32>,
    /// BOLT 11 payment metadata, which the payer sends along
    #[arg(long, value_name = "HEX", default_value = "", hide_default_value = true)]
    metadata: String,
    #[command(flatten)]
    once: Once,
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Create(create) => create.run(cluster).await,
            Self::List { page: Page { limit, page_token }, label, since, until } => {
                let (since, until) = (since.map(|when| when.0), until.map(|when| when.0));
                let request =
                    v1::ListInvoicesRequest { scope: String::new(), page_size: limit, page_token, label, since, until };
                let list = cluster.on_any(async |mut c| c.list_invoices(request.clone()).await).await?;
                let columns =
                    ["payment_hash", "create_time", "state", "amount_msat", "received_msat", "description", "label"];
                let (json, text) = page("invoices", shown::all(&list.invoices), &columns, &list.next_page_token);
                Ok(Output::ok(json, text))
            }
            Self::Show { payment_hash: name } => {
                let payment_hash = name.whole(cluster).await?;
                let request = v1::GetInvoiceRequest { payment_hash };
                let invoice = cluster.on_any(async |mut c| c.get_invoice(request.clone()).await).await?;
                let invoice = shown::json(&invoice);
                let names = [
                    "state",
                    "payment_hash",
                    "amount_msat",
                    "received_msat",
                    "description",
                    "description_hash",
                    "label",
                    "create_time",
                    "expire_time",
                    "invoice",
                ];
                let text = fields(&invoice, &names);
                Ok(Output::ok(invoice, text))
            }
            Self::Settle { payment_hash, preimage } => {
                let request = v1::SettleInvoiceRequest {
                    payment_hash: match payment_hash {
                        Some(name) => name.whole(cluster).await?,
                        None => String::new(),
                    },
                    preimage: preimage.map(read_preimage).transpose()?.unwrap_or_default(),
                };
                let call = async |mut c: Client| c.settle_invoice(request.clone()).await;
                Ok(payment::outcome(&cluster.on_leader(Call::Patient(None), call).await?))
            }
            Self::Cancel { payment_hash: name } => {
                let payment_hash = name.whole(cluster).await?;
                let request = v1::CancelInvoiceRequest { payment_hash };
                let call = async |mut c: Client| c.cancel_invoice(request.clone()).await;
                let payment = cluster.on_leader(Call::Patient(None), call).await?;
                Ok(Output { exit: Exit::Ok, ..payment::outcome(&payment) })
            }
        }
    }
}

impl Create {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let key = self.once.key()?;
        let request = v1::CreateInvoiceRequest {
            amount_msat: self.amount.msat(),
            description: self.description,
            expiry: Some(node::duration(self.expiry)),
            label: self.label,
            hold: self.hold,
            payment_hash: self.hash.map(|hash| hash.0).unwrap_or_default(),
            final_cltv_delta: self.final_cltv_delta,
            metadata: self.metadata,
            idempotency_key: key.to_string(),
            description_hash: self.description_hash.map(|hash| hash.0).unwrap_or_default(),
            preimage: self.preimage.map(read_preimage).transpose()?.unwrap_or_default(),
            ..Default::default()
        };
        let call = async |mut c: Client| c.create_invoice(request.clone()).await;
        let created = cluster.on_leader(Call::Quick(Some(&key)), call).await?;
        cluster.with_pins(|pins| pins.check_new_invoice(&request, &created))?;
        Ok(Output::ok(shown::json(&created), created.invoice))
    }
}

/// Reads the preimage from standard input if it is `-`: until it is used, a preimage is worth money, and everybody on
/// the machine can see the command line.
fn read_preimage(given: String) -> Result<String, Failure> {
    if given != "-" {
        return Ok(given);
    }
    let mut saved = Vec::new();
    let text = std::io::stdin().take(200).read_to_end(&mut saved).and_then(|_| holdfast_input::file::decoded(&saved));
    let text =
        text.map_err(|error| Failure::new(Exit::Io, format!("cannot read the preimage from standard input: {error}")))?;
    Ok(text.trim().to_owned())
}
