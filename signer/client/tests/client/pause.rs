//! An operator pauses signing, or does not allow a payment, while a plain LDK node has a channel.

use std::{
    pin::pin,
    task::{Context, Waker},
};

use holdfast_signer_client::RemoteKeys;
use lightning::sign::KeysManager;
use prometheus_client::{encoding::text, registry::Registry};

use super::{
    node::{Node, Pair},
    signer::{InProcess, keys},
};

fn open(keys: &RemoteKeys) -> Pair<RemoteKeys, KeysManager> {
    let theirs = KeysManager::new(&[9; 32], 0, 0, true);
    let mut pair = Pair::new(Node::new(keys.clone(), false), Node::new(theirs, false));
    pair.open(1_000_000, 400_000_000);
    pair
}

#[test]
fn payments_wait_for_the_end_of_a_pause() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let mut pair = open(&keys);
    let (a, b) = (pair.a.id(), pair.b.id());
    assert!(!keys.take_deferred());
    let mut deferred = pin!(keys.until_deferred());
    let mut context = Context::from_waker(Waker::noop());
    assert!(deferred.as_mut().poll(&mut context).is_pending());
    signer.pause(true);
    assert_eq!(keys.paused_by().unwrap().as_deref(), Some("alice"));
    pair.b.pay(a, 1_000_000);
    pair.a.pay(b, 2_000_000);
    // LDK would wait under its locks if a call did.
    pair.settle();
    assert_eq!((pair.a.seen.sent, pair.b.seen.sent), (0, 0));
    assert!(deferred.poll(&mut context).is_ready());
    assert!(keys.take_deferred());
    assert!(!keys.take_deferred(), "reported once");
    pair.a.manager.signer_unblocked(None);
    pair.settle();
    assert!(keys.take_deferred(), "the pause is not over");

    signer.pause(false);
    assert_eq!(keys.paused_by(), Ok(None));
    pair.a.manager.signer_unblocked(None);
    pair.settle();
    assert_eq!((pair.a.seen.sent, pair.b.seen.sent), (1, 1));
    assert!(!keys.take_deferred());
    assert!(pair.a.seen.closed.is_empty() && pair.b.seen.closed.is_empty());
}

#[test]
fn a_pause_never_stops_a_force_close() {
    let signer = InProcess::new();
    let pair = open(&keys(&signer));
    let channel = pair.a.manager.list_channels()[0].channel_id;
    pair.a.mempool.take();
    signer.pause(true);
    pair.a.manager.force_close_broadcasting_latest_txn(&channel, &pair.b.id(), "paused".into()).unwrap();
    assert_eq!(pair.a.mempool.take().len(), 1);
}

#[test]
fn p6_a_force_close_waits_until_the_peers_were_heard() {
    let keys = keys(&InProcess::new());
    let pair = open(&keys);
    let channel = pair.a.manager.list_channels()[0].channel_id;
    pair.a.mempool.take();
    keys.set_awaits_peers(true);
    pair.a.manager.force_close_broadcasting_latest_txn(&channel, &pair.b.id(), "expired".into()).unwrap();
    assert!(pair.a.mempool.take().is_empty() && keys.take_deferred());
    keys.set_awaits_peers(false);
    pair.a.monitors.signer_unblocked(None);
    assert_eq!(pair.a.mempool.take().len(), 1);
}

#[test]
fn a_refused_payment_leaves_when_the_operator_allows_it() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let mut registry = Registry::default();
    keys.metrics().register(&mut registry);
    let mut pair = open(&keys);
    signer.allow(0);
    let b = pair.b.id();
    pair.a.pay(b, 2_000_000);
    pair.settle();
    assert_eq!(pair.a.seen.sent, 0);
    assert!(keys.take_deferred());
    pair.a.manager.signer_unblocked(None);
    pair.settle();
    assert!(keys.take_deferred(), "it is still refused");
    let mut metrics = String::new();
    text::encode(&mut metrics, &registry).unwrap();
    let refusals = r#"signer_client_refusals_total{call="sign-counterparty-commitment",rule="payment-covered"}"#;
    assert!(metrics.contains(refusals), "{metrics}");

    signer.allow(1_000_000);
    pair.a.manager.signer_unblocked(None);
    pair.settle();
    assert_eq!((pair.a.seen.sent, pair.a.seen.failed), (1, 0));
    assert!(!keys.take_deferred());
    assert!(pair.a.seen.closed.is_empty() && pair.b.seen.closed.is_empty());
}
