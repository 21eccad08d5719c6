//! The invoices and payments that `import-lnd` has copied. They come before the node's own, and keep LND's indexes.
//!
//! The node stores each as LND's message. A seal under the gateways' key keeps a replica from inventing a paid invoice.
//!
//! An AMP invoice is listed once. `SubscribeInvoices` reports each payment to it, with that payment's amount in
//! `amp_invoice_state`.

use std::{collections::BTreeMap, mem};

use aws_lc_rs::hmac;
use bitcoin::hashes::{Hash, sha256};
use holdfast_client::v1::{
    self, PaymentDirection,
    PaymentDirection::{Inbound, Outbound},
    PaymentStatus,
    find_imported_request::Start,
};
use holdfast_proto::node::{count, signed};
use prost::Message;
use tonic::Status;

use super::{
    convert::{bytes, timestamp, unsigned},
    proto::lnrpc::{self, InvoiceHtlcState, htlc_attempt::HtlcStatus, invoice::InvoiceState},
};
use crate::{contract::decode, gateway::Call, leader::ask, token::TokenKey};

/// What the node accepts.
const LARGEST_BODY: usize = 131_072;
/// The node accepts only indexes below this one.
const INDEX_LIMIT: u64 = 1 << 50;
/// LND gives an invoice this long if it names no expiry.
const DEFAULT_EXPIRY_S: i64 = 3600;

/// An entry of one of LND's two lists.
pub trait Listed: Message + Default + Clone {
    const DIRECTION: PaymentDirection;

    fn index(&self) -> u64;
    /// Everything but the body and the seal.
    fn head(&self) -> v1::ImportedRecord;
    /// The fields that a client books by. Protobuf has no fixed encoding for a map.
    fn sealed(&self) -> Vec<u8>;
    /// Returns the number of its state, or of an HTLC's, if a newer LND has added that one.
    fn unknown_state(&self) -> Option<i32>;
    /// Drops secrets and bulk.
    fn trim(&mut self);

    /// For one that LND has deleted while it was open.
    fn fail(&mut self);

    /// Whether it has succeeded, but its amount includes an HTLC that the payer can still take back.
    fn is_settling(&self) -> bool {
        false
    }

    /// What to show of it if its seal is wrong.
    fn unproven(self) -> Self {
        self
    }

    /// Adds the fields that follow from the sealed ones, and that an older LND or import has left out.
    fn completed(self) -> Self {
        self
    }

    /// Cancels an unpaid invoice that had expired by this time. LND must have reported it as unpaid since.
    fn expire(&mut self, _at_s: i64) {}

    /// Takes the new index that the node gives to an invoice that LND has settled after the switch.
    fn with_settle_index(self, _index: u64) -> Self {
        self
    }

    /// Returns a record for each payment that has a settle index of its own.
    fn settlements(&self, _key: &hmac::Key) -> Vec<v1::ImportedRecord> {
        Vec::new()
    }

    /// Returns all records for this entry, or the reason why the node would refuse them.
    fn into_records(self, key: &hmac::Key) -> Result<Vec<v1::ImportedRecord>, &'static str> {
        if !(1..INDEX_LIMIT).contains(&self.index()) {
            return Err("its index is out of range");
        }
        let mut records = self.settlements(key);
        records.push(self.into_record(key));
        for record in &records {
            if bytes(&record.payment_hash).len() != 32 {
                return Err("its hash is not 32 bytes long");
            }
            if record.settle_index >= signed(INDEX_LIMIT) {
                return Err("its settle index is out of range");
            }
            if record.body.len() > LARGEST_BODY {
                return Err("it is larger than 128 KiB");
            }
        }
        Ok(records)
    }

    fn into_record(mut self, key: &hmac::Key) -> v1::ImportedRecord {
        self.trim();
        let seal = hmac::sign(key, &self.sealed()).as_ref().to_vec();
        v1::ImportedRecord { body: self.encode_to_vec(), seal, ..self.head() }
    }
}

