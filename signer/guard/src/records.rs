//! The records in memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    sync::{Arc, LazyLock},
};

use holdfast_signer_rules::{
    RulesConfig,
    allowance::Spending,
    archive::catalog::Catalog,
    bound::{Bound, memory_limit::revoked_bytes, revoked::Revoked},
    chain::ChainView,
    channel::ChannelState,
    node::NodeState,
    orders::Orders,
    purses::{Grants, LimitUsage},
    quorum::Page,
    spending::{life::Lives, totals::Totals},
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    index::Index,
    seal::{Kind, Mac, Opened, Sealer},
    store::{Name, StoreError},
};

pub(super) static UNKNOWN: LazyLock<ChannelState> = LazyLock::new(ChannelState::default);

/// All records of a guard.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) node: Arc<NodeState>,
    pub(super) channels: HashMap<[u8; 32], Arc<ChannelState>>,
    pub(super) index: Index,
    pub(super) orders: BTreeMap<u16, Arc<Orders>>,
    pub(super) waiting: BTreeMap<u16, Arc<Page>>,
    pub(super) spending: Arc<Spending>,
    pub(super) chain: Arc<ChainView>,
    pub(super) purses: Option<Arc<LimitUsage>>,
    pub(super) grants: BTreeMap<u8, Arc<Grants>>,
    pub(super) lives: BTreeMap<u16, Arc<Lives>>,
    pub(super) catalogs: BTreeMap<u16, Arc<Catalog>>,
    pub(super) totals: Option<Arc<Totals>>,
    /// Without the empty ones.
    pub(super) revoked: BTreeMap<([u8; 32], u64), Arc<Revoked>>,
    /// These are the signer's own, and not stored.
    pub(super) bound: Bound,
    pub(super) daily_orders_sat: Arc<BTreeMap<String, u64>>,
    /// For each page, when we have loaded the times that other signers gave its orders.
    pub(super) heard_ms: BTreeMap<u16, BTreeMap<Stamp, u64>>,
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
    Purses(Arc<LimitUsage>),
    Grants(u8, Arc<Grants>),
    Lives(u16, Arc<Lives>),
    Catalog(u16, Arc<Catalog>),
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
            Self::Catalog(record, _) => Name::Catalog(*record),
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
            Self::Catalog(_, catalog) => sealer.seal(kind, number, &**catalog),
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
            Name::Catalog(record) => {
                content(sealer, &name, sealed).map(|(catalog, mac)| (Self::Catalog(record, catalog), mac))?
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
            catalogs: BTreeMap::new(),
            totals: None,
            revoked: BTreeMap::new(),
            bound: Bound::of(&RulesConfig::default()),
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
            Name::Catalog(record) => Record::Catalog(*record, Arc::clone(self.catalogs.get(record)?)),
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
            Record::Catalog(record, catalog) => {
                self.catalogs.insert(record, catalog).map(|before| Record::Catalog(record, before))
            }
            Record::Totals(totals) => self.totals.replace(totals).map(Record::Totals),
            Record::Chain(chain) => Some(Record::Chain(mem::replace(&mut self.chain, chain))),
            Record::Revoked(keys_id, page, revoked) => {
                self.index.bytes += revoked_bytes(revoked.0.len());
                let before = match revoked.0.is_empty() {
                    true => self.revoked.remove(&(keys_id, page)),
                    false => self.revoked.insert((keys_id, page), revoked),
                };
                self.index.bytes -= revoked_bytes(before.as_ref().map_or(0, |before| before.0.len()));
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
            Before::None(Name::Catalog(record)) => drop(self.catalogs.remove(&record)),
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
        self.index.replace(keys_id, before, next);
    }
}

/// The value that a change replaced.
pub(super) enum Before {
    Record(Record),
    None(Name),
}
