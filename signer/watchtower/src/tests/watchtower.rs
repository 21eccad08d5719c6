//! The watchtower acts only after the leader should have, and only where waiting costs money.

use super::*;

const RESERVE: Amount = Amount::from_sat(400_000);

impl Node {
    /// A signer with one coin in its reserve.
    fn with_watchtower() -> Rc<Self> {
        let node = Self::with(COIN, Scope::Deadlines);
        let coin = OutPoint::new(Txid::from_byte_array([99; 32]), 0);
        let output = TxOut { value: RESERVE, script_pubkey: node.keys.reserve().script().to_owned() };
        node.world().coins.insert(coin, (output, START));
        node
    }

    /// A signer whose miners ask for this rate.
    fn with_going_rate(going_rate: u64) -> Rc<Self> {
        let node = Self::with_watchtower();
        node.world().going_rate = going_rate;
        node
    }

    /// The state of a watchtower that has just started.
    fn restart(&self) -> Chain {
        let mut chain = Chain::default();
        chain.reserve.add(reserve::search(&self.bitcoind, self.keys.reserve().descriptor()).unwrap(), START);
        chain
    }
}

impl Scene {
    /// Runs rounds and mines their blocks, up to this height.
    fn watch_until(&self, chain: &mut Chain, height: u32) {
        while self.world().height < height {
            self.round(chain);
        }
    }

    /// A round whose transactions confirm only after this one of a peer.
    fn race(&self, chain: &mut Chain, first: Transaction) {
        let feerate = FeeRate::from_sat_per_vb_u32(10);
        let outlook = self.rescue().look(chain, feerate).unwrap();
        self.rescue().carry_out(&outlook, feerate, |task, done| println!("{task}: {done}")).unwrap();
        self.world().mine(vec![first]);
        self.world().mine_mempool();
    }

    /// Runs rounds with this estimate until the first payment is claimed, which must be before it expires.
    fn assert_claims_in_time(&self, estimate: u32) {
        let (mut chain, mut said, payment) = (self.restart(), vec![], self.payments[0]);
        while !self.is_closed() || self.left(self.closing()).contains(&(payment.amount_msat / 1000)) {
            let height = self.world().height;
            assert!(height < payment.expiry, "{said:#?}");
            said.push(self.attempt(&mut chain, estimate));
        }
    }

    fn closing(&self) -> Txid {
        self.world().spender(&self.funding())
    }
}

#[test]
fn a_breach_is_punished_at_once() {
    let node = Node::with_watchtower();
    let [cheated, other] = [5, 6].map(|number| Scene::of(&node, number, true, vec![]));
    let mut chain = node.restart();
    let closing = cheated.peer_publishes(NUMBER - 1);
    cheated.has_seen_the_close();
    assert_eq!(cheated.left(closing), [330, 330, 70_000, 300_000, 628_000]);
    cheated.round(&mut chain);
    assert_eq!(cheated.left(closing), [330, 330, 70_000, 628_000], "our balance is the leader's to sweep");

    // Long after, and while the signer is down, the peer moves the HTLC that the record has forgotten.
    node.world().wait(10_000);
    let second = cheated.peer_moves(cheated.output(closing, 70_000), NUMBER - 1);
    node.world().wait(6);
    let height = node.world().height;
    node.has_seen(height);
    cheated.round(&mut node.restart());
    assert!(cheated.left(second).is_empty());
    assert!(!other.is_closed());
}

#[test]
fn a_payment_whose_preimage_is_known_is_claimed_before_it_expires() {
    for anchors in [true, false] {
        let (node, expiry) = (Node::with_watchtower(), START + 35);
        let scene = Scene::of(&node, 5, anchors, vec![payment(false, 30_000, hash_of(PREIMAGE), expiry)]);
        let mut chain = node.restart();
        scene.watch_until(&mut chain, expiry - 30);
        assert!(!scene.is_closed());
        scene.watch_until(&mut chain, expiry - 28);
        assert!(!scene.left(scene.closing()).contains(&30_000));
        assert_eq!(node.guard.known_state(&scene.id).holder.signed, Some(NUMBER), "it must never be revoked");

        scene.watch_until(&mut chain, expiry);
        assert!(scene.left(scene.closing()).contains(&scene.balance_sat()), "our balance is the leader's to sweep");
        let world = node.world();
        assert!(world.coins.contains_key(&world.first_coin()), "the wallet pays no fee");
    }
}

