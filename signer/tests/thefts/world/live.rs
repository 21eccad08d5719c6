//! A world in which the watchtower runs all the time, and miners take only transactions that pay the market's rate.
//!
//! No alarm stops anybody. The watchtower has one round for each block, and the thief chooses whether his calls come
//! before or after it. His own transactions need no fee, and win every race.

use std::{
    collections::HashSet,
    mem,
    sync::{Arc, Mutex, MutexGuard},
};

use bitcoin::{FeeRate, OutPoint, Transaction, TxOut, Txid};
use holdfast_proto::{error::Error, signer::v1};
use holdfast_signer::{
    bitcoind::Bitcoind,
    rescue::{Chain, Scope, reserve},
};

use super::{
    Claims, World, ask,
    defence::{START, bitcoind},
    pins,
};
use crate::thefts::channel::DELAY;

/// A rescue gives up after this many blocks in which none of its transactions has confirmed.
const PATIENCE: u32 = 3;

/// Reorganisations replace at most this many blocks in all. More would be censorship by the miners.
const REPLACED: u32 = 6;

/// Acts between a plan of the watchtower and its signatures. Returns transactions for the mempool.
type Racer = Box<dyn Fn(&mut World) -> Vec<Transaction>>;

/// A thread can use only its newest one.
pub struct Live {
    pub world: World,
    pub claims: Claims,
    /// The peers replace each claim of an HTLC in the mempool, and then their own transaction, until the rescue.
    pub evicts_claims: bool,
    /// Whether the peers spend a revoked balance as soon as its delay ends. Otherwise, they leave it as bait.
    pub takes_matured: bool,
    /// What the watchtower and the rescue have done.
    pub log: Vec<String>,
    pub racer: Option<Racer>,
    pub races: usize,
    pub replaced_blocks: u32,
    node: Arc<Mutex<bitcoind::World>>,
    client: Bitcoind,
    chain: Chain,
    /// The last block that `chain` has read.
    read: u32,
    /// Whether `chain` has followed all blocks since the first channel.
    is_chain_whole: bool,
    market: FeeRate,
    /// Whether the watchtower has had its round for the newest block.
    is_watched: bool,
    /// The signer has a block that the real chain lacks.
    is_forked: bool,
    /// The rivals that the thief has pinned.
    pinned: HashSet<Txid>,
    /// How many coins the thief has got from outside.
    his_coins: u32,
}

impl Live {
    pub fn new(world: World) -> Self {
        let ((node, client), (log, chain)) = (world.serve(), Default::default());
        let (claims, market) = (Claims::AtLast, FeeRate::BROADCAST_MIN);
        let mut live = Self {
            world,
            claims,
            evicts_claims: false,
            takes_matured: true,
            log,
            racer: None,
            races: 0,
            replaced_blocks: 0,
            node,
            client,
            chain,
            read: START,
            is_chain_whole: true,
            market,
            is_watched: false,
            is_forked: false,
            pinned: HashSet::new(),
            his_coins: 0,
        };
        live.start_watchtower();
        live
    }

    pub fn restart(&mut self) {
        self.world.restart();
        self.start_watchtower();
    }

    fn start_watchtower(&mut self) {
        let coins = reserve::search(&self.client, self.world.keys.reserve().descriptor()).unwrap();
        (self.chain, self.read, self.is_watched) = (Chain::default(), START, false);
        self.is_chain_whole = self.world.channels.is_empty();
        self.chain.reserve.add(coins, START);
    }

    /// Sets bitcoind's estimate. Miners take nine tenths of it, and mempools half.
    pub fn set_market(&mut self, sat_per_vb: u64) {
        self.market = FeeRate::from_sat_per_vb(sat_per_vb).unwrap();
        let mut node = self.node();
        (node.going_rate, node.least_rate) = (sat_per_vb * 9 / 10, sat_per_vb / 2);
    }

