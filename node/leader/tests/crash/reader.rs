//! What our node reads from the store while it runs: the rows of its invoices and payments.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Mutex,
    time::UNIX_EPOCH,
};

use async_trait::async_trait;
use bitcoin::Txid;
use holdfast_model::{
    Caches, ChannelRow, Direction, ForwardFilter, ForwardRow, ForwardTotals, KeyRow, LedgerBalances, MonitorKey,
    MovedCommitments, NotCached, OfferRow, Opening, Page, PartRow, PaymentChange, PaymentFilter, PaymentRow,
    PaymentStatus, ReadError, Reader, Recalled, SettledTransaction, TransactionPlace, TransactionRange,
    UnbookedPayment,
};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};

#[derive(Default)]
pub struct Invoices {
    /// By id, and by whether we pay.
    rows: Mutex<BTreeMap<([u8; 32], bool), PaymentRow>>,
    pub keys: Mutex<BTreeMap<String, KeyRow>>,
    /// The texts of our offers, by id.
    pub offers: Mutex<BTreeMap<[u8; 32], String>>,
    /// The rows of the keys whose attempt another has followed.
    failed_attempts: Mutex<BTreeMap<String, PaymentRow>>,
    pub settled: Mutex<BTreeMap<Txid, SettledTransaction>>,
    /// While it is set, each query for settled transactions fails.
    pub is_settled_away: Mutex<bool>,
    pub key_reads: Mutex<usize>,
    /// How many queries of any kind the node has made. Each is one statement in Postgres.
    pub reads: Mutex<u64>,
    pub histories: Mutex<BTreeMap<MonitorKey, History>>,
    /// How often the node has asked for a revoked commitment.
    pub recalls: Mutex<u64>,
}

/// The revoked commitments that have left a channel's monitor.
#[derive(Clone, Default)]
pub struct History {
    pub count: u64,
    pub rows: Vec<MovedCommitments>,
}

impl Invoices {
    pub fn back_up(&self) -> Self {
        let rows = Mutex::new(self.rows.lock().unwrap().clone());
        let failed_attempts = Mutex::new(self.failed_attempts.lock().unwrap().clone());
        let histories = Mutex::new(self.histories.lock().unwrap().clone());
        let settled = Mutex::new(self.settled.lock().unwrap().clone());
        Self {
            settled,
            rows,
            failed_attempts,
            histories,
            keys: Mutex::new(self.keys.lock().unwrap().clone()),
            ..Self::default()
        }
    }

    fn settled_where(
        &self,
        is_wanted: impl Fn(&SettledTransaction) -> bool,
    ) -> Result<Vec<SettledTransaction>, ReadError> {
        if *self.is_settled_away.lock().unwrap() {
            return Err(ReadError::Unavailable("the query has timed out".into()));
        }
        Ok(self.settled.lock().unwrap().values().filter(|row| is_wanted(row)).cloned().collect())
    }

    pub fn sent(&self, payment_id: [u8; 32]) -> Option<PaymentRow> {
        self.rows.lock().unwrap().get(&(payment_id, true)).cloned()
    }

    pub fn received(&self, payment_hash: [u8; 32]) -> Option<PaymentRow> {
        self.rows.lock().unwrap().get(&(payment_hash, false)).cloned()
    }

