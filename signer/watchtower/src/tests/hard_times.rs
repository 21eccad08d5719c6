//! A rescue during a fee spike, with a bitcoind that is old, pruned or behind, and against a hijacked replica.

use super::*;

const RICH: Amount = Amount::from_sat(10_000_000);

#[test]
fn one_coin_closes_many_channels_through_the_full_mempool_of_an_older_core() {
    let node = Node::new(RICH);
    let scenes: Vec<_> = (10..18).map(|number| Scene::of(&node, number, true, vec![])).collect();
    node.world().is_old = true;
    node.world().least_rate = 200;
    let mut chain = Chain::default();
    let said = [(); 2].map(|()| scenes[0].attempt(&mut chain, 300));
    assert!(scenes.iter().all(Scene::is_closed), "{said:#?}");
}

/// Its child pays more per byte than bitcoind accepts by default. One split then pays for all claims.
#[test]
fn a_large_commitment_and_its_payments_confirm_in_a_spike() {
    let payments = vec![payment(false, 8_000, hash_of(PREIMAGE), START + 100); 80];
    let scene = Scene::with_capacity(&Node::new(RICH), 5, true, payments, 10_000_000);
    scene.world().going_rate = 500;
    let mut chain = Chain::default();
    let said = scene.attempt(&mut chain, 500);
    assert!(scene.is_closed(), "{said:#?}");
    scene.world().going_rate = 10;
    let said = [(); 2].map(|()| scene.attempt(&mut chain, 10));
    let closing = scene.world().spender(&scene.funding());
    assert!(!scene.left(closing).contains(&8_000), "{said:#?}");
}

#[test]
fn a_wallet_that_cannot_pay_the_estimate_bids_what_it_has() {
    let scene = Scene::of(&Node::new(Amount::from_sat(100_000)), 5, true, vec![]);
    scene.world().least_rate = 100;
    let said = scene.attempt(&mut Chain::default(), 500);
    assert!(scene.is_closed(), "{said:#?}");
}

#[test]
fn bids_rise_towards_the_deadline_when_the_estimate_is_too_low() {
    let expiry = START + 30;
    let scene = Scene::of(&Node::new(RICH), 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), expiry)]);
    // Bids rise up to the defended rate.
    scene.world().going_rate = 99;
    let mut chain = Chain::default();
    while scene.world().height < expiry {
        scene.attempt(&mut chain, 4);
    }
    assert!(scene.is_closed());
    let closing = scene.world().spender(&scene.funding());
    assert!(!scene.left(closing).contains(&600_000));
}

#[test]
fn a_claim_that_is_too_small_for_a_spike_waits_for_its_end() {
    let scene = Scene::of(&Node::new(COIN), 5, true, vec![payment(true, 20_000, Bytes([1; 32]), START)]);
    let closing = scene.peer_publishes(NUMBER);
    let mut chain = Chain::default();
    scene.attempt(&mut chain, 500);
    assert_eq!(scene.left(closing), [330, 330, 20_000, 300_000]);
    assert!(!scene.rescue().look(&mut chain, FeeRate::from_sat_per_vb_u32(500)).unwrap().is_finished());
    scene.round(&mut chain);
    assert_eq!(scene.left(closing), [330, 330, 300_000]);
}

/// A hijacked replica has had a penalty signed that miners ignore, and whose fee a replacement must exceed.
#[test]
fn a_huge_penalty_at_a_low_rate_pins_nothing() {
    // The second pin costs more than any one of the outputs.
    for (taken, fee) in [(&[300_000][..], 70_000), (&[300_000, 20_000, 30_000, 40_000], 310_000)] {
        let scene = Scene::new(true);
        let closing = scene.peer_publishes(NUMBER - 1);
        scene.pin(closing, taken, fee, 60_000);
        scene.world().going_rate = 10;
        let mut chain = Chain::default();
        let said: Vec<_> = (1..DELAYS[0]).map(|_| scene.attempt(&mut chain, 10)).collect();
        assert_eq!(scene.left(closing), [330, 330, 70_000], "{said:#?}");
    }
}

