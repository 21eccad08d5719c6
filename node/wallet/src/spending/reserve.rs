//! Decides which coins a withdrawal may take, and which stay for the fees of claims.

use std::collections::BTreeSet;

use bdk_wallet::{LocalOutput, error::CreateTxError};
use bitcoin::{Amount, OutPoint, TxOut};

use crate::{
    addresses::scripts::Form,
    wallet::{Wallet, WalletError},
};

/// Freeing less than this from the reserve's coins is not worth a transaction.
const SURPLUS: Amount = Amount::from_sat(10_000);

/// What the wallet keeps for the fees of closing channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserve {
    pub total: Amount,
    /// The part for channels that could close now. It stays in confirmed coins.
    pub confirmed: Amount,
    /// A smaller coin does not count: in a spike, spending it would cost most of its value.
    pub least_coin: Amount,
}

impl Wallet {
    /// Whether coins that may soon be free cover what a refused payment lacks: the change of a replacement, those that
    /// pay for claims, or those that are promised to an unsent transaction, such as the reserve's division.
    pub fn awaits_enough(&self, refusal: &WalletError) -> bool {
        let missing = match refusal {
            WalletError::Build(CreateTxError::CoinSelection(short)) => short.needed.checked_sub(short.available),
            WalletError::Reserve { left, reserve } | WalletError::ReserveCoins { left, reserve } => {
                reserve.checked_sub(*left)
            }
            _ => None,
        };
        let inner = self.lock();
        let lent = inner.reservations.coins();
        let is_taken = |coin: OutPoint| inner.wallet.is_outpoint_locked(coin) || lent.contains(&coin);
        let promised = inner.wallet.list_unspent().filter(|coin| is_taken(coin.outpoint));
        let promised: Amount = promised.map(|coin| coin.txout.value).sum();
        missing.is_some_and(|missing| missing < promised + sum(&inner.spendable(Reserve::default()).awaited))
    }
}

/// A coin that the wallet may spend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usable {
    pub outpoint: OutPoint,
    pub value: Amount,
    pub form: Form,
    /// The number of unconfirmed transactions that it is connected with; 0 if it is confirmed.
    pub cluster: usize,
}

impl Usable {
    pub(crate) fn new(outpoint: OutPoint, output: &TxOut) -> Self {
        Self { outpoint, value: output.value, form: Form::of(output), cluster: 0 }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.cluster == 0
    }
}

/// The coins that the wallet may spend, and the reserve that they must cover.
pub(crate) struct SpendableUtxos {
    /// Sorted by value and outpoint.
    pub coins: Vec<Usable>,
    pub reserve: Reserve,
    /// Our own coins that it may spend once they are confirmed, such as the change of a replacement.
    pub awaited: Vec<Usable>,
}

impl SpendableUtxos {
    /// `lent` is the value of the coins that pay for claims already. It counts towards the reserve.
    pub(crate) fn new(coins: Vec<Usable>, reserve: Reserve, lent: Amount) -> Self {
        let rest = |amount: Amount| amount.checked_sub(lent).unwrap_or(Amount::ZERO);
        let reserve = Reserve { total: rest(reserve.total), confirmed: rest(reserve.confirmed), ..reserve };
        Self { coins, reserve, awaited: Vec::new() }
    }

    pub(crate) fn value(&self) -> Amount {
        sum(&self.coins)
    }

    pub(crate) fn has(&self, coin: &LocalOutput) -> bool {
        self.coins.binary_search_by_key(&(coin.txout.value, coin.outpoint), |coin| (coin.value, coin.outpoint)).is_ok()
    }

    /// Smallest first.
    pub(crate) fn those(&self, is_wanted: impl FnMut(&Usable) -> bool) -> Vec<Usable> {
        self.coins.iter().copied().filter(is_wanted).collect()
    }

    /// The confirmed coins that stay for claims, smallest first.
    pub(crate) fn held(&self) -> Vec<Usable> {
        cover(self.counted(), Usable::is_confirmed, self.reserve.confirmed)
    }

    /// The coins that selection leaves alone: the held ones, and those that will replace them when they confirm.
    pub(crate) fn set_aside(&self) -> BTreeSet<OutPoint> {
        self.held().iter().chain(&cover(self.handy(), |_| true, self.reserve.total)).map(|coin| coin.outpoint).collect()
    }

