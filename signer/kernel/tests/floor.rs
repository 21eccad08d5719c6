//! Tries every order of steps in two channels over two days. The thief also chooses the book values, as if all other rules
//! were wrong. He gets at most the limit for each day, and does get that much.

use std::collections::HashSet;

use holdfast_signer_kernel::{Change, Channel, Closed, Commitment, Gap, Prices, Sat, Value};

use crate::idle;

const UNIT: Sat = 1000;
const LIMIT: Sat = 2;
/// What each channel holds at first, and at most.
const OWNED: i8 = 3;
const DAYS: u64 = 2;

/// In units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Side {
    /// Our balance in two commitments, which may be the same one.
    Open {
        old: i8,
        new: i8,
        book: i8,
    },
    Closed {
        day: u64,
        at_risk: i8,
        paid: i8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct World {
    channels: [Side; 2],
    day: u64,
    lost: i8,
    /// Receipts and unordered payouts, less the orders that were carried out.
    owed: i8,
    is_order_used: bool,
}

impl Side {
    fn value(self) -> Value {
        let Self::Open { old, new, book } = self else { return Value::default() };
        let commitment = |units| Commitment { balance_sat: Sat::from(units) * UNIT, ..Commitment::default() };
        let channel = Channel { commitments: vec![commitment(old), commitment(new)], ..idle(Sat::from(book) * UNIT) };
        channel.value(Prices { sat_per_kw: 0 })
    }

    /// A new commitment or a revocation, each with any book value.
    fn steps(self) -> Vec<Self> {
        let Self::Open { old, new, .. } = self else { return vec![] };
        let pairs = (0..=OWNED).filter(|_| old == new).map(|next| (old, next)).chain([(new, new)]);
        pairs.flat_map(|(old, new)| (0..=OWNED).map(move |book| Self::Open { old, new, book })).collect()
    }
}

impl World {
    /// What the thief has, if the peers now publish the worst commitments.
    fn stolen(&self) -> Sat {
        let ours = |side: &Side| match *side {
            Side::Open { old, new, .. } => old.min(new),
            Side::Closed { paid, .. } => paid,
        };
        Sat::from(2 * OWNED - self.channels.iter().map(ours).sum::<i8>() + self.owed)
    }

    fn gap(&self) -> Gap {
        let at_risk_sat = |side: &Side| match *side {
            Side::Open { .. } => side.value().at_risk_sat(),
            Side::Closed { day, at_risk, .. } => {
                Closed { day, at_risk_sat: Sat::from(at_risk) * UNIT }.counted_sat(self.day)
            }
        };
        Gap { lost_sat: Sat::from(self.lost) * UNIT, at_risk_sat: self.channels.iter().map(at_risk_sat).sum() }
    }

    fn next(&self) -> Vec<Self> {
        let (gap, mut all) = (self.gap(), vec![]);
        if self.day + 1 < DAYS {
            all.push(Self { day: self.day + 1, lost: 0, ..*self });
        }
        for (i, side) in self.channels.into_iter().enumerate() {
            let with = |next: Side| {
                let mut channels = self.channels;
                channels[i] = next;
                Self { channels, ..*self }
            };
            if let Side::Open { old, new, .. } = side {
                let at_risk = (side.value().at_risk_sat() / UNIT) as i8;
                all.push(with(Side::Closed { day: self.day, at_risk, paid: old.min(new) }));
            }
            for next in side.steps() {
                let step = Change::of(side.value(), next.value());
                for (owed, change) in [(0, Change::default()), (1, Change::debit(UNIT)), (-1, Change::credit(UNIT))] {
                    let Ok(after) = gap.admit([step, change].into_iter().sum(), LIMIT * UNIT) else { continue };
                    let is_order_used = self.is_order_used || owed < 0;
                    let world = Self {
                        lost: (after.lost_sat / UNIT) as i8,
                        owed: self.owed + owed,
                        is_order_used,
                        ..with(next)
                    };
                    assert_eq!(after, world.gap(), "the running sum differs from a new count");
                    // Book values that go up and down add to the losses without end.
                    if !(self.is_order_used && owed < 0) && Sat::from(world.lost) <= 2 * LIMIT {
                        all.push(world);
                    }
                }
            }
        }
        all
    }
}

#[test]
fn a_thief_gets_the_limit_for_each_day_and_no_more() {
    let full = Side::Open { old: OWNED, new: OWNED, book: OWNED };
    let start = World { channels: [full; 2], day: 0, lost: 0, owed: 0, is_order_used: false };
    let (mut seen, mut open, mut most) = (HashSet::from([start]), vec![start], [0; DAYS as usize]);
    while let Some(world) = open.pop() {
        assert!(world.stolen() <= LIMIT * Sat::from(world.day + 1), "{world:?}");
        most[world.day as usize] = world.stolen().max(most[world.day as usize]);
        open.extend(world.next().into_iter().filter(|next| seen.insert(*next)));
    }
    assert_eq!(most, [LIMIT, 2 * LIMIT], "in {} states", seen.len());
}
