//! Moves the guard to another store.
//!
//! The old store gets a last commit, after which no signer uses it. Then the new one gets all records in one commit. So
//! at most one store is in use at any time, and after a crash in between, the move can be repeated. The journal
//! continues: the first page in the new store authenticates the last one in the old.

use std::sync::Arc;

use holdfast_signer_rules::node::{NodeState, Whereabouts};
use zeroize::Zeroizing;

use super::{
    archive,
    fingerprint::Fingerprint,
    inspect::Snapshot,
    journal::{ARRIVES, Entry, LEAVES},
    records::{Record, channel_count},
    seal::{Sealer, mac_of},
    store::{Commit, GuardStore, StoreError},
    writer::{Sealed, seal},
};

/// A store, and its name for operators, which must always be the same.
pub struct Located<'a> {
    pub store: &'a dyn GuardStore,
    pub name: &'a str,
}

/// A move that is ready to begin, or to continue after a crash.
pub struct Relocation<'a> {
    from: Located<'a>,
    to: Located<'a>,
    /// The old store's last commit. Absent if a move was interrupted after it.
    last: Option<Commit>,
    first: Commit,
    channels: usize,
}

impl<'a> Relocation<'a> {
    /// Verifies both stores, copies the archive, and proves that the new one can be written. Returns `None` if the move was completed
    /// before.
    pub fn prepare(from: Located<'a>, to: Located<'a>, key: &Zeroizing<[u8; 32]>) -> Result<Option<Self>, StoreError> {
        let sealer = Sealer::new(key)?;
        let name = to.name;
        let refused = |why: String| Err(StoreError::Unavailable(why));
        let Some(mut source) = Snapshot::read(from.store, &sealer)? else {
            return refused(format!("{} is empty: there is nothing to move", from.name));
        };
        let target = Snapshot::read(to.store, &sealer)?;
        if let Whereabouts::MovedTo(place) = &source.node.place
            && place != name
        {
            return refused(format!("{} was moved to {place}, not to {name}", from.name));
        }
        if let Some(target) = &target {
            let newer = target.head.0 > source.head.0;
            match (&source.node.place, &target.node.place) {
                (Whereabouts::MovedTo(_), Whereabouts::Here) if newer => return Ok(None),
                (_, Whereabouts::Here) => {
                    return refused(format!("{name} is in use: it is the guard of this node already"));
                }
                (_, Whereabouts::MovedTo(place)) if newer => return refused(format!("{name} was moved on to {place}")),
                // An earlier move left this store behind. This move replaces its records.
                (_, Whereabouts::MovedTo(_)) => {}
            }
            let known = |record: &Record| source.records.iter().any(|other| other.name() == record.name());
            if !target.records.iter().all(known) {
                return refused(format!("{name} has records that {} lacks: use an empty store", from.name));
            }
        }

        // If a signer adds to it meanwhile, it commits too, and the old store then refuses its last commit.
        archive::copy(from.store, to.store, &archive::sections(&source.node, &source.records))?;

        let (mut after, mut page_before) = source.head;
        let mut last = None;
        if source.node.place == Whereabouts::Here {
            let node = NodeState { place: Whereabouts::MovedTo(name.to_owned()), ..(*source.node).clone() };
            let node = [Record::Node(Arc::new(node))];
            let number = after + 1;
            let Sealed { page, records, .. } =
                seal(&sealer, number, page_before, &node, &mut source.fingerprint, vec![Entry::of_command(LEAVES)], 0)?;
            page_before = mac_of(&page).copied().unwrap_or_default();
            last = Some(Commit { after, number, page, records });
            after = number;
        }
        let node = NodeState { place: Whereabouts::Here, ..(*source.node).clone() };
        let arriving = |record: Record| match record {
            Record::Node(_) => Record::Node(Arc::new(node.clone())),
            channel => channel,
        };
        let records: Vec<_> = source.records.into_iter().map(arriving).collect();
        let (number, count) = (after + 1, channel_count(&records));
        let Sealed { page, records, .. } = seal(
            &sealer,
            number,
            page_before,
            &records,
            &mut Fingerprint::default(),
            vec![Entry::of_command(ARRIVES)],
            0,
        )?;
        let first = Commit { after: target.map_or(0, |target| target.head.0), number, page, records };
        // The store must reject this commit, because it lacks the predecessor. The attempt proves that it is writable.
        let probe = Commit { after, ..first.clone() };
        if to.store.append(&probe)? {
            return Err(StoreError::Damaged(format!("{name} accepts a commit without the one before")));
        }
        Ok(Some(Self { from, to, last, first, channels: count }))
    }

