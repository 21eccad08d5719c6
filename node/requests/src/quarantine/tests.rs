use bitcoin::secp256k1::{Secp256k1, SecretKey};
use lightning::ln::channelmanager::PaymentId;
use tokio::time::timeout;

use super::*;

const PAYMENT: Suspect = Suspect::Payment([1; 32]);
const REQUEST: Suspect = Suspect::Request([2; 32]);

fn peer(number: u8) -> PublicKey {
    SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::signing_only())
}

/// The first nine peers have a channel.
fn leader(kv: &Arc<BufferedKv>, term: u64) -> Quarantine {
    let relation =
        |id: &PublicKey| if (1..10).any(|n| peer(n) == *id) { Relation::Channel } else { Relation::NoChannel };
    Quarantine::load(kv.clone(), term, NodeMetrics::default(), relation)
}

/// The store after leaders have crashed with these suspects, from term 1 on.
fn after(crashes: &[Vec<Suspect>]) -> Arc<BufferedKv> {
    let record = |(term, suspects): (u64, &Vec<Suspect>)| {
        Crash { term, unix_s: unix_now(), cause: "a panic".into(), suspects: suspects.clone(), in_trial: false }
            .record()
    };
    Arc::new(BufferedKv::new(Arc::default(), (1..).zip(crashes).map(record)))
}

fn names(quarantine: &Quarantine) -> Vec<String> {
    quarantine.describe().entries.into_iter().map(|entry| entry.name).collect()
}

#[tokio::test(start_paused = true)]
async fn p9_each_group_is_admitted_alone_and_then_everybody() {
    let suspects = vec![Suspect::Peer(peer(1)), Suspect::Peer(peer(2))];
    let quarantine = leader(&after(&[suspects.clone(), suspects]), 3);
    let admitted = || [1, 2, 3].map(|number| quarantine.admits(peer(number), Relation::Channel));
    assert!(quarantine.describe().searching && quarantine.distrusts_stored_htlcs());
    assert!(matches!(quarantine.must_admit(&REQUEST), Err(Error::Unavailable { .. })));
    assert_eq!(admitted(), [true, false, false]);
    quarantine.changed().await;
    assert_eq!(admitted(), [false, true, false]);
    quarantine.changed().await;
    assert_eq!(admitted(), [true; 3]);
    assert_eq!(quarantine.describe(), v1::Quarantine::default());
}

#[test]
fn p9_strangers_cannot_escape_with_new_identities() {
    let quarantine = leader(&after(&[100, 101, 102].map(|number| vec![Suspect::Peer(peer(number))])), 4);
    assert_eq!(names(&quarantine), ["strangers"]);
    assert!(!quarantine.admits(peer(103), Relation::Opening) && quarantine.admits(peer(1), Relation::Channel));
}

#[test]
fn p9_a_payment_stays_held_until_its_parked_events_are_handled() {
    let locked = &CommitLock::for_test();
    let kv = after(&vec![vec![PAYMENT]; 3]);
    let event = Event::PaymentFailed { payment_id: PaymentId([1; 32]), payment_hash: None, reason: None };
    let first = leader(&kv, 4);
    assert!(first.parks(locked, &PAYMENT, &event) && !first.parks(locked, &Suspect::Payment([9; 32]), &event));
    assert!(matches!(first.must_admit(&PAYMENT), Err(Error::Refused { .. })));

    let next = leader(&kv, 5);
    assert!(next.unpark(locked).is_empty() && !next.distrusts_stored_htlcs());
    next.release(&PAYMENT.to_string()).unwrap();
    assert!(next.holds(&PAYMENT), "the driver would pay it again");
    assert_eq!(next.unpark(locked), [(PAYMENT, event)]);
    assert!(!next.holds(&PAYMENT) && names(&leader(&kv, 6)).is_empty());
}

#[test]
fn p9_without_a_cause_everything_waits_but_operators_and_the_books() {
    let locked = &CommitLock::for_test();
    let quarantine = leader(&after(&vec![vec![]; 3]), 4);
    assert_eq!(names(&quarantine), ["all"]);
    assert!(!quarantine.admits(peer(1), Relation::Channel) && quarantine.holds(&Suspect::Task("gossip".into())));
    let event = Event::PaymentFailed { payment_id: PaymentId([1; 32]), payment_hash: None, reason: None };
    assert!(quarantine.must_admit(&REQUEST).is_ok() && !quarantine.parks(locked, &PAYMENT, &event));
    quarantine.release("all").unwrap();
    assert!(quarantine.admits(peer(1), Relation::Channel));
}

#[tokio::test(start_paused = true)]
async fn p9_the_quarantine_ends_by_itself() {
    let quarantine = leader(&after(&vec![vec![PAYMENT]; 3]), 4);
    assert!(timeout(Duration::from_secs(5), quarantine.changed()).await.is_err());
    for entry in quarantine.state().set_aside.values_mut() {
        (entry.since_s, entry.until_s) = (entry.since_s - SET_ASIDE_S, entry.until_s - SET_ASIDE_S);
    }
    quarantine.changed().await;
    assert!(!quarantine.holds(&PAYMENT));
}

/// Four fatal payments cost three crashes each. The next leader meets their events before it follows the chain.
#[test]
fn p9_a_leader_that_gives_up_the_search_does_not_handle_the_fatal_event() {
    let locked = &CommitLock::for_test();
    let event = Event::PaymentFailed { payment_id: PaymentId([1; 32]), payment_hash: None, reason: None };
    for crashes in [12, 13, 30] {
        let quarantine = leader(&after(&vec![vec![PAYMENT]; crashes]), crashes as u64 + 1);
        assert!(quarantine.parks(locked, &PAYMENT, &event), "it crashes again after {crashes} crashes");
    }
}

#[test]
fn p9_a_leader_that_gives_up_the_search_keeps_fatal_events_parked() {
    let locked = &CommitLock::for_test();
    let kv = after(&vec![vec![PAYMENT]; 3]);
    let event = Event::PaymentFailed { payment_id: PaymentId([1; 32]), payment_hash: None, reason: None };
    assert!(leader(&kv, 4).parks(locked, &PAYMENT, &event));
    for term in 4..7 {
        let crash = Crash { term, unix_s: unix_now(), cause: "a panic".into(), suspects: vec![], in_trial: false };
        let (key, value) = crash.record();
        kv.put(search::NAMESPACE, &key.key, value);
    }
    let quarantine = leader(&kv, 7);
    assert!(quarantine.holds(&Suspect::All));
    assert!(quarantine.unpark(locked).is_empty(), "it crashes on the event that was parked");
}

#[test]
fn p9_a_leader_that_gives_up_the_search_refuses_the_fatal_request() {
    assert!(leader(&after(&vec![vec![REQUEST]; 12]), 13).must_admit(&REQUEST).is_err());
}

#[test]
fn p9_a_damaged_entry_keeps_its_suspect_out_and_nobody_else() {
    let kv = after(&[]);
    kv.put(NAMESPACE, &Suspect::Peer(peer(1)).to_string(), b"{".to_vec());
    for term in [1, 2] {
        let quarantine = leader(&kv, term);
        assert_eq!([1, 2].map(|number| quarantine.admits(peer(number), Relation::Channel)), [false, true]);
        assert!(quarantine.describe().entries[0].crash.contains("is damaged"));
    }
}
