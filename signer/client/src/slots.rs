//! Tells the signer how many HTLCs a new channel's peer may offer, so that its bound counts them before they come.
//!
//! LDK gives its signer no such limit. The keys id carries it, because that is in every request and lasts as long as the channel.

use std::cell::Cell;

/// The signer counts this many for any channel.
const USUAL: u16 = 50;

thread_local! {
    static PEERS_HTLCS: Cell<u16> = const { Cell::new(USUAL) };
}

/// Runs `create_channel`, which opens a channel with this `our_max_accepted_htlcs`.
pub fn with_peers_htlcs<T>(htlcs: u16, create_channel: impl FnOnce() -> T) -> T {
    let before = PEERS_HTLCS.replace(htlcs);
    let created = create_channel();
    PEERS_HTLCS.set(before);
    created
}

/// Leaves 128 random bits, and the bytes that count the guard's losses.
pub(crate) fn marked(mut keys_id: [u8; 32]) -> [u8; 32] {
    if PEERS_HTLCS.get() > USUAL {
        keys_id[16..22].copy_from_slice(b"htlcs=");
        keys_id[22..24].copy_from_slice(&PEERS_HTLCS.get().to_be_bytes());
    }
    keys_id
}

#[cfg(test)]
mod tests {
    use holdfast_signer::rules::bound::watch::more_htlcs;

    use super::*;

    #[test]
    fn the_signer_reads_the_mark() {
        let read = [1, 50, 51, 483].map(|htlcs| more_htlcs(&with_peers_htlcs(htlcs, || marked([7; 32]))));
        assert_eq!(read, [None, None, Some(1), Some(433)]);
        assert_eq!(marked([7; 32]), [7; 32]);
    }
}
