//! Moves records to the store's archive, and reads them there. [The rules](holdfast_signer_rules::archive) choose them.
//!
//! | record | why the signers need it | kept |
//! |---|---|---|
//! | an HTLC of a revoked commitment | a penalty must take every output | until its channel has closed |
//! | the amount of an unpaid invoice | a smaller payment must not get its receipt | for ever |
//! | an invoice, or a payment to us | for the receipt | 15 days after the payment and the invoice's expiry |
//! | an order, and its outcome | it must not pay twice | a day or two |
//! | the idempotency key of a withdrawal on chain or to an offer | the same | 90 days |
//!
//! Each takes about 50 bytes, and an order about 200. They are authenticated like all other records.
//!
//! An index stays in memory, so that a new payment does not wait for the disk. That of the unpaid invoices grows to
//! 134 MB, on top of `max_records_mb`. Beyond 200 million of them, receipts take longer. Both figures double whenever
//! that quota doubles from its default.
//!
//! A penalty must not wait for Postgres. So if the guard is there, each watchtower also copies the archived HTLCs into
//! the folder `archive-copy` in its `data_dir`, within seconds. That folder needs no backup.

mod expiring;
mod unpaid;

use std::{
    collections::{BTreeSet, HashMap},
    ops::ControlFlow,
    sync::atomic::Ordering,
};

use holdfast_proto::error::Error;
use holdfast_signer_rules::{
    archive::{self, Archived, Batch, Link, Section, Sections, catalog},
    channel::Digest,
    ledger::Listed,
    node::NodeState,
    orders::Purpose,
    receipts,
    spending::Books,
};

pub(super) use self::unpaid::Filter;
use super::{
    Guard,
    draft::Draft,
    records::{Record, Records},
    seal::{Kind, Sealer, mac_of},
    store::{Archive, GuardStore, StoreError},
};

/// How many batches a move of the guard writes at once.
const COPIED_AT_ONCE: usize = 64;
/// For more batches than this, reading their whole section is faster than finding each.
const MOST_FOUND: usize = 4;

impl Guard {
    /// Moves one batch for each section that is due, and deletes those that have ended. Returns whether more is due.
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
        // Searching all records would hold the guard too long.
        let group = self.next_group.fetch_add(1, Ordering::Relaxed) % (Purpose::BUCKETS / catalog::GROUP);
        self.delete_expired(store, group)?;
        self.move_expiring(store, catalog::buckets(group))?;
        let is_due = |draft: &Draft<'_>, section: &Section| archive::due(draft, *section).is_some();
        let due: Vec<_> = self.look(|draft| {
            let channels = draft.channel_ids().into_iter().map(Section::Revoked);
            let sections = channels.chain(catalog::buckets(group).map(Section::Unpaid));
            sections.filter(|section| is_due(draft, section)).collect()
        });
        due.iter().try_for_each(|section| self.move_batch(store, *section))?;
        Ok(self.look(|draft| due.iter().any(|section| is_due(draft, section))))
    }

    /// If the record for an invoice is full, archives its notes now, so that the invoice need not wait for their turn.
    pub fn make_room_for_invoice(&self, hash: &Digest, msat: u64) -> Result<(), Error> {
        if self.look(|draft| receipts::check_room(draft, hash, msat)).is_err()
            && self.impairment().is_none()
            && let Some(store) = self.store.archive()
        {
            let bucket = Purpose::income(hash).bucket();
            self.move_expiring(store, bucket..bucket + 1)?;
            self.move_batch(store, Section::Unpaid(bucket))?;
        }
        Ok(())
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
        read(archive, &self.sealer, section, newest.as_slice(), |batch| match batch {
            Batch::Revoked(htlcs) => each(&htlcs),
            Batch::Unpaid(_) | Batch::Expiring(_) => ControlFlow::Continue(()),
        })
    }
}

/// Calls `each` with every authentic batch. If it never breaks, fails unless `named` and all before those were among them.
fn read(
    archive: Option<&dyn Archive>,
    sealer: &Sealer,
    section: Section,
    named: &[Link],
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
    for mut link in named.iter().copied().collect::<BTreeSet<_>>() {
        while flow.is_continue() && link != Link::default() {
            link = follows.remove(&link).ok_or_else(|| missing(&key))?;
        }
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

/// The sections that these records refer to.
pub(super) fn sections(node: &NodeState, all: &[Record]) -> Sections {
    let mut records = Records::new(node.clone());
    all.iter().for_each(|record| drop(records.set(record.clone())));
    let draft = Draft::new(&records, None, 0);
    Section::all(&draft)
}

pub(super) fn verify(store: &dyn GuardStore, sealer: &Sealer, sections: &Sections) -> Result<(), StoreError> {
    sections
        .iter()
        .try_for_each(|(section, named)| read(store.archive(), sealer, *section, named, |_| ControlFlow::Continue(())))
}

/// Those of the sections that have all their batches.
pub(super) fn whole(store: &dyn GuardStore, sealer: &Sealer, sections: &Sections) -> Result<Vec<Section>, StoreError> {
    let mut whole = vec![];
    for (section, named) in sections {
        match read(store.archive(), sealer, *section, named, |_| ControlFlow::Continue(())) {
            Ok(()) => whole.push(*section),
            Err(StoreError::Damaged(_)) => {}
            Err(outage) => return Err(outage),
        }
    }
    Ok(whole)
}

/// Returns the authentic batches in those of the sections that expire.
pub(super) fn expiring_batches(
    store: &dyn GuardStore,
    sealer: &Sealer,
    sections: &Sections,
) -> Result<BTreeSet<Link>, StoreError> {
    let mut links = BTreeSet::new();
    let Some(archive) = store.archive() else { return Ok(links) };
    for key in sections.keys().filter(|section| matches!(section, Section::Expiring { .. })).map(Section::key) {
        archive.read(&key, &mut |sealed| {
            if sealer.open::<Batch>(Kind::Batch(&key), sealed).is_ok() {
                links.insert(link_of(sealed));
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(links)
}

/// Replaces these sections of `to`.
pub(super) fn copy(from: &dyn GuardStore, to: &dyn GuardStore, sections: &Sections) -> Result<(), StoreError> {
    for key in sections.keys().map(Section::key) {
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
