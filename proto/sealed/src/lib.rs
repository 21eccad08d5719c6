//! The contract between operators and a sealed signer.
//!
//! - [`quote`]: checks what a machine runs; [`task`]: what needs the quorum, and how approvers sign it.

pub mod quote;
pub mod task;

pub mod v1 {
    tonic::include_proto!("holdfast.sealed.v1");

    impl std::fmt::Debug for GiveShareRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("GiveShareRequest").finish_non_exhaustive()
        }
    }
}

fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    holdfast_proto::quorum::digest(&parts.concat())
}