pub fn key(of_tokens: &TokenKey) -> hmac::Key {
    of_tokens.derive("holdfast imported history")
}

/// Whether LND no longer accepts a payment for the invoice at this time.
pub fn has_expired(invoice: &lnrpc::Invoice, at_s: i64) -> bool {
    // A spontaneous payment has no expiry, and nothing is left to wait for once it is settled.
    let is_default = invoice.expiry == 0 && invoice.state() == InvoiceState::Open;
    invoice.creation_date.saturating_add(if is_default { DEFAULT_EXPIRY_S } else { invoice.expiry }) <= at_s
}

/// The node stores records by hash, but LND lists none for a spontaneous AMP invoice, or for one payment to an AMP invoice.
fn substitute_hash(kind: &str, index: u64) -> String {
    sha256::Hash::hash(format!("imported AMP {kind} {index}").as_bytes()).to_string()
}

impl Listed for lnrpc::Invoice {
    const DIRECTION: PaymentDirection = Inbound;

    fn index(&self) -> u64 {
        self.add_index
    }

    fn head(&self) -> v1::ImportedRecord {
        let status = match self.state() {
            InvoiceState::Open => PaymentStatus::Pending,
            // A preimage that is out does not yet mean that LND gets the money.
            InvoiceState::Accepted | InvoiceState::PendingSettle => PaymentStatus::Held,
            // It can be paid again.
            InvoiceState::Settled if self.is_amp => PaymentStatus::Pending,
            InvoiceState::Settled => PaymentStatus::Succeeded,
            InvoiceState::Canceled => PaymentStatus::Failed,
        };
        v1::ImportedRecord {
            direction: Inbound.into(),
            payment_hash: match self.is_amp && self.r_hash.is_empty() {
                true => substitute_hash("invoice", self.add_index),
                false => hex::encode(&self.r_hash),
            },
            status: status.into(),
            index: signed(self.add_index),
            settle_index: signed(self.settle_index),
            create_time: timestamp(unsigned(self.creation_date)),
            ..Default::default()
        }
    }

    fn sealed(&self) -> Vec<u8> {
        let mut plain = self.clone();
        plain.features.clear();
        // A gateway of version 0.9 drops this field, and must get the same seal.
        plain.preimage_released = false;
        let records = plain.htlcs.iter_mut().map(|htlc| BTreeMap::from_iter(htlc.custom_records.drain()));
        let records = serde_json::json!(records.collect::<Vec<_>>()).to_string();
        let sets = BTreeMap::from_iter(plain.amp_invoice_state.drain());
        let mut sealed = [b"invoice", &plain.encode_length_delimited_to_vec()[..], records.as_bytes()].concat();
        for (id, set) in sets {
            sealed.extend(id.encode_length_delimited_to_vec());
            sealed.extend(set.encode_length_delimited_to_vec());
        }
        sealed
    }

    fn unknown_state(&self) -> Option<i32> {
        let of_htlc = self.htlcs.iter().map(|htlc| htlc.state).find(|it| InvoiceHtlcState::try_from(*it).is_err());
        InvoiceState::try_from(self.state).is_err().then_some(self.state).or(of_htlc)
    }

    fn is_settling(&self) -> bool {
        let is_open = |htlc: &lnrpc::InvoiceHtlc| {
            matches!(htlc.state(), InvoiceHtlcState::Accepted | InvoiceHtlcState::PendingSettle)
        };
        self.state() == InvoiceState::Settled && self.htlcs.iter().any(is_open)
    }

    fn completed(mut self) -> Self {
        self.preimage_released |= self.state() == InvoiceState::Settled && !self.is_amp;
        self
    }

    fn trim(&mut self) {
        // The payment of an offer has no payment request, which clients accept only in a keysend.
        self.is_keysend |= self.bolt12_detail.take().is_some();
        if self.state() != InvoiceState::Settled {
            self.r_preimage.clear();
        }
        if self.encoded_len() > LARGEST_BODY {
            self.htlcs.clear();
        }
        // The settlements still have each payment.
        if self.encoded_len() > LARGEST_BODY {
            self.amp_invoice_state.clear();
        }
    }

