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

use holdfast_encoding::{Claim, EncodedMonitor, Preimage};
use lightning::{ln::types::ChannelId, sign::ecdsa::EcdsaChannelSigner, util::ser::Writeable};

use super::monitors::ReadMonitor;

/// The encodings of those `monitors` that hold a preimage which LDK must not replay, each without those preimages.
pub fn without_unsafe_replays<S: EcdsaChannelSigner>(
    may_wait: impl Fn(&[u8; 32]) -> bool + Copy,
    monitors: &[ReadMonitor<S>],
) -> Vec<(ChannelId, Vec<u8>)> {
    let monitors: BTreeMap<_, _> = monitors.iter().map(|read| (read.monitor.channel_id(), read)).collect();
    let is_loaded = |channel: &ChannelId| monitors.contains_key(channel);
    let exact = |channel: &ChannelId| {
        let held = EncodedMonitor::parse(&monitors.get(channel)?.monitor.encode()).map(|monitor| monitor.preimages);
        if held.is_none() {
            tracing::warn!(%channel, "cannot find the claims in this channel's monitor; LDK replays all of them");
        }
        Some((*channel, held?))
    };
    // Encoding a monitor takes as long as its history is, so this first looks at all that each one may still hold.
    let unknown: Vec<_> =
        monitors.iter().filter(|(_, read)| read.may_hold.is_none()).filter_map(|(id, _)| exact(id)).collect();
    let known = monitors.iter().filter_map(|(channel, read)| Some((channel, read.may_hold.as_ref()?)));
    let suspects = unsafe_replays(may_wait, known.chain(unknown.iter().map(|(id, held)| (id, held))), is_loaded);
    let suspects: Vec<_> = holders(&suspects).iter().filter_map(exact).collect();
    let hashes = unsafe_replays(may_wait, suspects.iter().map(|(id, held)| (id, held)), is_loaded);

    let without = |channel: ChannelId| {
        tracing::info!(%channel, "skipping the replay of a claim that LDK cannot repeat; nothing is lost");
        let bytes = monitors.get(&channel)?.monitor.encode();
        Some((channel, EncodedMonitor::parse(&bytes)?.without(|hash| hashes.contains_key(hash))))
    };
    holders(&hashes).into_iter().filter_map(without).collect()
}

fn unsafe_replays<'a>(
    may_wait: impl Fn(&[u8; 32]) -> bool,
    monitors: impl Iterator<Item = (&'a ChannelId, &'a Vec<Preimage>)>,
    is_loaded: impl Fn(&ChannelId) -> bool,
) -> BTreeMap<[u8; 32], Replay<'a>> {
    let mut hashes: BTreeMap<[u8; 32], Replay<'a>> = BTreeMap::new();
    for (channel, held) in monitors.flat_map(|(channel, all)| all.iter().map(move |held| (channel, held))) {
        let replay = hashes.entry(held.hash).or_default();
        replay.monitors.push(*channel);
        for parts in &held.claims {
            replay.is_unsafe |= !parts.0.iter().all(|(channel, _)| is_loaded(channel));
            replay.is_unsafe |= *replay.parts.get_or_insert(parts) != parts;
        }
    }
    hashes.retain(|hash, replay| replay.is_unsafe || may_wait(hash));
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
    /// The parts of the first claim. Each monitor of a payment with several parts lists them all.
    parts: Option<&'a Claim>,
    is_unsafe: bool,
}
