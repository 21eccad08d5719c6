//! Limits the connections that peers open.
//!
//! A peer proves its identity only in the last act of the handshake, and its first act costs the signer an ECDH. So new and
//! unfinished handshakes are limited too, in a way that keeps a flood from shutting others out.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::{
    strangers::{Tally, costliest, origin},
    token_bucket::{Bucket, Rate},
};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

/// The limit on unfinished handshakes. After a takeover, many honest peers come at once.
const HANDSHAKES: usize = 512;
/// An address may replace all its connections once within this time.
const TURNOVER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundLimits {
    pub in_all: u32,
    /// The limit for one IPv4 address or one IPv6 /64.
    pub from_one_address: u32,
}

#[derive(Clone)]
pub struct Door {
    limits: InboundLimits,
    inside: Arc<Mutex<Inside>>,
    turned_away: Counter,
}

#[derive(Default)]
struct Inside {
    guests: u32,
    origins: HashMap<IpAddr, Origin>,
    /// Oldest first.
    handshakes: BTreeMap<u64, IpAddr>,
    admitted: u64,
    unlogged: Tally,
}

impl Inside {
    /// Stops counting a guest. Returns its eviction token, if it is a stranger.
    fn leave(&mut self, id: u64, address: IpAddr) -> Option<CancellationToken> {
        let origin = self.origins.get_mut(&address)?;
        self.handshakes.remove(&id);
        self.guests -= 1;
        origin.guests -= 1;
        origin.strangers.remove(&id)
    }
}

struct Origin {
    guests: u32,
    /// Oldest first, with unfinished handshakes.
    strangers: BTreeMap<u64, CancellationToken>,
    arrivals: Bucket,
}

impl Door {
    pub fn new(limits: InboundLimits, turned_away: Counter) -> Self {
        Self { limits, inside: Arc::default(), turned_away }
    }

    /// Admits a connection, unless its address exceeds the rate limit. If there is no room, evicts the oldest stranger
    /// from the address that has the most, because the new peer may have a channel.
    pub fn admit(&self, address: IpAddr) -> Option<Guest> {
        let (address, now, inside) = (origin(address), Instant::now(), &mut *self.inside());
        let rate = Rate { at_once: self.limits.from_one_address, within: TURNOVER };
        if inside.origins.len() == inside.origins.capacity() {
            inside.origins.retain(|_, origin| origin.guests > 0 || !origin.arrivals.is_full(rate, now));
            inside.origins.reserve(inside.origins.len());
        }
        let new = Origin { guests: 0, strangers: BTreeMap::new(), arrivals: Bucket::full(rate, now) };
        if !(inside.origins.entry(address).or_insert(new).arrivals.take(rate, now) && self.make_room(inside, address)) {
            self.turn_away(inside, address);
            return None;
        }
        let origin = inside.origins.get_mut(&address)?;
        let guest = Guest { door: self.clone(), id: inside.admitted, address, evicted: CancellationToken::new() };
        origin.strangers.insert(guest.id, guest.evicted.clone());
        inside.handshakes.insert(guest.id, address);
        origin.guests += 1;
        inside.guests += 1;
        inside.admitted += 1;
        Some(guest)
    }

    /// Returns false if there is no room for another connection from `address`, and no stranger to evict.
    fn make_room(&self, inside: &mut Inside, address: IpAddr) -> bool {
        let oldest = |(address, origin): (&IpAddr, &Origin)| Some((*origin.strangers.keys().next()?, *address));
        let own = inside.origins.get_key_value(&address);
        let chosen = if own.is_some_and(|(_, own)| own.guests >= self.limits.from_one_address) {
            own.and_then(oldest)
        } else if inside.handshakes.len() >= HANDSHAKES {
            costliest(inside.handshakes.iter().map(|(id, address)| ((*id, *address), *address)))
        } else if inside.guests >= self.limits.in_all {
            inside.origins.iter().max_by_key(|(_, origin)| origin.strangers.len()).and_then(oldest)
        } else {
            return true;
        };
        let Some((id, address)) = chosen else { return false };
        if let Some(evicted) = inside.leave(id, address) {
            evicted.cancel();
        }
        self.turn_away(inside, address);
        true
    }

