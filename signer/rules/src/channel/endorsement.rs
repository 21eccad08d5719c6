//! The data needed to publish a commitment of ours without the replicas.

use bitcoin::secp256k1::ecdsa::Signature;
use holdfast_proto::lightning::CommitmentFields;
use serde::{Deserialize, Serialize};

use crate::{
    bytes::Bytes,
    ledger::{Listed, Money},
};

/// The peer's signatures on a commitment of ours, and the remaining data needed to rebuild it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endorsement {
    pub to_holder_sat: u64,
    pub to_counterparty_sat: u64,
    pub feerate_sat_per_kw: u32,
    /// On the commitment, then on each HTLC, in the order of the outputs.
    pub signatures: Vec<Bytes<64>>,
    /// The HTLCs without an output, by their position when the ledger's are sorted.
    trimmed: Vec<u16>,
}

impl Endorsement {
    /// `money` must list the HTLCs of `commitment` first, because those have an output.
    pub fn new<'a>(
        commitment: &CommitmentFields,
        signatures: impl IntoIterator<Item = &'a Signature>,
        money: &Money,
    ) -> Self {
        let outputs = commitment.htlcs.len();
        let mut htlcs: Vec<_> = money.htlcs.iter().enumerate().map(|(i, htlc)| (htlc, i >= outputs)).collect();
        htlcs.sort();
        Self {
            to_holder_sat: commitment.to_broadcaster_sat,
            to_counterparty_sat: commitment.to_countersignatory_sat,
            feerate_sat_per_kw: commitment.feerate_sat_per_kw,
            signatures: signatures.into_iter().map(|signature| Bytes(signature.serialize_compact())).collect(),
            trimmed: (0..).zip(htlcs).filter(|(_, (_, trimmed))| *trimmed).map(|(position, _)| position).collect(),
        }
    }

    /// The HTLCs with an output, given all that are pending in the commitment.
    pub fn with_output(&self, mut pending: Vec<Listed>) -> Vec<Listed> {
        pending.sort();
        let with_output = (0..).zip(pending).filter(|(position, _)| !self.trimmed.contains(position));
        with_output.map(|(_, htlc)| htlc).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::lightning::CommitmentNumber;
    use lightning::{ln::chan_utils::HTLCOutputInCommitment, types::payment::PaymentHash};

    use super::*;
    use crate::channel::ChannelState;

    fn listed(amount_msat: u64, outgoing: bool) -> Listed {
        Listed { outgoing, amount_msat, expiry: 500, hash: Bytes([amount_msat as u8; 32]) }
    }

    /// A compromised replica decides which HTLCs it calls too small for an output. That must not stop a rescue.
    #[test]
    fn htlcs_without_an_output_are_recognised_whatever_their_amounts() {
        let with_output = [listed(7_000, true), listed(900_000, false), listed(7_000, true)];
        let trimmed = [listed(800_000, false), listed(1, true)];
        let htlc = |listed: &Listed| HTLCOutputInCommitment {
            offered: listed.outgoing,
            amount_msat: listed.amount_msat,
            cltv_expiry: listed.expiry,
            payment_hash: PaymentHash(listed.hash.0),
            transaction_output_index: None,
        };
        let commitment = CommitmentFields {
            number: CommitmentNumber::ZERO,
            per_commitment_point: bitcoin::secp256k1::SecretKey::from_slice(&[1; 32])
                .unwrap()
                .public_key(&bitcoin::secp256k1::Secp256k1::new()),
            to_broadcaster_sat: 1,
            to_countersignatory_sat: 2,
            feerate_sat_per_kw: 3,
            htlcs: with_output.iter().map(htlc).collect(),
        };
        let money = Money { htlcs: [&with_output[..], &trimmed].concat(), ..Money::default() };
        let endorsement = Endorsement::new(&commitment, [], &money);
        let mut expected = with_output.to_vec();
        expected.sort();
        let mut pending = money.htlcs;
        for _ in 0..pending.len() {
            pending.rotate_left(1);
            assert_eq!(endorsement.with_output(pending.clone()), expected);
        }
    }

    #[test]
    fn records_of_earlier_versions_have_none() {
        let state = ChannelState { close_signed: true, ..ChannelState::default() };
        let mut encoded = postcard::to_vec(&state).unwrap();
        let newer = (&state.endorsements, state.penalty_msat, state.lost_claims_msat, state.risk, state.closing);
        let newer = postcard::to_vec(&(newer, state.unpaid_push_msat)).unwrap();
        assert_eq!(encoded.split_off(encoded.len() - newer.len()), newer);
        assert_eq!(postcard::from_bytes::<ChannelState>(&encoded).unwrap(), state);
    }
}
