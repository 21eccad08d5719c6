//! One example for each rule, with the exact sums.

use holdfast_signer_kernel::{Book, Full, Limit, PaidFrom, Payer, Refused, Sums};

use crate::node::{COIN, Channel, HASHES, Htlcs, Node, Stage, Transaction, msat};

const PAYER: usize = 0;
const PAYEE: usize = 1;
const NONE: Htlcs = Htlcs { offered: 0, paid: 0, incoming: 0, settled: 0 };

/// It has nothing with the payer and 50 coins with the payee. Forwards get 10 coins, the allowance 6, and both 13.
fn node() -> Node {
    let channels = vec![Channel::new(0, 2), Channel::new(50, 2)];
    Node { channels, limits: [Some(10), Some(6), Some(13), None], ..Node::default() }
}

fn with(balance: u8, htlcs: Htlcs) -> Transaction {
    Transaction { balance, htlcs: [htlcs, NONE] }
}

impl Node {
    fn agree(&mut self, of: usize, balance: u8, htlcs: Htlcs) -> bool {
        self.step(of, |live| live.iter_mut().for_each(|(_, it)| *it = with(balance, htlcs)))
    }

    /// Returns the coins that are granted, and those spent today.
    fn uses(&self, limit: Limit) -> (u64, u64) {
        let today = self.purses.on(self.day);
        (today.granted_msat(limit) / COIN, today.spent_msat(limit) / COIN)
    }

    /// Five coins come in, and four are offered onwards.
    fn forwarding(mut self, purse: PaidFrom) -> Self {
        assert!(self.agree(PAYER, 0, Htlcs { incoming: 5, ..NONE }) && self.raise(0, purse, 4));
        assert!(self.agree(PAYEE, 46, Htlcs { offered: 4, ..NONE }));
        self
    }

    fn completed(mut self) -> Self {
        assert!(self.agree(PAYER, 5, Htlcs { settled: 5, ..NONE }) && self.agree(PAYEE, 46, Htlcs { paid: 4, ..NONE }));
        self
    }
}

#[test]
fn a_grant_must_fit_its_purse_and_the_sum_of_the_purses() {
    let mut node = node();
    assert!(
        node.raise(0, PaidFrom::Forwards, 9)
            && node.raise(0, PaidFrom::Forwards, 9)
            && node.raise(0, PaidFrom::Forwards, 2)
    );
    assert!(node.raise(0, PaidFrom::Forwards, 10) && !node.raise(0, PaidFrom::Forwards, 11));
    let full = Full { limit: Limit::Total, limit_msat: msat(13), used_msat: msat(10), needed_msat: msat(4) };
    assert_eq!(node.kernel().raise(&HASHES[1], PaidFrom::Allowance, msat(4), Payer::Purse), Err(Refused::Full(full)));
    assert!(node.raise(1, PaidFrom::Allowance, 3));
    assert_eq!(
        node.kernel().raise(&HASHES[1], PaidFrom::Order, 1, Payer::Pass),
        Err(Refused::Taken(PaidFrom::Allowance))
    );
    assert_eq!([Limit::Forwards, Limit::Allowance, Limit::Total].map(|it| node.uses(it).0), [10, 3, 13]);
}

#[test]
fn the_htlcs_of_all_channels_must_fit_their_grant() {
    let mut node = Node { channels: vec![Channel::new(50, 2); 2], ..node() };
    assert!(!node.agree(0, 49, Htlcs { offered: 1, ..NONE }));
    assert!(node.raise(0, PaidFrom::Forwards, 5) && node.agree(0, 47, Htlcs { offered: 2, paid: 1, ..NONE }));
    assert!(!node.agree(1, 47, Htlcs { offered: 3, ..NONE }) && node.agree(1, 48, Htlcs { offered: 2, ..NONE }));
}

