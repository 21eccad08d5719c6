//! One client uses two signers, which are killed, frozen and cut off.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use lightning::sign::KeysManager;

use super::{
    cluster::Cluster,
    node::{Node, Pair},
};

/// What happens to one of the signers while payments flow.
type Loss = fn(&mut Cluster, usize);

#[test]
fn no_payment_waits_for_a_lost_signer() {
    const KILLED: [Loss; 2] = [Cluster::kill, Cluster::restart];
    const FROZEN: [Loss; 2] = [|cluster, signer| cluster.freeze(signer), |cluster, signer| cluster.thaw(signer)];
    const CUT_OFF: [Loss; 2] =
        [|cluster, signer| cluster.cut_off(signer, true), |cluster, signer| cluster.cut_off(signer, false)];
    /// Long enough for a few payments without the signer.
    const AWAY: Duration = Duration::from_millis(500);

    let mut cluster = Cluster::start();
    let keys = cluster.keys(&[0, 1]);
    let theirs = KeysManager::new(&[9; 32], 0, 0, true);
    let mut pair = Pair::new(Node::new(keys, true), Node::new(theirs, true));
    pair.open(1_000_000, 400_000_000);
    let (a, b) = (pair.a.id(), pair.b.id());
    let mut payments = 0;
    let mut pay = |until: &dyn Fn() -> bool| {
        let mut longest = Duration::ZERO;
        while !until() {
            let began = Instant::now();
            pair.a.pay(b, 2_000_000);
            pair.b.pay(a, 2_000_000);
            pair.settle();
            payments += 2;
            assert_eq!(pair.a.seen.sent + pair.b.seen.sent, payments);
            longest = longest.max(began.elapsed());
        }
        longest
    };
    let began = Instant::now();
    println!("longest pair of payments with both signers: {:?}", pay(&|| began.elapsed() > AWAY));
    for (name, [lose, get_back]) in [("killed", KILLED), ("frozen", FROZEN), ("cut off from the store", CUT_OFF)] {
        for signer in [0, 1, 0, 1] {
            let done = AtomicBool::new(false);
            let longest = thread::scope(|scope| {
                scope.spawn(|| {
                    lose(&mut cluster, signer);
                    thread::sleep(AWAY);
                    get_back(&mut cluster, signer);
                    // The client looks at a lost signer once a second.
                    thread::sleep(2 * AWAY);
                    done.store(true, Ordering::SeqCst);
                });
                pay(&|| done.load(Ordering::SeqCst))
            });
            println!("longest pair of payments with signer {signer} {name}: {longest:?}");
        }
    }
    assert!(pair.a.seen.closed.is_empty() && pair.b.seen.closed.is_empty());
}

#[test]
fn only_the_first_call_waits_for_a_frozen_signer() {
    const CALLS: u32 = 100;
    let mut cluster = Cluster::start();
    let keys = cluster.keys(&[0, 1]);
    let ask = || keys.channel_state([1; 32]).unwrap();
    (0..CALLS).for_each(|_| drop(ask()));
    for signer in [0, 1] {
        cluster.freeze(signer);
        ask();
        let began = Instant::now();
        (0..CALLS).for_each(|_| drop(ask()));
        // That is how long they take if each waits for the frozen signer before it asks the other.
        assert!(began.elapsed() < CALLS * Duration::from_millis(50), "{CALLS} calls took {:?}", began.elapsed());
        cluster.thaw(signer);
    }
    // The signer that was frozen first is in use again.
    cluster.kill(1);
    ask();
}

#[tokio::test]
async fn a_signer_that_is_back_is_not_blamed_for_a_connection_that_failed_earlier() {
    let mut cluster = Cluster::start();
    let client = cluster.client(&[0, 1]);
    let first = client.signers().next().unwrap();
    // The client gives up on this call in the middle of the handshake.
    cluster.freeze(0);
    first.info().await.unwrap_err();
    cluster.kill(0);
    cluster.restart(0);
    first.info().await.unwrap();
}

#[test]
fn losing_both_signers_is_a_pause() {
    let mut cluster = Cluster::start();
    let keys = cluster.keys(&[0, 1]);
    let before = keys.channel_state([1; 32]).unwrap();
    cluster.kill(0);
    cluster.kill(1);
    let waiting = thread::spawn({
        let keys = keys.clone();
        move || keys.channel_state([1; 32]).unwrap()
    });
    thread::sleep(Duration::from_millis(300));
    assert!(!waiting.is_finished(), "no signer can answer");
    cluster.restart(1);
    assert_eq!(waiting.join().unwrap(), before);
    cluster.restart(0);
    cluster.kill(1);
    assert_eq!(keys.channel_state([1; 32]).unwrap(), before);
}
