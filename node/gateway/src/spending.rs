//! Prepares everything that spends money, from both APIs: its key, its highest cost, and the order for the signers.
//!
//! An order covers only what the client has asked for, as the gateway itself parses it. Nothing that a replica says
//! decides who is paid.
//!
//! A client of LND's API has no keys, and repeats a call after its approval. So the order must not name a key of ours.

use std::sync::Arc;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_client::{
    Error,
    orders::{self, Bill, What, payee::Payee, terms},
    v1::{self, OwnedKind},
};
use holdfast_proto::{
    node::{self, default_max_fee_msat, signed},
    orders::id_of_key,
    rule::Rule,
};
use tonic::Status;

use crate::{
    gateway::{Call, is_certain, misuse, new_key},
    leader::{ask, ask_all},
    open_parts::OpenPart,
    submit::{NAME_THE_AMOUNT, Spend, no_outcome},
};

/// Each function completes a request with its key and its order, and returns the most that it can cost, in msat.
impl Call {
    /// If you have parsed `request.invoice` already, pass its bill and its payee, so that its signature is not verified again.
    pub async fn authorise_invoice(
        &self,
        request: &mut v1::PayInvoiceRequest,
        parsed: Option<(Bill, PublicKey)>,
    ) -> Result<u64, Status> {
        let text = request.details.as_ref().map_or(&request.invoice, |details| &details.payment_hash).clone();
        let (bill, payee) = match (&request.details, parsed) {
            (Some(_), _) => {
                (Bill::parse(&text).ok_or_else(|| misuse("details.payment_hash", "must be 64 hex digits"))?, None)
            }
            (None, Some((bill, payee))) => (bill, Some(payee)),
            (None, None) => {
                let read = text.parse().and_then(|payee: Payee| Bill::with_invoice(&payee));
                let (bill, invoice) = read.map_err(|why| misuse("invoice", why))?;
                // Many invoices do not name their payee, and recovering it costs as much as verifying them.
                let may_stay = request.allow_internal || request.allow_internal_with_receipt;
                (bill, may_stay.then(|| invoice.get_payee_pub_key()))
            }
        };
        // The node would refuse it too, but only after the order exists.
        if bill.amount_msat.zip(request.amount_msat).is_some_and(|(asked, given)| signed(asked) != given) {
            return Err(misuse("amount_msat", "differs from the invoice's"));
        }
        // Without a receipt, the payer would be charged and the invoice stay unpaid.
        if self.gateway.receiving.as_ref().is_some_and(|it| it.needs_receipts()) {
            request.allow_internal_with_receipt |= std::mem::take(&mut request.allow_internal);
        }
        let is_ours = self.gateway.receiving.as_ref().is_some_and(|it| payee == Some(it.pins.node_id()));
        let internal = request.allow_internal_with_receipt && is_ours && !request.is_directed();
        let (what, msat) = order_for(bill, request.amount_msat, if internal { Some(0) } else { request.max_fee_msat })?;
        self.give_key(OwnedKind::Spend, &mut request.idempotency_key)?;
        let terms = terms::Order { internal, ..terms::payment(what, &text) };
        // An internal payment does not wait for approvers, so its repetition must find the order that they have approved.
        let key = if internal { &text } else { &request.idempotency_key };
        self.sign_terms(terms::once(key, terms), &mut request.order).await?;
        Ok(msat)
    }

    pub async fn authorise_offer(&self, request: &mut v1::PayOfferRequest) -> Result<u64, Status> {
        // A URI may have an invoice too, and the order would be for that.
        let payee: Payee = request.offer.parse().map_err(|why: String| misuse("offer", why))?;
        let bill =
            payee.offer.as_deref().and_then(Bill::parse).ok_or_else(|| misuse("offer", "is not a BOLT 12 offer"))?;
        request.amount_msat = request.amount_msat.or(payee.amount_msat.map(signed));
        let what = order_for(bill, request.amount_msat, request.max_fee_msat)?;
        self.authorise(what, &mut request.idempotency_key, &mut request.order).await
    }

