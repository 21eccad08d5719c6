//! The state of an outgoing payment, and when it fails. The state is never stored: [`State::of`] derives it.
//!
//! A payment fails in two steps. First the node *gives it up*, and sends no further part. The first row that fits applies:
//!
//! | state | facts | next | the node gives it up |
//! |---|---|---|---|
//! | `Inherited` | this leader has only read its record | takes another state | never |
//! | `Lost` | lost commits may have paid it | [asks the signers](super::lost) | if they or an operator call it unpaid |
//! | `Routed` | its payer chooses the routes | sends each share once | when its last share has failed |
//! | `Probing` | its probes wait for approval | sends them, or does without | never |
//! | `Failing` | its record has a reason to fail | waits for its last part | already |
//! | `InFlight` | its parts add up to its amount | waits for LDK | if the payee rejects a part, or if LDK gives up |
//! | `AwaitingInvoice` | it has asked an offer's payee | waits for the invoice | at its timeout, or if LDK gives up |
//! | `OpenRefund` | its payee has not come yet | waits for the invoice | if LDK gives up, or has lost it |
//! | `Retrying` | a part or a probe has failed | attempts | like `InFlight`, at its timeout, or by a rule below |
//! | `New` | no part has left | asks the signers, and attempts | only by a rule below |
//!
//! An offer's or a refund's invoice makes its payment `New`, or ends it if the signers refuse. The node also gives up if:
//!
//! - the signers refuse the payment, or its macaroon is revoked while no part is out. [`without_approval`] has the three
//!   refusals that only make it wait.
//! - it is twelve hours old, or signing is still paused at its timeout.
//! - its invoice or offer has expired, or LDK cannot send it.
//! - it has no route, and [`without_route`] expects none.
//!
//! Then it *fails*, and a client may refund it, once no part [is out](is_out) and no lost commit [may have paid it](may_be_paid).
//! Until it fails, a preimage makes it succeed in any state.
//!
//! Two failures need no state: a gateway's call that is [turned away](super::begin) before it has a record, and an attempt
//! whose successor a restore finds in [the signers' journal](super::notes).

use std::time::Duration;

use holdfast_proto::{
    error::Error,
    node::{Word, v1::FailureReason},
    quorum::is_pending,
    rule::Rule,
};
use holdfast_requests::restore::is_guard_behind;
use holdfast_routing::Time;
use lightning::{ln::channelmanager::PaymentId, routing::router::Path};

use super::{
    job::{Job, NotSent},
    record::{Record, Stage},
};
use crate::forwarding::forwards::YOUTH;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How often to ask signers whose guard lacks records. The payment must not fail meanwhile: those records may have paid it.
pub(super) const GUARD_PAUSE: Duration = Duration::from_secs(2);
/// No round begins later, because the signers keep an approval only for a day.
pub(super) const OLDEST: Duration = Duration::from_secs(12 * 3600);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum State {
    Inherited,
    Lost,
    Routed,
    Probing,
    Failing(FailureReason),
    InFlight,
    AwaitingInvoice,
    OpenRefund,
    Retrying,
    New,
}

impl State {
    pub(super) fn of(record: &Record, is_inherited: bool, probes: &[Path]) -> Self {
        let is_covered = || !record.parts.is_empty() && record.in_flight_msat().0 >= record.amount_msat;
        match (&record.job, record.verdict()) {
            _ if is_inherited => Self::Inherited,
            _ if record.may_be_paid => Self::Lost,
            (Job::Routed(_), _) => Self::Routed,
            _ if !probes.is_empty() => Self::Probing,
            (_, Some(reason)) => Self::Failing(reason),
            _ if is_covered() => Self::InFlight,
            _ if record.stage != Stage::Begun => Self::New,
            (Job::RequestInvoice { .. }, None) => Self::AwaitingInvoice,
            (Job::AwaitInvoice, None) => Self::OpenRefund,
            (Job::Send(_), None) => Self::Retrying,
        }
    }
}

