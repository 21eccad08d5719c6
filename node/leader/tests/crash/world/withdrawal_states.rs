//! A repeated withdrawal gets a definite answer, whatever is stored under its key.

use bitcoin::{Txid, hashes::Hash};
use holdfast_model::{KeyKind, KeyRow};
use holdfast_onchain::withdrawals::record::{Status, Withdrawal, failure_mark};
use holdfast_proto::{error::Error, node::v1, rule::Rule};
use holdfast_requests::{
    calls::{
        idempotency::{Key, fingerprint},
        pending::{PendingSend, SendDetails},
    },
    spend::Permit,
};

use super::{
    World,
    withdrawals::{AMOUNT_SAT, payee, request, transaction},
};

/// The hash of another request.
const OTHER: [u8; 32] = [7; 32];

/// The columns of [`ANSWERS`]: the record of a wait for approval.
const RECORDS: [&str; 8] = ["none", "waiting", "approved", "failing", "failed", "unknown", "sent", "other"];

/// By the key's row in the database, and by the pending transaction. A dash marks facts that no commit can store. The
/// first entry has a dash too, because that request is no repeat.
const ANSWERS: [&str; 12] = [
    "none   none  | -      waits  waits  failed failed doubt  repeat taken",
    "none   own   | repeat repeat repeat -      -      repeat repeat repeat",
    "none   other | taken  taken  taken  -      taken  taken  taken  taken",
    "paid   none  | sent   sent   sent   sent   sent   sent   sent   sent",
    "paid   own   | sent   sent   sent   -      sent   sent   sent   sent",
    "paid   other | sent   sent   sent   -      sent   sent   sent   sent",
    "closed none  | denied -      -      -      failed -      -      -",
    "closed own   | denied -      -      -      failed -      -      -",
    "closed other | denied -      -      -      failed -      -      -",
    "other  none  | taken  taken  taken  taken  taken  taken  taken  taken",
    "other  own   | taken  taken  taken  -      taken  taken  taken  taken",
    "other  other | taken  taken  taken  -      taken  taken  taken  taken",
];

#[test]
fn each_combination_of_stored_facts_has_its_answer() {
    let mut world = World::with_ordered_withdrawal();
    let first = world.witness(world.withdrawal()).unwrap();
    let mut cases = Vec::new();
    for line in ANSWERS {
        let (facts, answers) = line.split_once('|').unwrap();
        let (row, pending) = facts.split_once(' ').map(|(row, pending)| (row, pending.trim())).unwrap();
        assert_eq!(answers.split_whitespace().count(), RECORDS.len());
        for (record, answer) in RECORDS.into_iter().zip(answers.split_whitespace()).filter(|(_, it)| *it != "-") {
            let key = format!("key {row}, pending {pending}, record {record}");
            world.store_row(&key, row, first.txid.parse().unwrap());
            world.store_pending(&key, pending, &first);
            world.store_record(&key, record);
            cases.push((key, answer));
        }
    }
    let (onchain, keys) = (world.ours.node.onchain.clone(), cases.iter().map(|(key, _)| key.clone()));
    let repeats = keys.collect::<Vec<_>>().into_iter().map(move |idempotency_key| {
        let onchain = onchain.clone();
        let request = v1::SendCoinsRequest { idempotency_key, send_when_approved: true, ..request() };
        async move { onchain.send(Permit::for_test(), request).await }
    });
    let answers = world.witness(futures::future::join_all(repeats));
    for ((key, expected), answer) in cases.iter().zip(answers) {
        assert_eq!(kind(&answer, &first), *expected, "{key}: {answer:?}");
    }
}

fn kind(answer: &Result<v1::SendCoinsResponse, Error>, first: &v1::SendCoinsResponse) -> &'static str {
    match answer {
        Ok(sent) if sent == first => "sent",
        Ok(sent) if sent.waiting.is_some() => "waits",
        Err(Error::Unavailable { .. }) => "repeat",
        Err(Error::MayBeDone { rule: Rule::KeyInUse, .. }) => "taken",
        Err(Error::Refused { rule: Rule::Cancelled, .. }) => "failed",
        Err(Error::Refused { rule: Rule::Denied, .. }) => "denied",
        Err(Error::MayBeDone { .. }) => "doubt",
        _ => "something else",
    }
}

/// The hash that every release has stored for [`request`].
fn own() -> [u8; 32] {
    fingerprint(&[b"onchain".as_slice(), payee().script_pubkey().as_bytes(), &AMOUNT_SAT.to_be_bytes()])
}

impl World {
    fn store_row(&self, key: &str, kind: &str, txid: Txid) {
        let mark = failure_mark(&hex::encode(own()));
        let row = match kind {
            "paid" => KeyRow { request: own(), payment_id: txid.to_byte_array(), kind: KeyKind::Transaction },
            "closed" => KeyRow { request: mark, payment_id: mark, kind: KeyKind::FailedWithdrawal },
            "other" => KeyRow { request: OTHER, payment_id: txid.to_byte_array(), kind: KeyKind::Transaction },
            _ => return,
        };
        self.store.invoices.keys.lock().unwrap().insert(key.into(), row);
    }

    /// It counts as signed, so that no repeat changes it.
    fn store_pending(&self, key: &str, kind: &str, sent: &v1::SendCoinsResponse) {
        let request = match kind {
            "own" => own(),
            "other" => OTHER,
            _ => return,
        };
        let details = SendDetails { key: Some(Key { key: key.into(), request, former: vec![] }), ..Default::default() };
        let pending = PendingSend { tx: transaction(sent), coins: vec![], details, is_signed: true };
        self.ours.queue.with_state(|locked| pending.put(locked, &self.ours.node.payments.sending.accepted.kv));
    }

    fn store_record(&self, key: &str, kind: &str) {
        let (request, state, rule) = match kind {
            "waiting" => (own(), Status::Waiting, ""),
            "approved" => (own(), Status::Approved, ""),
            "failing" => (own(), Status::Waiting, "cancelled"),
            "failed" => (own(), Status::Failed, "cancelled"),
            "unknown" => (own(), Status::Unknown, ""),
            "sent" => (own(), Status::Sent, ""),
            "other" => (OTHER, Status::Waiting, ""),
            _ => return,
        };
        let record = Withdrawal {
            key: key.into(),
            request: hex::encode(request),
            state,
            rule: rule.into(),
            ..Default::default()
        };
        self.ours.queue.with_state(|locked| record.put(locked, &self.ours.node.payments.sending.accepted.kv));
    }
}
