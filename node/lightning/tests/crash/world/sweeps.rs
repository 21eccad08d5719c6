//! The money of closed channels must reach the wallet, and the wallet must agree with the chain.

use lightning::{ln::types::ChannelId, util::sweep::OutputSpendStatus};

use super::World;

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
        self.violations.extend(self.unclaimed());

        self.mine();
        self.quiesce();
        let wallet = &self.ours.chain.wallet;
        let coins = self.chain.lock().unwrap().unspent();
        let on_chain: u64 =
            coins.iter().filter(|coin| wallet.is_mine(&coin.script_pubkey)).map(|coin| coin.value.to_sat()).sum();
        let balance = wallet.balance();
        if balance.spendable_sat != on_chain {
            self.violations.push(format!("the chain has {on_chain} sat of ours, and the wallet {balance:?}"));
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
