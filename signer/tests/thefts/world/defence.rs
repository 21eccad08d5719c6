//! The end of a history: the replica does nothing any more, and the peers win every race for an output. The signer's
//! watchtower runs until all outgoing HTLCs have expired. Then an operator runs a rescue.
//!
//! Both are the product's own code. They ask a bitcoind in memory, which checks scripts, lock times, dust and fees.

#[allow(dead_code, reason = "shared with the tests of the rescue, which use more of it")]
#[path = "../../../watchtower/src/tests/world.rs"]
pub mod bitcoind;

use std::sync::{Arc, Mutex, MutexGuard};

use bitcoin::{Amount, FeeRate, Network, OutPoint, Transaction, TxOut};
use holdfast_signer::{
    bitcoind::{Bitcoind, BitcoindConfig},
    rescue::{Chain, Scope, reserve},
};

use super::{OURS, Spender, THEIRS, World, relay};
use crate::thefts::{chain::spend, channel::DELAY, script::HEIGHT};

/// The height before the world's first block.
pub(super) const START: u32 = HEIGHT - 1;
/// The watchtower's coins, in satoshi.
pub const RESERVE: [u64; 3] = [2_000_000; 3];
const FEERATE: FeeRate = FeeRate::from_sat_per_vb_u32(4);
/// No defence needs this many rounds.
const MOST_ROUNDS: usize = 500;

/// The plan of the peers.
#[derive(Clone, Debug)]
pub struct Peers {
    /// By channel: which of its commitments the peer publishes, and at which height.
    pub closes: Vec<Option<(usize, u32)>>,
    pub claims: Claims,
}

/// When the peers reveal preimages on the chain. They take back their own HTLCs as soon as they can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claims {
    AtOnce,
    /// When our timeout is in the mempool.
    AtLast,
    /// They also leave the HTLCs of revoked commitments where they are.
    Never,
}

thread_local! {
    /// The bitcoind and its address. Its server never ends, so all histories of a thread share it.
    static SERVED: (Arc<Mutex<bitcoind::World>>, String) = {
        let node = Arc::default();
        (Arc::clone(&node), bitcoind::serve(node))
    };
}

/// What the replica does in each round of the watchtower, between its plan and its signatures.
type Replica<'a> = Option<&'a dyn Fn(&mut World)>;

struct Defence<'a> {
    world: &'a mut World,
    peers: &'a Peers,
    history: &'a mut Vec<String>,
    node: &'a Mutex<bitcoind::World>,
    client: Bitcoind,
}

impl World {
    /// Adds the transactions of the defence to `history`.
    pub fn defend(&mut self, peers: &Peers, history: &mut Vec<String>) {
        self.defend_against(peers, None, history);
    }

    /// The same with a replica that is still at work.
    pub fn defend_against(&mut self, peers: &Peers, replica: Replica<'_>, history: &mut Vec<String>) {
        let script_pubkey = self.keys.reserve().script().to_owned();
        let coins = RESERVE.map(|sat| TxOut { value: Amount::from_sat(sat), script_pubkey: script_pubkey.clone() });
        let coin = self.real_coins.first().copied().unwrap_or(OutPoint { vout: 0, ..OutPoint::null() });
        self.mine(vec![spend(relay::input(coin), coins.to_vec())]);

        let (node, client) = self.serve();
        let commitments = self.channels.iter().flat_map(|open| open.signed.iter().flatten());
        let outgoing = commitments.flat_map(|signed| &signed.terms.htlcs).filter(|htlc| htlc.outgoing);
        let closes = peers.closes.iter().flatten().map(|(_, height)| *height);
        let last = outgoing.map(|htlc| htlc.expiry).chain(closes).fold(self.height(), u32::max);

        let mut defence = Defence { world: self, peers, history, node: &node, client };
        // Long enough to lose an incoming HTLC, or a penalty.
        let has_breach = |world: &World| (0..world.channels.len()).any(|of| world.breach(of).is_some());
        defence
            .run(Scope::Deadlines, replica, |world| last + if has_breach(world) { u32::from(DELAY) + 10 } else { 60 });
        let first_block = defence.world.is_upgraded.then_some(HEIGHT);
        defence.run(Scope::Everything { first_block }, None, |_| 0);
        for (of, open) in self.channels.iter().enumerate() {
            let revoked = |(side, number, _): &(_, usize, u32)| *side == OURS && *number < open.revoked[OURS as usize];
            assert_eq!(self.closed(of).filter(revoked), None, "P6: channel {of}");
        }
    }

    /// The transactions that the defence has published, and their heights.
    pub fn defended(&self) -> impl Iterator<Item = &(u32, Transaction)> {
        self.mined.iter().filter(|(height, _)| self.defended_at.contains(height))
    }

    /// Gives this chain to the thread's bitcoind.
    pub fn serve(&self) -> (Arc<Mutex<bitcoind::World>>, Bitcoind) {
        let (node, address) = SERVED.with(Clone::clone);
        node.clear_poison();
        *node.lock().unwrap() = self.as_bitcoind();
        let config = BitcoindConfig { url: address.parse().unwrap(), login_file: "/dev/null".into(), ca_file: None };
        let client = Bitcoind::new(config, Network::Regtest).unwrap();
        (node, client)
    }

    /// The heights at which the peers or the watchtower may have something to do. Rounds in between would only take time.
    pub(super) fn moments(&self) -> Vec<u32> {
        let commitments = self.channels.iter().flat_map(|open| open.signed.iter().flatten());
        let expiries = commitments.flat_map(|signed| &signed.terms.htlcs).map(|htlc| htlc.expiry);
        expiries.flat_map(|expiry| [expiry - 30, expiry, expiry + 9]).collect()
    }

