//! Orders, passes and the daily allowance.

use bitcoin::{
    Script,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    lightning::parse,
    orders::identity,
    signer::v1::{self, approve_request::What, change::What as Change, give_up::Payee, order::What as Ordered},
    signers::RELEASED_AT_ONCE,
};
use lightning::offers::{invoice::Bolt12Invoice, offer::Offer, refund::Refund};

use crate::{
    guard::{Approval, Detail, Draft},
    rules::{
        Refusal, Rule,
        allowance::Limits,
        channel::{Bytes, Digest},
        node::NodeState,
        orders::{Kind, Purpose},
        pass::Pass,
        purses,
        revocation::attribute,
        spending::{
            Books,
            approval::{DAY_MS, Leaving, OfferInvoice, SignedOrder, verify},
            budget::{allowance_msat, give_pass, valid_order},
            outputs::payee,
            totals,
        },
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::SignerCore,
    },
};

impl<'a> Call<'a> {
    /// Records an order. Then makes sure that the spending is covered: by orders, or else by the daily allowance.
    pub fn approve(&mut self, request: v1::ApproveRequest) -> Result<Parsed<'a, v1::ApproveResponse>, Error> {
        let v1::ApproveRequest { order: signed, what, invoice, .. } = request;
        let order = signed.as_ref().map(|signed| self.signer.signed_order(signed)).transpose()?;
        if let Some((signed, order)) = signed.zip(order.clone()) {
            match &what {
                // An empty probe says that the order's request has failed for good.
                Some(What::Probe(secret)) if secret.is_empty() => return self.drop_order(&signed, order),
                Some(What::GiveUp(v1::GiveUp { payee: None })) => return self.undo_order(&signed, order),
                _ => self.record_order(&signed, order)?,
            }
        }
        let recorded_internal = matches!(what, Some(What::Internal(_)));
        let gave_up = matches!(what, Some(What::GiveUp(_)));
        let leaving = what.map(|what| leaving(what, &invoice)).transpose()?;
        let approval = order.as_ref().map(of_order).or_else(|| of_leaving(leaving.as_ref()?));
        self.subject.detail = approval.map_or(Detail::None, Detail::Approval);
        if let Some(Leaving::Payment { hash, msat, .. }) = &leaving
            && order.as_ref().is_none_or(|order| *msat <= order.msat)
        {
            let payment = Purpose::payment(hash);
            let is_paid = move |draft: &Draft<'_>| draft.order(&payment).is_some_and(|paid| paid.kind == Kind::Income);
            self.is_done = Some((Rule::PaymentCovered, Box::new(is_paid)));
        }
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            if let Some(leaving) = &leaving {
                let own = order.as_ref().and_then(|order| order.payment);
                let is_own = own.is_some_and(|hash| valid_order(draft, &Purpose::rebalance(&hash)).is_some());
                leaving.approve(draft).or_else(|Refusal { rule, why }| match &order {
                    Some(order) if !matches!(rule, Rule::LossBound | Rule::NoRoom) && !is_own => {
                        rule.refuse(format!("the order ({}) does not match or is used up: {why}", of_order(order)))
                    }
                    _ => rule.refuse(why),
                })?;
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(move || Ok(v1::ApproveResponse { recorded_internal, gave_up }))
    }

    pub fn release(&mut self, request: v1::ReleaseRequest) -> Result<Parsed<'a, v1::ReleaseResponse>, Error> {
        if request.more_hashes.len() >= RELEASED_AT_ONCE {
            return Err(Error::misuse("more_hashes", format!("must be fewer than {RELEASED_AT_ONCE}")));
        }
        let mut hashes: Vec<Digest> = vec![Bytes(parse::array("payment_hash", &request.payment_hash)?)];
        for hash in &request.more_hashes {
            hashes.push(Bytes(parse::array("more_hashes", hash)?));
        }
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            for hash in &hashes {
                purses::release(draft, hash);
                totals::suspend(draft, hash);
            }
            Ok(())
        };
        let released_more = !request.more_hashes.is_empty();
        Decision::Several(Box::new(decide)).then(move || Ok(v1::ReleaseResponse { released_more }))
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
    if draft.order(&purpose).is_some_and(|given| given.kind == Kind::Pass) {
        attribute(draft, purpose, by, msat);
    }
}

/// Only an order with an idempotency key is known by less than all its bytes.
pub(super) fn has_key(signed: &v1::SignedOrder) -> bool {
    identity(signed) != signed.order
}

