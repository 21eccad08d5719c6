//! charge-lnd, a fee manager. Each run sets the whole policy of both channels, although the leader dies under it.

use std::{env, fs};

use anyhow::{Context, Result};
use holdfast_local::{Probe, process::Launch};
use holdfast_softhsm_tests::{PROMPT, Scene};
use tokio::task::{block_in_place, spawn_blocking};

use crate::gateways::tools::announced;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs charge-lnd: make gateway-test"]
async fn charge_lnd_sets_fees_through_takeovers() -> Result<()> {
    let program = env::var("HOLDFAST_CHARGE_LND").unwrap_or_else(|_| "charge-lnd".into());
    Launch::new(&program, ["--help"]).run().context("put charge-lnd on PATH, or name it in HOLDFAST_CHARGE_LND")?;
    let scene = Scene::start(Scene::builder().admin_gateways()).await?.open_channels().await?;
    let (gateway, to_alice) = (scene.start_gateway("gateway", "").await?, scene.channel_with(scene.alice()).await?);
    let files = [scene.folder().join("charge.config"), scene.folder().join("admin.macaroon"), gateway.certificate()];
    let [config, macaroon, certificate] = files.map(|file| file.display().to_string());
    fs::write(&macaroon, hex::decode(gateway.token("admin", &[])?)?)?;
    let with = |policy: &str| {
        fs::write(&config, format!("[all]\n{policy}\n"))?;
        anyhow::Ok(Launch::new(
            &program,
            ["--grpc", &gateway.address(), "--tlscert", &certificate, "--macaroon", &macaroon, "-c", &config],
        ))
    };

    for ppm in (100_u16..).take(super::kills()?) {
        let max_msat = u32::from(ppm) * 10_000;
        let run = with(&format!(
            "strategy = static\nbase_fee_msat = 7\nfee_ppm = {ppm}\nmin_htlc_msat = 2000\nmax_htlc_msat = {max_msat}"
        ))?;
        let running = spawn_blocking(move || run.run());
        // Every other leader dies between the changes, and the rest before the first call.
        let has_begun = async || {
            let has_begun = scene.channels().await?.iter().any(|it| it.max_forward_msat == i64::from(max_msat));
            Ok(Probe::when(has_begun || ppm % 2 == 1 || running.is_finished(), (), String::new))
        };
        scene.wait_for("the first change", PROMPT, has_begun).await?;
        scene.take_over().await?;
        let printed = running.await??;
        for it in scene.channels().await? {
            let policy = (it.base_fee_msat, it.fee_ppm, it.min_forward_msat, it.max_forward_msat);
            assert_eq!(policy, (7, i32::from(ppm), 2000, i64::from(max_msat)), "{printed}");
        }
        announced(&scene, &to_alice, |it| {
            (it.fees.proportional_millionths, it.htlc_maximum_msat) == (u32::from(ppm), u64::from(max_msat))
        })
        .await?;
    }

    scene.channels_usable(2).await?;
    for (policy, is_enabled) in [
        ("strategy = disable", false),
        ("strategy = onchain_fee\nonchain_fee_btc = 0.01\nchan.max_htlcs_in = 1000\nchan.activity_period = 60", true),
    ] {
        assert_ne!(block_in_place(|| with(policy)?.run())?, "");
        announced(&scene, &to_alice, |it| it.enabled == is_enabled).await?;
        assert_eq!(block_in_place(|| with(policy)?.run())?, "", "a second run finds nothing to change");
    }
    Ok(())
}
