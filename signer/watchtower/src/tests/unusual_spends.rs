//! Transactions that consensus allows and that no honest peer makes. Only their outputs may decide what we claim.

use super::*;

#[test]
fn a_second_level_transaction_of_a_breach_is_punished_whatever_its_witness() {
    let (signature, script) = (vec![1; 71], vec![2; 133]);
    let witnesses = [
        // Our signature for the timeout also satisfies the path with the preimage.
        vec![signature.clone(), UNKNOWN.to_vec(), script.clone()],
        // Anything but 32 bytes selects the timeout.
        vec![vec![], signature.clone(), signature, vec![7; 33], script],
    ];
    for witness in witnesses {
        let scene = Scene::new(true);
        let closing = scene.peer_publishes(NUMBER - 1);
        let second = scene.peer_moves_with(scene.output(closing, 40_000), NUMBER - 1, Witness::from_slice(&witness));
        scene.round(&mut Chain::default());
        assert!(scene.left(second).is_empty());
        assert_eq!(scene.left(closing), [330, 330, 70_000]);
    }
}

/// We never see the funding transaction of a peer's channel before it confirms, so the peer can name any coin.
#[test]
fn a_lookalike_with_more_outputs_than_a_channel_can_name_stops_no_other_claim() {
    let node = Node::new(COIN);
    let [fake, real] = [5, 6].map(|number| Scene::of(&node, number, true, vec![]));
    let mut lookalike = fake.commitment(Side::Counterparty, NUMBER).trust().built_transaction().transaction.clone();
    let keys = [fake.parameters.holder_pubkeys.funding_pubkey, fake.peer.pubkeys(secp()).funding_pubkey];
    lookalike.input[0].witness.push(make_funding_redeemscript(&keys[0], &keys[1]));
    let filler = TxOut { value: Amount::ZERO, script_pubkey: ScriptBuf::new() };
    lookalike.output.splice(..0, vec![filler; 1 << 16]);
    node.world().mine(vec![lookalike]);
    let closing = real.peer_publishes(NUMBER);
    let outlook = real.round(&mut Chain::default());
    assert_eq!(Vec::from_iter(outlook.tasks.iter().map(Task::channel)), [real.funding()]);
    assert_eq!(real.left(closing), [330, 330, 300_000]);
}

#[test]
fn a_new_channel_that_names_the_funding_output_of_another_hides_no_breach() {
    let node = Node::new(COIN);
    let real = Scene::of(&node, 5, true, vec![]);
    // Records are read in the order of their ids.
    for number in [4, 6] {
        let twin = Scene::of(&node, number, true, vec![]);
        let mut state = twin.state();
        state.fundings[0].outpoint = real.state().fundings[0].outpoint;
        node.record(&[(twin.id, state)]);
    }
    let closing = real.peer_publishes(NUMBER - 1);
    real.round(&mut Chain::default());
    assert_eq!(real.left(closing), [330, 330, 70_000]);
}
