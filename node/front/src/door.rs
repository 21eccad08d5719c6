//! Limits the connections that peers open.
//!
//! A peer proves its identity only in the last act of the handshake, and its first act costs the signer an ECDH. So new and
//! unfinished handshakes are limited too, in a way that keeps a flood from shutting others out.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use holdfast_ops::{
    strangers::{Tally, costliest, origin},
    token_bucket::{Bucket, Rate},
};
use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

/// The limit on unfinished handshakes. After a takeover, many honest peers come at once.
const HANDSHAKES: usize = 512;
/// An address may replace all its connections once within this time.
const TURNOVER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundLimits {
    pub in_all: u32,
    /// From one IPv4 address, or one IPv6 network of 64 bits.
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
    handshakes: BTreeMap<u64, (IpAddr, CancellationToken)>,
    admitted: u64,
    unlogged: Tally,
}

struct Origin {
    guests: u32,
    arrivals: Bucket,
}

impl Door {
    pub fn new(limits: InboundLimits, turned_away: Counter) -> Self {
        Self { limits, inside: Arc::default(), turned_away }
    }

    /// Admits a connection, unless a limit is reached. If only the limit on handshakes is reached, evicts the oldest
    /// handshake from the address that has the most.
    pub fn admit(&self, address: IpAddr) -> Option<Guest> {
        let (address, now, inside) = (origin(address), Instant::now(), &mut *self.inside());
        let rate = Rate { at_once: self.limits.from_one_address, within: TURNOVER };
        if inside.origins.len() == inside.origins.capacity() {
            inside.origins.retain(|_, origin| origin.guests > 0 || !origin.arrivals.is_full(rate, now));
            inside.origins.reserve(inside.origins.len());
        }
        let origin = inside.origins.entry(address).or_insert(Origin { guests: 0, arrivals: Bucket::full(rate, now) });
        let has_room = inside.guests < self.limits.in_all && origin.guests < self.limits.from_one_address;
        if !(has_room && origin.arrivals.take(rate, now)) {
            self.turn_away(inside, address);
            return None;
        }
        origin.guests += 1;
        inside.guests += 1;
        inside.admitted += 1;
        if inside.handshakes.len() >= HANDSHAKES
            && let Some(id) = costliest(inside.handshakes.iter().map(|(id, (address, _))| (*id, *address)))
            && let Some((address, evicted)) = inside.handshakes.remove(&id)
        {
            evicted.cancel();
            self.turn_away(inside, address);
        }
        let guest = Guest { door: self.clone(), id: inside.admitted, address, evicted: CancellationToken::new() };
        inside.handshakes.insert(guest.id, (address, guest.evicted.clone()));
        Some(guest)
    }

    fn turn_away(&self, inside: &mut Inside, address: IpAddr) {
        self.turned_away.inc();
        inside.unlogged.add();
        if let Some(turned_away) = inside.unlogged.due(Instant::now()) {
            tracing::warn!(turned_away, last = %address, "turned peers away: see [peers] max_inbound");
        }
    }

    fn inside(&self) -> MutexGuard<'_, Inside> {
        // Nothing panics in the middle of a change.
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection counts until this is dropped.
pub struct Guest {
    door: Door,
    id: u64,
    address: IpAddr,
    /// Cancelled if the handshake must make room for another.
    pub evicted: CancellationToken,
}

impl Guest {
    pub fn has_shaken_hands(&self) {
        self.door.inside().handshakes.remove(&self.id);
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut inside = self.door.inside();
        inside.handshakes.remove(&self.id);
        inside.guests -= 1;
        inside.origins.entry(self.address).and_modify(|origin| origin.guests -= 1);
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
        let mut guests: Vec<_> = [1, 1, 1, 1, 2, 2, 3].into_iter().map(|n| door.admit(address(n))).collect();
        assert_eq!(
            guests.iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, true, true, false, true, true, false]
        );
        assert_eq!(door.turned_away.get(), 2);
        guests.remove(0);
        assert!(door.admit(address(3)).is_some());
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
