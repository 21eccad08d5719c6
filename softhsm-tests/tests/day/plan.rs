//! The size of the day, and the payments that customers make in each part of it.

use fastrand::Rng;

pub const CHANNEL_SAT: u64 = 10_000_000;
/// On-chain, in the fee spike.
pub const PAYOUT_SAT: u64 = 2_000_000;
/// Enough for three coins in the spike.
const HIGHEST_PAYOUT_FEE_SAT: u64 = 100_000;
/// From dust up to what a peer accepts in one channel, which is a tenth of it.
const SMALLEST_SAT: f64 = 200.0;
const LARGEST_SAT: f64 = 900_000.0;

/// A fifth of these fail.
const MIX: [Kind; 20] = {
    use Kind::{CancelledDeposit, Deposit, RejectedWithdrawal, UnroutableWithdrawal, Withdrawal};
    [
        Withdrawal,
        Deposit,
        RejectedWithdrawal,
        Withdrawal,
        Deposit, //
        Withdrawal,
        Deposit,
        UnroutableWithdrawal,
        Withdrawal,
        Deposit, //
        Withdrawal,
        Deposit,
        RejectedWithdrawal,
        Withdrawal,
        Deposit, //
        Withdrawal,
        Deposit,
        CancelledDeposit,
        Withdrawal,
        Deposit,
    ]
};

#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub peers: usize,
    pub channels: usize,
    /// The exchange funds so many of the channels, and the peers fund the others.
    pub our_channels: usize,
    pub payments: usize,
    /// How many payments are under way at a time.
    pub at_once: usize,
    pub payouts: usize,
    /// LDK updates the fee rate of commitments only once a minute.
    pub waits_for_commitments: bool,
}

impl Size {
    pub const SHORT: Self = Self {
        peers: 2,
        channels: 4,
        our_channels: 2,
        payments: 60,
        at_once: 4,
        payouts: 2,
        waits_for_commitments: false,
    };
    pub const FULL: Self = Self {
        peers: 10,
        channels: 100,
        // The others give the customers room for their deposits.
        our_channels: 80,
        payments: 2000,
        at_once: 20,
        payouts: 60,
        waits_for_commitments: true,
    };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Deposit,
    /// The exchange cancels the invoice before the customer pays it.
    CancelledDeposit,
    Withdrawal,
    /// The payee fails it back.
    RejectedWithdrawal,
    /// The payee has no channel.
    UnroutableWithdrawal,
}

#[derive(Clone, Copy, Debug)]
pub struct Payment {
    pub kind: Kind,
    /// The index of the customer's node among the peers.
    pub peer: usize,
    pub amount_sat: u64,
}

impl Payment {
    pub fn max_fee_sat(&self) -> u64 {
        self.amount_sat / 100 + 50
    }

    /// What a withdrawal takes of the gateway's cap while it runs.
    fn order_sat(&self) -> u64 {
        self.amount_sat + self.max_fee_sat()
    }
}

pub struct Plan {
    pub morning: Vec<Payment>,
    pub spike: Vec<Payment>,
    /// Withdrawals that the payees hold from before midnight until after it.
    pub overnight: Vec<Payment>,
    /// These begin just before midnight.
    pub late: Vec<Payment>,
    pub next_day: Vec<Payment>,
    size: Size,
}

impl Plan {
    pub fn new(size: Size) -> Self {
        let mut random = Rng::with_seed(1);
        let mut payment = |number: usize| Payment {
            kind: MIX[number % MIX.len()],
            peer: random.usize(..size.peers),
            amount_sat: (SMALLEST_SAT * (LARGEST_SAT / SMALLEST_SAT).powf(random.f64())) as u64,
        };
        let mut all: Vec<_> = (0..size.payments).map(&mut payment).collect();
        let mut take = |percent: usize| all.drain(..size.payments * percent / 100).collect::<Vec<_>>();
        let (mut morning, spike, late) = (take(40), take(20), take(20));
        let is_slow = |payment: &mut Payment| payment.kind == Kind::Withdrawal && payment.amount_sat < PAYOUT_SAT / 20;
        let overnight = morning.extract_if(.., is_slow).take(size.at_once).collect();
        Self { morning, spike, overnight, late, next_day: all, size }
    }

    /// What the gateway's orders have paid by the end of the evening. All payees are peers, so only payouts have fees.
    pub fn ordered_by_evening_sat(&self, fees_sat: u64) -> u64 {
        let paid = self.morning.iter().chain(&self.spike).filter(|payment| payment.kind == Kind::Withdrawal);
        paid.map(|payment| payment.amount_sat).sum::<u64>() + self.size.payouts as u64 * PAYOUT_SAT + fees_sat
    }

    /// The most that can count on the next day.
    pub fn ordered_at_night_sat(&self) -> u64 {
        paid_sat(&self.overnight) + paid_sat(&self.late) + paid_sat(&self.next_day)
    }

    /// Enough for all that is paid before midnight, and for the largest failures being under way at once.
    pub fn cap_sat(&self) -> u64 {
        let fails = |payment: &&Payment| matches!(payment.kind, Kind::RejectedWithdrawal | Kind::UnroutableWithdrawal);
        let mut failures: Vec<_> = self.late.iter().filter(fails).map(Payment::order_sat).collect();
        failures.sort_unstable();
        let under_way: u64 = failures.iter().rev().take(self.size.at_once).sum();
        let fees_sat = self.size.payouts as u64 * HIGHEST_PAYOUT_FEE_SAT;
        self.ordered_by_evening_sat(fees_sat) + paid_sat(&self.overnight) + paid_sat(&self.late) + under_way
    }
}

fn paid_sat(payments: &[Payment]) -> u64 {
    payments.iter().filter(|payment| payment.kind == Kind::Withdrawal).map(Payment::order_sat).sum()
}
