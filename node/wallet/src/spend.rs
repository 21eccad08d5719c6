//! Builds payments, which may use chosen coins or send everything.

use std::collections::HashSet;

use bdk_wallet::{KeychainKind, error::CreateTxError};
use bitcoin::{
    Amount, FeeRate, OutPoint, Psbt, ScriptBuf, Transaction, TxOut,
    absolute::LockTime,
    key::rand::{SeedableRng, rngs::StdRng},
};

use crate::{
    reserve::{Purse, Reserve},
    wallet::{Inner, Wallet, WalletError},
};

/// A payment out of the wallet.
#[derive(Clone, Debug)]
pub struct Spend {
    pub pays: Pays,
    /// Only these coins; any if empty.
    pub coins: Vec<OutPoint>,
    pub feerate: FeeRate,
    pub reserve: Reserve,
    /// The chain's height.
    pub height: u32,
}

#[derive(Clone, Debug)]
pub enum Pays {
    Amount(ScriptBuf, Amount),
    Several(Vec<TxOut>),
    /// Everything except the reserve, or the whole amount of the chosen coins.
    Everything(ScriptBuf),
}

/// Smaller outputs are hardly worth the fee to spend them. The dust limit of P2WPKH is 294 satoshi.
const SMALLEST_OUTPUT: Amount = Amount::from_sat(1000);

/// Before version 31, Bitcoin Core relays at most 25 connected transactions. One is left for a child that raises the fee.
const RELAYED_CLUSTER: usize = 23;

impl Wallet {
    /// Like [`Wallet::build_spend`], with any coins.
    pub fn build_payment(
        &self,
        script: ScriptBuf,
        amount: Amount,
        feerate_sat_per_kw: u32,
        height: u32,
        reserve: Reserve,
    ) -> Result<Psbt, WalletError> {
        let feerate = FeeRate::from_sat_per_kwu(feerate_sat_per_kw.into());
        self.build_spend(&Spend { pays: Pays::Amount(script, amount), coins: vec![], feerate, reserve, height })
    }

    /// Fails as [`Wallet::build_payment`] would, but promises no coins, not even for a moment.
    pub fn check_payment(
        &self,
        payment: TxOut,
        feerate_sat_per_kw: u32,
        height: u32,
        reserve: Reserve,
    ) -> Result<(), WalletError> {
        let feerate = FeeRate::from_sat_per_kwu(feerate_sat_per_kw.into());
        let pays = Pays::Several(vec![payment]);
        self.quote(&Spend { pays, coins: vec![], feerate, reserve, height }).map(drop)
    }

    /// The fee that [`Wallet::build_spend`] would pay. Promises no coins, not even for a moment.
    pub fn quote(&self, spend: &Spend) -> Result<Amount, WalletError> {
        let mut inner = self.lock();
        let purse = inner.purse(spend.reserve);
        let tx = draft_spend(&mut inner, &purse, spend)?.unsigned_tx;
        inner.free_addresses(&tx);
        self.record(&mut inner);
        purse.keeps(&spent(&tx), returned(&inner, &tx))?;
        inner.wallet.calculate_fee(&tx).map_err(|error| WalletError::Unsigned(error.to_string()))
    }

    /// Builds an unsigned transaction, and promises its coins to it until it is broadcast or you call [`Wallet::release`].
    pub fn build_spend(&self, spend: &Spend) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let purse = inner.purse(spend.reserve);
        let psbt = draft_spend(&mut inner, &purse, spend)?;
        self.promise(&mut inner, &purse, psbt)
    }

    /// Builds a transaction that divides the held coins into the reserve and the rest, so that withdrawals can use the rest.
    /// Returns `None` if the wallet needs none.
    pub fn build_division(&self, reserve: Reserve, feerate: FeeRate, height: u32) -> Result<Option<Psbt>, WalletError> {
        let mut inner = self.lock();
        let purse = inner.purse(reserve);
        if !purse.holds_too_much() || purse.has_a_fitting_coin() {
            return Ok(None);
        }
        let coins = Coins::Exactly(purse.held().iter().map(|coin| coin.outpoint).collect());
        let psbt = build(&mut inner, Draft { coins, kept: Some(purse.reserve.total), ..Draft::new(feerate, height) })?;
        // This is the one transaction that may take the last confirmed coins.
        self.promise(&mut inner, &Purse::new(purse.coins, Reserve::default(), Amount::ZERO), psbt).map(Some)
    }

    /// Promises the coins to a transaction, if it leaves the reserve.
    pub(crate) fn promise(&self, inner: &mut Inner, purse: &Purse, psbt: Psbt) -> Result<Psbt, WalletError> {
        let tx = &psbt.unsigned_tx;
        let kept = purse.keeps(&spent(tx), returned(inner, tx));
        match kept {
            // A replacement also has the inputs of the original, which are spent already.
            Ok(()) => spent(tx).into_iter().filter(|coin| purse.has(coin)).for_each(|coin| {
                inner.wallet.lock_outpoint(coin);
            }),
            Err(_) => inner.free_addresses(tx),
        }
        self.record(inner);
        kept.map(|()| psbt)
    }

    /// The fee of a transaction whose inputs the wallet knows.
    pub fn fee(&self, tx: &Transaction) -> Option<Amount> {
        self.lock().wallet.calculate_fee(tx).ok()
    }
}

