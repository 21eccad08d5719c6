//! Streams go on through a takeover, and resume after a gateway's end.

use anyhow::{Context, Result};
use futures::future::try_join_all;
use holdfast_softhsm_tests::{
    Scene,
    rest::{Lines, Rest, number, text, until_state},
};
use serde_json::{Value, json};

/// The next payment that has succeeded, and its event's cursor.
async fn succeeded(events: &mut Lines) -> Result<(i64, String)> {
    loop {
        let data = events.data().await?;
        if data["event"]["kind"] == "EVENT_KIND_PAYMENT_SUCCEEDED" {
            return Ok((number(&data["event"]["payment"]["amount_msat"]), text(&data["cursor"]).to_owned()));
        }
    }
}

/// The gateway looks the invoices of a burst up concurrently, in groups that are smaller than this burst.
#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_invoices_comes_whole_and_in_order() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "invoice", &[])?;
    let add = async |sat: i64| rest.ok("POST /v1/invoices", json!({ "value": sat })).await;
    let route = format!("GET /v1/invoices/subscribe?add_index={}", text(&add(1).await?["add_index"]));
    // The stream's head comes with its first message.
    add(2).await?;
    let mut invoices = rest.open(&route, Value::Null).await?;
    assert_eq!(number(&invoices.result().await?["value"]), 2);

    let mut burst = try_join_all((1000..1100).map(add)).await?;
    burst.sort_by_key(|invoice| number(&invoice["add_index"]));
    for invoice in burst {
        assert_eq!(invoices.result().await?["payment_request"], invoice["payment_request"]);
    }
    Ok(())
}

pub async fn miss_nothing(scene: &Scene) -> Result<()> {
    let gateway = scene.start_gateway("gateway-streams", "").await?;
    let rest = Rest::with_role(&gateway, "invoice", &[])?;
    let add = async |sat: i64| rest.ok("POST /v1/invoices", json!({ "value": sat })).await;
    let (first, second, third) = (add(1001).await?, add(1002).await?, add(1003).await?);
    let pay = async |invoice: &Value| {
        scene.channels_usable(2).await?;
        scene.settle(scene.bob(), text(&invoice["payment_request"])).await
    };

    // The stream's head comes with its first message.
    let route = format!("GET /v1/invoices/subscribe?add_index={}", text(&first["add_index"]));
    let mut invoices = rest.open(&route, Value::Null).await?;
    assert_eq!([invoices.result().await?, invoices.result().await?].map(|it| number(&it["value"])), [1002, 1003]);
    let mut events = rest.open("GET /holdfast/v1/events?topics=EVENT_TOPIC_PAYMENT", Value::Null).await?;
    scene.take_over().await?;
    pay(&third).await?;
    let (last, (amount_msat, cursor)) = (until_state(&mut invoices, "SETTLED").await?, succeeded(&mut events).await?);
    assert_eq!((&last["r_hash"], amount_msat), (&third["r_hash"], 1_003_000));

    gateway.process().kill()?;
    pay(&second).await?;
    pay(&first).await?;
    gateway.start().await?;
    let route = format!("GET /v1/invoices/subscribe?settle_index={}", text(&last["settle_index"]));
    let mut invoices = rest.open(&route, Value::Null).await?;
    let reader = Rest::with_role(&gateway, "read", &[])?;
    let mut events = Lines::of(reader.request("GET /holdfast/v1/events")?.header("last-event-id", cursor)).await?;
    for sat in [1002, 1001] {
        assert_eq!(number(&until_state(&mut invoices, "SETTLED").await?["amt_paid_sat"]), sat);
        assert_eq!(succeeded(&mut events).await?.0, sat * 1000);
    }

    // Open streams do not hold up a gateway's end, and tell their clients to try again.
    gateway.stop()?;
    let line = invoices.next().await?.context("no error")?;
    assert_eq!(serde_json::from_str::<Value>(&line)?["error"]["code"], 14, "{line}");
    Ok(())
}