/// The next peer holds a forward beyond its expiry. It claims it on the chain at last, or never.
#[test]
fn an_overdue_forward_is_taken_back_or_claimed_from_the_peer_before() {
    for is_claimed in [false, true] {
        let (node, expiry, hash) = (Node::with_watchtower(), START + 2, hash_of(UNKNOWN));
        let incoming = Scene::of(&node, 5, true, vec![payment(false, 50_100, hash, expiry + 40)]);
        let outgoing = Scene::of(&node, 6, true, vec![payment(true, 50_000, hash, expiry)]);
        let mut chain = node.restart();
        outgoing.watch_until(&mut chain, expiry + 9);
        assert!(!outgoing.is_closed());
        outgoing.round(&mut chain);
        outgoing.has_seen_the_close();
        if is_claimed {
            let witness = Witness::from_slice(&[vec![1; 71], UNKNOWN.to_vec(), vec![2; 133]]);
            let claim = spend(outgoing.output(outgoing.closing(), 50_000), witness, ScriptBuf::new());
            node.world().mine(vec![claim]);
        }
        outgoing.watch_until(&mut node.restart(), expiry + 40);
        assert!(!outgoing.left(outgoing.closing()).contains(&50_000));
        assert_eq!(incoming.is_closed(), is_claimed);
        assert!(!is_claimed || !incoming.left(incoming.closing()).contains(&50_100));
    }
}

#[test]
fn an_overdue_forward_of_many_small_parts_is_taken_back() {
    let (node, expiry, hash) = (Node::with_watchtower(), START + 2, hash_of(UNKNOWN));
    Scene::of(&node, 5, true, vec![payment(false, 20_000, hash, expiry + 40)]);
    let outgoing = Scene::of(&node, 6, true, vec![payment(true, 999, hash, expiry); 20]);
    let mut chain = node.restart();
    node.world().wait(10);
    (0..4).for_each(|_| drop(outgoing.attempt(&mut chain, 1)));
    assert!(!outgoing.left(outgoing.closing()).contains(&999));
}

#[test]
fn a_preimage_is_found_again_long_after_its_block() {
    let (node, expiry, hash) = (Node::with_watchtower(), START + 7000, hash_of(UNKNOWN));
    let incoming = Scene::of(&node, 5, true, vec![payment(false, 50_100, hash, expiry)]);
    let outgoing = Scene::of(&node, 6, true, vec![payment(true, 50_000, hash, START + 20)]);
    let closing = outgoing.peer_publishes(NUMBER);
    outgoing.has_seen_the_close();
    let witness = Witness::from_slice(&[vec![1; 71], UNKNOWN.to_vec(), vec![2; 133]]);
    let claim = spend(outgoing.output(closing, 50_000), witness, ScriptBuf::new());
    node.world().mine(vec![claim]);
    node.world().wait(6970);
    node.has_seen(expiry - 30);
    incoming.round(&mut node.restart());
    assert!(incoming.is_closed());
}

/// Its incoming HTLC would make a payment of our own look like an overdue forward.
#[test]
fn an_invented_channel_does_not_make_the_watchtower_act() {
    let (node, hash) = (Node::with_watchtower(), Bytes([1; 32]));
    let ours = Scene::of(&node, 5, true, vec![payment(true, 50_000, hash, START - 20)]);
    let invented = Scene::of(&node, 6, true, vec![payment(false, 50_100, hash, START)]);
    node.world().coins.remove(&invented.funding());
    assert!(ours.round(&mut node.restart()).tasks.is_empty());
}

