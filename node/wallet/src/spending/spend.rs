//! Builds payments, which may use chosen coins or send everything.
//!
//! A payment never spends:
//!
//! - a coin that pays for a channel's close, until the close has six confirmations;
//! - an immature coinbase output;
//! - an unconfirmed coin that someone else can take back, such as a deposit or the money of a closed channel;
//! - the unconfirmed change of a replacement, because a miner may still take the original. After a restore, the same
//!   holds for each transaction that the backup lacks.
//!
//! It spends other unconfirmed change only if confirmed coins would need over three inputs more, or over 20 for a
//! channel's funding. A funding never spends the change of an unconfirmed withdrawal, because no bump could then
//! replace that withdrawal.
//!
//! The caller must wait for a block (`change-unconfirmed`) if change that it may not spend yet would save over three
//! inputs and 1 % of the amount. The same holds if it needs a coin that a claim or an unsent transaction holds, the
//! change of a transaction that the mempool has dropped, or change beyond bitcoind's limit on connected transactions.
//! That limit is 101,000 vB and 64 transactions, or 25 before Bitcoin Core 31.

use std::collections::BTreeSet;

use bdk_wallet::{KeychainKind, error::CreateTxError};
use bitcoin::{
    Amount, FeeRate, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Txid, WPubkeyHash,
    absolute::LockTime,
    hashes::Hash,
    key::rand::{SeedableRng, rngs::StdRng, seq::SliceRandom},
    transaction::Version,
};

use crate::{
    addresses::scripts::Form,
    spending::{
        reserve::{Reserve, SpendableUtxos, Usable, sum},
        selection::{Draft, Plan, input_fee},
        signing::describe,
    },
    transactions::unconfirmed::Unconfirmed,
    wallet::{Inner, Wallet, WalletError},
};

/// A payment out of the wallet.
#[derive(Clone, Debug)]
pub struct Spend {
    pub pays: Pays,
    /// Only these coins; any if empty.
    pub coins: Vec<OutPoint>,
    /// The payment leaves these coins alone.
    pub without: Vec<OutPoint>,
    pub feerate: FeeRate,
    pub reserve: Reserve,
    /// The chain's height.
    pub height: u32,
}

#[derive(Clone, Debug)]
pub enum Pays {
    Amount(ScriptBuf, Amount),
    Several(Vec<TxOut>),
    /// The outputs of new channels. A funding always has change, because only a child can raise its fee.
    Funding {
        outputs: Vec<TxOut>,
        /// The [change of withdrawals](Wallet::withdrawal_change), if the funding must wait until that has confirmed.
        awaited: BTreeSet<OutPoint>,
    },
    /// Everything except the reserve, or the whole amount of the chosen coins.
    Everything(ScriptBuf),
}

impl Pays {
    fn payments(&self) -> Vec<TxOut> {
        match self {
            Self::Amount(script, value) => vec![TxOut { script_pubkey: script.clone(), value: *value }],
            Self::Several(payments) | Self::Funding { outputs: payments, .. } => payments.clone(),
            Self::Everything(_) => Vec::new(),
        }
    }
}

/// Smaller outputs are hardly worth the fee to spend them. The dust limit of P2WPKH is 294 satoshi.
const SMALLEST_OUTPUT: Amount = Amount::from_sat(1000);

/// Before version 31, Bitcoin Core relays at most 25 connected transactions. One is left for a child that raises the fee.
const RELAYED_CLUSTER: usize = 23;

/// A payment takes up to this many more coins to stay independent of unconfirmed transactions.
const EXTRA_COINS: usize = 3;
/// A funding takes up to this many, because no bump can replace the transactions whose change it spends.
const EXTRA_COINS_OF_FUNDING: usize = 20;
/// A payment takes up to this many more, rather than wait a block for the division of the coins that hold the reserve.
const COINS_FOR_A_BLOCK: usize = 20;
/// But it waits for any block if the further coins cost more than this part of its amount.
const WASTED_PART: u64 = 100;

impl Wallet {
    /// Like [`Wallet::build_spend`], but the payment spends `coin`, and others as it needs them.
    pub fn build_spend_with(&self, spend: &Spend, coin: OutPoint) -> Result<Psbt, WalletError> {
        let from = |coins| self.build_spend(&Spend { coins, ..spend.clone() });
        if !spend.coins.is_empty() {
            return match spend.coins.contains(&coin) {
                true => self.build_spend(spend),
                false => Err(WalletError::Coin(coin, "must be among the chosen UTXOs")),
            };
        }
        if !matches!(spend.pays, Pays::Everything(_))
            && let Ok(alone) = from(vec![coin])
        {
            return Ok(alone);
        }
        from(spent(&self.preview(spend)?.unsigned_tx).into_iter().chain([coin]).collect())
    }

