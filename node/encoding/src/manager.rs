//! The channel manager, as `ChannelManager::write` and `FundedChannel::write` encode it.

use std::ops::Range;

use bitcoin::BlockHash;
use lightning::{
    ln::{chan_utils::HTLCOutputInCommitment, msgs::UpdateAddHTLC, types::ChannelId},
    util::ser::LengthReadable,
};

use crate::scanner::{Field, Field::*, Scanner};

pub struct EncodedManager {
    /// In the order of the encoding.
    pub channels: Vec<EncodedChannel>,
}

impl EncodedManager {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        Self::parse_until(bytes, |_| false)
    }

    /// Stops after the channel for which `is_last` returns true, because reading a thousand channels takes time.
    pub fn parse_until(bytes: &[u8], mut is_last: impl FnMut(&EncodedChannel) -> bool) -> Option<Self> {
        let mut rest = Scanner(bytes);
        // The chain, and its newest block.
        rest.skip(&[Version(1), Bytes(32 + 4 + 32)])?;
        let mut channels = Vec::new();
        for _ in 0..rest.read::<u64>()? {
            channels.push(EncodedChannel::parse(&mut rest, bytes)?);
            if channels.last().is_some_and(&mut is_last) {
                break;
            }
        }
        Some(Self { channels })
    }
}

pub struct EncodedChannel {
    pub id: ChannelId,
    pub numbers: CommitmentNumbers,
    /// Our share, which changes only when both sides have removed an HTLC.
    pub share_msat: u64,
    /// `None` if we have sent `channel_ready`, or if the funding was never confirmed.
    pub early_confirmation: Option<Confirmation>,
    /// The HTLCs that the peer's newest commitment settles, as it lists them. `None` if it removes no HTLC, or once the
    /// peer has revoked the one before.
    pub settled: Option<Vec<HTLCOutputInCommitment>>,
    pub slots: Slots,
    /// Where the `update_add_htlc` of each incoming HTLC is, while it waits for the peer's revocation.
    adds: Vec<Range<usize>>,
    state: u32,
    state_at: usize,
}

impl EncodedChannel {
    fn parse<'a>(rest: &mut Scanner<'a>, manager: &'a [u8]) -> Option<Self> {
        // Half of the user's id, and zeros.
        rest.skip(&[Version(4), Bytes(8 + 8)])?;
        let (id, state_at, state) = (rest.read()?, rest.since(manager).len(), rest.read::<u32>()?);
        // The capacity, the newest update, a key and our destination.
        rest.skip(&[Bytes(8 + 8 + 33), Script])?;
        let numbers = CommitmentNumbers {
            next_holder: FIRST_COMMITMENT.saturating_sub(rest.read()?),
            next_revocation: (FIRST_COMMITMENT - 1).saturating_sub(rest.read()?),
            awaits_revocation: state & AWAITING_REVOCATION != 0,
        };
        let share_msat = rest.read()?;
        let mut settled: Option<Vec<_>> = None;
        let mut adds = Vec::new();
        for offered in [true, false] {
            for _ in 0..rest.read::<u64>()? {
                let (_id, amount_msat, cltv_expiry) = rest.read::<(u64, u64, u32)>()?;
                let (payment_hash, transaction_output_index) = (rest.read()?, None);
                let htlc = HTLCOutputInCommitment {
                    offered,
                    amount_msat,
                    cltv_expiry,
                    payment_hash,
                    transaction_output_index,
                };
                // An outbound HTLC has a source.
                if !offered {
                    rest.skip(&[Enum])?;
                }
                if let [REMOVED, outcome, ..] = *rest.0 {
                    let is_settled = outcome == if offered { PREIMAGE } else { NO_FAILURE };
                    settled.get_or_insert_default().extend(is_settled.then_some(htlc));
                }
                if let (true, [1 | 2, UNOPENED, resolution @ ..]) = (offered, rest.0) {
                    adds.push(position(Scanner(resolution).sized()?.record(0)?.0, manager));
                }
                rest.skip(if offered { INBOUND_STATE } else { OUTBOUND_STATE })?;
            }
        }
        rest.skip(PENDING)?;
        let (block, start) = (rest.read::<Option<BlockHash>>()?, rest.since(manager).len());
        let (height, short_id) = rest.read::<(u32, Option<u64>)>()?;
        let fields = start..rest.since(manager).len();
        // Six limits on amounts.
        rest.skip(&[Bytes(6 * 8)])?;
        let outgoing = rest.read()?;
        rest.skip(PARAMETERS)?;
        let incoming = match rest.sized()?.record(OUR_MAX_ACCEPTED_HTLCS) {
            Some(mut limit) => limit.read()?,
            None => Slots::default().incoming,
        };
        let slots = Slots { incoming, outgoing };
        let early = block.zip(short_id).filter(|_| state & (READY | SENT_READY) == 0);
        let early_confirmation = early.map(|(block, short_id)| Confirmation { block, height, short_id, fields });
        Some(Self { id, numbers, share_msat, early_confirmation, settled, slots, adds, state, state_at })
    }

    /// The incoming HTLCs that wait for the peer's revocation, from the parsed bytes.
    pub fn unrevoked_adds<'a>(&'a self, manager: &'a [u8]) -> impl Iterator<Item = UpdateAddHTLC> + 'a {
        self.adds.iter().filter_map(|at| UpdateAddHTLC::read_from_fixed_length_buffer(&mut &manager[at.clone()]).ok())
    }

    /// Whether either side has sent `shutdown`.
    pub fn is_closing(&self) -> bool {
        self.state & SHUTDOWN != 0
    }

    /// Clears both `shutdown` flags in the parsed bytes.
    pub fn reopen(&self, manager: &mut [u8]) {
        manager[self.state_at..][..4].copy_from_slice(&(self.state & !SHUTDOWN).to_be_bytes());
    }
}

