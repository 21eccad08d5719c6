//! What happens to the signer apart from the thief's calls: time, restarts, pauses, passes, and lost records.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

use bitcoin::OutPoint;
use holdfast_proto::{error::Error, identity::Role, signer::v1, signers::pass_id};
use holdfast_signer::{
    guard::{Commit, EmbeddedStore, Guard, GuardStore, accept_loss},
    rescue::Scope,
    rules::{
        channel::{Bytes, ChannelState},
        orders::Purpose,
        spending::Books,
    },
};

use super::{CREDENTIALS, OURS, THEIRS, World, ask, caller};
use crate::thefts::script::{core_with, pass_in};

pub const HOUR_MS: u64 = 3600 * 1000;

/// The signer's clock begins on this day. It stays ahead of the real one, from which orders count their lifetime.
pub fn first_day() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / (24 * 3600) + 7
}

impl World {
    pub fn now_ms(&self) -> u64 {
        self.clock.load(Ordering::SeqCst)
    }

    pub fn move_clock(&mut self, hours: i64) {
        let now_ms = self.now_ms().saturating_add_signed(hours * HOUR_MS as i64);
        // A clock that is wrong by days is not the thief's doing.
        let now_ms = now_ms.max((24 * self.days.last().unwrap() - 1) * HOUR_MS);
        self.clock.store(now_ms, Ordering::SeqCst);
        // Also a day that it shows for the first time by going back.
        if self.days.insert(now_ms / (24 * HOUR_MS)) {
            self.renew_allowance();
        }
    }

    /// Makes calls at a signer whose clock is so many hours behind.
    pub fn at_late_signer<T>(&mut self, hours: u64, calls: impl FnOnce(&mut Self) -> T) -> T {
        self.clock.fetch_sub(hours * HOUR_MS, Ordering::SeqCst);
        let result = calls(self);
        self.clock.fetch_add(hours * HOUR_MS, Ordering::SeqCst);
        result
    }

    fn renew_allowance(&mut self) {
        self.earlier_days_sat += self.allowed_today_sat();
        self.paused_at_sat = self.paused_at_sat.map(|_| 0);
    }

    pub fn restart(&mut self) {
        self.while_stopped(|_| ());
    }

    pub fn while_stopped(&mut self, change: impl FnOnce(&mut Self)) {
        self.signer = None;
        change(self);
        let (signer, clock) = (core_with(Arc::clone(&self.store), self.rules.clone()), Arc::clone(&self.clock));
        let caps = self.daily_orders_sat.map(|sat| (caller(Role::Operator).name, sat));
        let signer = signer.with_daily_orders(caps.into_iter().collect()).with_watchtower(self.has_watchtower);
        self.signer =
            Some(signer.with_credentials(CREDENTIALS.0[0].clone()).with_clock(move || clock.load(Ordering::SeqCst)));
        ask!(self, announce_term, v1::AnnounceTermRequest { term: 1 }).unwrap();
    }

    pub fn pause(&mut self, paused: bool) {
        self.signer().set_pause(&caller(Role::Operator), v1::SetPauseRequest { paused }).unwrap();
        self.paused_at_sat = paused.then(|| self.paused_at_sat.unwrap_or_else(|| self.status().spent_today_sat));
        self.back_up();
    }

    /// Asserts that this rule has refused a request. Then an operator gives the pass that the refusal names.
    #[track_caller]
    pub fn pass(&self, rule: &str, refused: Result<(), Error>) {
        self.signer().allow(&caller(Role::Operator), pass_in(rule, refused)).unwrap();
    }

    pub fn back_up(&mut self) {
        self.backup = self.store.read(0).unwrap();
    }

    /// An operator runs `guard accept-loss`.
    pub fn accept_loss(&mut self) {
        let mark = self.signer().mark().unwrap().unwrap();
        self.lose(&mark, Arc::clone(&self.store));
    }

