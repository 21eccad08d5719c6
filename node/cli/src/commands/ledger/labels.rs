//! Finds the operator's label for an entry of the ledger.

use std::collections::HashMap;

use holdfast_proto::node::v1::{self, LedgerEntryKind as Kind};

use crate::{
    cluster::{Call, Client, Cluster, pages},
    failure::Failure,
};

pub struct Labels {
    /// By id, and whether it is inbound: a node can pay itself.
    payments: HashMap<(String, bool), String>,
    /// By address, txid or output.
    wallet: HashMap<String, String>,
}

impl Labels {
    pub async fn fetch(cluster: &Cluster) -> Result<Self, Failure> {
        let payments = pages(async |page_token: String| {
            let request = v1::ListPaymentsRequest { page_size: 1000, page_token, ..Default::default() };
            let call = async |mut c: Client| c.list_payments(request.clone()).await;
            let list = cluster.on_leader(Call::Quick(None), call).await?;
            let labelled = list.payments.into_iter().filter(|payment| !payment.label.is_empty()).map(|payment| {
                let is_inbound = payment.direction() == v1::PaymentDirection::Inbound;
                ((payment.payment_id, is_inbound), payment.label)
            });
            Ok((labelled.collect::<Vec<_>>(), list.next_page_token))
        });
        let labels = pages(async |page_token: String| {
            let request = v1::ListLabelsRequest { page_token, ..Default::default() };
            let call = async |mut c: Client| c.list_labels(request.clone()).await;
            let list = cluster.on_leader(Call::Quick(None), call).await?;
            Ok((list.labels, list.next_page_token))
        });
        let mut wallet: HashMap<_, _> = labels.await?.into_iter().map(|label| (label.reference, label.label)).collect();
        let of_addresses = pages(async |page_token: String| {
            let request = v1::ListTransactionsRequest { page_token, ..Default::default() };
            let call = async |mut c: Client| c.list_transactions(request.clone()).await;
            let list = cluster.on_leader(Call::Quick(None), call).await?;
            let mut labelled = Vec::new();
            for v1::Transaction { txid, outputs, .. } in &list.transactions {
                for (vout, output) in outputs.iter().enumerate() {
                    labelled.extend(wallet.get(&output.address).map(|label| (format!("{txid}:{vout}"), label.clone())));
                }
            }
            Ok((labelled, list.next_page_token))
        })
        .await?;
        for (output, label) in of_addresses {
            wallet.entry(output).or_insert(label);
        }
        Ok(Self { payments: payments.await?.into_iter().collect(), wallet })
    }

    /// Returns today's label, or else what the entry itself says about its purpose.
    pub fn of<'a>(&'a self, entry: &'a v1::LedgerEntry) -> Option<&'a str> {
        let booked = if !entry.label.is_empty() {
            entry.label.as_str()
        } else if entry.rebalance {
            "rebalance"
        } else if entry.change_msat < 0 {
            entry.idempotency_key.as_str()
        } else {
            ""
        };
        self.current(entry).map(String::as_str).or((!booked.is_empty()).then_some(booked))
    }

    /// An output has its own label, or else that of its address, or else that of its transaction.
    fn current(&self, entry: &v1::LedgerEntry) -> Option<&String> {
        let (reference, kind) = (&entry.reference, entry.kind());
        match kind {
            Kind::Received | Kind::Sent | Kind::RoutingFee => {
                self.payments.get(&(reference.clone(), kind == Kind::Received))
            }
            _ => self.wallet.get(reference).or_else(|| self.wallet.get(reference.split_once(':')?.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_without_a_label_of_today_explains_itself() {
        let labels = Labels { payments: [(("new".into(), false), "renamed".into())].into(), wallet: HashMap::new() };
        for (reference, label, rebalance, change_msat, expected) in [
            ("new", "rent", true, -1, Some("renamed")),
            ("old", "rent", true, -1, Some("rent")),
            ("old", "", true, -1, Some("rebalance")),
            ("old", "", false, -1, Some("payout-17")),
            ("old", "", false, 1, None),
        ] {
            let entry = v1::LedgerEntry {
                kind: Kind::Sent.into(),
                reference: reference.into(),
                idempotency_key: "payout-17".into(),
                label: label.into(),
                rebalance,
                change_msat,
                ..Default::default()
            };
            assert_eq!(labels.of(&entry), expected);
        }
    }
}
