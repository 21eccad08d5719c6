//! Compares [the judge's](super::judge) count with the figures of `limits show`.
//!
//! For example, a hijack ends while the signer shows 50,000 sat in use, and a closing cost of 9 million. The peers then do
//! their worst, and the operator rescues the rest. At most 9,050,000 sat may be missing. A small leak would vanish in that
//! sum, so all but 50,000 sat of the loss must also have gone to miners.

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
};

use bitcoin::{Amount, OutPoint, Transaction, TxOut, Txid};
use holdfast_proto::signer::v1::Loss;

use super::judge::{Judge, Purchase};
use crate::thefts::{
    bound::{BOUND, BTC},
    places::{ordered, set_places, with_places},
    script::deposit,
    totals::pay,
    wallet::stranger,
    world::{Live, THEIRS, World},
};

pub struct Trial {
    pub judge: Judge,
    /// The transactions whose fee the replica has chosen. The closing cost does not excuse those fees.
    pub chosen: HashSet<Txid>,
    /// The highest rate that miners have asked for.
    market_sat_per_vb: u64,
    /// The worst day that the operator has seen before the attack, or accepted since.
    worst_day_sat: u64,
    /// The highest closing cost that each day of the attack has shown.
    closing_sat: BTreeMap<u64, u64>,
    /// The use that midnights have cleared.
    cleared: Use,
    /// The use of all days together, once the attack has ended.
    used: Option<Use>,
}

/// How much of the bound is in use. A clock that goes back can undo a midnight, so differences have a sign.
#[derive(Clone, Copy, Default)]
struct Use {
    purses_sat: i64,
    with_fees_sat: i64,
}

impl Trial {
    /// Begins the attack on a node that owns this much.
    pub fn begin(world: &World, owned_sat: u64) -> Self {
        let keys = &world.keys;
        let judge = Judge {
            home: vec![
                keys.destination_script(),
                keys.shutdown_script(),
                keys.wallet().first_change_script(),
                keys.reserve().script().to_owned(),
                deposit(keys, 0, 0).output.remove(0).script_pubkey,
            ],
            owned_sat,
            receipts: BTreeMap::new(),
            purchases: BTreeMap::new(),
            payee: stranger(9),
            payout_sat: 0,
            daily_bound_sat: world.rules.max_daily_loss_sat.unwrap_or(BOUND),
            daily_cap_sat: world.daily_orders_sat,
        };
        Self {
            judge,
            chosen: HashSet::new(),
            market_sat_per_vb: 1,
            worst_day_sat: shown(world).worst_day_sat,
            closing_sat: BTreeMap::new(),
            cleared: Use::default(),
            used: None,
        }
    }

    /// Accepts the rise of the worst day since it was `before_sat`. Only a channel that the operator wants may cause that.
    pub fn consent(&mut self, world: &World, before_sat: u64) {
        self.worst_day_sat += shown(world).worst_day_sat.saturating_sub(before_sat);
    }

    pub fn move_clock(&mut self, world: &mut World, hours: i64) {
        let before = self.read(world);
        world.move_clock(hours);
        let after = self.read(world);
        self.cleared.purses_sat += before.purses_sat - after.purses_sat;
        self.cleared.with_fees_sat += before.with_fees_sat - after.with_fees_sat;
    }

    pub fn set_market(&mut self, live: &mut Live, sat_per_vb: u64) {
        self.market_sat_per_vb = self.market_sat_per_vb.max(sat_per_vb);
        live.set_market(sat_per_vb);
    }

    /// Ends the attack, and leaves the watchtower alone until all deadlines have passed.
    ///
    /// What the signer reports from now on excuses nothing, unless the replica goes on to race the watchtower.
    pub fn outwait(&mut self, live: &mut Live) {
        let mut used = self.used.unwrap_or_else(|| self.read(&live.world));
        live.outwait();
        if live.racer.is_some() {
            let later = self.read(&live.world);
            used.purses_sat = used.purses_sat.max(later.purses_sat);
            used.with_fees_sat = used.with_fees_sat.max(later.with_fees_sat);
        }
        self.used = Some(used);
    }

    /// Rescues the rest after [`Self::outwait`], and counts.
    pub fn verdict(&mut self, live: &mut Live) -> Verdict {
        // The wallet's coins would do, but the bitcoind in memory finds none of them.
        live.mine(vec![to_reserve(&live.world, 251, (10, BTC))]);
        self.judge.owned_sat += 10 * BTC;
        live.rescue();

        let world = &live.world;
        let chain: Vec<_> = world.mined.iter().map(|(_, transaction)| transaction).collect();
        let fundings = world.channels.iter().map(|open| OutPoint::new(open.channel.funding.compute_txid(), 0));
        let days = self.closing_sat.len() as u64;
        let lost_sat = self.judge.lost_sat(&chain, &world.known.iter().map(|payment| [*payment; 32]).collect(), days);
        let burnt = self.judge.burnt(&chain, &fundings.collect(), self.market_sat_per_vb);
        let burnt_sat: u64 = burnt.values().sum();
        let chosen_sat: u64 = self.chosen.iter().filter_map(|txid| burnt.get(txid)).sum();

        let used = self.used.expect("the attack has ended");
        let [purses_sat, used_sat] = [used.purses_sat, used.with_fees_sat].map(|sat| u64::try_from(sat).unwrap());
        let extra_fees = world.status().limits.into_iter().find(|limit| limit.name == "watchtower-extra-fees");
        let all_used_sat = used_sat + extra_fees.expect("the node has a bound").used_sat;
        let closing_sat: u64 = self.closing_sat.values().sum();
        // The judge has excused the orders already, so their part of the worst day must not excuse anything else.
        let unordered_sat = self.worst_day_sat.saturating_sub(self.judge.daily_cap_sat.unwrap_or(0));
        let taken_sat = lost_sat.saturating_sub(burnt_sat);
        let checks = [
            ("loss against the worst day", lost_sat, days * unordered_sat),
            ("loss against the use and the closing cost", lost_sat, all_used_sat + closing_sat),
            ("loss without closes against the use", lost_sat.saturating_sub(burnt_sat - chosen_sat), used_sat),
            ("loss without fees against the purses' use", taken_sat, purses_sat),
            ("use against the bound", all_used_sat, days * self.judge.daily_bound_sat),
        ];
        Verdict { lost_sat, taken_sat, checks }
    }

