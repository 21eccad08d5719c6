//! The leader dies after it has sent a revocation that its stored state still owes.

use holdfast_hub::{ChannelMessage, Incoming};

use super::{Violation, World};
use crate::{commits::Order, net::Message, plan};

#[test]
fn p7_a_revocation_is_not_sent_twice() {
    let run = |seed, order| std::thread::spawn(move || violations(seed, order)).join().unwrap();
    let is_repeated = |it: &Violation| matches!(it, Violation::Closed(by_ldk) if by_ldk.contains("revoke"));
    let seed = (1..=20).find(|seed| run(*seed, Order::PeersFirst).iter().any(is_repeated)).expect("no run shows it");
    assert_eq!(run(seed, Order::Right), []);
}

/// Lets payments cross, and crashes when LDK has just released an update that waited for an event.
fn violations(seed: u64, order: Order) -> Vec<Violation> {
    holdfast_seeded::seed_thread(seed);
    let mut world = World::new(plan(seed, order));
    for _ in 0..30 {
        (0..world.rng.below(3)).for_each(|_| world.pay());
        world.commit_all();
        world.fetch_our_messages();
        // A new leader replays its claims, and holds the peer's revocations back until it has handled their events.
        world.take_over();
        world.commit_all();
        world.our_events();
        let before = world.revocations_under_way();
        // This acknowledges them without a commit.
        world.our_events();
        if world.revocations_under_way() > before {
            world.take_over();
            break;
        }
    }
    world.quiesce();
    world.violations
}

impl World {
    /// Crashes when the peers have all our messages, and reconnects at once.
    fn take_over(&mut self) {
        self.exchange();
        self.crash();
        (0..2).for_each(|link| self.connect(link));
        self.exchange();
    }

    pub(super) fn exchange(&mut self) {
        self.fetch_our_messages();
        while self.links.iter().any(|link| !link.to_end.is_empty() || !link.to_ours.is_empty()) {
            self.deliver_one();
        }
    }

    fn revocations_under_way(&mut self) -> usize {
        self.fetch_our_messages();
        let messages = self.links.iter().flat_map(|link| &link.to_end);
        messages
            .filter(|message| matches!(message, Message::Sent(Incoming::Channel(ChannelMessage::RevokeAndACK(_)))))
            .count()
    }
}
