//! Everything at once. The judge reads only blocks.

use std::collections::{HashMap, HashSet};

use anyhow::{Context, Result};
use bitcoin::{OutPoint, Script, Transaction, TxIn, opcodes::all::OP_CLTV, script::Instruction};
use holdfast_local::{Counterparty, Probe, market::Market};
use holdfast_proto::node::v1::{self, PaymentStatus};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cluster::copy,
    onchain::{ANCHOR_SAT, outpoint},
};

use super::{CUSTOMER, builder, deposit, fund, mine_until};
use crate::money_on_chain::LONGEST_EXPIRY;

/// Each channel has room for one such HTLC: ldk-node takes a tenth of a channel at a time.
const OUTGOING_SAT: u64 = 390_000;
const INCOMING_SAT: u64 = 600_000;
/// A forward has this many blocks after its outgoing HTLC expires: the lowest CLTV delta, less six confirmations.
const TIMEOUT_BLOCKS: u32 = 48 - 6;
/// The delay that our node asks of its peers.
const CONTEST_DELAY: u32 = 144;

#[tokio::test(flavor = "multi_thread")]
async fn p6_in_a_spike_ten_force_closes_and_a_penalty_confirm_in_time_while_parts_die() {
    let scene = Scene::start(builder(&["alice", "bob", "carol"]).bitcoinds(2)).await.unwrap();
    let (alice, bob, carol) = (scene.alice(), scene.bob(), scene.counterparty("carol"));
    deposit(&scene, 200_000_000).await.unwrap();
    for peer in [alice, bob, carol] {
        fund(&scene, peer).await.unwrap();
    }
    scene.mine(1).await.unwrap();
    open_all(&scene).await.unwrap();
    let mut market = Market::open(&scene, 2).await.unwrap();
    scene.synced().await.unwrap();

    // Peers have opened the last channels, so the first withdrawal finds a part of the reserve in the wallet's one large coin.
    let withdraw = ["wallet", "send", CUSTOMER, "40000000sat"];
    assert!(scene.fails(&withdraw).contains("reserve-unconfirmed"));
    let divided = async || {
        let balance = scene.balance().await?;
        let is_divided = scene.utxos().await?.iter().any(|coin| coin.amount_sat == balance.onchain_reserve_sat);
        Ok(Probe::when(is_divided && balance.onchain_pending_sat == 0, (), || format!("{balance:?}")))
    };
    mine_until(&scene, &mut market, "the reserve in a coin of its own", divided).await.unwrap();
    for _ in 0..3 {
        scene.ok(&withdraw);
    }

    let breach = old_state_of(&scene, bob).await.unwrap();
    let closing = hold_one_htlc_in_each_channel(&scene, alice).await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();
    let before = scene.balance().await.unwrap();
    assert!(before.onchain_pending_sat > 0 && before.onchain_confirmed_sat < 2 * before.onchain_reserve_sat);
    assert_eq!(before.reserve_missing_sat, 0);

    market.spike(300, 100).await.unwrap();
    for channel in &closing {
        scene.force_close(channel).await.unwrap();
    }
    market.mine_with(std::slice::from_ref(&breach)).await.unwrap();
    scene.bitcoinds()[0].process().kill().unwrap();
    scene.take_over().await.unwrap();

    let mut judge = Judge::new(&closing, &breach, since);
    while !judge.is_done() {
        assert!(judge.height < since + LONGEST_EXPIRY, "not all claims have confirmed: {judge:?}");
        // Timeouts have to wait for their expiry.
        market.mine(1).await.unwrap();
        market.pass(if judge.only_timeouts_are_left() && judge.height >= since + 12 { 7 } else { 0 }).await.unwrap();
        scene.synced().await.unwrap();
        judge.read(&scene).await.unwrap();
        if judge.height == since + 12 {
            scene.take_over().await.unwrap();
            has_our_new_rate(&scene, carol).await.unwrap();
        }
    }
    println!("the latest claim had {} blocks to spare", judge.least_blocks_to_spare);
    assert!(judge.least_blocks_to_spare > 0, "{judge:?}");
    assert!(market.floors().await.unwrap().iter().all(|floor| *floor > 90.0), "the spike must last until the end");

    // The other channels are open, and afterwards the withdrawals and the sweeps confirm.
    // ldk-node sends nothing while its estimates lie far below the rates of its channels.
    market.settle().await.unwrap();
    scene.synced().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    // After the empty blocks, its estimate for the next block needs some full ones.
    let paid = async || {
        let paid = scene.receive(carol, 1_000_000).await;
        Ok(paid.map_or_else(|error| Probe::Waiting(format!("{error:#}")), Probe::Ready))
    };
    mine_until(&scene, &mut market, "a payment in the spike", paid).await.unwrap();
    assert_eq!(carol.closed(), [""; 0]);
    market.calm(2).await.unwrap();
    scene.mine_until_swept(24, |_| true).await.unwrap();
    let total = |balance: &v1::GetBalanceResponse| {
        balance.onchain_confirmed_sat + balance.onchain_pending_sat + balance.lightning_sat
    };
    let after = scene.balance().await.unwrap();
    // Before, the outgoing HTLCs and the cheat's 400,000 sat were not ours.
    let fees = total(&before) + 5 * OUTGOING_SAT as i64 + 400_000 - total(&after);
    println!("{fees} sat of fees");
    assert!((0..before.onchain_reserve_sat).contains(&fees), "before: {before:?}\nafter: {after:?}");
}

