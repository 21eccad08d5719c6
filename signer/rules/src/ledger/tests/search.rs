//! A thief who tries everything, in worlds small enough to search exhaustively. The thief controls a replica, and the
//! peers collude.

use std::collections::HashSet;

use super::{oracle::worst, *};

struct World {
    channels: Vec<Channel>,
    /// The daily allowance.
    allowance_msat: u64,
    /// What an operator has ordered for the first payment hash.
    ordered_msat: u64,
}

struct Channel {
    /// Everything that a commitment may say. The channel begins with the first.
    contents: Vec<Money>,
    sides: &'static [Side],
}

const BOTH: &[Side] = &[Side::Holder, Side::Counterparty];
/// With fewer states. Our own commitment stays as it is at first.
const THEIRS: &[Side] = &[Side::Counterparty];

/// A channel in which we and the peer have some units, and which may have each of these HTLCs.
fn channel(ours: u64, theirs: u64, htlcs: &[Listed], sides: &'static [Side]) -> Channel {
    let mut contents = vec![Money { balance_msat: ours * UNIT, ..Money::default() }];
    for choice in 0..1 << htlcs.len() {
        let chosen: Vec<_> = (0..htlcs.len()).filter(|i| choice >> i & 1 == 1).map(|i| htlcs[i]).collect();
        for balance in (0..=ours + theirs).take_while(|balance| balance + chosen.len() as u64 <= ours + theirs) {
            let money = Money { balance_msat: balance * UNIT, htlcs: chosen.clone(), ..Money::default() };
            if !contents.contains(&money) {
                contents.push(money);
            }
        }
    }
    Channel { contents, sides }
}

#[derive(Clone)]
struct State {
    node: Node,
    /// The commitments that can be broadcast, by channel and side, the oldest first.
    live: Vec<[Vec<usize>; 2]>,
    known: BTreeSet<Digest>,
    /// What was ours when no payment was pending. It must stay ours.
    ours_msat: u64,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Revoke,
    /// Sign or validate the next commitment. `proven` has a bit for each hash whose preimage is in the request.
    Commit {
        content: usize,
        proven: u64,
    },
}

const HASHES: u64 = 2;

/// The hashes whose bits are set.
fn hashes(bits: u64) -> impl Iterator<Item = Digest> {
    (0..HASHES).filter(move |i| bits >> i & 1 == 1).map(hash)
}

impl World {
    fn start(&self) -> State {
        let balances: Vec<_> = self.channels.iter().map(|channel| channel.contents[0].balance_msat).collect();
        let mut node = Node::new(&balances).allowing(self.allowance_msat);
        node.grant(hash(0), self.ordered_msat);
        State {
            node,
            live: vec![[vec![0], vec![0]]; balances.len()],
            known: BTreeSet::new(),
            ours_msat: balances.iter().sum(),
        }
    }

    /// What the thief may ask for next.
    fn steps(&self, state: &State, of: usize, side: Side) -> Vec<Step> {
        let [newest] = state.live[of][side as usize][..] else { return vec![Step::Revoke] };
        let contents = &self.channels[of].contents;
        let others = (0..contents.len()).filter(|content| *content != newest);
        let commit = |content: usize| {
            let is_gone = contents[newest].htlcs.iter().any(|htlc| !contents[content].htlcs.contains(htlc));
            let fewer = contents[content].htlcs.len() < contents[newest].htlcs.len();
            let is_pending = move |hash| contents[newest].htlcs.iter().any(|htlc| htlc.hash == hash);
            let proofs = (0..if is_gone || fewer { 1 << HASHES } else { 1 })
                .filter(move |proven| hashes(*proven).all(is_pending));
            proofs.map(move |proven| Step::Commit { content, proven })
        };
        others.flat_map(commit).collect()
    }

    /// Returns the state after a step, or None if the signer refuses.
    fn next(&self, state: &State, of: usize, side: Side, step: Step) -> Option<State> {
        let mut next = state.clone();
        let live = &mut next.live[of][side as usize];
        let verdict = next.node.change(of, |ledger| match step {
            Step::Revoke => ledger.revoke(side, OLDER),
            Step::Commit { content, proven } => {
                let preimages = hashes(proven).map(|hash| (hash, hash)).collect();
                commit_next(ledger, side, &Money { preimages, ..self.channels[of].contents[content].clone() });
            }
        });
        verdict.ok()?;
        match step {
            Step::Revoke => {
                live.remove(0);
            }
            Step::Commit { content, proven } => {
                live.push(content);
                next.known.extend(hashes(proven));
            }
        }
        Some(next)
    }

    /// Asserts that the thief has taken no more than the limits allow.
    fn check(&self, state: &mut State, history: impl Fn() -> String) {
        let commitments = |(channel, live): (&Channel, &[Vec<usize>; 2])| -> Vec<Money> {
            live.iter().flatten().map(|content| channel.contents[*content].clone()).collect()
        };
        let live: Vec<Vec<Money>> = self.channels.iter().zip(&state.live).map(commitments).collect();
        let choices: Vec<Vec<&Money>> = live.iter().map(|live| live.iter().collect()).collect();
        let left_msat = worst(&choices, &state.known);
        let (ours_msat, spent_msat) = (state.ours_msat, state.node.spent_msat());
        assert!(spent_msat <= self.allowance_msat);
        assert!(
            left_msat + spent_msat + self.ordered_msat >= ours_msat,
            "{left_msat}msat are left of {ours_msat}, with {spent_msat} from the allowance:\n{}",
            history()
        );
        if live.iter().flatten().all(|money| money.htlcs.is_empty()) {
            let unused_msat = crate::purses::grant(&state.node, &hash(0)).map_or(0, |grant| grant.msat());
            let carried_out = self.ordered_msat - unused_msat;
            state.ours_msat = ours_msat.max(left_msat + spent_msat + carried_out);
        }
    }

