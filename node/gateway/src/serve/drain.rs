//! Decides how long a stopping gateway waits: for its open calls, and never for a subscriber.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::BoxStream};
use hyper::body::Bytes;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tonic::Status;

use super::Held;
use crate::{
    methods::{Admitted, Replies},
    pace::Queue,
};

/// After the last call, clients have this long to read their answers. A frozen one never closes its connection.
const GRACE: Duration = Duration::from_secs(5);

/// Counts the open calls that are no subscriptions. Clones share the count.
#[derive(Clone, Default)]
pub struct OpenCalls(watch::Sender<()>);

/// A call counts as open until this is dropped.
pub type OpenCall = watch::Receiver<()>;

impl OpenCalls {
    pub fn open(&self) -> OpenCall {
        self.0.subscribe()
    }

    /// Waits for the connections to end, and closes those that outlast the open calls.
    pub async fn drain(&self, mut connections: JoinSet<()>) {
        let answered = async {
            loop {
                self.0.closed().await;
                sleep(GRACE).await;
                // A call may have been on its way when the gateway began to stop.
                if self.0.is_closed() {
                    break;
                }
            }
        };
        tokio::select! {
            () = async { while connections.join_next().await.is_some() {} } => {}
            () = answered => {}
        }
    }
}

/// An admitted call that stays open until the connection has taken its last answer.
pub struct Counted {
    pub admitted: Admitted,
    pub open: Option<OpenCall>,
    pub(super) held: Arc<Held>,
}

impl Counted {
    pub fn with_replies(self, replies: Replies) -> Self {
        Self { admitted: self.admitted.with_replies(replies), ..self }
    }

    pub fn writing(&self) -> Queue {
        self.admitted.writing()
    }

    pub fn run(self, request: Bytes) -> BoxStream<'static, Result<Bytes, Status>> {
        let Self { admitted, open, held } = self;
        let answers = admitted.run(request).inspect(move |_| {
            let _ends_with_the_stream = (&open, &held);
        });
        answers.boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_for_a_payment_and_not_for_a_frozen_client() {
        let calls = OpenCalls::default();
        let payment = calls.open();
        let mut draining = pin!(calls.drain(JoinSet::from_iter([pending()])));
        assert!(timeout(GRACE * 50, &mut draining).await.is_err());
        drop(payment);
        assert!(timeout(GRACE / 2, &mut draining).await.is_err(), "its client has no time to read the result");
        timeout(GRACE, draining).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_ends_with_the_last_connection() {
        timeout(GRACE / 2, OpenCalls::default().drain(JoinSet::from_iter([sleep(GRACE / 4)]))).await.unwrap();
    }
}
