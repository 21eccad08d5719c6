//! The calls of fee managers, dashboards and wallets, as they send them. The peers and bitcoind are the witnesses.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::hashes::{Hash, sha256};
use futures::{SinkExt, TryStreamExt};
use holdfast_local::{Gateway, Probe};
use holdfast_proto::{node::v1, scid};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use ldk_node::lightning::routing::gossip::{ChannelUpdateInfo, NodeId};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_websockets::{ClientBuilder, Message};

use super::{scopes, tracking::hash};

#[tokio::test(flavor = "multi_thread")]
async fn operators_tools_get_their_calls_and_scopes_keep_clients_apart() -> Result<()> {
    let scene = Scene::start(Scene::builder().admin_gateways()).await?.open_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (admin, reader) = (Rest::with_role(&gateway, "admin", &[])?, Rest::with_role(&gateway, "read", &[])?);
    messages_and_backups_are_verified(&admin).await?;
    an_invoice_has_its_hints_and_its_preimage(&scene, &gateway, &admin).await?;
    an_older_client_pays(&scene, &admin).await?;
    a_websocket_pays(&scene, &gateway).await?;
    scopes::clients_are_kept_apart(&scene, &gateway).await?;
    a_withdrawal_is_labelled_and_bumped(&scene, &admin).await?;
    let check = async || anyhow::Ok(reader.get("/holdfast/v1/ledger/check").await?["compare_time"].take());
    // The leader's own check may fall between two of them.
    let times = [check().await?, check().await?, check().await?];
    assert!(times[0] == times[1] || times[1] == times[2], "a reader has caused each check: {times:?}");
    a_policy_reaches_the_peer_and_outlives_the_leader(&scene, &admin).await?;

    for is_synced in [true, false] {
        let agrees =
            async || Ok(Probe::when(admin.get("/v1/getinfo").await?["synced_to_chain"] == is_synced, (), String::new));
        scene.wait_for(&format!("synced_to_chain to be {is_synced}"), PROMPT, agrees).await?;
        if is_synced { scene.bitcoind().stop()? } else { scene.bitcoind().start().await? }
    }
    Ok(())
}

/// Waits until alice's graph has such a policy of ours.
pub async fn announced(scene: &Scene, channel: &v1::Channel, is_it: impl Fn(&ChannelUpdateInfo) -> bool) -> Result<()> {
    let (id, us) =
        (scid::parse(&channel.short_channel_id).context("no id")?, NodeId::from_pubkey(&scene.node_id().await?));
    let knows = async || {
        let known = scene.alice().node().network_graph().channel(id);
        let policy = known.and_then(|known| if known.node_one == us { known.one_to_two } else { known.two_to_one });
        Ok(Probe::when(policy.as_ref().is_some_and(&is_it), (), || format!("{policy:?}")))
    };
    scene.wait_for("alice to get our policy", PROMPT, knows).await
}

async fn a_policy_reaches_the_peer_and_outlives_the_leader(scene: &Scene, rest: &Rest) -> Result<()> {
    let channel = scene.channel_with(scene.alice()).await?;
    announced(scene, &channel, |it| it.htlc_maximum_msat == channel.max_forward_msat.unsigned_abs()).await?;
    let (txid, index) = channel.funding_outpoint.split_once(':').context("no funding")?;
    let point = json!({ "funding_txid_str": txid, "output_index": index });
    let set = async |ppm: u32, max_msat: i64| {
        let request = json!({ "chan_point": point, "fee_rate_ppm": ppm, "time_lock_delta": 80, "max_htlc_msat": max_msat, "inbound_fee": {} });
        anyhow::Ok(rest.ok("POST /v1/chanpolicy", request).await?["failed_updates"][0]["reason"].clone())
    };
    assert_eq!(set(11, channel.max_forward_msat).await?, Value::Null);
    assert_eq!(set(12, i64::MAX).await?, "UPDATE_FAILURE_INVALID_PARAMETER");
    assert_eq!(scene.channel_with(scene.alice()).await?.fee_ppm, 11);
    assert_eq!(set(11, 5_000_000).await?, Value::Null);
    for (action, is_enabled) in [("DISABLE", false), ("ENABLE", true)] {
        rest.ok("POST /v2/router/updatechanstatus", json!({ "chan_point": point, "action": action })).await?;
        announced(scene, &channel, |it| {
            (it.enabled, it.htlc_maximum_msat, it.cltv_expiry_delta) == (is_enabled, 5_000_000, 80)
        })
        .await?;
        if !is_enabled {
            scene.take_over().await?;
            scene.channels_usable(2).await?;
        }
    }
    Ok(())
}

async fn messages_and_backups_are_verified(rest: &Rest) -> Result<()> {
    let signature = rest.ok("POST /v1/signmessage", json!({ "msg": "aGk=" })).await?["signature"].take();
    for (msg, is_valid) in [("aGk=", true), ("aG8=", false)] {
        let verdict = rest.ok("POST /v1/verifymessage", json!({ "msg": msg, "signature": signature })).await?;
        assert_eq!(verdict["valid"], is_valid);
    }
    let backup = rest.get("/v1/channels/backup").await?["multi_chan_backup"].take();
    let points =
        rest.ok("POST /v1/channels/backup/verify", json!({ "multi_chan_backup": backup })).await?["chan_points"].take();
    let single = rest.get(&format!("/v1/channels/backup/{}", text(&points[1]).replace(':', "/"))).await?;
    let restored =
        rest.ok("POST /v1/channels/backup/restore", json!({ "chan_backups": { "chan_backups": [single] } })).await?;
    assert_eq!(restored["num_restored"], 0, "the node has this channel");
    Ok(())
}

