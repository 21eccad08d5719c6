//! The records of withdrawals that wait for approval. Change one only during the turn of its idempotency key.

use holdfast_proto::{Message, error::Error, node::v1};

use super::idempotency::fingerprint;
use crate::commit::kv::BufferedKv;

const NAMESPACE: &str = "waiting-withdrawals";

pub struct WaitingWithdrawal {
    pub request: v1::SendCoinsRequest,
    /// The index of an order that still waits. Asking about it is enough, however many payees there are.
    pub awaited: u32,
    /// What it would have paid when it came.
    pub amount_sat: u64,
}

impl WaitingWithdrawal {
    pub fn get(kv: &BufferedKv, key: &str) -> Result<Option<Self>, Error> {
        Self::read(kv, &name(key)).transpose()
    }

    pub fn all(kv: &BufferedKv) -> Vec<Result<Self, Error>> {
        kv.names(NAMESPACE).into_iter().filter_map(|name| Self::read(kv, &name)).collect()
    }

    pub fn put(&self, kv: &BufferedKv) {
        let request = self.request.encode_to_vec();
        let bytes = [&self.awaited.to_be_bytes()[..], &self.amount_sat.to_be_bytes()[..], &request[..]].concat();
        kv.put(NAMESPACE, &name(&self.request.idempotency_key), bytes);
    }

    pub fn delete(kv: &BufferedKv, key: &str) {
        kv.delete(NAMESPACE, &name(key));
    }

    pub fn delete_all(kv: &BufferedKv) {
        kv.names(NAMESPACE).iter().for_each(|name| kv.delete(NAMESPACE, name));
    }

    fn read(kv: &BufferedKv, name: &str) -> Option<Result<Self, Error>> {
        let damaged = || Error::Internal(format!("the record {NAMESPACE}/{name} is damaged"));
        Some(Self::decode(&kv.get(NAMESPACE, name)?).ok_or_else(damaged))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (awaited, rest) = bytes.split_first_chunk()?;
        let (amount_sat, request) = rest.split_first_chunk()?;
        let request = v1::SendCoinsRequest::decode(request).ok()?;
        Some(Self { request, awaited: u32::from_be_bytes(*awaited), amount_sat: u64::from_be_bytes(*amount_sat) })
    }
}

fn name(key: &str) -> String {
    hex::encode(fingerprint(&[key.as_bytes()]))
}