    /// Like [`Wallet::build_spend`], but takes no coins and no addresses. The result only serves to ask bitcoind: its
    /// change goes to a placeholder.
    pub fn preview(&self, spend: &Spend) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let spendable = spendable_for(&inner, spend);
        quote(&inner, &spendable, spend).map_err(|refusal| blame_change(&inner, spend, refusal))?;
        let payments = spend.pays.payments();
        let plan = plan(&inner, &spendable, spend, &payments)?;
        let outputs = outputs(&plan, || ScriptBuf::new_p2wpkh(&WPubkeyHash::all_zeros()));
        assemble(&mut inner, &Vec::from_iter(outpoints(&plan.coins)), outputs, spend.height)
    }

    /// Like [`Wallet::build_spend`], with any coins.
    #[cfg(test)]
    pub(crate) fn build_payment(
        &self,
        script: ScriptBuf,
        amount: Amount,
        feerate_sat_per_kw: u32,
        height: u32,
        reserve: Reserve,
    ) -> Result<Psbt, WalletError> {
        let feerate = FeeRate::from_sat_per_kwu(feerate_sat_per_kw.into());
        self.build_spend(&Spend {
            pays: Pays::Amount(script, amount),
            coins: vec![],
            without: vec![],
            feerate,
            reserve,
            height,
        })
    }

    /// The fee that [`Wallet::build_spend`] would pay. Promises no coins, not even for a moment.
    pub fn quote(&self, spend: &Spend) -> Result<Amount, WalletError> {
        let inner = self.lock();
        quote(&inner, &spendable_for(&inner, spend), spend)
    }

    /// Like [`Wallet::quote`], but looks past a division that has not begun. Only a refused withdrawal begins one, so a
    /// caller who waited for a quote first would wait forever.
    pub fn quote_withdrawal(&self, spend: &Spend) -> Result<Amount, WalletError> {
        let inner = self.lock();
        let spendable = spendable_for(&inner, spend);
        match quote(&inner, &spendable, spend) {
            Err(WalletError::ReserveUnconfirmed { .. }) if spend.coins.is_empty() && needs_division(&spendable) => {
                let rest = division(&spendable, spend.feerate)?.rest;
                let mut coins = not_held(&spendable);
                coins.extend(rest.map(|value| Usable {
                    outpoint: OutPoint::null(),
                    value,
                    form: Form::P2wpkh,
                    cluster: 0,
                }));
                coins.sort_by_key(|coin| (coin.value, coin.outpoint));
                quote(&inner, &SpendableUtxos::new(coins, Reserve::default(), Amount::ZERO), spend)
            }
            quoted => quoted,
        }
    }

    /// Builds an unsigned transaction, and promises its coins to it until it is broadcast or you call [`Wallet::release`].
    pub fn build_spend(&self, spend: &Spend) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let spendable = spendable_for(&inner, spend);
        let payments = spend.pays.payments();
        let plan =
            plan(&inner, &spendable, spend, &payments).map_err(|refusal| blame_change(&inner, spend, refusal))?;
        let psbt = build(&mut inner, &plan, spend.height)?;
        self.promise(&mut inner, &spendable, psbt).map_err(|refusal| blame_change(&inner, spend, refusal))
    }

    /// The unconfirmed coins that depend on a payment to somebody else, unless that payment `is_funding`.
    ///
    /// A funding that spends one of them keeps its txid, and so that payment could never be replaced.
    pub fn withdrawal_change(&self, is_funding: impl Fn(Txid) -> bool) -> BTreeSet<OutPoint> {
        let wallet = &self.lock().wallet;
        let mut change = BTreeSet::new();
        for tx in Unconfirmed::of(wallet).in_order() {
            let txid = tx.compute_txid();
            let has_payee = tx.output.iter().any(|output| !wallet.is_change(&output.script_pubkey));
            if (has_payee && !is_funding(txid)) || !spent(&tx).is_disjoint(&change) {
                change.extend((0..).zip(&tx.output).map(|(vout, _)| OutPoint { txid, vout }));
            }
        }
        change
    }

    /// Builds a transaction that divides the held coins into the reserve and the rest, so that withdrawals can use the rest.
    /// Returns `None` if the wallet needs none.
    pub fn build_division(&self, reserve: Reserve, feerate: FeeRate, height: u32) -> Result<Option<Psbt>, WalletError> {
        let mut inner = self.lock();
        let spendable = inner.spendable(reserve);
        if !needs_division(&spendable) {
            return Ok(None);
        }
        let psbt = build(&mut inner, &division(&spendable, feerate)?, height)?;
        // This is the one transaction that may take the last confirmed coins.
        self.promise(&mut inner, &SpendableUtxos::new(spendable.coins, Reserve::default(), Amount::ZERO), psbt)
            .map(Some)
    }

    /// Promises the coins to a transaction, if it leaves the reserve.
    pub(crate) fn promise(
        &self,
        inner: &mut Inner,
        spendable: &SpendableUtxos,
        psbt: Psbt,
    ) -> Result<Psbt, WalletError> {
        let tx = &psbt.unsigned_tx;
        let mut coins = spent(tx);
        let kept = spendable.keeps(&coins, returned(inner, &tx.output));
        // A replacement also has the inputs of the original, which are spent already.
        coins.retain(|coin| inner.wallet.get_utxo(*coin).is_some_and(|coin| spendable.has(coin)));
        match kept {
            Ok(()) => coins.into_iter().for_each(|coin| inner.wallet.lock_outpoint(coin)),
            Err(_) => inner.free_addresses(tx),
        }
        self.record(inner);
        kept.map(|()| psbt)
    }

    /// The fee of a transaction whose inputs the wallet knows.
    pub fn fee(&self, tx: &Transaction) -> Option<Amount> {
        self.lock().wallet.fee(tx)
    }
}

