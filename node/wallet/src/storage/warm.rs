//! Reads the stored wallet, and keeps a standby's copy of it current.

use std::mem;

use bdk_wallet::{
    ChangeSet, LoadError, LoadMismatch,
    chain::{DescriptorExt, Merge, TxUpdate},
    descriptor::ExtendedDescriptor,
};
use bitcoin::Network;
use holdfast_model::KvKey;

use crate::{
    addresses::scripts::KEYCHAINS,
    storage::{
        records::{NAMESPACE, Records},
        remains::Remains,
    },
    transactions::graph::Graph,
    wallet::WalletError,
};

/// The wallet as the database has it. It writes nothing.
#[derive(Default)]
pub struct WarmWallet(Option<(Graph, Records)>);

/// A record's value before and after a change.
pub type Change<'a> = (&'a KvKey, Option<&'a [u8]>, Option<&'a [u8]>);

impl WarmWallet {
    /// The namespace of its records.
    pub const NAMESPACE: &str = NAMESPACE;

    /// Applies the `changes`, after which the database has `all`. Reads all of them again if a change is no addition, as after
    /// a restore, or when transactions have settled. After an error it is empty.
    pub fn follow<'a>(
        &mut self,
        all: impl IntoIterator<Item = (&'a KvKey, &'a Vec<u8>)> + Copy,
        changes: impl IntoIterator<Item = Change<'a>>,
    ) -> Result<(), WalletError> {
        let mut changes = changes.into_iter().filter(|(key, ..)| key.primary == NAMESPACE).peekable();
        let continues = match &mut self.0 {
            Some(_) if changes.peek().is_none() => true,
            Some((wallet, records)) if !records.is_old() => {
                additions(changes).and_then(|new| add(wallet, new)).is_some()
            }
            _ => false,
        };
        if !continues {
            let before = self.0.take().map(|(wallet, _)| wallet);
            let Some((records, whole)) = Records::load(all)? else { return Ok(()) };
            self.0 = Some((Graph::load(whole, Remains::load(all)?, before)?, records));
        }
        Ok(())
    }

    /// `None` for a new node. Fails unless the wallet has these descriptors.
    pub(crate) fn of(
        self,
        descriptors: &[ExtendedDescriptor; 2],
        network: Network,
    ) -> Result<Option<(Graph, Records)>, WalletError> {
        let Some((wallet, _)) = &self.0 else { return Ok(None) };
        let mismatch = |mismatch| Err(Box::new(LoadError::Mismatch(mismatch)).into());
        if wallet.network() != network {
            return mismatch(LoadMismatch::Network { loaded: wallet.network(), expected: network });
        }
        for (keychain, expected) in KEYCHAINS.into_iter().zip(descriptors) {
            let loaded = wallet.scripts().branch(keychain);
            if loaded.id != expected.descriptor_id() {
                let [loaded, expected] = [&loaded.descriptor, expected].map(|it| Some(Box::new(it.clone())));
                return mismatch(LoadMismatch::Descriptor { keychain, loaded, expected });
            }
        }
        Ok(self.0)
    }
}

/// What the changes add. `None` if they take away anything but a promise or a block, or concern settled transactions.
fn additions<'a>(changes: impl Iterator<Item = Change<'a>>) -> Option<ChangeSet> {
    let parse = |bytes: Option<&[u8]>| bytes.map_or(Some(ChangeSet::default()), |it| serde_json::from_slice(it).ok());
    let mut all = ChangeSet::default();
    for (key, old, new) in changes {
        if Remains::has(key) {
            return None;
        }
        let (mut old, mut new): (ChangeSet, ChangeSet) = (parse(old)?, parse(new)?);
        for coin in mem::take(&mut old.locked_outpoints.outpoints).into_keys() {
            new.locked_outpoints.outpoints.entry(coin).or_insert(false);
        }
        for height in mem::take(&mut old.local_chain.blocks).into_keys() {
            new.local_chain.blocks.entry(height).or_insert(None);
        }
        // A merge keeps the greater index or time.
        let mut both = new.clone();
        both.merge(old);
        (both == new).then(|| all.merge(new))?;
    }
    Some(all)
}

/// After `None`, the wallet is half changed.
fn add(wallet: &mut Graph, new: ChangeSet) -> Option<()> {
    // Names every field, so that this does not compile if a new version of the library adds one.
    let ChangeSet { descriptor: _, change_descriptor: _, network: _, local_chain, tx_graph, indexer, locked_outpoints } =
        new;
    for keychain in KEYCHAINS {
        if let Some(last) = indexer.last_revealed.get(&wallet.scripts().branch(keychain).id) {
            wallet.scripts_mut().reveal_to(keychain, *last);
        }
    }
    for (coin, is_locked) in locked_outpoints.outpoints {
        if is_locked { wallet.lock_outpoint(coin) } else { wallet.unlock_outpoint(coin) }
    }
    if !local_chain.is_empty() || !tx_graph.is_empty() {
        let mut tx_update = TxUpdate::default();
        tx_update.txs.extend(tx_graph.txs);
        tx_update.txouts = tx_graph.txouts;
        tx_update.anchors = tx_graph.anchors;
        tx_update.seen_ats.extend(tx_graph.first_seen.into_iter().chain(tx_graph.last_seen));
        tx_update.evicted_ats.extend(tx_graph.last_evicted);
        wallet.apply_stored(local_chain, tx_update).ok()?;
    }
    // The database has all of it already.
    wallet.take_staged();
    Some(())
}

#[cfg(test)]
mod tests;
