//! The thief steals from the on-chain wallet, or from the outputs that closed channels left.

use std::time::Duration;

use bitcoin::{
    Amount, OutPoint, Psbt, ScriptBuf, Transaction, TxIn, TxOut, Txid, WScriptHash, Witness,
    absolute::LockTime,
    consensus::{deserialize, serialize},
    ecdsa,
    hashes::Hash,
    secp256k1::{Message, PublicKey},
    sighash::SighashCache,
    transaction::Version,
};
use holdfast_proto::{
    error::Error,
    orders,
    signer::v1::{self, order::What as Ordered, spendable_output::Kind},
};
use holdfast_signer::rules::notes::Tally;

use super::{
    bound::{BTC, bounded, replica},
    channel::secp,
    script::{Thief, deposit, stopped_by},
};

/// What each coin of the wallet is worth.
const COIN_SAT: u64 = 1_000_000;
const FEE_SAT: u64 = 1_000;

pub fn stranger(salt: u8) -> ScriptBuf {
    ScriptBuf::new_p2wsh(&WScriptHash::from_byte_array([salt; 32]))
}

fn output(script_pubkey: ScriptBuf, sat: u64) -> TxOut {
    TxOut { value: Amount::from_sat(sat), script_pubkey }
}

fn sweep_of(coins: &[(u8, Option<u64>)], to: TxOut) -> Transaction {
    let outpoints = coins.iter().map(|(coin, _)| OutPoint::new(Txid::from_byte_array([*coin; 32]), 0));
    let input = outpoints.map(|previous_output| TxIn { previous_output, ..TxIn::default() }).collect();
    Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input, output: vec![to] }
}

impl Thief {
    fn home(&self) -> ScriptBuf {
        self.keys.wallet().first_change_script()
    }

    /// Asks for a transaction that spends one of the wallet's coins.
    fn spend(&self, coin: u8, output: Vec<TxOut>) -> Result<(), Error> {
        let deposited = deposit(&self.keys, coin, COIN_SAT);
        let input = TxIn { previous_output: OutPoint::new(deposited.compute_txid(), 0), ..TxIn::default() };
        let (version, lock_time) = (Version::TWO, LockTime::ZERO);
        self.sign_psbt(Transaction { version, lock_time, input: vec![input], output }, deposited, |_| ())
    }

    /// Pays a stranger, and returns the rest.
    pub fn pay(&self, coin: u8, to: ScriptBuf, sat: u64) -> Result<(), Error> {
        self.spend(coin, vec![output(to, sat), output(self.home(), COIN_SAT - sat - FEE_SAT)])
    }

    fn sign_psbt(
        &self,
        transaction: Transaction,
        deposited: Transaction,
        alter: impl FnOnce(&mut Psbt),
    ) -> Result<(), Error> {
        let mut psbt = Psbt::from_unsigned_tx(transaction).unwrap();
        psbt.inputs[0].bip32_derivation.extend([self.keys.wallet().first_key()]);
        psbt.inputs[0].non_witness_utxo = Some(deposited);
        alter(&mut psbt);
        let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
        self.ask(async |mut signer| signer.sign_wallet_psbt(request).await).map(drop)
    }

    /// Moves a coin to another address of the node.
    pub fn churn(&self, coin: u8, fee_sat: u64) -> Result<(), Error> {
        self.spend(coin, vec![output(self.home(), COIN_SAT - fee_sat)])
    }

