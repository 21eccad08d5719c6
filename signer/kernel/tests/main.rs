//! Checks the kernel in all small worlds. `make mutants` shows that these tests notice each mistake in it.

mod examples;
mod floor;
mod liveness;
mod soundness;

use std::collections::BTreeMap;

use holdfast_signer_kernel::{Channel, Commitment, Funding, Hash, PEERS_HTLCS, Prices, Sat};

/// 100 sat/vB.
const DEFENDED: Prices = Prices { sat_per_kw: 25_000 };
const A: Hash = [1; 32];
const B: Hash = [2; 32];

/// A channel with anchors that the peer has funded, without HTLCs.
fn idle(sat: Sat) -> Channel {
    Channel {
        funding: Funding::Paid,
        has_anchors: true,
        own_rate: None,
        peers_htlcs: PEERS_HTLCS,
        penalty_sat: None,
        book_sat: sat,
        commitments: vec![Commitment { balance_sat: sat, ..Commitment::default() }],
        payments: BTreeMap::new(),
    }
}

/// Every kind of channel, around a balance.
fn kinds(sat: Sat) -> Vec<Channel> {
    let mut all = vec![];
    for has_anchors in [true, false] {
        for own_rate in [None, Some(Prices { sat_per_kw: 2500 })] {
            for peers_htlcs in [PEERS_HTLCS, 70] {
                for penalty_sat in [None, Some(0), Some(90_000)] {
                    all.push(Channel { has_anchors, own_rate, peers_htlcs, penalty_sat, ..idle(sat) });
                }
            }
        }
    }
    all
}
