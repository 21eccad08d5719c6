//! When clients were told that something is not paid. A call that arrived before that must not pay any more.
//!
//! Times are [moments](Moment) of a leader's monotonic clock, so no two machines need to agree on the time of day.
//!
//! | the client hears | these earlier calls cannot begin to pay |
//! |---|---|
//! | its call has failed, or the leader refuses it | all with its payment hash or idempotency key |
//! | `FAILED` or `NOT_FOUND` from tracking, a stream or a webhook | all payments |
//! | a list of payments, unless it asked only for successes | all payments |
//! | `FAILED` or `NOT_FOUND` from `GetWithdrawal` | all withdrawals |
//! | a list of transactions or withdrawals | all withdrawals that neither list has |
//!
//! Such an answer first waits for calls that are on their way: up to 5 seconds for a silent gateway, and 0.5 seconds
//! for a request's body.

use std::{collections::BTreeSet, sync::Arc};

use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_proto::node::{signed, v1};
use parking_lot::{Mutex, MutexGuard};

use super::Spending;
use crate::calls::key_use::record_name;

const NAMESPACE: &str = "denials";
/// The newest denial that was forgotten. It counts for every subject.
const FORGOTTEN: &str = "forgotten";
const KEPT: usize = 4096;

/// A term, and the microseconds since its leader started the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub i64, pub i64);

impl From<v1::Moment> for Moment {
    fn from(moment: v1::Moment) -> Self {
        Self(moment.term, moment.elapsed_us)
    }
}

#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Payment([u8; 32]),
    Key(&'a str),
    All(Spending),
}

impl Subject<'_> {
    fn name(self) -> String {
        match self {
            Self::Payment(id) => format!("payment-{}", hex::encode(id)),
            Self::Key(key) => format!("key-{}", record_name(key)),
            Self::All(Spending::Payments) => "payments".into(),
            Self::All(Spending::Withdrawals) => "withdrawals".into(),
        }
    }
}

pub struct Denials {
    kv: Arc<BufferedKv>,
    /// Locked while the records are read or changed.
    by_age: Mutex<BTreeSet<(Moment, String)>>,
}

impl Denials {
    /// Replaces each damaged record with the start of `term`, which no denial of an earlier leader can follow.
    pub fn load(kv: Arc<BufferedKv>, term: u64) -> Self {
        for name in kv.names(NAMESPACE) {
            if let Err(damaged) = stored::read(&kv, NAMESPACE, &name, parse) {
                damaged.log();
                write(&kv, &name, Moment(signed(term), 0));
            }
        }
        let names = kv.names(NAMESPACE).into_iter().filter(|name| name != FORGOTTEN);
        Self { by_age: Mutex::new(names.filter_map(|name| Some((read(&kv, &name)?, name))).collect()), kv }
    }

    /// Commit it before the client hears the answer.
    pub fn add(&self, subject: Subject<'_>, mut at: Moment) {
        let (name, mut by_age) = (subject.name(), self.lock());
        if let Some(before) = read(&self.kv, &name) {
            by_age.remove(&(before, name.clone()));
            at = at.max(before);
        }
        write(&self.kv, &name, at);
        by_age.insert((at, name));
        if by_age.len() > KEPT
            && let Some((at, oldest)) = by_age.pop_first()
        {
            write(&self.kv, FORGOTTEN, at);
            self.kv.delete(NAMESPACE, &oldest);
        }
    }

    pub fn any_since(&self, subject: Subject<'_>, since: Moment) -> bool {
        let _unchanged = self.lock();
        read(&self.kv, &subject.name()).max(read(&self.kv, FORGOTTEN)) >= Some(since)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(Moment, String)>> {
        self.by_age.lock()
    }
}

fn read(kv: &BufferedKv, name: &str) -> Option<Moment> {
    parse(&kv.get(NAMESPACE, name)?)
}

fn parse(bytes: &[u8]) -> Option<Moment> {
    let (term, us) = bytes.split_first_chunk()?;
    Some(Moment(i64::from_be_bytes(*term), i64::from_be_bytes(us.try_into().ok()?)))
}

fn write(kv: &BufferedKv, name: &str, Moment(term, us): Moment) {
    kv.put(NAMESPACE, name, [term.to_be_bytes(), us.to_be_bytes()].concat());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_stops_earlier_calls_at_every_leader_even_when_it_is_forgotten() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let (denied, other) = (Subject::Payment([1; 32]), Subject::Payment([2; 32]));
        Denials::load(kv.clone(), 3).add(denied, Moment(3, 500));
        let next = Denials::load(kv.clone(), 4);
        let arrivals = [Moment(2, 900), Moment(3, 499), Moment(3, 501), Moment(4, 0)];
        assert_eq!(arrivals.map(|at| next.any_since(denied, at)), [true, true, false, false]);
        assert!(!next.any_since(other, Moment::default()));

        (0..).take(KEPT).for_each(|us: i64| next.add(Subject::Key(&us.to_string()), Moment(4, us)));
        assert_eq!(kv.get(NAMESPACE, &denied.name()), None);
        assert_eq!(arrivals.map(|at| next.any_since(denied, at)), [true, true, false, false]);
    }

    #[test]
    fn a_damaged_denial_stops_the_calls_of_earlier_terms_and_no_new_one() {
        let denied = Subject::Key("refunded");
        for name in [denied.name(), FORGOTTEN.to_owned()] {
            let kv = Arc::new(BufferedKv::new(Arc::default(), []));
            kv.put(NAMESPACE, &name, vec![0; 9]);
            let denials = Denials::load(kv, 4);
            assert_eq!([Moment(3, 900), Moment(4, 1)].map(|at| denials.any_since(denied, at)), [true, false]);
        }
    }
}
