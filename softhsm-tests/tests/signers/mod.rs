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

/// `payer` pays an invoice of ours. Returns when the leader has shown the signers a commitment, and they have refused a
/// request. A refusal alone proves nothing, because a waiting payment of ours is refused again and again.
async fn pay_until_refused(scene: &Scene, payer: &Counterparty, invoice: &str) -> Result<PaymentHash> {
    const REFUSALS: &[&str] = &["refusals_total"];
    const STEPS: &[&str] =
        &[r#"call_seconds_count{call="advance"}"#, r#"call_seconds_count{call="validate-holder-commitment"}"#];
    let (refusals, steps) = (sum_of(scene, REFUSALS).await?, sum_of(scene, STEPS).await?);
    let hash = payer.pay(invoice).await?;
    let is_refused = async || {
        let new_steps = sum_of(scene, STEPS).await? - steps;
        let new_refusals = sum_of(scene, REFUSALS).await? - refusals;
        let seen = || format!("{new_steps} calls about commitments, and {new_refusals} refusals");
        Ok(Probe::when(new_steps > 0.0 && new_refusals > 0.0, hash, seen))
    };
    scene.wait_for("the signers to refuse a payment", PROMPT, is_refused).await
}

/// Adds up these metrics of all signers.
async fn sum_of(scene: &Scene, metrics: &[&str]) -> Result<f64> {
    let mut sum = 0.0;
    for signer in scene.signers() {
        for name in metrics {
            sum += signer.metric(name).await?.unwrap_or(0.0);
        }
    }
    Ok(sum)
}
