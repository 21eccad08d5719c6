//! Makes the client's calls over REST and gRPC, and reads their answers as docs/reference/api.md says.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use holdfast_local::{Client, Gateway, Probe, wait::wait_for};
use holdfast_proto::node::{
    duration, signed,
    v1::{self, PaymentStatus},
};
use holdfast_softhsm_tests::rest::{Lines, Rest, number};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{
    Code,
    metadata::{AsciiMetadataValue, MetadataMap},
};

use super::requests::{Answer, Form, Key, Payee, Rail, Request, Transport, address};
use crate::gateways::tracking::hash;

/// Longer than a gateway waits for a leader, and than a call waits for its payment.
pub const PATIENCE: Duration = Duration::from_secs(90);
const SAT_PER_VB: f64 = 2.0;

/// A macaroon for each scope.
pub type Macaroons = BTreeMap<Option<&'static str>, String>;

/// The client's ways to one gateway, and to the leader.
#[derive(Clone)]
pub struct Connection {
    rest: Rest,
    grpc: Client,
    leader: Client,
    macaroons: Macaroons,
}

impl Connection {
    pub async fn open(gateway: &Gateway, leader: Client, macaroons: Macaroons) -> Result<Self> {
        Ok(Self { rest: Rest::of(gateway)?, grpc: Client::new(gateway.connect().await?), leader, macaroons })
    }

    pub fn rest(&self, scope: Option<&'static str>) -> Rest {
        self.rest.bearer(&self.macaroons[&scope])
    }

    pub async fn pay(self, request: Request, form: Form) -> Answer {
        let call = async {
            match form.transport {
                Transport::Rest => self.pay_over_rest(&request, form).await,
                Transport::Grpc | Transport::Replica => self.pay_over_grpc(&request, form).await,
            }
        };
        timeout(PATIENCE, call).await.context("no answer").and_then(|answer| answer).unwrap_or_else(open)
    }

    /// Creates an invoice of ours with the hash of `invoice`. With an empty `key`, the gateway chooses one.
    pub async fn create_twin(self, invoice: String, key: Key) -> Answer {
        let request =
            json!({ "amount_msat": 50_000, "payment_hash": hash(&invoice).to_string(), "idempotency_key": key.text });
        let answer = self.rest(key.scope).call("POST /holdfast/v1/invoices", request).await;
        answer.map_or_else(open, |(status, body)| of_json(status, &body))
    }

    /// Asks until the answer is one that asking again would not change.
    pub async fn look_up(&self, key: &Key, rail: Rail) -> Answer {
        let path = match rail {
            Rail::Lightning => "payment",
            Rail::Onchain => "wallet/withdrawal",
        };
        let escaped: Vec<String> = key.text.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let route = format!("GET /holdfast/v1/{path}?idempotency_key={}", escaped.concat());
        let rest = self.rest(key.scope);
        let ask = async || {
            let answer = rest.call(&route, Value::Null).await;
            anyhow::Ok(match answer.map_or_else(open, |(status, body)| of_json(status, &body)) {
                Answer::Open(seen) | Answer::Refused(seen) => Probe::Waiting(seen),
                answer => Probe::Ready(answer),
            })
        };
        wait_for("the outcome of a key", PATIENCE, ask).await.unwrap_or_else(open)
    }

    async fn pay_over_rest(&self, request: &Request, form: Form) -> Result<Answer> {
        let amount = request.amount;
        let (path, mut body) = match &request.payee {
            Payee::Invoice(invoice) => ("payments/invoice", json!({ "invoice": invoice })),
            Payee::Node(id) => ("payments/keysend", json!({ "node_id": id, "amount_msat": amount })),
            Payee::Address => {
                let to = address(amount).to_string();
                (
                    "wallet/transactions",
                    json!({ "address": to, "amount_sat": amount, "fee_rate_sat_per_vb": SAT_PER_VB }),
                )
            }
        };
        body["idempotency_key"] = json!(form.field(&request.key));
        if form.is_hopeless && request.rail() == Rail::Lightning {
            body["route"] = json!({ "max_cltv_delta": 1 });
            body["retry_for"] = json!("1s");
        }
        let mut call = self.rest(request.key.scope).request(&format!("POST /holdfast/v1/{path}"))?.json(&body);
        if let Some((name, value)) = form.header(&request.key) {
            call = call.header(name, value);
        }
        let mut answer = Lines::of(call).await?;
        let body: Value = serde_json::from_str(&answer.next().await?.context("the answer is empty")?)?;
        Ok(of_json(answer.status(), &body))
    }

