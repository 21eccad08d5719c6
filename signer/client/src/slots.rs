//! Tells the signer how many HTLCs a new channel can hold, so that it knows what a close can cost.
//!
//! LDK gives its signer no such limit. The keys id carries it, because that is in every request and lasts as long as the channel.

use std::cell::Cell;

/// Signers of version 0.5 count this many HTLCs of the peer for any channel.
const USUAL: u16 = 50;

thread_local! {
    static PEERS_HTLCS: Cell<u16> = const { Cell::new(USUAL) };
    static OUR_HTLCS: Cell<Option<u16>> = const { Cell::new(None) };
}

/// Runs `create_channel`, which opens a channel in which we and the peer offer at most so many HTLCs at a time.
///
/// The signer refuses a commitment with more. Without this call, it assumes 483 each way.
pub fn with_slots<T>(our_htlcs: u16, peers_htlcs: u16, create_channel: impl FnOnce() -> T) -> T {
    let before = OUR_HTLCS.replace(Some(our_htlcs));
    let created = with_peers_htlcs(peers_htlcs, create_channel);
    OUR_HTLCS.set(before);
    created
}

/// Runs `create_channel`, which opens a channel with this `our_max_accepted_htlcs`.
pub fn with_peers_htlcs<T>(htlcs: u16, create_channel: impl FnOnce() -> T) -> T {
    let before = PEERS_HTLCS.replace(htlcs);
    let created = create_channel();
    PEERS_HTLCS.set(before);
    created
}

/// Leaves at least 80 random bits, and the bytes that count the guard's losses.
pub(crate) fn marked(mut keys_id: [u8; 32]) -> [u8; 32] {
    if let Some(ours) = OUR_HTLCS.get() {
        keys_id[10..14].copy_from_slice(b"all=");
        keys_id[14..16].copy_from_slice(&ours.saturating_add(PEERS_HTLCS.get()).to_be_bytes());
    }
    if PEERS_HTLCS.get() > USUAL {
        keys_id[16..22].copy_from_slice(b"htlcs=");
        keys_id[22..24].copy_from_slice(&PEERS_HTLCS.get().to_be_bytes());
    }
    keys_id
}

#[cfg(test)]
mod tests {
    use holdfast_signer::rules::closing::slots;

    use super::*;

    #[test]
    fn the_signer_reads_the_mark() {
        let read = [1, 50, 51, 483].map(|htlcs| slots(&with_peers_htlcs(htlcs, || marked([7; 32]))));
        assert_eq!(read, [966, 966, 534, 966]);
        let read = [1, 64, 483].map(|htlcs| slots(&with_slots(64, htlcs, || marked([7; 32]))));
        assert_eq!(read, [65, 128, 547]);
        assert_eq!(marked([7; 32]), [7; 32]);
    }
}
