//! What shops and exchanges need of the node, through the command line. The peers and bitcoind are the witnesses.

use anyhow::{Context, Result, ensure};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use bitcoin::{
    Amount, Txid,
    secp256k1::{Secp256k1, SecretKey},
};
use holdfast_local::Probe;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::outpoint,
    rest::{Rest, number, text},
};
use ldk_node::{
    CustomTlvRecord, Event,
    lightning::util::message_signing,
    lightning_invoice::{Bolt11Invoice, Bolt11InvoiceDescriptionRef},
};
use serde_json::{Value, json};

use crate::gateways::{lnd_fields, secret};

#[tokio::test(flavor = "multi_thread")]
async fn invoices_routes_withdrawals_and_histories_are_as_asked() -> Result<()> {
    let scene = Scene::start(Scene::builder().admin_gateways()).await?.open_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "admin", &[])?;

    let signature = scene.ok(&["sign-message", "this is our node"]);
    assert!(message_signing::verify(b"this is our node", text(&signature["signature"]), &scene.node_id().await?));
    an_invoice_has_the_callers_preimage_and_description_hash(&scene).await?;
    records_travel_both_ways(&scene, &rest).await?;
    a_payment_leaves_through_its_first_channel(&scene, &rest).await?;
    super::routes::clients_choose_their_routes(&scene, &gateway).await?;
    lnd_fields::an_unknown_field_stops_a_payment_but_not_its_repeat(&scene, &gateway).await?;
    lnd_fields::texts_that_other_nodes_refuse_are_neither_written_nor_paid(&rest).await?;
    one_transaction_pays_many(&scene, &rest).await?;
    lnd_fields::young_coins_count_as_unconfirmed(&rest).await?;
    lnd_fields::refused_withdrawals_get_lnds_words(&scene, &rest).await?;
    lnd_fields::only_invoices_of_our_network_are_decoded(&rest).await?;
    lnd_fields::channels_have_aliases_on_request(&scene, &rest).await?;
    refused_channels_get_lnds_words(&scene, &rest).await?;
    the_export_adds_up(&scene).await?;
    a_closed_channel_is_listed(&scene, &rest).await?;
    the_export_adds_up(&scene).await
}

