//! A peer publishes a revoked commitment whose HTLCs have left our monitor.

use std::{collections::BTreeMap, ops::Range};

use bitcoin::{Amount, ScriptBuf, Transaction, TxOut};
use holdfast_commit::{persister::Schedule, queue::CommitLock};
use holdfast_encoding::Commitments;
use holdfast_model::{MonitorKey, Versions};
use lightning::{ln::types::ChannelId, util::ser::Writeable};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, figures::Plan, plan};

/// The HTLC that we offer the peer, and the one that it offers us.
const HTLCS_SAT: [u64; 2] = [50_000, 60_000];
/// More than the commitment and our claims pay in fees, and less than an HTLC.
const FEES_SAT: u64 = 20_000;

#[test]
fn p6_a_leader_withholds_a_commitment_that_it_lacks_and_the_next_one_takes_all() {
    for anchors in [true, false] {
        let mut breach = Breach::after_history(anchors);
        let old = breach.with_preimage.commitment.clone();
        let height = breach.world.ours.manager.current_best_block().height;
        breach.confirm(&[&old]);
        // A later block must not pass the one that is withheld.
        breach.confirm(&[]);
        breach.world.sync_ours();
        assert!(breach.is_withholding());
        assert_eq!(breach.world.ours.manager.current_best_block().height, height);
        breach.world.quiesce();
        breach.world.crash();
        breach.must_take_all_but(0);
        assert_eq!(breach.recalls(), 1);
    }
}

#[test]
fn p6_a_takeover_finds_the_first_and_the_last_commitment_of_a_row() {
    type Edge = fn(&[Range<u64>]) -> u64;
    let edges: [Edge; 3] = [|rows| rows[2].start, |rows| rows[2].end - 1, |rows| rows[rows.len() - 1].end - 1];
    for edge in edges {
        let mut breach = Breach::after_history(true);
        let old = breach.states[&edge(&breach.rows())].commitment.clone();
        breach.confirm(&[&old]);
        breach.world.crash();
        breach.must_take_all_but(0);
        assert_eq!(breach.recalls(), 1);
    }
}

#[test]
fn p6_a_breach_is_punished_whenever_the_leader_dies_after_its_recall() {
    let mut breach = Breach::after_history(true);
    let old = breach.with_preimage.commitment.clone();
    breach.confirm(&[&old]);
    // Far enough back for a takeover to fetch the block again.
    (0..10).for_each(|_| breach.confirm(&[]));
    for steps in 0..5 {
        breach.world.crash();
        (0..steps).for_each(|_| _ = breach.world.commit_step());
    }
    breach.must_take_all_but(0);
    assert!(breach.recalls() > 1, "a recall that is not committed must be repeated");
}

#[test]
fn p6_a_second_level_transaction_in_the_block_of_the_breach_is_punished() {
    let mut breach = Breach::after_history(false);
    let [old, success] = breach.commitment_and_success();
    breach.confirm(&[&old, &success]);
    breach.world.sync_ours();
    breach.world.crash();
    breach.must_take_all_but(0);
}

#[test]
fn p6_a_breach_that_confirms_again_after_a_reorganisation_is_recalled_only_if_it_is_missing() {
    let mut breach = Breach::after_history(true);
    let old = breach.with_preimage.commitment.clone();
    breach.confirm(&[&old]);
    breach.world.crash();
    breach.world.quiesce();
    breach.undo_last_block();
    breach.confirm(&[&old]);
    breach.world.sync_ours();
    assert!(!breach.is_withholding());
    // While no block had the commitment, a snapshot may have moved it out again.
    let is_stored = Commitments::parse(&breach.stored()).unwrap().has_entry(old.compute_txid());
    breach.world.crash();
    breach.must_take_all_but(0);
    assert_eq!(breach.recalls(), if is_stored { 1 } else { 2 });
}

/// The first recall makes the monitor look as if one commitment less had been trimmed.
#[test]
fn p6_a_reorganisation_may_replace_a_breach_with_the_newest_trimmed_commitment() {
    let mut breach = Breach::after_history(true);
    let first = breach.with_preimage.commitment.clone();
    let second = breach.states[&(breach.rows().last().unwrap().end - 1)].commitment.clone();
    breach.confirm(&[&first]);
    breach.world.crash();
    breach.world.quiesce();
    breach.undo_last_block();
    breach.confirm(&[&second]);
    breach.world.sync_ours();
    assert!(breach.is_withholding(), "a closed channel lacks commitments too");
    breach.world.crash();
    breach.must_take_all_but(0);
    assert_eq!(breach.recalls(), 2);
}