fn spendable_for(inner: &Inner, spend: &Spend) -> SpendableUtxos {
    let mut spendable = whole_spendable(inner, spend);
    if let Pays::Funding { awaited, .. } = &spend.pays {
        spendable.awaited.extend(spendable.coins.extract_if(.., |coin| awaited.contains(&coin.outpoint)));
    }
    spendable
}

/// Tells a funding to wait for a block, if it lacks only the change that it awaits.
fn blame_change(inner: &Inner, spend: &Spend, refusal: WalletError) -> WalletError {
    let awaits = matches!(&spend.pays, Pays::Funding { awaited, .. } if !awaited.is_empty());
    // These refusals already say to wait, and a funding in a hurry may take the coins that hold the reserve.
    if !awaits || matches!(refusal, WalletError::ReserveUnconfirmed { .. } | WalletError::Wasteful { .. }) {
        return refusal;
    }
    match quote(inner, &whole_spendable(inner, spend), spend) {
        Ok(_) | Err(WalletError::ReserveUnconfirmed { .. }) => WalletError::WithdrawalChange,
        Err(lasting) => lasting,
    }
}

fn whole_spendable(inner: &Inner, spend: &Spend) -> SpendableUtxos {
    let mut spendable = inner.spendable(spend.reserve);
    spendable.coins.retain(|coin| !spend.without.contains(&coin.outpoint));
    spendable
}

fn quote(inner: &Inner, spendable: &SpendableUtxos, spend: &Spend) -> Result<Amount, WalletError> {
    let payments = spend.pays.payments();
    let Plan { draft, coins, rest, fee, .. } = plan(inner, spendable, spend, &payments)?;
    let change = rest.filter(|_| draft.rest_to.is_none_or(|script| inner.wallet.is_mine(script)));
    let own: Amount = change.into_iter().chain(draft.kept).sum();
    spendable.keeps(&outpoints(&coins), own + returned(inner, &payments)).map(|()| fee)
}

fn needs_division(spendable: &SpendableUtxos) -> bool {
    spendable.holds_too_much() && !spendable.has_a_fitting_coin()
}

fn division(spendable: &SpendableUtxos, feerate: FeeRate) -> Result<Plan<'static>, WalletError> {
    Draft { kept: Some(spendable.reserve.total), ..Draft::new(feerate) }.with(spendable.held())
}

fn plan<'a>(
    inner: &Inner,
    spendable: &SpendableUtxos,
    spend: &'a Spend,
    payments: &'a [TxOut],
) -> Result<Plan<'a>, WalletError> {
    check_coins(inner, spendable, &spend.coins)?;
    let named: BTreeSet<&OutPoint> = spend.coins.iter().collect();
    let named = (!named.is_empty()).then(|| spendable.those(|coin| named.contains(&coin.outpoint)));
    let draft = Draft { payments, ..Draft::new(spend.feerate) };
    match &spend.pays {
        Pays::Everything(script) => drain(spendable, Draft { rest_to: Some(script), ..draft }, named),
        Pays::Amount(..) | Pays::Several(_) => pay(spendable, draft, named),
        Pays::Funding { .. } => {
            let with_change = Draft { kept: Some(SMALLEST_OUTPUT), ..draft };
            let plan = match named {
                Some(coins) => with_change.with(coins)?,
                None => select(spendable, with_change, EXTRA_COINS_OF_FUNDING)?,
            };
            pay(spendable, draft, Some(plan.coins))
        }
    }
}

