//! Orders for what is no payment: new channels, on-chain fees that you choose, and signed messages.

use std::time::Duration;

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{Message, node::v1::ConsolidateCoinsRequest, orders};
pub use holdfast_proto::{orders::USUAL_FEE_LIMIT_SAT, signer::v1::Order};

use crate::{Credentials, Error, What, push};

/// Only a replica knows a transaction's size, and it could lie. So a fee rate is ordered for a fixed size, which is
/// enough for six coins. The signers' daily limits pay for the rest of a larger one.
const TRANSACTION_VB: f64 = 500.0;
const FURTHER_PAYEE_VB: f64 = 43.0;
const COIN_VB: f64 = 68.0;
/// A transaction with one output, without its inputs.
const FRAME_VB: f64 = 44.0;
/// The API's default for `max_coins`.
const CONSOLIDATED_COINS: i32 = 500;

/// What each further payee's order adds to [`USUAL_FEE_LIMIT_SAT`]: an output at 300 sat/vB.
pub const FURTHER_FEE_LIMIT_SAT: u64 = 12_900;

/// Like [`crate::sign`], for the orders of this module.
pub fn sign(operator: &Credentials, node_id: &[u8], lifetime: Duration, terms: Order) -> Result<Vec<u8>, Error> {
    Ok(orders::sign_terms(operator, node_id, lifetime, terms)?.encode_to_vec())
}

/// Makes an order count once, however often you sign it for a request with this idempotency key.
pub fn once(key: &str, terms: Order) -> Order {
    if key.is_empty() { terms } else { Order { id: orders::id_of_key(key), ..terms } }
}

/// An order without further terms.
pub fn plain(what: What) -> Order {
    with_fee(what, 0)
}

/// An order to pay `payee`. If that is a BOLT 11 invoice, the order carries it for its approvers.
pub fn payment(what: What, payee: &str) -> Order {
    let invoice = payee.parse::<crate::payee::Payee>().ok().and_then(|payee| payee.invoice);
    Order { invoice: invoice.unwrap_or_default(), ..plain(what) }
}

/// An order to open a channel.
pub fn open(capacity_sat: u64, push_msat: u64, sat_per_vb: Option<f64>) -> Order {
    Order { funding_sat: capacity_sat, ..with_fee(push(push_msat), fee_sat(sat_per_vb, 0)) }
}

/// An order for the fee of a bump or of a cooperative close.
pub fn fee(sat_per_vb: f64) -> Order {
    // Signers refuse an order that pays nobody.
    with_fee(push(0), fee_sat(Some(sat_per_vb), 0))
}

/// The order for a consolidation's fee. `None` unless the request has a fee limit or a fee rate.
pub fn consolidation(request: &ConsolidateCoinsRequest) -> Option<Order> {
    let coins = request.max_coins.unwrap_or(CONSOLIDATED_COINS);
    let rate = request.fee_rate_sat_per_vb.filter(|rate| rate.is_finite());
    let at_rate_sat = rate.map(|rate| (rate * (FRAME_VB + COIN_VB * f64::from(coins))).ceil() as u64);
    let limit_sat = request.max_fee_sat.map(|sat| sat.try_into().unwrap_or(0));
    let sat = at_rate_sat.into_iter().chain(limit_sat).min()?;
    Some(once(&request.idempotency_key, with_fee(push(0), sat)))
}

/// The order for a withdrawal's first payee, with the fee limit or else the fee rate that you have chosen.
pub fn withdrawal(payout: What, further_payees: usize, sat_per_vb: Option<f64>, max_fee_sat: Option<u64>) -> Order {
    with_fee(payout, max_fee_sat.unwrap_or_else(|| fee_sat(sat_per_vb, further_payees)))
}

/// An order to sign a message with the node key.
pub fn message(message: &[u8]) -> Order {
    Order { message_hash: sha256::Hash::hash(message).to_byte_array().to_vec(), ..Order::default() }
}

fn with_fee(what: What, onchain_fee_sat: u64) -> Order {
    Order { what: Some(what), onchain_fee_sat, ..Order::default() }
}

fn fee_sat(sat_per_vb: Option<f64>, further_payees: usize) -> u64 {
    let size_vb = TRANSACTION_VB + FURTHER_PAYEE_VB * further_payees as f64;
    sat_per_vb.filter(|rate| rate.is_finite()).map_or(0, |rate| (rate * size_vb).ceil() as u64)
}
