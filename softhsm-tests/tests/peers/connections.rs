//! The graph and the peers' addresses survive a takeover, the node reconnects to its peers, also through a proxy, and
//! exports a backup of its channels.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{
    Client, Counterparty, Probe,
    process::{Launch, Process},
};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration};
use ldk_node::lightning::routing::gossip::NodeId;

const CAPACITY_SAT: u64 = 2_000_000;
const SMALL_MSAT: i64 = 5_000_000;
/// Enough for gossip to arrive.
const GOSSIP: Duration = Duration::from_secs(90);

/// We have a channel with alice, and alice has one with bob. Carol has none.
async fn chain() -> Scene {
    let builder = holdfast_local::Deployment::builder().replicas(2).counterparties(&["alice", "bob", "carol"]);
    let scene = Scene::start(builder.durable(false)).await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    scene.fund_all(2, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(alice, CAPACITY_SAT).await.unwrap();
    scene.open_channel_between(alice, bob, CAPACITY_SAT).await.unwrap();
    scene
}

fn route_to(payee: &Counterparty) -> v1::FindRouteRequest {
    v1::FindRouteRequest { node_id: payee.node_id().to_string(), amount_msat: SMALL_MSAT, ..Default::default() }
}

async fn graph(scene: &Scene) -> Result<v1::DescribeGraphResponse> {
    let ask = async |mut client: Client| client.describe_graph(v1::DescribeGraphRequest::default()).await;
    scene.operator().ask("the graph", PROMPT, ask).await
}

async fn backup(scene: &Scene) -> Result<Vec<v1::ChannelBackupEntry>> {
    let ask = async |mut client: Client| client.export_channel_backup(v1::ExportChannelBackupRequest {}).await;
    Ok(scene.operator().ask("the channels' backup", PROMPT, ask).await?.channels)
}

pub async fn peer(scene: &Scene, of: &Counterparty, deadline: Duration) -> Result<Option<v1::Peer>> {
    let ask = async |mut client: Client| client.list_peers(v1::ListPeersRequest::default()).await;
    let peers = scene.operator().ask("our peers", deadline, ask).await?.peers;
    Ok(peers.into_iter().find(|peer| peer.node_id == of.node_id().to_string()))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_graph_and_its_routes_survive_a_takeover() {
    let scene = chain().await;
    let (alice, bob) = (scene.alice(), scene.bob());
    let (_, mut client) = scene.leader().await.unwrap();
    let known = async || {
        let found = client.clone().find_route(route_to(bob)).await?.into_inner();
        Ok(Probe::when(found.found, found.clone(), || found.explanation))
    };
    let found = scene.wait_for("a route to bob", GOSSIP, known).await.unwrap();
    let [part] = &found.parts[..] else { panic!("{found:?}") };
    let ends: Vec<_> = part.hops.iter().map(|hop| hop.node_id.clone()).collect();
    assert_eq!(ends, [alice.node_id().to_string(), bob.node_id().to_string()]);
    assert_eq!(part.hops[0].amount_msat, SMALL_MSAT + found.fee_msat);
    assert_eq!((part.hops[1].amount_msat, part.hops[0].fee_msat), (SMALL_MSAT, found.fee_msat));
    assert!(found.fee_msat > 0 && found.cltv_delta > 42, "{found:?}");

    // An answer without a route names the limit that prevents it.
    let unknown = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619";
    let base = route_to(bob);
    for (request, says) in [
        (v1::FindRouteRequest { max_fee_msat: Some(0), ..base.clone() }, format!("costs {}msat", found.fee_msat)),
        (v1::FindRouteRequest { max_hops: Some(1), ..base.clone() }, "needs 2 hops".into()),
        (v1::FindRouteRequest { max_cltv_delta: Some(42), ..base.clone() }, "blocks".into()),
        (v1::FindRouteRequest { amount_msat: 3_000_000_000, ..base.clone() }, "the node can send".into()),
        (v1::FindRouteRequest { node_id: unknown.into(), ..base.clone() }, "of the graph".into()),
    ] {
        let none = client.find_route(request.clone()).await.unwrap().into_inner();
        assert!(!none.found && none.explanation.contains(&says), "{says}: {none:?}");
    }

    // The graph has both channels with all four policies, and our own announcement.
    let us = scene.info().await.unwrap().node_id;
    let whole = async || {
        let graph = graph(&scene).await?;
        let policies = graph.channels.iter().flat_map(|channel| [&channel.policy_1, &channel.policy_2]).flatten();
        let announced = graph.nodes.iter().any(|node| node.node_id == us && node.alias == "holdfast");
        let all = graph.channels.len() == 2 && policies.count() == 4 && announced;
        Ok(Probe::when(all, graph.clone(), || format!("{graph:?}")))
    };
    let before = scene.wait_for("the whole graph", GOSSIP, whole).await.unwrap();
    let ours = scene.channels().await.unwrap().pop().unwrap();
    assert!(before.channels.iter().any(|channel| channel.short_channel_id == ours.short_channel_id));
    let request = v1::DescribeGraphRequest { node_id: bob.node_id().to_string(), ..Default::default() };
    let one = client.describe_graph(request).await.unwrap().into_inner();
    assert_eq!((one.nodes.len(), one.channels.len()), (1, 1));

    // Alice has received our announcement.
    let info = scene.info().await.unwrap();
    let us = NodeId::from_pubkey(&info.node_id.parse().unwrap());
    let heard = async || {
        let graph = alice.node().network_graph();
        let node = graph.node(&us).and_then(|node| node.announcement_info);
        Ok(match node {
            Some(node) => Probe::Ready((node.alias().to_string(), node.rgb(), node.addresses().to_vec())),
            None => Probe::Waiting("alice has no announcement of ours".into()),
        })
    };
    let (alias, color, addresses) = scene.wait_for("alice to get our announcement", GOSSIP, heard).await.unwrap();
    assert_eq!((alias.as_str(), color), ("holdfast", [0x1f, 0x6f, 0x54]));
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, info.addresses);

    // The next leader finds no peer online, so it can know the graph only from the database.
    let stored = async || {
        let rows = scene.postgres().client().await?;
        // A small graph is in the root itself, a larger one in the chunks that the root lists.
        let sql = "SELECT EXISTS (SELECT FROM holdfast.caches c WHERE name = 'graph' AND (position($1 IN c.root) > 0
                   OR EXISTS (SELECT FROM holdfast.cache_chunks k WHERE k.name = c.name AND position(k.hash IN c.root) > 0
                              AND position($1 IN k.bytes) > 0)))";
        let bob_id = bob.node_id().serialize().to_vec();
        let found: bool = rows.query_one(sql, &[&bob_id]).await?.get(0);
        Ok(Probe::when(found, (), || "bob is not in the stored graph".into()))
    };
    scene.wait_for("the graph to be stored", PROMPT, stored).await.unwrap();
    for counterparty in scene.counterparties() {
        counterparty.halt().await.unwrap();
    }
    scene.take_over().await.unwrap();
    let after = graph(&scene).await.unwrap();
    let names = |graph: &v1::DescribeGraphResponse| -> BTreeSet<String> {
        let channels = graph.channels.iter().map(|channel| channel.short_channel_id.clone());
        graph.nodes.iter().map(|node| node.node_id.clone()).chain(channels).collect()
    };
    assert_eq!(names(&after), names(&before));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_reconnects_to_its_peers_and_backs_up_its_list_of_channels() {
    let scene = chain().await;
    let alice = scene.alice();
    let carol = scene.counterparty("carol");
    let (_, mut client) = scene.leader().await.unwrap();
    let request = v1::ConnectPeerRequest { node_id: carol.node_id().to_string(), address: carol.address() };
    client.connect_peer(request).await.unwrap();

    // The backup describes the channel, and contains no key.
    let ours = scene.channels().await.unwrap().pop().unwrap();
    let [entry] = &backup(&scene).await.unwrap()[..] else { panic!("not one entry") };
    assert_eq!(entry.channel_id, ours.channel_id);
    assert_eq!((&entry.counterparty, &entry.funding_outpoint), (&ours.counterparty, &ours.funding_outpoint));
    assert_eq!((entry.capacity_sat, entry.channel_type), (CAPACITY_SAT as i64, ours.channel_type));
    assert!(entry.addresses.contains(&alice.address()), "{entry:?}");
    assert_eq!(entry.channel_keys_id.len(), 64);

    // The node reconnects when a peer is back, and after a takeover: to peers with a channel and to those that an
    // operator has added.
    carol.halt().await.unwrap();
    carol.resume().await.unwrap();
    scene.connected_peer(carol.node_id()).await.unwrap();
    scene.take_over().await.unwrap();
    scene.connected_peer(carol.node_id()).await.unwrap();
    scene.connected_peer(alice.node_id()).await.unwrap();
    assert!(peer(&scene, carol, PROMPT).await.unwrap().unwrap().persistent);
    assert_eq!(backup(&scene).await.unwrap(), std::slice::from_ref(entry), "a takeover must not change the backup");

    // The next leader does not reconnect to a peer that an operator has disconnected.
    let (_, mut client) = scene.leader().await.unwrap();
    client.disconnect_peer(v1::DisconnectPeerRequest { node_id: carol.node_id().to_string() }).await.unwrap();
    scene.take_over().await.unwrap();
    scene.connected_peer(alice.node_id()).await.unwrap();
    let gone = peer(&scene, carol, PROMPT).await.unwrap();
    assert!(gone.as_ref().is_none_or(|peer| !peer.persistent), "{gone:?}");
}