    pub async fn authorise_keysend(&self, request: &mut v1::SendKeysendRequest) -> Result<u64, Status> {
        if request.preimage.is_empty() {
            // A repetition must order the same hash.
            self.give_key(OwnedKind::Spend, &mut request.idempotency_key)?;
            let asked = format!("{:?} {} {:?}", request.node_id, request.amount_msat, request.idempotency_key);
            request.preimage = self.gateway.access.key.preimage(&asked);
        }
        let hash = hex::decode(&request.preimage).map(|preimage| sha256::Hash::hash(&preimage).to_string());
        let bill =
            hash.ok().and_then(|hash| Bill::parse(&hash)).ok_or_else(|| misuse("preimage", "must be 64 hex digits"))?;
        let what = order_for(bill, Some(request.amount_msat), request.max_fee_msat)?;
        self.authorise(what, &mut request.idempotency_key, &mut request.order).await
    }

    /// Keep the result until the part has ended. `None` if open parts leave no room for it.
    pub async fn authorise_part(&self, request: &mut v1::SendToRouteRequest) -> Result<Option<Arc<OpenPart>>, Status> {
        let bill = Bill::parse(&request.payment_hash).ok_or_else(|| misuse("payment_hash", "must be 64 hex digits"))?;
        let hops = request.route.as_ref().map_or(&[][..], |route| &route.hops);
        let msat_at = |hop: Option<&v1::ExactHop>| amount("route", hop.map_or(0, |hop| hop.amount_msat));
        let (msat, delivered_msat) = (msat_at(hops.first())?, msat_at(hops.last())?);
        let total_msat = u64::try_from(request.total_msat).unwrap_or(0);
        let part = self.gateway.open_parts.add(&request.payment_hash, &self.token, msat, delivered_msat, total_msat);
        let Some(part) = part else { return Ok(None) };
        let what = order_for(bill, Some(signed(part.of_all_msat)), Some(0))?;
        self.authorise(what, &mut request.idempotency_key, &mut request.order).await?;
        Ok(Some(part))
    }

    /// Only the replica knows the refund, so the gateway signs no order. The signers' daily allowance pays.
    pub async fn authorise_refund(&self, request: &mut v1::CreateRefundRequest) -> Result<u64, Status> {
        let amount_msat = amount("amount_msat", request.amount_msat)?;
        let fee_msat =
            request.max_fee_msat.map_or(Ok(default_max_fee_msat(amount_msat)), |fee| amount("max_fee_msat", fee));
        self.give_key(OwnedKind::Spend, &mut request.idempotency_key)?;
        Ok(amount_msat.saturating_add(fee_msat?))
    }

    async fn authorise(&self, (what, msat): (What, u64), key: &mut String, order: &mut Vec<u8>) -> Result<u64, Status> {
        self.give_key(OwnedKind::Spend, key)?;
        self.sign(what, key, order).await?;
        Ok(msat)
    }

    fn give_key(&self, kind: OwnedKind, key: &mut String) -> Result<(), Status> {
        if key.is_empty() {
            *key = new_key()?;
        }
        self.scope_key(kind, key)
    }

    /// An order counts only once a replica shows it to a signer, and it leaves the gateway only with its request.
    async fn sign(&self, what: What, key: &str, order: &mut Vec<u8>) -> Result<(), Status> {
        self.sign_terms(terms::once(key, terms::plain(what)), order).await
    }

    /// The same, for a channel, a fee or a message.
    pub async fn sign_terms(&self, terms: terms::Order, order: &mut Vec<u8>) -> Result<(), Status> {
        if order.is_empty() {
            *order = self.gateway.node.sign_terms(terms).await?;
        }
        Ok(())
    }
}

/// Where a request's fee rate comes from. A replica's quote is never ordered, because it could be any number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RateFrom {
    Client,
    Replica,
}

impl RateFrom {
    pub fn of_target(target_conf: i32) -> Self {
        if target_conf == 0 { Self::Client } else { Self::Replica }
    }

    fn ordered(self, sat_per_vb: Option<f64>) -> Option<f64> {
        sat_per_vb.filter(|_| self == Self::Client)
    }
}

