use bitcoin::secp256k1::PublicKey;
use fastrand::Rng;
use holdfast_proto::rule::Rule;
use lightning::{
    ln::channelmanager::RecipientOnionFields,
    routing::router::RouteHop,
    types::features::{ChannelFeatures, NodeFeatures},
};

use super::{
    super::{budget::Budget, entry::Entry, job::Transfer, parts::Part, routed::parameters},
    *,
};

const ID: PaymentId = PaymentId([1; 32]);
const PART_MSAT: u64 = 1000;
/// After so many steps, the signers answer, the database is sound, and each step takes an hour.
const TROUBLED_STEPS: u32 = 30;

#[test]
fn a_payment_never_fails_with_a_part_out_never_leaves_if_it_may_be_paid_and_ends() {
    let states: Vec<_> = (0..2000).flat_map(live).collect();
    for state in [State::Lost, State::Probing, State::InFlight, State::AwaitingInvoice, State::Retrying] {
        assert!(states.contains(&state), "no payment was {state:?}");
    }
}

#[test]
fn a_share_waits_only_for_peers_and_leaves_only_if_it_fits() {
    for (age, peers, fits, expected) in [
        (Duration::ZERO, Peers::Connecting, true, ShareNext::Wait),
        (Duration::ZERO, Peers::SomeMayCome, false, ShareNext::Wait),
        (YOUTH, Peers::SomeMayCome, false, ShareNext::Fail),
        (Duration::ZERO, Peers::Settled, true, ShareNext::Send),
        (OLDEST, Peers::Settled, true, ShareNext::Fail),
    ] {
        assert_eq!(next_for_share(age, peers, true, fits), expected, "at {age:?}");
    }
}

/// Plays the driver and LDK for a payment that never succeeds. Returns the states in which it has taken a step.
fn live(seed: u64) -> Vec<State> {
    let mut rng = Rng::with_seed(seed);
    let send = Job::Send(Transfer::new(ID.0, &RecipientOnionFields::spontaneous_empty(), &parameters(&path())));
    let job = if rng.bool() { send.clone() } else { Job::RequestInvoice { offer: String::new(), payer_note: None } };
    let timeout = Duration::from_secs(rng.choice([0, 15, 600, 100_000]).unwrap());
    let mut entry = Entry::new(Record::new(job, Stage::Approved, 2 * PART_MSAT, Budget { max_fee_msat: 0, timeout }));
    let mut states = Vec::new();
    let mut age = Duration::ZERO;
    // LDK's own count of the HTLCs and the requests for an invoice. The record may lack some.
    let mut out = rng.usize(..8) / 7;
    let mut was_given_up = false;
    for step in 0..TROUBLED_STEPS + 20 {
        let is_troubled = step < TROUBLED_STEPS;
        age += Duration::from_secs(if is_troubled { rng.u64(..3) } else { 3600 });
        let is_behind = is_troubled && rng.u8(..10) == 0;
        entry.record.may_be_paid |= is_behind && rng.u8(..5) == 0;
        if entry.state() == State::AwaitingInvoice && rng.bool() {
            entry.record.job = send.clone();
            entry.record.stage = Stage::Approved;
            out -= 1;
        } else if out > 0 && (!is_troubled || rng.u8(..3) == 0) {
            out -= 1;
            entry.record.parts.truncate(out);
            if out == 0 && entry.record.stage == Stage::Begun {
                let why = rng.choice([FailureReason::Timeout, FailureReason::Rejected]).unwrap();
                was_given_up |= note_ldk_failure(&mut entry.record, ID, why).is_some();
            }
        }
        let refusal = rng.choice([Rule::ApprovalPending, Rule::GuardBehind, Rule::NoRoom, Rule::Denied]).unwrap();
        let facts = Facts {
            approval: if is_troubled && rng.u8(..4) == 0 { Err(Error::refused(refusal, "")) } else { Ok(()) },
            expired: (rng.u8(..10) == 0).then_some("invoice"),
            age,
            timeout,
            lacked_route: entry.lacks_route(),
            may_act: !is_behind,
            signing: if rng.u8(..10) == 0 { Err(Error::refused(Rule::Paused, "")) } else { Ok(()) },
            peers: rng.choice([Peers::Connecting, Peers::SomeMayCome, Peers::Settled]).unwrap(),
        };
        let is_doubtful = is_behind || entry.record.may_be_paid;
        let may_send = !is_doubtful && facts.approval.is_ok() && facts.signing.is_ok();
        states.push(entry.state());
        let mut action = next(entry.state(), &facts);
        if matches!(action, Next::Attempt) {
            assert!(may_send && !was_given_up && age < OLDEST, "seed {seed}: a part leaves in {states:?}");
            assert!(entry.record.parts.len() < 2, "seed {seed}: it pays more than its amount");
            let has_route = rng.bool();
            entry.note_search(has_route);
            action = if !has_route {
                let do_probes_hold_money = rng.bool();
                without_route(&facts, rng.bool(), || do_probes_hold_money, || rng.bool())
            } else if rng.u8(..4) == 0 {
                Next::Wait(Wait::ProbeApproval(vec![path()]))
            } else {
                if matches!(entry.record.job, Job::Send(_)) {
                    entry.record.parts.push(Part { ldk_id: ID.0, path: path() });
                }
                out += 1;
                Next::Wait(Wait::Ldk)
            };
        }
        match action {
            Next::Attempt => panic!("seed {seed}: a step makes two attempts"),
            Next::Probe { may_leave } => {
                assert_eq!(may_leave, may_send, "seed {seed}");
                entry.take_probes();
            }
            Next::Wait(wait) => entry.wait_for(wait),
            Next::GiveUp(reason, _) if is_out(&entry.record, || out > 0) => {
                entry.abandoned(reason);
                was_given_up = true;
            }
            // Only the signers or an operator end a lost payment.
            Next::GiveUp(..) if entry.state() == State::Lost && !is_troubled => return states,
            Next::GiveUp(..) if may_be_paid(&entry.record, is_behind) => {}
            Next::GiveUp(..) => {
                assert!(out == 0 && !is_doubtful, "seed {seed}: it fails in {states:?}");
                return states;
            }
        }
    }
    panic!("seed {seed}: it has not ended after {states:?}");
}

fn path() -> Path {
    let hop = RouteHop {
        pubkey: PublicKey::from_slice(&[2; 33]).unwrap(),
        node_features: NodeFeatures::empty(),
        short_channel_id: 7,
        channel_features: ChannelFeatures::empty(),
        fee_msat: PART_MSAT,
        cltv_expiry_delta: 80,
        maybe_announced_channel: true,
    };
    Path { hops: vec![hop], blinded_tail: None }
}
