//! Raises the fees of stuck transactions.
//!
//! A *merge* replaces all unconfirmed withdrawals and consolidations that are connected by their change with one
//! transaction. It conflicts with the first of them, so nobody is paid twice.
//!
//! - It pays more than the requested rate if it must, to outbid the originals and the transactions in which payees have
//!   spent them.
//! - It leaves out the ancestors of a funding or a claim, which must keep their txids.
//! - It must fit into one standard transaction of 100,000 vB.
//! - It has a label only if all originals have the same one, and a repeated withdrawal reports the fee of the whole
//!   merge.
//! - Before version 31, Bitcoin Core may refuse to replace 14 or more withdrawals. The error then advises to bump the
//!   newest one alone.

use bdk_wallet::error::CreateTxError;
use bitcoin::{Amount, FeeRate, OutPoint, Psbt, ScriptBuf, Transaction, TxIn, TxOut, Txid, Weight};

use crate::{
    spending::{
        reserve::{Reserve, SpendableUtxos, Usable, sum},
        selection::{DUST, Draft, input_fee, input_weight, too_little},
        spend::{assemble, build, not_held},
    },
    transactions::unconfirmed::Unconfirmed,
    wallet::{Inner, Wallet, WalletError},
};

/// Raises the fee of a stuck transaction.
#[derive(Clone, Debug)]
pub enum Bump {
    /// Makes the same payments with a higher fee (BIP 125).
    Replacement(Psbt),
    /// Spends an output of the stuck transaction and pays for both.
    Child(Psbt),
}

impl Bump {
    pub fn psbt(&self) -> &Psbt {
        match self {
            Self::Replacement(psbt) | Self::Child(psbt) => psbt,
        }
    }
}

/// What a replacement must exceed in the mempool, beside the wallet's own transactions.
#[derive(Clone, Copy, Debug)]
pub struct Outbid {
    /// The fees of the payees' transactions that it evicts.
    pub fees: Amount,
    pub feerate: FeeRate,
}

/// The weight of a transaction without its inputs and outputs.
const FRAME: Weight = Weight::from_wu(42);
/// The weight of a transaction with one P2WPKH output, without its inputs.
const CHILD: Weight = Weight::from_wu(42 + 124);

const MUST_STAY: &str = "must keep its txid, because a channel's funding, a claim or a pending transaction builds on it: \
    raise the fee of the newest transaction in its chain";

impl Wallet {
    /// Builds a transaction that raises the fee rate of a stuck one and its unconfirmed ancestors to `feerate`: a replacement
    /// if it is `replaceable` (nobody relies on its txid), and otherwise a child. `drains` is the script that received
    /// everything, if one did.
    pub fn build_bump(
        &self,
        txid: Txid,
        feerate: FeeRate,
        reserve: Reserve,
        replaceable: bool,
        drains: Option<&ScriptBuf>,
    ) -> Result<Bump, WalletError> {
        let mut inner = self.lock();
        let spendable = spendable(&inner, reserve);
        if replaceable {
            let stuck = Stuck::of(&inner, &[txid])?;
            let draft = Draft { rest_to: drains, ..Draft::new(stuck.raised(&inner, feerate)?) };
            return self.replace(&mut inner, &spendable, &stuck, draft).map(Bump::Replacement);
        }
        let stuck = stuck(&inner, txid)?;
        let psbt = child(&mut inner, &spendable, &stuck, feerate)?;
        self.promise(&mut inner, &spendable, psbt).map(Bump::Child)
    }

    /// Lists this transaction and all connected ones that one replacement can merge with it, parents first.
    pub fn chain(&self, txid: Txid, is_replaceable: impl Fn(Txid) -> bool) -> Result<Vec<Txid>, WalletError> {
        let inner = self.lock();
        stuck(&inner, txid)?;
        let must_stay =
            |txid, tx: &Transaction| !is_replaceable(txid) || outputs(txid, tx).any(|(coin, _)| inner.is_taken(coin));
        let chain = Unconfirmed::of(&inner.wallet).mergeable(txid, must_stay);
        if chain.is_empty() { Err(WalletError::Bump(txid, MUST_STAY.into())) } else { Ok(chain) }
    }

