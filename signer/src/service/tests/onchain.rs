//! Tests where the wallet's money may go: to the node itself, into a channel, or where an operator ordered.

use bitcoin::{
    OutPoint, Psbt, Sequence, Transaction, TxIn, TxOut, WScriptHash, absolute::LockTime, transaction::Version,
};
use lightning::ln::chan_utils::build_htlc_transaction;

use super::*;
use crate::{
    keys::{funding_output, testing::address},
    rules::{
        orders::{Kind, Order, Purpose},
        spending::Books,
    },
};

/// What each coin of the wallet is worth.
const COIN: u64 = 1_000_000;

pub(super) fn output(script_pubkey: &ScriptBuf, value: u64) -> TxOut {
    TxOut { value: sat(value), script_pubkey: script_pubkey.clone() }
}

fn stranger(salt: u8) -> ScriptBuf {
    ScriptBuf::new_p2wsh(&WScriptHash::from_byte_array([salt; 32]))
}

pub(super) fn change(side: &Side) -> ScriptBuf {
    address(&side.core.keys.wallet().change_descriptor(), 0).2
}

fn transaction(input: Vec<TxIn>, output: Vec<TxOut>) -> Transaction {
    Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input, output }
}

/// A transaction that spends some of the wallet's coins, after other inputs that it does not prove.
pub(super) fn spend(side: &Side, unproven: &[TxIn], coins: &[u32], outputs: Vec<TxOut>) -> Psbt {
    let receive = side.core.keys.wallet().descriptor();
    let deposit = |coin: &u32| transaction(vec![TxIn::default()], vec![output(&address(&receive, *coin).2, COIN)]);
    let outpoints = coins.iter().map(|coin| OutPoint::new(deposit(coin).compute_txid(), 0));
    let proven = outpoints.map(|previous_output| TxIn { previous_output, ..TxIn::default() });
    let inputs = unproven.iter().cloned().chain(proven).collect();
    let mut psbt = Psbt::from_unsigned_tx(transaction(inputs, outputs)).unwrap();
    for (input, coin) in psbt.inputs[unproven.len()..].iter_mut().zip(coins) {
        let (key, source, _) = address(&receive, *coin);
        input.bip32_derivation.insert(key, source);
        input.non_witness_utxo = Some(deposit(coin));
    }
    psbt
}

/// Returns the number of signatures.
fn sign(side: &Side, psbt: &Psbt) -> Result<usize, Error> {
    let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
    let signed = side.core.sign_wallet_psbt(&side.caller, request)?;
    Ok(Psbt::deserialize(&signed.psbt).unwrap().inputs.iter().map(|input| input.partial_sigs.len()).sum())
}

/// Pays a stranger from some coins, and returns the rest less a fee.
fn pay(side: &Side, coins: &[u32], to: &ScriptBuf, value: u64, fee: u64) -> Result<usize, Error> {
    let rest = COIN * coins.len() as u64 - value - fee;
    sign(side, &spend(side, &[], coins, vec![output(to, value), output(&change(side), rest)]))
}

fn order(side: &Side, to: &ScriptBuf, value: u64) {
    let order = Order { left_msat: value * 1000, until_ms: u64::MAX, kind: Kind::Ordered };
    let record = |draft: &mut crate::guard::Draft<'_>| {
        draft.set_order(Purpose::payout(to), Some(order));
        Ok(())
    };
    side.core.guard.decide(record).unwrap();
}

#[test]
fn a_withdrawal_names_its_change_so_that_no_payee_is_searched_for() {
    let side = Side::new(1);
    side.allow(0);
    let (key, source, script) = address(&side.core.keys.wallet().change_descriptor(), 100);
    let mut psbt = spend(&side, &[], &[1], vec![output(&script, COIN - 1_000)]);
    // A signer that has derived this address must answer like one that has not.
    assert!(side.core.keys.owns(&script));
    assert_eq!(refused(sign(&side, &psbt)), "onchain-outputs");
    psbt.outputs[0].bip32_derivation.insert(key, source);
    sign(&side, &psbt).unwrap();
}

