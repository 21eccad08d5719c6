//! Mines and reorganises blocks, passes them to the nodes, and takes our node's transactions.

use bitcoin::Amount;
use lightning::chain::{BestBlock, Listen};

use super::{ENDS, OURS, Violation, World};

/// The deepest reorganisation: as many blocks as LDK waits for before it considers something final.
const DEEPEST: u32 = 6;

impl World {
    pub fn mine(&mut self) {
        self.chain.lock().unwrap().mine();
        self.tell_of_blocks();
    }

    /// Gives our wallet coins for fundings, and for the fees of closes.
    pub(super) fn deposit(&mut self) {
        for _ in 0..8 {
            let (script, mut chain) =
                (self.ours.chain.wallet.new_address().script_pubkey(), self.chain.lock().unwrap());
            let tx = chain.fund(script, Amount::from_sat(5_000_000));
            chain.submit(&tx);
        }
        self.mine();
        self.quiesce();
    }

    /// Lets our node send the transactions that it has released. Returns whether the chain has got a new one.
    pub(super) fn broadcast(&mut self) -> bool {
        if !std::mem::take(&mut self.may_broadcast) {
            return false;
        }
        self.ours.empty_outbox(&self.around.bitcoind);
        let mut is_new = false;
        for tx in std::mem::take(&mut *self.around.bitcoind.server.sent.lock().unwrap()) {
            let txid = tx.compute_txid();
            is_new |= self.chain.lock().unwrap().knows(&txid);
            if !self.store.broadcasts.contains(&txid) {
                self.violations.push(Violation::BroadcastBeforeCommit(txid));
            }
        }
        is_new
    }

    /// Call it before our node's tasks run for another reason. How far the outbox got meanwhile would depend on the machine.
    pub(super) fn idle_outbox(&self) {
        if self.may_broadcast {
            self.ours.empty_outbox(&self.around.bitcoind);
        }
    }

    pub fn repeat_claims(&self) {
        self.ours.node.repeat_claims(&self.ours.chain.events);
    }

    /// Replaces the last blocks with others. Their transactions confirm again a little later.
    pub(super) fn reorganise(&mut self) {
        let deepest = DEEPEST.min(self.undoable());
        if deepest == 0 {
            return;
        }
        let depth = 1 + self.rng.below(u64::from(deepest)) as u32;
        self.figures.reorganisations += 1;
        self.figures.blocks_undone += u64::from(depth);
        self.log.note(|| format!("--- {depth} blocks are undone"));
        let rng = &mut self.rng;
        self.chain.lock().unwrap().reorganise(depth, || !rng.one_in(3));
        self.tell_of_blocks();
    }

    /// How many blocks can be disconnected before a channel in use loses its funding transaction. LDK would rightly
    /// close such a channel, as the documentation of `ChannelReady` says.
    fn undoable(&self) -> u32 {
        let chain = self.chain.lock().unwrap();
        let in_use = |id: &[u8; 32], end| {
            [OURS, end].iter().any(|place| {
                self.channels_of(*place).iter().any(|channel| {
                    let (needed, has) = (channel.confirmations_required, channel.confirmations);
                    channel.channel_id.0 == *id && has.unwrap_or(0) >= needed.unwrap_or(0)
                })
            })
        };
        let funded = self.channels.iter().filter(|(id, channel)| in_use(id, channel.end));
        let heights = funded.filter_map(|(_, channel)| chain.height_of(&channel.funding.txid));
        chain.height() - heights.max().unwrap_or(0)
    }

    /// The peers see new blocks immediately, and our node may see them later.
    fn tell_of_blocks(&mut self) {
        for (peer, place) in ENDS.into_iter().enumerate() {
            self.sync(place);
            self.settle_peer(peer);
        }
        if self.rng.one_in(2) {
            self.sync_ours();
        }
    }

    pub(super) fn sync_ours(&mut self) {
        if self.tips[OURS] != self.chain.lock().unwrap().tip() {
            self.ours.keys.see(&self.chain);
            self.sync(OURS);
            self.ours.chain.reached_tip();
            self.may_broadcast = true;
        }
    }

    pub(super) fn sync(&mut self, place: usize) {
        loop {
            let tip = self.tips[place];
            let (fork, next) = {
                let chain = self.chain.lock().unwrap();
                let fork = chain.fork_point(tip);
                let next = (fork.height < chain.height()).then(|| chain.block(fork.height + 1).clone());
                (fork, next)
            };
            if fork != tip {
                match place {
                    OURS => self.ours.chain.blocks_disconnected(fork),
                    _ => self.peers[place / 2].disconnect(fork),
                }
            }
            self.tips[place] = fork;
            let Some(block) = next else { return };
            let height = fork.height + 1;
            match place {
                OURS => self.ours.chain.block_connected(&block, height),
                _ => self.peers[place / 2].connect(&block, height),
            }
            self.tips[place] = BestBlock::new(block.block_hash(), height);
        }
    }
}
