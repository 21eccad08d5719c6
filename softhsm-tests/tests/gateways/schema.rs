//! Schemathesis makes up requests from the OpenAPI document, and judges the answers by it.

use std::{fs, path::Path, process::Command};

use anyhow::Result;
use holdfast_softhsm_tests::{Scene, add_to_configuration};

use crate::gateways::REPOSITORY;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: run `make gateway-test`"]
async fn schemathesis_finds_no_server_error() -> Result<()> {
    let program = format!("{}/bin/schemathesis", crate::gateways::installed("python.sh", "schemathesis"));
    let scene = Scene::start(Scene::builder().admin_gateways()).await?.open_channels().await?;
    // It makes up addresses of peers. The node dials only through this proxy, which does not exist.
    let proxy = holdfast_local::ports::Port::lease()?;
    for replica in scene.replicas() {
        add_to_configuration(
            replica.configuration(),
            &format!("[tor]\nsocks = '{}'\nmode = 'all'\n", proxy.address()),
        )?;
    }
    scene.restart_replicas().await?;
    for peer in scene.counterparties() {
        peer.connect(scene.node_id().await?, &scene.leader().await?.0.peer_address()).await?;
    }
    scene.channels_usable(2).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let settings = format!(
        "base-url = 'https://{}'\ntls-verify = '{}'\nheaders = {{ Authorization = 'Bearer {}' }}\n",
        gateway.address(),
        gateway.certificate().display(),
        gateway.token("admin", &[])?
    );
    // It would pass the node its own refunds and offers, and each such call waits for a payment that never comes.
    let no_reuse = "[[operations]]\ninclude-operation-id-regex = '^(ClaimRefund|Pay)'\n\
        phases.fuzzing.extra-data-sources.responses = false\n";
    fs::write(scene.folder().join("schemathesis.toml"), settings + no_reuse)?;
    let mut run = Command::new(program);
    run.current_dir(scene.folder()).arg("run").arg(Path::new(REPOSITORY).join("docs/reference/openapi.json"));
    run.args(["--checks", "not_a_server_error,response_schema_conformance,status_code_conformance"]);
    // A stream has no end, and a handover ends a replica.
    run.args([
        "--exclude-operation-id-regex",
        "WatchEvents|Handover",
        "--phases",
        "coverage,fuzzing",
        "--continue-on-failure",
    ]);
    run.args(["--seed", "1", "--max-examples", "50", "--request-timeout", "90", "--suppress-health-check", "all"]);
    assert!(tokio::task::block_in_place(|| run.status())?.success());
    Ok(())
}
