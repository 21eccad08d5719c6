//! Asks the node whether it can pay, as a load balancer and an operator would.

use std::time::Duration;

use futures::future::join_all;
use holdfast_local::{Client, web};
use holdfast_proto::node::v1::{DiagnoseRequest, Finding, FindingSeverity};
use holdfast_softhsm_tests::Scene;
use tokio::time::timeout;

/// Whether a replica says that it leads and is ready, and its doctor finds neither an outage nor a wrong clock.
pub async fn claims_to_be_well(scene: &Scene) -> bool {
    let replicas = scene.replicas().iter().enumerate();
    let claims = replicas.map(|(index, replica)| leads_well(replica.health(), scene.operator().replica(index)));
    join_all(claims).await.contains(&true)
}

async fn leads_well(health: String, mut client: Client) -> bool {
    let is_ok = |answer: anyhow::Result<web::Answer>| answer.is_ok_and(|answer| answer.status == 200);
    if !is_ok(web::check(&health, "/leader").await) || !is_ok(web::check(&health, "/readyz").await) {
        return false;
    }
    let explains = |finding: &Finding| finding.severity() == FindingSeverity::Outage || finding.check == "clock";
    let answer = timeout(Duration::from_secs(10), client.diagnose(DiagnoseRequest {})).await;
    matches!(answer, Ok(Ok(answer)) if !answer.get_ref().findings.iter().any(explains))
}
