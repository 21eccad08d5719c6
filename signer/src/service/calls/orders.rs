//! Orders, passes and the daily allowance.

use std::collections::BTreeMap;

use bitcoin::{
    Script,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    lightning::parse,
    orders::{has_key, identity},
    signer::v1::{self, approve_request::What, change::What as Change, give_up::Payee, order::What as Ordered},
    signers::{ASKED_AT_ONCE, RELEASED_AT_ONCE},
};
use lightning::offers::{invoice::Bolt12Invoice, offer::Offer, refund::Refund};
use prost::Message;

use crate::{
    guard::{Approval, Detail, Draft, Entry},
    rules::{
        Refusal, Rule,
        allowance::Limits,
        channel::{Bytes, Digest},
        node::NodeState,
        old_copy,
        orders::{Kind, Purpose},
        pass::Pass,
        revocation::attribute,
        spending::{
            Books,
            approval::{DAY_MS, PlannedSpend, verify},
            budget::{allowance_msat, give_pass, valid_order},
            life::{self, Ending, Item, OfferInvoice, SignedOrder, outcome},
            outputs::payee,
        },
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::SignerCore,
    },
};

/// So many hashes fit into an answer.
const MOST_GRANTED: usize = 100_000;
const LONGEST_NOTE: usize = 512;

impl<'a> Call<'a> {
    /// Records an order. Then makes sure that the spending is covered: by orders, or else by the daily allowance.
    pub fn approve(&mut self, request: v1::ApproveRequest) -> Result<Parsed<'a, v1::ApproveResponse>, Error> {
        let v1::ApproveRequest { order: signed, what, invoice, spare_msat, note, .. } = request;
        let order = signed.as_ref().map(|signed| self.signer.signed_order(signed, spare_msat)).transpose()?;
        if let Some((signed, order)) = signed.zip(order.clone()) {
            match &what {
                // An empty probe says that the order's request has failed for good.
                Some(What::Probe(secret)) if secret.is_empty() => return self.drop_order(&signed, order),
                Some(What::GiveUp(v1::GiveUp { payee: None })) => return self.return_order(&signed, order),
                _ => self.record_order(&signed, order)?,
            }
        }
        let recorded_internal = matches!(what, Some(What::Internal(_)));
        let planned = what.map(|what| planned(what, &invoice, spare_msat)).transpose()?;
        let note = note_entry(note, planned.as_ref())?;
        let approval = order.as_ref().map(of_order).or_else(|| of_planned(planned.as_ref()?));
        self.subject.detail = approval.map_or(Detail::None, Detail::Approval);
        if let Some(PlannedSpend::Payment { hash, msat, .. }) = &planned
            && order.as_ref().is_none_or(|order| *msat <= order.msat)
        {
            let hash = *hash;
            let is_paid = move |draft: &Draft<'_>| life::is_paid(draft, &hash);
            self.is_done = Some((Rule::PaymentCovered, Box::new(is_paid)));
        }
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            old_copy::check(draft)?;
            if let Some(planned) = &planned {
                let is_own = matches!(planned, PlannedSpend::Payment { hash, .. } if life::is_rebalance(draft, hash));
                planned.approve(draft).or_else(|Refusal { rule, why }| match &order {
                    Some(order) if !matches!(rule, Rule::LossBound | Rule::NoRoom) && !is_own => {
                        rule.refuse(format!("the order ({}) does not match or is used up: {why}", of_order(order)))
                    }
                    _ => rule.refuse(why),
                })?;
            }
            if let Some(note) = &note {
                draft.enter(note.clone());
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(move || Ok(v1::ApproveResponse { recorded_internal }))
    }

