//! The records in memory, and the changes that a decision makes to them.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use holdfast_proto::error::Error;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    index::{Index, is_open},
    journal::Entry,
    seal::{Kind, Mac, Opened, Sealer},
    store::{Name, StoreError},
};
use crate::rules::{
    Refusal,
    allowance::Spending,
    bound::{Bound, quota::revoked_bytes, revoked::Revoked},
    chain::ChainView,
    channel::{ChannelState, Digest, FundingOutpoint},
    guard_behind,
    ledger::{Ledger, held_msat},
    node::NodeState,
    orders::{Order, Orders, Purpose},
    purses::{Grants, Purses},
    quorum::{Page, Waiting},
    spending::{Books, life::Lives, totals::Totals},
    time,
};

/// All records of a guard.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) node: Arc<NodeState>,
    channels: HashMap<[u8; 32], Arc<ChannelState>>,
    index: Index,
    orders: BTreeMap<u16, Arc<Orders>>,
    waiting: BTreeMap<u16, Arc<Page>>,
    spending: Arc<Spending>,
    chain: Arc<ChainView>,
    purses: Option<Arc<Purses>>,
    grants: BTreeMap<u8, Arc<Grants>>,
    lives: BTreeMap<u16, Arc<Lives>>,
    totals: Option<Arc<Totals>>,
    /// Without the empty ones.
    revoked: BTreeMap<([u8; 32], u64), Arc<Revoked>>,
    /// These are the signer's own, and not stored.
    pub(super) bound: Option<Bound>,
    pub(super) daily_orders_sat: Arc<BTreeMap<String, u64>>,
    /// For each page, when we have loaded the times that other signers gave its orders.
    heard_ms: BTreeMap<u16, BTreeMap<Stamp, u64>>,
}

/// The digest of a waiting order, and when it came or got a vote.
type Stamp = ([u8; 32], u64);

fn stamps(page: &Page) -> impl Iterator<Item = Stamp> {
    page.values().flat_map(|it| it.votes.values().chain([&it.since_ms]).map(move |at_ms| (it.digest, *at_ms)))
}

/// A record with its name.
#[derive(Clone)]
pub(super) enum Record {
    Node(Arc<NodeState>),
    Channel([u8; 32], Arc<ChannelState>),
    Orders(u16, Arc<Orders>),
    Waiting(u16, Arc<Page>),
    Spending(Arc<Spending>),
    Chain(Arc<ChainView>),
    Purses(Arc<Purses>),
    Grants(u8, Arc<Grants>),
    Lives(u16, Arc<Lives>),
    Totals(Arc<Totals>),
    Revoked([u8; 32], u64, Arc<Revoked>),
}

impl Record {
    pub(super) fn name(&self) -> Name {
        match self {
            Self::Node(_) => Name::Node,
            Self::Channel(keys_id, _) => Name::Channel(*keys_id),
            Self::Orders(bucket, _) => Name::Orders(*bucket),
            Self::Waiting(number, _) => Name::Waiting(*number),
            Self::Spending(_) => Name::Spending,
            Self::Purses(_) => Name::Purses,
            Self::Grants(record, _) => Name::Grants(*record),
            Self::Lives(record, _) => Name::Lives(*record),
            Self::Totals(_) => Name::Totals,
            Self::Chain(_) => Name::Chain,
            Self::Revoked(keys_id, page, _) => Name::Revoked(*keys_id, *page),
        }
    }

    /// Why the whole guard must not be used, if this is the node's record and says so.
    pub(super) fn gone(&self) -> Option<String> {
        match self {
            Self::Node(node) => node.gone(),
            _ => None,
        }
    }

    /// The record as commit `number` stores it.
    pub(super) fn seal(&self, sealer: &Sealer, number: u64) -> Result<Vec<u8>, StoreError> {
        let name = self.name();
        let kind = Kind::Record(&name);
        match self {
            Self::Node(node) => sealer.seal(kind, number, &**node),
            Self::Channel(_, channel) => sealer.seal(kind, number, &**channel),
            Self::Orders(_, orders) => sealer.seal(kind, number, &**orders),
            Self::Waiting(_, page) => sealer.seal(kind, number, &**page),
            Self::Spending(spending) => sealer.seal(kind, number, &**spending),
            Self::Purses(purses) => sealer.seal(kind, number, &**purses),
            Self::Grants(_, grants) => sealer.seal(kind, number, &**grants),
            Self::Lives(_, lives) => sealer.seal(kind, number, &**lives),
            Self::Totals(totals) => sealer.seal(kind, number, &**totals),
            Self::Chain(chain) => sealer.seal(kind, number, &**chain),
            Self::Revoked(.., revoked) => sealer.seal(kind, number, &**revoked),
        }
    }

