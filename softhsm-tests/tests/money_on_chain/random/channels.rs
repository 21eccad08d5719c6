//! The steps that open and close channels.

use anyhow::Result;
use holdfast_local::{Counterparty, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::PROMPT;

use super::{History, has_channel};

const SHARE_MSAT: u64 = 20_000_000;

impl History<'_> {
    pub async fn open(&mut self, peer: &Counterparty, push_msat: u64) -> Result<()> {
        let scene = self.scene;
        // The wallet does not spend the unconfirmed change of a bump or of an anchor's child.
        scene.mine(1).await?;
        let (leader, _) = scene.leader().await?;
        scene.connect_to(peer.node_id(), peer.address()).await?;
        if self.rng.bool() {
            let (node_id, push) = (peer.node_id().to_string(), format!("{push_msat}msat"));
            scene.ok(&["channel", "open", &node_id, "500000sat", "--push", &push, "--announce"]);
        } else {
            peer.open_channel(scene.node_id().await?, &leader.peer_address(), 500_000, true).await?;
        }
        scene.bury_funding(peer, |_| true).await?;
        self.channels_usable().await?;
        // So that our share is worth a sweep.
        self.receive(&[peer], SHARE_MSAT).await
    }

    pub async fn close(&mut self, peer: &Counterparty) -> Result<()> {
        let (scene, force, is_ours) = (self.scene, self.rng.bool(), self.rng.bool());
        let channel = scene.channel_with(peer).await?;
        self.tell(&format!("closing {} (force: {force}, by us: {is_ours})", channel.channel_id));
        if is_ours {
            let channel_id = channel.channel_id.clone();
            let request = v1::CloseChannelRequest { channel_id, force, ..Default::default() };
            scene.leader().await?.1.close_channel(request).await?;
        } else {
            peer.close_channel(peer.channels()[0].user_channel_id, scene.node_id().await?, force).await?;
        }
        self.judge.closes += 1;
        scene.unconfirmed_spender("the close", channel.funding_outpoint.parse()?).await?;
        self.closed(peer).await
    }

    /// Closes a channel with each peer, and waits until the wallet has all the money.
    pub async fn close_all(&mut self) -> Result<()> {
        let scene = self.scene;
        for peer in scene.counterparties() {
            if !has_channel(peer) {
                self.open(peer, 1_234_567).await?;
                self.judge.agrees().await?;
            }
            self.close(peer).await?;
        }
        scene.mine(6).await?;
        self.judge.explains_the_closes().await?;
        scene.mine_until_swept(30, |_| true).await?;
        scene.mine(6).await?;
        scene.take_over().await?;
        self.judge.finds_all_in_the_wallet().await
    }

    pub async fn closed(&self, peer: &Counterparty) -> Result<()> {
        let is_closed = async || {
            let is_closed = !has_channel(peer) && self.our_channel(peer).await?.is_none();
            Ok(Probe::when(is_closed, (), || "one side has the channel".into()))
        };
        self.scene.wait_for("both sides to close", PROMPT, is_closed).await
    }

    pub async fn our_channel(&self, peer: &Counterparty) -> Result<Option<v1::Channel>> {
        Ok(self.scene.channels().await?.into_iter().find(|channel| channel.counterparty == peer.node_id().to_string()))
    }

    pub async fn channels_usable(&self) -> Result<()> {
        self.scene.channels_usable(self.scene.counterparties().iter().filter(|peer| has_channel(peer)).count()).await
    }
}