async fn an_invoice_has_the_callers_preimage_and_description_hash(scene: &Scene) -> Result<()> {
    let ((preimage, hash), described) = (secret(), hex::encode(secret().1));
    let flags = ["invoice", "create", "700sat", "--preimage", &hex::encode(preimage), "--description-hash", &described];
    let created = scene.ok(&flags);
    let invoice: Bolt11Invoice = text(&created["invoice"]).parse().unwrap();
    assert_eq!(invoice.payment_hash().to_string(), hex::encode(hash));
    assert!(matches!(invoice.description(), Bolt11InvoiceDescriptionRef::Hash(it) if it.0.to_string() == described));
    // Whoever reads the database before the payment must not learn the preimage.
    let rows = scene.postgres().client().await?.query("SELECT value FROM holdfast.kv", &[]).await?;
    let has = |value: &[u8], part: &[u8]| memchr::memmem::find(value, part).is_some();
    let is_plain = |value: &[u8]| has(value, &preimage) || has(value, hex::encode(preimage).as_bytes());
    assert!(!rows.is_empty() && !rows.iter().any(|row| is_plain(row.get(0))));

    // The next leader must still know where alice is.
    scene.ok(&["peer", "disconnect", &scene.alice().node_id().to_string()]);
    scene.take_over().await?;
    let peers = scene.ok(&["peer", "list"]).to_string();
    assert!(peers.contains(&scene.alice().address()) && !peers.contains(r#""persistent":false"#), "{peers}");
    scene.channels_usable(2).await?;
    scene.settle(scene.bob(), text(&created["invoice"])).await?;
    assert!(scene.fails(&flags).contains("already"));
    Ok(())
}

async fn records_travel_both_ways(scene: &Scene, rest: &Rest) -> Result<()> {
    let (alice, record) = (scene.alice(), CustomTlvRecord { type_num: 7_629_169, value: b"hi".into() });
    scene.ok(&["payment", "keysend", &alice.node_id().to_string(), "800sat", "--record", "7629169=6869"]);
    let has_record = |event: &Event| matches!(event, Event::PaymentReceived { custom_records, .. } if custom_records.contains(&record));
    let arrived = async || Ok(Probe::when(alice.events().iter().any(has_record), (), || "no such event".into()));
    scene.wait_for("alice to get the record", PROMPT, arrived).await?;

    let (payer, ours) = (alice.node().spontaneous_payment(), scene.node_id().await?);
    let records = vec![record, CustomTlvRecord { type_num: 34_349_334, value: b"thanks".into() }];
    let id = tokio::task::block_in_place(|| payer.send_with_custom_tlvs(900_000, ours, None, records))?;
    let is_settled = async || {
        let (status, invoice) = rest.call(&format!("GET /v1/invoice/{}", hex::encode(id.0)), Value::Null).await?;
        // The node knows a keysend only once it has arrived.
        ensure!([200, 404, 503].contains(&status), "{status} {invoice}");
        Ok(Probe::when(invoice["state"] == "SETTLED", invoice.clone(), || invoice.to_string()))
    };
    let invoice = scene.wait_for("alice's keysend", PROMPT, is_settled).await?;
    assert_eq!(invoice["htlcs"][0]["custom_records"], json!({ "7629169": "aGk=", "34349334": "dGhhbmtz" }));
    Ok(())
}

async fn a_payment_leaves_through_its_first_channel(scene: &Scene, rest: &Rest) -> Result<()> {
    let (alice, bob) = (scene.alice(), scene.bob());
    let (to_alice, to_bob) = (scene.channel_with(alice).await?, scene.channel_with(bob).await?);
    let invoice = bob.invoice(5_000_000, "the long way").await?;
    let detour = ["pay", &invoice, "--first-channel", &to_alice.channel_id, "--retry-for", "1s"];
    assert!(!scene.cli(&detour).status.success(), "alice has no channel with bob yet");
    let chan_id = &rest
        .get(&format!("/v1/channels?peer={}", BASE64_URL_SAFE.encode(alice.node_id().serialize())))
        .await?["channels"][0]["chan_id"];
    let free = alice.invoice(1_000_000, "without a fee").await?;
    let to_a_peer = json!({ "payment_request": free, "no_inflight_updates": true });
    let answer = rest.ok("POST /v2/router/send", to_a_peer).await?;
    assert_eq!(&answer["result"]["htlcs"][0]["route"]["hops"][0]["chan_id"], chan_id, "{answer}");
    for (field, value) in [("outgoing_chan_id", chan_id.clone()), ("outgoing_chan_ids", json!([chan_id]))] {
        let request = json!({ "payment_request": invoice, "timeout_seconds": 1, "fee_limit_sat": 50, field: value });
        assert_eq!(rest.ok("POST /v2/router/send", request).await?["result"]["status"], "FAILED", "{field}");
    }

    scene.open_channel_between(alice, bob, 1_000_000).await?;
    let (from, to) = (alice.node_id().to_string(), bob.node_id().to_string());
    let is_paid = async || {
        let output = scene.cli(&detour);
        Ok(Probe::when(output.status.success(), output.stdout, || String::from_utf8_lossy(&output.stderr).into()))
    };
    let paid = scene.wait_for("gossip of the new channel", 3 * PROMPT, is_paid).await?;
    let paid = scene.whole_payment(text(&serde_json::from_slice::<Value>(&paid)?["payment_id"])).await?;
    let hops = &paid.parts.iter().find(|part| part.succeeded).context("no part")?.hops;
    assert_eq!(hops.iter().map(|hop| &hop.node_id).collect::<Vec<_>>(), [&from, &to]);
    let invoice = bob.invoice(1_000_000, "the long way again").await?;
    let request = json!({
        "payment_request": invoice, "fee_limit_sat": 50, "outgoing_chan_ids": [chan_id], "no_inflight_updates": true
    });
    let answer = rest.ok("POST /v2/router/send", request).await?;
    let hops = &answer["result"]["htlcs"][0]["route"]["hops"];
    assert_eq!((&hops[0]["chan_id"], text(&hops[1]["pub_key"])), (chan_id, to.as_str()), "{answer}");

    // The replica knows the preimage, so a rebalance borrows from the allowance.
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "47000sat"]);
    let own = scene.invoice(40_000_000, "rebalancing").await?.invoice;
    let before = scene.channel_with(bob).await?.local_msat;
    let moved = scene.ok(&["pay", &own, "--first-channel", &to_alice.channel_id, "--last-node", &to]);
    assert!(number(&moved["fee_msat"]) > 0, "{moved}");
    let has_moved = async || {
        let now = scene.channel_with(bob).await?.local_msat;
        Ok(Probe::when(now == before + 40_000_000, (), || format!("{now} after {before} in {}", to_bob.channel_id)))
    };
    scene.wait_for("the money to return through bob", PROMPT, has_moved).await?;
    let request = json!({
        "payment_request": scene.invoice(5_000_000, "rebalancing").await?.invoice, "fee_limit_sat": 50,
        "outgoing_chan_ids": [chan_id], "last_hop_pubkey": BASE64_URL_SAFE.encode(bob.node_id().serialize()),
        "allow_self_payment": true, "no_inflight_updates": true,
    });
    let answer = rest.ok("POST /v2/router/send", request).await?;
    let attempt = answer["result"]["htlcs"].as_array().and_then(|all| all.last()).context("no attempt")?;
    let last = attempt["route"]["hops"][2].get("chan_id").with_context(|| format!("no route in {answer}"))?;
    assert_eq!(holdfast_proto::scid::format(number(last).unsigned_abs()), to_bob.short_channel_id);
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "0sat"]);
    Ok(())
}

