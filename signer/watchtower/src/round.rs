//! Puts the tasks that are due into transactions, and publishes the most urgent ones first.
//!
//! Each task gets a transaction of its own. A peer could void a shared one in every block, by spending one of its inputs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
};

use bitcoin::{Amount, FeeRate, OutPoint, Txid, Weight};
use holdfast_proto::error::Error;
use holdfast_signer_rules::bound::{Bound, bids::usual_rate};

use super::{
    Rescue, Scope,
    bid::{Bid, fee},
    channel::{Channel, HalfSigned},
    claims::{Claim, Key, OurHtlc, sweep},
    coins::{Parent, SpendableUtxos},
    highest_feerate,
    outlook::{CHILD, CLAIM, COIN, HTLC, Outlook, SWEEP, Task, Work},
    publish::Publisher,
    split::Need,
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
    /// A payment in our commitment.
    SecondLevel(&'a Channel, &'a Claim, &'a OurHtlc),
    /// Outputs that need no signature but ours.
    Sweep(Vec<(&'a Channel, &'a Claim)>),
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
        let _round = self.guard.round();
        let contested: Vec<_> = outlook.due().flat_map(contested).collect();
        let rivals = self.bitcoind.rivals(&contested)?;
        let (mut jobs, mut paid, mut met) = (vec![], vec![], vec![]);
        for job in self.jobs(outlook, feerate, &rivals) {
            match job.bid.is_met(job.weight(self)) {
                true => met.push(job),
                false if job.needs_coins() => paid.push(job),
                false => jobs.push(job),
            }
        }
        let mut failure = None;
        let mut publisher = Publisher {
            rescue: self,
            spendable: SpendableUtxos::empty(self),
            is_guard_away: outlook.is_guard_away,
            height: outlook.height,
        };
        self.run(&jobs, &mut publisher, &mut failure, &mut report)?;
        if !paid.is_empty() {
            // Searching the wallet's coins takes minutes, so the other jobs came first.
            let found = match self.scope {
                Scope::Everything { .. } => SpendableUtxos::search(self, &rivals),
                Scope::Deadlines => SpendableUtxos::of_reserve(self, &outlook.reserve, &rivals),
            };
            let shared = found.and_then(|spendable| {
                self.hurry_holders(outlook, &spendable, &mut paid, &mut met);
                let needs: Vec<_> = paid.iter().map(|job| job.need(self, outlook)).collect();
                publisher.spendable = spendable;
                publisher.spendable.share_out(&needs)
            });
            failure = shared.err().or(failure);
            self.run(&paid, &mut publisher, &mut failure, &mut report)?;
        }
        met.iter().flat_map(|job| &job.tasks).for_each(|task| report(task, &Outcome::InMempool));
        failure.map_or(Ok(()), Err)
    }

    /// A cheap transaction could hold the whole reserve. So it inherits the urgency of the jobs that wait for its change.
    fn hurry_holders<'a>(
        &self,
        outlook: &Outlook,
        spendable: &SpendableUtxos<'_>,
        paid: &mut Vec<Job<'a>>,
        met: &mut Vec<Job<'a>>,
    ) {
        let needs: Vec<_> = paid.iter().map(|job| job.need(self, outlook)).collect();
        let Some(short) = spendable.shortfall(&needs) else { return };
        let mut holders = vec![];
        for (at, job) in paid.iter_mut().chain(met.iter_mut()).enumerate() {
            let Some(rival) = job.bid.rival.filter(|_| !short.needs.contains(&at)) else { continue };
            let (held, left) = (spendable.held_by(rival.txid), job.bid.left.unwrap_or(u32::MAX).min(short.left));
            let bid = Bid { left: Some(left), worth: job.bid.worth.max(held.min(short.worth * 2)), ..job.bid };
            if let Some(change) = held.checked_sub(bid.fee(job.weight(self) + COIN)) {
                holders.push((change, bid, job));
            }
        }
        holders.sort_by_key(|(change, ..)| Reverse(*change));
        let mut freed = Amount::ZERO;
        for (change, bid, job) in holders {
            if freed >= short.amount {
                break;
            }
            freed += change;
            job.bid = bid;
        }
        paid.extend(met.extract_if(.., |job| !job.bid.is_met(job.weight(self))));
    }

    /// Fails if bitcoind is away. Leaves any other outage in `failure`.
    fn run(
        &self,
        jobs: &[Job<'_>],
        publisher: &mut Publisher<'_>,
        failure: &mut Option<Error>,
        report: &mut impl FnMut(&Task, &Outcome),
    ) -> Result<(), Error> {
        let mut replaced = HashSet::new();
        for (turn, Job { tasks, kind, bid }) in jobs.iter().enumerate() {
            publisher.spendable.turn = turn;
            let bid = &Bid { rival: bid.rival.filter(|rival| !replaced.contains(&rival.txid)), ..*bid };
            let mut publish = |bid: &Bid| match kind {
                Kind::Close(channel, newest) => publisher.close(channel, newest, bid),
                Kind::SecondLevel(channel, claim, payment) => publisher.second_level(channel, claim, payment, bid),
                Kind::Sweep(claims) => publisher.sweep(claims, bid),
            };
            let outcome = match (publish(bid), self.calm(bid)) {
                (Ok(Outcome::Stuck(why)), Some(calm)) => publish(&calm).map(|outcome| match outcome {
                    Outcome::Published(txid) => Outcome::Underpaid(txid, why),
                    _ => Outcome::Stuck(why),
                }),
                (outcome, _) => outcome,
            };
            if let Err(error @ Error::Unavailable { .. }) = &outcome {
                self.bitcoind.tip()?;
                *failure = Some(error.clone());
            }
            let outcome = outcome.unwrap_or_else(|error| Outcome::Stuck(error.to_string()));
            if let (Outcome::Published(_) | Outcome::Underpaid(..), Some(rival)) = (&outcome, bid.rival) {
                replaced.insert(rival.txid);
            }
            tasks.iter().for_each(|task| report(task, &outcome));
        }
        Ok(())
    }

    fn jobs<'a>(&self, outlook: &'a Outlook, estimate: FeeRate, rivals: &HashMap<OutPoint, Rival>) -> Vec<Job<'a>> {
        // A replica can bring any deadline near, and the bound counts only the defended rate.
        let defended = self.defended_rate();
        let is_defended = estimate <= defended;
        let highest = highest_feerate(self.rules).min(if is_defended { defended } else { FeeRate::MAX });
        let counted = Amount::from_sat(Bound::of(self.rules).claim_sat());
        let job = |tasks: &[&'a Task]| {
            let first = tasks[0];
            let claims = tasks.iter().filter_map(|&task| match &task.work {
                Work::Claim(claim) => Some((&*task.channel, &**claim)),
                Work::Publish(_) => None,
            });
            let kind = match &first.work {
                Work::Publish(newest) => Kind::Close(&first.channel, newest),
                Work::Claim(claim) => match &claim.key {
                    Key::OurHtlc(payment) => Kind::SecondLevel(&first.channel, claim, payment),
                    _ => Kind::Sweep(claims.collect()),
                },
            };
            // A replica could pin a penalty through its output, so that no higher bid can follow the first. Only an output that
            // the closing cost counts in full can take that risk, and start at the market's rate.
            let has_one_bid = is_defended && tasks.iter().any(|task| task.takes_balance() && task.amount > counted);
            let deadline = if has_one_bid { Some(0) } else { tasks.iter().filter_map(|task| task.deadline).min() };
            let bid = Bid {
                estimate,
                highest,
                left: deadline.map(|deadline| deadline.saturating_sub(outlook.height)),
                worth: tasks.iter().map(|task| task.worth).sum(),
                rival: rival(first, rivals),
            };
            let mut job = Job { tasks: tasks.to_vec(), kind, bid };
            // The bound counts this cost in place of the amount, so the bid must not stop at half of the amount.
            let cost = fee(highest, job.whole_weight(self));
            if is_defended && bid.worth > cost {
                job.bid.worth = bid.worth.max(cost * 2);
            }
            job
        };
        let (mut jobs, mut contested) = (vec![], BTreeMap::<_, Vec<_>>::new());
        for task in outlook.due() {
            let alone = job(&[task]);
            match alone.bid.rival.filter(|_| !alone.bid.is_met(alone.weight(self))) {
                Some(Rival { txid, fees, .. }) => {
                    contested.entry((txid, fees, matches!(alone.kind, Kind::Sweep(_)))).or_default().push(task);
                }
                None => jobs.push(alone),
            }
        }
        // One transaction replaces a rival, which frees the other outputs. It has the fewest that can pay for that.
        for ((_, fees, is_sweep), mut tasks) in contested {
            let rate = job(&tasks).bid.rate().min(usual_rate(self.rules, estimate));
            let input = |task: &Task| match &task.work {
                Work::Claim(claim) if is_sweep => Some(self.input(&task.channel, claim)),
                _ => None,
            };
            let may_join = |task: &Task| input(task).is_none_or(|input| input.may_join(rate));
            // These may pay with their whole value, so they come first.
            let is_last_chance = |task: &Task| input(task).is_some_and(|input| input.is_last_chance(outlook.height));
            tasks.sort_by_cached_key(|task| Reverse((may_join(task), is_last_chance(task), task.worth)));
            let most_payers = tasks.partition_point(|task| may_join(task)).clamp(1, MOST_INPUTS);
            let fewest_payers = match job(&tasks[..most_payers]).kind {
                Kind::Sweep(claims) => self.fewest_payers(&claims, fees, estimate, outlook).unwrap_or(1),
                _ => 1,
            };
            let (mut payers, mut worth) = (0, Amount::ZERO);
            while payers < most_payers && (payers < fewest_payers || worth <= fees * 3) {
                worth += tasks[payers].worth;
                payers += 1;
            }
            let (joined, others) = tasks.split_at(if is_sweep { payers } else { 1 });
            let joined = job(joined);
            jobs.push(Job { bid: Bid { worth: worth.max(joined.bid.worth), ..job(&tasks).bid }, ..joined });
            jobs.extend(others.chunks(1).map(job));
        }
        jobs.sort_by_key(|job| (job.bid.left.unwrap_or(u32::MAX), Reverse(job.bid.worth)));
        jobs
    }
}

