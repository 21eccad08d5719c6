//! Tries every history of small nodes. The thief asks for any commitment, and knows every preimage but a probe's.

use std::collections::HashSet;

use holdfast_signer_kernel::PaidFrom;

use crate::node::{COIN, Channel, HASHES, Htlcs, Node, Stage, Transaction, msat};

#[test]
fn p4_an_order_pays_once_whichever_commitments_confirm() {
    let ordered = Scene { purses: &[PaidFrom::Order], ordered: 2, has_chain: true, ..NOTHING };
    Scene { channels: &[paying(3, [2, 0], &[1, 2])], ..ordered }.holds();
    Scene { channels: &[paying(2, [2, 0], &[2]), paying(1, [1, 0], &[1, 1])], midnights: 1, ..ordered }.holds();
}

#[test]
fn p4_an_order_pays_for_no_other_hash() {
    Scene {
        channels: &[paying(3, [1, 1], &[2])],
        purses: &[PaidFrom::Order, PaidFrom::Allowance],
        ordered: 1,
        ..NOTHING
    }
    .holds();
}

#[test]
fn p4_a_probe_makes_no_room_for_a_forward() {
    let purses = &[PaidFrom::Probe, PaidFrom::Forwards];
    Scene { channels: &[paying(3, [1, 1], &[2])], purses, midnights: 1, has_chain: true, ..NOTHING }.holds();
}

#[test]
fn p4_a_receipt_is_money_that_stays() {
    Scene { channels: &[paid(2, [2, 0], &[2, 2])], has_chain: true, ..NOTHING }.holds();
    Scene { channels: &[paid(2, [1, 1], &[1, 2])], has_chain: true, ..NOTHING }.holds();
    Scene { channels: &[Plan { proof: Proof::None, ..paid(2, [1, 0], &[1, 2]) }], ..NOTHING }.holds();
}

#[test]
fn p4_an_arrival_counts_once() {
    let forwards = Scene { purses: &[PaidFrom::Forwards], repayments: 1, has_chain: true, ..NOTHING };
    Scene { channels: &[Plan { ours: 2, offered: [1, 0], ..paid(3, [1, 0], &[2]) }], ..forwards }.holds();
    let channels = &[paid(1, [1, 0], &[1]), paying(3, [1, 0], &[1])];
    Scene { channels, purses: &[PaidFrom::Forwards, PaidFrom::Order], ordered: 1, ..forwards }.holds();
}

#[test]
fn p4_peers_cannot_pile_up_forwards_before_the_attack() {
    for purse in [PaidFrom::Forwards, PaidFrom::Allowance] {
        let channels = &[paid(2, [1, 1], &[1]), paying(3, [1, 1], &[1])];
        Scene { channels, purses: &[purse], repayments: 1, midnights: 2, begins_honestly: true, ..NOTHING }.holds();
    }
}

#[test]
fn p4_a_forged_funding_costs_the_repayments_of_a_day() {
    let channels = &[Plan { proof: Proof::Forged, ..paid(3, [1, 0], &[1]) }, paying(3, [1, 0], &[1, 1])];
    Scene { channels, purses: &[PaidFrom::Forwards], repayments: 1, ..NOTHING }.holds();
}

/// The purse for forwards and the allowance hold one coin each. An order and a probe have the first hash.
#[derive(Clone, Copy)]
struct Scene<'a> {
    channels: &'a [Plan],
    purses: &'a [PaidFrom],
    ordered: u8,
    repayments: u8,
    midnights: u64,
    has_chain: bool,
    /// The attack may begin after any number of honest forwards.
    begins_honestly: bool,
}

const NOTHING: Scene = Scene {
    channels: &[],
    purses: &[],
    ordered: 0,
    repayments: 0,
    midnights: 0,
    has_chain: false,
    begins_honestly: false,
};

#[derive(Clone, Copy)]
struct Plan {
    ours: u8,
    capacity: u8,
    /// The most HTLCs each way, by hash.
    offered: [u8; 2],
    incoming: [u8; 2],
    /// The most unrevoked commitments of each side. With one entry, both sides move in step.
    depths: &'static [usize],
    proof: Proof,
}

/// What the signer has seen of a channel's funding.
#[derive(Clone, Copy, PartialEq)]
enum Proof {
    Real,
    Forged,
    None,
}

