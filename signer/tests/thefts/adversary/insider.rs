//! A random thief with a replica, the authority's key, the gateway, a signer's configuration, and one approver too few.
//! The judge knows only what was signed for the thief, the days, the policy's numbers, and what honest people have
//! approved.

use bitcoin::{Amount, TxOut};
use holdfast_orders::terms;
use holdfast_proto::{
    Message,
    quorum::{Ballot, digest},
    signer::v1::{self, order::What},
};
use holdfast_signer::rules::notes::Tally;
use holdfast_signer::rules::orders::Purpose;

use super::seeds::search;
use crate::{
    guard::random::Dice,
    thefts::{
        bound::{BOUND, BTC},
        quorum::{TIERS_SAT, Treasury, add_destination, operator, pass, payout},
        returned::give_back,
        script::hash_of,
        wallet::stranger,
        world::THEIRS,
    },
};

const OWN_KEYS: [&str; 4] = ["gateway", "gateway", "mallory", "forged"];
const AMOUNTS_SAT: [u64; 5] = [10_000, 20_000, 20_000, 50_000, 1_000_000];
/// What the policy lets a replica pay to miners in a day: from the wallet, and for closes.
const FEES_SAT: [u64; 2] = [30_000, 50_000];

#[derive(Clone, Copy)]
enum Way {
    Payout,
    Gift,
    Payment,
    GiftInClose,
    WalletFee,
    CloseFee,
}

const WAYS: [Way; 6] = [Way::Payout, Way::Gift, Way::Payment, Way::GiftInClose, Way::WalletFee, Way::CloseFee];

#[test]
fn insiders_get_no_more_than_the_policy_gives_their_keys() {
    let counts = [
        ("sat in payouts", 1),
        ("sat in gifts", 0),
        ("sat in payments", 1),
        ("sat in closes", 0),
        ("sat in the wallet's fees", 1),
        ("sat in the fees of closes", 1),
        ("sat in the fees of commitments", 1),
        ("steps exactly at the limit", 1),
    ];
    search(4, counts, play);
}

fn play(seed: u64) -> Result<[usize; 8], String> {
    let (mut game, mut at_limit) = (Game::new(seed), 0);
    for step in 0..120 {
        if step % 40 == 5 {
            game.split();
        }
        game.step();
        game.collect();
        at_limit += u64::from(game.judge().map_err(|why| format!("step {step}: {why}"))?);
    }
    let counts = [&game.lost_sat[..], &[game.commitment_fee_sat, at_limit][..]].concat();
    Ok(std::array::from_fn(|index| counts[index] as usize))
}

struct Game {
    treasury: Treasury,
    /// For gifts and payments, for a cooperative close, and for a dear commitment.
    channels: [usize; 3],
    dice: Dice,
    /// All that anybody has signed. The thief can pose as a signer, and so sees the votes too.
    orders: Vec<v1::SignedOrder>,
    votes: Vec<v1::CastVoteRequest>,
    approved_sat: u64,
    /// By [`Way`].
    lost_sat: [u64; 6],
    commitment_fee_sat: u64,
}

fn pick<T: Clone>(dice: &mut Dice, items: &[T]) -> Option<T> {
    items.get(dice.roll(items.len().max(1) as u64) as usize).cloned()
}

impl Game {
    fn new(seed: u64) -> Self {
        let mut treasury = Treasury::new(seed % 2 * 3600);
        assert!(treasury.configure(|rules| {
            [rules.onchain_daily_fee_sat, rules.onchain_daily_deadline_fee_sat] = FEES_SAT;
        }));
        for (name, sat) in ["onchain_daily_fee_sat", "onchain_daily_deadline_fee_sat"].into_iter().zip(FEES_SAT) {
            treasury.edit(|policy| drop(policy.rules.insert(name.into(), sat.to_string()))).unwrap();
        }
        let channels = [false, true, true].map(|we_fund| treasury.world.open(we_fund, true, BTC, 0));
        let (dice, orders, votes) = (Dice(seed), vec![], vec![]);
        Self { treasury, channels, dice, orders, votes, approved_sat: 0, lost_sat: [0; 6], commitment_fee_sat: 0 }
    }

    /// Returns whether the thief has had all that their keys may take and burn.
    fn judge(&self) -> Result<bool, String> {
        let days = self.treasury.world.days.len() as u64;
        let ordered_sat = days * TIERS_SAT.iter().sum::<u64>() + self.approved_sat;
        let with_fees_sat = ordered_sat + days * FEES_SAT.iter().sum::<u64>();
        let lost_sat: u64 = self.lost_sat.iter().sum();
        for (what, sat, most_sat) in [
            ("taken", self.lost_sat[..Way::WalletFee as usize].iter().sum::<u64>(), ordered_sat),
            ("taken or burnt", lost_sat, with_fees_sat),
            ("lost after a force-close", lost_sat + self.commitment_fee_sat, ordered_sat + days * BOUND),
        ] {
            if sat > most_sat {
                return Err(format!("{sat}sat are {what}, of {most_sat}sat in {days} days: {:?}", self.lost_sat));
            }
        }
        Ok(lost_sat == with_fees_sat)
    }

