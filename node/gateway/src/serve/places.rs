//! Shares the gateway's limited number of connections, so that no client can keep the others out.
//!
//! For example, a dashboard opens a connection for each call, and never closes one. Once all places are taken, each new
//! connection replaces the dashboard's oldest idle one. A connection with an open call is never closed for room, so the
//! open calls of one token may not have all places.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use holdfast_ops::strangers::{costliest, origin};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A new connection has this long to show its token before a newer one can replace it.
const TIME_TO_SHOW_TOKEN: Duration = Duration::from_secs(1);
/// The open calls of one token leave one in this many places to the others.
const RESERVED_PART: usize = 8;

/// Clones share the places.
#[derive(Clone)]
pub struct Places(Arc<Mutex<Table>>);

struct Table {
    most: usize,
    next_id: u64,
    taken: HashMap<u64, Entry>,
    /// How many connections of each holder have an open call.
    busy: HashMap<Holder, usize>,
}

struct Entry {
    holder: Holder,
    open_calls: usize,
    idle_since: Instant,
    closed: CancellationToken,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// A client that has shown no valid token yet, by its origin.
    Stranger(IpAddr),
    /// The id of the first valid token on the connection.
    Token(Arc<str>),
}

impl Places {
    pub fn new(most: usize) -> Self {
        Self(Arc::new(Mutex::new(Table { most, next_id: 0, taken: HashMap::new(), busy: HashMap::new() })))
    }

    /// Gives a new connection a place, and returns whose connection it has closed for that. Returns `None` while no
    /// connection may be closed.
    pub fn take(&self, address: IpAddr) -> Option<(ConnectionPermit, Option<Holder>)> {
        let mut table = self.lock();
        let replaced = if table.taken.len() < table.most { None } else { Some(table.close_one()?) };
        let (id, closed) = (table.next_id, CancellationToken::new());
        table.next_id += 1;
        let holder = Holder::Stranger(origin(address));
        table.taken.insert(id, Entry { holder, open_calls: 0, idle_since: Instant::now(), closed: closed.clone() });
        Some((ConnectionPermit { places: self.clone(), id, closed }, replaced))
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Table {
    /// Closes the connection that has been idle longest, of the holder with the most idle ones.
    fn close_one(&mut self) -> Option<Holder> {
        let now = Instant::now();
        let is_new =
            |entry: &Entry| matches!(entry.holder, Holder::Stranger(_)) && now < entry.idle_since + TIME_TO_SHOW_TOKEN;
        let mut idle: Vec<_> = self.taken.iter().filter(|(_, entry)| entry.open_calls == 0 && !is_new(entry)).collect();
        idle.sort_unstable_by_key(|(id, entry)| (entry.idle_since, **id));
        let id = costliest(idle.iter().map(|(id, entry)| (**id, &entry.holder)))?;
        let entry = self.remove(id)?;
        entry.closed.cancel();
        Some(entry.holder)
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.taken.remove(&id)?;
        if entry.open_calls > 0 {
            self.busy.entry(entry.holder.clone()).and_modify(|count| *count -= 1);
        }
        Some(entry)
    }
}

/// Holds a place for one connection, until it is dropped.
pub struct ConnectionPermit {
    places: Places,
    id: u64,
    /// Cancelled when the connection must end at once.
    pub closed: CancellationToken,
}

impl ConnectionPermit {
    pub fn has_token(&self) -> bool {
        self.places.lock().taken.get(&self.id).is_some_and(|entry| matches!(entry.holder, Holder::Token(_)))
    }

    pub fn show_token(&self, id: &str) {
        if let Some(entry @ Entry { holder: Holder::Stranger(_), .. }) = self.places.lock().taken.get_mut(&self.id) {
            entry.holder = Holder::Token(id.into());
        }
    }

    /// Keeps the connection from being closed for room until the result is dropped. A stranger's call does not.
    pub fn begin_call(&self) -> Result<Option<Busy>, Status> {
        let mut table = self.places.lock();
        let Table { most, taken, busy, .. } = &mut *table;
        let entry = taken.get_mut(&self.id).ok_or_else(|| Status::unavailable("this connection is closing"))?;
        if matches!(entry.holder, Holder::Stranger(_)) {
            return Ok(None);
        }
        if entry.open_calls == 0 {
            let share = (*most - most.div_ceil(RESERVED_PART)).max(1);
            let count = busy.entry(entry.holder.clone()).or_default();
            if *count >= share {
                let why = format!("a macaroon may have calls open on {share} connections: close some streams");
                return Err(Status::resource_exhausted(why));
            }
            *count += 1;
        }
        entry.open_calls += 1;
        Ok(Some(Busy { places: self.places.clone(), id: self.id }))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.places.lock().remove(self.id);
    }
}

/// An open call on a connection.
pub struct Busy {
    places: Places,
    id: u64,
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut table = self.places.lock();
        let Table { taken, busy, .. } = &mut *table;
        // The connection may have ended first.
        let Some(entry) = taken.get_mut(&self.id) else { return };
        entry.open_calls -= 1;
        if entry.open_calls == 0 {
            entry.idle_since = Instant::now();
            busy.entry(entry.holder.clone()).and_modify(|count| *count -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn connect(places: &Places, token: &str) -> ConnectionPermit {
        let (place, _) = places.take(ADDRESS).unwrap();
        place.show_token(token);
        place
    }

    #[test]
    fn a_new_connection_replaces_an_idle_one_of_the_token_that_has_the_most() {
        let places = Places::new(4);
        let open = ["shop", "leaky", "leaky", "leaky"].map(|token| connect(&places, token));
        let _call = open[1].begin_call().unwrap();
        let (_new, replaced) = places.take(ADDRESS).unwrap();
        assert_eq!(replaced, Some(Holder::Token("leaky".into())));
        assert_eq!(open.each_ref().map(|place| place.closed.is_cancelled()), [false, false, true, false]);
        assert!(open[2].begin_call().is_err(), "no call may begin that would be cut off");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stranger_has_a_moment_to_show_a_token() {
        let places = Places::new(1);
        let (stranger, _) = places.take(ADDRESS).unwrap();
        let _call = stranger.begin_call().unwrap();
        assert!(places.take(ADDRESS).is_none());
        tokio::time::advance(TIME_TO_SHOW_TOKEN).await;
        assert!(places.take(ADDRESS).is_some() && stranger.closed.is_cancelled());
    }

    #[test]
    fn the_open_calls_of_one_token_leave_a_place_to_the_others() {
        let places = Places::new(3);
        let [first, second, third] = ["streams"; 3].map(|token| connect(&places, token));
        let calls = [&first, &first, &second].map(|place| place.begin_call().unwrap());
        assert!(third.begin_call().is_err_and(|status| status.code() == tonic::Code::ResourceExhausted));
        let shop = connect(&places, "shop");
        assert!(shop.begin_call().is_ok() && third.closed.is_cancelled());

        drop(first);
        assert!(connect(&places, "streams").begin_call().is_ok(), "a connection that has ended still counts");
        drop(calls);
        assert!(places.lock().busy.values().all(|count| *count == 0));
    }
}
