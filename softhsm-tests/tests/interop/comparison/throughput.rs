//! Keeps 256 payments in flight through a node: a third each are received, sent and forwarded.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::future::join_all;
use holdfast_local::{
    Probe,
    used::Used,
    wait::{unanswered, wait_for},
    web,
};
use holdfast_proto::node::v1;
use tokio::time::{sleep, sleep_until};

use super::node::{AMOUNT_MSAT, Node, PAUSE, pay};

const IN_FLIGHT: usize = 256;
const WARM_UP: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);
/// The calls of an overload.
const BURST: usize = 10_000;

pub async fn measure(node: &Node<'_>, minutes: u32) -> Result<()> {
    let peers = &node.peers;
    // Each lane has a kind and a peer. All peers pay as much as they are paid.
    let payment = async |lane: usize| {
        let (peer, next) = (peers[lane / 3 % peers.len()], peers[(lane / 3 + 1) % peers.len()]);
        match lane % 3 {
            0 => node.receive(peer).await,
            1 => node.send(peer, AMOUNT_MSAT).await,
            _ => pay(peer, &next.invoice(AMOUNT_MSAT, "forwarded").await?).await,
        }
    };
    for peer in peers.iter().cycle().take(8 * peers.len()) {
        let share = async || node.send(peer, 1_000_000_000).await.map(Probe::Ready).map_err(unanswered);
        wait_for("a peer's share", PAUSE, share).await?;
    }
    for lane in 0..3 * peers.len() {
        let works = async || {
            let paid =
                wait_for("a payment", WARM_UP, async || payment(lane).await.map(Probe::Ready).map_err(unanswered))
                    .await;
            if paid.is_err() {
                // LDK repeats its gossip every six blocks.
                node.scene.mine(6).await?;
            }
            paid.map(Probe::Ready)
        };
        wait_for("a route", PAUSE, works).await?;
    }

    // The payments of each kind since the last line, and those that failed.
    let (counts, begin) = (RefCell::new([0u32; 4]), Instant::now() + WARM_UP);
    let failure = RefCell::new(String::new());
    let lane = async |lane| {
        while Instant::now() < begin + MINUTE * minutes {
            let paid = payment(lane).await;
            let is_paid = paid.map_err(|error| failure.replace(format!("the last failure: {error:#}"))).is_ok();
            counts.borrow_mut()[if is_paid { lane % 3 } else { 3 }] += 1;
            if !is_paid {
                sleep(Duration::from_secs(1)).await;
            }
        }
    };
    let report = async {
        println!(
            "{}: minute, payments a second (received, sent, forwarded), failed; CPU ms for a payment; MB",
            node.name
        );
        sleep_until(begin.into()).await;
        let (mut before, _) = (usage(node).await?, counts.take());
        for minute in 1..=minutes {
            sleep_until((begin + MINUTE * minute).into()).await;
            let ([received, sent, forwarded, failed], now) = (counts.take(), usage(node).await?);
            let all = f64::from(received + sent + forwarded);
            let each = [received, sent, forwarded].map(|count| count / 60);
            let cpu =
                now.iter().zip(&before).map(|((name, now), (_, was))| format!("{name} {:.1}", (now - was) * 1e3 / all));
            let (cpu, memory) = (cpu.collect::<Vec<_>>().join(", "), node.process().map(Used::by).transpose()?);
            println!(
                "{minute:>3} {:>6.1} {each:?} {failed}; {cpu}; {}",
                all / 60.0,
                memory.map_or(0, |it| it.megabytes())
            );
            before = now;
        }
        println!("{}", failure.take());
        Ok(())
    };
    tokio::join!(report, join_all((0..IN_FLIGHT).map(lane))).0
}

/// Orders far more invoices at once than our node can make.
pub async fn overload(node: &Node<'_>) -> Result<()> {
    let (leader, client) = node.scene.leader().await?;
    let (before, began) = (Used::by(leader.process())?.megabytes(), Instant::now());
    let call = async |_| {
        let answer = client.clone().create_invoice(v1::CreateInvoiceRequest::default()).await;
        (answer.map(drop).map_err(|status| format!("{:?}: {}", status.code(), status.message())), began.elapsed())
    };
    let answers = join_all((0..BURST).map(call)).await;
    let mut kinds = BTreeMap::<String, (usize, Duration)>::new();
    for (answer, took) in answers {
        let (count, last) = kinds.entry(answer.err().unwrap_or_else(|| "made".to_owned())).or_default();
        (*count, *last) = (*count + 1, took.max(*last));
    }
    println!("{BURST} invoices at once, how many and the last of each: {kinds:.1?}");
    println!("the leader's MB: {before} before, {} after", Used::by(leader.process())?.megabytes());
    Ok(())
}

/// Seconds of processor time so far. The peers' include the load's own, and an `ldk-node` that is measured.
async fn usage(node: &Node<'_>) -> Result<Vec<(&'static str, f64)>> {
    let mut all = vec![("peers", Used::by_peers()?.cpu_seconds)];
    if let Some(process) = node.process() {
        all.push(("node", Used::by(process)?.cpu_seconds));
    }
    if node.name == "Holdfast" {
        let page = web::get(&node.scene.leader().await?.0.health(), "/metrics").await?.body;
        all.extend(web::metric(&page, "holdfast_manager_encoding_seconds_total").map(|it| ("of which encoding", it)));
        all.push(("signer", Used::by(node.scene.signer().process())?.cpu_seconds));
    }
    Ok(all)
}
