//! Keeps a token with a scope to what that scope has created. Both APIs ask the node through here.
//!
//! A call that this file does not name is refused, so a new one cannot leak another client's data.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use bitcoin::{
    Txid,
    hashes::{Hash, sha256},
};
use holdfast_client::v1::{self, OwnedKind, PaymentDirection, event::Subject};
use holdfast_input::value::pasted;
use holdfast_proto::{error::Error, node, rule::Rule, scope::Scope};
use hyper::body::Bytes;
use prost_reflect::{DynamicMessage, Value};
use tonic::{Code, Status};

use crate::{
    contract::{CONTRACT, decode, encode},
    feed::Entry,
    gateway::{Call, misuse},
};

/// These concern the money and the channels that all scopes share, or only create something.
const OPEN: &[&str] = &[
    "GetInfo",
    "GetLeader",
    "GetBalance",
    "QuoteFee",
    "GetSweeps",
    "ListPeers",
    "GetChannel",
    "ListChannels",
    "ListForwards",
    "DescribeGraph",
    "FindRoute",
    "PlanRoute",
    "Probe",
    "Decode",
    "CreateInvoice",
    "CreateOffer",
    "ClaimRefund",
    "PayInvoice",
    "PayOffer",
    "SendKeysend",
    "CreateRefund",
    "SendCoins",
];
/// The node checks this many ids in one call.
const AT_ONCE: usize = 1000;

/// Something that can belong to a scope, with its id in hex.
type Thing = (OwnedKind, String);

impl Call {
    /// Puts the token's scope before an idempotency key, unless it is there already.
    pub fn scope_key(&self, kind: OwnedKind, key: &mut String) -> Result<(), Status> {
        if let Some(scope) = &self.token.scope {
            *key = scoped_key(scope, kind, key).map_err(node::status)?;
        }
        Ok(())
    }

    /// The same for the key in a request. Calls that spend get theirs earlier, with their order.
    pub fn scope_request(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let kind = match method {
            _ if self.token.scope.is_none() => return Ok(request),
            "CreateInvoice" | "ClaimRefund" => OwnedKind::Invoice,
            "CreateOffer" => OwnedKind::Offer,
            "NewAddress" => OwnedKind::Address,
            "GetPayment" => OwnedKind::Spend,
            "BumpTransaction" | "CancelWithdrawal" | "GetWithdrawal" => OwnedKind::Transaction,
            _ => return Ok(request),
        };
        let descriptor = CONTRACT.get_message_by_name(&format!("holdfast.node.v1.{method}Request"));
        let request = descriptor.and_then(|descriptor| DynamicMessage::decode(descriptor, request).ok());
        let mut request = request.ok_or_else(|| Status::internal(format!("cannot read a request of {method}")))?;
        if let Some(Value::String(key)) = request.get_field_by_name_mut("idempotency_key") {
            self.scope_key(kind, key)?;
        }
        Ok(encode(&request))
    }

    /// Drops the events of other clients.
    pub async fn visible(&self, mut entries: Vec<Arc<Entry>>) -> Result<Vec<Arc<Entry>>, Status> {
        let Some(scope) = &self.token.scope else { return Ok(entries) };
        entries.retain(|entry| !matches!(&entry.event.subject, Some(Subject::Withdrawal(it)) if !is_of(scope, it)));
        entries.retain(|entry| entry.event.topic() != v1::EventTopic::Import);
        let subject = |entry: &Arc<Entry>| match &entry.event.subject {
            Some(Subject::Payment(it)) => Some(payment(it)),
            Some(Subject::Deposit(it)) => Some(address(&it.address)),
            Some(
                Subject::Channel(_)
                | Subject::Forward(_)
                | Subject::Transaction(_)
                | Subject::Leader(_)
                | Subject::Order(_)
                | Subject::Withdrawal(_),
            ) => None,
            _ => Some((OwnedKind::Unspecified, "0".repeat(64))),
        };
        Scoped { call: self, scope }.retain(&mut entries, subject).await?;
        Ok(entries)
    }
}

