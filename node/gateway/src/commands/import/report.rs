//! Tells what an import has skipped or left open.

use std::collections::BTreeMap;

use holdfast_client::{
    Node,
    v1::{self, PaymentDirection, PaymentStatus, find_imported_request::Start},
};
use holdfast_input::value::printable;
use prost::Message;
use serde::Serialize;
use serde_json::json;

use super::{Failure, of_node};
use crate::lnd::{imported::has_expired, proto::lnrpc};

/// Of the hashes in each list.
const MOST_NAMED: usize = 20;

/// Payments, and invoices with a held payment, by their hashes.
pub type InFlight = BTreeMap<(PaymentDirection, String), v1::ImportedRecord>;

/// What can still change at LND.
#[derive(Default)]
pub struct Open {
    pub in_flight: InFlight,
    /// The hashes of the invoices that can still be paid.
    payable: Vec<String>,
    /// The invoices that were open at their last import and have expired since, by their hashes.
    pub expired: BTreeMap<String, v1::ImportedRecord>,
}

impl Open {
    /// An invoice counts unless it had expired by `at_s`.
    pub async fn read(node: &Node, at_s: i64) -> Result<Self, Failure> {
        let mut open = Self::default();
        for direction in [PaymentDirection::Outbound, PaymentDirection::Inbound] {
            let mut query = v1::FindImportedRequest {
                direction: direction.into(),
                statuses: vec![PaymentStatus::Pending.into(), PaymentStatus::Held.into()],
                limit: i32::MAX,
                ..Default::default()
            };
            loop {
                let found = node.call(&query, |mut client, query| async move { client.find_imported(query).await });
                let records = found.await.map_err(of_node)?.records;
                let Some(last) = records.last() else { break };
                query.start = Some(Start::AfterIndex(last.index));
                records.into_iter().for_each(|record| open.add(record, at_s));
            }
        }
        Ok(open)
    }

    fn add(&mut self, record: v1::ImportedRecord, at_s: i64) {
        let is_payable = |it: lnrpc::Invoice| !has_expired(&it, at_s);
        match (record.direction(), record.status()) {
            (PaymentDirection::Inbound, PaymentStatus::Pending) => {
                if Message::decode(&record.body[..]).is_ok_and(is_payable) {
                    self.payable.push(record.payment_hash);
                } else {
                    self.expired.insert(record.payment_hash.clone(), record);
                }
            }
            (direction, _) => _ = self.in_flight.insert((direction, record.payment_hash.clone()), record),
        }
    }

    fn hashes(&self, direction: PaymentDirection) -> Vec<&String> {
        self.in_flight.keys().filter(|(its, _)| *its == direction).map(|(_, hash)| hash).collect()
    }
}

/// An entry of LND that the node cannot store.
#[derive(Serialize)]
pub struct Skipped {
    pub list: &'static str,
    pub index: u64,
    pub hash: String,
    pub reason: &'static str,
}

pub struct Report {
    pub invoices: u64,
    pub payments: u64,
    pub open: Open,
    /// The hashes of LND's BOLT 12 offers that can still be paid.
    pub offers: Vec<String>,
    /// The hashes in flight that LND no longer has.
    pub deleted: Vec<String>,
    pub skipped: Vec<Skipped>,
}

impl Report {
    pub fn text(&self, as_json: bool) -> String {
        let Self { invoices, payments, open, offers, deleted, skipped } = self;
        let [sent, held] = [PaymentDirection::Outbound, PaymentDirection::Inbound].map(|it| open.hashes(it));
        if as_json {
            let report = json!({
                "invoices": invoices,
                "payments": payments,
                "payments_in_flight": sent,
                "held_invoices": held,
                "payable_invoices": open.payable.len(),
                "payable_invoice_hashes": open.payable,
                "payable_offer_hashes": offers,
                "deleted_in_flight": deleted,
                "skipped": skipped,
            });
            return format!("{report:#}\n");
        }
        let list = |what: &str, hashes: Vec<&String>| {
            let named = hashes.iter().take(MOST_NAMED).map(|hash| format!("  {hash}\n"));
            [format!("{what}: {}\n", hashes.len())].into_iter().chain(named).collect::<String>()
        };
        let mut advice = Vec::new();
        if !deleted.is_empty() {
            advice.push(
                list("of these, deleted at LND", deleted.iter().collect())
                    + "if you know that one has failed, add --failed HASH",
            );
        } else if !open.in_flight.is_empty() || !open.payable.is_empty() {
            advice.push("these end at LND: run this command again when they have".to_owned());
        }
        if !offers.is_empty() {
            advice.push(
                list("offers that can still be paid", offers.iter().collect())
                    + "give their payers new ones, run `lncli disableoffer HASH` for each, and run this command again",
            );
        }
        if advice.is_empty() {
            advice.push("nothing is open at LND: if your software has stopped using it, switch now".to_owned());
        }
        let advice = advice.join("\n");
        let line = |Skipped { list, index, hash, reason }: &Skipped| {
            format!("skipped number {index} of the {list}, with the hash {}: {reason}\n", printable(hash))
        };
        format!(
            "imported {invoices} invoices and {payments} payments\n{}{}{}{}{advice}\n",
            skipped.iter().map(line).collect::<String>(),
            list("invoices that can still be paid", open.payable.iter().collect()),
            list("payments in flight", sent),
            list("invoices with a held payment", held)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_keeps_lnd_open() {
        let report = |offers| Report {
            invoices: 0,
            payments: 0,
            open: Open::default(),
            offers,
            deleted: vec![],
            skipped: vec![],
        };
        assert!(report(vec![]).text(false).contains("nothing is open"));
        let with_offer = report(vec!["ab12".into()]);
        let said = with_offer.text(false);
        assert!(
            said.contains("offers that can still be paid: 1\n  ab12\n") && !said.contains("nothing is open"),
            "{said}"
        );
        assert!(with_offer.text(true).contains("ab12"));
    }
}