/// Whole calls.
impl Call {
    pub async fn send_coins(
        &self,
        mut request: v1::SendCoinsRequest,
        from: RateFrom,
    ) -> Result<v1::SendCoinsResponse, Status> {
        // With an order for each payee, a longer list would be too large for the leader to read and to refuse.
        node::must_be_short("more_payouts", request.more_payouts.len()).map_err(node::status)?;
        let has_key = !request.idempotency_key.is_empty();
        self.give_key(OwnedKind::Transaction, &mut request.idempotency_key)?;
        // Approvers see the orders with one id as one request.
        let id = if has_key { id_of_key(&request.idempotency_key) } else { new_key()?.into_bytes() };
        let with_id = |order: terms::Order| terms::Order { id: id.clone(), ..order };
        let payee: Payee = request.address.parse().map_err(|why: String| misuse("address", why))?;
        let given_sat = request.amount_sat.map(|sat| amount("amount_sat", sat)).transpose()?;
        let named_sat = payee.amount_sat_or(given_sat).map_err(|why| misuse("address", why))?;
        let is_refused = named_sat.is_none() && (!request.send_all || self.token.is_limited());
        let first_sat = match named_sat {
            Some(sat) => sat,
            // Without a key of the client, the leader could find no earlier withdrawal.
            None if is_refused && request.send_all && !has_key => return Err(refused(NAME_THE_AMOUNT.into())),
            None if is_refused => 0,
            // A replica that lies about the coins can only send more of them to the client's address.
            None => {
                let coins = ask_all!(self.quickly(), list_utxos, utxos, v1::ListUtxosRequest::default()).await?;
                coins.iter().map(|coin| coin.amount_sat.unsigned_abs()).fold(0, u64::saturating_add)
            }
        };
        let mut total_sat = first_sat;
        for more in &request.more_payouts {
            total_sat = total_sat.saturating_add(amount("amount_sat", more.amount_sat)?);
        }
        let orders = self.payout_orders(&request, from, first_sat, total_sat)?;
        let mut fields = vec![&mut request.order];
        for more in &mut request.more_payouts {
            fields.push(&mut more.order);
        }
        for (order, field) in orders.into_iter().zip(fields) {
            self.sign_terms(with_id(order), field).await?;
        }
        if is_refused {
            return self.refuse_without_amount(request).await?.withdrawal.ok_or_else(no_outcome);
        }
        if self.token.is_limited() && request.max_fee_sat.is_none() {
            request.max_fee_sat = Some(self.fee_limit_sat(&request, first_sat, total_sat).await?);
        }
        let most_sat = total_sat.saturating_add(amount("max_fee_sat", request.max_fee_sat.unwrap_or(0))?);
        self.submit(Spend::SendCoins(request), most_sat.saturating_mul(1000)).await?.withdrawal.ok_or_else(no_outcome)
    }

    /// Returns an order for each payee. They include the fee, so that a busy day does not use up the signers' daily limit on
    /// fees. A hijacked replica can burn that much, so it stays within the token's limits.
    fn payout_orders(
        &self,
        request: &v1::SendCoinsRequest,
        from: RateFrom,
        first_sat: u64,
        total_sat: u64,
    ) -> Result<Vec<terms::Order>, Status> {
        let rate = from.ordered(request.fee_rate_sat_per_vb);
        let (limit_sat, further_sat) = match request.max_fee_sat {
            Some(sat) => (Some(amount("max_fee_sat", sat)?), None),
            None if rate.is_some() => (None, None),
            None => (Some(terms::USUAL_FEE_LIMIT_SAT), Some(terms::FURTHER_FEE_LIMIT_SAT)),
        };
        let first = payout(&request.address, first_sat)?;
        let mut orders = vec![terms::withdrawal(first, request.more_payouts.len(), rate, limit_sat)];
        for more in &request.more_payouts {
            let what = payout(&more.address, amount("amount_sat", more.amount_sat)?)?;
            orders.push(terms::withdrawal(what, 0, None, further_sat));
        }
        let limit_msat = self.token.payment_limit_msat.into_iter().chain(self.token.daily_limit_msat).min();
        let mut room_sat = limit_msat.map_or(u64::MAX, |msat| (msat / 1000).saturating_sub(total_sat));
        for order in &mut orders {
            order.onchain_fee_sat = order.onchain_fee_sat.min(room_sat);
            room_sat -= order.onchain_fee_sat;
        }
        Ok(orders)
    }

