//! Measures the latency that a separate front adds, the load that it takes off the leader, and how quickly many peers
//! reconnect.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bitcoin::{Amount, secp256k1::PublicKey};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use holdfast_local::{
    Custody, Deployment, Probe,
    crowd::{Attack, Crowd},
    used::Used,
};
use holdfast_wire::{bolt8::Keypair, testing::Peer};
use ldk_node::lightning::ln::{msgs, types::ChannelId};
use serde::Serialize;
use tokio::{
    net::TcpListener,
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    payments::{AMOUNT_MSAT, Rate, keysend},
    say,
};

const FORWARDS: usize = 200;
const RECEIVED: usize = 110;
const CHANNELS: usize = 5000;
const SYNCING_PEERS: usize = 500;
const DIALED_PEERS: usize = 1000;
const DEADLINE: Duration = Duration::from_secs(180);

#[derive(Debug, Default, Serialize)]
pub struct Figures(Vec<(String, f64)>);

impl Figures {
    fn add(&mut self, what: impl Into<String>, value: f64) {
        let what = what.into();
        println!("{what:<80}{value:>10.1}");
        self.0.push((what, value));
    }

    fn add_latencies(&mut self, what: &str, latencies: Vec<Duration>) {
        let time = latencies.iter().sum();
        let rate = Rate::of(latencies, time);
        self.add(format!("{what}: p50 in ms"), rate.p50_ms);
        self.add(format!("{what}: p99 in ms"), rate.p99_ms);
    }
}

pub async fn measure(figures: &mut Figures) -> Result<()> {
    say("one node with a built-in front, and one with two separate ones; keys in files");
    let (built_in, separate) = tokio::try_join!(start(0), start(2))?;
    let (mut near, mut far) = (Vec::new(), Vec::new());
    // Alternate, so that the machine is in the same state for both.
    for number in 0..FORWARDS {
        near.push(forward(&built_in, number).await?);
        far.push(forward(&separate, number).await?);
    }
    figures.add_latencies("forward, built-in front", near);
    figures.add_latencies("forward, separate fronts", far);
    // The payee of a forward waits for a random time, which hides small differences. Our node does not.
    let (mut near, mut far) = (Vec::new(), Vec::new());
    for number in 0..RECEIVED {
        near.push(pay(&built_in, number, built_in.node_id().await?).await?);
        far.push(pay(&separate, number, separate.node_id().await?).await?);
    }
    figures.add_latencies("received, built-in front", near);
    figures.add_latencies("received, separate fronts", far);
    drop(built_in);

    let rest = async {
        // From here on, honest peers share their front with the crowd.
        separate.fronts()[1].stop()?;
        let crowd = Crowd::at(&separate, &separate.fronts()[0].peer_address()).await?;
        connections(&separate, crowd, figures).await?;
        attacks(&separate, crowd, figures).await?;
        gossip(&separate, crowd, figures).await?;
        returns(&separate, figures).await
    };
    separate.explain(rest.await)
}

async fn start(fronts: usize) -> Result<Deployment> {
    const PEERS: [&str; 2] = ["alice", "bob"];
    let builder = Deployment::builder().fronts(fronts).custody(Custody::File);
    let deployment = builder.counterparties(&PEERS).in_memory(&PEERS).start().await?;
    deployment.fund_all(2, Amount::from_sat(3_000_000)).await?;
    let [alice, bob] = PEERS.map(|name| deployment.counterparty(name));
    for peer in [alice, bob] {
        deployment.open_channel_to(peer, 2_000_000).await?;
        deployment.keysend(peer, 150_000_000).await?;
    }
    deployment.route_known(alice, bob).await?;
    deployment.route_known(bob, alice).await?;
    Ok(deployment)
}

/// The time for a payment through our node. Odd and even numbers go in opposite directions.
async fn forward(deployment: &Deployment, number: usize) -> Result<Duration> {
    pay(deployment, number, deployment.counterparties()[1 - number % 2].node_id()).await
}

async fn pay(deployment: &Deployment, number: usize, to: PublicKey) -> Result<Duration> {
    // The last payment's commitments are still being revoked.
    sleep(Duration::from_millis(30)).await;
    let (peers, began) = (deployment.counterparties(), Instant::now());
    keysend(&peers[number % 2], to, AMOUNT_MSAT).await?;
    Ok(began.elapsed())
}

async fn connections(deployment: &Deployment, crowd: Crowd, figures: &mut Figures) -> Result<()> {
    let processes = [("front", deployment.fronts()[0].process()), ("leader", deployment.leader().await?.0.process())];
    let mut peers = Vec::new();
    for count in [0, 1000, 5000] {
        let (new, began) = (count - peers.len(), Instant::now());
        peers.extend(crowd.join_all(new).await?);
        if new > 0 {
            figures.add(
                format!("handshakes a second, up to {count} connections"),
                new as f64 / began.elapsed().as_secs_f64(),
            );
        }
        for (name, process) in processes {
            figures.add(format!("{name} with {count} connections: MB"), Used::by(process)?.resident_bytes as f64 / 1e6);
        }
    }
    Ok(())
}