    pub fn release(&mut self, request: v1::ReleaseRequest) -> Result<Parsed<'a, v1::ReleaseResponse>, Error> {
        if request.more_hashes.len() >= RELEASED_AT_ONCE {
            return Err(Error::misuse("more_hashes", format!("must be fewer than {RELEASED_AT_ONCE}")));
        }
        let mut hashes: Vec<Digest> = vec![Bytes(parse::array("payment_hash", &request.payment_hash)?)];
        for hash in &request.more_hashes {
            hashes.push(Bytes(parse::array("more_hashes", hash)?));
        }
        if request.preimages.len() > hashes.len() {
            return Err(Error::misuse("preimages", "are more than the payments"));
        }
        let mut preimages = BTreeMap::new();
        for preimage in &request.preimages {
            let preimage: [u8; 32] = parse::array("preimages", preimage)?;
            preimages.insert(Bytes(sha256::Hash::hash(&preimage).to_byte_array()), Bytes(preimage));
        }
        let no_parts_left = request.no_parts_left;
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            for hash in &hashes {
                let preimage = preimages.get(hash).copied();
                let ending = if no_parts_left { Ending::Final { preimage } } else { Ending::PartsMayFollow };
                life::end_payment(draft, hash, ending);
            }
            Ok(())
        };
        let released_more = !request.more_hashes.is_empty();
        Decision::Several(Box::new(decide)).then(move || Ok(v1::ReleaseResponse { released_more }))
    }

    pub fn get_order_outcomes(
        &mut self,
        request: v1::GetOrderOutcomesRequest,
    ) -> Result<Parsed<'a, v1::GetOrderOutcomesResponse>, Error> {
        let signer = self.signer;
        let v1::GetOrderOutcomesRequest { payment_hashes, orders, list_granted, list_since, list_after, .. } = request;
        if payment_hashes.len() + orders.len() > ASKED_AT_ONCE {
            return Err(Error::misuse("payment_hashes", format!("must be at most {ASKED_AT_ONCE} with the orders")));
        }
        let hashes = payment_hashes.iter().map(|hash| parse::array("payment_hashes", hash).map(Bytes));
        let hashes: Vec<Digest> = hashes.collect::<Result<_, _>>()?;
        let last_item = |order: Vec<u8>| {
            let terms =
                v1::Order::decode(order.as_slice()).map_err(|error| Error::misuse("orders", error.to_string()))?;
            let (_, items) = signer.items(&v1::SignedOrder { order, ..Default::default() }, &terms)?;
            Ok(items.into_iter().rfind(|item| item.payee != life::Payee::Miners))
        };
        let items: Vec<Option<Item>> = orders.into_iter().map(last_item).collect::<Result<_, Error>>()?;
        // A decision waits until the records that it has read are durable.
        Decision::None.then(move || {
            let mut answer = signer.guard.decide(|draft| {
                draft.check_sound()?;
                let of_order =
                    |item: &Option<Item>| item.as_ref().map(|it| outcome::of_item(draft, it)).unwrap_or_default();
                let granted = outcome::granted(draft).take(if list_granted { MOST_GRANTED } else { 0 });
                Ok(v1::GetOrderOutcomesResponse {
                    of_hashes: hashes.iter().map(|hash| outcome::of_hash(draft, hash)).collect(),
                    of_orders: items.iter().map(of_order).collect(),
                    granted_hashes: granted.map(|hash| hash.0.to_vec()).collect(),
                    ..Default::default()
                })
            })?;
            let Some(since_s) = list_since else { return Ok(answer) };
            let excerpt = signer.guard.details(since_s.saturating_mul(1000), list_after)?;
            answer.listed_through = excerpt.last.unwrap_or(0);
            answer.lacks_pages = excerpt.lacks_pages;
            for detail in excerpt.details {
                match detail {
                    Detail::Payment { hash, note } => {
                        let note = v1::PaymentNote::decode(note.as_slice()).unwrap_or_default();
                        answer.notes.push(v1::PaymentNote { payment_hash: hash.to_vec(), ..note });
                    }
                    Detail::Received(hash) => answer.received_hashes.push(hash.to_vec()),
                    _ => {}
                }
            }
            Ok(answer)
        })
    }

    /// Records a [`Pass`].
    pub fn allow(&mut self, request: v1::AllowRequest) -> Result<Parsed<'a, v1::AllowResponse>, Error> {
        let purpose = Purpose::from_id(parse::array("id", &request.id)?);
        let amount_msat = parse::amount("amount_sat", request.amount_sat)?.to_sat() * 1000;
        let approval =
            Approval { purpose: format!("pass {purpose}"), amount_msat, ordered_by: Some(self.caller.to_string()) };
        self.subject.detail = Detail::Approval(approval);
        // A smaller amount would prolong the pass, so one person can only withdraw it.
        self.needs_quorum(Change::Pass(request), move |draft| {
            amount_msat > 0 || valid_order(draft, &purpose).is_none_or(|known| known.kind != Kind::Pass)
        })?;
        let by = self.caller.to_string();
        let record = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            record_pass(draft, purpose, amount_msat, &by);
            Ok(())
        };
        Decision::Several(Box::new(record)).then(|| Ok(v1::AllowResponse {}))
    }

    pub fn set_limits(&mut self, request: v1::SetLimitsRequest) -> Result<Parsed<'a, v1::SetLimitsResponse>, Error> {
        let limits = Limits { daily_allowance_sat: request.daily_allowance_sat };
        self.needs_quorum(Change::Limits(request), move |draft| match request.daily_allowance_sat {
            Some(sat) => sat > allowance_msat(draft) / 1000,
            None => draft.node().limits.daily_allowance_sat.is_some(),
        })?;
        let change = move |node: &NodeState| Ok(NodeState { limits: limits.clone(), ..node.clone() });
        Decision::node(change).then(|| Ok(v1::SetLimitsResponse {}))
    }
}