/// A hash would hide from the node that the key has the prefix of the other rail, on which it may have paid.
fn scoped_key(scope: &Scope, kind: OwnedKind, key: &str) -> Result<String, Error> {
    let scoped = scope.key(kind, key);
    let rails = [OwnedKind::Spend, OwnedKind::Transaction];
    if rails.contains(&kind) && !scoped.ends_with(key) && rails.iter().any(|rail| key.starts_with(&scope.prefix(*rail)))
    {
        let why = "this idempotency key has the prefix of the other kind of payment, Lightning or on-chain. Nothing more \
                   is paid: look that one up, with GetPayment or GetWithdrawal, before you refund or pay under a new key";
        return Err(Error::may_be_done(Rule::KeyInUse, why));
    }
    Ok(scoped)
}

pub struct Scoped<'a> {
    pub call: &'a Call,
    pub scope: &'a Scope,
}

impl Scoped<'_> {
    pub async fn ask(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        macro_rules! list {
            ($request:expr, $answer:ident.$items:ident, $thing:expr) => {{
                let mut list: v1::$answer = decode(self.call.unscoped(method, $request).await?)?;
                self.retain(&mut list.$items, $thing).await?;
                Ok(encode(&list))
            }};
        }
        let scope = self.scope.to_string();
        match method {
            "GetPayment" => self.payment(decode(request)?).await.map(|it| encode(&it)),
            // The filter in the request only saves work: the records of the owners decide.
            "ListPayments" => {
                let request = encode(&v1::ListPaymentsRequest { scope, ..decode(request)? });
                list!(request, ListPaymentsResponse.payments, |it| Some(payment(it)))
            }
            "ListInvoices" => {
                let request = encode(&v1::ListInvoicesRequest { scope, ..decode(request)? });
                list!(request, ListInvoicesResponse.invoices, |it| Some((OwnedKind::Invoice, it.payment_hash.clone())))
            }
            "ListOffers" => {
                list!(request, ListOffersResponse.offers, |it| Some((OwnedKind::Offer, it.offer_id.clone())))
            }
            "ListAddresses" => list!(request, ListAddressesResponse.addresses, |it| Some(address(&it.address))),
            "ListLabels" => list!(request, ListLabelsResponse.labels, |it| Some(on_chain(&it.reference))),
            "ListWithdrawals" => {
                let mut list: v1::ListWithdrawalsResponse = decode(self.call.unscoped(method, request).await?)?;
                list.withdrawals.retain(|it| is_of(self.scope, it));
                Ok(encode(&list))
            }
            // Their keys have got the scope's prefix.
            "CancelWithdrawal" | "GetWithdrawal" | "NewAddress" => self.call.unscoped(method, request).await,
            "ListTransactions" => {
                let mut list: v1::ListTransactionsResponse = decode(self.call.unscoped(method, request).await?)?;
                self.hide_labels(&mut list.transactions, |it| (it.txid.as_str(), &mut it.label)).await?;
                Ok(encode(&list))
            }
            "ListUtxos" => {
                let mut list: v1::ListUtxosResponse = decode(self.call.unscoped(method, request).await?)?;
                self.hide_labels(&mut list.utxos, |it| (it.outpoint.as_str(), &mut it.label)).await?;
                Ok(encode(&list))
            }
            "GetReceipts" => {
                let payment_hashes =
                    self.owned(OwnedKind::Invoice, decode::<v1::GetReceiptsRequest>(request)?.payment_hashes).await?;
                self.call.unscoped(method, encode(&v1::GetReceiptsRequest { payment_hashes })).await
            }
            _ => {
                if !OPEN.contains(&method) {
                    self.must_own(subject(method, request.clone())?).await?;
                }
                self.call.unscoped(method, request).await
            }
        }
    }

    async fn must_own(&self, (kind, id): Thing) -> Result<(), Status> {
        if self.owns((kind, id.clone())).await? {
            return Ok(());
        }
        // The database may have lost the invoice, and with it its owner.
        if kind == OwnedKind::Invoice {
            let direction = PaymentDirection::Inbound.into();
            let found = self.payment(v1::GetPaymentRequest { payment_id: id, direction, ..Default::default() }).await;
            if let Err(status) = found
                && status.code() != Code::NotFound
            {
                return Err(status);
            }
        }
        Err(self.unknown())
    }

    async fn payment(&self, mut request: v1::GetPaymentRequest) -> Result<v1::Payment, Status> {
        let found: v1::Payment = decode(self.call.unscoped("GetPayment", encode(&request)).await?)?;
        // A key has got the scope's prefix, and the database may have lost its row.
        let is_by_key = request.payment_id.is_empty() && found.direction() == PaymentDirection::Outbound;
        if is_by_key || self.owns(payment(&found)).await? {
            return Ok(found);
        }
        // Only a payment that the node has learned from the signers lacks these.
        let is_lost = found.create_time.is_none() || found.preimage.is_empty() && found.invoice.is_empty();
        if is_lost && found.status() == v1::PaymentStatus::Succeeded {
            let why = "the database has lost whose payment this is: look it up by its key, or with a macaroon without \
             a scope. An operator can give a deposit back to its scope with `holdfast database assign`";
            return Err(Status::unavailable(why));
        }
        if found.direction() != PaymentDirection::Outbound {
            return Err(self.unknown());
        }
        if request.direction() != PaymentDirection::Outbound
            && self.owns((OwnedKind::Invoice, found.payment_id.clone())).await?
        {
            request.set_direction(PaymentDirection::Inbound);
            return decode(self.call.unscoped("GetPayment", encode(&request)).await?);
        }
        // A client refunds after NOT_FOUND, and it may have sent this payment before its token had a scope.
        Err(match found.status() {
            v1::PaymentStatus::Failed => self.unknown(),
            _ => Status::permission_denied(format!("this payment was sent outside the scope {}", self.scope)),
        })
    }

    /// Keeps the items that are the scope's, and those that are nobody's.
    async fn retain<T>(&self, items: &mut Vec<T>, thing: fn(&T) -> Option<Thing>) -> Result<(), Status> {
        let things: Vec<Thing> = items.iter().filter_map(thing).collect();
        let kinds: BTreeSet<OwnedKind> = things.iter().map(|it| it.0).collect();
        let mut owned = HashSet::new();
        for kind in kinds {
            let ids: Vec<String> = things.iter().filter(|it| it.0 == kind).map(|it| it.1.clone()).collect();
            for ids in ids.chunks(AT_ONCE) {
                owned.extend(self.owned(kind, ids.to_vec()).await?.into_iter().map(|id| (kind, id)));
            }
        }
        items.retain(|item| thing(item).is_none_or(|thing| owned.contains(&thing)));
        Ok(())
    }

    /// Leaves only the labels of the scope's transactions. `fields` are an item's txid or outpoint, and its label.
    async fn hide_labels<T>(&self, items: &mut [T], fields: fn(&mut T) -> (&str, &mut String)) -> Result<(), Status> {
        let mut labels: Vec<(usize, Thing, String)> = Vec::new();
        for (index, item) in items.iter_mut().enumerate() {
            let (reference, label) = fields(item);
            if !label.is_empty() {
                labels.push((index, on_chain(reference.split(':').next().unwrap_or_default()), std::mem::take(label)));
            }
        }
        self.retain(&mut labels, |it| Some(it.1.clone())).await?;
        for (index, _, label) in labels {
            *fields(&mut items[index]).1 = label;
        }
        Ok(())
    }

    async fn owns(&self, (kind, id): Thing) -> Result<bool, Status> {
        Ok(!self.owned(kind, vec![id]).await?.is_empty())
    }

    async fn owned(&self, kind: OwnedKind, ids: Vec<String>) -> Result<Vec<String>, Status> {
        let request = v1::FilterOwnedRequest { scope: self.scope.to_string(), kind: kind.into(), ids };
        let answer = self.call.quickly().unscoped("FilterOwned", encode(&request)).await?;
        Ok(decode::<v1::FilterOwnedResponse>(answer)?.ids)
    }

    fn unknown(&self) -> Status {
        node::status(Error::NotFound(format!("nothing in the scope {} has this id", self.scope)))
    }
}

