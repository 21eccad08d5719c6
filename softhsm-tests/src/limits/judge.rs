//! What must hold after each round. The judge knows none of the node's formulas, only what both sides report.
//!
//! 1. Every payment ends, and in the same way for payer and payee.
//! 2. No link keeps failing: both sides can use each channel, no HTLC is left, and the peer has not been redialled often.
//! 3. Our ledger has moved by exactly the payments that succeeded, and matches the peer's books in each channel.
//! 4. A channel closes cooperatively only if somebody has asked for that. It is force-closed only if the peer was away while
//!    a withdrawal expired, or while one that it had claimed came within 36 blocks of its expiry. A deposit excuses nothing,
//!    because we choose its deadline, and must leave the peer a night.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use holdfast_proto::node::{signed, v1};

use super::{Partner, View, plan::Side};

/// How close a claimed HTLC may come to its expiry before its payee goes on chain.
const CLAIM_BLOCKS: i64 = 36;
/// A takeover or an absence takes one, and both sides may give up a connection that stalls.
const MOST_CONNECTIONS: usize = 4;

/// A payment, and what each side says about its end.
#[derive(Clone, Debug)]
pub struct Ended {
    pub payer: Side,
    pub amount_msat: u64,
    pub is_paid: bool,
    pub is_claimed: bool,
}

/// What has happened in one round. Channels are named by their ids.
#[derive(Debug, Default)]
pub struct Judge {
    /// What the ledger had in each channel before.
    before_msat: BTreeMap<String, i64>,
    asked_to_close: BTreeSet<String>,
    excused: BTreeSet<String>,
}

impl Judge {
    pub fn new(channels: &[v1::Channel], ledger: &v1::CheckLedgerResponse) -> Result<Self> {
        let booked = |channel: &v1::Channel| Ok((channel.channel_id.clone(), booked_msat(channel, ledger)?));
        Ok(Self { before_msat: channels.iter().map(booked).collect::<Result<_>>()?, ..Self::default() })
    }

    pub fn close_was_asked(&mut self, channel: &v1::Channel) {
        self.asked_to_close.insert(channel.channel_id.clone());
    }

    /// Whether a close that somebody has asked for in this round is among these.
    pub fn has_asked_close(&self, closed: &[v1::Channel]) -> bool {
        closed.iter().any(|channel| self.asked_to_close.contains(&channel.channel_id))
    }

    pub fn has_excuse(&self) -> bool {
        !self.excused.is_empty()
    }

    /// The peer is away from these channels, and the chain is about to reach `height`.
    pub fn peer_misses(&mut self, height: u32, channels: &[v1::Channel], partner: &dyn Partner) -> Result<()> {
        for channel in channels {
            for htlc in channel.htlcs.iter().filter(|htlc| !htlc.inbound) {
                let blocks_left = i64::from(htlc.expiry_height) - i64::from(height);
                if blocks_left <= 0 || blocks_left <= CLAIM_BLOCKS && partner.has_claimed(&htlc.payment_hash)? {
                    self.excused.insert(channel.channel_id.clone());
                }
            }
        }
        Ok(())
    }

    /// Checks rule 4 for the channels of this round among `closed`. Returns how many were force-closed.
    pub fn check_closes(&self, closed: &[v1::Channel]) -> Result<usize> {
        let mut forced = 0;
        for channel in closed.iter().filter(|channel| self.before_msat.contains_key(&channel.channel_id)) {
            let is_forced = channel.close_kind() != v1::CloseKind::Cooperative;
            let allowed = if is_forced { &self.excused } else { &self.asked_to_close };
            if !allowed.contains(&channel.channel_id) {
                bail!("a channel has closed needlessly, {:?}: {}", channel.close_kind(), channel.close_reason);
            }
            forced += usize::from(is_forced);
        }
        Ok(forced)
    }

    pub fn check_connections(&self, new: usize) -> Result<()> {
        ensure!(new <= MOST_CONNECTIONS, "the link keeps failing: {new} connections in one round");
        Ok(())
    }

    /// Checks rules 1 and 3.
    pub fn check_books(
        &self,
        payments: &[Ended],
        open: &[v1::Channel],
        closed: &[v1::Channel],
        ledger: &v1::CheckLedgerResponse,
    ) -> Result<()> {
        if self.check_closes(closed)? > 0 {
            // On chain, a payee loses a claimed HTLC if it is dust, or if its payer's timeout comes first.
            let lost = payments.iter().find(|payment| payment.is_paid && !payment.is_claimed);
            ensure!(lost.is_none(), "a payment has succeeded that its payee lacks: {lost:?}");
            return Ok(());
        }
        let mut due_msat: i64 = self.before_msat.values().sum();
        for payment in payments {
            ensure!(payment.is_paid == payment.is_claimed, "payer and payee disagree: {payment:?}");
            let moved_msat = if payment.is_paid { signed(payment.amount_msat) } else { 0 };
            due_msat += if payment.payer == Side::We { -moved_msat } else { moved_msat };
        }
        let closed = closed.iter().filter(|channel| self.before_msat.contains_key(&channel.channel_id));
        let mut held_msat: i64 = closed.map(|channel| channel.local_msat).sum();
        for channel in open {
            held_msat += booked_msat(channel, ledger)?;
        }
        ensure!(held_msat == due_msat, "the channels have {held_msat} msat of ours, and must have {due_msat}");
        Ok(())
    }
}

/// Returns what keeps the two sides from being at rest, and from agreeing on each open channel.
pub fn unrest(open: &[v1::Channel], views: &[View], ledger: &v1::CheckLedgerResponse) -> Result<Option<String>> {
    for channel in open {
        let view = views.iter().find(|view| view.funding.to_string() == channel.funding_outpoint);
        let booked_msat = booked_msat(channel, ledger)?;
        let agrees = view.is_some_and(|view| view.is_usable && (signed(view.our_msat) - booked_msat).abs() < 1000);
        if !agrees || !channel.usable || channel.pending_htlc_count > 0 {
            let v1::Channel { usable, pending_htlc_count, refusal, fee_rate_sat_per_kw, .. } = channel;
            let ours =
                format!("{:?}, usable: {usable}, {pending_htlc_count} HTLCs, {booked_msat} msat", channel.state());
            return Ok(Some(format!(
                "we see {ours} at {fee_rate_sat_per_kw} sat/kw {refusal}; the peer sees {view:?}"
            )));
        }
    }
    Ok(None)
}

fn booked_msat(channel: &v1::Channel, ledger: &v1::CheckLedgerResponse) -> Result<i64> {
    let name = format!("channel:{}", channel.channel_id);
    let account = ledger.accounts.iter().find(|account| account.account == name);
    Ok(account.with_context(|| format!("the ledger lacks {name}"))?.booked_msat)
}