#[test]
fn the_wallet_pays_strangers_only_what_an_operator_ordered() {
    let side = Side::new(1);
    side.allow(0);
    sign(&side, &spend(&side, &[], &[1], vec![output(&change(&side), COIN - 1_000)])).unwrap();
    let Err(Error::Refused { rule, why }) = pay(&side, &[1], &stranger(1), 300_000, 1_000) else { panic!("paid") };
    let payee = bitcoin::Address::from_script(&stranger(1), Network::Regtest).unwrap().to_string();
    assert!(
        rule.name() == "onchain-outputs" && why.contains(&payee) && why.contains("needs 300000sat"),
        "{rule}: {why}"
    );

    order(&side, &stranger(1), 300_000);
    let paid = |coins: &[u32], to, value, fee| pay(&side, coins, &stranger(to), value, fee).map(drop);
    paid(&[1, 2], 1, 300_000, 1_000).unwrap();
    // The same again after a crash, and then with a higher fee, for which the wallet may add a coin.
    paid(&[1, 2], 1, 300_000, 1_000).unwrap();
    paid(&[3, 2, 1], 1, 300_000, 9_000).unwrap();
    for theft in [
        paid(&[4], 1, 300_000, 1_000),
        // Both this one and the first replacement could confirm.
        paid(&[2, 3], 1, 300_000, 1_000),
        paid(&[1, 2], 1, 300_001, 1_000),
        paid(&[1, 2], 2, 300_000, 1_000),
    ] {
        assert_eq!(refused(theft), "onchain-outputs");
    }
    let twice = vec![output(&stranger(1), 300_000), output(&stranger(1), 300_000), output(&change(&side), 399_000)];
    assert_eq!(refused(sign(&side, &spend(&side, &[], &[1], twice))), "onchain-outputs");
}

#[test]
fn payments_that_nobody_ordered_share_the_daily_allowance() {
    let side = Side::new(1);
    side.allow(500_000);
    order(&side, &stranger(1), 100_000);
    // The order pays a part.
    pay(&side, &[1], &stranger(1), 400_000, 1_000).unwrap();
    pay(&side, &[1], &stranger(1), 400_000, 2_000).unwrap();
    assert_eq!(refused(pay(&side, &[2], &stranger(2), 200_001, 1_000)), "onchain-outputs");
    pay(&side, &[2], &stranger(2), 200_000, 1_000).unwrap();
    assert_eq!(refused(pay(&side, &[3], &stranger(3), 1, 1_000)), "onchain-outputs");
    let many = (0..2002).map(|_| output(&stranger(4), 400)).chain([output(&change(&side), COIN - 802_000)]);
    side.allow(u64::MAX);
    assert_eq!(refused(sign(&side, &spend(&side, &[], &[3], many.collect()))), "onchain-outputs");
}

/// Our side of a channel, and the transaction that funds it. `pays` may change the funding output that we register.
fn funding(we_fund: bool, pays: impl Fn(TxOut) -> TxOut) -> (Side, Psbt) {
    let (mut ours, mut theirs) = (Side::new(1), Side::new(2));
    let wire = ours.parameters(&theirs, we_fund, TYPES[1]);
    let unknown = lightning::chain::transaction::OutPoint { txid: Txid::from_byte_array([7; 32]), index: 0 };
    let funding = funding_output(&parameters_to_ldk("parameters", &wire, unknown).unwrap()).unwrap();
    let psbt = spend(&ours, &[], &[1, 2], vec![pays(funding), output(&change(&ours), COIN - 1_000)]);
    let txid = psbt.unsigned_tx.compute_txid().to_byte_array().to_vec();
    for side in [&mut ours, &mut theirs] {
        side.of.funding_outpoint = Some(v1::OutPoint { txid: txid.clone(), vout: 0 });
    }
    ours.register(wire).unwrap();
    theirs.register(theirs.parameters(&ours, !we_fund, TYPES[1])).unwrap();
    ours.allow(0);
    assert_eq!(refused(sign(&ours, &psbt)), "onchain-outputs", "the peer has signed nothing yet");
    ours.allow(u64::MAX);
    let first = ours.commitment(0, 900_000, &[]);
    ours.validate(first.clone(), theirs.sign(first).unwrap()).unwrap();
    ours.allow(0);
    (ours, psbt)
}

