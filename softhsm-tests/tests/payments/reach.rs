//! A node with one public channel and no address.

use std::fs;

use bitcoin::Amount;
use holdfast_local::{Probe, wait::unanswered};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning::{blinded_path::IntroductionNode, offers::offer::Offer};
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
async fn the_whole_balance_can_be_sent_and_an_offer_is_paid_from_two_hops_away() {
    let scene = Scene::empty().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    for replica in scene.replicas() {
        let text = fs::read_to_string(replica.configuration()).unwrap();
        fs::write(replica.configuration(), text.replace("\nannounce = ", "\n#announce = ")).unwrap();
    }
    scene.restart_replicas().await.unwrap();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(alice, 2_000_000).await.unwrap();

    let offered_msat = scene.balance().await.unwrap().lightning_outbound_msat.unsigned_abs();
    assert!(offered_msat > 100_000_000, "{offered_msat}");
    scene.pay(&alice.invoice(offered_msat, "all of it").await.unwrap()).await.unwrap();

    // Private, so that bob's reply path begins at alice, and we need no gossip about him.
    bob.open_channel(alice.node_id(), &alice.address(), 2_000_000, false).await.unwrap();
    scene.bury_funding(bob, |_| true).await.unwrap();
    let knows_ours = async || {
        let graph = bob.node().network_graph();
        let channels = graph.list_channels().into_iter().filter_map(|id| graph.channel(id));
        let known = channels.filter(|channel| channel.one_to_two.is_some() && channel.two_to_one.is_some()).count();
        if known == 0 {
            // Gossip arrives faster on a new connection.
            block_in_place(|| bob.node().disconnect(alice.node_id()))?;
            bob.connect(alice.node_id(), &alice.address()).await.map_err(unanswered)?;
        }
        let usable = bob.channels().iter().any(|channel| channel.is_usable);
        Ok(Probe::when(known == 1 && usable, (), || format!("bob knows {known} channels")))
    };
    scene.wait_for("bob to know a route to us", PROMPT * 3, knows_ours).await.unwrap();

    let offer: Offer = scene.ok(&["offer", "create", "5000sat", "tea"])["offer"].as_str().unwrap().parse().unwrap();
    assert_eq!(offer.paths().len(), 2, "one through alice, and one for our other peers");
    assert!(offer.paths().iter().all(|path| matches!(path.introduction_node(), IntroductionNode::NodeId(_))));
    let id = block_in_place(|| bob.node().bolt12_payment().send(&offer, None, None, None)).unwrap();
    let paid = async || {
        let status = bob.node().payment(&id).map(|payment| payment.status);
        Ok(Probe::when(status == Some(ldk_node::payment::PaymentStatus::Succeeded), (), || format!("{status:?}")))
    };
    scene.wait_for("bob to pay our offer", PROMPT, paid).await.unwrap();
}
