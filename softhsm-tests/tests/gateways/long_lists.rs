//! LND's lists on a node with a past.

use anyhow::Result;
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{
    PROMPT,
    rest::{Rest, number},
};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn forwards_are_paged_from_the_oldest_and_expired_invoices_are_not_pending() -> Result<()> {
    let node = Deployment::builder().replicas(1).durable(false).start().await?;
    let gateway = node.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    // Each one's fee is its number.
    let forwards = "SET session_replication_role = replica;
        INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat, at)
        SELECT sha256(int4send(n)), sha256('a'), sha256('b'), 1000, n, now() - make_interval(secs => 2600 - n / 3)
        FROM generate_series(1, 2500) AS n";
    node.postgres().administer(forwards).await?;
    let all = |list: &Value, field: &str| Vec::from_iter(list.as_array().unwrap().iter().map(|it| number(&it[field])));
    // The node knows neither channel, so their number is 0.
    for channels in [json!([]), json!(["0"])] {
        for (offset, most, expected) in
            [(0, 0, 1..101), (1100, 1200, 1101..2301), (2490, 50, 2491..2501), (2500, 5, 0..0)]
        {
            let request = json!({ "index_offset": offset, "num_max_events": most, "incoming_chan_ids": channels });
            let page = rest.ok("POST /v1/switch", request).await?;
            let fees = all(&page["forwarding_events"], "fee_msat");
            assert_eq!(number(&page["last_offset_index"]) as usize, offset + fees.len());
            assert_eq!(fees, Vec::from_iter(expected), "from {offset}, of {channels}");
        }
    }
    let of_another = rest.ok("POST /v1/switch", json!({ "outgoing_chan_ids": ["7"] })).await?;
    assert_eq!(of_another["forwarding_events"], json!([]));

    let mut indexes = Vec::new();
    for expiry in [600, 1, 600] {
        indexes
            .push(number(&rest.ok("POST /v1/invoices", json!({ "value": 1, "expiry": expiry })).await?["add_index"]));
    }
    let has_expired = async || {
        let own = rest.get("/holdfast/v1/payments?only_payable=true").await?;
        Ok(Probe::when(all(&own["payments"], "sequence") == [indexes[2], indexes[0]], (), || own.to_string()))
    };
    node.wait_for("the second invoice to expire", PROMPT, has_expired).await?;
    let pending = rest.get("/v1/invoices?pending_only=true").await?;
    assert_eq!(all(&pending["invoices"], "add_index"), [indexes[0], indexes[2]]);
    Ok(())
}
