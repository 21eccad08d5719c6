//! Gives each transaction coins of its own, and plans a split if they are too few.
//!
//! A peer can void any transaction that spends an output of its channel, so no claim may wait for another's change. A
//! split spends only our coins.

use std::cmp::Reverse;

use bitcoin::{Amount, FeeRate, Weight};

use super::{
    bid::{Bid, fee},
    coins::{Coin, INPUT, LEAST_CHANGE, MOST_COINS, Parent},
    outlook::COIN,
};

/// A split should confirm this many blocks before the transactions that wait for it.
const LEAD: u32 = 3;
/// So many outputs fit into a standard transaction beside [`MOST_COINS`] inputs.
const MOST_OUTPUTS: usize = 2000;
const OUTPUT: Weight = Weight::from_wu(124);
/// A split without inputs, and with only the output for the rest.
const EMPTY: Weight = Weight::from_wu(174);

/// A transaction that cannot pay its own fee.
pub struct Need {
    pub bid: Bid,
    /// With one coin, and with the parent.
    pub weight: Weight,
    pub parent: Option<Parent>,
    /// The height since which it is due. The oldest get coins first, because peers can keep adding more urgent ones.
    pub since: u32,
    /// Whether a split for it may cost more than its usual fee.
    pub may_use_budget: bool,
}

impl Need {
    /// The value of a single coin that pays this fee.
    fn coin(&self, fee: Amount) -> Amount {
        let fee = fee.checked_sub(self.parent.map_or(Amount::ZERO, |parent| parent.fee)).unwrap_or(Amount::ZERO);
        LEAST_CHANGE + if self.parent.is_some_and(|parent| parent.has_payments) { fee * 3 / 2 } else { fee }
    }

    fn first_fee(&self) -> Amount {
        fee(self.bid.estimate, self.weight)
    }

    /// Its bid for a transaction that has to confirm before its split.
    fn early_bid(&self) -> Bid {
        Bid { left: self.bid.left.map(|left| left.saturating_sub(2 * LEAD)), rival: None, ..self.bid }
    }

    fn early_fee(&self) -> Amount {
        self.early_bid().fee(self.weight)
    }

    fn last_fee(&self) -> Amount {
        self.last_fee_at(self.bid.estimate)
    }

    fn last_fee_at(&self, estimate: FeeRate) -> Amount {
        Bid { estimate, left: self.bid.left.map(|_| 0), rival: None, ..self.bid }.fee(self.weight)
    }

    /// Leaves room for a rising estimate, which would otherwise call for another split.
    fn ample_coin(&self) -> Amount {
        let Bid { estimate, highest, .. } = self.bid;
        self.coin(self.last_fee_at(estimate.checked_mul(2).unwrap_or(highest).min(highest).max(estimate)))
    }
}

/// Refers to coins and needs by their indexes.
pub struct Plan {
    /// The coins of each need.
    pub coins: Vec<Vec<usize>>,
    pub split: Option<Split>,
}

/// The needs that have a deadline, and no coins for their next bids.
pub struct Shortfall {
    pub needs: Vec<usize>,
    pub amount: Amount,
    /// How many blocks are left to free that amount.
    pub left: u32,
    pub worth: Amount,
}

impl Shortfall {
    pub fn of(coins: &[Coin], all: &[Need]) -> Option<Self> {
        let plan = Plan::paying(coins, all, Need::early_fee, Coin::is_reliable);
        let needs: Vec<_> = (0..all.len()).filter(|at| all[*at].bid.left.is_some() && !plan.serves(*at)).collect();
        let short: Vec<_> = needs.iter().map(|at| &all[*at]).collect();
        Some(Self {
            left: short.iter().filter_map(|need| need.early_bid().left).min()?,
            amount: short.iter().map(|need| need.coin(need.early_bid().fee(need.weight + COIN))).sum(),
            worth: short.iter().fold(Amount::ZERO, |sum, need| (sum + need.bid.worth).min(Amount::MAX_MONEY)),
            needs,
        })
    }
}

#[derive(Default)]
pub struct Split {
    pub inputs: Vec<usize>,
    pub needs: Vec<usize>,
    /// For each of them, the least and the most that its output should have.
    values: Vec<(Amount, Amount)>,
    /// The sum of the inputs.
    value: Amount,
}

impl Plan {
    /// Provides for the highest bids if the coins allow that for all, and otherwise for the estimate.
    pub fn new(coins: &[Coin], needs: &[Need]) -> Self {
        let serves_all = |plan: &Self| (0..needs.len()).all(|need| plan.serves(need));
        let fees: [fn(&Need) -> Amount; 2] = [Need::last_fee, Need::first_fee];
        // A replica could keep the wallet's coins moving, so those are the last resort.
        let mut plans = fees.into_iter().map(|fee_of| Self::paying(coins, needs, fee_of, Coin::is_reliable));
        plans.find(serves_all).unwrap_or_else(|| Self::paying(coins, needs, Need::first_fee, |_| true))
    }

    fn serves(&self, need: usize) -> bool {
        !self.coins[need].is_empty() || self.split.as_ref().is_some_and(|split| split.needs.contains(&need))
    }