async fn one_transaction_pays_many(scene: &Scene, rest: &Rest) -> Result<()> {
    let addresses = [scene.alice().new_address().await?, scene.bob().new_address().await?];
    let payouts = [format!("{}=21000sat", addresses[0]), format!("{}=22000sat", addresses[1])];
    let quote = scene.ok(&["wallet", "quote", &payouts[0], &payouts[1]]);
    let (rate, quoted) = (quote["fee_rate_sat_per_vb"].to_string(), number(&quote["fee_sat"]));
    let send =
        ["wallet", "send-many", &payouts[0], &payouts[1], "--fee-rate", &rate, "--label", "=payroll", "--max-fee"];
    assert!(scene.fails(&[&send[..], &["1sat"]].concat()).contains("fee"));
    let sent = scene.ok(&[&send[..], &[&format!("{}sat", 2 * quoted)]].concat());

    let tx = scene.unconfirmed_payment(&addresses[0]).await?;
    assert_eq!(tx.compute_txid(), text(&sent["txid"]).parse::<Txid>()?);
    for (address, sat) in addresses.iter().zip([21_000, 22_000]) {
        let paid: Vec<_> = tx.output.iter().filter(|out| out.script_pubkey == address.script_pubkey()).collect();
        assert_eq!(paid.iter().map(|out| out.value).collect::<Vec<_>>(), [Amount::from_sat(sat)]);
    }
    scene.confirm(&[tx.compute_txid()]).await?;
    let (listed, fee) = (&scene.ok(&["wallet", "transactions"])["transactions"][0], number(&sent["fee_sat"]));
    assert_eq!(
        (&listed["txid"], number(&listed["change_sat"]), text(&listed["label"])),
        (&sent["txid"], -43_000 - fee, "=payroll")
    );
    let lnds = rest.get("/v1/transactions").await?;
    let lnds = &lnds["transactions"][0];
    assert_eq!(lnds["tx_hash"], sent["txid"], "the newest comes first");
    assert_eq!(&rest.get(&format!("/v2/wallet/tx?txid={}", text(&sent["txid"]))).await?, lnds);
    assert_eq!(rest.call(&format!("GET /v2/wallet/tx?txid={}", "ab".repeat(32)), Value::Null).await?.0, 404);
    let best = rest.get("/v2/chainkit/bestblock").await?;
    let mut hash = BASE64_STANDARD.decode(text(&best["block_hash"]))?;
    hash.reverse();
    assert_eq!((hex::encode(hash).as_str(), &best["block_height"]), (text(&lnds["block_hash"]), &lnds["block_height"]));
    let oldest = rest.get("/v1/transactions?max_transactions=1").await?;
    assert!(number(&oldest["transactions"][0]["num_confirmations"]) > 1, "pages begin with the oldest");
    assert_eq!(["amount", "total_fees", "num_confirmations"].map(|key| number(&lnds[key])), [-43_000 - fee, fee, 1]);
    Ok(())
}

