//! Chooses which of several signers gets a call. Does no IO and reads no clock.

use std::time::{Duration, Instant};

/// What a call needs of the signer that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Needs {
    /// Only keys, which every signer has.
    Keys,
    /// The guard's records. The signer that changed them last has them in memory, so it decides fastest.
    Records,
}

/// What the client knows about its signers, which are numbered in the order of the configuration.
pub(super) struct Choice {
    signers: Vec<Candidate>,
    /// Gets the calls that need records.
    preferred: usize,
    /// Got the last call that needs only keys.
    turn: usize,
    /// How long an answer takes, as a moving average.
    typical: Duration,
    /// When a call last went to a second signer, because the first was late.
    hedged_at: Option<Instant>,
}

#[derive(Clone)]
struct Candidate {
    state: State,
    looked_at: Option<Instant>,
    /// How long its latest probes took.
    probes: [Option<Duration>; PROBES],
}

impl Candidate {
    /// The time of its fastest recent probe, so that a hiccup does not count. `None` until there are enough probes.
    fn latency(&self) -> Option<Duration> {
        self.probes.into_iter().min().flatten()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Answers,
    /// Another signer was faster.
    Silent,
    /// It cannot be reached, or cannot decide.
    Away,
}

/// How often to probe a signer that does not answer.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// How often a second signer gets the chance to overtake one whose answers always take long.
const HEDGE_AGAIN: Duration = Duration::from_secs(3);
const PROBES: usize = 5;
/// A signer is slow if its probes take twice as long as another's, and this much more.
const SLOW_MARGIN: Duration = Duration::from_millis(100);

impl Choice {
    pub(super) fn new(signers: usize) -> Self {
        let signer = Candidate { state: State::Answers, looked_at: None, probes: [None; PROBES] };
        Self { signers: vec![signer; signers], preferred: 0, turn: 0, typical: Duration::ZERO, hedged_at: None }
    }

    /// The order in which to ask the signers. Slow ones come later, and those that do not answer come last.
    pub(super) fn order(&mut self, needs: Needs) -> Vec<usize> {
        let first = match needs {
            Needs::Records => self.preferred,
            Needs::Keys => {
                self.turn = (self.turn + 1) % self.signers.len();
                self.turn
            }
        };
        let mut order: Vec<_> = (first..self.signers.len()).chain(0..first).collect();
        order.sort_by_key(|signer| (self.signers[*signer].state != State::Answers, self.slowness(*signer).is_some()));
        order
    }

    /// How long to wait for an answer before the next signer is asked too: `least`, or longer if all answers take long.
    /// Otherwise, a busy store would get each call twice, and be busier still.
    ///
    /// The answers may also take long only because the signer in use does. So every few seconds, a late call goes to
    /// the next signer all the same.
    pub(super) fn patience(&self, least: Duration, now: Instant) -> Duration {
        match self.hedged_at {
            Some(at) if now.duration_since(at) < HEDGE_AGAIN => least.max(self.typical * 3),
            _ => least,
        }
    }

    /// A call was late, and goes to the next signer too.
    pub(super) fn hedged(&mut self, now: Instant) {
        self.hedged_at = Some(now);
    }

    /// A signer has answered a probe. All signers get the same probe, so these times can be compared.
    pub(super) fn probed(&mut self, signer: usize, took: Duration) {
        let probes = &mut self.signers[signer].probes;
        probes.rotate_right(1);
        probes[0] = Some(took);
    }

    /// How much later than the fastest signer this one answers, if that is enough to avoid it.
    pub(super) fn slowness(&self, signer: usize) -> Option<Duration> {
        let own = self.signers[signer].latency()?;
        let best = self.signers.iter().filter(|it| it.state == State::Answers).filter_map(Candidate::latency).min()?;
        (own > best * 2 + SLOW_MARGIN).then(|| own - best)
    }

    fn is_well(&self, signer: usize) -> bool {
        self.signers[signer].state == State::Answers && self.slowness(signer).is_none()
    }

    /// A signer has decided a call. Returns whether it was unavailable.
    pub(super) fn decided(&mut self, signer: usize, took: Duration) -> bool {
        self.typical = (self.typical * 7 + took) / 8;
        let was_away = self.answers(signer);
        if !self.is_well(self.preferred) {
            self.preferred = signer;
        }
        was_away
    }

    /// A signer has answered that it is ready. Returns whether it was unavailable.
    pub(super) fn answers(&mut self, signer: usize) -> bool {
        std::mem::replace(&mut self.signers[signer].state, State::Answers) == State::Away
    }

    /// Another signer was asked later, and has decided the call.
    pub(super) fn overtaken(&mut self, signer: usize) {
        let state = &mut self.signers[signer].state;
        if *state == State::Answers {
            *state = State::Silent;
        }
    }

    /// A signer could not decide a call. Returns whether this is new.
    pub(super) fn failed(&mut self, signer: usize) -> bool {
        std::mem::replace(&mut self.signers[signer].state, State::Away) != State::Away
    }

    /// The signers that are slow or do not answer, and that the caller must probe now.
    pub(super) fn due(&mut self, now: Instant) -> Vec<usize> {
        let is_due = |signer: &usize| {
            let waited = self.signers[*signer].looked_at.is_none_or(|at| now.duration_since(at) >= LOOK_AGAIN);
            !self.is_well(*signer) && waited
        };
        let due: Vec<_> = (0..self.signers.len()).filter(is_due).collect();
        due.iter().for_each(|signer| self.looks_at(*signer, now));
        due
    }