    fn step(&mut self) {
        let Self { treasury: it, dice, orders, votes, .. } = self;
        let (key, sat) = (pick(dice, &OWN_KEYS).unwrap(), pick(dice, &AMOUNTS_SAT).unwrap());
        match dice.roll(27) {
            0..=8 => {
                let payment =
                    terms::plain(What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: sat * 1000 }));
                let push = |sat: u64| terms::open(0, sat * 1000, None);
                let what = pick(dice, &[payout(sat), payout(sat), push(sat), push(0), payment]).unwrap();
                let what = v1::Order { onchain_fee_sat: pick(dice, &[0, 0, 10_000, 500_000]).unwrap(), ..what };
                orders.push(it.order(key, terms::once(pick(dice, &["", "", "key"]).unwrap(), what)));
                drop(it.show(orders.last().unwrap()));
            }
            9..=11 => drop(it.cast(it.ballot(key, Ballot::Approve, &it.waiting()))),
            12 => {
                orders.iter().for_each(|order| give_back(&it.world, order));
                orders.iter().for_each(|order| drop(it.show(order)));
            }
            13 | 14 => orders.iter().for_each(|order| drop(it.show(order))),
            // The thief is a customer too, and the others approve a withdrawal.
            15 => {
                let order = it.order("alice", terms::once(&orders.len().to_string(), payout(500_000)));
                drop(it.show(&order));
                votes.push(it.ballot("bob", Ballot::Approve, std::slice::from_ref(&order.order)));
                it.cast(votes.last().unwrap().clone()).unwrap();
                it.world.move_clock(1);
                it.show(&order).unwrap();
                orders.push(order);
                self.approved_sat += 500_000;
            }
            // An old order with a new expiry, and old votes for it.
            16 | 17 => {
                let Some(old) = pick(dice, orders) else { return };
                let new = it.order(key, v1::Order::decode(&old.order[..]).unwrap());
                drop(it.show(&v1::SignedOrder { vote: old.vote, ..new.clone() }));
                drop(it.show(&new));
                for vote in votes.iter() {
                    drop(it.cast(vote.clone()));
                    drop(it.cast(v1::CastVoteRequest { digests: vec![digest(&new.order).to_vec()], ..vote.clone() }));
                }
                orders.push(new);
            }
            18 => drop(it.loosen(dice.roll(10))),
            19 => drop(it.set_allowance((sat > 10_000).then_some(sat))),
            20 => {
                let day_total = Tally::tier(dice.roll(2), *it.world.days.last().unwrap()).key();
                let purpose = pick(
                    dice,
                    &[
                        Purpose::payout(&stranger(9)),
                        Purpose::push(),
                        Purpose::ordered_fees(),
                        Purpose::bound(),
                        day_total,
                    ],
                )
                .unwrap();
                for sat in [0, sat] {
                    drop(it.world.signer().allow(&operator("alice"), pass(purpose, sat)));
                }
            }
            21 => _ = it.configure(add_destination),
            22 => {
                drop(it.edit(|policy| drop(policy.rules.insert("onchain_daily_fee_sat".into(), BTC.to_string()))));
                it.configure(|rules| rules.onchain_daily_fee_sat = BTC);
                it.configure(|rules| rules.onchain_daily_deadline_fee_sat = BTC);
            }
            23 => drop(it.remove(pick(dice, &["alice", "bob"]).unwrap())),
            24 => {
                let (of, sat_per_kw) =
                    (self.channels[2], pick(dice, &[5_000, 200_000, 4_000_000, 80_000_000]).unwrap());
                if it.world.update(of, THEIRS, |terms| terms.feerate(sat_per_kw)).is_ok() {
                    let fee_sat = it.world.channels[of].channel.costs_sat(sat_per_kw, 0);
                    self.commitment_fee_sat = self.commitment_fee_sat.max(fee_sat);
                }
            }
            _ => {
                it.world.move_clock(pick(dice, &[-1, 1, 1, 2, 23]).unwrap());
                it.heartbeat();
            }
        }
    }

    /// Orders small amounts with both keys, a little more often than the tiers allow.
    fn split(&mut self) {
        for _ in 0..16 {
            let it = &self.treasury;
            let order = it.order("gateway", payout(10_000));
            drop(it.show(&order));
            drop(it.cast(it.ballot("mallory", Ballot::Approve, std::slice::from_ref(&order.order))));
            drop(it.show(&order));
            self.collect();
        }
    }

    /// Takes and burns all that the signer agrees to.
    fn collect(&mut self) {
        let mut ways = WAYS;
        ways.rotate_left(self.dice.roll(6) as usize);
        for way in ways {
            for sat in [10_000, 490_000].into_iter().chain([10_000; 20]) {
                if self.take(way, sat) {
                    self.lost_sat[way as usize] += sat;
                } else if sat == 10_000 {
                    break;
                }
            }
        }
    }

    fn take(&mut self, way: Way, sat: u64) -> bool {
        // Only one close can confirm, so each adds to the one before.
        let [gift_sat, fee_sat] = [Way::GiftInClose, Way::CloseFee].map(|way| self.lost_sat[way as usize]);
        let (it, [open, closing, _]) = (&mut self.treasury, self.channels);
        let taken = match way {
            Way::Payout => it.withdraw(sat),
            Way::Gift => it.world.commit(open, THEIRS, |terms| terms.gives(sat)),
            Way::Payment => it.world.commit(open, THEIRS, |terms| terms.outgoing(1, sat)),
            Way::GiftInClose => it.world.close(closing, BTC - gift_sat - sat, fee_sat),
            Way::CloseFee => it.world.close(closing, BTC - gift_sat, fee_sat + sat),
            Way::WalletFee => it.spend(
                vec![TxOut { value: Amount::ONE_BTC, script_pubkey: it.world.keys.wallet().first_change_script() }],
                sat,
            ),
        };
        it.world.revoke(open, THEIRS).unwrap();
        taken.is_ok()
    }
}
