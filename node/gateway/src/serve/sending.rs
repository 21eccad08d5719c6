//! Bounds the memory of answers that their clients do not read.
//!
//! A call counts against its token's limit until the connection has let go of the last byte of its answer. A large
//! answer has a deadline, so that a frozen client does not use up its token's calls for ever.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    Response, Version,
    body::{Body as _, Bytes, Frame},
    header::CONTENT_LENGTH,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::pace::Queue;

/// How long the gateway waits for a client to read a large answer, in all.
const READ_WITHIN: Duration = Duration::from_secs(45);
/// A larger answer needs a deadline. A smaller one fits the buffers of its connection.
pub const CHUNK: usize = 64 << 10;
/// Roughly what it takes to encrypt and send this many chunks.
const PRICE: (u32, Duration) = (16, Duration::from_millis(3));

/// Keeps `counted` until the answer has left. If a large one of known size is late, HTTP/2 can end only its stream, and
/// HTTP/1 must cancel `connection`.
pub fn until_sent(
    response: Response<Body>,
    counted: impl Send + Sync + 'static,
    version: Version,
    connection: &CancellationToken,
) -> Response<Body> {
    let (mut head, mut body) = response.into_parts();
    if body.is_end_stream() {
        return Response::from_parts(head, body);
    }
    let size = body.size_hint().exact();
    // The wrapped body does not know its size.
    head.headers.extend(size.map(|size| (CONTENT_LENGTH, size.into())));
    let mut unsent = None;
    match size.is_some_and(|size| size > CHUNK as u64) {
        false => {}
        true if version == Version::HTTP_2 => body = with_deadline(body, Queue::default()),
        true => unsent = Some(close_unless_dropped(connection.clone())),
    }
    let owner = Arc::new((counted, unsent));
    let own = move |data| Bytes::from_owner(Owned { data, _owner: owner.clone() });
    Response::from_parts(head, Body::new(body.map_frame(move |frame| frame.map_data(&own))))
}

fn close_unless_dropped(connection: CancellationToken) -> oneshot::Sender<()> {
    let (unsent, sent) = oneshot::channel();
    tokio::spawn(async move {
        if timeout(READ_WITHIN, sent).await.is_err() {
            connection.cancel();
        }
    });
    unsent
}

/// Bytes that keep their owner alive while they wait in a connection's queue.
struct Owned<T> {
    data: Bytes,
    _owner: T,
}

impl<T> AsRef<[u8]> for Owned<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Drops the answer, and all that it holds, if the client is too slow. That needs a task: nobody polls an unread body.
pub fn with_deadline(body: Body, writing: Queue) -> Body {
    let (sender, frames) = mpsc::channel(1);
    let passing = tokio::spawn(pass_on(body, sender, writing));
    Body::new(StreamBody::new(stream::try_unfold((frames, passing), |(mut frames, passing)| async move {
        match frames.recv().await {
            Some(frame) => Ok(Some((frame, (frames, passing)))),
            None if matches!(passing.await, Ok(Some(()))) => Ok(None),
            None => Err(Status::deadline_exceeded("the answer was not read in time")),
        }
    })))
}

/// `None` unless all of it is sent.
async fn pass_on(mut body: Body, sender: mpsc::Sender<Frame<Bytes>>, writing: Queue) -> Option<()> {
    let (mut left, mut sent) = (READ_WITHIN, 0_u32);
    while let Some(frame) = writing.run(body.frame()).await {
        // Copies, because a slice in the connection's buffer would keep the whole answer.
        let frames: Vec<_> = match frame.ok()?.into_data() {
            Ok(data) => data.chunks(CHUNK).map(Bytes::copy_from_slice).map(Frame::data).collect(),
            Err(trailers) => vec![trailers],
        };
        for frame in frames {
            sent += 1;
            if sent.is_multiple_of(PRICE.0) {
                writing.pay(PRICE.1).await;
            }
            let began = Instant::now();
            timeout(left, sender.send(frame)).await.ok()?.ok()?;
            left = left.saturating_sub(began.elapsed());
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns the first frame, which a connection holds until its client has read it, and the rest of the body.
    async fn begin(version: Version, call: &Arc<()>, connection: &CancellationToken) -> (Frame<Bytes>, Body) {
        let response = until_sent(Response::new(vec![7; 9 * CHUNK].into()), call.clone(), version, connection);
        assert_eq!(response.headers()[CONTENT_LENGTH], (9 * CHUNK).to_string());
        let mut body = response.into_body();
        (body.frame().await.unwrap().unwrap(), body)
    }

    #[tokio::test(start_paused = true)]
    async fn over_http_1_a_call_counts_until_its_answer_has_left_and_a_late_one_ends_its_connection() {
        for (reads_after, is_closed) in [(READ_WITHIN / 2, false), (READ_WITHIN * 2, true)] {
            let (call, connection) = (Arc::new(()), CancellationToken::new());
            let (unread, _) = begin(Version::HTTP_11, &call, &connection).await;
            sleep(reads_after).await;
            assert_eq!(Arc::strong_count(&call), 2);
            drop(unread);
            assert_eq!(Arc::strong_count(&call), 1);
            sleep(READ_WITHIN).await;
            assert_eq!(connection.is_cancelled(), is_closed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn over_http_2_a_late_answer_ends_only_its_stream() {
        let (call, connection) = (Arc::new(()), CancellationToken::new());
        let (_unread, rest) = begin(Version::HTTP_2, &call, &connection).await;
        sleep(READ_WITHIN * 2).await;
        assert!(rest.collect().await.is_err() && !connection.is_cancelled());
        assert_eq!(Arc::strong_count(&call), 2, "a chunk is still in memory");
    }
}
