//! Gives a scope back the addresses, deposits and offers that have lost it in a restore. Only an operator knows whose they are.

use std::collections::HashSet;

use holdfast_leader::LightningNode;
use holdfast_proto::{
    error::Error,
    node::{count, v1},
    scope::Scope,
};
use holdfast_requests::restore::OWNER_LOST;
use holdfast_store::postgres::PgReader;
use tokio::task::block_in_place;

/// The node commits nothing during a statement, so each assigns only this many.
const AT_ONCE: usize = 500;

pub(super) async fn assign(
    node: &LightningNode,
    store: &PgReader,
    term: u64,
    request: v1::AssignLostDepositsRequest,
) -> Result<v1::AssignLostDepositsResponse, Error> {
    let scope: Scope = request.scope.parse()?;
    if request.rest != request.references.is_empty() {
        return Err(Error::misuse("references", "give either addresses, payment hashes and offers, or `rest`"));
    }
    let named: HashSet<String> = request.references.iter().map(|it| it.trim().to_ascii_lowercase()).collect();
    // An offer may be part of a URI, and neither an address nor a hash can contain this.
    let offers: Vec<&str> = named.iter().map(String::as_str).filter(|it| it.contains("lno1")).collect();
    let offer_count = count(node.payments.offers.adopt(&scope, &offers).await?);
    let mut addresses = block_in_place(|| node.lost_addresses());
    let mut hashes = store.payments_of_lost_owners(OWNER_LOST).await?;
    if !request.rest {
        addresses.retain(|address| named.contains(address));
        hashes.retain(|hash| named.contains(&hex::encode(hash)));
    }
    let mut total = v1::AssignLostDepositsResponse { offer_count, ..Default::default() };
    while !addresses.is_empty() || !hashes.is_empty() {
        let assigned = store.assign(term, &scope, &take_some(&mut addresses), &take_some(&mut hashes)).await?;
        let assigned = assigned.ok_or_else(|| Error::unavailable("this replica no longer leads"))?;
        total.address_count += assigned.address_count;
        total.payment_count += assigned.payment_count;
    }
    Ok(total)
}

fn take_some<T>(all: &mut Vec<T>) -> Vec<T> {
    all.drain(..AT_ONCE.min(all.len())).collect()
}
