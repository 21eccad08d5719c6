//! `Debug` for messages that contain secrets. It prints only the length of keys, preimages and invoices.
//!
//! Every field is listed here: a field added to a message does not compile until someone decides whether to print it.

use std::{collections::BTreeMap, fmt};

use crate::{front::v1 as front, node::v1 as node, signer::v1 as signer};

macro_rules! redacted {
    ($($message:path { $($shown:ident),* ; $($hidden:ident),* })*) => {$(
        impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let Self { $($shown,)* $($hidden,)* } = self;
                let name = stringify!($message).rsplit(' ').next().unwrap_or_default();
                let name = name.rsplit("::").next().unwrap_or_default();
                f.debug_struct(name)
                    $(.field(stringify!($shown), $shown))*
                    $(.field(stringify!($hidden), &Hidden($hidden)))*
                    .finish()
            }
        }
    )*};
}

redacted! {
    signer::GetReplicaSecretsResponse { ; inbound_payment_key, peer_storage_key, receive_auth_key }
    signer::PeerProof { channel_keys_id, number; secret }
    signer::EcdhRequest { term, point, more_points; tweak }
    signer::EcdhResponse { ; shared_secret, more_secrets }
    signer::SignInvoiceRequest { term; invoice }
    signer::SignCounterpartyCommitmentRequest {
        term, channel, commitment; inbound_htlc_preimages, outbound_htlc_preimages
    }
    signer::ValidateHolderCommitmentRequest {
        term, channel, commitment, counterparty_signature, counterparty_htlc_signatures; outbound_htlc_preimages
    }
    signer::ReleaseCommitmentSecretResponse { ; secret }
    signer::ValidateCounterpartyRevocationRequest { term, channel_keys_id, number; secret }
    signer::SignHolderHtlcRequest {
        term, channel, commitment_number, commitment_txid, feerate_sat_per_kw, htlc, input_index; preimage, transaction
    }
    // The inputs may already have witnesses, which contain preimages.
    signer::SignCounterpartyHtlcRequest {
        term, channel, per_commitment_point, htlc, amount_sat, input_index; transaction
    }
    signer::SignJusticeRequest { term, channel, amount_sat, htlc, transaction, input_index; per_commitment_secret }
    signer::ShowPreimagesRequest { term; preimages }
    signer::ReleaseRequest { term, payment_hash, more_hashes, no_parts_left; preimages }
    signer::OrderOutcome { state, paid_msat, payment_hash, txid, coin; preimage }
    signer::PaymentNote { kind, payment_hash, payment_id, attempt, amount_msat, idempotency_key, request; preimage }
    front::Session { node_id, init; sending_key, receiving_key, chaining_key }
    front::Messages { ; messages }
    node::Invoice {
        payment_hash, state, amount_msat, received_msat, description, label, create_time, expire_time, sequence,
        description_hash; invoice
    }
    node::InvoiceDetails { node_id, payment_hash, final_cltv_delta, route_hints, multi_part; payment_secret, metadata }
    node::CreateInvoiceRequest {
        amount_msat, description, expiry, label, hold, payment_hash, final_cltv_delta, metadata, idempotency_key,
        description_hash, route_hints, only_given_hints; preimage
    }
    node::PayInvoiceRequest {
        amount_msat, max_fee_msat, wait, retry_for, label, idempotency_key, allow_internal, allow_internal_with_receipt, route, details;
        invoice, order, custom_records
    }
    node::PayOfferRequest {
        amount_msat, max_fee_msat, wait, retry_for, label, idempotency_key; offer, payer_note, order
    }
    node::SendKeysendRequest {
        node_id, amount_msat, max_fee_msat, wait, retry_for, label, idempotency_key, route, route_hints, final_cltv_delta;
        order, preimage, custom_records
    }
    node::SendToRouteRequest {
        payment_hash, route, total_msat, wait, idempotency_key; payment_secret, preimage, custom_records, metadata, order
    }
    node::ProbeRequest { node_id, amount_msat, max_fee_msat, retry_for; invoice }
    node::FindRouteRequest { node_id, amount_msat, max_fee_msat, max_hops, max_cltv_delta, max_parts; invoice }
    node::SettleInvoiceRequest { payment_hash; preimage }
    node::DecideLostPaymentRequest { payment_id, failed, rest; preimage }
    node::CreateRefundResponse { payment; refund }
    node::RevealPreimageResponse { ; preimage }
    node::ClaimRefundRequest { label, wait, idempotency_key; refund }
    node::DecodeRequest { ; text }
    node::ResolveResponse { name, description, address, amount_msat; invoice, offer }
    node::ImportedRecord { direction, payment_hash, status, index, settle_index, create_time; body, seal }
    node::Payment {
        payment_id, payment_hash, direction, kind, status, failure_reason, obstacle, advice, amount_msat, fee_msat,
        label, cancel_height,
        create_time, update_time, sequence, parts, settle_sequence, expired, arrival_height, deadline_height,
        awaits_receipt, idempotency_key, preimage_released;
        preimage, invoice, offer, refund, metadata, payer_note, custom_records
    }
}