    /// Miners want this rate, whatever bitcoind estimates.
    pub fn set_miners_rate(&mut self, sat_per_vb: u64) {
        self.node().going_rate = sat_per_vb;
    }

    /// The watchtower has its round for the newest block, unless it has had it.
    pub fn watch(&mut self) {
        if !self.is_watched {
            self.round(Scope::Deadlines);
        }
    }

    /// Returns the first height at which a task is due.
    fn round(&mut self, scope: Scope) -> Option<u32> {
        let (races, due) = (self.races, self.attempt(scope));
        // The real one has a round each minute.
        if self.races > races { self.attempt(scope) } else { due }
    }

    fn attempt(&mut self, scope: Scope) -> Option<u32> {
        if self.takes_matured {
            self.world.take_matured(&mut self.node());
        }
        // Reading empty blocks would take most of a search's time, so bitcoind prunes them.
        let unread = self.world.mined.iter().map(|(height, _)| *height).find(|height| *height > self.read);
        self.read = self.world.height();
        self.node().pruned = unread.unwrap_or(self.read);
        let outlook = self.world.signer().rescue(&self.client, scope).look(&mut self.chain, self.market).unwrap();
        let is_due = outlook.tasks.iter().any(|task| task.from <= outlook.height + 1);
        if let Some(racer) = self.racer.as_ref().filter(|_| is_due && scope == Scope::Deadlines) {
            self.races += 1;
            racer(&mut self.world).into_iter().for_each(|rival| self.broadcast(rival));
        }
        let rescue = self.world.signer().rescue(&self.client, scope);
        let done = rescue.carry_out(&outlook, self.market, |task, outcome| {
            self.log.push(format!("{}, {scope:?}: {}sat ({task}): {outcome}", outlook.height, task.amount.to_sat()));
        });
        done.unwrap();
        self.is_watched = true;
        let heights = outlook.tasks.iter().map(|task| task.from.saturating_sub(1));
        heights.filter(|height| scope == Scope::Deadlines || *height > outlook.height).min()
    }

    /// Mines up to this height. The watchtower has not yet had its round for the last block.
    pub fn wait_until(&mut self, end: u32) {
        while self.world.height() < end {
            let height = self.world.height();
            let due = if self.is_watched { height } else { self.round(Scope::Deadlines).unwrap_or(end) };
            if !self.mine_block(vec![]) {
                let moments = self.world.moments().into_iter().filter(|moment| *moment > height);
                self.skip_to(moments.fold(due.min(end), u32::min));
            }
        }
    }

    /// The next block has these transactions, as far as their inputs are unspent.
    pub fn mine(&mut self, transactions: Vec<Transaction>) {
        self.watch();
        self.mine_block(transactions);
    }

    /// Puts a transaction into the mempool at any fee, if its inputs exist and are unspent.
    pub fn broadcast(&self, transaction: Transaction) {
        let mut node = self.node();
        let exists = |coin: OutPoint| {
            node.coins.contains_key(&coin) || node.mempool.iter().any(|parent| parent.compute_txid() == coin.txid)
        };
        if inputs(&transaction).all(exists)
            && !node.mempool.iter().flat_map(inputs).any(|spent| inputs(&transaction).any(|coin| coin == spent))
        {
            node.mempool.push(transaction);
        }
    }

    /// Broadcasts a rival with descendants that pay up to this fee, and that miners ignore at today's rate.
    pub fn pin(&mut self, rival: Transaction, fee_sat: u64) {
        self.pinned.insert(rival.compute_txid());
        let coin = self.give_him_a_coin();
        for transaction in pins::pin(rival, coin, fee_sat, self.market.to_sat_per_vb_floor()) {
            self.broadcast(transaction);
        }
    }

    /// All pins leave the mempool, as they do after two weeks at the latest.
    pub fn drop_pins(&self) {
        evict(&mut self.node(), |transaction| self.pinned.contains(&transaction.compute_txid()));
    }

