//! The steps of the commit loop, and crashes.

use lightning::ln::types::ChannelId;

use super::{CloseOrder, Fact, OURS, World};
use crate::{
    commits::{Order, Step},
    ours::Ours,
};

impl World {
    pub(super) fn commit_step(&mut self) -> Step {
        let step = self.ours.commits.commit_step(&mut self.store);
        match step {
            Step::Took => {
                self.taken.append(&mut self.fresh);
                if self.plan.order == Order::BroadcastFirst {
                    self.ours.chain.outbox.send(self.ours.commits.taken_transactions());
                    self.may_broadcast = true;
                    self.broadcast();
                }
            }
            Step::Released => self.may_broadcast = true,
            Step::Nothing if self.ours.commits.is_committed() => {
                self.taken.append(&mut self.fresh);
                self.commit_facts();
            }
            Step::Wrote => {
                self.commit_facts();
                // After some crashes, no standby is there.
                if !self.is_ending && self.store.commits.is_multiple_of(2) && self.figures.crashes % 4 != 3 {
                    self.around.bitcoind.show();
                    self.idle_outbox();
                    self.ours.life().finish(self.standby.follow(&self.store, &self.around.bitcoind.client));
                }
            }
            _ => {}
        }
        step
    }

    /// Makes everything durable, and tells LDK.
    pub(super) fn commit_all(&mut self) {
        while self.commit_step() != Step::Nothing || self.ours.commits.acknowledge_step() != Step::Nothing {}
    }

    pub(super) fn commit_facts(&mut self) {
        self.check_partial_failures();
        for fact in std::mem::take(&mut self.taken) {
            match fact {
                Fact::Order(id, order) => self.order(id, order),
                Fact::Pay(index) => self.payments[index].accepted = true,
                Fact::Ended(hash, outcome) => self.ended(hash, outcome),
                Fact::News(hash) => *self.news.entry(hash.0).or_default() += 1,
                Fact::Counted => self.counted += 1,
                Fact::Closed(id, balance) => {
                    if let Some(channel) = self.channels.get_mut(&id.0) {
                        channel.closed.insert(OURS, balance);
                    }
                }
            }
        }
    }

    pub(super) fn order(&mut self, id: ChannelId, order: CloseOrder) {
        if let Some(channel) = self.channels.get_mut(&id.0) {
            channel.ordered = channel.ordered.max(Some(order));
        }
    }

    pub fn crash(&mut self) {
        self.figures.crashes += 1;
        self.log.note(|| "--- crash".into());
        let mut unanswered = vec![];
        for fact in std::mem::take(&mut self.fresh).into_iter().chain(std::mem::take(&mut self.taken)) {
            match fact {
                Fact::Pay(index) => {
                    self.payments[index].lost = true;
                    self.figures.lost_before_commit += 1;
                }
                Fact::Order(id, CloseOrder::Forced) => unanswered.push(id),
                _ => {}
            }
        }
        for link in 0..2 {
            self.hang_up(link);
        }
        self.ours.life = None;
        self.store.compacting.clear();
        if self.plan.clocks_jump {
            self.let_clocks_jump();
        }
        let mut standby = std::mem::take(&mut self.standby);
        if self.plan.order == Order::ClosingsForgotten {
            self.store.kv.retain(|key, _| !key.primary.starts_with("closing"));
            standby = Default::default();
        }
        self.figures.monitors_continued += standby.copy.continued(&self.store) as u64;
        let keys = self.signer.keys(self.figures.crashes);
        if self.plan.clocks_jump {
            self.repeat_expired_orders(&keys);
        }
        self.ours = Ours::start(&self.around, keys, &self.store, standby, self.plan.order);
        self.ours.chain.events.channels.fee_bumper.claims.wake();
        self.may_broadcast = true;
        self.tips[OURS] = self.chain.lock().unwrap().tip();
        // The signer has signed our commitment for broadcast, so the new leader must complete the close.
        self.figures.closes_completed += unanswered.len() as u64;
        unanswered.into_iter().for_each(|id| self.order(id, CloseOrder::Forced));
    }
}
