//! Finds out whether the guard is an [old copy](old_copy) that was restored together with the node's database.

use std::time::Duration;

use bitcoin::hashes::Hash;
use holdfast_proto::{
    error::Error,
    identity::Identity,
    lightning::{CommitmentNumber, parse},
    signer::v1,
};
use subtle::ConstantTimeEq;

use super::signer::SignerCore;
use crate::{
    guard::{Draft, Entry, Subject},
    keys::commitment_number,
    rescue::recorded_parameters,
    rules::{
        chain::Progress,
        channel::Bytes,
        old_copy::{self, absent_since},
        spending::Books,
    },
};

impl SignerCore {
    /// Makes the signer [wait for the peers](crate::guard::Listening) if it turns out that it was away for long.
    pub fn listen_first(&self, longest: Duration) {
        self.guard.look(|draft| self.guard.listening().begin(draft, longest));
    }

    /// Holds the node on an operator's word, as a peer's proof would.
    pub fn mark_restored(&self) -> Result<(), Error> {
        self.guard.decide(|draft| {
            old_copy::hold(draft, &self.channels_at_start);
            let caller = "holdfast-signer guard".into();
            draft.enter(Entry { caller, call: "mark-restored".into(), subject: Subject::default(), refusal: None });
            Ok(())
        })
    }

    /// Takes what a leader's heartbeat says about its peers.
    pub(super) fn hear_peers(&self, caller: &Identity, request: &v1::KeepTermRequest) -> Result<(), Error> {
        if let Some(proof) = &request.proof {
            return self.judge_proof(caller, proof);
        }
        self.guard.listening().set_needed(request.awaits_peers);
        let is_noted = self.guard.look(|draft| absent_since().get(draft).is_some());
        if is_noted && !request.awaits_peers && self.guard.impairment().is_none() {
            self.guard.decide(|draft| {
                absent_since().remove(draft);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Looks for a proof in new blocks. A peer that has closed its channel shows no secret any more.
    pub(super) fn judge_closes(&self, draft: &mut Draft<'_>, progress: &Progress<'_>) {
        let closes = draft.channels().filter_map(|(keys_id, channel)| {
            let [funding] = &channel.fundings[..] else { return None };
            let (_, txid, closing) = progress.spender(&funding.output())?;
            Some((
                keys_id,
                Bytes(txid.to_byte_array()),
                commitment_number(&recorded_parameters(funding).ok()?, closing),
            ))
        });
        for (keys_id, txid, number) in Vec::from_iter(closes) {
            if draft.check_sound().is_ok()
                && old_copy::judge_close(draft, &self.channels_at_start, keys_id, txid, number)
            {
                let subject = Subject { channel: Some(keys_id), number, ..Subject::default() };
                tracing::error!(%subject, "a close has proved that the guard is an old copy: holding the node");
                draft.enter(Entry {
                    caller: "the chain".into(),
                    call: "prove-old-copy".into(),
                    subject,
                    refusal: None,
                });
            }
        }
    }

    pub(super) fn old_copies(&self) -> v1::OldCopies {
        self.guard.look(|draft| old_copy::recorded(draft))
    }

    fn judge_proof(&self, caller: &Identity, proof: &v1::PeerProof) -> Result<(), Error> {
        let keys_id: [u8; 32] = parse::array("proof.channel_keys_id", &proof.channel_keys_id)?;
        let number = CommitmentNumber::new("proof.number", proof.number)?;
        let secret = self.channel(&keys_id).keys.per_commitment_secret(number);
        // The time of an ordinary comparison would reveal a secret that we have not released.
        if !bool::from(secret[..].ct_eq(&proof.secret[..])) {
            return Err(Error::misuse("proof.secret", "is not the secret of this commitment"));
        }
        let subject = Subject { channel: Some(keys_id), number: Some(proof.number), ..Subject::default() };
        let entry = Entry { caller: caller.to_string(), call: "prove-old-copy".into(), subject, refusal: None };
        let is_proof = self.guard.decide(|draft| {
            // A guard that is known to lack commits records nothing, and signs no commitment anyway.
            let is_proof = draft.check_sound().is_ok()
                && old_copy::judge_secret(draft, &self.channels_at_start, keys_id, proof.number);
            if is_proof {
                draft.enter(entry.clone());
            }
            Ok(is_proof)
        })?;
        if is_proof {
            tracing::error!(subject = %entry.subject, "a peer has proved that the guard is an old copy: holding the node");
        }
        Ok(())
    }
}
