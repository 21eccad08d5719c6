//! The gossip that fronts serve to peers.

use bitcoin::constants::ChainHash;
use holdfast_local::{Probe, crowd::Crowd};
use holdfast_softhsm_tests::{PROMPT, Scene};
use holdfast_wire::bolt8::Keypair;
use ldk_node::lightning::ln::msgs::{QueryChannelRange, ReplyChannelRange};

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_channel_is_no_longer_passed_on() {
    let scene = Scene::start(two_fronts()).await.unwrap().open_channels().await.unwrap();
    let front = &scene.fronts()[0];
    let crowd = Crowd::at(&scene, &front.peer_address()).await.unwrap();
    let lists = async |count: usize| {
        let mut peer = crowd.join(0, &Keypair::random()).await?;
        peer.send(&QueryChannelRange { chain_hash: ChainHash::REGTEST, first_blocknum: 0, number_of_blocks: u32::MAX })
            .await?;
        let ids = peer.expect::<ReplyChannelRange>().await?.short_channel_ids;
        Ok(Probe::when(ids.len() == count, (), || format!("{ids:?}")))
    };
    scene.wait_for("the front to list both channels", PROMPT, async || lists(2).await).await.unwrap();
    scene.ok(&["channel", "close", &scene.channels().await.unwrap()[0].channel_id]);
    let broadcast = async || Ok(Probe::when(!scene.bitcoind().mempool().await?.is_empty(), (), String::new));
    scene.wait_for("the closing transaction", PROMPT, broadcast).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.wait_for("the front to list one channel", PROMPT, async || lists(1).await).await.unwrap();

    // A new front has only the leader's graph.
    front.kill().unwrap();
    front.start().await.unwrap();
    assert!(matches!(lists(1).await.unwrap(), Probe::Ready(())));
}
