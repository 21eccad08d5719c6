//! A release begins withdrawals on chain, and today's programs end them. bitcoind's blocks must pay each exactly once.

use anyhow::{Result, bail, ensure};
use bitcoin::{Address, Amount, Txid};
use holdfast_local::{Deployment, Probe, market::miner, programs::Programs};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    coins::scan,
    rest::{Rest, text},
};
use serde_json::json;

use super::rolling::{install_all, install_release};
use crate::{
    money_on_chain::withdrawal_histories::{
        clients::{Answer, Clients, Request},
        facts::{FINAL, Facts},
        network::Network,
        steps::{Payment, Rate},
        tap::Tap,
    },
    payments::quorum,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p2_withdrawals_that_a_release_has_begun_in_a_fee_spike_are_paid_once() -> Result<()> {
    let (_folder, scene) = install_release(Deployment::builder().replicas(1)).await?;
    scene.explain(Box::pin(upgrade_in_a_spike(&scene)).await)
}

async fn upgrade_in_a_spike(scene: &Scene) -> Result<()> {
    let network = Network::new(scene.bitcoind()).await?;
    let tap = Tap::install(scene).await?;
    scene.start_holdfast().await?;
    let mut facts = Facts::new(scene).await?;
    let mut shop = Shop { scene, clients: Clients::start(scene).await?, network, withdrawals: Vec::new() };
    // A withdrawal takes the smallest coin that suffices. Only the first coin, and its change, can pay 10,000,000 sat.
    let address = text(&scene.ok(&["address"])["address"]).parse::<Address<_>>()?.assume_checked();
    let coins = [50_000_000, 5_000_000, 2_000_000, 1_000_000, 500_000, 300_000];
    scene.bitcoind().pay(&coins.map(|sat| (address.clone(), Amount::from_sat(sat)))).await?;
    scene.mine(1).await?;

    let mut chain = Vec::new();
    for amounts in [&[10_000_000][..], &[6_000_000, 4_000_000], &[10_000_000]] {
        chain.push(shop.send(amounts, Rate::Floor).await?);
    }
    let evicted = shop.send(&[4_900_000], Rate::Floor).await?;
    shop.network.spike(10).await?;
    let batch = shop.send(&[250_000, 150_000], Rate::Price(1)).await?;
    let stuck = shop.send(&[200_000], Rate::Floor).await?;
    let mempool = scene.bitcoind().mempool().await?;
    ensure!(chain.iter().chain([&evicted]).all(|(_, txid)| !mempool.contains(txid)), "the spike has not evicted all");
    let mut rejected = Vec::new();
    for (sat, rate) in [(1_900_000, Rate::Lowest), (900_000, Rate::Lowest), (10_000_000, Rate::Price(1))] {
        let key = shop.add(&[sat]);
        ensure!(matches!(shop.ask(key, rate).await?, Answer::Refused(_)), "the release has not refused {key}");
        rejected.push(key);
    }

    upgrade(scene).await?;
    shop.clients.restart().await?;
    let mut accepted = [&chain[..], &[evicted, batch, stuck]].concat();
    for (key, txid) in &accepted {
        ensure!(shop.txid(*key, Rate::Price(1)).await? == *txid, "the upgrade has changed the txid of {key}");
    }
    // The first rejected one finds its coin free. A new withdrawal takes the second's, and the merge replaces the third's.
    accepted.push((rejected[0], shop.relayed(rejected[0], Rate::Price(1)).await?));
    accepted.push(shop.send(&[900_000], Rate::Price(1)).await?);
    for ((_, txid), chain) in [(chain[1], true), (evicted, false), (stuck, false)] {
        let bump = Request::Bump { txid, chain, rate: shop.network.rate(Rate::Price(2)) };
        match shop.clients.ask(&bump).await? {
            Answer::Sent(txid, _) => in_mempool(scene, txid).await?,
            other => bail!("{bump:?}: {other:?}"),
        }
    }
    shop.mine().await?;
    for (key, _) in accepted {
        shop.must_be_paid_once(key).await?;
    }

    for key in rejected.into_iter().skip(1) {
        shop.repeat_until_sent(key).await?;
    }
    shop.mine().await?;
    for key in 0..shop.withdrawals.len() {
        shop.must_be_paid_once(key).await?;
    }
    tap.take_signed()?.into_iter().for_each(|tx| facts.add_signed(tx));
    facts.refresh(scene).await?;
    ensure!(facts.package(chain[2].1).len() == chain.len(), "the release has built no chain");
    let open: Vec<_> = facts.signed.iter().filter(|txid| facts.is_open(**txid)).collect();
    ensure!(open.is_empty(), "these signed transactions could pay somebody again: {open:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p2_a_batch_that_waits_for_its_second_approval_during_an_upgrade_is_paid_once() -> Result<()> {
    let (_folder, scene) = install_release(Deployment::builder().replicas(1)).await?;
    scene.start_holdfast().await?;
    scene.fund_all(2, Amount::from_sat(5_000_000)).await?;
    let gateway = quorum::set_up(&scene).await?;
    let shop = Rest::with_role(&gateway, "spend", &[])?;
    let payments = [0, 1].map(|payee| Payment { payee, sat: 1_000_000 });
    let [mut request, more] = payments.map(|it| json!({ "address": it.address().to_string(), "amount_sat": it.sat }));
    request["more_payouts"] = json!([more]);
    request["idempotency_key"] = json!("batch");
    request["send_when_approved"] = json!(true);
    let ask = async || shop.ok("POST /holdfast/v1/wallet/transactions", request.clone()).await;
    assert_eq!(ask().await?["waiting"]["state"], "WITHDRAWAL_STATE_WAITING");
    let order = quorum::waiting(&scene, 2_000_000).await?;
    let approve = ["order", "approve", text(&order["id"]), "--yes"];
    quorum::run_as(&scene, "ann", &approve)?;

    upgrade(&scene).await?;
    gateway.stop()?;
    gateway.start().await?;
    assert_eq!(ask().await?["waiting"]["state"], "WITHDRAWAL_STATE_WAITING");
    quorum::run_as(&scene, "ben", &approve)?;
    let txid = scene.unconfirmed_payment(&payments[0].address()).await?.compute_txid();
    for _ in 0..2 {
        assert_eq!(ask().await?["txid"], txid.to_string());
        scene.mine(FINAL).await?;
    }
    must_pay_once(&scene, txid, &payments).await
}

/// A client of the gateway, with a new payee for each payment.
struct Shop<'a> {
    scene: &'a Scene,
    clients: Clients<'a>,
    network: Network<'a>,
    withdrawals: Vec<Withdrawal>,
}

struct Withdrawal {
    payments: Vec<Payment>,
    /// The node has said that this key will never pay, and the shop has sent the payments under a new one.
    has_failed: bool,
}

impl Shop<'_> {
    /// Returns the key of a new withdrawal.
    fn add(&mut self, amounts_sat: &[u64]) -> usize {
        let payees = self.withdrawals.iter().map(|it| it.payments.len() as u32).sum::<u32>()..;
        let payments = payees.zip(amounts_sat).map(|(payee, sat)| Payment { payee, sat: *sat }).collect();
        self.withdrawals.push(Withdrawal { payments, has_failed: false });
        self.withdrawals.len() - 1
    }

    async fn send(&mut self, amounts_sat: &[u64], rate: Rate) -> Result<(usize, Txid)> {
        let key = self.add(amounts_sat);
        Ok((key, self.relayed(key, rate).await?))
    }

    async fn relayed(&self, key: usize, rate: Rate) -> Result<Txid> {
        let txid = self.txid(key, rate).await?;
        in_mempool(self.scene, txid).await.map(|()| txid)
    }

    async fn txid(&self, key: usize, rate: Rate) -> Result<Txid> {
        match self.ask(key, rate).await? {
            Answer::Sent(txid, _) => Ok(txid),
            other => bail!("withdrawal {key} has no txid: {other:?}"),
        }
    }

    async fn ask(&self, key: usize, rate: Rate) -> Result<Answer> {
        let payments = self.withdrawals[key].payments.clone();
        let request = Request::Withdraw { key, payments, rate: self.network.rate(rate) };
        let answer = self.clients.ask(&request).await?;
        println!("{request:?}: {answer}");
        Ok(answer)
    }

    /// Takes a new key only if the node says so.
    async fn repeat_until_sent(&mut self, key: usize) -> Result<()> {
        let is_definite = async || {
            Ok(match self.ask(key, Rate::Price(1)).await? {
                Answer::MayBeSent(why) => Probe::Waiting(why),
                answer => Probe::Ready(answer),
            })
        };
        match self.scene.wait_for("the signer to read the blocks", PROMPT, is_definite).await? {
            Answer::Sent(txid, _) => in_mempool(self.scene, txid).await,
            Answer::Refused(why) if why.contains("send again with a new key") => {
                self.withdrawals[key].has_failed = true;
                let payments = self.withdrawals[key].payments.clone();
                self.withdrawals.push(Withdrawal { payments, has_failed: false });
                self.relayed(self.withdrawals.len() - 1, Rate::Price(1)).await.map(drop)
            }
            other => bail!("withdrawal {key} cannot be sent: {other:?}"),
        }
    }

    /// Makes all transactions final that pay the spike's price.
    async fn mine(&self) -> Result<()> {
        miner::mine(self.scene.bitcoind(), self.network.price, &[]).await?;
        self.scene.bitcoind().mine_empty(FINAL).await?;
        self.scene.synced().await
    }

    async fn must_be_paid_once(&self, key: usize) -> Result<()> {
        let Withdrawal { payments, has_failed } = &self.withdrawals[key];
        match self.ask(key, Rate::Price(1)).await? {
            Answer::Sent(txid, _) if !has_failed => must_pay_once(self.scene, txid, payments).await,
            Answer::Refused(_) if *has_failed => Ok(()),
            other => bail!("withdrawal {key} has changed its outcome: {other:?}"),
        }
    }
}