/// A payment of our own, one that nobody has paid us for, and one that is smaller than the fees of a close.
#[test]
fn no_channel_is_closed_for_a_payment_that_costs_less() {
    let node = Node::with_watchtower();
    let payments = vec![
        payment(true, 50_000, Bytes([1; 32]), START),
        payment(false, 60_000, hash_of(UNKNOWN), START),
        payment(false, 1_500, hash_of(PREIMAGE), START),
    ];
    let scene = Scene::of(&node, 5, true, payments);
    scene.watch_until(&mut node.restart(), START + 15);
    assert!(!scene.is_closed());
}

#[test]
fn ten_channels_are_defended_in_a_spike_with_one_coin() {
    let (node, expiry) = (Node::with_watchtower(), START + 31);
    let payments = vec![payment(false, 600_000, hash_of(PREIMAGE), expiry)];
    let scenes: Vec<_> = (10..20).map(|number| Scene::of(&node, number, true, payments.clone())).collect();
    node.world().least_rate = 200;
    node.world().going_rate = 300;
    let mut chain = node.restart();
    let needed = node.rescue().look(&mut chain, FEERATE).unwrap().reserve_needed;
    // A deposit of what the metric asks for.
    let script_pubkey = node.keys.reserve().script().to_owned();
    let mut deposit = spend(OutPoint::new(Txid::from_byte_array([99; 32]), 0), Witness::new(), script_pubkey);
    deposit.output[0].value = needed;
    node.world().mine(vec![deposit]);
    let said: Vec<_> = (0..6).map(|_| scenes[0].attempt(&mut chain, 300)).collect();
    for scene in &scenes {
        assert!(scene.is_closed() && !scene.left(scene.closing()).contains(&600_000), "{said:#?}");
    }
}

/// The peer takes one expired HTLC in each block, which voids any transaction that shares it or waits for its change.
#[test]
fn a_peer_that_takes_one_htlc_in_each_block_delays_no_other_claim() {
    let mut node = Node::with_watchtower();
    Rc::get_mut(&mut node).unwrap().rules.onchain_max_fee_rate_sat_per_vb = 100;
    let decoys = (0..8).map(|i| payment(false, 20_000 + i, hash_of(PREIMAGE), START));
    let payments = decoys.chain([payment(false, 400_000, hash_of(PREIMAGE), START + 10)]);
    let (scene, mut chain) = (Scene::of(&node, 5, true, payments.collect()), node.restart());
    scene.attempt(&mut chain, 10);
    let closing = scene.closing();
    for sat in [20_007, 20_006] {
        scene.race(&mut chain, spend(scene.output(closing, sat), Witness::new(), ScriptBuf::new()));
    }
    assert_eq!(scene.left(closing), [330, scene.balance_sat(), 300_000]);
}

/// With too low an estimate, the close, the split and the claims all have to be replaced until they pay the highest rate.
#[test]
fn the_counted_reserve_pays_for_a_split_and_all_claims() {
    use holdfast_signer_rules::bound::watch::{CHILD, CLAIM, COIN, COMMITMENT, HTLC_OUTPUT};
    let counted = bid::fee(FeeRate::from_sat_per_vb_u32(100), COMMITMENT + CHILD + COIN + (HTLC_OUTPUT + CLAIM) * 8);
    for (estimate, blocks) in [(100, 3), (10, 15)] {
        let mut node = Node::with_watchtower();
        Rc::get_mut(&mut node).unwrap().rules.onchain_max_fee_rate_sat_per_vb = 100;
        node.world().coins.values_mut().for_each(|(coin, _)| coin.value = counted);
        node.world().going_rate = 95;
        let scene = Scene::of(&node, 5, true, vec![payment(false, 80_000, hash_of(PREIMAGE), START + 16); 8]);
        let mut chain = node.restart();
        let said: Vec<_> = (0..blocks).map(|_| scene.attempt(&mut chain, estimate)).collect();
        assert!(scene.is_closed() && !scene.left(scene.closing()).contains(&80_000), "{said:#?}");
    }
}

