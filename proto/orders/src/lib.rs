//! Signs orders, for programs that pay more than a Holdfast node's daily allowance.
//!
//! An order says what the node may pay. You sign it with an operator's certificate, a replica passes it on, and the
//! signer checks it. Build it from what your payee has sent you, never from a replica's answer: a hijacked one could lie.
//!
//! ```no_run
//! use std::path::Path;
//!
//! use holdfast_orders::{Bill, Credentials, LIFETIME, sign};
//!
//! # fn order(node_id: &[u8], invoice: &str) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
//! let shop = Credentials::load(Path::new("shop.pem"), Path::new("shop.key"), Path::new("ca.pem"))?;
//! let bill = Bill::parse(invoice).ok_or("not an invoice")?;
//! let payment = bill.order(None, None).ok_or("the invoice has no amount")?;
//! // This is the field `order` of a `PayInvoiceRequest`.
//! let order = sign(&shop, node_id, LIFETIME, payment)?;
//! # Ok(order)
//! # }
//! ```
//!
//! A new release may add fields and variants to the generated messages. So that your program keeps compiling, end each
//! literal with `..Default::default()`, and give each `match` the arm `_`: see
//! [building messages](holdfast_proto#building-messages).

mod bill;
pub mod payee;
pub mod terms;

use std::time::Duration;

use holdfast_proto::{
    Message, orders,
    signer::v1::{Payout, Push},
};
pub use holdfast_proto::{error::Error, orders::LONGEST, signer::v1::order::What, tls::Credentials};

pub use self::bill::Bill;

/// Enough time for a payment to begin.
pub const LIFETIME: Duration = Duration::from_secs(3600);

/// Returns the field `order` of a request. The signers of the node `node_id` (33 bytes) accept it for `lifetime`, which
/// must not exceed [`LONGEST`].
pub fn sign(operator: &Credentials, node_id: &[u8], lifetime: Duration, what: What) -> Result<Vec<u8>, Error> {
    Ok(orders::sign(operator, node_id, lifetime, what)?.encode_to_vec())
}

/// An order to pay an address, or the address in a `bitcoin:` URI. `None` if it is neither.
pub fn payout(address: &str, amount_sat: u64) -> Option<What> {
    let address = address.parse::<payee::Payee>().ok()?.onchain().ok()?;
    // An order is for one node, which knows its network.
    let script_pubkey = address.assume_checked().script_pubkey().into_bytes();
    Some(What::Payout(Payout { script_pubkey, amount_sat }))
}

/// An order to give a part of a new channel to the peer.
pub fn push(amount_msat: u64) -> What {
    What::Push(Push { amount_msat })
}
