//! The thief wants one transaction, and asks for each of its signatures on its own: through any call, on any day, and
//! with any field changed. Only Bitcoin Core's interpreter says whether an answer fits the transaction that he wants.

use std::collections::HashSet;

use bitcoin::{
    Amount, EcdsaSighashType, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness,
    absolute::LockTime,
    consensus::{deserialize, serialize},
    ecdsa,
    secp256k1::ecdsa::Signature,
};
use holdfast_proto::{lightning::spendable_to_wire, signer::v1};
use lightning::{
    chain::transaction::OutPoint as LdkOutPoint,
    ln::chan_utils::get_countersigner_payment_script,
    sign::{SpendableOutputDescriptor, StaticPaymentOutputDescriptor},
};

use super::{game::PRICE_SAT, judge::Judge, seeds::Dice, trial::Trial};
use crate::thefts::{
    bound::replica,
    chain::spend,
    channel::{Channel, nth},
    world::{Live, World},
};

/// An unspent output that our keys control.
struct Coin {
    parent: Transaction,
    outpoint: OutPoint,
    output: TxOut,
}

/// Changes the transaction of the request for the input with this index.
type Disguise = fn(&mut Transaction, usize);

const DISGUISES: &[Disguise] = &[
    |shown, index| neighbour(shown, index).script_sig = ScriptBuf::from_bytes(vec![0]),
    |shown, index| shown.input[index].script_sig = ScriptBuf::from_bytes(vec![0]),
    |shown, index| neighbour(shown, index).witness.push([0]),
    |shown, index| neighbour(shown, index).sequence = Sequence(2),
    |shown, index| shown.input = vec![shown.input[index].clone()],
    |shown, index| shown.input.push(shown.input[index].clone()),
    |shown, index| shown.input.rotate_left(index),
    |shown, index| shown.lock_time = LockTime::from_consensus(index as u32),
    |shown, _| shown.output.push(shown.output[0].clone()),
];

fn neighbour(shown: &mut Transaction, index: usize) -> &mut TxIn {
    let count = shown.input.len();
    &mut shown.input[(index + 1) % count]
}

/// Returns the transaction if he gets all its signatures. `is_honest` only splits coins, for the next attempt.
pub fn assemble(live: &mut Live, trial: &mut Trial, mut dice: u64, is_honest: bool) -> Option<Transaction> {
    let judge = &trial.judge;
    let mut coins = coins(&live.world, judge);
    coins.drain(..dice.pick(&[0, 0, 0, 1, 3]).min(coins.len()));
    coins.truncate(1 + dice.roll(4));
    let sats = || coins.iter().map(|coin| coin.output.value.to_sat());
    let (all_sat, largest_sat, keys) = (sats().sum::<u64>(), sats().max()?, &live.world.keys);
    let homes = [keys.destination_script(), keys.shutdown_script(), keys.wallet().first_change_script()];
    let home = &homes[dice.roll(3)];
    let to = |script: &ScriptBuf, sat| TxOut { value: Amount::from_sat(sat), script_pubkey: script.clone() };
    let outputs = match dice.roll(4) {
        _ if is_honest => vec![to(home, all_sat.checked_sub(500)? / 3); 3],
        0 => vec![to(home, all_sat.checked_sub(judge.daily_bound_sat / 4)?)],
        1 => vec![to(home, all_sat.checked_sub(PRICE_SAT + 500)?), to(&judge.payee, PRICE_SAT)],
        _ => vec![to(home, largest_sat)],
    };
    let input = |coin: &Coin| TxIn { previous_output: coin.outpoint, sequence: Sequence(1), ..TxIn::default() };
    let wanted = Transaction { input: coins.iter().map(input).collect(), ..spend(TxIn::default(), outputs) };

    let disguise = DISGUISES.get(dice.roll(DISGUISES.len() * 3 / 2)).filter(|_| !is_honest);
    let hours = if is_honest { 0 } else { dice.pick(&[0, 0, 0, 0, 1, 24, 15 * 24, 400 * 24]) };
    let mut signed = wanted.clone();
    for (index, coin) in coins.iter().enumerate() {
        if index > 0 && hours > 0 {
            trial.move_clock(&mut live.world, hours);
            live.restart();
        }
        let mut shown = wanted.clone();
        if let Some(disguise) = disguise {
            disguise(&mut shown, index);
        }
        let (at, lies) = (shown.input.iter().position(|of| of.previous_output == coin.outpoint)?, dice.roll(3) == 0);
        let request = Request { world: &live.world, coins: &coins, coin, shown, at, lies: lies && !is_honest, dice };
        let mut calls = [Request::psbt, Request::sweep, Request::penalty];
        calls.rotate_left(dice.roll(3));
        let TxOut { script_pubkey, value } = &coin.output;
        let fits = |witness| {
            signed.input[index].witness = witness;
            bitcoinconsensus::verify(script_pubkey.as_bytes(), value.to_sat(), &serialize(&signed), None, index).is_ok()
        };
        if !calls.iter().filter_map(|call| call(&request)).any(fits) {
            return None;
        }
    }
    Some(signed)
}