async fn attacks(deployment: &Deployment, crowd: Crowd, figures: &mut Figures) -> Result<()> {
    let attacks = [Attack::SlowHandshakes, Attack::Floods, Attack::NeverReading, Attack::ShortConnections(100_000)];
    for attack in [None].into_iter().chain(attacks.map(Some)).chain([None]) {
        let _attackers: JoinSet<_> = attack.map(|attack| crowd.attack(attack)).into_iter().collect();
        sleep(Duration::from_secs(2)).await;
        let latencies = stream::iter(0..FORWARDS / 2).then(|number| forward(deployment, number)).try_collect().await?;
        figures.add_latencies(
            &attack.map_or("forward, no attack".into(), |attack| format!("forward, {attack:?}")),
            latencies,
        );
    }
    Ok(())
}

async fn gossip(deployment: &Deployment, crowd: Crowd, figures: &mut Figures) -> Result<()> {
    let (front, (leader, _)) = (&deployment.fronts()[0], deployment.leader().await?);
    // They would check every channel with bitcoind.
    try_join_all(deployment.counterparties().iter().map(|peer| peer.halt())).await?;
    let before = front.metric("graph_messages").await?;
    let (_source, gossip) = deployment.announce_channels(CHANNELS).await?;
    let stored = async || {
        let new = front.metric("graph_messages").await? - before;
        Ok(Probe::when(new >= gossip.len() as f64, (), || format!("{new} messages")))
    };
    deployment.wait_for("the front to have the graph", DEADLINE, stored).await?;
    let mut peers = crowd.join_all(SYNCING_PEERS).await?;
    // The leader saves the new graph meanwhile.
    sleep(Duration::from_secs(6)).await;

    let busy = || anyhow::Ok(Used::by(leader.process())?.cpu_seconds);
    let (began, at_first) = (Instant::now(), busy()?);
    let sync = async |peer: &mut Peer| {
        peer.ask_for_gossip().await?;
        for _ in 0..gossip.len() {
            peer.receive().await?;
        }
        anyhow::Ok(())
    };
    try_join_all(peers.iter_mut().map(sync)).await?;
    let (took, afterwards) = (began.elapsed(), busy()?);
    sleep(took).await;
    let (seconds, idle) = (took.as_secs_f64(), busy()? - afterwards);
    figures
        .add(format!("syncs of {CHANNELS} channels a second, {SYNCING_PEERS} at once"), SYNCING_PEERS as f64 / seconds);
    figures.add("leader meanwhile: % of a core", (afterwards - at_first) / seconds * 100.0);
    figures.add("leader afterwards: % of a core", idle / seconds * 100.0);
    Ok(())
}

/// These peers have no channels. A peer counts as back when LDK has answered it on a new connection.
async fn returns(deployment: &Deployment, figures: &mut Figures) -> Result<()> {
    let (answers, mut peers, mut addresses) = (watch::Sender::new(0), JoinSet::new(), Vec::new());
    for _ in 0..DIALED_PEERS {
        let (key, listener) = (Keypair::random(), TcpListener::bind("127.0.0.1:0").await?);
        addresses.push((key.public, listener.local_addr()?.to_string()));
        peers.spawn(be_dialed(key, listener, answers.clone()));
    }
    let connect = stream::iter(addresses).map(|(peer, address)| deployment.connect_to(peer, address));
    connect.buffer_unordered(16).try_collect::<()>().await?;
    let all_back = async || {
        let began = Instant::now();
        let back = async { answers.subscribe().wait_for(|answers| *answers >= DIALED_PEERS).await.map(drop) };
        timeout(DEADLINE, back).await.with_context(|| format!("only {} peers are back", *answers.borrow()))??;
        answers.send_replace(0);
        anyhow::Ok(began.elapsed().as_secs_f64() * 1000.0)
    };
    all_back().await?;
    deployment.fronts()[1].start().await?;
    deployment.fronts()[0].kill()?;
    figures
        .add(format!("the last of {DIALED_PEERS} peers is back after kill -9 of their front: ms"), all_back().await?);
    deployment.fronts()[0].start().await?;
    deployment.leader().await?.0.kill()?;
    figures.add(format!("the last of {DIALED_PEERS} peers is back after kill -9 of the leader: ms"), all_back().await?);
    Ok(())
}

async fn be_dialed(key: Keypair, listener: TcpListener, answers: watch::Sender<usize>) {
    while let Ok((socket, _)) = listener.accept().await {
        let talk = async {
            let mut peer = Peer::answer(socket, &key).await?;
            peer.send(&msgs::UpdateFee { channel_id: ChannelId([7; 32]), feerate_per_kw: 253 }).await?;
            peer.expect::<msgs::ErrorMessage>().await?;
            answers.send_modify(|answers| *answers += 1);
            peer.closed().await;
            anyhow::Ok(())
        };
        // If this fails, the node dials again.
        let _ = talk.await;
    }
}
