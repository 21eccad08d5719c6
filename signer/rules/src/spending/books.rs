//! The records that the spending rules may read and change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{life::Lives, totals::Totals};
use crate::{
    Refusal,
    allowance::Spending,
    archive::catalog::{BatchLocation, Catalog, Entry, Key},
    bound::{Bound, revoked::Revoked},
    chain::ChainView,
    channel::{ChannelState, Digest, FundingOutpoint},
    ledger::Ledger,
    node::NodeState,
    orders::{Order, Orders, Purpose},
    purses::{Grants, LimitUsage},
    quorum::{Page, Waiting},
};

/// The guard's records during one decision.
pub trait Books {
    /// When the decision began, in milliseconds since 1970: by the [time that all signers share](crate::time), and
    /// by this signer's clock. The latter is for dates that others have chosen, and for delays.
    fn now_ms(&self) -> u64;
    fn clock_ms(&self) -> u64;
    /// `guard-behind`: refuses if the records cannot be trusted.
    fn check_sound(&self) -> Result<(), Refusal>;
    fn node(&self) -> &NodeState;
    /// The record of a channel. It is empty for an unknown channel.
    fn channel(&self, keys_id: &[u8; 32]) -> &ChannelState;
    fn set_channel(&mut self, keys_id: [u8; 32], channel: ChannelState);
    /// The channels that have HTLCs of a payment.
    fn channels_with(&self, payment: &Digest) -> BTreeSet<[u8; 32]>;
    /// The channels that have registered a funding output.
    fn channels_on(&self, funding: FundingOutpoint) -> BTreeSet<[u8; 32]>;
    /// The channels that have HTLCs, or had some before this decision.
    fn busy_channels(&self) -> Vec<[u8; 32]>;
    /// The ledgers of the channels that have HTLCs of a payment, except for one channel.
    fn ledgers_with(&self, payment: &Digest, except: &[u8; 32]) -> Vec<&Ledger>;
    /// About how much memory the channels take, with their revoked HTLCs.
    fn channel_bytes(&self) -> u64;
    /// Returns the notes of a record that are in memory. [`Self::order`] also finds those in its catalog.
    fn orders(&self, bucket: u16) -> Option<&Orders>;
    fn order(&self, purpose: &Purpose) -> Option<&Order>;
    /// Adds, changes or removes an order. Also removes those that have expired.
    fn set_order(&mut self, purpose: Purpose, order: Option<Order>);
    /// Names a hash in the journal, because its note does not reveal it. No rule reads this.
    fn enter_receipt(&mut self, _hash: &Digest) {}
    /// Puts the proof of a payment of ours into the journal, which outlasts its life. No rule reads this.
    fn enter_paid(&mut self, _hash: &Digest, _preimage: &Digest) {}
    fn lives(&self, record: u16) -> Option<&Lives>;
    fn lives_mut(&mut self, record: u16) -> &mut Lives;
    fn catalog(&self, record: u16) -> Option<&Catalog>;
    fn set_catalog(&mut self, record: u16, catalog: Catalog);
    /// Returns an entry of an archived batch. If the guard has yet to read that, it discards this decision and repeats it.
    fn fetched(&self, place: BatchLocation, key: Key) -> Option<&Entry>;
    /// Returns `None` for a guard that an earlier version has used last.
    fn totals(&self) -> Option<&Totals>;
    fn set_totals(&mut self, totals: Totals);
    /// One page of the orders that wait for approval.
    fn waiting(&self, page: u16) -> Option<&Page>;
    fn set_waiting(&mut self, number: u16, page: Page);
    /// A time of this order by our clock: no earlier than we have heard of it from another signer.
    fn own_ms(&self, order: &Waiting, at_ms: u64) -> u64;
    /// The amounts charged to today's limits.
    fn today(&self) -> Spending;
    fn set_spending(&mut self, spending: Spending);
    fn chain(&self) -> &ChainView;
    fn channel_ids(&self) -> Vec<[u8; 32]>;
    fn bound(&self) -> Bound;
    /// The most that these operators may order in a day.
    fn daily_orders_sat(&self) -> &BTreeMap<String, u64>;
    /// Returns `None` for a guard that an earlier version has used last.
    fn purses(&self) -> Option<LimitUsage>;
    fn set_purses(&mut self, purses: LimitUsage);
    fn grants(&self, record: u8) -> Option<&Grants>;
    fn set_grants(&mut self, record: u8, grants: Grants);
    /// The HTLCs of a channel's revoked commitments by page, from this one on.
    fn revoked(&self, keys_id: &[u8; 32], first: u64) -> BTreeMap<u64, Arc<Revoked>>;
    fn set_revoked(&mut self, keys_id: [u8; 32], page: u64, revoked: Revoked);
}
