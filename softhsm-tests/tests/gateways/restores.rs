//! What the clients of a gateway see after the database was restored from an old backup.

use std::{fs, time::Duration};

use anyhow::Result;
use bitcoin::{Address, Amount};
use holdfast_local::{Deployment, Probe, fresh_key};
use holdfast_proto::node::{duration, v1};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::{Held, outpoint, output_of},
    rest::{Lines, Rest, number, text, until_state},
    secret,
};
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tonic::Code;

use super::tracking::track;

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_restore_repeats_no_number_and_takes_no_revocation_back() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    let kept = events(&scene).await?;
    scene.start_replicas().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (rest, token) = (Rest::with_role(&gateway, "spend", &[])?, gateway.token("read", &[])?);
    let macaroon = String::from_utf8_lossy(&hex::decode(&token)?).into_owned();
    let id = &macaroon[macaroon.find("read-").unwrap()..][.."read-".len() + 12];
    gateway.command(&["token", "revoke", id]).run()?;
    let (invoice, before) = sale(&scene, &rest).await?;
    // Answers when the signer knows how far the database has come.
    scene.ok(&["address"]);
    let lost = events(&scene).await?;

    gateway.stop()?;
    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    gateway.start().await?;
    let is_revoked = async || {
        let list =
            scene.leader().await?.1.list_revoked_tokens(v1::ListRevokedTokensRequest::default()).await?.into_inner();
        Ok(Probe::when(list.token_ids == [id], (), || format!("{list:?}")))
    };
    scene.wait_for("the revocation to return", PROMPT, is_revoked).await?;
    // A gateway on another machine has no copy.
    fs::remove_dir_all(gateway.certificate().with_file_name("revoked"))?;
    gateway.stop()?;
    gateway.start().await?;
    assert_eq!(rest.bearer(&token).call("GET /v1/getinfo", Value::Null).await?.0, 401);

    assert_eq!(rest.call(&track(&invoice), Value::Null).await?.0, 503, "the node cannot know that it is unpaid");
    assert_eq!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"], true);
    let (_, after) = sale(&scene, &rest).await?;
    assert!(after[0] > before[0] && after[1] > before[1], "{after:?} after {before:?}");
    // The backup is older than the client's macaroon, so only its calls can have brought it back into the list.
    let is_listed = async || {
        let list = gateway.command(&["token", "list"]).run()?;
        Ok(Probe::when(list.contains("\nspend-"), (), || list.clone()))
    };
    scene.wait_for("the macaroon to be listed again", PROMPT, is_listed).await?;
    let new = events(&scene).await?.split_off(kept.len());
    assert!(new.first() > lost.last(), "{new:?} after {lost:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_restore_denies_nothing_that_was_paid_and_an_operator_decides_the_rest() -> Result<()> {
    use v1::PaymentStatus::{Failed, Held, Pending, Succeeded};

    let scene = Scene::start(Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_from(alice, 2_000_000).await?;
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "10000sat"]);
    let kept = scene.invoice(100_000_000, "in the backup").await?;
    let retried = alice.invoice(4_000_000, "fails until we have a balance").await?;
    scene.fails(&["pay", &retried]);
    let failure = scene.payments().await?.remove(0);
    assert_eq!(failure.status(), Failed);
    let [preimage, returned] = <[_; 2]>::from(secret()).map(hex::encode);
    let hold = v1::CreateInvoiceRequest {
        amount_msat: Some(30_000_000),
        payment_hash: returned.clone(),
        hold: true,
        ..Default::default()
    };
    alice.pay(&scene.leader().await?.1.create_invoice(hold).await?.into_inner().invoice).await?;
    let is_held = async || Ok(Probe::when(scene.payments().await?[0].status() == Held, (), String::new));
    scene.wait_for("the payment to be held", PROMPT, is_held).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    scene.channels_usable(1).await?;

    let look_up = async |payment_id: &str, key: &str| {
        let request =
            v1::GetPaymentRequest { payment_id: payment_id.into(), idempotency_key: key.into(), ..Default::default() };
        let answer = scene.leader().await?.1.get_payment(request).await;
        anyhow::Ok(answer.map(|it| it.into_inner().status()).map_err(|status| status.code()))
    };
    let without_order = async |key: &str, wait: Duration| {
        let request = v1::SendKeysendRequest {
            node_id: alice.node_id().to_string(),
            amount_msat: 1_000_000,
            idempotency_key: key.into(),
            wait: Some(duration(wait)),
            ..Default::default()
        };
        anyhow::Ok(scene.leader().await?.1.send_keysend(request).await?.into_inner())
    };
    scene.ok(&["invoice", "cancel", &returned]);
    let forgotten = scene.invoice(2_000_000, "after the backup").await?;
    for deposit in [&kept, &forgotten] {
        scene.settle(alice, &deposit.invoice).await?;
    }
    scene.in_flight(0).await?;
    let unordered = without_order("unordered", PROMPT).await?;
    let invoice = alice.invoice(3_000_000, "ordered").await?;
    let pay = ["pay", &invoice, "--idempotency-key", "ordered"];
    let paid = scene.ok(&pay);
    let retry = ["pay", &retried, "--idempotency-key", "retry"];
    let paid_by_retry = scene.ok(&retry);
    let address = alice.new_address().await?.to_string();
    let send = ["wallet", "send", &address, "200000sat", "--idempotency-key", "on chain"];
    let sent = scene.ok(&send);
    scene.unconfirmed(text(&sent["txid"]).parse()?).await?;
    scene.in_flight(0).await?;
    let index = scene.payments().await?.iter().map(|it| it.settle_sequence).max().unwrap();

    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    for deposit in [&kept, &forgotten] {
        assert_eq!(look_up(&deposit.payment_hash, "").await?, Err(Code::FailedPrecondition));
    }
    assert!(scene.fails(&["database", "decide", "--rest", "--failed"]).contains("database-behind"));
    scene.ok(&["database", "accept-loss", "--yes"]);
    let settle = v1::SettleInvoiceRequest { preimage, payment_hash: returned };
    assert!(scene.leader().await?.1.settle_invoice(settle).await.is_err(), "alice has her money back");
    scene.take_over().await?;

    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "read", &[])?;
    let mut deposits = rest.open(&format!("GET /v1/invoices/subscribe?settle_index={index}"), Value::Null).await?;
    let mut deposits_sat = [0; 2];
    for sat in &mut deposits_sat {
        *sat = number(&until_state(&mut deposits, "SETTLED").await?["amt_paid_sat"]);
    }
    deposits_sat.sort_unstable();
    assert_eq!(deposits_sat, [2000, 100_000]);
    let scoped = Rest::with_role(&gateway, "read", &["--scope", "shop"])?;
    for (route, status) in [(format!("GET /v1/invoice/{}", forgotten.payment_hash), 503), (track(&invoice), 403)] {
        assert_eq!(scoped.call(&route, Value::Null).await?.0, status, "{route}");
    }
    let unowned = scene.payments().await?.into_iter().filter(|it| it.label == "owner-lost");
    assert_eq!(Vec::from_iter(unowned.map(|it| it.payment_hash)), [forgotten.payment_hash.as_str()]);

    assert_eq!(rest.open(&track(&invoice), Value::Null).await?.result().await?["status"], "SUCCEEDED");
    for replica in 0..2 {
        let request = v1::GetPaymentRequest { idempotency_key: "never sent".into(), ..Default::default() };
        let status = scene.operator().replica(replica).get_payment(request).await.unwrap_err();
        assert!(matches!(status.code(), Code::FailedPrecondition | Code::Unavailable), "{status}");
        let list =
            scene.operator().replica(replica).list_payments(v1::ListPaymentsRequest::default()).await?.into_inner();
        assert_ne!(list.payments.iter().find(|it| it.payment_id == failure.payment_id).unwrap().status(), Failed);
    }
    assert_eq!(rest.call("GET /holdfast/v1/payment?idempotency_key=unknown", Value::Null).await?.0, 503);
    assert_eq!(look_up("", "ordered").await?, Ok(Succeeded));
    let fresh = alice.invoice(3_000_000, "ordered").await?;
    for (invoice, key, why) in [(&fresh, "ordered", "another request"), (&invoice, "another", "nothing more is paid")] {
        assert!(scene.fails(&["pay", invoice, "--idempotency-key", key]).contains(why), "{key}");
    }
    assert_eq!(scene.ok(&pay)["preimage"], paid["preimage"]);
    assert_eq!(look_up("", "ordered").await?, Ok(Succeeded));

    // Only the journal has the outcome of a payment without an order.
    let repeated = without_order("unordered", Duration::from_millis(1)).await?;
    assert_eq!((repeated.kind(), repeated.preimage), (v1::PaymentKind::Keysend, unordered.preimage));
    let held = without_order("new", Duration::from_millis(1)).await?;
    assert_eq!(held.status(), Pending);
    let id = held.payment_id.as_str();
    assert!(scene.fails(&["database", "decide", id, "--preimage", id]).contains("does not match"));

    let more = ["wallet", "send", &address, "300000sat", "--idempotency-key", "on chain"];
    assert!(scene.fails(&more).contains("it may be sent"));
    let mut client = scene.leader().await?.1;
    let cancel = v1::CancelWithdrawalRequest { idempotency_key: "on chain".into() };
    assert_eq!(client.cancel_withdrawal(cancel).await.unwrap_err().code(), Code::Internal);
    let bare = v1::SendCoinsRequest {
        address: address.clone(),
        amount_sat: Some(1000),
        idempotency_key: "no order".into(),
        ..Default::default()
    };
    assert_eq!(client.send_coins(bare).await.unwrap_err().code(), Code::Internal);
    scene.mine(1).await?;
    assert_eq!(scene.ok(&send)["txid"], sent["txid"]);

    // Nobody has repeated the retry, and a client that has passed its failure still gets it.
    let later = rest.get(&format!("/v1/payments?index_offset={}", failure.sequence)).await?;
    assert!(later.to_string().contains(&failure.payment_hash), "{later}");

    scene.ok(&["database", "decide", "--rest", "--failed"]);
    for (key, answer) in [("unordered", Ok(Succeeded)), ("new", Ok(Failed)), ("never sent", Err(Code::NotFound))] {
        assert_eq!(look_up("", key).await?, answer, "{key}");
    }
    assert_eq!(scene.ok(&retry)["preimage"], paid_by_retry["preimage"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_offers_and_internal_payments_are_restored_although_nobody_repeats_them() -> Result<()> {
    use v1::{PaymentKind::Offer, PaymentStatus::Succeeded};

    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_to(alice, 2_000_000).await?;
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "10000sat"]);
    let offer = block_in_place(|| alice.node().bolt12_payment().receive(1_000_000, "", None, None))?.to_string();
    let pay_offer = async |wait: Duration| {
        let request = v1::PayOfferRequest {
            offer: offer.clone(),
            idempotency_key: "awaits its invoice".into(),
            wait: Some(duration(wait)),
            retry_for: Some(duration(Duration::from_secs(600))),
            ..Default::default()
        };
        anyhow::Ok(scene.leader().await?.1.pay_offer(request).await?.into_inner())
    };
    // No order tells this failure from a lost retry.
    let unroutable = v1::SendKeysendRequest {
        node_id: "02".repeat(33),
        amount_msat: 1000,
        wait: Some(duration(PROMPT)),
        retry_for: Some(duration(Duration::from_secs(1))),
        idempotency_key: fresh_key(),
        ..Default::default()
    };
    let failure = scene.leader().await?.1.send_keysend(unroutable).await?.into_inner();
    let own = scene.invoice(5000, "in the backup").await?;
    alice.halt().await?;
    assert_eq!(pay_offer(Duration::from_millis(1)).await?.status(), v1::PaymentStatus::Pending);
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    alice.resume().await?;
    scene.start_replicas().await?;

    let awaited = pay_offer(PROMPT).await?;
    assert_eq!(awaited.status(), Succeeded, "{awaited:?}");
    let whole = scene.ok(&["pay", &offer, "--idempotency-key", "whole"]);
    let gateway = scene.start_gateway("gateway", "").await?;
    let shop = Rest::with_role(&gateway, "spend", &["--scope", "shop"])?;
    shop.ok("POST /v2/router/send", json!({ "payment_request": own.invoice, "allow_self_payment": true })).await?;
    scene.in_flight(0).await?;

    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    // LDK now asks alice for another invoice.
    scene.connected_peer(alice.node_id()).await?;
    scene.ok(&["database", "accept-loss", "--yes"]);
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    for (key, preimage) in [("awaits its invoice", json!(awaited.preimage)), ("whole", whole["preimage"].clone())] {
        let request = v1::GetPaymentRequest { idempotency_key: key.into(), ..Default::default() };
        let found = scene.leader().await?.1.get_payment(request).await?.into_inner();
        assert_eq!((found.status(), found.kind(), json!(found.preimage)), (Succeeded, Offer, preimage), "{key}");
    }
    let mut payments = scene.payments().await?;
    assert_eq!(
        payments.pop().map(|it| (it.status(), it.sequence)),
        Some((v1::PaymentStatus::Failed, failure.sequence))
    );
    // The internal payment has two rows, and is still the shop's.
    assert_eq!(Vec::from_iter(payments.iter().map(v1::Payment::status)), [Succeeded; 4]);
    assert_eq!(shop.open(&track(&own.invoice), Value::Null).await?.result().await?["status"], "SUCCEEDED");
    Ok(())
}

