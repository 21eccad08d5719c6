//! `loss-bound`: asks [the kernel](holdfast_signer_kernel) whether a step fits, and stores its numbers.
//!
//! These files are trusted with the bound, as the kernel is:
//!
//! - [`risk`]: describes a channel to it; [`step`]: a whole decision; [`payments`]: orders;
//! - [`fees`](crate::spending::fees): the budgets for on-chain fees;
//! - [`penalties`]: who may sign them; [`revoked`]: the HTLCs that they need.
//!
//! The others only keep the node working:
//!
//! - [`room`]: keeps an honest node well inside the bound; [`watch`]: what the watchtower pays;
//! - [`quota`]: how many records a replica may create; [`mod@report`]: the figures that operators see;
//! - [`undefended`]: the limit on forwards for a node without a bound.

pub mod payments;
pub mod penalties;
pub mod quota;
mod report;
pub mod revoked;
mod risk;
pub mod room;
mod step;
pub mod undefended;
pub mod watch;

use std::collections::BTreeSet;

use holdfast_proto::shares::Budgets;
use holdfast_signer_kernel::{Change, Gap, Sat, sat_up};

use self::risk::{View, has_anchors, parameters};
pub use self::{
    report::{burnable_msat, report},
    risk::{Risk, Stake},
    step::Step,
};
use crate::{
    Refusal, Rule, RulesConfig,
    channel::ChannelState,
    notes::{CURRENT, Note, Tally},
    orders::Purpose,
    pass::Pass,
    spending::{
        Books,
        approval::DAY_MS,
        budget::{allowance_msat, draw, note, noted_msat},
    },
};

#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub sat: u64,
    /// It holds while this fee rate is enough.
    sat_per_kw: u64,
    records_mb: u64,
    /// As configured. [`Self::budgets`] has what they get.
    daily_fees_sat: [u64; 2],
}

impl Bound {
    pub fn of(rules: &RulesConfig) -> Option<Self> {
        Some(Self {
            sat: rules.max_daily_loss_sat?,
            sat_per_kw: u64::from(rules.defended_fee_rate_sat_per_vb) * 250,
            records_mb: rules.max_records_mb.into(),
            daily_fees_sat: [rules.onchain_daily_fee_sat, rules.onchain_daily_deadline_fee_sat],
        })
    }

    pub fn budgets(self) -> Budgets {
        Budgets::of(self.sat, self.daily_fees_sat)
    }

    /// A bound whose risk budget is this large.
    fn needed_for(self, risk_sat: u64) -> u64 {
        Budgets::bound_for(risk_sat, self.daily_fees_sat)
    }
}

fn unsigned(sat: Sat) -> u64 {
    u64::try_from(sat.max(0)).unwrap_or(u64::MAX)
}

fn gap(books: &dyn Books) -> Gap {
    Gap { lost_sat: lost_sat(books).into(), at_risk_sat: books.stake().sat.into() }
}

/// Asks the kernel about a change.
fn admit(books: &dyn Books, start: Gap, change: Change) -> Result<(), Refusal> {
    match start.admit(change, limit_sat(books).into()) {
        Ok(_) => Ok(()),
        Err(next) => refuse(books, next, unsigned(next.sat())),
    }
}

/// Refuses if the loss of `msat` more would exceed the risk budget, or if it is exceeded already.
pub fn check(books: &dyn Books, msat: u64) -> Result<(), Refusal> {
    books.bound().map_or(Ok(()), |_| check_risk(books, books.stake().sat.saturating_add(msat.div_ceil(1000)), 100))
}

/// Counts money that the wallet gives away without an order.
pub fn spend(books: &mut dyn Books, msat: u64) -> Result<(), Refusal> {
    if books.bound().is_some() {
        admit(books, gap(books), Change::debit(sat_up(msat)))?;
        lose(books, msat);
    }
    Ok(())
}

/// Judges the part of a fee that exceeds its daily limit. That is part of the gap, so the caller counts it.
pub fn check_excess_fee(books: &dyn Books, msat: u64) -> Result<(), Refusal> {
    // The node could not take back an HTLC whose room is gone.
    let start = Gap { at_risk_sat: gap(books).at_risk_sat + Sat::from(books.expected().sat()), ..gap(books) };
    books.bound().map_or(Ok(()), |_| admit(books, start, Change::debit(sat_up(msat))))
}

/// Whether today's losses and this risk fit into a part of the limit.
fn check_risk(books: &dyn Books, risk_sat: u64, percent: u64) -> Result<(), Refusal> {
    let next = Gap { at_risk_sat: risk_sat.into(), ..gap(books) };
    let needed_sat = unsigned(next.sat()).saturating_mul(100).div_ceil(percent);
    if needed_sat <= limit_sat(books) { Ok(()) } else { refuse(books, next, needed_sat) }
}

