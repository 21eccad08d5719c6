//! Coins for transactions that cannot pay their own fee.
//!
//! Only confirmed coins pay. Nodes relay a commitment below their lowest fee rate only with a child that has no other
//! unconfirmed parent, and replacing a transaction would evict all that spend its change.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use bitcoin::{
    Address, Amount, FeeRate, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Txid, Weight, Witness,
    absolute::LockTime, bip32::KeySource, secp256k1::PublicKey, transaction::Version,
};
use holdfast_proto::error::Error;
use holdfast_signer_guard::Subject;
use holdfast_signer_keys::NodeKeys;
use holdfast_signer_rules::bound::bids::{Spend, usual_rate};

use super::{
    Rescue, Scope,
    bid::{Bid, fee},
    budget::Terms,
    channel::{Channel, HalfSigned},
    split::{Need, Plan, Shortfall, Split},
    wallet_address,
};
use crate::bitcoind::{Found, Rival, Sent};

/// Coins that may be spent, and where their change goes.
pub struct SpendableUtxos<'a> {
    rescue: &'a Rescue<'a>,
    change: ScriptBuf,
    coins: Vec<Coin>,
    /// The needs that wait for a split, and its txid.
    waiting: HashMap<usize, Txid>,
    /// The index of the need to pay next.
    pub turn: usize,
}

#[derive(Clone, Debug)]
pub struct Coin {
    pub outpoint: OutPoint,
    pub output: TxOut,
    /// The wallet's key. `None` for a coin of the reserve.
    key: Option<(PublicKey, KeySource)>,
    /// The transaction in the mempool that spends it.
    pub spender: Option<Txid>,
    /// That transaction carries out a task, so the coin is not for other tasks.
    pub is_busy: bool,
    /// No earlier need may take it.
    kept_for: Option<usize>,
}

/// A commitment that a child pays for.
#[derive(Clone, Copy)]
pub struct Parent {
    pub weight: Weight,
    pub fee: Amount,
    /// Their claims need coins too.
    pub has_payments: bool,
}

impl Parent {
    pub fn of(channel: &Channel, newest: &HalfSigned) -> Self {
        let has_payments = !newest.commitment.nondust_htlcs().is_empty();
        Self { weight: newest.weight(), fee: channel.fee_of(newest.unsigned()), has_payments }
    }
}

/// A transaction that pays its fee with coins, which are its last inputs.
pub struct Funded {
    pub transaction: Transaction,
    /// Including the parent's.
    pub fee: Amount,
    pub weight: Weight,
    /// What the other inputs spend. A taproot signature commits to that.
    spent: Vec<TxOut>,
    coins: Vec<Coin>,
}

/// A transaction that pays its own fee.
impl From<Transaction> for Funded {
    fn from(transaction: Transaction) -> Self {
        Self { fee: Amount::ZERO, weight: transaction.weight(), transaction, spent: vec![], coins: vec![] }
    }
}

/// How many addresses of each branch to search for coins. Searching all that count as ours would take much longer, and
/// a few coins are enough.
const ADDRESSES: u32 = 10_000;
/// Change below this amount is not worth an output.
pub const LEAST_CHANGE: Amount = Amount::from_sat(1000);
pub const MOST_COINS: usize = 500;
/// Coins outside the plan may be dust, which makes a transaction expensive to replace.
const MOST_UNPLANNED: usize = 50;
/// The weight of an input that spends a coin.
pub const INPUT: Weight = Weight::from_wu(272);

impl<'a> SpendableUtxos<'a> {
    pub fn empty(rescue: &'a Rescue<'a>) -> Self {
        let change = match rescue.scope {
            Scope::Everything { .. } => wallet_address(rescue.keys, rescue.network).script_pubkey(),
            Scope::Deadlines => rescue.keys.reserve().script().to_owned(),
        };
        Self { rescue, change, coins: vec![], waiting: HashMap::new(), turn: 0 }
    }

    pub fn of_reserve(
        rescue: &'a Rescue<'a>,
        coins: &[(OutPoint, TxOut)],
        rivals: &HashMap<OutPoint, Rival>,
    ) -> Result<Self, Error> {
        let coin = |(outpoint, output): &(OutPoint, TxOut)| Coin {
            outpoint: *outpoint,
            output: output.clone(),
            key: None,
            spender: None,
            is_busy: false,
            kept_for: None,
        };
        Self::of(rescue, coins.iter().map(coin).collect(), rivals)
    }

