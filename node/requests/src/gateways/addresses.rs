//! Records which scope an address belongs to. The client's own key names only its index, which deposits do not show.

use bitcoin::hashes::{Hash, sha256};
use holdfast_model::KeyKind;
use holdfast_proto::{error::Error, node::v1::OwnedKind, scope::Scope};

use super::Gateways;
use crate::calls::idempotency::{Asked, Key};

impl Gateways {
    /// Call it before the client gets the address. Safe to repeat.
    pub async fn assign_address(&self, scope: &Scope, address: &str) -> Result<(), Error> {
        let id = sha256::Hash::hash(address.as_bytes()).to_byte_array();
        let key = Key::parse(&format!("{}owns:{address}", scope.prefix(OwnedKind::Address)), &[b"owner", &id])?;
        let calls = self.calls.clone();
        let assigned = self.calls.once(key, move |asked| async move {
            let Asked::Now(Some(key)) = asked else { return Ok(()) };
            calls.queue().effect(key.stands_for(KeyKind::Owner, id));
            calls.committed().await
        });
        assigned.await
    }
}
