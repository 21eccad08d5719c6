//! The HTLCs of a payment, and the ids under which LDK knows them.
//!
//! LDK adds no part to a payment that it has read from the store. So parts that join others are a payment of their own to
//! LDK. Their id names the payment that they belong to, because LDK can repeat their events long after its record is gone.

use bitcoin::hashes::{Hash, sha256};
use lightning::{
    ln::channelmanager::PaymentId,
    routing::router::{Path, Route},
    types::payment::PaymentHash,
    util::ser::Writeable,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// A further id has the first half of the payment's, one of these marks, and eight random bytes.
const OF_HASH: &[u8] = b"partof11";
const OF_BOLT12: &[u8] = b"partof12";

/// An HTLC in flight.
#[derive(Clone, Serialize, Deserialize)]
pub struct Part {
    pub ldk_id: [u8; 32],
    #[serde(serialize_with = "write_path", deserialize_with = "read_path")]
    pub path: Path,
}

/// The id for a payment whose hash is not known yet. Its second half follows from the first.
pub fn bolt12_id(mut random: [u8; 32]) -> [u8; 32] {
    let rest = sha256::Hash::hash(&random[..16]).to_byte_array();
    random[16..].copy_from_slice(&rest[..16]);
    random
}

/// A further id for LDK. `None` for a BOLT 12 payment that version 0.3 has begun.
pub(crate) fn further_id(id: [u8; 32], hash: [u8; 32], mut random: [u8; 32]) -> Option<PaymentId> {
    let mark = if id == hash { OF_HASH } else { (bolt12_id(id) == id).then_some(OF_BOLT12)? };
    random[..16].copy_from_slice(&id[..16]);
    random[16..24].copy_from_slice(mark);
    Some(PaymentId(random))
}

/// The payment that an id of LDK belongs to.
pub fn owner(ldk_id: PaymentId, hash: Option<PaymentHash>) -> [u8; 32] {
    match (&ldk_id.0[16..24], hash) {
        (OF_HASH, Some(hash)) => hash.0,
        // A payee can choose a hash with the mark.
        (OF_BOLT12, Some(hash)) if hash.0 != ldk_id.0 => bolt12_id(ldk_id.0),
        _ => ldk_id.0,
    }
}

fn write_path<S: Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex::encode(Route { paths: vec![path.clone()], route_params: None }.encode()))
}

fn read_path<'de, D: Deserializer<'de>>(from: D) -> Result<Path, D::Error> {
    let mut route: Route = super::job::read(&String::deserialize(from)?).map_err(D::Error::custom)?;
    route.paths.pop().ok_or_else(|| D::Error::custom("a part has no path"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_id_leads_to_its_payment_whichever_hash_the_payee_chooses() {
        let (offer, other) = (bolt12_id([1; 32]), [2; 32]);
        let imitations = [offer, other].map(|id| further_id(id, other, [3; 32]).unwrap().0);
        for hash in imitations.into_iter().chain([offer, other]) {
            for id in [hash, offer] {
                for ldk_id in [PaymentId(id), further_id(id, hash, [4; 32]).unwrap()] {
                    assert_eq!(owner(ldk_id, Some(PaymentHash(hash))), id);
                }
            }
        }
        assert_eq!(further_id([1; 32], other, [4; 32]), None);
    }
}
