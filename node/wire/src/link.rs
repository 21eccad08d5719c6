//! The calls of `front.proto` as pairs of channels. Neither a front nor the hub can tell whether gRPC lies between them.

use std::time::Duration;

use holdfast_proto::front::v1;
use serde::Deserialize;
use tokio::{sync::mpsc, time::sleep};
use tonic::Streaming;

/// A front's link to one replica. A call that fails simply ends.
pub trait Link: Send + Sync {
    fn follow(&self) -> Call<v1::FollowRequest, v1::FollowResponse>;
    /// When the certificate expires that the front shows on this link. A built-in front has none.
    fn certificate_expires(&self) -> Option<std::time::SystemTime> {
        None
    }
    fn relay(&self) -> Call<v1::RelayRequest, v1::RelayResponse>;
    fn gossip(&self) -> Call<v1::Messages, v1::GossipResponse>;
}

/// One end of a call. Dropping it ends the call.
pub struct Call<Out, In> {
    pub sender: mpsc::Sender<Out>,
    pub receiver: mpsc::Receiver<In>,
}

impl<Out, In> Call<Out, In> {
    pub fn pair() -> (Self, Call<In, Out>) {
        let (there, back) = (mpsc::channel(2), mpsc::channel(2));
        (Self { sender: there.0, receiver: back.1 }, Call { sender: back.0, receiver: there.1 })
    }

    /// Returns `None` if the call has ended.
    pub async fn send(&self, message: impl Into<Out>) -> Option<()> {
        self.sender.send(message.into()).await.ok()
    }

    /// Returns `None` if the call has ended.
    pub async fn receive(&mut self) -> Option<In> {
        self.receiver.recv().await
    }
}

/// The header with which a front tells itself apart from others that have the same certificate.
pub const INSTANCE: &str = "holdfast-instance";

/// How much HTTP/2 may buffer for one call.
pub const CALL_WINDOW: u32 = 64 << 10;
/// The same for all calls together: large enough that peers who stall their own calls cannot stall the others.
pub const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// The largest message of a call: a batch of 32 KiB whose last message has the full 64 KiB.
pub const MAX_CALL_MESSAGE: usize = 100 << 10;

/// Forwards incoming gRPC messages until the call ends. `seen` gets each message, and whether it has to wait for room.
pub async fn pump<T>(mut from: Streaming<T>, to: mpsc::Sender<T>, mut seen: impl FnMut(&T, bool)) {
    // Keeps reading for a while after our side has ended. Dropping the stream would reset it, and HTTP/2 treats many
    // resets as an attack: peers that hang up quickly could then end all calls of a front.
    let abandoned = async {
        to.closed().await;
        sleep(Duration::from_secs(10)).await;
    };
    let read = async {
        while let Ok(Some(message)) = from.message().await {
            seen(&message, to.capacity() == 0);
            let _ = to.send(message).await;
        }
    };
    tokio::select! {
        () = read => {}
        () = abandoned => {}
    }
}

/// How long a front and a replica wait for a sign of life from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "u64")]
pub struct Timeout(Duration);

impl Timeout {
    pub fn as_millis(self) -> u128 {
        self.0.as_millis()
    }

    pub fn ping_after(self) -> Duration {
        self.0 / 3
    }

    pub fn answer_within(self) -> Duration {
        self.0 - self.ping_after()
    }
}

impl Default for Timeout {
    fn default() -> Self {
        Self(Duration::from_millis(1200))
    }
}

impl TryFrom<u64> for Timeout {
    type Error = String;

    fn try_from(milliseconds: u64) -> Result<Self, String> {
        match milliseconds {
            300..=60_000 => Ok(Self(Duration::from_millis(milliseconds))),
            _ => Err(format!("timeout_ms must be from 300 to 60000, is {milliseconds}")),
        }
    }
}
