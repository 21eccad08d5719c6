//! Raises the fees of stuck transactions.

use bdk_wallet::{chain::ChainPosition, error::CreateTxError};
use bitcoin::{Amount, FeeRate, OutPoint, Psbt, ScriptBuf, Transaction, TxOut, Txid, Weight};

use crate::{
    addresses::scripts::Form,
    spending::{
        reserve::{Purse, Reserve, Usable, sum},
        selection::{DUST, Draft, input_fee, input_weight, too_little},
        spend::{assemble, build, not_held},
    },
    transactions::unconfirmed::{Unconfirmed, parents},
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

/// The weight of a transaction with one P2WPKH output, without its input.
const CHILD: Weight = Weight::from_wu(42 + 124);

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
        let stuck = stuck(&inner, txid)?;
        // The fee may come out of the reserve's unconfirmed part: confirming that sooner is what the reserve needs.
        let purse = inner.purse(Reserve { total: Amount::ZERO, ..reserve });
        let psbt = match replaceable {
            true => replacement(&mut inner, &purse, &stuck, feerate, drains)?,
            false => child(&mut inner, &stuck, feerate)?,
        };
        let psbt = self.promise(&mut inner, &purse, psbt)?;
        Ok(if replaceable { Bump::Replacement(psbt) } else { Bump::Child(psbt) })
    }

    /// The unconfirmed child that does nothing but pay for this transaction.
    pub fn fee_child(&self, txid: Txid) -> Option<Txid> {
        let inner = self.lock();
        let only_pays = |child: &Txid| {
            let child = stuck(&inner, *child);
            child.is_ok_and(|tx| tx.input.len() == 1 && matches!(&tx.output[..], [own] if is_change(&inner, own)))
        };
        inner.wallet.tx_graph().tx_spends(txid).flat_map(|(_, spenders)| spenders).copied().find(only_pays)
    }

    /// Forgets an unconfirmed transaction that another one replaces.
    pub fn replaced(&self, txid: Txid) {
        let mut inner = self.lock();
        let seen = match inner.wallet.get_tx(txid).map(|tx| tx.chain_position) {
            Some(ChainPosition::Unconfirmed { last_seen, .. }) => last_seen.unwrap_or(0),
            _ => return,
        };
        inner.wallet.evict(txid, seen + 1);
        self.record(&mut inner);
    }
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

fn replacement(
    inner: &mut Inner,
    purse: &Purse,
    stuck: &Transaction,
    feerate: FeeRate,
    drains: Option<&ScriptBuf>,
) -> Result<Psbt, WalletError> {
    let txid = stuck.compute_txid();
    let refuse = |why: String| WalletError::Bump(txid, why);
    let is_known = |child: &Txid| inner.wallet.get_tx(*child).is_some();
    if inner.wallet.tx_graph().tx_spends(txid).flat_map(|(_, spenders)| spenders).any(is_known) {
        return Err(refuse("has change that another transaction spends: raise the fee of that one".into()));
    }
    let shortfall = Unconfirmed::of(&inner.wallet).below(parents(stuck), feerate).shortfall(feerate);
    let for_ancestors = (shortfall.to_sat().saturating_mul(1000)).div_ceil(stuck.weight().to_wu());
    let feerate = FeeRate::from_sat_per_kwu(feerate.to_sat_per_kwu().saturating_add(for_ancestors));
    let coin = |outpoint| Some(Usable::new(outpoint, inner.wallet.scripts().txout(outpoint)?.1));
    let coins: Option<Vec<Usable>> = stuck.input.iter().map(|input| coin(input.previous_output)).collect();
    let Some((mut coins, paid)) = coins.zip(inner.wallet.tx_graph().calculate_fee(stuck).ok()) else {
        return Err(refuse("spends coins that are not the wallet's".into()));
    };
    let required = (paid / stuck.weight()).to_sat_per_kwu() + FeeRate::BROADCAST_MIN.to_sat_per_kwu();
    if feerate.to_sat_per_kwu() < required {
        return Err(CreateTxError::FeeRateTooLow { required: FeeRate::from_sat_per_kwu(required) }.into());
    }
    // Of two outputs of the wallet, the smaller one is the reserve.
    let change = stuck.output.iter().filter(|output| is_change(inner, output)).max_by_key(|output| output.value);
    let pays_fee = drains.or(change.map(|output| &output.script_pubkey));
    let others = stuck.output.iter().filter(|output| Some(&output.script_pubkey) != pays_fee);
    let payments: Vec<TxOut> = others.cloned().collect();
    let draft = Draft { payments: &payments, rest_to: pays_fee, ..Draft::new(feerate) };
    // Before Bitcoin Core 31, a replacement may add no unconfirmed coin. We add none that would lose half of its value.
    let mut further = if drains.is_some() { Vec::new() } else { not_held(purse) };
    further.retain(|coin| coin.is_confirmed() && coin.value / 2 > input_fee(feerate));
    let plan = loop {
        match (draft.with(coins.clone()), further.pop()) {
            (Err(WalletError::Build(CreateTxError::CoinSelection(_))), Some(largest)) => coins.push(largest),
            (plan, _) => break plan?,
        }
    };
    if let Some(payee) = drains.filter(|_| plan.rest.is_none()) {
        return Err(too_little(sum(&coins) + payee.minimal_non_dust(), sum(&coins)));
    }
    build(inner, &plan, stuck.lock_time.to_consensus_u32())
}

fn child(inner: &mut Inner, stuck: &Transaction, feerate: FeeRate) -> Result<Psbt, WalletError> {
    let txid = stuck.compute_txid();
    let refuse = |why: &str| WalletError::Bump(txid, why.to_owned());
    let is_free = |coin: OutPoint| !inner.wallet.is_outpoint_locked(coin) && !inner.reservations.has(&coin);
    let own = inner.wallet.list_unspent().filter(|coin| coin.outpoint.txid == txid && is_free(coin.outpoint));
    let Some(own) = own.max_by_key(|coin| coin.txout.value).cloned() else {
        return Err(refuse("cannot be replaced safely, and has no output of the wallet that could pay a fee"));
    };
    let shortfall = Unconfirmed::of(&inner.wallet).below([txid], feerate).shortfall(feerate);
    if shortfall == Amount::ZERO {
        return Err(refuse("already pays that much"));
    }
    let fee = shortfall + feerate * (CHILD + input_weight(Form::of(&own.txout)));
    if own.txout.value < fee + DUST {
        return Err(too_little(fee + DUST, own.txout.value));
    }
    let output = TxOut { value: own.txout.value - fee, script_pubkey: inner.own_script() };
    let height = inner.wallet.latest_checkpoint().height();
    assemble(inner, &[own.outpoint], vec![output], height)
}

fn is_change(inner: &Inner, output: &TxOut) -> bool {
    inner.wallet.is_change(&output.script_pubkey)
}