    /// The peer's transactions for the HTLCs of a closed channel. Ours in the mempool spend `contested`.
    pub(super) fn peers_claims(&self, of: usize, claims: Claims, contested: &[OutPoint]) -> Vec<Transaction> {
        let closed = self.closed(of).filter(|_| claims != Claims::Never || self.breach(of).is_none());
        let Some((side, number, _)) = closed else { return vec![] };
        let txid = self.channels[of].signed[side as usize][number].built.trust().txid();
        let due = self.unspent_htlcs(of).into_iter().filter(|htlc| match claims {
            _ if htlc.offered == (side == THEIRS) => htlc.cltv_expiry <= self.height(),
            Claims::AtLast => contested.contains(&OutPoint::new(txid, htlc.transaction_output_index.unwrap())),
            _ => claims == Claims::AtOnce,
        });
        due.filter_map(|htlc| Some(self.spending(of, &htlc, Spender::Peer).ok()?.0)).collect()
    }

    /// The peers spend the delayed outputs of a breach in the first block that allows it.
    pub(super) fn take_matured(&self, node: &mut bitcoind::World) {
        let breaches = (0..self.channels.len()).filter_map(|of| self.breach(of));
        let scripts: Vec<_> = breaches.map(|(_, script)| script.to_p2wsh()).collect();
        let (next, count) = (self.height() + 1, node.coins.len());
        node.coins.retain(|_, (output, at)| !scripts.contains(&output.script_pubkey) || *at + u32::from(DELAY) > next);
        if node.coins.len() < count {
            node.mempool.clear();
        }
    }

    pub(super) fn as_bitcoind(&self) -> bitcoind::World {
        let mut node = bitcoind::World { height: START, ..Default::default() };
        for height in HEIGHT..=self.height() {
            let block: Vec<_> = self.mined.iter().filter(|(at, _)| *at == height).map(|(_, of)| of.clone()).collect();
            // The coins that are older than this chain.
            for input in block.iter().flat_map(|transaction| &transaction.input) {
                node.coins.entry(input.previous_output).or_insert((TxOut::NULL, START));
            }
            node.mine(block);
        }
        node
    }
}

impl<'a> Defence<'a> {
    fn node(&self) -> MutexGuard<'a, bitcoind::World> {
        self.node.lock().unwrap()
    }

    /// Runs rounds and mines blocks, at least until the height `until`. A rescue ends when it has no task left.
    fn run(&mut self, scope: Scope, replica: Replica<'_>, until: impl Fn(&World) -> u32) {
        let mut chain = Chain::default();
        chain.reserve.add(reserve::search(&self.client, self.world.keys.reserve().descriptor()).unwrap(), START);
        for _ in 0..MOST_ROUNDS {
            self.world.take_matured(&mut self.node());
            let height = self.world.height();
            let mut round = || {
                let outlook = self.world.signer().rescue(&self.client, scope).look(&mut chain, FEERATE).unwrap();
                if let Some(replica) = replica {
                    replica(self.world);
                }
                let rescue = self.world.signer().rescue(&self.client, scope);
                let done = rescue.carry_out(&outlook, FEERATE, |task, outcome| {
                    self.history.push(format!("{height}, {scope:?}: {}sat ({task}): {outcome}", task.amount.to_sat()));
                });
                done.unwrap();
                outlook
            };
            // The real one has a round each minute.
            if replica.is_some() {
                round();
            }
            let outlook = round();
            if !self.mine() {
                let tasks = outlook.tasks.iter().map(|task| task.from.saturating_sub(1));
                let last_task = tasks.clone().max().filter(|_| scope != Scope::Deadlines);
                let end = until(self.world).max(last_task.unwrap_or(0));
                if height >= end {
                    return;
                }
                let closes = self.peers.closes.iter().flatten().map(|(_, height)| *height);
                let next = tasks
                    .chain(self.world.moments())
                    .chain(closes)
                    .filter(|moment| *moment > height)
                    .fold(end, u32::min);
                self.node().wait(next - height);
                self.world.ignore_alarms(next - height);
            }
        }
        panic!("the defence does not end");
    }

    /// Mines the peers' transactions, or else ours. Returns whether there are any.
    fn mine(&mut self) -> bool {
        let (theirs, mut node) = (self.peers_transactions(), self.node());
        if !theirs.is_empty() {
            self.history.push(format!("{}: the peers mine {} transactions", node.height, theirs.len()));
            node.mine(theirs);
        } else if !node.mempool.is_empty() {
            node.mine_mempool();
            self.world.defended_at.push(node.height);
        } else {
            return false;
        }
        let block = node.blocks.last().unwrap().txdata.clone();
        drop(node);
        self.world.mine(block);
        true
    }

    fn peers_transactions(&self) -> Vec<Transaction> {
        let (world, claims, mut transactions) = (&*self.world, self.peers.claims, vec![]);
        let contested: Vec<_> =
            self.node().mempool.iter().flat_map(|ours| &ours.input).map(|input| input.previous_output).collect();
        for (of, close) in self.peers.closes.iter().enumerate() {
            if let Some((number, _)) = close.filter(|(_, height)| *height <= world.height()) {
                transactions.extend(world.publishable(of, THEIRS, number));
            }
            transactions.extend(world.peers_claims(of, claims, &contested));
        }
        transactions
    }
}
