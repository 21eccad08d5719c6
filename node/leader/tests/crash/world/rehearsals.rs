//! A standby's rehearsal of a takeover passes on every sound commit, and names what would stop a takeover.

use bitcoin::Network;
use holdfast_leader::{StartError, start::rehearse};
use holdfast_model::{Acceptance, Loaded, MonitorKey, Versions};

use super::{ENDS, OURS, World};
use crate::commits::Step;

#[test]
fn a_rehearsal_passes_after_each_commit_of_payments_and_of_a_force_close() {
    let mut world = World::with_anchors(true);
    world.pay_to(ENDS[0], ENDS[1], 30_000_000, 1, true);
    world.pay_to(ENDS[0], OURS, 10_000_000, 2, true);
    let mut rehearsals = 0;
    for _ in 0..60 {
        world.deliver_one();
        world.our_events();
        rehearsals += world.commit_and_rehearse();
        world.fetch_our_messages();
    }
    assert!(rehearsals > 0);
    world.quiesce();
    assert!(world.payments.iter().all(|payment| payment.claimed));
    assert_eq!(world.violations, []);

    // A start would have this channel's commitment signed.
    let channel = world.channels_of(OURS).remove(0);
    let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
    world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, "closed".into()).unwrap();
    assert!(world.commit_and_rehearse() > 0);
}

#[test]
fn p8_a_rehearsal_names_what_a_takeover_could_not_load() {
    type Damage = fn(&mut Loaded);
    let world = World::with_anchors(true);
    let MonitorKey(last) = world.stored().monitors.last().unwrap().key;
    let channel = hex::encode(last);
    let rows: [(Damage, String); _] = [
        (|it| it.manager.as_mut().unwrap().truncate(200), "the channel manager does not parse".into()),
        (|it| drop(it.monitors.pop()), format!("Missing ChannelMonitor for channel {channel}")),
        (|it| it.monitors.last_mut().unwrap().full.truncate(200), format!("the monitor of channel {channel}")),
    ];
    for (damage, cause) in rows {
        let mut stored = world.stored();
        damage(&mut stored);
        let said = world.rehearse(stored).unwrap_err().to_string();
        assert!(said.contains(&cause), "{said}");
    }
}

impl World {
    pub(super) fn stored(&self) -> Loaded {
        self.store.load(&Versions::default())
    }

    pub(super) fn rehearse(&self, stored: Loaded) -> Result<(), StartError> {
        rehearse(stored, self.ours.id, Network::Regtest, &Acceptance::default())
    }

    /// Like [`Self::commit_all`], with a rehearsal after each commit. Returns their number.
    fn commit_and_rehearse(&mut self) -> usize {
        let mut count = 0;
        loop {
            let step = self.commit_step();
            if step == Step::Wrote {
                self.rehearse(self.stored()).unwrap();
                count += 1;
            } else if step == Step::Nothing && self.ours.commits.acknowledge_step() == Step::Nothing {
                return count;
            }
        }
    }
}