fn check_coins(inner: &Inner, spendable: &SpendableUtxos, coins: &[OutPoint]) -> Result<(), WalletError> {
    if let Some(coin) = coins.iter().find(|coin| !inner.wallet.get_utxo(**coin).is_some_and(|coin| spendable.has(coin)))
    {
        let why = match inner.wallet.get_utxo(*coin) {
            None => "is not in the wallet, or is spent",
            Some(_) if inner.wallet.is_outpoint_locked(*coin) => {
                "is promised to a transaction that is not sent yet: choose another"
            }
            Some(_) if inner.reservations.has(coin) => "pays for a channel's close: choose another",
            Some(found) if !inner.is_mature(found) => "is a block reward and matures only after a hundred blocks",
            Some(found) if found.keychain == KeychainKind::External => {
                "is not confirmed, and its sender may take it back"
            }
            Some(_) => "is not confirmed, and another transaction may confirm instead of its own",
        };
        return Err(WalletError::Coin(*coin, why));
    }
    Ok(())
}

fn pay<'a>(spendable: &SpendableUtxos, draft: Draft<'a>, named: Option<Vec<Usable>>) -> Result<Plan<'a>, WalletError> {
    let plan = match named {
        Some(coins) => draft.with(coins)?,
        None => select(spendable, draft, EXTRA_COINS)?,
    };
    let Some(kept) = plan.rest.and_then(|change| spendable.to_separate(&outpoints(&plan.coins), change)) else {
        return Ok(plan);
    };
    // If the change does not pay for one more output, it stays whole.
    Ok(Draft { kept: Some(kept.max(SMALLEST_OUTPUT)), ..draft }.with(plan.coins.clone()).unwrap_or(plan))
}

/// Prefers confirmed coins, then short chains of change, then long ones. The last attempt may take the reserve's coins;
/// [`SpendableUtxos::keeps`] decides about that.
fn select<'a>(spendable: &SpendableUtxos, draft: Draft<'a>, extra_coins: usize) -> Result<Plan<'a>, WalletError> {
    let set_aside = spendable.set_aside();
    let free = |longest: usize| spendable.those(|coin| coin.cluster <= longest && !set_aside.contains(&coin.outpoint));
    let within = |longest| draft.choose(&free(longest));
    let plan = match within(RELAYED_CLUSTER) {
        Ok(best) if best.coins.iter().all(Usable::is_confirmed) => Ok(best),
        Ok(best) => {
            Ok(within(0).ok().filter(|plan| plan.coins.len() <= best.coins.len() + extra_coins).unwrap_or(best))
        }
        Err(_) => within(usize::MAX)
            .or_else(|_| draft.choose(&not_held(spendable)))
            .or_else(|_| draft.choose(&spendable.coins)),
    }?;
    if plan.coins.len() > EXTRA_COINS + 1 { unless_waiting_pays(spendable, plan, free(usize::MAX)) } else { Ok(plan) }
}

/// Compares a plan that takes many coins with those that the next block would allow.
fn unless_waiting_pays<'a>(
    spendable: &SpendableUtxos,
    plan: Plan<'a>,
    mut free: Vec<Usable>,
) -> Result<Plan<'a>, WalletError> {
    let amount: Amount = plan.draft.payments.iter().map(|payment| payment.value).sum();
    let saves = |later: &Plan<'_>, coins: usize| later.coins.len() + coins < plan.coins.len();
    let pays = |later: &Plan<'_>| saves(later, EXTRA_COINS) && later.fee + amount / WASTED_PART < plan.fee;
    if spendable.holds_too_much()
        && let Ok(with_held) = plan.draft.choose(&spendable.those(Usable::is_confirmed))
        && (pays(&with_held) || saves(&with_held, COINS_FOR_A_BLOCK))
    {
        return Ok(with_held);
    }
    if !spendable.awaited.is_empty() {
        free.extend(&spendable.awaited);
        free.sort_by_key(|coin| coin.value);
        if plan.draft.choose(&free).is_ok_and(|later| pays(&later)) {
            return Err(WalletError::Wasteful { coins: plan.coins.len(), fee: plan.fee });
        }
    }
    Ok(plan)
}

