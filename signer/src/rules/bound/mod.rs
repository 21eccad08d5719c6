//! `loss-bound`: what was lost today, plus all that the signers could not get back alone, is at most the bound.
//!
//! Only the node's own choices can be refused: a new outgoing HTLC, a fee, a payment, a channel that it funds. A channel's
//! [`Risk`] includes in advance what its peer may do, so the peer's steps pass however much of the bound is in use.
//!
//! Without a bound, the same sum has only the forwards that no watchtower could defend, and the daily allowance limits it.
//!
//! - [`risk`]: what one channel can cost; [`watch`]: what the watchtower pays, and what it has;
//! - [`room`]: keeps an honest node well inside the bound; [`revoked`]: the HTLCs that a penalty needs;
//! - [`lapsed`]: cover in closed channels; [`quota`]: how many records a replica may create.

pub mod lapsed;
pub mod quota;
pub mod revoked;
mod risk;
pub mod room;
pub mod watch;

use std::{cell::OnceCell, collections::BTreeSet};

use holdfast_proto::signer::v1;

pub use self::risk::{Risk, Stake, counted_parts};
use self::risk::{View, earlier_close_sat, pays_too_little};
use super::{
    Refusal, Rule, RulesConfig,
    channel::{ChannelState, Digest},
    ledger::Listed,
    orders::{Kind, Order, Purpose},
    pass::Pass,
    spending::{
        Books,
        approval::DAY_MS,
        budget::{allowance_msat, note, noted_msat},
        settle::offered_msat,
    },
    wallet::Urgency,
};

/// Blocks renew the note of a payment for as long as it has HTLCs.
const BEGUN_MS: u64 = 60 * DAY_MS;

#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub sat: u64,
    /// It holds while this fee rate is enough.
    sat_per_kw: u64,
    records_mb: u64,
}

impl Bound {
    pub fn of(rules: &RulesConfig) -> Option<Self> {
        Some(Self {
            sat: rules.max_daily_loss_sat?,
            sat_per_kw: u64::from(rules.defended_fee_rate_sat_per_vb) * 250,
            records_mb: rules.max_records_mb.into(),
        })
    }
}

/// Refuses if the loss of `msat` more would exceed the bound.
pub fn check(books: &dyn Books, msat: u64) -> Result<(), Refusal> {
    let more = Stake { sat: msat.div_ceil(1000), ..Stake::default() };
    books.bound().map_or(Ok(()), |_| check_stake(books, books.stake() + more, 100))
}

/// The same for a fee.
pub fn check_fee(books: &dyn Books, msat: u64, urgency: Urgency) -> Result<(), Refusal> {
    match msat.saturating_sub(if urgency == Urgency::Deadline { kept_msat(books) } else { 0 }) {
        0 => Ok(()),
        msat => check(books, msat),
    }
}

/// What is left of the tenth that is kept for claims and closes. The leader needs it most when the rest is used up.
fn kept_msat(books: &dyn Books) -> u64 {
    books.bound().map_or(0, |bound| bound.sat.saturating_mul(100)).saturating_sub(books.today().deadline_fees_msat)
}

/// The invariant, for a part of the limit.
fn check_stake(books: &dyn Books, stake: Stake, percent: u64) -> Result<(), Refusal> {
    let (lost_sat, risk_sat) = (lost_sat(books), stake.at_risk_sat(books));
    let used_sat = lost_sat.saturating_add(risk_sat);
    let needed_sat =
        used_sat.saturating_mul(100).div_ceil(percent).max(used_sat.saturating_add(kept_msat(books) / 1000));
    let limit_sat = limit_sat(books);
    if needed_sat <= limit_sat {
        return Ok(());
    }
    let msat = (needed_sat - limit_sat).saturating_mul(1000).saturating_add(noted_msat(books, &Purpose::bound()));
    let (rule, limit) = match books.bound() {
        Some(_) => (Rule::LossBound, "rules.max_daily_loss_sat"),
        None => (Rule::PaymentExpiry, "the daily allowance"),
    };
    let why = format!(
        "the signers could not get {risk_sat}sat back alone, and {lost_sat}sat are spent today, for which {limit} \
         would have to be {needed_sat}sat"
    );
    Pass { purpose: Purpose::bound(), msat }.refuse(rule, why)
}

fn limit_sat(books: &dyn Books) -> u64 {
    let sat = books.bound().map_or_else(|| allowance_msat(books) / 1000, |bound| bound.sat);
    sat.saturating_add(noted_msat(books, &Purpose::bound()) / 1000)
}

fn lost_sat(books: &dyn Books) -> u64 {
    let today = books.today();
    let fees_msat = books.bound().map_or(0, |_| today.fees_msat.saturating_add(today.deadline_fees_msat));
    let other_msat = noted_msat(books, &Purpose::lost(today.day));
    today.spent_msat.saturating_add(fees_msat).saturating_add(other_msat).div_ceil(1000)
}

