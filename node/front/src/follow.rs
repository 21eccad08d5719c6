//! Waits for one replica to lead, and follows it while it does.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use holdfast_ops::outage::Outage;
use holdfast_proto::front::v1::{self, follow_response::Kind};
use holdfast_wire::link::{Call, Link};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{connection, leader::Leader, shared::Shared};

const RETRY: Duration = Duration::from_millis(250);
/// The certificate may be renewed while the call lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the replica is `gone`. A leader is followed for as long as it leads, because DNS may drop it earlier.
pub async fn follow(shared: Arc<Shared>, link: Arc<dyn Link>, gone: CancellationToken) {
    let refusals = Outage::default();
    while !gone.is_cancelled() {
        let mut call = link.follow();
        let response = gone.run_until_cancelled(call.receive()).await.flatten().unwrap_or_default();
        let is_twin = response.twin();
        let refused = match response.kind {
            Some(Kind::Leading(leading)) if leading.only_tor && !shared.outbound.is_only_tor() => {
                Some("the node dials only through Tor: copy [tor] from node.toml to this front".into())
            }
            Some(Kind::Leading(leading)) if shared.graph.belongs_to(&leading) => {
                let leader = Leader { term: leading.term, link: link.clone(), lost: CancellationToken::new() };
                if shared.leaders.propose(&leader) {
                    refusals.over();
                    tracing::info!(term = leader.term, "the front follows a leader");
                    leader.lost.run_until_cancelled(obey(&shared, &leader, &mut call)).await;
                    shared.leaders.lose(&leader);
                    tracing::info!(term = leader.term, "the front has lost its leader");
                }
                None
            }
            Some(Kind::Leading(_)) => Some("it runs another node: list only the replicas of one node".into()),
            Some(Kind::Refused(why)) => Some(why),
            Some(Kind::Dial(_)) | None => None,
        };
        drop(call);
        sleep(RETRY).await;
        match refused {
            // Two addresses may lead to one replica, which admits only the first call.
            Some(_) if is_twin && shared.leaders.term().is_some() => shared.leaders.until_none().await,
            Some(why) if refusals.failed() => tracing::warn!(why, "cannot follow the leader"),
            _ => {}
        }
    }
}

async fn obey(shared: &Arc<Shared>, leader: &Leader, call: &mut Call<v1::FollowRequest, v1::FollowResponse>) {
    let dial = async {
        while let Some(response) = call.receiver.recv().await {
            if let Some(Kind::Dial(dial)) = response.kind {
                shared.spawn(connection::outbound(shared.clone(), leader.clone(), dial));
            }
        }
    };
    let gossip = async {
        loop {
            shared.graph.exchange(leader.link.gossip()).await;
            sleep(RETRY).await;
        }
    };
    let report = async {
        loop {
            let draining = shared.draining.is_cancelled();
            let expires = leader.link.certificate_expires().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            let certificate_expires_s = expires.and_then(|time| time.as_secs().try_into().ok());
            let setting_hashes = shared.fingerprints.get().cloned().unwrap_or_default().0.into_iter().collect();
            // If the call has ended, `dial` ends too.
            let _ = call.sender.send(v1::FollowRequest { draining, certificate_expires_s, setting_hashes }).await;
            if draining {
                return;
            }
            shared.draining.run_until_cancelled(sleep(REPORT_INTERVAL)).await;
        }
    };
    tokio::select! {
        () = dial => {}
        ((), ()) = futures::future::join(gossip, report) => {}
    }
}
