//! Gives a rehearsal keys that reach no signer, and know only the node's id.
//!
//! To LDK, signing looks paused, so it puts off each signature. Where it cannot wait, it gets placeholders.

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use bitcoin::{CompressedPublicKey, ScriptBuf, secp256k1::PublicKey};
use holdfast_proto::rule::Rule;
use holdfast_signer_client::{Destinations, Error, Fatal, Options, RemoteKeys, Transport, for_each_call, v1};

pub(super) fn keys(node_id: PublicKey) -> Result<RemoteKeys, Error> {
    // If LDK needs any other answer, that is no fault of the stored node. So this ends the rehearsal without the panic hook.
    let on_fatal = |fatal: Fatal| resume_unwind(Box::new(fatal));
    let options = Options { deadline: Duration::ZERO, on_fatal: Arc::new(on_fatal) };
    // No leader has term 0.
    RemoteKeys::over(Arc::new(NoSigner { node_id }), options, 0, Destinations::Signer)
}

struct NoSigner {
    node_id: PublicKey,
}

macro_rules! refuse {
    (get_node_info $($rest:tt)*) => {};
    (get_replica_secrets $($rest:tt)*) => {};
    (get_per_commitment_points $($rest:tt)*) => {};
    ($call:ident $request:ident $response:ident) => {
        fn $call(&self, _: v1::$request) -> Result<v1::$response, Error> {
            Err(Error::refused(Rule::Paused, "a rehearsal has no signer"))
        }
    };
}

macro_rules! refuse_the_others {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        $(refuse!($call $request $response);)*
    };
}

impl Transport for NoSigner {
    fn get_node_info(&self, _: v1::GetNodeInfoRequest) -> Result<v1::GetNodeInfoResponse, Error> {
        let script = ScriptBuf::new_p2wpkh(&CompressedPublicKey(self.node_id).wpubkey_hash()).into_bytes();
        Ok(v1::GetNodeInfoResponse {
            node_id: self.node_id.serialize().to_vec(),
            destination_script: script.clone(),
            shutdown_script: script,
            ..Default::default()
        })
    }

    fn get_replica_secrets(&self, _: v1::GetReplicaSecretsRequest) -> Result<v1::GetReplicaSecretsResponse, Error> {
        Ok(v1::GetReplicaSecretsResponse {
            inbound_payment_key: vec![0; 32],
            peer_storage_key: vec![0; 32],
            receive_auth_key: vec![0; 32],
        })
    }

    fn get_per_commitment_points(
        &self,
        request: v1::GetPerCommitmentPointsRequest,
    ) -> Result<v1::GetPerCommitmentPointsResponse, Error> {
        let points = vec![self.node_id.serialize().to_vec(); request.count as usize];
        Ok(v1::GetPerCommitmentPointsResponse { points })
    }

    for_each_call!(refuse_the_others);
}
