//! The steps of a history as plain data, and their generator. All rates are in sat/vB.
//!
//! A `pick` selects one of the candidates that exist when the step is taken. Without a candidate, the step does nothing.

use std::ops::Range;

use fastrand::Rng;

pub const BTC: u64 = 100_000_000;

#[derive(Clone, Debug)]
pub enum Step {
    /// Clients make these calls at the same time.
    Ask(Vec<Call>, Option<(Moment, Fault)>),
    /// A payee builds a chain on their unconfirmed output, as far as bitcoind allows.
    PayeeSpends {
        pick: usize,
        count: usize,
        rate: Rate,
    },
    /// Strangers fill the mempool until its floor has risen by this much. Miners want twice the floor.
    Spike(u64),
    /// Miners want this much more, but the mempool evicts nothing.
    Price(u64),
    /// The spike ends, and bitcoind restarts with an empty mempool.
    Calm,
    /// Mines blocks. The first takes all that pays the price.
    Mine(u32),
    /// A miner takes a transaction that our mempool has replaced or evicted.
    MineOld {
        pick: usize,
    },
    Crash,
    BackUp,
    /// Restores the newest backup as the manual says, and repeats the withdrawals.
    Restore,
    /// The asynchronous standby of Postgres receives nothing from now on.
    Lag,
    /// The primary dies under the running replicas, and that standby is promoted. The rest is as in a restore.
    Promote,
    /// Takes an image of database and guard.
    Image,
    /// Boots that image without marking it, and repeats the withdrawals. This ends the history, because the clients
    /// must then settle by hand what the image lacks.
    Boot,
    /// The doctor must name the command that pays a dropped chain.
    Doctor,
    /// The operator bumps each stuck chain once. Then the next block must pay everybody. A history ends with this
    /// or with a boot.
    Rescue,
}

#[derive(Clone, Debug)]
pub enum Call {
    Withdraw(Vec<Payment>, Rate),
    /// Repeats an accepted or refused withdrawal under its key.
    Repeat {
        pick: usize,
    },
    Bump {
        pick: usize,
        chain: bool,
        rate: Rate,
    },
    Consolidate(Rate),
    /// Opens a channel of this many satoshi.
    Open(u64, Rate),
}

#[derive(Clone, Copy, Debug)]
pub struct Payment {
    pub payee: u32,
    pub sat: u64,
}

#[derive(Clone, Copy, Debug)]
pub enum Rate {
    /// Only a mempool that is not full takes it.
    Lowest,
    /// The mempool takes it, but no miner does.
    Floor,
    /// This much more than miners want.
    Price(u64),
}

/// The point in a call at which a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The signer has admitted an order, and the leader has not heard that.
    Admitted,
    /// The leader has asked for a signature, and the signer has not heard that.
    Requested,
    /// The signer has signed, and the leader has not heard that.
    Signed,
    /// The leader has had the signature for this many milliseconds, and commits, broadcasts or answers.
    Delivered(u64),
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    KillLeader,
    KillSigner,
    LoseMessage,
    /// Takes a backup, so that a restore finds the call half done.
    BackUp,
    /// The same for a failover.
    Lag,
    /// Only for a single withdrawal.
    Promote,
}

/// Returns the wallet's coins in satoshi, and the steps of up to `rounds` rounds.
pub fn generate(seed: u64, rounds: u64) -> (Vec<u64>, Vec<Step>) {
    let mut generator = Generator { rng: Rng::with_seed(seed), payments: Vec::new() };
    let coins = generator.coins(seed);
    // For 90 days after an accepted loss, the node takes no payment for the proof of an image. So these have no other loss.
    let boots_image = rounds > 1 && seed.is_multiple_of(3);
    let mut steps = Vec::new();
    // Short histories are more likely, because each tries another wallet.
    for _ in 0..generator.rng.u64(1..=rounds).min(generator.rng.u64(1..=rounds)) {
        // CI plays one round, and has scripts for the losses.
        if rounds == 1 {
            steps.extend(generator.round(Some([Step::BackUp, Step::Restore])));
            continue;
        }
        let mut round = if boots_image {
            generator.round(None)
        } else {
            steps.extend(generator.failover());
            if generator.rng.bool() {
                steps.extend(generator.loss());
            }
            let loss = if generator.rng.bool() { [Step::BackUp, Step::Restore] } else { [Step::Lag, Step::Promote] };
            generator.round(Some(loss))
        };
        if generator.rng.bool() {
            round.insert(generator.rng.usize(1..round.len()), generator.open());
        }
        steps.extend(round);
    }
    if boots_image {
        steps.extend(generator.image());
    }
    (coins, steps)
}