impl SignerCore {
    /// Verifies and parses an order.
    fn signed_order(&self, signed: &v1::SignedOrder) -> Result<SignedOrder, Error> {
        let node_id = self.identity.public_key().serialize();
        let (by, order) = verify(self.credentials.as_ref(), self.approvers.as_deref(), &node_id, signed)?;
        let fee_limit_msat = match &order.what {
            Some(Ordered::Offer(payment)) => Some(payment.max_fee_msat.unwrap_or(payment.amount_msat)),
            _ => None,
        };
        let is_payout = matches!(order.what, Some(Ordered::Payout(_)));
        let (purpose, name, payment, msat) = match order.what {
            Some(Ordered::Payment(payment)) => {
                let hash = Bytes(parse::array("order.payment.payment_hash", &payment.payment_hash)?);
                let (name, msat) = (payment_name(&hash), payment.amount_msat);
                match order.internal {
                    true => (Purpose::internal(&hash, msat), format!("internal {name}"), None, msat),
                    false => (Purpose::payment(&hash), name, Some(hash), msat),
                }
            }
            Some(Ordered::Payout(payout)) => {
                let script = Script::from_bytes(&payout.script_pubkey);
                (
                    Purpose::payout(script),
                    format!("payout {}", payee(script, self.network)),
                    None,
                    payout.amount_sat.saturating_mul(1000),
                )
            }
            // A commitment rounds our balance down, so each push costs whole satoshi.
            Some(Ordered::Push(push)) => {
                (Purpose::push(), "push".into(), None, push.amount_msat.div_ceil(1000).saturating_mul(1000))
            }
            Some(Ordered::Offer(payment)) => {
                (offer_or_refund("order.offer.offer", &payment.offer)?, "offer".into(), None, payment.amount_msat)
            }
            None => return Err(Error::misuse("order.what", "is missing")),
        };
        let (itself, expires_ms) = (Purpose::order(&identity(signed)), order.expires.saturating_mul(1000));
        let has_key = has_key(signed);
        let has_payee = is_payout || fee_limit_msat.is_some() || (purpose == Purpose::push() && msat > 0);
        let [funding_sat, fee_sat] =
            self.rules.max_daily_loss_sat.map_or([0; 2], |_| [order.funding_sat, order.onchain_fee_sat]);
        Ok(SignedOrder {
            funding_sat,
            onchain_fee_msat: fee_sat.saturating_mul(1000),
            by,
            itself,
            purpose,
            name,
            payment,
            is_payout,
            key: (has_key && has_payee).then(|| purpose.keyed(&order.id)),
            funding_key: (has_key && funding_sat > 0).then(|| Purpose::open(funding_sat).keyed(&order.id)),
            msat,
            fee_limit_msat,
            expires_ms,
        })
    }
}

fn of_order(order: &SignedOrder) -> Approval {
    Approval { purpose: order.name.clone(), amount_msat: order.msat, ordered_by: Some(order.by.to_string()) }
}

fn leaving(what: What, invoice: &[u8]) -> Result<Leaving, Error> {
    Ok(match what {
        What::GiveUp(give_up) => match give_up.payee {
            Some(Payee::PaymentHash(hash)) => give_up_payment("give_up.payment_hash", &hash)?,
            Some(Payee::Offer(offer)) => give_up_offer("give_up.offer", &offer)?,
            None => return Err(Error::misuse("give_up.payee", "is missing, or unknown to this signer")),
        },
        // Older replicas give up an order with an amount of 0.
        What::Payment(payment) if payment.amount_msat == 0 && invoice.is_empty() => {
            give_up_payment("payment.payment_hash", &payment.payment_hash)?
        }
        What::Offer(payment) if payment.amount_msat == 0 => give_up_offer("offer.offer", &payment.offer)?,
        What::Payment(payment) => {
            let hash = parse::array("payment.payment_hash", &payment.payment_hash)?;
            let invoice = if invoice.is_empty() { None } else { Some(offer_invoice(invoice, hash)?) };
            Leaving::Payment { hash: Bytes(hash), msat: payment.amount_msat, invoice }
        }
        What::Push(push) => {
            let (rule, purpose) = (Rule::Balance, Purpose::push());
            Leaving::Later { what: "push", rule, purpose, msat: push.amount_msat }
        }
        What::Offer(payment) => {
            let (rule, purpose) = (Rule::PaymentCovered, offer_or_refund("offer.offer", &payment.offer)?);
            Leaving::Later { what: "offer", rule, purpose, msat: payment.amount_msat }
        }
        What::Internal(payment) => {
            let hash = Bytes(parse::array("internal.payment_hash", &payment.payment_hash)?);
            Leaving::Internal { hash, msat: payment.amount_msat }
        }
        // Scripts and peers accept only preimages of 32 bytes, so nobody can claim this payment.
        What::Probe(secret) => {
            let secret: [u8; 64] = parse::array("probe", &secret)?;
            Leaving::Probe(Bytes(sha256::Hash::hash(&secret).to_byte_array()))
        }
    })
}

fn give_up_payment(field: &str, hash: &[u8]) -> Result<Leaving, Error> {
    let hash = Bytes(parse::array(field, hash)?);
    Ok(Leaving::Nothing { purpose: Purpose::payment(&hash), hash: Some(hash) })
}

fn give_up_offer(field: &str, offer: &[u8]) -> Result<Leaving, Error> {
    Ok(Leaving::Nothing { purpose: offer_or_refund(field, offer)?, hash: None })
}

fn of_leaving(leaving: &Leaving) -> Option<Approval> {
    let (purpose, amount_msat) = match *leaving {
        Leaving::Payment { hash, msat, .. } | Leaving::Internal { hash, msat } => (payment_name(&hash), msat),
        Leaving::Later { what, msat, .. } => (what.to_owned(), msat),
        Leaving::Nothing { hash, .. } => (hash.as_ref().map_or_else(|| "offer".into(), payment_name), 0),
        Leaving::Probe(_) => return None,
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
