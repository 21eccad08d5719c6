//! Taproot deposits pay for all that other coins do.

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Network, Script, Transaction};
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::output_of};
use serde_json::json;

pub fn taproot_address(scene: &Scene) -> Result<Address> {
    let address: Address<_> = scene.ok(&["address", "--taproot"])["address"].as_str().context("an address")?.parse()?;
    Ok(address.assume_checked())
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_taproot_coins_pay_withdrawals_bumps_fundings_and_claims() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let (alice, bitcoind, address) = (scene.alice(), scene.bitcoind(), taproot_address(&scene)?);
    let descriptor = scene.ok(&["wallet", "descriptors"])["receive_taproot"].clone();
    assert_eq!(bitcoind.rpc("deriveaddresses", &[descriptor, json!([0, 0])]).await?, json!([address.to_string()]));
    bitcoind.pay(&[20_000, 20_000, 500_000, 3_000_000].map(|sat| (address.clone(), Amount::from_sat(sat)))).await?;
    scene.fund_all(1, Amount::from_sat(100_000)).await?;
    let rows = "SELECT FROM holdfast_public.deposits WHERE address = $1";

    let payee = Address::p2wsh(Script::new(), Network::Regtest).to_string();
    let sent = scene.ok(&["wallet", "send", &payee, "300000sat", "--fee-rate", "2"]);
    assert_eq!(scene.postgres().client().await?.query(rows, &[&address.to_string()]).await?.len(), 4);
    let withdrawal = scene.unconfirmed_transaction("the withdrawal").await?;
    assert_eq!((taproot_inputs(&withdrawal), &sent["fee_sat"]), (1, &json!(2 * withdrawal.vsize())));
    let bumped = scene.ok(&["wallet", "bump", &withdrawal.compute_txid().to_string(), "--fee-rate", "9"]);
    assert_eq!(bumped["fee_sat"], json!(9 * withdrawal.vsize()));
    scene.restart_replicas().await?;
    scene.mine(1).await?;

    scene.ok(&["channel", "open", &format!("{}@{}", alice.node_id(), alice.address()), "1000000sat"]);
    assert_eq!(taproot_inputs(&scene.unconfirmed_transaction("the funding").await?), 1);
    scene.mine(6).await?;
    scene.channels_usable(1).await?;

    scene.hold_ours(alice, 90_000).await?;
    let commitment = scene.publish_commitment(alice).await?;
    let (htlc, since) = (output_of(&commitment, 90_000), bitcoind.height().await?);
    let is_claimed = async || {
        scene.mine(12).await?;
        Ok(Probe::when(!bitcoind.is_unspent(htlc).await?, (), || "it is unspent".into()))
    };
    scene.wait_for("the HTLC to time out", PROMPT * 3, is_claimed).await?;
    scene.mine(1).await?;
    let mut paid_with_taproot = 0;
    for height in since + 1..=bitcoind.height().await? {
        paid_with_taproot += bitcoind.block(height).await?.txdata.iter().map(taproot_inputs).sum::<usize>();
    }
    assert!(paid_with_taproot > 0);
    Ok(())
}

fn taproot_inputs(tx: &Transaction) -> usize {
    tx.input.iter().filter(|input| input.witness.iter().map(<[u8]>::len).eq([64])).count()
}