/// Decides the step of a payment that is due.
pub(super) fn next(state: State, facts: &Facts) -> Next {
    if state == State::Probing {
        return Next::Probe { may_leave: facts.approval.is_ok() && facts.may_act && facts.signing.is_ok() };
    }
    if let Err(error) = &facts.approval {
        return without_approval(error, facts);
    }
    let is_late = facts.time().left.is_zero();
    let last_obstacle = if facts.lacked_route { FailureReason::NoRoute } else { FailureReason::Timeout };
    match (state, &facts.signing) {
        _ if !facts.may_act => pause(POLL_INTERVAL),
        // The driver has other steps for these.
        (State::Inherited | State::Routed, _) => pause(POLL_INTERVAL),
        // An operator has accepted a loss during its first step. It stays pending, because it may be paid.
        (State::Lost, _) => Next::GiveUp(last_obstacle, None),
        (State::Failing(reason), _) => Next::GiveUp(reason, None),
        (State::InFlight, _) => Next::Wait(Wait::Ldk),
        (State::AwaitingInvoice, _) => Next::GiveUp(FailureReason::NoInvoice, None),
        // An outage is a pause (P7), so a new payment gets one round even if it is late.
        (State::Retrying | State::OpenRefund, _) if is_late => Next::GiveUp(last_obstacle, None),
        _ if facts.age >= OLDEST => Next::GiveUp(last_obstacle, None),
        (_, Err(paused)) if is_late => Next::GiveUp(FailureReason::Refused, Some(paused.clone())),
        (_, Err(_)) => pause(LONGEST_PAUSE),
        _ if facts.peers == Peers::Connecting => pause(Duration::ZERO),
        _ => Next::Attempt,
    }
}

/// Waits for approvers, for a guard that lacks records, or for other payments to leave room at the signers.
fn without_approval(error: &Error, facts: &Facts) -> Next {
    let lacks_room = matches!(error, Error::Refused { rule: Rule::NoRoom, .. });
    if is_pending(error) {
        facts.expired.map_or(Next::Wait(Wait::Approvers), |field| unsendable(NotSent::Expired(field)))
    } else if is_guard_behind(error) {
        pause(GUARD_PAUSE)
    } else if lacks_room && !facts.time().left.is_zero() {
        pause(facts.backoff())
    } else {
        Next::GiveUp(FailureReason::Refused, Some(error.clone()))
    }
}

/// Gives up a payment that no route would help.
pub(super) fn unsendable(why: NotSent) -> Next {
    let reason = if matches!(why, NotSent::Expired(_)) { FailureReason::InvoiceExpired } else { FailureReason::Other };
    Next::GiveUp(reason, Some(why.into()))
}

/// Waits after a fruitless attempt while a route may come. No peer must be able to hold a payment for ever.
///
/// The last two facts take a list of all channels or a search, so they are gathered only if they decide.
pub(super) fn without_route(
    facts: &Facts,
    is_channel_full: bool,
    do_probes_hold_money: impl FnOnce() -> bool,
    needs_absent_peer: impl FnOnce() -> bool,
) -> Next {
    let is_patient = facts.time().is_patient() && !facts.time().left.is_zero();
    if facts.peers == Peers::SomeMayCome && facts.age < facts.timeout.max(YOUTH) {
        pause(facts.backoff())
    } else if is_channel_full && facts.age < facts.timeout {
        Next::Wait(Wait::FullChannel(facts.backoff()))
    } else if do_probes_hold_money() {
        pause(LONGEST_PAUSE)
    } else if (is_patient || !facts.lacked_route) && needs_absent_peer() {
        // Any payment looks once more: a front may have dropped the peer after `peers` was taken.
        if is_patient { Next::Wait(Wait::Network) } else { pause(POLL_INTERVAL) }
    } else {
        Next::GiveUp(FailureReason::NoRoute, None)
    }
}

/// Notes that LDK has no HTLC left under `ldk_id`. Returns the reason if the payment is given up, and has no other part.
pub(super) fn note_ldk_failure(record: &mut Record, ldk_id: PaymentId, why: FailureReason) -> Option<FailureReason> {
    record.parts.retain(|part| part.ldk_id != ldk_id.0);
    // LDK makes no retries, so these reasons end only a round.
    if !matches!((&record.job, why), (Job::Send(_), FailureReason::NoRoute | FailureReason::Timeout)) {
        record.failure.get_or_insert_with(|| why.word());
    }
    record.verdict().filter(|_| record.parts.is_empty())
}

