//! Keeps the events of a payment or a channel that is held back, in the same commit in which LDK forgets them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use holdfast_commit::{
    encode::{decode_event, encode_event},
    kv::BufferedKv,
    stored,
};
use lightning::events::Event;

use super::Suspect;

/// Each name is a serial number and a suspect.
const NAMESPACE: &str = "quarantined-events";

pub(super) struct ParkedEvents {
    kv: Arc<BufferedKv>,
    suspects: BTreeMap<u64, Suspect>,
    /// The numbers of the events that report a payment to us.
    claims: BTreeSet<u64>,
    /// A damaged event may say that a payment has succeeded, so its suspect stays held until an operator repairs it.
    damaged: HashMap<Suspect, stored::Damaged>,
}

impl ParkedEvents {
    pub fn load(kv: Arc<BufferedKv>) -> Self {
        let mut parked = Self { kv, suspects: BTreeMap::new(), claims: BTreeSet::new(), damaged: HashMap::new() };
        for name in parked.kv.names(NAMESPACE) {
            let parse = |(number, suspect): (&str, &str)| number.parse().ok().zip(suspect.parse().ok());
            if let Some((number, suspect)) = name.split_once(' ').and_then(parse) {
                let event = parked.read(&name).unwrap_or_else(|damaged| {
                    damaged.log();
                    parked.damaged.insert(Suspect::clone(&suspect), damaged);
                    None
                });
                parked.note(number, suspect, event.as_ref());
            }
        }
        parked
    }

    pub fn has_claim(&self) -> bool {
        !self.claims.is_empty()
    }

    pub fn has(&self, suspect: &Suspect) -> bool {
        self.suspects().any(|other| other == suspect)
    }

    pub fn must_be_whole(&self, suspect: &Suspect) -> Result<(), stored::Damaged> {
        self.damaged.get(suspect).cloned().map_or(Ok(()), Err)
    }

    pub fn suspects(&self) -> impl Iterator<Item = &Suspect> {
        self.suspects.values()
    }

    pub fn push(&mut self, suspect: Suspect, event: &Event) {
        let number = self.suspects.last_key_value().map_or(0, |(last, _)| last + 1);
        self.kv.put(NAMESPACE, &format!("{number} {suspect}"), encode_event(event));
        self.note(number, suspect, Some(event));
    }

    /// Takes out the events of the suspects that are free, oldest first.
    pub fn take(&mut self, is_free: impl Fn(&Suspect) -> bool) -> Vec<(Suspect, Event)> {
        let mut events = Vec::new();
        let is_due = |suspect: &Suspect| is_free(suspect) && !self.damaged.contains_key(suspect);
        let free: Vec<_> = self.suspects.extract_if(.., |_, suspect| is_due(suspect)).collect();
        for (number, suspect) in free {
            let name = format!("{number} {suspect}");
            match self.read(&name) {
                Ok(Some(event)) => events.push((suspect, event)),
                _ => tracing::error!(%suspect, "dropped the unreadable record of an event"),
            }
            self.kv.delete(NAMESPACE, &name);
            self.claims.remove(&number);
        }
        events
    }

    fn note(&mut self, number: u64, suspect: Suspect, event: Option<&Event>) {
        self.suspects.insert(number, suspect);
        if matches!(event, Some(Event::PaymentClaimed { .. })) {
            self.claims.insert(number);
        }
    }

    fn read(&self, name: &str) -> Result<Option<Event>, stored::Damaged> {
        stored::read(&self.kv, NAMESPACE, name, decode_event)
    }
}

#[cfg(test)]
mod tests {
    use lightning::ln::channelmanager::PaymentId;

    use super::*;

    #[test]
    fn the_next_leader_gets_the_events_in_their_order_and_only_once() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let event = |n| Event::PaymentFailed { payment_id: PaymentId([n; 32]), payment_hash: None, reason: None };
        let [free, held] = [[1; 32], [2; 32]].map(Suspect::Payment);
        let mut parked = ParkedEvents::load(kv.clone());
        parked.push(held.clone(), &event(99));
        (0..12).for_each(|n| parked.push(free.clone(), &event(n)));

        let taken = ParkedEvents::load(kv.clone()).take(|suspect| *suspect == free);
        assert_eq!(taken, (0..12).map(|n| (free.clone(), event(n))).collect::<Vec<_>>());
        let left = ParkedEvents::load(kv);
        assert!(left.has(&held) && !left.has(&free));
    }

    #[test]
    fn a_damaged_event_stays_stored_and_holds_only_its_own_payment() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let event = Event::PaymentFailed { payment_id: PaymentId([1; 32]), payment_hash: None, reason: None };
        let [whole, damaged] = [[1; 32], [2; 32]].map(Suspect::Payment);
        let mut parked = ParkedEvents::load(kv.clone());
        for suspect in [&damaged, &damaged, &whole] {
            parked.push(suspect.clone(), &event);
        }
        let name = format!("0 {damaged}");
        kv.put(NAMESPACE, &name, encode_event(&event)[..5].to_vec());

        let mut next = ParkedEvents::load(kv.clone());
        assert_eq!(next.take(|_| true), [(whole.clone(), event)]);
        assert!(next.has(&damaged) && next.must_be_whole(&whole).is_ok());
        assert_eq!(next.must_be_whole(&damaged).unwrap_err().name, name);
        assert_eq!(kv.names(NAMESPACE).len(), 2);
    }
}
