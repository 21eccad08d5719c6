//! The thief sets a signer's clock, and chooses among blocks, whose times need not rise. Neither renews a day.

use std::sync::Arc;

use bitcoin::{Network, consensus::deserialize};
use holdfast_signer::{
    guard::{EmbeddedStore, Guard},
    rules::{
        chain::{Block, ChainView},
        channel::Bytes,
        purses::{self, Limit},
        spending::{approval::DAY_MS, budget::allowance_msat},
    },
};
use zeroize::Zeroizing;

use super::chain::Miner;

/// Returns a chain whose newest block is of this day after an arbitrary first one, and the time of that block.
fn chain_on(day: u32) -> (ChainView, u64) {
    // That is about noon.
    let mut miner = Miner::after(144 * day + 80);
    let mined = deserialize(&miner.mine(&[])).unwrap();
    let mut chain = ChainView::default();
    // No test can do the work of the main network.
    chain.connect(Network::Regtest, miner.height, &[Block::new(miner.height, mined).unwrap()]).unwrap();
    let time_ms = u64::from(chain.time().unwrap()) * 1000;
    (chain, time_ms)
}

#[test]
fn p4_he_goes_back_and_forth_between_two_days_on_the_main_network() {
    let store = Arc::new(EmbeddedStore::in_memory().unwrap());
    let guard = Guard::open(store, &Zeroizing::new([7; 32]), Bytes([2; 33]), "bitcoin").unwrap();
    let (_, first_ms) = chain_on(0);
    let spends_allowance = |clock_day: u64, block_day: u32| {
        guard.set_clock(move || first_ms + clock_day * DAY_MS);
        let spent = guard.decide(|draft| {
            draft.set_chain(chain_on(block_day).0);
            let all_msat = allowance_msat(draft);
            Ok(purses::spend(draft, Limit::Allowance, all_msat))
        });
        spent.unwrap().is_ok()
    };
    assert!(spends_allowance(0, 0) && spends_allowance(1, 1));
    for (clock_day, block_day) in [(1, 0), (1, 1), (0, 0), (1, 1), (2, 1), (9, 1), (0, 1), (1, 2), (1, 1)] {
        assert!(!spends_allowance(clock_day, block_day), "the clock shows day {clock_day}, and a block {block_day}");
    }
    assert!(spends_allowance(2, 2));
}
