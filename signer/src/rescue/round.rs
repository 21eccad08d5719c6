//! Puts the tasks that are due into transactions, and publishes the most urgent ones first.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use bitcoin::{FeeRate, OutPoint, Txid, Weight};
use holdfast_proto::error::Error;

use super::{
    Rescue, Scope,
    bid::Bid,
    channel::{Channel, HalfSigned},
    claims::{Claim, Key, sweep},
    coins::Purse,
    highest_feerate,
    outlook::{CHILD, COIN, HTLC, Outlook, Task, Work},
    publish::Publisher,
};
use crate::bitcoind::Rival;

/// What became of a task in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Published(Txid),
    /// An earlier round, another signer, the leader or the peer has published a transaction that pays enough.
    InMempool,
    /// It is published with too low a fee, and why.
    Underpaid(Txid, String),
    /// It is not published, and why.
    Stuck(String),
}

/// One transaction, or a commitment with its child.
struct Job<'a> {
    tasks: Vec<&'a Task>,
    kind: Kind<'a>,
    bid: Bid,
}

enum Kind<'a> {
    Close(&'a Channel, &'a HalfSigned),
    /// Payments in our commitment, which share a lock time.
    SecondLevel(&'a Channel, Vec<&'a Claim>),
    /// Outputs that need no signature but ours.
    Sweep(Vec<(&'a Channel, &'a Claim)>),
}

/// Tasks with the same key share a transaction.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Shared {
    /// A transaction of its own, so that a peer that pins one output delays no other.
    Not(OutPoint),
    /// One coin pays for them all.
    Coin { channel: OutPoint, lock_time: Option<u32>, rival: Option<Txid> },
    /// Together they can outbid a transaction that spends them all.
    Rival(Txid),
}

/// So many inputs fit into a standard transaction.
const MOST_INPUTS: usize = 400;

impl Rescue<'_> {
    /// Publishes every transaction that is valid in the next block, and calls `report` with the outcome of each task. If
    /// the rules or bitcoind refuse one, the others continue.
    pub fn carry_out(
        &self,
        outlook: &Outlook,
        feerate: FeeRate,
        mut report: impl FnMut(&Task, &Outcome),
    ) -> Result<(), Error> {
        let contested: Vec<_> = outlook.due().flat_map(contested).collect();
        let rivals = self.bitcoind.rivals(&contested)?;
        let (mut jobs, mut paid) = (vec![], vec![]);
        for job in self.jobs(outlook, feerate, &rivals) {
            match job.bid.is_met(job.weight(self)) {
                true => job.tasks.iter().for_each(|task| report(task, &Outcome::InMempool)),
                false if job.needs_coins() => paid.push(job),
                false => jobs.push(job),
            }
        }
        let mut failure = None;
        let mut publisher = Publisher { rescue: self, purse: Purse::empty(self), is_guard_away: outlook.is_guard_away };
        self.run(&jobs, &mut publisher, &mut failure, &mut report)?;
        if !paid.is_empty() {
            // Searching the wallet's coins takes minutes, so the other jobs came first.
            let found = match self.scope {
                Scope::Everything { .. } => Purse::search(self, &rivals),
                Scope::Deadlines => Purse::of_reserve(self, &outlook.reserve, &rivals),
            };
            match found {
                Ok(purse) => publisher.purse = purse,
                Err(error) => failure = Some(error),
            }
            self.run(&paid, &mut publisher, &mut failure, &mut report)?;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Fails if bitcoind is away. Leaves any other outage in `failure`.
    fn run(
        &self,
        jobs: &[Job<'_>],
        publisher: &mut Publisher<'_>,
        failure: &mut Option<Error>,
        report: &mut impl FnMut(&Task, &Outcome),
    ) -> Result<(), Error> {
        let lacks_coin: Vec<_> = jobs.iter().map(|job| !publisher.purse.pays_for_rival(&job.bid)).collect();
        for (done, Job { tasks, kind, bid }) in jobs.iter().enumerate() {
            publisher.purse.waiting = lacks_coin[done + 1..].iter().filter(|lacks| **lacks).count();
            let outcome = match kind {
                Kind::Close(channel, newest) => publisher.close(channel, newest, bid),
                Kind::SecondLevel(channel, claims) => publisher.second_level(channel, claims, bid),
                Kind::Sweep(claims) => publisher.sweep(claims, bid),
            };
            if let Err(error @ Error::Unavailable { .. }) = &outcome {
                self.bitcoind.tip()?;
                *failure = Some(error.clone());
            }
            let outcome = outcome.unwrap_or_else(|error| Outcome::Stuck(error.to_string()));
            tasks.iter().for_each(|task| report(task, &outcome));
        }
        Ok(())
    }

    fn jobs<'a>(&self, outlook: &'a Outlook, estimate: FeeRate, rivals: &HashMap<OutPoint, Rival>) -> Vec<Job<'a>> {
        let mut groups: BTreeMap<Shared, Vec<&Task>> = BTreeMap::new();
        for task in outlook.due() {
            groups.entry(shared(task, rival(task, rivals))).or_default().push(task);
        }
        // A replica can bring any deadline near, and the bound counts only the defended rate.
        let defended = FeeRate::from_sat_per_vb_u32(self.rules.defended_fee_rate_sat_per_vb);
        let is_bound = self.rules.max_daily_loss_sat.is_some() && estimate <= defended;
        let highest = highest_feerate(self.rules).min(if is_bound { defended } else { FeeRate::MAX });
        let job = |tasks: &[&'a Task]| {
            let first = tasks[0];
            let claims = tasks.iter().filter_map(|&task| match &task.work {
                Work::Claim(claim) => Some((&*task.channel, &**claim)),
                Work::Publish(_) => None,
            });
            let kind = match &first.work {
                Work::Publish(newest) => Kind::Close(&first.channel, newest),
                Work::Claim(claim) if matches!(claim.key, Key::OurHtlc(_)) => {
                    Kind::SecondLevel(&first.channel, claims.map(|(_, claim)| claim).collect())
                }
                Work::Claim(_) => Kind::Sweep(claims.collect()),
            };
            let deadline = tasks.iter().filter_map(|task| task.deadline).min();
            let bid = Bid {
                estimate,
                highest,
                left: deadline.map(|deadline| deadline.saturating_sub(outlook.height)),
                worth: tasks.iter().map(|task| task.worth).sum(),
                rival: rival(first, rivals),
            };
            Job { tasks: tasks.to_vec(), kind, bid }
        };
        let mut jobs: Vec<_> = groups.values().flat_map(|tasks| tasks.chunks(MOST_INPUTS)).map(job).collect();
        jobs.sort_by_key(|job| (job.bid.left.unwrap_or(u32::MAX), std::cmp::Reverse(job.bid.worth)));
        jobs
    }
}