impl Job<'_> {
    /// With one coin, if it needs any.
    fn weight(&self, rescue: &Rescue<'_>) -> Weight {
        match &self.kind {
            Kind::Close(_, newest) => newest.weight() + CHILD,
            Kind::SecondLevel(..) => HTLC + COIN,
            Kind::Sweep(claims) => {
                sweep(&claims.iter().map(|(_, claim)| *claim).collect::<Vec<_>>(), &rescue.home).weight()
            }
        }
    }

    /// With its part in a split, and with the sweep that follows a second-level transaction.
    fn whole_weight(&self, rescue: &Rescue<'_>) -> Weight {
        match &self.kind {
            Kind::Close(..) => self.weight(rescue) + COIN,
            Kind::SecondLevel(..) => CLAIM + SWEEP,
            Kind::Sweep(_) => self.weight(rescue),
        }
    }

    fn need(&self, rescue: &Rescue<'_>, outlook: &Outlook) -> Need {
        let parent = match &self.kind {
            Kind::Close(channel, newest) => Some(Parent::of(channel, newest)),
            _ => None,
        };
        let since = outlook.due_since.get(&self.tasks[0].output()).copied().unwrap_or(outlook.height);
        Need {
            bid: self.bid,
            weight: self.weight(rescue),
            parent,
            since,
            may_use_budget: rescue.may_use_budget(&self.tasks[0].channel),
        }
    }

    fn needs_coins(&self) -> bool {
        match &self.kind {
            Kind::Close(channel, newest) => channel.needs_child(newest, &self.bid),
            Kind::SecondLevel(channel, ..) => channel.has_anchors(),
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
