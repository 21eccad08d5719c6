//! Two of three people approve large payments, one of them with a token. The gateway alone pays small ones.

use std::{
    fs,
    io::{BufRead, BufReader},
    time::Instant,
};

use anyhow::{Context, Result};
use bitcoin::{
    Address, Amount, Network, OutPoint, ScriptBuf, Transaction,
    bip32::{Xpriv, Xpub},
    secp256k1::Secp256k1,
};
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_proto::{
    identity::Role,
    node::v1::{self, EventKind},
    pki,
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cli::answer,
    onchain::{mempool, outpoint},
    rest::{Rest, text},
};
use ldk_node::lightning_invoice::{Bolt11InvoiceDescription, Description};
use serde_json::{Value, json};

const SEND: &str = "POST /holdfast/v1/wallet/transactions";
const CANCEL: &str = "POST /holdfast/v1/wallet/withdrawals/cancel";

#[tokio::test(flavor = "multi_thread")]
async fn p4_a_large_withdrawal_needs_two_of_three_approvals_and_outlasts_a_takeover() -> Result<()> {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder.settings("operators = ['operator', 'cem']")).await?;
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_to(alice, 2_000_000).await?;
    let gateway = set_up(&scene).await?;
    let shop = Rest::with_role(&gateway, "spend", &[])?;
    let pay = async |sat: u64| {
        let request = json!({ "payment_request": alice.invoice(sat * 1000, "").await?, "timeout_seconds": 5 });
        shop.open("POST /v2/router/send", request).await
    };
    let mut small = pay(5_000).await?;
    let description = Bolt11InvoiceDescription::Direct(Description::empty());
    let brief = tokio::task::block_in_place(|| alice.node().bolt11_payment().receive(190_000_000, &description, 25))?;
    let request = json!({ "payment_request": brief.to_string() });
    let mut expiring = shop.open("POST /v2/router/send", request).await?;
    let unanswered = waiting(&scene, 190_000).await?;

    let payees = [alice.new_address().await?, alice.new_address().await?];
    let addresses = payees.each_ref().map(Address::to_string);
    let [first, second] = addresses.each_ref().map(|address| format!("{address}=2000000sat"));
    let key = abandon(&scene, &["wallet", "send-many", &first, &second])?;
    let order = waiting(&scene, 4_000_000).await?;
    assert!(addresses.iter().all(|address| order["items"].to_string().contains(address)), "{order}");
    let (mut large, mut unwanted) = (pay(150_000).await?, pay(160_000).await?);
    assert_eq!(large.result().await?["status"], "IN_FLIGHT");
    let payment = waiting(&scene, 150_000).await?;
    assert!(text(&payment["items"][0]["subject"]).starts_with(&format!("150000sat to node {}", alice.node_id())));
    let vote = |name, verb, order: &Value| run_as(&scene, name, &["order", verb, text(&order["id"]), "--yes"]);
    vote("ann", "approve", &order)?;
    vote("ann", "approve", &payment)?;
    let limited = Rest::with_role(&gateway, "spend", &["--max-daily", "400000sat"])?;
    let withdraw = async |key: &str, sat: u64, says: &str| {
        let request =
            json!({ "address": addresses[0], "amount_sat": sat, "idempotency_key": key, "send_when_approved": true });
        let (_, answer) = limited.call(SEND, request).await.unwrap();
        assert!(answer.to_string().contains(says), "{key}: {answer}");
    };
    let day = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400;
    let first_day = day();
    withdraw("", 300_000, "idempotency_key: is missing").await;
    withdraw("a", 300_000, "WITHDRAWAL_STATE_WAITING").await;

    scene.take_over().await?;
    // An approved payment has only five seconds to find its route.
    scene.channels_usable(1).await?;
    assert_eq!(waiting(&scene, 4_000_000).await?["approved_by"], json!(["ann"]));
    withdraw("a", 1_000, "was used for another request").await;
    // Budgets begin anew at midnight.
    if day() == first_day {
        withdraw("b", 200_000, "token-budget").await;
    }
    vote("ann", "reject", &waiting(&scene, 300_000).await?)?;
    withdrawal(&scene, "a", "failed").await?;
    withdraw("a", 300_000, "was rejected").await;
    withdraw("c", 350_000, "WITHDRAWAL_STATE_WAITING").await;
    event(&scene, EventKind::OrderWaiting, &order).await?;
    // The approval key outlasts the certificate with which it was made.
    let [authority, out] = ["pki-authority", "renewed"].map(|name| scene.folder().join(name));
    let renewed = pki::issue(&authority, Role::Operator, "cem", &out, pki::LEAF_LIFETIME)?;
    let [certificate, its_key] = [&renewed.certificate, &renewed.key].map(|path| path.display().to_string());
    run_as(
        &scene,
        "cem",
        &["order", "approve", text(&order["id"]), "--yes", "--cert", &certificate, "--key", &its_key],
    )?;
    vote("ben", "approve", &payment)?;
    vote("ben", "reject", &waiting(&scene, 160_000).await?)?;
    let txid = scene.unconfirmed_payment(&payees[0]).await?.compute_txid();
    let sent = scene.ok(&["wallet", "send-many", &first, &second, "--idempotency-key", &key]);
    assert_eq!(sent["amount_sat"], 4_000_000);
    assert_eq!(sent["txid"], txid.to_string());
    assert_eq!(withdrawal(&scene, &key, "sent").await?["txid"], sent["txid"]);
    assert!(scene.fails(&["wallet", "cancel", &key]).contains("already-sent"));
    for (updates, end) in
        [(&mut small, "SUCCEEDED"), (&mut large, "SUCCEEDED"), (&mut unwanted, "FAILED"), (&mut expiring, "FAILED")]
    {
        let mut update = updates.result().await?;
        while update["status"] == "IN_FLIGHT" {
            update = updates.result().await?;
        }
        assert_eq!(update["status"], end, "{update}");
    }
    event(&scene, EventKind::OrderEnded, &order).await?;
    unlisted(&scene, &unanswered).await?;

    scene.confirm(&[txid]).await?;
    scene.ok(&["signer", "pause"]);
    approve(&scene, 350_000).await?;
    withdraw("c", 350_000, "WITHDRAWAL_STATE_WAITING").await;
    assert!(scene.fails(&["signer", "resume"]).contains("holdfast order approve"));
    approve(&scene, 0).await?;
    let txid = scene.unconfirmed_payment(&payees[0]).await?.compute_txid();
    withdraw("c", 350_000, &txid.to_string()).await;
    if day() == first_day {
        withdraw("d", 50_000, "token-budget").await;
    }

    // A client without idempotency keys repeats its call.
    scene.confirm(&[txid]).await?;
    let batch = json!({ "AddrToAmount": { &addresses[0]: 30_000, &addresses[1]: 40_000 } });
    let (_, refused) = shop.call("POST /v1/transactions/many", batch.clone()).await?;
    assert!(refused.to_string().contains(text(&waiting(&scene, 70_000).await?["id"])), "{refused}");
    approve(&scene, 70_000).await?;
    shop.ok("POST /v1/transactions/many", batch).await?;

    assert!(scene.fails(&["policy", "remove", "cem"]).contains("holdfast order approve"));
    approve(&scene, 0).await?;
    assert_eq!(scene.ok(&["policy", "show"])["policy"]["quorum"]["of"], json!(["ann", "ben"]));

    // The keys are lost.
    scene.signer().stop()?;
    scene.signer().run(&["guard", "drop-policy", "--yes"])?;
    let journal = scene.signer().run(&["journal", "export"])?;
    assert!(["approvers/shop", "approvers/ann+cem", "drop-policy"].iter().all(|word| journal.contains(word)));
    scene.signer().start().await?;
    scene.ok(&["signer", "resume"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_withdrawal_is_listed_and_ends_once() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    let gateway = set_up(&scene).await?;
    let token = gateway.token("spend", &[])?;
    let (thief, shop) = (Rest::of(&gateway)?.bearer(&token), Rest::with_role(&gateway, "spend", &["--scope", "shop"])?);
    let payee = alice.new_address().await?;
    let request = |key: &str, sat: u64| json!({ "address": payee.to_string(), "amount_sat": sat, "idempotency_key": key, "send_when_approved": true });
    let scoped = |key: &str| format!("scope:shop:transaction:{key}");
    let stolen = thief.ok(SEND, request("stolen", 100_000)).await?["waiting"].take();
    for (key, sat) in [("unwanted", 1_000_000), ("paid", 3_000_000), ("too much", 4_000_000)] {
        assert_eq!(shop.ok(SEND, request(key, sat)).await?["waiting"]["state"], "WITHDRAWAL_STATE_WAITING");
    }
    let first = shop.get("/holdfast/v1/wallet/withdrawals?page_size=2").await?;
    let rest =
        shop.get(&format!("/holdfast/v1/wallet/withdrawals?page_token={}", text(&first["next_page_token"]))).await?;
    let listed = [&first, &rest].into_iter().flat_map(|page| page["withdrawals"].as_array().unwrap());
    assert_eq!(
        Vec::from_iter(listed.map(|it| text(&it["idempotency_key"]))),
        ["too much", "paid", "unwanted"].map(scoped)
    );
    assert_eq!(shop.call(CANCEL, json!({ "idempotency_key": "stolen" })).await?.0, 404);

    // A caller who does not know `waiting` must neither book nor refund it.
    let (address, idempotency_key) = (payee.to_string(), "stolen".to_owned());
    let plain = v1::SendCoinsRequest { address, amount_sat: Some(100_000), idempotency_key, ..Default::default() };
    assert_eq!(scene.leader().await?.1.send_coins(plain.clone()).await.unwrap_err().code(), tonic::Code::Unavailable);
    let unordered = v1::SendCoinsRequest { idempotency_key: "unordered".into(), ..plain };
    let refusal = scene.leader().await?.1.send_coins(unordered).await.unwrap_err();
    assert!(refusal.message().contains("another withdrawal waits"), "{refusal}");

    let pay = json!({ "invoice": alice.invoice(200_000_000, "").await?, "wait": "0.001s" });
    let payment = thief.ok("POST /holdfast/v1/payments/invoice", pay).await?;
    assert_eq!(payment["status"], "PAYMENT_STATUS_PENDING");
    let order = waiting(&scene, 100_000).await?;
    gateway.command(&["token", "revoke", text(&stolen["token_id"])]).run()?;
    unlisted(&scene, &order).await?;
    assert_eq!(withdrawal(&scene, "stolen", "failed").await?["rule"], "token-revoked");
    let is_refused = async || {
        let request = v1::GetPaymentRequest { payment_id: text(&payment["payment_id"]).into(), ..Default::default() };
        let now = scene.leader().await?.1.get_payment(request).await?.into_inner();
        Ok(Probe::when(now.failure_reason() == v1::FailureReason::Refused, (), || format!("{now:?}")))
    };
    scene.wait_for("the revoked token's payment to fail", PROMPT, is_refused).await?;
    let is_dropped = async || {
        let orders = scene.ok(&["order", "list"])["orders"].clone();
        Ok(Probe::when(orders.as_array().is_some_and(|all| all.len() == 3), (), || orders.to_string()))
    };
    scene.wait_for("only the shop's orders to wait", PROMPT, is_dropped).await?;

    let invoice = alice.invoice(210_000_000, "").await?;
    let payee = alice.node_id().to_string();
    for (command, sat) in
        [(["pay", &invoice, "--yes"].as_slice(), 210_000), (&["payment", "keysend", &payee, "220000sat"], 220_000)]
    {
        let told = run_as(&scene, "ann", &[command, &["--wait", "0s"]].concat()).unwrap_err().to_string();
        let order = waiting(&scene, sat).await?;
        assert!(told.contains(&format!("holdfast order approve {}", text(&order["id"]))), "{told}");
        run_as(&scene, "ben", &["order", "reject", text(&order["id"])])?;
    }

    // From now on, the only coin holds a reserve. Its division needs bitcoind, and would let the withdrawal go on.
    scene.open_channel_from(alice, 1_000_000).await?;
    scene.bitcoind().process().freeze()?;
    approve(&scene, 1_000_000).await?;
    withdrawal(&scene, &scoped("unwanted"), "approved").await?;
    for _ in 0..2 {
        assert_eq!(shop.ok(CANCEL, json!({ "idempotency_key": "unwanted" })).await?["rule"], "cancelled");
    }
    scene.bitcoind().process().thaw()?;
    approve(&scene, 3_000_000).await?;
    let txid = text(&withdrawal(&scene, &scoped("paid"), "sent").await?["txid"]).parse()?;
    let sent = scene.unconfirmed(txid).await?;
    assert!(sent.output.iter().any(|output| output.value.to_sat() == 3_000_000), "{sent:?}");
    scene.confirm(&[txid]).await?;
    approve(&scene, 4_000_000).await?;
    withdrawal(&scene, &scoped("too much"), "failed").await?;

    // A failure is final, even if the coins would suffice now.
    scene.fund_all(1, Amount::from_sat(9_000_000)).await?;
    for (key, sat, rule) in [("unwanted", 1_000_000, "rule cancelled"), ("too much", 4_000_000, "rule wallet")] {
        let (status, error) = shop.call(SEND, request(key, sat)).await?;
        assert!(status == 400 && text(&error["message"]).contains(rule), "{key}: {status} {error}");
    }

    // The leader has taken this one's approval, and waits for bitcoind to check the signed transaction.
    shop.ok(SEND, request("signed", 500_000)).await?;
    let order = waiting(&scene, 500_000).await?;
    scene.bitcoind().process().freeze()?;
    approve(&scene, 500_000).await?;
    unlisted(&scene, &order).await?;
    assert_eq!(scene.ok(&["wallet", "cancel", &scoped("signed")])["state"], "failed");
    scene.bitcoind().process().thaw()?;
    let (_, error) = shop.call(SEND, request("signed", 500_000)).await?;
    assert!(error.to_string().contains("rule cancelled"), "{error}");

    assert_eq!(scene.ok(&["wallet", "withdrawals", "--open"])["withdrawals"], json!([]));
    let mut events = shop.open("GET /holdfast/v1/events?from_oldest=true", Value::Null).await?;
    let mut was_broadcast = false;
    for (key, kind) in [
        ("unwanted", "WAITING"),
        ("paid", "WAITING"),
        ("too much", "WAITING"),
        ("unwanted", "APPROVED"),
        ("unwanted", "FAILED"),
        ("paid", "SENT"),
        ("too much", "FAILED"),
    ] {
        let mut event = Value::Null;
        // The wallet may have divided its coin only after the approval.
        while event["withdrawal"].is_null() || (kind == "SENT" && event["kind"] == "EVENT_KIND_WITHDRAWAL_APPROVED") {
            event = events.data().await?["event"].take();
            // The steps of the one transaction come between those of the waits, in no fixed place.
            let step = event["kind"].as_str().and_then(|kind| kind.strip_prefix("EVENT_KIND_WITHDRAWAL_"));
            if matches!(step, Some("BROADCAST" | "MINED" | "CONFIRMED")) {
                was_broadcast |= step == Some("BROADCAST");
                assert_eq!(event["withdrawal"]["idempotency_key"], scoped("paid"), "{event}");
                event = Value::Null;
            }
        }
        assert_eq!(event["withdrawal"]["idempotency_key"], scoped(key), "{event}");
        assert_eq!(event["kind"], format!("EVENT_KIND_WITHDRAWAL_{kind}"), "{event}");
    }
    assert!(was_broadcast);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_treasury_opens_pays_two_thousand_payees_and_retires_under_a_policy() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(4, Amount::from_sat(5_000_000)).await?;
    let gateway = set_up(&scene).await?;
    let shop = Rest::with_role(&gateway, "spend", &[])?;
    let open = scene.begin(&["channel", "open", &format!("{}@{}", alice.node_id(), alice.address()), "2000000sat"])?;
    approve(&scene, 2_000_000).await?;
    let funding = outpoint(text(&answer(open)?["funding_outpoint"]))?;
    scene.bury_funding(alice, |_| true).await?;
    scene.channels_usable(1).await?;

    let payee = |index: u64| Address::p2wsh(&ScriptBuf::from_bytes(index.to_be_bytes().into()), Network::Regtest);
    let rows: Vec<_> = (0..2000).map(|index| format!("{},0.000025\n", payee(index))).collect();
    let (file, began) = (scene.folder().join("payees.csv").display().to_string(), Instant::now());
    fs::write(&file, format!("Address,Amount (BTC)\n{}", rows.concat()))?;
    abandon(&scene, &["wallet", "send-many", "--csv", &file])?;
    println!("the batch waits after {:?}", began.elapsed());
    approve(&scene, 5_000_000).await?;
    println!("it is approved after {:?}", began.elapsed());
    let left = || scene.ok(&["order", "list"])["orders"][0]["items"].as_array().map_or(0, Vec::len);
    let has_begun = async || Ok(Probe::when(left() < 2000, (), String::new));
    scene.wait_for("the leader to take the first approval", PROMPT, has_begun).await?;
    let (small, asked) = (json!({ "addr": payee(2000).to_string(), "amount": 4_000 }), Instant::now());
    let small = shop.ok("POST /v1/transactions", small).await?;
    println!("another withdrawal takes {:?}", asked.elapsed());
    assert!(left() > 0, "it has waited for the batch");
    let is_sent = async || {
        let pays = |tx: &Transaction| tx.output.iter().any(|output| output.script_pubkey == payee(0).script_pubkey());
        Ok(Probe::some(mempool(scene.bitcoind()).await?.into_iter().find(pays), || "it is not in the mempool".into()))
    };
    let batch = scene.wait_for("the batch", PROMPT * 8, is_sent).await?;
    assert_eq!(batch.output.iter().filter(|output| output.value.to_sat() == 2_500).count(), 2000);
    println!("it is sent after {:?}", began.elapsed());
    scene.confirm(&[batch.compute_txid(), text(&small["txid"]).parse()?]).await?;

    // A deposit arrives while "everything" waits.
    abandon(&scene, &["wallet", "send-all", &payee(0).to_string(), "--yes"])?;
    let all_sat =
        scene.ok(&["order", "list"])["orders"][0]["items"][0]["amount_sat"].as_u64().context("no order waits")?;
    scene.fund_all(1, Amount::from_sat(3_000_000)).await?;
    approve(&scene, all_sat).await?;
    let everything = scene.unconfirmed_payment(&payee(0)).await?;
    let paid =
        everything.output.iter().find(|output| output.script_pubkey == payee(0).script_pubkey()).context("not paid")?;
    assert!((all_sat - 20_000..=all_sat).contains(&paid.value.to_sat()), "{paid:?} of {all_sat}sat");
    scene.confirm(&[everything.compute_txid()]).await?;

    scene.ledger_is_equal().await?;
    // No replica runs during a rescue.
    scene.skip_last_ledger_check();
    scene.stop_replicas()?;
    let (signer, thief) = (scene.signer(), payee(1).to_string());
    signer.stop()?;
    let (login, url) = (scene.bitcoind().cookie_file().display().to_string(), scene.bitcoind().url());
    let rescue = ["rescue", "--login-file", &login, "--bitcoind", &url, "--yes", "--to", &thief];
    let honest = fs::read_to_string(signer.configuration())?;
    fs::write(signer.configuration(), honest.replace("[rules]\n", &format!("[rules]\ndestinations = ['{thief}']\n")))?;
    let refused = format!("{:?}", signer.run(&rescue));
    assert!(refused.contains("allows more than the approval policy"), "{refused}");
    fs::write(signer.configuration(), honest)?;
    signer.run(&rescue[..6])?;
    scene.unconfirmed_spender("the close", funding).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_withdrawal_outlasts_a_revoked_leader_and_a_division_of_the_reserve() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    let gateway = set_up(&scene).await?;
    let coin = outpoint(&scene.utxos().await?[0].outpoint)?;
    let payee = scene.alice().new_address().await?;
    abandon(&scene, &["wallet", "send", &payee.to_string(), "3000000sat"])?;
    // From now on, the only coin holds a reserve.
    scene.open_channel_from(scene.alice(), 1_000_000).await?;

    let (leader, _) = scene.leader().await?;
    let identity = leader.identity().identity.as_ref().context("no identity")?.to_string();
    scene.order_signer(scene.signer(), &["revoke", &identity])?;
    let ended = async || Ok(Probe::when(!leader.process().is_running(), (), || "it still runs".into()));
    scene.wait_for("the revoked leader to end", PROMPT, ended).await?;
    scene.leader().await?;

    approve(&scene, 3_000_000).await?;
    let division = scene.unconfirmed_spender("the division", coin).await?;
    assert!(division.output.iter().all(|output| output.script_pubkey != payee.script_pubkey()), "{division:?}");
    let paid = scene.unconfirmed_payment(&payee).await?;
    scene.confirm(&[division.compute_txid(), paid.compute_txid()]).await?;

    // The second needs the change of the first, which bitcoind lacks, as when both are approved together.
    let shop = Rest::with_role(&gateway, "spend", &[])?;
    shop.ok(SEND, json!({ "address": payee.to_string(), "amount_sat": 5_000 })).await?;
    let first = scene.unconfirmed_payment(&payee).await?.compute_txid();
    let key = abandon(&scene, &["wallet", "send", &payee.to_string(), "1000000sat"])?;
    scene.bitcoind().forget_mempool().await?;
    approve(&scene, 1_000_000).await?;
    let second = text(&withdrawal(&scene, &key, "sent").await?["txid"]).parse()?;
    scene.bitcoind().has_unconfirmed(&[first, second]).await?;
    assert_eq!(scene.bitcoind().mempool().await?.len(), 2);
    scene.confirm(&[first, second]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ceiling_spares_the_coins_of_a_waiting_withdrawal() -> Result<()> {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder.node_tables("[wallet]\nceiling_sat = 10000000\n")).await?;
    scene.fund_all(1, Amount::from_sat(8_000_000)).await?;
    let cold = Xpub::from_priv(&Secp256k1::new(), &Xpriv::new_master(Network::Regtest, &[7; 32])?);
    let (signer, rules) = (scene.signer(), format!("[rules]\ncold_descriptor = 'wpkh({cold}/0/*)'\n"));
    fs::write(signer.configuration(), fs::read_to_string(signer.configuration())?.replace("[rules]\n", &rules))?;
    signer.stop()?;
    signer.start().await?;
    set_up(&scene).await?;
    let key = abandon(&scene, &["wallet", "send", &scene.alice().new_address().await?.to_string(), "6000000sat"])?;
    let ours = text(&scene.ok(&["address"])["address"]).parse::<Address<_>>()?.assume_checked();
    let deposit = scene.bitcoind().pay(&[(ours, Amount::from_sat(50_000_000))]).await?;
    scene.confirm(&[deposit]).await?;
    let excess = scene.unconfirmed_spender("the excess", OutPoint::new(deposit, 0)).await?;
    scene.confirm(&[excess.compute_txid()]).await?;
    let kept_sat = scene.balance().await?.onchain_confirmed_sat;
    assert!((14_900_000..15_000_000).contains(&kept_sat), "{kept_sat}");
    approve(&scene, 6_000_000).await?;
    withdrawal(&scene, &key, "sent").await.map(drop)
}

/// Kills a command once it says that its order waits. Returns the idempotency key that it has named.
fn abandon(scene: &Scene, arguments: &[&str]) -> Result<String> {
    let (mut command, mut line) = (scene.begin(arguments)?, String::new());
    let mut stderr = BufReader::new(command.stderr.take().context("no stderr")?);
    tokio::task::block_in_place(|| stderr.read_line(&mut line))?;
    command.kill()?;
    command.wait()?;
    line += &std::io::read_to_string(stderr)?;
    let notice = serde_json::from_str::<Value>(&line)?["waiting"].take();
    let key = notice["idempotency_key"].as_str().context(line)?;
    assert!(text(&notice["hint"]).contains(&format!("`--idempotency-key {key}`")), "{notice}");
    Ok(key.to_owned())
}

async fn approve(scene: &Scene, sat: u64) -> Result<()> {
    let order = waiting(scene, sat).await?;
    for name in ["ann", "ben"] {
        run_as(scene, name, &["order", "approve", text(&order["id"]), "--yes"])?;
    }
    Ok(())
}

/// Makes the keys and the policy.
pub async fn set_up(scene: &Scene) -> Result<Gateway> {
    let mut policy = "[quorum]\napprovals = 2\nof = ['ann', 'ben', 'cem']\n\
                      [[tier]]\napprovals = 1\nof = ['shop']\ndaily_sat = 20000\n[approvers]\n"
        .to_owned();
    for name in ["ann", "ben", "cem", "shop"] {
        policy += &format!("{name} = {}\n", run_as(scene, name, &["policy", "key", "--new"])?["key"]);
        assert!(run_as(scene, name, &["policy", "key", "--new"]).is_err(), "it has replaced the key of {name}");
    }
    let file = scene.folder().join("policy.toml").display().to_string();
    fs::write(&file, policy)?;
    let set = scene.ok(&["policy", "set", &file]);
    fs::write(&file, scene.holdfast(&["policy", "show"]).output()?.stdout)?;
    assert_eq!(scene.ok(&["policy", "set", &file]), set);

    let gateway = scene.start_gateway("shop", "").await?;
    gateway.stop()?;
    fs::write(
        gateway.configuration(),
        format!("approval_key = 'shop.approval'\n{}", fs::read_to_string(gateway.configuration())?),
    )?;
    gateway.start().await?;
    Ok(gateway)
}

pub fn run_as(scene: &Scene, name: &str, arguments: &[&str]) -> Result<Value> {
    let (mut command, token) = (scene.holdfast(arguments), scene.token());
    if name == "cem" {
        let set = |key| format!("HOLDFAST_CLI__APPROVAL_TOKEN__{key}");
        command.env("SOFTHSM2_CONF", token.configuration()).env(set("MODULE"), token.module());
        command.env(set("PIN_FILE"), token.pin_file()).env(set("TOKEN_LABEL"), "holdfast").env(set("KEY_LABEL"), name);
    } else {
        command.arg("--approval-key").arg(scene.folder().join(format!("{name}.approval")));
    }
    answer(command.arg("--json").spawn()?)
}

/// The order for this amount and a routing fee limit of at most 5 %.
pub async fn waiting(scene: &Scene, sat: u64) -> Result<Value> {
    let is_listed = async || {
        let list = scene.ok(&["order", "list"]);
        let fits = |order: &&Value| {
            let fees = order["items"].as_array().into_iter().flatten().filter(|item| item["kind"] == "fee");
            let fees_sat: u64 = fees.filter_map(|item| item["amount_sat"].as_u64()).sum();
            order["total_sat"].as_u64().is_some_and(|total| (sat..=sat + sat / 20).contains(&(total - fees_sat)))
        };
        let found = list["orders"].as_array().into_iter().flatten().find(fits).cloned();
        Ok(found.map_or_else(|| Probe::Waiting(list.to_string()), Probe::Ready))
    };
    scene.wait_for("an order to wait", PROMPT, is_listed).await
}

async fn unlisted(scene: &Scene, order: &Value) -> Result<()> {
    let is_gone = async || {
        let list = scene.ok(&["order", "list"]).to_string();
        Ok(Probe::when(!list.contains(text(&order["id"])), (), || list.clone()))
    };
    scene.wait_for("the order to end its wait", PROMPT, is_gone).await
}

/// Waits until the withdrawal with this key is listed in this state.
async fn withdrawal(scene: &Scene, key: &str, state: &str) -> Result<Value> {
    let is_listed = async || {
        let list = scene.ok(&["wallet", "withdrawals"]);
        let fits = |it: &&Value| it["idempotency_key"] == key && it["state"] == state;
        let found = list["withdrawals"].as_array().into_iter().flatten().find(fits).cloned();
        Ok(found.map_or_else(|| Probe::Waiting(list.to_string()), Probe::Ready))
    };
    scene.wait_for(&format!("the withdrawal {key} to be {state}"), PROMPT, is_listed).await
}

async fn event(scene: &Scene, kind: EventKind, order: &Value) -> Result<()> {
    let request = v1::WatchEventsRequest { from_oldest: true, topics: vec![v1::EventTopic::Order.into()], after: None };
    let mut events = scene.leader().await?.1.watch_events(request).await?.into_inner();
    let subject = Some(v1::event::Subject::Order(v1::OrderEvent { order_id: text(&order["id"]).to_owned() }));
    let comes = async {
        while let Some(next) = events.message().await? {
            if next.event.is_some_and(|it| it.kind() == kind && it.subject == subject) {
                return Ok(());
            }
        }
        anyhow::bail!("the stream has ended without {kind:?}")
    };
    tokio::time::timeout(PROMPT, comes).await?
}
