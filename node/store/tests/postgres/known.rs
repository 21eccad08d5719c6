//! Whether the database knows a channel that a peer's backup names.

use holdfast_model::{Batch, Effect, MonitorKey, MonitorWrite, Store};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open};

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_stays_known_after_its_end() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    assert!(reader.known_channels(&[([1; 32], [3; 33])]).await.unwrap().is_empty());

    let monitor = |id| MonitorWrite::Full { key: MonitorKey([id; 32]), update_id: 0, bytes: vec![] };
    let funding = bitcoin::OutPoint::new(bitcoin::hashes::Hash::hash(b"funding"), 1);
    let pending = |id| Effect::ChannelPending {
        channel_id: [id; 32],
        user_channel_id: id.into(),
        counterparty: [3; 33],
        funding,
    };
    let closed = Effect::ChannelClosed {
        channel_id: [3; 32],
        user_channel_id: 3,
        counterparty: Some([3; 33]),
        reason: "cooperative".into(),
    };
    let monitors = vec![monitor(1), monitor(2), monitor(4), MonitorWrite::Archive { key: MonitorKey([2; 32]) }];
    let effects = vec![pending(3), closed];
    store.commit(&Batch { manager: Some(vec![1]), monitors, effects, ..Batch::default() }).await.unwrap();
    // 1 has only a monitor, 2 is archived, 3 is closed. 4 is not asked for, and 5 does not exist.
    let known = reader.known_channels(&[1, 2, 3, 5].map(|id| ([id; 32], [3; 33]))).await.unwrap();
    assert_eq!(known, [[1; 32], [2; 32], [3; 32]].into());
    let of_another_peer = reader.known_channels(&[([3; 32], [2; 33])]).await.unwrap();
    assert!(of_another_peer.is_empty(), "a stranger's channel with the same id hides a lost one");
}
