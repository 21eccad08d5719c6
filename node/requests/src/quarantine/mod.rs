//! Contains a crash that input from outside causes, which would otherwise kill each leader in turn (P9).
//!
//! 1. The leader notes whose work it is doing ([`trail`]).
//! 2. When it crashes or hangs, it stores the suspects ([`Crash`]).
//! 3. If leaders keep crashing, the next ones [`search`] for the cause, and set it aside for an hour.
//! 4. If they find none, the leader holds everything back for some minutes.
//!
//! Blocks, deadlines and claims on the chain are never held back. Uses only `commit`.

mod parked;
mod search;
mod suspect;
pub mod trail;

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use holdfast_hub::Relation;
use holdfast_ops::{progress, tick};
use holdfast_proto::{
    error::Error,
    node::{timestamp, v1},
    rule::Rule,
};
use lightning::events::Event;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use self::{
    parked::ParkedEvents,
    search::{STREAK_S, TRIAL, Verdict},
};
pub use self::{search::Crash, suspect::Suspect};
use crate::{clock::unix_now, metrics::NodeMetrics};

/// Has an [`Entry`] under the name of each suspect that is set aside.
const NAMESPACE: &str = "quarantine";
/// An honest peer can be blamed for an HTLC that it has only passed on, so nothing stays for ever.
const SET_ASIDE_S: u64 = 3600;
const LOOK: Duration = Duration::from_millis(250);

pub struct Quarantine {
    kv: Arc<BufferedKv>,
    metrics: NodeMetrics,
    /// Whether at least the last two leaders have crashed.
    follows_crashes: bool,
    state: Mutex<State>,
    released: Notify,
}

struct State {
    set_aside: HashMap<Suspect, Entry>,
    /// Only the first group is admitted now.
    trials: VecDeque<HashSet<Suspect>>,
    trial_ends: Option<Instant>,
    parked: ParkedEvents,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    crash: String,
    since_s: u64,
    until_s: u64,
}

impl State {
    fn change_trials(&mut self, change: impl FnOnce(&mut VecDeque<HashSet<Suspect>>)) {
        change(&mut self.trials);
        self.trial_ends = None;
        trail::set_on_trial(self.trials.front().cloned());
    }

    /// Only a takeover fills the quarantine, so an empty one stays empty.
    fn is_empty(&self) -> bool {
        self.trials.is_empty() && self.set_aside.is_empty()
    }

    /// Whether it is set aside by name, or waits for its trial.
    fn singles_out(&self, suspect: &Suspect) -> bool {
        let waits = |group: &HashSet<_>| suspect.has_later_effects() && !group.contains(suspect);
        self.set_aside.contains_key(suspect) || self.trials.front().is_some_and(waits)
    }
}

impl Quarantine {
    /// Reads what earlier leaders have left, and decides what the leader of `term` holds back.
    pub fn load(
        kv: Arc<BufferedKv>,
        term: u64,
        metrics: NodeMetrics,
        relation: impl Fn(&PublicKey) -> Relation,
    ) -> Self {
        let streak = Self::streak(&kv, term, relation);
        let verdict = search::judge(&streak);
        let parked = ParkedEvents::load(kv.clone());
        let state = State { set_aside: HashMap::new(), trials: VecDeque::new(), trial_ends: None, parked };
        let follows_crashes = verdict != Verdict::NoPattern;
        let this = Self { kv, metrics, follows_crashes, state: Mutex::new(state), released: Notify::new() };
        this.kv.names(NAMESPACE).iter().for_each(|name| this.inherit(name));
        if let [oldest, .., newest] = &streak[..] {
            this.carry_out(verdict, oldest.unix_s, newest);
        }
        this
    }

    /// Continues a stored entry. If that is damaged, its suspect's time begins again.
    fn inherit(&self, name: &str) {
        let Ok(suspect) = name.parse::<Suspect>() else { return };
        match stored::read(&self.kv, NAMESPACE, name, stored::json) {
            Ok(entry) => {
                self.metrics.quarantined(suspect.to_string(), true);
                self.state().set_aside.extend(entry.map(|entry| (suspect, entry)));
            }
            Err(damaged) => {
                damaged.log();
                let for_s = if suspect == Suspect::All { STREAK_S } else { SET_ASIDE_S };
                self.set_aside(suspect, &damaged.to_string(), for_s);
            }
        }
    }