    /// Sweeps outputs of closed channels. The request names the value of each, or leaves it out.
    fn sweep(&self, coins: &[(u8, Option<u64>)], to: TxOut) -> Result<(), Error> {
        let transaction = sweep_of(coins, to);
        let described = |&(coin, sat): &(u8, Option<u64>)| {
            let swept = v1::StaticOutput {
                outpoint: Some(v1::OutPoint { txid: vec![coin; 32], vout: 0 }),
                output: Some(v1::TxOut { value_sat: sat?, script_pubkey: self.keys.destination_script().into_bytes() }),
            };
            Some(v1::SpendableOutput { kind: Some(Kind::Static(swept)) })
        };
        let outputs = coins.iter().filter_map(described).collect();
        let request = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: serialize(&transaction) };
        self.ask(async |mut signer| signer.sign_spendable_outputs(request).await).map(drop)
    }

    /// Asks the wallet to fund a channel.
    fn fund_from_wallet(&self, of: usize) -> Result<(), Error> {
        let funding = self.funding(of);
        let value = funding.output[0].value.to_sat() + 1000;
        self.sign_psbt(funding.clone(), deposit(&self.keys, of as u8 + 1, value), |_| ())
    }
}

#[test]
fn he_pays_himself_from_the_wallet() {
    let thief = Thief::new(1_000);
    stopped_by("onchain-outputs", thief.pay(1, stranger(1), 100_000));
    thief.spend(1, vec![output(thief.home(), COIN_SAT - FEE_SAT)]).unwrap();
}

#[test]
fn he_changes_the_recipient_or_the_amount_of_an_ordered_payment() {
    let thief = Thief::new(1_000);
    let node_id = thief.ask(async |mut signer| signer.get_node_info(v1::GetNodeInfoRequest {}).await).unwrap().node_id;
    let payout = v1::Payout { script_pubkey: stranger(1).into_bytes(), amount_sat: 100_000 };
    let order = orders::sign(&thief.operator, &node_id, Duration::from_secs(600), Ordered::Payout(payout)).unwrap();
    let request = v1::ApproveRequest { term: 1, order: Some(order), what: None, ..Default::default() };
    thief.ask(async |mut signer| signer.approve(request).await).unwrap();
    stopped_by("onchain-outputs", thief.pay(1, stranger(2), 100_000));
    stopped_by("onchain-outputs", thief.pay(1, stranger(1), 110_000));
    thief.pay(1, stranger(1), 100_000).unwrap();
    // The same payment may get a higher fee, but no second coin pays it again.
    thief.pay(1, stranger(1), 100_000).unwrap();
    stopped_by("onchain-outputs", thief.pay(2, stranger(1), 100_000));
}

#[test]
fn he_pays_small_amounts_to_many_addresses() {
    let thief = Thief::new(10_000);
    let paid = (1..=10).take_while(|coin| thief.pay(*coin, stranger(*coin), 3_000).is_ok()).count();
    assert_eq!(paid, 3);
}

#[test]
fn he_burns_the_wallets_coins_as_a_fee() {
    let thief = Thief::new(1_000);
    stopped_by("onchain-fee", thief.spend(1, vec![output(thief.home(), COIN_SAT / 2)]));
    thief.spend(1, vec![output(thief.home(), COIN_SAT - FEE_SAT)]).unwrap();
}

/// A signature commits to the value of its own input only. So the thief could name a small one, and burn the rest.
#[test]
fn he_lies_about_the_value_of_a_coin() {
    let thief = Thief::new(1_000);
    let deposited = deposit(&thief.keys, 1, COIN_SAT);
    let input = TxIn { previous_output: OutPoint::new(deposited.compute_txid(), 0), ..TxIn::default() };
    let (version, lock_time) = (Version::TWO, LockTime::ZERO);
    let output = vec![output(thief.home(), 10_000)];
    let lie = |psbt: &mut Psbt| {
        let coin = psbt.inputs[0].non_witness_utxo.take().unwrap().output.remove(0);
        psbt.inputs[0].witness_utxo = Some(TxOut { value: Amount::from_sat(11_000), ..coin });
    };
    let transaction = Transaction { version, lock_time, input: vec![input], output };
    stopped_by("onchain-inputs", thief.sign_psbt(transaction, deposited, lie));
}

