//! Judges the servers of the node's database.

use holdfast_doctor::{self as doctor, Check};
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Outage, Risk},
};
use holdfast_store::postgres::{Copies, Refusal, SERVER_CERTIFICATE, ServerFacts};

use super::Answer;

/// A takeover opens about half as many.
const SPARE_CONNECTIONS: i64 = 10;

/// Each payment is a few transactions, and leaves dead rows that later commits must read past.
const OLD_SNAPSHOT: i32 = 10_000;

/// How the primary answers on the connection that the replica keeps open. The doctor waits less long for a new connection
/// than the replica does, so this tells a slow server from one that is down.
pub(super) enum OpenConnection {
    Answers,
    /// It answers too slowly for a takeover, for the given reason.
    Slow(String),
    Fails,
}

pub(super) fn judge(servers: &[Answer<ServerFacts>], open: &OpenConnection, copies: Copies, us: &str) -> Vec<Finding> {
    let primaries =
        || servers.iter().filter_map(|server| server.result.as_ref().ok()).filter(|it| it.timeline.is_some());
    let in_use = primaries().filter(|facts| facts.refusal.is_none()).filter_map(|facts| facts.timeline).max();
    let is_late = |why: &String| why.starts_with(ServerFacts::LATE);
    let is_primary_late = primaries().next().is_none()
        && !matches!(open, OpenConnection::Fails)
        && servers.iter().any(|server| server.result.as_ref().is_err_and(is_late));
    let has_primary = is_primary_late || primaries().next().is_some();
    let mut all = Vec::new();
    for Answer { subject, asked, result } in servers {
        let facts = match result {
            Ok(facts) => facts,
            Err(why) if is_primary_late && is_late(why) => {
                all.push(match open {
                    OpenConnection::Slow(slow) => SLOW_ANSWERS.found(subject, format!("for {us}, {slow}")),
                    _ => SLOW_CONNECTIONS
                        .found(subject, format!("a new connection gets {why}, but open ones to the primary work")),
                });
                continue;
            }
            Err(why) => {
                // Beside a primary, it is a standby. If commits wait for it, another finding says so.
                let severity = if has_primary { Risk } else { Outage };
                let remedy = if why.starts_with(SERVER_CERTIFICATE) { REPLACE_CERTIFICATE } else { DOWN.remedy };
                all.push(Check { severity, remedy, ..DOWN }.found(subject, why));
                continue;
            }
        };
        all.extend(doctor::clock(subject, facts.now, *asked, us));
        all.extend(of_any(facts, subject, copies));
        match facts.refusal {
            _ if facts.timeline.is_none() => {}
            Some(refusal) if in_use.is_none() => all.push(REFUSED.found(subject, format!("for {us}, it {refusal}"))),
            Some(refusal @ Refusal::OtherCluster) => all.push(OTHER_CLUSTER.found(subject, format!("it {refusal}"))),
            None if facts.timeline == in_use => all.extend(of_primary(facts, subject, copies)),
            _ => all.push(OLD_PRIMARY.found(subject, "it accepts writes, but another server was promoted since")),
        }
    }
    if !has_primary && servers.iter().any(|server| server.result.is_ok()) {
        all.push(NO_PRIMARY.found("postgres", "only standbys answer"));
    }
    all
}

/// A standby may be promoted at any time.
fn of_any(facts: &ServerFacts, subject: &str, copies: Copies) -> Vec<Finding> {
    let mut all = Vec::new();
    // A provider's storage may make these settings unnecessary.
    if !facts.survives_power_failure && copies != Copies::Managed {
        all.push(DURABILITY.found(subject, "fsync or full_page_writes is off"));
    }
    if let Some(slot) = &facts.abandoned_slot {
        all.push(SLOT.found(subject, format!("nobody reads the replication slot {slot}")));
    }
    if let Some(pid) = facts.stuck_lock_holder {
        all.push(LOCK.found(subject, format!("its process {pid} hangs, and holds the leader's lock")));
    }
    if facts.free_connections < SPARE_CONNECTIONS {
        all.push(CONNECTIONS.found(subject, format!("free connections: {}", facts.free_connections.max(0))));
    }
    all
}

