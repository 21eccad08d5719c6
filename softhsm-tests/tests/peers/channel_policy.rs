//! The channels that peers may open with us, and the options with which operators open and close channels.

use std::fs;

use bitcoin::{Address, Amount, Txid};
use holdfast_local::{Counterparty, Deployment, Probe};
use holdfast_proto::node::v1::ChannelState;
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration, onchain::outpoint};

const COIN: Amount = Amount::from_sat(2_000_000);
/// An address outside our wallet, for example of a treasury.
const TREASURY: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";

/// The node refuses unknown peers and small channels, and tells them why. A trusted peer can pay us before its channel
/// is confirmed, other known peers have to wait.
#[tokio::test(flavor = "multi_thread")]
async fn peers_open_only_channels_that_the_policy_allows_and_learn_why() {
    let scene = stage(&["alice", "bob", "carol"]).await;
    let (alice, bob, carol) = (scene.alice(), scene.bob(), scene.counterparty("carol"));
    let replica = &scene.replicas()[0];
    let policy = format!(
        "[channels]\nmin_capacity_sat = 300000\nmax_channels = 2\nallowed_peers = [\"{}\"]\nzero_conf_peers = [\"{}\"]\n",
        bob.node_id(),
        alice.node_id()
    );
    add_to_configuration(replica.configuration(), &policy).unwrap();
    replica.kill().unwrap();
    replica.start().await.unwrap();
    scene.fund_all(2, COIN).await.unwrap();
    let (ours, address) = (scene.node_id().await.unwrap(), replica.peer_address());
    let open = async |from: &Counterparty, sat| from.open_channel(ours, &address, sat, false).await.unwrap();
    let told = async |peer: &Counterparty, why: &str| {
        let told = async || {
            let closed = peer.closed();
            Ok(Probe::when(closed.iter().any(|reason| reason.contains(why)), (), || format!("{closed:?}")))
        };
        scene.wait_for("the reason for a refusal", PROMPT, told).await.unwrap();
    };

    open(carol, 500_000).await;
    told(carol, "channels are accepted from known peers only").await;
    open(bob, 200_000).await;
    told(bob, "channels of less than 300000sat are not accepted").await;
    assert!(scene.channels().await.unwrap().is_empty());

    let height = scene.bitcoind().height().await.unwrap();
    open(bob, 400_000).await;
    open(alice, 400_000).await;
    let usable = async || {
        let with_alice = scene.channel_with(alice).await.is_ok_and(|channel| channel.usable);
        let hers = alice.channels().iter().any(|channel| channel.is_usable);
        Ok(Probe::when(with_alice && hers, (), || format!("ours: {with_alice}, hers: {hers}")))
    };
    scene.wait_for("the trusted peer's channel to be usable", PROMPT, usable).await.unwrap();
    scene.receive(alice, 20_000_000).await.unwrap();
    let fundings = [funding(&scene, alice).await, funding(&scene, bob).await];
    let with_bob = scene.channel_with(bob).await.unwrap();
    assert_eq!(with_bob.state(), ChannelState::Pending, "bob is not trusted, so his channel needs confirmations");
    assert_eq!(scene.bitcoind().height().await.unwrap(), height, "alice must be able to pay without a new block");

    open(alice, 400_000).await;
    told(alice, "no more channels are accepted").await;
    scene.confirm(&fundings).await.unwrap();
    scene.mine(5).await.unwrap();
    scene.channels_usable(2).await.unwrap();

    // The log has one line for each refusal, with more details than the peer gets. ldk-node tries again without
    // anchors, so there may be two.
    let log = fs::read_to_string(replica.process().log()).unwrap();
    let refusals: Vec<_> = log.lines().filter(|line| line.contains("refused a channel")).collect();
    let reasons = [
        "the peer is not in channels.allowed_peers",
        "200000sat is less than channels.min_capacity_sat = 300000",
        "the node already has channels.max_channels = 2",
    ];
    let of = |why: &str| refusals.iter().filter(|line| line.contains(why)).count();
    assert!(reasons.iter().all(|why| (1..=2).contains(&of(why))), "{refusals:#?}");
    assert_eq!(reasons.iter().map(|why| of(why)).sum::<usize>(), refusals.len(), "{refusals:#?}");
    assert!(!log.contains("Force-closing inbound channel request"), "LDK must not log the refusal as well");
}