    /// Searches all unspent outputs for coins of the wallet and of the reserve, which can take minutes.
    pub fn search(rescue: &'a Rescue<'a>, rivals: &HashMap<OutPoint, Rival>) -> Result<Self, Error> {
        let (wallet, reserve) = (rescue.keys.wallet(), rescue.keys.reserve());
        let descriptors =
            [wallet.descriptor(), wallet.taproot_descriptor(), wallet.change_descriptor(), reserve.descriptor()];
        let found = rescue.bitcoind.scan(&descriptors, ADDRESSES)?;
        let outputs = rescue.bitcoind.unspent(&found.iter().map(|found| found.outpoint).collect::<Vec<_>>())?;
        let coins = found.iter().zip(outputs).filter_map(|(found, output)| Coin::new(rescue.keys, found, output?));
        Self::of(rescue, coins.collect(), rivals)
    }

    fn of(rescue: &'a Rescue<'a>, mut coins: Vec<Coin>, rivals: &HashMap<OutPoint, Rival>) -> Result<Self, Error> {
        let spenders = rescue.bitcoind.spenders(&coins.iter().map(|coin| coin.outpoint).collect::<Vec<_>>())?;
        let busy: HashSet<_> = rivals.values().map(|rival| rival.txid).collect();
        for coin in &mut coins {
            coin.spender = spenders.get(&coin.outpoint).copied();
            coin.is_busy = coin.spender.is_some_and(|txid| busy.contains(&txid));
        }
        Ok(Self { coins, ..Self::empty(rescue) })
    }

    pub fn shortfall(&self, needs: &[Need]) -> Option<Shortfall> {
        Shortfall::of(&self.coins, needs)
    }

    /// The value of the coins that this transaction in the mempool spends.
    pub fn held_by(&self, txid: Txid) -> Amount {
        self.coins.iter().filter(|coin| coin.spender == Some(txid)).map(|coin| coin.output.value).sum()
    }

    /// Keeps coins for each need, and publishes a split if they are too few.
    pub fn share_out(&mut self, needs: &[Need]) -> Result<(), Error> {
        let plan = Plan::new(&self.coins, needs);
        for (need, coins) in plan.coins.iter().enumerate() {
            coins.iter().for_each(|coin| self.coins[*coin].kept_for = Some(need));
        }
        let Some(split) = plan.split else { return Ok(()) };
        let rate = FeeRate::from_sat_per_kwu(split.fee(needs).to_sat() * 250 / split.weight().to_vbytes_ceil());
        let mut sent = self.split(&split, rate, needs)?;
        if sent.is_none() {
            // A replacement must also exceed its rival's own rate, which is huge for the child of an abandoned close.
            for &at in split.inputs.iter().filter(|at| self.coins[**at].is_moving()) {
                sent = self.split(&Split::freeing(at, self.coins[at].output.value), rate, needs)?.or(sent);
            }
        }
        if let Some(txid) = sent {
            split.inputs.iter().for_each(|coin| self.coins[*coin].kept_for = Some(needs.len()));
            self.waiting = split.needs.iter().map(|need| (*need, txid)).collect();
        }
        Ok(())
    }

