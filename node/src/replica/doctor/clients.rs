//! Judges the programs that call the leader: gateways, their webhooks, and the programs that screen channels.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use holdfast_doctor::{self as doctor, Check};
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Outage, Risk},
};
use holdfast_requests::gateways::WebhookStatus;

/// A gateway reports its certificate every second.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// A gateway pauses for up to a minute between two attempts to deliver.
const LONGEST_SILENCE: Duration = Duration::from_secs(75);
/// Nothing tells the node that you have removed a gateway or a webhook. After this time, that is the likely cause.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);

/// When the gateways' certificates expire, and when they said so, by the name of their operator.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct GatewayCertificates(BTreeMap<String, (SystemTime, Instant)>);

impl GatewayCertificates {
    /// Several gateways may share a name. The first expiry counts for as long as one of them repeats it.
    pub(in crate::replica) fn hear(&mut self, name: String, expires: SystemTime, now: Instant) {
        if self.0.get(&name).is_none_or(|(known, at)| expires <= *known || now - *at > REPORT_LIFETIME) {
            self.0.insert(name, (expires, now));
        }
    }

    /// A silent gateway still counts, because its expired certificate may be the cause.
    pub(super) fn judge(&self, now: SystemTime) -> Vec<Finding> {
        let recent = self.0.iter().filter(|(_, (_, at))| at.elapsed() < ABANDONED);
        recent
            .filter_map(|(name, (expires, _))| doctor::certificate(&format!("gateway {name}"), *expires, now))
            .collect()
    }
}

/// The event after the webhook's cursor has `waited` so long. That alone is no fault: it may wait for its receipt.
pub(super) fn judge_webhook(webhook: &WebhookStatus, waited: Option<Duration>) -> Option<Finding> {
    let subject = format!("webhook {}", webhook.name);
    if webhook.silence <= LONGEST_SILENCE {
        return Some(FAILING.found(&subject, format!("deliveries keep failing: {}", webhook.problem.as_ref()?)));
    }
    let severity = if waited? < ABANDONED { Risk } else { Note };
    Some(Check { severity, ..UNATTENDED }.found(&subject, "events wait, and no gateway delivers them"))
}

/// What the configuration says about programs that screen channels.
#[derive(Clone, Copy)]
pub(super) enum Screening {
    Unused,
    Expected,
    Required,
}

/// `connected` has each program's name, and whether it is late.
pub(super) fn judge_screeners(connected: &[(String, bool)], screening: Screening) -> Vec<Finding> {
    let check = match (connected, screening) {
        ([], Screening::Required) => Check { severity: Outage, risk: LATE.risk, ..NO_SCREENER },
        ([], Screening::Expected) => NO_SCREENER,
        _ => {
            let late = connected.iter().filter(|(_, is_late)| *is_late);
            let finding = "it has not answered the last request in time";
            return late.map(|(name, _)| LATE.found(&format!("screener {name}"), finding)).collect();
        }
    };
    vec![check.found("screeners", "no program that screens channels is connected")]
}

const FAILING: Check = Check {
    name: "webhook-failing",
    severity: Outage,
    risk: "your program hears of no payments, and events are lost when the node deletes them",
    remedy: "fix the receiver, or the gateways' way to it: docs/how-to/gateway.md",
};
const UNATTENDED: Check = Check {
    name: "webhook-unattended",
    severity: Risk,
    risk: FAILING.risk,
    remedy: "start a gateway that has this webhook. If you have removed the webhook, do nothing",
};
const NO_SCREENER: Check = Check {
    name: "screener-none",
    severity: Risk,
    risk: "the node accepts channels without asking your screener",
    remedy: "start your program, and check its macaroon: docs/how-to/peers.md#screen-new-channels",
};
const LATE: Check = Check {
    name: "screener-late",
    severity: Outage,
    risk: "the node refuses the channels that peers open",
    remedy: "restart your program: docs/how-to/peers.md#screen-new-channels",
};

#[cfg(test)]
mod tests {
    use super::{
        super::{at_ms, testing::*},
        *,
    };

    #[test]
    fn a_webhook_is_found_if_it_fails_or_its_events_have_no_gateway() {
        for (problem, silent_s, waited_h, check, severity) in [
            (None, 3, Some(5), "", None),
            (Some("503"), 60, Some(99), "webhook-failing", Some(Outage)),
            (None, 99, Some(1), "webhook-unattended", Some(Risk)),
            (Some("503"), 99, Some(25), "webhook-unattended", Some(Note)),
            (None, 99, None, "", None),
        ] {
            let silence = Duration::from_secs(silent_s);
            let webhook =
                WebhookStatus { name: "shop".into(), through: None, problem: problem.map(Into::into), silence };
            let found = judge_webhook(&webhook, waited_h.map(|hours| Duration::from_secs(hours * 3600)));
            assert_eq!((checks(found.as_slice()), found.map(|it| it.severity())), (check.into(), severity));
        }
    }

    #[test]
    fn a_missing_screener_is_an_outage_if_channels_need_it() {
        for (is_late, screening, check, severity) in [
            (None, Screening::Unused, "", None),
            (None, Screening::Expected, "screener-none", Some(Risk)),
            (None, Screening::Required, "screener-none", Some(Outage)),
            (Some(false), Screening::Required, "", None),
            (Some(true), Screening::Unused, "screener-late", Some(Outage)),
        ] {
            let found = judge_screeners(is_late.map(|it| ("a".to_owned(), it)).as_slice(), screening);
            assert_eq!((checks(&found), found.first().map(Finding::severity)), (check.into(), severity));
        }
    }

    #[test]
    fn one_gateways_new_certificate_does_not_hide_the_old_one_of_another() {
        let mut certificates = GatewayCertificates::default();
        let start = Instant::now();
        for (second, expires_ms, check) in
            [(0, NOW_MS, "certificate"), (1, 2 * NOW_MS, "certificate"), (11, 2 * NOW_MS, "")]
        {
            certificates.hear("gateway".into(), at_ms(expires_ms), start + Duration::from_secs(second));
            assert_eq!(checks(&certificates.judge(at_ms(NOW_MS))), check);
        }
    }
}
