//! Serves a `Gossip` call: takes a front's offers, and keeps its copy of the graph up to date.

use std::{
    iter,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_proto::front::v1;
use holdfast_wire::{gossip::Gossip, link::Call};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};

use crate::node::Graph;

/// The graph travels in slices of this size, with a pause after each. That of the main network takes about ten seconds.
const SLICE: usize = 32 << 10;
const PAUSE: Duration = Duration::from_millis(5);
/// A leader that is younger has more urgent work, and sends only the first slice.
const YOUNG: Duration = Duration::from_secs(2);

pub async fn serve(graph: Arc<dyn Graph>, leads_since: Instant, call: Call<v1::GossipResponse, v1::Messages>) {
    tokio::select! {
        _ = take_offers(call.receiver, graph.offers()) => {}
        _ = send_graph(graph.clone(), leads_since, call.sender) => {}
    }
}

async fn take_offers(mut front: mpsc::Receiver<v1::Messages>, graph: mpsc::Sender<Gossip>) -> Option<()> {
    loop {
        for message in front.recv().await?.messages {
            graph.send(Gossip::decode(&message)?).await.ok()?;
        }
    }
}

/// Ends if the front falls too far behind. It then calls again, and gets the whole graph.
async fn send_graph(
    graph: Arc<dyn Graph>,
    leads_since: Instant,
    front: mpsc::Sender<v1::GossipResponse>,
) -> Option<()> {
    let mut changes = graph.changes();
    let mut rest = spawn_blocking(move || graph.messages()).await.ok()?;
    loop {
        let (messages, complete);
        ((messages, complete), rest) = spawn_blocking(move || (slice(&mut rest), rest)).await.ok()?;
        front.send(v1::GossipResponse { messages, complete, spends: None }).await.ok()?;
        if complete {
            break;
        }
        sleep(PAUSE.max(YOUNG.saturating_sub(leads_since.elapsed()))).await;
    }
    drop(rest);
    loop {
        front.send(changes.recv().await.ok()?).await.ok()?;
    }
}

/// The next slice, and whether it is the last.
fn slice(rest: &mut dyn Iterator<Item = Vec<u8>>) -> (Vec<Vec<u8>>, bool) {
    let mut bytes = 0;
    let next = || (bytes < SLICE).then(|| rest.next())?.inspect(|message| bytes += message.len());
    (iter::from_fn(next).collect(), bytes < SLICE)
}