/// The peers win the race for the most urgent close, and two more urgent ones follow in each block.
#[test]
fn peers_that_close_one_channel_in_each_block_delay_no_other_close() {
    let mut node = Node::with_watchtower();
    Rc::get_mut(&mut node).unwrap().rules.onchain_max_fee_rate_sat_per_vb = 100;
    node.world().least_rate = 5;
    let open =
        |number, expiry| Scene::of(&node, number, true, vec![payment(false, 600_000, hash_of(PREIMAGE), expiry)]);
    let (scene, mut chain) = (open(5, START + 31), node.restart());
    for number in [10, 20] {
        let decoys = [open(number, START + 29), open(number + 1, START + 30)];
        scene.race(&mut chain, spend(decoys[0].funding(), Witness::new(), ScriptBuf::new()));
    }
    assert!(scene.is_closed());
}

/// Its child has the only coin, and is not worth a fee that miners take.
#[test]
fn a_cheap_close_does_not_hold_the_reserve() {
    let node = Node::with_going_rate(99);
    Scene::of(&node, 6, true, vec![payment(false, 20_000, hash_of(PREIMAGE), START)]).attempt(&mut node.restart(), 10);
    Scene::of(&node, 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 18)]).assert_claims_in_time(10);
}

/// Fees rise, so the close is no longer worth them. Its child stays in the mempool, with a higher own rate than a split.
#[test]
fn an_abandoned_close_does_not_hold_the_reserve() {
    let node = Node::with_going_rate(49);
    let mut payments = vec![payment(false, 1_000, hash_of(UNKNOWN), START + 31); 49];
    payments.push(payment(false, 70_000, hash_of(PREIMAGE), START + 31));
    Scene::of(&node, 9, true, payments).attempt(&mut node.restart(), 20);
    assert_eq!(node.world().mempool.len(), 2);
    let payments = vec![payment(false, 600_000, hash_of(PREIMAGE), START + 32)];
    for scene in [5, 6, 7].map(|number| Scene::of(&node, number, true, payments.clone())) {
        scene.assert_claims_in_time(50);
    }
}

#[test]
fn a_child_reaches_the_defended_rate_if_its_last_bid_needs_a_second_coin() {
    let node = Node::with_going_rate(99);
    let script_pubkey = node.keys.reserve().script().to_owned();
    let mut deposit = spend(OutPoint::new(Txid::from_byte_array([99; 32]), 0), Witness::new(), ScriptBuf::new());
    deposit.output = vec![TxOut { value: Amount::from_sat(48_000), script_pubkey }; 3];
    node.world().mine(vec![deposit]);
    Scene::of(&node, 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 12)]).assert_claims_in_time(50);
}

#[test]
fn a_rival_just_below_the_defended_rate_is_replaced() {
    let scene =
        Scene::of(&Node::with_going_rate(99), 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 8)]);
    // It has 160 vB.
    scene.pin(scene.peer_publishes(NUMBER), &[600_000], 96 * 160, 100);
    scene.assert_claims_in_time(100);
}

/// The bound counts only the fees, which are less than these payments but more than half of them.
#[test]
fn payments_that_are_worth_the_defended_rate_get_it() {
    let payments = vec![payment(false, 54_000, hash_of(PREIMAGE), START + 10); 2];
    Scene::of(&Node::with_going_rate(99), 5, true, payments).assert_claims_in_time(10);
}

/// A cheap transaction that spends all outputs must not make the watchtower join their penalties.
#[test]
fn a_peer_that_moves_one_revoked_htlc_delays_no_other_penalty() {
    let node = Node::with_watchtower();
    let scene = Scene::of(&node, 5, true, usual_payments());
    let closing = scene.peer_publishes(NUMBER - 1);
    node.world().wait(5);
    scene.pin(closing, &[300_000, 20_000, 30_000, 40_000], 1_000, 600);
    scene.race(&mut node.restart(), spend(scene.output(closing, 20_000), Witness::new(), ScriptBuf::new()));
    assert_eq!(scene.left(closing), [330, 330, 70_000, 538_000]);
}

