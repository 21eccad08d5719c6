//! A standby's copy of the stored node, so that a takeover reads only what has changed.
//!
//! A cold start is the same: a takeover with an empty copy. The channel manager stays encoded, because each commit changes
//! it, and LDK acts while it reads one. A [rehearsal](super::rehearsal) reads it instead.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
};

use bitcoin::Network;
use holdfast_gossip::cache::GossipCache;
use holdfast_lightning::ledger::{self, WarmJournal};
use holdfast_model::{Caches, KvKey, Loaded, Shelf, Versions};
use holdfast_signer_client::{PendingKeys, RemoteChannelSigner};
use holdfast_wallet::{WalletError, WarmWallet};

use super::{monitors::WarmMonitors, stored::Records};

/// It has no term, so it can neither sign, nor send, nor write.
#[derive(Default)]
pub struct Warm {
    versions: Versions,
    pub(super) keys: PendingKeys,
    pub(super) monitors: WarmMonitors<RemoteChannelSigner>,
    pub(super) kv: BTreeMap<KvKey, Vec<u8>>,
    pub(super) wallet: WarmWallet,
    /// Why there is no wallet.
    pub(super) wallet_error: Option<WalletError>,
    pub(super) journal: WarmJournal,
    pub(super) gossip: GossipCache,
}

impl Warm {
    /// The state of the store that it has.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Takes the monitors and records out of `loaded`, which must be the changes since [`Self::versions`]. Blocks. Damage
    /// is reported by the takeover.
    pub fn follow(&mut self, loaded: &mut Loaded) {
        self.monitors.follow(loaded, &self.keys);
        let before = mem::replace(&mut self.versions, mem::take(&mut loaded.versions));
        let changes = self.replace_shelves(&before, mem::take(&mut loaded.kv));
        let changes = changes.iter().map(|(key, old)| (key, old.as_deref(), self.kv.get(key).map(Vec::as_slice)));
        changes.clone().for_each(|(key, _, new)| self.journal.follow(key, new));
        self.wallet_error = self.wallet.follow(&self.kv, changes).err();
    }

    /// Reads the graph and the scores again, if the last [`Self::follow`] has shown that they changed. It can be cancelled.
    pub async fn follow_gossip(&mut self, caches: &dyn Caches, network: Network) {
        self.gossip.follow(caches, &self.versions, network).await;
    }

    /// What a takeover would report about this copy.
    pub fn damage(&self) -> Option<String> {
        self.monitors.damage().map(ToString::to_string).or(self.wallet_error.as_ref().map(ToString::to_string))
    }

    pub fn record(&self, key: &KvKey) -> Option<&[u8]> {
        self.kv.get(key).map(Vec::as_slice)
    }

    /// Returns the records that have changed, each with its former value.
    fn replace_shelves(&mut self, before: &Versions, mut new: Records) -> Vec<(KvKey, Option<Vec<u8>>)> {
        let mut stale: HashMap<&str, Vec<u8>> = HashMap::new();
        for (shelf, _) in before.shelves.iter().filter(|(shelf, was)| self.versions.shelves.get(*shelf) != Some(*was)) {
            stale.entry(&shelf.primary).or_default().push(shelf.last);
        }
        let mut changes = Vec::new();
        for (primary, lasts) in stale {
            let first = KvKey { primary: primary.to_owned(), secondary: String::new(), key: String::new() };
            let keys = self.kv.range(first..).map(|(key, _)| key).take_while(|key| key.primary == primary);
            let gone = keys.filter(|key| lasts.contains(&Shelf::last(key)) && !new.contains_key(*key));
            for key in gone.cloned().collect::<Vec<_>>() {
                changes.extend(self.kv.remove_entry(&key).map(|(key, old)| (key, Some(old))));
            }
        }
        new.retain(|key, value| self.kv.get(key) != Some(&*value));
        changes.extend(new.into_iter().map(|(key, value)| (key.clone(), self.kv.insert(key, value))));
        changes
    }

    /// A copy of the records that are parsed at the start: all but the many about the wallet's transactions.
    pub(super) fn few_records(&self) -> Records {
        let is_few = |key: &KvKey| ![WarmWallet::NAMESPACE, ledger::TRANSACTIONS].contains(&key.primary.as_str());
        self.kv.iter().filter(|(key, _)| is_few(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_copy_of_the_records_follows_writes_and_removals(
            rounds in vec(vec(("[ab]", "x?", "[0-2é]{0,2}", any::<Option<u8>>()), 0..8), 1..8),
        ) {
            let (mut warm, mut stored, mut writes) = (Warm::default(), BTreeMap::new(), HashMap::<Shelf, u32>::new());
            for round in rounds {
                for (primary, secondary, key, value) in round {
                    let key = KvKey { primary, secondary, key };
                    *writes.entry(Shelf::of(&key)).or_default() += 1;
                    match value {
                        Some(value) => stored.insert(key, vec![value]),
                        None => stored.remove(&key),
                    };
                }
                let mut loaded = Loaded::default();
                for (key, value) in &stored {
                    let (shelf, version) = (Shelf::of(key), writes[&Shelf::of(key)].to_string());
                    if warm.versions().shelves.get(&shelf) != Some(&version) {
                        loaded.kv.insert(key.clone(), value.clone());
                    }
                    loaded.versions.shelves.insert(shelf, version);
                }
                warm.follow(&mut loaded);
                prop_assert_eq!(&warm.kv, &stored);
            }
        }
    }
}
