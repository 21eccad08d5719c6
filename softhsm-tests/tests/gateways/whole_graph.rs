//! `DescribeGraph` for a graph of the main network's size. `make bench ONLY=aged STEPS=readers` times payments beside it.

#[allow(dead_code)]
#[path = "../../../deploy/local/src/bin/holdfast-bench/aged/graph.rs"]
mod generated;

use anyhow::Result;
use futures::future::try_join_all;
use holdfast_local::used::Used;
use holdfast_proto::encoded::Raw;
use holdfast_softhsm_tests::{Scene, rest::Rest};
use hyper::body::Bytes;
use serde_json::json;
use tonic::{Request, client::Grpc};

const NODES: u32 = 17_500;
const CHANNELS: u32 = 51_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make gateway-test"]
async fn four_readers_leave_the_gateway_small() -> Result<()> {
    let scene = Scene::with_channels().await?;
    scene.stop_replicas()?;
    generated::store(&scene, NODES, CHANNELS).await?;
    scene.replicas()[0].start().await?;
    scene.channels_usable(2).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (token, payer) = (gateway.token("read", &[])?, Rest::with_role(&gateway, "spend", &[])?);

    let read = async |is_grpc: bool| {
        let answer: Bytes = if is_grpc {
            let mut grpc = Grpc::new(gateway.connect().await?).max_decoding_message_size(usize::MAX);
            let mut request = Request::new(Bytes::new());
            request.metadata_mut().insert("macaroon", token.parse()?);
            grpc.ready().await?;
            grpc.unary(request, "/lnrpc.Lightning/DescribeGraph".parse()?, Raw).await?.into_inner()
        } else {
            // Not paced: unoptimised, the JSON would take minutes.
            payer.request("GET /v1/graph")?.send().await?.error_for_status()?.bytes().await?
        };
        // The end of each channel's funding output.
        assert!(memchr::memmem::find_iter(&answer, b"00000000:0").count() >= CHANNELS as usize);
        anyhow::Ok(())
    };
    let pay = async {
        let request = json!({ "payment_request": scene.alice().invoice(1000, "").await? });
        payer.ok("POST /v2/router/send", request).await
    };
    // Alone, so that the others' wait for their turns does not include the leader's pages.
    let ((), paid) = tokio::try_join!(read(true), pay)?;
    assert_eq!(paid["result"]["status"], "SUCCEEDED");
    try_join_all([true, true, true, false].map(&read)).await?;
    let peak_mb = Used::by(gateway.process())?.peak_bytes / 1_000_000;
    assert!(peak_mb < 300, "the gateway took {peak_mb} MB");
    Ok(())
}