/// The backup lacks even the channel, and one payment has no order, so the signers forget it with its HTLC.
#[tokio::test(flavor = "multi_thread")]
async fn p6_a_lost_payment_that_its_payee_claims_on_chain_succeeds() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "50000sat"]);
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    scene.open_channel_to(alice, 2_000_000).await?;
    let funding = outpoint(&scene.channel_with(alice).await?.funding_outpoint)?;
    let ordered = scene.hold_ours(alice, 100_000).await?;
    let unordered = Held::new(30_000);
    let invoice = alice.hold_invoice(30_000_000, unordered.hash).await?;
    let request = v1::PayInvoiceRequest { invoice, wait: Some(Default::default()), ..Default::default() };
    scene.leader().await?.1.pay_invoice(request).await?;
    let is_held = async || Ok(Probe::when(alice.holds(unordered.hash), (), String::new));
    scene.wait_for("the payment to be held", PROMPT, is_held).await?;

    scene.stop_replicas()?;
    for held in [ordered, unordered] {
        alice.claim(held.preimage, held.amount_sat * 1000).await?;
    }
    let channel = alice.channels().remove(0);
    alice.close_channel(channel.user_channel_id, channel.counterparty_node_id, true).await?;
    let commitment = scene.unconfirmed_spender("alice's commitment", funding).await?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    scene.confirm(&[commitment.compute_txid()]).await?;
    let mut claims = Vec::new();
    for held in [ordered, unordered] {
        let claim = scene.unconfirmed_spender("alice's claim", output_of(&commitment, held.amount_sat)).await?;
        claims.push(claim.compute_txid());
    }
    scene.confirm(&claims).await?;
    scene.mine(7).await?;

    scene.ok(&["database", "accept-loss", "--yes"]);
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    for held in [ordered, unordered] {
        assert!(scene.fails(&["database", "decide", &held.hash.to_string(), "--failed"]).contains("payment"));
    }
    // The next leader searches without being asked.
    scene.restart_replicas().await?;
    let have_ended = async || {
        let payments = scene.payments().await?;
        let have_ended = payments.iter().all(|it| it.status() != v1::PaymentStatus::Pending);
        Ok(Probe::when(have_ended, payments, String::new))
    };
    let payments = scene.wait_for("the payments to end", PROMPT, have_ended).await?;
    for (held, fee_msat) in [(ordered, Some(0)), (unordered, None)] {
        let payment = payments.iter().find(|it| it.payment_hash == held.hash.to_string()).unwrap();
        assert_eq!((payment.status(), payment.fee_msat), (v1::PaymentStatus::Succeeded, fee_msat));
        assert_eq!(payment.preimage, held.preimage.to_string());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_each_scope_hears_of_its_lost_deposits_once_they_are_assigned() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    let older = scene.ok(&["address"]);
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let shop = Rest::with_role(&gateway, "spend", &["--scope", "shop"])?;
    let mint = Rest::with_role(&gateway, "spend", &["--scope", "mint"])?;
    let of_shop = shop.get("/v1/newaddress").await?["address"].take();
    let of_mint = mint.get("/v1/newaddress?type=TAPROOT_PUBKEY").await?["address"].take();
    let invoice = shop.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": 5000 })).await?;
    mint.ok("POST /v2/router/send", json!({ "payment_request": invoice["invoice"], "allow_self_payment": true }))
        .await?;
    let deposit = async |address: &Value, sat: u64| {
        let address = text(address).parse::<Address<_>>()?.assume_checked();
        scene.bitcoind().pay(&[(address, Amount::from_sat(sat))]).await?;
        scene.mine(6).await
    };
    deposit(&of_shop, 30_000).await?;

    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    scene.synced().await?;
    scene.ok(&["database", "accept-loss", "--yes"]);
    // The restored payment gets its index and its event with its receipt.
    let has_index = async || {
        let index = scene.payments().await?.iter().map(|it| it.settle_sequence).max().unwrap_or(0);
        Ok(Probe::when(index > 0, index, || "it has none".into()))
    };
    let index = scene.wait_for("the restored payment's index", PROMPT, has_index).await?;
    // Both programs are past the events that the restore has written.
    let route = "GET /holdfast/v1/events?topics=EVENT_TOPIC_PAYMENT&topics=EVENT_TOPIC_DEPOSIT";
    let route = format!("{route}&after={}", events(&scene).await?.last().unwrap());
    let mut shop_events = shop.open(&route, Value::Null).await?;
    let mut mint_events = mint.open(&route, Value::Null).await?;

    let assign = |scope: &str, what: &[&str]| {
        let assigned = scene.ok(&[&["database", "assign", "--scope", scope], what].concat());
        [number(&assigned["address_count"]), number(&assigned["payment_count"])]
    };
    assert_eq!(assign("mint", &[text(&of_mint), text(&older["address"])]), [1, 0]);
    // Each of the two indexes has an address of both types.
    assert_eq!(assign("shop", &["--rest"]), [3, 1]);
    assert_eq!(assign("mint", &["--rest"]), [0, 0]);

    // The payment overtakes the deposit if that waits long for its proof.
    let mut heard = [next_event(&mut shop_events).await?, next_event(&mut shop_events).await?];
    heard.sort_by_key(|event| number(&event["sequence"]));
    let [onchain, paid] = heard;
    assert_eq!((text(&onchain["kind"]), &onchain["deposit"]["address"]), ("EVENT_KIND_DEPOSIT_CONFIRMED", &of_shop));
    assert_eq!(paid["payment"]["payment_hash"], invoice["payment_hash"]);
    let mut settled = shop.open(&format!("GET /v1/invoices/subscribe?settle_index={index}"), Value::Null).await?;
    assert_eq!(number(&until_state(&mut settled, "SETTLED").await?["amt_paid_msat"]), 5000);
    assert_eq!(shop.get(&format!("/v1/invoice/{}", text(&invoice["payment_hash"]))).await?["state"], "SETTLED");
    deposit(&of_mint, 40_000).await?;
    assert_eq!(next_event(&mut mint_events).await?["deposit"]["address"], of_mint);
    Ok(())
}

/// Skips the messages that only move the cursor.
async fn next_event(stream: &mut Lines) -> Result<Value> {
    loop {
        let event = stream.data().await?["event"].take();
        if !event.is_null() {
            return Ok(event);
        }
    }
}

/// Pays a new invoice of ours, and returns it with its indexes.
async fn sale(scene: &Scene, rest: &Rest) -> Result<(String, [i64; 2])> {
    let v1::Invoice { invoice, payment_hash, .. } = scene.invoice(5000, "a sale").await?;
    rest.ok("POST /v2/router/send", json!({ "payment_request": invoice, "allow_self_payment": true })).await?;
    let shown = rest.get(&format!("/v1/invoice/{payment_hash}")).await?;
    Ok((invoice, [number(&shown["add_index"]), number(&shown["settle_index"])]))
}

/// Their sequences, which are the cursors and each `webhook-id`.
async fn events(scene: &Scene) -> Result<Vec<i64>> {
    let rows = scene.postgres().client().await?.query("SELECT sequence FROM holdfast.events ORDER BY 1", &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