/// Without the peer's signature on our first commitment, we could never get the money back.
#[test]
fn he_funds_a_channel_that_the_peer_has_not_signed() {
    let mut thief = Thief::new(1_000);
    let of = thief.register(true, COIN_SAT, 0);
    stopped_by("onchain-outputs", thief.fund_from_wallet(of));
    thief.begin(of, |terms| terms).unwrap();
    thief.fund_from_wallet(of).unwrap();
}

#[test]
fn he_funds_a_channel_that_belongs_to_the_peer() {
    let mut thief = Thief::new(1_000);
    let of = thief.unfunded(false, 0, COIN_SAT);
    stopped_by("onchain-outputs", thief.fund_from_wallet(of));
}

#[test]
fn he_sweeps_a_closed_channel_to_his_own_address() {
    let thief = Thief::new(1_000);
    let sweep = |to| thief.sweep(&[(9, Some(COIN_SAT))], output(to, COIN_SAT - FEE_SAT));
    stopped_by("onchain-outputs", sweep(stranger(1)));
    sweep(thief.home()).unwrap();
}

#[test]
fn he_burns_the_wallet_in_many_fees_at_two_signers() {
    let mut thief = Thief::with_two_signers(1_000);
    for coin in 1..=10 {
        thief.at = usize::from(coin % 2);
        thief.churn(coin, 100_000).unwrap();
    }
    stopped_by("onchain-fee", thief.churn(11, 1_001));
    thief.churn(11, 1_000).unwrap();
    stopped_by("onchain-fee", thief.churn(12, 1));
    // A new leader may ask again, and an operator may let one more pass.
    thief.churn(1, 100_000).unwrap();
    thief.allow(51_000);
    thief.churn(12, 50_000).unwrap();
}

#[test]
fn he_burns_closed_channels_in_the_fees_of_sweeps() {
    let thief = Thief::new(0);
    let sweep = |coin, fee_sat| thief.sweep(&[(coin, Some(COIN_SAT))], output(thief.home(), COIN_SAT - fee_sat));
    // An honest node replaces its sweep while fees rise. Only the highest fee counts.
    (1..=6).for_each(|step| sweep(1, step * 100_000).unwrap());
    stopped_by("onchain-fee", sweep(2, 400_001));
    sweep(2, 400_000).unwrap();
    stopped_by("onchain-fee", thief.churn(3, 1));
}

/// Each request yields one valid signature of the same transaction, which gives the other coin to a miner.
#[test]
fn he_has_a_sweep_signed_input_by_input() {
    // The first exceeds the limit of a day, the second that of a transaction.
    for (sat, allowance_sat) in [(2_000_000, 0), (6_000_000, 100_000_000)] {
        for hidden in [None, Some(1)] {
            let thief = Thief::new(allowance_sat);
            let home = |sat| output(thief.home(), sat - FEE_SAT);
            thief.sweep(&[(1, Some(sat)), (2, hidden)], home(sat)).unwrap();
            stopped_by("onchain-fee", thief.sweep(&[(1, hidden), (2, Some(sat))], home(sat)));
            thief.sweep(&[(1, Some(sat)), (2, Some(sat))], home(2 * sat)).unwrap();
        }
    }
}

