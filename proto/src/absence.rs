//! When a node that starts must listen to its peers before it acts. Signers and replicas agree on this.
//!
//! A machine that was restored from an old image looks like one that was switched off for long. Only the peers can tell
//! the two apart.

use std::time::Duration;

use bitcoin::Network;

/// The longest wait for peers that do not answer.
pub const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// An absence of this many blocks is long.
pub const LONG_BLOCKS: u32 = 6;

/// Whether a guard that started at `start_height` may have missed [`LONG_BLOCKS`].
///
/// bitcoind may come from the same image, and not know of the newer blocks yet. So an old tip counts too, except on test
/// networks, whose blocks can pause for days.
pub fn is_long(network: Network, start_height: u32, tip_height: u32, tip_age: Duration) -> bool {
    let long_time = LONG_BLOCKS * Duration::from_secs(600);
    tip_height.saturating_sub(start_height) >= LONG_BLOCKS || network == Network::Bitcoin && tip_age >= long_time
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn six_blocks_are_long_and_so_is_an_hour_without_one_on_the_main_network() {
        for (network, tip_height, minutes, expected) in [
            (Network::Bitcoin, 105, 59, false),
            (Network::Bitcoin, 106, 0, true),
            (Network::Bitcoin, 100, 60, true),
            (Network::Bitcoin, 99, 0, false),
            (Network::Signet, 100, 600, false),
        ] {
            assert_eq!(is_long(network, 100, tip_height, Duration::from_secs(60 * minutes)), expected);
        }
    }
}