/// An operator opens a channel with a fee rate and a push. Force-closing by accident is impossible. The operator can
/// close to an outside address only after the signer's rules allow it.
#[tokio::test(flavor = "multi_thread")]
async fn p4_an_operator_closes_only_to_addresses_that_the_signer_allows() {
    const CAPACITY_SAT: u64 = 1_000_000;
    let scene = stage(&["alice"]).await;
    let alice = scene.alice();
    scene.fund_all(1, COIN).await.unwrap();

    let peer = format!("{}@{}", alice.node_id(), alice.address());
    scene.ok(&["channel", "open", &peer, "1000000sat", "--push", "50000sat", "--fee-rate", "7.5"]);
    let funding = scene.unconfirmed(funding(&scene, alice).await).await.unwrap();
    let fee = COIN.to_sat() - funding.output.iter().map(|output| output.value.to_sat()).sum::<u64>();
    let weight = funding.weight().to_wu();
    assert!(2 * 4 * fee >= 15 * weight && 4 * fee < 8 * weight, "{fee}sat for {weight} WU");
    scene.mine(6).await.unwrap();
    scene.channels_usable(1).await.unwrap();
    // Alice can pay with the 50 000 sat that we pushed.
    scene.receive(alice, 20_000_000).await.unwrap();

    let channel = scene.channel_with(alice).await.unwrap();
    let id = channel.channel_id.as_str();
    let refused = scene.holdfast(&["channel", "close", id, "--force"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(64));
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(said.contains("no terminal to confirm it") && said.contains("--yes"), "{said}");
    let refused = scene.cli(&["channel", "close", id, "--force"]);
    assert_eq!(refused.status.code(), Some(64));

    // The peer cannot begin a splice, and trying does no harm.
    let (node, ours, hers) = (alice.node(), scene.node_id().await.unwrap(), alice.channels().remove(0));
    let spliced =
        tokio::task::spawn_blocking(move || node.splice_out(&hers.user_channel_id, ours, &treasury(), 5000)).await;
    assert!(spliced.unwrap().is_err(), "our node must not offer splicing");

    let refused = scene.cli(&["channel", "close", id, "--to", TREASURY]);
    assert_eq!(refused.status.code(), Some(77));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("close-destination"));
    scene.receive(alice, 1_000_000).await.unwrap();

    let rules = format!("[rules]\ndestinations = [\"{TREASURY}\"]\n");
    add_to_configuration(scene.signer().configuration(), &rules).unwrap();
    scene.signer().kill().unwrap();
    scene.signer().start().await.unwrap();
    let before = scene.balance().await.unwrap();
    scene.ok(&["channel", "close", id, "--to", TREASURY]);
    // A repeated call is answered, but a close under way cannot be sent elsewhere.
    scene.ok(&["channel", "close", id, "--to", TREASURY]);
    let elsewhere = alice.new_address().await.unwrap().to_string();
    let refused = scene.fails(&["channel", "close", id, "--to", &elsewhere]);
    assert!(refused.contains("does not pay to"), "{refused}");
    let closing = scene.unconfirmed_spender("the close", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    let paid = closing.output.iter().find(|output| output.script_pubkey == treasury().script_pubkey());
    let paid = paid.expect("the close must pay our balance to the treasury").value.to_sat();
    let fee = CAPACITY_SAT - closing.output.iter().map(|output| output.value.to_sat()).sum::<u64>();
    // The capacity, minus the push, plus what alice has paid back. We opened the channel, so we pay the fee.
    assert_eq!(paid + fee, CAPACITY_SAT - 50_000 + 20_000 + 1_000);
    // The wallet neither waits for these coins nor counts them.
    scene
        .mine_until_swept(6, |now| now.lightning_sat == 0 && now.onchain_confirmed_sat == before.onchain_confirmed_sat)
        .await
        .unwrap();
    let log = fs::read_to_string(scene.replicas()[0].process().log()).unwrap();
    let errors: Vec<_> = log.lines().filter(|line| line.contains(" ERROR ")).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}

async fn stage(counterparties: &[&str]) -> Scene {
    Scene::start(Deployment::builder().replicas(1).counterparties(counterparties).durable(false)).await.unwrap()
}

/// Waits until our channel with this peer has a funding transaction.
async fn funding(scene: &Scene, peer: &Counterparty) -> Txid {
    let is_funded = async || {
        let channels = scene.channels().await?;
        let mut theirs = channels.iter().filter(|channel| channel.counterparty == peer.node_id().to_string());
        let funding = theirs.find_map(|channel| outpoint(&channel.funding_outpoint).ok());
        Ok(Probe::some(funding, || format!("{channels:?}")))
    };
    scene.wait_for("a channel's funding", PROMPT, is_funded).await.unwrap().txid
}

fn treasury() -> Address {
    TREASURY.parse::<Address<_>>().unwrap().assume_checked()
}