async fn an_invoice_has_its_hints_and_its_preimage(scene: &Scene, gateway: &Gateway, admin: &Rest) -> Result<()> {
    let scoped = |scope| Rest::with_role(gateway, "invoice", &["--preimages", "--scope", scope]);
    let (rest, other) = (scoped("hub")?, scoped("other")?);
    let hop = json!({
        "node_id": scene.bob().node_id().to_string(), "chan_id": "596385002596073472", "fee_base_msat": 1,
        "fee_proportional_millionths": 2, "cltv_expiry_delta": 80
    });
    let hints = json!([{ "hop_hints": [hop] }]);
    let added = rest.ok("POST /v1/invoices", json!({ "value": 5, "route_hints": hints })).await?;
    let hash = hash(text(&added["payment_request"]));
    let open = rest.get(&format!("/v1/invoice/{hash}")).await?;
    assert_eq!(open["route_hints"], hints);
    assert_eq!(sha256::Hash::hash(&BASE64_STANDARD.decode(text(&open["r_preimage"]))?).to_byte_array(), hash.0);
    assert_eq!(other.call(&format!("GET /v1/invoice/{hash}"), Value::Null).await?.0, 404);
    assert_eq!(admin.get(&format!("/v1/invoice/{hash}")).await?["r_preimage"], "");
    let hold = rest.ok("POST /holdfast/v1/invoices", json!({ "hold": true })).await?;
    assert_eq!(rest.get(&format!("/v1/invoice/{}", text(&hold["payment_hash"]))).await?["r_preimage"], "");
    assert_eq!(
        rest.call("POST /v1/invoices", json!({ "route_hints": [{ "hop_hints": vec![hop; 13] }] })).await?.0,
        400
    );
    Ok(())
}

async fn an_older_client_pays(scene: &Scene, rest: &Rest) -> Result<()> {
    let (route, invoice) = ("POST /v1/channels/transactions", scene.alice().invoice(7000, "").await?);
    let request = json!({ "payment_request": invoice, "fee_limit": { "fixed_msat": "100" } });
    let paid = rest.ok(route, request.clone()).await?;
    assert_eq!(
        sha256::Hash::hash(&BASE64_STANDARD.decode(text(&paid["payment_preimage"]))?).to_byte_array(),
        hash(&invoice).0
    );
    assert_eq!(number(&paid["payment_route"]["total_amt_msat"]), 7000);
    assert_eq!(rest.call(route, request).await?.0, 409);
    let unknown = json!({ "dest_string": scene.alice().node_id().to_string(), "amt": 5, "payment_hash_string": "07".repeat(32), "payment_addr": paid["payment_hash"] });
    assert_eq!(rest.ok(route, unknown).await?["payment_error"], "incorrect_payment_details");
    Ok(())
}

async fn a_withdrawal_is_labelled_and_bumped(scene: &Scene, rest: &Rest) -> Result<()> {
    let account = &rest.get("/v2/wallet/accounts").await?["accounts"][0];
    assert!(
        text(&account["extended_public_key"]).starts_with("tpub") && account["derivation_path"] == "m/84'/1'/0'",
        "{account}"
    );
    assert!(number(&rest.get("/v2/wallet/estimatefee/6").await?["sat_per_kw"]) >= 253);
    let request =
        json!({ "addr": scene.alice().new_address().await?.to_string(), "amount": 20_000, "sat_per_vbyte": 2 });
    let txid: bitcoin::Txid = text(&rest.ok("POST /v1/transactions", request).await?["txid"]).parse()?;
    scene.unconfirmed(txid).await?;
    let label = json!({ "txid": BASE64_STANDARD.encode(txid.to_byte_array()), "label": "rent" });
    for status in [200, 409] {
        assert_eq!(rest.call("POST /v2/wallet/tx/label", label.clone()).await?.0, status);
    }
    let bumped = rest
        .ok("POST /v2/wallet/bumpfee", json!({ "outpoint": { "txid_str": txid.to_string() }, "sat_per_vbyte": 9 }))
        .await?;
    let is_replaced = async || {
        let txids = scene.bitcoind().mempool().await?;
        Ok(Probe::when(txids.iter().any(|new| bumped["status"] == format!("replaced by {new}")), (), || {
            bumped.to_string()
        }))
    };
    scene.wait_for("the replacement", PROMPT, is_replaced).await?;
    assert_eq!(scene.ok(&["wallet", "transactions"])["transactions"][0]["label"], "rent");
    Ok(())
}

/// As Zeus does, and as a browser does.
async fn a_websocket_pays(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let token = gateway.token("spend", &[])?;
    for (header, start) in [("grpc-metadata-macaroon", ""), ("sec-websocket-protocol", "Grpc-Metadata-Macaroon+")] {
        let tcp = TcpStream::connect(gateway.address()).await?;
        let tls = gateway.tls("http/1.1")?.connect("localhost".try_into()?, tcp).await?;
        let client = ClientBuilder::new().uri("wss://localhost/v2/router/send?method=POST")?;
        let (mut socket, _) =
            client.add_header(header.parse()?, format!("{start}{token}").parse()?)?.connect_on(tls).await?;
        let request = json!({ "payment_request": scene.alice().invoice(6000, "").await? });
        socket.send(Message::text(request.to_string())).await?;
        for status in ["IN_FLIGHT", "SUCCEEDED"] {
            let message: Value = serde_json::from_slice(socket.try_next().await?.context("closed")?.as_payload())?;
            assert_eq!(message["result"]["status"], status, "{message}");
        }
        assert!(socket.try_next().await?.is_some_and(|message| message.is_close()));
    }
    Ok(())
}