    /// Fails if the record is not authentic.
    pub(super) fn open(sealer: &Sealer, name: Name, sealed: &[u8]) -> Result<(Self, Mac), StoreError> {
        fn content<T: DeserializeOwned + Serialize>(
            sealer: &Sealer,
            name: &Name,
            sealed: &[u8],
        ) -> Result<(Arc<T>, Mac), StoreError> {
            let Opened { content, mac, .. } = sealer.open(Kind::Record(name), sealed)?;
            Ok((Arc::new(content), mac))
        }
        Ok(match name {
            Name::Node => content(sealer, &name, sealed).map(|(node, mac)| (Self::Node(node), mac))?,
            Name::Channel(keys_id) => {
                content(sealer, &name, sealed).map(|(channel, mac)| (Self::Channel(keys_id, channel), mac))?
            }
            Name::Orders(bucket) => {
                content(sealer, &name, sealed).map(|(orders, mac)| (Self::Orders(bucket, orders), mac))?
            }
            Name::Waiting(number) => {
                content(sealer, &name, sealed).map(|(page, mac)| (Self::Waiting(number, page), mac))?
            }
            Name::Spending => content(sealer, &name, sealed).map(|(spending, mac)| (Self::Spending(spending), mac))?,
            Name::Purses => content(sealer, &name, sealed).map(|(purses, mac)| (Self::Purses(purses), mac))?,
            Name::Grants(record) => {
                content(sealer, &name, sealed).map(|(grants, mac)| (Self::Grants(record, grants), mac))?
            }
            Name::Lives(record) => {
                content(sealer, &name, sealed).map(|(lives, mac)| (Self::Lives(record, lives), mac))?
            }
            Name::Totals => content(sealer, &name, sealed).map(|(totals, mac)| (Self::Totals(totals), mac))?,
            Name::Chain => content(sealer, &name, sealed).map(|(chain, mac)| (Self::Chain(chain), mac))?,
            Name::Revoked(keys_id, page) => {
                content(sealer, &name, sealed).map(|(revoked, mac)| (Self::Revoked(keys_id, page, revoked), mac))?
            }
        })
    }
}

/// How many of these records are of channels.
pub(super) fn channel_count(records: &[Record]) -> usize {
    records.iter().filter(|record| matches!(record, Record::Channel(..))).count()
}

impl Records {
    pub(super) fn new(node: NodeState) -> Self {
        Self {
            node: Arc::new(node),
            channels: HashMap::new(),
            index: Index::default(),
            orders: BTreeMap::new(),
            waiting: BTreeMap::new(),
            spending: Arc::default(),
            chain: Arc::default(),
            purses: None,
            grants: BTreeMap::new(),
            lives: BTreeMap::new(),
            totals: None,
            revoked: BTreeMap::new(),
            bound: None,
            daily_orders_sat: Arc::default(),
            heard_ms: BTreeMap::new(),
        }
    }

    pub(super) fn channel(&self, keys_id: &[u8; 32]) -> Option<&Arc<ChannelState>> {
        self.channels.get(keys_id)
    }

    pub(super) fn channel_count(&self) -> usize {
        self.channels.len()
    }

    pub(super) fn get(&self, name: &Name) -> Option<Record> {
        Some(match name {
            Name::Node => Record::Node(Arc::clone(&self.node)),
            Name::Channel(keys_id) => Record::Channel(*keys_id, Arc::clone(self.channels.get(keys_id)?)),
            Name::Orders(bucket) => Record::Orders(*bucket, Arc::clone(self.orders.get(bucket)?)),
            Name::Waiting(number) => Record::Waiting(*number, Arc::clone(self.waiting.get(number)?)),
            Name::Spending => Record::Spending(Arc::clone(&self.spending)),
            Name::Purses => Record::Purses(self.purses.clone()?),
            Name::Grants(record) => Record::Grants(*record, Arc::clone(self.grants.get(record)?)),
            Name::Lives(record) => Record::Lives(*record, Arc::clone(self.lives.get(record)?)),
            Name::Totals => Record::Totals(self.totals.clone()?),
            Name::Chain => Record::Chain(Arc::clone(&self.chain)),
            Name::Revoked(keys_id, page) => {
                Record::Revoked(*keys_id, *page, self.revoked.get(&(*keys_id, *page)).cloned().unwrap_or_default())
            }
        })
    }

