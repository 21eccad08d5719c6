//! All replicas are dead, and no operator reacts. The signers defend the channels by themselves, and a leader that comes
//! back finds its books right, to the satoshi.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bitcoin::{Address, Amount, OutPoint, Transaction, secp256k1::PublicKey};
use holdfast_local::{Counterparty, Deployment, Outcome, Probe, Signer, market::Market, web};
use holdfast_proto::{
    identity::Role,
    node::v1,
    signer::v1::{ShowPreimagesRequest, signer_client::SignerClient},
    tls::{self, Credentials},
};
use holdfast_softhsm_tests::{
    PROMPT, Scene, add_to_configuration,
    cluster::copy,
    onchain::{ANCHOR_SAT, Ledger, outpoint, output_of},
};

use crate::payments::hold_invoices::status;

const RESERVE_SAT: u64 = 300_000;

/// Carol publishes a revoked state. Bob holds a payment from alice beyond its expiry, so he could still claim it after
/// alice has taken hers back.
#[tokio::test(flavor = "multi_thread")]
async fn the_signers_punish_a_breach_and_take_back_an_overdue_forward() {
    let builder = Deployment::builder().replicas(2).signers(2).counterparties(&["alice", "bob", "carol"]);
    let scene = Scene::start(builder.durable(false)).await.unwrap();
    start_watchtowers(&scene).await;
    let scene = scene.open_channels().await.unwrap();
    let (alice, bob, carol) = (scene.alice(), scene.bob(), scene.counterparty("carol"));
    let old = open_and_keep_a_state(&scene, carol, 3).await;
    let held = scene.hold(alice, bob, 60_000).await.unwrap();
    bob.halt().await.unwrap();
    let expiry = nearest_expiry(&scene).await;
    let (to_alice, to_bob, to_carol) =
        (funding(&scene, alice).await, funding(&scene, bob).await, funding(&scene, carol).await);
    let (node_id, books) = (scene.node_id().await.unwrap(), Books::open(&scene).await);
    scene.replicas().iter().for_each(|replica| replica.kill().unwrap());

    let breach = publish(&scene, carol, &old, node_id, to_carol).await;
    scene.bitcoind().mine(1).await.unwrap();
    let largest = breach.output.iter().map(|output| output.value.to_sat()).max().unwrap();
    confirm_spender(&scene, "the penalty", output_of(&breach, largest)).await;
    // Then one signer is enough.
    scene.signers()[0].kill().unwrap();

    mine_to(&scene, expiry + 9).await;
    let close = confirm_spender(&scene, "the close of bob's channel", to_bob).await;
    let overdue = output_of(&close, held.amount_sat);
    confirm_spender(&scene, "the timeout of the forward", overdue).await;
    scene.bitcoind().mine(6).await.unwrap();
    assert!(scene.bitcoind().is_unspent(to_alice).await.unwrap());

    scene.signers()[0].start().await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.synced().await.unwrap();
    let outcome = scene.explain(alice.outcome(held.hash, PROMPT).await).unwrap();
    assert!(matches!(outcome, Outcome::Failed { .. }), "{outcome:?}");
    let ledger = books.close(&scene, &[&breach, &close]).await;
    assert!(ledger.spender(overdue).unwrap().1, "the forward must be ours");
    for (output, taker) in ledger.outputs(&breach) {
        assert!(taker == Some(true) || output.value.to_sat() == ANCHOR_SAT, "{output:?} must be ours");
    }
    assert_eq!(scene.channels().await.unwrap().len(), 1);
    scene.receive(alice, 1_000_000).await.unwrap();
    let by_watchtower = |entry: &&serde_json::Value| entry["caller"] == "holdfast-signer watchtower";
    assert!(scene.journal().unwrap().iter().filter(by_watchtower).any(|entry| entry["call"] == "sign-justice"));
    scene.check_journal(&[]).unwrap();
}