fn drain<'a>(
    spendable: &SpendableUtxos,
    draft: Draft<'a>,
    named: Option<Vec<Usable>>,
) -> Result<Plan<'a>, WalletError> {
    let coins = named.map_or_else(|| all_but_the_reserve(spendable, draft.feerate), Ok)?;
    let missing =
        spendable.reserve.total.checked_sub(spendable.value() - sum(&coins)).filter(|missing| *missing > Amount::ZERO);
    Draft { kept: missing.map(|missing| missing.max(SMALLEST_OUTPUT)), ..draft }.with(coins)
}

/// Also leaves the coins that cost more than they bring.
fn all_but_the_reserve(spendable: &SpendableUtxos, feerate: FeeRate) -> Result<Vec<Usable>, WalletError> {
    let (Reserve { total, confirmed, .. }, mut coins) = (spendable.reserve, not_held(spendable));
    if spendable.holds_too_much() {
        return Err(WalletError::ReserveUnconfirmed { reserve: confirmed });
    }
    if total > Amount::ZERO && (spendable.value() <= total || coins.is_empty()) {
        return Err(WalletError::Reserve { left: Amount::ZERO, reserve: total });
    }
    coins.retain(|coin| coin.value > input_fee(feerate));
    Ok(coins)
}

pub(crate) fn not_held(spendable: &SpendableUtxos) -> Vec<Usable> {
    let held = outpoints(&spendable.held());
    spendable.those(|coin| !held.contains(&coin.outpoint))
}

pub(crate) fn build(inner: &mut Inner, plan: &Plan<'_>, height: u32) -> Result<Psbt, WalletError> {
    let outputs = outputs(plan, || inner.take_own_script());
    assemble(inner, &Vec::from_iter(plan.coins.iter().map(|coin| coin.outpoint)), outputs, height)
}

fn outputs(plan: &Plan<'_>, mut own_script: impl FnMut() -> ScriptBuf) -> Vec<TxOut> {
    let Draft { payments, kept, rest_to, .. } = plan.draft;
    let mut outputs = payments.to_vec();
    for (value, to) in [(kept, None), (plan.rest, rest_to)] {
        let output = |value| TxOut { value, script_pubkey: to.cloned().unwrap_or_else(&mut own_script) };
        outputs.extend(value.map(output));
    }
    outputs
}

/// Makes a PSBT, with inputs and outputs in random order. What the outputs leave of the coins is its fee.
pub(crate) fn assemble(
    inner: &mut Inner,
    coins: &[OutPoint],
    output: Vec<TxOut>,
    height: u32,
) -> Result<Psbt, WalletError> {
    let input = |coin: &OutPoint| TxIn {
        previous_output: *coin,
        sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
        ..TxIn::default()
    };
    // Discourages miners from rewriting the last blocks for their fees.
    let lock_time = LockTime::from_height(height).unwrap_or(LockTime::ZERO);
    let mut tx = Transaction { version: Version::TWO, lock_time, input: coins.iter().map(input).collect(), output };
    if let Some(index) = tx.output.iter().position(|output| output.value < output.script_pubkey.minimal_non_dust()) {
        inner.free_addresses(&tx);
        return Err(CreateTxError::OutputBelowDustLimit(index).into());
    }
    let mut random = shuffler();
    tx.input.shuffle(&mut random);
    tx.output.shuffle(&mut random);
    let mut psbt = Psbt::from_unsigned_tx(tx).map_err(CreateTxError::Psbt)?;
    describe(&inner.wallet, &mut psbt);
    Ok(psbt)
}

/// The crash harness cannot seed the thread's generator.
fn shuffler() -> StdRng {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_or_else(|_| StdRng::from_entropy(), |()| StdRng::from_seed(seed))
}

fn spent(tx: &Transaction) -> BTreeSet<OutPoint> {
    tx.input.iter().map(|input| input.previous_output).collect()
}

fn outpoints(coins: &[Usable]) -> BTreeSet<OutPoint> {
    coins.iter().map(|coin| coin.outpoint).collect()
}

fn returned(inner: &Inner, outputs: &[TxOut]) -> Amount {
    let own = outputs.iter().filter(|output| inner.wallet.is_mine(&output.script_pubkey));
    own.map(|output| output.value).sum()
}

#[cfg(test)]
mod tests;