    fn turn_away(&self, inside: &mut Inside, address: IpAddr) {
        self.turned_away.inc();
        inside.unlogged.add();
        if let Some(turned_away) = inside.unlogged.due(Instant::now()) {
            tracing::warn!(turned_away, last = %address, "rejected peer connections: see [peers] max_inbound");
        }
    }

    fn inside(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock()
    }
}

/// A connection counts until this is dropped.
pub struct Guest {
    door: Door,
    id: u64,
    address: IpAddr,
    /// Cancelled if the connection must make room for another.
    pub evicted: CancellationToken,
}

impl Guest {
    /// Exempts the connection from eviction.
    pub fn has_channel(&self) {
        self.door.inside().origins.entry(self.address).and_modify(|origin| drop(origin.strangers.remove(&self.id)));
    }

    pub fn has_shaken_hands(&self) {
        self.door.inside().handshakes.remove(&self.id);
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut inside = self.door.inside();
        if !self.evicted.is_cancelled() {
            inside.leave(self.id, self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn door(in_all: u32, from_one_address: u32) -> Door {
        Door::new(InboundLimits { in_all, from_one_address }, Counter::default())
    }

    fn address(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    #[test]
    fn a_flood_of_handshakes_is_limited_and_keeps_nobody_out() {
        let door = door(1000, 1000);
        let (finished, honest) = (door.admit(address(1)).unwrap(), door.admit(address(2)).unwrap());
        finished.has_shaken_hands();
        let flood: Vec<_> = (0..900).map(|_| door.admit(address(1)).unwrap()).collect();
        assert_eq!(flood.iter().filter(|guest| !guest.evicted.is_cancelled()).count(), HANDSHAKES - 1);
        assert!(flood[0].evicted.is_cancelled() && !flood[899].evicted.is_cancelled());
        assert!(!finished.evicted.is_cancelled() && !honest.evicted.is_cancelled());
        assert!(door.admit(address(3)).is_some());
    }

    #[test]
    fn connections_are_limited_by_address_and_in_total() {
        let door = door(5, 3);
        let mut guests: Vec<_> =
            [1, 1, 1, 1, 2, 2, 3].into_iter().map(|n| door.admit(address(n)).inspect(Guest::has_channel)).collect();
        assert_eq!(
            guests.iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, true, true, false, true, true, false]
        );
        assert_eq!(door.turned_away.get(), 2);
        guests.remove(0);
        assert!(door.admit(address(3)).is_some());
    }

    #[test]
    fn idle_strangers_cannot_keep_a_peer_with_a_channel_out() {
        let door = door(5, 5);
        let guests = [1, 2, 2, 2, 3].map(|n| door.admit(address(n)).inspect(Guest::has_shaken_hands).unwrap());
        guests[1].has_channel();
        let _newcomer = door.admit(address(4)).unwrap();
        assert_eq!(guests.map(|guest| guest.evicted.is_cancelled()), [false, false, true, false, false]);
        assert_eq!(door.inside().guests, 1);
    }

    #[test]
    fn an_address_cannot_come_and_go_without_limit() {
        let door = door(1000, 3);
        let visit = |n| door.admit(address(n)).is_some();
        // Other addresses come in between, and must not make the door forget the first.
        assert_eq!((2..100).filter(|other| visit(*other) && visit(1)).count(), 3);
    }

    #[test]
    fn the_addresses_of_one_network_share_a_limit() {
        let door = door(5, 1);
        let guests = ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1"].map(|ip| door.admit(ip.parse().unwrap()));
        assert_eq!(guests.map(|guest| guest.is_some()), [true, false, true]);
    }
}
