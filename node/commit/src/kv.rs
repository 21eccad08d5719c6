//! LDK's key-value store on top of the commit queue. Its small records are committed together with whatever else is
//! waiting.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use holdfast_model::{KvKey, KvWrite};
use lightning::{io, util::persist::KVStoreSync};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::queue::CommitQueue;

/// Writes can be read immediately, and are durable with the next commit.
pub struct BufferedKv {
    queue: Arc<CommitQueue>,
    records: Mutex<BTreeMap<KvKey, Vec<u8>>>,
    /// Signals the writes to each namespace that somebody has waited for.
    awaited: Mutex<BTreeMap<&'static str, watch::Sender<()>>>,
}

impl BufferedKv {
    /// `records` is the store's content at the start.
    pub fn new(queue: Arc<CommitQueue>, records: impl IntoIterator<Item = (KvKey, Vec<u8>)>) -> Self {
        Self::with_sorted(queue, records.into_iter().collect())
    }

    pub fn with_sorted(queue: Arc<CommitQueue>, records: BTreeMap<KvKey, Vec<u8>>) -> Self {
        Self { queue, records: Mutex::new(records), awaited: Mutex::default() }
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<Vec<u8>> {
        self.records().get(&kv_key(namespace, "", name)).cloned()
    }

    pub fn put(&self, namespace: &str, name: &str, value: Vec<u8>) {
        self.put_at(kv_key(namespace, "", name), value);
    }

    /// Like [`Self::put`], but requests no commit. The next one comes within a second.
    pub fn stage(&self, namespace: &str, name: &str, value: Vec<u8>) {
        self.stage_at(kv_key(namespace, "", name), value);
    }

    pub fn delete(&self, namespace: &str, name: &str) {
        self.delete_at(kv_key(namespace, "", name));
    }

    /// Like [`Self::delete`], but requests no commit. The next one comes within a second.
    pub fn stage_delete(&self, namespace: &str, name: &str) {
        self.stage_delete_at(kv_key(namespace, "", name));
    }

    /// The names of a namespace's records, in order.
    pub fn names(&self, namespace: &str) -> Vec<String> {
        self.names_in(namespace, "")
    }

    /// Waits until the namespace has a record whose name `is_awaited` accepts. It need not be committed yet.
    pub async fn until_any(&self, namespace: &'static str, is_awaited: impl Fn(&str) -> bool) {
        let mut written = self.awaited.lock().entry(namespace).or_default().subscribe();
        while !self.names(namespace).iter().any(|name| is_awaited(name)) {
            // Cannot fail: we keep the sender.
            let _ = written.changed().await;
        }
    }

    /// Up to `limit` records of a namespace, in order, whose names follow `after`.
    pub fn page(&self, primary: &str, secondary: &str, after: Option<&str>, limit: usize) -> Vec<(String, Vec<u8>)> {
        let first = match after {
            None => Bound::Included(kv_key(primary, secondary, "")),
            Some(name) => Bound::Excluded(kv_key(primary, secondary, name)),
        };
        let records = self.records();
        let same = records.range((first, Bound::Unbounded));
        let same = same.take_while(|(key, _)| key.primary == primary && key.secondary == secondary);
        same.take(limit).map(|(key, value)| (key.key.clone(), value.clone())).collect()
    }

    fn put_at(&self, key: KvKey, value: Vec<u8>) {
        self.stage_at(key, value);
        self.queue.wake();
    }

    fn stage_at(&self, key: KvKey, value: Vec<u8>) {
        // Pushed under the lock, so that the store sees two writes of one key in the same order as readers here.
        let mut records = self.records();
        records.insert(key.clone(), value.clone());
        if let Some(written) = self.awaited.lock().get(key.primary.as_str()) {
            written.send_replace(());
        }
        self.queue.pending().kv.push(KvWrite::Put { key, value });
    }

    fn delete_at(&self, key: KvKey) {
        if self.stage_delete_at(key) {
            self.queue.wake();
        }
    }

    /// Returns whether the record existed.
    fn stage_delete_at(&self, key: KvKey) -> bool {
        let mut records = self.records();
        let existed = records.remove(&key).is_some();
        if existed {
            self.queue.pending().kv.push(KvWrite::Remove { key });
        }
        existed
    }

    fn names_in(&self, primary: &str, secondary: &str) -> Vec<String> {
        let first = kv_key(primary, secondary, "");
        let same = |key: &KvKey| key.primary == primary && key.secondary == secondary;
        let records = self.records();
        records.range(first..).map(|(key, _)| key).take_while(|key| same(key)).map(|key| key.key.clone()).collect()
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<KvKey, Vec<u8>>> {
        self.records.lock()
    }
}

impl KVStoreSync for BufferedKv {
    fn read(&self, primary: &str, secondary: &str, key: &str) -> Result<Vec<u8>, io::Error> {
        self.records()
            .get(&kv_key(primary, secondary, key))
            .cloned()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such record"))
    }

    fn write(&self, primary: &str, secondary: &str, key: &str, value: Vec<u8>) -> Result<(), io::Error> {
        self.put_at(kv_key(primary, secondary, key), value);
        Ok(())
    }

    fn remove(&self, primary: &str, secondary: &str, key: &str, _lazy: bool) -> Result<(), io::Error> {
        self.delete_at(kv_key(primary, secondary, key));
        Ok(())
    }

    fn list(&self, primary: &str, secondary: &str) -> Result<Vec<String>, io::Error> {
        Ok(self.names_in(primary, secondary))
    }
}

fn kv_key(primary: &str, secondary: &str, key: &str) -> KvKey {
    KvKey { primary: primary.to_owned(), secondary: secondary.to_owned(), key: key.to_owned() }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_wait_ends_with_the_first_awaited_record_of_its_namespace() {
        let kv = BufferedKv::new(Arc::default(), []);
        let wait = || kv.until_any("a", |name| name != "old").boxed();
        let mut first = wait();
        for (namespace, name) in [("b", "new"), ("a", "old")] {
            kv.put(namespace, name, vec![]);
            assert!((&mut first).now_or_never().is_none());
        }
        kv.stage("a", "new", vec![]);
        assert!(first.now_or_never().is_some() && wait().now_or_never().is_some());
    }

    #[test]
    fn a_namespace_lists_only_its_own_keys() {
        let kv = BufferedKv::new(Arc::default(), []);
        for (primary, secondary, key) in
            [("a", "", "1"), ("a", "x", "2"), ("a", "x", "3"), ("a", "y", "4"), ("b", "", "5")]
        {
            kv.write(primary, secondary, key, vec![]).unwrap();
        }
        assert_eq!(kv.list("a", "x").unwrap(), ["2", "3"]);
        assert_eq!(kv.list("a", "").unwrap(), ["1"]);
        kv.remove("a", "x", "2", false).unwrap();
        assert_eq!(kv.list("a", "x").unwrap(), ["3"]);
        assert_eq!(kv.read("a", "x", "2").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn every_change_is_queued_in_order() {
        let queue = Arc::<CommitQueue>::default();
        let kv = BufferedKv::new(queue.clone(), []);
        kv.write("a", "", "k", vec![1]).unwrap();
        kv.write("a", "", "k", vec![2]).unwrap();
        kv.remove("a", "", "k", false).unwrap();
        kv.remove("a", "", "never", false).unwrap();
        let key = kv_key("a", "", "k");
        let want = [
            KvWrite::Put { key: key.clone(), value: vec![1] },
            KvWrite::Put { key: key.clone(), value: vec![2] },
            KvWrite::Remove { key },
        ];
        assert_eq!(queue.pending().kv, want);
    }
}