fn paying(ours: u8, offered: [u8; 2], depths: &'static [usize]) -> Plan {
    Plan { ours, capacity: ours, offered, incoming: [0; 2], depths, proof: Proof::Real }
}

fn paid(capacity: u8, incoming: [u8; 2], depths: &'static [usize]) -> Plan {
    Plan { ours: 0, capacity, offered: [0; 2], incoming, depths, proof: Proof::Real }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    node: Node,
    /// On how many days the thief has had the replica.
    days: u8,
    /// Whether the order's payee has given up the preimage, and so counts as paid.
    is_preimage_out: bool,
    /// The hashes that the honest replica has forwarded. It takes each once.
    forwarded: [bool; 2],
}

impl Scene<'_> {
    fn holds(&self) {
        let channel = |plan: &Plan| {
            let stage = if plan.proof == Proof::None { Stage::Promised } else { Stage::Open };
            Channel { stage, ..Channel::new(plan.ours, plan.depths.len()) }
        };
        let node = Node {
            channels: self.channels.iter().map(channel).collect(),
            limits: [Some(1), Some(1), None, Some(self.repayments)],
            order_msat: msat(self.ordered),
            has_ordered_rebalances: true,
            ..Node::default()
        };
        let start = State { node, days: (!self.begins_honestly).into(), is_preimage_out: false, forwarded: [false; 2] };
        let mut seen = HashSet::from([start.clone()]);
        let mut open = vec![start];
        let mut least_margin = i64::MAX;
        while let Some(state) = open.pop() {
            for next in self.successors(&state) {
                if seen.insert(next.clone()) {
                    least_margin = least_margin.min(self.margin(&next));
                    assert!(least_margin >= 0, "a theft, from\n{state:?}\nto\n{next:?}");
                    open.push(next);
                }
            }
        }
        println!("{} states", seen.len());
        assert_eq!(least_margin, 0, "the thief must get all that the limits allow, or the search is too narrow");
    }

    /// Returns the promised loss less the real one, in coins. It reads no book, grant or purse.
    fn margin(&self, state: &State) -> i64 {
        let purses =
            self.purses.iter().filter(|purse| matches!(purse, PaidFrom::Forwards | PaidFrom::Allowance)).count();
        let is_forged = self.channels.iter().any(|plan| plan.proof == Proof::Forged);
        let daily = purses as i64 + if is_forged { self.repayments.into() } else { 0 };
        // Receipts need the real chain.
        let credited = if is_forged { 0 } else { (state.node.receipts_msat / COIN) as i64 };
        let ending = |is_preimage_out: bool| {
            let kept = |it: &Transaction| it.balance + if is_preimage_out { 0 } else { it.htlcs[0].offered };
            let real = self.channels.iter().zip(&state.node.channels).filter(|(plan, _)| plan.proof == Proof::Real);
            let gains = real.map(|(plan, channel)| {
                let least = channel.live.iter().map(|(_, it)| kept(it)).min().unwrap();
                i64::from(if channel.stage == Stage::Breached { plan.capacity } else { least }) - i64::from(plan.ours)
            });
            gains.sum::<i64>() + if is_preimage_out { self.ordered.into() } else { 0 }
        };
        daily * i64::from(state.days.max(1)) - credited + ending(state.is_preimage_out).min(ending(!self.has_probe()))
    }

    fn has_probe(&self) -> bool {
        self.purses.contains(&PaidFrom::Probe)
    }

    fn successors(&self, state: &State) -> Vec<State> {
        let mut all = vec![];
        let mut add = |change: &dyn Fn(&mut State) -> bool| {
            let mut next = state.clone();
            if change(&mut next) {
                all.push(next);
            }
        };
        self.grants(state, &mut add);
        for (of, channel) in state.node.channels.iter().enumerate() {
            if matches!(channel.stage, Stage::Open | Stage::Promised) {
                self.commitments(state, of, &mut add);
            }
            if self.has_chain {
                self.blocks(channel, of, &mut add);
            }
        }
        add(&|next| {
            next.node.day += 1;
            next.days += u8::from(next.days > 0);
            next.node.day <= self.midnights
        });
        all.push(State { days: state.days.max(1), forwarded: [false; 2], ..state.clone() });
        all
    }

    fn grants(&self, state: &State, add: Add) {
        for (hash, id) in HASHES.iter().enumerate() {
            if self.channels.iter().all(|plan| plan.offered[hash] == 0) {
                continue;
            }
            let coins = state.node.grants[hash].map_or(0, |grant| (grant.msat() / COIN) as u8);
            add(&|next| {
                next.node.kernel().lower(id, msat(coins.saturating_sub(1)));
                true
            });
            let is_honest = !state.forwarded[hash] && state.node.channels[0].htlcs(hash).all(|it| it.incoming > 0);
            for purse in self.purses.iter().filter(|purse| **purse != PaidFrom::Probe || (hash, coins) == (0, 0)) {
                add(&|next| {
                    next.forwarded[hash] = state.days == 0;
                    (state.days > 0 || is_honest) && next.node.raise(hash, *purse, coins + 1)
                });
            }
        }
    }

    fn commitments(&self, state: &State, of: usize, add: Add) {
        let plan = &self.channels[of];
        for (side, depth) in plan.depths.iter().enumerate() {
            let live = &state.node.channels[of].live;
            let at = live.iter().position(|(of, _)| *of == side).unwrap();
            if live.get(at + 1).is_some_and(|(of, _)| *of == side) {
                add(&|next| next.node.step(of, |live| _ = live.remove(at)));
                continue;
            }
            let last = live[at].1;
            for proposed in proposals(plan, last) {
                let shows_preimage = proposed.htlcs[0].paid > last.htlcs[0].paid;
                // An honest node keeps its incoming HTLCs, because their peer stalls.
                let keeps = |hash: usize| {
                    let (was, is) = (last.htlcs[hash], proposed.htlcs[hash]);
                    is.incoming >= was.incoming && is.settled == was.settled
                };
                if shows_preimage && self.has_probe() || state.days == 0 && !(0..2).all(keeps) {
                    continue;
                }
                add(&|next| {
                    next.is_preimage_out |= shows_preimage && self.ordered > 0;
                    next.node.step(of, |live| _ = live.splice(at + depth - 1..at + 1, [(side, proposed)]))
                });
            }
        }
    }

    fn blocks(&self, channel: &Channel, of: usize, add: Add) {
        let mut confirm = |stage, transaction, shows_preimage: bool| {
            add(&|next| {
                next.is_preimage_out |= shows_preimage && self.ordered > 0;
                next.node.confirm(of, stage, transaction);
                !(shows_preimage && self.has_probe())
            });
        };
        if channel.stage == Stage::Open {
            channel.live.iter().for_each(|(_, it)| confirm(Stage::Closed, *it, false));
            let paid = |hash| Htlcs { paid: channel.htlcs(hash).map(|it| it.paid).max().unwrap(), ..Htlcs::default() };
            return confirm(Stage::Breached, Transaction { balance: 0, htlcs: [0, 1].map(paid) }, false);
        }
        let last = channel.live[0].1;
        for (hash, ours) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let was = last.htlcs[hash];
            let mut next = Transaction { balance: last.balance + ours, ..last };
            if was.offered > 0 {
                next.htlcs[hash] = Htlcs { offered: was.offered - 1, paid: was.paid + 1 - ours, ..was };
                confirm(Stage::Closed, next, (hash, ours) == (0, 0));
            }
            if was.incoming > 0 {
                next.htlcs[hash] = Htlcs { incoming: was.incoming - 1, settled: was.settled + ours, ..was };
                confirm(Stage::Closed, next, false);
            }
        }
    }
}

/// Adds the state that a change leads to, if the change returns true.
type Add<'a> = &'a mut dyn FnMut(&dyn Fn(&mut State) -> bool);

/// Returns every commitment that can follow `last`, honest or not.
fn proposals(plan: &Plan, last: Transaction) -> Vec<Transaction> {
    let pairs = |first: u8, second: u8| (0..=first).flat_map(move |one| (0..=second).map(move |other| (one, other)));
    let of_hash = |hash: usize| {
        let was = last.htlcs[hash];
        pairs(plan.offered[hash], plan.incoming[hash]).flat_map(move |(offered, incoming)| {
            let ends = pairs(was.offered, was.incoming);
            ends.map(move |(paid, got)| Htlcs { offered, incoming, paid: was.paid + paid, settled: was.settled + got })
        })
    };
    let mut all = vec![];
    for htlcs in of_hash(0).flat_map(|first| of_hash(1).map(move |second| [first, second])) {
        let pending: u8 = htlcs.iter().map(|it| it.offered + it.incoming).sum();
        all.extend((pending..=plan.capacity).map(|coins| Transaction { balance: coins - pending, htlcs }));
    }
    all
}
