//! `holdfast payment`, and its short form `holdfast pay`.

mod existing;
mod route;

use std::time::Duration;

use bitcoin::hashes::{Hash, sha256};
use holdfast_input::value::pasted;
use holdfast_ops::exit::Exit;
use holdfast_orders::payee::{Lookup, Payee, bolt12_bytes};
use holdfast_proto::{
    node::{
        self, default_max_fee_msat, signed,
        v1::{self, PaymentDirection, PaymentStatus},
    },
    rule::Rule,
};
use serde_json::{Value, json};

use self::route::Route;
use crate::{
    cluster::{Call, Client, Cluster},
    commands::{Page, page},
    confirm::{self, Consent},
    failure::Failure,
    idempotency::{Once, Wait, given_key},
    key_files::Spellings,
    lookup::{self, Found, wrong_payee},
    names::PaymentName,
    orders::{self, Bill, LIFETIME},
    output::Output,
    shown::{self, fields, msat, pairs, table},
    values::{Amount, NodeId, When, duration, word},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Pay a BOLT 11 invoice or a BOLT 12 offer
    Send(Send),
    /// Pay a node without an invoice
    Keysend {
        /// Node id, 66 hex digits
        node_id: NodeId,
        /// Amount to send, such as 2500sat
        amount: Amount,
        #[command(flatten)]
        limits: Limits,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show the fee and the route that a payment would try first, without sending anything
    Quote {
        /// BOLT 11 invoice
        invoice: String,
        /// Amount to pay, needed if the invoice has none
        amount: Option<Amount>,
    },
    /// Test whether an amount can reach a node, and at what fee, without paying
    Probe(Probe),
    /// List payments, newest first
    List(List),
    /// Show a payment with its parts
    Show {
        /// The payment's id or hash, from `payment list`
        #[arg(required_unless_present = "idempotency_key")]
        payment_id: Option<PaymentName>,
        /// Show the attempt that was ordered under this key instead. Its failure is final
        #[arg(long, value_name = "KEY", conflicts_with = "payment_id", value_parser = given_key)]
        idempotency_key: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
pub struct Send {
    /// BOLT 11 invoice (lnbc...), BOLT 12 offer (lno1...), lightning: or bitcoin: URI, user@domain or LNURL
    #[arg(value_name = "PAYEE")]
    text: String,
    /// Amount to pay, needed if the invoice or offer has none
    #[arg(long)]
    amount: Option<Amount>,
    #[command(flatten)]
    limits: Limits,
    /// Message to the payee of an offer, a Lightning address or an LNURL
    #[arg(long, default_value = "", hide_default_value = true)]
    note: String,
    /// If the invoice is this node's own, settle it without moving money
    #[arg(long)]
    allow_internal: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Limits {
    #[command(flatten)]
    budget: Budget,
    #[command(flatten)]
    route: Route,
    /// Wait this long for the outcome; the payment continues either way
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    wait: Duration,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Budget {
    /// Limit for routing fees [default: 1 % and 50sat]
    #[arg(long, value_name = "AMOUNT")]
    pub max_fee: Option<Amount>,
    /// How long the node may start new attempts [default: 15s, for an offer 60s]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub retry_for: Option<Duration>,
    /// Your note, never shown to the payee
    #[arg(long, default_value = "", hide_default_value = true)]
    pub label: String,
    #[command(flatten)]
    pub once: Once,
}

#[derive(Debug, clap::Args)]
pub struct Probe {
    /// NODE_ID or a BOLT 11 invoice
    #[arg(value_name = "NODE_ID|INVOICE")]
    payee: String,
    /// Amount to probe, needed unless the invoice has one
    amount: Option<Amount>,
    /// Ignore routes that cost more [default: 1 % and 50sat]
    #[arg(long, value_name = "AMOUNT")]
    max_fee: Option<Amount>,
    /// How long to try other routes
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    retry_for: Duration,
}

#[derive(Debug, clap::Args)]
pub struct List {
    #[command(flatten)]
    page: Page,
    /// Only `inbound` or `outbound` payments
    #[arg(long, value_parser = word::<PaymentDirection>)]
    direction: Option<PaymentDirection>,
    /// Only payments that are `pending`, `held`, `succeeded` or `failed`
    #[arg(long, value_parser = word::<PaymentStatus>)]
    status: Option<PaymentStatus>,
    /// Only payments with this label
    #[arg(long, default_value = "", hide_default_value = true)]
    label: String,
    /// Only payments created at or after this time: 2026-01-31 (UTC), or 30d for 30 days ago
    #[arg(long, value_name = "WHEN")]
    since: Option<When>,
    /// Only payments created before this time
    #[arg(long, value_name = "WHEN")]
    until: Option<When>,
}

const SHOWN: [&str; 20] = [
    "status",
    "failure_reason",
    "obstacle",
    "advice",
    "direction",
    "kind",
    "payment_id",
    "payment_hash",
    "amount_msat",
    "fee_msat",
    "preimage",
    "label",
    "payer_note",
    "metadata",
    "create_time",
    "update_time",
    "cancel_height",
    "invoice",
    "offer",
    "refund",
];

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Send(send) => send.run(cluster).await,
            Self::Keysend { node_id, amount, limits, consent } => {
                let Limits { budget: Budget { max_fee, retry_for, label, once }, route, wait } = limits;
                let payee = json!({ "invoice": { "node_id": node_id.0 } });
                consent.ask(cluster, &question(&payee, "", Some(amount), max_fee))?;
                let command = Spellings::new(format!("keysend {} {}", node_id.0, amount.msat));
                let key = once.stored_key(cluster, &command).await?;
                let wait = Wait::of(wait);
                // Chosen here, because an order names its hash. A repetition must order the same one.
                let preimage = *cluster.credentials().derive(&format!("keysend {} {} {key}", node_id.0, amount.msat));
                let bill = Bill::parse(&sha256::Hash::hash(&preimage).to_string());
                let order = bill.and_then(|bill| orders::payment(bill, Some(amount), max_fee));
                let request = v1::SendKeysendRequest {
                    node_id: node_id.0,
                    amount_msat: amount.msat,
                    max_fee_msat: max_fee.map(|fee| fee.msat),
                    wait: None,
                    retry_for: retry_for.map(node::duration),
                    label,
                    idempotency_key: key.to_string(),
                    order: orders::sign(cluster, order, &key, LIFETIME).await?,
                    preimage: hex::encode(preimage),
                    route: route.limits(cluster).await?,
                    custom_records: route.records(),
                    ..Default::default()
                };
                let call = async |mut c: Client| {
                    c.send_keysend(v1::SendKeysendRequest { wait: wait.left(), ..request.clone() }).await
                };
                Ok(outcome(&cluster.pay(&key, &request.order, call).await?))
            }
            Self::Quote { invoice, amount } => {
                let amount_msat = amount.map_or(0, |amount| amount.msat);
                super::graph::find_route(cluster, v1::FindRouteRequest { invoice, amount_msat, ..Default::default() })
                    .await
            }
            Self::Probe(probe) => probe.run(cluster).await,
            Self::List(list) => list.run(cluster).await,
            Self::Show { payment_id: Some(name), .. } => {
                Ok(Output { exit: Exit::Ok, ..outcome(&name.payment(cluster).await?) })
            }
            Self::Show { payment_id: None, idempotency_key } => {
                let payment = existing::with_key(cluster, idempotency_key.unwrap_or_default()).await?;
                Ok(Output { exit: Exit::Ok, ..outcome(&payment) })
            }
        }
    }
}

impl Send {
    pub async fn run(mut self, cluster: &Cluster) -> Result<Output, Failure> {
        let payee = lookup::parse(&self.text)?;
        let amount_msat = self.take_amount(&payee)?;
        let Payee { invoice: None, offer: None, lookup: Some(lookup), .. } = &payee else {
            return self.pay(cluster, &payee, "").await;
        };
        let Found { payee, name, service } = cluster.lookups().lightning(lookup, amount_msat, &self.note).await?;
        self.take_amount(&payee)?;
        if self.limits.budget.label.is_empty() {
            self.limits.budget.label.clone_from(&name);
        }
        let Some(description) = service else {
            return self.pay(cluster, &payee, &format!("{name}, proven by DNSSEC")).await;
        };
        // The service has the note.
        self.note.clear();
        let label = self.limits.budget.label.clone();
        self.pay(cluster, &payee, &format!("{name}: {description}")).await.map_err(|failure| {
            // Never name this invoice: an earlier run may have paid another, and the user would pay both.
            if !is_of_key(&failure) {
                return failure;
            }
            let list = format!("holdfast payments --label {label}");
            failure.hint(format!(
                "{name} makes a new invoice each time. An earlier payment with this key may have succeeded: see `{list}`"
            ))
        })
    }

    /// Adopts the amount of a URI, and returns the amount to pay if there is one by now.
    fn take_amount(&mut self, payee: &Payee) -> Result<Option<u64>, Failure> {
        let amount_msat = payee.amount_or(self.amount.map(|amount| amount.msat.unsigned_abs())).map_err(wrong_payee)?;
        self.amount = amount_msat.map(|msat| Amount { msat: signed(msat) });
        Ok(amount_msat)
    }

    /// `name` says who has named this payee, unless it was given itself.
    async fn pay(mut self, cluster: &Cluster, payee: &Payee, name: &str) -> Result<Output, Failure> {
        // Only an offer has room for a note.
        let offer = payee.offer.as_ref().filter(|_| payee.invoice.is_none() || !self.note.is_empty());
        let text =
            offer.or(payee.invoice.as_ref()).ok_or_else(|| wrong_payee(payee.is_not("an invoice or an offer")))?;
        let typed = std::mem::replace(&mut self.text, text.clone());
        let bill = Bill::parse(text);
        let asked = bill.as_ref().and_then(|bill| Some(Amount { msat: bill.amount_msat?.try_into().ok()? }));
        if self.consent.is_needed(cluster) {
            self.ask(cluster, asked, name).await?;
        }
        let Limits { budget: Budget { max_fee, retry_for, label, once }, route, wait } = self.limits;
        let (amount_msat, max_fee_msat) = (self.amount.map(|a| a.msat), max_fee.map(|fee| fee.msat));
        // The node pays an invoice only once. But an offer, and a name, yield a new invoice each time.
        let key = if offer.is_none() && name.is_empty() {
            once.key()?
        } else {
            let msat = self.amount.or(asked).map_or(0, |amount| amount.msat);
            let payee = if name.is_empty() { text } else { &typed };
            once.stored_key(cluster, &spellings(payee, offer.map(String::as_str), msat)).await?
        };
        let wait = Wait::of(wait);
        let (retry_for, idempotency_key) = (retry_for.map(node::duration), key.to_string());
        let order = bill.and_then(|bill| orders::payment(bill, self.amount, max_fee));
        let order = order.map(|what| orders::terms::once(&idempotency_key, orders::terms::payment(what, text)));
        let order = orders::sign_terms(cluster, order, LIFETIME).await?;
        let payment = if offer.is_some() {
            if route.is_given() {
                return Err(Failure::new(
                    Exit::Usage,
                    "--first-channel, --last-node and --record do not work with an offer",
                ));
            }
            let request = v1::PayOfferRequest {
                offer: self.text,
                amount_msat,
                max_fee_msat,
                wait: None,
                retry_for,
                payer_note: self.note,
                label,
                idempotency_key,
                order,
            };
            let call =
                async |mut c: Client| c.pay_offer(v1::PayOfferRequest { wait: wait.left(), ..request.clone() }).await;
            cluster.pay(&key, &request.order, call).await
        } else {
            if !self.note.is_empty() {
                return Err(Failure::new(
                    Exit::Usage,
                    "--note works only with an offer: an invoice has no room for it",
                ));
            }
            let request = v1::PayInvoiceRequest {
                invoice: self.text,
                amount_msat,
                max_fee_msat,
                wait: None,
                retry_for,
                label,
                idempotency_key,
                order,
                allow_internal: self.allow_internal,
                allow_internal_with_receipt: false,
                route: route.limits(cluster).await?,
                custom_records: route.records(),
                details: None,
            };
            let call = async |mut c: Client| {
                c.pay_invoice(v1::PayInvoiceRequest { wait: wait.left(), ..request.clone() }).await
            };
            cluster.pay(&key, &request.order, call).await
        };
        match payment {
            Ok(payment) => Ok(outcome(&payment)),
            // An equal command has begun the payment under this key, with the invoice that the name had then.
            Err(failure) if is_of_key(&failure) && cluster.key_files().is_resumed() => {
                Ok(outcome(&existing::with_key(cluster, key.to_string()).await?))
            }
            Err(failure) if failure.reason() == Some("ALREADY_EXISTS") => {
                Err(existing::explain(cluster, payee, failure).await)
            }
            Err(failure) => Err(failure),
        }
    }

    /// `asked` is the amount of the invoice or offer.
    async fn ask(&self, cluster: &Cluster, asked: Option<Amount>, name: &str) -> Result<(), Failure> {
        let request = v1::DecodeRequest { text: self.text.clone() };
        let decoded = cluster.on_any(async |mut c| c.decode(request.clone()).await).await?;
        confirm::confirm(&question(&shown::json(&decoded), name, self.amount.or(asked), self.limits.budget.max_fee))
    }
}

/// `payee` is a name or an offer. A name has the `offer` that it has yielded as a further spelling.
fn spellings(payee: &str, offer: Option<&str>, msat: i64) -> Spellings {
    let name = lookup::parse(payee).ok().and_then(|it| it.lookup).map(|lookup| match lookup {
        Lookup::Name(name) => name.lnurl(),
        Lookup::Lnurl(url) => url,
    });
    let parsed = name.into_iter().chain(offer.and_then(bolt12_bytes).map(hex::encode));
    let command = |payee: String| format!("pay {payee} {msat}");
    Spellings::new(command(pasted(payee).to_lowercase())).or(parsed.map(command))
}

/// Whether the node says that the key belongs to another request.
pub(super) fn is_of_key(failure: &Failure) -> bool {
    failure.rule() == Some(Rule::KeyInUse) || failure.field.as_deref() == Some("idempotency_key")
}

fn question(decoded: &Value, name: &str, amount: Option<Amount>, max_fee: Option<Amount>) -> String {
    let content = if decoded["offer"].is_object() { &decoded["offer"] } else { &decoded["invoice"] };
    let text = |name: &str| content[name].as_str().unwrap_or_default().to_owned();
    let amount = amount.map(|amount| amount.msat).or(content["amount_msat"].as_i64());
    let default = |amount: i64| signed(default_max_fee_msat(amount.unsigned_abs()));
    let max_fee = max_fee.map(|fee| fee.msat).or(amount.map(default));
    let payee = if text("node_id").is_empty() { text("signing_key") } else { text("node_id") };
    let rows = [
        ("amount", amount.map(msat).unwrap_or_default()),
        ("fee", max_fee.map(|fee| format!("at most {}", msat(fee))).unwrap_or_default()),
        ("description", text("description")),
        ("issuer", text("issuer")),
        ("name", name.to_owned()),
        ("payee", payee),
    ];
    format!("Pay this?\n{}", pairs(rows))
}

impl Probe {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let (node_id, invoice) = match self.payee.parse::<NodeId>() {
            Ok(NodeId(_)) if self.amount.is_none() => {
                return Err(Failure::new(Exit::Usage, "probing a node needs an amount, such as 2500sat"));
            }
            Ok(NodeId(node_id)) => (node_id, String::new()),
            // If it is not an invoice either, the replica says what is wrong with it.
            Err(_) => (String::new(), self.payee),
        };
        let request = v1::ProbeRequest {
            node_id,
            invoice,
            amount_msat: self.amount.map(|amount| amount.msat),
            max_fee_msat: self.max_fee.map(|fee| fee.msat),
            retry_for: Some(node::duration(self.retry_for)),
        };
        let call = async |mut c: Client| c.probe(request.clone()).await;
        let found = cluster.on_leader(Call::Patient(None), call).await?;
        let json = shown::json(&found);
        let names =
            ["reachable", "failure_reason", "failed_short_channel_id", "fee_msat", "part_count", "attempt_count"];
        let text = fields(&json, &names) + &route(&json);
        Ok(Output { json, text, exit: if found.reachable { Exit::Ok } else { Exit::PaymentFailed } })
    }
}

impl List {
    async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let request = v1::ListPaymentsRequest {
            page_size: self.page.limit,
            page_token: self.page.page_token,
            direction: self.direction.unwrap_or_default().into(),
            status: self.status.unwrap_or_default().into(),
            label: self.label,
            since: self.since.map(|when| when.0),
            until: self.until.map(|when| when.0),
            ..Default::default()
        };
        let list = cluster.on_any(async |mut c| c.list_payments(request.clone()).await).await?;
        let columns = ["payment_id", "create_time", "direction", "status", "amount_msat", "fee_msat", "label"];
        let (json, text) = page("payments", shown::all(&list.payments), &columns, &list.next_page_token);
        Ok(Output::ok(json, text))
    }
}