    /// Twice the quote, as far as the token's limit has room: the wallet may choose other coins.
    async fn fee_limit_sat(
        &self,
        request: &v1::SendCoinsRequest,
        first_sat: u64,
        total_sat: u64,
    ) -> Result<i64, Status> {
        let first = v1::Payout { address: request.address.clone(), amount_sat: signed(first_sat), order: vec![] };
        let quote = v1::QuoteFeeRequest {
            payouts: [first].into_iter().chain(request.more_payouts.clone()).collect(),
            fee_rate_sat_per_vb: request.fee_rate_sat_per_vb,
            confirm_blocks: None,
            utxos: request.utxos.clone(),
        };
        let fee_sat = match ask!(self.quickly(), quote_fee, quote).await {
            // The send fails in the same way, unless it is a repetition, and has spent these coins itself.
            Err(status) if is_certain(&status) => 0,
            quote => quote?.fee_sat,
        };
        let room_sat = self.token.payment_limit_msat.map_or(u64::MAX, |msat| (msat / 1000).saturating_sub(total_sat));
        Ok(fee_sat.saturating_mul(2).min(signed(room_sat)))
    }

    /// Only a token without limits has the role for it.
    pub async fn authorise_channel(&self, request: &mut v1::OpenChannelRequest, from: RateFrom) -> Result<(), Status> {
        let key = clients_key(&mut request.idempotency_key)?;
        let (capacity_sat, push_msat) =
            (amount("capacity_sat", request.capacity_sat)?, amount("push_msat", request.push_msat)?);
        self.sign_terms(
            terms::once(&key, terms::open(capacity_sat, push_msat, from.ordered(request.fee_rate_sat_per_vb))),
            &mut request.order,
        )
        .await
    }

    pub async fn close_channel(
        &self,
        mut request: v1::CloseChannelRequest,
        from: RateFrom,
    ) -> Result<v1::Channel, Status> {
        if let Some(rate) = from.ordered(request.fee_rate_sat_per_vb) {
            self.sign_terms(terms::fee(rate), &mut request.order).await?;
        }
        ask!(self, close_channel, request).await
    }

    pub async fn sign_message(&self, mut request: v1::SignMessageRequest) -> Result<v1::SignMessageResponse, Status> {
        self.sign_terms(terms::message(&request.message), &mut request.order).await?;
        ask!(self.quickly(), sign_message, request).await
    }

    pub fn must_be_unlimited(&self, what: &str) -> Result<(), Status> {
        if self.token.is_limited() { Err(refused(format!("a macaroon with a limit cannot {what}"))) } else { Ok(()) }
    }
}

/// Returns the client's own key, which may be empty. Then the request gets a new one.
pub fn clients_key(key: &mut String) -> Result<String, Status> {
    if key.is_empty() { Ok(std::mem::replace(key, new_key()?)) } else { Ok(key.clone()) }
}

/// The order, and the most that it can cost.
fn order_for(bill: Bill, amount_msat: Option<i64>, max_fee_msat: Option<i64>) -> Result<(What, u64), Status> {
    let amount_msat = amount_msat.map(|msat| amount("amount_msat", msat)).transpose()?;
    let max_fee_msat = max_fee_msat.map(|msat| amount("max_fee_msat", msat)).transpose()?;
    let what = bill.order(amount_msat, max_fee_msat);
    match what {
        Some(What::Payment(ref payment)) => Some(payment.amount_msat),
        Some(What::Offer(ref payment)) => Some(payment.amount_msat),
        _ => None,
    }
    .and_then(|msat| Some((what?, msat)))
    .ok_or_else(|| misuse("amount_msat", "is needed: the payee names no amount"))
}

fn payout(address: &str, sat: u64) -> Result<What, Status> {
    address.parse::<Payee>().and_then(|payee| payee.onchain()).map_err(|why| misuse("address", why))?;
    orders::payout(address, sat).ok_or_else(|| misuse("address", "is not a Bitcoin address"))
}

fn amount(field: &str, value: i64) -> Result<u64, Status> {
    u64::try_from(value).map_err(|_| misuse(field, "must not be negative"))
}

fn refused(why: String) -> Status {
    node::status(Error::refused(Rule::TokenLimit, why))
}