/// The thing that a call reads or changes.
fn subject(method: &str, request: Bytes) -> Result<Thing, Status> {
    Ok(match method {
        "GetInvoice" => (OwnedKind::Invoice, decode::<v1::GetInvoiceRequest>(request)?.payment_hash),
        "CancelInvoice" => (OwnedKind::Invoice, decode::<v1::CancelInvoiceRequest>(request)?.payment_hash),
        "RevealPreimage" => (OwnedKind::Invoice, decode::<v1::RevealPreimageRequest>(request)?.payment_hash),
        "SettleInvoice" => match decode::<v1::SettleInvoiceRequest>(request)? {
            // The node refuses a preimage of another hash.
            settle if !settle.payment_hash.is_empty() => (OwnedKind::Invoice, settle.payment_hash),
            settle => {
                let preimage = hex::decode(pasted(&settle.preimage)).map_err(|_| misuse("preimage", "must be hex"))?;
                (OwnedKind::Invoice, sha256::Hash::hash(&preimage).to_string())
            }
        },
        "GetOffer" => (OwnedKind::Offer, decode::<v1::GetOfferRequest>(request)?.offer_id),
        "DisableOffer" => (OwnedKind::Offer, decode::<v1::DisableOfferRequest>(request)?.offer_id),
        "SetLabel" => on_chain(&decode::<v1::SetLabelRequest>(request)?.reference),
        "BumpTransaction" => match decode::<v1::BumpTransactionRequest>(request)? {
            bump if bump.chain => {
                return Err(Status::permission_denied("chain concerns all clients: use a macaroon without a scope"));
            }
            bump => on_chain(&bump.txid),
        },
        _ => {
            return Err(Status::permission_denied(format!(
                "{method} concerns all clients: use a macaroon without a scope"
            )));
        }
    })
}

