//! Old copies of the node's state, and the three ways in which they return: a restore, a failover and a boot.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use anyhow::Result;
use bitcoin::OutPoint;
use holdfast_local::{Probe, operator::Client, postgres};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, cluster::copy};
use tokio::task::block_in_place;

use super::facts::Facts;

/// A node id that no history needs: the generator of secp256k1.
const STRANGER: &str = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798";

pub struct Backup {
    sql: String,
    /// How many of the signed transactions it surely has.
    pub signed: usize,
}

impl Backup {
    pub fn take(scene: &Scene, facts: &Facts) -> Result<Self> {
        Ok(Self { sql: scene.postgres().dump()?, signed: facts.signed.len() })
    }

    /// Returns once a replica leads again.
    pub async fn restore(&self, scene: &Scene) -> Result<()> {
        kill_replicas(scene)?;
        scene.postgres().lose_database().await?;
        scene.postgres().client().await?.batch_execute(&self.sql).await?;
        scene.start_replicas().await?;
        scene.leader().await.map(drop)
    }
}

/// An asynchronous standby of Postgres that has stopped to receive commits.
pub struct Standby {
    files: postgres::Backup,
    /// How many of the signed transactions it surely has.
    pub signed: usize,
}

impl Standby {
    pub fn lag(scene: &Scene, facts: &Facts) -> Result<Self> {
        Ok(Self { files: scene.postgres().lagging_standby()?, signed: facts.signed.len() })
    }

    /// Promotes it under the running replicas. `meanwhile` runs as soon as the old primary is gone.
    pub async fn promote(&self, scene: &Scene, meanwhile: impl FnOnce()) -> Result<()> {
        scene.postgres().fail_over(&self.files).await?;
        meanwhile();
        // A leader that finds commits missing exits, and its service manager starts it again. At least one of these
        // calls needs a commit, so only a leader that stays can answer both.
        let call = async |mut client: Client| {
            client.block_node(v1::BlockNodeRequest { node_id: STRANGER.into(), ..Default::default() }).await?;
            client.unblock_node(v1::UnblockNodeRequest { node_id: STRANGER.into(), ..Default::default() }).await
        };
        let has_leader = async || {
            for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
                replica.process().start()?;
            }
            let ready = async {
                scene.operator().ask("a commit", Duration::from_millis(500), &call).await?;
                // A standby exits too, if it gets the lock while the old leader lives.
                for replica in scene.replicas() {
                    replica.ready().await?;
                }
                anyhow::Ok(())
            };
            Ok(ready.await.map_or_else(|error| Probe::Waiting(format!("{error:#}")), Probe::Ready))
        };
        scene.wait_for("a leader on the promoted server", PROMPT, has_leader).await
    }
}

/// The disk of a machine that has both the database and the guard.
pub struct Image {
    pub database: Backup,
    guard: PathBuf,
    /// The coins that its wallet knows.
    pub coins: BTreeMap<OutPoint, u64>,
    pub height: u32,
}

impl Image {
    /// Switches the node off for the copy, and on again.
    pub async fn take(scene: &Scene, facts: &Facts) -> Result<Self> {
        kill_replicas(scene)?;
        scene.signer().kill()?;
        let guard = scene.folder().join("image-of-guard");
        copy(scene.signer().data(), &guard)?;
        let database = Backup::take(scene, facts)?;
        scene.signer().start().await?;
        scene.start_replicas().await?;
        scene.synced().await?;
        Ok(Self { database, guard, coins: facts.coins.clone(), height: scene.bitcoind().height().await? })
    }

    /// Boots it without marking the guard. Returns once a replica leads.
    pub async fn boot(&self, scene: &Scene) -> Result<()> {
        kill_replicas(scene)?;
        scene.signer().kill()?;
        fs::remove_dir_all(scene.signer().data())?;
        fs::rename(&self.guard, scene.signer().data())?;
        scene.signer().start().await?;
        self.database.restore(scene).await
    }
}

/// Accepts the loss of a booted image, first at the signer if the node asks for that.
pub async fn accept_image(scene: &Scene) -> Result<()> {
    let accept = ["database", "accept-loss", "--yes"];
    if String::from_utf8_lossy(&scene.cli(&accept).stderr).contains("holdfast-signer guard accept-loss") {
        kill_replicas(scene)?;
        scene.signer().kill()?;
        block_in_place(|| scene.signer().run(&["guard", "accept-loss", "--yes"]))?;
        scene.signer().start().await?;
        scene.start_replicas().await?;
    }
    scene.ok(&accept);
    Ok(())
}

fn kill_replicas(scene: &Scene) -> Result<()> {
    scene.replicas().iter().try_for_each(|replica| replica.kill())
}