/// Whether a payment can still succeed. LDK looks for a route before it checks for duplicates, so ask it too.
pub(super) fn is_out(record: &Record, is_in_ldk: impl FnOnce() -> bool) -> bool {
    !record.parts.is_empty() || is_in_ldk()
}

/// Whether a payment must stay pending, although no part is out.
pub(super) fn may_be_paid(record: &Record, may_database_be_behind: bool) -> bool {
    record.may_be_paid || may_database_be_behind
}

/// Decides about an approved share. `fits` says that its first channel has room, and that it has not expired.
///
/// A share also fails if the signers refuse it, if signing is paused, if its macaroon is revoked, or if its HTLC fails.
pub(super) fn next_for_share(age: Duration, peers: Peers, is_peer_absent: bool, fits: bool) -> ShareNext {
    match peers {
        Peers::Connecting => ShareNext::Wait,
        Peers::SomeMayCome if is_peer_absent && age < YOUTH => ShareNext::Wait,
        _ if fits && age < OLDEST => ShareNext::Send,
        _ => ShareNext::Fail,
    }
}

/// Whether a share waits in spite of this answer of the signers.
pub(super) fn share_awaits_guard(age: Duration, approval: &Result<(), Error>) -> bool {
    age < OLDEST && approval.as_ref().is_err_and(is_guard_behind)
}

/// Returns the reason with which a routed payment fails after its last share.
pub(super) fn after_last_share(record: &Record, refusal: Option<&Error>) -> FailureReason {
    match (refusal, record.verdict()) {
        (Some(_), _) => FailureReason::Refused,
        (None, Some(FailureReason::Rejected)) => FailureReason::Rejected,
        (None, _) => FailureReason::NoRoute,
    }
}

/// What the driver knows before an attempt.
pub(super) struct Facts {
    /// The answer of the signers, of the macaroon's budget, and of its revocation.
    pub approval: Result<(), Error>,
    /// The field whose invoice or offer has expired while its order waited for approvers.
    pub expired: Option<&'static str>,
    pub age: Duration,
    pub timeout: Duration,
    /// Whether its last search has found no route.
    pub lacked_route: bool,
    /// False during a handover, and while the database may have lost commits.
    pub may_act: bool,
    /// An error while an operator has paused signing.
    pub signing: Result<(), Error>,
    pub peers: Peers,
}

impl Facts {
    pub(super) fn time(&self) -> Time {
        Time { age: self.age, left: self.timeout.min(OLDEST).saturating_sub(self.age) }
    }

    fn backoff(&self) -> Duration {
        (self.age / 4).clamp(POLL_INTERVAL, LONGEST_PAUSE)
    }
}

/// Our peers, after a takeover or the loss of a front.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Peers {
    /// LDK would find no channel, or only the worse ones.
    Connecting,
    SomeMayCome,
    Settled,
}

pub(super) enum Next {
    /// Route and send what the payment lacks, or ask for its invoice.
    Attempt,
    Probe {
        may_leave: bool,
    },
    Wait(Wait),
    /// The first caller hears the error, if there is one.
    GiveUp(FailureReason, Option<Error>),
}

/// What a payment waits for after a step.
pub(super) enum Wait {
    Pause(Duration),
    /// A pause among the stalled payments, if their backlog has room.
    FullChannel(Duration),
    /// The end of a part, or an invoice.
    Ldk,
    /// The signers end this wait. The payment's own time begins afterwards.
    Approvers,
    /// An absent peer, or the results of its probes.
    Network,
    ProbeApproval(Vec<Path>),
    /// The signers must set more of its fee limit aside, because a route has this fee.
    Grant {
        fee_msat: u64,
    },
}

#[derive(Debug, PartialEq)]
pub(super) enum ShareNext {
    Wait,
    Send,
    Fail,
}

pub(super) fn pause(duration: Duration) -> Next {
    Next::Wait(Wait::Pause(duration))
}

#[cfg(test)]
mod tests;