/// The leader is alive, and gets no signature for its own penalty. It gets one if the watchtower has failed.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_bound_the_watchtower_punishes_first() {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "carol"]);
    let scene = Scene::start(builder.signers_without_bitcoind().durable(false)).await.unwrap();
    let blind = fs::read(scene.signer().configuration()).unwrap();
    start_watchtowers(&scene).await;
    let (alice, carol, node_id) = (scene.alice(), scene.counterparty("carol"), scene.node_id().await.unwrap());
    scene.fund_all(2, Amount::from_sat(5_000_000)).await.unwrap();
    let olds = [open_and_keep_a_state(&scene, alice, 1).await, open_and_keep_a_state(&scene, carol, 2).await];
    let (fundings, books) = ([funding(&scene, alice).await, funding(&scene, carol).await], Books::open(&scene).await);
    let balance =
        |breach: &Transaction| output_of(breach, breach.output.iter().map(|of| of.value.to_sat()).max().unwrap());
    let punishers = || {
        let penalties = scene.journal().unwrap().into_iter().filter(|entry| entry["call"] == "sign-justice");
        let by_watchtower: BTreeSet<_> =
            penalties.map(|entry| entry["caller"] == "holdfast-signer watchtower").collect();
        Vec::from_iter(by_watchtower)
    };
    let cheat = async |peer, of: usize| {
        scene.replicas()[0].kill().unwrap();
        let breach = publish(&scene, peer, &olds[of], node_id, fundings[of]).await;
        scene.start_replicas().await.unwrap();
        breach
    };

    let first = cheat(alice, 0).await;
    scene.mine(1).await.unwrap();
    confirm_spender(&scene, "the watchtower's penalty", balance(&first)).await;
    scene.mine(6).await.unwrap();
    assert_eq!(punishers(), [true]);

    scene.signer().kill().unwrap();
    fs::write(scene.signer().configuration(), blind).unwrap();
    scene.signer().start().await.unwrap();
    let second = cheat(carol, 1).await;
    scene.mine(72).await.unwrap();
    assert_eq!(punishers(), [true]);
    scene.mine(1).await.unwrap();
    confirm_spender(&scene, "the leader's penalty", balance(&second)).await;
    assert_eq!(punishers(), [false, true]);

    scene.explain(scene.signer().use_bitcoind(scene.bitcoind(), "127.0.0.1").await).unwrap();
    books.close(&scene, &[&first, &second]).await;
    scene.check_journal(&[]).unwrap();
}

/// Opens the node's `count`th channel, and pays us through it. Returns a copy of the peer's state from before the payment.
async fn open_and_keep_a_state(scene: &Scene, peer: &Counterparty, count: usize) -> PathBuf {
    scene.open_channel_from(peer, 1_000_000).await.unwrap();
    let old = scene.folder().join(format!("state-of-peer-{count}"));
    peer.halt().await.unwrap();
    copy(peer.storage(), &old).unwrap();
    peer.resume().await.unwrap();
    scene.channels_usable(count).await.unwrap();
    scene.receive(peer, 90_000_000).await.unwrap();
    scene.balances().await.unwrap();
    old
}

/// The peer goes back to that state, closes, and stops. Returns the unconfirmed breach. A running leader would warn the peer.
async fn publish(scene: &Scene, peer: &Counterparty, old: &Path, node_id: PublicKey, funding: OutPoint) -> Transaction {
    peer.halt().await.unwrap();
    fs::remove_dir_all(peer.storage()).unwrap();
    copy(old, peer.storage()).unwrap();
    peer.resume().await.unwrap();
    peer.close_channel(peer.channels()[0].user_channel_id, node_id, true).await.unwrap();
    let breach = scene.unconfirmed_spender("the breach", funding).await.unwrap();
    peer.halt().await.unwrap();
    breach
}