struct Generator {
    rng: Rng,
    payments: Vec<Payment>,
}

impl Generator {
    fn coins(&mut self, seed: u64) -> Vec<u64> {
        let (large, small) = match seed % 5 {
            0 => (0, 500),
            1 => (1, self.rng.usize(10..40)),
            2 => (1, 0),
            3 => (self.rng.usize(2..5), 0),
            _ => (1, self.rng.usize(1..500)),
        };
        let mut coins: Vec<_> = (0..large).map(|_| self.rng.u64(BTC / 2..3 * BTC)).collect();
        coins.extend((0..small).map(|_| self.rng.u64(50_000..400_000)));
        coins
    }

    /// A chain of withdrawals, and then each kind of trouble in a random order. Half of the rounds also get the two steps
    /// of `loss`: the first makes a copy, and the second returns to it.
    fn round(&mut self, loss: Option<[Step; 2]>) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..self.rng.u32(3..7) {
            let rate = if self.rng.u8(..4) == 0 { Rate::Price(0) } else { Rate::Floor };
            let call = self.withdrawal(rate);
            steps.push(self.ask(vec![call]));
        }
        let mut trouble = vec![
            Step::Spike(self.rng.u64(3..20)),
            Step::Price(self.rng.u64(1..20)),
            Step::Mine(self.rng.u32(1..8)),
            Step::MineOld { pick: self.pick() },
            Step::MineOld { pick: self.pick() },
            Step::PayeeSpends { pick: self.pick(), count: self.rng.usize(1..4), rate: Rate::Price(self.rng.u64(..60)) },
            Step::PayeeSpends { pick: self.pick(), count: usize::MAX, rate: Rate::Floor },
            Step::Crash,
        ];
        for _ in 0..12 {
            let count = if self.rng.u8(..4) == 0 { 2 } else { 1 };
            let calls = (0..count).map(|_| self.call()).collect();
            trouble.push(self.ask(calls));
        }
        self.rng.shuffle(&mut trouble);
        steps.extend(trouble);
        if let Some([copy, go_back]) = loss
            && self.rng.bool()
        {
            let copied = self.rng.usize(..steps.len() / 2);
            steps.insert(copied, copy);
            steps.insert(self.rng.usize(copied + 2..=steps.len()), go_back);
        }
        if self.rng.u8(..4) > 0 {
            steps.push(Step::Rescue);
        }
        if self.rng.u8(..3) == 0 {
            steps.push(Step::Calm);
        }
        steps
    }

    /// A backup returns while a chain and its replacement are unconfirmed. A round seldom gets there by chance.
    fn loss(&mut self) -> Vec<Step> {
        let mut steps = self.withdrawals(1..4);
        steps.push(Step::Ask(vec![Call::Bump { pick: self.pick(), chain: true, rate: Rate::Price(1) }], None));
        steps.insert(self.rng.usize(..steps.len()), Step::BackUp);
        let mut trouble = vec![
            Step::Restore,
            if self.rng.bool() { Step::Spike(self.rng.u64(10..30)) } else { Step::Price(20) },
            Step::PayeeSpends { pick: self.pick(), count: self.rng.usize(..100), rate: Rate::Floor },
            Step::MineOld { pick: self.pick() },
            Step::Ask(vec![self.withdrawal(Rate::Floor)], None),
        ];
        self.rng.shuffle(&mut trouble);
        [steps, trouble, vec![Step::Rescue, Step::Calm]].concat()
    }

    /// The standby falls behind, or is promoted, between the steps of one withdrawal.
    fn failover(&mut self) -> Vec<Step> {
        // After the order is admitted, the withdrawal has no commit that a promotion could lose.
        let moments = [Moment::Requested, Moment::Signed, Moment::Delivered(self.rng.u64(..30))];
        let moment = moments[self.rng.usize(..moments.len())];
        let others = self.withdrawals(0..2);
        let call = vec![self.withdrawal(Rate::Floor)];
        let mut steps = match self.rng.u8(..4) {
            0 => [vec![Step::Ask(call, Some((moment, Fault::Lag)))], others].concat(),
            _ => [vec![Step::Lag], others, vec![Step::Ask(call, Some((moment, Fault::Promote)))]].concat(),
        };
        // A call that is refused never reaches its moment.
        steps.push(Step::Promote);
        steps
    }

    /// An image returns after withdrawals, which are mined, dropped, replaced or still in the mempool by then.
    fn image(&mut self) -> Vec<Step> {
        let mut trouble = vec![
            Step::Spike(self.rng.u64(10..30)),
            Step::Mine(self.rng.u32(1..12)),
            Step::Ask(vec![Call::Bump { pick: self.pick(), chain: true, rate: Rate::Price(1) }], None),
            Step::Ask(vec![Call::Consolidate(Rate::Price(1))], None),
            Step::Ask(vec![self.withdrawal(Rate::Price(1))], None),
        ];
        self.rng.shuffle(&mut trouble);
        trouble.truncate(self.rng.usize(..=trouble.len()));
        [vec![Step::Image], self.withdrawals(1..4), trouble, vec![Step::Boot]].concat()
    }

    fn open(&mut self) -> Step {
        let rate = if self.rng.bool() { Rate::Floor } else { Rate::Price(1) };
        Step::Ask(vec![Call::Open(self.rng.u64(BTC / 200..BTC / 20), rate)], None)
    }

    fn withdrawals(&mut self, count: Range<u32>) -> Vec<Step> {
        (0..self.rng.u32(count)).map(|_| Step::Ask(vec![self.withdrawal(Rate::Floor)], None)).collect()
    }

    fn ask(&mut self, calls: Vec<Call>) -> Step {
        let moments = [Moment::Admitted, Moment::Requested, Moment::Signed, Moment::Delivered(self.rng.u64(..30))];
        let fault = match self.rng.u8(..30) {
            0..4 => Fault::KillLeader,
            4 => Fault::KillSigner,
            5 => Fault::LoseMessage,
            6 => Fault::BackUp,
            _ => return Step::Ask(calls, None),
        };
        Step::Ask(calls, Some((moments[self.rng.usize(..moments.len())], fault)))
    }

    fn call(&mut self) -> Call {
        let rate = match self.rng.u8(..6) {
            0 => Rate::Lowest,
            1 | 2 => Rate::Floor,
            _ => Rate::Price(self.rng.u64(..20)),
        };
        match self.rng.u8(..20) {
            0..9 => self.withdrawal(rate),
            9..12 => Call::Repeat { pick: self.pick() },
            12 => Call::Consolidate(rate),
            _ => Call::Bump { pick: self.pick(), chain: self.rng.bool(), rate },
        }
    }

    fn withdrawal(&mut self, rate: Rate) -> Call {
        let count = if self.rng.u8(..5) == 0 { 3 } else { 1 };
        let mut payments: Vec<_> = (0..count).map(|_| self.payment()).collect();
        // One batch may not repeat an address.
        payments.sort_by_key(|payment| payment.payee);
        payments.dedup_by_key(|payment| payment.payee);
        Call::Withdraw(payments, rate)
    }

    /// Some customers withdraw to the same address again, and some even the same amount.
    fn payment(&mut self) -> Payment {
        let most_sat = if self.rng.u8(..20) == 0 { BTC / 2 } else { BTC / 40 };
        let sat = self.rng.u64(50_000..most_sat);
        let recent = self.payments.iter().rev().nth(self.rng.usize(..3)).copied();
        let payment = match (recent, self.rng.u8(..6)) {
            (Some(recent), 0) => recent,
            (Some(recent), 1) => Payment { sat, ..recent },
            _ => Payment { payee: self.payments.len() as u32, sat },
        };
        self.payments.push(payment);
        payment
    }

    fn pick(&mut self) -> usize {
        self.rng.usize(..1000)
    }
}
