//! Overwrites the secrets in a message when it is dropped.

use zeroize::Zeroize;

use crate::{front::v1::Session, signer::v1::GetReplicaSecretsResponse};

impl Drop for GetReplicaSecretsResponse {
    fn drop(&mut self) {
        let Self { inbound_payment_key, peer_storage_key, receive_auth_key } = self;
        [inbound_payment_key, peer_storage_key, receive_auth_key].into_iter().for_each(Zeroize::zeroize);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        [&mut self.sending_key, &mut self.receiving_key, &mut self.chaining_key].into_iter().for_each(Zeroize::zeroize);
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt};

    use super::*;

    #[test]
    fn a_replicas_secrets_are_gone_when_the_message_is() {
        let secret = |byte| vec![byte; 4096];
        let message = GetReplicaSecretsResponse {
            inbound_payment_key: secret(0xa1),
            peer_storage_key: secret(0xa2),
            receive_auth_key: secret(0xa3),
        };
        let fields = [&message.inbound_payment_key, &message.peer_storage_key, &message.receive_auth_key];
        let places = fields.map(|field| (field[0], field.as_ptr() as u64));
        let memory = File::open("/proc/self/mem").unwrap();
        let left = |(byte, address): (u8, u64)| {
            let mut bytes = secret(0);
            // Memory that was returned to the kernel cannot be read.
            let read = memory.read_exact_at(&mut bytes, address);
            bytes.iter().filter(|found| read.is_ok() && **found == byte).count()
        };
        assert_eq!(places.map(left), [4096; 3]);
        drop(message);
        // The memory may have been reused since, with some equal bytes.
        assert!(places.map(left).iter().all(|left| *left < 1000));
    }
}
