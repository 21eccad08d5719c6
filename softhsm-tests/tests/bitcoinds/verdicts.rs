//! An error that says nothing about a transaction does not count as its rejection, in a leader or in a watchtower.

use std::slice::from_ref;

use bitcoin::{OutPoint, Transaction};
use holdfast_chain::Sent;
use holdfast_signer::bitcoind::{self as watchtower, BitcoindConfig};
use tokio::task::block_in_place;

use crate::bitcoinds::{
    network::{COIN, Network, endpoint, spend},
    proxy::{Answer, Proxy},
};

/// Bitcoin Core answers `sendrawtransaction` like this if it has `privatebroadcast`, and its Tor daemon has not come up.
const WITHOUT_TOR: Answer = Answer::Error(-1, "-privatebroadcast is enabled, but Tor is not reachable");

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_transaction_leaves_through_a_bitcoind_whose_private_broadcast_lacks_tor() {
    let network = Network::start(0).await;
    let real = network.bitcoind();
    let mut coins = network.coins(2).await;
    let proxy = Proxy::start(real, None).await;
    let leader = network.client(&[endpoint(real, proxy.address)]).await;
    let url = proxy.address.to_string().parse().unwrap();
    let config = BitcoindConfig { url, login_file: real.cookie_file(), ca_file: None };
    let tower = watchtower::Bitcoind::new(config, bitcoin::Network::Regtest).unwrap();

    for is_leader in [true, false] {
        // Returns the reason of a rejection.
        let send = async |transaction: &Transaction| match is_leader {
            true => match leader.send(from_ref(transaction)).await.map_err(|error| error.to_string())?.remove(0) {
                Sent::Accepted => Ok::<_, String>(None),
                Sent::Rejected(why) => Ok(Some(why)),
            },
            false => match block_in_place(|| tower.send(transaction)).map_err(|error| error.to_string())? {
                watchtower::Sent::Accepted => Ok(None),
                watchtower::Sent::Rejected(why) => Ok(Some(why)),
            },
        };
        let payment = spend(coins.next().unwrap(), 1, COIN.to_sat() - 1000);

        proxy.answer(|method, _| matches!(method, "sendrawtransaction" | "submitpackage").then_some(WITHOUT_TOR));
        let error = send(&payment).await.unwrap_err();
        assert!(error.contains("-privatebroadcast"), "{error}");

        proxy.answer(|method, _| (method == "sendrawtransaction").then_some(WITHOUT_TOR));
        for _ in 0..2 {
            assert_eq!(send(&payment).await, Ok(None));
            assert!(real.mempool().await.unwrap().contains(&payment.compute_txid()));
        }
        let without_fee = spend(OutPoint::new(payment.compute_txid(), 0), 1, COIN.to_sat() - 1000);
        let why = send(&without_fee).await.unwrap().expect("a transaction without a fee is rejected");
        assert!(why.contains("min relay fee not met"), "{why}");
    }
}