    /// Refuses a transaction that takes these coins and gives `returned` back, unless the reserve stays.
    pub(crate) fn keeps(&self, taken: &BTreeSet<OutPoint>, returned: Amount) -> Result<(), WalletError> {
        let is_left = |coin: &Usable| !taken.contains(&coin.outpoint);
        // The largest coins usually settle it, which saves a large wallet several passes.
        let (enough, mut found) = (self.reserve.total.max(self.reserve.confirmed), Amount::ZERO);
        for coin in self.counted().iter().rev().filter(|coin| coin.is_confirmed() && is_left(coin)) {
            found += coin.value;
            if found >= enough {
                return Ok(());
            }
        }
        let left = self.coins.iter().filter(|coin| is_left(coin)).map(|coin| coin.value).sum::<Amount>() + returned;
        // A wallet below its reserve may still make a transaction that takes nothing more out of it.
        if left < self.reserve.total.min(self.value()) {
            return Err(WalletError::Reserve { left, reserve: self.reserve.total });
        }
        let confirmed: Vec<Usable> = self.counted().iter().copied().filter(Usable::is_confirmed).collect();
        let confirmed_left: Amount = confirmed.iter().filter(|coin| is_left(coin)).map(|coin| coin.value).sum();
        if confirmed_left >= self.reserve.confirmed.min(sum(&confirmed)) {
            return Ok(());
        }
        match self.holds_too_much() || !self.coins.iter().all(Usable::is_confirmed) {
            true => Err(WalletError::ReserveUnconfirmed { reserve: self.reserve.confirmed }),
            false => Err(WalletError::ReserveCoins { left: confirmed_left, reserve: self.reserve.confirmed }),
        }
    }

    /// The part of a transaction's change that becomes a coin of its own, so that a later withdrawal can leave the reserve
    /// behind without leaving much more.
    pub(crate) fn to_separate(&self, taken: &BTreeSet<OutPoint>, change: Amount) -> Option<Amount> {
        let stays = |coin: &Usable| !taken.contains(&coin.outpoint);
        let missing =
            self.reserve.total.checked_sub(self.handy().iter().copied().filter(stays).map(|coin| coin.value).sum())?;
        (missing > Amount::ZERO && !self.is_handy(change)).then(|| missing.max(self.reserve.least_coin))
    }

    /// Whether the held coins are worth clearly more than the whole reserve.
    pub(crate) fn holds_too_much(&self) -> bool {
        sum(&self.held()) > self.reserve.total + SURPLUS
    }

    /// Whether a coin fits the reserve, so that it is held instead of larger ones once it is confirmed.
    pub(crate) fn has_a_fitting_coin(&self) -> bool {
        self.coins.iter().any(|coin| (self.reserve.total..=self.reserve.total + SURPLUS).contains(&coin.value))
    }

    fn is_handy(&self, value: Amount) -> bool {
        value <= self.reserve.total * 2
    }

    fn handy(&self) -> &[Usable] {
        let counted = self.counted();
        &counted[..counted.partition_point(|coin| self.is_handy(coin.value))]
    }

    fn counted(&self) -> &[Usable] {
        &self.coins[self.coins.partition_point(|coin| coin.value < self.reserve.least_coin)..]
    }
}

/// Chooses coins that cover `amount` with a small surplus, or all if they do not cover it. `coins` are sorted by value.
fn cover(coins: &[Usable], may_take: impl Fn(&Usable) -> bool, amount: Amount) -> Vec<Usable> {
    let (mut small, mut total) = (Vec::new(), Amount::ZERO);
    for coin in coins.iter().filter(|coin| may_take(coin)) {
        if total >= amount {
            break;
        }
        total += coin.value;
        small.push(*coin);
    }
    small.retain(|coin| {
        let is_needed = total - coin.value < amount;
        total -= if is_needed { Amount::ZERO } else { coin.value };
        is_needed
    });
    match coins[coins.partition_point(|coin| coin.value < amount)..].iter().copied().find(may_take) {
        Some(single) if single.value <= total => vec![single],
        _ => small,
    }
}

pub(crate) fn sum(coins: &[Usable]) -> Amount {
    coins.iter().map(|coin| coin.value).sum()
}
