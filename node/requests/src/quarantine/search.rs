//! Decides from the last leaders' crashes what the next one holds back. Plain functions over plain data.
//!
//! A peer is set aside only if it was alone at a crash. To get there, the leader admits the suspects of the last crash
//! in groups, and nobody beside them. So an attacker cannot direct the blame at other peers by choosing a moment.
//!
//! Some causes never crash a leader alone: a payment needs its call, and a peer to leave through. If no group has
//! crashed, the leader sets aside a payment, call or channel that the last crashes all name.

use std::{collections::HashSet, time::Duration};

use holdfast_model::KvKey;
use holdfast_ops::progress::Hang;
use serde::{Deserialize, Serialize};

use super::{Suspect, trail};
use crate::clock::unix_now;

pub(super) const NAMESPACE: &str = "crashes";
/// Crashes within this many seconds of the newest one count together.
pub(super) const STREAK_S: u64 = 300;
/// How long each group is admitted.
pub(super) const TRIAL: Duration = Duration::from_secs(4);
/// So many crashes must agree before anything is set aside.
const AGREEING: usize = 3;
/// After so many crashes in a streak, the search has failed.
const TOO_MANY: usize = 12;
/// Newer records overwrite older ones, even if no leader lives long enough to delete any.
const RECORDS: u64 = 32;
const MOST_SUSPECTS: usize = 5000;

/// What a leader writes down as it dies of a fault in the program. A kill, a full memory or an outage leaves none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Crash {
    pub(super) term: u64,
    pub(super) unix_s: u64,
    pub(super) cause: String,
    pub(super) suspects: Vec<Suspect>,
    /// Only one group was admitted. The suspects can still include the group before, which was active a moment ago.
    #[serde(default)]
    pub(super) in_trial: bool,
}

impl Crash {
    /// Call it on the thread that has met the fault. Operators see `cause`, so it must contain no secret.
    pub fn now(term: u64, cause: String) -> Self {
        Self::among(trail::suspects(), trail::on_trial().as_ref(), term, cause)
    }

    /// A hang counts as a crash. Any thread may call this.
    pub fn of_hang(term: u64, hang: Hang) -> Self {
        let on_trial = trail::on_trial();
        Self::among(trail::suspects_of_hang(hang.since, on_trial.as_ref()), on_trial.as_ref(), term, hang.to_string())
    }

    /// The group on trial goes first, so the next leader tries it before anybody else. The group before it can have been
    /// active later, because ending its trial is work too.
    fn among(mut suspects: Vec<Suspect>, on_trial: Option<&HashSet<Suspect>>, term: u64, cause: String) -> Self {
        suspects.sort_by_key(|suspect| on_trial.is_some_and(|group| !group.contains(suspect)));
        suspects.truncate(MOST_SUSPECTS);
        Self { term, unix_s: unix_now(), cause, suspects, in_trial: on_trial.is_some() }
    }

    pub fn record(&self) -> (KvKey, Vec<u8>) {
        let key = KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: (self.term % RECORDS).to_string() };
        // Cannot fail: it has only numbers and texts.
        (key, serde_json::to_vec(self).unwrap_or_default())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The last leader did not crash, or was the first to.
    NoPattern,
    /// Admits these groups in turn, and then everybody.
    Try(Vec<Vec<Suspect>>),
    SetAside(Suspect),
    NoCause,
}

/// The crashes that count for the leader of `term`, oldest first.
pub(super) fn streak(mut crashes: Vec<Crash>, term: u64) -> Vec<Crash> {
    crashes.sort_by_key(|crash| crash.term);
    let Some(newest_s) = crashes.last().filter(|newest| newest.term + 1 == term).map(|newest| newest.unix_s) else {
        return Vec::new();
    };
    crashes.retain(|crash| crash.unix_s.abs_diff(newest_s) <= STREAK_S);
    crashes
}

pub(super) fn judge(streak: &[Crash]) -> Verdict {
    let [_, .., newest] = streak else { return Verdict::NoPattern };
    let without_suspects = streak.iter().rev().take_while(|crash| crash.suspects.is_empty()).count();
    let naming = |suspect| streak.iter().filter(|crash| crash.suspects.contains(suspect)).count();
    match &newest.suspects[..] {
        _ if streak.len() >= TOO_MANY || without_suspects >= AGREEING => Verdict::NoCause,
        [alone] if naming(alone) >= AGREEING => Verdict::SetAside(alone.clone()),
        all => needs_company(streak).map_or_else(|| Verdict::Try(groups(all)), Verdict::SetAside),
    }
}

fn groups(suspects: &[Suspect]) -> Vec<Vec<Suspect>> {
    match suspects {
        [] | [_] => Vec::new(),
        // Usually the crash follows its cause at once.
        [latest, others @ ..] => {
            let thirds = others.chunks(others.len().div_ceil(3)).map(<[_]>::to_vec);
            [vec![latest.clone()]].into_iter().chain(thirds).collect()
        }
    }
}

