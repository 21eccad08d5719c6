//! Rapid gossip sync: the public graph as one file from a server, in addition to the gossip of peers.
//!
//! The server is trusted with routes and nothing else. Its file carries no signatures, so the server could hide
//! channels or invent some, and payments would fail or cost more, up to their fee limits. Signed gossip from peers
//! continues, and replaces older data.

use std::{sync::Arc, time::Duration};

use bitcoin::{Network, constants::ChainHash};
use holdfast_net::{
    Outbound,
    fetch::{self, Source},
};
use holdfast_requests::clock::unix_now;
use lightning::routing::gossip::NetworkGraph;
use lightning_rapid_gossip_sync::{GraphSyncError, RapidGossipSync};

use super::intake::Intake;
use crate::{Graph, Logger};

/// The main network's whole graph has about 6 MB. LDK itself limits its content.
const LIMIT: usize = 32 << 20;
const PATIENCE: Duration = Duration::from_secs(120);
/// How old the graph may get. Servers make a new file at least once a day.
const FRESH: Duration = Duration::from_secs(3600);
const FIRST_RETRY: Duration = Duration::from_secs(10);
/// How far a server's clock may be ahead of ours, in seconds.
const AHEAD: u64 = 3600;
/// The greatest age of a file, in seconds. LDK dates its policies a week back, and drops those that are two weeks old.
const MAX_AGE: u64 = 6 * 86_400;

