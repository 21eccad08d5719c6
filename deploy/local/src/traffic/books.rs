//! Double-entry bookkeeping over all nodes: every payment ended once and in the same way on both sides, and the
//! channels' balances changed by exactly these payments, to the millisatoshi.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use anyhow::{Result, ensure};
use holdfast_proto::node::v1::{PaymentDirection, PaymentStatus};

use crate::{
    counterparty::{Counterparty, Outcome},
    deployment::Deployment,
    load::Sent,
    wait::Probe,
};

const SETTLE: Duration = Duration::from_secs(90);

/// All balances while no payment is in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balances {
    /// What we can spend in each of our channels, in millisatoshi: our balance minus the reserve.
    pub channels: BTreeMap<String, u64>,
    /// The sum for our node (`ours`) and for each counterparty, by name.
    pub totals: BTreeMap<String, u64>,
}

/// What all nodes have recorded about some payments.
#[derive(Clone, Debug)]
pub struct Books {
    pub before: Balances,
    pub after: Balances,
    /// The channels that a counterparty saw closed, each with the reason.
    pub closed: Vec<String>,
    pub payments: Vec<Booked>,
}

#[derive(Clone, Debug)]
pub struct Booked {
    pub sent: Sent,
    /// For each end that the payer has recorded, whether it is a success.
    pub ends: Vec<bool>,
    /// Each amount that the payee has recorded.
    pub arrived_msat: Vec<u64>,
}

/// The totals of all payments that were checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub succeeded: usize,
    pub failed: usize,
    pub received_msat: u64,
    pub sent_msat: u64,
    pub fees_paid_msat: u64,
    pub fees_earned_msat: u64,
}

impl Deployment {
    /// Waits until no HTLC is pending and both ends of every channel agree on its balance.
    pub async fn balances(&self) -> Result<Balances> {
        self.wait_for("both ends of all channels to agree", SETTLE, async || {
            let ours = self.channels().await?;
            let theirs: HashMap<String, (&Counterparty, ldk_node::ChannelDetails)> = self
                .counterparties()
                .iter()
                .flat_map(|node| node.channels().into_iter().map(move |channel| (node, channel)))
                .map(|(node, channel)| (channel.channel_id.to_string(), (node, channel)))
                .collect();
            let mut balances = Balances { channels: BTreeMap::new(), totals: BTreeMap::new() };
            for channel in &ours {
                let Some((node, other)) = theirs.get(&channel.channel_id) else {
                    return Ok(Probe::Waiting(format!("no counterparty has our channel {}", channel.channel_id)));
                };
                let (outbound_msat, inbound_msat) =
                    (channel.outbound_msat.unsigned_abs(), channel.inbound_msat.unsigned_abs());
                let agreed =
                    outbound_msat == other.inbound_capacity_msat && inbound_msat == other.outbound_capacity_msat;
                if !agreed || channel.pending_htlc_count > 0 {
                    return Ok(Probe::Waiting(format!(
                        "{channel:?}; {} can send {} and receive {}",
                        node.name(),
                        other.outbound_capacity_msat,
                        other.inbound_capacity_msat
                    )));
                }
                balances.channels.insert(channel.channel_id.clone(), outbound_msat);
                *balances.totals.entry("ours".into()).or_default() += outbound_msat;
                *balances.totals.entry(node.name().to_owned()).or_default() += other.outbound_capacity_msat;
            }
            Ok(Probe::when(theirs.len() == ours.len(), balances, || {
                format!("our node has {} channels, the counterparties {}", ours.len(), theirs.len())
            }))
        })
        .await
    }

    /// [`Books::check`] of the payments in `sent`.
    pub async fn check_books(&self, before: &Balances, sent: &[Sent]) -> Result<Summary> {
        self.books(before, sent).await?.check()
    }

    /// Asks all nodes about the payments in `sent`.
    pub async fn books(&self, before: &Balances, sent: &[Sent]) -> Result<Books> {
        let after = self.balances().await?;
        let mut records: HashMap<_, Vec<_>> = HashMap::new();
        for record in self.collected_payments().await? {
            records.entry((record.payment_hash.clone(), record.direction())).or_default().push(record);
        }
        let booked = |sent: &Sent| {
            let ours = |direction| records.get(&(sent.hash.to_string(), direction)).into_iter().flatten();
            let ends = match sent.from.as_str() {
                "ours" => ours(PaymentDirection::Outbound)
                    .filter(|record| matches!(record.status(), PaymentStatus::Succeeded | PaymentStatus::Failed))
                    .map(|record| record.status() == PaymentStatus::Succeeded)
                    .collect(),
                name => self.counterparty(name).outcomes(sent.hash).iter().map(Outcome::is_success).collect(),
            };
            let arrived_msat = match sent.to.as_str() {
                "ours" => ours(PaymentDirection::Inbound)
                    .filter(|record| record.status() == PaymentStatus::Succeeded)
                    .map(|record| record.amount_msat.unwrap_or(0).unsigned_abs())
                    .collect(),
                name => self.counterparty(name).received_msat(sent.hash),
            };
            Booked { sent: sent.clone(), ends, arrived_msat }
        };
        let closed = self.counterparties().iter().flat_map(Counterparty::closed).collect();
        Ok(Books { before: before.clone(), after, closed, payments: sent.iter().map(booked).collect() })
    }
}

impl Books {
    /// Checks that each payment happened exactly once, that nothing else happened, and that no channel was closed.
    /// Balances must have stayed above the channels' reserves.
    pub fn check(&self) -> Result<Summary> {
        let Self { before, after, closed, payments } = self;
        ensure!(closed.is_empty(), "channels were closed: {closed:?}");
        let (was, is) = (before.channels.keys(), after.channels.keys());
        ensure!(was.clone().eq(is.clone()), "our channels were {was:?} and are now {is:?}");
        let mut summary = Summary::default();
        let mut moved: BTreeMap<String, i128> = BTreeMap::new();
        for booked in payments {
            booked.check()?;
            let payment = &booked.sent;
            let Outcome::Succeeded { fee_msat } = payment.outcome else {
                summary.failed += 1;
                continue;
            };
            summary.succeeded += 1;
            let (amount, fee) = (i128::from(payment.amount_msat), i128::from(fee_msat));
            *moved.entry(payment.from.clone()).or_default() -= amount + fee;
            *moved.entry(payment.to.clone()).or_default() += amount;
            *moved.entry("ours".into()).or_default() += fee;
            match (payment.from.as_str(), payment.to.as_str()) {
                ("ours", _) => {
                    summary.sent_msat += payment.amount_msat;
                    summary.fees_paid_msat += fee_msat;
                }
                (_, "ours") => summary.received_msat += payment.amount_msat,
                _ => summary.fees_earned_msat += fee_msat,
            }
        }
        for (name, &was) in &before.totals {
            let is = after.totals.get(name).copied().unwrap_or(0);
            let expected = i128::from(was) + moved.get(name).copied().unwrap_or(0);
            ensure!(
                i128::from(is) == expected,
                "{name} had {was} msat and must have {expected} msat now, but has {is} msat"
            );
        }
        Ok(summary)
    }
}

impl Booked {
    fn check(&self) -> Result<()> {
        let Self { sent, ends, arrived_msat } = self;
        let succeeded = sent.outcome.is_success();
        ensure!(*ends == [succeeded], "{} must report this one outcome: {self:?}", sent.from);
        let expected: &[u64] = if succeeded { &[sent.amount_msat] } else { &[] };
        ensure!(arrived_msat == expected, "{} must have received {expected:?} msat: {self:?}", sent.to);
        Ok(())
    }
}
