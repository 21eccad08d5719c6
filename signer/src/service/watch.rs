//! The threads of a signer with a bitcoind of its own. One follows the chain, and one is the watchtower. Neither waits
//! for the other, and no call waits for them.

use std::{
    collections::HashSet,
    convert::Infallible,
    io, mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Weak,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use bitcoin::{Amount, BlockHash, OutPoint};
use holdfast_bitcoind::Method;
use holdfast_ops::outage::Outage;
use holdfast_proto::error::Error;
use tracing::{error, info, warn};

use super::{
    metrics::Up,
    rehearsal::{Pace, Rehearsal},
    signer::SignerCore,
};
use crate::{
    bitcoind::{Bitcoind, BitcoindConfig},
    memory::on_clean_stack,
    rescue::{self, Chain, Outcome, Rescue, Scope, Task, reserve},
    rules::bound::watch::note_readiness,
};

/// How often to ask for a new block.
const POLL: Duration = Duration::from_secs(1);
/// A refused block would be read in vain again and again.
const AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// How often the watchtower looks without a new block, because its transactions may have left the mempool.
const ROUND: Duration = Duration::from_secs(60);
/// How often to search for the reserve's coins again, in case one was in a block that bitcoind has pruned unread.
const SEARCH: Duration = Duration::from_secs(24 * 3600);
/// Other signers may keep bitcoind busy with their searches for about this long.
const SEARCH_PATIENCE: Duration = Duration::from_secs(240);
const REHEARSAL: Pace = Pace { after_success: Duration::from_secs(24 * 3600), after_failure: AFTER_REFUSAL };
/// How long to wait for the threads at shutdown. A call to bitcoind may take much longer.
const STOP: Duration = Duration::from_secs(2);

/// The running threads.
pub struct Watch {
    core: Arc<SignerCore>,
    /// A message ends a thread's pause, and dropping these ends the threads.
    stops: Vec<Arc<SyncSender<()>>>,
    /// Disconnects when all have ended.
    ended: Receiver<Infallible>,
}

impl Watch {
    /// Does not wait for bitcoind, because the signer can sign without it.
    pub fn start(core: &Arc<SignerCore>, config: &BitcoindConfig) -> Result<Self, Error> {
        let metrics = &core.metrics.watch;
        metrics.configured.set(1);
        core.defence.get_or_init(|| Rehearsal::new("watchtower", REHEARSAL));
        let reserve = reserve::address(core.keys.reserve(), core.network);
        info!(bitcoind = %config.url, reserve, "reading blocks from the signer's own bitcoind");
        let (running, ended) = mpsc::channel();
        let spawn = |name: &'static str, up: &Up, step: Step| {
            let (stop, stopped) = mpsc::sync_channel(1);
            let (core, up, running) = (Arc::clone(core), up.clone(), running.clone());
            let thread = thread::Builder::new().name(name.into()).spawn(move || {
                repeat(name, &core, &up, step, &stopped);
                // In this order, so that the main thread is the one that closes the guard and the token.
                drop(core);
                drop(running);
            });
            thread.map(|_| Arc::new(stop)).map_err(no_thread)
        };
        let bitcoind = Bitcoind::new(config.clone(), core.network)?;
        let follow = move |core: &SignerCore| {
            let tip = bitcoind.tip()?;
            core.metrics.watch.bitcoind_height.set(tip.height.into());
            core.follow(&bitcoind, &tip)
        };
        let mut tower = Watchtower::new(config.clone(), Bitcoind::new(config.clone(), core.network)?);
        let chain = spawn("chain", &metrics.bitcoind_up, Box::new(follow))?;
        let tower = spawn("watchtower", &metrics.watchtower_up, Box::new(move |core: &SignerCore| tower.step(core)))?;
        core.wake_watchtower.get_or_init(|| Arc::downgrade(&tower));
        Ok(Self { core: Arc::clone(core), stops: vec![chain, tower], ended })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stops.clear();
        if self.ended.recv_timeout(STOP) == Err(RecvTimeoutError::Timeout) {
            // A thread must not close the token while the process exits.
            mem::forget(Arc::clone(&self.core));
        }
    }
}

/// Returns whether it is done for now.
type Step = Box<dyn FnMut(&SignerCore) -> Result<bool, Error> + Send>;