fn payment(payment: &v1::Payment) -> Thing {
    let kind = if payment.direction() == PaymentDirection::Outbound { OwnedKind::Spend } else { OwnedKind::Invoice };
    (kind, payment.payment_id.clone())
}

fn is_of(scope: &Scope, withdrawal: &v1::Withdrawal) -> bool {
    Scope::of_key(&withdrawal.idempotency_key).as_ref() == Some(scope)
}

fn address(text: &str) -> Thing {
    (OwnedKind::Address, sha256::Hash::hash(text.as_bytes()).to_string())
}

/// A transaction or an address.
fn on_chain(reference: &str) -> Thing {
    match reference.parse::<Txid>() {
        Ok(txid) => (OwnedKind::Transaction, hex::encode(txid.to_byte_array())),
        Err(_) => address(reference),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_the_other_rails_prefix_is_never_hashed() {
        let scope: Scope = "shop".parse().unwrap();
        for (own, other) in [(OwnedKind::Spend, OwnedKind::Transaction), (OwnedKind::Transaction, OwnedKind::Spend)] {
            for (length, fits) in [(216, true), (217, false)] {
                let key = scope.prefix(own) + &"k".repeat(length);
                assert_eq!(scoped_key(&scope, own, &key), Ok(key.clone()));
                match scoped_key(&scope, other, &key) {
                    Ok(scoped) => assert!(fits && scoped.ends_with(&key), "{scoped}"),
                    Err(error) => assert!(!fits && matches!(error, Error::MayBeDone { rule: Rule::KeyInUse, .. })),
                }
            }
            assert!(scoped_key(&scope, own, &"k".repeat(256)).is_ok());
        }
    }
}