/// Counts a loss that neither the allowance nor a limit on fees has counted.
pub fn lose(books: &mut dyn Books, msat: u64) {
    if msat > 0 {
        let today = Purpose::lost(share_day(books));
        let total_msat = noted_msat(books, &today).saturating_add(msat);
        // A late signer may write it a day before its day begins, and an early one drop it a day too soon.
        note(books, today, total_msat, 3 * DAY_MS);
    }
}

/// Makes the day begin for signers whose clocks are late too, or they would use the new day's room for the old day.
fn share_day(books: &mut dyn Books) -> u64 {
    let today = books.today();
    books.set_spending(today);
    books.today().day
}

/// Stores a channel's record. The cost of a close leaves its risk on the next day.
pub fn store(books: &mut dyn Books, keys_id: &[u8; 32], next: ChannelState) {
    if next.risk.closed_on.is_some() {
        share_day(books);
    }
    books.set_channel(*keys_id, next);
}

/// Whether the bound holds a payment to us: all its channels, and its claims on the chain. If so, it counts those claims.
pub fn admit_income(books: &mut dyn Books, hash: &Digest, amount_msat: u64) -> bool {
    let has_left = |keys_id: &[u8; 32]| earlier_close_sat(books, books.channel(keys_id)).is_some();
    let claims_msat = closed_claims_msat(books, hash).min(amount_msat);
    let is_held = !books.channels_with(hash).iter().any(has_left) && check(books, claims_msat).is_ok();
    if is_held {
        lose(books, claims_msat);
    }
    is_held
}

/// Judges a channel's next record, and puts its risk into it. `offered` are its new outgoing HTLCs, and the allowance
/// is about to pay `spent_msat` for it. Returns the other channels that now cover the HTLCs: [`update`] those.
pub fn admit(
    books: &dyn Books,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    offered: &[Listed],
    spent_msat: u64,
) -> Result<BTreeSet<[u8; 32]>, Refusal> {
    let before = books.channel(keys_id);
    let mut covering: BTreeSet<_> = offered.iter().flat_map(|htlc| books.channels_with(&htlc.hash)).collect();
    covering.remove(keys_id);
    let spent = Stake { sat: spent_msat.div_ceil(1000), ..Stake::default() };
    let judge = |next: &ChannelState| {
        let (was, is) = (View::of(books), View::with(books, keys_id, next));
        let (risk, others) = (is.assess(next), || covering.iter().map(|other| books.channel(other)));
        let stake = others().fold(risk.stake, |sum, other| sum + is.assess(other).stake);
        let touched = others().chain([before]);
        let verdict = match books.bound() {
            Some(_) => {
                check_stake(books, touched.fold(books.stake() + stake + spent, |sum, of| sum - of.risk.stake), 100)
            }
            None if stake.sat == 0 || stake.sat <= touched.map(|of| was.assess(of).stake.sat).sum() => Ok(()),
            None => check_stake(books, is.total(pays_too_little) + spent, 100),
        };
        (risk, verdict)
    };
    let htlcs = books.bound().map_or(0, |_| next.ledger.most_pending().1);
    if htlcs > 0 {
        next.ledger.mark_strays(&before.ledger, |hash| !room::for_latecomers(books, hash, before, htlcs));
    }
    let (mut risk, mut verdict) = judge(next);
    // Anybody can send an HTLC with the hash of a forward. The node cannot prevent that, but need not rely on it.
    let is_full = OnceCell::new();
    let lacks_room = || verdict.is_err() || !room::for_cover(books, risk.stake - before.risk.stake);
    next.ledger.mark_strays(&before.ledger, |hash| is_forwarded(books, hash) && *is_full.get_or_init(lacks_room));
    if is_full.get() == Some(&true) {
        (risk, verdict) = judge(next);
    }
    if verdict.is_err() && (spent_msat > 0 || !offered.is_empty() || View::of(books).is_weakened(before, next)) {
        verdict?;
    }
    if books.bound().is_some() {
        next.risk = risk;
    }
    Ok(covering)
}

/// The fees for claiming the cover of new outgoing HTLCs in channels that have closed already. The cost of those closes
/// lacks them, and the watchtower may have paid them by now.
pub fn late_claims_msat(books: &dyn Books, offered: &[Listed]) -> u64 {
    let fees_msat = |parts: &[Listed]| {
        let msat = parts.iter().map(|htlc| htlc.amount_msat).fold(0, u64::saturating_add);
        msat.min(closed_claims_msat(books, &parts[0].hash).saturating_add(burnt_msat(books, &parts[0].hash)))
    };
    offered.chunk_by(|one, other| one.hash == other.hash).map(fees_msat).fold(0, u64::saturating_add)
}

/// The most that closes of earlier days have burnt of a payment's settled HTLCs. Those may have arrived beyond the bound.
fn burnt_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let channels = books.channels_with(hash).into_iter().map(|keys_id| books.channel(&keys_id));
    let settled = channels.filter(|of| of.ledger.claimed().any(|claimed| claimed == *hash));
    settled.filter_map(|of| earlier_close_sat(books, of)).fold(0, u64::saturating_add).saturating_mul(1000)
}

