//! Keeps LND's `DescribeGraph` from filling the memory. For the main network, its answer has tens of megabytes.

use std::time::Duration;

use hyper::body::Bytes;
use prost::Message;
use prost_reflect::Kind;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};
use tonic::Status;

use super::json;
use crate::methods::Method;

static TURNS: Semaphore = Semaphore::const_new(2);
/// Longer than a client may take to read its answer, so that the next one gets its turn.
const PATIENCE: Duration = Duration::from_secs(60);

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
    use axum::body::Body;
    use futures::{StreamExt, stream};
    use http_body_util::BodyExt;

    use super::*;
    use crate::{
        pace::Queue,
        serve::sending::{CHUNK, with_deadline},
    };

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
