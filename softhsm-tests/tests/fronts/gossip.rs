//! The gossip that fronts serve to peers.

use bitcoin::constants::ChainHash;
use holdfast_local::{Probe, crowd::Crowd, wait::unanswered};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};
use holdfast_wire::bolt8::Keypair;
use ldk_node::lightning::ln::msgs::{QueryChannelRange, ReplyChannelRange};

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_channel_is_no_longer_passed_on() {
    let scene = Scene::start(two_fronts()).await.unwrap().open_channels().await.unwrap();
    let front = &scene.fronts()[0];
    let crowd = Crowd::at(&scene, &front.peer_address()).await.unwrap();
    let lists = async |count: usize| {
        let mut peer = crowd.join(0, &Keypair::random()).await.map_err(unanswered)?;
        peer.send(&QueryChannelRange { chain_hash: ChainHash::REGTEST, first_blocknum: 0, number_of_blocks: u32::MAX })
            .await?;
        let ids = peer.expect::<ReplyChannelRange>().await?.short_channel_ids;
        Ok(Probe::when(ids.len() == count, (), || format!("{ids:?}")))
    };
    scene.wait_for("the front to list both channels", PROMPT, async || lists(2).await).await.unwrap();
    let channel = scene.channels().await.unwrap().remove(0);
    scene.ok(&["channel", "close", &channel.channel_id]);
    let close = scene.unconfirmed_spender("the close", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    scene.confirm(&[close.compute_txid()]).await.unwrap();
    scene.wait_for("the front to list one channel", PROMPT, async || lists(1).await).await.unwrap();

    // A new front has only the leader's graph.
    front.kill().unwrap();
    front.start().await.unwrap();
    assert!(matches!(lists(1).await.unwrap(), Probe::Ready(())));
}