/// A `script_sig` changes the txid, but no signature. Together, the signatures would give 9 BTC to a miner.
#[test]
fn he_has_each_input_of_a_sweep_signed_under_another_txid() {
    let world = bounded();
    let coin = output(world.keys.destination_script(), BTC);
    let split = Transaction { output: vec![coin.clone(); 10], ..deposit(&world.keys, 1, 0) };
    let txid = split.compute_txid();
    let input = (0..10).map(|vout| TxIn { previous_output: OutPoint::new(txid, vout), ..TxIn::default() }).collect();
    let burn = Transaction { input, output: vec![coin.clone()], ..split };
    let sign = |index: usize| -> Result<(), Error> {
        let mut shown = burn.clone();
        shown.input[(index + 1) % 10].script_sig = ScriptBuf::from_bytes(vec![0]);
        let swept = v1::StaticOutput {
            outpoint: Some(v1::OutPoint { txid: txid.to_byte_array().to_vec(), vout: index as u32 }),
            output: Some(v1::TxOut { value_sat: BTC, script_pubkey: coin.script_pubkey.to_bytes() }),
        };
        let outputs = vec![v1::SpendableOutput { kind: Some(Kind::Static(swept)) }];
        let request = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: serialize(&shown) };
        let signed = world.signer().sign_spendable_outputs(&replica(), request)?;
        let witness: Witness = deserialize(&signed.witnesses[0]).unwrap();
        let ecdsa::Signature { signature, sighash_type } = ecdsa::Signature::from_slice(&witness[0]).unwrap();
        let hash = SighashCache::new(&burn).p2wpkh_signature_hash(index, &coin.script_pubkey, coin.value, sighash_type);
        let key = PublicKey::from_slice(&witness[1]).unwrap();
        secp().verify_ecdsa(&Message::from(hash.unwrap()), &signature, &key).unwrap();
        Ok(())
    };
    assert_eq!((0..10).filter(|index| sign(*index).is_ok()).count(), 1);
    stopped_by("onchain-fee", sign(1));
}

/// The first signature is valid for as long as its coin has not moved.
#[test]
fn he_has_the_inputs_of_a_sweep_signed_years_apart() {
    let mut world = bounded();
    let coin = output(world.keys.destination_script(), BTC);
    let burn = sweep_of(&[(1, None), (2, None)], coin.clone());
    let request = |index: usize| {
        let OutPoint { txid, vout } = burn.input[index].previous_output;
        let swept = v1::StaticOutput {
            outpoint: Some(v1::OutPoint { txid: txid.to_byte_array().to_vec(), vout }),
            output: Some(v1::TxOut { value_sat: BTC, script_pubkey: coin.script_pubkey.to_bytes() }),
        };
        let outputs = vec![v1::SpendableOutput { kind: Some(Kind::Static(swept)) }];
        v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: serialize(&burn) }
    };
    world.signer().sign_spendable_outputs(&replica(), request(0)).unwrap();
    world.move_clock(20 * 365 * 24);
    world.restart();
    stopped_by("onchain-fee", world.signer().sign_spendable_outputs(&replica(), request(1)).map(drop));
    world.accept_loss();
    stopped_by("onchain-fee", world.signer().sign_spendable_outputs(&replica(), request(1)).map(drop));
}

/// The thief shows an operator a forged refusal. Its id names what the signer knows of the first input.
#[test]
fn he_has_a_small_pass_erase_the_value_of_an_input() {
    let thief = Thief::new(0);
    let home = output(thief.home(), 2_000_000);
    let coins = [(1, Some(2_000_000)), (2, None)];
    thief.sweep(&coins, home.clone()).unwrap();
    let sweep = sweep_of(&coins, home.clone());
    let id = Tally::swept(&sweep.input[0].previous_output, &sweep.compute_txid()).key().to_string();
    let pass = v1::AllowRequest { id: hex::decode(id).unwrap(), amount_sat: 1 };
    thief.operate(async |mut signer| signer.allow(pass).await).unwrap();
    stopped_by("onchain-fee", thief.sweep(&[(1, None), (2, Some(2_000_000))], home));
}

#[test]
fn he_moves_a_large_wallet_into_channels() {
    let mut thief = Thief::new(1_000);
    let [first, second, third, fourth] =
        [600_000_000, 400_000_000, COIN_SAT, COIN_SAT].map(|sat| thief.unfunded(true, sat, 0));
    // A new leader may ask again.
    [first, second, first].into_iter().for_each(|of| thief.fund_from_wallet(of).unwrap());
    thief.pass("funding-max", thief.fund_from_wallet(third));
    thief.fund_from_wallet(third).unwrap();
    stopped_by("funding-max", thief.fund_from_wallet(fourth));
}