fn of_primary(facts: &ServerFacts, subject: &str, copies: Copies) -> Vec<Finding> {
    let is_ours = copies != Copies::Managed;
    let encoding = format!("the database's encoding is {}, not UTF8", facts.encoding);
    let rights = format!("the replica's login may not use holdfast.{}", facts.forbidden.as_deref().unwrap_or_default());
    let rows = [
        (facts.forbidden.is_some(), &RIGHTS, rights.as_str()),
        (facts.is_read_only, &READ_ONLY, "it refuses all writes"),
        (is_ours && !facts.waits_for_standby, &COPIES, "it has no synchronous standby"),
        (
            facts.waits_for_standby && facts.connected_standbys == 0,
            &STANDBY,
            "its commits wait, and no standby is connected",
        ),
        (is_ours && !facts.archives, &ARCHIVE, "it does not archive its write-ahead log"),
        (facts.archive_fails, &ARCHIVE, "its last attempt to archive its write-ahead log failed"),
        (is_ours && !facts.has_checksums, &CHECKSUMS, "it has no data checksums"),
        (facts.snapshot_age > OLD_SNAPSHOT, &SNAPSHOT, "a session has held its snapshot for thousands of payments"),
        (facts.cluster.is_none(), &IDENTIFIER, "the replica's login cannot read its system_identifier"),
        (facts.encoding != "UTF8", &ENCODING, encoding.as_str()),
    ];
    rows.into_iter().filter(|(is_so, ..)| *is_so).map(|(_, check, finding)| check.found(subject, finding)).collect()
}

const REPLACE_CERTIFICATE: &str = "correct its certificate or the replica's ca_file, and reload Postgres";
const DOWN: Check = Check {
    name: "postgres-down",
    severity: Outage,
    risk: "payments wait if it is the primary or the last synchronous standby",
    remedy: "check its machine and its log, and restart it",
};
const NO_PRIMARY: Check = Check {
    name: "postgres-primary",
    severity: Outage,
    risk: "payments wait, and no replica can take over",
    remedy: "start the primary. Unless Patroni manages it, you can promote the synchronous standby: docs/how-to/postgres.md",
};
const READ_ONLY: Check = Check {
    name: "postgres-read-only",
    severity: Outage,
    risk: "payments wait, and no replica can take over",
    remedy: "set default_transaction_read_only to off; some providers turn it on when the disk is nearly full",
};
const RIGHTS: Check = Check {
    name: "postgres-rights",
    severity: Risk,
    risk: "this replica stops as soon as it needs that as the leader",
    remedy: "let the login act as the role that owns the database: docs/how-to/postgres.md",
};
const LOCK: Check = Check {
    name: "postgres-lock",
    severity: Risk,
    risk: "no replica can take over",
    remedy: "switch over to a standby of Postgres, or restart this server: docs/how-to/postgres.md",
};
const SLOW_ANSWERS: Check = Check {
    name: "postgres-lock",
    severity: Outage,
    risk: "this replica cannot take over, and may lose the lead",
    remedy: "find the delay in the network, in a proxy or on the server",
};
const OLD_PRIMARY: Check = Check {
    name: "postgres-old-primary",
    severity: Risk,
    risk: "a replica that reaches only this server finds an old database, and cannot lead",
    remedy: "stop it, and make it a standby of the new primary",
};
const REFUSED: Check = Check {
    name: "postgres-refused",
    severity: Outage,
    risk: "this replica cannot commit or take over, because the server may lack commits",
    remedy: "start the newest primary. If you have upgraded or restored this server on purpose, restart the replicas",
};
const OTHER_CLUSTER: Check = Check {
    name: "postgres-other-cluster",
    severity: Risk,
    risk: "a replica that starts may choose this server, and find an old database",
    remedy: "stop it, or remove it from postgres.host",
};
const IDENTIFIER: Check = Check {
    name: "postgres-identifier",
    severity: Note,
    risk: "after pg_upgrade, running replicas may take the server for an old primary",
    remedy: "grant EXECUTE on pg_control_system() to the node's role, or restart the replicas after each pg_upgrade",
};
const STANDBY: Check = Check {
    name: "postgres-standby",
    severity: Outage,
    risk: "payments wait",
    remedy: "start the standby: docs/how-to/postgres.md",
};
const COPIES: Check = Check {
    name: "postgres-copies",
    severity: Risk,
    risk: "if you lose its machine, you lose commits and must close channels",
    remedy: "add a synchronous standby: docs/how-to/postgres.md",
};
const DURABILITY: Check = Check {
    name: "postgres-durability",
    severity: Risk,
    risk: "a power failure can damage the database",
    remedy: "set fsync and full_page_writes to on",
};
const ARCHIVE: Check = Check {
    name: "postgres-archive",
    severity: Risk,
    risk: "if you lose all servers, you must close the channels that are newer than your backup",
    remedy: "set or repair archive_command; the server's log says why it fails: docs/how-to/postgres.md",
};
const SLOT: Check = Check {
    name: "postgres-slot",
    severity: Risk,
    risk: "the write-ahead log grows until the disk is full",
    remedy: "drop the slot, or set max_slot_wal_keep_size",
};
const CONNECTIONS: Check = Check {
    name: "postgres-connections",
    severity: Risk,
    risk: "a failover may find no connection",
    remedy: "raise max_connections, or disconnect other clients",
};
const SLOW_CONNECTIONS: Check = Check {
    name: "postgres-connections",
    severity: Risk,
    risk: "a failover is slow, and fails if a connection takes over 10 s",
    remedy: "check the name server, any proxy, and the server's load and authentication",
};
const SNAPSHOT: Check = Check {
    name: "postgres-snapshot",
    severity: Risk,
    risk: "Postgres cannot remove old rows, so each commit gets slower",
    remedy: "end the session with the oldest backend_xmin in pg_stat_activity, and run reports and dumps on a standby",
};
const CHECKSUMS: Check = Check {
    name: "postgres-checksums",
    severity: Note,
    risk: "a failing disk can change the data unnoticed",
    remedy: "stop the server, and run pg_checksums --enable",
};
const ENCODING: Check = Check {
    name: "postgres-encoding",
    severity: Note,
    risk: "the node refuses idempotency keys with characters that it lacks, and SQL views show those escaped",
    remedy: "dump the database, and restore it into one with UTF8: docs/how-to/postgres.md",
};

