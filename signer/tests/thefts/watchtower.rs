//! The thief acts while the signers defend a channel alone.

use bitcoin::{OutPoint, Sequence, TxIn, TxOut, Witness};
use lightning::ln::chan_utils::get_keyed_anchor_redeemscript;

use super::{
    bound::{BTC, bounded},
    chain::spend,
    world::{Claims, OURS, Peers, THEIRS, World},
};

/// The signer never signs a revoked commitment, so the channel would stay open until the cover has expired.
#[test]
fn he_revokes_each_commitment_that_the_watchtower_is_about_to_publish() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    let revoke = |world: &mut World| drop(world.update(payer, OURS, |terms| terms));
    let mut history = vec![];
    world.defend_against(&Peers { closes: vec![None; 2], claims: Claims::Never }, Some(&revoke), &mut history);
    assert_eq!(world.lost_sat(), 0, "{history:#?}");
}

/// Anybody can spend an anchor after 16 blocks. He pays it to the script of our balance, with a txid that sorts first.
#[test]
fn he_hides_our_balance_behind_a_coin_that_is_not_worth_a_sweep() {
    let mut world = bounded();
    let of = world.channel(BTC, 0);
    let closing = world.publishable(of, THEIRS, 0).unwrap();
    world.mine(vec![closing.clone()]);
    world.ignore_alarms(16);
    let script = get_keyed_anchor_redeemscript(&world.channels[of].channel.ours.holder_pubkeys.funding_pubkey);
    let (vout, anchor) = (0..).zip(&closing.output).find(|(_, of)| of.script_pubkey == script.to_p2wsh()).unwrap();
    let balance = closing.output.iter().find(|output| output.value.to_sat() == BTC).unwrap();
    let (txid, witness) = (closing.compute_txid(), Witness::from_slice(&[vec![], script.into_bytes()]));
    let input = TxIn { previous_output: OutPoint::new(txid, vout), sequence: Sequence(16), witness, ..TxIn::default() };
    let mut decoy = spend(input, vec![TxOut { value: anchor.value, ..balance.clone() }]);
    while decoy.compute_txid() > txid {
        decoy.version.0 += 1;
    }
    world.mine(vec![decoy]);
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!(world.lost_sat(), 0);
}
