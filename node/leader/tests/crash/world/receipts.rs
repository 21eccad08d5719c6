//! Receipts are stored with the next commit.

use std::time::Duration;

use futures::FutureExt;
use holdfast_proto::error::Error;

use super::lost_invoices::quiet_world;

#[test]
fn p10_nobody_waits_for_receipts_after_the_last_commit_of_a_handover() {
    let mut world = quiet_world();
    let node = world.ours.node.clone();
    let keep = |is_for_client| {
        let node = node.clone();
        async move {
            node.keep_receipts(Vec::new(), vec![[7; 32]])?;
            node.receipts_kept(is_for_client).await
        }
    };
    assert_eq!(keep(true).now_or_never(), None);
    assert_eq!([true, false].map(|is_for_client| world.call(keep(is_for_client))), [Ok(()), Ok(())]);

    assert_eq!(node.drain(Duration::ZERO).now_or_never(), None);
    for is_for_client in [true, false] {
        assert_eq!(keep(is_for_client).now_or_never(), Some(Err(Error::unavailable("this replica is handing over"))));
    }
}
