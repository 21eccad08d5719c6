//! Orders and the daily allowance. They decide before a payment begins, because a refusal in the middle of one would leave its
//! HTLC pending.

use bitcoin::{
    Script,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    identity::Identity,
    lightning::parse,
    orders,
    signer::v1::{self, approve_request::What, order::What as Ordered},
};
use lightning::offers::{invoice::Bolt12Invoice, offer::Offer, refund::Refund};

use crate::{
    guard::{Approval, Detail, Draft},
    rules::{
        Refusal, Rule,
        allowance::{Limits, day},
        channel::{Bytes, Digest},
        node::NodeState,
        orders::{Kind, Order, Purpose},
        pass::Pass,
    },
    service::{
        order::{Call, Decision, Parsed},
        settle::{check_allowance, exposed_msat, note, noted_msat, now_ms, take_allowance, valid_order},
        signer::SignerCore,
    },
};

/// How long an order counts after it has expired, so that the payment that it began can end.
pub(super) const DAY_MS: u64 = 24 * 3600 * 1000;
/// An operator's clock may be this much ahead of ours.
const SKEW_MS: u64 = 5 * 60 * 1000;

impl<'a> Call<'a> {
    /// Records an order. Then makes sure that what is about to leave is paid for: by orders, or else by the daily allowance.
    pub fn approve(&mut self, request: v1::ApproveRequest) -> Result<Parsed<'a, v1::ApproveResponse>, Error> {
        let v1::ApproveRequest { order, what, invoice, .. } = request;
        let order = order.map(|signed| self.signer.signed_order(&signed)).transpose()?;
        let leaving = what.map(|what| Leaving::parse(what, &invoice)).transpose()?;
        let approval = order.as_ref().map(SignedOrder::approval).or_else(|| leaving.as_ref()?.approval());
        self.subject.detail = approval.map_or(Detail::None, Detail::Approval);
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            let now_ms = now_ms();
            if let Some(order) = &order {
                order.record(draft, now_ms)?;
            }
            if let Some(leaving) = &leaving {
                leaving.approve(draft, now_ms).or_else(|Refusal { rule, why }| match &order {
                    Some(order) => {
                        rule.refuse(format!("the order ({}) does not fit or is used up: {why}", order.approval()))
                    }
                    None => rule.refuse(why),
                })?;
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(|| Ok(v1::ApproveResponse {}))
    }

    pub fn release(&mut self, request: v1::ReleaseRequest) -> Result<Parsed<'a, v1::ReleaseResponse>, Error> {
        let hash = Bytes(parse::array("payment_hash", &request.payment_hash)?);
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            give_back(draft, &hash, now_ms());
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(|| Ok(v1::ReleaseResponse {}))
    }

    /// Records a [`Pass`].
    pub fn allow(&mut self, request: v1::AllowRequest) -> Result<Parsed<'a, v1::AllowResponse>, Error> {
        let purpose = Purpose::from_id(parse::array("id", &request.id)?);
        let amount_msat = parse::amount("amount_sat", request.amount_sat)?.to_sat() * 1000;
        let approval =
            Approval { purpose: format!("pass {purpose}"), amount_msat, ordered_by: Some(self.caller.to_string()) };
        self.subject.detail = Detail::Approval(approval);
        let record = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            note(draft, purpose, amount_msat, DAY_MS, now_ms());
            Ok(())
        };
        Decision::Several(Box::new(record)).then(|| Ok(v1::AllowResponse {}))
    }

    pub fn set_limits(&mut self, request: v1::SetLimitsRequest) -> Result<Parsed<'a, v1::SetLimitsResponse>, Error> {
        let limits = Limits { daily_allowance_sat: request.daily_allowance_sat };
        let change = move |node: &NodeState| Ok(NodeState { limits: limits.clone(), ..node.clone() });
        Decision::node(change).then(|| Ok(v1::SetLimitsResponse {}))
    }
}

