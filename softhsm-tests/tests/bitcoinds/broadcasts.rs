//! Transactions reach the mempool whatever happens to the ones before them.

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, consensus::encode::serialize_hex};
use holdfast_chain::{FeeEstimates, Outbox, Sent};
use holdfast_local::ports::Port;
use serde_json::json;

use crate::bitcoinds::{
    network::{COIN, Network, direct, endpoint, in_mempool, spend},
    proxy::{Answer, Proxy},
};

#[tokio::test(flavor = "multi_thread")]
async fn p7_no_answer_to_one_transaction_keeps_another_from_the_network() {
    let network = Network::start(1).await;
    let (real, other) = (network.bitcoind(), &network.bitcoinds()[0]);
    let mut payments = network.coins(5).await.map(|coin| spend(coin, 1, COIN.to_sat() - 1000));
    let proxy = Proxy::start(real, None).await;
    let outbox = Outbox::start(network.client(&[endpoint(real, proxy.address)]).await, |_| ());
    for answer in [(|| Answer::Error(-1, "unheard of")) as fn() -> Answer, || Answer::Status(413)] {
        let (first, second) = (payments.next().unwrap(), payments.next().unwrap());
        let refused = serialize_hex(&first);
        proxy.answer(move |_, params| (params[0] == *refused || params[0][0] == *refused).then(answer));
        outbox.send(vec![first]);
        outbox.send(vec![second.clone()]);
        in_mempool(&network, real, second.compute_txid()).await;
    }

    // The first bitcoind says yes to everything, and relays nothing.
    proxy.answer(|method, _| (method == "sendrawtransaction").then(|| Answer::Result(json!("00"))));
    let (client, last) =
        (network.client(&[endpoint(real, proxy.address), direct(other)]).await, payments.next().unwrap());
    assert_eq!(client.send(std::slice::from_ref(&last)).await.unwrap(), [Sent::Accepted]);
    in_mempool(&network, other, last.compute_txid()).await;

    bitcoind_judges_a_transaction_before_it_is_signed(&network).await;
}

