//! The changes that a decision makes to the records.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    mem,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_proto::{
    error::Error,
    signer::v1::{NoteKind, PaymentNote},
};
use holdfast_signer_rules::{
    Refusal,
    allowance::Spending,
    archive::catalog::{self, BatchLocation, Catalog, Key},
    bound::{Bound, revoked::Revoked},
    chain::ChainView,
    channel::{ChannelState, Digest, FundingOutpoint},
    guard_behind,
    ledger::Ledger,
    node::NodeState,
    orders::{Kind, Order, Orders, Purpose},
    purses::{Grants, LimitUsage},
    quorum::{Page, Waiting},
    spending::{Books, life::Lives, totals::Totals},
    time,
};

use super::{
    index::Index,
    journal::{Detail, Entry},
    records::{Record, Records, UNKNOWN},
    store::Name,
};

/// The guard's records while a request is decided. Changes take effect only if the decision succeeds.
pub struct Draft<'a> {
    records: &'a Records,
    changed: BTreeMap<Name, Record>,
    /// During an [attempt](Self::attempt), this has what `changed` had before for each record that the attempt has set.
    replaced: Option<BTreeMap<Name, Option<Record>>>,
    /// What the changes add to the index of `records`, and its `bytes` with them.
    added: Index,
    entries: Vec<Entry>,
    impairment: Option<&'a str>,
    now_ms: u64,
    clock_ms: u64,
    /// How often a channel was looked up. Any long decision does that all the time.
    pub look_ups: Cell<u64>,
    deadline: Option<Instant>,
    fetched: Arc<Fetched>,
    /// The archived entries that the rules have asked for, and that `fetched` lacks.
    wanted: RefCell<BTreeSet<(BatchLocation, Key)>>,
}

/// Unwinds a decision that has passed its deadline, so that no rule has to check the time.
struct TooLong;

/// What batches of the archive have under these keys. A batch never changes, so this is never outdated.
pub(super) type Fetched = BTreeMap<(BatchLocation, Key), Option<catalog::Entry>>;