/// LDK updates rates once a minute. ldk-node closes a channel whose rate is below the floor for 144 blocks, which take less.
async fn has_our_new_rate(scene: &Scene, peer: &Counterparty) -> Result<()> {
    let is_raised = async || {
        let ours = peer.channels().into_iter().find(|channel| !channel.is_outbound).context("our channel")?;
        let sat_per_vb = ours.feerate_sat_per_1000_weight / 250;
        Ok(Probe::when(sat_per_vb > 100, (), || format!("{sat_per_vb} sat/vB")))
    };
    scene.wait_for("our commitment's rate to follow the spike", PROMPT * 5, is_raised).await
}

/// Five channels to alice and five from her, one from bob, and one in each direction with carol.
async fn open_all(scene: &Scene) -> Result<()> {
    let (alice, bob, carol) = (scene.alice(), scene.bob(), scene.counterparty("carol"));
    let (us, address) = (scene.node_id().await?, scene.leader().await?.0.peer_address());
    // LDK allows a peer four unconfirmed channels.
    for peers in [[alice, alice, alice], [alice, alice, carol]] {
        for peer in peers {
            let peer = format!("{}@{}", peer.node_id(), peer.address());
            let opened = scene.ok(&["channel", "open", &peer, "4000000sat", "--announce"]);
            let txid = outpoint(opened["funding_outpoint"].as_str().context("a funding")?)?.txid;
            scene.unconfirmed(txid).await?;
        }
        scene.mine(1).await?;
    }
    for peer in [alice, alice, alice, alice, alice, bob, carol] {
        scene.connect_to(peer.node_id(), peer.address()).await?;
        let id = peer.open_channel(us, &address, 1_000_000, true).await?;
        let is_built = async || {
            let channel = peer.channels().into_iter().find(|channel| channel.user_channel_id == id);
            Ok(Probe::some(channel.context("the peer's channel has closed")?.funding_txo, || "it has none".into()))
        };
        let funding = scene.wait_for("the peer's funding", PROMPT, is_built).await?;
        // Or ldk-node spends the same coin again.
        scene.confirm(&[funding.txid]).await?;
    }
    scene.mine(6).await?;
    scene.channels_usable(13).await
}

/// A revoked commitment of `peer`, which is halted afterwards. No block has it yet.
async fn old_state_of(scene: &Scene, peer: &Counterparty) -> Result<Transaction> {
    let (funding, us) = (outpoint(&scene.channel_with(peer).await?.funding_outpoint)?, scene.node_id().await?);
    let old = scene.folder().join("old-state");
    peer.halt().await?;
    copy(peer.storage(), &old)?;
    peer.resume().await?;
    scene.channels_usable(13).await?;
    for _ in 0..2 {
        scene.receive(peer, 300_000_000).await?;
    }
    scene.stop_replicas()?;
    peer.halt().await?;
    std::fs::remove_dir_all(peer.storage())?;
    copy(&old, peer.storage())?;
    peer.resume().await?;
    peer.close_channel(peer.channels()[0].user_channel_id, us, true).await?;
    let breach = scene.unconfirmed_spender("the breach", funding).await?;
    peer.halt().await?;
    scene.start_replicas().await?;
    Ok(breach)
}

