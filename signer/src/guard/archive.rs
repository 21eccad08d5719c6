//! Moves records to the store's archive, and reads them there. [The rules](crate::rules::archive) choose them.

use std::{collections::HashMap, ops::ControlFlow, sync::atomic::Ordering};

use holdfast_proto::error::Error;

use super::{
    Guard,
    records::{Draft, Record, Records},
    seal::{Kind, Sealer, mac_of},
    store::{Archive, GuardStore, StoreError},
};
use crate::rules::{
    archive::{self, Archived, Batch, Link, Section},
    channel::Digest,
    ledger::Listed,
    node::NodeState,
    notes::Tally,
    orders::Purpose,
    receipts,
    spending::Books,
};

/// How many records of notes one round searches. All of them would hold the guard too long.
const BUCKETS_AT_ONCE: u16 = 64;
/// How many batches a move of the guard writes at once.
const COPIED_AT_ONCE: usize = 64;

impl Guard {
    /// Moves one batch for each section that is due, and deletes the sections of ended channels. Returns whether more is due.
    pub fn archive(&self) -> Result<bool, Error> {
        let Some(store) = self.store.archive().filter(|_| self.impairment().is_none()) else { return Ok(false) };
        if !self.look(|draft| archive::obsolete(draft)).is_empty() {
            // Only a decision knows that the end of a channel is durable.
            for section in self.decide(|draft| Ok(archive::obsolete(draft)))? {
                store.delete(&section.key())?;
                self.decide(|draft| {
                    archive::deleted(draft, section);
                    Ok(())
                })?;
            }
        }
        let first = self.next_bucket.fetch_add(BUCKETS_AT_ONCE, Ordering::Relaxed) % Purpose::BUCKETS;
        let is_due = |draft: &Draft<'_>, section: &Section| archive::due(draft, *section).is_some();
        let due: Vec<_> = self.look(|draft| {
            let channels = draft.channel_ids().into_iter().map(Section::Revoked);
            let sections = channels.chain((first..first + BUCKETS_AT_ONCE).map(Section::Unpaid));
            sections.filter(|section| is_due(draft, section)).collect()
        });
        due.iter().try_for_each(|section| self.move_batch(store, *section))?;
        Ok(self.look(|draft| due.iter().any(|section| is_due(draft, section))))
    }

    fn move_batch(&self, store: &dyn Archive, section: Section) -> Result<(), Error> {
        let due = self.look(|draft| Some((archive::due(draft, section)?, section.newest(draft).unwrap_or_default())));
        let Some((batch, follows)) = due else { return Ok(()) };
        let key = section.key();
        let sealed = self.sealer.seal(Kind::Batch(&key), follows.0, &batch)?;
        let archived = Archived { batch, follows, link: link_of(&sealed), bytes: sealed.len() as u64 };
        store.add(&key, &[sealed])?;
        self.decide(|draft| {
            archive::moved(draft, section, &archived);
            Ok(())
        })
    }