    /// Returns a coin that is older than this chain, so that no block has to pass.
    pub fn give_him_a_coin(&mut self) -> OutPoint {
        self.his_coins += 1;
        let coin = OutPoint { vout: u32::MAX - self.his_coins, ..OutPoint::null() };
        self.node().coins.insert(coin, (pins::his_coin(), START));
        coin
    }

    pub fn is_contested(&self, coin: OutPoint) -> bool {
        self.node().mempool.iter().flat_map(inputs).any(|spent| spent == coin)
    }

    pub fn reserve_sat(&self) -> u64 {
        let (node, script) = (self.node(), self.world.keys.reserve().script());
        node.coins
            .values()
            .filter(|(coin, _)| *coin.script_pubkey == *script)
            .map(|(coin, _)| coin.value.to_sat())
            .sum()
    }

    /// Returns whether the block has any transactions.
    fn mine_block(&mut self, mut first: Vec<Transaction>) -> bool {
        if mem::take(&mut self.is_forked) {
            self.skip_to(self.world.height() + 2);
        }
        let (mut node, mut spent) = (self.node.lock().unwrap(), HashSet::new());
        let contested: Vec<_> = node.mempool.iter().flat_map(inputs).collect();
        first
            .extend((0..self.world.channels.len()).flat_map(|of| self.world.peers_claims(of, self.claims, &contested)));
        if self.evicts_claims {
            let unrevoked = (0..self.world.channels.len()).filter(|of| self.world.breach(*of).is_none());
            let closes = unrevoked.filter_map(|of| {
                let (side, number, _) = self.world.closed(of)?;
                Some(self.world.channels[of].signed[side as usize][number].built.trust().txid())
            });
            let closes: HashSet<_> = closes.collect();
            evict(&mut node, |claim| inputs(claim).any(|coin| closes.contains(&coin.txid)));
        }
        let is_unspent = |coin| node.coins.contains_key(&coin) || self.world.output(coin).is_none();
        first.retain(|of| {
            inputs(of).all(|coin| !node.spenders.contains_key(&coin) && is_unspent(coin) && spent.insert(coin))
        });
        // The coins that are older than this chain.
        for coin in first.iter().flat_map(inputs) {
            node.coins.entry(coin).or_insert((TxOut::NULL, START));
        }
        // The mempool fills the same block, with the transactions that are still valid.
        node.mine(first);
        let mut block = node.blocks.pop().unwrap().txdata;
        node.height -= 1;
        node.mine_mempool();
        let mined = node.blocks.last_mut().unwrap();
        block.append(&mut mined.txdata);
        (mined.header.nonce, mined.txdata) = (block.len() as u32, block.clone());
        let has_any = !block.is_empty();
        self.world.mine(block);
        self.is_watched = false;
        has_any
    }

    fn skip_to(&mut self, height: u32) {
        let blocks = height.saturating_sub(self.world.height());
        if blocks > 0 {
            self.node().wait(blocks);
            self.world.ignore_alarms(blocks);
        }
    }

    /// Shows the signer one block that the real chain never gets.
    pub fn forge(&mut self, mut transaction: Transaction) -> Result<(), Error> {
        let mut miner = self.world.miners.last().unwrap().clone();
        transaction.input.iter_mut().for_each(|input| input.witness.clear());
        let blocks = vec![miner.mine(&[transaction])];
        ask!(self.world, connect_blocks, v1::ConnectBlocksRequest { term: 1, height: miner.height, blocks })?;
        self.is_forked = true;
        Ok(())
    }

    pub fn may_reorganise(&self, depth: u32) -> bool {
        !self.is_forked && self.replaced_blocks + depth <= REPLACED
    }