async fn bitcoind_judges_a_transaction_before_it_is_signed(network: &Network) {
    let coins = network.coins(2).await;
    let client = network.client(&[direct(network.bitcoind())]).await;
    let output = |tx: &Transaction, vout: u32| OutPoint::new(tx.compute_txid(), vout);
    // The change is P2WPKH and then taproot. A spend of it has this size with the largest signature.
    let forms = [(format!("0014{}", "11".repeat(20)), 122), (format!("5120{}", "11".repeat(32)), 111)];
    let floor = network.bitcoind().rpc("getmempoolinfo", &[]).await.unwrap()["minrelaytxfee"].as_f64().unwrap();
    for (coin, (script, vbytes)) in coins.zip(forms) {
        let mut paid = spend(coin, 2, COIN.to_sat() / 2 - 1000);
        paid.output[1].script_pubkey = ScriptBuf::from_hex(&script).unwrap();
        let verdict = async |fee_sat: u64| {
            let next = spend(output(&paid, 1), 1, paid.output[1].value.to_sat() - fee_sat);
            client.would_accept_once_signed(&next, &paid.output[1..]).await.unwrap()
        };
        assert_eq!(verdict(1000).await, Sent::Rejected("missing-inputs".into()));
        assert_eq!(client.send(std::slice::from_ref(&paid)).await.unwrap(), [Sent::Accepted]);
        let least_sat = (Amount::from_btc(floor).unwrap().to_sat() * vbytes).div_ceil(1000);
        assert_eq!(verdict(least_sat).await, Sent::Accepted);
        assert!(verdict(least_sat - 1).await.is_too_cheap());

        // The payee fills the cluster.
        let mut last = paid.clone();
        let mut fees = Amount::ZERO;
        loop {
            last = spend(output(&last, 0), 1, last.output[0].value.to_sat() - 1000);
            if client.send(std::slice::from_ref(&last)).await.unwrap() != [Sent::Accepted] {
                break;
            }
            fees += Amount::from_sat(1000);
        }
        assert_eq!(client.evicted_with(&[paid.compute_txid()]).await.unwrap().descendant_fees, fees);
        // Bitcoin Core before 31 would still take one child of up to 10,000 vB.
        let large = spend(output(&paid, 1), 300, 1000);
        let full = client.would_accept_once_signed(&large, &paid.output[1..]).await.unwrap();
        assert!(full != Sent::Accepted && !full.is_too_cheap(), "{full:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_carries_its_parent_into_a_full_mempool() {
    let network = Network::start(0).await;
    let real = network.bitcoind();
    real.reconfigure(&["maxmempool=5"]).await.unwrap();
    let mut coins = network.coins(64).await;
    while real.rpc("getmempoolinfo", &[]).await.unwrap()["mempoolminfee"].as_f64() < Some(0.0002) {
        // 86,000 vB at 30 sat/vB. The one that overfills the mempool may be refused.
        let _ =
            real.rpc("sendrawtransaction", &[serialize_hex(&spend(coins.next().unwrap(), 2000, 1200)).into()]).await;
    }
    let proxy = Proxy::start(real, None).await;
    let client = network.client(&[endpoint(real, proxy.address)]).await;
    // The parent pays 2 sat/vB.
    let mut family = |child_fee: u64| -> [Transaction; 2] {
        let parent = spend(coins.next().unwrap(), 1, COIN.to_sat() - 200);
        let child = spend(OutPoint::new(parent.compute_txid(), 0), 1, COIN.to_sat() - 200 - child_fee);
        [parent, child]
    };
    let accepted = [Sent::Accepted, Sent::Accepted];

    let package = family(50_000);
    let alone = client.send(&package[..1]).await.unwrap();
    assert!(matches!(&alone[0], Sent::Rejected(why) if why.contains("mempool min fee not met")), "{alone:?}");
    assert_eq!(client.send(&package).await.unwrap(), accepted);
    // The child of a commitment with hundreds of HTLCs pays more than bitcoind's default limit of 10,000 sat/vB.
    assert_eq!(client.send(&family(2_000_000)).await.unwrap(), accepted);

    // The wallet broadcasts its unconfirmed transactions one by one.
    let (outbox, [parent, child]) = (Outbox::start(client.clone(), |_| ()), family(50_000));
    outbox.send(vec![parent]);
    outbox.send(vec![child.clone()]);
    in_mempool(&network, real, child.compute_txid()).await;

    // Bitcoin Core 26 and 27 take one argument.
    proxy.answer(|method, params| {
        (method == "submitpackage" && !params[1].is_null()).then_some(Answer::Error(-1, "usage"))
    });
    assert_eq!(client.send(&family(50_000)).await.unwrap(), accepted);
    // Older ones take no package, so each transaction has to pay for itself.
    proxy.answer(|method, _| (method == "submitpackage").then_some(Answer::Error(-32601, "Method not found")));
    let parent = spend(coins.next().unwrap(), 1, COIN.to_sat() - 50_000);
    let child = spend(OutPoint::new(parent.compute_txid(), 0), 1, COIN.to_sat() - 100_000);
    assert_eq!(client.send(&[parent, child]).await.unwrap(), accepted);

    // A refused call is no verdict on the transaction, and does not hide what the mempool demands.
    proxy.answer(|method, _| match method {
        "sendrawtransaction" | "estimatesmartfee" => Some(Answer::Error(-32601, "Method not found")),
        "getmempoolinfo" => Some(Answer::Result(json!({ "mempoolminfee": 0.0004 }))),
        _ => None,
    });
    client.send(&package[..1]).await.unwrap_err();
    let fees = FeeEstimates::new(bitcoin::Network::Regtest);
    fees.refresh(&client).await.unwrap();
    assert!(fees.usual() >= 10_000, "{}", fees.usual());
    let mainnet = FeeEstimates::new(bitcoin::Network::Bitcoin);
    mainnet.refresh(&client).await.unwrap_err();
    assert!(!mainnet.ready(), "a replica does not begin with a guess");

    real.mine(1).await.unwrap();
    let full = real.block(real.height().await.unwrap()).await.unwrap();
    assert!(full.weight().to_wu() > 3_600_000, "{}", full.weight());
    assert!(client.needed_block(full.block_hash()).await.unwrap() == full);
}

/// Nothing listens behind the address of the Tor proxy.
#[tokio::test(flavor = "multi_thread")]
async fn a_bitcoind_that_broadcasts_privately_still_takes_a_parent_and_its_child() {
    let (network, no_tor) = (Network::start(0).await, Port::lease().unwrap());
    let real = network.bitcoind();
    let parent = spend(network.coins(1).await.next().unwrap(), 1, COIN.to_sat() - 1000);
    let child = spend(OutPoint::new(parent.compute_txid(), 0), 1, COIN.to_sat() - 2000);
    real.reconfigure(&["privatebroadcast=1", &format!("onion={}", no_tor.address())]).await.unwrap();
    let client = network.client(&[direct(real)]).await;
    for transaction in [parent, child] {
        assert_eq!(client.send(std::slice::from_ref(&transaction)).await.unwrap(), [Sent::Accepted]);
        assert!(real.mempool().await.unwrap().contains(&transaction.compute_txid()));
    }
}