    /// Returns the transaction to wait for, unless the rules or bitcoind refuse it. If the budget has no room for `rate`, the
    /// split pays the usual one.
    fn split(&self, split: &Split, rate: FeeRate, needs: &[Need]) -> Result<Option<Txid>, Error> {
        let coins: Vec<_> = split.inputs.iter().map(|coin| self.coins[*coin].clone()).collect();
        let rivals = self.rescue.bitcoind.rivals(&coins.iter().map(|coin| coin.outpoint).collect::<Vec<_>>())?;
        let rivals: HashMap<_, _> = rivals.into_values().map(|rival| (rival.txid, rival)).collect();
        let fees = rivals.values().map(|rival| rival.fees).sum();
        let rival = rivals.into_values().min_by_key(|rival| rival.feerate).map(|rival| Rival { fees, ..rival });
        let (weight, value) = (split.weight(), coins.iter().map(|coin| coin.output.value).sum::<Amount>());
        let bid = Bid { estimate: rate, highest: rate, left: Some(0), worth: value / 2, rival };
        if bid.is_met(weight) {
            return Ok(rival.map(|rival| rival.txid));
        }
        let output = |value| TxOut { value, script_pubkey: self.change.clone() };
        let transaction = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: coins.iter().map(Coin::input).collect(),
            output: split.outputs(bid.fee(weight)).into_iter().map(output).collect(),
        };
        let txid = transaction.compute_txid();
        let fee = value - transaction.output.iter().map(|output| output.value).sum();
        let mut funded = Funded { coins, fee, ..Funded::from(transaction) };
        let Rescue { guard, bitcoind, rules, .. } = self.rescue;
        let estimate = needs.first().map_or(FeeRate::BROADCAST_MIN, |need| need.bid.estimate);
        let terms =
            Terms { spend: Spend::Split { weight }, may_use_budget: needs.iter().any(|need| need.may_use_budget) };
        let sent = self.rescue.pay(&mut funded, estimate, terms, |funded| {
            guard.with_priority(|| guard.enter(self.rescue.entry("split-coins", txid, Subject::default())));
            self.sign(funded)?;
            bitcoind.send(&funded.transaction)
        })?;
        let usual = usual_rate(rules, estimate);
        match sent {
            None if rate > usual => self.split(split, usual, needs),
            sent => Ok((sent == Some(Sent::Accepted)).then_some(txid)),
        }
    }

    /// Adds coins and change, so that the transaction pays the bid, or as much of it as the coins allow. The other
    /// inputs spend `spent`, and need witnesses of the right size. Returns `None` if there is no coin.
    pub fn fund(
        &self,
        mut transaction: Transaction,
        spent: Vec<TxOut>,
        parent: Option<Parent>,
        bid: &Bid,
    ) -> Option<Funded> {
        // A child that gained an input later would lower its own rate, and nodes would refuse it as a replacement.
        let least_coins = parent.map_or(0, |_| self.planned());
        let parent = parent.unwrap_or(Parent { weight: Weight::ZERO, fee: Amount::ZERO, has_payments: false });
        let usable = self.usable(bid);
        let all: Amount = usable.iter().map(|coin| coin.output.value).sum();
        let most = if parent.has_payments { all - all / 3 } else { all };
        let due = |transaction: &Transaction| {
            let weight = transaction.weight();
            let due = bid.fee(weight + parent.weight).checked_sub(parent.fee).unwrap_or(Amount::ZERO);
            due.min(most).max(fee(FeeRate::BROADCAST_MIN, weight))
        };
        let value = |outputs: &[TxOut]| outputs.iter().map(|output| output.value).sum::<Amount>();
        let mut total = value(&spent).checked_sub(value(&transaction.output))?;
        let change = transaction.output.len();
        transaction.output.push(TxOut { value: Amount::ZERO, script_pubkey: self.change.clone() });
        let mut coins: Vec<Coin> = vec![];
        for coin in &usable {
            if coins.len() >= least_coins && total >= due(&transaction) + LEAST_CHANGE {
                break;
            }
            total += coin.output.value;
            transaction.input.push(coin.input());
            coins.push((*coin).clone());
        }
        let spare = total
            .checked_sub(LEAST_CHANGE)
            .filter(|spare| *spare >= fee(FeeRate::BROADCAST_MIN, transaction.weight()))?;
        let paid = due(&transaction).min(spare);
        transaction.output[change].value = total - paid;
        let (fee, weight) = (paid + parent.fee, transaction.weight() + parent.weight);
        Some(Funded { transaction, fee, weight, spent, coins })
    }

    /// How many coins are kept for the need to pay next.
    fn planned(&self) -> usize {
        self.coins.iter().filter(|coin| coin.kept_for == Some(self.turn)).count()
    }

    /// The best coin first: those of the transaction to replace if the plan keeps them, then free ones, then those that
    /// we may win from a transaction of the wallet.
    fn usable(&self, bid: &Bid) -> Vec<&Coin> {
        let rank = |coin: &Coin| match coin.spender {
            _ if coin.kept_for > Some(self.turn) || self.waiting.contains_key(&self.turn) => None,
            Some(txid) if bid.rival.is_some_and(|rival| rival.txid == txid) => {
                Some(u8::from(coin.kept_for != Some(self.turn)))
            }
            None => Some(1),
            Some(_) => coin.is_moving().then_some(2),
        };
        let is_usable = |coin: &&Coin| rank(coin).is_some() && coin.output.value > fee(bid.estimate, INPUT);
        let mut usable: Vec<_> = self.coins.iter().filter(is_usable).collect();
        usable.sort_by_key(|coin| (rank(coin), Reverse(coin.output.value), coin.outpoint));
        usable.truncate(self.planned() + MOST_UNPLANNED);
        usable
    }

    /// Signs the inputs that are among these UTXOs.
    pub fn sign(&self, Funded { transaction, spent, coins, .. }: &mut Funded) -> Result<(), Error> {
        let internal = |error: &dyn std::fmt::Display| Error::Internal(format!("paying a fee: {error}"));
        let mut unsigned = transaction.clone();
        unsigned.input.iter_mut().for_each(|input| input.witness.clear());
        let mut psbt = Psbt::from_unsigned_tx(unsigned).map_err(|error| internal(&error))?;
        let first = transaction.input.len() - coins.len();
        for (input, output) in psbt.inputs.iter_mut().zip(&*spent) {
            input.witness_utxo = Some(output.clone());
        }
        for (input, coin) in psbt.inputs[first..].iter_mut().zip(&*coins) {
            input.witness_utxo = Some(coin.output.clone());
            input.bip32_derivation.extend(coin.key.clone());
        }
        self.rescue.keys.wallet().sign(&mut psbt)?;
        for (index, coin) in (first..).zip(&*coins) {
            transaction.input[index].witness = match &coin.key {
                None => self.rescue.keys.reserve().sign(&psbt.unsigned_tx, index, coin.output.value)?,
                Some(_) => match (&psbt.inputs[index].tap_key_sig, psbt.inputs[index].partial_sigs.first_key_value()) {
                    (Some(signature), _) => Witness::p2tr_key_spend(signature),
                    (None, Some((key, signature))) => Witness::p2wpkh(signature, &key.inner),
                    (None, None) => return Err(internal(&"the wallet has not signed for its own UTXO")),
                },
            };
        }
        Ok(())
    }

    /// Call this after bitcoind has accepted the transaction.
    pub fn spend(&mut self, funded: &Funded) {
        self.coins.retain(|coin| funded.coins.iter().all(|spent| spent.outpoint != coin.outpoint));
    }

    /// Says that there is no coin, and where to send one.
    pub fn lack(&self) -> String {
        if let Some(txid) = self.waiting.get(&self.turn) {
            return format!("it waits for a block with {txid}, which makes a UTXO");
        }
        let whose = if self.rescue.scope == Scope::Deadlines { "the watchtower reserve" } else { "the node's wallet" };
        let address = Address::from_script(&self.change, self.rescue.network).map(|address| address.to_string());
        format!("{whose} has no free confirmed UTXO. Wait for a block, or send some to {}", address.unwrap_or_default())
    }
}

