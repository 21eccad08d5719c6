//! Recovers the node's funds without the replicas and their database: from the guard's records, the keys, and any
//! bitcoind. The command `rescue` recovers everything. The watchtower of a running signer is the same rescue with a
//! narrower [`Scope`].
//!
//! Each round looks at the chain, and publishes what can be published now. It relies on nothing but the guard, the
//! chain and the mempool. So it can be interrupted at any point, and several signers can run it side by side.
//!
//! - [`survey`]: looks at the records and the chain; [`blocks`]: follows closed channels through the blocks;
//! - [`channel`]: rebuilds our commitments; [`claims`]: finds our outputs after a close;
//! - [`deadlines`]: when money is lost, and when the watchtower acts; [`outlook`]: the remaining tasks;
//! - [`round`]: puts the tasks into transactions; [`publish`]: signs and sends them;
//! - [`bid`]: their fees; [`coins`]: pays for those that cannot pay their own; [`reserve`]: the watchtower's coins;
//! - [`split`]: gives each transaction coins of its own; [`budget`]: has the rules check each fee;
//! - [`strays`]: finds the coins of closed channels that the guard does not know; [`rehearsal`]: checks a close in advance.
//!
//! This crate may use the guard and its dependencies, and asks a [`bitcoind`]. It uses neither custody nor the service.

mod bid;
pub mod bitcoind;
mod blocks;
mod budget;
pub mod channel;
mod claims;
mod coins;
mod deadlines;
mod outlook;
mod parameters;
mod publish;
mod rehearsal;
pub mod reserve;
mod round;
mod split;
pub mod strays;
mod survey;

#[cfg(test)]
mod tests;

use bitcoin::{Address, CompressedPublicKey, FeeRate, Network, ScriptBuf};
use holdfast_signer_guard::Guard;
use holdfast_signer_keys::NodeKeys;
use holdfast_signer_rules::RulesConfig;

pub use self::{
    bid::estimate,
    blocks::Chain,
    outlook::{Outlook, Task},
    parameters::recorded_parameters,
    round::Outcome,
};
use crate::bitcoind::Bitcoind;

/// The context of a rescue. A round is [`Self::look`], then [`Self::carry_out`].
pub struct Rescue<'a> {
    pub network: Network,
    pub keys: &'a NodeKeys,
    pub guard: &'a Guard,
    pub rules: &'a RulesConfig,
    pub bitcoind: &'a Bitcoind,
    /// The destination of the recovered funds.
    pub home: ScriptBuf,
    pub scope: Scope,
}

/// What a rescue recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Closes all channels, and sweeps all outputs. The wallet and the reserve pay the fees.
    Everything {
        /// Where to begin searching for closed channels. By default, the guard's records determine it.
        first_block: Option<u32>,
    },
    /// The watchtower: takes only what a peer could take otherwise, and only after the leader should have. The reserve
    /// pays the fees. Outputs that nobody else can spend stay where they are, because a leader that comes back would
    /// not notice that they were swept.
    Deadlines,
}

/// The highest fee rate that the rules permit.
pub fn highest_feerate(rules: &RulesConfig) -> FeeRate {
    FeeRate::from_sat_per_vb(rules.onchain_max_fee_rate_sat_per_vb).unwrap_or(FeeRate::MAX)
}

/// The first change address of the node's wallet. A receive address may be a customer's, and the node would report a
/// deposit.
pub fn wallet_address(keys: &NodeKeys, network: Network) -> Address {
    let (key, _) = keys.wallet().first_change_key();
    Address::p2wpkh(&CompressedPublicKey(key), network)
}
