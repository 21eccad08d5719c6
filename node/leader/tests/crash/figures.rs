//! The parameters of a run, and its statistics.

use crate::commits::Order;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    pub runs: u64,
    pub crashes: u64,
    pub commits: u64,
    pub payments: u64,
    pub settled: u64,
    pub failed: u64,
    pub lost_before_commit: u64,
    /// How often an operator has accepted that commits were lost.
    pub losses_accepted: u64,
    pub channels: u64,
    pub cooperative: u64,
    pub cooperative_seen_on_chain: u64,
    pub forced: u64,
    /// Force-closes that a crash has interrupted.
    pub closes_completed: u64,
    pub reorganisations: u64,
    /// The `update_fee` messages of our node and of the peers.
    pub fee_updates: u64,
    pub blocks_undone: u64,
    /// Calls that the signer answered.
    pub signer_calls: u64,
    /// The rows of forwards, and how often LDK reported forwards, received payments and successful paths. After a
    /// crash, LDK reports some of them again.
    pub forwards: u64,
    pub forwards_told: u64,
    pub received_told: u64,
    pub paths_told: u64,
    /// Received payments that the metrics have counted.
    pub received_counted: u64,
    /// Monitors that a takeover had from a standby, and gave further updates.
    pub monitors_continued: u64,
    /// Monitors that were replaced between two commits.
    pub snapshots: u64,
    /// Accounts of the ledger that were compared with their channel.
    pub accounts: u64,
}

impl Figures {
    pub fn add(&mut self, other: &Self) {
        self.runs += other.runs;
        self.crashes += other.crashes;
        self.commits += other.commits;
        self.payments += other.payments;
        self.settled += other.settled;
        self.failed += other.failed;
        self.lost_before_commit += other.lost_before_commit;
        self.losses_accepted += other.losses_accepted;
        self.channels += other.channels;
        self.cooperative += other.cooperative;
        self.cooperative_seen_on_chain += other.cooperative_seen_on_chain;
        self.forced += other.forced;
        self.closes_completed += other.closes_completed;
        self.reorganisations += other.reorganisations;
        self.fee_updates += other.fee_updates;
        self.blocks_undone += other.blocks_undone;
        self.signer_calls += other.signer_calls;
        self.forwards += other.forwards;
        self.forwards_told += other.forwards_told;
        self.received_told += other.received_told;
        self.paths_told += other.paths_told;
        self.received_counted += other.received_counted;
        self.monitors_continued += other.monitors_continued;
        self.snapshots += other.snapshots;
        self.accounts += other.accounts;
    }
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    pub order: Order,
    pub steps: u32,
    /// Roughly one step in this many is a crash.
    pub crash_every: u64,
    /// Whether all monitors are stored like large ones, and often.
    pub large_monitors: bool,
    pub fees_move: bool,
    /// Whether clocks jump at crashes.
    pub clocks_jump: bool,
    /// Whether some channels are force-closed.
    pub force_closes: bool,
    /// How many channels are opened, and how many are closed, in a thousand steps.
    pub opens_and_closes: u64,
}