/// The most that it costs to claim a payment's incoming HTLCs in closed channels.
fn closed_claims_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let channels = books.channels_with(hash).into_iter().map(|keys_id| books.channel(&keys_id));
    let htlcs = channels.filter(|of| of.sightings.spent.is_some()).flat_map(|of| of.ledger.htlcs());
    let claims = htlcs.filter(|(htlc, _)| htlc.hash == *hash && !htlc.outgoing).count() as u64;
    lapsed::claim_msat(books).saturating_mul(claims)
}

/// Whether the forwards in flight would exceed the bound if the watchtower had no coins.
pub fn relies_on_reserve(books: &dyn Books) -> bool {
    let stake = books.stake();
    stake.forwarded_sat > 0 && check_stake(books, Stake { reserve_sat: u64::MAX, ..stake }, 100).is_err()
}

/// Stores the risks of channels after a change elsewhere: in another channel, on the chain or in the configuration.
pub fn update<'a>(books: &mut dyn Books, channels: impl IntoIterator<Item = &'a [u8; 32]>) {
    if books.bound().is_none() {
        return;
    }
    let risks: Vec<_> = {
        let view = View::of(books);
        channels.into_iter().map(|keys_id| (keys_id, view.assess(books.channel(keys_id)))).collect()
    };
    for (keys_id, risk) in risks {
        let channel = books.channel(keys_id);
        if risk != channel.risk {
            let next = ChannelState { risk, ..channel.clone() };
            store(books, keys_id, next);
        }
    }
}

/// The same for all channels. Call it at the start, and after each block.
pub fn update_all(books: &mut dyn Books) {
    let channels = books.bound().map(|_| books.channel_ids()).unwrap_or_default();
    let hashes: BTreeSet<_> = channels.iter().flat_map(|keys_id| books.channel(keys_id).ledger.hashes()).collect();
    hashes.iter().for_each(|hash| note_begun(books, hash));
    update(books, &channels);
    channels.iter().for_each(|keys_id| revoked::forget_if_closed(books, keys_id));
}

/// An HTLC can outlast its order by weeks, and must not look like a forward that has lost its cover then.
pub fn note_begun(books: &mut dyn Books, hash: &Digest) {
    let (begun, msat) = (Purpose::begun(hash), ordered_msat(books, hash).min(offered_msat(books, hash)));
    let is_current = |known: &Order| known.left_msat == msat && known.until_ms > books.now_ms() + BEGUN_MS / 2;
    if books.bound().is_some() && !books.order(&begun).map_or(msat == 0, is_current) {
        let order = Order { left_msat: msat, until_ms: books.now_ms() + BEGUN_MS, kind: Kind::Ordered };
        books.set_order(begun, (msat > 0).then_some(order));
    }
}

/// Whether outgoing HTLCs with this hash rely on incoming ones.
pub fn is_forwarded(books: &dyn Books, hash: &Digest) -> bool {
    View::of(books).forwarded_msat(hash) > 0
}

/// The part of a payment that an order or a reservation pays, or did when the payment began.
pub fn ordered_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let begun_msat = books.bound().map_or(0, |_| noted_msat(books, &Purpose::begun(hash)));
    noted_msat(books, &Purpose::payment(hash)).max(begun_msat)
}

/// Counts a channel that the wallet is about to fund. Without an order, its capacity counts as frozen for the day.
pub fn fund(books: &mut dyn Books, keys_id: &[u8; 32], unordered_msat: u64) -> Result<(), Refusal> {
    if books.bound().is_some() {
        let mut channel = books.channel(keys_id).clone();
        (channel.risk.is_funded, channel.risk.more_htlcs) = (true, watch::more_htlcs(keys_id));
        books.set_channel(*keys_id, channel);
        update(books, [keys_id]);
        lose(books, unordered_msat);
    }
    check(books, 0)
}

/// The bound and its use, as operators and replicas see them.
pub fn report(books: &dyn Books, rules: &RulesConfig) -> v1::Loss {
    let (lost_today_sat, defended_fee_rate_sat_per_vb) = (lost_sat(books), rules.defended_fee_rate_sat_per_vb.into());
    let loss = v1::Loss { lost_today_sat, defended_fee_rate_sat_per_vb, ..Default::default() };
    let Some(bound) = books.bound() else {
        // Revoked commitments can freeze all that is in channels, or goes into new ones.
        let limits = [rules.daily_funding_sat, rules.onchain_daily_fee_sat, rules.onchain_daily_deadline_fee_sat];
        let sat = books.held_msat() / 1000 + allowance_msat(books) / 1000;
        return v1::Loss { worst_day_sat: limits.into_iter().fold(sat, u64::saturating_add), ..loss };
    };
    let (bound_sat, at_risk_sat) = (limit_sat(books), books.stake().at_risk_sat(books));
    v1::Loss {
        bound_sat: Some(bound_sat),
        at_risk_sat,
        worst_day_sat: bound_sat.max(lost_today_sat.saturating_add(at_risk_sat)),
        channel_room_sat: Some(room::for_channels(
            bound_sat,
            lost_today_sat.saturating_add(at_risk_sat),
            bound.close_sat(0, 0, 0),
        )),
        channel_sat: bound.close_sat(0, 0, 0),
        ..loss
    }
}