impl Job<'_> {
    /// With one coin, if it needs any.
    fn weight(&self, rescue: &Rescue<'_>) -> Weight {
        match &self.kind {
            Kind::Close(_, newest) => newest.weight() + CHILD,
            Kind::SecondLevel(_, claims) => HTLC * claims.len() as u64 + COIN,
            Kind::Sweep(claims) => {
                sweep(&claims.iter().map(|(_, claim)| *claim).collect::<Vec<_>>(), &rescue.home).weight()
            }
        }
    }

    fn needs_coins(&self) -> bool {
        match &self.kind {
            Kind::Close(channel, newest) => channel.needs_child(newest, &self.bid),
            Kind::SecondLevel(channel, _) => channel.has_anchors(),
            Kind::Sweep(_) => false,
        }
    }
}

/// The outputs that a task's transactions spend, without coins.
fn contested(task: &Task) -> Vec<OutPoint> {
    match &task.work {
        Work::Claim(claim) => vec![claim.outpoint],
        Work::Publish(newest) => [task.channel.outpoint].into_iter().chain(task.channel.anchor(newest)).collect(),
    }
}

/// The transaction that a task would have to replace.
fn rival(task: &Task, rivals: &HashMap<OutPoint, Rival>) -> Option<Rival> {
    let (channel, newest) = match &task.work {
        Work::Claim(claim) => return rivals.get(&claim.outpoint).copied(),
        Work::Publish(newest) => (&task.channel, newest),
    };
    let closing = rivals.get(&channel.outpoint)?;
    if closing.txid != newest.commitment.trust().txid() {
        return Some(*closing);
    }
    // Our commitment stays in the mempool, so its fee does not count towards replacing its child.
    let child = rivals.get(&channel.anchor(newest)?)?;
    Some(Rival { fees: child.fees + channel.fee_of(newest.unsigned()), ..*child })
}

fn shared(task: &Task, rival: Option<Rival>) -> Shared {
    let Work::Claim(claim) = &task.work else { return Shared::Not(task.channel.outpoint) };
    let rival = rival.map(|rival| rival.txid);
    match (&claim.key, rival) {
        (Key::OurHtlc(ours), _) if task.channel.has_anchors() => {
            let lock_time = ours.htlc.offered.then_some(ours.htlc.cltv_expiry);
            Shared::Coin { channel: task.channel.outpoint, lock_time, rival }
        }
        (Key::OurHtlc(_), _) | (_, None) => Shared::Not(claim.outpoint),
        (_, Some(txid)) => Shared::Rival(txid),
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Published(txid) => write!(f, "published {txid}"),
            Self::InMempool => {
                f.write_str("the mempool already has such a transaction, with a fee that is high enough")
            }
            Self::Underpaid(txid, why) => write!(f, "published {txid}; {why}"),
            Self::Stuck(why) => f.write_str(why),
        }
    }
}
