//! Logins, TLS, and bitcoinds that are busy, pruned or on a fork.

use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use holdfast_chain::{BitcoindAuth, Endpoint, Position, explain};
use holdfast_local::Probe;
use holdfast_softhsm_tests::{PROMPT, tls::self_signed};
use ldk_node::lightning::chain::BestBlock;
use lightning_block_sync::{BlockSource, gossip::UtxoSource};

use crate::bitcoinds::{
    network::{Network, direct, endpoint, prune, start_client},
    proxy::{Answer, Proxy},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_through_a_proxy_is_rehearsed_until_it_succeeds() {
    let network = Network::start(0).await;
    let real = network.bitcoind();
    let ca = network.folder().join("ca.pem");
    let proxy = Proxy::start(real, Some(self_signed(&ca).unwrap())).await;
    let https = Endpoint { ca_file: Some(ca), ..endpoint(real, format!("https://{}", proxy.address)) };
    let client = network.client(&[https]).await;
    // The last round makes no scan, because that would keep a watchtower from its own.
    for (gives_up, is_reported) in [(true, true), (false, false), (true, false)] {
        // In regtest, a scan is too quick for any timeout.
        proxy.answer(move |method, _| (gives_up && method == "scantxoutset").then_some(Answer::Status(504)));
        client.rehearse_scans().await;
        let audit = async || Ok(client.audit().await.pop().map_or(Probe::Waiting("no answer".into()), Probe::Ready));
        let failure = network.wait_for("an audit", PROMPT, audit).await.unwrap().scan_failure;
        assert_eq!(failure.as_ref().map(|why| why.contains("HTTP 504")), is_reported.then_some(true), "{failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_audit_finds_each_call_that_a_proxy_refuses() {
    let network = Network::start(0).await;
    let proxy = Proxy::start(network.bitcoind(), None).await;
    let client = network.client(&[endpoint(network.bitcoind(), proxy.address)]).await;
    proxy.answer(|method, _| match method {
        "submitpackage" | "gettxspendingprevout" => Some(Answer::Status(403)),
        "sendrawtransaction" => Some(Answer::Error(-32601, "Method not found")),
        // The client repeats this call with pauses, for longer than a caller waits for the audit.
        "estimatesmartfee" => Some(Answer::Status(503)),
        _ => None,
    });
    let audit = async || Ok(client.audit().await.pop().map_or(Probe::Waiting("no answer".into()), Probe::Ready));
    let mut forbidden = network.wait_for("an audit", PROMPT, audit).await.unwrap().forbidden;
    forbidden.sort_unstable();
    assert_eq!(forbidden, ["estimatesmartfee", "gettxspendingprevout", "sendrawtransaction", "submitpackage"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bitcoind_that_refuses_us_says_why_and_needs_no_restart_afterwards() {
    let network = Network::start(0).await;
    let (real, file) = (network.bitcoind(), |name| network.folder().join(name));
    fs::write(file("other.pem"), rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    let proxy = Proxy::start(real, Some(self_signed(&file("ca.pem")).unwrap())).await;
    let https = |ca| Endpoint { ca_file: Some(file(ca)), ..endpoint(real, format!("https://{}/token", proxy.address)) };
    network.says(&start_client(&[https("other.pem")]), 0, "certificate").await;

    let (user, password) = real.rpc_credentials();
    let auth = BitcoindAuth::Password { user: user.into(), file: file("password") };
    let client = start_client(&[Endpoint { auth, ..https("ca.pem") }]);
    client.resume(None);
    network.says(&client, 0, &format!("cannot read {}", file("password").display())).await;
    fs::write(file("password"), "wrong\n").unwrap();
    network.says(&client, 0, "refused the login of holdfast").await;
    assert!(!format!("{:?}", client.status()).contains("token"));
    fs::write(file("password"), format!("{password}\n")).unwrap();
    network.all_well(&client).await;

    for (answer, words) in [
        ((|| Answer::Error(-28, "Loading block index…")) as fn() -> Answer, "is starting: Loading block index"),
        (|| Answer::Status(403), "refuses getblockchaininfo: check its rpcallowip and rpcwhitelist"),
        (|| Answer::Status(503), "raise its rpcworkqueue"),
        (|| Answer::Result("x".repeat(2 << 20).into()), "its answer is larger than"),
    ] {
        proxy.answer(move |_, _| Some(answer()));
        network.says(&client, 0, words).await;
    }
    // A work queue that is full for a moment fails no call.
    let calls = AtomicU32::new(0);
    proxy.answer(move |method, _| {
        (method == "getrawmempool" && calls.fetch_add(1, Ordering::Relaxed) < 2).then_some(Answer::Status(503))
    });
    network.all_well(&client).await;
    assert_eq!(client.mempool().await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_moment_leaves_few_connections_open() {
    let network = Network::start(0).await;
    let proxy = Proxy::start(network.bitcoind(), None).await;
    let client = start_client(&[endpoint(network.bitcoind(), format!("http://{}", proxy.address))]);
    client.resume(None);
    network.all_well(&client).await;
    futures::future::try_join_all((0..12).map(|_| client.mempool())).await.unwrap();
    // Sooner than idle connections end by themselves.
    let few = async {
        while proxy.connections() > 4 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), few).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_pruned_bitcoind_serves_what_it_has_and_another_the_rest() {
    let network = Network::start(1).await;
    let (full, pruned) = (network.bitcoind(), &network.bitcoinds()[0]);
    let coin = network.coins(1).await.next().unwrap();
    let height = full.height().await.unwrap();
    let old = BestBlock::new(full.block(height).await.unwrap().block_hash(), height);
    let oldest = prune(&network, pruned).await;
    assert!(oldest > height + 1, "{oldest}");

    let alone = start_client(&[direct(pruned)]);
    alone.resume(Some(old.into()));
    network.all_well(&alone).await;
    let why = alone.ready().await.unwrap_err().to_string();
    assert!(why.contains(&format!("pruned below block {oldest}, but the node needs block {}", height + 1)), "{why}");
    let why = explain(alone.get_block(&old.block_hash).await.err().unwrap());
    assert!(why.contains("has pruned it: add a bitcoind that has it"), "{why}");
    assert!(alone.is_output_unspent(coin).await.unwrap());

    let both = start_client(&[direct(pruned), direct(full)]);
    both.resume(Some(old.into()));
    network.all_well(&both).await;
    both.ready().await.unwrap();
    assert_eq!(both.needed_block(old.block_hash).await.unwrap().block_hash(), old.block_hash);
    assert_eq!(both.status().endpoints[0].pruned_below, Some(oldest));
}

/// As on the main network, the client starts from the newest difficulty period, not from the first block.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_below_the_known_headers_have_their_true_heights() {
    let network = Network::start(0).await;
    let real = network.bitcoind();
    for _ in 0..4 {
        real.mine(590).await.unwrap();
    }
    let liar = Proxy::start(real, None).await;
    let endpoints = [endpoint(real, liar.address), direct(real)];
    let (old, other) = (real.block(7).await.unwrap().header, real.block(8).await.unwrap().block_hash());

    let client = network.client(&endpoints).await;
    assert_eq!(client.block_hash(7).await.unwrap(), old.block_hash());
    let tip = client.get_header(&client.get_best_block().await.unwrap().0, None).await.unwrap();
    let found = client.get_header(&old.block_hash(), None).await.unwrap();
    let counted = (found.height..tip.height).fold(found.chainwork, |work, _| work + old.work());
    assert_eq!((found.height, counted), (7, tip.chainwork));

    let client = network.client(&endpoints).await;
    liar.answer(move |method, params| {
        (method == "getblockhash" && params[0] == 7).then(|| Answer::Result(other.to_string().into()))
    });
    assert_eq!(client.block_hash(7).await.unwrap(), old.block_hash());

    // A node that was off for all these blocks.
    let client = start_client(&endpoints);
    client.resume(Some(BestBlock::new(old.block_hash(), 7).into()));
    network.follows(&client).await;
}

/// Stale blocks spread badly, so the next leader's bitcoind has often never heard of one.
#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_leaves_a_stale_fork_that_its_bitcoind_has_never_seen() {
    let network = Network::start(1).await;
    let (main, forked) = (network.bitcoind(), &network.bitcoinds()[0]);
    forked.disconnect().await.unwrap();
    forked.reorganise(1).await.unwrap();
    let height = forked.height().await.unwrap();
    let stale = BestBlock::new(forked.block(height).await.unwrap().block_hash(), height);
    let first = start_client(&[direct(forked)]);
    first.resume(None);
    first.ready().await.unwrap();
    let stored = first.position(stale).encode();

    let next = start_client(&[direct(main)]);
    next.resume(Position::decode(&stored));
    network.says(&next, 0, "is behind").await;
    assert!(next.get_best_block().await.is_err());
    main.mine(2).await.unwrap();
    network.all_well(&next).await;
    let (tip, _) = next.get_best_block().await.unwrap();
    let (tip, left) =
        (next.get_header(&tip, None).await.unwrap(), next.get_header(&stale.block_hash, None).await.unwrap());
    assert_eq!((left.height, left.chainwork + tip.header.work()), (height, tip.chainwork));
}
