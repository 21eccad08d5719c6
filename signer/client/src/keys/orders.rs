//! Tells the signers that payments have ended, and asks what has become of orders.

use holdfast_proto::{
    error::Error,
    lightning::parse,
    signer::v1,
    signers::{ASKED_AT_ONCE, RELEASED_AT_ONCE},
};

use super::RemoteKeys;
use crate::session::not_ours;

/// A payment's hash, and its preimage if it has succeeded.
type Ended = ([u8; 32], Option<[u8; 32]>);

impl RemoteKeys {
    /// Tells the signer that a payment is over, so that its order or the daily allowance gets back the unused amount. Blocks.
    pub fn release(&self, payment_hash: [u8; 32]) -> Result<(), Error> {
        self.release_all(&[payment_hash])
    }

    /// The same for many payments, with few calls.
    pub fn release_all(&self, payment_hashes: &[[u8; 32]]) -> Result<(), Error> {
        self.send_releases(&Vec::from_iter(payment_hashes.iter().map(|hash| (*hash, None))), false)
    }

    /// Releases payments of which LDK has no part left, so that paid orders lose the rest of their fee limits. Each hash
    /// comes with its preimage if it has succeeded. Blocks.
    pub fn finish_all(&self, payments: &[Ended]) -> Result<(), Error> {
        self.send_releases(payments, true)
    }

    fn send_releases(&self, payments: &[Ended], no_parts_left: bool) -> Result<(), Error> {
        // Until the signer knows that their HTLCs are gone, they could still cost us something.
        self.0.steps.tell_all();
        for some in payments.chunks(RELEASED_AT_ONCE) {
            let [(first, _), more @ ..] = some else { continue };
            let request = v1::ReleaseRequest {
                term: self.0.session.term,
                payment_hash: first.to_vec(),
                more_hashes: more.iter().map(|(hash, _)| hash.to_vec()).collect(),
                no_parts_left,
                preimages: some.iter().filter_map(|(_, preimage)| preimage.map(Vec::from)).collect(),
            };
            self.attempt("release", |signer| signer.release(request.clone()))?;
        }
        Ok(())
    }

    /// Returns what has become of the orders for these hashes. Blocks.
    pub fn outcomes_of_hashes(&self, payment_hashes: &[[u8; 32]]) -> Result<Vec<v1::OrderOutcome>, Error> {
        let mut outcomes = vec![];
        for some in payment_hashes.chunks(ASKED_AT_ONCE) {
            let payment_hashes = some.iter().map(Vec::from).collect();
            outcomes
                .extend(self.outcomes(v1::GetOrderOutcomesRequest { payment_hashes, ..Default::default() })?.of_hashes);
        }
        Ok(outcomes)
    }

    /// Returns what has become of these encoded [orders](v1::Order), like [`Self::outcomes_of_hashes`].
    pub fn outcomes_of_orders(&self, orders: &[Vec<u8>]) -> Result<Vec<v1::OrderOutcome>, Error> {
        let mut outcomes = vec![];
        for some in orders.chunks(ASKED_AT_ONCE) {
            outcomes.extend(
                self.outcomes(v1::GetOrderOutcomesRequest { orders: some.to_vec(), ..Default::default() })?.of_orders,
            );
        }
        Ok(outcomes)
    }

    /// Returns the hashes of our payments for which the signers have set money aside. Blocks.
    pub fn granted_hashes(&self) -> Result<Vec<[u8; 32]>, Error> {
        let answer = self.outcomes(v1::GetOrderOutcomesRequest { list_granted: true, ..Default::default() })?;
        answer.granted_hashes.iter().map(|hash| parse::array("granted_hashes", hash).map_err(not_ours)).collect()
    }

    /// Returns some of the payments since a Unix time. Begin with an `after` of 0, and continue with `listed_through`. Blocks.
    pub fn payments_since(&self, since_s: u64, after: u64) -> Result<v1::GetOrderOutcomesResponse, Error> {
        self.outcomes(v1::GetOrderOutcomesRequest {
            list_since: Some(since_s),
            list_after: after,
            ..Default::default()
        })
    }

    fn outcomes(&self, request: v1::GetOrderOutcomesRequest) -> Result<v1::GetOrderOutcomesResponse, Error> {
        // The revocation that ends a payment may still wait here.
        self.0.steps.tell_all();
        let request = v1::GetOrderOutcomesRequest { term: self.0.session.term, ..request };
        self.attempt("get_order_outcomes", |signer| signer.get_order_outcomes(request.clone()))
    }
}