    /// Replaces a record, and returns the one before.
    pub(super) fn set(&mut self, record: Record) -> Before {
        let name = record.name();
        let before = match record {
            Record::Node(node) => Some(Record::Node(mem::replace(&mut self.node, node))),
            Record::Channel(keys_id, channel) => {
                self.reindex(keys_id, &channel);
                self.channels.insert(keys_id, channel).map(|before| Record::Channel(keys_id, before))
            }
            Record::Orders(bucket, orders) => {
                self.orders.insert(bucket, orders).map(|before| Record::Orders(bucket, before))
            }
            Record::Waiting(number, page) => {
                self.waiting.insert(number, page).map(|before| Record::Waiting(number, before))
            }
            Record::Spending(spending) => Some(Record::Spending(mem::replace(&mut self.spending, spending))),
            Record::Purses(purses) => self.purses.replace(purses).map(Record::Purses),
            Record::Grants(record, grants) => {
                self.grants.insert(record, grants).map(|before| Record::Grants(record, before))
            }
            Record::Lives(record, lives) => {
                self.lives.insert(record, lives).map(|before| Record::Lives(record, before))
            }
            Record::Totals(totals) => self.totals.replace(totals).map(Record::Totals),
            Record::Chain(chain) => {
                self.index.sums.rebook(self.channels.values().map(|channel| &**channel), chain.height);
                Some(Record::Chain(mem::replace(&mut self.chain, chain)))
            }
            Record::Revoked(keys_id, page, revoked) => {
                self.index.sums.bytes += revoked_bytes(revoked.0.len());
                let before = match revoked.0.is_empty() {
                    true => self.revoked.remove(&(keys_id, page)),
                    false => self.revoked.insert((keys_id, page), revoked),
                };
                self.index.sums.bytes -= revoked_bytes(before.as_ref().map_or(0, |before| before.0.len()));
                Some(Record::Revoked(keys_id, page, before.unwrap_or_default()))
            }
        };
        before.map_or(Before::None(name), Before::Record)
    }

    pub(super) fn restore(&mut self, before: Before) {
        match before {
            Before::Record(record) => drop(self.set(record)),
            Before::None(Name::Channel(keys_id)) => {
                self.reindex(keys_id, &UNKNOWN);
                self.channels.remove(&keys_id);
            }
            Before::None(Name::Orders(bucket)) => drop(self.orders.remove(&bucket)),
            Before::None(Name::Waiting(number)) => drop(self.waiting.remove(&number)),
            Before::None(Name::Purses) => self.purses = None,
            Before::None(Name::Grants(record)) => drop(self.grants.remove(&record)),
            Before::None(Name::Lives(record)) => drop(self.lives.remove(&record)),
            Before::None(Name::Totals) => self.totals = None,
            // These always exist.
            Before::None(Name::Node | Name::Spending | Name::Chain | Name::Revoked(..)) => {}
        }
    }

    /// Call it before you set a record that another signer has written.
    pub(super) fn hear(&mut self, record: &Record, now_ms: u64) {
        let Record::Waiting(number, page) = record else { return };
        let known: BTreeSet<Stamp> = self.waiting.get(number).map(|page| stamps(page).collect()).unwrap_or_default();
        let before = self.heard_ms.remove(number).unwrap_or_default();
        let when = |stamp: Stamp| Some((stamp, if known.contains(&stamp) { *before.get(&stamp)? } else { now_ms }));
        self.heard_ms.insert(*number, stamps(page).filter_map(when).collect());
    }

    /// Forgets everything but the node's record.
    pub(super) fn clear(&mut self) {
        let heard_ms = mem::take(&mut self.heard_ms);
        *self = Self {
            node: Arc::clone(&self.node),
            bound: self.bound,
            daily_orders_sat: Arc::clone(&self.daily_orders_sat),
            heard_ms,
            ..Self::new((*self.node).clone())
        };
    }

