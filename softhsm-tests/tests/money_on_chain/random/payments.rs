//! The steps that pay over Lightning.

use anyhow::{Context, Result, ensure};
use holdfast_local::{Counterparty, Outcome, Probe};
use holdfast_softhsm_tests::PROMPT;
use tokio::task::block_in_place;

use super::{EVENTS, History, field};
use crate::outages::newer_than_backup::pays_offer;

/// Until a new channel is announced, no side may have a path for onion messages. The command would keep trying.
const OFFER_TIMEOUT: &str = "--timeout=3s";

impl History<'_> {
    pub async fn receive(&mut self, payers: &[&Counterparty], msat: u64) -> Result<()> {
        let (invoice, _) = self.invoice(msat, &[])?;
        let paid = pay(payers, &invoice).await?.len();
        ensure!(paid <= 1, "{paid} payers have paid one invoice");
        self.judge.totals.received_msat += msat * u64::try_from(paid)?;
        Ok(())
    }

    pub async fn cancel(&mut self, payer: &Counterparty, msat: u64) -> Result<()> {
        let (invoice, hash) = self.invoice(msat, &[])?;
        for _ in 0..2 {
            self.scene.ok(&["invoice", "cancel", &hash]);
        }
        ensure!(pay(&[payer], &invoice).await?.is_empty(), "a cancelled invoice was paid");
        Ok(())
    }

    /// `decision` is `settle` or `cancel`.
    pub async fn hold(&mut self, payer: &Counterparty, msat: u64, decision: &str) -> Result<()> {
        let (scene, event) = (self.scene, self.pick(&EVENTS));
        let (invoice, hash) = self.invoice(msat, &["--hold"])?;
        let Ok(payment) = payer.pay(&invoice).await else { return Ok(()) };
        let has_arrived = async || {
            let is_held = scene.ok(&["invoice", "show", &hash])["state"] == "held";
            Ok(Probe::when(is_held || !payer.outcomes(payment).is_empty(), is_held, || "it is on its way".into()))
        };
        if !scene.wait_for("a payment to be held or to fail", PROMPT, has_arrived).await? {
            return Ok(());
        }
        Box::pin(self.take(event)).await?;
        for _ in 0..2 {
            scene.ok(&["invoice", decision, &hash]);
        }
        let is_paid = matches!(payer.outcome(payment, PROMPT).await?, Outcome::Succeeded { .. });
        ensure!(is_paid == (decision == "settle"), "after `{decision}`, the payer has {:?}", payer.outcomes(payment));
        self.judge.totals.received_msat += if is_paid { msat } else { 0 };
        Ok(())
    }

    pub async fn receive_for_offer(&mut self, payer: &Counterparty, msat: u64) -> Result<()> {
        let Some(offer) = self.offer(msat) else { return Ok(()) };
        self.receive_for(payer, &offer, msat).await.map(drop)
    }

    /// A new offer of ours, unless the node has no path for it.
    pub fn offer(&mut self, msat: u64) -> Option<String> {
        let key = self.new_key();
        field(&self.twice(&["offer", "create", &format!("{msat}msat"), OFFER_TIMEOUT], &key), "offer")
    }

    /// Returns whether the payer has paid the offer.
    pub async fn receive_for(&mut self, payer: &Counterparty, offer: &str, msat: u64) -> Result<bool> {
        let is_paid = pays_offer(self.scene, payer, offer).await?;
        self.judge.totals.received_msat += if is_paid { msat } else { 0 };
        Ok(is_paid)
    }

    pub async fn forward(&mut self, payer: &Counterparty, payee: &Counterparty, msat: u64) -> Result<()> {
        self.judge.payments_msat.push(msat);
        for fee_msat in pay(&[payer], &payee.invoice(msat, "").await?).await? {
            self.judge.forwarded_msat += msat;
            self.judge.totals.earned_msat += fee_msat;
        }
        Ok(())
    }

    pub fn pay_offer(&mut self, payee: &Counterparty, msat: u64) {
        if let Ok(offer) = block_in_place(|| payee.node().bolt12_payment().receive(msat, "", None, None)) {
            self.send(&["pay", &offer.to_string(), OFFER_TIMEOUT], msat);
        }
    }

    /// Runs a command that pays `msat` to a peer.
    pub fn send(&mut self, line: &[&str], msat: u64) {
        let key = self.new_key();
        self.judge.payments_msat.push(msat);
        let output = self.twice(line, &key);
        if !output.status.success() {
            self.tell(String::from_utf8_lossy(&output.stderr).trim());
        }
    }

    /// A new invoice of ours, and its hash.
    fn invoice(&mut self, msat: u64, options: &[&str]) -> Result<(String, String)> {
        let key = self.new_key();
        let output = self.twice(&[&["invoice", "create", &format!("{msat}msat")], options].concat(), &key);
        field(&output, "invoice").zip(field(&output, "payment_hash")).with_context(|| format!("{output:?}"))
    }
}

/// All pay at once. Returns the fee of each payment that has succeeded.
async fn pay(payers: &[&Counterparty], invoice: &str) -> Result<Vec<u64>> {
    let (mut begun, mut fees_msat) = (Vec::new(), Vec::new());
    for payer in payers {
        // Fails at once if the payer knows no route.
        begun.extend(payer.pay(invoice).await.ok().map(|hash| (payer, hash)));
    }
    for (payer, hash) in begun {
        if let Outcome::Succeeded { fee_msat } = payer.outcome(hash, PROMPT).await? {
            fees_msat.push(fee_msat);
        }
    }
    Ok(fees_msat)
}
