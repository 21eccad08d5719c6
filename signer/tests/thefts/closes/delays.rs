//! A peer locks our balance for one block only, so that its input has the same sequence as an HTLC's.

use bitcoin::{Amount, OutPoint, Psbt, TxIn, TxOut};
use holdfast_proto::signer::v1;
use lightning::ln::chan_utils::build_htlc_transaction;

use crate::thefts::{
    bound::{BTC, bounded, replica},
    script::{deposit, stopped_by},
    world::OURS,
};

#[test]
fn the_wallet_pays_for_an_htlc_but_cannot_burn_the_balance() {
    let mut world = bounded();
    let mut channel = world.next_channel(false, true, BTC, BTC);
    channel.ours.counterparty_parameters.as_mut().unwrap().selected_contest_delay = 1;
    channel.theirs.holder_selected_contest_delay = 1;
    let of = world.register(channel).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.fund(of);
    world.agree(of, |terms| terms.incoming(1, 500_000)).unwrap();
    world.publish(of, OURS, 1).unwrap();

    let channel = &world.channels[of].channel;
    let built = channel.build(OURS, 1, &channel.terms[OURS as usize]).unwrap();
    let (trusted, kind) = (built.trust(), &channel.ours.channel_type_features);
    let (delayed, revocation) = (&trusted.keys().broadcaster_delayed_payment_key, &trusted.keys().revocation_key);
    let claim = build_htlc_transaction(&trusted.txid(), 0, 1, &built.nondust_htlcs()[0], kind, delayed, revocation);
    let change = TxOut { value: Amount::from_sat(99_000), script_pubkey: world.keys.wallet().first_change_script() };
    let pay_fee = |output: TxOut| {
        let (coin, mut claim) = (deposit(&world.keys, 9, 100_000), claim.clone());
        claim.input.push(TxIn { previous_output: OutPoint::new(coin.compute_txid(), 0), ..TxIn::default() });
        claim.output = vec![output, change.clone()];
        let mut psbt = Psbt::from_unsigned_tx(claim).unwrap();
        psbt.inputs[1].bip32_derivation.extend([world.keys.wallet().first_key()]);
        psbt.inputs[1].non_witness_utxo = Some(coin);
        world.signer().sign_wallet_psbt(&replica(), v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() })
    };
    // No transaction gets both the wallet's signature and that of a sweep.
    let htlc = claim.output[0].clone();
    pay_fee(htlc.clone()).unwrap();
    stopped_by("onchain-outputs", world.sweep_to(vec![htlc.clone(), change.clone()]));
    stopped_by("onchain-inputs", pay_fee(TxOut { value: Amount::ZERO, ..htlc }));
    stopped_by("onchain-inputs", pay_fee(TxOut { value: Amount::from_sat(500), ..change.clone() }));
}