/// Bob has got a payment from us, and alice is gone before we can get it from her. The mempool is so full that it takes our
/// commitment only together with its child.
#[tokio::test(flavor = "multi_thread")]
async fn a_signer_claims_a_forward_before_it_expires() {
    let scene = Scene::empty().await.unwrap();
    start_watchtowers(&scene).await;
    let scene = scene.open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let held = scene.half_settled(alice, bob, 150_000).await.unwrap();
    let left = scene.signer().metric("deadline_blocks").await.unwrap().unwrap() as u32;
    let expiry = scene.signer().metric("chain_height").await.unwrap().unwrap() as u32 + left;
    let (to_alice, books) = (funding(&scene, alice).await, Books::open(&scene).await);
    scene.replicas().iter().for_each(|replica| replica.kill().unwrap());
    // It finds the reserve's coins without the blocks that paid them.
    scene.signer().kill().unwrap();
    mine_to(&scene, expiry - 40).await;
    let mut market = Market::open(&scene, 2).await.unwrap();
    market.mine((expiry - 30).saturating_sub(scene.bitcoind().height().await.unwrap())).await.unwrap();
    market.spike(48, 40).await.unwrap();
    scene.signer().start().await.unwrap();
    // After so many blocks, it first gives a leader a minute to hear from the peers.
    scene.signer().process().logged("the leader has not acted", Duration::from_secs(60) + PROMPT).await.unwrap();

    let close = scene.unconfirmed_spender("the close of alice's channel", to_alice).await.unwrap();
    market.mine(1).await.unwrap();
    // Larger by our fee of 1 sat.
    let incoming = output_of(&close, held.amount_sat + 1);
    scene.unconfirmed_spender("the claim", incoming).await.unwrap();
    market.mine(1).await.unwrap();
    assert!(!scene.bitcoind().is_unspent(incoming).await.unwrap());
    market.before_restart().await.unwrap();
    scene.bitcoind().forget_mempool().await.unwrap();
    // The leader comes back after all delays have ended.
    scene.bitcoind().mine(160).await.unwrap();
    scene.start_replicas().await.unwrap();
    let ledger = books.close(&scene, &[&close]).await;
    assert!(ledger.spender(incoming).unwrap().1, "the payment from alice must be ours");
    scene.channels_usable(1).await.unwrap();
    scene.receive(bob, 1_000_000).await.unwrap();
}

