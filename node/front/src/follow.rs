//! Waits for one replica to lead, and follows it while it does.

use std::{sync::Arc, time::Duration};

use holdfast_ops::outage::Outage;
use holdfast_proto::front::v1::{self, follow_response::Kind};
use holdfast_wire::link::{Call, Link};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{connection, leader::Leader, shared::Shared};

const RETRY: Duration = Duration::from_millis(250);

/// Runs until dropped.
pub async fn follow(shared: Arc<Shared>, link: Arc<dyn Link>) {
    let refusals = Outage::default();
    loop {
        let mut call = link.follow();
        let refused = match call.receive().await.and_then(|response| response.kind) {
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
        if let Some(why) = refused.filter(|_| refusals.failed()) {
            tracing::warn!(why, "cannot follow the leader");
        }
        sleep(RETRY).await;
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
    let drain = async {
        shared.draining.cancelled().await;
        // If the call has ended, `dial` ends too.
        let _ = call.sender.send(v1::FollowRequest { draining: true }).await;
    };
    tokio::select! {
        () = dial => {}
        ((), ()) = futures::future::join(gossip, drain) => {}
    }
}