#[test]
fn a_draw_returns_only_when_no_commitment_has_it() {
    let mut node = node().forwarding(PaidFrom::Forwards);
    for (side, granted) in [(0, 4), (1, 0)] {
        assert!(node.step(PAYEE, |live| live[side].1 = with(50, NONE)));
        node.kernel().lower(&HASHES[0], 0);
        assert_eq!(node.uses(Limit::Forwards), (granted, 0));
    }
    assert_eq!(node.grants, [None; 2]);
}

#[test]
fn midnight_clears_spending_and_no_grant() {
    let mut node = node().forwarding(PaidFrom::Forwards);
    assert!(node.agree(PAYEE, 46, Htlcs { paid: 4, ..NONE }));
    node.day += 1;
    assert_eq!(node.uses(Limit::Forwards), (4, 0), "the payer stalls");
    assert!(node.agree(PAYER, 0, NONE) && !node.raise(1, PaidFrom::Forwards, 7));
    assert_eq!(node.uses(Limit::Forwards), (0, 4));
    node.day += 1;
    assert!(node.raise(1, PaidFrom::Forwards, 10));
}

#[test]
fn an_arrival_repays_a_forward_within_the_daily_limit() {
    for (limit, spent) in [(None, 0), (Some(4), 0), (Some(3), 1), (Some(0), 4)] {
        let node = Node { limits: [Some(10), None, None, limit], ..node() }.forwarding(PaidFrom::Forwards).completed();
        assert_eq!([node.uses(Limit::Total), node.uses(Limit::Repayments)], [(0, spent), (0, 4 - spent)]);
        assert_eq!((node.receipts_msat, node.grants), (COIN, [None; 2]));
        assert_eq!([PAYER, PAYEE].map(|of| node.channels[of].book.msat() as u64), [msat(5), msat(46)]);
    }
}

#[test]
fn a_repayment_leaves_with_its_part_and_covers_no_further_one() {
    let mut node = node().forwarding(PaidFrom::Forwards);
    assert!(node.raise(0, PaidFrom::Forwards, 9));
    let node = node.completed();
    assert_eq!((node.grants[0].unwrap().repaid_msat(), node.uses(Limit::Forwards)), (0, (5, 0)));
}

#[test]
fn only_an_ordered_rebalance_refills_the_allowance() {
    for (has_ordered_rebalances, spent) in [(true, 0), (false, 4)] {
        let node = Node { has_ordered_rebalances, limits: [None, Some(6), None, Some(0)], ..node() }
            .forwarding(PaidFrom::Allowance)
            .completed();
        assert_eq!((node.uses(Limit::Allowance), node.receipts_msat), ((0, spent), COIN));
    }
}

#[test]
fn an_order_gets_back_what_has_not_left_and_waits_for_no_payer() {
    let mut node = Node { order_msat: msat(7), ..node() };
    assert!(node.raise(0, PaidFrom::Order, 6) && !node.raise(0, PaidFrom::Order, 8));
    let mut node = node.forwarding(PaidFrom::Order);
    node.kernel().lower(&HASHES[0], msat(5));
    assert_eq!((node.order_msat, node.order_spent_msat), (msat(2), None));
    assert!(node.agree(PAYEE, 46, Htlcs { paid: 4, ..NONE }));
    node.kernel().lower(&HASHES[0], 0);
    assert_eq!((node.order_msat, node.order_spent_msat, node.uses(Limit::Total)), (msat(3), Some(msat(4)), (0, 0)));
}

#[test]
fn a_pass_counts_nowhere_and_an_upgrade_even_beyond_the_purse() {
    for (payer, coins) in [(Payer::Pass, 0), (Payer::Upgrade, 20)] {
        let mut node = node();
        node.kernel().raise(&HASHES[0], PaidFrom::Order, msat(20), payer).unwrap();
        node.kernel().raise(&HASHES[1], PaidFrom::Forwards, msat(20), payer).unwrap();
        node.kernel().spend(Limit::Total, msat(20), payer).unwrap();
        node.kernel().lower(&HASHES[0], 0);
        assert_eq!((node.uses(Limit::Total), node.order_msat), ((coins, coins), 0));
        node.purses = node.purses.without_grants();
        assert_eq!(node.uses(Limit::Total), (0, 2 * coins));
    }
}

