//! Every call of the contract, with the kind of caller that may make it, and whether the journal shows it.

use holdfast_proto::{
    error::Error,
    identity::Identity,
    signer::v1::{self, signer_server::Signer},
};
use tonic::{Request, Response, Status};

use super::{
    method::{Kind, Log, Method, with_dashes},
    signer::SignerCore,
    threads::Threads,
};

macro_rules! calls {
    ($(
        $kind:ident $log:ident $call:ident($request:ident) -> $response:ident $({ $($field:ident: $value:expr),* })?;
    )*) => {
        #[allow(non_upper_case_globals)] // named like the calls
        pub(super) mod method_of {
            use super::*;

            $(pub(in crate::service) static $call: Method = {
                const NAME: &[u8] = &with_dashes::<{ stringify!($call).len() }>(stringify!($call));
                const TEXT: &str = match std::str::from_utf8(NAME) {
                    Ok(name) => name,
                    Err(_) => panic!("names are ASCII"),
                };
                Method { $($($field: $value,)*)? ..Method::new(TEXT, Kind::$kind, Log::$log) }
            };)*
        }

        pub(super) static METHODS: &[&Method] = &[$(&method_of::$call),*];

        /// Every call, without a network. They may block.
        impl SignerCore {
            $(pub fn $call(&self, caller: &Identity, request: v1::$request) -> Result<v1::$response, Error> {
                let term = term!($kind, request);
                self.answer(caller, &method_of::$call, term, |call| call.$call(request))
            })*
        }

        #[tonic::async_trait]
        impl Signer for Threads {
            $(async fn $call(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                self.answer(stringify!($call), method_of::$call.kind, request, SignerCore::$call).await
            })*
        }
    };
}

/// The term in which the caller claims to lead.
macro_rules! term {
    (Look, $request:ident) => {
        None
    };
    (Operate, $request:ident) => {
        None
    };
    (Announce, $request:ident) => {
        None
    };
    ($kind:ident, $request:ident) => {
        Some($request.term)
    };
}

calls! {
    // The node.
    Look     Quiet   get_node_info(GetNodeInfoRequest) -> GetNodeInfoResponse;
    Lead     Logged  get_replica_secrets(GetReplicaSecretsRequest) -> GetReplicaSecretsResponse;
    Announce Logged  announce_term(AnnounceTermRequest) -> AnnounceTermResponse;
    Lead     Quiet   keep_term(KeepTermRequest) -> KeepTermResponse;
    Token    Quiet   ecdh(EcdhRequest) -> EcdhResponse;
    Token    Logged  sign_invoice(SignInvoiceRequest) -> SignInvoiceResponse { stoppable: true };
    Token    Quiet   sign_gossip(SignGossipRequest) -> SignatureResponse;
    Token    Logged  sign_message(SignMessageRequest) -> SignMessageResponse { stoppable: true };
    Token    Quiet   sign_receipts(SignReceiptsRequest) -> SignReceiptsResponse;
    Token    Quiet   sign_tip(SignTipRequest) -> SignTipResponse;

    // Channels.
    Lead     Quiet   get_channel_public_keys(GetChannelPublicKeysRequest) -> ChannelPublicKeys;
    Lead     Quiet   get_per_commitment_points(GetPerCommitmentPointsRequest) -> GetPerCommitmentPointsResponse;
    Lead     Logged  register_funding(RegisterFundingRequest) -> RegisterFundingResponse;
    Lead     Logged  sign_channel_announcement(SignChannelAnnouncementRequest) -> SignatureResponse { stoppable: true };
    Lead     Logged  sign_splice_input(SignSpliceInputRequest) -> SignatureResponse { stoppable: true };

    // Commitments.
    Lead     Logged  sign_counterparty_commitment(SignCounterpartyCommitmentRequest)
                         -> SignCounterpartyCommitmentResponse { stoppable: true };
    Lead     Logged  validate_holder_commitment(ValidateHolderCommitmentRequest) -> ValidateHolderCommitmentResponse;
    Lead     Logged  release_commitment_secret(ReleaseCommitmentSecretRequest) -> ReleaseCommitmentSecretResponse
                         { stoppable: true };
    Lead     Logged  validate_counterparty_revocation(ValidateCounterpartyRevocationRequest)
                         -> ValidateCounterpartyRevocationResponse;
    Lead     Quiet   advance(AdvanceRequest) -> AdvanceResponse;

    // Closing, and claims on chain.
    Lead     Logged  sign_closing(SignClosingRequest) -> SignatureResponse { stoppable: true };
    Lead     Logged  sign_holder_commitment(SignHolderCommitmentRequest) -> SignatureResponse;
    Lead     Logged  sign_holder_anchor(SignHolderAnchorRequest) -> SignatureResponse;
    Lead     Logged  sign_holder_htlc(SignHolderHtlcRequest) -> SignatureResponse;
    Lead     Logged  sign_counterparty_htlc(SignCounterpartyHtlcRequest) -> SignatureResponse;
    Lead     Logged  sign_justice(SignJusticeRequest) -> SignatureResponse;
    Lead     Quiet   show_preimages(ShowPreimagesRequest) -> ShowPreimagesResponse;

    // Payments, and the chain.
    Lead     Logged  approve(ApproveRequest) -> ApproveResponse { stoppable: true };
    Lead     Quiet   release(ReleaseRequest) -> ReleaseResponse;
    Lead     Quiet   get_order_outcomes(GetOrderOutcomesRequest) -> GetOrderOutcomesResponse;
    Lead     Quiet   connect_blocks(ConnectBlocksRequest) -> ConnectBlocksResponse { large: true };

    // The wallet.
    Lead     Logged  sign_spendable_outputs(SignSpendableOutputsRequest) -> SignSpendableOutputsResponse;
    Lead     Logged  sign_wallet_psbt(SignWalletPsbtRequest) -> SignWalletPsbtResponse { large: true };
    Token    Logged  confirm_funding(ConfirmFundingRequest) -> SignatureResponse { stoppable: true };

    // Operators.
    Look     Quiet   get_status(GetStatusRequest) -> GetStatusResponse;
    Look     Quiet   get_channel_state(GetChannelStateRequest) -> GetChannelStateResponse;
    Operate  Logged  set_pause(SetPauseRequest) -> SetPauseResponse;
    Operate  Logged  set_revoked(SetRevokedRequest) -> SetRevokedResponse;
    Operate  Logged  set_limits(SetLimitsRequest) -> SetLimitsResponse;
    Operate  Logged  allow(AllowRequest) -> AllowResponse;
    Operate  Quiet   rehearse(RehearseRequest) -> RehearseResponse;
    Look     Quiet   get_policy(GetPolicyRequest) -> GetPolicyResponse;
    Operate  Logged  set_policy(SetPolicyRequest) -> SetPolicyResponse;
    Operate  Logged  cast_vote(CastVoteRequest) -> CastVoteResponse { signed: true };
}

#[cfg(test)]
mod tests {
    use holdfast_proto::identity::Role;

    use super::*;

    /// Repeats the permissions, so that nobody opens a call by accident.
    #[test]
    fn each_call_is_open_to_the_roles_that_need_it() {
        for method in METHODS {
            let expected: &[Role] = match method.name {
                "get-node-info" | "get-status" | "get-channel-state" | "get-policy" => &[Role::Replica, Role::Operator],
                "set-pause" | "set-revoked" | "set-limits" | "allow" | "set-policy" | "cast-vote" | "rehearse" => {
                    &[Role::Operator]
                }
                _ => &[Role::Replica],
            };
            assert_eq!(method.open_to(), expected, "{}", method.name);
        }
    }
}
