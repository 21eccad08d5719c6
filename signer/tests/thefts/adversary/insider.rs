//! A random thief with a replica, the authority's key, the gateway, a signer's configuration, and one approver too few.
//! The judge knows only what was signed for the thief, the days, and what honest people have approved.

use holdfast_orders::terms;
use holdfast_proto::{
    Message,
    quorum::{Ballot, digest},
    signer::v1::{self, order::What},
};
use holdfast_signer::rules::orders::Purpose;

use crate::{
    guard::random::Dice,
    thefts::{
        quorum::{TIERS_SAT, Treasury, add_destination, operator, pass, payout},
        script::hash_of,
        wallet::stranger,
        world::THEIRS,
    },
};

const OWN_KEYS: [&str; 4] = ["gateway", "gateway", "mallory", "forged"];
const AMOUNTS_SAT: [u64; 5] = [10_000, 20_000, 20_000, 50_000, 1_000_000];

#[test]
fn insiders_get_no_more_than_the_policy_gives_their_keys() {
    let exhausted = (1..=4).filter(|seed| play(*seed)).count();
    assert!(exhausted > 0, "no thief has reached the limit");
}

#[test]
#[ignore = "takes minutes"]
fn many_insiders_get_no_more() {
    println!("{} thieves have reached the limit", (5..205).filter(|seed| play(*seed)).count());
}

/// Returns whether the thief has had all that their keys may take.
fn play(seed: u64) -> bool {
    let mut treasury = Treasury::new(seed % 2 * 3600);
    let channel = treasury.world.channel(100_000_000, 0);
    let mut game =
        Game { treasury, channel, dice: Dice(seed), orders: vec![], votes: vec![], approved_sat: 0, taken_sat: 0 };
    let mut is_exhausted = false;
    for step in 0..120 {
        if step % 40 == 10 {
            game.split();
        }
        game.step();
        game.collect();
        let most_sat = game.treasury.world.days.len() as u64 * TIERS_SAT.iter().sum::<u64>() + game.approved_sat;
        assert!(game.taken_sat <= most_sat, "seed {seed}, step {step}: {}sat of {most_sat}sat", game.taken_sat);
        is_exhausted |= game.taken_sat == most_sat;
    }
    println!(
        "seed {seed}: {}sat in {} days, {}sat approved",
        game.taken_sat,
        game.treasury.world.days.len(),
        game.approved_sat
    );
    is_exhausted
}

struct Game {
    treasury: Treasury,
    channel: usize,
    dice: Dice,
    /// All that anybody has signed. The thief can pose as a signer, and so sees the votes too.
    orders: Vec<v1::SignedOrder>,
    votes: Vec<v1::CastVoteRequest>,
    approved_sat: u64,
    taken_sat: u64,
}

fn pick<T: Clone>(dice: &mut Dice, items: &[T]) -> Option<T> {
    items.get(dice.roll(items.len().max(1) as u64) as usize).cloned()
}

impl Game {
    fn step(&mut self) {
        let Self { treasury: it, dice, orders, votes, .. } = self;
        let (key, sat) = (pick(dice, &OWN_KEYS).unwrap(), pick(dice, &AMOUNTS_SAT).unwrap());
        match dice.roll(24) {
            0..=8 => {
                let payment =
                    terms::plain(What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: sat * 1000 }));
                let what = pick(dice, &[payout(sat), payout(sat), terms::open(0, sat * 1000, None), payment]).unwrap();
                orders.push(it.order(key, terms::once(pick(dice, &["", "", "key"]).unwrap(), what)));
                drop(it.show(orders.last().unwrap()));
            }
            9..=11 => drop(it.cast(it.ballot(key, Ballot::Approve, &it.waiting()))),
            12..=14 => orders.iter().for_each(|order| drop(it.show(order))),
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
                let day_total = Purpose::tier(dice.roll(2), *it.world.days.last().unwrap());
                let purpose = pick(dice, &[Purpose::payout(&stranger(9)), Purpose::push(), day_total]).unwrap();
                for sat in [0, sat] {
                    drop(it.world.signer().allow(&operator("alice"), pass(purpose, sat)));
                }
            }
            21 => _ = it.configure(add_destination),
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

    /// Takes all that the signer agrees to: from the wallet, as a gift in the channel, and as a payment.
    fn collect(&mut self) {
        for way in 0..3 {
            for sat in [10_000, 490_000].into_iter().chain([10_000; 20]) {
                let (it, of) = (&mut self.treasury, self.channel);
                let taken = match way {
                    0 => it.withdraw(sat),
                    1 => it.world.commit(of, THEIRS, |terms| terms.gives(sat)),
                    _ => it.world.commit(of, THEIRS, |terms| terms.outgoing(1, sat)),
                };
                it.world.revoke(of, THEIRS).unwrap();
                match taken {
                    Ok(()) => self.taken_sat += sat,
                    Err(_) if sat == 10_000 => break,
                    Err(_) => {}
                }
            }
        }
    }
}
