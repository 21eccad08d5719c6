//! Describes the other replicas, the fronts and the servers of both databases, for the status page.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use holdfast_api::{Member, MemberState, Part};
use holdfast_hub::{FrontInfo, FrontState};
use holdfast_signer_client::v1::GetNodeInfoResponse;
use holdfast_store::postgres::{PgServer, ReplicaRow};

/// No configuration lists the replicas and fronts, so one that has died is shown only for this long.
const REMEMBERED: Duration = Duration::from_secs(3600);

/// The machines of one kind that are there, or were until recently.
#[derive(Clone, Debug, Default)]
pub(super) struct Roster(BTreeMap<String, (Member, Instant)>);

impl Roster {
    /// `present` is `None` if this replica cannot see the machines now.
    pub(super) fn note(&mut self, present: Option<Vec<Member>>, now: Instant) {
        // A front that was draining has left on purpose.
        self.0.retain(|_, (member, seen)| {
            member.state != MemberState::Draining && now.duration_since(*seen) < REMEMBERED
        });
        for (member, seen) in self.0.values_mut() {
            member.state = if present.is_some() { MemberState::Down } else { MemberState::Unknown };
            member.detail = format!("last seen {} s ago", now.duration_since(*seen).as_secs());
        }
        self.0.extend(present.into_iter().flatten().map(|member| (member.name.clone(), (member, now))));
    }

    /// Removes machines that have stopped on purpose.
    pub(super) fn forget(&mut self, names: &[String]) {
        self.0.retain(|name, _| !names.contains(name));
    }

    pub(super) fn members(self) -> Vec<Member> {
        self.0.into_values().map(|(member, _)| member).collect()
    }
}

pub(super) fn replicas(others: Vec<ReplicaRow>, leader: Option<&str>) -> Vec<Member> {
    let member = |ReplicaRow { name, can_take_over }| match can_take_over {
        // A leader that has restarted stands by, although the database names it until the next takeover.
        true => Member::new(name, MemberState::Standby, ""),
        false if leader.map(ReplicaRow::shortened) == Some(name.as_str()) => Member::new(name, MemberState::Leader, ""),
        false => Member::new(name, MemberState::NotReady, "it lacks a signer or the chain"),
    };
    others.into_iter().map(member).collect()
}

pub(super) fn front(FrontInfo { name, state, peers }: FrontInfo) -> Member {
    let state = match state {
        FrontState::Connected => MemberState::Up,
        FrontState::Draining => MemberState::Draining,
        FrontState::Cut => MemberState::CutOff,
    };
    Member::new(name, state, format!("peers: {peers}"))
}

/// Describes a server of Postgres by its timeline, which only a primary has, or by why it does not answer.
pub(super) fn server(name: String, timeline: Result<Option<i64>, &String>) -> Member {
    match timeline {
        Ok(Some(_)) => Member::new(name, MemberState::Primary, ""),
        Ok(None) => Member::new(name, MemberState::Standby, ""),
        Err(why) => Member::new(name, MemberState::Down, why),
    }
}

/// `whole` is checked every second, but each of several servers is `examined` only by the doctor.
pub(super) fn postgres(servers: &[PgServer], whole: &Part, examined: Vec<Member>) -> Vec<Member> {
    match servers {
        [only] => vec![Member { name: format!("postgres {only}"), ..Member::from(whole) }],
        _ if whole.away.is_some() || examined.is_empty() => [vec![Member::from(whole)], examined].concat(),
        _ => examined,
    }
}

/// Describes the guard's database, which only the signers reach. A guard in a folder is a part of its signer.
pub(super) fn guard(signers: &[Option<GetNodeInfoResponse>]) -> Vec<Member> {
    let sharing = signers.iter().flatten().filter(|info| info.shared_guard);
    let Some(info) = sharing.min_by_key(|info| !info.not_ready_reason.is_empty()) else { return vec![] };
    let mut all = Vec::new();
    for one in info.setup.iter().flat_map(|setup| &setup.guard_servers) {
        let timeline = if one.problem.is_empty() { Ok(one.timeline) } else { Err(&one.problem) };
        all.push(server(format!("guard {}", one.address), timeline));
    }
    if all.is_empty() {
        let state = if info.not_ready_reason.is_empty() { MemberState::Up } else { MemberState::Unknown };
        all.push(Member::new("guard", state, "the signers' record"));
    }
    all
}

#[cfg(test)]
mod tests {
    use holdfast_postgres::server::Server;
    use holdfast_store::postgres::{PgReader, Reach};

    use super::{MemberState::*, *};

    fn states(members: &[Member]) -> Vec<MemberState> {
        members.iter().map(|member| member.state).collect()
    }

    #[test]
    fn a_machine_that_has_vanished_is_down_until_it_is_forgotten() {
        let mut roster = Roster::default();
        let start = Instant::now();
        for (seconds, present, shown) in [
            (0, Some(vec![Member::new("a", Up, "")]), vec![Up]),
            (1, None, vec![Unknown]),
            (2, Some(vec![]), vec![Down]),
            (3600, Some(vec![]), vec![]),
            (3601, Some(vec![Member::new("a", Draining, "")]), vec![Draining]),
            (3602, Some(vec![]), vec![]),
        ] {
            roster.note(present, start + Duration::from_secs(seconds));
            assert_eq!(states(&roster.clone().members()), shown);
        }
    }

    #[test]
    fn an_outage_of_postgres_shows_before_the_next_examination() {
        let examined = vec![server("a".into(), Ok(Some(1))), server("b".into(), Ok(None))];
        let whole = |away| Part { name: "postgres".into(), away, took: None };
        assert_eq!(states(&postgres(&[], &whole(None), examined.clone())), [Primary, Standby]);
        assert_eq!(states(&postgres(&[], &whole(Some("refused".into())), examined)), [Down, Primary, Standby]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replica_that_has_stopped_on_purpose_is_not_down() {
        let server = Server::quick().await;
        let [ours, stopping, crashing] = [(); 3].map(|()| PgReader::new(server.config()));
        let mut roster = Roster::default();
        let mut look = async || {
            roster.note(Some(replicas(ours.activity("a").await.unwrap().other_replicas, None)), Instant::now());
            roster.forget(&ours.departures().await.unwrap());
            Vec::from_iter(roster.clone().members().into_iter().map(|member| (member.name, member.state)))
        };
        stopping.activity("b").await.unwrap();
        crashing.activity("c").await.unwrap();
        assert_eq!(look().await.len(), 2);

        stopping.announce_departure("b").await.unwrap();
        drop(crashing);
        let only_the_crash_shows = async { while look().await != [("c".to_owned(), Down)] {} };
        tokio::time::timeout(Duration::from_secs(20), only_the_crash_shows).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replicas_see_each_other_through_postgres_even_with_long_names() {
        let server = Server::quick().await;
        let [ours, theirs] = [(); 2].map(|()| PgReader::new(server.config()));
        let name = format!("replicas/{}", "b".repeat(100));
        assert!(theirs.activity(&name).await.unwrap().other_replicas.is_empty());
        for (and_signer, leader, state) in
            [(None, "a", NotReady), (Some(7), "a", Standby), (None, name.as_str(), Leader)]
        {
            theirs.show_reach(Reach { chain: Some(7), and_signer, and_front: None }).await.unwrap();
            let seen = replicas(ours.activity("a").await.unwrap().other_replicas, Some(leader));
            assert_eq!(states(&seen), [state]);
            assert_eq!(seen[0].name, "b".repeat(49));
        }
    }
}