impl SignerCore {
    /// Applies `order`, as far as it does not depend on the guard's records.
    fn signed_order(&self, signed: &v1::SignedOrder) -> Result<SignedOrder, Error> {
        let trusted = match &self.credentials {
            Some(credentials) => credentials,
            None => Rule::Order.refuse("this signer has no certificate of its own, so it cannot verify orders")?,
        };
        let (by, order) = orders::verify(trusted, signed).or_else(|why| Rule::Order.refuse(why))?;
        if self.approvers.as_ref().is_some_and(|names| !names.contains(&by.name)) {
            Rule::Order.refuse::<()>(format!("{} may not sign orders: see `approvers` in signer.toml", by.name))?;
        }
        if order.node_id != self.identity.public_key().serialize() {
            Rule::Order.refuse::<()>(format!("it is for node {}", hex::encode(&order.node_id)))?;
        }
        let (purpose, name, payment, msat) = match order.what {
            Some(Ordered::Payment(payment)) => {
                let hash = Bytes(parse::array("order.payment.payment_hash", &payment.payment_hash)?);
                (Purpose::payment(&hash), payment_name(&hash), Some(hash), payment.amount_msat)
            }
            Some(Ordered::Payout(payout)) => {
                let script = Script::from_bytes(&payout.script_pubkey);
                (
                    Purpose::payout(script),
                    format!("payout {}", self.payee(script)),
                    None,
                    payout.amount_sat.saturating_mul(1000),
                )
            }
            Some(Ordered::Push(push)) => (Purpose::push(), "push".into(), None, push.amount_msat),
            Some(Ordered::Offer(payment)) => {
                (offer_or_refund("order.offer.offer", &payment.offer)?, "offer".into(), None, payment.amount_msat)
            }
            None => return Err(Error::misuse("order.what", "is missing")),
        };
        let (itself, expires_ms) = (Purpose::order(&signed.order), order.expires.saturating_mul(1000));
        Ok(SignedOrder { by, itself, purpose, name, payment, msat, expires_ms })
    }
}

/// An order that an operator of this node has signed.
struct SignedOrder {
    by: Identity,
    /// The order itself. While it is known, it adds nothing again.
    itself: Purpose,
    purpose: Purpose,
    /// The purpose as the journal shows it.
    name: String,
    /// The hash, if it orders a payment.
    payment: Option<Digest>,
    msat: u64,
    expires_ms: u64,
}

impl SignedOrder {
    fn approval(&self) -> Approval {
        Approval { purpose: self.name.clone(), amount_msat: self.msat, ordered_by: Some(self.by.to_string()) }
    }

    fn record(&self, draft: &mut Draft<'_>, now_ms: u64) -> Result<(), Refusal> {
        let Self { by, itself, purpose, payment, msat, expires_ms, .. } = self;
        if draft.node().revoked.contains(&by.to_string()) {
            return Rule::Order.refuse(format!("the certificate of {by} was revoked"));
        }
        if valid_order(draft, itself, now_ms).is_some() {
            return Ok(());
        }
        if *expires_ms <= now_ms {
            return Rule::Order.refuse("it has expired: sign a new one, and check this machine's clock");
        }
        if *expires_ms > now_ms + DAY_MS + SKEW_MS {
            return Rule::Order.refuse("it expires more than a day ahead");
        }
        let until_ms = expires_ms + DAY_MS;
        draft.set_order(*itself, Some(Order { left_msat: 0, until_ms, kind: Kind::Ordered }), now_ms);
        if let Some(hash) = payment {
            give_back(draft, hash, now_ms);
        }
        add(draft, *purpose, *msat, until_ms, now_ms);
        Ok(())
    }
}

/// What is about to leave.
enum Leaving {
    /// A payment, and the offer or refund that it pays.
    Payment {
        hash: Digest,
        msat: u64,
        offer: Option<Purpose>,
    },
    /// Something that the daily allowance will pay later, as far as it is not ordered.
    Later {
        what: &'static str,
        rule: Rule,
        purpose: Purpose,
        msat: u64,
    },
    Probe(Digest),
}

impl Leaving {
    fn parse(what: What, invoice: &[u8]) -> Result<Self, Error> {
        Ok(match what {
            What::Payment(payment) => {
                let hash = parse::array("payment.payment_hash", &payment.payment_hash)?;
                let offer = if invoice.is_empty() { None } else { Some(paid_offer(invoice, hash)?) };
                Self::Payment { hash: Bytes(hash), msat: payment.amount_msat, offer }
            }
            What::Push(push) => {
                let (rule, purpose) = (Rule::Balance, Purpose::push());
                Self::Later { what: "push", rule, purpose, msat: push.amount_msat }
            }
            What::Offer(payment) => {
                let (rule, purpose) = (Rule::PaymentCovered, offer_or_refund("offer.offer", &payment.offer)?);
                Self::Later { what: "offer", rule, purpose, msat: payment.amount_msat }
            }
            // Scripts and peers accept only preimages of 32 bytes, so nobody can claim this payment.
            What::Probe(secret) => {
                let secret: [u8; 64] = parse::array("probe", &secret)?;
                Self::Probe(Bytes(sha256::Hash::hash(&secret).to_byte_array()))
            }
        })
    }

    fn approval(&self) -> Option<Approval> {
        let (purpose, amount_msat) = match *self {
            Self::Payment { hash, msat, .. } => (payment_name(&hash), msat),
            Self::Later { what, msat, .. } => (what.to_owned(), msat),
            Self::Probe(_) => return None,
        };
        Some(Approval { purpose, amount_msat, ordered_by: None })
    }

