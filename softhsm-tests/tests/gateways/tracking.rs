//! Tracking denies no payment that is on its way to the leader.

use std::{pin::pin, time::Duration};

use anyhow::Result;
use base64::{Engine, prelude::BASE64_URL_SAFE};
use holdfast_local::{Probe, web};
use holdfast_softhsm_tests::{PROMPT, Scene, rest::Rest};
use ldk_node::lightning_invoice::Bolt11Invoice;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn p2_tracking_waits_for_a_payment_or_a_retry_that_has_no_record_yet() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (rest, invoice) = (Rest::with_role(&gateway, "spend", &[])?, scene.alice().invoice(5000, "tea").await?);
    let hash = BASE64_URL_SAFE.encode(invoice.parse::<Bolt11Invoice>().unwrap().payment_hash());
    let path = format!("/v2/router/track/{hash}");
    let has_calls = async |count| {
        let open = web::metric(&web::get(&gateway.health(), "/metrics").await?.body, "holdfast_gateway_open_calls");
        Ok(Probe::when(open == Some(count), (), || format!("{open:?}")))
    };
    // Bob has no route to alice.
    for (peer, end) in [(scene.bob(), "FAILED"), (scene.alice(), "SUCCEEDED")] {
        let channels = rest.get("/v1/channels").await?["channels"].as_array().unwrap().clone();
        let first = channels.iter().find(|it| it["remote_pubkey"] == peer.node_id().to_string()).unwrap();
        let request = json!({ "payment_request": invoice, "outgoing_chan_ids": [first["chan_id"]] });
        scene.wait_for("all calls to end", PROMPT, async || has_calls(0.0).await).await?;
        let database = scene.postgres().client().await?;
        database.batch_execute("BEGIN; LOCK holdfast.manager IN EXCLUSIVE MODE").await?;
        let track = async {
            scene.wait_for("the call to arrive", PROMPT, async || has_calls(1.0).await).await?;
            let mut tracked = pin!(rest.get(&path));
            let early = tokio::time::timeout(Duration::from_millis(700), &mut tracked).await;
            database.batch_execute("COMMIT").await?;
            assert!(early.is_err(), "{early:?}");
            tracked.await
        };
        let (sent, tracked) = tokio::try_join!(rest.ok("POST /v2/router/send", request), track)?;
        assert_eq!([&sent["result"]["status"], &tracked["result"]["status"]], [end; 2]);
    }
    Ok(())
}
