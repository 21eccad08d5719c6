//! Pays BOLT 11 invoices, and pays nodes without an invoice (keysend).

use std::sync::Arc;

use bitcoin::{
    Network,
    hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256},
    secp256k1::PublicKey,
};
use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_orders::payee::must_be_unambiguous;
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::{
    calls::{limits, parse},
    gateways::Submission,
    spend::Permit,
};
use lightning::{
    ln::channelmanager::RecipientOnionFields,
    routing::router::{Payee, PaymentParameters, RouteParameters},
    sign::{EntropySource, NodeSigner},
    types::payment::{PaymentHash, PaymentPreimage, PaymentSecret},
};
use zeroize::Zeroizing;

use super::{
    Sending,
    begin::{Outgoing, Request, Start},
    budget::{Budget, DEFAULT_RETRY_FOR},
    job::{Job, Transfer},
    routing::{self, RouteLimits},
};
use crate::bolt11;

/// What an invoice asks for, whether the payer has its text or only its details.
struct Bill {
    payee: PublicKey,
    hash: [u8; 32],
    secret: PaymentSecret,
    amount_msat: u64,
    metadata: Option<Vec<u8>>,
    params: PaymentParameters,
    text: Option<String>,
    /// An error if programs may read the text in different ways.
    unambiguous: Result<(), Error>,
}

impl Bill {
    fn of_invoice(request: &v1::PayInvoiceRequest, network: Network) -> Result<Self, Error> {
        let payee = parse::payee("invoice", &request.invoice)?;
        let (invoice, text) = payee.bolt11().map_err(|why| Error::misuse("invoice", why))?;
        bolt11::must_be_for(network, &invoice)?;
        let given_msat = parse::amount_for(&payee, request.amount_msat)?;
        let amount_msat = match (invoice.amount_milli_satoshis(), given_msat) {
            (Some(amount), None) | (None, Some(amount)) => amount,
            (Some(amount), Some(given)) if amount == given => amount,
            (Some(amount), Some(_)) => {
                return Err(Error::misuse(
                    "amount_msat",
                    format!("the invoice is for {amount}msat: leave the amount out"),
                ));
            }
            (None, None) => return Err(Error::misuse("amount_msat", "is needed: the invoice has no amount")),
        };
        let params = super::destination::of_invoice(&invoice)?;
        Ok(Self {
            payee: match params.payee {
                // The invoice would recover it from its signature again.
                Payee::Clear { node_id, .. } => node_id,
                Payee::Blinded { .. } => invoice.get_payee_pub_key(),
            },
            hash: *AsRef::<[u8; 32]>::as_ref(invoice.payment_hash()),
            secret: *invoice.payment_secret(),
            amount_msat,
            metadata: invoice.payment_metadata().cloned(),
            params,
            text: Some(text.to_owned()),
            unambiguous: must_be_unambiguous(&invoice).map_err(|why| Error::misuse("invoice", why)),
        })
    }

    fn of_details(request: &v1::PayInvoiceRequest, details: &v1::InvoiceDetails) -> Result<Self, Error> {
        if !request.invoice.is_empty() {
            return Err(Error::misuse("details", "excludes invoice: give only one of them"));
        }
        let payee = parse::node_id(&details.node_id)?;
        let metadata = hex::decode(&details.metadata).map_err(|_| Error::misuse("details.metadata", "must be hex"))?;
        Ok(Self {
            payee,
            hash: parse::hash("details.payment_hash", &details.payment_hash)?,
            secret: PaymentSecret(parse::hash("details.payment_secret", &details.payment_secret)?),
            amount_msat: limits::payable_msat("amount_msat", request.amount_msat.unwrap_or(0))?,
            metadata: (!metadata.is_empty()).then_some(metadata),
            params: routing::to_node(payee, details.final_cltv_delta, details.multi_part, &details.route_hints)?,
            text: None,
            unambiguous: Ok(()),
        })
    }
}

