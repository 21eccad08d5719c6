//! A node whose records are in memory, so that the real rules can judge each change of a ledger.

use std::sync::Arc;

use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
};

use super::*;
use crate::{
    Refusal, RulesConfig,
    allowance::Spending,
    archive::catalog::{self, Catalog},
    bound::{Bound, revoked::Revoked},
    chain::ChainView,
    channel::{ChannelState, FundingOutpoint},
    node::NodeState,
    orders::{Order, Orders, Purpose},
    purses::{self, Grants, Limit, LimitUsage, PaidFrom, Payer},
    quorum::{Page, Waiting},
    receipts,
    spending::{
        Books,
        approval::DAY_MS,
        life::{Admitted, Item, Lives, Payee, SignedOrder},
        settle::settle,
        totals::Totals,
    },
};

#[derive(Clone)]
pub struct Node {
    pub channels: Vec<Arc<ChannelState>>,
    pub day: u64,
    bound: Bound,
    state: Arc<NodeState>,
    pub chain: ChainView,
    notes: BTreeMap<u16, Arc<Orders>>,
    purses: Option<LimitUsage>,
    grants: BTreeMap<u8, Arc<Grants>>,
    lives: BTreeMap<u16, Arc<Lives>>,
    totals: Option<Totals>,
    unknown: Arc<ChannelState>,
}

impl Node {
    /// A node with these balances in its channels, and no allowance.
    pub fn new(balances_msat: &[u64]) -> Self {
        Self::with(balances_msat.iter().map(|msat| opened(*msat)).collect())
    }

    /// The HTLCs in these ledgers get their grants as in an upgrade.
    pub fn with(ledgers: Vec<Ledger>) -> Self {
        let mut node = Self {
            channels: ledgers
                .into_iter()
                .map(|ledger| Arc::new(ChannelState { ledger, ..Default::default() }))
                .collect(),
            day: 0,
            // The bound is out of reach, and every HTLC is worth a claim, so that each refusal comes from the ledger.
            bound: Bound::of(&RulesConfig {
                max_daily_loss_sat: Some(1 << 50),
                defended_fee_rate_sat_per_vb: 0,
                ..RulesConfig::default()
            }),
            state: Arc::new(NodeState::new(Bytes([2; 33]), "regtest".into())),
            chain: ChainView::of_height(HEIGHT),
            notes: BTreeMap::new(),
            purses: None,
            grants: BTreeMap::new(),
            lives: BTreeMap::new(),
            totals: None,
            unknown: Arc::default(),
        };
        (0..node.channels.len()).for_each(|of| node.set_complete(of, true));
        purses::upgrade::ensure(&mut node).unwrap();
        node.allowing(0)
    }

    /// Nothing in these ledgers is granted or booked yet.
    pub fn without_grants(ledgers: &[Ledger]) -> Self {
        let mut node = Self::new(&vec![0; ledgers.len()]);
        ledgers.iter().enumerate().for_each(|(of, ledger)| node.ledger_mut(of).clone_from(ledger));
        node
    }

    pub fn allowing(mut self, msat: u64) -> Self {
        Arc::make_mut(&mut self.state).limits.daily_allowance_sat = Some(msat / 1000);
        self
    }

    /// Grants a payment of ours, which no purse has to pay.
    pub fn grant(&mut self, hash: Digest, msat: u64) {
        purses::raise(self, &hash, PaidFrom::Order, msat, Payer::Pass).unwrap();
        purses::hold(self, &hash, DAY_MS);
    }

    /// Admits an operator's order.
    pub fn admit(&mut self, payee: Payee, msat: u64) {
        let request = msat.to_be_bytes().to_vec();
        let order = SignedOrder {
            by: Identity::new("test", Role::Operator, "alice").unwrap(),
            itself: Purpose::order(&request),
            name: String::new(),
            msat,
            items: vec![Item { payee, request, has_key: false, msat, fee_msat: 0, spare_msat: 0 }],
            expires_ms: self.now_ms() + DAY_MS,
        };
        order.admit(self, Admitted::default()).unwrap();
        order.prefer(self).unwrap();
    }

    pub fn invoice(&mut self, hash: Digest) {
        receipts::expect(self, &hash, 0, DAY_MS).unwrap();
    }

    /// Sets whether a channel's ledger has all commitments that can be broadcast.
    pub fn set_complete(&mut self, of: usize, is_complete: bool) {
        let ChannelState { holder, counterparty, .. } = Arc::make_mut(&mut self.channels[of]);
        (holder.newest, holder.revoked) = (Some(1), is_complete.then_some(1));
        (counterparty.newest, counterparty.revoked) = (holder.newest, holder.revoked);
    }

    pub fn ledger_mut(&mut self, of: usize) -> &mut Ledger {
        &mut Arc::make_mut(&mut self.channels[of]).ledger
    }

    /// Returns the node after a change of a ledger, or the refusal.
    pub fn after(&self, of: usize, change: impl FnOnce(&mut Ledger)) -> Result<Self, Error> {
        let mut node = self.clone();
        node.change(of, change).map(|()| node)
    }

    /// After a refusal, the node is of no further use.
    pub fn change(&mut self, of: usize, change: impl FnOnce(&mut Ledger)) -> Result<(), Error> {
        let mut next = (*self.channels[of]).clone();
        change(&mut next.ledger);
        settle(self, &[of as u8 + 1; 32], next, false)
    }

