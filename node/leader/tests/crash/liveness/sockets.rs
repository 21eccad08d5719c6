//! Carries each message of a peer over TCP and BOLT 8, through a real front and a real hub.
//!
//! The hub passes its messages to a recorder, and the run takes them from there to our node. So the run keeps the order
//! that its seed has chosen.

use std::{io, sync::Arc};

use bitcoin::secp256k1::{PublicKey, SecretKey};
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_rig::{Replica, Rig, RunningFront, Seen, soon};
use holdfast_wire::{
    bolt8::{self, Initiator, Keypair, Reader, Writer},
    message::{decode, encode},
};
use lightning::{
    ln::msgs::{PeerStorageRetrieval, Ping, Pong},
    types::features::InitFeatures,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Handle,
    sync::Mutex,
    task::JoinHandle,
};

use crate::rng::aside;

/// Follows each message. When it has reached the recorder, front and hub are done with the one before.
const MARK: &[u8] = b"the end of a message";

pub struct Sockets {
    front: RunningFront,
    leader: Replica,
    rig: Rig,
    runtime: Handle,
}

pub struct Socket {
    peer: PublicKey,
    writer: Arc<Mutex<Writer>>,
    reading: JoinHandle<io::Result<()>>,
}

/// What became of a message.
pub struct Carried {
    /// `None` unless it is for our node.
    pub message: Option<Incoming>,
    pub is_open: bool,
}

impl Sockets {
    pub fn start(key: &SecretKey, features: InitFeatures, is_separate: bool, runtime: &Handle) -> Self {
        aside(|| {
            let rig = Rig::new(keypair(key));
            let leader = rig.leader(1);
            *leader.node.features.lock().unwrap() = features;
            let front = match is_separate {
                true => runtime.block_on(rig.front("one", &[&leader])),
                false => runtime.block_on(rig.built_in_front(&leader)),
            };
            Self { front, leader, rig, runtime: runtime.clone() }
        })
    }

    /// Returns `None` if the hub refuses the `init`.
    pub fn dial(&self, key: &SecretKey, init: &[u8]) -> Option<Socket> {
        let (key, recorder) = (keypair(key), &self.leader.node);
        // The front would make a stranger wait for its turn.
        recorder.channels.lock().unwrap().insert(key.public);
        self.runtime.block_on(soon(async {
            let mut stream = TcpStream::connect(self.front.address).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let (initiator, act_one) = Initiator::start(&self.rig.key.public, Keypair::random());
            let mut act_two = [0; bolt8::ACT_TWO];
            stream.write_all(&act_one).await.unwrap();
            stream.read_exact(&mut act_two).await.unwrap();
            let (act_three, keys) = initiator.finish(&act_two, &key.public, |point| key.ecdh(point)).unwrap();
            stream.write_all(&act_three).await.unwrap();
            let (reader, mut writer) = bolt8::split(stream, keys);
            writer.send(init).await.ok()?;
            let writer = Arc::new(Mutex::new(writer));
            let mut reading = tokio::spawn(answer_pings(reader, writer.clone()));
            tokio::select! {
                biased;
                () = async { while recorder.next(&key.public).await != Seen::Connected {} } => {}
                _ = &mut reading => return None,
            }
            Some(Socket { peer: key.public, writer, reading })
        }))
    }

    pub fn carry(&self, socket: &Socket, bytes: &[u8]) -> Carried {
        self.runtime.block_on(soon(async {
            let mut writer = socket.writer.lock().await;
            writer.push(bytes).unwrap();
            // If the front has hung up, the recorder hears of it.
            let _ = writer.send(&encode(&PeerStorageRetrieval { data: MARK.to_vec() })).await;
            drop(writer);
            // An onion message waits in a queue of its own, so the mark may overtake it.
            let is_onion = matches!(Incoming::decode(bytes), Some(Incoming::Onion(_)));
            let (mut message, mut is_marked) = (None, false);
            while !is_marked || is_onion && message.is_none() {
                match self.leader.node.next(&socket.peer).await {
                    Seen::Message(Incoming::Channel(ChannelMessage::PeerStorageRetrieval(it))) if it.data == MARK => {
                        is_marked = true;
                    }
                    Seen::Message(seen) => assert_eq!(message.replace(seen), None, "one message has become two"),
                    Seen::Disconnected => return Carried { message, is_open: false },
                    Seen::Connected => panic!("one socket has connected twice"),
                }
            }
            Carried { message, is_open: true }
        }))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

/// Skips the front's other messages, such as pongs and gossip. Returns when the connection ends.
async fn answer_pings(mut reader: Reader, writer: Arc<Mutex<Writer>>) -> io::Result<()> {
    loop {
        if let Some(Ping { ponglen, .. }) = decode(&reader.read().await?) {
            writer.lock().await.send(&encode(&Pong { byteslen: ponglen })).await?;
        }
    }
}

pub fn keypair(key: &SecretKey) -> Keypair {
    Keypair::from_bytes(&key.secret_bytes()).unwrap()
}
