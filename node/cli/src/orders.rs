//! Signs the orders that authorise spending at the signer. Payment details come from the command line and not from a
//! replica's answer, because a compromised replica could lie.

use std::{str::FromStr, time::Duration};

use bitcoin::{Address, Network, address::NetworkUnchecked};
use holdfast_ops::exit::Exit;
use holdfast_orders::What;
pub use holdfast_orders::{Bill, LIFETIME, payout, push, terms};
use holdfast_proto::node::Word;

use crate::{cluster::Cluster, failure::Failure, idempotency::Key, values::Amount};

/// An order to pay a bill. `None` if neither it nor the payer names an amount.
pub fn payment(bill: Bill, amount: Option<Amount>, max_fee: Option<Amount>) -> Option<What> {
    let msat = |amount: Amount| amount.msat.unsigned_abs();
    bill.order(amount.map(msat), max_fee.map(msat))
}

/// Signs an order with your certificate. Without one, the order is empty, and the replica says what is wrong with the request.
pub async fn sign(cluster: &Cluster, what: Option<What>, key: &Key, lifetime: Duration) -> Result<Vec<u8>, Failure> {
    sign_terms(cluster, what.map(|what| terms::once(&key.to_string(), terms::plain(what))), lifetime).await
}

/// The same, for an order with a channel, a fee or a message.
pub async fn sign_terms(
    cluster: &Cluster,
    order: Option<terms::Order>,
    lifetime: Duration,
) -> Result<Vec<u8>, Failure> {
    let Some(order) = order else { return Ok(vec![]) };
    let info = cluster.info().await?;
    let failed = |why: String| Failure::new(Exit::Software, format!("cannot sign an order: {why}"));
    let node_id = hex::decode(&info.node_id).map_err(|error| failed(format!("the node's id: {error}")))?;
    terms::sign(cluster.credentials(), &node_id, lifetime, order).map_err(|error| match error {
        holdfast_orders::Error::Misuse { field, why, .. } => Failure::new(Exit::Config, format!("{field}: {why}")),
        error => failed(error.to_string()),
    })
}

/// Fails if this is not an address of the node's network. An order names only the script, so nobody would notice later.
pub async fn check_network(cluster: &Cluster, address: &Address<NetworkUnchecked>) -> Result<(), Failure> {
    let network = cluster.info().await?.network().word();
    if Network::from_str(&network).is_ok_and(|network| address.is_valid_for_network(network)) {
        return Ok(());
    }
    let address = address.assume_checked_ref();
    Err(Failure::new(Exit::Data, format!("{address} is not an address of the node's network, {network}")))
}
