//! Input as people paste and type it, through the command line and the API of a whole node.

use holdfast_local::fresh_key;
use holdfast_proto::node::v1::{self, PaymentStatus};
use holdfast_softhsm_tests::Scene;
use ldk_node::lightning_invoice::{Bolt11InvoiceDescription, Description};

pub async fn pasted_payees_are_paid(scene: &Scene) {
    let (_, mut client) = scene.leader().await.unwrap();
    let paid = scene.ok(&["pay", &format!(" LIGHTNING:{}\n", invoice(scene).to_uppercase()), "--amount", "0.00001btc"]);
    assert!(paid["status"] == "succeeded" && paid["amount_msat"] == 1_000_000, "{paid}");

    let address = scene.ok(&["address"])["address"].as_str().unwrap().to_owned();
    let uri = format!("bitcoin:{address}?amount=0.00002&lightning={}", invoice(scene));
    let paid = client.pay_invoice(v1::PayInvoiceRequest { invoice: uri.clone(), ..Default::default() }).await;
    let paid = paid.unwrap().into_inner();
    assert_eq!((paid.status(), paid.amount_msat), (PaymentStatus::Succeeded, Some(2_000_000)));
    // Without the URI's amount, this request would be refused.
    let sent = client
        .send_coins(v1::SendCoinsRequest { address: uri, idempotency_key: fresh_key(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(sent.into_inner().amount_sat, 2000);

    assert!(scene.fails(&["wallet", "send", &address[..address.len() - 1], "2000sat"]).contains("typing mistake"));
    assert!(scene.fails(&["decode", "alice@localhost"]).contains("asks no stranger's server"));
}

pub async fn extreme_values_are_refused_with_a_reason(scene: &Scene) {
    let refusal = scene.fails(&["invoice", "create", "1sat", "--expiry", "366d"]);
    assert!(refusal.contains("the limit is 31536000 s"), "{refusal}");

    let (invoice, node) = (invoice(scene), scene.alice().node().node_id().to_string());
    let address = scene.ok(&["address"])["address"].as_str().unwrap().to_owned();
    let amounts = ["0sat", "21000000btc", "9223372036854775000msat"];
    for (line, values) in [
        ("invoice create X".to_owned(), amounts),
        ("offer create X".into(), amounts),
        (format!("pay {invoice} --wait 0s --amount X"), amounts),
        (format!("payment keysend {node} X --wait 0s"), amounts),
        (format!("graph route {node} X"), amounts),
        (format!("wallet send {address} X"), amounts),
        (format!("wallet send bitcoin:{address}?amount=X"), ["0.00000001", "21000000", "92233720"]),
        (format!("channel open {node} X"), amounts),
        ("offer create 1sat --expiry X".into(), ["0s", "1ms", "36500d"]),
        ("payments --since X".into(), ["0000-01-01", "9999-12-31T23:59:59Z", "36500d"]),
    ] {
        for value in values {
            let line = line.replace('X', value);
            let output = scene.cli(&line.split(' ').collect::<Vec<_>>());
            // Success, a failed payment, wrong data, still under way, or a refusal. Not a bug, a panic or a lost replica.
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(matches!(output.status.code(), Some(0 | 1 | 65 | 75 | 77)), "{line}: {}: {said}", output.status);
            assert!(!said.contains("was lost"), "{line}: {said}");
        }
    }
}

/// Earlier releases stored an offer of any size.
pub async fn an_offer_that_is_too_large_is_still_listed(scene: &Scene, offer_id: &str) {
    assert!(scene.fails(&["offer", "create", "1sat", &"a".repeat(4097)]).contains("at most 4096 bytes"));
    let before = scene.ok(&["offer", "list"]);
    let grow =
        format!("UPDATE holdfast.offers SET description = repeat('a', 5000000) WHERE offer_id = '\\x{offer_id}'");
    scene.postgres().client().await.unwrap().batch_execute(&grow).await.unwrap();

    let (_, mut client) = scene.leader().await.unwrap();
    let (mut request, mut listed) = (v1::ListOffersRequest::default(), Vec::new());
    while listed.is_empty() || !request.page_token.is_empty() {
        let page = client.list_offers(request.clone()).await.unwrap().into_inner();
        listed.extend(page.offers);
        request.page_token = page.next_page_token;
    }
    assert_eq!(listed.len(), before["offers"].as_array().unwrap().len());
    let abridged = format!("{}\u{2026}", "a".repeat(1024));
    assert!(listed.iter().any(|offer| offer.description == abridged));
    assert_eq!(scene.ok(&["offer", "disable", offer_id])["description"], abridged);
}

fn invoice(scene: &Scene) -> String {
    let description = Bolt11InvoiceDescription::Direct(Description::empty());
    scene.alice().node().bolt11_payment().receive_variable_amount(&description, 3600).unwrap().to_string()
}
