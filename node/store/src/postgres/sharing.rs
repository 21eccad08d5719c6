//! Lets lookups of one kind share a statement. After a commit, all the requests that it has served ask at once.
//!
//! A lookup is sent at once unless one of its kind is running. Otherwise, it waits for that one, as it would on the
//! connection, and goes with all others that have come meanwhile. It never joins a statement that has been sent, so it
//! sees every commit that was done before it began.

use std::{collections::HashMap, sync::Arc};

use futures::future::{BoxFuture, FutureExt, Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};

/// Makes a statement that runs `sql` for each text in its parameter. `sql` calls that text `asked.key`. The last column of
/// each row is the index of its key.
///
/// The first subquery hides the number of keys, or Postgres would plan the statement again for each lone key. `OFFSET`
/// keeps it from scanning a table instead of looking up each key.
pub(super) fn for_each_key(sql: &str) -> String {
    let asked = "unnest((SELECT $1::text[])) WITH ORDINALITY AS asked (key, place)";
    format!("SELECT found.*, asked.place - 1 FROM {asked}, LATERAL ({sql} OFFSET 0) AS found")
}

/// The newest statement of each kind on one connection. `T` is the answer to a whole statement.
pub(super) struct Sharing<T>(Mutex<HashMap<&'static str, Newest<T>>>);

struct Newest<T> {
    /// The statement takes these out when it is sent.
    keys: Arc<Mutex<Option<Vec<String>>>>,
    answer: WeakShared<BoxFuture<'static, T>>,
}

impl<T: Clone + Send + Sync + 'static> Sharing<T> {
    /// Adds `key` to the next statement of this kind, and returns its index there. Any caller that awaits the answer drives
    /// the statement, so the others may go away. Only the first caller's `send` runs.
    pub fn join(
        &self,
        kind: &'static str,
        key: &str,
        send: impl FnOnce(Vec<String>) -> BoxFuture<'static, T> + Send + 'static,
    ) -> (usize, Shared<BoxFuture<'static, T>>) {
        let mut all = lock(&self.0);
        let earlier = all.get(kind).and_then(|newest| newest.answer.upgrade());
        if let Some((newest, answer)) = all.get(kind).zip(earlier.as_ref()) {
            let mut unsent = lock(&newest.keys);
            if let Some(keys) = unsent.as_mut() {
                keys.push(key.to_owned());
                return (keys.len() - 1, answer.clone());
            }
        }
        let keys = Arc::new(Mutex::new(Some(vec![key.to_owned()])));
        let unsent = keys.clone();
        let statement = async move {
            if let Some(earlier) = earlier {
                earlier.await;
            }
            let keys = lock(&unsent).take().unwrap_or_default();
            send(keys).await
        };
        let answer = statement.boxed().shared();
        all.extend(answer.downgrade().map(|answer| (kind, Newest { keys, answer })));
        (0, answer)
    }
}

impl<T> Default for Sharing<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;

    use super::*;

    /// Answers with the keys of the statement.
    fn echo(keys: Vec<String>) -> BoxFuture<'static, String> {
        std::future::ready(keys.concat()).boxed()
    }

    #[test]
    fn lookups_that_come_during_a_statement_share_the_next_one_even_if_callers_go_away() {
        let sharing = Sharing::<String>::default();
        let (finish, finished) = oneshot::channel::<()>();
        let (_, first) = sharing.join("kind", "a", move |keys| finished.map(move |_| keys.concat()).boxed());
        assert_eq!(first.clone().now_or_never(), None);

        let [b, c, d] = ["b", "c", "d"].map(|key| sharing.join("kind", key, echo));
        assert_eq!([b.0, c.0, d.0], [0, 1, 2]);
        assert_eq!(c.1.clone().now_or_never(), None);
        assert_eq!(sharing.join("other", "x", echo).1.now_or_never().as_deref(), Some("x"));

        drop((first, b));
        finish.send(()).unwrap();
        assert_eq!(c.1.now_or_never().as_deref(), Some("bcd"));
        assert_eq!(sharing.join("kind", "e", echo).1.now_or_never().as_deref(), Some("e"));
        assert_eq!(d.1.now_or_never().as_deref(), Some("bcd"));
    }
}
