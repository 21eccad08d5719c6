//! Finds out what LDK will do when a monitor update is acknowledged.
//!
//! The steps of an update are private to LDK, so this reads them from its encoding. They also list the HTLCs that are
//! too small for an output, which LDK does not report to its signer.

use std::{cell::LazyCell, collections::HashSet};

use holdfast_encoding::{
    EncodedManager,
    update::{our_commitments, preimages, their_trimmed},
};
use holdfast_signer_client::{Ask, NewCommitment, Steps};
use lightning::{
    chain::channelmonitor::{ChannelMonitor, ChannelMonitorUpdate},
    sign::ecdsa::EcdsaChannelSigner,
};

/// The requests that LDK will make after `update`, which the monitor has applied. `encoded` is the update's encoding.
///
/// LDK answers our new commitment with the secret of the one before, and sends the peer's new commitment with signatures.
/// It may hold an update back while another channel needs to go first. Then the update comes here later, and not before
/// its secret may be revealed.
pub fn asks<S: EcdsaChannelSigner>(
    monitor: &ChannelMonitor<S>,
    update: &ChannelMonitorUpdate,
    encoded: &[u8],
) -> Vec<Ask> {
    let ours = our_commitments(encoded).map(|(signed, trimmed)| {
        Ask::Revocation(NewCommitment { transaction: (*signed).clone(), trimmed, claimed: vec![] })
    });
    // Even if LDK has stored a preimage before, it repeats it together with the commitment that lacks the HTLC.
    let claimed: Vec<_> = preimages(encoded).collect();
    let theirs = monitor.counterparty_commitment_txs_from_update(update).into_iter().map(|transaction| {
        let trimmed = their_trimmed(encoded, transaction.trust().txid());
        Ask::Signatures(NewCommitment { transaction, trimmed: trimmed.unwrap_or_default(), claimed: claimed.clone() })
    });
    ours.chain(theirs).collect()
}

/// Tells the signer's client which HTLCs the peer's new commitments settle. Only the encoded `manager` separates those
/// from claims that wait for the next commitment.
///
/// Removes the commitments of channels that have closed since. LDK will not send them, and their outcomes are gone.
pub fn tell_outcomes(signer: &Steps, asks: &mut Vec<Ask>, manager: &[u8]) {
    let signed = asks.iter().filter_map(|ask| if let Ask::Signatures(new) = ask { new.channel_id() } else { None });
    let mut wanted: HashSet<_> = signed.collect();
    let manager = LazyCell::new(|| {
        EncodedManager::parse_until(manager, |channel| wanted.remove(&channel.id) && wanted.is_empty())
    });
    asks.retain(|ask| {
        let Ask::Signatures(new) = ask else { return true };
        let Some(manager) = manager.as_ref() else { return true };
        let id = new.channel_id();
        let Some(channel) = manager.channels.iter().find(|channel| Some(channel.id) == id) else { return false };
        if let Some(settled) = &channel.settled {
            signer.expect_settled(new, settled);
        }
        true
    });
}
