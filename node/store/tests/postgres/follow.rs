//! A standby reads only what has changed, and ends up with what a cold load has.

use std::{collections::BTreeMap, sync::Arc};

use holdfast_model::{Batch, Caches, KvKey, KvWrite, Loaded, MonitorKey, MonitorWrite, Shelf, Store, Versions};
use holdfast_store::postgres::{PgCaches, PgFollower, PgStore};

use crate::{
    server::{NODE, Pair, Server, open},
    store::{kv_key, put},
};

type Updates = Vec<(u64, Vec<u8>)>;

#[derive(Debug, Default, PartialEq)]
struct Copied {
    monitors: BTreeMap<MonitorKey, (Vec<u8>, Updates)>,
    kv: BTreeMap<KvKey, Vec<u8>>,
    versions: Versions,
}

impl Copied {
    fn take(&mut self, Loaded { monitors, continued, kv, versions, .. }: Loaded) {
        self.monitors.retain(|key, _| versions.monitors.contains_key(key));
        self.monitors.extend(monitors.into_iter().map(|monitor| (monitor.key, (monitor.full, monitor.updates))));
        continued.into_iter().for_each(|(key, updates)| self.monitors.get_mut(&key).unwrap().1.extend(updates));
        self.kv.retain(|key, _| versions.shelves.get(&Shelf::of(key)) == self.versions.shelves.get(&Shelf::of(key)));
        self.kv.extend(kv);
        self.versions = versions;
    }
}

fn batch(monitors: Vec<MonitorWrite>, kv: Vec<KvWrite>) -> Batch {
    Batch { manager: Some(vec![1]), monitors, kv, ..Batch::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_follows_equals_a_cold_load() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (mut follower, mut copy) = (PgFollower::new(server.config()), Copied::default());
    let (mut newest, mut dice) = (BTreeMap::<MonitorKey, u64>::new(), 1u64);
    let mut roll = |sides: u64| {
        dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (dice >> 33) % sides
    };
    for step in 0..400u16 {
        let (key, bytes) = (MonitorKey([roll(4) as u8; 32]), step.to_be_bytes().to_vec());
        let monitor = match (newest.get(&key).copied(), roll(12)) {
            (Some(_), 0) => MonitorWrite::Archive { key },
            (Some(id), 3..) => MonitorWrite::Update { key, update_id: id + 1, bytes: bytes.clone() },
            // A block changes a monitor without an update.
            (id, _) => MonitorWrite::Full { key, update_id: id.unwrap_or(u64::from(step)), bytes: bytes.clone() },
        };
        match monitor {
            MonitorWrite::Full { update_id, .. } | MonitorWrite::Update { update_id, .. } => {
                newest.insert(key, update_id)
            }
            MonitorWrite::Archive { .. } => newest.remove(&key),
        };
        let name = ["", "a", "ba", "b", "é", "ü", "😀"][roll(7) as usize];
        let record = if roll(3) == 0 { KvWrite::Remove { key: kv_key(name) } } else { put(name, &bytes) };
        store.commit(&batch(vec![monitor], vec![record])).await.unwrap();
        match roll(6) {
            0 => copy.take(follower.changes(&copy.versions).await.unwrap().unwrap()),
            1 => copy.take(store.load_since(&copy.versions).await.unwrap()),
            _ => continue,
        }
        let mut cold = Copied::default();
        cold.take(store.load().await.unwrap());
        assert_eq!(copy, cold, "after step {step}");
        assert!(copy.kv.keys().all(|key| copy.versions.shelves.contains_key(&Shelf::of(key))));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changes_are_read() {
    let server = Server::quick().await;
    let (leadership, store) = open(&server.config()).await;
    let full = |id| MonitorWrite::Full { key: MonitorKey([id; 32]), update_id: 0, bytes: vec![id] };
    let update = |update_id| MonitorWrite::Update { key: MonitorKey([1; 32]), update_id, bytes: vec![7] };
    store.commit(&batch(vec![full(1), full(2), update(1)], vec![put("a", b"1"), put("b", b"2")])).await.unwrap();
    let mut follower = PgFollower::new(server.config());
    let known = follower.changes(&Versions::default()).await.unwrap().unwrap().versions;
    assert!(follower.changes(&known).await.unwrap().is_none());

    store.commit(&batch(vec![update(2)], vec![put("b", b"3")])).await.unwrap();
    let changes = follower.changes(&known).await.unwrap().unwrap();
    assert!(changes.monitors.is_empty());
    assert_eq!(changes.continued, [(MonitorKey([1; 32]), vec![(2, vec![7])])].into());
    assert_eq!(changes.kv, [(kv_key("b"), b"3".to_vec())].into());

    PgCaches::new(server.config(), leadership.term).store("graph", vec![1]).await.unwrap();
    assert!(follower.changes(&changes.versions).await.unwrap().unwrap().versions.caches.contains_key("graph"));

    // A repair by hand is no commit, but a takeover must not miss it.
    server.admin().await.batch_execute("UPDATE holdfast.monitors SET bytes = 'x' WHERE bytes = '\\x02'").await.unwrap();
    let repaired = store.load_since(&changes.versions).await.unwrap().monitors;
    assert_eq!(repaired.iter().map(|monitor| &monitor.full[..]).collect::<Vec<_>>(), [b"x"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_reads_only_the_chunks_that_are_new_or_were_damaged() {
    let server = Server::quick().await;
    let ((leadership, store), admin) = (open(&server.config()).await, server.admin().await);
    let mut manager: Vec<u8> = (0..50_000u32).flat_map(u32::to_be_bytes).collect();
    let full = MonitorWrite::Full { key: MonitorKey([1; 32]), update_id: 0, bytes: vec![1] };
    store.commit(&Batch { manager: Some(manager.clone()), ..batch(vec![full], vec![]) }).await.unwrap();
    let change = |to| format!("UPDATE holdfast.manager_chunk SET bytes = {to} WHERE get_byte(hash, 0) < 32");
    assert!(admin.execute(&change("'x'::bytea || bytes"), &[]).await.unwrap() > 0);
    let known = PgFollower::new(server.config()).changes(&Versions::default()).await.unwrap().unwrap().versions;
    admin.batch_execute(&change("substr(bytes, 2)")).await.unwrap();
    manager[1000] ^= 1;
    store.commit(&Batch { manager: Some(manager.clone()), ..Batch::default() }).await.unwrap();

    let (_, loaded) = PgStore::take_over(&server.config(), leadership.term, NODE, &known).await.unwrap();
    assert!(loaded.manager == Some(manager) && loaded.versions == store.load().await.unwrap().versions);
    let chunks = &loaded.versions.chunks;
    let kept = chunks.iter().filter(|(hash, new)| known.chunks.get(*hash).is_some_and(|old| Arc::ptr_eq(old, new)));
    assert!(kept.count() > chunks.len() / 2);
}

/// A promoted server may give the numbers of lost transactions to others.
#[tokio::test(flavor = "multi_thread")]
async fn p6_another_server_is_read_in_full() {
    let pair = Pair::of(Server::quick().await).await;
    let (_leadership, store) = open(&pair.config()).await;
    let full = MonitorWrite::Full { key: MonitorKey([1; 32]), update_id: 0, bytes: vec![1] };
    store.commit(&batch(vec![full], vec![put("a", b"1")])).await.unwrap();
    let known = store.load().await.unwrap().versions;
    pair.promote().await;
    let changes = PgFollower::new(pair.standby.config()).changes(&known).await.unwrap().unwrap();
    assert_eq!((changes.monitors.len(), changes.kv.len()), (1, 1));
}
