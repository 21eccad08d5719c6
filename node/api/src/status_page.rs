//! The status page, which shows a snapshot to people.
//!
//! It is plain HTML, without scripts or anything from other hosts; the browser reloads it every few seconds. It has no
//! controls, and leaves out what could be used against the node: preimages, invoices, peers' addresses.

mod overview;
#[cfg(test)]
mod tests;
mod text;

use std::{
    collections::{BTreeSet, HashMap},
    fmt::{self, Display},
    time::{Duration, SystemTime},
};

use askama::Template;
use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use holdfast_proto::{
    amounts,
    node::{Word, signed, v1},
    signer,
};

pub use self::overview::{Custody, Member, MemberState};
use self::text::{grouped, lasted, moment, sats, short, utc};
use crate::snapshot::{self, Snapshot};

pub(super) fn answer(snapshot: &Snapshot) -> Response {
    let Ok(html) = Page::of(snapshot).render() else { return StatusCode::INTERNAL_SERVER_ERROR.into_response() };
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        // Allows the page's own stylesheet and nothing else: no scripts, frames, forms or requests to other hosts.
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, html).into_response()
}

pub(super) fn stylesheet() -> Response {
    let headers = [(header::CONTENT_TYPE, "text/css; charset=utf-8"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (headers, include_str!("../templates/status_page.css")).into_response()
}

/// The data for the template, which escapes every text except the bars.
#[derive(Template)]
#[template(path = "status_page.html")]
struct Page {
    alias: String,
    replica: String,
    role: &'static str,
    role_class: &'static str,
    network: String,
    node_id: String,
    version: String,
    at: String,
    /// Whether the figures are older than [`OLD`].
    stale: bool,
    leading: bool,
    cards: Vec<Card>,
    groups: [overview::Group; 5],
    keys: BTreeSet<String>,
    findings: Option<Vec<v1::Finding>>,
    balance: Vec<Card>,
    limits: Vec<Card>,
    on_top_of_worst_day: String,
    each_limit: Vec<Limit>,
    rehearsals: Vec<Rehearsal>,
    channels: Option<Vec<Channel>>,
    payments: Result<Vec<Payment>, String>,
    takeovers: Result<Vec<Takeover>, String>,
    /// The phases of the newest takeover, longest first.
    phases: Vec<Phase>,
}

struct Card {
    name: &'static str,
    value: String,
    bad: bool,
}

struct Limit {
    name: String,
    used: String,
    limit: String,
    share: Share,
    renews: String,
    set_by: String,
}

struct Rehearsal {
    name: String,
    subject: String,
    succeeded: String,
    problem: String,
}

struct Channel {
    name: String,
    class: &'static str,
    state: String,
    send: String,
    receive: String,
    share: Share,
    htlcs: i32,
    capacity: String,
    peer: String,
    alias: String,
}

struct Payment {
    class: &'static str,
    status: String,
    direction: String,
    amount: String,
    fee: String,
    changed: String,
    id: String,
    why: String,
}

struct Takeover {
    term: i64,
    replica: String,
    took: String,
    share: Share,
    began: String,
}

struct Phase {
    name: String,
    took: String,
}

/// Figures older than this mean that the node did not answer.
const OLD: Duration = Duration::from_secs(3);
/// In days, like the alert HoldfastCertificateExpires.
const EXPIRES_SOON: u64 = 14;
const TAKEOVERS: usize = 8;

impl Page {
    fn of(s: &Snapshot) -> Self {
        let info = s.info.clone().unwrap_or_default();
        let has_outage = s.watched.findings.iter().flatten().any(|it| it.severity() == v1::FindingSeverity::Outage);
        let (role_class, role) = match (s.leading, s.away.is_empty()) {
            (true, true) => ("good", "leads"),
            (true, false) => ("bad", "leads, and waits"),
            (false, true) => ("good", "stands by"),
            (false, false) => ("bad", "cannot lead now"),
        };
        let aliases = s.peers.iter().flatten().map(|peer| (peer.node_id.as_str(), peer.alias.as_str())).collect();
        let newest = s.leader.as_ref().ok().and_then(|leader| leader.takeovers.first());
        Self {
            role,
            role_class: if has_outage { "bad" } else { role_class },
            network: info.network().word(),
            at: utc(s.at),
            stale: s.at.elapsed().is_ok_and(|age| age > OLD),
            leading: s.leading,
            cards: cards(s, &info),
            groups: overview::groups(s, &info.replica),
            keys: overview::keys(s),
            findings: s.watched.findings.as_ref().map(|all| all.iter().map(finding).collect()),
            balance: s
                .balance
                .iter()
                .flat_map(|it| balance(it, is_signing(s)))
                .chain(waiting(s))
                .chain(books(s))
                .collect(),
            limits: limits(s),
            on_top_of_worst_day: s.watched.on_top_of_worst_day.clone(),
            each_limit: s.watched.each_limit.iter().filter(|limit| !limit.is_obsolete()).map(Limit::of).collect(),
            rehearsals: s.watched.rehearsals.iter().map(Rehearsal::of).collect(),
            channels: s
                .channels
                .as_ref()
                .map(|channels| channels.iter().chain(&s.closing).map(|it| Channel::of(it, &aliases)).collect()),
            payments: s.payments.as_ref().map(|all| all.iter().map(Payment::of).collect()).map_err(Clone::clone),
            takeovers: s.leader.as_ref().map(|leader| takeovers(&leader.takeovers)).map_err(Clone::clone),
            phases: newest.map(phases).unwrap_or_default(),
            alias: info.alias,
            replica: info.replica,
            node_id: info.node_id,
            version: info.version,
        }
    }
}

fn finding(found: &v1::Finding) -> v1::Finding {
    v1::Finding { finding: amounts::grouped(&found.finding), ..found.clone() }
}

fn cards(s: &Snapshot, info: &v1::GetInfoResponse) -> Vec<Card> {
    let card = |name, value: &dyn Display| Card { name, value: value.to_string(), bad: false };
    let mut cards = vec![card("term", &info.term)];
    match &s.leader {
        Ok(leader) if leader.leader.is_empty() => cards.push(card("leader", &"nobody")),
        Ok(leader) => {
            cards.push(card("leader", &leader.leader));
            cards.push(card("leads since", &moment(leader.elect_time.as_ref())));
        }
        Err(_) => cards.push(card("leader", &"unknown: the database is unavailable")),
    }
    if let Some(by) = &s.watched.paused_by {
        cards.push(Card { name: "signing", value: format!("paused by {by}"), bad: true });
    }
    if !info.database_behind.is_empty() {
        cards.push(Card { name: "moves no money", value: info.database_behind.clone(), bad: true });
    }
    if s.leading {
        cards.push(card("block", &info.block_height));
        cards.push(card("peers", &info.peer_count));
        let usable = format!("{} of {}", info.usable_channel_count, info.channel_count);
        cards.push(card("channels usable", &usable));
        if let Some(htlcs) = &s.htlcs {
            cards.push(card("HTLCs in flight", &(htlcs.inbound + htlcs.outbound)));
            if let Some(blocks) = htlcs.nearest_deadline_blocks {
                cards.push(card("nearest deadline", &format!("{blocks} blocks")));
            }
        }
    }
    if let Some(ledger) = s.watched.ledger.as_ref().filter(|ledger| !ledger.accounts.is_empty()) {
        cards.push(match ledger.difference_msat {
            0 => card("ledger", &"no difference"),
            msat => Card { name: "ledger", value: format!("differs by {msat} msat"), bad: true },
        });
        if ledger.paid_twice_count > 0 {
            cards.push(card("invoices paid twice", &ledger.paid_twice_count));
        }
    }
    if let Some(bytes) = s.watched.database_bytes {
        cards.push(card("database", &format!("{} MB", bytes >> 20)));
    }
    if let Some(expire) = s.watched.certificates_expire {
        let days = expire.duration_since(SystemTime::now()).unwrap_or_default().as_secs() / 86_400;
        let value = format!("{days} days");
        cards.push(Card { name: "certificate expires in", value, bad: days < EXPIRES_SOON });
    }
    cards
}

fn is_signing(s: &Snapshot) -> bool {
    s.watched.paused_by.is_none() && !s.watched.parts.iter().any(|part| part.name == "signer" && part.away.is_some())
}

fn balance(balance: &v1::GetBalanceResponse, is_signing: bool) -> Vec<Card> {
    let money = [
        ("total", snapshot::total_sat(balance)),
        ("in channels", balance.lightning_sat),
        ("on chain", balance.onchain_confirmed_sat),
        ("on chain, pending", balance.onchain_pending_sat),
        ("closing", balance.closing_sat),
    ];
    let room = [("can send", balance.lightning_outbound_msat), ("can receive", balance.lightning_inbound_msat)];
    let room = room.map(|(name, msat)| Card {
        name,
        value: grouped(if is_signing { msat / 1000 } else { 0 }),
        bad: !is_signing,
    });
    money.map(|(name, sat)| Card { name, value: grouped(sat), bad: false }).into_iter().chain(room).collect()
}

fn waiting(s: &Snapshot) -> Option<Card> {
    let sat = s.waiting.iter().map(|withdrawal| withdrawal.amount_sat).reduce(i64::saturating_add)?;
    Some(Card { name: "withdrawals that wait", value: grouped(sat), bad: false })
}

fn books(s: &Snapshot) -> Vec<Card> {
    let Some(snapshot::Books { wallet_msat, channels_msat }) = s.books else { return vec![] };
    let total_msat = wallet_msat.saturating_add(channels_msat);
    let sums = [("total in the ledger", total_msat), ("in channels", channels_msat), ("on chain", wallet_msat)];
    sums.map(|(name, msat)| Card { name, value: grouped(msat / 1000), bad: false }).into()
}

fn limits(s: &Snapshot) -> Vec<Card> {
    let Some(limits) = &s.watched.limits else { return vec![] };
    let card = |name, sat: u64, bad| Card { name, value: grouped(signed(sat)), bad };
    let mut cards = Vec::new();
    if let Some(bound_sat) = limits.loss.bound_sat {
        cards.extend([
            card("daily loss limit", bound_sat, false),
            card("loss limit in use", limits.used_sat(), limits.is_nearly_used()),
            card("of that, paid today", limits.loss.lost_today_sat, false),
            card("closing cost", limits.loss.closing_cost_sat(), false),
            card("daily order limits", limits.loss.capped_orders_sat, false),
            card("estimated worst day, with closes and those limits", limits.loss.worst_day_sat, false),
        ]);
    }
    cards.push(card("daily allowance", limits.daily_allowance_sat, false));
    cards.push(card(
        "of that, spent today",
        limits.spent_today_sat,
        limits.spent_today_sat > limits.daily_allowance_sat / 5 * 4,
    ));
    cards
}

impl Limit {
    fn of(limit: &signer::v1::Limit) -> Self {
        let (used, whole) = (signed(limit.used_sat), signed(limit.limit_sat));
        Self {
            name: limit.name.clone(),
            used: grouped(used),
            limit: grouped(whole),
            share: Share { part: used.min(whole), whole },
            renews: limit.renews.clone(),
            set_by: limit.set_by.clone(),
        }
    }
}

impl Rehearsal {
    fn of(rehearsal: &v1::Rehearsal) -> Self {
        let v1::Rehearsal { name, subject, success_time, problem } = rehearsal.clone();
        let succeeded = success_time.map_or_else(|| "not since its start".into(), |time| moment(Some(&time)));
        Self { name, subject, succeeded, problem }
    }
}

impl Channel {
    fn of(channel: &v1::Channel, aliases: &HashMap<&str, &str>) -> Self {
        let (class, state) = match (channel.usable, channel.state()) {
            _ if !channel.refusal.is_empty() => ("bad", "stopped by the signers".into()),
            (true, state) => ("good", state.word()),
            (false, v1::ChannelState::Ready) => ("bad", "peer offline".into()),
            (false, v1::ChannelState::Closed) => {
                ("soft", format!("closing, {} sat to come", grouped(channel.closing_sat)))
            }
            (false, state) => ("soft", state.word()),
        };
        let name = if channel.short_channel_id.is_empty() { &channel.channel_id } else { &channel.short_channel_id };
        let (send, receive) = (channel.outbound_msat / 1000, channel.inbound_msat / 1000);
        Self {
            name: short(name),
            class,
            state,
            send: grouped(send),
            receive: grouped(receive),
            share: Share { part: send, whole: send + receive },
            htlcs: channel.pending_htlc_count,
            capacity: grouped(channel.capacity_sat),
            peer: short(&channel.counterparty),
            alias: aliases.get(channel.counterparty.as_str()).copied().unwrap_or_default().to_owned(),
        }
    }
}

impl Payment {
    fn of(payment: &v1::Payment) -> Self {
        let class = match payment.status() {
            v1::PaymentStatus::Succeeded => "good",
            v1::PaymentStatus::Failed => "bad",
            _ => "soft",
        };
        let status = match (payment.direction(), payment.status()) {
            _ if payment.expired => "expired invoice".into(),
            (v1::PaymentDirection::Inbound, v1::PaymentStatus::Pending) => "unpaid invoice".into(),
            (_, status) => status.word(),
        };
        Self {
            class,
            status,
            direction: payment.direction().word(),
            amount: payment.amount_msat.map(sats).unwrap_or_default(),
            fee: payment.fee_msat.map(sats).unwrap_or_default(),
            changed: moment(payment.update_time.as_ref()),
            id: short(&payment.payment_id),
            why: match payment.obstacle() {
                v1::Obstacle::Unspecified => payment.failure_reason().word(),
                obstacle => obstacle.word(),
            },
        }
    }
}

fn takeovers(all: &[v1::Takeover]) -> Vec<Takeover> {
    let total = |takeover: &v1::Takeover| takeover.phases.values().map(length).sum::<Duration>();
    let latest = &all[..all.len().min(TAKEOVERS)];
    let longest = latest.iter().map(total).max().unwrap_or_default();
    let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    let row = |takeover: &v1::Takeover| Takeover {
        term: takeover.term,
        replica: takeover.replica.clone(),
        took: lasted(total(takeover)),
        share: Share { part: micros(total(takeover)), whole: micros(longest) },
        began: moment(takeover.elect_time.as_ref()),
    };
    latest.iter().map(row).collect()
}

fn phases(takeover: &v1::Takeover) -> Vec<Phase> {
    let mut phases: Vec<_> = takeover.phases.iter().map(|(name, took)| (length(took), name)).collect();
    phases.sort_by(|a, b| b.cmp(a));
    phases.into_iter().map(|(took, name)| Phase { name: name.clone(), took: lasted(took) }).collect()
}

fn length(duration: &prost_types::Duration) -> Duration {
    Duration::try_from(*duration).unwrap_or_default()
}

/// A bar. It is an SVG, because the page's policy forbids inline styles.
struct Share {
    part: i64,
    whole: i64,
}

impl Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const WIDTH: i64 = 120;
        let bar = (i128::from(self.part) * i128::from(WIDTH)).checked_div(self.whole.into()).unwrap_or(0);
        write!(
            f,
            "<svg width=\"{WIDTH}\" height=\"8\" role=\"img\" aria-label=\"{} of {}\"><rect class=\"rest\" width=\"{WIDTH}\" \
             height=\"8\" rx=\"2\"/><rect class=\"bar\" width=\"{bar}\" height=\"8\" rx=\"2\"/></svg>",
            self.part, self.whole
        )
    }
}
