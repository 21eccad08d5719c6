//! Taproot deposits pay for all that other coins do.

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Network, Script, Transaction};
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{
    Scene,
    onchain::{outpoint, output_of},
    rest::text,
};
use serde_json::json;

use super::LONGEST_EXPIRY;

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
    let withdrawal = scene.unconfirmed(text(&sent["txid"]).parse()?).await?;
    assert_eq!((taproot_inputs(&withdrawal), &sent["fee_sat"]), (1, &json!(2 * withdrawal.vsize())));
    let bumped = scene.ok(&["wallet", "bump", &withdrawal.compute_txid().to_string(), "--fee-rate", "9"]);
    assert_eq!(bumped["fee_sat"], json!(9 * withdrawal.vsize()));
    scene.restart_replicas().await?;
    scene.confirm(&[text(&bumped["txid"]).parse()?]).await?;

    let opened = scene.ok(&["channel", "open", &format!("{}@{}", alice.node_id(), alice.address()), "1000000sat"]);
    assert_eq!(taproot_inputs(&scene.unconfirmed(outpoint(text(&opened["funding_outpoint"]))?.txid).await?), 1);
    scene.mine(6).await?;
    scene.channels_usable(1).await?;

    scene.hold_ours(alice, 90_000).await?;
    let commitment = scene.publish_commitment(alice).await?;
    let (htlc, since) = (output_of(&commitment, 90_000), bitcoind.height().await?);
    let is_claimed = async || Ok(Probe::when(!bitcoind.is_unspent(htlc).await?, (), || "it is unspent".into()));
    // Before the first block, the commitment's outputs do not exist.
    scene.confirm(&[commitment.compute_txid()]).await?;
    scene.mine_until("the HTLC to time out", 12, LONGEST_EXPIRY, is_claimed).await?;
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
