//! Keeps LND's `DescribeGraph` from filling the memory. For the main network, its answer has tens of megabytes.

use std::time::Duration;

use axum::body::Body;
use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame};
use prost::Message;
use prost_reflect::Kind;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    time::{Instant, timeout},
};
use tonic::Status;

use super::json;
use crate::{methods::Method, pace::Queue};

static TURNS: Semaphore = Semaphore::const_new(2);
const PATIENCE: Duration = Duration::from_secs(60);
/// How long the gateway waits for a client to read, in all. Within [`PATIENCE`], so that the next one gets its turn.
const READ_WITHIN: Duration = Duration::from_secs(45);
const CHUNK: usize = 64 << 10;
/// Roughly what it takes to encrypt and send this many chunks.
const PRICE: (u32, Duration) = (16, Duration::from_millis(3));

/// `lnrpc.ChannelGraph`, with its entries still encoded.
#[derive(Message)]
struct Lists {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    nodes: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    edges: Vec<Bytes>,
}

impl Method {
    pub(super) fn is_graph(&self) -> bool {
        self.descriptor.output().full_name() == "lnrpc.ChannelGraph"
    }

    /// Hold it until the client has read the answer.
    pub async fn turn(&self) -> Result<Option<SemaphorePermit<'static>>, Status> {
        if !self.is_graph() {
            return Ok(None);
        }
        let busy = |_| Status::resource_exhausted("two other clients are reading the graph: try again");
        timeout(PATIENCE, TURNS.acquire()).await.map(Result::ok).map_err(busy)
    }
}

/// Drops the answer, and its turn with it, if the client is too slow. That needs a task: nobody polls an unread body.
pub fn with_deadline(body: Body, writing: Queue) -> Body {
    let (sender, frames) = mpsc::channel(1);
    let passing = tokio::spawn(pass_on(body, sender, writing));
    Body::new(StreamBody::new(stream::try_unfold((frames, passing), |(mut frames, passing)| async move {
        match frames.recv().await {
            Some(frame) => Ok(Some((frame, (frames, passing)))),
            None if matches!(passing.await, Ok(Some(()))) => Ok(None),
            None => Err(Status::deadline_exceeded("the graph was not read in time")),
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

/// The JSON form, one entry at a time.
pub fn pieces(method: &'static Method, encoded: Bytes) -> impl Iterator<Item = Result<Vec<u8>, Status>> + Send {
    // The gateway has encoded it itself.
    let Lists { nodes, edges } = Lists::decode(encoded).unwrap_or_default();
    let list = move |name: &str, entries: Vec<Bytes>| {
        let kind = method.descriptor.output().get_field_by_name(name).map(|field| field.kind());
        entries.into_iter().enumerate().map(move |(index, entry)| {
            let Some(Kind::Message(descriptor)) = kind.clone() else { return Err(Status::internal("no such list")) };
            let mut text = if index == 0 { Vec::new() } else { vec![b','] };
            json::write(descriptor, entry, &mut text).map(|()| text)
        })
    };
    let text = |text: &str| std::iter::once(Ok(text.as_bytes().to_vec()));
    let nodes = text(r#"{"nodes":["#).chain(list("nodes", nodes));
    nodes.chain(text(r#"],"edges":["#)).chain(list("edges", edges)).chain(text("]}"))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_loses_its_turn_and_gets_an_error() {
        let answer = |turn: SemaphorePermit<'static>| {
            with_deadline(
                Body::from_stream(stream::iter([vec![7_u8; 9 * CHUNK]]).map(move |data| {
                    let _holds = &turn;
                    Ok::<_, Status>(data)
                })),
                Queue::default(),
            )
        };
        let stalled = answer(TURNS.acquire_many(2).await.unwrap());
        let next = answer(timeout(PATIENCE, TURNS.acquire()).await.unwrap().unwrap());
        assert_eq!(BodyExt::collect(next).await.unwrap().to_bytes().len(), 9 * CHUNK);
        assert!(BodyExt::collect(stalled).await.is_err());
    }
}