    fn expire(&mut self, at_s: i64) {
        if self.state() == InvoiceState::Open && has_expired(self, at_s) {
            self.set_state(InvoiceState::Canceled);
        }
    }

    fn with_settle_index(mut self, index: u64) -> Self {
        if (1..index).contains(&self.settle_index) {
            let sets = self.amp_invoice_state.values_mut().filter(|set| set.settle_index == self.settle_index);
            sets.for_each(|set| set.settle_index = index);
            self.settle_index = index;
        }
        self
    }

    /// LND's stream repeats an AMP invoice for each payment, with only that payment's HTLCs. Index 0 keeps these out of lists.
    fn settlements(&self, key: &hmac::Key) -> Vec<v1::ImportedRecord> {
        let mut bare = self.clone();
        let mut htlcs = BTreeMap::<_, Vec<_>>::new();
        for htlc in mem::take(&mut bare.htlcs) {
            if let Some(amp) = &htlc.amp {
                htlcs.entry(hex::encode(&amp.set_id)).or_default().push(htlc);
            }
        }
        let sets = mem::take(&mut bare.amp_invoice_state).into_iter().filter(|(_, set)| set.settle_index > 0);
        let record = |(id, set): (String, lnrpc::AmpInvoiceState)| {
            let invoice = Self {
                settle_index: set.settle_index,
                settle_date: set.settle_time,
                htlcs: htlcs.remove(&id).unwrap_or_default(),
                amp_invoice_state: [(id, set)].into(),
                ..bare.clone()
            };
            v1::ImportedRecord {
                payment_hash: substitute_hash("payment", invoice.settle_index),
                status: PaymentStatus::Succeeded.into(),
                index: 0,
                ..invoice.into_record(key)
            }
        };
        sets.map(record).collect()
    }

    fn fail(&mut self) {
        self.set_state(InvoiceState::Canceled);
        self.htlcs.clear();
    }

    fn unproven(self) -> Self {
        let Self { r_hash, add_index, creation_date, .. } = self;
        // Clients reject a whole list if an entry other than a keysend lacks its payment request.
        Self { r_hash, add_index, creation_date, is_keysend: true, ..Self::default() }
    }
}

impl Listed for lnrpc::Payment {
    const DIRECTION: PaymentDirection = Outbound;

    fn index(&self) -> u64 {
        self.payment_index
    }

    fn head(&self) -> v1::ImportedRecord {
        let status = match self.status() {
            lnrpc::payment::PaymentStatus::Succeeded => PaymentStatus::Succeeded,
            lnrpc::payment::PaymentStatus::Failed => PaymentStatus::Failed,
            _ => PaymentStatus::Pending,
        };
        v1::ImportedRecord {
            direction: Outbound.into(),
            payment_hash: self.payment_hash.clone(),
            status: status.into(),
            index: signed(self.payment_index),
            create_time: timestamp(unsigned(self.creation_date)),
            ..Default::default()
        }
    }

    fn sealed(&self) -> Vec<u8> {
        [b"payment", &Self { htlcs: vec![], ..self.clone() }.encode_to_vec()[..]].concat()
    }

    fn unknown_state(&self) -> Option<i32> {
        lnrpc::payment::PaymentStatus::try_from(self.status).is_err().then_some(self.status)
    }

    fn fail(&mut self) {
        self.set_status(lnrpc::payment::PaymentStatus::Failed);
        self.set_failure_reason(lnrpc::PaymentFailureReason::FailureReasonError);
        self.htlcs.clear();
    }

    fn trim(&mut self) {
        self.htlcs.retain(|attempt| attempt.status() != HtlcStatus::Failed);
        if self.encoded_len() > LARGEST_BODY {
            self.htlcs.clear();
        }
    }
}

/// Some entries, and where the imported ones end.
#[derive(Default)]
pub struct Found<T> {
    pub entries: Vec<T>,
    pub last_index: i64,
    pub last_settle_index: i64,
    pub last_late_settle_index: i64,
    pub payment_count: i64,
}

