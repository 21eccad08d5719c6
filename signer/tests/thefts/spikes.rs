//! Not thefts. The leader has claimed many HTLCs in one transaction, and has failed. Then fees rise.

use bitcoin::{Amount, OutPoint, Sequence, TxIn, TxOut, Witness};

use super::{
    bound::{BOUND, as_installed, often, set_whole_bound},
    chain::spend,
    rescues::home,
    script::IN,
    world::{Claims, Live, THEIRS},
};

const HTLC_SAT: u64 = 5_000_000;
const MARKET: u64 = 400;
/// The sweep of one HTLC is no larger.
const SWEEP_VB: u64 = 160;

#[test]
fn the_watchtower_replaces_a_batch_whose_fee_exceeds_its_whole_budget() {
    assert_claims_confirm(60, BOUND);
}

#[test]
fn the_watchtower_replaces_a_small_batch_without_any_budget() {
    assert_claims_confirm(4, 1);
}

fn assert_claims_confirm(count: u32, bound_sat: u64) {
    let mut world = as_installed();
    let total_sat = u64::from(count) * HTLC_SAT;
    let of = world.channel(0, total_sat);
    world.agree(of, often(count, |terms| terms.incoming(1, HTLC_SAT))).unwrap();
    world.agree(of, |terms| terms.proving(1)).unwrap();
    world.ignore_alarms(IN - 20 - world.height());
    let txid = world.publishable(of, THEIRS, 2).unwrap().compute_txid();
    world.publish(of, THEIRS, 2).unwrap();
    set_whole_bound(&mut world, bound_sat);

    let script_pubkey = world.keys.wallet().first_change_script();
    let mut batch = spend(TxIn::default(), vec![TxOut { value: Amount::ZERO, script_pubkey }]);
    batch.input.clear();
    for htlc in world.unspent_htlcs(of) {
        let previous_output = OutPoint::new(txid, htlc.transaction_output_index.unwrap());
        // As large as a signature, a preimage and the script.
        let witness = Witness::from_slice(&[[0_u8; 243]]);
        batch.input.push(TxIn { previous_output, sequence: Sequence(1), witness, ..TxIn::default() });
    }
    batch.output[0].value = Amount::from_sat(total_sat - 250 * batch.vsize() as u64);
    let first = batch.input[0].previous_output;

    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(MARKET);
    live.broadcast(batch);
    assert!(live.is_contested(first));
    live.wait_until(IN - 1);
    assert_eq!(live.world.unspent_htlcs(of).len(), 0, "{:?}", live.log.last());
    let fees_sat = total_sat - home(&live.world).iter().sum::<u64>();
    assert!(fees_sat <= u64::from(count) * SWEEP_VB * MARKET + bound_sat / 20, "the claims have cost {fees_sat}sat");
}