fn draft_spend(inner: &mut Inner, purse: &Purse, spend: &Spend) -> Result<Psbt, WalletError> {
    check_coins(inner, purse, &spend.coins)?;
    match &spend.pays {
        Pays::Amount(script, amount) => {
            pay(inner, purse, spend, vec![TxOut { script_pubkey: script.clone(), value: *amount }])
        }
        Pays::Several(payments) => pay(inner, purse, spend, payments.clone()),
        Pays::Everything(script) => drain(inner, purse, spend, script),
    }
}

fn check_coins(inner: &Inner, purse: &Purse, coins: &[OutPoint]) -> Result<(), WalletError> {
    if let Some(coin) = coins.iter().find(|coin| !purse.has(coin)) {
        let why = match inner.wallet.get_utxo(*coin) {
            None => "is not in the wallet, or is spent",
            Some(_) if inner.wallet.is_outpoint_locked(*coin) => "is promised to a transaction that is not sent yet",
            Some(_) if inner.reservations.has(coin) => "pays for a channel's close",
            Some(found) if !inner.is_mature(&found) => "is a block reward and matures only after a hundred blocks",
            Some(found) if found.keychain == KeychainKind::External => {
                "is not confirmed, and its sender may take it back"
            }
            Some(_) => "is not confirmed, and another transaction may confirm instead of its own",
        };
        return Err(WalletError::Coin(*coin, why));
    }
    Ok(())
}

fn pay(inner: &mut Inner, purse: &Purse, spend: &Spend, payments: Vec<TxOut>) -> Result<Psbt, WalletError> {
    let draft = Draft { payments, ..Draft::new(spend.feerate, spend.height) };
    let psbt = match spend.coins.is_empty() {
        true => select(inner, purse, &draft)?,
        false => build(inner, Draft { coins: Coins::Exactly(spend.coins.clone()), ..draft.clone() })?,
    };
    let tx = &psbt.unsigned_tx;
    let is_change = |output: &&TxOut| !draft.payments.contains(output);
    let change = tx.output.iter().filter(is_change).map(|output| output.value).sum();
    let Some(kept) = purse.to_separate(&spent(tx), change) else { return Ok(psbt) };
    inner.free_addresses(tx);
    let coins = Coins::Exactly(spent(tx).into_iter().collect());
    // If the change does not pay for one more output, it stays whole.
    let divided = build(inner, Draft { coins: coins.clone(), kept: Some(kept.max(SMALLEST_OUTPUT)), ..draft.clone() });
    divided.or_else(|_| build(inner, Draft { coins, ..draft }))
}

/// Pays with confirmed coins if they suffice, then with short chains of change, then with long ones. The last attempt may
/// take the reserve's coins; [`Purse::keeps`] decides about that.
fn select(inner: &mut Inner, purse: &Purse, draft: &Draft) -> Result<Psbt, WalletError> {
    let set_aside = purse.set_aside();
    for longest in [0, RELAYED_CLUSTER, usize::MAX] {
        let allowed = purse.coins.iter().filter(|coin| coin.cluster <= longest && !set_aside.contains(&coin.outpoint));
        let coins = Coins::Among(allowed.map(|coin| coin.outpoint).collect());
        match build(inner, Draft { coins, ..draft.clone() }) {
            Err(WalletError::Build(CreateTxError::CoinSelection(_))) => {}
            built => return built,
        }
    }
    let held: HashSet<OutPoint> = purse.held().iter().map(|coin| coin.outpoint).collect();
    let all = || purse.coins.iter().map(|coin| coin.outpoint);
    let others = Coins::Among(all().filter(|coin| !held.contains(coin)).collect());
    build(inner, Draft { coins: others, ..draft.clone() })
        .or_else(|_| build(inner, Draft { coins: Coins::Among(all().collect()), ..draft.clone() }))
}