pub(super) fn record_pass(draft: &mut Draft<'_>, purpose: Purpose, msat: u64, by: &str) {
    give_pass(draft, &Pass { purpose, msat }, DAY_MS);
    attribute(draft, purpose, by);
}

impl SignerCore {
    /// Verifies and parses an order. If it pays over Lightning, the leader asks no grant for `spare_msat` of it yet.
    fn signed_order(&self, signed: &v1::SignedOrder, spare_msat: u64) -> Result<SignedOrder, Error> {
        let node_id = self.identity.public_key().serialize();
        let (by, order) = verify(self.credentials.as_ref(), self.approvers.as_deref(), &node_id, signed)?;
        let (name, mut items) = self.items(signed, &order)?;
        let msat = items.first().map_or(0, |item| item.msat);
        if let Some(item) = items.first_mut()
            && matches!(item.payee, life::Payee::Hash(_) | life::Payee::Offer(_))
        {
            item.spare_msat = spare_msat;
        }
        // An open need not have a push.
        items.retain(|item| item.msat > 0 || item.payee == life::Payee::Miners);
        let itself = Purpose::order(&identity(signed));
        Ok(SignedOrder { by, itself, name, msat, items, expires_ms: order.expires.saturating_mul(1000) })
    }

    /// Returns the journal's name for an order, and all that it pays, its payee first.
    fn items(&self, signed: &v1::SignedOrder, order: &v1::Order) -> Result<(String, Vec<Item>), Error> {
        let has_key = has_key(order);
        let request = if has_key { &order.id } else { &signed.order };
        let item = |payee, msat| Item { payee, request: request.clone(), has_key, msat, fee_msat: 0, spare_msat: 0 };
        let (name, first) = match parse::required("order.what", &order.what)? {
            Ordered::Payment(payment) => {
                let hash = Bytes(parse::array("order.payment.payment_hash", &payment.payment_hash)?);
                let name = payment_name(&hash);
                match order.internal {
                    true => (format!("internal {name}"), item(life::Payee::Internal(hash), payment.amount_msat)),
                    false => (name, item(life::Payee::Hash(hash), payment.amount_msat)),
                }
            }
            Ordered::Payout(payout) => {
                let script = Script::from_bytes(&payout.script_pubkey);
                let address = life::Payee::Address(Purpose::payout(script));
                (
                    format!("payout {}", payee(script, self.network)),
                    item(address, payout.amount_sat.saturating_mul(1000)),
                )
            }
            // A commitment rounds our balance down, so each push costs whole satoshi.
            Ordered::Push(push) => {
                ("push".into(), item(life::Payee::Push, push.amount_msat.div_ceil(1000).saturating_mul(1000)))
            }
            Ordered::Offer(payment) => {
                let offer = life::Payee::Offer(offer_or_refund("order.offer.offer", &payment.offer)?);
                let fee_msat = payment.max_fee_msat.unwrap_or(payment.amount_msat);
                ("offer".into(), Item { fee_msat, ..item(offer, payment.amount_msat) })
            }
        };
        let mut items = vec![first];
        let fee_msat = order.onchain_fee_sat.saturating_mul(1000);
        if order.funding_sat > 0 {
            items.push(Item { fee_msat, ..item(life::Payee::Channel, order.funding_sat.saturating_mul(1000)) });
        } else if matches!(items[0].payee, life::Payee::Address(_)) {
            items[0].fee_msat = fee_msat;
        } else if fee_msat > 0 {
            items.push(Item { fee_msat, ..item(life::Payee::Miners, 0) });
        }
        Ok((name, items))
    }
}

/// Every approved payment gets an entry, so that a later leader notices if one had no note.
fn note_entry(note: Option<v1::PaymentNote>, planned: Option<&PlannedSpend>) -> Result<Option<Entry>, Error> {
    let hash = match (planned, &note) {
        (_, Some(note)) if note.encoded_len() > LONGEST_NOTE => {
            return Err(Error::misuse("note", format!("must be at most {LONGEST_NOTE} bytes")));
        }
        (Some(PlannedSpend::Payment { hash, .. }), _) => hash.0,
        (_, Some(note)) => parse::array("note.payment_hash", &note.payment_hash)?,
        (_, None) => return Ok(None),
    };
    Ok(Some(Entry::of_payment("note-payment", hash, note.unwrap_or_default())))
}

fn of_order(order: &SignedOrder) -> Approval {
    Approval { purpose: order.name.clone(), amount_msat: order.msat, ordered_by: Some(order.by.to_string()) }
}