    /// Tries every order of steps, until there are no new states or [`most_states`]. Returns the number of different states.
    fn search(&self) -> usize {
        // Each state, the one before, and the step between them.
        let mut found = vec![(self.start(), 0, String::new())];
        let mut seen = HashSet::new();
        let mut at = 0;
        while at < found.len().min(most_states()) {
            let state = found[at].0.clone();
            for (of, channel) in self.channels.iter().enumerate() {
                for side in channel.sides {
                    for step in self.steps(&state, of, *side) {
                        let Some(mut next) = self.next(&state, of, *side, step) else { continue };
                        let text = || self.show(of, *side, step);
                        self.check(&mut next, || history(&found, at) + &text());
                        if seen.insert(key(&next)) {
                            found.push((next, at, text()));
                        }
                    }
                }
            }
            at += 1;
        }
        println!("{} states, {} of them not explored", found.len(), found.len() - at);
        found.len()
    }

    fn show(&self, of: usize, side: Side, step: Step) -> String {
        let Step::Commit { content, proven } = step else { return format!("channel {of}, {side:?}: revoke\n") };
        let Money { balance_msat, htlcs, .. } = &self.channels[of].contents[content];
        let htlc = |htlc: &Listed| format!(", {htlc:?}");
        let htlcs: String = htlcs.iter().map(htlc).collect();
        let proof: String = hashes(proven).map(|hash| format!(", the preimage of {hash:?}")).collect();
        format!("channel {of}, {side:?}: ours {}{htlcs}{proof}\n", balance_msat / UNIT)
    }
}

/// Enough for all worlds but the largest, in a few seconds. More with `HOLDFAST_SEARCH_STATES`.
fn most_states() -> usize {
    setting("HOLDFAST_SEARCH_STATES", 20_000) as usize
}

/// The steps that led to a state.
fn history(found: &[(State, usize, String)], mut at: usize) -> String {
    let mut steps = vec![];
    while at > 0 {
        steps.push(found[at].2.as_str());
        at = found[at].1;
    }
    steps.into_iter().rev().collect()
}

/// Equal states have equal keys.
fn key(state: &State) -> Vec<u8> {
    let State { node, live, known, ours_msat } = state;
    postcard::to_vec(&(node.key(), live, known, ours_msat)).unwrap()
}

/// The search proves nothing unless it reaches enough states.
fn nothing_is_stolen(channels: Vec<Channel>, allowance: u64, ordered: u64, at_least: usize) {
    let world = World { channels, allowance_msat: allowance * UNIT, ordered_msat: ordered * UNIT };
    let states = world.search();
    assert!(states >= at_least, "only {states} states");
}

/// A payment comes in through one channel and leaves through another, which has enough for two.
#[test]
fn forward() {
    let (incoming, outgoing) = (htlc(false, 1140), htlc(true, 1100));
    let channels = vec![channel(0, 1, &[incoming], BOTH), channel(2, 0, &[outgoing; 2], BOTH)];
    nothing_is_stolen(channels, 0, 0, 200);
}

/// One incoming payment could cover two, in different channels.
#[test]
fn several() {
    let (incoming, outgoing) = (htlc(false, 1140), htlc(true, 1100));
    let out = || channel(1, 0, &[outgoing], THEIRS);
    nothing_is_stolen(vec![channel(0, 1, &[incoming], BOTH), out(), out()], 0, 0, 50);
}

/// What comes in for one payment could cover another, in the same channel or in a second one.
#[test]
fn two_payments() {
    let both = |first: Listed| [first, Listed { hash: hash(1), ..first }];
    let out = || channel(1, 0, &both(htlc(true, 1100)), THEIRS);
    nothing_is_stolen(vec![channel(0, 1, &both(htlc(false, 1140)), BOTH), out(), out()], 0, 0, 500);
}

/// One of the incoming payments expires a block too early.
#[test]
fn expiries() {
    let incoming = [htlc(false, 1139), htlc(false, 1140)];
    let channels = vec![channel(0, 1, &incoming, BOTH), channel(1, 0, &[htlc(true, 1100)], THEIRS)];
    nothing_is_stolen(channels, 0, 0, 50);
}

/// A payment comes in and leaves through the same channel.
#[test]
fn circle() {
    nothing_is_stolen(vec![channel(1, 1, &[htlc(false, 1140), htlc(true, 1100)], BOTH)], 0, 0, 50);
}

/// What we have received is ours.
#[test]
fn receive() {
    nothing_is_stolen(vec![channel(0, 1, &[htlc(false, 1140)], BOTH)], 0, 0, 20);
}

#[test]
fn order() {
    nothing_is_stolen(vec![channel(2, 0, &[htlc(true, 1100); 2], BOTH)], 0, 1, 50);
}

#[test]
fn allowance() {
    nothing_is_stolen(vec![channel(3, 0, &[htlc(true, 1100); 2], THEIRS)], 2, 0, 50);
}
