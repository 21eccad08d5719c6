//! The guided recovery, for each combination of a lost database, guard, token and list of channels. Each run has a peer
//! that has closed, one that is still there, and one that is gone. bitcoind says what the wallet holds.

use std::{
    fs, iter,
    panic::catch_unwind,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::Amount;
use holdfast_local::{Client, Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, coins::scan, onchain::outpoint};
use serde_json::{Value, json};
use tokio::{runtime::Runtime, task::block_in_place};

use crate::money_on_chain::LONGEST_RECOVERY;

const PEERS: [&str; 3] = ["closed", "there", "gone"];
/// Each sum of them is unique.
const CAPACITIES_SAT: [u64; 3] = [200_000, 400_000, 800_000];
/// Paid to each peer, so that no channel is in its first state.
const PAID_SAT: u64 = 10_000;
const FEES_PER_CHANNEL_SAT: u64 = 6_000;

#[derive(Clone, Copy, Debug)]
struct Lost {
    database: bool,
    /// With the signer's whole disk.
    guard: bool,
    token: bool,
    list: bool,
}

impl Lost {
    fn from_bits(number: u8) -> Self {
        let [database, guard, token, list] = [1, 2, 4, 8].map(|bit| number & bit != 0);
        Self { database, guard, token, list }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_the_peers_are_asked_to_close_after_the_signers_disk_is_lost() {
    recovers(Lost { database: false, guard: true, token: false, list: false }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_the_shares_and_an_old_list_bring_everything_back() {
    recovers(Lost { database: true, guard: true, token: true, list: false }).await.unwrap();
}

#[test]
#[ignore = "make recoveries"]
fn every_combination_of_losses() {
    let only = std::env::var("HOLDFAST_LOSSES").unwrap_or_default();
    let chosen: Vec<u8> = if only.is_empty() {
        // A lost token costs the database anyway, so losing both would repeat the same steps.
        (0..16).filter(|number| !matches!(Lost::from_bits(*number), Lost { database: true, token: true, .. })).collect()
    } else {
        only.split(',').map(|n| n.parse().unwrap()).collect()
    };
    let next = AtomicUsize::new(0);
    let work = || {
        let taken = iter::from_fn(|| chosen.get(next.fetch_add(1, Ordering::Relaxed)).copied());
        taken.filter(|number| !passes(*number)).collect::<Vec<_>>()
    };
    // A run waits much of the time, so two share the machine.
    let failed = thread::scope(|scope| {
        let other = scope.spawn(work);
        [work(), other.join().unwrap()].concat()
    });
    assert!(failed.is_empty(), "repeat them with ONLY: {failed:?}");
}

/// Plays one combination, and prints its result. A command that fails panics, which must not end the other runs.
fn passes(number: u8) -> bool {
    let lost = Lost::from_bits(number);
    let result = catch_unwind(|| Runtime::new()?.block_on(recovers(lost)));
    let result = result.unwrap_or_else(|_| Err(anyhow!("it has panicked")));
    println!("{number}: {lost:?}: {result:?}");
    result.is_ok()
}

async fn recovers(lost: Lost) -> Result<()> {
    let story = Story::begin().await?;
    let scene = &story.scene;
    if lost.list {
        super::peer_storage::held_by(scene, scene.counterparty("there")).await;
    }
    story.lose(lost).await?;
    // The old database belongs to the old node id.
    let is_new = lost.database || lost.token;

    let there = scene.counterparty("there");
    let peer = format!("{}@{}", there.node_id(), there.address());
    let source = if lost.list { ["--peer", peer.as_str()] } else { ["--channel-backup", story.list.as_str()] };
    if is_new {
        ensure!(scene.fails(&["recover", source[0], source[1]]).contains("nothing was done"));
    }
    let report = scene.ok(&["recover", "--yes", source[0], source[1]]);
    let advises = |command: &str| report["next"].as_array().into_iter().flatten().any(|it| it["command"] == command);
    ensure!(advises("holdfast-signer rescue") == is_new, "{report:#}");
    if advises("holdfast database accept-loss") {
        scene.ok(&["database", "accept-loss", "--yes"]);
        scene.ok(&["database", "decide", "--rest", "--failed"]);
    }
    if lost.guard && !is_new {
        let gone = scene.channel_with(scene.counterparty("gone")).await?;
        ensure!(gone.state() == v1::ChannelState::Closing && gone.outbound_msat == 0, "{gone:?}");
        ensure!(String::from_utf8(scene.cli(&["doctor"]).stdout)?.contains("channels-lost"));
    }
    let is_asked = !lost.token && (lost.database || lost.guard);
    story.holds("after the node's part", [!(lost.token && lost.list), is_asked, false], 3).await?;

    if is_new {
        story.rescue(!lost.guard).await?;
        story.holds("after the rescue", [true, is_asked || !lost.guard, !lost.guard], 1).await?;
    } else if !lost.guard {
        return scene.pay(&there.invoice(1_000, "nothing has closed").await?).await.map(drop);
    }
    if lost.guard {
        // Only the peers can close now.
        scene.counterparty("gone").resume().await?;
        if is_new {
            story.peer_closes(1).await?;
            story.peer_closes(2).await?;
            let said = story.rescue_once(&["--keep-channels"])?;
            ensure!(said.contains("published") && !said.contains("Nothing is left"), "{said}");
        } else {
            let gone = scene.counterparty("gone");
            // A connection that either side makes by itself may replace this one.
            let connected = async || {
                let result = scene.connect_to(gone.node_id(), gone.address()).await;
                Ok(Probe::when(result.is_ok(), (), || format!("{result:?}")))
            };
            scene.wait_for("the last peer", PROMPT, connected).await?;
        }
        story.holds("after the last peer is back", [true; 3], 3).await?;
    }
    scene.ledger_is_equal().await.map(drop)
}

struct Story {
    scene: Scene,
    node_id: String,
    channels: Vec<v1::Channel>,
    list: String,
    shares: Vec<String>,
    descriptors: Value,
    wallet_sat: u64,
}

impl Story {
    async fn begin() -> Result<Self> {
        let builder = Deployment::builder().replicas(1).counterparties(&PEERS).without_anchors(&["closed"]);
        let scene = Scene::start(builder.durable(false)).await?;
        // A failed run may have no leader, and must not end the others. One that succeeds checks the ledger itself.
        scene.skip_last_ledger_check();
        scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
        let [list, folder] = ["channels.json", "shares"].map(|name| scene.folder().join(name).display().to_string());
        let mut channels = Vec::new();
        for (name, capacity_sat) in PEERS.into_iter().zip(CAPACITIES_SAT) {
            // The list lacks the newest channel.
            scene.ok(&["channel-backup", "export", "--out", &list]);
            let peer = scene.counterparty(name);
            scene.pass_unless_anchors(peer, capacity_sat);
            scene.open_channel_to(peer, capacity_sat).await?;
            scene.pay(&peer.invoice(PAID_SAT * 1000, "a share").await?).await?;
            channels.push(scene.channel_with(peer).await?);
        }
        scene.balances().await?;
        block_in_place(|| scene.signer().run(&["backup", "--shares", "2", "--threshold", "2", "--out", &folder]))?;
        let shares =
            fs::read_dir(&folder)?.map(|share| Ok(share?.path().display().to_string())).collect::<Result<_>>()?;
        let ask = async |mut client: Client| client.get_descriptors(v1::GetDescriptorsRequest {}).await;
        let wallet = scene.operator().ask("the descriptors", PROMPT, ask).await?;
        let descriptors = json!([{ "desc": wallet.receive, "range": 50 }, { "desc": wallet.change, "range": 50 }]);
        let node_id = scene.node_id().await?.to_string();
        let story = Self { scene, node_id, channels, list, shares, descriptors, wallet_sat: 0 };
        Ok(Self { wallet_sat: story.on_chain_sat().await?, ..story })
    }

    /// Ends with a signer and a replica that run.
    async fn lose(&self, lost: Lost) -> Result<()> {
        let (scene, token) = (&self.scene, self.scene.token());
        scene.stop_replicas()?;
        scene.signer().kill()?;
        scene.counterparty("gone").halt().await?;
        self.peer_closes(0).await?;
        let mut recover = vec!["recover", "--yes", "--expect-node-id", self.node_id.as_str()];
        recover.extend(self.shares.iter().map(String::as_str));
        if lost.guard {
            fs::remove_dir_all(scene.signer().data())?;
        }
        if lost.token {
            fs::remove_dir_all(token.tokens())?;
            fs::create_dir(token.tokens())?;
            let pin = fs::read_to_string(token.pin_file())?;
            let blank = ["--init-token", "--free", "--label", "holdfast", "--so-pin", "unused", "--pin", pin.trim()];
            let made =
                Command::new("softhsm2-util").args(blank).env("SOFTHSM2_CONF", token.configuration()).output()?;
            ensure!(made.status.success(), "{made:?}");
            recover.push("--as-another-node");
        }
        let said = block_in_place(|| scene.signer().run(&recover))?;
        if said.contains("holdfast-signer pins") {
            block_in_place(|| scene.write_pins())?;
        }
        if lost.database || said.contains("a new, empty database") {
            scene.postgres().lose_database().await?;
        }
        scene.explain(scene.signer().start().await)?;
        scene.start_replicas().await
    }

    /// The peer force-closes, unless it has done so, and a block confirms that.
    async fn peer_closes(&self, index: usize) -> Result<()> {
        let peer = self.scene.counterparty(PEERS[index]);
        if let Some(channel) = peer.channels().first() {
            let closed = peer.close_channel(channel.user_channel_id, channel.counterparty_node_id, true).await;
            // The peer may have closed by itself just now.
            ensure!(peer.channels().is_empty(), "the channel is still open: {closed:?}");
        }
        self.close_confirms(index).await
    }

    async fn close_confirms(&self, index: usize) -> Result<()> {
        self.scene.see_spent("the peer's close", outpoint(&self.channels[index].funding_outpoint)?).await
    }

    async fn rescue(&self, has_guard: bool) -> Result<()> {
        let scene = &self.scene;
        scene.stop_replicas()?;
        scene.signer().stop()?;
        for round in 1.. {
            let said = self.rescue_once(&[])?;
            scene.bitcoind().mine(if said.contains("again after block") { 50 } else { 1 }).await?;
            if said.contains("Channels may still be open") {
                // The refusal that named the pass has left the record of an open. The guard must know of nothing else.
                let only_the_refused = said.starts_with("1 more channels were closed long ago, or never opened");
                ensure!(only_the_refused == has_guard, "{said}");
                break;
            }
            ensure!(round < 50, "the rescue does not end: {said}");
        }
        scene.signer().start().await?;
        scene.start_replicas().await
    }

    fn rescue_once(&self, more: &[&str]) -> Result<String> {
        let (login, url) = (self.scene.bitcoind().cookie_file().display().to_string(), self.scene.bitcoind().url());
        let command = ["rescue", "--yes", "--login-file", &login, "--bitcoind", &url];
        block_in_place(|| self.scene.signer().run(&[&command[..], more].concat()))
    }

    /// Mines until the wallet has the balances of exactly these channels, and the node knows it.
    async fn holds(&self, when: &str, back: [bool; 3], blocks: u32) -> Result<()> {
        let balances = || CAPACITIES_SAT.into_iter().zip(back).filter(|(_, back)| *back).map(|(sat, _)| sat - PAID_SAT);
        let most = self.wallet_sat + balances().sum::<u64>();
        let least = most - FEES_PER_CHANNEL_SAT * balances().count() as u64;
        for index in (0..PEERS.len()).filter(|index| back[*index]) {
            self.close_confirms(index).await?;
        }
        self.scene.mine(blocks).await?;
        let arrived = async || {
            let (held, known) = (self.on_chain_sat().await?, self.scene.balance().await?.onchain_confirmed_sat);
            let is_there = (least..=most).contains(&held) && held == known.unsigned_abs();
            Ok(Probe::when(is_there, (), || format!("bitcoind has {held}, the node {known}")))
        };
        let result =
            self.scene.mine_until(&format!("{least} to {most} sat {when}"), blocks, LONGEST_RECOVERY, arrived).await;
        result.with_context(|| format!("{:?}", self.scene.cli(&["recover", "--dry-run"])))
    }

    async fn on_chain_sat(&self) -> Result<u64> {
        let found = scan(self.scene.bitcoind(), self.descriptors.clone()).await?;
        Ok(Amount::from_btc(found["total_amount"].as_f64().context("no total")?)?.to_sat())
    }
}
