//! Lets the guard continue after the store has lost records.
//!
//! After a loss, nobody knows what was signed for the channels that were open. So the signer signs no further state for
//! them, and they can only be closed. Their HTLCs cover no payment, and earlier orders count as carried out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use holdfast_signer_rules::channel::ChannelState;
use zeroize::Zeroizing;

use super::{
    archive,
    journal::{self, Entry},
    records::Record,
    seal::{Kind, Mac, Sealer, mac_of},
    store::{GuardStore, Name, StoreError},
    writer::begin,
};

/// After an accepted loss, commit numbers continue at the next multiple of this, so that marks of lost commits are
/// recognised.
const BEGINNING: u64 = 1 << 40;

/// How many losses were accepted before a commit.
pub(super) fn accepted(number: u64) -> u64 {
    number / BEGINNING
}

/// Marks every channel as lost, including those that only the journal mentions, and continues from there. `seen` is a
/// mark of a commit that the store has lost, if there is one. Returns the number of channels.
pub fn accept_loss(store: &dyn GuardStore, key: &Zeroizing<[u8; 32]>, seen: &[u8]) -> Result<usize, StoreError> {
    let sealer = Sealer::new(key)?;
    let seen = sealer.open::<Mac>(Kind::Mark, seen).map_or(0, |mark| mark.number);
    let changes = store.read(0)?;
    let Some((newest, page)) = changes.newest else { return Err(StoreError::Damaged("journal: is empty".into())) };
    let mentioned = journal::channels(store, &sealer)?.into_iter();
    let mut channels: BTreeMap<_, _> = mentioned.map(|keys_id| (keys_id, ChannelState::default())).collect();
    let (mut node, mut others) = (None, Vec::new());
    for (name, sealed) in changes.records {
        match (name, Record::open(&sealer, name, &sealed)) {
            (_, Ok((Record::Channel(keys_id, channel), _))) => drop(channels.insert(keys_id, (*channel).clone())),
            (Name::Node, Ok((record, _))) => node = Some(record),
            // Their rejections may be among the lost commits.
            (Name::Waiting(page), _) => others.push(Record::Waiting(page, Arc::default())),
            // Their sums may be among the lost commits.
            (Name::Grants(record), _) => others.push(Record::Grants(record, Arc::default())),
            (_, Ok((Record::Purses(purses), _))) => others.push(Record::Purses(Arc::new(purses.without_grants()))),
            (_, Ok((record, _))) => others.push(record),
            // The record itself is damaged.
            (Name::Channel(keys_id), Err(_)) => drop(channels.insert(keys_id, ChannelState::default())),
            (Name::Node, Err(error)) => return Err(error),
            (Name::Orders(bucket), Err(_)) => others.push(Record::Orders(bucket, Arc::default())),
            (Name::Spending, Err(_)) => others.push(Record::Spending(Arc::default())),
            (Name::Revoked(keys_id, page), Err(_)) => others.push(Record::Revoked(keys_id, page, Arc::default())),
            (Name::Purses, Err(_)) => others.push(Record::Purses(Arc::default())),
            (Name::Lives(record), Err(_)) => others.push(Record::Lives(record, Arc::default())),
            (Name::Catalog(record), Err(_)) => others.push(Record::Catalog(record, Arc::default())),
            (Name::Totals, Err(_)) => others.push(Record::Totals(Arc::default())),
            (Name::Chain, Err(_)) => others.push(Record::Chain(Arc::default())),
        }
    }
    let node = node.ok_or_else(|| StoreError::Damaged("node: is missing".into()))?;
    // The check for missing batches begins anew only in the sections that have lost some.
    let mut kept = holdfast_signer_rules::archive::notes(&[]);
    let mut existing = BTreeSet::new();
    if let Record::Node(node) = &node {
        let known = channels.iter().map(|(keys_id, channel)| Record::Channel(*keys_id, Arc::new(channel.clone())));
        let sections = archive::sections(node, &known.chain(others.iter().cloned()).collect::<Vec<_>>());
        kept = holdfast_signer_rules::archive::notes(&archive::whole(store, &sealer, &sections)?);
        existing = archive::expiring_batches(store, &sealer, &sections)?;
    }
    for record in &mut others {
        match record {
            Record::Orders(_, orders) => Arc::make_mut(orders).use_up(&kept),
            Record::Lives(_, lives) => Arc::make_mut(lives).lose(),
            Record::Catalog(_, catalog) => Arc::make_mut(catalog).lose(|place| existing.contains(&place.link)),
            _ => {}
        }
    }
    let lost = channels.into_iter().map(|(keys_id, mut channel)| {
        (channel.lost, channel.ledger.backed) = (true, false);
        Record::Channel(keys_id, Arc::new(channel))
    });
    let count = lost.len();
    let records: Vec<_> = [node].into_iter().chain(lost).chain(others).collect();
    let page_before = mac_of(&page).copied().unwrap_or_default();
    let entry = Entry::of_command("accept-loss");
    let number = (newest.max(seen) / BEGINNING + 1) * BEGINNING;
    let commit = begin(&sealer, newest, number, page_before, &records, vec![entry])?;
    match store.append(&commit)? {
        true => Ok(count),
        false => Err(StoreError::Unavailable("a signer is using it: stop all signers first".into())),
    }
}