    /// Builds one transaction that replaces a whole [chain](Self::chain). It keeps every payment, and every input from
    /// outside the chain. It pays more than `feerate` if a mempool would otherwise keep the originals.
    pub fn build_merge(
        &self,
        chain: &[Txid],
        feerate: FeeRate,
        outbid: Outbid,
        reserve: Reserve,
        drains: Option<&ScriptBuf>,
    ) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let spendable = spendable(&inner, reserve);
        let stuck = Stuck::of(&inner, chain)?;
        let feerate = stuck.raised(&inner, feerate)?.max(above(stuck.rival_rate.max(outbid.feerate)));
        let draft = Draft { rest_to: drains, outbids: Some(stuck.fees + outbid.fees), ..Draft::new(feerate) };
        self.replace(&mut inner, &spendable, &stuck, draft)
    }

    /// Also promises the originals' change to the replacement, so that nothing is built on them meanwhile.
    fn replace(
        &self,
        inner: &mut Inner,
        spendable: &SpendableUtxos,
        stuck: &Stuck,
        draft: Draft<'_>,
    ) -> Result<Psbt, WalletError> {
        let psbt = replacement(inner, spendable, stuck, draft)?;
        let psbt = self.promise(inner, spendable, psbt)?;
        stuck.change.iter().for_each(|(coin, _)| inner.wallet.lock_outpoint(*coin));
        self.record(inner);
        Ok(psbt)
    }

    /// The unconfirmed child that does nothing but pay for this transaction.
    pub fn fee_child(&self, txid: Txid) -> Option<Txid> {
        let inner = self.lock();
        let is_ours = |input: &TxIn| inner.wallet.scripts().txout(input.previous_output).is_some();
        let only_pays = |child: &Txid| {
            let child = stuck(&inner, *child);
            child.is_ok_and(|tx| {
                tx.input.iter().all(is_ours) && matches!(&tx.output[..], [own] if is_change(&inner, own))
            })
        };
        inner.wallet.tx_graph().tx_spends(txid).flat_map(|(_, spenders)| spenders).copied().find(only_pays)
    }
}

/// The transactions that one replacement replaces, taken as one.
struct Stuck {
    /// The inputs that none of them has created.
    coins: Vec<Usable>,
    payments: Vec<TxOut>,
    /// The change that none of them spends, smallest first.
    change: Vec<(OutPoint, TxOut)>,
    fees: Amount,
    lowest_rate: FeeRate,
    /// The highest rate among those that share an input with the replacement. Bitcoin Core before 31 demands more.
    rival_rate: FeeRate,
    height: u32,
}

impl Stuck {
    fn of(inner: &Inner, txids: &[Txid]) -> Result<Self, WalletError> {
        let graph = inner.wallet.tx_graph();
        let mut all = Self {
            coins: Vec::new(),
            payments: Vec::new(),
            change: Vec::new(),
            fees: Amount::ZERO,
            lowest_rate: FeeRate::MAX,
            rival_rate: FeeRate::ZERO,
            height: 0,
        };
        for &txid in txids {
            let tx = stuck(inner, txid)?;
            let refuse = |why: &str| WalletError::Bump(txid, why.to_owned());
            let foreign = || refuse("spends UTXOs that are not the wallet's");
            let fee = inner.wallet.fee(&tx).ok_or_else(foreign)?;
            all.fees += fee;
            all.lowest_rate = all.lowest_rate.min(fee / tx.weight());
            all.height = all.height.max(tx.lock_time.to_consensus_u32());
            for coin in tx.input.iter().map(|input| input.previous_output).filter(|coin| !txids.contains(&coin.txid)) {
                all.coins.push(Usable::new(coin, inner.wallet.scripts().txout(coin).ok_or_else(foreign)?.1));
                all.rival_rate = all.rival_rate.max(fee / tx.weight());
            }
            for (coin, output) in outputs(txid, &tx) {
                let child = graph.outspends(coin).iter().find(|child| inner.wallet.get_tx(**child).is_some());
                if child.is_some_and(|child| !txids.contains(child)) {
                    return Err(refuse(
                        "has change that another transaction spends: raise the fee of that one, or replace both with \
                         --chain",
                    ));
                } else if inner.is_taken(coin) {
                    return Err(refuse(MUST_STAY));
                } else if !is_change(inner, output) {
                    all.payments.push(output.clone());
                } else if child.is_none() {
                    all.change.push((coin, output.clone()));
                }
            }
        }
        all.change.sort_by_key(|(_, output)| output.value);
        Ok(all)
    }

    /// Returns the rate at which the replacement lifts its unconfirmed ancestors to `feerate` too.
    fn raised(&self, inner: &Inner, feerate: FeeRate) -> Result<FeeRate, WalletError> {
        let parents = self.coins.iter().map(|coin| coin.outpoint.txid);
        let shortfall = Unconfirmed::of(&inner.wallet).below(parents, feerate).shortfall(feerate);
        let outputs = self.payments.iter().chain(self.change.iter().map(|(_, output)| output)).map(TxOut::weight);
        let weight = FRAME + self.coins.iter().map(|coin| input_weight(coin.form)).chain(outputs).sum::<Weight>();
        let for_ancestors = shortfall.to_sat().saturating_mul(1000).div_ceil(weight.to_wu());
        let feerate = FeeRate::from_sat_per_kwu(feerate.to_sat_per_kwu().saturating_add(for_ancestors));
        let required = above(self.lowest_rate);
        if feerate < required { Err(CreateTxError::FeeRateTooLow { required }.into()) } else { Ok(feerate) }
    }
}

/// The lowest rate that replaces a transaction of this rate.
fn above(rate: FeeRate) -> FeeRate {
    FeeRate::from_sat_per_kwu(rate.to_sat_per_kwu().saturating_add(FeeRate::BROADCAST_MIN.to_sat_per_kwu()))
}