#[test]
fn the_allowance_takes_over_what_a_forward_has_lost() {
    let mut node = node().forwarding(PaidFrom::Forwards);
    assert!(node.clone().kernel().write_off(&HASHES[0], msat(7)).is_err());
    node.kernel().write_off(&HASHES[0], msat(3)).unwrap();
    assert_eq!([node.uses(Limit::Forwards), node.uses(Limit::Allowance)], [(1, 0), (0, 3)]);
    let grant = node.grants[0].unwrap();
    assert_eq!((grant.purse(), grant.msat(), grant.repaid_msat()), (PaidFrom::Forwards, msat(4), msat(3)));
}

#[test]
fn a_timeout_on_the_chain_counts_like_a_repayment() {
    let mut node = Node { limits: [Some(10), None, None, Some(1)], ..node() }.forwarding(PaidFrom::Forwards);
    node.confirm(PAYEE, Stage::Closed, with(46, Htlcs { offered: 4, ..NONE }));
    node.kernel().lower(&HASHES[0], 0);
    assert_eq!(node.uses(Limit::Forwards), (4, 0), "a close alone returns nothing");
    node.confirm(PAYEE, Stage::Closed, with(50, NONE));
    node.kernel().lower(&HASHES[0], 0);
    assert_eq!(node.uses(Limit::Forwards), (0, 3));
}

#[test]
fn a_timeout_leaves_the_repayment_of_another_part() {
    let mut node = Node { limits: [Some(10), None, None, Some(0)], ..node() }.forwarding(PaidFrom::Forwards);
    assert!(node.agree(PAYER, 2, Htlcs { incoming: 3, settled: 2, ..NONE }));
    node.confirm(PAYEE, Stage::Closed, with(48, Htlcs { paid: 2, ..NONE }));
    assert_eq!((node.grants[0].unwrap().repaid_msat(), node.uses(Limit::Forwards)), (msat(2), (2, 2)));
}

#[test]
fn an_arrival_needs_every_commitment_and_a_confirmed_channel() {
    let mut node = node();
    assert!(node.agree(PAYER, 0, Htlcs { incoming: 3, ..NONE }));
    for (side, coins) in [(0, 0), (1, 2)] {
        assert!(node.step(PAYER, |live| live[side].1 = with(2, Htlcs { incoming: 1, settled: 2, ..NONE })));
        assert_eq!(node.receipts_msat, msat(coins));
    }
    node.channels[PAYER].stage = Stage::Promised;
    assert!(node.agree(PAYER, 3, Htlcs { settled: 1, ..NONE }));
    assert_eq!(node.receipts_msat, msat(2));
    node.channels[PAYER].stage = Stage::Open;
    node.book_all();
    assert_eq!(node.receipts_msat, msat(3));
    assert!(!node.agree(PAYER, 2, NONE));
}

#[test]
fn a_probe_needs_no_purse_and_never_lowers_the_book() {
    let mut node = node();
    assert!(node.raise(0, PaidFrom::Probe, 50) && node.agree(PAYEE, 0, Htlcs { offered: 50, ..NONE }));
    assert!(!node.agree(PAYEE, 0, NONE));
    node.agree(PAYEE, 0, Htlcs { paid: 50, ..NONE });
    assert_eq!((node.channels[PAYEE].book, node.order_spent_msat), (Book::funded_with(msat(50)), None));
}

#[test]
fn rounding_does_not_add_up() {
    let mut book = Book::funded_with(10_000);
    let lost = [9_001, 9_000, 12_000, 10_000].map(|msat| book.follow([msat, 20_000].map(|it| (it, Sums::default()))));
    assert_eq!(lost, [0, 1_000, 0, 2_000]);
}