/// Keeps the graph up to date, until dropped.
pub async fn keep(source: Source, outbound: Arc<Outbound>, network: Network, intake: Arc<Intake>, logger: Logger) {
    let (graph, mut failures) = (&intake.graph, 0u32);
    loop {
        let last = u64::from(graph.get_last_rapid_gossip_sync_timestamp().unwrap_or(0));
        let age = Duration::from_secs(unix_now().saturating_sub(last));
        if age < FRESH {
            // After a takeover, the last leader's graph may still be fresh.
            tokio::time::sleep(FRESH - age).await;
        }
        let pause = match sync(&source, &outbound, network, &intake, &logger).await {
            Ok(timestamp) => {
                let graph = graph.read_only();
                let (nodes, channels) = (graph.nodes().len(), graph.channels().len());
                tracing::info!(timestamp, nodes, channels, "rapid gossip sync");
                failures = 0;
                FRESH
            }
            Err(why) => {
                if failures == 0 {
                    tracing::warn!(
                        why,
                        "rapid gossip sync failed; trying again, and using the gossip of peers meanwhile"
                    );
                }
                failures += 1;
                pause_after(failures)
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Brings the graph up to date once. Returns the time of the server's file, in seconds since the Unix epoch.
pub async fn sync(
    source: &Source,
    outbound: &Outbound,
    network: Network,
    intake: &Intake,
    logger: &Logger,
) -> Result<u32, String> {
    let url = source.url.below(intake.graph.get_last_rapid_gossip_sync_timestamp().unwrap_or(0));
    // Loaded each time, because certificate authorities change while a replica runs.
    let tls = tokio::task::block_in_place(|| source.tls()).map_err(|why| format!("{url}: {why}"))?;
    let bytes = fetch::fetch(outbound, &tls, &url, LIMIT, PATIENCE).await?;
    tokio::task::block_in_place(|| apply(&bytes, network, intake, logger)).map_err(|why| format!("{url}: {why}"))
}

/// Applies all of a file or nothing. It is read into a temporary graph first, because LDK keeps the first half of a file
/// whose second half is broken.
fn apply(bytes: &[u8], network: Network, intake: &Intake, logger: &Logger) -> Result<u32, String> {
    check_header(bytes, network, unix_now())?;
    let trial: Arc<Graph> = Arc::new(NetworkGraph::new(network, logger.clone()));
    RapidGossipSync::new(trial, logger.clone()).update_network_graph(bytes).map_err(explain)?;
    let real = RapidGossipSync::new(intake.graph.clone(), logger.clone());
    // With a time, LDK would also prune the graph, and our clock may be ahead.
    intake.exclusively(|| real.update_network_graph_no_std(bytes, None)).map_err(explain)
}

/// Catches errors that LDK would find too late or not at all. After a file from the future, we would never fetch
/// another one.
fn check_header(bytes: &[u8], network: Network, now: u64) -> Result<(), String> {
    let (Some(b"LDK"), Some(chain), Some(time)) = (bytes.get(..3), bytes.get(4..36), bytes.get(36..40)) else {
        return Err("it is not a rapid gossip sync snapshot".into());
    };
    if chain != ChainHash::using_genesis_block(network).as_bytes() {
        return Err(format!("the snapshot is for a chain other than {network}"));
    }
    // The slice has four bytes.
    let time = u64::from(u32::from_be_bytes(time.try_into().unwrap_or([0xff; 4])));
    if time > now + AHEAD {
        return Err(format!("the snapshot is from the future: its time is {time}, and now is {now}"));
    }
    if time + MAX_AGE < now {
        return Err(format!(
            "the snapshot is too old: its time is {time}, and now is {now}: check the clock and the server"
        ));
    }
    Ok(())
}

fn explain(error: GraphSyncError) -> String {
    match error {
        GraphSyncError::DecodeError(error) => format!("the snapshot does not parse: {error}"),
        GraphSyncError::LightningError(error) => error.err,
    }
}

fn pause_after(failures: u32) -> Duration {
    FIRST_RETRY.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(FRESH)
}

// The tests of holdfast-net use all of it.
#[cfg(test)]
#[allow(dead_code)]
#[path = "../../net/tests/https/server.rs"]
mod https;

#[cfg(test)]
mod tests {
    use lightning::{routing::gossip::NodeId, types::features::ChannelFeatures};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::{funding::Funding, intake::FindFunding, logger::TracingLogger};

    /// LDK's own example, of four nodes and two channels on the main network, as of `time`.
    fn snapshot(time: u64) -> Vec<u8> {
        let hex = concat!(
            "4c444b016fe28c0ab6f1b372c1a6a246ae63f74f931e8365e15a089c68d619000000000061e362da00000004021607cfce19a4c5e7e6e738",
            "663dfafbbbac262e4ff76c2c9b30dbeefc35c0064302247d9db0dfafea745ef8c9e161eb322f73ac3f8858d8730b6fd97254747ce76b029e",
            "01f279986acc83ba235d46d80aede0b7595f410353b93a8ab540bb677f443202c913118a8895b9e29c89af6e20ed00d95a1f64e4952edbaf",
            "a84d048f26804c61000000020000ff0899c000021b000000010000ff0244e200060b0001020300000004002800000000000003e8000003e8",
            "00000001000000001d8119c0ff0899c000021b00003c000000000000000100000064000002e0000000003a5574d8001d000000010000007d",
            "000000003a5574d8ff0244e200060b0001000001",
        );
        let mut bytes = hex::decode(hex).unwrap();
        bytes[36..40].copy_from_slice(&(time as u32).to_be_bytes());
        bytes
    }

    fn graph() -> (Arc<Graph>, Logger) {
        let logger: Logger = Arc::new(TracingLogger);
        (Arc::new(NetworkGraph::new(Network::Bitcoin, logger.clone())), logger)
    }

    fn intake(graph: &Arc<Graph>) -> Arc<Intake> {
        let find: FindFunding = Box::new(|_| Box::pin(std::future::ready(Funding::Now(None))));
        Intake::new(graph.clone(), find).0
    }

    #[test]
    fn a_snapshot_and_the_walks_through_the_graph_wait_for_their_turn() {
        let ((graph, logger), (done, ended)) = (graph(), std::sync::mpsc::channel());
        let (intake, bytes) = (intake(&graph), snapshot(unix_now()));
        let sync = || done.send(("sync", apply(&bytes, Network::Bitcoin, &intake, &logger).is_ok()));
        let page = || done.send(("page", intake.describe(&Default::default()).is_ok()));
        let front = || done.send(("front", holdfast_hub::Graph::messages(&*intake).next().is_none()));
        std::thread::scope(|threads| {
            intake.exclusively(|| {
                threads.spawn(sync);
                threads.spawn(page);
                threads.spawn(front);
                assert_eq!(ended.recv_timeout(Duration::from_millis(200)).ok(), None);
            });
        });
        assert_eq!(ended.try_iter().filter(|(_, is_right)| *is_right).count(), 3);
    }

    /// A server's next file has only the changes, so it would not bring back what is lost.
    #[test]
    fn a_snapshot_loses_nothing_to_a_clock_that_is_ahead() {
        for days_ahead in [5, 10] {
            let (graph, logger) = graph();
            let true_time = unix_now() - days_ahead * 86_400;
            let [one, two] = [2, 3].map(|byte| NodeId::from_slice(&[byte; 33]).unwrap());
            let seen = true_time - 10 * 86_400;
            graph.add_channel_from_partial_announcement(7, None, seen, ChannelFeatures::empty(), one, two).unwrap();
            let applied = apply(&snapshot(true_time), Network::Bitcoin, &intake(&graph), &logger);
            assert!(graph.read_only().channel(7).is_some(), "{days_ahead} days");
            assert_eq!(graph.get_last_rapid_gossip_sync_timestamp().is_some(), days_ahead == 5, "{applied:?}");
        }
    }

    /// The CA file is replaced while the replica runs.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_snapshot_arrives_over_https() {
        let (now, root, (graph, logger)) = (unix_now(), https::Authority::new("a root"), graph());
        let (_folder, ca_file) = https::trusting(&[&https::Authority::new("another").certificate]);
        let server = https::serve(root.issue(|_| ()), https::ok(&snapshot(now))).await;
        let url = format!("https://localhost:{}", server.port()).parse().unwrap();
        let (source, outbound) = (Source { url, ca_file: Some(ca_file.clone()) }, Outbound::default());
        let sync = async || sync(&source, &outbound, Network::Bitcoin, &intake(&graph), &logger).await;
        let error = sync().await.unwrap_err();
        assert!(error.contains("issued by a CA that is not trusted here"), "{error}");
        std::fs::write(&ca_file, root.certificate.pem()).unwrap();
        assert_eq!(sync().await, Ok(now as u32));
    }

    /// Answers each request in turn with these bytes, and returns the requested paths.
    async fn server(answers: Vec<Vec<u8>>) -> (Source, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/snapshot", listener.local_addr().unwrap()).parse().unwrap();
        let source = Source { url, ca_file: None };
        let task = tokio::spawn(async move {
            let mut asked = Vec::new();
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let line = String::from_utf8(request).unwrap();
                asked.push(line.split(' ').nth(1).unwrap().to_owned());
                // A client that has seen enough may hang up.
                let _ = stream.write_all(&answer).await;
                let _ = stream.shutdown().await;
            }
            asked
        });
        (source, task)
    }

    fn ok(body: &[u8]) -> Vec<u8> {
        [format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_snapshot_fills_the_graph_and_the_next_request_continues_from_it() {
        let (graph, logger) = graph();
        let now = unix_now();
        let (source, asked) = server(vec![ok(&snapshot(now)), ok(&snapshot(now + 60))]).await;
        let outbound = Outbound::default();
        for time in [now, now + 60] {
            let applied = sync(&source, &outbound, Network::Bitcoin, &intake(&graph), &logger).await.unwrap();
            assert_eq!(u64::from(applied), time);
            assert_eq!((graph.read_only().nodes().len(), graph.read_only().channels().len()), (4, 2));
        }
        assert_eq!(asked.await.unwrap(), ["/snapshot/0".to_owned(), format!("/snapshot/{now}")]);
        // The time is stored with the graph, so the next leader continues from it.
        use lightning::util::ser::{ReadableArgs, Writeable};
        let read = Graph::read(&mut graph.encode().as_slice(), logger).unwrap();
        assert_eq!(read.get_last_rapid_gossip_sync_timestamp(), Some(now as u32 + 60));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_wrong_or_oversized_file_leaves_the_graph_unchanged() {
        let now = unix_now();
        let good = snapshot(now);
        let mut other_chain = good.clone();
        other_chain[10] ^= 1;
        let mut many_nodes = good.clone();
        many_nodes[40..44].copy_from_slice(&[0xff; 4]);
        let declared_huge = b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\nLDK".to_vec();
        let mut endless = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
        for _ in 0..LIMIT / (1 << 20) + 1 {
            endless.extend_from_slice(b"100000\r\n");
            endless.resize(endless.len() + (1 << 20), 7);
            endless.extend_from_slice(b"\r\n");
        }
        for (answer, says) in [
            (ok(&good[..good.len() - 1]), "does not parse"),
            (ok(&good[..60]), "does not parse"),
            (ok(b""), "not a rapid gossip sync snapshot"),
            (ok(b"<html>"), "not a rapid gossip sync snapshot"),
            (ok(&other_chain), "a chain other than"),
            (ok(&many_nodes), "nonsense number of nodes"),
            (ok(&snapshot(now + 2 * AHEAD)), "from the future"),
            (ok(&snapshot(now - 15 * 86_400)), "too old"),
            (b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec(), "404"),
            (b"HTTP/1.1 302 Found\r\nlocation: http://elsewhere/\r\ncontent-length: 0\r\n\r\n".to_vec(), "302"),
            (b"SSH-2.0\r\n".to_vec(), "snapshot/0"),
            (declared_huge, "length limit"),
            (endless, "length limit"),
        ] {
            let (graph, logger) = graph();
            let (source, _asked) = server(vec![answer]).await;
            let error =
                sync(&source, &Outbound::default(), Network::Bitcoin, &intake(&graph), &logger).await.unwrap_err();
            assert!(error.contains(says), "{says}: {error}");
            assert_eq!((graph.read_only().nodes().len(), graph.read_only().channels().len()), (0, 0), "{error}");
            assert_eq!(graph.get_last_rapid_gossip_sync_timestamp(), None, "{error}");
        }
    }

    #[test]
    fn pauses_grow_up_to_the_usual_one() {
        assert_eq!(pause_after(1), FIRST_RETRY);
        assert_eq!(pause_after(3), FIRST_RETRY * 4);
        assert_eq!(pause_after(99), FRESH);
    }
}