impl<'a> Draft<'a> {
    pub(super) fn new(records: &'a Records, impairment: Option<&'a str>, clock_ms: u64) -> Self {
        let added = Index { bytes: records.index.bytes, ..Index::default() };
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
            fetched: Arc::default(),
            wanted: RefCell::default(),
        };
        Self { now_ms: time::shared_ms(&draft), ..draft }
    }

    /// Gives the rules these entries of the archive. Call it before they run.
    pub(super) fn provide(&mut self, fetched: Arc<Fetched>) {
        self.fetched = fetched;
        self.wanted.get_mut().clear();
    }

    /// Unless this is empty, the rules have taken an entry for absent that may exist, and their result must be discarded.
    pub(super) fn take_wanted(&self) -> BTreeSet<(BatchLocation, Key)> {
        self.wanted.take()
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
            added.replace(keys_id, &undone, self.channel(&keys_id));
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

    /// The orders and notes that had an amount left before this decision, other than invoices and arrivals.
    pub fn open_orders(&self) -> Vec<Purpose> {
        let all = self.records.orders.values().flat_map(|orders| &orders.0);
        let open = all.filter(|(_, order)| order.left_msat > 0 && !matches!(order.kind, Kind::Income | Kind::Past));
        open.map(|(purpose, _)| *purpose).collect()
    }

    pub fn set_chain(&mut self, chain: ChainView) {
        self.set(Record::Chain(Arc::new(chain)));
    }

    fn set(&mut self, record: Record) {
        let name = record.name();
        let before = self.changed.insert(name, record);
        if let Some(replaced) = &mut self.replaced {
            replaced.entry(name).or_insert(before);
        }
    }

    /// Returns this decision's version of a record, which begins as `stored`. A move to the archive changes one record
    /// hundreds of times, and only the first change has to copy it.
    fn edit(&mut self, stored: Record) -> &mut Record {
        let name = stored.name();
        if let Some(replaced) = &mut self.replaced {
            replaced.entry(name).or_insert_with(|| self.changed.get(&name).cloned());
        }
        self.changed.entry(name).or_insert(stored)
    }

    fn orders_mut(&mut self, bucket: u16) -> &mut Orders {
        match self.edit(Record::Orders(bucket, self.records.orders.get(&bucket).cloned().unwrap_or_default())) {
            Record::Orders(_, orders) => Arc::make_mut(orders),
            _ => unreachable!("a record's name includes its kind"),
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
        added.replace(keys_id, self.channel(&keys_id), &channel);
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
        self.added.bytes
    }

    fn orders(&self, bucket: u16) -> Option<&Orders> {
        match self.changed.get(&Name::Orders(bucket)) {
            Some(Record::Orders(_, orders)) => Some(orders),
            _ => self.records.orders.get(&bucket).map(|orders| &**orders),
        }
    }

    fn order(&self, purpose: &Purpose) -> Option<&Order> {
        let in_record = self.orders(purpose.bucket()).and_then(|orders| orders.0.get(purpose));
        in_record.or_else(|| match catalog::get(self, Key::Note(*purpose))? {
            catalog::Entry::Note(note) => Some(note),
            catalog::Entry::Life(_) => None,
        })
    }

    fn set_order(&mut self, purpose: Purpose, order: Option<Order>) {
        if !self.orders(purpose.bucket()).is_some_and(|orders| orders.0.contains_key(&purpose)) {
            catalog::remove(self, Key::Note(purpose));
        }
        let now_ms = self.now_ms;
        let orders = self.orders_mut(purpose.bucket());
        orders.expire(now_ms);
        match order {
            Some(order) => drop(orders.0.insert(purpose, order)),
            None => drop(orders.0.remove(&purpose)),
        }
    }

    fn enter_receipt(&mut self, hash: &Digest) {
        self.enter(Entry::of_signer("note-receipt", Detail::Received(hash.0)));
    }

    fn enter_paid(&mut self, hash: &Digest, preimage: &Digest) {
        let note = PaymentNote { kind: NoteKind::Paid.into(), preimage: preimage.0.to_vec(), ..Default::default() };
        self.enter(Entry::of_payment("note-paid", hash.0, note));
    }

    fn lives(&self, record: u16) -> Option<&Lives> {
        match self.changed.get(&Name::Lives(record)) {
            Some(Record::Lives(_, lives)) => Some(lives),
            _ => self.records.lives.get(&record).map(|lives| &**lives),
        }
    }

    fn lives_mut(&mut self, record: u16) -> &mut Lives {
        match self.edit(Record::Lives(record, self.records.lives.get(&record).cloned().unwrap_or_default())) {
            Record::Lives(_, lives) => Arc::make_mut(lives),
            _ => unreachable!("a record's name includes its kind"),
        }
    }

    fn catalog(&self, record: u16) -> Option<&Catalog> {
        match self.changed.get(&Name::Catalog(record)) {
            Some(Record::Catalog(_, catalog)) => Some(catalog),
            _ => self.records.catalogs.get(&record).map(|catalog| &**catalog),
        }
    }

    fn set_catalog(&mut self, record: u16, catalog: Catalog) {
        self.set(Record::Catalog(record, Arc::new(catalog)));
    }

    fn fetched(&self, place: BatchLocation, key: Key) -> Option<&catalog::Entry> {
        let known = self.fetched.get(&(place, key));
        if known.is_none() {
            self.wanted.borrow_mut().insert((place, key));
        }
        known?.as_ref()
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

    fn channel_ids(&self) -> Vec<[u8; 32]> {
        self.channels().map(|(keys_id, _)| keys_id).collect()
    }

    fn bound(&self) -> Bound {
        self.records.bound
    }

    fn daily_orders_sat(&self) -> &BTreeMap<String, u64> {
        &self.records.daily_orders_sat
    }

    fn purses(&self) -> Option<LimitUsage> {
        match self.changed.get(&Name::Purses) {
            Some(Record::Purses(purses)) => Some(**purses),
            _ => self.records.purses.as_deref().copied(),
        }
    }

    fn set_purses(&mut self, purses: LimitUsage) {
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