/// `peer` holds five of our payments, and goes offline before it learns that we have claimed five of its own.
async fn hold_one_htlc_in_each_channel(scene: &Scene, peer: &Counterparty) -> Result<Vec<v1::Channel>> {
    let channels = async || {
        let mut channels = scene.channels().await?;
        channels.retain(|channel| channel.counterparty == peer.node_id().to_string());
        anyhow::Ok(channels)
    };
    let usable = async || {
        let ours = channels().await?.iter().filter(|channel| channel.usable).count();
        let theirs = peer.channels().iter().filter(|channel| channel.is_usable).count();
        Ok(Probe::when([ours, theirs] == [10; 2], (), || format!("{ours} and {theirs}")))
    };
    scene.wait_for("the peer's channels", PROMPT, usable).await?;
    let mut hashes = Vec::new();
    for _ in 0..5 {
        scene.hold_ordered(peer, OUTGOING_SAT).await?;
        let amount = format!("{INCOMING_SAT}sat");
        let invoice = scene.ok(&["invoice", "create", &amount, "--hold", "--final-cltv-delta", "60"]);
        let hash = peer.pay(invoice["invoice"].as_str().context("an invoice")?).await?.to_string();
        let held = async || {
            let payments = scene.payments().await?;
            let is_held = payments.iter().any(|one| one.payment_hash == hash && one.status() == PaymentStatus::Held);
            Ok(Probe::when(is_held, (), || format!("{:?}", payments.first())))
        };
        scene.wait_for("a payment to be held", PROMPT, held).await?;
        hashes.push(hash);
    }
    peer.halt().await?;
    for hash in hashes {
        scene.claim_held(&hash, "").await?;
    }
    let channels = channels().await?;
    assert!(channels.iter().all(|channel| channel.pending_htlc_count > 0), "{channels:?}");
    Ok(channels)
}

/// Follows the blocks. The peers are offline, so every claim in them is ours.
#[derive(Debug)]
struct Judge {
    height: u32,
    fundings: HashSet<OutPoint>,
    /// The unspent outputs of our commitments, with their values.
    outputs: HashMap<OutPoint, u64>,
    /// The cheat's output, and the height from which they can take it.
    revoked: Option<(OutPoint, u32)>,
    succeeded_sat: u64,
    timed_out_sat: u64,
    least_blocks_to_spare: i64,
}

impl Judge {
    fn new(closing: &[v1::Channel], breach: &Transaction, since: u32) -> Self {
        let vout = breach.output.iter().position(|output| output.value.to_sat() > ANCHOR_SAT).unwrap() as u32;
        Self {
            height: since,
            fundings: closing.iter().map(|channel| outpoint(&channel.funding_outpoint).unwrap()).collect(),
            outputs: HashMap::new(),
            revoked: Some((OutPoint { txid: breach.compute_txid(), vout }, since + 1 + CONTEST_DELAY)),
            succeeded_sat: 0,
            timed_out_sat: 0,
            least_blocks_to_spare: i64::MAX,
        }
    }

    async fn read(&mut self, scene: &Scene) -> Result<()> {
        while self.height < scene.bitcoind().height().await? {
            let block = scene.bitcoind().block(self.height + 1).await?;
            self.height += 1;
            for tx in &block.txdata {
                tx.input.iter().for_each(|input| self.spent(tx, input));
            }
        }
        Ok(())
    }

    fn spent(&mut self, tx: &Transaction, input: &TxIn) {
        let spent = input.previous_output;
        if self.fundings.remove(&spent) {
            let output = |vout| OutPoint { txid: tx.compute_txid(), vout };
            self.outputs.extend((0..).map(output).zip(tx.output.iter().map(|output| output.value.to_sat())));
        }
        let deadline = match (self.revoked.take_if(|(revoked, _)| *revoked == spent), self.outputs.remove(&spent)) {
            (Some((_, deadline)), _) => deadline,
            // The witness of an HTLC transaction: an empty element, two signatures, the preimage or nothing, the script.
            (_, Some(sat)) if input.witness.len() == 5 && input.witness[3].is_empty() => {
                self.timed_out_sat += sat;
                tx.lock_time.to_consensus_u32() + TIMEOUT_BLOCKS
            }
            (_, Some(sat)) if input.witness.len() == 5 => {
                self.succeeded_sat += sat;
                expiry(Script::from_bytes(&input.witness[4]))
            }
            _ => return,
        };
        self.least_blocks_to_spare = self.least_blocks_to_spare.min(i64::from(deadline) - i64::from(self.height));
    }

    fn only_timeouts_are_left(&self) -> bool {
        self.fundings.is_empty() && self.revoked.is_none() && self.succeeded_sat == 5 * INCOMING_SAT
    }

    fn is_done(&self) -> bool {
        self.only_timeouts_are_left() && self.timed_out_sat == 5 * OUTGOING_SAT
    }
}

/// The height from which the peer can take an HTLC back.
fn expiry(script: &Script) -> u32 {
    let steps: Vec<Instruction<'_>> = script.instructions().map(Result::unwrap).collect();
    let check = steps.iter().position(|step| step.opcode() == Some(OP_CLTV)).unwrap();
    steps[check - 1].script_num().unwrap().try_into().unwrap()
}
