//! Leaves the lead to a standby that reaches a part which the leader does not. Without such a standby, the leader goes on.

use std::{fmt, sync::Arc, time::Duration};

use holdfast_hub::FrontState;
use holdfast_store::{
    leader::KnownLeader,
    postgres::{PgReader, Reach},
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::{AbortOnDrop, Replica, end};

/// Time between two rounds.
const PACE: Duration = Duration::from_secs(1);
/// For how many rounds a standby must be fitter. Replicas notice the end of a common outage at different moments.
const FITTER_ROUNDS: u32 = 8;
/// Fewer rounds suffice if a standby has reached a signer ever since the leader lost them, because then no common outage is
/// ending. The leader needs up to five seconds to notice the loss, and P10 must leave time for the takeover.
const CUT_OFF_ROUNDS: u32 = 5;
/// Fronts that return call all replicas at once, so the leader only needs to outlast a standby that still shows dead ones.
/// That takes up to three rounds.
const FRONT_ROUNDS: u32 = 6;
/// One chain is ahead of another if it is this much higher. One block may just be on its way.
pub(super) const AHEAD: u32 = 2;
/// A standby passes the lock on at most once in this time, because a frozen one still shows what it has reached.
const PASS_INTERVAL: Duration = Duration::from_secs(5);

/// What the leader lacks, and why.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lack {
    Chain(String),
    Signer(String),
    Front,
}

/// What the leader knows about itself.
struct Own {
    height: Result<u32, String>,
    signer_trouble: Option<String>,
    has_front: bool,
}

impl Own {
    fn lacks_nothing(&self) -> bool {
        self.height.is_ok() && self.signer_trouble.is_none() && self.has_front
    }
}

impl Replica {
    /// Reports each lack that calls for a handover. Without a signer, it ends the process instead: the node cannot drain then,
    /// and may block all threads of its runtime. So keep the task until the handover is complete.
    pub(super) fn watch_standbys(self: &Arc<Self>) -> (AbortOnDrop, mpsc::Receiver<Lack>) {
        let this = self.clone();
        let (report, lacks) = mpsc::channel(1);
        let watching = self.aside.spawn::<()>(async move {
            let reader = PgReader::of_primary(this.config.postgres.clone());
            let lack = until_cut_off(|| this.compare(&reader), report).await;
            end(&lack)
        });
        (AbortOnDrop(watching.abort_handle()), lacks)
    }

    async fn compare(&self, reader: &PgReader) -> (Own, Option<Reach>) {
        // The question makes Postgres list all its locks and sessions, so a healthy leader without a standby saves it.
        let is_needless = self.is_alone() && self.own(self.has_front()).lacks_nothing();
        let theirs = if is_needless { None } else { reader.candidates().await.ok().flatten() };
        (self.own(self.has_front()), theirs)
    }

    /// Postgres gives the lock to the standby that is first in its queue, even if that one cannot pay. This fails if a fitter
    /// one waits too, which then gets the lock.
    pub(super) async fn accept_lock(&self, passes: &Passes) -> Result<KnownLeader, String> {
        let own = self.own(self.config.fronts.listen.is_none() || self.front_calls.are_recent());
        if (!own.has_front || own.signer_trouble.is_some())
            && let Ok(Ok(Some(theirs))) = timeout(PACE, self.reader.candidates()).await
            && let Some(lack) = passes.decide(own, theirs, Instant::now())
        {
            return Err(lack.to_string());
        }
        self.known_leader().await.map_err(|why| format!("signer: {why}"))
    }

    fn own(&self, has_front: bool) -> Own {
        let height = self.chain_trouble().map_or_else(|| Ok(self.bitcoind.known_height().unwrap_or(0)), Err);
        Own { height, signer_trouble: self.signer_trouble(), has_front }
    }

    /// What this standby shows the leader, if it has a `chain` of that height.
    pub(super) fn reach(&self, chain: Option<u32>) -> Reach {
        let and_signer = chain.filter(|_| self.signer_trouble().is_none());
        Reach { chain, and_signer, and_front: and_signer.filter(|_| self.front_calls.are_recent()) }
    }

    fn signer_trouble(&self) -> Option<String> {
        self.health.lock().signer().away
    }

    /// A front that calls and is refused counts, because the next leader would refuse it too.
    pub(super) fn has_front(&self) -> bool {
        // Fronts wait for a leader that is still starting.
        let Some(node) = self.node() else { return true };
        self.front_calls.are_recent() || node.hub().fronts().iter().any(|front| front.state != FrontState::Cut)
    }
}