impl Sending {
    pub async fn pay(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::PayInvoiceRequest,
        submission: Option<Submission>,
    ) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let Bill { payee, hash, secret, amount_msat, metadata, params, text, unambiguous } = match &request.details {
            Some(details) => Bill::of_details(&request, details)?,
            None => Bill::of_invoice(&request, self.network)?,
        };
        RouteLimits::parse(request.route.clone())?;
        let is_ours = payee == self.manager.get_our_node_id();
        let is_circle = is_ours && request.is_directed();
        if is_ours && !is_circle && !request.allow_internal && !request.allow_internal_with_receipt {
            let why = "is this node's own: to settle it without moving money, set `allow_internal` (--allow-internal)";
            return Err(Error::misuse("invoice", why));
        }
        let budget = Budget::new(amount_msat, request.max_fee_msat, request.retry_for, DEFAULT_RETRY_FOR)?;
        let mut onion = routing::with_records(RecipientOnionFields::secret_only(secret), &request.custom_records)?;
        onion.payment_metadata.clone_from(&metadata);
        let is_whole = text.is_some();
        let row = PaymentChange {
            amount_msat: Some(amount_msat),
            metadata,
            label: parse::label(request.label)?,
            invoice: text,
            ..PaymentChange::of_hash(hash, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Pending)
        };
        let (wait, payee) = (parse::wait(request.wait)?, payee.serialize());
        let asked: &[&[u8]] = if is_whole { &[b"bolt11", &hash] } else { &[b"details", &hash, &payee] };
        let outgoing = Outgoing::new(row, &request.idempotency_key, asked, budget, wait)?
            .submitted(submission)
            .checked_if_new(unambiguous);
        if is_ours && !is_circle {
            // Nobody checks the secret and the amount of a payment that stays here, so the invoice has to prove them.
            let order = request.allow_internal_with_receipt.then_some(request.order);
            return match is_whole {
                true => self.send(permit, outgoing, Start::Internal { secret, order }).await,
                false => Err(Error::misuse("details", "name this node: pay the invoice itself")),
            };
        }
        let asked = Request::of(&outgoing);
        let transfer = Transfer::new(hash, &onion, &route(params, amount_msat, budget));
        let job = Job::Send(transfer.within(request.route, is_circle));
        match self.send(permit, outgoing, Start::Job { job, order: request.order }).await? {
            // The end of its inbound side has ended the wait.
            sent if is_circle && sent.status() == v1::PaymentStatus::Pending => self.join(hash, &asked).await,
            sent => Ok(sent),
        }
    }

    pub async fn keysend(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::SendKeysendRequest,
        submission: Option<Submission>,
    ) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let payee = parse::node_id(&request.node_id)?;
        if payee == self.manager.get_our_node_id() {
            return Err(Error::misuse("node_id", "is this node's own"));
        }
        let amount_msat = limits::payable_msat("amount_msat", request.amount_msat)?;
        let preimage = PaymentPreimage(match request.preimage.as_str() {
            "" if request.idempotency_key.is_empty() => self.keys.get_secure_random_bytes(),
            "" => self.keysend_preimage(&request.idempotency_key, payee, amount_msat),
            hex => parse::hash("preimage", hex)?,
        });
        let payment_hash = PaymentHash::from(preimage);
        let budget = Budget::new(amount_msat, request.max_fee_msat, request.retry_for, DEFAULT_RETRY_FOR)?;
        let row = PaymentChange {
            amount_msat: Some(amount_msat),
            label: parse::label(request.label)?,
            ..PaymentChange::of_hash(payment_hash.0, Direction::Outbound, PaymentKind::Keysend, PaymentStatus::Pending)
        };
        let asked = [b"keysend".as_slice(), &payee.serialize()];
        let outgoing = Outgoing::new(row, &request.idempotency_key, &asked, budget, parse::wait(request.wait)?)?;
        let params = routing::to_node(payee, request.final_cltv_delta, false, &request.route_hints)?;
        let onion = routing::with_records(RecipientOnionFields::spontaneous_empty(), &request.custom_records)?;
        let transfer = Transfer::new(payment_hash.0, &onion, &route(params, amount_msat, budget));
        let job = Job::Send(transfer.with_preimage(preimage).within(request.route, false));
        self.send(permit, outgoing.submitted(submission), Start::Job { job, order: request.order }).await
    }

    /// If the database loses the key, a repetition still has the hash that the signers and the payee know.
    fn keysend_preimage(&self, key: &str, payee: PublicKey, amount_msat: u64) -> [u8; 32] {
        let mut engine = HmacEngine::<sha256::Hash>::new(&Zeroizing::new(self.keys.get_receive_auth_key().0)[..]);
        engine.input(b"holdfast keysend preimage");
        engine.input(&payee.serialize());
        engine.input(&amount_msat.to_be_bytes());
        engine.input(key.as_bytes());
        Hmac::from_engine(engine).to_byte_array()
    }
}

fn route(payment_params: PaymentParameters, final_value_msat: u64, budget: Budget) -> RouteParameters {
    RouteParameters { payment_params, final_value_msat, max_total_routing_fee_msat: Some(budget.max_fee_msat) }
}
