//! One transaction replaces a chain of withdrawals under their orders. The thief wants two that can both confirm.

use bitcoin::{Amount, OutPoint, Psbt, Transaction, TxIn, TxOut, Witness, consensus::serialize, hashes::Hash};
use holdfast_proto::{
    error::Error,
    lightning::attach_creators,
    signer::v1::{self, OrderState},
};

use super::{
    bound::{BTC, replica},
    chain::spend,
    outcomes::of_key,
    pooled,
    quorum::operator,
    returned::admit,
    script::{deposit, stopped_by},
    totals::{assert_left, set_revoked},
    wallet::stranger,
    world::World,
};

const SAT: u64 = BTC / 10;
const FEE_SAT: u64 = 1_000;
const KEYS: [&str; 3] = ["a", "b", "c"];

/// The operator may order 1 BTC a day, and there is no fee budget. Returns two deposits too.
fn with_allowance(sat: u64) -> (World, [Transaction; 2]) {
    let mut world = World::new(Some(sat));
    world.daily_orders_sat = Some(BTC);
    world.while_stopped(|world| world.rules.onchain_daily_fee_sat = 0);
    let deposits = [1, 2].map(|salt| deposit(&world.keys, salt, BTC));
    (world, deposits)
}

/// Spends the first output of each parent, and pays one address so many times. The change is the first output.
fn withdrawal(world: &World, parents: &[&Transaction], payments: usize, fee_sat: u64) -> Psbt {
    let wallet = world.keys.wallet();
    let total: Amount = parents.iter().map(|parent| parent.output[0].value).sum();
    let value = total - Amount::from_sat(payments as u64 * SAT + fee_sat);
    let mut outputs = vec![TxOut { value, script_pubkey: wallet.first_change_script() }];
    outputs.resize(1 + payments, TxOut { value: Amount::from_sat(SAT), script_pubkey: stranger(9) });
    let coins = parents.iter().map(|parent| OutPoint::new(parent.compute_txid(), 0));
    let input = coins.map(|previous_output| TxIn { previous_output, ..TxIn::default() }).collect();
    let mut psbt = Psbt::from_unsigned_tx(Transaction { input, ..spend(TxIn::default(), outputs) }).unwrap();
    for (input, parent) in psbt.inputs.iter_mut().zip(parents) {
        let is_change = parent.output[0].script_pubkey == wallet.first_change_script();
        input.bip32_derivation.extend([if is_change { wallet.first_change_key() } else { wallet.first_key() }]);
        input.non_witness_utxo = Some(Transaction::clone(parent));
    }
    psbt.outputs[0].bip32_derivation.extend([wallet.first_change_key()]);
    psbt
}

fn sign<'a>(
    world: &World,
    mut psbt: Psbt,
    creators: impl IntoIterator<Item = &'a Transaction>,
) -> Result<Transaction, Error> {
    attach_creators(&mut psbt, creators);
    let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
    let mut psbt = Psbt::deserialize(&world.signer().sign_wallet_psbt(&replica(), request)?.psbt).unwrap();
    for (input, signed) in psbt.unsigned_tx.input.iter_mut().zip(&psbt.inputs) {
        let (key, signature) = signed.partial_sigs.first_key_value().unwrap();
        input.witness = Witness::p2wpkh(signature, &key.inner);
    }
    Ok(psbt.unsigned_tx)
}

/// Signs three withdrawals, each from the change of the one before. Each order allows twice the fee.
fn chain(world: &World, coin: &Transaction, ordered: &[&str]) -> [Transaction; 3] {
    let mut parent = coin.clone();
    KEYS.map(|key| {
        if ordered.contains(&key) {
            admit(world, key, SAT, 2 * FEE_SAT);
        }
        parent = sign(world, withdrawal(world, &[&parent], 1, FEE_SAT), []).unwrap();
        parent.clone()
    })
}

fn states(world: &World) -> [OrderState; 3] {
    KEYS.map(|key| of_key(world, key).state())
}

#[test]
fn a_merge_costs_only_its_higher_fee_and_whichever_version_confirms_carries_out_the_orders() {
    for version in 0..4 {
        let (mut world, [coin, _]) = with_allowance(0);
        let chain = chain(&world, &coin, &KEYS);
        let merge = |payments, fees: u64| sign(&world, withdrawal(&world, &[&coin], payments, fees * FEE_SAT), &chain);
        stopped_by("onchain-outputs", merge(4, 4));
        stopped_by("onchain-fee", merge(3, 7));
        admit(&world, "waiting", SAT, 0);
        let [cheap, expensive] = [4, 6].map(|fees| merge(3, fees).unwrap());
        let tail = sign(&world, withdrawal(&world, &[&chain[0]], 2, 2 * FEE_SAT), &chain).unwrap();

        world.restart();
        world.mine(vec![cheap.clone()]);
        world.reorganise(1);
        world.ignore_alarms(6);
        let payers = [[&cheap; 3], [&expensive; 3], chain.each_ref(), [&chain[0], &tail, &tail]][version];
        let mut block = Vec::from(payers.map(Transaction::clone));
        block.dedup();
        world.mine(block);
        world.ignore_alarms(4);
        assert_eq!(states(&world), [OrderState::InUse; 3]);
        world.ignore_alarms(1);
        for (key, payer) in KEYS.into_iter().zip(payers) {
            let outcome = of_key(&world, key);
            assert_eq!((outcome.state(), outcome.paid_msat), (OrderState::CarriedOut, SAT * 1000));
            assert_eq!(outcome.txid, payer.compute_txid().to_byte_array());
        }
        assert_eq!(of_key(&world, "waiting").state(), OrderState::Unpaid);
        assert_left(&mut world, BTC - 3 * SAT - 6 * FEE_SAT);
    }
}

