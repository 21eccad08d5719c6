//! A standby has a copy of the node, and its takeover reads only what has changed.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{Probe, web};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_standby_continues_its_copy_with_the_last_commits() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let ((leader, mut client), standby) = (scene.leader().await?, scene.standby().await?);
    // So that its first round sees everything so far.
    standby.kill()?;
    standby.start().await?;
    let is_warm = async || {
        let warm = web::metric(&web::get(&standby.health(), "/metrics").await?.body, "holdfast_warm");
        Ok(Probe::when(warm == Some(1.0), (), || format!("{warm:?}")))
    };
    scene.wait_for("the standby to read the node", PROMPT, is_warm).await?;

    scene.receive(scene.alice(), 1_000_000).await?;
    let address = client.new_address(v1::NewAddressRequest::default()).await?.into_inner();
    let before = (scene.balances().await?, scene.balance().await?.onchain_confirmed_sat);
    leader.kill()?;
    let (_, mut client) = scene.leader().await?;
    let read = standby.process().logged("its copy of the node lacked", PROMPT).await?;
    assert!(read.contains("monitors=0"), "it has read a whole monitor again: {read}");

    scene.channels_usable(2).await?;
    assert_eq!((scene.balances().await?, scene.balance().await?.onchain_confirmed_sat), before);
    assert_eq!(client.new_address(v1::NewAddressRequest::default()).await?.get_ref().index, address.index + 1);
    scene.settle(scene.bob(), &scene.alice().invoice(1_000_000, "forwarded").await?).await?;
    scene
        .bitcoind()
        .pay(&[(address.address.parse::<bitcoin::Address<_>>()?.assume_checked(), Amount::from_sat(7000))])
        .await?;
    scene.mine(1).await?;
    assert_eq!(scene.balance().await?.onchain_confirmed_sat, before.1 + 7000);
    Ok(())
}
