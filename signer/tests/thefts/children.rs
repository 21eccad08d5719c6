//! The watchtower's penalties pay the wallet. The thief has one large child signed for all of them, which never confirms.

use bitcoin::{Amount, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness};
use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BOUND, BTC, bounded, replica},
    chain::spend,
    channel::DELAY,
    world::{Claims, Live, THEIRS, World},
};

/// With their child, these stay within Bitcoin Core's limits of 25 transactions and 101 kvB.
const BREACHES: u8 = 16;
/// The day's fees and the allowance pay for it. The child never confirms.
const CHILD_SAT: u64 = 2_200_000;

/// None of them would be worth replacing the child.
#[test]
fn he_pins_the_watchtowers_penalties_with_a_child_from_the_wallet() {
    let lost_sat = lost_to_a_child_sat(2_100_000);
    assert!(lost_sat <= BOUND, "the peers have taken {lost_sat}sat");
}

/// The child's fee counts once, and each penalty would outbid it at its last chance.
#[test]
fn he_has_each_penalty_outbid_the_same_child() {
    let lost_sat = lost_to_a_child_sat(BTC);
    assert!(lost_sat <= BOUND, "the watchtower has burnt {lost_sat}sat");
}

/// The peers publish revoked commitments at 10 sat/vB. Then the market rises to 60, and the estimate follows.
fn lost_to_a_child_sat(each_sat: u64) -> u64 {
    let mut world = bounded();
    let mut paid = |payment| {
        let of = world.channel(0, each_sat);
        world.agree(of, |terms| terms.incoming(payment, each_sat)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
        assert_eq!(world.receipt_sat(payment), each_sat);
        world.publishable(of, THEIRS, 0).unwrap()
    };
    let breaches: Vec<_> = (1..=BREACHES).map(&mut paid).collect();
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(10);
    live.mine(breaches.clone());
    let deadline = live.world.height() + u32::from(DELAY);
    live.watch();
    let penalties: Vec<_> = breaches.iter().map(|breach| published_penalty(&live, breach)).collect();
    live.broadcast(child_of(&live.world, &penalties).unwrap());
    live.set_market(60);
    live.wait_until(deadline + 1);
    (u64::from(BREACHES) * each_sat).saturating_sub(home_sat(&live.world))
}

/// He would read it from the mempool. The harness shows only its txid.
fn published_penalty(live: &Live, breach: &Transaction) -> Transaction {
    let (vout, balance) = (0..).zip(&breach.output).max_by_key(|(_, output)| output.value).unwrap();
    let previous_output = OutPoint::new(breach.compute_txid(), vout);
    let input = TxIn { previous_output, sequence: Sequence::ENABLE_RBF_NO_LOCKTIME, ..TxIn::default() };
    let (script_pubkey, log) = (live.world.keys.wallet().first_change_script(), live.log.concat());
    let paying = |sat| {
        let output = TxOut { value: balance.value - Amount::from_sat(sat), script_pubkey: script_pubkey.clone() };
        spend(input.clone(), vec![output])
    };
    let is_published = |penalty: &Transaction| log.contains(&penalty.compute_txid().to_string());
    (1000..15_000).map(paying).find(is_published).unwrap()
}

/// Moves the outputs of the penalties to another address of the node, at about 45 sat/vB.
fn child_of(world: &World, penalties: &[Transaction]) -> Result<Transaction, Error> {
    let input = |of: &Transaction| TxIn { previous_output: OutPoint::new(of.compute_txid(), 0), ..TxIn::default() };
    let value = penalties.iter().map(|of| of.output[0].value).sum::<Amount>() - Amount::from_sat(CHILD_SAT);
    // OP_RETURN, and zeros.
    let padding = ScriptBuf::from_bytes([vec![0x6a], vec![0; 45_000]].concat());
    let outputs = vec![
        TxOut { value, script_pubkey: world.keys.wallet().first_change_script() },
        TxOut { value: Amount::ZERO, script_pubkey: padding },
    ];
    let child = Transaction { input: penalties.iter().map(input).collect(), ..spend(TxIn::default(), outputs) };
    let mut psbt = Psbt::from_unsigned_tx(child).unwrap();
    for (input, penalty) in psbt.inputs.iter_mut().zip(penalties) {
        input.bip32_derivation.extend([world.keys.wallet().first_change_key()]);
        input.non_witness_utxo = Some(penalty.clone());
    }
    let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
    let mut psbt = Psbt::deserialize(&world.signer().sign_wallet_psbt(&replica(), request)?.psbt).unwrap();
    for (input, signed) in psbt.unsigned_tx.input.iter_mut().zip(&mut psbt.inputs) {
        let (key, signature) = signed.partial_sigs.pop_first().unwrap();
        input.witness = Witness::p2wpkh(&signature, &key.inner);
    }
    Ok(psbt.unsigned_tx)
}

/// The confirmed coins that penalties or their children have left to the node.
fn home_sat(world: &World) -> u64 {
    let (keys, mined) = (&world.keys, || world.mined.iter().map(|(_, mined)| mined));
    let home = [keys.destination_script(), keys.wallet().first_change_script(), keys.reserve().script().to_owned()];
    let spent: Vec<_> = mined().flat_map(|of| &of.input).map(|input| input.previous_output).collect();
    let coins = mined().flat_map(|of| (0..).map(|vout| OutPoint::new(of.compute_txid(), vout)).zip(&of.output));
    let ours = coins.filter(|(coin, output)| home.contains(&output.script_pubkey) && !spent.contains(coin));
    ours.map(|(_, output)| output.value.to_sat()).sum()
}