/// BTCPay Server compares the end of one text, and the beginning of the other.
async fn refused_channels_get_lnds_words(scene: &Scene, rest: &Rest) -> Result<()> {
    let refusal = async |node_id: String, sat: u64| {
        let request = json!({ "node_pubkey_string": node_id, "local_funding_amount": sat });
        anyhow::Ok(text(&rest.call("POST /v1/channels", request).await?.1["message"]).to_owned())
    };
    let stranger = SecretKey::from_slice(&secret().0)?.public_key(&Secp256k1::new());
    assert_eq!(refusal(stranger.to_string(), 100_000).await?, format!("peer {stranger} is not online"));
    let short = refusal(scene.alice().node_id().to_string(), 16_000_000).await?;
    assert!(short.starts_with("not enough witness outputs"), "{short}");
    Ok(())
}

async fn a_closed_channel_is_listed(scene: &Scene, rest: &Rest) -> Result<()> {
    let channel = scene.channel_with(scene.alice()).await?;
    let route = format!("DELETE /v1/channels/{}", channel.funding_outpoint.replace(':', "/"));
    let mut updates = rest.open(&route, Value::Null).await?;
    assert!(updates.result().await?["close_pending"].is_object());
    let txid =
        scene.unconfirmed_spender("the close", outpoint(&channel.funding_outpoint)?).await?.compute_txid().to_string();
    scene.take_over().await?;
    scene.mine(6).await?;
    assert_eq!(updates.result().await?["chan_close"]["success"], true);

    let closed = &scene.ok(&["channel", "list", "--closed"])["channels"][0];
    assert_eq!(
        ["channel_id", "close_kind", "closing_txid"].map(|key| text(&closed[key])),
        [&channel.channel_id, "cooperative", &txid]
    );
    let lnds = &rest.get("/v1/channels/closed").await?["channels"][0];
    assert_eq!(["close_type", "closing_tx_hash"].map(|key| text(&lnds[key])), ["COOPERATIVE_CLOSE", &txid]);
    assert_eq!(number(&lnds["capacity"]), channel.capacity_sat);
    Ok(())
}

async fn the_export_adds_up(scene: &Scene) -> Result<()> {
    scene.mine_until_swept(1, |balance| balance.closing_sat == 0 && balance.onchain_pending_sat == 0).await?;
    scene.ledger_is_equal().await?;
    let export = String::from_utf8(scene.holdfast(&["ledger", "export"]).output()?.stdout)?;
    let mut rows = export.lines().map(|row| row.split(',').collect::<Vec<_>>());
    let column = rows.next().and_then(|head| head.iter().position(|name| *name == "change_msat")).context("no head")?;
    let sum: i64 = rows.map(|row| row[column].parse::<i64>().unwrap()).sum();
    let in_channels: i64 = scene.channels().await?.iter().map(|channel| channel.local_msat).sum();
    assert_eq!(sum, scene.balance().await?.onchain_confirmed_sat * 1000 + in_channels);
    Ok(())
}