    /// The guard loses everything since the backup, and an operator accepts that.
    pub fn restore_backup(&mut self) {
        let mark = self.signer().mark().unwrap().unwrap();
        self.lose(&mark, self.copy_of_backup());
        // The signer has forgotten today's spending.
        self.renew_allowance();
    }

    pub fn copy_of_backup(&self) -> Arc<dyn GuardStore> {
        let store = EmbeddedStore::in_memory().unwrap();
        let ((number, page), records) = (self.backup.newest.clone().unwrap(), self.backup.records.clone());
        assert!(store.append(&Commit { after: 0, number, page, records }).unwrap());
        Arc::new(store)
    }

    fn lose(&mut self, mark: &[u8], store: Arc<dyn GuardStore>) {
        self.while_stopped(|world| {
            accept_loss(&*store, &world.keys.guard_records_key(), mark).unwrap();
            world.store = store;
        });
        self.has_lost_records = true;
        self.back_up();
    }

    /// Whether no commitment that can be published has an HTLC.
    pub fn has_no_payments(&self) -> bool {
        let mut live = self.channels.iter().flat_map(|open| {
            [OURS, THEIRS].into_iter().flat_map(|side| &open.signed[side as usize][open.revoked[side as usize]..])
        });
        live.all(|signed| signed.terms.htlcs.is_empty())
    }

    /// Opens the guard while the signer is stopped.
    pub fn with_guard(&mut self, change: impl FnOnce(&Guard)) {
        let node_id = Bytes(self.status().node_id.try_into().unwrap());
        self.while_stopped(|world| {
            change(
                &Guard::open(Arc::clone(&world.store), &world.keys.guard_records_key(), node_id, "regtest").unwrap(),
            );
        });
    }

    /// Reduces the records of channels to the fields that the conversion of `guard.redb` fills.
    pub fn upgrade(&mut self) {
        let channels: Vec<_> = self.channels.iter().map(|open| open.channel.keys_id).collect();
        self.with_guard(|guard| {
            let forgotten = guard.decide(|draft| {
                for keys_id in channels.iter().copied() {
                    let ChannelState { fundings, counterparty, holder, close_signed, .. } =
                        draft.channel(&keys_id).clone();
                    let former = ChannelState { fundings, counterparty, holder, close_signed, ..Default::default() };
                    draft.set_channel(keys_id, former);
                }
                Ok(())
            });
            forgotten.unwrap();
        });
        self.is_upgraded = true;
        self.back_up();
    }

    /// Replaces the peer's signatures in a channel's record by those of another channel.
    pub fn swap_signatures(&mut self, of: usize, other: usize) {
        let (node_id, [of, other]) = (self.status().node_id, [of, other].map(|of| self.channels[of].channel.keys_id));
        self.while_stopped(|world| {
            let node_id = Bytes(node_id.try_into().unwrap());
            let guard = Guard::open(Arc::clone(&world.store), &world.keys.guard_records_key(), node_id, "regtest");
            let swapped = guard.unwrap().decide(|draft| {
                let endorsements = draft.channel(&other).endorsements.clone();
                let damaged = ChannelState { endorsements, ..draft.channel(&of).clone() };
                draft.set_channel(of, damaged);
                Ok(())
            });
            swapped.unwrap();
        });
    }

    pub fn rehearse(&self) -> Result<(), String> {
        self.signer().rescue(&self.serve().1, Scope::Deadlines).rehearse()
    }

    /// An operator confirms that a channel is open, and the peer's true share of it.
    pub fn confirm(&self, of: usize) {
        let channel = &self.channels[of].channel;
        let id = pass_id(&Purpose::share(&OutPoint::new(channel.funding.compute_txid(), 0)).to_string()).unwrap();
        let amount_sat = (channel.ours.channel_value_satoshis - channel.terms[OURS as usize].ours_sat).max(1);
        self.signer().allow(&caller(Role::Operator), v1::AllowRequest { id: id.to_vec(), amount_sat }).unwrap();
    }
}