    fn reindex(&mut self, keys_id: [u8; 32], next: &ChannelState) {
        let before = self.channels.get(&keys_id).map_or(&*UNKNOWN, |channel| &**channel);
        self.index.replace(keys_id, before, next, self.chain.height);
    }
}

/// The value that a change replaced.
pub(super) enum Before {
    Record(Record),
    None(Name),
}

/// The guard's records while a request is decided. Changes take effect only if the decision succeeds.
pub struct Draft<'a> {
    records: &'a Records,
    changed: BTreeMap<Name, Record>,
    /// During an [attempt](Self::attempt), this has what `changed` had before for each record that the attempt has set.
    replaced: Option<BTreeMap<Name, Option<Record>>>,
    /// What the changes add to the index of `records`, and the sums with them.
    added: Index,
    entries: Vec<Entry>,
    impairment: Option<&'a str>,
    now_ms: u64,
    clock_ms: u64,
    /// How often a channel was looked up. Any long decision does that all the time.
    pub(crate) look_ups: Cell<u64>,
    deadline: Option<Instant>,
}

/// Unwinds a decision that has passed its deadline, so that no rule has to check the time.
struct TooLong;

static UNKNOWN: LazyLock<ChannelState> = LazyLock::new(ChannelState::default);

impl<'a> Draft<'a> {
    pub(super) fn new(records: &'a Records, impairment: Option<&'a str>, clock_ms: u64) -> Self {
        let added = Index { sums: records.index.sums, ..Index::default() };
        let draft = Self {
            records,
            added,
            changed: BTreeMap::new(),
            replaced: None,
            entries: vec![],
            impairment,
            now_ms: 0,
            clock_ms,
            look_ups: Cell::new(0),
            deadline: None,
        };
        Self { now_ms: time::shared_ms(&draft), ..draft }
    }

    /// Calls `rules`, and abandons them after `limit`. Invented channels can make one request take days.
    pub(super) fn within<T>(
        &mut self,
        limit: Option<Duration>,
        rules: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.deadline = limit.map(|limit| Instant::now() + limit);
        catch_unwind(AssertUnwindSafe(|| rules(self))).unwrap_or_else(|cause| match cause.downcast::<TooLong>() {
            Ok(_) => Err(Error::unavailable("the request takes too long to decide: look for a flood in the journal")),
            Err(panic) => resume_unwind(panic),
        })
    }

    /// Decides one of several steps, and undoes its changes if it fails. Attempts do not nest.
    pub fn attempt<T, E>(&mut self, step: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        self.replaced = Some(BTreeMap::new());
        let result = step(self);
        let replaced = self.replaced.take().unwrap_or_default();
        if result.is_err() {
            replaced.into_iter().for_each(|(name, before)| self.undo(name, before));
        }
        result
    }

    fn undo(&mut self, name: Name, before: Option<Record>) {
        let undone = self.changed.remove(&name);
        self.changed.extend(before.map(|record| (name, record)));
        if let Some(Record::Channel(keys_id, undone)) = undone {
            let mut added = mem::take(&mut self.added);
            added.replace(keys_id, &undone, self.channel(&keys_id), self.chain().height);
            self.added = added;
        }
    }

    pub fn set_node(&mut self, node: NodeState) {
        self.set(Record::Node(Arc::new(node)));
    }

    /// The records of all channels.
    pub fn channels(&self) -> impl Iterator<Item = ([u8; 32], &ChannelState)> {
        let new = self.changed.keys().filter_map(|name| match name {
            Name::Channel(keys_id) if !self.records.channels.contains_key(keys_id) => Some(keys_id),
            _ => None,
        });
        self.records.channels.keys().chain(new).map(|keys_id| (*keys_id, self.channel(keys_id)))
    }

    /// The orders and notes that had an amount left before this decision, other than invoices.
    pub fn open_orders(&self) -> Vec<Purpose> {
        let all = self.records.orders.values().flat_map(|orders| &orders.0);
        let open = all.filter(|(_, order)| order.left_msat > 0 && order.kind != crate::rules::orders::Kind::Income);
        open.map(|(purpose, _)| *purpose).collect()
    }

    pub fn set_chain(&mut self, chain: ChainView) {
        let mut sums = self.added.sums;
        sums.rebook(self.channels().map(|(_, channel)| channel), chain.height);
        self.added.sums = sums;
        self.set(Record::Chain(Arc::new(chain)));
    }