    fn streak(kv: &BufferedKv, term: u64, relation: impl Fn(&PublicKey) -> Relation) -> Vec<Crash> {
        let read = |name: String| stored::read_or_skip(kv, search::NAMESPACE, &name, stored::json);
        let mut streak = search::streak(kv.names(search::NAMESPACE).into_iter().filter_map(read).collect(), term);
        for crash in &mut streak {
            for suspect in &mut crash.suspects {
                if let Suspect::Peer(peer) = *suspect {
                    *suspect = of_peer(peer, relation(&peer));
                }
            }
            let mut seen = HashSet::new();
            crash.suspects.retain(|suspect| seen.insert(suspect.clone()));
        }
        streak
    }

    fn carry_out(&self, verdict: Verdict, streak_began_s: u64, newest: &Crash) {
        let crash = newest.cause.as_str();
        match verdict {
            Verdict::NoPattern => {}
            Verdict::Try(groups) => {
                tracing::warn!(crash, groups = groups.len(), "leaders keep crashing: looking for the cause");
                self.state().change_trials(|trials| trials.extend(groups.into_iter().map(HashSet::from_iter)));
            }
            Verdict::SetAside(suspect) => {
                tracing::error!(%suspect, crash, "set aside the cause of the last leaders' crashes");
                self.set_aside(suspect, crash, SET_ASIDE_S);
            }
            Verdict::NoCause => {
                tracing::error!(crash, "found no cause of the crashes: only watching the chain for now");
                // Keeping these peers out has not ended the crashes, so they may be innocent.
                self.remove(|suspect, entry| suspect.is_peer() && entry.since_s >= streak_began_s);
                // Events and requests go on under `all`, except those that may have killed the last leader.
                for suspect in newest.suspects.iter().filter(|suspect| !suspect.is_peer()) {
                    if !self.state().set_aside.contains_key(suspect) {
                        self.set_aside(suspect.clone(), crash, STREAK_S);
                    }
                }
                self.set_aside(Suspect::All, crash, STREAK_S);
            }
        }
    }

    /// Whether no work may begin for it now.
    pub fn holds(&self, suspect: &Suspect) -> bool {
        let state = self.state();
        let is_stopped = state.set_aside.contains_key(&Suspect::All) && !matches!(suspect, Suspect::Request(_));
        is_stopped || state.singles_out(suspect) || state.parked.has(suspect)
    }

    pub fn admits(&self, peer: PublicKey, relation: Relation) -> bool {
        !self.holds(&of_peer(peer, relation))
    }

    /// The answer to a caller whose request or payment is held back.
    pub fn must_admit(&self, suspect: &Suspect) -> Result<(), Error> {
        if self.state().set_aside.contains_key(suspect) {
            let why = format!(
                "this has crashed the node, and is set aside: `holdfast quarantine release {suspect}` undoes that"
            );
            return Err(Error::refused(Rule::Quarantine, why));
        }
        self.state().parked.must_be_whole(suspect)?;
        match self.holds(suspect) {
            true => Err(Error::unavailable("the leader, which is looking for the cause of crashes")),
            false => Ok(()),
        }
    }

    /// Runs a background loop, as soon as it is not held back.
    pub async fn task(self: Arc<Self>, name: &'static str, work: impl Future<Output = ()>) {
        let suspect = Suspect::Task(name.into());
        while self.holds(&suspect) {
            sleep(LOOK).await;
        }
        trail::blamed(suspect, work).await;
    }

    /// If so, commit before you do anything else, or the next crash would lose what this leader has decided.
    pub fn follows_crashes(&self) -> bool {
        self.follows_crashes
    }

    /// Whether an invoice is paid, although its row does not say so.
    pub fn has_parked_claim(&self) -> bool {
        self.state().parked.has_claim()
    }

