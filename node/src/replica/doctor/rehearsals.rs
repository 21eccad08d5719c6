//! Judges the dry runs of defences that sleep until a bad day: the signers', and the replica's own.

use std::time::{Duration, SystemTime};

use holdfast_doctor::Check;
use holdfast_proto::node::v1::{ChannelBackup, Finding, FindingSeverity::Risk, Rehearsal};
use holdfast_signer_client::v1::GetNodeInfoResponse as Info;

use super::Answer;

pub(super) const STANDBY: &str = "standby";
pub(super) const EXPORT: &str = "channel-export";
const DAILY_CHECK: &str = "custody-check";

/// One rehearsal, and whether a finding about an outage explains its problem already.
pub(super) struct Attempt {
    pub rehearsal: Rehearsal,
    pub is_explained: bool,
}

/// Why one of the replica's own rehearsals has failed.
pub(super) enum Problem {
    Outage(String),
    Fault(String),
}

impl Attempt {
    /// `earlier` has the time of the last success.
    pub(super) fn own(name: &str, us: &str, result: Result<(), Problem>, earlier: &[Rehearsal]) -> Self {
        let before = earlier.iter().find(|it| it.name == name && it.subject == us).and_then(|it| it.success_time);
        let (success_time, problem, is_explained) = match result {
            Ok(()) => (Some(SystemTime::now().into()), String::new(), false),
            Err(Problem::Outage(why)) => (before, why, true),
            Err(Problem::Fault(why)) => (before, why, false),
        };
        Self { rehearsal: Rehearsal { name: name.into(), subject: us.into(), success_time, problem }, is_explained }
    }

    pub(super) fn of_signers(signers: &[Answer<Info>]) -> Vec<Self> {
        let mut all = Vec::new();
        for Answer { subject, asked, result } in signers {
            let Ok(Info { setup: Some(setup), not_ready_reason, .. }) = result else { continue };
            let is_blind = setup.watchtower.as_ref().is_some_and(|tower| !tower.problem.is_empty());
            for theirs in &setup.rehearsals {
                let success = theirs.success_age_ms.and_then(|ms| asked.after.checked_sub(Duration::from_millis(ms)));
                let rehearsal = Rehearsal {
                    name: theirs.name.clone(),
                    subject: subject.clone(),
                    success_time: success.map(Into::into),
                    problem: theirs.problem.clone(),
                };
                let is_explained = match theirs.name.as_str() {
                    "watchtower" => is_blind,
                    // It runs in a process of its own, which no outage of the signer affects.
                    DAILY_CHECK => false,
                    _ => !not_ready_reason.is_empty(),
                };
                all.push(Self { rehearsal, is_explained });
            }
        }
        all
    }

    pub(super) fn judge(&self) -> Option<Finding> {
        let Rehearsal { name, subject, problem, .. } = &self.rehearsal;
        let check = match name.as_str() {
            _ if problem.is_empty() || self.is_explained => return None,
            "watchtower" => &WATCHTOWER,
            DAILY_CHECK => &UNCHECKED,
            STANDBY => &CANNOT_LEAD,
            EXPORT => &INCOMPLETE,
            _ => &CUSTODY,
        };
        Some(check.found(subject, problem))
    }
}

/// `open` has the ids of the channels that were ready before the export was made.
pub(super) fn check_export(export: &ChannelBackup, open: &[String]) -> Result<(), Problem> {
    let exported: std::collections::HashSet<_> = export.channels.iter().map(|entry| &entry.channel_id).collect();
    match open.iter().find(|id| !exported.contains(id)) {
        Some(id) => Err(Problem::Fault(format!("the export lacks the channel {id}"))),
        None => Ok(()),
    }
}

const WATCHTOWER: Check = Check {
    name: "watchtower-rehearsal",
    severity: Risk,
    risk: "neither the watchtower nor a rescue could close each channel",
    remedy: "for a channel, make a payment through it, which renews its record. For bitcoind, see docs/how-to/bitcoinds.md",
};
const CUSTODY: Check = Check {
    name: "custody-rehearsal",
    severity: Risk,
    risk: "this signer may not start again",
    remedy: "keep it running until `holdfast-signer check` passes on its machine, and then restart it",
};
const CANNOT_LEAD: Check = Check {
    name: "standby-rehearsal",
    severity: Risk,
    risk: "if the leader stops, this replica cannot take over",
    remedy: "do not stop the leader. If the database is damaged, close the channel first: docs/how-to/recover.md",
};
const INCOMPLETE: Check = Check {
    name: "export-rehearsal",
    severity: Risk,
    risk: "if you lose the database, you may not find this channel again",
    remedy: "run `holdfast leader handover`: each new leader writes missing entries",
};
const UNCHECKED: Check = Check {
    name: "custody-check",
    severity: Risk,
    risk: "AWS or Vault may not let this signer start again",
    remedy: "keep it running, remove the cause, and repeat the check: docs/how-to/monitor.md#the-daily-check-of-custody",
};

#[cfg(test)]
mod tests {
    use holdfast_proto::node::v1::ChannelBackupEntry;
    use holdfast_signer_client::v1::{self as signer, Setup, Watchtower};

    use super::{super::testing::*, *};

    fn found(attempts: &[Attempt]) -> String {
        checks(&attempts.iter().filter_map(Attempt::judge).collect::<Vec<_>>())
    }

    #[test]
    fn a_signers_failed_rehearsal_is_a_finding_unless_an_outage_explains_it() {
        for (name, days, problem, outage, check) in [
            ("custody", 0, "", "", ""),
            ("custody", 0, "wrong passphrase", "", "custody-rehearsal"),
            ("aws-custody", 31, "", "", ""),
            ("custody-check", 1, "", "", ""),
            ("custody-check", 1, "Vault is sealed", "", "custody-check"),
            ("watchtower", 1, "no signature", "", "watchtower-rehearsal"),
            ("watchtower", 1, "no bitcoind", "no bitcoind", ""),
        ] {
            let success_age_ms = Some(days * 86_400_000);
            let setup = Setup {
                rehearsals: vec![signer::Rehearsal {
                    name: name.into(),
                    success_age_ms,
                    problem: problem.into(),
                    pending: false,
                }],
                watchtower: Some(Watchtower { problem: outage.into(), ..Default::default() }),
                ..Default::default()
            };
            let signers = answers(vec![Ok(Info { setup: Some(setup), ..Default::default() })]);
            assert_eq!(found(&Attempt::of_signers(&signers)), check, "{name} {days}");
        }
    }

    #[test]
    fn a_replicas_failed_rehearsal_keeps_the_time_of_its_last_success() {
        let earlier = [Attempt::own(STANDBY, "us", Ok(()), &[]).rehearsal];
        for (problem, check) in
            [(Problem::Fault("damaged".into()), "standby-rehearsal"), (Problem::Outage("away".into()), "")]
        {
            let failed = Attempt::own(STANDBY, "us", Err(problem), &earlier);
            assert!(
                failed.rehearsal.success_time.is_some() && failed.rehearsal.success_time == earlier[0].success_time
            );
            assert_eq!(found(&[failed]), check);
        }
    }

    #[test]
    fn the_export_must_have_each_open_channel() {
        let entry = ChannelBackupEntry { channel_id: "aa".into(), ..Default::default() };
        let export = ChannelBackup { channels: vec![entry], ..Default::default() };
        assert!(check_export(&export, &["aa".into()]).is_ok());
        let lacking = check_export(&export, &["aa".into(), "bb".into()]);
        assert_eq!(found(&[Attempt::own(EXPORT, "us", lacking, &[])]), "export-rehearsal");
    }
}