#[test]
fn the_wallet_funds_channels_that_we_open_once_the_peer_has_signed() {
    let (side, psbt) = funding(true, |output| output);
    assert_eq!(sign(&side, &psbt).unwrap(), 2);
    let (side, psbt) = funding(false, |output| output);
    assert_eq!(refused(sign(&side, &psbt)), "onchain-outputs", "the peer funds its own channel");
    let (side, psbt) = funding(true, |funding| output(&stranger(1), funding.value.to_sat()));
    assert_eq!(refused(sign(&side, &psbt)), "onchain-outputs", "the registered output pays a stranger");
    let (side, psbt) = funding(true, |funding| TxOut { value: funding.value - sat(1), ..funding });
    assert_eq!(refused(sign(&side, &psbt)), "onchain-outputs", "the commitments would be invalid");
}

#[test]
fn the_wallet_pays_for_a_close_and_for_its_htlcs() {
    let mut pair = Pair::open(TYPES[1]);
    // They have a deadline, so the wallet's daily limit does not stop them.
    pair.opener.core.rules.onchain_daily_deadline_fee_sat = 700_000;
    pair.opener.core.rules.onchain_daily_fee_sat = 0;
    let htlcs = [htlc(true, 60_000, 1)];
    pair.round(1, 700_000, &htlcs);
    let side = &pair.opener;
    side.allow(0);
    let mine = side.commitment(1, 700_000, &htlcs);
    let commitment = build(&pair.parameters, &mine);
    let trusted = commitment.trust();
    let rest = output(&change(side), COIN - 100_000);
    let bump = |first: TxIn, outputs: &[&TxOut]| {
        sign(side, &spend(side, &[first], &[1], outputs.iter().copied().cloned().collect()))
    };

    let anchor = |txid| TxIn {
        previous_output: OutPoint::new(txid, 0),
        sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
        ..TxIn::default()
    };
    assert_eq!(bump(anchor(trusted.txid()), &[&rest]).unwrap(), 1);
    assert_eq!(refused(bump(anchor(trusted.txid()), &[&output(&stranger(1), COIN)])), "onchain-outputs");
    assert_eq!(refused(bump(anchor(Txid::from_byte_array([9; 32])), &[&rest])), "onchain-inputs");
    // This could spend our whole balance, and give it to miners.
    let balance = TxIn { sequence: Sequence(144), ..anchor(trusted.txid()) };
    assert_eq!(refused(bump(balance, &[&rest])), "onchain-inputs");

    let second_level = build_htlc_transaction(
        &trusted.txid(),
        0,
        144,
        &commitment.nondust_htlcs()[0],
        &pair.parameters.channel_type_features,
        &trusted.keys().broadcaster_delayed_payment_key,
        &trusted.keys().revocation_key,
    );
    let htlc = &second_level.output[0];
    let claim = |outputs: &[&TxOut]| bump(second_level.input[0].clone(), outputs);
    assert_eq!(refused(claim(&[htlc, &rest])), "onchain-outputs", "the commitment may still be revoked");
    side.sign_holder(mine).unwrap();
    assert_eq!(claim(&[htlc, &rest]).unwrap(), 1);
    assert_eq!(refused(claim(&[&rest, htlc])), "onchain-outputs", "the input does not pay this output");

    // A thief need not broadcast the close, and could hope that its fee stays paid for the coin.
    let mut coin_first = spend(side, &[anchor(trusted.txid())], &[2], vec![output(&change(side), COIN / 2)]);
    coin_first.unsigned_tx.input.reverse();
    coin_first.inputs.reverse();
    sign(side, &coin_first).unwrap();
    assert_eq!(refused(sign(side, &spend(side, &[], &[2], vec![rest.clone()]))), "onchain-fee");
    let metrics = side.core.metrics_text(std::time::SystemTime::now());
    assert!(metrics.contains("holdfast_signer_fees_today_sat 600330\n"), "{metrics}");
    // Their own limit has 99,670 sat left.
    let raise = |sat: u64| bump(anchor(trusted.txid()), &[&output(&change(side), COIN - 100_000 - sat)]);
    assert_eq!(refused(raise(99_671)), "onchain-fee");
    raise(99_670).unwrap();
}

