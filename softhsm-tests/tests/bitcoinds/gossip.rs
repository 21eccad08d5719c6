//! Announced channels enter the graph without whole blocks, and without old ones.

use std::{
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};

use bitcoin::{Address, Amount, Network, ScriptBuf};
use holdfast_local::{Deployment, Probe, crowd::Crowd};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};
use holdfast_wire::{bolt8::Keypair, gossip::funding_script, testing::Channel};

use crate::bitcoinds::{network::prune, proxy::Proxy};

const CAPACITY_SAT: i64 = 700_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_pruned_bitcoind_checks_channels_of_any_age() {
    let scene = Scene::start(Deployment::builder().replicas(1).bitcoinds(1).durable(false)).await.unwrap();
    let (replica, pruned) = (&scene.replicas()[0], &scene.bitcoinds()[0]);
    let old = fund(&scene).await;
    assert!(u64::from(prune(&scene, pruned).await) > old.id >> 40);
    let new = fund(&scene).await;
    // A new leader reads the last 96 blocks whole, to find closed channels.
    scene.mine(100).await.unwrap();
    let proxy = Proxy::start(pruned, None).await;
    replica.stop().unwrap();
    replica.use_bitcoinds(&proxy.table(pruned)).unwrap();
    replica.start().await.unwrap();
    scene.leader().await.unwrap();
    let hash = pruned.rpc("getblockhash", &[(new.id >> 40).into()]).await.unwrap();
    let verbosities = Arc::new(Mutex::new(Vec::new()));
    let noted = verbosities.clone();
    proxy.answer(move |method, params| {
        noted.lock().unwrap().extend((method == "getblock" && params[0] == hash).then(|| params[1].clone()));
        None
    });

    let invented = |id| Channel::new(id, [Keypair::random(), Keypair::random()]);
    // The same output, at another place in its block.
    let twin = Channel::new(old.id + (1 << 16), old.nodes.clone());
    let (ids, now) = ([old.id, new.id], SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as u32);
    let crowd = Crowd::at(&scene, &replica.peer_address()).await.unwrap();
    let mut peer = crowd.join(0, &Keypair::random()).await.unwrap();
    for channel in [invented(old.id), invented(new.id), old, twin, new] {
        for gossip in channel.gossip(now) {
            peer.writer.send(&gossip.encode()).await.unwrap();
        }
    }
    let channels = whole_channels(&scene, 2).await;
    let found: Vec<_> = channels.into_iter().map(|channel| channel.short_channel_id).collect();
    assert_eq!(found, ids.map(|id| format!("{}x1x0", id >> 40)));
    assert_eq!(*verbosities.lock().unwrap(), [1], "one list of txids, and no whole block");

    // The peer is ahead of us, and does not repeat itself. Gossip is checked in order, so the older channel shows when
    // the node has seen the early one.
    let older = fund(&scene).await;
    scene.mine(6).await.unwrap();
    let early = fund(&scene).await;
    for gossip in [early, older].iter().flat_map(|channel| channel.gossip(now)) {
        peer.writer.send(&gossip.encode()).await.unwrap();
    }
    assert_eq!(whole_channels(&scene, 3).await.len(), 3);
    scene.mine(5).await.unwrap();
    whole_channels(&scene, 4).await;
}

/// Waits until the graph has this many channels with both policies, and returns all its channels.
async fn whole_channels(scene: &Scene, count: usize) -> Vec<v1::GraphChannel> {
    let (_, mut client) = scene.leader().await.unwrap();
    let whole = async || {
        let channels = client.describe_graph(v1::DescribeGraphRequest::default()).await?.into_inner().channels;
        let is_whole = |channel: &&v1::GraphChannel| {
            channel.capacity_sat == Some(CAPACITY_SAT) && channel.policy_1.is_some() && channel.policy_2.is_some()
        };
        Ok(Probe::when(channels.iter().filter(is_whole).count() >= count, channels.clone(), || format!("{channels:?}")))
    };
    scene.wait_for("channels with their policies", PROMPT, whole).await.unwrap()
}

/// A channel of two strangers, alone in a new block.
async fn fund(scene: &Scene) -> Channel {
    let height = u64::from(scene.bitcoind().height().await.unwrap() + 1);
    let channel = Channel::new(height << 40 | 1 << 16, [Keypair::random(), Keypair::random()]);
    let script = ScriptBuf::new_p2wsh(&funding_script(&channel.announcement()));
    let payment = (Address::from_script(&script, Network::Regtest).unwrap(), Amount::from_sat(CAPACITY_SAT as u64));
    scene.bitcoind().pay(&[payment]).await.unwrap();
    scene.bitcoind().mine(1).await.unwrap();
    channel
}