#[cfg(test)]
mod tests {
    use super::{
        super::{at_ms, testing::*},
        *,
    };

    fn primary() -> ServerFacts {
        ServerFacts {
            timeline: Some(2),
            cluster: Some(7),
            refusal: None,
            now: at_ms(NOW_MS),
            survives_power_failure: true,
            has_checksums: true,
            waits_for_standby: true,
            connected_standbys: 1,
            archives: true,
            archive_fails: false,
            abandoned_slot: None,
            free_connections: 10,
            is_read_only: false,
            encoding: "UTF8".into(),
            snapshot_age: OLD_SNAPSHOT,
            forbidden: None,
            stuck_lock_holder: None,
        }
    }

    fn found(servers: Vec<Result<ServerFacts, String>>, copies: Copies) -> String {
        checks(&judge(&answers(servers), &OpenConnection::Fails, copies, "us"))
    }

    #[test]
    fn each_fault_of_a_primary_has_its_finding_unless_a_provider_takes_care() {
        type Break = fn(&mut ServerFacts);
        let rows: [(Break, &str, bool); 18] = [
            (|it| it.cluster = None, "postgres-identifier", true),
            (|it| it.refusal = Some(Refusal::OtherCluster), "postgres-refused", true),
            (|it| it.refusal = Some(Refusal::OldPrimary { timeline: 2, newest: 3 }), "postgres-refused", true),
            (|it| it.stuck_lock_holder = Some(7), "postgres-lock", true),
            (|it| it.forbidden = Some("leadership".into()), "postgres-rights", true),
            (|it| it.snapshot_age += 1, "postgres-snapshot", true),
            (|it| it.is_read_only = true, "postgres-read-only", true),
            (|_| {}, "", true),
            (|it| it.now = at_ms(NOW_MS + 11_000), "clock", true),
            (|it| it.survives_power_failure = false, "postgres-durability", false),
            (|it| it.has_checksums = false, "postgres-checksums", false),
            (|it| it.waits_for_standby = false, "postgres-copies", false),
            (|it| it.connected_standbys = 0, "postgres-standby", true),
            (|it| it.archives = false, "postgres-archive", false),
            (|it| it.archive_fails = true, "postgres-archive", true),
            (|it| it.abandoned_slot = Some("old".into()), "postgres-slot", true),
            (|it| it.free_connections = 9, "postgres-connections", true),
            (|it| it.encoding = "LATIN1".into(), "postgres-encoding", true),
        ];
        for (damage, check, also_if_managed) in rows {
            let mut facts = primary();
            damage(&mut facts);
            assert_eq!(found(vec![Ok(facts.clone())], Copies::One), check);
            assert_eq!(found(vec![Ok(facts)], Copies::Managed), if also_if_managed { check } else { "" });
        }
    }