    pub fn apply(&self, change: &PaymentChange) {
        let PaymentChange { payment_id, payment_hash, direction, kind, status, amount_msat, sealed_preimage, .. } =
            *change;
        let updated_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let new = PaymentRow {
            payment_id,
            payment_hash,
            direction,
            kind,
            status,
            amount_msat,
            fee_msat: None,
            preimage: None,
            failure: None,
            obstacle: change.obstacle.clone(),
            invoice: change.invoice.clone(),
            offer: None,
            label: None,
            metadata: None,
            payer_note: None,
            cancel_height: None,
            created_ms: 0,
            updated_ms,
            sequence: 0,
            settle_sequence: None,
            awaits_receipt: false,
            sealed_preimage,
            custom_records: Default::default(),
            heights: None,
        };
        if (direction, status) == (Direction::Outbound, PaymentStatus::Pending)
            && let Some(failed) = self.sent(payment_id).filter(|row| row.status == PaymentStatus::Failed)
        {
            for (key, _) in self.keys.lock().unwrap().iter().filter(|(_, used)| used.payment_id == payment_id) {
                self.failed_attempts.lock().unwrap().entry(key.clone()).or_insert_with(|| failed.clone());
            }
        }
        let mut rows = self.rows.lock().unwrap();
        let row = rows.entry((payment_id, direction == Direction::Outbound)).or_insert(new);
        row.preimage = row.preimage.or(change.preimage);
        row.metadata = change.metadata.clone().or(row.metadata.take());
        // As in Postgres, a success is final. LDK fails the HTLCs of an old channel state even if they were paid since.
        if row.status != status && row.status != PaymentStatus::Succeeded {
            row.status = status;
            row.updated_ms = updated_ms;
        }
    }
}

fn unserved<T>() -> Result<T, ReadError> {
    panic!("the harness makes no call that reads this")
}

#[async_trait]
impl Reader for Invoices {
    async fn payment_in(&self, payment_id: [u8; 32], direction: Direction) -> Result<Option<PaymentRow>, ReadError> {
        *self.reads.lock().unwrap() += 1;
        Ok(self.rows.lock().unwrap().get(&(payment_id, direction == Direction::Outbound)).cloned())
    }

    async fn payments_with_id(&self, payment_id: [u8; 32]) -> Result<Vec<PaymentRow>, ReadError> {
        *self.reads.lock().unwrap() += 1;
        let rows = self.rows.lock().unwrap();
        Ok([false, true].into_iter().filter_map(|is_outbound| rows.get(&(payment_id, is_outbound)).cloned()).collect())
    }

    async fn revoked_commitment(&self, channel: MonitorKey, number: u64) -> Recalled {
        *self.recalls.lock().unwrap() += 1;
        let History { count, mut rows } = self.histories.lock().unwrap().get(&channel).cloned().unwrap_or_default();
        rows.retain(|row| row.numbers.contains(&number));
        match rows.is_empty() {
            false => Recalled::Rows(rows.into_iter().map(|row| row.bytes).collect()),
            true if number < count => Recalled::Lost,
            true => Recalled::NotMoved,
        }
    }

    /// The harness has no gateway that demands receipts.
    async fn needs_receipt(&self, _: [u8; 32]) -> Result<bool, ReadError> {
        *self.reads.lock().unwrap() += 1;
        Ok(false)
    }

    async fn is_imported(&self, _: [u8; 32], _: Direction) -> Result<bool, ReadError> {
        unserved()
    }

    /// Serves only the open or the held invoices, in one page.
    async fn payments(
        &self,
        _: u32,
        before: Option<u64>,
        filter: &PaymentFilter,
    ) -> Result<Vec<PaymentRow>, ReadError> {
        let status = filter.status.unwrap_or(PaymentStatus::Pending);
        let is_listed =
            |row: &&PaymentRow| before.is_none() && row.direction == Direction::Inbound && row.status == status;
        Ok(self.rows.lock().unwrap().values().filter(is_listed).cloned().collect())
    }

    async fn channel(&self, _: &[u8]) -> Result<Option<ChannelRow>, ReadError> {
        unserved()
    }

    async fn closed_channels(&self, _: Option<&[[u8; 32]]>, _: &Page<[u8; 32]>) -> Result<Vec<ChannelRow>, ReadError> {
        unserved()
    }

    async fn opening(&self, _: u128) -> Result<Option<Opening>, ReadError> {
        unserved()
    }

    async fn known_channels(&self, _: &[([u8; 32], [u8; 33])]) -> Result<HashSet<[u8; 32]>, ReadError> {
        unserved()
    }