fn repeat(part: &str, core: &SignerCore, up: &Up, mut step: Step, stopped: &Receiver<()>) {
    let outage = Outage::default();
    loop {
        // After a bug, the next block may still be defended.
        let result = catch_unwind(AssertUnwindSafe(|| step(core)));
        let result = result.unwrap_or_else(|_| Err(Error::Internal("it panicked".into())));
        let outcome = result.as_ref().map_err(ToString::to_string);
        up.set(outcome.and_then(|is_done| is_done.then_some(()).ok_or("it is catching up".into())), Instant::now());
        let pause = match result {
            Ok(is_done) => {
                if let Some(lasted) = outage.over() {
                    info!(part, lasted_ms = lasted.as_millis() as u64, "the signer watches the chain again");
                }
                if is_done { POLL } else { Duration::ZERO }
            }
            Err(error) => {
                if outage.failed() {
                    warn!(part, %error, "the signer cannot watch the chain by itself");
                }
                if matches!(error, Error::Unavailable { .. }) { POLL } else { AFTER_REFUSAL }
            }
        };
        if stopped.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

impl SignerCore {
    /// Makes the watchtower ask its bitcoind for a new block now, instead of at its next poll. Never blocks.
    pub(super) fn announce_block(&self) {
        if let Some(wake) = self.wake_watchtower.get().and_then(Weak::upgrade) {
            // Fails if it has been woken already.
            let _ = wake.try_send(());
        }
    }

    /// Tells all signers whether they may leave claims to the watchtower once the day's fees are used up.
    pub fn report_watchtower(&self, is_ready: bool) -> Result<(), Error> {
        self.guard.decide_first(|draft| {
            note_readiness(draft, is_ready);
            Ok(())
        })
    }

    /// A rescue with the signer's own keys and records.
    pub fn rescue<'a>(&'a self, bitcoind: &'a Bitcoind, scope: Scope) -> Rescue<'a> {
        let Self { network, keys, guard, rules, .. } = self;
        // Not a receive address, where the money would look like a customer's deposit.
        let home = keys.wallet().first_change_script();
        Rescue { network: *network, keys, guard, rules, bitcoind, home, scope }
    }
}

struct Watchtower {
    config: BitcoindConfig,
    bitcoind: Bitcoind,
    chain: Chain,
    /// The tip of the last round that succeeded, and its time.
    last: Option<(BlockHash, Instant)>,
    /// The search for the reserve's coins. It takes minutes, and penalties need no coins.
    search: Option<JoinHandle<Result<Vec<OutPoint>, Error>>>,
    next_search: Instant,
    /// Since when each search has failed.
    search_fails: Option<Instant>,
    /// The problems of the last round, so that the log has each only once.
    told: HashSet<String>,
    /// The calls that bitcoind did not allow after the last round.
    forbidden: Vec<Method>,
    /// Whether the last round may have left a close undone, because the signer was waiting for the peers.
    was_listening: bool,
}

impl Watchtower {
    fn new(config: BitcoindConfig, bitcoind: Bitcoind) -> Self {
        let (chain, told, forbidden, search_fails) = Default::default();
        Self {
            config,
            bitcoind,
            chain,
            last: None,
            search: None,
            next_search: Instant::now(),
            search_fails,
            told,
            forbidden,
            was_listening: false,
        }
    }

    /// A rehearsal is a whole round with its check of bitcoind's rights, and then a dry run for each channel.
    fn step(&mut self, core: &SignerCore) -> Result<bool, Error> {
        let began = Instant::now();
        let Some(rehearsal) = core.defence.get().filter(|it| it.is_due(began)) else { return self.watch(core) };
        self.last = None;
        let watched = self.watch(core);
        let rehearse = |_| on_clean_stack(|| core.rescue(&self.bitcoind, Scope::Deadlines).rehearse());
        rehearsal.end(began, watched.as_ref().map_err(ToString::to_string).and_then(rehearse).map(|()| true));
        watched
    }

    fn watch(&mut self, core: &SignerCore) -> Result<bool, Error> {
        // After an outage, bitcoind may have lost its mempool.
        let mut last = self.last.take();
        let is_listening = core.guard.listening().start_height().is_some();
        if mem::replace(&mut self.was_listening, is_listening) && !is_listening {
            last = None;
        }
        let tip = self.bitcoind.tip()?;
        if let Some(search) = self.search.take_if(|search| search.is_finished()) {
            match search.join().unwrap_or_else(|_| Err(Error::Internal("it panicked".into()))) {
                Ok(found) => {
                    self.chain.reserve.add(found, tip.height);
                    (self.next_search, self.search_fails, last) = (Instant::now() + SEARCH, None, None);
                }
                // bitcoind runs one search at a time, and other signers may use it too.
                Err(error) => {
                    warn!(%error, "cannot search for the UTXOs of the watchtower reserve now");
                    self.search_fails.get_or_insert_with(Instant::now);
                }
            }
        }
        self.last = match last {
            Some((hash, at)) if hash == tip.hash && at.elapsed() < ROUND => last,
            _ => {
                let can_defend = on_clean_stack(|| self.round(core))?;
                core.metrics.watch.watchtower_height.set(tip.height.into());
                // A quiet round makes only some of the calls that a defence needs.
                self.forbidden = self.bitcoind.forbidden()?;
                if let Some(can_defend) = can_defend {
                    // If this fails, the last report expires.
                    let _ = core.report_watchtower(can_defend && self.forbidden.is_empty());
                }
                Some((tip.hash, Instant::now()))
            }
        };
        // Only after a round, so that the blocks that were read have every coin that comes after the search.
        if self.search.is_none() && self.next_search <= Instant::now() {
            let (bitcoind, descriptor) =
                (Bitcoind::new(self.config.clone(), core.network)?, core.keys.reserve().descriptor());
            let search =
                thread::Builder::new().name("reserve".into()).spawn(move || reserve::search(&bitcoind, descriptor));
            (self.search, self.next_search) = (Some(search.map_err(no_thread)?), Instant::now() + AFTER_REFUSAL);
        }
        // Last, because the other calls may be enough for some claims.
        if !self.forbidden.is_empty() {
            let names: Vec<_> = self.forbidden.iter().map(|method| method.name()).collect();
            return Err(self
                .bitcoind
                .away(format!("does not allow {}: add that to its rpcwhitelist", names.join(","))));
        }
        if !self.chain.reserve.is_complete() && self.search_fails.is_some_and(|it| it.elapsed() > SEARCH_PATIENCE) {
            return Err(self
                .bitcoind
                .away("fails each scantxoutset, so the UTXOs of the watchtower reserve are unknown".to_owned()));
        }
        Ok(true)
    }

    /// Returns whether it could make all its claims, and has the reserve for those to come. `None` while it knows only a
    /// part of the reserve, or cannot reach the guard.
    fn round(&mut self, core: &SignerCore) -> Result<Option<bool>, Error> {
        let (rescue, metrics) = (core.rescue(&self.bitcoind, Scope::Deadlines), &core.metrics);
        let feerate = rescue::estimate(&self.bitcoind, core.network, &core.rules)?;
        let outlook = rescue.look(&mut self.chain, feerate)?;
        let sat = |amount: Amount| i64::try_from(amount.to_sat()).unwrap_or(i64::MAX);
        core.report_reserve(sat(outlook.reserve.iter().map(|(_, coin)| coin.value).sum()));
        metrics.watch.has_searched.store(self.chain.reserve.is_complete(), Ordering::Relaxed);
        metrics.watch.reserve_needed.set(sat(outlook.reserve_needed));

        let (mut told, mut stuck) = (HashSet::new(), 0);
        let mut is_new = |what: String| told.insert(what.clone()) && !self.told.contains(&what);
        for why in outlook.lost.iter().filter(|why| is_new((*why).clone())) {
            info!(why, "the watchtower cannot claim everything");
        }
        let result = rescue.carry_out(&outlook, feerate, |task: &Task, outcome| {
            let (channel, sat, deadline) = (task.channel(), task.amount.to_sat(), task.deadline);
            if let Outcome::Published(txid) | Outcome::Underpaid(txid, _) = outcome
                && is_new(txid.to_string())
            {
                metrics.watch.transactions.inc();
                warn!(%channel, sat, deadline, %task, %txid, "the leader has not acted, so the watchtower has");
            }
            if let Outcome::Stuck(why) | Outcome::Underpaid(_, why) = outcome {
                stuck += 1;
                if is_new(format!("{channel} {why}")) {
                    error!(%channel, sat, deadline, %task, why, "the watchtower cannot act");
                }
            }
        });
        metrics.watch.stuck.set(stuck);
        self.told = told;
        result?;
        let is_known = self.chain.reserve.is_complete() && !outlook.is_guard_away;
        Ok(is_known.then(|| stuck == 0 && outlook.has_enough_reserve()))
    }
}

fn no_thread(error: io::Error) -> Error {
    Error::Internal(format!("starting a thread: {error}"))
}
