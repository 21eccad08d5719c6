//! Moves the notes and lives of past payments to the archive, and fetches those that a decision asks for.
//!
//! The [`catalog`] explains why that is safe. No read or write of the archive happens while the records are locked.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::error::Error;
use holdfast_signer_rules::archive::{
    self, Batch, Link, Section,
    catalog::{self, BatchLocation, Key},
};

use super::{MOST_FOUND, link_of, missing};
use crate::{
    Guard,
    draft::{Draft, Fetched},
    seal::Kind,
    store::{Archive, StoreError},
};

/// So many fetched entries stay for later decisions, because each step of a payment asks for the same ones.
const MOST_CACHED: usize = 4096;

impl Guard {
    /// Decides again and again, until the rules have had every archived entry that they ask for.
    pub(crate) fn decide_within<T>(
        &self,
        patience: Duration,
        rules: impl Fn(&mut Draft<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut fetched = self.cached();
        loop {
            let wanted = RefCell::new(BTreeSet::new());
            let result = self.memory.decide(patience, |draft| {
                draft.provide(Arc::clone(&fetched));
                let result = rules(draft);
                *wanted.borrow_mut() = draft.take_wanted();
                if wanted.borrow().is_empty() { result } else { Err(Error::unavailable("it needs the archive")) }
            });
            let wanted = wanted.into_inner();
            if wanted.is_empty() {
                return result;
            }
            self.fetch(wanted, Arc::make_mut(&mut fetched)).map_err(|error| {
                tracing::error!(%error, "cannot decide about an earlier payment");
                Error::unavailable(error.to_string())
            })?;
            let cached = if fetched.len() <= MOST_CACHED { Arc::clone(&fetched) } else { Arc::default() };
            *self.fetched.lock() = cached;
        }
    }

    pub(crate) fn cached(&self) -> Arc<Fetched> {
        Arc::clone(&self.fetched.lock())
    }

    /// Adds all of `wanted` to `fetched`, or fails.
    fn fetch(&self, wanted: BTreeSet<(BatchLocation, Key)>, fetched: &mut Fetched) -> Result<(), StoreError> {
        let mut sections = BTreeMap::<Section, BTreeMap<Link, Vec<_>>>::new();
        for (place, key) in wanted {
            sections.entry(place.section(key.bucket())).or_default().entry(place.link).or_default().push((place, key));
        }
        for (section, mut open) in sections {
            let name = section.key();
            let store = self.store.archive().ok_or_else(|| missing(&name))?;
            let links: Vec<Link> = open.keys().copied().collect();
            let mut take = |sealed: &[u8]| {
                if open.contains_key(&link_of(sealed))
                    && let Ok(opened) = self.sealer.open::<Batch>(Kind::Batch(&name), sealed)
                    && let Batch::Expiring(entries) = opened.content
                {
                    for (place, key) in open.remove(&link_of(sealed)).unwrap_or_default() {
                        let mut entry = entries.iter().find(|(known, _)| *known == key).map(|(_, it)| it.clone());
                        if let (true, Some(entry)) = (place.precedes_loss, &mut entry) {
                            entry.lose();
                        }
                        fetched.insert((place, key), entry);
                    }
                }
                if open.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let mut flow = ControlFlow::Continue(());
            if links.len() <= MOST_FOUND {
                for link in links {
                    if let Some(sealed) = store.find(&name, link)? {
                        flow = take(&sealed);
                    }
                }
            }
            if flow.is_continue() {
                store.read(&name, &mut take)?;
            }
            if !open.is_empty() {
                return Err(missing(&name));
            }
        }
        Ok(())
    }

    /// Moves what is due of these records, with one commit for all.
    pub(super) fn move_expiring(&self, store: &dyn Archive, buckets: Range<u16>) -> Result<(), Error> {
        let due: Vec<_> = self.look(|draft| buckets.map(|bucket| (bucket, catalog::due(draft, bucket))).collect());
        let mut sections = BTreeMap::<Vec<u8>, Vec<Vec<u8>>>::new();
        let mut moves = vec![];
        let mut bytes = 0;
        for (bucket, batches) in due {
            for (last_day, entries) in batches {
                let name = catalog::section(bucket, last_day).key();
                let sealed = self.sealer.seal(Kind::Batch(&name), 0, &Batch::Expiring(entries.clone()))?;
                moves.push((bucket, BatchLocation { last_day, link: link_of(&sealed), precedes_loss: false }, entries));
                bytes += sealed.len() as u64;
                sections.entry(name).or_default().push(sealed);
            }
        }
        if moves.is_empty() {
            return Ok(());
        }
        sections.iter().try_for_each(|(name, batches)| store.add(name, batches))?;
        self.decide(|draft| {
            for (bucket, place, entries) in &moves {
                catalog::moved(draft, *bucket, *place, entries);
            }
            archive::count_growth(draft, bytes);
            Ok(())
        })
    }

    /// A failure after the commit leaves a section behind, which costs only its space.
    pub(super) fn delete_expired(&self, store: &dyn Archive, group: u16) -> Result<(), Error> {
        if !self.look(|draft| catalog::expired(draft, group)).is_empty() {
            for section in self.decide(|draft| Ok(catalog::expire(draft, group)))? {
                store.delete(&section.key())?;
            }
        }
        Ok(())
    }
}