/// Demands that each payee has one confirmed coin, from this transaction and with the right amount. Payees spend nothing.
async fn must_pay_once(scene: &Scene, txid: Txid, payments: &[Payment]) -> Result<()> {
    for payment in payments {
        let coins = scan(scene.bitcoind(), json!([format!("addr({})", payment.address())])).await?["unspents"].take();
        let sat = coins[0]["amount"].as_f64().map(|btc| (btc * 1e8).round() as u64);
        let is_right = coins[0]["txid"] == txid.to_string() && sat == Some(payment.sat) && coins[1].is_null();
        ensure!(is_right, "only {txid} should pay {payment:?}, but the payee has {coins}");
    }
    Ok(())
}

async fn in_mempool(scene: &Scene, txid: Txid) -> Result<()> {
    let is_there = async || Ok(Probe::when(scene.bitcoind().mempool().await?.contains(&txid), (), || "none".into()));
    scene.wait_for(&format!("bitcoind to take {txid}"), PROMPT, is_there).await
}

/// Upgrades the signer, and then the replica. The caller restarts their gateway.
async fn upgrade(scene: &Scene) -> Result<()> {
    install_all(&Programs::find()?, scene.programs());
    scene.signer().stop()?;
    scene.signer().start().await?;
    scene.restart_replicas().await?;
    scene.synced().await
}
