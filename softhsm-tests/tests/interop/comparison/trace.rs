//! Where the time of a lone payment goes, from the packets between the programs. Each moment counts for the program that got
//! the last packet, so the shares add up to the whole.

use std::{
    collections::{BTreeMap, HashMap},
    process::{self, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{Gateway, programs::Programs, sockets, wait::unanswered};
use holdfast_softhsm_tests::rest::{Rest, number, until_state};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    process::Command,
    time::sleep,
};

use super::{
    contest::{self, pay},
    node::AMOUNT_MSAT,
};
use crate::stage::Stage;

const PAYMENTS: usize = 15;
/// Long enough for a payment to leave the commitments.
const REST: Duration = Duration::from_millis(250);

struct Packet {
    at_ms: f64,
    from: &'static str,
    to: &'static str,
    bytes: usize,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=trace`"]
async fn of_a_lone_payment() -> Result<()> {
    let (stage, gateway) = contest::start(Programs::find()?).await?;
    let (ours, peer) = (Rest::with_role(&gateway, "spend", &[])?, contest::rest(&*stage.peer)?);
    contest::fill(&peer, &ours).await?;
    // The payer has the preimage a round trip before the money is ours to spend.
    stage.until("a first payment", async || pay(&ours, &peer, AMOUNT_MSAT).await.map_err(unanswered), |_| true).await?;
    for (direction, from, to, subscribes) in [
        ("Received", &peer, &ours, false),
        ("Sent", &ours, &peer, false),
        ("Received, until a subscriber hears of it", &peer, &ours, true),
    ] {
        let mut stream = if subscribes {
            Some(ours.open("GET /v1/invoices/subscribe?add_index=1", Value::Null).await?)
        } else {
            None
        };
        if let Some(stream) = &mut stream {
            // Passes the replayed invoices.
            pay(from, to, 2 * AMOUNT_MSAT).await?;
            while number(&until_state(stream, "SETTLED").await?["value_msat"]).unsigned_abs() != 2 * AMOUNT_MSAT {}
        }
        let names = names(&stage, &gateway).await?;
        let mut spans = Vec::new();
        let payments = async {
            for _ in 0..PAYMENTS {
                let began = now_ms()?;
                pay(from, to, AMOUNT_MSAT).await?;
                if let Some(stream) = &mut stream {
                    until_state(stream, "SETTLED").await?;
                }
                spans.push((began, now_ms()?));
                sleep(REST).await;
            }
            Ok(())
        };
        let packets = capture(&names, payments).await?;
        spans.sort_by(|a, b| (a.1 - a.0).total_cmp(&(b.1 - b.0)));
        println!("\n{direction}, the median of {PAYMENTS}: ms since the start, ms since the last packet, bytes");
        print(&packets, spans[PAYMENTS / 2]);
    }
    Ok(())
}

/// The program of each open port.
async fn names(stage: &Stage, gateway: &Gateway) -> Result<HashMap<u16, &'static str>> {
    let mut names = HashMap::from([(stage.postgres().port(), "Postgres")]);
    for (name, pid) in [
        ("client", Some(process::id())),
        ("gateway", gateway.process().pid()),
        ("leader", stage.leader().await?.0.process().pid()),
        ("signer", stage.signer().process().pid()),
        ("peer", stage.peer.daemon().process.pid()),
    ] {
        names.extend(sockets::ports_of(pid.context(name)?)?.into_iter().map(|port| (port, name)));
    }
    Ok(names)
}

fn print(packets: &[Packet], (began, ended): (f64, f64)) {
    let (mut shares, mut holder, mut since) = (BTreeMap::<_, f64>::new(), "client", began);
    for &Packet { at_ms, from, to, bytes } in packets.iter().filter(|it| (began..ended).contains(&it.at_ms)) {
        println!("{:6.1} {:5.1} {from:>8} to {to:<8} {bytes}", at_ms - began, at_ms - since);
        *shares.entry(holder).or_default() += at_ms - since;
        // Background calls between our parts take no time from the program that has the payment.
        let is_background = from != holder && ![from, to].iter().any(|end| ["peer", "client"].contains(end));
        (holder, since) = (if is_background { holder } else { to }, at_ms);
    }
    *shares.entry(holder).or_default() += ended - since;
    println!("{:.1} ms: {shares:.1?}", ended - began);
}

/// The packets with data between these ports, during `work`.
async fn capture(names: &HashMap<u16, &'static str>, work: impl Future<Output = Result<()>>) -> Result<Vec<Packet>> {
    let ports: Vec<_> = names.keys().map(|port| format!("tcp src port {port}")).collect();
    let mut tcpdump = Command::new("tcpdump");
    tcpdump.args(["-ilo", "-s96", "-nqltt", "--immediate-mode", &ports.join(" or ")]).kill_on_drop(true);
    let mut tcpdump = tcpdump.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("install tcpdump")?;
    let mut notices = BufReader::new(tcpdump.stderr.take().context("no pipe")?).lines();
    while !notices.next_line().await?.context("tcpdump cannot capture: run this as root")?.starts_with("listening") {}
    let (mut output, mut text) = (tcpdump.stdout.take().context("no pipe")?, String::new());
    let (worked, read) =
        tokio::join!(async { work.await.and(Ok(tcpdump.kill().await?)) }, output.read_to_string(&mut text));
    worked?;
    read?;
    let name = |address: &str| names.get(&address.trim_end_matches(':').rsplit('.').next()?.parse().ok()?).copied();
    let packet = |line: &str| {
        let [seconds, _, from, _, to, _, bytes] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let at_ms = seconds.parse::<f64>().ok()? * 1e3;
        Some(Packet { at_ms, from: name(from)?, to: name(to)?, bytes: bytes.parse().ok().filter(|bytes| *bytes > 0)? })
    };
    // This program also keeps a connection to the leader alive.
    let is_ping = |it: &Packet| matches!((it.from, it.to), ("client", "leader") | ("leader", "client"));
    let packets: Vec<_> = text.lines().filter_map(packet).filter(|it| !is_ping(it)).collect();
    ensure!(!packets.is_empty(), "cannot read the output of tcpdump: {text:.300}");
    Ok(packets)
}

fn now_ms() -> Result<f64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3)
}
