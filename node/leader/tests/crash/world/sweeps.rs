//! The money of closed channels must reach the wallet, and the wallet and its account must agree with the chain.

use holdfast_chain::FeeReports;
use lightning::{ln::types::ChannelId, util::sweep::OutputSpendStatus};

use super::{CloseOrder, ENDS, OURS, World};

/// How many blocks come at once, and how often at most. That is enough for an HTLC's timeout and two delays.
const BLOCKS: u32 = 15;
const ROUNDS: u32 = 40;

impl World {
    /// Mines until nothing is left to claim. Our node may crash meanwhile.
    pub fn check_sweeps(&mut self) {
        for _ in 0..ROUNDS {
            if self.unclaimed().is_empty() {
                break;
            }
            (0..BLOCKS).for_each(|_| self.chain.lock().unwrap().mine());
            self.mine();
            if self.rng.one_in(5) {
                self.crash();
            }
            self.quiesce();
        }
        self.unclaimed().into_iter().for_each(|what| self.wrong(what));

        self.mine();
        self.quiesce();
        let wallet = &self.ours.chain.wallet;
        let coins = self.chain.lock().unwrap().unspent();
        let on_chain: u64 =
            coins.iter().filter(|coin| wallet.is_mine(&coin.script_pubkey)).map(|coin| coin.value.to_sat()).sum();
        let balance = wallet.balance();
        if balance.spendable_sat != on_chain {
            self.wrong(format!("the chain has {on_chain} sat of ours, and the wallet {balance:?}"));
        }
        if self.store.wallet_msat != (on_chain * 1000).cast_signed() {
            self.wrong(format!("the chain has {on_chain} sat of ours, and the ledger {} msat", self.store.wallet_msat));
        }
    }

    fn unclaimed(&self) -> Vec<String> {
        let closed = self.channels.iter().filter(|(id, channel)| channel.ordered.is_some() && self.funded(id));
        let monitors = closed.filter_map(|(id, _)| self.ours.monitors.get_monitor(ChannelId(*id)).ok());
        let balances = monitors.flat_map(|monitor| monitor.get_claimable_balances());
        let mut outputs = self.ours.chain.sweeper.tracked_spendable_outputs();
        outputs.retain(|output| !matches!(output.status, OutputSpendStatus::PendingThresholdConfirmations { .. }));
        let outputs = outputs.iter().map(|output| format!("{output:?} is not swept"));
        balances.map(|balance| format!("{balance:?} is not claimed")).chain(outputs).collect()
    }
}

/// While a new leader replays blocks, LDK asks for coins for our commitment. A later block has the peer's.
#[test]
fn no_coin_stays_reserved_for_a_commitment_that_lost_during_a_takeover() {
    let mut world = World::with_anchors(true);
    // An HTLC makes the commitment worth a fee.
    world.pay_to(ENDS[0], OURS, 50_000_000, 1, false);
    world.exchange();
    let channel =
        world.channels_of(OURS).into_iter().find(|channel| !channel.pending_inbound_htlcs.is_empty()).unwrap();
    let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
    world.order(id, CloseOrder::Forced);
    world.disconnect(0);
    world.peers[0].manager.force_close_broadcasting_latest_txn(&id, &world.ours.id, String::new()).unwrap();
    world.settle_peer(0);
    world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, String::new()).unwrap();
    world.our_events();
    world.commit_all();
    {
        let mut chain = world.chain.lock().unwrap();
        let theirs = chain.withhold().remove(0);
        chain.mine();
        assert!(chain.submit(&theirs));
        chain.mine();
    }
    world.around.fees.update(&FeeReports { usual: vec![5000], ..FeeReports::default() });
    world.crash();
    world.repeat_claims();
    world.finish();
    assert_eq!(world.violations, []);
}