    pub(super) fn looks_at(&mut self, signer: usize, now: Instant) {
        self.signers[signer].looked_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn records_stay_with_one_signer_and_keys_are_spread() {
        let mut choice = Choice::new(3);
        for _ in 0..3 {
            assert_eq!(choice.order(Needs::Records), [0, 1, 2]);
            choice.decided(0, MS);
        }
        let firsts: Vec<_> = (0..6).map(|_| choice.order(Needs::Keys)[0]).collect();
        assert_eq!(firsts, [1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn the_faster_signer_becomes_preferred_and_stays_so() {
        let mut choice = Choice::new(2);
        choice.overtaken(0);
        choice.decided(1, MS);
        assert_eq!(choice.order(Needs::Records), [1, 0]);
        assert!((0..4).all(|_| choice.order(Needs::Keys) == [1, 0]), "a silent signer gets no calls");
        assert!(!choice.answers(0), "it was never away");
        assert_eq!(choice.order(Needs::Records), [1, 0]);
        assert_ne!(choice.order(Needs::Keys), choice.order(Needs::Keys), "it gets calls again");
    }

    #[test]
    fn a_signer_that_fails_is_asked_last_until_it_is_well() {
        let mut choice = Choice::new(2);
        assert!(choice.failed(0));
        assert!(!choice.failed(0), "reported once");
        choice.overtaken(0);
        assert_eq!(choice.order(Needs::Records), [1, 0]);
        // While nobody answers, the order still names everyone.
        choice.failed(1);
        assert_eq!(choice.order(Needs::Records), [0, 1]);
        assert!(choice.decided(1, MS));
        assert_eq!(choice.order(Needs::Records), [1, 0]);
        assert!(choice.answers(0));
        assert_eq!(choice.order(Needs::Records), [1, 0]);
    }

    #[test]
    fn silent_signers_are_looked_at_once_a_second() {
        let (mut choice, start) = (Choice::new(2), Instant::now());
        assert!(choice.due(start).is_empty());
        choice.overtaken(1);
        assert_eq!(choice.due(start), [1]);
        assert!(choice.due(start + LOOK_AGAIN / 2).is_empty());
        choice.looks_at(1, start + LOOK_AGAIN / 2);
        assert!(choice.due(start + LOOK_AGAIN).is_empty(), "somebody else has looked");
        assert_eq!(choice.due(start + LOOK_AGAIN * 2), [1]);
        choice.answers(1);
        assert!(choice.due(start + LOOK_AGAIN * 9).is_empty());
    }

    #[test]
    fn slow_signers_get_more_patience() {
        let mut choice = Choice::new(2);
        let least = 50 * MS;
        let now = Instant::now();
        choice.hedged(now);
        (0..50).for_each(|_| assert!(!choice.decided(0, MS)));
        assert_eq!(choice.patience(least, now), least);
        // One slow answer does not delay the next failover by much.
        choice.decided(0, 100 * MS);
        assert_eq!(choice.patience(least, now), least);
        (0..50).for_each(|_| assert!(!choice.decided(0, 100 * MS)));
        assert!(choice.patience(least, now) > 250 * MS);
        (0..50).for_each(|_| assert!(!choice.decided(0, MS)));
        assert_eq!(choice.patience(least, now), least);
    }

    #[test]
    fn a_signer_that_slows_down_gradually_can_still_be_overtaken() {
        let mut choice = Choice::new(2);
        let start = Instant::now();
        choice.hedged(start);
        (1..=320).for_each(|ms| assert!(!choice.decided(0, ms * MS)));
        assert!(choice.patience(50 * MS, start + HEDGE_AGAIN / 2) > 320 * MS);
        assert_eq!(choice.patience(50 * MS, start + HEDGE_AGAIN), 50 * MS);
    }

    fn probe(choice: &mut Choice, times: usize, ms: [u32; 2]) {
        for _ in 0..times {
            choice.probed(0, ms[0] * MS);
            choice.probed(1, ms[1] * MS);
        }
    }

    #[test]
    fn a_slow_signer_is_asked_last_until_it_is_fast_again() {
        let mut choice = Choice::new(2);
        probe(&mut choice, PROBES - 1, [320, 2]);
        assert_eq!(choice.slowness(0), None, "it may be a hiccup");
        probe(&mut choice, 1, [320, 2]);
        assert_eq!([choice.slowness(0), choice.slowness(1)], [Some(318 * MS), None]);
        for needs in [Needs::Records, Needs::Keys, Needs::Keys] {
            assert_eq!(choice.order(needs), [1, 0]);
        }
        choice.decided(1, MS);
        assert_eq!(choice.due(Instant::now()), [0]);
        probe(&mut choice, 1, [2, 2]);
        assert_ne!(choice.order(Needs::Keys), choice.order(Needs::Keys), "it gets calls again");
        assert_eq!(choice.order(Needs::Records), [1, 0]);
    }

    #[test]
    fn a_signer_is_slow_only_beside_a_fast_one_that_answers() {
        let mut choice = Choice::new(2);
        probe(&mut choice, PROBES, [500, 300]);
        assert_eq!(choice.slowness(0), None);
        probe(&mut choice, PROBES, [500, 2]);
        choice.failed(1);
        assert_eq!(choice.slowness(0), None);
    }
}