fn drain(inner: &mut Inner, purse: &Purse, spend: &Spend, to: &ScriptBuf) -> Result<Psbt, WalletError> {
    let below_reserve = || WalletError::Reserve { left: Amount::ZERO, reserve: purse.reserve.total };
    let mut coins = spend.coins.clone();
    if coins.is_empty() {
        if purse.value() <= purse.reserve.total && purse.reserve.total > Amount::ZERO {
            return Err(below_reserve());
        }
        if purse.holds_too_much() {
            return Err(WalletError::ReserveUnconfirmed { reserve: purse.reserve.confirmed });
        }
        let held: HashSet<OutPoint> = purse.held().iter().map(|coin| coin.outpoint).collect();
        coins = purse.coins.iter().map(|coin| coin.outpoint).filter(|coin| !held.contains(coin)).collect();
        if coins.is_empty() && !held.is_empty() {
            return Err(below_reserve());
        }
    }
    let left: Amount = purse.coins.iter().filter(|coin| !coins.contains(&coin.outpoint)).map(|coin| coin.value).sum();
    let missing = purse.reserve.total.checked_sub(left).filter(|missing| *missing > Amount::ZERO);
    let draft = Draft {
        coins: if coins.is_empty() { Coins::Among(HashSet::new()) } else { Coins::Exactly(coins) },
        kept: missing.map(|missing| missing.max(SMALLEST_OUTPUT)),
        rest_to: Some(to.clone()),
        ..Draft::new(spend.feerate, spend.height)
    };
    let psbt = build(inner, draft)?;
    if !psbt.unsigned_tx.output.iter().any(|output| output.script_pubkey == *to) {
        inner.free_addresses(&psbt.unsigned_tx);
        return Err(below_reserve());
    }
    Ok(psbt)
}

/// A transaction for BDK to complete.
#[derive(Clone)]
struct Draft {
    coins: Coins,
    payments: Vec<TxOut>,
    /// An output for the reserve.
    kept: Option<Amount>,
    /// Receives the rest instead of the wallet.
    rest_to: Option<ScriptBuf>,
    feerate: FeeRate,
    height: u32,
}

#[derive(Clone)]
enum Coins {
    Exactly(Vec<OutPoint>),
    Among(HashSet<OutPoint>),
}

impl Draft {
    fn new(feerate: FeeRate, height: u32) -> Self {
        Self { coins: Coins::Exactly(Vec::new()), payments: Vec::new(), kept: None, rest_to: None, feerate, height }
    }
}

fn build(inner: &mut Inner, draft: Draft) -> Result<Psbt, WalletError> {
    let kept = draft.kept.map(|value| TxOut { script_pubkey: inner.take_own_script(), value });
    let rest_to = draft.rest_to.unwrap_or_else(|| inner.take_own_script());
    let taken: Vec<ScriptBuf> = kept.iter().map(|kept| &kept.script_pubkey).chain([&rest_to]).cloned().collect();
    let wallet = &mut inner.wallet;
    let others: Vec<OutPoint> = match &draft.coins {
        Coins::Exactly(_) => Vec::new(),
        Coins::Among(coins) => wallet.list_unspent().map(|coin| coin.outpoint).filter(|c| !coins.contains(c)).collect(),
    };
    let mut builder = wallet.build_tx();
    builder
        .unspendable(others)
        .fee_rate(draft.feerate)
        // Discourages miners from rewriting the last blocks for their fees.
        .nlocktime(LockTime::from_height(draft.height).unwrap_or(LockTime::ZERO));
    if let Coins::Exactly(coins) = &draft.coins {
        // Cannot fail: they come from the wallet, under its lock.
        let _ = builder.add_utxos(coins).map(|builder| builder.manually_selected_only());
    }
    for TxOut { script_pubkey, value } in draft.payments.into_iter().chain(kept) {
        builder.add_recipient(script_pubkey, value);
    }
    builder.drain_to(rest_to);
    let built = builder.finish_with_aux_rand(&mut shuffler());
    let outputs = built.as_ref().map_or(&[][..], |psbt| &psbt.unsigned_tx.output);
    for unused in taken.iter().filter(|script| !outputs.iter().any(|output| output.script_pubkey == **script)) {
        inner.free_address(unused);
    }
    Ok(built?)
}

/// For BDK's choice of coins and order of outputs. Its own generator is one that the crash harness cannot seed.
fn shuffler() -> StdRng {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_or_else(|_| StdRng::from_entropy(), |()| StdRng::from_seed(seed))
}

fn spent(tx: &Transaction) -> HashSet<OutPoint> {
    tx.input.iter().map(|input| input.previous_output).collect()
}

fn returned(inner: &Inner, tx: &Transaction) -> Amount {
    let own = tx.output.iter().filter(|output| inner.wallet.is_mine(output.script_pubkey.clone()));
    own.map(|output| output.value).sum()
}

#[cfg(test)]
mod tests;
