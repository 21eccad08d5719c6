//! A signer's name moves to a new signer, while the old one keeps running and cannot decide.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{sleep, timeout},
};

use super::{cluster::Cluster, signer::TERM};

#[tokio::test]
async fn p10_calls_follow_a_name_to_the_new_signer() {
    let cluster = Cluster::start();
    cluster.cut_off(0, true);
    for count in [1, 2] {
        let target = watch::Sender::new(cluster.address(0));
        let mut endpoints = Vec::new();
        for _ in 0..count {
            endpoints.push(movable_endpoint(target.subscribe()).await);
        }
        let client = cluster.client_of(&endpoints);
        assert!(client.announce_term(TERM).await.is_err());

        target.send_replace(cluster.address(1));
        let decided = async {
            while client.announce_term(TERM).await != Ok(TERM) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(15), decided).await.expect("the client still asks the old signer");
    }
}

/// Acts like a name in DNS: new connections reach the current target, and the existing ones stay where they are.
async fn movable_endpoint(target: watch::Receiver<SocketAddr>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let signer = *target.borrow();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(signer).await?).await });
        }
    });
    endpoint
}