/// The likeliest cause, if the last leader has outlived the trial of each group.
fn needs_company(streak: &[Crash]) -> Option<Suspect> {
    let last @ [.., previous, newest] = streak.last_chunk::<AGREEING>()?;
    if newest.in_trial || groups(&previous.suspects).is_empty() {
        return None;
    }
    let all_name = |suspect| last.iter().all(|crash| crash.suspects.contains(suspect));
    newest.suspects.iter().find(|suspect| !suspect.is_peer() && all_name(*suspect)).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suspect(number: u8) -> Suspect {
        Suspect::Payment([number; 32])
    }

    fn crashes(suspects: &[&[u8]]) -> Vec<Crash> {
        let crash = |(term, numbers): (u64, &&[u8])| Crash {
            term,
            unix_s: 1000 + term,
            cause: String::new(),
            suspects: numbers.iter().copied().map(suspect).collect(),
            in_trial: false,
        };
        (1..).zip(suspects).map(crash).collect()
    }

    #[test]
    fn p9_a_suspect_that_was_alone_at_a_third_crash_is_set_aside() {
        let verdict = |suspects: &[&[u8]]| judge(&crashes(suspects));
        assert_eq!(verdict(&[&[1]]), Verdict::NoPattern);
        assert_eq!(verdict(&[&[1], &[1]]), Verdict::Try(vec![]));
        assert_eq!(verdict(&[&[2, 1], &[1, 3], &[1]]), Verdict::SetAside(suspect(1)));
        assert_eq!(verdict(&[&[1], &[2], &[3]]), Verdict::Try(vec![]));
    }

    #[test]
    fn p9_a_payment_that_crashes_only_in_company_is_set_aside_but_no_peer_is() {
        let (peer, fatal) = (Suspect::Strangers, suspect(1));
        let beside_a_peer = |suspects: &[&[u8]]| {
            let mut streak = crashes(suspects);
            streak.iter_mut().for_each(|crash| crash.suspects.insert(0, peer.clone()));
            judge(&streak)
        };
        assert_eq!(beside_a_peer(&[&[1, 2], &[3, 1], &[4, 3, 1]]), Verdict::SetAside(fatal.clone()));
        // Two attackers take turns beside a busy peer.
        assert_eq!(beside_a_peer(&[&[1], &[2], &[1]]), Verdict::Try(vec![vec![peer.clone()], vec![fatal]]));
    }

    /// Payment 2 had the trial before, and is innocent.
    #[test]
    fn p9_after_a_crash_during_a_trial_the_search_goes_on_and_sets_nothing_aside() {
        let all: &[u8] = &[1, 2, 3, 4];
        let mut streak = crashes(&[all, all, &[3, 2]]);
        streak[2].in_trial = true;
        assert_eq!(judge(&streak), Verdict::Try(vec![vec![suspect(3)], vec![suspect(2)]]));
    }

    /// The peer is disconnected when the payment's trial begins, so it is always the last one active.
    #[test]
    fn p9_a_suspect_that_has_outlived_its_trial_does_not_keep_the_cause_from_being_alone() {
        let (peer, fatal) = (Suspect::Strangers, suspect(1));
        let crash =
            |active: Vec<Suspect>, on_trial: Option<&HashSet<_>>| Crash::among(active, on_trial, 0, String::new());
        let both = vec![peer.clone(), fatal.clone()];
        let mut streak = vec![crash(both.clone(), None), crash(both.clone(), None)];
        while let Verdict::Try(groups) = judge(&streak) {
            let active = if groups[0].contains(&fatal) { vec![fatal.clone()] } else { both.clone() };
            streak.push(crash(active, Some(&HashSet::from([fatal.clone()]))));
        }
        assert_eq!((judge(&streak), streak.len()), (Verdict::SetAside(fatal), 4));
    }

    #[test]
    fn p9_the_search_gives_up_without_suspects_or_without_an_end() {
        let none: &[u8] = &[];
        assert_eq!(judge(&crashes(&[&[1], none, none])), Verdict::Try(vec![]));
        assert_eq!(judge(&crashes(&[none; 3])), Verdict::NoCause);
        assert_eq!(judge(&crashes(&[&[1u8, 2][..]; TOO_MANY])), Verdict::NoCause);
    }

    #[test]
    fn old_crashes_and_those_before_an_ordinary_end_do_not_count() {
        let mut all = crashes(&[&[1], &[1], &[1]]);
        assert_eq!([4, 5].map(|term| streak(all.clone(), term).len()), [3, 0]);
        all[0].unix_s -= STREAK_S;
        assert_eq!(streak(all, 4).len(), 2);
    }

    /// Each of 100 busy peers is the cause in turn, and is always the last that the order of activity points to.
    #[test]
    fn p9_the_worst_search_among_100_peers_ends_within_a_minute() {
        const RESTART: Duration = Duration::from_millis(1500);
        for cause in (0..100).map(suspect) {
            let crash = |term, mut suspects: Vec<Suspect>| {
                suspects.sort_by_key(|suspect| *suspect == cause);
                Crash { term, unix_s: 0, cause: String::new(), suspects, in_trial: term > 1 }
            };
            let (mut streak, mut took) = (Vec::new(), Duration::ZERO);
            let found = loop {
                let active = match judge(&streak) {
                    Verdict::SetAside(found) => break found,
                    Verdict::Try(groups) if !groups.is_empty() => {
                        let at = groups.iter().position(|group| group.contains(&cause)).unwrap();
                        took += TRIAL * u32::try_from(at).unwrap();
                        groups[at].clone()
                    }
                    _ => (0..100).map(suspect).collect(),
                };
                took += RESTART;
                streak.push(crash(streak.len() as u64, active));
                assert!(took < Duration::from_secs(60), "{streak:?}");
            };
            assert_eq!(found, cause);
        }
    }
}
