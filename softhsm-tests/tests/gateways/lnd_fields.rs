//! LND's fields and texts that need the node's own answers. [`node_calls`](super::node_calls) lends its deployment.

use anyhow::{Context, Result};
use bitcoin::{
    bech32::Fe32,
    hashes::{Hash, sha256},
    secp256k1::{Secp256k1, SecretKey},
};
use holdfast_local::Gateway;
use holdfast_proto::{Message, node::v1};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, number, text},
    secret,
};
use ldk_node::lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret, RawTaggedField};
use serde_json::{Value, json};
use tonic::Code;

use super::grpc;

/// Needs a wallet whose newest block has confirmed some, but not all, of its coins.
pub async fn young_coins_count_as_unconfirmed(rest: &Rest) -> Result<()> {
    let sat_in = |list: Value| -> i64 {
        list["utxos"].as_array().into_iter().flatten().map(|coin| number(&coin["amount_sat"])).sum()
    };
    let young_sat = sat_in(rest.get("/v1/utxos?min_confs=1&max_confs=1").await?);
    let old_sat = sat_in(rest.ok("POST /v2/wallet/utxos", json!({ "min_confs": 2 })).await?);
    assert!(young_sat > 0 && old_sat > 0, "{young_sat} {old_sat}");
    for (min_confs, confirmed_sat) in [(0, old_sat + young_sat), (1, old_sat + young_sat), (2, old_sat), (9999, 0)] {
        let balance = rest.get(&format!("/v1/balance/blockchain?min_confs={min_confs}")).await?;
        let figures = ["confirmed_balance", "unconfirmed_balance"].map(|key| number(&balance[key]));
        assert_eq!(figures, [confirmed_sat, old_sat + young_sat - confirmed_sat], "{min_confs}");
    }
    let message = refusal(rest, "GET /v1/utxos?min_confs=1", Value::Null).await?;
    assert_eq!(message, "max confirmations must be >= min confirmations");
    Ok(())
}

/// The gateway recognises these refusals by the node's words, so this fails if those change.
pub async fn refused_withdrawals_get_lnds_words(scene: &Scene, rest: &Rest) -> Result<()> {
    const TOO_POOR: &str = "insufficient funds available to construct transaction";
    let address = scene.alice().new_address().await?.to_string();
    let balance = rest.get("/v1/balance/blockchain").await?;
    let total_sat = number(&balance["total_balance"]);
    for (sat, expected) in [
        (total_sat + 1, TOO_POOR),
        (100, "transaction output is dust"),
        (total_sat - number(&balance["reserved_balance_anchor_chan"]) / 2, "reserved wallet balance invalidated"),
    ] {
        let one = json!({ "addr": address, "amount": sat, "sat_per_vbyte": 2 });
        let many = json!({ "AddrToAmount": { &address: sat }, "sat_per_vbyte": 2 });
        for (route, body) in [
            ("POST /v1/transactions", one),
            ("POST /v1/transactions/many", many),
            (format!("GET /v1/transactions/fee?AddrToAmount[{address}]={sat}").as_str(), Value::Null),
        ] {
            let message = refusal(rest, route, body).await?;
            let is_lnds = if expected == TOO_POOR { message == expected } else { message.starts_with(expected) };
            assert!(is_lnds, "{route} with {sat}: {message}");
        }
    }
    Ok(())
}

pub async fn only_invoices_of_our_network_are_decoded(rest: &Rest) -> Result<()> {
    let key = SecretKey::from_slice(&secret().0)?;
    let path = |currency: Currency| {
        let invoice = InvoiceBuilder::new(currency)
            .description("tea".into())
            .payment_hash(sha256::Hash::hash(b"tea"))
            .payment_secret(PaymentSecret([1; 32]))
            .current_timestamp()
            .min_final_cltv_expiry_delta(144)
            .build_signed(|digest| Secp256k1::new().sign_ecdsa_recoverable(digest, &key));
        format!("/v1/payreq/{}", invoice.unwrap())
    };
    assert_eq!(rest.get(&path(Currency::Regtest)).await?["description"], "tea");
    for currency in [Currency::Bitcoin, Currency::BitcoinTestnet, Currency::Signet, Currency::Simnet] {
        let message = refusal(rest, &format!("GET {}", path(currency)), Value::Null).await?;
        assert_eq!(message, "invoice not for current active network 'regtest'");
    }
    Ok(())
}

pub async fn channels_have_aliases_on_request(scene: &Scene, rest: &Rest) -> Result<()> {
    let alias = async |query: &str| {
        let list = rest.get(&format!("/v1/channels{query}")).await?;
        let is_alices = |channel: &&Value| channel["remote_pubkey"] == scene.alice().node_id().to_string();
        let channel = list["channels"].as_array().into_iter().flatten().find(is_alices).context("no channel")?;
        anyhow::Ok(text(&channel["peer_alias"]).to_owned())
    };
    assert_eq!(alias("").await?, "");
    // Alice decides when she announces her name.
    let found = alias("?peer_alias_lookup=true").await?;
    assert!(found == "alice" || found.starts_with("unable to lookup peer alias"), "{found}");
    Ok(())
}