/// Prints the length of a secret instead of the secret.
struct Hidden<'a, T>(&'a T);

impl fmt::Debug for Hidden<'_, Vec<u8>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

impl fmt::Debug for Hidden<'_, String> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} characters>", self.0.len())
    }
}

impl fmt::Debug for Hidden<'_, Option<Vec<u8>>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(bytes) => write!(f, "<{} bytes>", bytes.len()),
            None => f.write_str("<none>"),
        }
    }
}

impl fmt::Debug for Hidden<'_, BTreeMap<String, String>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} of them>", self.0.len())
    }
}

impl fmt::Debug for Hidden<'_, Vec<Vec<u8>>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} of them>", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A byte and a text that nothing else in a message would print.
    const SECRET: [u8; 32] = [173; 32];
    const TEXT: &str = "tell-nobody";

    fn shows_no_secret(message: &dyn fmt::Debug, name: &str) {
        for shown in [format!("{message:?}"), format!("{message:#?}")] {
            assert!(shown.starts_with(name), "{shown}");
            assert!(!shown.contains("173") && !shown.contains(TEXT), "{shown}");
        }
    }

    #[test]
    fn no_message_shows_its_secrets() {
        let secret = SECRET.to_vec();
        shows_no_secret(
            &signer::GetReplicaSecretsResponse {
                inbound_payment_key: secret.clone(),
                peer_storage_key: secret.clone(),
                receive_auth_key: secret.clone(),
            },
            "GetReplicaSecretsResponse",
        );
        shows_no_secret(
            &signer::EcdhRequest { term: 1, point: vec![2; 33], tweak: Some(secret.clone()), more_points: vec![] },
            "EcdhRequest",
        );
        shows_no_secret(
            &signer::EcdhResponse { shared_secret: secret.clone(), more_secrets: vec![secret.clone()] },
            "EcdhResponse",
        );
        shows_no_secret(&signer::SignInvoiceRequest { term: 1, invoice: TEXT.into() }, "SignInvoiceRequest");
        shows_no_secret(
            &signer::SignCounterpartyCommitmentRequest {
                inbound_htlc_preimages: vec![secret.clone()],
                outbound_htlc_preimages: vec![secret.clone()],
                ..Default::default()
            },
            "SignCounterpartyCommitmentRequest",
        );
        shows_no_secret(
            &signer::ValidateHolderCommitmentRequest {
                outbound_htlc_preimages: vec![secret.clone()],
                ..Default::default()
            },
            "ValidateHolderCommitmentRequest",
        );
        shows_no_secret(
            &signer::ReleaseCommitmentSecretResponse { secret: secret.clone() },
            "ReleaseCommitmentSecretResponse",
        );
        shows_no_secret(
            &signer::ValidateCounterpartyRevocationRequest { secret: secret.clone(), ..Default::default() },
            "ValidateCounterpartyRevocationRequest",
        );
        shows_no_secret(
            &signer::SignHolderHtlcRequest { preimage: Some(secret.clone()), ..Default::default() },
            "SignHolderHtlcRequest",
        );
        shows_no_secret(
            &signer::SignCounterpartyHtlcRequest { transaction: secret.clone(), ..Default::default() },
            "SignCounterpartyHtlcRequest",
        );
        shows_no_secret(
            &signer::SignJusticeRequest { per_commitment_secret: secret, ..Default::default() },
            "SignJusticeRequest",
        );
        shows_no_secret(&node::Invoice { invoice: TEXT.into(), ..Default::default() }, "Invoice");
        shows_no_secret(&node::PayInvoiceRequest { invoice: TEXT.into(), ..Default::default() }, "PayInvoiceRequest");
        let pay = node::PayOfferRequest { offer: TEXT.into(), payer_note: TEXT.into(), ..Default::default() };
        shows_no_secret(&pay, "PayOfferRequest");
        shows_no_secret(
            &node::SendKeysendRequest { preimage: TEXT.into(), ..Default::default() },
            "SendKeysendRequest",
        );
        shows_no_secret(&node::ProbeRequest { invoice: TEXT.into(), ..Default::default() }, "ProbeRequest");
        shows_no_secret(&node::DecodeRequest { text: TEXT.into() }, "DecodeRequest");
        let settle = node::SettleInvoiceRequest { preimage: TEXT.into(), ..Default::default() };
        shows_no_secret(&settle, "SettleInvoiceRequest");
        let claim = node::ClaimRefundRequest { refund: TEXT.into(), ..Default::default() };
        shows_no_secret(&claim, "ClaimRefundRequest");
        let payment = node::Payment {
            preimage: TEXT.into(),
            invoice: TEXT.into(),
            offer: TEXT.into(),
            refund: TEXT.into(),
            metadata: TEXT.into(),
            payer_note: TEXT.into(),
            ..Default::default()
        };
        let refund = node::CreateRefundResponse { refund: TEXT.into(), payment: Some(payment.clone()) };
        shows_no_secret(&refund, "CreateRefundResponse");
        shows_no_secret(&payment, "Payment");
        let list = node::ListPaymentsResponse { payments: vec![payment], ..Default::default() };
        shows_no_secret(&list, "ListPaymentsResponse");
    }
}
