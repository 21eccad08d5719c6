//! Remembers the macaroons that clients have used at this gateway lately. The gateway adds them to the node's
//! [list](super::list), and warns before they expire.

use std::collections::{HashMap, HashSet};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::list::{Expiry, Rights};

const DAY_S: i64 = 86_400;
/// A macaroon that nobody has used for this long has probably been replaced.
const REMEMBERED_S: i64 = 7 * DAY_S;
const WARNING_S: i64 = 14 * DAY_S;

#[derive(Default)]
pub struct InUse {
    /// The macaroons by their ids. Only the key makes ids, so strangers cannot fill it.
    all: Mutex<HashMap<String, Used>>,
    news: Notify,
}

struct Used {
    /// The widest rights that any call has shown.
    rights: Rights,
    last_call_s: i64,
    /// The term whose leader has confirmed that the list has these rights.
    listed_in: Option<i64>,
}

impl InUse {
    /// Records a call with a valid macaroon.
    pub fn note(&self, id: &str, rights: Rights, now_s: i64) {
        let mut all = self.lock();
        let Some(used) = all.get_mut(id) else {
            all.insert(id.to_owned(), Used { rights, last_call_s: now_s, listed_in: None });
            self.news.notify_one();
            return;
        };
        used.last_call_s = now_s;
        let widest = used.rights.widest(&rights);
        if widest != used.rights {
            used.rights = widest;
            used.listed_in = None;
            self.news.notify_one();
        }
    }

    /// Waits until a call has shown a new macaroon or wider rights since the last wait.
    pub async fn changed(&self) {
        self.news.notified().await;
    }

    /// Returns the macaroons that the list may lack in this term. Any new term may have begun with a restored database.
    pub fn unlisted(&self, term: i64) -> Vec<(String, Rights)> {
        let all = self.lock();
        let unlisted = all.iter().filter(|(_, used)| used.listed_in != Some(term));
        unlisted.map(|(id, used)| (id.clone(), used.rights.clone())).collect()
    }

    /// Records that the list has these rights. That does not count if a call has shown wider ones meanwhile.
    pub fn mark_listed(&self, id: &str, rights: &Rights, term: i64) {
        if let Some(used) = self.lock().get_mut(id).filter(|used| used.rights == *rights) {
            used.listed_in = Some(term);
        }
    }

    /// Forgets the macaroons that are revoked, or that nobody uses any more. Those in `busy` have an open call, which
    /// may be a stream that is weeks old.
    pub fn prune(&self, revoked: &HashSet<String>, busy: &HashSet<String>, now_s: i64) {
        self.lock().retain(|id, used| {
            if busy.contains(id) {
                used.last_call_s = now_s;
            }
            now_s - used.last_call_s < REMEMBERED_S && !revoked.contains(id)
        });
    }

    /// Returns the expiry and the id of each macaroon that has expired or soon will, the earliest first.
    pub fn expiring(&self, now_s: i64) -> Vec<(i64, String)> {
        let soon = |(id, used): (&String, &Used)| match used.rights.expiry {
            Expiry::At(at) if at - now_s < WARNING_S => Some((at, id.clone())),
            _ => None,
        };
        let mut found: Vec<_> = self.lock().iter().filter_map(soon).collect();
        found.sort_unstable();
        found
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Used>> {
        self.all.lock()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::{super::testing::shop, *};

    fn until(expiry: Expiry) -> Rights {
        Rights { expiry, ..Rights::issued(&shop()) }
    }

    #[test]
    fn a_macaroon_is_registered_once_in_each_term_and_again_with_wider_rights() {
        let in_use = InUse::default();
        let [narrow, wide] = [Expiry::Unknown, Expiry::Never].map(until);
        in_use.note("shop", narrow.clone(), 0);
        in_use.mark_listed("shop", &narrow, 1);
        in_use.note("shop", narrow.clone(), 0);
        assert!(in_use.unlisted(1).is_empty());
        assert_eq!(in_use.unlisted(2), [("shop".to_owned(), narrow.clone())]);

        in_use.note("shop", wide.clone(), 0);
        in_use.mark_listed("shop", &narrow, 1);
        assert_eq!(in_use.unlisted(1), [("shop".to_owned(), wide)]);
    }

    #[test]
    fn only_a_new_macaroon_or_wider_rights_wake_the_loop_that_registers() {
        let in_use = InUse::default();
        let wakes = [Expiry::Unknown, Expiry::Unknown, Expiry::Never, Expiry::Unknown].map(|expiry| {
            in_use.note("shop", until(expiry), 0);
            in_use.changed().now_or_never().is_some()
        });
        assert_eq!(wakes, [true, false, true, false]);
    }

    #[test]
    fn the_warning_begins_two_weeks_ahead_and_ends_with_a_revocation_or_a_week_without_calls() {
        let in_use = InUse::default();
        let end_s = 20 * DAY_S;
        for id in ["idle", "revoked", "shop"] {
            in_use.note(id, until(Expiry::At(end_s)), 5 * DAY_S);
        }
        in_use.note("lasting", until(Expiry::Never), 5 * DAY_S);
        assert_eq!([6, 7].map(|day| in_use.expiring(day * DAY_S).len()), [0, 3]);

        // In its last hour, a macaroon's own expiry looks like one that its client has added.
        for id in ["revoked", "shop"] {
            in_use.note(id, until(Expiry::Unknown), end_s - 60);
        }
        in_use.prune(&HashSet::from(["revoked".to_owned()]), &HashSet::new(), end_s + DAY_S);
        assert_eq!(in_use.expiring(end_s + DAY_S), [(end_s, "shop".to_owned())]);
    }

    #[test]
    fn a_client_that_only_holds_a_stream_is_warned_of_until_a_week_after_its_end() {
        let (in_use, none, end_s) = (InUse::default(), HashSet::new(), 90 * DAY_S);
        in_use.note("screener", until(Expiry::At(end_s)), 0);
        in_use.prune(&none, &HashSet::from(["screener".to_owned()]), 80 * DAY_S);
        for (day, count) in [(86, 1), (87, 0)] {
            in_use.prune(&none, &none, day * DAY_S);
            assert_eq!(in_use.expiring(day * DAY_S).len(), count, "{day}");
        }
    }
}
