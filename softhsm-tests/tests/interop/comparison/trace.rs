//! Where the time of a lone payment goes, from the packets between the programs. Each moment counts for the program that got
//! the last packet, so the shares add up to the whole.

use std::{
    collections::{BTreeMap, HashMap},
    process::{self, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use holdfast_local::sockets;
use holdfast_softhsm_tests::rest::Rest;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    process::Command,
    time::sleep,
};

use super::{
    light::{self, pay},
    node::AMOUNT_MSAT,
};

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
    let (stage, gateway) = light::start().await?;
    let (ours, peer) = (Rest::with_role(&gateway, "spend", &[])?, light::rest(&*stage.peer)?);
    light::fill(&stage, &ours).await?;
    pay(&ours, &peer, AMOUNT_MSAT).await?;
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
    for (direction, from, to) in [("Received", &peer, &ours), ("Sent", &ours, &peer)] {
        let mut spans = Vec::new();
        let payments = async {
            for _ in 0..PAYMENTS {
                let began = now_ms()?;
                pay(from, to, AMOUNT_MSAT).await?;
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

fn print(packets: &[Packet], (began, ended): (f64, f64)) {
    let (mut shares, mut holder, mut since) = (BTreeMap::<_, f64>::new(), "client", began);
    for &Packet { at_ms, from, to, bytes } in packets.iter().filter(|it| (began..ended).contains(&it.at_ms)) {
        println!("{:6.1} {:5.1} {from:>8} to {to:<8} {bytes}", at_ms - began, at_ms - since);
        *shares.entry(holder).or_default() += at_ms - since;
        (holder, since) = (to, at_ms);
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
    let packets: Vec<_> = text.lines().filter_map(packet).collect();
    ensure!(!packets.is_empty(), "cannot read the output of tcpdump: {text:.300}");
    Ok(packets)
}

fn now_ms() -> Result<f64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3)
}
