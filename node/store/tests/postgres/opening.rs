//! The outcome of a request to open a channel. It keeps a repeated request from being funded twice.

use bitcoin::{OutPoint, hashes::Hash};
use holdfast_model::{Batch, Effect, Opening, Store};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open};

const ORDER: u128 = 5;

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_decided_when_its_funding_was_sent_or_its_channel_closed() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let funding = OutPoint::new(Hash::hash(b"funding"), 1);
    let pending = |channel, funding| Effect::ChannelPending {
        channel_id: [channel; 32],
        user_channel_id: ORDER,
        counterparty: [3; 33],
        funding,
    };
    let closed = |channel, reason: &str| Effect::ChannelClosed {
        channel_id: [channel; 32],
        user_channel_id: ORDER,
        counterparty: None,
        reason: reason.into(),
    };
    let opening = async |effects: Vec<Effect>| {
        store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
        reader.opening(ORDER).await.unwrap()
    };
    let ended = |reason: &str| Some(Opening::Ended { reason: reason.into() });

    assert_eq!(opening(vec![]).await, None);
    assert_eq!(opening(vec![closed(1, "too small")]).await, ended("too small"));
    assert_eq!(opening(vec![closed(2, "too large")]).await, ended("too large"), "the last attempt counts");
    // The signer refused to sign, so the funding transaction that LDK names was never sent.
    assert_eq!(opening(vec![pending(3, OutPoint::new(Hash::hash(b"unsigned"), 0))]).await, ended("too large"));
    assert_eq!(opening(vec![closed(3, "not funded")]).await, ended("not funded"));

    let funded = Some(Opening::Funded { funding_outpoint: funding.to_string() });
    let sent = Effect::Broadcast { txid: funding.txid, raw: vec![1] };
    assert_eq!(opening(vec![pending(4, funding), sent]).await, funded);
    assert_eq!(opening(vec![closed(4, "cooperative")]).await, funded, "also after its end");
    assert_eq!(reader.opening(ORDER + 1).await.unwrap(), None);
}