/// Shows a payment. The exit code tells its status.
pub fn outcome(payment: &v1::Payment) -> Output {
    let exit = match payment.status() {
        PaymentStatus::Succeeded => Exit::Ok,
        PaymentStatus::Failed => Exit::PaymentFailed,
        PaymentStatus::Pending | PaymentStatus::Held | PaymentStatus::Unspecified => Exit::TryAgain,
    };
    let json = shown::json(payment);
    let mut text = fields(&json, &SHOWN);
    text.extend(payment.custom_records.iter().map(|(kind, value)| format!("\nrecord {kind}: {value}")));
    if payment.status() == PaymentStatus::Pending && payment.direction() == PaymentDirection::Outbound {
        text += &format!("\nstill under way: `holdfast payment show {}` shows the outcome", payment.payment_id);
    }
    let parts: Vec<Value> = json["parts"].as_array().into_iter().flatten().map(with_route).collect();
    if !parts.is_empty() {
        let columns = ["end_time", "succeeded", "amount_msat", "fee_msat", "route", "failure_reason"];
        text += &format!("\nparts:\n{}", table(&parts, &columns, ""));
    }
    for (number, part) in (1..).zip(&payment.parts).filter(|(_, part)| part.failure_code.is_some()) {
        text += &format!("\npart {number}: {} from {}", part.failure_name, part.failed_node_id);
        if !part.failed_short_channel_id.is_empty() {
            text += &format!(", for channel {}", part.failed_short_channel_id);
        }
    }
    Output { json, text, exit }
}