/// A peer that helps the thief signs a second-level transaction with any fee rate.
#[test]
fn without_anchors_the_fee_of_an_htlc_counts() {
    let mut pair = Pair::open(TYPES[0]);
    pair.opener.core.rules.onchain_daily_deadline_fee_sat = 6_630;
    let htlcs = [htlc(true, 60_000, 1)];
    pair.round(1, 700_000, &htlcs);
    let side = &pair.opener;
    side.allow(0);
    let commitment = build(&pair.parameters, &side.commitment(1, 700_000, &htlcs));
    let trusted = commitment.trust();
    let sign = |feerate_sat_per_kw| {
        let transaction = build_htlc_transaction(
            &trusted.txid(),
            feerate_sat_per_kw,
            144,
            &commitment.nondust_htlcs()[0],
            &pair.parameters.channel_type_features,
            &trusted.keys().broadcaster_delayed_payment_key,
            &trusted.keys().revocation_key,
        );
        let request = v1::SignHolderHtlcRequest {
            term: 1,
            channel: side.channel(),
            commitment_number: 1,
            commitment_txid: trusted.txid().to_byte_array().to_vec(),
            feerate_sat_per_kw,
            htlc: Some(htlcs[0].clone()),
            preimage: None,
            transaction: bitcoin::consensus::serialize(&transaction),
            input_index: 0,
        };
        side.core.sign_holder_htlc(&side.caller, request)
    };
    assert_eq!(refused(sign(10_002)), "onchain-fee");
    sign(10_000).unwrap();
}

#[test]
fn without_anchors_the_peers_fee_rate_is_limited_too() {
    let mut pair = Pair::open(TYPES[0]);
    pair.acceptor.core.rules.onchain_max_fee_rate_sat_per_vb = 39;
    let ours = pair.acceptor.commitment(1, 90_000, &[htlc(false, 60_000, 1)]);
    let ours = v1::Commitment { feerate_sat_per_kw: 10_000, ..ours };
    let signed = pair.opener.sign(ours.clone()).unwrap();
    pair.acceptor.core.rules.onchain_max_fee_sat = 7_029;
    assert_eq!(refused(pair.acceptor.validate(ours.clone(), signed.clone())), "commitment-feerate");
    pair.acceptor.core.rules.onchain_max_fee_sat = 7_030;
    pair.acceptor.validate(ours, signed).unwrap();
}

#[test]
fn a_close_without_htlcs_has_no_deadline() {
    let mut pair = Pair::open(TYPES[1]);
    pair.opener.core.rules.onchain_daily_fee_sat = 10_000;
    let side = &pair.opener;
    side.allow(0);
    let bump = |coin, fee| bump_first_commitment(&pair, coin, fee);
    bump(1, 9_000).unwrap();
    bump(2, 10_000).unwrap();
    assert_eq!(refused(bump(2, 10_001)), "onchain-fee");

    // A guard that has lost commits may not know of the HTLCs.
    side.core.show_mark(&Side::new(1).core.mark().unwrap().unwrap()).unwrap();
    bump(2, 10_001).unwrap();
}

/// Its newest record may have had HTLCs.
#[test]
fn the_close_of_a_lost_channel_has_a_deadline() {
    let mut pair = Pair::open(TYPES[1]);
    pair.opener.core.rules.onchain_daily_fee_sat = 0;
    pair.opener.allow(0);
    let lose = |draft: &mut crate::guard::Draft<'_>| {
        let mut channel = draft.channel(&KEYS_ID).clone();
        channel.lost = true;
        draft.set_channel(KEYS_ID, channel);
        Ok(())
    };
    pair.opener.core.guard.decide(lose).unwrap();
    bump_first_commitment(&pair, 1, 10_000).unwrap();
}

fn bump_first_commitment(pair: &Pair, coin: u32, fee: u64) -> Result<usize, Error> {
    let side = &pair.opener;
    let txid = build(&pair.parameters, &side.commitment(0, 900_000, &[])).trust().txid();
    let anchor = TxIn { previous_output: OutPoint::new(txid, 0), ..TxIn::default() };
    sign(side, &spend(side, &[anchor], &[coin], vec![output(&change(side), COIN + 330 - fee)]))
}

#[test]
fn during_a_pause_the_wallet_pays_only_itself() {
    let side = Side::new(1);
    order(&side, &stranger(1), 300_000);
    side.core.set_pause(&caller(Role::Operator), v1::SetPauseRequest { paused: true }).unwrap();
    assert_eq!(refused(pay(&side, &[1], &stranger(1), 300_000, 1_000)), "paused");
    sign(&side, &spend(&side, &[], &[1], vec![output(&change(&side), COIN - 1_000)])).unwrap();
}
