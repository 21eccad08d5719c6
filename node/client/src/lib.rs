//! Calls a Holdfast node from Rust, through takeovers. The command `holdfast` and the gateway are built on this crate.
//!
//! - [`Node`] finds the leader, repeats a call until one answers, and signs orders.
//! - [`Watch`] follows the event log, and continues at another replica without a gap.
//! - [`Replicas`] asks each replica who leads.
//! - [`Pins`] checks that invoices, addresses and receipts are the node's own.
//!
//! ```no_run
//! use std::{path::Path, time::Duration};
//!
//! use holdfast_client::{Credentials, Node, Replicas, new_key, orders::Bill, v1};
//!
//! # async fn pay(invoice: &str) -> Result<v1::Payment, Box<dyn std::error::Error>> {
//! let credentials = Credentials::load(Path::new("shop.pem"), Path::new("shop.key"), Path::new("ca.pem"))?;
//! let replicas = Replicas { endpoints: vec!["replicas.example:9736".parse()?], credentials };
//! let node = Node::new(replicas, Duration::from_secs(30));
//! let what = Bill::parse(invoice).and_then(|bill| bill.order(None, None)).ok_or("not an invoice with an amount")?;
//! let request = v1::PayInvoiceRequest {
//!     invoice: invoice.to_owned(),
//!     order: node.sign_order(what).await?,
//!     // Store it first. Then you can learn the outcome even after a crash of your own.
//!     idempotency_key: new_key()?,
//!     ..Default::default()
//! };
//! let payment = node.call(&request, |mut client, request| async move { client.pay_invoice(request).await }).await?;
//! # Ok(payment)
//! # }
//! ```
//!
//! A new release may add fields and variants to the generated messages. So that your program keeps compiling, end each
//! literal with `..Default::default()`, and give each `match` the arm `_`: see
//! [building messages](holdfast_proto#building-messages).

mod failure;
pub mod fundings;
mod node;
mod pins;
mod psbt;
mod psbt_v2;
mod replicas;
mod watch;

pub use holdfast_orders as orders;
pub use holdfast_proto::{error::Error, node::v1, tls::Credentials};

pub use self::{
    failure::{Cause, Failure, Problem},
    node::{Node, Patience},
    pins::{Mismatch, Pins},
    psbt::WalletFile,
    replicas::{Answer, Client, Replicas, Seen},
    watch::{Step, Watch},
};

/// A new random idempotency key.
pub fn new_key() -> Result<String, Error> {
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|error| Error::Internal(format!("cannot generate a random key: {error}")))?;
    Ok(hex::encode(random))
}