/// Each has its own bitcoind and estimate, and they see each other's transactions in the mempool.
#[test]
fn two_signers_do_not_outbid_each_other() {
    let node = Node::with_watchtower();
    let scene = Scene::of(&node, 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 31)]);
    let mut signers = [(node.restart(), 20), (node.restart(), 30)];
    let mut outcomes = vec![];
    for _ in 0..3 {
        for (chain, rate) in &mut signers {
            let feerate = FeeRate::from_sat_per_vb_u32(*rate);
            let outlook = scene.rescue().look(chain, feerate).unwrap();
            scene.rescue().carry_out(&outlook, feerate, |_, outcome| outcomes.push(outcome.clone())).unwrap();
        }
    }
    assert!(matches!(outcomes[..2], [Outcome::Published(_), Outcome::Published(_)]), "{outcomes:?}");
    assert_eq!(outcomes[2..], vec![Outcome::InMempool; 4]);
}

#[test]
fn an_empty_reserve_is_reported_and_the_commitment_goes_out_alone() {
    let node = Node::with(COIN, Scope::Deadlines);
    let scene = Scene::of(&node, 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 31)]);
    let said = scene.attempt(&mut node.restart(), 20);
    let address = reserve::address(node.keys.reserve(), Network::Regtest);
    assert!(scene.is_closed() && said[0].contains(&address), "{said:?}");
}

/// Our commitment must wait: another signer could revoke it, unless the guard knows that it is signed.
#[test]
fn p6_without_the_guard_a_breach_is_punished_and_no_channel_is_closed() {
    let node = Node::with_watchtower();
    let cheated = Scene::of(&node, 5, true, vec![]);
    let overdue = Scene::of(&node, 6, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 31)]);
    let closing = cheated.peer_publishes(NUMBER - 1);
    node.world().wait(6);
    node.store.is_away.store(true, Ordering::SeqCst);
    let mut chain = node.restart();
    // The first round finds out that it is away.
    for _ in 0..2 {
        let outlook = node.rescue().look(&mut chain, FEERATE).unwrap();
        assert!(node.rescue().carry_out(&outlook, FEERATE, |_, _| ()).is_err());
    }
    node.world().mine_mempool();
    assert!(!cheated.left(closing).contains(&300_000) && !overdue.is_closed());
}

#[test]
fn the_wallet_does_not_know_the_reserve() {
    let node = Node::with_watchtower();
    let reserve = node.keys.reserve();
    assert!(!node.keys.owns(reserve.script()));
    let home = node.world().home.clone();
    let withdrawal = reserve::withdrawal(reserve, &node.bitcoind, home, FEERATE);
    assert_eq!(node.bitcoind.send(&withdrawal.unwrap().unwrap()), Ok(crate::bitcoind::Sent::Accepted));
}

/// A closed channel no longer counts in `reserve_needed`, but the claims of its HTLCs still need coins.
#[test]
fn a_reserve_is_enough_only_if_it_also_pays_for_the_claims_of_closed_channels() {
    let node = Node::with_watchtower();
    let scene = Scene::of(&node, 5, true, vec![payment(false, 600_000, hash_of(PREIMAGE), START + 18)]);
    let mut chain = node.restart();
    for is_closed in [false, true] {
        assert_eq!(scene.is_closed(), is_closed);
        let mut outlook = node.rescue().look(&mut chain, FeeRate::from_sat_per_vb_u32(10)).unwrap();
        assert_eq!(outlook.reserve_needed == Amount::ZERO, is_closed);
        outlook.reserve.truncate(1);
        for (sat, is_enough) in [(500_000, true), (10_000, false)] {
            outlook.reserve[0].1.value = Amount::from_sat(sat);
            assert_eq!(outlook.has_enough_reserve(), is_enough, "{sat}sat, closed: {is_closed}");
        }
        scene.round(&mut chain);
    }
}