/// Where a part of `whole` lies in it.
fn position(part: &[u8], whole: &[u8]) -> Range<usize> {
    let start = part.as_ptr().addr() - whole.as_ptr().addr();
    start..start + part.len()
}

/// How far a channel has come. The numbers count from zero, as in `channel_reestablish` (BOLT 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitmentNumbers {
    /// The number of the next commitment that the peer signs for us.
    pub next_holder: u64,
    /// The number of the next commitment that the peer revokes.
    pub next_revocation: u64,
    /// Whether we have built the peer's commitment that follows `next_revocation`.
    pub awaits_revocation: bool,
}

/// How many HTLCs each side accepts at a time (`max_accepted_htlcs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slots {
    pub incoming: u16,
    pub outgoing: u16,
}

impl Default for Slots {
    /// LDK's own default, which it does not store.
    fn default() -> Self {
        Self { incoming: 50, outgoing: 50 }
    }
}

pub struct Confirmation {
    pub block: BlockHash,
    /// Zero if the block was disconnected. LDK keeps the short id even then.
    pub height: u32,
    pub short_id: u64,
    /// The position of the height and the short id.
    fields: Range<usize>,
}

impl Confirmation {
    /// Writes height zero and no short id into the parsed bytes. That moves the later channels, so edit those first.
    pub fn remove(&self, manager: &mut Vec<u8>) {
        manager.splice(self.fields.clone(), [0; 5]);
    }
}

/// LDK counts commitments down from this number.
pub const FIRST_COMMITMENT: u64 = (1 << 48) - 1;

/// The type of a TLV record.
const OUR_MAX_ACCEPTED_HTLCS: u64 = 28;

// Flags of a channel's state.
const SENT_READY: u32 = 1 << 5;
const READY: u32 = 1 << 6;
const AWAITING_REVOCATION: u32 = 1 << 9;
const SHUTDOWN: u32 = 1 << 10 | 1 << 11;

/// The state `LocalRemoved` of an inbound HTLC, or `AwaitingRemovedRemoteRevoke` of an outbound one.
const REMOVED: u8 = 4;
// The byte after it, if the HTLC was settled.
const PREIMAGE: u8 = 2;
const NO_FAILURE: u8 = 0;

/// `InboundHTLCResolution::Pending`, after one of the two states that wait for a revocation.
const UNOPENED: u8 = 2;