/// The leader is alive, and has settled a deposit. Its payer has gone before any commitment could show the preimage.
#[tokio::test(flavor = "multi_thread")]
async fn p6_the_watchtower_claims_a_deposit_when_the_days_fees_are_used_up() {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob"]);
    let scene = Scene::start(builder.durable(false)).await.unwrap();
    start_watchtowers(&scene).await;
    scene.signer().kill().unwrap();
    add_to_configuration(scene.signer().configuration(), "rules.onchain_daily_deadline_fee_sat = 1").unwrap();
    scene.signer().start().await.unwrap();
    let scene = scene.open_channels().await.unwrap();
    let (alice, (_, mut client)) = (scene.alice(), scene.leader().await.unwrap());
    let request = v1::CreateInvoiceRequest { amount_msat: Some(150_000_000), hold: true, ..Default::default() };
    let invoice = client.create_invoice(request).await.unwrap().into_inner();
    alice.pay(&invoice.invoice).await.unwrap();
    status(&scene, &invoice, v1::PaymentStatus::Held).await.unwrap();
    alice.halt().await.unwrap();
    scene.claim_held(&invoice.payment_hash, "").await.unwrap();

    let deposit = output_of(&scene.publish_commitment(alice).await.unwrap(), 150_000);
    scene.mine(6).await.unwrap();
    has_all_preimages(&scene).await;
    let is_claimed = async || Ok(Probe::when(!scene.bitcoind().is_unspent(deposit).await?, (), String::new));
    scene.mine_until("the claim", 1, 30, is_claimed).await.unwrap();
    let claims = scene.journal().unwrap().into_iter().filter(|entry| entry["call"] == "sign-holder-htlc");
    let callers: BTreeSet<_> =
        claims.filter(|entry| entry["rule"].is_null()).map(|entry| entry["caller"].to_string()).collect();
    assert_eq!(Vec::from_iter(callers), [r#""holdfast-signer watchtower""#]);
}

/// Waits until the leader has given the signer the preimage of each incoming HTLC, which takes a few seconds.
async fn has_all_preimages(scene: &Scene) {
    let (files, term) = (scene.leader().await.unwrap().0.identity(), scene.info().await.unwrap().term.unsigned_abs());
    let credentials = Credentials::load(&files.certificate, &files.key, &files.ca).unwrap();
    let mut signer = SignerClient::new(tls::connect_lazy(&scene.signer().endpoint(), &credentials, Role::Signer));
    let wants_none = async || {
        let wanted = signer.show_preimages(ShowPreimagesRequest { term, preimages: vec![] }).await?.into_inner();
        Ok(Probe::when(wanted.wanted_hashes.is_empty(), (), || format!("{wanted:?}")))
    };
    scene.wait_for("the signer to have all preimages", PROMPT, wants_none).await.unwrap();
}

/// Only a block shows bob's preimage. A leader that comes back reads it after the signer's claim of the payment from alice.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_no_coin_for_a_claim_that_the_signer_has_made() {
    let scene = Scene::empty().await.unwrap();
    start_watchtowers(&scene).await;
    let scene = scene.open_channels().await.unwrap();
    let (alice, bob, node_id) = (scene.alice(), scene.bob(), scene.node_id().await.unwrap());
    let held = scene.hold(alice, bob, 150_000).await.unwrap();
    scene.in_flight(1).await.unwrap();
    let (to_alice, to_bob) = (funding(&scene, alice).await, funding(&scene, bob).await);
    let books = Books::open(&scene).await;
    scene.replicas().iter().for_each(|replica| replica.kill().unwrap());
    alice.halt().await.unwrap();

    bob.close_channel(bob.channels()[0].user_channel_id, node_id, true).await.unwrap();
    let bobs = confirm_spender(&scene, "bob's close", to_bob).await;
    bob.sync().await.unwrap();
    bob.claim(held.preimage, held.amount_sat * 1000).await.unwrap();
    confirm_spender(&scene, "bob's claim", output_of(&bobs, held.amount_sat)).await;
    scene.bitcoind().mine(6).await.unwrap();
    let height = scene.bitcoind().height().await.unwrap();
    shows(&scene, scene.signer(), "chain_height", height).await;
    let left = scene.signer().metric("deadline_blocks").await.unwrap().unwrap() as u32;
    mine_to(&scene, height + left - 30).await;
    let close = confirm_spender(&scene, "the close of alice's channel", to_alice).await;
    confirm_spender(&scene, "the claim", output_of(&close, held.amount_sat + 1)).await;
    shows(&scene, scene.signer(), "chain_height", scene.bitcoind().height().await.unwrap()).await;
    assert_eq!(scene.signer().metric("deadline_blocks").await.unwrap(), None, "the alarm ends with the claim");

    scene.bitcoind().mine(3).await.unwrap();
    scene.start_replicas().await.unwrap();
    books.close(&scene, &[&bobs, &close]).await;
    let coins = scene.utxos().await.unwrap();
    assert!(coins.iter().all(|coin| !coin.reserved), "{coins:?}");
}

/// The wallet before the outage.
struct Books {
    before: v1::GetBalanceResponse,
    since: u32,
}

impl Books {
    async fn open(scene: &Scene) -> Self {
        // Its answer waits for a commit, so the last steps of earlier payments are stored too.
        scene.invoice(1000, "a commit").await.unwrap();
        Self { before: scene.balance().await.unwrap(), since: scene.bitcoind().height().await.unwrap() }
    }

    /// Lets the leader sweep the rest, empties the reserve, and checks that the wallet has all that the chain gave us.
    async fn close(self, scene: &Scene, commitments: &[&Transaction]) -> Ledger {
        scene.mine_until_swept(24, |balance| balance.lightning_sat < self.before.lightning_sat).await.unwrap();
        let swept = scene.balance().await.unwrap().onchain_confirmed_sat;
        assert!(run(scene, &["reserve", "withdraw", "--yes"]).contains("published"));
        scene.mine_until_swept(1, |balance| balance.onchain_confirmed_sat > swept).await.unwrap();

        let (after, coins) = (scene.balance().await.unwrap(), scene.utxos().await.unwrap());
        let ledger = Ledger::read(scene, commitments, &[], &coins, self.since).await.unwrap();
        let outputs = commitments.iter().flat_map(|commitment| ledger.outputs(commitment));
        let taken: u64 =
            outputs.filter(|(_, taker)| *taker == Some(true)).map(|(output, _)| output.value.to_sat()).sum();
        let fees = ledger.our_fees().unwrap();
        assert_eq!(
            after.onchain_confirmed_sat + fees,
            self.before.onchain_confirmed_sat + (RESERVE_SAT + taken) as i64
        );
        println!("{taken} sat recovered, {fees} sat of fees");
        ledger
    }
}

/// Names the first signer's bitcoind by its address and the second's by a URL, and fills the reserve.
async fn start_watchtowers(scene: &Scene) {
    for (signer, host) in scene.signers().iter().zip(["127.0.0.1", "http://localhost"]) {
        scene.explain(signer.use_bitcoind(scene.bitcoind(), host).await).unwrap();
    }
    let address = run(scene, &["reserve", "address"]).trim().parse::<Address<_>>().unwrap().assume_checked();
    scene.bitcoind().pay(&[(address, Amount::from_sat(RESERVE_SAT))]).await.unwrap();
    scene.mine(1).await.unwrap();
    for signer in scene.signers() {
        shows(scene, signer, "reserve_sat", RESERVE_SAT as u32).await;
    }
}

/// Waits until a signer's metric has this value.
pub async fn shows(scene: &Scene, signer: &Signer, metric: &str, value: u32) {
    let look = async || {
        let found = signer.metric(metric).await?;
        Ok(Probe::when(found == Some(value.into()), (), || format!("{found:?}")))
    };
    scene.wait_for(&format!("{metric} of {} to be {value}", signer.name()), PROMPT, look).await.unwrap();
}

fn run(scene: &Scene, command: &[&str]) -> String {
    scene.explain(tokio::task::block_in_place(|| scene.signer().run(command))).unwrap()
}

async fn funding(scene: &Scene, peer: &Counterparty) -> OutPoint {
    outpoint(&scene.channel_with(peer).await.unwrap().funding_outpoint).unwrap()
}

async fn nearest_expiry(scene: &Scene) -> u32 {
    let (leader, _) = scene.leader().await.unwrap();
    let left = async || {
        let metrics = web::get(&leader.health(), "/metrics").await?.body;
        let left = web::metric(&metrics, "holdfast_htlc_nearest_deadline_blocks");
        Ok(left.map_or_else(|| Probe::Waiting("no HTLC".into()), Probe::Ready))
    };
    scene.wait_for("the HTLC's expiry", PROMPT, left).await.unwrap() as u32 + scene.bitcoind().height().await.unwrap()
}

async fn mine_to(scene: &Scene, height: u32) {
    scene.bitcoind().mine(height - scene.bitcoind().height().await.unwrap()).await.unwrap();
}

/// Waits for a transaction that spends the output, and mines it.
async fn confirm_spender(scene: &Scene, what: &str, output: OutPoint) -> Transaction {
    let spender = scene.unconfirmed_spender(what, output).await.unwrap();
    scene.bitcoind().mine(1).await.unwrap();
    assert!(!scene.bitcoind().is_unspent(output).await.unwrap());
    spender
}
