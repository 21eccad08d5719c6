//! What the clients of a gateway see after the database was restored from an old backup.

use std::fs;

use anyhow::Result;
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number},
};
use serde_json::{Value, json};

use super::tracking::track;

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_restore_repeats_no_number_and_takes_no_revocation_back() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    let kept = events(&scene).await?;
    scene.start_replicas().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (rest, token) = (Rest::with_role(&gateway, "spend", &[])?, gateway.token("read", &[])?);
    let macaroon = String::from_utf8_lossy(&hex::decode(&token)?).into_owned();
    let id = &macaroon[macaroon.find("read-").unwrap()..][.."read-".len() + 12];
    gateway.command(&["token", "revoke", id]).run()?;
    let (invoice, before) = sale(&scene, &rest).await?;
    // Answers when the signer knows how far the database has come.
    scene.ok(&["address"]);
    let lost = events(&scene).await?;

    gateway.stop()?;
    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    gateway.start().await?;
    let is_revoked = async || {
        let list =
            scene.leader().await?.1.list_revoked_tokens(v1::ListRevokedTokensRequest::default()).await?.into_inner();
        Ok(Probe::when(list.token_ids == [id], (), || format!("{list:?}")))
    };
    scene.wait_for("the revocation to return", PROMPT, is_revoked).await?;
    // A gateway on another machine has no copy.
    fs::remove_dir_all(gateway.certificate().with_file_name("revoked"))?;
    gateway.stop()?;
    gateway.start().await?;
    assert_eq!(rest.bearer(&token).call("GET /v1/getinfo", Value::Null).await?.0, 401);

    assert_eq!(rest.call(&track(&invoice), Value::Null).await?.0, 503, "the node cannot know that it is unpaid");
    assert_eq!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"], true);
    let (_, after) = sale(&scene, &rest).await?;
    assert!(after[0] > before[0] && after[1] > before[1], "{after:?} after {before:?}");
    let new = events(&scene).await?.split_off(kept.len());
    assert!(new.first() > lost.last(), "{new:?} after {lost:?}");
    Ok(())
}

/// Pays a new invoice of ours, and returns it with its indexes.
async fn sale(scene: &Scene, rest: &Rest) -> Result<(String, [i64; 2])> {
    let v1::Invoice { invoice, payment_hash, .. } = scene.invoice(5000, "a sale").await?;
    rest.ok("POST /v2/router/send", json!({ "payment_request": invoice, "allow_self_payment": true })).await?;
    let shown = rest.get(&format!("/v1/invoice/{payment_hash}")).await?;
    Ok((invoice, [number(&shown["add_index"]), number(&shown["settle_index"])]))
}

/// Their sequences, which are the cursors and each `webhook-id`.
async fn events(scene: &Scene) -> Result<Vec<i64>> {
    let rows = scene.postgres().client().await?.query("SELECT sequence FROM holdfast.events ORDER BY 1", &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