/// All connections go through a SOCKS5 proxy, which also resolves names.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_connects_through_a_proxy_and_reports_when_it_is_away() {
    let scene = Scene::empty().await.unwrap();
    let alice = scene.alice();
    let proxy = holdfast_local::ports::Port::lease().unwrap();
    let port = proxy.address().port().to_string();
    let tor = format!("[tor]\nsocks = \"127.0.0.1:{port}\"\nmode = \"all\"\n");
    for replica in scene.replicas() {
        add_to_configuration(replica.configuration(), &tor).unwrap();
    }
    scene.restart_replicas().await.unwrap();
    let (_, mut client) = scene.leader().await.unwrap();
    let address = alice.address().replace("127.0.0.1", "localhost");
    let request = v1::ConnectPeerRequest { node_id: alice.node_id().to_string(), address };
    let refused = client.connect_peer(request.clone()).await.unwrap_err();
    assert!(refused.message().contains("the proxy") && refused.message().contains("is unavailable"), "{refused:?}");

    let launch = Launch::new("microsocks", ["-i", "127.0.0.1", "-p", &port]);
    let process = Process::new("microsocks", launch, scene.logs());
    process.start().unwrap();
    let ask = async |mut client: Client| client.connect_peer(request.clone()).await;
    scene.operator().ask("alice through the proxy", PROMPT, ask).await.unwrap();
    scene.connected_peer(alice.node_id()).await.unwrap();
}
