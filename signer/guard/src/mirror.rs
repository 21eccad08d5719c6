//! A watchtower's own copy of the archived HTLCs, so that a penalty takes every output while the guard's Postgres is down.
//!
//! The batches are as authentic as in the archive. A copy that is lost or damaged is made anew at the next start.

use std::{
    collections::{BTreeMap, HashMap},
    fs::DirBuilder,
    ops::ControlFlow,
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
};

use holdfast_signer_rules::{
    archive::{Batch, Link, Section},
    spending::Books,
};
use parking_lot::Mutex;

use super::{
    Guard,
    archive::{link_of, missing},
    embedded::Files,
    seal::Kind,
    store::{Archive, StoreError},
};

pub(super) struct Mirror {
    folder: PathBuf,
    pub(super) files: Files,
    /// For each section, the batch up to which this process has found the copy complete.
    complete: Mutex<BTreeMap<Section, Link>>,
}

impl Guard {
    /// Keeps a copy of the archived HTLCs in this folder. Only the first call has an effect.
    pub fn mirror_in(&self, folder: PathBuf) {
        self.mirror.get_or_init(|| Mirror { files: Files::new(folder.clone()), folder, complete: Mutex::default() });
    }

    pub fn has_mirror(&self) -> bool {
        self.mirror.get().is_some()
    }

    /// Copies the batches that any signer has archived since the last call, and deletes those of ended channels.
    pub fn update_mirror(&self) -> Result<(), StoreError> {
        let (Some(mirror), Some(archive)) = (self.mirror.get(), self.store.archive()) else { return Ok(()) };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&mirror.folder);
        created.map_err(|error| StoreError::Unavailable(format!("{}: {error}", mirror.folder.display())))?;
        let sections: Vec<_> = self.look(|draft| {
            let sections = draft.channel_ids().into_iter().map(Section::Revoked);
            sections.map(|section| (section, section.newest(draft).unwrap_or_default())).collect()
        });
        let mut complete = mirror.complete.lock();
        let mut result = Ok(());
        for (section, newest) in sections {
            let copied = match complete.remove(&section) {
                Some(known) if known == newest => Ok(()),
                _ if newest == Link::default() => mirror.files.delete(&section.key()),
                known => self.copy_batches(archive, &mirror.files, &section.key(), newest, known),
            };
            match copied {
                Ok(()) => _ = complete.insert(section, newest),
                // One damaged section must not leave the other channels without a copy.
                Err(damage @ StoreError::Damaged(_)) => result = Err(damage),
                Err(outage) => return Err(outage),
            }
        }
        result
    }

    /// Follows the links back from `newest` to `known`. Without that, it first reads which batches the copy has.
    fn copy_batches(
        &self,
        from: &dyn Archive,
        to: &Files,
        key: &[u8],
        newest: Link,
        known: Option<Link>,
    ) -> Result<(), StoreError> {
        let before = |sealed: &[u8]| Some(Link(self.sealer.open::<Batch>(Kind::Batch(key), sealed).ok()?.number));
        let mut present = HashMap::new();
        if known.is_none() {
            to.read(key, &mut |sealed| {
                present.extend(before(sealed).map(|before| (link_of(sealed), before)));
                ControlFlow::Continue(())
            })?;
        }
        let mut link = newest;
        while link != Link::default() && Some(link) != known {
            if let Some(before) = present.remove(&link) {
                link = before;
                continue;
            }
            let sealed = from.find(key, link)?.filter(|sealed| link_of(sealed) == link).ok_or_else(|| missing(key))?;
            link = before(&sealed).ok_or_else(|| missing(key))?;
            to.add(key, &[sealed])?;
        }
        Ok(())
    }
}
