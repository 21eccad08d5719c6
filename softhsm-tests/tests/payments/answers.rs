//! Answers that an exchange can book: each is about the caller's own request, and a final one never changes.

use std::time::SystemTime;

use holdfast_local::{Counterparty, Outcome, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{BRIEF, PROMPT, Scene};
use ldk_node::lightning_invoice::{Bolt11InvoiceDescription, Description};
use ldk_node::lightning_types::payment::{PaymentHash, PaymentPreimage};

use super::once::keysend;

#[tokio::test(flavor = "multi_thread")]
async fn p5_answers_are_final() {
    let scene = Scene::with_channels().await.unwrap();
    a_key_answers_for_its_own_attempt_and_invoice(&scene).await;
    descriptions_come_back_unchanged(&scene);
    a_cancelled_invoice_is_never_paid(&scene).await;
    our_own_invoice_is_settled_once_on_request(&scene).await;
    crate::payments::finality::random_calls_never_change_a_final_state(&scene).await;
    a_payment_that_is_delayed_past_the_expiry_is_returned(&scene).await;
}

async fn a_key_answers_for_its_own_attempt_and_invoice(scene: &Scene) {
    let description = Bolt11InvoiceDescription::Direct(Description::empty());
    let invoice = scene.alice().node().bolt11_payment().receive_variable_amount(&description, 3600).unwrap();
    let hash = PaymentHash(*invoice.payment_hash().as_ref());
    let invoice = invoice.to_string();
    let pay = |invoice: &str, amount: &str, key: &str| {
        let output = scene.cli(&["pay", invoice, "--amount", amount, "--idempotency-key", key]);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let failed = pay(&invoice, "3000000sat", "first");
    assert!(failed.contains("no-route"), "{failed}");
    let succeeded = pay(&invoice, "5000sat", "second");
    assert!(succeeded.contains("succeeded"), "{succeeded}");
    assert_eq!(pay(&invoice, "3000000sat", "first"), failed);
    assert_eq!(pay(&invoice.to_uppercase(), "5000sat", "second"), succeeded);

    let others = scene.bob().hold_invoice(5_000_000, hash).await.unwrap();
    let refusal = pay(&others, "5000sat", "second");
    assert!(refusal.contains("another invoice"), "{refusal}");
    let without_key = v1::PayInvoiceRequest { invoice: others, ..Default::default() };
    let refusal = scene.leader().await.unwrap().1.pay_invoice(without_key).await.unwrap_err();
    assert!(refusal.message().contains("another invoice"), "{refusal}");
}

fn descriptions_come_back_unchanged(scene: &Scene) {
    // A joined emoji, Persian with a non-joiner, and a line break.
    let text = "\u{1f469}\u{200d}\u{1f4bb} \u{645}\u{6cc}\u{200c}\u{631}\u{648}\u{645}\ntwo";
    assert!(scene.fails(&["offer", "create", "5000sat", text]).contains("character 2 is U+200D"));
    let plain = "\u{1f469} \u{645}\u{6cc}\u{631}\u{648}\u{645}";
    for (kind, text) in [("invoice", text), ("offer", plain), ("refund", text)] {
        let created = scene.ok(&[kind, "create", "5000sat", text]);
        assert!(kind == "refund" || created["description"] == text, "{created}");
        assert_eq!(scene.ok(&["decode", created[kind].as_str().unwrap()])[kind]["description"], text);
    }
}

async fn a_cancelled_invoice_is_never_paid(scene: &Scene) {
    let (invoice, hash) = create(scene, &[]);
    let cancelled = scene.ok(&["invoice", "cancel", &hash]);
    assert_eq!(cancelled["failure_reason"], "cancelled");
    assert_eq!(scene.ok(&["invoice", "cancel", &hash]), cancelled);
    assert!(scene.settle(scene.alice(), &invoice).await.unwrap_err().to_string().contains("payment failed"));
    assert_eq!(state(scene, &hash), "cancelled");
}

async fn our_own_invoice_is_settled_once_on_request(scene: &Scene) {
    let (invoice, hash) = create(scene, &[]);
    assert!(scene.fails(&["pay", &invoice]).contains("--allow-internal"));
    let pay = ["pay", &invoice, "--allow-internal", "--idempotency-key", "internal"];
    let paid = scene.ok(&pay);
    assert!(paid["status"] == "succeeded" && paid["fee_msat"] == 0 && paid["preimage"].is_string(), "{paid}");
    assert_eq!(scene.ok(&["invoice", "show", &hash])["received_msat"], 5_000_000);
    assert_eq!(scene.ok(&pay), paid);
    assert!(scene.fails(&pay[..3]).contains("pays this invoice already"));
    assert!(scene.settle(scene.alice(), &invoice).await.unwrap_err().to_string().contains("payment failed"));

    let (cancelled, hash) = create(scene, &[]);
    scene.ok(&["invoice", "cancel", &hash]);
    assert!(scene.fails(&["pay", &cancelled, "--allow-internal"]).contains("cancelled"));
    assert!(scene.fails(&["pay", &create(scene, &["--hold"]).0, "--allow-internal"]).contains("hold invoice"));
}

/// Two payments wait for the database, through a takeover. One invoice expires meanwhile.
async fn a_payment_that_is_delayed_past_the_expiry_is_returned(scene: &Scene) {
    // The leader needs no query for the first payment of an invoice that it has made. A refused keysend is that payment.
    let spoil = async |payer: &Counterparty, preimage: [u8; 32]| {
        assert!(!keysend(scene, payer, PaymentPreimage(preimage)).await, "a keysend has paid an open invoice");
    };
    let (of_lasting, of_brief) = ([0xa1; 32], [0xa2; 32]);
    let (lasting, lasting_hash) = create(scene, &["--preimage", &hex::encode(of_lasting)]);
    spoil(scene.alice(), of_lasting).await;
    let database = scene.postgres().client().await.unwrap();
    let expiry = format!("{}s", BRIEF.as_secs());
    let (brief, brief_hash) = create(scene, &["--expiry", &expiry, "--preimage", &hex::encode(of_brief)]);
    let expired_at = SystemTime::now() + BRIEF;
    spoil(scene.bob(), of_brief).await;
    database.batch_execute("BEGIN; LOCK holdfast.payments").await.unwrap();
    let late = scene.alice().pay(&brief).await.unwrap();
    let in_time = scene.bob().pay(&lasting).await.unwrap();
    let both_wait = async || {
        let sql = "SELECT count(*) FROM holdfast.kv WHERE primary_namespace = 'arrivals'";
        let waiting: i64 = database.query_one(sql, &[]).await?.get(0);
        Ok(Probe::when(waiting == 2 && SystemTime::now() > expired_at, (), || format!("{waiting} wait")))
    };
    scene.wait_for("two payments to wait past the expiry", PROMPT, both_wait).await.unwrap();
    scene.leader().await.unwrap().0.kill().unwrap();
    database.batch_execute("COMMIT").await.unwrap();

    assert!(matches!(scene.alice().outcome(late, PROMPT).await.unwrap(), Outcome::Failed { .. }));
    assert!(matches!(scene.bob().outcome(in_time, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));
    let ended = async || {
        let states = [state(scene, &brief_hash), state(scene, &lasting_hash)];
        Ok(Probe::when(states == ["expired", "paid"], (), || format!("{states:?}")))
    };
    scene.wait_for("both invoices to end", PROMPT, ended).await.unwrap();
    scene.ok(&["invoice", "cancel", &brief_hash]);
    assert!(scene.fails(&["invoice", "cancel", &lasting_hash]).contains("is paid"));
    assert_eq!([state(scene, &brief_hash), state(scene, &lasting_hash)], ["expired", "paid"]);
}

/// An invoice of ours, and its hash.
fn create(scene: &Scene, options: &[&str]) -> (String, String) {
    let created = scene.ok(&[&["invoice", "create", "5000sat"], options].concat());
    let text = |name: &str| created[name].as_str().unwrap().to_owned();
    (text("invoice"), text("payment_hash"))
}

fn state(scene: &Scene, hash: &str) -> String {
    scene.ok(&["invoice", "show", hash])["state"].as_str().unwrap().to_owned()
}