const INBOUND_STATE: &[Field] = &[OneOf(&[(1, &[Enum]), (2, &[Enum]), (3, &[]), (REMOVED, &[REMOVAL])])];
const OUTBOUND_STATE: &[Field] = &[OneOf(&[(0, &[ONION]), (1, &[]), (3, &[Optional]), (REMOVED, &[Optional])])];
const ONION: Field = Bytes(1 + 33 + 1300 + 32);
/// A failure, a malformed onion or a preimage.
const REMOVAL: Field = OneOf(&[(0, &[ByteVec]), (1, &[Bytes(32 + 2)]), (PREIMAGE, &[Bytes(32)])]);

#[rustfmt::skip]
const PENDING: &[Field] = &[
    // The holding cell: new HTLCs, claims and failures.
    List(&[OneOf(&[(0, &[Bytes(8 + 4 + 32), Enum, ONION]), (1, &[Bytes(32 + 8)]), (2, &[Bytes(8), ByteVec])])]),
    // Four flags, and the forwards and failures that wait for the monitor.
    Bytes(4), List(&[Struct, Bytes(8)]), List(&[Enum, Bytes(32), Enum]),
    // Two pending fee rates, two HTLC ids, a time, the fee rate and an unused byte.
    Optional, Optional, Bytes(8 + 8 + 4 + 4 + 1),
];

#[rustfmt::skip]
const PARAMETERS: &[Field] = &[
    // The minimum depth, and the peer's forwarding policy.
    Bytes(4), OneOf(&[(0, &[]), (1, &[Bytes(4 + 4 + 2)])]),
    // The transactions' parameters, and the funding transaction.
    Struct, Optional,
    // The peer's two points, id, shutdown script and secrets.
    Optional, Optional, Bytes(33), Optional, Bytes(49 * 40), Struct,
    // Whether the channel is disabled.
    Bytes(1),
];

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &[u8] = include_bytes!("../fixtures/manager.bin");

    /// The stored manager, with these flags of its only channel flipped.
    fn flipped(flags: u32) -> Vec<u8> {
        let EncodedChannel { state, state_at, .. } = channel(STORED);
        [&STORED[..state_at], &(state ^ flags).to_be_bytes(), &STORED[state_at + 4..]].concat()
    }

    fn channel(manager: &[u8]) -> EncodedChannel {
        EncodedManager::parse(manager).unwrap().channels.remove(0)
    }

    #[test]
    fn the_channel_of_an_earlier_release_is_read_and_reopened() {
        assert_eq!((channel(STORED).share_msat, channel(STORED).is_closing()), (1_846_000_000, false));
        for mut manager in [1 << 10, 1 << 11, SHUTDOWN].map(flipped) {
            assert!(channel(&manager).is_closing());
            channel(&manager).reopen(&mut manager);
            assert_eq!(manager, STORED);
        }
    }

    #[test]
    fn nothing_is_read_after_the_last_wanted_channel() {
        // It claims a second channel, which cannot be read.
        let mut manager = STORED.to_vec();
        manager[2 + 32 + 4 + 32..][..8].copy_from_slice(&2u64.to_be_bytes());
        assert!(EncodedManager::parse(&manager).is_none());
        let wanted = channel(STORED).id;
        let read = EncodedManager::parse_until(&manager, |channel| channel.id == wanted).unwrap();
        assert_eq!(read.channels.iter().map(|channel| channel.id).collect::<Vec<_>>(), [wanted]);
    }

    #[test]
    fn fuzz_encoded_manager() {
        assert!(channel(STORED).early_confirmation.is_none() && channel(&flipped(READY)).early_confirmation.is_some());
        let target = |bytes: &[u8]| {
            let (Some(mut manager), mut edited) = (EncodedManager::parse(bytes), bytes.to_vec()) else { return };
            while let Some(channel) = manager.channels.pop() {
                channel.reopen(&mut edited);
                channel.early_confirmation.inspect(|confirmation| confirmation.remove(&mut edited));
            }
            let channels = EncodedManager::parse(&edited).unwrap().channels;
            assert!(channels.iter().all(|channel| !channel.is_closing() && channel.early_confirmation.is_none()));
        };
        holdfast_fuzz::fuzz(|| (vec![flipped(READY | SHUTDOWN)], target));
    }
}
