//! Mempools that are large, or that bitcoind is still loading.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use bitcoin::{Address, Amount, OutPoint, Txid, consensus::encode::serialize_hex};
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene};
use serde_json::{Value, json};

use crate::bitcoinds::{
    network::{COIN, Network, endpoint, spend},
    proxy::{Answer, Proxy},
};

/// So many come before the first deposit. Reading all would take a slow machine minutes.
const DEARER: usize = 5_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_search_for_spenders_asks_each_mempool_and_needs_one_that_is_loaded() {
    let network = Network::start(0).await;
    let real = network.bitcoind();
    let coin = network.coins(1).await.next().unwrap();
    let tx = spend(coin, 1, COIN.to_sat() - 1000);
    real.rpc("sendrawtransaction", &[serialize_hex(&tx).into()]).await.unwrap();
    let (first, second) = (Proxy::start(real, None).await, Proxy::start(real, None).await);
    let client = network.client(&[endpoint(real, first.address), endpoint(real, second.address)]).await;
    let lacks_it = |loaded: bool| {
        move |method: &str, _: &Value| match method {
            "getmempoolinfo" => Some(Answer::Result(json!({ "loaded": loaded }))),
            "getrawmempool" | "gettxspendingprevout" => Some(Answer::Result(json!([]))),
            _ => None,
        }
    };
    let found = (vec![tx.clone()], real.height().await.unwrap());

    first.answer(lacks_it(true));
    // As a bitcoind does that is still building its `txospenderindex`.
    second.answer(|method, params| {
        let needs_index = method == "gettxspendingprevout" && params[1]["mempool_only"] != true;
        needs_index.then_some(Answer::Error(-1, "txospenderindex is unavailable"))
    });
    // Older versions of the real one reject the option, and have no index.
    if real.rpc("help", &["gettxspendingprevout".into()]).await.unwrap().to_string().contains("mempool_only") {
        assert_eq!(client.spenders(&[coin]).await.unwrap(), found);
    }
    // As those do.
    second.answer(|method, params| {
        (method == "gettxspendingprevout" && !params[1].is_null()).then_some(Answer::Error(-1, "too many parameters"))
    });
    assert_eq!(client.spenders(&[coin]).await.unwrap(), found);

    first.answer(lacks_it(false));
    assert_eq!(client.mempool().await.unwrap(), [tx.compute_txid()]);
    second.answer(lacks_it(false));
    for error in [client.spenders(&[coin]).await.unwrap_err(), client.mempool().await.unwrap_err()] {
        assert!(error.to_string().contains("still loading its mempool"), "{error}");
    }
}

/// Their list has 8.7 MB, so the next one is due after 87 seconds.
#[tokio::test(flavor = "multi_thread")]
async fn deposits_are_seen_among_130_000_transactions() {
    deposits_are_seen_among(130_000, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_deposit_is_seen_in_the_next_list_of_a_large_mempool() {
    deposits_are_seen_among(10_000, true).await;
}

/// The proxy invents the other transactions, because a real bitcoind would need minutes to accept them.
async fn deposits_are_seen_among(other_count: usize, awaits_next_list: bool) {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await.unwrap();
    let (replica, proxy) = (&scene.replicas()[0], Proxy::start(scene.bitcoind(), None).await);
    let address: Address<_> = scene.ok(&["address"])["address"].as_str().unwrap().parse().unwrap();
    let payment = [(address.assume_checked(), Amount::from_sat(123_456))];
    let others = (0..other_count).map(|number| Value::from(format!("{number:064}")));
    let listed = Arc::new(Mutex::new(others.collect::<Vec<_>>()));
    let (mempool, other) = (listed.clone(), serialize_hex(&spend(OutPoint::null(), 2, 1000)));
    let list_times = Arc::new(Mutex::new(Vec::new()));
    let times = list_times.clone();
    proxy.answer(move |method, params| match method {
        // The audit's calls have parameters.
        "getrawmempool" if params.get(0).is_none() => {
            times.lock().unwrap().push(Instant::now());
            Some(Answer::Result(mempool.lock().unwrap().clone().into()))
        }
        "getrawtransaction" if params[0].as_str()?.starts_with("0000000000") => {
            Some(Answer::Result(other.clone().into()))
        }
        _ => None,
    });
    let deposit = async |place: usize| {
        let txid = scene.bitcoind().pay(&payment).await.unwrap();
        listed.lock().unwrap().insert(place, txid.to_string().into());
        txid
    };

    replica.stop().unwrap();
    replica.use_bitcoinds(&proxy.table(scene.bitcoind())).unwrap();
    let early = deposit(DEARER).await;
    replica.start().await.unwrap();
    scene.leader().await.unwrap();
    let began = Instant::now();
    seen(&scene, early).await;
    println!("the deposit from before the start was seen after {:?}", began.elapsed());
    if awaits_next_list {
        // It pays the lowest fee rate, so the list has it last.
        seen(&scene, deposit(other_count + 1).await).await;
    }
    let list_bytes = Value::from(listed.lock().unwrap().clone()).to_string().len();
    for pair in list_times.lock().unwrap().windows(2) {
        let bytes_a_second = list_bytes as f64 / (pair[1] - pair[0]).as_secs_f64();
        assert!(bytes_a_second < 101_000.0, "the lists cost {bytes_a_second} bytes a second");
    }
}

async fn seen(scene: &Scene, txid: Txid) {
    let (database, txid) = (scene.postgres().client().await.unwrap(), format!("%{txid}%"));
    let sql = "SELECT count(*) FROM holdfast_public.deposits d WHERE d::text LIKE $1";
    let seen =
        async || Ok(Probe::when(database.query_one(sql, &[&txid]).await?.get::<_, i64>(0) == 1, (), String::new));
    scene.wait_for("a deposit to be seen", PROMPT * 2, seen).await.unwrap();
}
