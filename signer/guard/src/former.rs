//! Reads the guard of earlier versions, `guard.redb`, and converts it to the current format.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc};

use holdfast_signer_rules::{
    channel::{ChannelState, Counterparty, Funding, Holder, Point},
    node::NodeState,
    term::TermState,
};
use redb::{Builder, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use zeroize::Zeroizing;

use super::{
    embedded::EmbeddedStore,
    records::Record,
    seal::{Kind, Mac, Opened, Sealer},
    store::{GuardStore, Name, StoreError},
    writer::begin,
};

const RECORDS: TableDefinition<&[u8], (u64, &[u8])> = TableDefinition::new("records");

/// A channel's record in formats 1 and 2.
#[derive(Deserialize)]
struct FormerChannel {
    fundings: Vec<Funding>,
    counterparty: Counterparty,
    holder: Holder,
    close_signed: bool,
}

/// Moves the guard from the file `former` to the new store `folder`, if there is such a file. A crash leaves either the
/// file or the complete store.
pub fn upgrade(
    former: &Path,
    folder: &Path,
    key: &Zeroizing<[u8; 32]>,
    node_id: Point,
    network: &str,
) -> Result<(), StoreError> {
    let failed = |error: &dyn std::fmt::Display| StoreError::Unavailable(format!("{}: {error}", former.display()));
    if folder.exists() {
        // The crash came after the new store was complete.
        return match fs::remove_file(former) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(&error)),
            _ => Ok(()),
        };
    }
    if !former.exists() {
        return Ok(());
    }
    // Its lock keeps an earlier version of the program out.
    let database = Builder::new().open(former).map_err(|error| failed(&error))?;
    let (term, channels) = read(&database, &Sealer::new(key)?)?;
    let count = channels.len();
    let node = NodeState { term, ..NodeState::new(node_id, network.to_owned()) };
    let mut records = vec![Record::Node(Arc::new(node))];
    records.extend(channels.into_iter().map(|(keys_id, channel)| Record::Channel(keys_id, Arc::new(channel))));
    let commit = begin(&Sealer::new(key)?, 0, 1, Mac::default(), &records, vec![])?;
    let unfinished = folder.with_extension("unfinished");
    match fs::remove_dir_all(&unfinished) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(&error)),
        _ => {}
    }
    EmbeddedStore::create(&unfinished)?.append(&commit)?;
    fs::rename(&unfinished, folder).map_err(|error| failed(&error))?;
    super::embedded::sync_folder(folder).map_err(|error| failed(&error))?;
    fs::remove_file(former).map_err(|error| failed(&error))?;
    tracing::info!(channels = count, "the guard now has this version's format");
    Ok(())
}

type Former = (TermState, BTreeMap<[u8; 32], ChannelState>);

fn read(database: &impl ReadableDatabase, sealer: &Sealer) -> Result<Former, StoreError> {
    let entries = || -> Result<Vec<_>, redb::Error> {
        let table = database.begin_read()?.open_table(RECORDS)?;
        let entries = table.iter()?.map(|entry| {
            let (key, value) = entry?;
            Ok((key.value().to_vec(), value.value().1.to_vec()))
        });
        entries.collect()
    };
    let entries = entries().map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let (mut term, mut channels, mut formats) = (None, BTreeMap::new(), Vec::new());
    for (key, sealed) in entries {
        let format = sealed.first().copied().unwrap_or(0);
        if format != 1 && format != 2 {
            return Err(StoreError::Damaged("was written by another version of the program".into()));
        }
        formats.push(format);
        if key == b"term" {
            let Opened { content, .. } = sealer.open_format(format, Kind::Record(&Name::Node), &sealed)?;
            term = Some((format, content));
        } else {
            let name = Name::from_key(&key)?;
            let Opened { content, .. } = sealer.open_format::<FormerChannel>(format, Kind::Record(&name), &sealed)?;
            let FormerChannel { fundings, counterparty, holder, close_signed } = content;
            let channel = ChannelState { fundings, counterparty, holder, close_signed, ..ChannelState::default() };
            if let Name::Channel(keys_id) = name {
                channels.insert(keys_id, channel);
            }
        }
    }
    match term {
        // Format 2 replaced all records of format 1 in one commit, so none can be older than the rest.
        Some((2, _)) if formats.contains(&1) => {
            Err(StoreError::Damaged("is older than the rest: somebody restored an old copy".into()))
        }
        Some((_, term)) => Ok((term, channels)),
        None if channels.is_empty() => Ok((TermState::default(), channels)),
        // The term was recorded before any channel. Without it, an old leader could announce itself again (P8).
        None => Err(StoreError::Damaged("term: is missing, although there are channels".into())),
    }
}
