//! Channels that we close, that the peer closes, and that both close together: each pays our balance into the wallet.

use holdfast_local::Probe;
use holdfast_proto::node::v1::{self, LedgerEntryKind as Kind};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};

/// More than the `to_self_delay` of either side.
const TO_SELF_DELAY: u32 = 150;
/// An HTLC that is too small for an output.
const DUST_SAT: u64 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn p6_our_force_close_pays_out_even_if_the_leader_dies() {
    let scene = Scene::with_channels().await.unwrap();
    let funds = scene.balance().await.unwrap();
    let channel = scene.channel_with(scene.alice()).await.unwrap();
    scene.hold_ours(scene.alice(), DUST_SAT).await.unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    scene.force_close(&channel).await.unwrap();
    leader.kill().unwrap();
    swept(&scene, &channel, &funds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_force_close_by_the_peer_pays_out() {
    let scene = Scene::with_channels().await.unwrap();
    let funds = scene.balance().await.unwrap();
    let (alice, node_id) = (scene.alice(), scene.node_id().await.unwrap());
    let channel = scene.channel_with(alice).await.unwrap();
    scene.hold_ours(alice, DUST_SAT).await.unwrap();
    alice.close_channel(alice.channels()[0].user_channel_id, node_id, true).await.unwrap();
    swept(&scene, &channel, &funds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_cooperative_close_pays_out_without_delay() {
    let scene = Scene::with_channels().await.unwrap();
    let channels = scene.channels().await.unwrap();
    let funds = scene.balance().await.unwrap();
    // Without signatures, the close would end as a force-close.
    scene.ok(&["signer", "pause"]);
    assert!(scene.fails(&["channel", "close", &channels[0].channel_id]).contains("paused"));
    scene.ok(&["signer", "resume"]);
    for channel in &channels {
        let (_, mut client) = scene.leader().await.unwrap();
        let request = v1::CloseChannelRequest { channel_id: channel.channel_id.clone(), ..Default::default() };
        client.close_channel(request).await.unwrap();
    }
    for channel in &channels {
        scene.unconfirmed_spender("the close", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    }
    assert_eq!(scene.bitcoind().mempool().await.unwrap().len(), channels.len());
    scene.mine(6).await.unwrap();

    // After a force-close we would still have to wait for `to_self_delay`.
    let paid_out = async || {
        let balance = scene.balance().await?;
        let closed = balance.lightning_sat == 0 && balance.closing_sat == 0;
        let fees = 20_000;
        let complete = balance.onchain_confirmed_sat + fees >= funds.onchain_confirmed_sat + funds.lightning_sat;
        Ok(Probe::when(closed && complete, (), || format!("{balance:?}, was {funds:?}")))
    };
    scene.wait_for("our coins to be in the wallet", PROMPT, paid_out).await.unwrap();
    assert!(scene.channels().await.unwrap().is_empty());
    let entries = scene.entries().await.unwrap();
    assert_eq!(entries.balance_msat("outside"), -entries.balance_msat("wallet"), "{entries:#?}");
    assert_eq!(entries.change_msat(Kind::Lost), 0, "{entries:#?}");
    assert_eq!(scene.ledger_is_equal().await.unwrap().unexplained_close_msat, 0);
    for counterparty in scene.counterparties() {
        let closed = counterparty.closed();
        assert!(closed.len() == 1 && !closed[0].to_lowercase().contains("force"), "{closed:?}");
    }
}

/// Mines until the force-closed channel's balance is in the wallet.
async fn swept(scene: &Scene, channel: &v1::Channel, before: &v1::GetBalanceResponse) {
    const FEES_SAT: i64 = 30_000;
    scene.unconfirmed_spender("the commitment", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    scene.mine(6).await.unwrap();
    scene.mine(TO_SELF_DELAY).await.unwrap();
    scene.mine_until_recovered(1, before, FEES_SAT).await.unwrap();
    // The ledger books the cost of a close when all its transactions have six confirmations.
    scene.mine(6).await.unwrap();
    let entries = scene.entries().await.unwrap();
    assert_eq!(entries.change_msat(Kind::Lost), -1000 * DUST_SAT as i64, "{entries:#?}");

    // The other channel still works.
    assert_eq!(scene.channels().await.unwrap().len(), 1);
    scene.receive(scene.bob(), 1_000_000).await.unwrap();
}