    /// Whether the HTLCs that the last leader has stored without opening them must be failed back. Keeping their peer out
    /// would not keep LDK from opening them.
    pub fn distrusts_stored_htlcs(&self) -> bool {
        self.follows_crashes && !self.holds(&Suspect::All)
    }

    /// Stores the event and returns true, if its suspect is held back.
    pub fn parks(&self, _: &CommitLock<'_>, suspect: &Suspect, event: &Event) -> bool {
        let mut state = self.state();
        let is_parked = state.singles_out(suspect) || state.parked.has(suspect);
        if is_parked {
            state.parked.push(suspect.clone(), event);
        }
        is_parked
    }

    /// Takes out the parked events that are due. Handle them under the same lock.
    pub fn unpark(&self, _: &CommitLock<'_>) -> Vec<(Suspect, Event)> {
        let mut state = self.state();
        let held: HashSet<_> = state.parked.suspects().filter(|suspect| state.singles_out(suspect)).cloned().collect();
        state.parked.take(|suspect| !held.contains(suspect))
    }

    /// Waits until the next trial begins, or something is released.
    pub async fn changed(&self) {
        loop {
            {
                let mut state = self.state();
                let now = Instant::now();
                // A hang takes longer to notice than a trial lasts, and must not be blamed on the next group.
                if !state.trials.is_empty()
                    && *state.trial_ends.get_or_insert(now + TRIAL) <= now
                    && !progress::is_late()
                {
                    state.change_trials(|trials| drop(trials.pop_front()));
                    return;
                }
            }
            // A clock that was set back must not prolong it.
            let now_s = unix_now();
            self.remove(|_, entry| now_s.abs_diff(entry.since_s) >= entry.until_s.saturating_sub(entry.since_s));
            if self.state().is_empty() {
                return self.released.notified().await;
            }
            if timeout_at(tick::after(Instant::now(), LOOK), self.released.notified()).await.is_ok() {
                return;
            }
        }
    }

    /// `all` also ends a search.
    pub fn release(&self, name: &str) -> Result<(), Error> {
        let named = name.parse::<Suspect>().map_err(|why| Error::misuse("name", why.to_string()))?;
        if named == Suspect::All {
            self.state().change_trials(VecDeque::clear);
            self.released.notify_one();
        }
        self.remove(|suspect, _| named == Suspect::All || *suspect == named);
        Ok(())
    }

    pub fn describe(&self) -> v1::Quarantine {
        let state = self.state();
        let time = |unix_s: u64| Some(timestamp(unix_s.saturating_mul(1000)));
        let describe = |(suspect, entry): (&Suspect, &Entry)| v1::QuarantineEntry {
            name: suspect.to_string(),
            crash: entry.crash.clone(),
            start_time: time(entry.since_s),
            retry_time: time(entry.until_s),
        };
        let mut entries: Vec<_> = state.set_aside.iter().map(describe).collect();
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        v1::Quarantine { entries, searching: !state.trials.is_empty() }
    }

    fn set_aside(&self, suspect: Suspect, crash: &str, for_s: u64) {
        let since_s = unix_now();
        let entry = Entry { crash: crash.to_owned(), since_s, until_s: since_s + for_s };
        // Cannot fail: it has only numbers and a text.
        self.kv.put(NAMESPACE, &suspect.to_string(), serde_json::to_vec(&entry).unwrap_or_default());
        self.metrics.quarantined(suspect.to_string(), true);
        self.state().set_aside.insert(suspect, entry);
    }

    fn remove(&self, is_released: impl Fn(&Suspect, &Entry) -> bool) {
        for (suspect, _) in self.state().set_aside.extract_if(|suspect, entry| is_released(suspect, entry)) {
            tracing::info!(%suspect, "released from the quarantine");
            self.kv.delete(NAMESPACE, &suspect.to_string());
            self.metrics.quarantined(suspect.to_string(), false);
            self.released.notify_one();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn of_peer(peer: PublicKey, relation: Relation) -> Suspect {
    if relation == Relation::Channel { Suspect::Peer(peer) } else { Suspect::Strangers }
}

#[cfg(test)]
mod tests;