    /// Retires the old store.
    pub fn leave(&self) -> Result<(), StoreError> {
        match &self.last {
            Some(last) if !self.from.store.append(last)? => {
                Err(StoreError::Unavailable("a signer is using it: stop all signers first".into()))
            }
            _ => Ok(()),
        }
    }

    /// Activates the new store, after [`leave`](Self::leave). Returns the number of channels.
    pub fn arrive(self) -> Result<usize, StoreError> {
        match self.to.store.append(&self.first)? {
            true => Ok(self.channels),
            false => Err(StoreError::Unavailable(format!("{} has changed meanwhile", self.to.name))),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::error::Error;
    use holdfast_signer_rules::{
        channel::{Bytes, ChannelState},
        spending::Books,
    };

    use super::*;
    use crate::{EmbeddedStore, Guard, Journal, inspect, journal::PageContent, seal::Kind};

    const NODE: Bytes<33> = Bytes([2; 33]);

    fn key() -> Zeroizing<[u8; 32]> {
        Zeroizing::new([7; 32])
    }

    fn empty() -> Arc<dyn GuardStore> {
        Arc::new(EmbeddedStore::in_memory().unwrap())
    }

    fn open(store: &Arc<dyn GuardStore>) -> Result<Guard, StoreError> {
        Guard::open(Arc::clone(store), &key(), NODE, "regtest")
    }

    fn close_signed(guard: &Guard, channel: u8) -> Result<(), Error> {
        guard.decide(|draft| {
            draft.set_channel([channel; 32], ChannelState { close_signed: true, ..ChannelState::default() });
            Ok(())
        })
    }

    fn prepare<'a>(
        from: &'a Arc<dyn GuardStore>,
        to: &'a Arc<dyn GuardStore>,
        names: [&'a str; 2],
    ) -> Result<Option<Relocation<'a>>, StoreError> {
        let [from_name, to_name] = names;
        let (from, to) = (Located { store: &**from, name: from_name }, Located { store: &**to, name: to_name });
        Relocation::prepare(from, to, &key())
    }

    fn relocate(from: &Arc<dyn GuardStore>, to: &Arc<dyn GuardStore>, names: [&str; 2]) -> usize {
        let relocation = prepare(from, to, names).unwrap().expect("the guard has moved already");
        relocation.leave().unwrap();
        relocation.arrive().unwrap()
    }

    fn refusal<T>(result: Result<T, StoreError>) -> String {
        result.err().expect("it was not refused").to_string()
    }

    #[test]
    fn a_crash_after_any_step_leaves_at_most_one_store_in_use() {
        for steps in 0..=3 {
            let (old, new) = (empty(), empty());
            close_signed(&open(&old).unwrap(), 1).unwrap();
            if let Some(relocation) = prepare(&old, &new, ["old", "new"]).unwrap().filter(|_| steps > 0) {
                if steps > 1 {
                    relocation.leave().unwrap();
                }
                if steps > 2 {
                    relocation.arrive().unwrap();
                }
            }
            let (usable, moved) = (open(&old).is_ok(), new.read(0).unwrap().newest.is_some());
            assert_eq!((usable, moved), (steps < 2, steps == 3), "after {steps} steps");

            match prepare(&old, &new, ["old", "new"]).unwrap() {
                Some(relocation) => {
                    relocation.leave().unwrap();
                    assert_eq!(relocation.arrive(), Ok(1));
                }
                None => assert_eq!(steps, 3),
            }
            assert!(refusal(open(&old)).contains("the guard was moved to new"));
            assert!(open(&new).unwrap().known_state(&[1; 32]).close_signed, "after {steps} steps");
        }
    }

    #[test]
    fn the_journal_continues_in_the_new_store_and_after_the_way_back() {
        let (one, other) = (empty(), empty());
        close_signed(&open(&one).unwrap(), 1).unwrap();
        relocate(&one, &other, ["one", "other"]);
        let (last, page) = one.read(0).unwrap().newest.unwrap();
        let first = other.journal(0, 1).unwrap().remove(0);
        let content = Sealer::new(&key()).unwrap().open::<PageContent>(Kind::Page, &first.1).unwrap().content;
        assert_eq!((first.0, Some(&content.after)), (last + 1, mac_of(&page)));

        close_signed(&open(&other).unwrap(), 2).unwrap();
        assert_eq!(relocate(&other, &one, ["other", "one"]), 2);
        close_signed(&open(&one).unwrap(), 3).unwrap();
        assert!(open(&other).is_err());
        assert_eq!(inspect(&*one, &key()).unwrap().channels, 3);
        let mut calls = vec![];
        let journal = Journal::new(Arc::clone(&one), &key()).unwrap();
        journal.read(0, |entry| calls.push(entry.entry.call)).unwrap();
        assert_eq!(calls, [LEAVES, ARRIVES]);
        // The first move is over: repeating it must not revive the other store.
        assert!(refusal(prepare(&other, &one, ["other", "elsewhere"])).contains("was moved to one"));
    }

    /// Another page between the two would be missed.
    #[test]
    fn pages_may_only_be_absent_between_leaving_and_arriving() {
        let (one, other) = (empty(), empty());
        drop(open(&one).unwrap());
        relocate(&one, &other, ["one", "other"]);
        relocate(&other, &one, ["other", "one"]);
        let pages = one.journal(0, 100).unwrap();
        for missing in 1..pages.len() - 1 {
            let gapped = empty();
            for (at, (number, page)) in pages.iter().enumerate().filter(|(at, _)| *at != missing) {
                let after = if at == 0 { 0 } else { gapped.read(0).unwrap().newest.unwrap().0 };
                gapped.append(&Commit { after, number: *number, page: page.clone(), records: vec![] }).unwrap();
            }
            let journal = Journal::new(gapped, &key()).unwrap();
            assert!(refusal(journal.read(0, |_| ())).contains("is missing"), "without page {missing}");
        }
    }

    #[test]
    fn a_signer_that_still_runs_stops_signing() {
        let (old, new) = (empty(), empty());
        let running = open(&old).unwrap();
        close_signed(&running, 1).unwrap();
        let relocation = prepare(&old, &new, ["old", "new"]).unwrap().unwrap();
        close_signed(&running, 2).unwrap();
        assert!(refusal(relocation.leave()).contains("stop all signers"), "a commit was left behind");

        relocate(&old, &new, ["old", "new"]);
        let refused = close_signed(&running, 3).unwrap_err();
        assert!(matches!(&refused, Error::Refused { rule, .. } if rule.name() == "guard-behind"), "{refused}");
        assert!(running.impairment().unwrap().contains("was moved to new"));
    }

    #[test]
    fn no_other_guard_is_replaced() {
        let (old, used) = (empty(), empty());
        drop((open(&old).unwrap(), open(&used).unwrap()));
        assert!(refusal(prepare(&old, &used, ["old", "used"])).contains("is in use"));
        assert!(refusal(prepare(&empty(), &old, ["empty", "old"])).contains("nothing to move"));
        let other_node = empty();
        drop(Guard::open(Arc::clone(&other_node), &Zeroizing::new([8; 32]), NODE, "regtest").unwrap());
        assert!(refusal(prepare(&old, &other_node, ["old", "other"])).contains("not authentic"));
        open(&old).unwrap();
    }
}