    async fn record(&self, _: &str, _: &str) -> Result<Option<Vec<u8>>, ReadError> {
        unserved()
    }

    async fn unhashed_key(&self, hashed: &str) -> Result<Option<String>, ReadError> {
        *self.reads.lock().unwrap() += 1;
        let is_it = |key: &&String| *key != hashed && Scope::as_kind(key, OwnedKind::Transaction) == hashed;
        Ok(self.keys.lock().unwrap().keys().find(is_it).cloned())
    }

    async fn records(&self, _: &str) -> Result<Vec<(String, Vec<u8>)>, ReadError> {
        Ok(Vec::new())
    }

    async fn payment_key(&self, key: &str) -> Result<Option<KeyRow>, ReadError> {
        *self.reads.lock().unwrap() += 1;
        let row = self.keys.lock().unwrap().get(key).copied();
        *self.key_reads.lock().unwrap() += 1;
        Ok(row)
    }

    async fn attempt(&self, key: &str) -> Result<Option<PaymentRow>, ReadError> {
        let newest = self.payment_key(key).await?.and_then(|key| self.sent(key.payment_id));
        Ok(self.failed_attempts.lock().unwrap().get(key).cloned().or(newest))
    }

    async fn owner(&self, _: OwnedKind, _: [u8; 32]) -> Result<Option<Scope>, ReadError> {
        *self.reads.lock().unwrap() += 1;
        Ok(None)
    }

    /// The parts are only in the store, where the tests look for them.
    async fn part(&self, _: [u8; 32]) -> Result<Option<PartRow>, ReadError> {
        Ok(None)
    }

    async fn offer(&self, offer_id: [u8; 32]) -> Result<Option<OfferRow>, ReadError> {
        Ok(self.offers.lock().unwrap().get(&offer_id).map(|offer| OfferRow {
            offer_id,
            offer: offer.clone(),
            amount_msat: None,
            description: String::new(),
            label: None,
            expires_ms: None,
            disabled_ms: None,
            created_ms: 0,
            sequence: 0,
        }))
    }

    async fn forwards(&self, _: u32, _: Option<u64>, _: ForwardFilter<'_>) -> Result<Vec<ForwardRow>, ReadError> {
        unserved()
    }

    async fn forward_totals(&self, _: ForwardFilter<'_>) -> Result<ForwardTotals, ReadError> {
        unserved()
    }

    async fn ledger_balances(&self) -> Result<LedgerBalances, ReadError> {
        unserved()
    }

    async fn unbooked_payments(&self, _: Direction, _: &[[u8; 32]]) -> Result<Vec<UnbookedPayment>, ReadError> {
        unserved()
    }

    async fn settled(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        self.settled_where(|row| txids.contains(&row.txid))
    }

    async fn settled_relatives(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        let named = self.settled_where(|row| row.parents.iter().chain([&row.txid]).any(|id| txids.contains(id)))?;
        self.settled_where(|row| named.iter().any(|named| named.family == row.family))
    }

    async fn settled_places(&self, range: &TransactionRange) -> Result<Vec<TransactionPlace>, ReadError> {
        let places = self.settled_where(|_| true)?.into_iter().filter_map(|row| row.place);
        let mut places = Vec::from_iter(places.filter(|place| range.places.contains(place)));
        places.sort_by(|a, b| if range.oldest_first { b.cmp(a) } else { a.cmp(b) });
        places.truncate(range.limit);
        Ok(places)
    }
}

/// The harness has no network graph.
pub struct NoCaches;

#[async_trait]
impl Caches for NoCaches {
    async fn load(&self, _: &str) -> Option<Vec<u8>> {
        None
    }

    async fn store(&mut self, name: &str, _: Vec<u8>) -> Result<(), NotCached> {
        Err(NotCached(format!("the harness does not keep {name}")))
    }
}
