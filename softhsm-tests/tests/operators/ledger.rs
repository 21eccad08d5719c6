//! The ledger shows a difference of one millisatoshi, and begins with an opening balance on a node that had none.

use holdfast_local::web;
use holdfast_proto::node::v1::LedgerEntryKind as Kind;
use holdfast_softhsm_tests::{Scene, onchain::outpoint};

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_notices_one_millisatoshi_and_opens_on_an_old_node() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let channel = scene.channel_with(bob).await.unwrap();
    let account = format!("channel:{}", channel.channel_id);

    exports_a_period_with_labels(&scene).await;

    // Payments in flight are no difference.
    let stream = scene.stream().await.unwrap();
    for _ in 0..5 {
        assert_eq!(scene.ok(&["ledger", "check"])["difference_msat"], 0);
    }
    stream.finish(&scene).await.unwrap();
    let held = scene.hold(alice, bob, 20_000).await.unwrap();
    scene.in_flight(1).await.unwrap();
    scene.ledger_is_equal().await.unwrap();

    // Nor do they hide one.
    let correct = async |from: &str, to: &str| {
        let sql = format!("SELECT holdfast.book('correction', '{from}', '{to}', 1, 'a test')");
        scene.postgres().administer(&sql).await.unwrap();
    };
    for account in ["wallet", &account] {
        correct("outside", account).await;
        let check = scene.cli(&["ledger", "check"]);
        assert_eq!(check.status.code(), Some(70), "{}", String::from_utf8_lossy(&check.stdout));
        let health = scene.leader().await.unwrap().0.health();
        let metrics = web::get(&health, "/metrics").await.unwrap().body;
        assert_eq!(web::metric(&metrics, "holdfast_ledger_difference_msat"), Some(1.0));
        assert!(web::get(&health, "/").await.unwrap().body.contains("differs by 1 msat"));
        scene.receive(alice, 1_000).await.unwrap();
        correct(account, "outside").await;
        scene.ledger_is_equal().await.unwrap();
    }
    bob.claim(held.preimage, 20_000_000).await.unwrap();
    scene.balances().await.unwrap();
    scene.mine(6).await.unwrap();
    let before = scene.entries().await.unwrap();

    // The database as the migration leaves that of an earlier release.
    scene.stop_replicas().unwrap();
    let forget = "SET session_replication_role = replica;
        DELETE FROM holdfast.ledger; DELETE FROM holdfast.ledger_balances;
        DELETE FROM holdfast.kv WHERE primary_namespace LIKE 'ledger%'";
    scene.postgres().administer(forget).await.unwrap();
    scene.start_replicas().await.unwrap();
    let after = scene.entries().await.unwrap();
    let money_msat: i64 = before.0.iter().map(|entry| entry.change_msat).sum();
    assert_eq!((after.0.len(), after.change_msat(Kind::Opening)), (3, money_msat), "{after:#?}");
    assert_eq!(after.balance_msat(&account), before.balance_msat(&account));
    scene.take_over().await.unwrap();
    assert_eq!(scene.entries().await.unwrap(), after);

    // A close ends the account, but does not hide that it pays out too little.
    scene.channels_usable(2).await.unwrap();
    scene.ok(&["channel", "close", account.trim_start_matches("channel:")]);
    scene.unconfirmed_spender("the close", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    let more = format!("SELECT holdfast.book('correction', 'outside', '{account}', 5000000, 'a test')");
    scene.postgres().administer(&more).await.unwrap();
    scene.mine(6).await.unwrap();
    assert_eq!(scene.ledger_is_equal().await.unwrap().unexplained_close_msat / 1000, 5000);
    let metrics = web::get(&scene.leader().await.unwrap().0.health(), "/metrics").await.unwrap().body;
    assert!(web::metric(&metrics, "holdfast_ledger_unexplained_close_msat") >= Some(5e6));
}

async fn exports_a_period_with_labels(scene: &Scene) {
    let export = |more: &[&str]| {
        let output = scene.holdfast(&["ledger", "export"]).args(more).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().lines().skip(1).map(str::to_owned).collect::<Vec<_>>()
    };
    scene.ledger_is_equal().await.unwrap();
    let earlier = export(&[]);
    let invoice = scene.ok(&["invoice", "create", "5sat", "--label", "=order, 17"]);
    scene.settle(scene.alice(), invoice["invoice"].as_str().unwrap()).await.unwrap();
    scene.whole_payment(invoice["payment_hash"].as_str().unwrap()).await.unwrap();
    let address = scene.ok(&["address"]);
    scene.ok(&["wallet", "label", address["address"].as_str().unwrap(), "Émile"]);
    let address = address["address"].as_str().unwrap().parse::<bitcoin::Address<_>>().unwrap().assume_checked();
    scene.bitcoind().pay(&[(address, bitcoin::Amount::from_sat(7_000))]).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.ledger_is_equal().await.unwrap();

    let all = export(&[]);
    let paid = all[1].split(',').nth(1).unwrap();
    let labelled = [format!("{},Émile", all[0]), format!("{},\"'=order, 17\"", all[1])];
    assert_eq!(export(&["--since", paid, "--labels"]), labelled);
    assert_eq!(export(&["--until", paid]), earlier);
    assert!(scene.fails(&["ledger", "export", "--since", paid, "--until", paid]).contains("must be later"));
}