    fn paying(coins: &[Coin], needs: &[Need], fee_of: fn(&Need) -> Amount, may_use: fn(&Coin) -> bool) -> Self {
        let mut order: Vec<_> = (0..needs.len()).collect();
        order.sort_by_key(|need| needs[*need].since);
        let mut left: Vec<_> = coins.iter().enumerate().filter(|(_, coin)| may_use(coin)).collect();
        left.sort_by_key(|(_, coin)| (Reverse(coin.output.value), coin.outpoint));
        let mut given = vec![vec![]; needs.len()];
        for &at in &order {
            given[at] = choose(&left, &needs[at], fee_of(&needs[at]));
            left.retain(|(coin, _)| !given[at].contains(coin));
        }

        let least: Vec<_> = needs.iter().map(|need| need.coin(fee_of(need))).collect();
        let value = |need: usize| given[need].iter().map(|coin| coins[*coin].output.value).sum::<Amount>();
        let is_moving = |need: usize| given[need].iter().any(|coin| coins[*coin].is_moving());
        let (mut lacking, mut served): (Vec<usize>, Vec<usize>) =
            order.into_iter().partition(|need| given[*need].is_empty());
        // A split that replaced a task's transaction would pay its fee, and the task would then pay it again.
        served.retain(|need| given[*need].iter().all(|coin| !coins[*coin].is_busy));
        served.sort_by_key(|need| Reverse((is_moving(*need), value(*need) - least[*need])));

        // Takes back the coins with the largest surplus, until they serve everybody.
        let (mut split, mut useful, mut sum) = (Split::default(), None, Amount::ZERO);
        for need in served {
            if lacking.is_empty() && !is_moving(need) || split.inputs.len() + given[need].len() > MOST_COINS {
                break;
            }
            split.inputs.extend(&given[need]);
            split.value += value(need);
            let mut admit = |need: usize| {
                split.needs.push(need);
                let total = sum + least[need];
                let fits =
                    total < split.value && split.needs.len() <= MOST_OUTPUTS && total + split.fee(needs) <= split.value;
                match fits {
                    true => sum = total,
                    false => split.needs.truncate(split.needs.len() - 1),
                }
                fits
            };
            if !admit(need) {
                break;
            }
            let before = lacking.len();
            lacking.retain(|need| !admit(*need));
            if lacking.len() < before || is_moving(need) {
                useful = Some((split.inputs.len(), split.needs.len(), split.value));
            }
        }
        let split = useful.map(|(inputs, outputs, value)| {
            split.inputs.truncate(inputs);
            split.needs.truncate(outputs);
            let values = split.needs.iter().map(|need| (least[*need], needs[*need].ample_coin())).collect();
            Split { values, value, ..split }
        });
        Self { coins: given, split }
    }
}

/// The smallest coin that pays the fee, or else the fewest, or none. `left` has the largest first.
fn choose(left: &[(usize, &Coin)], need: &Need, fee: Amount) -> Vec<usize> {
    let (least, rival) = (need.coin(fee), need.bid.rival.map(|rival| rival.txid));
    let [input, dust] = [INPUT, COIN].map(|weight| fee / need.weight.to_vbytes_ceil() * weight.to_vbytes_ceil());
    let is_own = |coin: &Coin| rival.is_some() && coin.spender == rival;
    let is_free = |coin: &Coin| is_own(coin) || coin.spender.is_none();
    let among = |is_fit: &dyn Fn(&Coin) -> bool| {
        let fit = || left.iter().filter(|(_, coin)| is_fit(coin)).map(|(at, coin)| (*at, coin.output.value));
        if let Some((at, _)) = fit().rfind(|(_, value)| *value >= least) {
            return Some(vec![at]);
        }
        let mut sum = input;
        // Anybody can send us coins that are hardly worth spending.
        let last = fit().take_while(|(_, value)| *value > dust).take(MOST_COINS).position(|(_, value)| {
            sum += value - input;
            sum >= least
        })?;
        Some(fit().take(last + 1).map(|(at, _)| at).collect())
    };
    let chosen = among(&is_own).or_else(|| among(&is_free));
    chosen.or_else(|| among(&|coin: &Coin| is_free(coin) || coin.is_moving())).unwrap_or_default()
}

impl Split {
    /// Has one input and one output, so it is smaller than any transaction that it replaces.
    pub fn freeing(coin: usize, value: Amount) -> Self {
        Self { inputs: vec![coin], value, ..Self::default() }
    }

    pub fn weight(&self) -> Weight {
        EMPTY + INPUT * self.inputs.len() as u64 + OUTPUT * self.needs.len() as u64
    }

    /// Rises like the most urgent bid, but leaves most of the coins to the transactions that follow.
    pub fn fee(&self, all: &[Need]) -> Amount {
        let bids = || self.needs.iter().map(|need| all[*need].bid);
        let left = bids().filter_map(|bid| bid.left).min().map(|left| left.saturating_sub(LEAD));
        let worth = bids().fold(Amount::ZERO, |sum, bid| (sum + bid.worth).min(self.value)) / 2;
        bids().next().map_or(Amount::ZERO, |bid| Bid { left, worth, rival: None, ..bid }.fee(self.weight()))
    }

    /// One for each need, and one for the rest. They leave `fee`, or as much of it as the needs allow.
    pub fn outputs(&self, fee: Amount) -> Vec<Amount> {
        let least: Amount = self.values.iter().map(|(least, _)| *least).sum();
        let all = self.value.checked_sub(fee).unwrap_or(least).max(least);
        let scaled = |of: Amount| u128::from(of.to_sat()) * u128::from(all.to_sat()) / u128::from(least.to_sat());
        let output = |(least, most): &(Amount, Amount)| Amount::from_sat(scaled(*least) as u64).min(*most);
        let mut outputs: Vec<_> = self.values.iter().map(output).collect();
        let rest = all - outputs.iter().copied().sum::<Amount>();
        match outputs.first_mut() {
            Some(first) if rest < LEAST_CHANGE => *first += rest,
            _ => outputs.push(rest),
        }
        outputs
    }
}