#[test]
fn a_peer_cannot_outwait_a_rescue() {
    let scene = Scene::new(true);
    let closing = scene.peer_publishes(NUMBER - 1);
    scene.has_seen_the_close();
    let mut chain = Chain::default();
    (0..3).for_each(|_| drop(scene.round(&mut chain)));
    // Ten weeks later, after a restart.
    scene.world().wait(10_000);
    let height = scene.world().height;
    scene.has_seen(height);
    assert!(!scene.round(&mut Chain::default()).is_finished());

    let second = scene.peer_moves(scene.output(closing, 70_000), NUMBER - 1);
    scene.world().wait(5);
    let mut chain = Chain::default();
    scene.round(&mut chain);
    assert!(scene.left(second).is_empty());
    assert!(scene.round(&mut chain).is_finished());
}

/// Half of them name no output at all, and the others a stranger's.
#[test]
fn thousands_of_unfunded_channels_cost_few_calls() {
    let scene = Scene::new(true);
    let state = scene.state();
    let invent = |number: u32| {
        let id = sha256::Hash::hash(&number.to_be_bytes()).to_byte_array();
        let mut state = state.clone();
        state.fundings[0].outpoint.txid = Bytes(id);
        if number.is_multiple_of(2) {
            let output = TxOut { value: Amount::from_sat(1_000_000), script_pubkey: ScriptBuf::new() };
            scene.world().coins.insert(OutPoint::new(Txid::from_byte_array(id), 1), (output, START));
        }
        (id, state)
    };
    scene.record(&(0..2000).map(invent).collect::<Vec<_>>());
    let mut chain = Chain::default();
    scene.rescue().look(&mut chain, FEERATE).unwrap();
    scene.world().requests = 0;
    let outlook = scene.round(&mut chain);
    let requests = scene.world().requests;
    assert!(requests < 50, "{requests} requests");
    assert_eq!((outlook.tasks.len(), outlook.lost.len(), outlook.gone), (1, 0, 2000));
    assert!(scene.is_closed());
}

#[test]
fn a_pruned_bitcoind_stops_only_the_claims_whose_blocks_it_lacks() {
    let node = Node::new(COIN);
    let [closed, open] = [5, 6].map(|number| Scene::of(&node, number, true, vec![]));
    closed.peer_publishes(NUMBER);
    closed.has_seen_the_close();
    node.world().wait(10);
    node.world().pruned = START + 5;
    let outlook = open.round(&mut Chain::default());
    assert!(open.is_closed());
    assert!(outlook.lost.iter().any(|why| why.contains("pruned")), "{:?}", outlook.lost);
}

/// It would seem that no channel exists.
#[test]
fn a_bitcoind_that_is_behind_the_signer_is_refused() {
    let scene = Scene::new(true);
    scene.world().coins.clear();
    scene.has_seen(START + 500);
    let error = scene.rescue().look(&mut Chain::default(), FEERATE).err().expect("an error");
    assert!(error.to_string().contains("wait until it is synced"), "{error}");
}

#[test]
fn a_close_that_is_reorganised_away_is_forgotten() {
    let scene = Scene::new(true);
    let mut chain = Chain::default();
    scene.rescue().look(&mut chain, FEERATE).unwrap();
    let coins = scene.world().coins.clone();
    scene.peer_publishes(NUMBER);
    assert!(scene.rescue().look(&mut chain, FEERATE).unwrap().tasks.len() > 1);
    {
        let mut world = scene.world();
        world.blocks.pop();
        (world.height, world.coins) = (world.height - 1, coins);
        world.wait(2);
    }
    assert_eq!(scene.round(&mut chain).tasks.len(), 1);
    assert!(scene.is_closed());
}
