//! The invariants that must hold at the end of a run.

use bitcoin::Txid;
use holdfast_proto::error::Error;
use lightning::ln::channel_state::ChannelDetails;

use crate::world::{CloseOrder, ENDS, OURS, World};

/// Enough blocks for every timeout and delay of a force-closed channel.
const BLOCKS: u32 = 400;

/// What must not happen. Each kind that a wrong [order](crate::commits::Order) causes has a variant.
#[derive(Debug, PartialEq)]
pub enum Violation {
    /// A node has closed a channel in a way that nobody ordered.
    Closed(String),
    /// A node has sent an error or a warning about a channel that nobody closes.
    Complaint(String),
    NotClosed(String),
    BroadcastBeforeCommit(Txid),
    /// The signer's call, and its answer.
    Refused(&'static str, Error),
    Panic(String),
    Other(String),
}

impl World {
    pub fn wrong(&mut self, what: String) {
        self.violations.push(Violation::Other(what));
    }

    /// Ends the run: stops the crashes, mines until everything is resolved, and checks the invariants.
    pub fn finish(&mut self) {
        // A complaint about the last ticks may still be under way.
        self.quiesce();
        self.is_ending = true;
        for _ in 0..BLOCKS {
            if self.at_rest() {
                break;
            }
            self.mine();
            self.ours.manager.timer_tick_occurred();
            for peer in &self.peers {
                peer.tick();
            }
            self.quiesce();
        }
        self.violations.extend(self.store.contradictions.drain(..).map(Violation::Other));
        if let Some(why) = self.ours.node.restore().behind() {
            self.wrong(format!("the node is held: {why}"));
        }
        self.check_payments();
        self.check_channels();
        self.check_balances();
        self.check_books();
        self.check_ledger();
        self.check_sweeps();
        self.figures.commits = self.store.commits;
        self.figures.snapshots = self.store.snapshots;
    }

    fn at_rest(&self) -> bool {
        let paid = self.payments.iter().all(|p| p.lost || p.failed || p.sent.is_some());
        let closed = self.channels.iter().all(|(id, channel)| {
            channel.ordered.is_none()
                || [OURS, channel.end]
                    .iter()
                    .all(|place| self.channels_of(*place).iter().all(|c| c.channel_id.0 != *id))
        });
        paid && closed && self.channels_of(OURS).iter().all(|c| c.is_channel_ready)
    }

    fn check_payments(&mut self) {
        for payment in self.payments.clone() {
            let hash = payment.hash;
            let mut wrong =
                |what: &str| self.violations.push(Violation::Other(format!("payment {hash} {what}: {payment:?}")));
            match (payment.lost, payment.sent, payment.failed) {
                (true, None, false) if !payment.claimed => {}
                (true, ..) => wrong("was never accepted, but happened"),
                (false, Some(_), false) if payment.claimed => self.figures.settled += 1,
                (false, None, true) if !payment.claimed => self.figures.failed += 1,
                (false, None, false) => wrong("is still open"),
                _ => wrong("ended differently for sender and receiver"),
            }
        }
    }

    fn check_channels(&mut self) {
        for (id, channel) in self.channels.clone() {
            let spender = self.chain.lock().unwrap().spender(&channel.funding).cloned();
            if !self.funded(&id) {
                continue;
            }
            self.figures.channels += 1;
            let name = hex::encode(id);
            let open = [OURS, channel.end].map(|place| self.channels_of(place).iter().any(|c| c.channel_id.0 == id));
            match (channel.ordered, spender) {
                (None, None) if open == [true, true] => {}
                (None, spender) => self.wrong(format!("channel {name}: open {open:?}, spent by {spender:?}")),
                (Some(_), None) => self.violations.push(Violation::NotClosed(format!("{name} is open: {open:?}"))),
                (Some(CloseOrder::Forced), Some(_)) => self.figures.forced += 1,
                (Some(CloseOrder::Cooperative), Some(tx)) => {
                    self.figures.cooperative += 1;
                    // A commitment hides its number in the locktime.
                    let commitment = tx.lock_time.to_consensus_u32() != 0;
                    if commitment {
                        self.wrong(format!("channel {name} was closed cooperatively, but ended in a commitment"));
                    }
                }
            }
        }
    }

    /// Our balance on each link must be what it began with, plus what we received, less what we sent.
    fn check_balances(&mut self) {
        for end in ENDS {
            let mut channels = Vec::new();
            for (id, channel) in &self.channels {
                if channel.end == end && self.funded(id) {
                    channels.push((*id, channel.clone()));
                }
            }
            if channels.iter().any(|(_, c)| c.ordered == Some(CloseOrder::Forced)) {
                // Fees, dust and HTLCs settled on chain change the balance. `check_payments` has compared the whole
                // payments.
                continue;
            }
            let (mut expected, mut found) = (0i128, 0i128);
            for (id, channel) in &channels {
                let ours =
                    if channel.funder == OURS { channel.capacity_msat - channel.push_msat } else { channel.push_msat };
                expected += i128::from(ours);
                let now = [OURS, end].map(|place| {
                    let live = self.channels_of(place).into_iter().find(|c| c.channel_id.0 == *id);
                    match live {
                        Some(details) => Some(balance_msat(&details)),
                        None => channel.closed.get(&place).copied(),
                    }
                });
                match now {
                    [Some(ours), Some(theirs)] if ours + theirs == channel.capacity_msat => found += i128::from(ours),
                    other => self.wrong(format!(
                        "channel {} of {} msat holds {other:?}",
                        hex::encode(id),
                        channel.capacity_msat
                    )),
                }
            }
            for payment in &self.payments {
                let Some(fee) = payment.sent else { continue };
                if payment.sender == end {
                    expected += i128::from(payment.amount_msat + fee);
                } else if payment.receiver == end {
                    expected -= i128::from(payment.amount_msat);
                }
            }
            if expected != found {
                self.wrong(format!("on the link to {end} we hold {found} msat, but should hold {expected}"));
            }
        }
    }
}

/// What the node holds in an idle channel.
fn balance_msat(channel: &ChannelDetails) -> u64 {
    let anchors = channel.channel_type.as_ref().is_some_and(|kind| kind.supports_anchors_zero_fee_htlc_tx());
    // LDK leaves out the reserve and, for the funder, the two anchor outputs.
    let anchors = if anchors && channel.is_outbound { 2 * 330_000 } else { 0 };
    channel.outbound_capacity_msat + channel.unspendable_punishment_reserve.unwrap_or(0) * 1000 + anchors
}
