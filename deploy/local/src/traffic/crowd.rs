//! Scripted peers by the thousand: honest ones that only gossip, and hostile ones. Each comes from a loopback address.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Network, secp256k1::PublicKey};
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use holdfast_wire::{
    bolt8::{Initiator, Keypair},
    gossip::Gossip,
    message::encode,
    testing::{Channel, Peer},
};
use ldk_node::lightning::ln::{chan_utils::make_funding_redeemscript, msgs, types::ChannelId};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    task::yield_now,
    time::{sleep, timeout},
};

use crate::deployment::Deployment;

/// Where the crowd connects to.
#[derive(Clone, Copy, Debug)]
pub struct Crowd {
    address: SocketAddr,
    node_id: PublicKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// A thousand peers send their first act byte by byte.
    SlowHandshakes,
    /// Peers send forged gossip and messages for channels that do not exist, as fast as they can.
    Floods,
    /// Peers ask for gossip and for large pongs, and read nothing.
    NeverReading,
    /// This many connections send a valid first act and leave.
    ShortConnections(usize),
}

impl Crowd {
    pub async fn at(deployment: &Deployment, address: &str) -> Result<Self> {
        holdfast_ops::service::allow_many_connections();
        Ok(Self { address: address.parse()?, node_id: deployment.node_id().await? })
    }

    /// The address of the host with this number.
    pub fn host(number: usize) -> Ipv4Addr {
        Ipv4Addr::new(127, 1, (number / 250) as u8, (number % 250) as u8 + 1)
    }

    /// Connects from a host, and waits until the leader has accepted the peer.
    pub async fn join(self, host: usize, key: &Keypair) -> Result<Peer> {
        let mut peer = Peer::dial(self.socket(host).await?, key, &self.node_id).await?;
        peer.ping().await?;
        Ok(peer)
    }

    /// Connects that many peers, each from a host of its own.
    pub async fn join_all(self, peers: usize) -> Result<Vec<Peer>> {
        let join = async move |host| self.join(host, &Keypair::random()).await;
        stream::iter(0..peers).map(|host| join(host)).buffer_unordered(32).try_collect().await
    }

    /// Attacks until all attackers are disconnected, which may be never. Returns how many completed their attack.
    pub async fn attack(self, attack: Attack) -> usize {
        // Each kind has its own hosts, so that none uses up the limits of another, or of honest peers.
        const HOSTS: usize = 60_000;
        let act_one = &Initiator::start(&self.node_id, Keypair::random()).1;
        let results = match attack {
            Attack::SlowHandshakes => join_all((0..1000).map(|n| self.trickle(HOSTS + n % 4, act_one))).await,
            Attack::Floods => {
                let channel = Channel::new(1 << 40, [Keypair::random(), Keypair::random()]);
                let fee = msgs::UpdateFee { channel_id: ChannelId([7; 32]), feerate_per_kw: 253 };
                let messages = [encode(&channel.announcement()), encode(&channel.policy(0, 1)), encode(&fee)];
                join_all((0..20).map(|_| self.repeat(HOSTS + 4, &messages))).await
            }
            Attack::NeverReading => {
                let messages = [encode(&msgs::Ping { ponglen: 65_000, byteslen: 1400 })];
                join_all((0..50).map(|_| self.repeat(HOSTS + 5, &messages))).await
            }
            Attack::ShortConnections(count) => {
                stream::iter(0..count).map(|_| self.knock(HOSTS + 6, act_one)).buffer_unordered(4).collect().await
            }
        };
        results.iter().flatten().count()
    }

    async fn trickle(self, host: usize, act: &[u8]) -> Result<()> {
        let mut socket = self.socket(host).await?;
        for byte in act {
            socket.write_all(&[*byte]).await?;
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn repeat(self, host: usize, messages: &[Vec<u8>]) -> Result<()> {
        let mut peer = self.join(host, &Keypair::random()).await?;
        peer.ask_for_gossip().await?;
        loop {
            messages.iter().cycle().take(100).try_for_each(|message| peer.writer.push(message))?;
            peer.writer.flush().await?;
            yield_now().await;
        }
    }

    async fn knock(self, host: usize, act: &[u8]) -> Result<()> {
        let mut socket = self.socket(host).await?;
        // Otherwise this machine would run out of ports.
        socket.set_zero_linger()?;
        socket.write_all(act).await?;
        timeout(Duration::from_secs(10), socket.read_u8()).await??;
        Ok(())
    }

    async fn socket(self, host: usize) -> Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        // A flood fills this, so a large one would only keep the attacker busy.
        socket.set_send_buffer_size(32 << 10)?;
        socket.bind((Self::host(host), 0).into())?;
        Ok(socket.connect(self.address).await?)
    }
}

impl Deployment {
    /// Funds channels between made-up nodes, and has a peer announce them to us. Returns the peer and what it has sent.
    pub async fn announce_channels(&self, count: usize) -> Result<(Peer, Vec<Gossip>)> {
        let nodes: Vec<_> = (0..count).map(|_| [Keypair::random(), Keypair::random()]).collect();
        let (mut gossip, now) = (Vec::new(), UNIX_EPOCH.elapsed()?.as_secs().try_into()?);
        for nodes in nodes.chunks(200) {
            let script = |[a, b]: &[Keypair; 2]| make_funding_redeemscript(&a.public, &b.public);
            let output = |nodes| (Address::p2wsh(&script(nodes), Network::Regtest), Amount::from_sat(1000));
            let txid = self.bitcoind().pay(&nodes.iter().map(output).collect::<Vec<_>>()).await?;
            self.bitcoind().mine(1).await?;
            let height = self.bitcoind().height().await?;
            let block = self.bitcoind().block(height).await?;
            let index = block.txdata.iter().position(|tx| tx.compute_txid() == txid).context("it was not mined")?;
            let ids = u64::from(height) << 40 | (index as u64) << 16..;
            gossip.extend(ids.zip(nodes).flat_map(|(id, nodes)| Channel::new(id, nodes.clone()).gossip(now)));
        }
        self.mine(5).await?;

        let (key, listener) = (Keypair::random(), TcpListener::bind("127.0.0.1:0").await?);
        let answer = async { Ok(Peer::answer(listener.accept().await?.0, &key).await?) };
        let address = listener.local_addr()?.to_string();
        let (mut peer, ()) = tokio::try_join!(answer, self.connect_to(key.public, address))?;
        peer.expect::<msgs::GossipTimestampFilter>().await?;
        gossip.iter().try_for_each(|message| peer.writer.push(&message.encode()))?;
        peer.writer.flush().await?;
        Ok((peer, gossip))
    }
}