fn planned(what: What, invoice: &[u8], spare_msat: u64) -> Result<PlannedSpend, Error> {
    Ok(match what {
        What::GiveUp(give_up) => match give_up.payee {
            Some(Payee::PaymentHash(hash)) => give_up_payment("give_up.payment_hash", &hash)?,
            Some(Payee::Offer(offer)) => give_up_offer("give_up.offer", &offer)?,
            None => return Err(Error::misuse("give_up.payee", "is missing, or unknown to this signer")),
        },
        What::Payment(payment) => {
            let hash = parse::array("payment.payment_hash", &payment.payment_hash)?;
            let invoice = if invoice.is_empty() { None } else { Some(offer_invoice(invoice, hash)?) };
            PlannedSpend::Payment { hash: Bytes(hash), msat: payment.amount_msat, spare_msat, invoice }
        }
        What::Push(push) => {
            let (rule, purpose) = (Rule::Balance, Purpose::push());
            PlannedSpend::Later { what: "push", rule, purpose, msat: push.amount_msat, spare_msat: 0 }
        }
        What::Offer(payment) => {
            let (rule, purpose) = (Rule::PaymentCovered, offer_or_refund("offer.offer", &payment.offer)?);
            PlannedSpend::Later { what: "offer", rule, purpose, msat: payment.amount_msat, spare_msat }
        }
        What::Internal(payment) => {
            let hash = Bytes(parse::array("internal.payment_hash", &payment.payment_hash)?);
            PlannedSpend::Internal { hash, msat: payment.amount_msat }
        }
        // Scripts and peers accept only preimages of 32 bytes, so nobody can claim this payment.
        What::Probe(secret) => {
            let secret: [u8; 64] = parse::array("probe", &secret)?;
            PlannedSpend::Probe(Bytes(sha256::Hash::hash(&secret).to_byte_array()))
        }
    })
}

fn give_up_payment(field: &str, hash: &[u8]) -> Result<PlannedSpend, Error> {
    Ok(PlannedSpend::NoPayment(Bytes(parse::array(field, hash)?)))
}

fn give_up_offer(field: &str, offer: &[u8]) -> Result<PlannedSpend, Error> {
    Ok(PlannedSpend::NoOffer(offer_or_refund(field, offer)?))
}

fn of_planned(planned: &PlannedSpend) -> Option<Approval> {
    let (purpose, amount_msat) = match *planned {
        PlannedSpend::Payment { hash, msat, .. } | PlannedSpend::Internal { hash, msat } => (payment_name(&hash), msat),
        PlannedSpend::Later { what, msat, .. } => (what.to_owned(), msat),
        PlannedSpend::NoPayment(hash) => (payment_name(&hash), 0),
        PlannedSpend::NoOffer(_) => ("offer".into(), 0),
        PlannedSpend::Probe(_) => return None,
    };
    Some(Approval { purpose, amount_msat, ordered_by: None })
}

fn payment_name(hash: &Digest) -> String {
    format!("payment {}", hex::encode(hash.0))
}

/// Orders name an offer by its id. A refund has none, but a key of its own.
fn offer_or_refund(field: &str, bytes: &[u8]) -> Result<Purpose, Error> {
    if let Ok(offer) = Offer::try_from(bytes.to_vec()) {
        return Ok(Purpose::offer(&offer.id().0));
    }
    match Refund::try_from(bytes.to_vec()) {
        Ok(refund) => Ok(Purpose::offer(&refund.payer_signing_pubkey().serialize())),
        Err(_) => Err(Error::misuse(field, "is neither a BOLT 12 offer nor a refund")),
    }
}

/// Parses an invoice for an offer or a refund. LDK verifies that the offer's issuer has signed it.
fn offer_invoice(invoice: &[u8], hash: [u8; 32]) -> Result<OfferInvoice, Error> {
    let invoice = Bolt12Invoice::try_from(invoice.to_vec())
        .map_err(|error| Error::misuse("invoice", format!("is not a BOLT 12 invoice: {error:?}")))?;
    if invoice.payment_hash().0 != hash {
        return Err(Error::misuse("invoice", "has another payment hash"));
    }
    let offer = match invoice.offer_id() {
        Some(id) => Purpose::offer(&id.0),
        None => Purpose::offer(&invoice.payer_signing_pubkey().serialize()),
    };
    let expires = invoice.created_at().saturating_add(invoice.relative_expiry());
    // The limit keeps sums of times from overflowing.
    Ok(OfferInvoice { offer, msat: invoice.amount_msats(), expires_ms: expires.as_secs().min(1 << 40) * 1000 })
}