#[test]
fn p6_a_breach_is_punished_if_it_beats_our_own_force_close() {
    let mut breach = Breach::after_history(true);
    breach.force_close();
    breach.world.chain.lock().unwrap().withhold();
    let old = breach.with_preimage.commitment.clone();
    breach.confirm(&[&old]);
    breach.world.sync_ours();
    assert!(breach.is_withholding());
    breach.world.crash();
    breach.must_take_all_but(0);
}

#[test]
fn p6_without_its_row_a_breach_still_costs_the_peer_its_balance() {
    let mut breach = Breach::after_history(false);
    let [old, success] = breach.commitment_and_success();
    breach.world.store.invoices.histories.lock().unwrap().values_mut().for_each(|history| history.rows.clear());
    breach.confirm(&[&old, &success]);
    breach.world.crash();
    breach.must_take_all_but(HTLCS_SAT.iter().sum());
}

/// Such as a commitment of ours that a restored database does not know.
#[test]
fn a_commitment_that_no_intact_row_has_changes_no_monitor() {
    let mut breach = Breach::after_history(true);
    let output = vec![TxOut { value: Amount::from_sat(500_000), script_pubkey: ScriptBuf::from(vec![0x51]) }];
    let unknown = Transaction { output, ..breach.with_preimage.commitment.clone() };
    breach.confirm(&[&unknown]);
    breach.world.crash();
    assert_eq!(breach.recalls(), 1);
    let monitor = breach.world.ours.monitors.get_monitor(breach.id).unwrap();
    assert_eq!(monitor.current_best_block(), breach.world.chain.lock().unwrap().tip());
    assert!(!Commitments::parse(&monitor.encode()).unwrap().has_entry(unknown.compute_txid()));
}

#[test]
fn our_own_force_close_recalls_nothing_although_the_peer_has_revoked_its_number() {
    let mut breach = Breach::before_history(true, None);
    let revoked = |monitor: Vec<u8>| Commitments::parse(&monitor).unwrap().revoked();
    let is_peer_ahead = |breach: &Breach| revoked(breach.our_monitor()) > revoked(breach.peers_monitor());
    // Each side counts its own commitments. Payments that cross make the counts differ.
    for round in 0.. {
        assert!(round < 50, "the peer never has more commitments than we");
        for _ in 0..3 {
            breach.world.pay_to(OURS, ENDS[0], 1_000_000, 1, false);
            breach.exchange(1 + round % 5);
        }
        breach.world.quiesce();
        if is_peer_ahead(&breach) && !breach.rows().is_empty() {
            break;
        }
    }
    breach.hand_over();
    breach.force_close();
    breach.confirm(&[]);
    breach.world.sync_ours();
    assert!(!breach.world.ours.monitors.get_monitor(breach.id).unwrap().get_relevant_txids().is_empty());
    assert!(!breach.is_withholding());
    breach.world.crash();
    assert_eq!(breach.recalls(), 0);
}

#[test]
fn a_closed_monitor_is_trimmed_beside_the_batches_and_keeps_the_commitment_that_closed_it() {
    let mut breach = Breach::after_history(true);
    // This leader knows the next commitments, and writes them all when it claims.
    breach.world.links[0].is_away = false;
    breach.world.quiesce();
    (0..4).for_each(|_| breach.fail_a_payment());
    breach.leave();
    let mut newest = breach.states.values().rev().skip(3).map(|state| state.commitment.clone());
    let [old, other] = [newest.next().unwrap(), newest.next().unwrap()];
    breach.confirm(&[&old]);
    breach.must_take_all_but(0);
    assert_eq!(breach.recalls(), 0);

    let snapshots = breach.world.store.snapshots;
    breach.mine(10);
    assert!(breach.world.store.snapshots > snapshots);
    let stored = breach.stored();
    let has = |tx: &Transaction| Commitments::parse(&stored).unwrap().has_entry(tx.compute_txid());
    assert_eq!([has(&old), has(&other)], [true, false]);
}

