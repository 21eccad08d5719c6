//! Orders: an operator signs what the node may pay, and the signer verifies the signature. The replicas only relay orders, so
//! a replica that was taken over can neither change them nor make its own.
//!
//! This is their format. Programs sign orders with the crate `holdfast-orders`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bitcoin::hashes::{Hash, sha256};
use prost::Message;
use rustls::pki_types::CertificateDer;

use crate::{
    error::Error,
    identity::{Identity, Role},
    quorum::{Ballot, digest},
    signer::v1::{Order, SignedOrder, order::What},
    tls::{Credentials, identity_of},
};

/// The fee limit that clients order for a withdrawal at the node's own estimate: 500 vB at 300 sat/vB.
///
/// It does not depend on the estimate, because a replica could lie about that. Nor does it depend on the amount: small
/// withdrawals cost as much as large ones, and would use up the daily limit on unordered fees for everybody.
pub const USUAL_FEE_LIMIT_SAT: u64 = 150_000;

/// The longest lifetime that signers accept.
pub const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);

/// Prefixed to the order before signing, so that the signature means nothing elsewhere.
const CONTEXT: &[u8] = b"holdfast order v1\0";

/// Signs an order with an operator's certificate. The signers of the node `node_id` accept it for `lifetime`.
pub fn sign(operator: &Credentials, node_id: &[u8], lifetime: Duration, what: What) -> Result<SignedOrder, Error> {
    sign_terms(operator, node_id, lifetime, Order { what: Some(what), ..Order::default() })
}

/// Like [`sign`], for an order with further terms. Fills in its node, its expiry, and a random id if it has none.
pub fn sign_terms(
    operator: &Credentials,
    node_id: &[u8],
    lifetime: Duration,
    terms: Order,
) -> Result<SignedOrder, Error> {
    let mut id = terms.id.clone();
    if id.is_empty() {
        id.resize(16, 0);
        getrandom::fill(&mut id).map_err(|error| Error::Internal(format!("no random numbers: {error}")))?;
    }
    let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_add(lifetime).as_secs();
    let order = Order { node_id: node_id.to_vec(), id, expires, ..terms }.encode_to_vec();
    let signed = operator.sign(&message(&order));
    let (certificates, signature) = signed.map_err(|error| Error::Internal(format!("signing an order: {error}")))?;
    let certificates = certificates.iter().map(|certificate| certificate.to_vec()).collect();
    let vote = operator.approval_key().map(|key| Ballot::Author.sign(key, &[digest(&order)])).transpose();
    Ok(SignedOrder { order, certificates, signature, vote: vote.map_err(|why| Error::misuse("approval_key", why))? })
}

/// Returns the order and the operator who has signed it, or why it is not valid. Does not check the order's content.
pub fn verify(trusted: &Credentials, signed: &SignedOrder) -> Result<(Identity, Order), String> {
    let certificates: Vec<_> = signed.certificates.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
    let by = trusted.verify(&certificates, &message(&signed.order), &signed.signature)?;
    if by.role != Role::Operator {
        return Err(format!("{by} is not an operator"));
    }
    let order = Order::decode(signed.order.as_slice()).map_err(|error| error.to_string())?;
    Ok((by, order))
}

/// Returns the identity in an order's certificate. Unlike [`verify`], this proves nothing.
pub fn claimed_author(signed: &SignedOrder) -> Option<Identity> {
    identity_of(&CertificateDer::from(signed.certificates.first()?.as_slice())).ok()
}

/// The id for the orders of a request with this idempotency key. Equal orders with such an id count once, whoever has
/// signed them and when.
pub fn id_of_key(key: &str) -> Vec<u8> {
    [KEYED, sha256::Hash::hash(key.as_bytes()).as_byte_array()].concat()
}

/// Whether an order has the [id of an idempotency key](id_of_key).
pub fn has_key(order: &Order) -> bool {
    order.id.starts_with(KEYED)
}

const KEYED: &[u8] = b"idempotency key\0";

/// The bytes by which signers recognise an order that they have counted.
pub fn identity(signed: &SignedOrder) -> Vec<u8> {
    match Order::decode(signed.order.as_slice()) {
        Ok(order) if has_key(&order) => Order { expires: 0, invoice: String::new(), ..order }.encode_to_vec(),
        _ => signed.order.clone(),
    }
}

fn message(order: &[u8]) -> Vec<u8> {
    [CONTEXT, order].concat()
}