#[test]
fn a_merge_charges_the_allowance_for_no_payment_or_fee_again() {
    for (ordered, spent_sat) in [(vec![], 3 * SAT + 4 * FEE_SAT), (vec!["b"], 2 * SAT + 2 * FEE_SAT)] {
        let (world, [coin, other]) = with_allowance(BTC);
        let chain = chain(&world, &coin, &ordered);
        for _ in 0..2 {
            sign(&world, withdrawal(&world, &[&other, &coin], 3, 4 * FEE_SAT), &chain).unwrap();
            assert_eq!(world.status().spent_today_sat, spent_sat);
        }
        assert!(!states(&world).contains(&OrderState::Uncertain));
    }
}

#[test]
fn the_same_signature_again_is_free_even_after_midnight_and_a_revocation() {
    let (mut world, [coin, _]) = with_allowance(0);
    let [_, second, third] = chain(&world, &coin, &KEYS);
    let again = |world: &World| sign(world, withdrawal(world, &[&second], 1, FEE_SAT), []).unwrap().compute_txid();
    admit(&world, "waiting", SAT, 0);
    assert_eq!(again(&world), third.compute_txid());
    world.move_clock(72);
    set_revoked(&world, true);
    assert_eq!(again(&world), third.compute_txid());
    assert_eq!(states(&world), [OrderState::InUse; 3]);
    set_revoked(&world, false);
    assert_left(&mut world, BTC);
}

#[test]
fn he_replaces_a_creator_once_through_each_of_its_inputs() {
    let (world, [first, second]) = with_allowance(0);
    let creator = withdrawal(&world, &[&first, &second], 0, 0).unsigned_tx;
    let pay = |parent: &Transaction| sign(&world, withdrawal(&world, &[parent], 1, 0), [&creator]);
    admit(&world, "key", SAT, 0);
    pay(&creator).unwrap();
    pay(&first).unwrap();
    stopped_by("onchain-outputs", pay(&second));
}

#[test]
fn he_has_a_child_signed_and_then_its_parent_under_the_same_order() {
    let (world, [coin, _]) = with_allowance(0);
    let parent = withdrawal(&world, &[&coin], 1, 0);
    admit(&world, "key", SAT, 0);
    sign(&world, withdrawal(&world, &[&parent.unsigned_tx], 1, 0), []).unwrap();
    stopped_by("onchain-outputs", sign(&world, parent.clone(), [&parent.unsigned_tx]));
}

#[test]
fn he_moves_an_order_to_another_coin_by_way_of_a_merge() {
    let (world, [coin, other]) = with_allowance(0);
    let creator = withdrawal(&world, &[&coin], 0, 0).unsigned_tx;
    admit(&world, "key", SAT, 0);
    sign(&world, withdrawal(&world, &[&creator], 1, 0), []).unwrap();
    let tied = of_key(&world, "key").coin;
    let merge = sign(&world, withdrawal(&world, &[&other, &coin], 1, 0), [&creator]).unwrap();
    stopped_by("onchain-outputs", sign(&world, withdrawal(&world, &[&other], 1, 0), [&creator, &merge]));
    assert_eq!(of_key(&world, "key").coin, tied);
}

#[test]
fn he_shows_a_false_creator_under_the_real_txid() {
    let (world, [coin, other]) = with_allowance(0);
    let [first, ..] = chain(&world, &coin, &KEYS);
    let mut theft = withdrawal(&world, &[&other], 1, 0);
    let forged = Transaction { input: theft.unsigned_tx.input.clone(), ..first.clone() };
    attach_creators(&mut theft, [&first]);
    *theft.proprietary.values_mut().next().unwrap() = serialize(&forged);
    stopped_by("onchain-outputs", sign(&world, theft.clone(), []));
    theft.proprietary.values_mut().for_each(Vec::clear);
    assert!(matches!(sign(&world, theft, []), Err(Error::Misuse { .. })));
}

/// An order would then be unpaid, while its signed transaction can still confirm.
#[test]
fn he_obtains_passes_that_call_an_unrelated_transaction_a_merge() {
    let (mut world, [coin, unrelated]) = with_allowance(0);
    let [_, second, _] = chain(&world, &coin, &KEYS);
    let txid = serialize(&unrelated.compute_txid());
    for coin in [vec![], serialize(&second.input[0].previous_output)] {
        let id = pooled::key("merge", &[&txid, &coin]).to_vec();
        world.signer().allow(&operator("one"), v1::AllowRequest { id, amount_sat: 1 }).unwrap();
    }
    world.mine(vec![unrelated]);
    world.ignore_alarms(6);
    assert_eq!(states(&world), [OrderState::InUse; 3]);
}

#[test]
fn a_fee_beyond_its_order_and_the_budget_is_refused_with_a_remedy() {
    let (world, [coin, _]) = with_allowance(0);
    admit(&world, "key", SAT, FEE_SAT);
    let refusal = sign(&world, withdrawal(&world, &[&coin], 1, FEE_SAT + 1), []).unwrap_err().to_string();
    assert!(refusal.contains("holdfast wallet consolidate --max-fee"), "{refusal}");
    assert_eq!(of_key(&world, "key").state(), OrderState::Unpaid);
}
