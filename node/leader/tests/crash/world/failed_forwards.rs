//! Failed forwards beside held ones lengthen the next channel's history only up to a limit.

use super::{ENDS, OURS, World};
use crate::in_a_world;

/// Such HTLCs have no output, and so need no signatures.
const AMOUNT_MSAT: u64 = 1000;
/// Two of these meet a crowded channel. With a round of failures, they still fit the forwards' share of its small slots.
const HELD: usize = 12;
const ROUND: usize = 6;

#[test]
fn p9_failed_forwards_into_a_crowded_channel_are_limited_and_other_payments_pass() {
    in_a_world(|mut world| {
        let [from, to] = ENDS;
        world.quiesce();
        world.hold_forwards(HELD);
        // The allowance is 500.
        for round in 0..(500 - 2) / ROUND {
            assert!(world.failures_reach_the_next_channel(ROUND), "round {round}");
        }
        assert!(!world.failures_reach_the_next_channel(ROUND));

        for [sender, receiver] in [[from, OURS], [OURS, to], [to, from]] {
            assert!(world.arrives(sender, receiver), "from {sender} to {receiver}");
        }
        assert!(!world.failures_reach_the_next_channel(1));

        // The allowance is still empty, but the channel is no longer crowded.
        world.payments[..HELD].iter().for_each(|held| world.peers[1].manager.fail_htlc_backwards(&held.hash));
        world.settle_peer(1);
        world.run_to_rest();
        assert!(world.arrives(from, to));

        // That forward has earned twenty, of which the held ones take two.
        world.hold_forwards(HELD);
        for round in 0..(20 - 2) / ROUND {
            assert!(world.failures_reach_the_next_channel(ROUND), "round {round}");
        }
        assert!(!world.failures_reach_the_next_channel(1));
        assert!(world.violations.is_empty(), "{:#?}", world.violations);
    });
}

impl World {
    fn hold_forwards(&mut self, count: usize) {
        self.peers_hold = true;
        // One at a time, so that each sees all earlier ones in the next channel.
        (0..count).for_each(|_| self.forward_unwanted(1));
        self.peers_hold = false;
        assert_eq!(self.htlcs(), count);
    }

    fn failures_reach_the_next_channel(&mut self, count: usize) -> bool {
        let before = self.updates_of_next_channels();
        let first = self.payments.len();
        self.forward_unwanted(count);
        assert_eq!(self.payments[first..].iter().filter(|payment| payment.failed).count(), count);
        self.updates_of_next_channels() > before
    }

    fn forward_unwanted(&mut self, count: usize) {
        (0..count).for_each(|_| self.pay_to(ENDS[0], ENDS[1], AMOUNT_MSAT, 1, false));
        self.run_to_rest();
    }

    fn updates_of_next_channels(&self) -> u64 {
        let channels = self.ours.manager.list_channels_with_counterparty(&self.id(ENDS[1]));
        channels.iter().map(|it| self.ours.monitors.get_monitor(it.channel_id).unwrap().get_latest_update_id()).sum()
    }

    fn arrives(&mut self, sender: usize, receiver: usize) -> bool {
        let payment = self.payments.len();
        self.pay_to(sender, receiver, 20_000_000, 1, true);
        self.run_to_rest();
        self.payments[payment].sent.is_some()
    }
}