    /// Returns the use of the allowance.
    pub fn spent_msat(&self) -> u64 {
        purses::today(self).used_msat(Limit::Allowance)
    }

    /// Nodes that will decide alike have equal keys.
    pub fn key(&self) -> Vec<u8> {
        let ledgers: Vec<_> = self.channels.iter().map(|channel| &channel.ledger).collect();
        let grants: Vec<_> = self.grants.values().filter(|it| it.count() > 0).map(|it| &**it).collect();
        postcard::to_vec(&(ledgers, grants, self.spent_msat())).unwrap()
    }
}

impl Books for Node {
    fn now_ms(&self) -> u64 {
        self.day * DAY_MS
    }
    fn clock_ms(&self) -> u64 {
        self.now_ms()
    }
    fn check_sound(&self) -> Result<(), Refusal> {
        Ok(())
    }
    fn node(&self) -> &NodeState {
        &self.state
    }
    fn channel(&self, keys_id: &[u8; 32]) -> &ChannelState {
        usize::from(keys_id[0]).checked_sub(1).map_or(&self.unknown, |of| &self.channels[of])
    }
    fn set_channel(&mut self, keys_id: [u8; 32], channel: ChannelState) {
        self.channels[usize::from(keys_id[0]) - 1] = Arc::new(channel);
    }
    fn channels_with(&self, payment: &Digest) -> BTreeSet<[u8; 32]> {
        self.channel_ids().into_iter().filter(|of| self.channel(of).ledger.has_payment(payment)).collect()
    }
    fn channels_on(&self, _: FundingOutpoint) -> BTreeSet<[u8; 32]> {
        BTreeSet::new()
    }
    fn busy_channels(&self) -> Vec<[u8; 32]> {
        self.channel_ids()
    }
    fn ledgers_with(&self, payment: &Digest, except: &[u8; 32]) -> Vec<&Ledger> {
        let others = (1..).zip(&self.channels).filter(|(id, _)| *id != except[0]);
        others.map(|(_, of)| &of.ledger).filter(|ledger| ledger.has_payment(payment)).collect()
    }
    fn channel_bytes(&self) -> u64 {
        0
    }
    fn orders(&self, bucket: u16) -> Option<&Orders> {
        self.notes.get(&bucket).map(|notes| &**notes)
    }
    fn order(&self, purpose: &Purpose) -> Option<&Order> {
        self.orders(purpose.bucket())?.0.get(purpose)
    }
    fn set_order(&mut self, purpose: Purpose, order: Option<Order>) {
        let notes = &mut Arc::make_mut(self.notes.entry(purpose.bucket()).or_default()).0;
        notes.remove(&purpose);
        notes.extend(order.map(|order| (purpose, order)));
    }
    fn catalog(&self, _: u16) -> Option<&Catalog> {
        None
    }
    fn set_catalog(&mut self, _: u16, _: Catalog) {
        unreachable!("it has no archive")
    }
    fn fetched(&self, _: catalog::BatchLocation, _: catalog::Key) -> Option<&catalog::Entry> {
        unreachable!("it has no archive")
    }
    fn waiting(&self, _: u16) -> Option<&Page> {
        None
    }
    fn set_waiting(&mut self, _: u16, _: Page) {
        unreachable!("it has no policy")
    }
    fn own_ms(&self, _: &Waiting, at_ms: u64) -> u64 {
        at_ms
    }
    fn today(&self) -> Spending {
        Spending { day: self.day, ..Spending::default() }
    }
    fn set_spending(&mut self, _: Spending) {
        unreachable!("it has no wallet")
    }
    fn chain(&self) -> &ChainView {
        &self.chain
    }
    fn channel_ids(&self) -> Vec<[u8; 32]> {
        (1..=self.channels.len() as u8).map(|id| [id; 32]).collect()
    }
    fn bound(&self) -> Bound {
        self.bound
    }
    fn daily_orders_sat(&self) -> &BTreeMap<String, u64> {
        static NO_CAPS: BTreeMap<String, u64> = BTreeMap::new();
        &NO_CAPS
    }
    fn purses(&self) -> Option<LimitUsage> {
        self.purses
    }
    fn set_purses(&mut self, purses: LimitUsage) {
        self.purses = Some(purses);
    }
    fn grants(&self, record: u8) -> Option<&Grants> {
        self.grants.get(&record).map(|grants| &**grants)
    }
    fn set_grants(&mut self, record: u8, grants: Grants) {
        self.grants.insert(record, Arc::new(grants));
    }
    fn lives(&self, record: u16) -> Option<&Lives> {
        self.lives.get(&record).map(|lives| &**lives)
    }
    fn lives_mut(&mut self, record: u16) -> &mut Lives {
        Arc::make_mut(self.lives.entry(record).or_default())
    }
    fn totals(&self) -> Option<&Totals> {
        self.totals.as_ref()
    }
    fn set_totals(&mut self, totals: Totals) {
        self.totals = Some(totals);
    }
    fn revoked(&self, _: &[u8; 32], _: u64) -> BTreeMap<u64, Arc<Revoked>> {
        BTreeMap::new()
    }
    fn set_revoked(&mut self, _: [u8; 32], _: u64, _: Revoked) {}
}
