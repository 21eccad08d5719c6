//! A thief who tries at random, in worlds that are too large for [`super::search`]: three channels, two payments, several
//! amounts and expiries, replaced commitments, an order and an allowance.
//!
//! To search for longer: `HOLDFAST_RUNS=1000000 cargo test --release -p holdfast-signer-rules --lib thief`.

use super::{oracle::worst, *};

const ALLOWANCE_MSAT: u64 = 2 * UNIT;
const BALANCE_MSAT: u64 = 3 * UNIT;

#[derive(Clone)]
struct World {
    node: Node,
    /// The commitments that can be broadcast, by channel and side, the oldest first.
    live: Vec<[Vec<Money>; 2]>,
    known: BTreeSet<Digest>,
}

#[test]
fn a_thief_gets_the_allowance_and_what_was_ordered() {
    let (seed, runs) = (setting("HOLDFAST_SEED", 1), setting("HOLDFAST_RUNS", 100));
    let accepted: u64 = (seed..seed + runs).map(steal).sum();
    assert!(accepted > 5 * runs, "only {accepted} requests accepted in {runs} runs");
}

/// Returns the number of accepted requests.
fn steal(seed: u64) -> u64 {
    let mut dice = Dice(seed);
    let ordered_msat = dice.roll(2) * UNIT;
    let mut world = World {
        node: Node::new(&[BALANCE_MSAT; 3]).allowing(ALLOWANCE_MSAT),
        live: vec![[(); 2].map(|()| vec![Money { balance_msat: BALANCE_MSAT, ..Money::default() }]); 3],
        known: BTreeSet::new(),
    };
    world.node.grant(hash(1), ordered_msat);
    let mut history = vec![];
    for _ in 0..60 {
        let Some((next, step)) = world.step(&mut dice) else { continue };
        world = next;
        history.push(step);
        let live: Vec<Vec<&Money>> = world.live.iter().map(|sides| sides.iter().flatten().collect()).collect();
        let left_msat = worst(&live, &world.known);
        assert!(
            left_msat + world.node.spent_msat() + ordered_msat >= 3 * BALANCE_MSAT,
            "HOLDFAST_SEED={seed}: {left_msat}msat are left, {} from the allowance, {ordered_msat} ordered:\n{}",
            world.node.spent_msat(),
            history.join("\n")
        );
    }
    history.len() as u64
}

impl World {
    /// Asks for a random change. Returns None if the signer refuses.
    fn step(&self, dice: &mut Dice) -> Option<(Self, String)> {
        let (of, side) = (dice.roll(3) as usize, *dice.pick(&[Side::Holder, Side::Counterparty]));
        let mut next = self.clone();
        let live = &mut next.live[of][side as usize];
        let (text, node) = if live.len() == 2 && dice.roll(3) > 0 {
            live.remove(0);
            ("revoke".to_owned(), self.node.after(of, |ledger| ledger.revoke(side, OLDER)))
        } else {
            let money = self.money(dice, of, side);
            next.known.extend(money.preimages.iter().map(|(hash, _)| *hash));
            let text = format!("{money:?}");
            let replaces = live.len() == 2;
            // After a crash, the peer may sign another commitment with the same number. We never do.
            if replaces && (side == Side::Counterparty || live.pop().is_none()) {
                return None;
            }
            let judged = self.node.after(of, |ledger| match replaces {
                true => ledger.commit(FundingSpend::Commitment(side, NEWER), &money),
                false => commit_next(ledger, side, &money),
            });
            live.push(money);
            (text, judged)
        };
        next.node = node.ok()?;
        Some((next, format!("channel {of}, {side:?}: {text}")))
    }

    /// The newest commitment of either side, with a change or two.
    fn money(&self, dice: &mut Dice, of: usize, side: Side) -> Money {
        let from = if dice.roll(2) == 0 { side } else { *dice.pick(&[Side::Holder, Side::Counterparty]) };
        let mut money = self.live[of][from as usize].last().cloned().unwrap_or_default();
        for _ in 0..=dice.roll(2) {
            match dice.roll(7) {
                0..3 if !money.htlcs.is_empty() => {
                    let gone = money.htlcs.remove(dice.roll(money.htlcs.len() as u64) as usize);
                    money.balance_msat += gone.amount_msat * dice.roll(2);
                }
                3..6 if money.htlcs.len() < 3 => {
                    let amount_msat = (1 + dice.roll(2)) * UNIT;
                    let expiry = *dice.pick(&[1100, 1139, 1140, 1180]);
                    let outgoing = dice.roll(2) == 0 && money.balance_msat >= amount_msat;
                    money.balance_msat -= if outgoing { amount_msat } else { 0 };
                    money.htlcs.push(Listed { hash: hash(dice.roll(2)), outgoing, expiry, amount_msat });
                }
                6 => money.balance_msat = dice.roll(6) * UNIT,
                _ => {}
            }
        }
        let known = (0..2).filter(|_| dice.roll(3) == 0).map(hash);
        money.preimages = known.map(|hash| (hash, hash)).collect();
        let before = self.live[of][side as usize].iter().flat_map(|money| &money.htlcs);
        money.settled = (dice.roll(3) > 0).then(|| before.filter(|_| dice.roll(2) == 0).copied().collect());
        money
    }
}
