//! Keeps LDK from replaying the claims that it cannot replay.
//!
//! While LDK 0.2 reads the manager, it claims again each payment whose preimage a monitor still holds. That goes wrong in
//! three cases, and payers can cause each:
//!
//! - The hash was claimed twice. If the first replay has to wait for a monitor update, LDK rejects the whole manager.
//! - Another payment with the hash waits in the manager. LDK reports that one as claimed, and forgets its HTLCs.
//! - A part of the payment came through a channel whose monitor is archived. LDK panics.
//!
//! The replay exists for a manager that is older than its monitors. Ours never is, so it can do without: for these
//! hashes, LDK reads the manager with copies of the monitors that lack the preimage. The monitors that watch the chain,
//! and the stored ones, stay as they are.

use std::collections::{BTreeMap, BTreeSet};

use lightning::{
    ln::types::ChannelId, sign::ecdsa::EcdsaChannelSigner, types::payment::PaymentHash, util::ser::Writeable,
};

use super::monitors::ReadMonitor;
use crate::{
    commit::upcoming,
    payments::preimages::{EncodedMonitor, channels_of, parts_of},
};

/// A preimage in a monitor.
pub struct Held {
    hash: [u8; 32],
    /// The encoded parts of each claim.
    claims: Vec<Vec<u8>>,
}

impl Held {
    pub fn in_monitor(encoded: &[u8], channel: &ChannelId) -> Option<Vec<Self>> {
        let preimages = EncodedMonitor::parse(encoded, channel)?.preimages.into_iter();
        Some(
            preimages
                .map(|one| Self { hash: one.hash, claims: one.claims.into_iter().map(Vec::from).collect() })
                .collect(),
        )
    }

    pub fn in_update(encoded: &[u8]) -> Option<Vec<Self>> {
        let held = |(preimage, claim): (_, Option<&[u8]>)| {
            let claims =
                claim.into_iter().map(|mut claim| parts_of(&mut claim).map(Vec::from)).collect::<Option<_>>()?;
            Some(Self { hash: PaymentHash::from(preimage).0, claims })
        };
        upcoming::preimages(encoded)?.into_iter().map(held).collect()
    }
}

/// The encodings of those `monitors` that hold a preimage which LDK must not replay, each without those preimages.
pub fn without_unsafe_replays<S: EcdsaChannelSigner>(
    manager: &[u8],
    monitors: &[ReadMonitor<S>],
) -> Vec<(ChannelId, Vec<u8>)> {
    let monitors: BTreeMap<_, _> = monitors.iter().map(|read| (read.monitor.channel_id(), read)).collect();
    let is_loaded = |channel: &ChannelId| monitors.contains_key(channel);
    let exact = |channel: &ChannelId| {
        let held = Held::in_monitor(&monitors.get(channel)?.monitor.encode(), channel);
        if held.is_none() {
            tracing::warn!(%channel, "cannot find the claims in this channel's monitor; LDK replays all of them");
        }
        Some((*channel, held?))
    };
    // Encoding a monitor takes as long as its history is, so this first looks at all that each one may still hold.
    let unknown: Vec<_> =
        monitors.iter().filter(|(_, read)| read.may_hold.is_none()).filter_map(|(id, _)| exact(id)).collect();
    let known = monitors.iter().filter_map(|(channel, read)| Some((channel, read.may_hold.as_ref()?)));
    let suspects = unsafe_replays(manager, known.chain(unknown.iter().map(|(id, held)| (id, held))), is_loaded);
    let suspects: Vec<_> = holders(&suspects).iter().filter_map(exact).collect();
    let hashes = unsafe_replays(manager, suspects.iter().map(|(id, held)| (id, held)), is_loaded);

    let without = |channel: ChannelId| {
        tracing::info!(%channel, "skipping the replay of a claim that LDK cannot repeat; nothing is lost");
        let bytes = monitors.get(&channel)?.monitor.encode();
        Some((channel, EncodedMonitor::parse(&bytes, &channel)?.without(|hash| hashes.contains_key(hash))?))
    };
    holders(&hashes).into_iter().filter_map(without).collect()
}

fn unsafe_replays<'a>(
    manager: &[u8],
    monitors: impl Iterator<Item = (&'a ChannelId, &'a Vec<Held>)>,
    is_loaded: impl Fn(&ChannelId) -> bool,
) -> BTreeMap<[u8; 32], Replay<'a>> {
    let mut hashes: BTreeMap<[u8; 32], Replay<'a>> = BTreeMap::new();
    for (channel, held) in monitors.flat_map(|(channel, all)| all.iter().map(move |held| (channel, held))) {
        let replay = hashes.entry(held.hash).or_default();
        replay.monitors.push(*channel);
        for parts in &held.claims {
            replay.is_unsafe |= !channels_of(parts).is_some_and(|channels| channels.iter().all(&is_loaded));
            replay.is_unsafe |= *replay.parts.get_or_insert(parts) != parts.as_slice();
        }
    }
    for hash in waiting_hashes(if hashes.is_empty() { &[] } else { manager }) {
        if let Some(replay) = hashes.get_mut(hash) {
            replay.is_unsafe = true;
        }
    }
    hashes.retain(|_, replay| replay.is_unsafe);
    hashes
}

fn holders(hashes: &BTreeMap<[u8; 32], Replay<'_>>) -> BTreeSet<ChannelId> {
    hashes.values().flat_map(|replay| &replay.monitors).copied().collect()
}

/// What LDK would replay for one hash.
#[derive(Default)]
struct Replay<'a> {
    /// The monitors that hold the preimage.
    monitors: Vec<ChannelId>,
    /// The encoded parts of the first claim. Each monitor of a payment with several parts lists them all.
    parts: Option<&'a [u8]>,
    is_unsafe: bool,
}

/// The hashes of the payments that wait in the manager, among other bytes. LDK writes each hash before the number of its
/// HTLCs, which has eight bytes. A false match only costs a replay, which is not needed.
fn waiting_hashes(manager: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_count = |bytes: &[u8]| matches!(bytes, [0, 0, 0, 0, 0, 0, high, low] if high | low != 0);
    manager.windows(40).filter(move |bytes| is_count(&bytes[32..])).map(|bytes| &bytes[..32])
}