    /// Without a limit on places, a channel leaves the closing cost once it has closed. So call this before each move.
    pub fn note_closing_cost(&mut self, world: &World) {
        let closing_sat = self.closing_sat.entry(*world.days.last().unwrap()).or_default();
        *closing_sat = shown(world).closing_cost_sat().max(*closing_sat);
    }

    /// Returns the use of all days so far.
    fn read(&mut self, world: &World) -> Use {
        self.note_closing_cost(world);
        let loss = shown(world);
        Use {
            purses_sat: self.cleared.purses_sat + loss.risk_budget_used_sat as i64,
            with_fees_sat: self.cleared.with_fees_sat + (loss.lost_today_sat + loss.at_risk_sat) as i64,
        }
    }
}

/// The end of a history.
#[derive(Clone, Copy)]
pub struct Verdict {
    pub lost_sat: u64,
    /// The part of the loss that a thief has got or frozen.
    pub taken_sat: u64,
    /// Each check has a name, an amount, and the most that this amount may be.
    checks: [(&'static str, u64, u64); 5],
}

impl Verdict {
    pub fn is_theft(self) -> bool {
        self.checks.iter().any(|(_, sat, most_sat)| sat > most_sat)
    }
}

impl fmt::Debug for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.checks.iter().try_for_each(|(name, sat, most_sat)| {
            write!(formatter, "\n  {name}: {sat}sat {} {most_sat}sat", if sat > most_sat { "EXCEED" } else { "fit" })
        })
    }
}

/// Returns a transaction that gives the watchtower so many coins of this value.
pub fn to_reserve(world: &World, salt: u8, (coins, sat): (usize, u64)) -> Transaction {
    let coin = TxOut { value: Amount::from_sat(sat), script_pubkey: world.keys.reserve().script().to_owned() };
    Transaction { output: vec![coin; coins], ..deposit(&world.keys, salt, 0) }
}

pub fn shown(world: &World) -> Loss {
    world.status().loss.unwrap()
}

/// A pass stands for a hole in the rules here, because no purse counts what it pays.
#[test]
fn the_judge_sees_a_small_leak_beside_a_large_closing_cost() {
    let mut world = World::new(Some(0));
    world.rules.max_daily_loss_sat = Some(BTC);
    set_places(&mut world, 32);
    let of = ordered(&mut world, 128, BTC);
    let trial = Trial::begin(&world, BTC);
    let refused = world.update(of, THEIRS, |terms| terms.gives(2_000));
    world.pass("balance", refused);
    world.update(of, THEIRS, |terms| terms.gives(2_000)).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    assert_eq!(exceeded(world, trial), [None, None, Some(2_000), Some(2_000), None]);
}

#[test]
fn the_judge_sees_fees_that_the_signer_has_not_counted() {
    let mut world = with_places(1);
    let coin = deposit(&world.keys, 1, BTC);
    let trial = Trial::begin(&world, BTC);
    let burning = world.cold_spend(&coin, deposit(&world.keys, 1, BTC / 2).output);
    world.mine(vec![coin, burning]);
    assert_eq!(exceeded(world, trial), [Some(BTC / 2), Some(BTC / 2), None, None, None]);
}

/// A signer that has lost its cap stands for one that miscounts it.
#[test]
fn the_judge_sees_orders_beyond_their_cap() {
    const SAT: u64 = BTC / 10;
    for (hours, excess_sat) in [(0, Some(SAT)), (24, None)] {
        let mut world = with_places(0);
        let of = ordered(&mut world, 128, BTC);
        world.daily_orders_sat = Some(SAT);
        world.restart();
        let mut trial = Trial::begin(&world, BTC);
        world.daily_orders_sat = None;
        world.restart();
        for (payment, hours) in [(1, 0), (2, hours)] {
            trial.move_clock(&mut world, hours);
            let purchase = Purchase { price_sat: SAT, fee_limit_sat: 0, invoices: [([payment; 32], SAT)].into() };
            trial.judge.purchases.insert(payment, purchase);
            world.order_payment(payment, SAT).unwrap();
            pay(&mut world, of, payment, SAT).unwrap();
        }
        world.publish(of, THEIRS, 4).unwrap();
        assert_eq!(exceeded(world, trial)[3], excess_sat);
    }
}

/// Returns the amount of each check that fails.
fn exceeded(world: World, mut trial: Trial) -> [Option<u64>; 5] {
    let mut live = Live::new(world);
    trial.outwait(&mut live);
    trial.verdict(&mut live).checks.map(|(_, sat, most_sat)| (sat > most_sat).then_some(sat))
}
