//! `--keep`: everything keeps running after the demo, so that you can try it.

use std::{fs::OpenOptions, io::Write, os::unix::fs::OpenOptionsExt, time::Duration};

use anyhow::Result;
use holdfast_local::{Deployment, Front, Gateway, Replica, Signer, process::Process};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{MissedTickBehavior, interval},
};

use crate::narrator::{detail, say};

/// Prints commands to try, and keeps the deployment running until Ctrl-C. Restarts programs that end, as systemd or
/// Kubernetes would, and mines a block every 20 seconds.
pub async fn keep_running(deployment: &Deployment) -> Result<()> {
    // One listener for the whole time, or a Ctrl-C between two rounds would be lost.
    let mut interrupts = signal(SignalKind::interrupt())?;
    let gateway = &deployment.start_gateway("gateway", "").await?;
    start_again(deployment, gateway)?;
    // The commands include `kill -9`, which can destroy a SoftHSM token while its signer logs in.
    for signer in deployment.signers() {
        signer.ready().await?;
    }
    print_commands(deployment, gateway).await?;
    let mut blocks = interval(Duration::from_secs(20));
    blocks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut watch = interval(Duration::from_secs(2));
    loop {
        tokio::select! {
            _ = interrupts.recv() => break,
            _ = blocks.tick() => deployment.bitcoind().mine(1).await?,
            _ = watch.tick() => start_again(deployment, gateway)?,
        }
    }
    say("stopping everything");
    Ok(())
}

fn start_again(deployment: &Deployment, gateway: &Gateway) -> Result<()> {
    for process in processes(deployment, gateway).filter(|process| !process.is_running()) {
        say(&format!("{} has ended; starting it again", process.name()));
        process.start()?;
    }
    Ok(())
}

fn processes<'a>(deployment: &'a Deployment, gateway: &'a Gateway) -> impl Iterator<Item = &'a Process> {
    let signers = deployment.signers().iter().map(Signer::process);
    deployment
        .replicas()
        .iter()
        .map(Replica::process)
        .chain(signers)
        .chain(deployment.fronts().iter().map(Front::process))
        .chain([gateway.process()])
}

async fn print_commands(deployment: &Deployment, gateway: &Gateway) -> Result<()> {
    let alice = deployment.counterparty("alice");
    let invoices = [alice.invoice(10_000_000, "try it").await?, alice.invoice(20_000_000, "try it again").await?];
    let postgres = deployment.postgres();
    let login = deployment.folder().join("admin.curl");
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&login)?;
    writeln!(file, "{}", gateway.token("admin", &["--for", "curl"])?)?;

    say("everything is still running; Ctrl-C stops it. Try this in another terminal:");
    println!(
        "\nhf() {{ {} --config {} \"$@\"; }}",
        deployment.programs().cli.display(),
        deployment.operator().cli_configuration().display()
    );
    println!("hf info");
    println!("hf channel list");
    for invoice in invoices {
        println!("hf pay {invoice}");
    }
    println!("hf payment keysend {} 1000sat", alice.node_id());
    println!("hf invoice create 5000sat 'a coffee'");
    println!("hf payments");
    println!("hf leader show");
    println!("hf leader handover");
    println!("hf signer status");
    println!("hf signer limits show");
    println!("hf front list");
    let curl = format!("curl --config {} https://{}", login.display(), gateway.address());
    println!("{curl}/v1/getinfo");
    println!("{curl}/holdfast/v1/invoices --data '{{\"amount_msat\": 5000000}}'");
    for process in processes(deployment, gateway) {
        if let Some(pid) = process.pid() {
            println!("kill -9 {pid}   # {}", process.name());
        }
    }
    println!("curl http://{}/metrics", deployment.replicas()[0].health());
    println!("curl http://{}/metrics", deployment.signer().health());
    println!(
        "PGPASSWORD=$(cat {}) psql -h 127.0.0.1 -p {} -U holdfast holdfast",
        postgres.password_file().display(),
        postgres.port()
    );
    println!("tail -f {}/*.log\n", deployment.logs().display());
    detail("do not kill -9 a signer while it starts: that can destroy its SoftHSM token");
    detail("a program that ends is started again within 2 seconds; there is a new block every 20 seconds");
    Ok(())
}