    fn set(&mut self, record: Record) {
        let name = record.name();
        let before = self.changed.insert(name, record);
        if let Some(replaced) = &mut self.replaced {
            replaced.entry(name).or_insert(before);
        }
    }

    /// Adds an entry to the journal.
    pub fn enter(&mut self, entry: Entry) {
        self.entries.push(entry);
    }

    pub(super) fn finish(mut self) -> (Vec<Record>, Vec<Entry>) {
        if !self.changed.is_empty() && self.impairment.is_none() {
            time::record(&mut self);
            // Neither a clock that is set back nor a block with an earlier time may bring the old day back.
            let today = self.today();
            if today != *self.records.spending {
                self.set_spending(today);
            }
        }
        (self.changed.into_values().collect(), self.entries)
    }
}

impl Books for Draft<'_> {
    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    fn check_sound(&self) -> Result<(), Refusal> {
        guard_behind::check(self.impairment)
    }

    fn node(&self) -> &NodeState {
        match self.changed.get(&Name::Node) {
            Some(Record::Node(node)) => node,
            _ => &self.records.node,
        }
    }

    fn channel(&self, keys_id: &[u8; 32]) -> &ChannelState {
        self.look_ups.set(self.look_ups.get() + 1);
        if self.look_ups.get().is_multiple_of(256) && self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            resume_unwind(Box::new(TooLong));
        }
        match self.changed.get(&Name::Channel(*keys_id)) {
            Some(Record::Channel(_, channel)) => channel,
            _ => self.records.channels.get(keys_id).map_or(&UNKNOWN, |channel| channel),
        }
    }

    fn set_channel(&mut self, keys_id: [u8; 32], channel: ChannelState) {
        let mut added = mem::take(&mut self.added);
        added.replace(keys_id, self.channel(&keys_id), &channel, self.chain().height);
        self.added = added;
        self.set(Record::Channel(keys_id, Arc::new(channel)));
    }

    fn channels_with(&self, payment: &Digest) -> BTreeSet<[u8; 32]> {
        let all = self.records.index.payments.get(*payment).chain(self.added.payments.get(*payment));
        all.filter(|keys_id| self.channel(keys_id).ledger.has_payment(payment)).collect()
    }

    fn channels_on(&self, funding: FundingOutpoint) -> BTreeSet<[u8; 32]> {
        self.records.index.fundings.get(funding).chain(self.added.fundings.get(funding)).collect()
    }

    fn busy_channels(&self) -> Vec<[u8; 32]> {
        self.records.index.busy.union(&self.added.busy).copied().collect()
    }

    fn ledgers_with(&self, payment: &Digest, except: &[u8; 32]) -> Vec<&Ledger> {
        let others = self.channels_with(payment).into_iter().filter(|keys_id| keys_id != except);
        others.map(|keys_id| &self.channel(&keys_id).ledger).collect()
    }

    fn channel_bytes(&self) -> u64 {
        self.added.sums.bytes
    }

    fn orders(&self, bucket: u16) -> Option<&Orders> {
        match self.changed.get(&Name::Orders(bucket)) {
            Some(Record::Orders(_, orders)) => Some(orders),
            _ => self.records.orders.get(&bucket).map(|orders| &**orders),
        }
    }

    fn order(&self, purpose: &Purpose) -> Option<&Order> {
        self.orders(purpose.bucket())?.0.get(purpose)
    }

    fn set_order(&mut self, purpose: Purpose, order: Option<Order>) {
        let mut orders = self.orders(purpose.bucket()).cloned().unwrap_or_default();
        orders.expire(self.now_ms);
        match order {
            Some(order) => drop(orders.0.insert(purpose, order)),
            None => drop(orders.0.remove(&purpose)),
        }
        self.set(Record::Orders(purpose.bucket(), Arc::new(orders)));
    }

    fn lives(&self, record: u16) -> Option<&Lives> {
        match self.changed.get(&Name::Lives(record)) {
            Some(Record::Lives(_, lives)) => Some(lives),
            _ => self.records.lives.get(&record).map(|lives| &**lives),
        }
    }

    fn set_lives(&mut self, record: u16, lives: Lives) {
        self.set(Record::Lives(record, Arc::new(lives)));
    }

    fn totals(&self) -> Option<&Totals> {
        match self.changed.get(&Name::Totals) {
            Some(Record::Totals(totals)) => Some(totals),
            _ => self.records.totals.as_deref(),
        }
    }

    fn set_totals(&mut self, totals: Totals) {
        self.set(Record::Totals(Arc::new(totals)));
    }

    fn waiting(&self, page: u16) -> Option<&Page> {
        match self.changed.get(&Name::Waiting(page)) {
            Some(Record::Waiting(_, page)) => Some(page),
            _ => self.records.waiting.get(&page).map(|page| &**page),
        }
    }

    fn set_waiting(&mut self, number: u16, page: Page) {
        self.set(Record::Waiting(number, Arc::new(page)));
    }

    fn own_ms(&self, order: &Waiting, at_ms: u64) -> u64 {
        let heard_ms = self.records.heard_ms.get(&order.page()).and_then(|page| page.get(&(order.digest, at_ms)));
        heard_ms.map_or(at_ms, |heard_ms| at_ms.max(*heard_ms))
    }

    fn today(&self) -> Spending {
        // On test networks, blocks cost nothing and can pause for days.
        let is_main = self.node().network.parse() == Ok(bitcoin::Network::Bitcoin);
        let mined_ms = if is_main { self.chain().time().map(|secs| u64::from(secs) * 1000) } else { None };
        match self.changed.get(&Name::Spending) {
            Some(Record::Spending(spending)) => spending.on(self.now_ms, mined_ms),
            _ => self.records.spending.on(self.now_ms, mined_ms),
        }
    }

    fn set_spending(&mut self, spending: Spending) {
        self.set(Record::Spending(Arc::new(spending)));
    }

    fn chain(&self) -> &ChainView {
        match self.changed.get(&Name::Chain) {
            Some(Record::Chain(chain)) => chain,
            _ => &self.records.chain,
        }
    }

    fn held_msat(&self) -> u64 {
        let (tip, settling) = (self.chain().height, self.records.index.settling.union(&self.added.settling));
        let channels = settling.map(|keys_id| self.channel(keys_id));
        held_msat(self.added.sums.booked_msat, channels.map(|channel| (&channel.ledger, is_open(channel, tip))))
    }

    fn burnable_msat(&self) -> u64 {
        u64::try_from(self.added.sums.burnable_msat).unwrap_or(u64::MAX)
    }

    fn channel_ids(&self) -> Vec<[u8; 32]> {
        self.channels().map(|(keys_id, _)| keys_id).collect()
    }

    fn bound(&self) -> Option<Bound> {
        self.records.bound
    }

    fn daily_orders_sat(&self) -> &BTreeMap<String, u64> {
        &self.records.daily_orders_sat
    }

    fn purses(&self) -> Option<Purses> {
        match self.changed.get(&Name::Purses) {
            Some(Record::Purses(purses)) => Some(**purses),
            _ => self.records.purses.as_deref().copied(),
        }
    }

    fn set_purses(&mut self, purses: Purses) {
        self.set(Record::Purses(Arc::new(purses)));
    }

    fn grants(&self, record: u8) -> Option<&Grants> {
        match self.changed.get(&Name::Grants(record)) {
            Some(Record::Grants(_, grants)) => Some(grants),
            _ => self.records.grants.get(&record).map(|grants| &**grants),
        }
    }

    fn set_grants(&mut self, record: u8, grants: Grants) {
        self.set(Record::Grants(record, Arc::new(grants)));
    }

    fn revoked(&self, keys_id: &[u8; 32], first: u64) -> BTreeMap<u64, Arc<Revoked>> {
        let known = self.records.revoked.range((*keys_id, first)..=(*keys_id, u64::MAX));
        let mut pages: BTreeMap<_, _> = known.map(|((_, page), revoked)| (*page, Arc::clone(revoked))).collect();
        for (_, record) in self.changed.range(Name::Revoked(*keys_id, first)..=Name::Revoked(*keys_id, u64::MAX)) {
            if let Record::Revoked(_, page, revoked) = record {
                pages.insert(*page, Arc::clone(revoked));
            }
        }
        pages
    }

    fn set_revoked(&mut self, keys_id: [u8; 32], page: u64, revoked: Revoked) {
        self.set(Record::Revoked(keys_id, page, Arc::new(revoked)));
    }
}