impl Coin {
    /// Returns `None` if bitcoind's descriptor does not say how the key derives.
    fn new(keys: &NodeKeys, found: &Found, output: TxOut) -> Option<Self> {
        let key = match *output.script_pubkey == *keys.reserve().script() {
            true => None,
            false => {
                // wpkh([fingerprint/path]key)#checksum, or the same with `tr` and the key's x coordinate
                let (source, key) = found.descriptor.split_once("([")?.1.split_once(']')?;
                let key = key.split(')').next()?;
                let key: PublicKey = key.parse().or_else(|_| format!("02{key}").parse()).ok()?;
                let (fingerprint, path) = source.split_once('/')?;
                Some((key, (fingerprint.parse().ok()?, path.parse().ok()?)))
            }
        };
        Some(Self { outpoint: found.outpoint, output, key, spender: None, is_busy: false, kept_for: None })
    }

    /// Whether a transaction without a task spends it: a split, or one of the wallet.
    pub fn is_moving(&self) -> bool {
        self.spender.is_some() && !self.is_busy
    }

    pub fn is_reliable(&self) -> bool {
        self.key.is_none() || !self.is_moving()
    }

    fn input(&self) -> TxIn {
        match self.output.script_pubkey.is_p2tr() {
            true => TxIn { witness: Witness::from_slice(&[[0_u8; 64]]), ..input(self.outpoint) },
            false => input(self.outpoint),
        }
    }
}

/// An input that spends a coin, with room for a signature and a public key.
pub fn input(previous_output: OutPoint) -> TxIn {
    let witness = Witness::from_slice(&[vec![0_u8; 72], vec![0; 33]]);
    TxIn { previous_output, sequence: Sequence::ENABLE_RBF_NO_LOCKTIME, witness, ..TxIn::default() }
}