pub async fn an_unknown_field_stops_a_payment_but_not_its_repeat(scene: &Scene, gateway: &Gateway) -> Result<()> {
    const FIELD_99: &[u8] = &[0x98, 0x06, 1];
    let token = gateway.token("spend", &[])?;
    let invoice = scene.alice().invoice(1_000_000, "from a newer client").await?;
    let pay = async |key: &str, more: &[u8]| {
        let request =
            v1::PayInvoiceRequest { invoice: invoice.clone(), idempotency_key: key.into(), ..Default::default() };
        let request = [&request.encode_to_vec()[..], more].concat();
        grpc::call(gateway, "/holdfast.node.v1.Node/PayInvoice", &token, request).await
    };
    let refused = pay("newer-1", FIELD_99).await?.unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("#99"), "{refused}");
    let paid = v1::Payment::decode(pay("newer-2", &[]).await??)?;
    let repeated = v1::Payment::decode(pay("newer-2", FIELD_99).await??)?;
    assert_eq!((repeated.status(), repeated.preimage), (v1::PaymentStatus::Succeeded, paid.preimage));

    // A string encodes itself as field 1, and LND's `payment_request` is field 5.
    let lnds = [&[5 << 3 | 2][..], &invoice.encode_to_vec()[1..], FIELD_99].concat();
    let repeated = grpc::call(gateway, "/routerrpc.Router/SendPaymentV2", &token, lnds).await?.unwrap_err();
    assert_eq!(repeated.message(), "invoice is already paid");
    Ok(())
}

pub async fn texts_that_other_nodes_refuse_are_neither_written_nor_paid(rest: &Rest) -> Result<()> {
    let key = SecretKey::from_slice(&secret().0)?;
    let mut raw = InvoiceBuilder::new(Currency::Regtest)
        .description("tea".into())
        .amount_milli_satoshis(1000)
        .payment_hash(sha256::Hash::hash(b"two hashes"))
        .payment_secret(PaymentSecret([1; 32]))
        .current_timestamp()
        .build_raw()
        .unwrap();
    raw.data.tagged_fields.push(RawTaggedField::UnknownSemantics(vec![Fe32::P, Fe32::Q, Fe32::P, Fe32::Q]));
    let sign = |digest: &_| Ok::<_, ()>(Secp256k1::new().sign_ecdsa_recoverable(digest, &key));
    let two_hashes = raw.sign(sign).unwrap().to_string();
    let offer = rest.ok("POST /holdfast/v1/offers", json!({ "amount_msat": 1000, "description": "tea" })).await?;
    rest.ok("POST /v1/invoices", json!({ "memo": "two\nlines" })).await?;
    for (route, body, says) in [
        (format!("GET /v1/payreq/{two_hashes}").as_str(), Value::Null, "wrong length"),
        ("POST /v1/channels/transactions", json!({ "payment_request": two_hashes }), "wrong length"),
        ("POST /v1/invoices", json!({ "memo": "a\0" }), "U+0000"),
        ("POST /holdfast/v1/offers", json!({ "description": "two\nlines" }), "U+000A"),
        ("POST /holdfast/v1/payments/offer", json!({ "offer": offer["offer"], "payer_note": "a\0" }), "U+0000"),
    ] {
        let message = refusal(rest, route, body).await?;
        assert!(message.contains(says), "{route}: {message}");
    }
    Ok(())
}

async fn refusal(rest: &Rest, route: &str, body: Value) -> Result<String> {
    let (status, answer) = rest.call(route, body).await?;
    assert_eq!(status, 400, "{route}: {answer}");
    Ok(text(&answer["message"]).to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_reward_is_in_no_balance_and_no_list_until_it_has_matured() -> Result<()> {
    let scene = Scene::start(holdfast_local::Deployment::builder().replicas(1).durable(false)).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    let shown_sat = async || {
        let coins = rest.get("/v1/utxos?min_confs=0&max_confs=9999").await?;
        let listed: i64 = coins["utxos"].as_array().into_iter().flatten().map(|coin| number(&coin["amount_sat"])).sum();
        anyhow::Ok([listed, number(&rest.get("/v1/balance/blockchain").await?["total_balance"])])
    };
    let before = shown_sat().await?;
    let address = rest.get("/v1/newaddress").await?["address"].clone();
    scene.bitcoind().rpc("generatetoaddress", &[json!(1), address]).await?;
    scene.mine(98).await?;
    let reward_sat = scene.balance().await?.onchain_immature_sat;
    assert!(reward_sat > 0);
    assert_eq!(shown_sat().await?, before);
    scene.mine(1).await?;
    assert_eq!(shown_sat().await?, before.map(|sat| sat + reward_sat));
    Ok(())
}