/// A token with a scope has no history from before.
pub async fn ask<T: Listed>(call: &Call, query: v1::FindImportedRequest) -> Result<Found<T>, Status> {
    if call.token.scope.is_some() {
        return Ok(Found::default());
    }
    let query = v1::FindImportedRequest { direction: T::DIRECTION.into(), ..query };
    let found = ask!(call.quickly(), find_imported, query).await?;
    let key = call.gateway.receiving.as_ref().map(|_| key(&call.gateway.access.key));
    let entries = found.records.into_iter().map(|record| open(record, key.as_ref())).collect::<Result<_, _>>()?;
    let v1::FindImportedResponse { last_index, last_settle_index, last_late_settle_index, payment_count, .. } = found;
    Ok(Found { entries, last_index, last_settle_index, last_late_settle_index, payment_count })
}

fn open<T: Listed>(record: v1::ImportedRecord, key: Option<&hmac::Key>) -> Result<T, Status> {
    let entry: T = decode(record.body.into())?;
    let is_proven = key.is_none_or(|key| hmac::verify(key, &entry.sealed(), &record.seal).is_ok());
    Ok(if is_proven { entry.with_settle_index(unsigned(record.settle_index)).completed() } else { entry.unproven() })
}

/// Returns the cancelled form of an unpaid invoice that LND no longer lists. LND deletes only those that it has cancelled.
pub fn cancel_deleted(record: &v1::ImportedRecord, key: &hmac::Key, at_s: i64) -> Option<v1::ImportedRecord> {
    let mut invoice = lnrpc::Invoice::decode(&record.body[..]).ok()?;
    hmac::verify(key, &invoice.sealed(), &record.seal).ok()?;
    invoice.expire(at_s);
    (invoice.state() == InvoiceState::Canceled).then(|| invoice.into_record(key))
}

pub async fn by_hash<T: Listed>(call: &Call, hash: &str) -> Result<Option<T>, Status> {
    let query = v1::FindImportedRequest { payment_hash: hash.to_owned(), limit: 1, ..Default::default() };
    let found = ask::<T>(call, query).await?.entries.pop();
    Ok(found.filter(|entry| bytes(&entry.head().payment_hash) == bytes(hash)))
}

