//! Two signers serve one node. Losing either of them, or their database for a while, costs no payment (P7). An old copy of
//! their guard is noticed (P6), and operators can pause signing without helping a thief. With a bitcoind
//! of their own, they defend the channels by themselves.

mod archive;
mod database;
mod losses;
mod old_guard;
mod own_bitcoind;
mod pause;
mod watchtower;

use anyhow::Result;
use holdfast_local::{Counterparty, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning_types::payment::PaymentHash;

/// `payer` pays an invoice of ours. Returns when the signers have refused the leader's next request.
async fn pay_until_refused(scene: &Scene, payer: &Counterparty, invoice: &str) -> Result<PaymentHash> {
    let refusals = async || {
        let mut sum = 0.0;
        for signer in scene.signers() {
            sum += signer.metric("refusals_total").await?.unwrap_or(0.0);
        }
        anyhow::Ok(sum)
    };
    let before = refusals().await?;
    let hash = payer.pay(invoice).await?;
    let is_refused = async || Ok(Probe::when(refusals().await? > before, hash, || format!("{before} refusals")));
    scene.wait_for("the signers to refuse a payment", PROMPT, is_refused).await
}