    async fn pay_over_grpc(&self, request: &Request, form: Form) -> Result<Answer> {
        let mut metadata = MetadataMap::new();
        if let Some((name, value)) = form.header(&request.key) {
            metadata.insert(name, AsciiMetadataValue::try_from(value)?);
        }
        let mut client = if form.transport == Transport::Replica {
            self.leader.clone()
        } else {
            metadata.insert("macaroon", self.macaroons[&request.key.scope].parse()?);
            self.grpc.clone()
        };
        let (idempotency_key, amount) = (form.field(&request.key), signed(request.amount));
        let route = form.is_hopeless.then(|| v1::RouteLimits { max_cltv_delta: Some(1), ..Default::default() });
        let retry_for = form.is_hopeless.then(|| duration(Duration::from_secs(1)));
        let answer = match request.payee.clone() {
            Payee::Invoice(invoice) => {
                let message =
                    v1::PayInvoiceRequest { invoice, idempotency_key, route, retry_for, ..Default::default() };
                client.pay_invoice(with(metadata, message)).await.map(|it| of_payment(it.get_ref()))
            }
            Payee::Node(node_id) => {
                let message = v1::SendKeysendRequest {
                    node_id,
                    amount_msat: amount,
                    idempotency_key,
                    route,
                    retry_for,
                    ..Default::default()
                };
                client.send_keysend(with(metadata, message)).await.map(|it| of_payment(it.get_ref()))
            }
            Payee::Address => {
                let message = v1::SendCoinsRequest {
                    address: address(request.amount).to_string(),
                    amount_sat: Some(amount),
                    fee_rate_sat_per_vb: Some(SAT_PER_VB),
                    idempotency_key,
                    ..Default::default()
                };
                let sent = client.send_coins(with(metadata, message)).await;
                sent.map(|it| Answer::Paid(it.get_ref().amount_sat.unsigned_abs()))
            }
        };
        Ok(answer.unwrap_or_else(|status| match status.code() {
            Code::InvalidArgument => Answer::Invalid(status.message().to_owned()),
            Code::FailedPrecondition | Code::AlreadyExists => Answer::Refused(status.message().to_owned()),
            _ => Answer::Open(status.message().to_owned()),
        }))
    }
}

fn with<T>(metadata: MetadataMap, message: T) -> tonic::Request<T> {
    tonic::Request::from_parts(metadata, tonic::Extensions::default(), message)
}

fn of_payment(payment: &v1::Payment) -> Answer {
    match payment.status() {
        PaymentStatus::Succeeded => Answer::Paid(payment.amount_msat().unsigned_abs()),
        PaymentStatus::Failed => Answer::Failed,
        other => Answer::Open(other.as_str_name().to_owned()),
    }
}

/// Reads a payment, a withdrawal, the answer of `SendCoins`, or an error.
fn of_json(http_status: u16, body: &Value) -> Answer {
    let word = |name: &str| body[name].as_str().unwrap_or_default();
    let paid = |name: &str| Answer::Paid(number(&body[name]).unsigned_abs());
    if http_status != 200 {
        return match (word("reason"), word("rule")) {
            ("NOT_FOUND", _) => Answer::NotFound,
            ("INTERNAL", "key-in-use") => Answer::KeyInUse,
            ("INVALID_FIELD", _) => Answer::Invalid(word("message").to_owned()),
            ("REFUSED" | "ALREADY_EXISTS", _) => Answer::Refused(word("message").to_owned()),
            _ => Answer::Open(body.to_string()),
        };
    }
    match (word("status"), word("state")) {
        ("PAYMENT_STATUS_SUCCEEDED", _) => paid("amount_msat"),
        ("PAYMENT_STATUS_FAILED", _) | (_, "WITHDRAWAL_STATE_FAILED") => Answer::Failed,
        (_, "WITHDRAWAL_STATE_SENT" | "") if !word("txid").is_empty() => paid("amount_sat"),
        (status, state) => Answer::Open(format!("{status}{state}")),
    }
}

fn open(error: anyhow::Error) -> Answer {
    Answer::Open(format!("{error:#}"))
}