/// Returns when a standby has long had a signer, and the leader none. Until then, it reports each other lasting lack.
async fn until_cut_off<F>(compare: impl Fn() -> F, report: mpsc::Sender<Lack>) -> Lack
where
    F: Future<Output = (Own, Option<Reach>)>,
{
    let mut rounds = Rounds::default();
    loop {
        sleep(PACE).await;
        let (own, theirs) = compare().await;
        match rounds.count(own, theirs) {
            Some(lack @ Lack::Signer(_)) => return lack,
            Some(lack) => {
                // Fails only if the handover has begun already.
                let _ = report.try_send(lack);
                rounds = Rounds::default();
            }
            None => {}
        }
    }
}

/// When this standby has last passed the lock on.
#[derive(Default)]
pub(super) struct Passes(Mutex<Option<Instant>>);

impl Passes {
    /// Returns the reason to pass the lock on, if there is one.
    fn decide(&self, own: Own, theirs: Reach, now: Instant) -> Option<Lack> {
        let lack = lack(own, theirs)?;
        let mut last = self.0.lock();
        if last.is_some_and(|last| now < last + PASS_INTERVAL) {
            return None;
        }
        *last = Some(now);
        Some(lack)
    }
}

/// For how many rounds in a row a standby has been fitter, and the leader has had no signer.
#[derive(Default)]
struct Rounds {
    fitter: u32,
    without_signer: u32,
}

impl Rounds {
    /// Counts one round, and returns the leader's lack once it has lasted long enough.
    fn count(&mut self, own: Own, theirs: Option<Reach>) -> Option<Lack> {
        self.without_signer = if own.signer_trouble.is_some() { self.without_signer + 1 } else { 0 };
        let Some(theirs) = theirs else {
            // A standby leaves the queue for a moment every few seconds.
            self.fitter = self.fitter.saturating_sub(1);
            return None;
        };
        let lack = lack(own, theirs);
        self.fitter = if lack.is_some() { self.fitter + 1 } else { 0 };
        let needed = match lack {
            Some(Lack::Signer(_)) if self.fitter == self.without_signer => CUT_OFF_ROUNDS,
            Some(Lack::Front) => FRONT_ROUNDS,
            _ => FITTER_ROUNDS,
        };
        if self.fitter >= needed { lack } else { None }
    }
}