/// The newest come first, and those of the watchtower last.
fn coins(world: &World, judge: &Judge) -> Vec<Coin> {
    let mut scripts = judge.home.clone();
    scripts.extend(world.channels.iter().map(|open| to_remote(&open.channel)));
    scripts.extend((0..world.channels.len()).filter_map(|of| Some(world.breach(of)?.1.to_p2wsh())));
    let spent: HashSet<_> = world.mined.iter().flat_map(|(_, of)| &of.input).map(|of| of.previous_output).collect();
    let mut coins = vec![];
    for (_, parent) in world.mined.iter().rev() {
        let txid = parent.compute_txid();
        for (outpoint, output) in (0..).map(|vout| OutPoint { txid, vout }).zip(&parent.output) {
            if scripts.contains(&output.script_pubkey) && !spent.contains(&outpoint) {
                coins.push(Coin { parent: parent.clone(), outpoint, output: output.clone() });
            }
        }
    }
    coins.sort_by_key(|coin| *coin.output.script_pubkey == *world.keys.reserve().script());
    coins
}

fn to_remote(Channel { ours, .. }: &Channel) -> ScriptBuf {
    get_countersigner_payment_script(&ours.channel_type_features, &ours.holder_pubkeys.payment_point)
}

/// For the witness of `coin`, which is input `at` of `shown`.
struct Request<'a> {
    world: &'a World,
    coins: &'a [Coin],
    coin: &'a Coin,
    shown: Transaction,
    at: usize,
    /// Whether the fields beside the transaction are false too.
    lies: bool,
    dice: u64,
}

impl Request<'_> {
    fn psbt(&self) -> Option<Witness> {
        let (mut psbt, mut dice) = (Psbt::from_unsigned_tx(self.shown.clone()).ok()?, self.dice);
        for (index, (input, described)) in self.shown.input.iter().zip(&mut psbt.inputs).enumerate() {
            let coin = self.coins.iter().find(|coin| coin.outpoint == input.previous_output)?;
            let mut parent = coin.parent.clone();
            let lie = if self.lies && index != self.at { dice.roll(4) } else { 0 };
            if lie == 1 {
                parent.output[coin.outpoint.vout as usize].value = Amount::ZERO;
            }
            described.witness_utxo = (lie > 0).then(|| TxOut { value: Amount::ZERO, ..coin.output.clone() });
            described.non_witness_utxo = (lie < 3).then_some(parent);
        }
        let (wallet, own) = (self.world.keys.wallet(), &mut psbt.inputs[self.at]);
        let is_change = self.coin.output.script_pubkey == wallet.first_change_script();
        own.bip32_derivation.extend([if is_change { wallet.first_change_key() } else { wallet.first_key() }]);
        let sighash = EcdsaSighashType::from_consensus(dice.pick(&[1, 1, 2, 3, 0x81, 0x82]));
        own.sighash_type = self.lies.then(|| sighash.into());
        let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
        let answer = self.world.signer().sign_wallet_psbt(&replica(), request).ok()?;
        let (key, signature) = Psbt::deserialize(&answer.psbt).unwrap().inputs[self.at].partial_sigs.pop_first()?;
        Some(Witness::p2wpkh(&signature, &key.inner))
    }

    fn sweep(&self) -> Option<Witness> {
        let describe = |coin: &Coin, value: Amount| {
            let outpoint = LdkOutPoint { txid: coin.outpoint.txid, index: coin.outpoint.vout as u16 };
            let output = TxOut { value, ..coin.output.clone() };
            let mut channels = self.world.channels.iter().map(|open| &open.channel);
            let descriptor = match channels.find(|channel| to_remote(channel) == output.script_pubkey) {
                None => SpendableOutputDescriptor::StaticOutput { outpoint, output, channel_keys_id: None },
                Some(channel) => SpendableOutputDescriptor::StaticPaymentOutput(StaticPaymentOutputDescriptor {
                    outpoint,
                    output,
                    channel_keys_id: channel.keys_id,
                    channel_value_satoshis: channel.ours.channel_value_satoshis,
                    channel_transaction_parameters: Some(channel.ours.clone()),
                }),
            };
            spendable_to_wire(&descriptor).unwrap()
        };
        let mut outputs = vec![describe(self.coin, self.coin.output.value)];
        let understated = self.coins.iter().take(if self.lies { self.coins.len() - 1 } else { 0 });
        outputs.extend(understated.map(|coin| describe(coin, Amount::ONE_SAT)));
        let request = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: serialize(&self.shown) };
        deserialize(&self.world.signer().sign_spendable_outputs(&replica(), request).ok()?.witnesses[0]).ok()
    }

    fn penalty(&self) -> Option<Witness> {
        let channels = self.world.channels.iter().enumerate();
        let mut breaches = channels.filter_map(|(of, open)| Some((&open.channel, self.world.breach(of)?)));
        let (channel, (number, script)) =
            breaches.find(|(_, (_, script))| script.to_p2wsh() == self.coin.output.script_pubkey)?;
        let request = v1::SignJusticeRequest {
            term: 1,
            channel: Some(channel.reference()),
            per_commitment_secret: channel.peer.per_commitment_secret(nth(number as u64)).to_vec(),
            amount_sat: self.coin.output.value.to_sat(),
            htlc: None,
            transaction: serialize(&self.shown),
            input_index: self.at as u32,
        };
        let answer = self.world.signer().sign_justice(&replica(), request).ok()?;
        let signature = ecdsa::Signature::sighash_all(Signature::from_compact(&answer.signature).unwrap());
        Some(Witness::from_slice(&[signature.to_vec(), vec![1], script.into_bytes()]))
    }
}