/// The fee may come out of the reserve's unconfirmed part: confirming that sooner is what the reserve needs.
fn spendable(inner: &Inner, reserve: Reserve) -> SpendableUtxos {
    inner.spendable(Reserve { total: Amount::ZERO, ..reserve })
}

fn outputs(txid: Txid, tx: &Transaction) -> impl Iterator<Item = (OutPoint, &TxOut)> {
    (0..).map(move |vout| OutPoint { txid, vout }).zip(&tx.output)
}

/// The transaction, if it is unconfirmed.
fn stuck(inner: &Inner, txid: Txid) -> Result<Transaction, WalletError> {
    let refuse = |why: &str| Err(WalletError::Bump(txid, why.to_owned()));
    match inner.wallet.get_tx(txid) {
        None => refuse("is not in the wallet, or was replaced"),
        Some(tx) if tx.chain_position.is_confirmed() => refuse("is already in a block"),
        Some(tx) => Ok(tx.tx_node.tx.as_ref().clone()),
    }
}

/// `terms` has the fee, and the script that received everything, if one did.
fn replacement(
    inner: &mut Inner,
    spendable: &SpendableUtxos,
    stuck: &Stuck,
    terms: Draft<'_>,
) -> Result<Psbt, WalletError> {
    let drains = terms.rest_to;
    // The largest change pays the fee. A smaller one is usually the reserve.
    let mut change: Vec<&TxOut> = stuck.change.iter().map(|(_, output)| output).collect();
    let pays_fee = drains.or_else(|| change.pop().map(|output| &output.script_pubkey));
    // A payee who receives everything would receive a further coin too.
    let keeps_rest = drains.is_none_or(|script| inner.wallet.is_change(script));
    let mut further = further_coins(spendable, terms.feerate);
    let mut coins = stuck.coins.clone();
    loop {
        let others = stuck.payments.iter().chain(change.iter().copied());
        let payments: Vec<TxOut> = others.filter(|output| Some(&output.script_pubkey) != drains).cloned().collect();
        let draft = Draft { payments: &payments, rest_to: pays_fee, ..terms };
        let plan = draft.with(coins.clone());
        if matches!(plan, Err(WalletError::Build(CreateTxError::CoinSelection(_)))) && keeps_rest {
            if let Some(largest) = further.pop() {
                coins.push(largest);
                continue;
            }
            // A merge can have the change of many transactions.
            if terms.outbids.is_some() && change.pop().is_some() {
                continue;
            }
        }
        let plan = plan?;
        return match (drains, plan.rest) {
            (Some(payee), None) => Err(too_little(sum(&coins) + payee.minimal_non_dust(), sum(&coins))),
            _ => build(inner, &plan, stuck.height),
        };
    }
}

fn child(
    inner: &mut Inner,
    spendable: &SpendableUtxos,
    stuck: &Transaction,
    feerate: FeeRate,
) -> Result<Psbt, WalletError> {
    let txid = stuck.compute_txid();
    let refuse = |why: &str| WalletError::Bump(txid, why.to_owned());
    let own = inner.wallet.list_unspent().filter(|coin| coin.outpoint.txid == txid && !inner.is_taken(coin.outpoint));
    let Some(own) = own.max_by_key(|coin| coin.txout.value).cloned() else {
        return Err(refuse(
            "cannot be replaced safely, and has no output of the wallet that could pay a fee: if a withdrawal spends its \
             change, bump that one with --chain",
        ));
    };
    let shortfall = Unconfirmed::of(&inner.wallet).below([txid], feerate).shortfall(feerate);
    if shortfall == Amount::ZERO {
        return Err(refuse("already pays that much"));
    }
    let fee = |coins: &[Usable]| {
        shortfall + feerate * (CHILD + coins.iter().map(|coin| input_weight(coin.form)).sum::<Weight>())
    };
    let mut coins = vec![Usable::new(own.outpoint, &own.txout)];
    let mut further = further_coins(spendable, feerate);
    while sum(&coins) < fee(&coins) + DUST {
        let largest = further.pop().ok_or_else(|| too_little(fee(&coins) + DUST, sum(&coins)))?;
        coins.push(largest);
    }
    let output = TxOut { value: sum(&coins) - fee(&coins), script_pubkey: inner.own_script() };
    let height = inner.wallet.latest_checkpoint().height();
    assemble(inner, &Vec::from_iter(coins.iter().map(|coin| coin.outpoint)), vec![output], height)
}

/// Returns the coins that a bump may add for its fee, smallest first. None of them would lose half of its value. They are
/// confirmed, because Bitcoin Core before 31 lets a replacement add no others.
fn further_coins(spendable: &SpendableUtxos, feerate: FeeRate) -> Vec<Usable> {
    let mut coins = not_held(spendable);
    coins.retain(|coin| coin.is_confirmed() && coin.value / 2 > input_fee(feerate));
    coins
}

fn is_change(inner: &Inner, output: &TxOut) -> bool {
    inner.wallet.is_change(&output.script_pubkey)
}
