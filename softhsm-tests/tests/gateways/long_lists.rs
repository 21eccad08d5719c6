//! LND's lists on a node with a past. The gateway asks for what it needs, and does not page through the rest.

use anyhow::Result;
use base64::{Engine, prelude::BASE64_URL_SAFE};
use holdfast_local::{Probe, web};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn forwards_are_paged_from_the_oldest_and_expired_invoices_are_not_pending() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    let calls = async |method: &str| {
        let page = web::get(&scene.leader().await?.0.health(), "/metrics").await?.body;
        let name = format!("holdfast_api_requests_total{{method=\"{method}\",outcome=\"ok\"}}");
        anyhow::Ok(web::metric(&page, &name).unwrap_or(0.0))
    };
    let channel = &rest.get("/holdfast/v1/channels").await?["channels"][0];
    let channels = rest.get("/v1/channels").await?;
    let is_it = |it: &&Value| it["channel_point"] == channel["funding_outpoint"];
    let short_id = &channels["channels"].as_array().unwrap().iter().find(is_it).unwrap()["chan_id"];
    // Each one's fee is its number. The last 500 came in by the channel.
    let forwards = format!(
        "SET session_replication_role = replica;
        INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat, at)
        SELECT sha256(int4send(n)), CASE WHEN n > 2000 THEN decode('{}', 'hex') ELSE sha256('a') END, sha256('b'),
               1000, n, now() - make_interval(secs => 2600 - n / 3)
        FROM generate_series(1, 2500) AS n",
        text(&channel["channel_id"])
    );
    scene.postgres().administer(&forwards).await?;
    let all = |list: &Value, field: &str| Vec::from_iter(list.as_array().unwrap().iter().map(|it| number(&it[field])));
    for (mut request, offset, most, expected, pages) in [
        (json!({}), 0, 0, 1..101, 1.0),
        (json!({}), 1100, 1200, 1101..2301, 2.0),
        (json!({}), 2490, 50, 2491..2501, 1.0),
        (json!({}), 2500, 5, 0..0, 1.0),
        (json!({ "incoming_chan_ids": [short_id, "7"] }), 450, 0, 2451..2501, 1.0),
        (json!({ "outgoing_chan_ids": [short_id] }), 0, 0, 0..0, 1.0),
        (json!({ "incoming_chan_ids": ["7"] }), 0, 0, 0..0, 0.0),
    ] {
        (request["index_offset"], request["num_max_events"]) = (offset.into(), most.into());
        let before = calls("ListForwards").await?;
        let page = rest.ok("POST /v1/switch", request.clone()).await?;
        let fees = all(&page["forwarding_events"], "fee_msat");
        assert_eq!(number(&page["last_offset_index"]) as usize, offset + fees.len());
        assert_eq!((fees, calls("ListForwards").await? - before), (Vec::from_iter(expected), pages), "{request}");
    }
    let older = "SET session_replication_role = replica;
        INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat, at)
        SELECT sha256(int4send(-days)), sha256('a'), sha256('b'), 1000, days * 1000000, now() - make_interval(days => days)
        FROM unnest(ARRAY[3, 20, 40]) AS days";
    scene.postgres().administer(older).await?;
    let report = rest.get("/v1/fees").await?;
    assert_eq!(["day_fee_sum", "week_fee_sum", "month_fee_sum"].map(|sum| number(&report[sum])), [3126, 6126, 26126]);
    let sums = rest.get("/holdfast/v1/forwards?include_totals=true&omit_forwards=true").await?;
    assert_eq!((&sums["forwards"], number(&sums["totals"]["forward_count"])), (&json!([]), 2500));

    // More of them expire than fit a page.
    let mut indexes = Vec::new();
    for expiry in [[600].as_slice(), &[1; 101], &[600]].concat() {
        indexes
            .push(number(&rest.ok("POST /v1/invoices", json!({ "value": 1, "expiry": expiry })).await?["add_index"]));
    }
    let (first, last) = (indexes[0], indexes[102]);
    let have_expired = async || {
        let own = rest.get("/holdfast/v1/payments?only_payable=true").await?;
        Ok(Probe::when(all(&own["payments"], "sequence") == [last, first], (), || own.to_string()))
    };
    scene.wait_for("the invoices in between to expire", PROMPT, have_expired).await?;
    let before = calls("ListPayments").await?;
    let pending = rest.get("/v1/invoices?pending_only=true").await?;
    assert_eq!(all(&pending["invoices"], "add_index"), [first, last]);
    assert_eq!(calls("ListPayments").await? - before, 2.0, "one for the open invoices, and one for the held ones");

    let mut tracked = Vec::new();
    for key in ["a", "b", "c"] {
        let request =
            json!({ "node_id": scene.alice().node_id().to_string(), "amount_msat": 9000, "idempotency_key": key });
        let paid = rest.ok("POST /holdfast/v1/payments/keysend", request).await?;
        scene.whole_payment(text(&paid["payment_id"])).await?;
        let hash = BASE64_URL_SAFE.encode(hex::decode(text(&paid["payment_hash"]))?);
        tracked.push(rest.get(&format!("/v2/router/track/{hash}")).await?["result"].take());
    }
    assert_ne!(number(&tracked[0]["htlcs"][0]["route"]["hops"][0]["chan_id"]), 0);
    let before = [calls("ListPayments").await? + 1.0, calls("GetPayment").await?];
    assert_eq!(
        rest.get("/v1/payments?include_incomplete=true&reversed=true&max_payments=3").await?["payments"],
        json!(tracked)
    );
    assert_eq!([calls("ListPayments").await?, calls("GetPayment").await?], before, "a page with routes is one call");
    Ok(())
}
