//! Each node probes a circle through the other, and ignores its policy.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_proto::scid;
use holdfast_softhsm_tests::{
    rest::{Rest, number},
    secret,
};
use serde_json::json;

use super::setting;
use crate::{
    peer::Kind,
    stage::{Side, Stage},
};

const ARRIVED: &str = "INCORRECT_OR_UNKNOWN_PAYMENT_DETAILS";
const REFUSED: &str = "TEMPORARY_CHANNEL_FAILURE";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_enforce_htlc_limits_but_not_disabling() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &[]).await?;
    let gateway = stage.start_gateway("gateway", "").await?;
    let (ours, lnd) = (Rest::with_role(&gateway, "admin", &[])?, Rest::plain(&setting(&stage, "restlisten=")?)?);
    let (to_us, to_lnd) = (stage.open(Side::Theirs).await?, stage.open(Side::Ours).await?);
    for (payer, router, first, second, too_small) in
        [(&lnd, &ours, &to_us, &to_lnd, REFUSED), (&ours, &lnd, &to_lnd, &to_us, "AMOUNT_BELOW_MINIMUM")]
    {
        let (txid, index) = second.funding_outpoint.split_once(':').context("no funding")?;
        let point = json!({ "funding_txid_str": txid, "output_index": index });
        let policy = json!({
            "global": true, "time_lock_delta": 80, "min_htlc_msat": 5000, "min_htlc_msat_specified": true, "max_htlc_msat": 9000
        });
        let unlimited = json!({
            "global": true, "time_lock_delta": 80, "min_htlc_msat": 1000, "min_htlc_msat_specified": true, "max_htlc_msat": 99_000
        });
        for (node, policy) in [(router, policy), (payer, unlimited)] {
            assert_eq!(node.ok("POST /v1/chanpolicy", policy).await?["failed_updates"], json!([]));
        }
        router.ok("POST /v2/router/updatechanstatus", json!({ "chan_point": point, "action": "DISABLE" })).await?;
        stage.take_over().await?;
        let (from, via) = (payer.get("/v1/getinfo").await?, router.get("/v1/getinfo").await?);
        let expiry = number(&from["block_height"]) + 100;
        for (msat, code) in [(4999, too_small), (5000, ARRIVED), (9000, ARRIVED), (9001, REFUSED)] {
            stage.carries(0).await?;
            let mut hops = [(first, &via), (second, &from)].map(|(channel, node)| {
                let id = scid::parse(&channel.short_channel_id).unwrap().to_string();
                json!({ "chan_id": id, "pub_key": node["identity_pubkey"], "amt_to_forward_msat": msat, "expiry": expiry })
            });
            let unknown = BASE64_STANDARD.encode(secret().1);
            hops[1]["mpp_record"] = json!({ "payment_addr": unknown, "total_amt_msat": msat });
            let route = json!({ "total_time_lock": expiry + 80, "total_amt_msat": msat + 2000, "hops": hops });
            let sent =
                payer.ok("POST /v2/router/route/send", json!({ "payment_hash": unknown, "route": route })).await?;
            assert_eq!(sent["failure"]["code"], code, "{sent}");
        }
    }
    stage.ledger_is_equal().await?;
    stage.check_journal(&[])
}
