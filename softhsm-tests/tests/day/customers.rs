//! Deposits and withdrawals, as an exchange makes them through the gateway. Each checks how it ends on both sides.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::{Address, Network, ScriptBuf};
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_local::{Counterparty, Probe, wait::wait_for};
use holdfast_softhsm_tests::{
    PROMPT,
    rest::{Rest, number, text},
    secret,
};
use ldk_node::{
    lightning_invoice::{Bolt11InvoiceDescription, Description},
    lightning_types::payment::{PaymentHash, PaymentPreimage},
};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::plan::{Kind, PAYOUT_SAT, Payment};

/// The exchange's clock is up to a day ahead of the payee's.
const EXPIRY_S: u32 = 2 * 86_400;

pub struct Customers<'a> {
    backend: &'a Rest,
    peers: &'a [Counterparty],
    /// A node without channels.
    unreachable: &'a Counterparty,
    ended: Mutex<Vec<Ended>>,
}

#[derive(Clone, Copy, Debug)]
pub struct Ended {
    pub payment: Payment,
    pub hash: PaymentHash,
    pub took: Duration,
}

/// A withdrawal that has reached its payee, who has not answered yet.
pub struct Held {
    payment: Payment,
    preimage: PaymentPreimage,
    began: Instant,
}

impl<'a> Customers<'a> {
    pub fn new(backend: &'a Rest, peers: &'a [Counterparty], unreachable: &'a Counterparty) -> Self {
        Self { backend, peers, unreachable, ended: Mutex::default() }
    }

    pub fn ended(&self) -> Vec<Ended> {
        self.ended.lock().unwrap().clone()
    }

    pub async fn make_all(&self, payments: &[Payment], at_once: usize) -> Result<()> {
        let make = async |payment: Payment| self.make(payment).await.with_context(|| format!("{payment:?}"));
        stream::iter(payments).map(|payment| make(*payment)).buffer_unordered(at_once).try_collect().await
    }

    pub async fn hold(&self, payment: Payment) -> Result<Held> {
        let (payee, preimage, began) = (&self.peers[payment.peer], PaymentPreimage(secret().0), Instant::now());
        self.withdraw(payee, payment, preimage.into()).await?;
        let arrives = async || {
            let seen = self.withdrawal(preimage.into()).await?;
            Ok(match text(&seen["status"]) {
                "PAYMENT_STATUS_PENDING" => Probe::when(payee.holds(preimage.into()), (), || seen.to_string()),
                _ => anyhow::bail!("{seen}"),
            })
        };
        wait_for("a withdrawal to reach its payee", 2 * PROMPT, arrives).await?;
        Ok(Held { payment, preimage, began })
    }

    pub async fn release(&self, Held { payment, preimage, began }: Held) -> Result<()> {
        let (payee, hash) = (&self.peers[payment.peer], preimage.into());
        if payment.kind == Kind::RejectedWithdrawal {
            payee.fail(hash).await?;
            self.fails(hash, "FAILURE_REASON_REJECTED").await?;
        } else {
            payee.claim(preimage, payment.amount_sat * 1000).await?;
            let end = self.end(hash).await?;
            ensure!(end["status"] == "PAYMENT_STATUS_SUCCEEDED" && end["preimage"] == hex::encode(preimage.0), "{end}");
        }
        self.record(payment, hash, began);
        Ok(())
    }

    /// Withdraws on-chain at the market's rate, to a new address. Returns that and the txid.
    pub async fn pay_out(&self) -> Result<(Address, String)> {
        let address = Address::p2wsh(&ScriptBuf::new_op_return(secret().0), Network::Regtest);
        let request = json!({ "addr": address.to_string(), "amount": PAYOUT_SAT, "target_conf": 6 });
        let sent = self.backend.ok("POST /v1/transactions", request).await?;
        Ok((address, text(&sent["txid"]).to_owned()))
    }

    async fn make(&self, payment: Payment) -> Result<()> {
        let began = Instant::now();
        let hash = match payment.kind {
            Kind::Withdrawal | Kind::RejectedWithdrawal => return self.release(self.hold(payment).await?).await,
            Kind::Deposit | Kind::CancelledDeposit => self.deposit(payment).await?,
            Kind::UnroutableWithdrawal => {
                let hash = PaymentHash(secret().1);
                self.withdraw(self.unreachable, payment, hash).await?;
                self.fails(hash, "FAILURE_REASON_NO_ROUTE").await?;
                hash
            }
        };
        self.record(payment, hash, began);
        Ok(())
    }

    async fn deposit(&self, payment: Payment) -> Result<PaymentHash> {
        let (payer, amount_msat) = (&self.peers[payment.peer], payment.amount_sat * 1000);
        let made = self.backend.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": amount_msat })).await?;
        let path = format!("/holdfast/v1/invoices/{}", text(&made["payment_hash"]));
        let is_cancelled = payment.kind == Kind::CancelledDeposit;
        if is_cancelled {
            self.backend.ok(&format!("POST {path}/cancel"), json!({})).await?;
        }
        let hash = payer.pay(text(&made["invoice"])).await?;
        let outcome = payer.outcome(hash, 2 * PROMPT).await?;
        ensure!(outcome.is_success() != is_cancelled, "{hash} has ended for its payer with {outcome:?}");
        let is_shown = async || {
            let invoice = self.backend.get(&path).await?;
            let is_shown = match is_cancelled {
                true => invoice["state"] == "INVOICE_STATE_CANCELLED",
                false => {
                    invoice["state"] == "INVOICE_STATE_PAID" && number(&invoice["received_msat"]) == amount_msat as i64
                }
            };
            Ok(Probe::when(is_shown, hash, || invoice.to_string()))
        };
        wait_for("the gateway to show a deposit's end", 2 * PROMPT, is_shown).await
    }

    /// Does not wait for the end.
    async fn withdraw(&self, payee: &Counterparty, payment: Payment, hash: PaymentHash) -> Result<()> {
        let description = Bolt11InvoiceDescription::Direct(Description::new("a withdrawal".into())?);
        let invoice = block_in_place(|| {
            payee.node().bolt11_payment().receive_for_hash(payment.amount_sat * 1000, &description, EXPIRY_S, hash)
        });
        let request = json!({
            "invoice": invoice.map_err(|error| anyhow!("{}: {error}", payee.name()))?.to_string(),
            "max_fee_msat": payment.max_fee_sat() * 1000,
            "idempotency_key": hash.to_string(),
            "wait": "0s",
        });
        self.backend.ok("POST /holdfast/v1/payments/invoice", request).await.map(drop)
    }

    async fn fails(&self, hash: PaymentHash, reason: &str) -> Result<()> {
        let end = self.end(hash).await?;
        ensure!(end["status"] == "PAYMENT_STATUS_FAILED" && end["failure_reason"] == reason, "not {reason}: {end}");
        Ok(())
    }

    async fn end(&self, hash: PaymentHash) -> Result<Value> {
        let has_ended = async || {
            let seen = self.withdrawal(hash).await?;
            Ok(Probe::when(seen["status"] != "PAYMENT_STATUS_PENDING", seen.clone(), || seen.to_string()))
        };
        wait_for("a withdrawal to end", 2 * PROMPT, has_ended).await
    }

    async fn withdrawal(&self, hash: PaymentHash) -> Result<Value> {
        self.backend.get(&format!("/holdfast/v1/payment?payment_id={hash}&direction=PAYMENT_DIRECTION_OUTBOUND")).await
    }

    fn record(&self, payment: Payment, hash: PaymentHash, began: Instant) {
        self.ended.lock().unwrap().push(Ended { payment, hash, took: began.elapsed() });
    }
}
