//! The ledger shows a difference of one millisatoshi, and begins with an opening balance on a node that had none. A job
//! can follow it, and a month's export adds up.

use holdfast_local::web;
use holdfast_proto::node::v1::LedgerEntryKind as Kind;
use holdfast_softhsm_tests::{
    Scene,
    onchain::outpoint,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};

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

#[tokio::test(flavor = "multi_thread")]
async fn a_job_gets_each_entry_once_and_a_month_adds_up_to_its_closing_balance() {
    let scene = Scene::empty().await.unwrap();
    scene.ledger_is_equal().await.unwrap();
    let gateway = scene.start_gateway("gateway", "").await.unwrap();
    let rest = Rest::with_role(&gateway, "read", &[]).unwrap();
    // Entry n moves n msat, n hours after the year began. But every third one is dated five hours back.
    let hour = |n: i64| if n % 3 == 0 { n - 5 } else { n };
    let change = |n: i64| [n, n, -n, 0][n as usize % 4];
    let entries = "INSERT INTO holdfast.ledger (at, kind, from_account, to_account, amount_msat, reference, reversal)
        SELECT timestamptz '2020-01-01 00:00Z' + make_interval(hours => CASE n % 3 WHEN 0 THEN n - 5 ELSE n END),
               'correction', CASE WHEN n % 4 < 2 THEN 'outside' ELSE 'wallet' END,
               CASE n % 4 WHEN 2 THEN 'outside' WHEN 3 THEN 'channel:x' ELSE 'wallet' END, n, '', false
        FROM generate_series(1, 2500) AS n";
    scene.postgres().administer(entries).await.unwrap();

    let (february, march) = (31 * 24, 60 * 24);
    let balance = |before: i64| (1..=2500).filter(|n| hour(*n) < before).map(change).sum::<i64>();
    let month = ["ledger", "export", "--since", "2020-02-01", "--until", "2020-03-01", "--balances"];
    let file = String::from_utf8(scene.holdfast(&month).output().unwrap().stdout).unwrap();
    let lines: Vec<_> = file.lines().collect();
    let [header, rows @ .., opening, closing] = &lines[..] else { panic!("{file}") };
    assert!(header.ends_with(",reversal,balance_msat"), "{header}");
    assert_eq!(*opening, format!(",2020-02-01T00:00:00Z,opening-balance,,,,,,,,{}", balance(february)));
    assert_eq!(*closing, format!(",2020-03-01T00:00:00Z,closing-balance,,,,,,,,{}", balance(march)));
    let changes: i64 = rows.iter().map(|row| row.split(',').nth(6).unwrap().parse::<i64>().unwrap()).sum();
    assert_eq!(balance(february) + changes, balance(march));

    // The job turns pages with its cursor alone. It begins with February's first entry, and then skips none.
    let amounts =
        |page: &Value| Vec::from_iter(page["entries"].as_array().unwrap().iter().map(|it| number(&it["amount_msat"])));
    let mut page = rest.get("/holdfast/v1/ledger?since=2020-02-01T00:00:00Z&page_size=700").await.unwrap();
    let mut seen = Vec::new();
    while !amounts(&page).is_empty() {
        seen.extend(amounts(&page));
        page = scene.ok(&["ledger", "list", "--limit", "700", "--after", text(&page["cursor"])]);
    }
    assert_eq!(seen, Vec::from_iter((1..=2500).skip_while(|n| hour(*n) < february)));
    // The two cancel out, or the leader's next check would book a correction of its own.
    let there_and_back = "SELECT holdfast.book('correction', 'outside', 'wallet', 7, ''),
        holdfast.book('correction', 'wallet', 'outside', 7, '')";
    scene.postgres().administer(there_and_back).await.unwrap();
    let page = rest.get(&format!("/holdfast/v1/ledger?after={}", text(&page["cursor"]))).await.unwrap();
    assert_eq!((amounts(&page), &page["next_page_token"]), (vec![7, 7], &json!("")));

    let first = scene.ok(&["ledger", "list", "--limit", "2", "--after", "0"]);
    let token = text(&first["next_page_token"]);
    assert_eq!(amounts(&scene.ok(&["ledger", "list", "--limit", "2", "--after", "0", "--page-token", token])), [3, 4]);
    assert!(scene.ok(&["ledger", "list"]).get("cursor").is_none());
    let lost = scene.fails(&["ledger", "list", "--after", "9000000000000000-4000000000000"]);
    assert!(lost.contains(&format!("continue after {}", text(&page["cursor"]))), "{lost}");
    for command in
        [&["list", "--since"][..], &["export", "--balances", "--until"], &["export", "--balances", "--since"]]
    {
        let refusal = scene.fails(&[&["ledger"][..], command, &["2999-01-01"]].concat());
        assert!(refusal.contains("in the future"), "{command:?}: {refusal}");
    }
    for query in ["after=", "after=17", "after=0&since=2020-02-01T00:00:00Z", "after=0&include_balance=true"] {
        let (status, answer) = rest.call(&format!("GET /holdfast/v1/ledger?{query}"), Value::Null).await.unwrap();
        assert_eq!(status, 400, "{query}: {answer}");
    }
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
    let money_msat: i64 = scene.ledger_is_equal().await.unwrap().accounts.iter().filter_map(|it| it.held_msat).sum();
    let opening = format!(",{paid},opening-balance,,,,,,,,{},", money_msat - 7_005_000);
    let closing = format!(",,closing-balance,,,,,,,,{money_msat},");
    assert_eq!(export(&["--since", paid, "--balances", "--labels"])[2..], [opening, closing]);
    assert!(scene.fails(&["ledger", "export", "--since", paid, "--until", paid]).contains("must be later"));
}
