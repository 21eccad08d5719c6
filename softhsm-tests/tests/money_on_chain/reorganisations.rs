//! A reorganisation of six blocks at each on-chain stage of a channel: our balance is right, to the satoshi.

use anyhow::Result;
use bitcoin::{Amount, OutPoint, Transaction};
use holdfast_local::{Counterparty, Deployment, Probe};
use holdfast_proto::node::v1::{self, LedgerEntryKind as Kind, PaymentStatus};
use holdfast_softhsm_tests::{
    Scene,
    onchain::{ANCHOR_SAT, Ledger, outpoint, output_of},
};

use super::LONGEST_EXPIRY;
use crate::payments::hold_invoices::status;

const SIX: u32 = 6;

#[tokio::test(flavor = "multi_thread")]
async fn p6_reorganisations_around_an_htlc_timeout_lose_nothing() {
    reorganised(true, Htlc::TimesOut).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_reorganisations_around_an_htlc_success_lose_nothing() {
    reorganised(true, Htlc::Succeeds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_reorganisations_around_an_htlc_success_lose_nothing_on_a_static_remote_key_channel() {
    reorganised(false, Htlc::Succeeds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_reorganisations_around_an_htlc_timeout_lose_nothing_on_a_static_remote_key_channel() {
    reorganised(false, Htlc::TimesOut).await;
}

/// The outcome of the HTLC that is in flight when the channel closes.
#[derive(Clone, Copy, PartialEq)]
enum Htlc {
    /// We have sent it, and nobody claims it.
    TimesOut,
    /// We have received it, and know the preimage.
    Succeeds,
}

const HTLC_SAT: u64 = 31_000;

async fn reorganised(anchors: bool, kind: Htlc) {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let builder = if anchors { builder } else { builder.without_anchors(&["alice"]) };
    let scene = Scene::start(builder).await.unwrap();
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await.unwrap();
    scene.pass_unless_anchors(alice, 2_000_000);

    // Reorganise the funding one block before the channel is ready.
    let (_, mut client) = scene.leader().await.unwrap();
    let request = v1::OpenChannelRequest {
        node_id: alice.node_id().to_string(),
        address: alice.address(),
        capacity_sat: 2_000_000,
        announce: true,
        ..Default::default()
    };
    let opened = client.open_channel(request).await.unwrap().into_inner();
    scene.unconfirmed(outpoint(&opened.funding_outpoint).unwrap().txid).await.unwrap();
    scene.mine(SIX - 1).await.unwrap();
    reorganise(&scene).await.unwrap();
    scene.mine(SIX).await.unwrap();
    scene.channels_usable(1).await.unwrap();
    scene.pay(&alice.invoice(150_000_000, "alice's share").await.unwrap()).await.unwrap();
    scene.balances().await.unwrap();
    let channel = scene.channel_with(alice).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    let before = scene.balance().await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();
    match kind {
        Htlc::TimesOut => drop(scene.hold_ours(alice, HTLC_SAT).await.unwrap()),
        Htlc::Succeeds => receive_from_offline(&scene, alice).await,
    }
    scene.in_flight(1).await.unwrap();

    // Reorganise the commitment after LDK has come to rely on it. Then empty the mempool: at the next block, the node
    // must broadcast it again.
    let commitment = scene.publish_commitment(alice).await.unwrap();
    scene.mine(SIX).await.unwrap();
    reorganise(&scene).await.unwrap();
    scene.bitcoind().forget_mempool().await.unwrap();
    // The block must not confirm a broadcast that has waited for bitcoind's restart.
    scene.bitcoind().mine_empty(1).await.unwrap();
    confirm_again(&scene, funding, &commitment).await;

    // Reorganise the HTLC's second-level transaction.
    let htlc = output_of(&commitment, HTLC_SAT);
    let second = spent_six_deep(&scene, "our HTLC transaction", htlc).await;
    reorganise(&scene).await.unwrap();
    scene.take_over().await.unwrap();
    confirm_again(&scene, htlc, &second).await;

    // Reorganise the sweep of its output. Our main balance was swept before.
    let at = second.input.iter().position(|input| input.previous_output == htlc).unwrap();
    let delayed = OutPoint { txid: second.compute_txid(), vout: at as u32 };
    spent_six_deep(&scene, "the sweep", delayed).await;
    reorganise(&scene).await.unwrap();
    scene.take_over().await.unwrap();
    scene.unconfirmed_spender("the sweep again", delayed).await.unwrap();
    scene.mine(SIX).await.unwrap();
    scene.mine_until_swept(8, |balance| balance.lightning_sat == 0).await.unwrap();

    let after = scene.balance().await.unwrap();
    let coins = scene.utxos().await.unwrap();
    let ledger = Ledger::read(&scene, &[&commitment], &[], &coins, since).await.unwrap();
    let taken = |anchor: bool| -> i64 {
        let all = ledger.outputs(&commitment).into_iter().filter(|(_, taker)| *taker == Some(true));
        let values = all.map(|(output, _)| output.value.to_sat());
        values.filter(|value| (*value == ANCHOR_SAT) == anchor).map(|value| value as i64).sum()
    };
    let commitment_fee = ledger.fee(&commitment).unwrap();
    let received = if kind == Htlc::Succeeds { HTLC_SAT as i64 } else { 0 };
    assert_eq!(taken(false) + commitment_fee, before.lightning_sat + received, "we must get our whole balance");
    let fees = ledger.our_fees().unwrap();
    assert_eq!(after.onchain_confirmed_sat + fees, before.onchain_confirmed_sat + taken(false) + taken(true));
    // The ledger books the cost of a close when all its transactions have six confirmations.
    scene.mine(6).await.unwrap();
    let entries = scene.entries().await.unwrap();
    assert_eq!(entries.balance_msat("outside"), -after.onchain_confirmed_sat * 1000, "{entries:#?}");
    assert_eq!([Kind::Lost, Kind::Penalty].map(|kind| entries.change_msat(kind)), [0, 0], "{entries:#?}");
    for kind in [Kind::Funding, Kind::Claim] {
        assert!(entries.0.iter().any(|entry| entry.kind() == kind && entry.reversal), "{entries:#?}");
    }
    assert!(fees < 40_000, "{fees} sat of fees");
    println!("anchors: {anchors}; {fees} sat of fees");
}

/// Alice pays us, and is offline when we claim the payment, so she does not learn the preimage.
async fn receive_from_offline(scene: &Scene, alice: &Counterparty) {
    let (_, mut client) = scene.leader().await.unwrap();
    let request = v1::CreateInvoiceRequest {
        amount_msat: Some(HTLC_SAT as i64 * 1000),
        description: "held".into(),
        hold: true,
        final_cltv_delta: Some(144),
        ..Default::default()
    };
    let invoice = client.create_invoice(request).await.unwrap().into_inner();
    alice.pay(&invoice.invoice).await.unwrap();
    status(scene, &invoice, PaymentStatus::Held).await.unwrap();
    alice.halt().await.unwrap();
    scene.claim_held(&invoice.payment_hash, "").await.unwrap();
}

async fn reorganise(scene: &Scene) -> Result<()> {
    scene.bitcoind().reorganise(SIX).await?;
    scene.synced().await
}

/// Waits until `tx` is in the mempool again, and confirms it.
async fn confirm_again(scene: &Scene, spent: OutPoint, tx: &Transaction) {
    let found = scene.unconfirmed_spender("the same transaction", spent).await.unwrap();
    assert_eq!(found.compute_txid(), tx.compute_txid());
    scene.mine(SIX).await.unwrap();
    assert!(!scene.bitcoind().is_unspent(spent).await.unwrap());
}

/// Mines until a transaction that spends `outpoint` has six confirmations, and returns it.
async fn spent_six_deep(scene: &Scene, what: &str, outpoint: OutPoint) -> Transaction {
    let spends = |tx: &Transaction| tx.input.iter().any(|input| input.previous_output == outpoint);
    let is_mined = async || {
        let tip = scene.bitcoind().height().await?;
        for depth in 1..=SIX {
            let block = scene.bitcoind().block(tip + 1 - depth).await?;
            if let Some(tx) = block.txdata.into_iter().find(&spends) {
                return Ok(Probe::Ready((tx, depth)));
            }
        }
        Ok(Probe::Waiting(format!("at height {tip}")))
    };
    // Never so many at once that it gets more than six.
    let (tx, depth) = scene.mine_until(what, SIX, LONGEST_EXPIRY, is_mined).await.unwrap();
    scene.mine(SIX - depth).await.unwrap();
    tx
}