#[test]
fn a_trimmed_monitor_stays_small_for_the_rest_of_the_term() {
    const LARGE: usize = 12_000;
    let mut breach = Breach::before_history(true, Some(LARGE));
    for round in 0.. {
        assert!(round < 200, "the monitor is trimmed too seldom: {:?}", breach.rows());
        breach.fail_a_payment();
        if round % 4 == 0 {
            breach.world.mine();
        }
        if breach.rows().len() == 4 {
            break;
        }
    }
    let rows = breach.rows();
    assert!(rows[0].start == 0 && rows.windows(2).all(|pair| pair[0].end == pair[1].start), "{rows:?}");
    let stored = breach.stored();
    assert!(stored.len() < LARGE && breach.our_monitor().len() > LARGE);
    assert!(Commitments::parse(&stored).unwrap().htlc_hashes().count() <= 1);
}

#[test]
fn a_small_monitor_keeps_its_history_and_the_running_leader_punishes() {
    let mut breach = Breach::before_history(true, Some(usize::MAX));
    breach.make_history();
    assert_eq!(breach.rows(), []);
    let old = breach.with_preimage.commitment.clone();
    breach.confirm(&[&old]);
    breach.must_take_all_but(0);
    assert_eq!(breach.recalls(), 0);
}

/// A channel of the first peer, which keeps each of its states.
struct Breach {
    world: World,
    id: ChannelId,
    /// By the number of the peer's commitment.
    states: BTreeMap<u64, State>,
    /// It has both [`HTLCS_SAT`], and the peer can claim ours.
    with_preimage: State,
    /// What our wallet had before the breach.
    wallet_sat: u64,
}

#[derive(Clone)]
struct State {
    monitor: Vec<u8>,
    commitment: Transaction,
}

impl Breach {
    /// Each monitor counts as large, unless there is a size.
    fn before_history(anchors: bool, large_bytes: Option<usize>) -> Self {
        let mut worlds = (1..).map(|seed| World::new(Plan { large_monitors: true, ..plan(seed, Order::Right) }));
        let mut world = worlds.find(|world| world.handshake.negotiate_anchors_zero_fee_htlc_tx == anchors).unwrap();
        if let Some(large_bytes) = large_bytes {
            world.around.monitor_writes = Schedule { large_bytes, ..world.around.monitor_writes };
            world.crash();
            world.quiesce();
        }
        let of_peer = world.channels.iter().filter(|(_, channel)| channel.end == ENDS[0]);
        let (ours, theirs): (Vec<_>, Vec<_>) = of_peer.partition(|(_, channel)| channel.funder == OURS);
        let id = ChannelId(*theirs[0].0);
        world.avoided = [*ours[0].0].into();
        let with_preimage = state(&world, id);
        Self { world, id, states: BTreeMap::new(), with_preimage, wallet_sat: 0 }
    }

    /// Our leader has loaded a monitor that was trimmed several times.
    fn after_history(anchors: bool) -> Self {
        let mut breach = Self::before_history(anchors, None);
        breach.make_history();
        assert!(breach.rows().len() > 3, "{:?}", breach.rows());
        let txid = breach.with_preimage.commitment.compute_txid();
        assert!(!Commitments::parse(&breach.our_monitor()).unwrap().has_entry(txid));
        breach
    }

    /// Payments fail beside two that are held. One of those is still there at the end.
    fn make_history(&mut self) {
        self.world.quiesce();
        self.world.peers_hold = true;
        self.world.pay_to(OURS, ENDS[0], HTLCS_SAT[0] * 1000, 1, true);
        self.world.pay_to(ENDS[0], ENDS[1], HTLCS_SAT[1] * 1000 - 5000, 1, true);
        self.world.quiesce();
        (0..6).for_each(|_| self.fail_a_payment());
        self.world.peers[0].manager.claim_funds(self.world.payments[0].preimage);
        self.with_preimage = state(&self.world, self.id);
        assert!(self.with_preimage.commitment.output.iter().filter(|it| it.value.to_sat() > 1000).count() == 4);
        self.world.settle_peer(0);
        (0..6).for_each(|_| self.fail_a_payment());
        self.hand_over();
        assert_eq!(self.world.violations, []);
    }

    fn fail_a_payment(&mut self) {
        self.world.pay_to(ENDS[0], OURS, 5_000_000, 1, false);
        self.exchange(30);
        self.world.quiesce();
    }

    /// Delivers messages one by one, so that the peer keeps each of its commitments.
    fn exchange(&mut self, messages: usize) {
        for _ in 0..messages {
            self.world.deliver_one();
            self.world.our_events();
            self.world.commit_all();
            self.world.fetch_our_messages();
            let monitor = self.peers_monitor();
            if self.states.last_key_value().is_none_or(|(_, last)| last.monitor != monitor) {
                let new = state(&self.world, self.id);
                let number = Commitments::parse(&monitor).unwrap().number(&new.commitment).unwrap();
                self.states.insert(number, new);
            }
        }
    }