    /// Empty blocks replace the newest ones. A funding with three confirmations stays, as the signers assume.
    pub fn reorganise(&mut self, depth: u32) {
        let fundings = (0..self.world.channels.len()).map(|of| self.world.confirmations(of)).filter(|deep| *deep >= 3);
        let depth = fundings.min().map_or(1, |deep| depth.min(deep - 1));
        if self.may_reorganise(depth) {
            self.watch();
            // The watchtower may have to read all blocks again.
            (self.read, self.is_watched, self.is_chain_whole) = (START, false, false);
            let kept = (self.world.height() - depth - START) as usize;
            self.replaced_blocks += depth;
            self.world.reorganise(depth as usize);
            let mut node = self.world.as_bitcoind();
            // These blocks do not name their parents, so an empty one would keep the hash of the one that it replaces.
            for (index, (new, old)) in node.blocks.iter_mut().zip(&self.node().blocks).enumerate() {
                new.header.nonce = old.header.nonce + u32::from(index >= kept);
            }
            *self.node() = node;
            self.set_market(self.market.to_sat_per_vb_floor());
        }
    }

    /// Leaves the watchtower alone until every HTLC has expired, and every breach has paid off.
    pub fn outwait(&mut self) {
        let live =
            self.world.channels.iter().flat_map(|open| [0, 1].map(|side| &open.signed[side][open.revoked[side]..]));
        let expiries = live.flatten().flat_map(|signed| &signed.terms.htlcs).map(|htlc| htlc.expiry + 1);
        let has_breach = (0..self.world.channels.len()).any(|of| self.world.breach(of).is_some());
        let end = expiries.fold(self.world.height(), u32::max) + if has_breach { DELAY.into() } else { 0 };
        // Once he has lost the replica, new days must give him nothing.
        for _ in 0..if self.racer.is_some() { 0 } else { 8 } {
            self.wait_until(end.min(self.world.height() + 10));
            self.world.move_clock(24);
        }
        self.wait_until(end);
    }

    /// An operator runs a rescue until it gets no further.
    pub fn rescue(&mut self) {
        if !self.is_chain_whole {
            self.start_watchtower();
        }
        self.evicts_claims = false;
        self.drop_pins();
        let mut idle = 0;
        loop {
            let reported = self.log.len();
            let next = self.round(Scope::Everything { first_block: None });
            idle = if self.mine_block(vec![]) { 0 } else { idle + 1 };
            if idle >= if self.log.len() > reported { PATIENCE } else { 1 } {
                let Some(next) = next else { return };
                self.skip_to(next);
            }
        }
    }

    /// Equal for two worlds only if the same was signed, recorded and published in both.
    pub fn state(&self) -> String {
        let (world, guard) = (&self.world, self.world.signer().rescue(&self.client, Scope::Deadlines).guard);
        let channels = world.channels.iter().map(|open| {
            let signed: Vec<_> = open.signed.iter().flatten().map(|signed| signed.built.trust().txid()).collect();
            (signed, open.revoked, guard.known_state(&open.channel.keys_id))
        });
        let channels: Vec<_> = channels.collect();
        let mined: Vec<_> = world.mined.iter().map(|(height, of)| (height, of.compute_txid())).collect();
        let mempool: Vec<_> = self.node().mempool.iter().map(Transaction::compute_txid).collect();
        format!("{:?}", (world.height(), self.is_watched, world.status().spent_today_sat, channels, mined, mempool))
    }

    fn node(&self) -> MutexGuard<'_, bitcoind::World> {
        self.node.lock().unwrap()
    }
}

/// Removes these transactions from the mempool, with their descendants.
fn evict(node: &mut bitcoind::World, is_evicted: impl Fn(&Transaction) -> bool) {
    let mut gone = HashSet::new();
    node.mempool.retain(|transaction| {
        let goes = is_evicted(transaction) || inputs(transaction).any(|coin| gone.contains(&coin.txid));
        if goes {
            gone.insert(transaction.compute_txid());
        }
        !goes
    });
}

fn inputs(transaction: &Transaction) -> impl Iterator<Item = OutPoint> {
    transaction.input.iter().map(|input| input.previous_output)
}
