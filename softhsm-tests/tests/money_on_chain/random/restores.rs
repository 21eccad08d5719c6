//! The steps that restore an old backup of the database, or lose all of it.

use anyhow::{Context, Result, ensure};
use holdfast_local::{Counterparty, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::PROMPT;

use super::{
    History, MOVES, Step, has_channel,
    judge::{SWEEP_MSAT, commitment_cost_msat, shares_msat},
};
use crate::money_on_chain::LONGEST_RECOVERY;

const OFFER_MSAT: u64 = 1_234_567;

impl History<'_> {
    /// Restores a backup that lacks a few steps, an offer, and sometimes a force-close of ours. Then the operator puts back
    /// the newest copy, or accepts the loss.
    pub async fn restore(&mut self) -> Result<()> {
        let scene = self.scene;
        let (at_backup, old_shares) = (self.judge.lightning(), shares_msat(scene));
        scene.stop_replicas()?;
        let old = scene.postgres().back_up().await?;
        scene.start_replicas().await?;
        self.channels_usable().await?;
        for _ in 0..self.rng.u32(1..4) {
            let step = self.pick(&MOVES);
            self.take(step).await?;
            self.judge.agrees().await?;
        }
        let offer = self.offer(OFFER_MSAT);
        let peer = if self.rng.bool() { scene.alice() } else { scene.bob() };
        let closes = self.rng.bool() && has_channel(peer);
        if closes {
            // So that our commitment is newer than the backup's.
            self.receive(&[peer], 7_654_321).await?;
            self.judge.agrees().await?;
        }
        // Its answer waits until the signer knows that the backup is old.
        self.take(Step::Withdraw).await?;
        self.new_address(true)?;
        let (channels, shares) = (scene.channels().await?, shares_msat(scene));
        if closes {
            let channel = scene.channel_with(peer).await?;
            self.tell(&format!("force-closing {}", channel.channel_id));
            scene.force_close(&channel).await?;
            scene.winning_spender("a commitment", channel.funding_outpoint.parse()?).await?;
            self.judge.closes += 1;
            self.closed(peer).await?;
        }

        scene.stop_replicas()?;
        let newest = scene.postgres().restore(&old).await?;
        scene.start_replicas().await?;
        ensure!(!scene.info().await?.database_behind.is_empty(), "the node has not noticed the old database");
        ensure!(self.repeat_withdrawal().is_none(), "the old database has answered a withdrawal");
        if self.rng.bool() {
            self.tell("putting back the newest copy");
            scene.stop_replicas()?;
            scene.postgres().restore(&newest).await?;
            scene.start_replicas().await?;
            self.repeat_withdrawal();
            return self.channels_usable().await;
        }

        self.tell("accepting the loss");
        scene.ok(&["database", "accept-loss", "--yes"]);
        scene.ok(&["database", "decide", "--rest", "--failed"]);
        self.judge.forget_since(at_backup);
        let mut without_channel = Vec::new();
        for channel in channels {
            let is_peer = |peer: &&Counterparty| peer.node_id().to_string() == channel.counterparty;
            let peer = scene.counterparties().iter().find(is_peer).context("the channel's peer")?;
            if !self.resumes(peer).await? {
                self.tell(&format!("gave up {}", channel.channel_id));
                let account = format!("channel:{}", channel.channel_id);
                let (_, share_msat) = shares.iter().find(|(of, _)| *of == account).context("the channel's share")?;
                let cost_msat = self.commitment_cost_msat(&channel).await?;
                let (_, old_msat) = old_shares.iter().find(|(of, _)| *of == account).context("the old share")?;
                self.judge.unbooked.push((account.clone(), share_msat - old_msat, scene.bitcoind().height().await?));
                self.judge.given_up.push((account, *share_msat, cost_msat));
                self.closed(peer).await?;
                without_channel.push(peer);
            }
        }
        // Otherwise, most of the later steps would do nothing.
        for peer in without_channel {
            self.open(peer, 2_345_678).await?;
        }
        let Some(offer) = offer.filter(|_| has_channel(peer)) else { return Ok(()) };
        ensure!(!self.receive_for(peer, &offer, OFFER_MSAT).await?, "a lost offer has taken money");
        scene.ok(&["database", "assign", "--scope", "shop", &offer]);
        self.receive_for(peer, &offer, OFFER_MSAT).await.map(drop)
    }

    /// Opens new channels and loses the database. A backup of the channels and a rescan must find all the money.
    pub async fn lose_database(&mut self) -> Result<()> {
        let scene = self.scene;
        self.tell("losing the database");
        for peer in scene.counterparties() {
            self.open(peer, 7_654_321).await?;
        }
        self.judge.agrees().await?;
        let shares_msat: i64 = shares_msat(scene).iter().map(|(_, msat)| msat - SWEEP_MSAT).sum();
        let channels = scene.channels().await?;
        let mut least_msat = self.judge.wallet_agrees().await? + shares_msat;
        let file = scene.folder().join("channels.json").display().to_string();
        ensure!(scene.cli(&["channel-backup", "export", "--out", &file]).status.success(), "the export has failed");

        scene.stop_replicas()?;
        scene.postgres().lose_database().await?;
        scene.start_replicas().await?;
        scene.ok(&["channel-backup", "recover", &file]);
        for channel in &channels {
            least_msat -= self.commitment_cost_msat(channel).await?;
        }
        let is_recovered = async || {
            let status = scene.ok(&["channel-backup", "status"]);
            let mut channels = status["channels"].as_array().into_iter().flatten();
            Ok(Probe::when(channels.all(|channel| channel["state"] == "recovered"), (), || status.to_string()))
        };
        scene.mine_until("the channels to be recovered", 1, LONGEST_RECOVERY, is_recovered).await?;
        scene.mine_until_swept(1, |_| true).await?;
        scene.ok(&["wallet", "rescan", "0"]);
        let found_msat = self.judge.wallet_agrees().await?;
        ensure!(found_msat >= least_msat, "the wallet has {found_msat} msat, must have {least_msat} or more");
        Ok(())
    }

    /// Waits for the peer's commitment.
    async fn commitment_cost_msat(&self, channel: &v1::Channel) -> Result<i64> {
        let commitment =
            self.scene.unconfirmed_spender("the peer's commitment", channel.funding_outpoint.parse()?).await?;
        Ok(commitment_cost_msat(channel.capacity_sat, &commitment))
    }

    /// Whether the channel continues. The peer closes it if it has moved on since the backup.
    async fn resumes(&self, peer: &Counterparty) -> Result<bool> {
        let is_decided = async || {
            if !has_channel(peer) {
                return Ok(Probe::Ready(false));
            }
            let ours = self.our_channel(peer).await?;
            let is_usable = ours.as_ref().is_some_and(|ours| ours.usable)
                && peer.channels().iter().any(|channel| channel.is_usable);
            Ok(Probe::when(is_usable, true, || format!("{ours:?}")))
        };
        self.scene.wait_for("a channel to resume or close", PROMPT * 3, is_decided).await
    }
}