    fn hand_over(&mut self) {
        self.leave();
        self.world.crash();
        self.world.quiesce();
    }

    /// The peer goes away, and sees no more blocks.
    fn leave(&mut self) {
        self.world.links[0].is_away = true;
        self.world.disconnect(0);
        self.world.order(self.id, CloseOrder::Forced);
        self.wallet_sat = self.coins_sat();
    }

    fn force_close(&mut self) {
        let (manager, peer) = (&self.world.ours.manager, self.world.peers[0].id);
        let close = |_: &CommitLock<'_>| manager.force_close_broadcasting_latest_txn(&self.id, &peer, String::new());
        self.world.ours.queue.with_state(close).unwrap();
        self.world.quiesce();
    }

    /// Mines a block with these transactions. Our node does not see it yet.
    fn confirm(&self, txs: &[&Transaction]) {
        let mut chain = self.world.chain.lock().unwrap();
        assert!(txs.iter().all(|tx| chain.submit(tx)));
        chain.mine();
        assert!(txs.iter().all(|tx| chain.height_of(&tx.compute_txid()) == Some(chain.height())));
    }

    /// Also empties the mempool.
    fn undo_last_block(&mut self) {
        self.world.chain.lock().unwrap().reorganise(1, || false);
        self.world.quiesce();
        self.world.chain.lock().unwrap().withhold();
    }

    fn mine(&mut self, blocks: u32) {
        for _ in 0..blocks {
            self.world.quiesce();
            self.confirm(&[]);
        }
        self.world.quiesce();
    }

    /// The peer's old commitment, and its claim of the HTLC that we offered. Needs a channel without anchors.
    fn commitment_and_success(&self) -> [Transaction; 2] {
        let commitment = self.with_preimage.commitment.clone();
        let sent = publish(&self.world, &self.with_preimage.monitor);
        let success = sent.into_iter().find(|tx| tx.input[0].previous_output.txid == commitment.compute_txid());
        [commitment, success.unwrap()]
    }

    /// Mines until our wallet has the whole channel, except for fees and `lost_sat`.
    fn must_take_all_but(&mut self, lost_sat: u64) {
        self.mine(12);
        assert!(!self.is_withholding());
        let expected = self.world.channels[&self.id.0].capacity_msat / 1000 - lost_sat;
        let gained = self.coins_sat().saturating_sub(self.wallet_sat);
        assert!((expected - FEES_SAT..=expected).contains(&gained), "we have gained {gained} of {expected} sat");
        assert_eq!(*self.world.signer.heard().refusals.lock().unwrap(), []);
    }

    fn coins_sat(&self) -> u64 {
        let coins = self.world.chain.lock().unwrap().unspent();
        let ours = coins.iter().filter(|coin| self.world.ours.chain.wallet.is_mine(&coin.script_pubkey));
        ours.map(|coin| coin.value.to_sat()).sum()
    }

    fn is_withholding(&self) -> bool {
        *self.world.ours.chain.withholds.borrow()
    }

    fn recalls(&self) -> u64 {
        *self.world.store.invoices.recalls.lock().unwrap()
    }

    fn rows(&self) -> Vec<Range<u64>> {
        let history = self.world.store.invoices.histories.lock().unwrap().get(&MonitorKey(self.id.0)).cloned();
        history.unwrap_or_default().rows.into_iter().map(|row| row.numbers).collect()
    }

    fn stored(&self) -> Vec<u8> {
        let monitors = self.world.store.load(&Versions::default()).monitors;
        monitors.into_iter().find(|monitor| monitor.key.0 == self.id.0).unwrap().full
    }

    fn our_monitor(&self) -> Vec<u8> {
        self.world.ours.monitors.get_monitor(self.id).unwrap().encode()
    }

    fn peers_monitor(&self) -> Vec<u8> {
        self.world.peers[0].monitors.get_monitor(self.id).unwrap().encode()
    }
}

fn state(world: &World, id: ChannelId) -> State {
    let monitor = world.peers[0].monitors.get_monitor(id).unwrap().encode();
    State { commitment: publish(world, &monitor).remove(0), monitor }
}

/// What a copy of the first peer's monitor sends to close its channel. The commitment comes first.
pub(super) fn publish(world: &World, monitor: &[u8]) -> Vec<Transaction> {
    world.peers[0].close_with(monitor, &*world.market, &world.log)
}