/// Up to `length` entries, from the query's start on and in its order.
pub async fn list<T: Listed>(
    call: &Call,
    mut query: v1::FindImportedRequest,
    length: usize,
) -> Result<Found<T>, Status> {
    let mut all = Vec::new();
    loop {
        query.limit = count((length - all.len()).max(100));
        let mut page = ask::<T>(call, query.clone()).await?;
        let before = query.start;
        // A replica could repeat a sealed entry.
        for entry in page.entries.drain(..) {
            query.start = Some(match (query.start, signed(entry.index())) {
                (Some(Start::BeforeIndex(last)), index) if index < last => Start::BeforeIndex(index),
                (Some(Start::AfterIndex(last)), index) if index > last => Start::AfterIndex(index),
                _ => continue,
            });
            all.push(entry);
        }
        if query.start == before || all.len() >= length {
            all.truncate(length);
            return Ok(Found { entries: all, ..page });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seal_covers_each_amp_payment_and_no_number_of_them_is_too_large() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"the gateways' key");
        let set =
            |index: u64| (format!("{index:064}"), lnrpc::AmpInvoiceState { settle_index: index, ..Default::default() });
        let invoice = |payments: u64| lnrpc::Invoice {
            add_index: 1,
            is_amp: true,
            state: InvoiceState::Settled.into(),
            amp_invoice_state: (1..=payments).map(set).collect(),
            ..Default::default()
        };
        let opened = |record| open::<lnrpc::Invoice>(record, Some(&key)).unwrap();
        assert_eq!(opened(invoice(20).into_record(&key)), invoice(20));
        let forged = v1::ImportedRecord { body: invoice(21).encode_to_vec(), ..invoice(20).into_record(&key) };
        assert!(opened(forged).amp_invoice_state.is_empty());
        assert_eq!(invoice(3000).into_records(&key).unwrap().len(), 3001);
    }

    #[test]
    fn a_deleted_invoice_is_cancelled_once_it_has_expired_unless_its_seal_is_wrong() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"the gateways' key");
        let record = lnrpc::Invoice { creation_date: 100, expiry: 60, ..Default::default() }.into_record(&key);
        assert_eq!(cancel_deleted(&record, &key, 159), None);
        assert_eq!(cancel_deleted(&record, &key, 160).unwrap().status(), PaymentStatus::Failed);
        assert_eq!(cancel_deleted(&v1::ImportedRecord { seal: vec![], ..record }, &key, 160), None);
    }

    #[test]
    fn an_invoice_that_a_replica_has_changed_is_shown_as_unpaid() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"the gateways' key");
        let unpaid =
            lnrpc::Invoice { r_hash: vec![1; 32], r_preimage: vec![2; 32], add_index: 7, ..Default::default() };
        let paid = lnrpc::Invoice { state: InvoiceState::Settled.into(), amt_paid_msat: 9, ..unpaid.clone() };
        let opened = |record| open::<lnrpc::Invoice>(record, Some(&key)).unwrap();
        assert_eq!(opened(paid.clone().into_record(&key)), lnrpc::Invoice { preimage_released: true, ..paid.clone() });
        assert_eq!(lnrpc::Invoice { is_amp: true, ..paid.clone() }.head().status(), PaymentStatus::Pending);
        assert!(opened(unpaid.clone().into_record(&key)).r_preimage.is_empty());
        let forged = opened(v1::ImportedRecord { body: paid.encode_to_vec(), ..unpaid.into_record(&key) });
        assert_eq!((forged.state(), forged.amt_paid_msat, forged.add_index), (InvoiceState::Open, 0, 7));
        assert!(forged.is_keysend && forged.payment_request.is_empty());
    }

    #[test]
    fn an_expired_invoice_whose_claim_is_pending_stays_held() {
        let mut invoice = lnrpc::Invoice { state: 4, creation_date: 100, expiry: 60, ..Default::default() };
        invoice.expire(1000);
        assert_eq!((invoice.head().status(), invoice.unknown_state()), (PaymentStatus::Held, None));
        assert_eq!(lnrpc::Invoice { state: 5, ..invoice }.unknown_state(), Some(5));
        assert_eq!(lnrpc::Payment { status: 5, ..Default::default() }.unknown_state(), Some(5));
    }

    #[test]
    fn a_settled_invoice_is_settling_until_its_last_htlc_has_ended() {
        let with_second_htlc = |state| lnrpc::Invoice {
            state: InvoiceState::Settled.into(),
            htlcs: [1, state].map(|state| lnrpc::InvoiceHtlc { state, ..Default::default() }).into(),
            ..Default::default()
        };
        let invoices = [0, 1, 2, 3, 4].map(with_second_htlc);
        assert_eq!(invoices.each_ref().map(Listed::is_settling), [true, false, false, true, false]);
        assert!(invoices.iter().all(|invoice| invoice.unknown_state().is_none()));
        assert_eq!(with_second_htlc(5).unknown_state(), Some(5));
    }

    #[test]
    fn the_payment_of_an_offer_is_a_keysend_whose_seal_needs_no_new_field() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"the gateways' key");
        let paid = lnrpc::Invoice { state: InvoiceState::Settled.into(), ..Default::default() };
        let bolt12_detail = Some(lnrpc::OfferInvoiceDetail { quantity: 2, ..Default::default() });
        let record = lnrpc::Invoice { bolt12_detail, preimage_released: true, ..paid.clone() }.into_record(&key);
        assert_eq!(record.seal, lnrpc::Invoice { is_keysend: true, ..paid }.into_record(&key).seal);
        let shown = open::<lnrpc::Invoice>(record, Some(&key)).unwrap();
        assert!(shown.is_keysend && shown.preimage_released && shown.state() == InvoiceState::Settled);
    }
}
