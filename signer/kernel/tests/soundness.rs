//! In every small state of a channel, reachable or not, we get back at least its worth, to the satoshi.
//!
//! The judge plays each way in which the channel can end, and uses none of the kernel's sums.

use holdfast_signer_kernel::{Channel, Commitment, Hash, Payment, Sat};

use crate::{A, B, DEFENDED, idle, kinds};

/// At the defended rate: a claim with its sweep and the dust that it may leave, and an HTLC's output.
const CLAIM_SAT: Sat = 50_400;
const OUTPUT_SAT: Sat = 4300;

/// What the operator gets for the orders if the peer has taken these HTLCs with their preimages.
fn bought_sat(channel: &Channel, taken: &[(Hash, u64)]) -> Sat {
    let bought = |(hash, payment): (&Hash, &Payment)| {
        let taken_msat: u64 = taken.iter().filter(|(of, _)| of == hash).map(|(_, msat)| msat).sum();
        Sat::from(taken_msat.min(payment.ordered_msat.saturating_sub(payment.elsewhere_msat)) / 1000)
    };
    channel.payments.iter().map(bought).sum()
}

/// The peer publishes this commitment, and takes the HTLCs whose bits are set in `bits`.
fn after_close_sat(channel: &Channel, commitment: &Commitment, bits: u32) -> Sat {
    if !channel.has_anchors {
        return bought_sat(channel, &commitment.paid);
    }
    let (mut coins_sat, mut taken) =
        (commitment.balance_sat * Sat::from(commitment.balance_sat > 600), commitment.paid.clone());
    let mut outputs = 0;
    for (i, (hash, msat)) in commitment.outgoing.iter().enumerate() {
        // The fees of an ordered HTLC are outside the bound.
        let earlier = commitment.paid.iter().chain(&commitment.outgoing[..=i]).filter(|(of, _)| of == hash);
        let (order, sum_msat) = (channel.payments.get(hash), earlier.map(|(_, msat)| msat).sum::<u64>());
        let is_ordered = order.is_some_and(|it| !it.is_probe && sum_msat + it.elsewhere_msat <= it.ordered_msat);
        outputs += Sat::from(!is_ordered);
        match bits >> i & 1 {
            1 if !order.is_some_and(|it| it.is_probe) => taken.push((*hash, *msat)),
            _ if is_ordered => coins_sat += Sat::from(msat / 1000),
            _ => coins_sat += (Sat::from(msat / 1000) - CLAIM_SAT).max(0),
        }
    }
    // The outputs of the peer's first 64 HTLCs are outside the bound.
    let unusual = (Sat::from(commitment.incoming.max(channel.peers_htlcs)) - 64).max(0);
    outputs += unusual;
    let own_sat = channel.own_rate.map_or(0, |_| 660 + 10 * (281 + 43 * outputs));
    (coins_sat - own_sat.max(OUTPUT_SAT * outputs)).max(0) + bought_sat(channel, &taken)
}

fn recovered_sat(channel: &Channel) -> Sat {
    let closes = channel.commitments.iter().flat_map(|commitment| {
        (0..1 << commitment.outgoing.len()).map(move |bits| after_close_sat(channel, commitment, bits))
    });
    let paid_sat = channel.commitments.iter().map(|commitment| bought_sat(channel, &commitment.paid)).max().unwrap();
    closes.chain(channel.penalty_sat.map(|sat| sat + paid_sat)).min().unwrap()
}

fn commitments() -> Vec<Commitment> {
    let lists: [&[(Hash, u64)]; 6] = [
        &[],
        &[(A, 500_000)],
        &[(A, 100_000_000)],
        &[(A, 100_000_000), (A, 100_000_000)],
        &[(A, 30_000_000), (B, 100_000_000)],
        &[(B, 50_401_000)],
    ];
    let mut all = vec![];
    for outgoing in lists {
        for balance_sat in [0, 600, 601, 20_000, 300_000] {
            for (unbooked_sat, incoming) in [(0, 0), (1, 80), (400_000, 0)] {
                for paid in [vec![], vec![(A, 1_000_000)], vec![(A, 100_000_000)]] {
                    all.push(Commitment { balance_sat, unbooked_sat, outgoing: outgoing.to_vec(), paid, incoming });
                }
            }
        }
    }
    all
}

fn payments() -> Vec<Payment> {
    let mut all = vec![Payment { ordered_msat: u64::MAX, elsewhere_msat: 0, is_probe: true }];
    for ordered_msat in [0, 100_000_000, 250_000_000] {
        all.extend([0, 60_000_000].map(|elsewhere_msat| Payment { ordered_msat, elsewhere_msat, is_probe: false }));
    }
    all
}

fn check(channel: &Channel) -> bool {
    let (value, recovered_sat) = (channel.value(DEFENDED), recovered_sat(channel));
    assert!(value.worth_sat <= recovered_sat, "we get {recovered_sat} of {value:?}: {channel:#?}");
    assert!(value.at_risk_sat() >= 0, "{channel:#?}");
    value.worth_sat == recovered_sat && recovered_sat > 0
}

#[test]
fn no_commitment_brings_less_than_the_worth() {
    let (commitments, payments, mut exact) = (commitments(), payments(), 0);
    let of_b = Payment { ordered_msat: 50_401_000, ..Payment::default() };
    for mut channel in kinds(10_000_000) {
        for commitment in &commitments {
            channel.commitments = vec![commitment.clone()];
            for payment in &payments {
                channel.payments = [(A, *payment), (B, of_b)].into();
                exact += usize::from(check(&channel));
            }
        }
    }
    assert!(exact > 1000, "only {exact} states have no slack, so a leak could hide");
}

#[test]
fn the_peer_chooses_among_the_commitments() {
    let (commitments, mut channel) = (commitments(), Channel { penalty_sat: Some(90_000), ..idle(400_000) });
    channel.payments.insert(A, Payment { ordered_msat: 100_000_000, ..Payment::default() });
    for one in &commitments {
        for other in &commitments {
            channel.commitments = vec![one.clone(), other.clone()];
            check(&channel);
        }
    }
}
