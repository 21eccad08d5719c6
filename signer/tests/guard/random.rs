//! Many random requests to two signers at once, over a store with faults.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use holdfast_signer::{
    guard::Guard,
    rules::{channel::ChannelState, node::NodeState},
};
use proptest::prelude::*;

use super::{
    asks::{
        Answer, Ask, World, broadcast, check, claim, close, keys_id, open, opened, register, release, replica, revoke,
        sign, validate,
    },
    history::{Model, Recorder},
    shared::{Fault, Operation, Shared},
};

const CLIENTS: u64 = 4;
const CALLS: usize = 30;
const CHANNELS: u64 = 2;

proptest! {
    // More with PROPTEST_CASES. The threads differ from run to run, so a seed that fails may need several.
    #![proptest_config(ProptestConfig {
        cases: std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(40),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn p3_p5_p6_two_signers_answer_like_one(seed: u64) {
        run(seed);
    }
}

/// Random numbers from a seed (SplitMix64).
#[derive(Clone)]
pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % sides
    }

    fn fault(&mut self, operation: Operation) -> Fault {
        match (operation, self.roll(25)) {
            (_, 0) => Fault::Lost,
            (Operation::Append, 1) => Fault::Unanswered,
            (Operation::Append, 2) => Fault::Late,
            (Operation::Append, 3) => Fault::Forgotten,
            _ => Fault::None,
        }
    }

    /// A request that makes sense for a channel with this record, most of the time.
    pub fn ask(&mut self, node: &NodeState, channel: u8, state: &ChannelState) -> Ask {
        let term = node.term.newest;
        let next = |newest: Option<u64>| newest.map_or(0, |newest| newest + 1);
        let shift = [0, 0, 0, 0, 0, 0, 1, 2][self.roll(8) as usize];
        let content = [0, 0, 0, 1][self.roll(4) as usize];
        let (ours, theirs) = (next(state.holder.revoked), next(state.counterparty.revoked));
        let step = match self.roll(40) {
            0 => return Ask::Announce { replica: 1 + self.roll(2) as u8, term: term + self.roll(2) },
            1 => return Ask::Pause(true),
            2..=4 => return Ask::Pause(false),
            5..=8 => return Ask::Look { channel },
            9 => broadcast(ours, content),
            10 if self.roll(4) == 0 => close(),
            11 | 12 => claim(theirs, content),
            13..=15 => register(),
            16..=21 => revoke(theirs),
            22..=27 => release(ours),
            28..=33 => validate(next(state.holder.newest).saturating_sub(shift), content),
            _ => sign(next(state.counterparty.newest).saturating_sub(shift), content),
        };
        let leader = if node.term.announced_by == replica(1).to_string() { 1 } else { 2 };
        // Now and then, the other replica believes that it leads.
        Ask::Step { replica: if self.roll(8) == 0 { 3 - leader } else { leader }, term, channel, step }
    }
}

fn run(seed: u64) {
    let mut dice = Dice(seed);
    let (shared, faulty) = (Shared::new(), Arc::new(AtomicBool::new(false)));
    let signers = [(); 2].map(|()| {
        let (dice, faulty) = (Mutex::new(Dice(dice.roll(u64::MAX))), Arc::clone(&faulty));
        let fault = move |operation| match faulty.load(Ordering::SeqCst) {
            true => dice.lock().unwrap().fault(operation),
            false => Fault::None,
        };
        open(shared.connect(fault))
    });
    let recorder = Recorder::new();
    for channel in 0..CHANNELS as u8 {
        for ask in opened(channel) {
            assert_eq!(recorder.call(ask, |id, ask| ask.to(&signers[0], id)), Some(Answer::Done));
        }
    }
    faulty.store(true, Ordering::SeqCst);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (mut dice, recorder, signers) = (Dice(dice.roll(u64::MAX)), &recorder, &signers);
            scope.spawn(move || client_of(signers, client as usize % 2, &mut dice, recorder));
        }
    });
    faulty.store(false, Ordering::SeqCst);
    // Whatever still waits takes effect now, before the check.
    signers.iter().for_each(|signer| signer.self_test().unwrap());
    drop(signers);
    check(&[], shared.reliable(), recorder.calls());
}

/// Prefers one signer, as the real client does, and gives up now and then.
fn client_of(signers: &[Guard; 2], preferred: usize, dice: &mut Dice, recorder: &Recorder<Ask, Answer>) {
    for _ in 0..CALLS {
        let mut signer = if dice.roll(6) == 0 { 1 - preferred } else { preferred };
        let channel = dice.roll(CHANNELS) as u8;
        let state = signers[signer].known_state(&keys_id(channel));
        let ask = dice.ask(&signers[signer].node(), channel, &state);
        while recorder.call(ask.clone(), |id, ask| ask.to(&signers[signer], id)).is_none() && dice.roll(8) > 0 {
            signer = dice.roll(2) as usize;
        }
    }
}

/// Random requests prove nothing unless they reach deep states.
#[test]
fn random_requests_reach_deep_states() {
    let (mut permitted, mut deepest) = (0, 0);
    for seed in 0..20 {
        let (mut dice, mut world) = (Dice(seed), World::new());
        opened(0).iter().for_each(|ask| drop(world.answer(ask)));
        for _ in 0..120 {
            let ask = dice.ask(&world.node, 0, &world.channels[&0]);
            permitted += usize::from(world.answer(&ask) == Answer::Done);
        }
        deepest = deepest.max(world.channels[&0].holder.revoked.unwrap_or(0));
    }
    assert!(permitted > 600 && deepest > 3, "{permitted} of 2400 permitted, {deepest} commitments revoked");
}
