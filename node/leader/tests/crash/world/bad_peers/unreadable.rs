//! A stored monitor cannot be read.

use std::panic::{AssertUnwindSafe, catch_unwind};

use holdfast_model::MonitorKey;
use lightning::ln::types::ChannelId;

use super::{ENDS, OURS, World};

#[test]
fn p9_the_node_starts_without_a_monitor_that_never_held_its_money() {
    let mut world = World::with_default_signer();
    let (id, _) = world.spend_false_funding(&[1]);
    let left = world.damage_monitor(id);
    world.must_take_over();
    assert_eq!(world.ours.node.unreadable_monitors, [id]);
    assert_eq!(world.store.archived(MonitorKey(id.0)), Some(&left[..]));
    assert!(world.ours.queue.used_ids.has(&id));
    world.must_take_over();
    world.check_ledger();
    assert_eq!(world.violations, []);
}

#[test]
fn p8_any_other_unreadable_monitor_stops_the_node() {
    for (is_used, why) in [(true, "the channel has been used"), (false, "LDK does not load without it")] {
        let mut world = World::with_default_signer();
        let id = world.liar_opens(1_000_000).unwrap();
        if is_used {
            world.pay_to(ENDS[0], OURS, 5_000_000, 1, true);
            world.quiesce();
        }
        world.damage_monitor(id);
        let stopped = catch_unwind(AssertUnwindSafe(|| world.crash())).unwrap_err();
        let said = stopped.downcast_ref::<String>().unwrap();
        assert!(said.contains(&id.to_string()) && said.contains(why) && said.contains("recover.md"), "{said}");
        assert_eq!(world.store.archived(MonitorKey(id.0)), None);
    }
}

impl World {
    /// No standby has an intact copy either. Returns the stored bytes.
    fn damage_monitor(&mut self, id: ChannelId) -> Vec<u8> {
        self.standby = Default::default();
        self.store.damage(MonitorKey(id.0))
    }
}