fn refuse(books: &dyn Books, Gap { lost_sat, at_risk_sat }: Gap, needed_sat: u64) -> Result<(), Refusal> {
    let more_msat = needed_sat.saturating_sub(limit_sat(books)).saturating_mul(1000);
    let msat = more_msat.saturating_add(noted_msat(books, &Purpose::bound()));
    let (rule, limit, needed_sat) = match books.bound() {
        Some(bound) => (Rule::LossBound, "rules.max_daily_loss_sat", bound.needed_for(needed_sat)),
        None => (Rule::PaymentExpiry, "the daily allowance", needed_sat),
    };
    let forwards = match books.stake().forwarded_sat {
        0 => String::new(),
        sat => format!(" (earlier forwards count with {sat}sat)"),
    };
    let why = format!(
        "the signers could not get {at_risk_sat}sat back alone{forwards}, and {lost_sat}sat are spent today, for which \
         {limit} would have to be {needed_sat}sat"
    );
    Pass { purpose: Purpose::bound(), msat }.refuse(rule, why)
}

/// Of the risk budget.
pub fn used_sat(books: &dyn Books) -> u64 {
    unsigned(gap(books).sat())
}

/// The risk budget, with a pass for the bound.
pub fn limit_sat(books: &dyn Books) -> u64 {
    let sat = books.bound().map_or_else(|| allowance_msat(books) / 1000, |bound| bound.budgets().risk_sat);
    sat.saturating_add(noted_msat(books, &Purpose::bound()) / 1000)
}

/// A bound does not rely on the allowance's count: it has seen that money leave for itself.
fn lost_sat(books: &dyn Books) -> u64 {
    let today = books.today();
    let all_fees_msat = today.fees_msat.saturating_add(today.deadline_fees_msat);
    let msat = books.bound().map_or(today.spent_msat, |_| all_fees_msat - budgeted_fees_msat(books));
    msat.saturating_add(noted_msat(books, &Tally::lost(today.day))).div_ceil(1000)
}

/// Today's on-chain fees, as far as they fit into their own budgets.
fn budgeted_fees_msat(books: &dyn Books) -> u64 {
    let (today, budgets_sat) = (books.today(), books.bound().map_or([0; 2], |bound| bound.budgets().fees_sat));
    let paid = [today.fees_msat, today.deadline_fees_msat].into_iter().zip(budgets_sat);
    paid.map(|(msat, budget_sat)| msat.min(budget_sat.saturating_mul(1000))).fold(0, u64::saturating_add)
}

/// Adds to today's losses.
pub fn lose(books: &mut dyn Books, msat: u64) {
    if msat > 0 {
        let today = Tally::lost(books.today().day);
        let total_msat = noted_msat(books, &today).saturating_add(msat);
        note(books, today, total_msat, 2 * DAY_MS);
    }
}

/// Stores the risks of channels after a change in another channel or on the chain.
pub fn update<'a>(books: &mut dyn Books, channels: impl IntoIterator<Item = &'a [u8; 32]>) {
    let Some(bound) = books.bound() else { return };
    let risks: Vec<_> = {
        let view = View::of(books, bound);
        channels.into_iter().map(|keys_id| (keys_id, view.assess(keys_id).0)).collect()
    };
    for (keys_id, risk) in risks {
        let channel = books.channel(keys_id);
        if risk != channel.risk {
            let next = ChannelState { risk, ..channel.clone() };
            books.set_channel(*keys_id, next);
        }
    }
}

/// The same for all channels. Call it after each block.
pub fn update_all(books: &mut dyn Books) {
    let channels = books.bound().map(|_| books.channel_ids()).unwrap_or_default();
    let hashes: BTreeSet<_> = channels.iter().flat_map(|keys_id| books.channel(keys_id).ledger.hashes()).collect();
    hashes.iter().for_each(|hash| payments::note_covered(books, hash));
    update(books, &channels);
    channels.iter().for_each(|keys_id| revoked::forget_if_closed(books, keys_id));
}

/// Counts everything anew, because the records may be from a signer with another bound, or with none.
pub fn start(books: &mut dyn Books) {
    let has_run = Note::<()>::at(Purpose::of(b"kernel", &[]));
    if books.bound().is_some() && has_run.get(books).is_none() {
        migrate(books);
        has_run.set(books, (), CURRENT);
    }
    update_all(books);
    books.expected().inherited(books);
}

/// Until a kernel first runs, only the allowance counts what leaves without an order. And release 0.4 has noted a forward as
/// covered once its money had come in, which would now read as an order.
fn migrate(books: &mut dyn Books) {
    let spent_msat = books.today().spent_msat;
    lose(books, spent_msat);
    let hashes: BTreeSet<_> = books.busy_channels().iter().flat_map(|of| books.channel(of).ledger.hashes()).collect();
    for hash in hashes {
        let channels = books.channels_with(&hash);
        let claimed = channels.iter().flat_map(|of| books.channel(of).ledger.claimed_msat(&hash));
        let came_in_msat = claimed.fold(0, u64::saturating_add);
        draw(books, Tally::covered(&hash), came_in_msat);
    }
}

/// Counts a channel that the wallet is about to fund. Without an order, its capacity counts as frozen for the day.
pub fn fund(books: &mut dyn Books, keys_id: &[u8; 32], unordered_msat: u64) -> Result<(), Refusal> {
    if let Some(bound) = books.bound() {
        let mut channel = books.channel(keys_id).clone();
        (channel.risk.is_funded, channel.risk.more_htlcs) = (true, watch::more_htlcs(keys_id));
        books.set_channel(*keys_id, channel);
        update(books, [keys_id]);
        if !has_anchors(&parameters(books.channel(keys_id))) {
            room::for_balance_without_anchors(books, bound)?;
        }
        lose(books, unordered_msat);
    }
    check(books, 0)
}
