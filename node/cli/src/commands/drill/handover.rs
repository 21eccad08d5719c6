//! Hands the lead from replica to replica, until the first one has it again.

use std::time::{Duration, Instant};

use holdfast_proto::node::v1;

use super::{Report, rehearsals::lacks_fronts, until};
use crate::cluster::{Call, Client, Cluster};

/// For a takeover, for peers to reconnect, and for the service manager to start the old leader again.
const PATIENCE: Duration = Duration::from_secs(120);

pub async fn there_and_back(cluster: &Cluster, report: &mut Report) {
    let began = Instant::now();
    let (first, standbys) = match async { Ok((leader(cluster).await?, standbys(cluster).await?)) }.await {
        Ok(found) => found,
        Err(why) => return report.add("handover", "replicas", began, Err(why)),
    };
    if standbys == 0 {
        return report.skip("handover", "there is no standby among the endpoints");
    }
    let mut current = first.clone();
    // Standbys wait in a queue, and each leaves it for a moment every few seconds.
    for _ in 0..3 * (standbys + 1) {
        let (subject, began) = (format!("replica {}", current.replica), Instant::now());
        let next = match hand_over(cluster, &current).await {
            Ok(next) => next,
            Err(why) => return report.add("handover", &subject, began, Err(why)),
        };
        let detail = format!("{} leads, with all {} usable channels", next.replica, next.usable_channel_count);
        report.add("handover", &subject, began, Ok(detail));

        let began = Instant::now();
        let is_back = async || match self::standbys(cluster).await? {
            now if now >= standbys => Ok("it stands by again".into()),
            _ => Err(format!("it has not come back within {PATIENCE:?}: does a service manager restart it?")),
        };
        let back = until(PATIENCE, is_back).await;
        let is_over = back.is_err() || next.replica == first.replica;
        report.add("restart", &subject, began, back);
        if is_over {
            return;
        }
        current = next;
    }
    report
        .skip("handover", &format!("{} keeps the lead: other standbys came before {}", current.replica, first.replica));
}

/// Returns the next leader, once as many channels are usable as before.
async fn hand_over(cluster: &Cluster, from: &v1::GetInfoResponse) -> Result<v1::GetInfoResponse, String> {
    let request = v1::HandoverRequest { term: Some(from.term), force: false };
    let done = cluster.on_leader(Call::Quick(None), async |mut c: Client| c.handover(request).await).await;
    done.map_err(|failure| failure.message)?;
    let resumed = async || match leader(cluster).await? {
        next if next.term <= from.term => Err("it still leads".into()),
        next if next.usable_channel_count < from.usable_channel_count.min(next.channel_count) => Err(format!(
            "{} leads, but only {} of {} channels are usable again",
            next.replica, next.usable_channel_count, from.usable_channel_count
        )),
        next => Ok(next),
    };
    until(PATIENCE, resumed).await.and_then(|next| must_be_successor(from, next))
}

/// If a standby fails in its takeover, another replica wins a later term.
fn must_be_successor(from: &v1::GetInfoResponse, next: v1::GetInfoResponse) -> Result<v1::GetInfoResponse, String> {
    match next.replica != from.replica && next.term == from.term + 1 {
        true => Ok(next),
        false => Err(format!("no standby kept the lead, and now {} has it: see `holdfast leader show`", next.replica)),
    }
}

async fn leader(cluster: &Cluster) -> Result<v1::GetInfoResponse, String> {
    let ask = cluster.on_leader(Call::Quick(None), async |mut c: Client| c.get_info(v1::GetInfoRequest {}).await);
    let info = ask.await.map_err(|failure| failure.message)?;
    if info.leading { Ok(info) } else { Err("no replica leads".into()) }
}

/// How many pass their rehearsal now.
async fn standbys(cluster: &Cluster) -> Result<usize, String> {
    let mut names = std::collections::BTreeSet::new();
    for seen in cluster.look(false).await.map_err(|failure| failure.message)? {
        if seen.answer.as_ref().is_ok_and(|answer| !answer.leader.leading)
            && let Ok(answer) = cluster.diagnose(&seen).await
            && answer.rehearsals.iter().any(|it| it.name == "standby" && it.problem.is_empty())
            && !lacks_fronts(&answer)
        {
            names.insert(answer.replica);
        }
    }
    Ok(names.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_replica_in_the_next_term_is_a_successor() {
        let info = |replica: &str, term| v1::GetInfoResponse { replica: replica.into(), term, ..Default::default() };
        for (replica, term, is_one) in [("b", 8, true), ("a", 8, false), ("a", 9, false), ("c", 9, false)] {
            assert_eq!(must_be_successor(&info("a", 7), info(replica, term)).is_ok(), is_one, "{replica} {term}");
        }
    }
}
