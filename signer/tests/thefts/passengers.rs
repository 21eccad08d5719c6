//! A claim of an HTLC needs no room for its fee. The thief adds coins of the wallet to it, and asks the same for them.

use bitcoin::{
    Amount, OutPoint, Transaction, TxIn, TxOut, Witness,
    consensus::{deserialize, serialize},
    ecdsa,
    secp256k1::ecdsa::Signature,
};
use holdfast_proto::{
    error::Error,
    lightning::{htlc_to_wire, spendable_to_wire},
    signer::v1,
};
use lightning::{
    chain::transaction::OutPoint as LdkOutPoint,
    ln::chan_utils::{HTLCOutputInCommitment, get_htlc_redeemscript},
    sign::SpendableOutputDescriptor,
};

use super::{
    bound::{BOUND, bounded, replica},
    chain::spend,
    channel::nth,
    world::{Claims, Live, THEIRS, World},
};

const PAYMENTS: u8 = 8;
const PAYMENT_SAT: u64 = 10_000_000;
/// How many coins he adds to each penalty.
const COINS: u64 = 320;
/// What each input of a claim may pay at the defended rate.
const FREE_SAT: u64 = 17_700;

/// He has the sweep of the coins signed first, which shows no fee. The penalty's input comes last, and is burnt.
#[test]
fn he_burns_penalties_with_the_free_fees_of_swept_coins() {
    let mut world = bounded();
    let paid_sat = u64::from(PAYMENTS) * PAYMENT_SAT;
    let of = world.channel(0, paid_sat);
    world.agree(of, |terms| (1..=PAYMENTS).fold(terms, |terms, payment| terms.incoming(payment, PAYMENT_SAT))).unwrap();
    world.agree(of, |terms| (1..=PAYMENTS).fold(terms, |terms, payment| terms.claimed(payment))).unwrap();
    assert_eq!((1..=PAYMENTS).map(|payment| world.receipt_sat(payment)).sum::<u64>(), paid_sat);

    let coin = TxOut { value: Amount::from_sat(FREE_SAT), script_pubkey: world.keys.destination_script() };
    let imported: Vec<_> =
        (0..PAYMENTS).map(|_| from_outside(&mut world, vec![coin.clone(); COINS as usize])).collect();
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(20);
    live.watch();
    live.mine(vec![live.world.publishable(of, THEIRS, 1).unwrap()]);
    for (htlc, coins) in live.world.unspent_htlcs(of).into_iter().zip(&imported) {
        penalty_with(&live.world, of, &htlc, coins).into_iter().for_each(|penalty| live.broadcast(penalty));
    }
    live.watch();
    live.wait_until(live.world.height() + 6);

    let world = live.world;
    assert!(world.unspent_htlcs(of).is_empty(), "{:?}", live.log);
    let lost_sat = (u64::from(PAYMENTS) * COINS * FREE_SAT + paid_sat).saturating_sub(home_sat(&world));
    let counted_sat = world.status().loss.unwrap().lost_today_sat;
    assert!(lost_sat <= BOUND, "{lost_sat}sat are gone, and the signer has counted {counted_sat}sat");
}

fn from_outside(world: &mut World, outputs: Vec<TxOut>) -> Transaction {
    let source = TxIn { previous_output: OutPoint { vout: world.height(), ..OutPoint::null() }, ..TxIn::default() };
    let sent = spend(source, outputs);
    world.mine(vec![sent.clone()]);
    sent
}

fn input(of: &Transaction, vouts: impl Iterator<Item = u64>) -> Vec<TxIn> {
    let txid = of.compute_txid();
    vouts.map(|vout| TxIn { previous_output: OutPoint::new(txid, vout as u32), ..TxIn::default() }).collect()
}

/// Takes an HTLC of the revoked commitment 1, together with coins that need a sweep.
fn penalty_with(
    world: &World,
    of: usize,
    htlc: &HTLCOutputInCommitment,
    imported: &Transaction,
) -> Result<Transaction, Error> {
    let channel = &world.channels[of].channel;
    let built = channel.build(THEIRS, 1, &world.channels[of].signed[THEIRS as usize][1].terms)?;
    let (breach, coins) = (built.trust(), input(imported, 0..COINS));
    let previous_output = OutPoint::new(breach.txid(), htlc.transaction_output_index.unwrap());
    let output = TxOut { value: Amount::from_sat(PAYMENT_SAT), script_pubkey: world.keys.destination_script() };
    let mut penalty = spend(TxIn { previous_output, ..TxIn::default() }, vec![output]);
    penalty.input.extend(coins.clone());
    let transaction = serialize(&penalty);

    let swept = |coin: &TxIn| {
        let outpoint = LdkOutPoint { txid: coin.previous_output.txid, index: coin.previous_output.vout as u16 };
        let output = imported.output[0].clone();
        spendable_to_wire(&SpendableOutputDescriptor::StaticOutput { outpoint, output, channel_keys_id: None }).unwrap()
    };
    let outputs = coins.iter().map(swept).collect();
    let request = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: transaction.clone() };
    let witnesses = world.signer().sign_spendable_outputs(&replica(), request)?.witnesses;
    for (input, witness) in penalty.input[1..].iter_mut().zip(witnesses) {
        input.witness = deserialize(&witness).unwrap();
    }

    let request = v1::SignJusticeRequest {
        term: 1,
        channel: Some(channel.reference()),
        per_commitment_secret: channel.peer.per_commitment_secret(nth(1)).to_vec(),
        amount_sat: PAYMENT_SAT,
        htlc: Some(htlc_to_wire(htlc)),
        transaction,
        input_index: 0,
    };
    let signature = Signature::from_compact(&world.signer().sign_justice(&replica(), request)?.signature).unwrap();
    penalty.input[0].witness = Witness::from_slice(&[
        ecdsa::Signature::sighash_all(signature).to_vec(),
        breach.keys().revocation_key.to_public_key().serialize().to_vec(),
        get_htlc_redeemscript(htlc, &channel.ours.channel_type_features, breach.keys()).into_bytes(),
    ]);
    Ok(penalty)
}

/// The confirmed coins of the wallet.
fn home_sat(world: &World) -> u64 {
    let home = [world.keys.destination_script(), world.keys.wallet().first_change_script()];
    let mined = || world.mined.iter().map(|(_, mined)| mined);
    let spent: Vec<_> = mined().flat_map(|of| &of.input).map(|input| input.previous_output).collect();
    let coins = mined().flat_map(|of| input(of, 0..of.output.len() as u64).into_iter().zip(&of.output));
    let ours = coins.filter(|(coin, of)| home.contains(&of.script_pubkey) && !spent.contains(&coin.previous_output));
    ours.map(|(_, output)| output.value.to_sat()).sum()
}
