//! Patroni promotes no standby that lacks a confirmed commit. The test needs no node, because one row shows the loss.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::Result;
use holdfast_local::{
    Probe,
    wait::{unanswered, wait_for},
};
use holdfast_softhsm_tests::cluster::{Cluster, Layout, Machine, PATIENCE};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p2_a_commit_survives_if_its_standby_leaves_and_then_the_primary_fails() -> Result<()> {
    let mut cluster = Cluster::new(Layout::Node, false)?;
    cluster.set_up(&[])?;
    let first = cluster.healthy().await?;
    let [primary, leaving, lagging] = [0, 1, 2].map(|step| &cluster.machines[(first + step) % 3]);
    primary.run(&["sql", "-c", "CREATE TABLE confirmed (number int)"])?;

    // The archive would be a second way for the commit to reach the standby that lags.
    fs::set_permissions(cluster.archive(), fs::Permissions::from_mode(0o000))?;
    suspend_replication(primary, lagging)?;
    primary.run(&["sql", "-c", "INSERT INTO confirmed VALUES (7)"])?;

    // Postgres ends with its Patroni. The machine's etcd goes on, so the others can still elect a leader.
    leaving.services()[1].kill()?;
    let has_left = async || {
        let names = primary.run(&["sql", "-Atc", "SHOW synchronous_standby_names"])?;
        Ok(Probe::when(!names.contains(&leaving.name), (), || names))
    };
    cluster.explain(wait_for("Patroni to drop the standby", PATIENCE, has_left).await)?;
    cluster.explain(logs_next(primary, &["the leader with the lock"]).await)?;

    // The standby that lags now decides alone whether it may lead. Only then does the other one return.
    primary.services()[1].kill()?;
    cluster.explain(logs_next(lagging, &["not the healthiest node", "promoted self to leader"]).await)?;
    leaving.services()[1].start()?;
    let read = async || lagging.run(&["sql", "-Atc", "TABLE confirmed"]).map(Probe::Ready).map_err(unanswered);
    let rows = cluster.explain(wait_for("the next primary", PATIENCE, read).await)?;
    fs::set_permissions(cluster.archive(), fs::Permissions::from_mode(0o777))?;
    assert_eq!(rows.trim(), "7", "the commit is lost:\n{}", lagging.log_tails());
    Ok(())
}

/// Waits for a new line in Patroni's log that has one of these texts. Each of its rounds ends with a line.
async fn logs_next(machine: &Machine, texts: &[&str]) -> Result<()> {
    let earlier = machine.log()?.lines().count();
    let has_logged = async || {
        let is_there = machine.log()?.lines().skip(earlier).any(|line| texts.iter().any(|text| line.contains(text)));
        Ok(Probe::when(is_there, (), String::new))
    };
    wait_for(&format!("{} to log one of {texts:?}", machine.name), PATIENCE, has_logged).await
}

/// Suspends the process that sends the log to a standby, which stays connected. The server sends the signal, because it
/// knows that process by the id in its own namespace.
fn suspend_replication(primary: &Machine, standby: &Machine) -> Result<()> {
    let script = format!(
        "SET ROLE NONE;
         SELECT format('COPY (SELECT WHERE false) TO PROGRAM %L', 'kill -STOP ' || pid)
         FROM pg_stat_replication WHERE application_name = '{}' \\gexec",
        standby.name
    );
    let said = primary.run_with(&["sql"], &script)?;
    assert!(said.contains("COPY 0"), "{} gets no log: {said}", standby.name);
    Ok(())
}