fn lack(own: Own, theirs: Reach) -> Option<Lack> {
    let ours = own.height.as_ref().map_or(0, |height| *height);
    // A standby that is behind would hand the lead back.
    let keeps_up = |height: Option<u32>| height.is_some_and(|theirs| theirs + AHEAD > ours);
    // This comes first, because the handover after any other lack would wait for a signer.
    if let Some(why) = &own.signer_trouble
        && keeps_up(theirs.and_signer)
    {
        return Some(Lack::Signer(why.clone()));
    }
    // A leader with a signer can still pay, and a standby without one could not take over.
    let chain = if own.signer_trouble.is_none() { theirs.and_signer? } else { theirs.chain? };
    if let Err(why) = own.height {
        return Some(Lack::Chain(why));
    }
    if chain >= ours + AHEAD {
        return Some(Lack::Chain(format!("has blocks up to {ours}, and a standby's up to {chain}")));
    }
    (own.signer_trouble.is_none() && !own.has_front && keeps_up(theirs.and_front)).then_some(Lack::Front)
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("leaving the lead to a standby that ")?;
        match self {
            Self::Chain(why) => write!(f, "sees the chain: bitcoind: {why}"),
            Self::Signer(why) => write!(f, "reaches a signer: {why}"),
            Self::Front => f.write_str("the fronts reach: none reaches this replica"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p7_p10_a_leader_without_signers_waits_longer_after_an_outage_that_the_standby_has_shared() {
        let own = || Own { height: Ok(100), signer_trouble: Some(String::new()), has_front: true };
        let standby = |and_signer| Some(Reach { chain: Some(100), and_signer, and_front: None });
        let steps_down_after = |earlier: &[Option<Reach>]| {
            let mut rounds = Rounds::default();
            assert!(earlier.iter().all(|theirs| rounds.count(own(), *theirs).is_none()));
            (1..100).find(|_| rounds.count(own(), standby(Some(100))).is_some())
        };
        assert_eq!(steps_down_after(&[]), Some(5));
        assert_eq!(steps_down_after(&[standby(None); 600]), Some(8));
        assert_eq!(steps_down_after(&[None]), Some(8), "Postgres was unavailable too");
    }

    #[test]
    fn p7_p10_a_leader_without_fronts_steps_down_in_six_rounds_unless_the_standby_loses_them_too() {
        let steps_down_after = |standby_shows_fronts_for: u32| {
            let mut rounds = Rounds::default();
            (1..100).find(|round| {
                let own = Own { height: Ok(100), signer_trouble: None, has_front: false };
                let and_front = (*round <= standby_shows_fronts_for).then_some(100);
                rounds.count(own, Some(Reach { chain: Some(100), and_signer: Some(100), and_front })).is_some()
            })
        };
        assert_eq!(steps_down_after(100), Some(6));
        assert_eq!(steps_down_after(5), None);
    }

    #[tokio::test(start_paused = true)]
    async fn p10_a_leader_that_loses_its_signers_during_a_handover_still_gives_up() {
        let healthy = Reach { chain: Some(100), and_signer: Some(100), and_front: Some(100) };
        let (report, mut lacks) = mpsc::channel(1);
        let compare = || {
            let signer_trouble = (!lacks.is_empty()).then(String::new);
            std::future::ready((Own { height: Ok(100), signer_trouble, has_front: false }, Some(healthy)))
        };
        let ended = timeout(Duration::from_secs(6 + 6), until_cut_off(compare, report)).await;
        assert_eq!(ended, Ok(Lack::Signer(String::new())));
        assert_eq!(lacks.try_recv(), Ok(Lack::Front));
    }

    #[test]
    fn p7_p10_a_standby_without_fronts_passes_the_lock_on_once_and_only_to_one_with_fronts() {
        let passes = Passes::default();
        let began = Instant::now();
        let decide = |and_front, seconds| {
            let own = Own { height: Ok(100), signer_trouble: None, has_front: false };
            let theirs = Reach { chain: Some(100), and_signer: Some(100), and_front };
            passes.decide(own, theirs, began + Duration::from_secs(seconds))
        };
        assert_eq!(decide(None, 0), None);
        assert_eq!(decide(Some(100), 0), Some(Lack::Front));
        assert_eq!(decide(Some(100), 2), None, "the other standby has not taken the lock");
        assert_eq!(decide(Some(100), 60), Some(Lack::Front));
    }

    /// Such a standby cannot raise the term, so nobody would lead.
    #[test]
    fn p10_a_leader_that_can_pay_leaves_the_lead_to_no_standby_without_a_signer() {
        let cut_off = Reach { chain: Some(102), and_signer: None, and_front: None };
        for height in [Ok(100), Err(String::new())] {
            let own = || Own { height: height.clone(), signer_trouble: None, has_front: true };
            assert_eq!(lack(own(), cut_off), None, "{height:?}");
            assert!(matches!(lack(own(), Reach { and_signer: Some(102), ..cut_off }), Some(Lack::Chain(_))));
        }
    }

    /// Any other lack begins a handover, which waits for LDK's locks, and so for a signer.
    #[test]
    fn p10_a_leader_that_loses_signers_and_chain_together_lacks_a_signer_first() {
        let healthy = Reach { chain: Some(102), and_signer: Some(102), and_front: Some(102) };
        for height in [Ok(100), Err(String::new())] {
            let own = Own { height, signer_trouble: Some(String::new()), has_front: true };
            assert_eq!(lack(own, healthy), Some(Lack::Signer(String::new())));
        }
    }

    #[test]
    fn a_leader_steps_down_only_for_a_standby_that_has_what_it_lacks_and_keeps_up() {
        let own = |has_signer: bool, has_front| Own {
            height: Ok(100),
            signer_trouble: (!has_signer).then(String::new),
            has_front,
        };
        let standby = |height, parts| {
            let [chain, and_signer, and_front] = [0, 1, 2].map(|part| (part < parts).then_some(height));
            Reach { chain, and_signer, and_front }
        };
        assert_eq!(lack(own(false, true), standby(99, 2)), Some(Lack::Signer(String::new())));
        assert_eq!(lack(own(true, false), standby(99, 3)), Some(Lack::Front));
        assert!(matches!(lack(own(true, true), standby(102, 2)), Some(Lack::Chain(_))));
        for (own, theirs) in [
            (own(true, true), standby(101, 3)),
            (own(false, false), standby(100, 1)),
            (own(true, false), standby(100, 2)),
            (own(false, false), standby(98, 3)),
            (own(true, false), standby(98, 3)),
        ] {
            assert_eq!(lack(own, theirs), None, "{theirs:?}");
        }
    }
}