fn with_route(part: &Value) -> Value {
    let mut part = part.clone();
    part["route"] = if part["channel_id"].is_string() { part["channel_id"].clone() } else { route(&part).into() };
    part
}

/// The channels of a route.
fn route(message: &Value) -> String {
    let hops = message["hops"].as_array().into_iter().flatten();
    hops.filter_map(|hop| hop["short_channel_id"].as_str()).collect::<Vec<_>>().join(" > ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payment_is_shown_before_it_is_made() {
        let invoice = json!({ "node_id": "02ab", "amount_msat": 2_500_000, "description": "tea\u{202e}" });
        let asked = question(&json!({ "invoice": invoice }), "a@shop.example", None, None);
        for shown in ["2500sat", "at most 75sat", "tea", "02ab", "a@shop.example"] {
            assert!(asked.contains(shown), "{asked}");
        }
        assert!(!asked.contains('\u{202e}'), "{asked:?}");

        let offer = json!({ "signing_key": "03cd", "issuer": "a shop" });
        let asked = question(&json!({ "offer": offer }), "", Some(Amount { msat: 7000 }), Some(Amount { msat: 1001 }));
        for shown in ["7sat", "at most 1001msat", "a shop", "03cd"] {
            assert!(asked.contains(shown), "{asked}");
        }
    }
}