    fn approve(&self, draft: &mut Draft<'_>, now_ms: u64) -> Result<(), Refusal> {
        match self {
            Self::Payment { hash, msat, offer } => reserve(draft, hash, *msat, offer.as_ref(), now_ms),
            Self::Later { what, rule, purpose, msat } => {
                let pass = Pass { purpose: *purpose, msat: *msat };
                check_allowance(draft, msat.saturating_sub(noted_msat(draft, purpose, now_ms)), now_ms)
                    .or_else(|shortfall| pass.refuse(*rule, format!("the {what} {shortfall}")))
            }
            Self::Probe(hash) => {
                add(draft, Purpose::payment(hash), u64::MAX, now_ms + DAY_MS, now_ms);
                Ok(())
            }
        }
    }
}

fn payment_name(hash: &Digest) -> String {
    format!("payment {}", hex::encode(hash.0))
}

/// Makes sure that orders for `hash` cover a payment. The order for its offer pays for what they lack, and then the daily
/// allowance.
fn reserve(
    draft: &mut Draft<'_>,
    hash: &Digest,
    msat: u64,
    offer: Option<&Purpose>,
    now_ms: u64,
) -> Result<(), Refusal> {
    let purpose = Purpose::payment(hash);
    let mut missing_msat = msat.saturating_sub(noted_msat(draft, &purpose, now_ms));
    if let Some(offer) = offer
        && let Some(order) = valid_order(draft, offer, now_ms)
        && order.left_msat.min(missing_msat) > 0
    {
        let moved_msat = order.left_msat.min(missing_msat);
        let left_msat = order.left_msat - moved_msat;
        draft.set_order(*offer, Some(Order { left_msat, ..order }), now_ms);
        add(draft, purpose, moved_msat, order.until_ms, now_ms);
        missing_msat -= moved_msat;
    }
    if missing_msat == 0 {
        return Ok(());
    }
    take_allowance(draft, missing_msat, now_ms).or_else(|shortfall| {
        // The next attempt to pay an offer has another hash.
        let pass = Pass { purpose: *offer.unwrap_or(&purpose), msat };
        pass.refuse(Rule::PaymentCovered, format!("payment {hash:?} {shortfall}"))
    })?;
    let fresh = Order { left_msat: 0, until_ms: now_ms + DAY_MS, kind: Kind::Allowed };
    let order = valid_order(draft, &purpose, now_ms).unwrap_or(fresh);
    draft.set_order(purpose, Some(Order { left_msat: order.left_msat + missing_msat, ..order }), now_ms);
    Ok(())
}

/// Adds an amount to what is ordered.
fn add(draft: &mut Draft<'_>, purpose: Purpose, msat: u64, until_ms: u64, now_ms: u64) {
    let (left_msat, known_ms) =
        valid_order(draft, &purpose, now_ms).map_or((0, 0), |known| (known.left_msat, known.until_ms));
    let order =
        Order { left_msat: left_msat.saturating_add(msat), until_ms: until_ms.max(known_ms), kind: Kind::Ordered };
    draft.set_order(purpose, Some(order), now_ms);
}

/// Returns to the daily allowance what it has reserved for a payment, except for what the payment's HTLCs can still cost.
fn give_back(draft: &mut Draft<'_>, hash: &Digest, now_ms: u64) {
    let purpose = Purpose::payment(hash);
    let Some(order) = valid_order(draft, &purpose, now_ms).filter(|order| order.kind == Kind::Allowed) else { return };
    let left_msat = order.left_msat.min(exposed_msat(draft, hash, now_ms));
    if left_msat < order.left_msat {
        // Each day has an allowance of its own, so what an earlier one has reserved does not come back.
        if day(order.until_ms.saturating_sub(DAY_MS)) == day(now_ms) {
            let mut today = draft.spending().on(now_ms);
            today.spent_msat = today.spent_msat.saturating_sub(order.left_msat - left_msat);
            draft.set_spending(today);
        }
        draft.set_order(purpose, (left_msat > 0).then_some(Order { left_msat, ..order }), now_ms);
    }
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

/// The offer or refund that an invoice belongs to. LDK verifies that the offer's issuer has signed it.
fn paid_offer(invoice: &[u8], hash: [u8; 32]) -> Result<Purpose, Error> {
    let invoice = Bolt12Invoice::try_from(invoice.to_vec())
        .map_err(|error| Error::misuse("invoice", format!("is not a BOLT 12 invoice: {error:?}")))?;
    if invoice.payment_hash().0 != hash {
        return Err(Error::misuse("invoice", "has another payment hash"));
    }
    Ok(match invoice.offer_id() {
        Some(id) => Purpose::offer(&id.0),
        None => Purpose::offer(&invoice.payer_signing_pubkey().serialize()),
    })
}