    /// Calls `each` with the HTLCs of a channel's revoked commitments, until it has found all that it needs.
    pub fn revoked_htlcs(
        &self,
        keys_id: &[u8; 32],
        is_store_away: bool,
        each: &mut dyn FnMut(&[Listed]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let section = Section::Revoked(*keys_id);
        let (pages, newest) = self.look_first(|draft| (draft.revoked(keys_id, 0), section.newest(draft)));
        if pages.values().try_for_each(|page| each(&page.0)).is_break() {
            return Ok(());
        }
        let archive = match self.mirror.get() {
            _ if !is_store_away => self.store.archive(),
            Some(mirror) => Some(&mirror.files as &dyn Archive),
            None => return Ok(()),
        };
        read(archive, &self.sealer, section, newest.unwrap_or_default(), |batch| match batch {
            Batch::Revoked(htlcs) => each(&htlcs),
            Batch::Unpaid(_) => ControlFlow::Continue(()),
        })
    }

    /// The largest invoice with this hash that the archive has. `newest` must be from the decision that read the records.
    pub fn archived_invoice_msat(&self, hash: &Digest, newest: Link) -> Result<u64, StoreError> {
        let (wanted, mut msat) = (Tally::unpaid(hash).key(), 0);
        read(self.store.archive(), &self.sealer, receipts::section(hash), newest, |batch| {
            if let Batch::Unpaid(notes) = batch {
                msat = notes.iter().filter(|(key, _)| *key == wanted).map(|(_, it)| it.left_msat).fold(msat, u64::max);
            }
            ControlFlow::Continue(())
        })?;
        Ok(msat)
    }
}

/// Calls `each` with every authentic batch. If it never breaks, fails unless `newest` and all before it were among them.
fn read(
    archive: Option<&dyn Archive>,
    sealer: &Sealer,
    section: Section,
    newest: Link,
    mut each: impl FnMut(Batch) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let (key, mut follows, mut flow) = (section.key(), HashMap::new(), ControlFlow::Continue(()));
    if let Some(archive) = archive {
        archive.read(&key, &mut |sealed| {
            if let Ok(opened) = sealer.open(Kind::Batch(&key), sealed)
                && follows.insert(link_of(sealed), Link(opened.number)).is_none()
            {
                flow = each(opened.content);
            }
            flow
        })?;
    }
    let mut link = newest;
    while flow.is_continue() && link != Link::default() {
        link = follows.remove(&link).ok_or_else(|| missing(&key))?;
    }
    Ok(())
}

pub(super) fn missing(section: &[u8]) -> StoreError {
    let name = Kind::Batch(section);
    StoreError::Damaged(format!(
        "{name}: a part is missing or damaged: add it from a backup: see docs/explanation/signer.md#the-archive"
    ))
}

pub(super) fn link_of(sealed: &[u8]) -> Link {
    Link(mac_of(sealed).and_then(|mac| mac.first_chunk()).map_or(0, |first| u64::from_be_bytes(*first)))
}

/// The sections that these records refer to, each with its newest batch.
pub(super) fn sections(node: &NodeState, all: &[Record]) -> Vec<(Section, Link)> {
    let mut records = Records::new(node.clone());
    all.iter().for_each(|record| drop(records.set(record.clone())));
    let draft = Draft::new(&records, None, 0);
    Section::all(&draft).into_iter().filter_map(|section| Some((section, section.newest(&draft)?))).collect()
}

pub(super) fn verify(store: &dyn GuardStore, sealer: &Sealer, sections: &[(Section, Link)]) -> Result<(), StoreError> {
    sections.iter().try_for_each(|(section, newest)| {
        read(store.archive(), sealer, *section, *newest, |_| ControlFlow::Continue(()))
    })
}

/// Those of the sections that have all their batches.
pub(super) fn whole(
    store: &dyn GuardStore,
    sealer: &Sealer,
    sections: &[(Section, Link)],
) -> Result<Vec<Section>, StoreError> {
    let if_whole = |section: &(Section, Link)| match verify(store, sealer, &[*section]) {
        Err(StoreError::Damaged(_)) => None,
        verified => Some(verified.map(|()| section.0)),
    };
    sections.iter().filter_map(if_whole).collect()
}

/// Replaces these sections of `to`.
pub(super) fn copy(from: &dyn GuardStore, to: &dyn GuardStore, sections: &[(Section, Link)]) -> Result<(), StoreError> {
    for key in sections.iter().map(|(section, _)| section.key()) {
        let Some((from, to)) = from.archive().zip(to.archive()) else {
            return Err(StoreError::Unavailable("the guard has an archive, and the store cannot keep one".into()));
        };
        to.delete(&key)?;
        let (mut waiting, mut added) = (vec![], Ok(()));
        from.read(&key, &mut |batch| {
            waiting.push(batch.to_vec());
            if waiting.len() == COPIED_AT_ONCE {
                added = to.add(&key, &waiting);
                waiting.clear();
            }
            if added.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        added?;
        to.add(&key, &waiting)?;
    }
    Ok(())
}