    #[test]
    fn exactly_one_server_must_be_the_primary() {
        let standby = || Ok(ServerFacts { timeline: None, connected_standbys: 0, ..primary() });
        let old = Ok(ServerFacts { timeline: Some(1), connected_standbys: 0, ..primary() });
        let unrelated = Ok(ServerFacts { timeline: Some(9), refusal: Some(Refusal::OtherCluster), ..primary() });
        for (servers, checks) in [
            (vec![unrelated, Ok(primary())], "postgres-other-cluster"),
            (vec![Ok(primary()), standby(), Ok(primary())], ""),
            (vec![old, Ok(primary())], "postgres-old-primary"),
            (vec![Err("refused".into()), standby()], "postgres-down postgres-primary"),
        ] {
            assert_eq!(found(servers, Copies::Standby), checks);
        }
    }

    #[test]
    fn a_late_server_is_not_down_while_it_answers_on_an_open_connection() {
        let late = || Err(format!("{} 3 s", ServerFacts::LATE));
        let standby = Ok(ServerFacts { timeline: None, ..primary() });
        for (servers, open, check, severity) in [
            (vec![late()], OpenConnection::Answers, "postgres-connections", Risk),
            (vec![late(), standby], OpenConnection::Answers, "postgres-connections", Risk),
            (vec![late()], OpenConnection::Slow("it is slow".into()), "postgres-lock", Outage),
            (vec![late()], OpenConnection::Fails, "postgres-down", Outage),
            (vec![late(), Ok(primary())], OpenConnection::Answers, "postgres-down", Risk),
            (vec![Err("refused".into())], OpenConnection::Answers, "postgres-down", Outage),
        ] {
            let found = judge(&answers(servers), &open, Copies::Standby, "us");
            assert_eq!(checks(&found), check);
            assert_eq!(found[0].severity(), severity, "{check}");
        }
    }

    #[test]
    fn a_server_with_an_unusable_certificate_needs_no_restart() {
        let remedy =
            |why: String| judge(&answers(vec![Err(why)]), &OpenConnection::Fails, Copies::One, "us").remove(0).remedy;
        assert_eq!(remedy(format!("{SERVER_CERTIFICATE} has expired")), REPLACE_CERTIFICATE);
        assert_eq!(remedy("refused".into()), DOWN.remedy);
    }

    #[test]
    fn a_dead_standby_is_a_risk_unless_commits_wait_for_it() {
        let beside = |other| {
            let found =
                judge(&answers(vec![Err("refused".into()), Ok(other)]), &OpenConnection::Fails, Copies::Standby, "us");
            found.iter().map(Finding::severity).collect::<Vec<_>>()
        };
        assert_eq!(beside(primary()), [Risk]);
        assert_eq!(beside(ServerFacts { connected_standbys: 0, ..primary() }), [Risk, Outage]);
        assert_eq!(beside(ServerFacts { timeline: None, ..primary() }), [Outage, Outage]);
    }
}
