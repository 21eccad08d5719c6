//! Leaves the lead to a standby that reaches a part which the leader does not. Without such a standby, the leader goes on.

use std::{
    fmt,
    sync::{Arc, PoisonError},
    time::Duration,
};

use holdfast_hub::FrontState;
use holdfast_store::postgres::{PgReader, Reach};
use tokio::time::sleep;

use super::{AbortOnDrop, Replica, end};

/// Time between two rounds.
const PACE: Duration = Duration::from_secs(1);
/// For how many rounds a standby must be fitter. Replicas notice the end of a common outage at different moments.
const FITTER_ROUNDS: u32 = 8;
/// Fewer rounds suffice if a standby has reached a signer ever since the leader lost them, because then no common outage is
/// ending. The leader needs up to five seconds to notice the loss, and P10 must leave time for the takeover.
const CUT_OFF_ROUNDS: u32 = 5;
/// One chain is ahead of another if it is this much higher. One block may just be on its way.
const AHEAD: u32 = 2;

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

impl Replica {
    /// Ends the process if it lacks a signer: the node cannot drain then, and may block all threads of its runtime.
    pub(super) async fn until_a_standby_is_fitter(self: &Arc<Self>) -> Lack {
        let this = self.clone();
        let watching = self.aside.spawn(async move {
            match this.lasting_lack().await {
                lack @ Lack::Signer(_) => end(&lack),
                lack => lack,
            }
        });
        let _stop = AbortOnDrop(watching.abort_handle());
        watching.await.unwrap_or_else(|error| end(&error))
    }

    async fn lasting_lack(&self) -> Lack {
        let reader = PgReader::of_primary(self.config.postgres.clone());
        let mut rounds = Rounds::default();
        loop {
            sleep(PACE).await;
            let theirs = reader.candidates().await.ok().flatten();
            let height = self.chain_trouble().map_or_else(|| Ok(self.bitcoind.known_height().unwrap_or(0)), Err);
            let own = Own { height, signer_trouble: self.signer_trouble(), has_front: self.has_front() };
            if let Some(lack) = rounds.count(own, theirs) {
                return lack;
            }
        }
    }

    /// What this standby shows the leader, if it has a `chain` of that height.
    pub(super) fn reach(&self, chain: Option<u32>) -> Reach {
        let and_signer = chain.filter(|_| self.signer_trouble().is_none());
        Reach { chain, and_signer, and_front: and_signer.filter(|_| self.front_calls.are_recent()) }
    }

    fn signer_trouble(&self) -> Option<String> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).signer().away
    }

    /// A front that calls and is refused counts, because the next leader would refuse it too.
    fn has_front(&self) -> bool {
        // Fronts wait for a leader that is still starting.
        let Some(node) = self.node() else { return true };
        self.front_calls.are_recent() || node.hub().fronts().iter().any(|front| front.state != FrontState::Cut)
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
