//! Runs the folders that `holdfast init` writes, each on a host of its own. No configuration is edited.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use holdfast_local::{
    Deployment, Host, Probe,
    process::{Launch, Process},
    programs::Programs,
    web,
};
use holdfast_softhsm_tests::{
    PROMPT,
    rest::{Rest, number, text},
};
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::clock::Clock;

pub struct Exchange<'a> {
    /// Postgres, bitcoind and the peers.
    pub around: &'a Deployment,
    /// The exchange's own software, with a token that may spend.
    pub backend: Rest,
    pub machines: Machines,
    clock: Clock,
    programs: Programs,
    setup: PathBuf,
}

pub struct Machines {
    // Dropped in this order: each program before those that it needs.
    pub gateway: Machine,
    /// The first one leads.
    pub replicas: [Machine; 2],
    pub signer: Machine,
    laptop: Host,
}

pub struct Machine {
    process: Process,
    health: String,
    pub host: Host,
}

impl<'a> Exchange<'a> {
    /// The gateway may order `cap_sat` a day.
    pub async fn install(around: &'a Deployment, cap_sat: u64) -> Result<Self> {
        let (programs, setup) = (Programs::find()?, around.folder().join("setup"));
        let host = || Host::new(true, around.logs());
        let (signer, replicas, gateway) = (host()?, [host()?, host()?], host()?);
        let description = around.folder().join("machines.toml");
        fs::write(&description, describe(around, &signer, &replicas, &gateway, cap_sat))?;
        Launch::new(&programs.cli, ["init", &shown(&description), "--out", &shown(&setup)]).run()?;

        let clock = Clock::new(folder(&setup, &signer).join("signer"))?;
        let on = |host: &Host, program: &Path, file: &str, arguments: &[&str]| {
            clock.launch(host, command(program, &folder(&setup, host).join(file), arguments))
        };
        // These are the steps of `install.sh`, which needs systemd and the packages.
        on(&signer, &programs.signer, "signer.toml", &["init"]).run()?;
        let start = async |name: &str, host: Host, program: &Path, file: &str, health_port: u16| {
            let process = Process::new(name, on(&host, program, file, &["run"]), around.logs());
            let health = format!("{}:{health_port}", host.ip());
            process.start()?;
            process.ready(2 * PROMPT, async || web::ready(&health).await).await?;
            anyhow::Ok(Machine { process, health, host })
        };
        let signer = start("signer", signer, &programs.signer, "signer.toml", 9912).await?;
        let pins = on(&signer.host, &programs.signer, "signer.toml", &["pins"]).run()?;
        fs::write(folder(&setup, &gateway).join("gateway/pins"), &pins)?;
        fs::write(setup.join("operator-admin/cli/pins"), &pins)?;

        let [first, second] = replicas;
        let first = start("replica-1", first, &programs.node, "node.toml", 9737).await?;
        let leads = async || {
            let answer = web::get(&first.health, "/leader").await?;
            Ok(Probe::when(answer.status == 200, (), || answer.body))
        };
        around.wait_for("the first replica to lead", 2 * PROMPT, leads).await?;
        let (second, gateway) = tokio::try_join!(
            start("replica-2", second, &programs.node, "node.toml", 9737),
            start("gateway", gateway, &programs.gateway, "gateway.toml", 9741)
        )?;

        let new_token = ["token", "new", "backend", "--role", "spend"];
        let token = on(&gateway.host, &programs.gateway, "gateway.toml", &new_token).run()?;
        let certificate = folder(&setup, &gateway.host).join("gateway/tls.cert");
        let backend = Rest::trusting(&certificate, &format!("{}:9740", gateway.host.ip()))?.bearer(token.trim_end());
        let machines = Machines { gateway, replicas: [first, second], signer, laptop: host()? };
        Ok(Self { around, backend, machines, clock, programs, setup })
    }

    /// Runs `holdfast --json` as the operator.
    pub async fn cli(&self, arguments: &[&str]) -> Result<Value> {
        let arguments = [&["--json", "--timeout", "60s"], arguments].concat();
        let launch = command(&self.programs.cli, &self.setup.join("operator-admin/cli.toml"), &arguments);
        let launch = self.clock.launch(&self.machines.laptop, launch);
        Ok(serde_json::from_str(&spawn_blocking(move || launch.run()).await??)?)
    }

    /// All entries of the signer's journal, oldest first.
    pub async fn journal(&self) -> Result<Vec<Value>> {
        let host = &self.machines.signer.host;
        let configuration = folder(&self.setup, host).join("signer.toml");
        let launch = self.clock.launch(host, command(&self.programs.signer, &configuration, &["journal", "export"]));
        let exported = spawn_blocking(move || launch.run()).await??;
        exported.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
    }

    pub async fn limits(&self) -> Result<Limits> {
        let shown = self.cli(&["signer", "limits", "show"]).await?;
        let all = shown["limits"].as_array().context("a list of limits")?;
        let cap = all.iter().find(|limit| text(&limit["name"]) == "orders-by:gateway").context("the gateway's cap")?;
        let sat = |value: &Value| value.as_u64().with_context(|| format!("the signer has no bound: {shown}"));
        Ok(Limits {
            bound_sat: sat(&shown["loss_bound_sat"])?,
            at_risk_sat: sat(&shown["at_risk_sat"])?,
            lost_today_sat: sat(&shown["lost_today_sat"])?,
            without_order_sat: sat(&shown["spent_today_sat"])?,
            ordered_sat: sat(&cap["used_sat"])?,
        })
    }

    /// Moves the clock, and waits until the signer, the leader and the gateway have followed.
    pub async fn jump_to_before_midnight(&self, seconds: u64) -> Result<()> {
        let Machines { signer, replicas: [leader, _], gateway, .. } = &self.machines;
        // The age of its certificate shows a program's time.
        let remaining_s = async || {
            anyhow::Ok([
                signer.metric("holdfast_signer_certificate_remaining_seconds").await?,
                leader.metric("holdfast_certificate_remaining_seconds").await?,
                gateway.metric("holdfast_gateway_certificate_remaining_seconds").await?,
            ])
        };
        let before = remaining_s().await?;
        let skipped_s = self.clock.jump_to_before_midnight(seconds)? as f64;
        let have_followed = async || {
            let now = remaining_s().await?;
            let have_followed = before.iter().zip(now).all(|(before, now)| before - now >= skipped_s);
            Ok(Probe::when(have_followed, (), || format!("{before:?} s, and now {now:?}")))
        };
        self.around.wait_for("all clocks to follow", 3 * PROMPT, have_followed).await
    }

    /// Waits until the leader and the peers have seen bitcoind's tip.
    pub async fn synced(&self) -> Result<()> {
        self.around.synced().await?;
        let tip = i64::from(self.around.bitcoind().height().await?);
        let has_tip = async || {
            let seen = number(&self.backend.get("/v1/getinfo").await?["block_height"]);
            Ok(Probe::when(seen >= tip, (), || format!("block {seen} of {tip}")))
        };
        self.around.wait_for("the leader to see the tip", 2 * PROMPT, has_tip).await
    }
}

/// What `holdfast signer limits show` says.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub bound_sat: u64,
    pub at_risk_sat: u64,
    pub lost_today_sat: u64,
    /// Of the daily allowance.
    pub without_order_sat: u64,
    /// Of the gateway's cap.
    pub ordered_sat: u64,
}

impl Machine {
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let page = web::get(&self.health, "/metrics").await?.body;
        web::metric(&page, name).with_context(|| format!("{} has no metric {name}", self.process.name()))
    }
}

/// Besides addresses and paths, it has only the two protections that `init` leaves to the operator.
fn describe(around: &Deployment, signer: &Host, replicas: &[Host; 2], gateway: &Host, cap_sat: u64) -> String {
    let (postgres, bitcoind) = (around.postgres(), around.bitcoind());
    format!(
        "version = 2
         network = 'regtest'
         signers = ['{signer}']
         replicas = {replicas:?}
         gateways = ['{gateway}']
         machine_files = [{cookie:?}]

         [signer]
         daily_orders_sat.gateway = {cap_sat}
         data_dir = {data:?}
         health_listen = '0.0.0.0:9912'
         bitcoind = {{ url = '{url}', login_file = {cookie:?} }}

         [node]
         health.listen = '0.0.0.0:9737'
         bitcoind = [{{ url = '{url}', cookie_file = {cookie:?} }}]

         [node.postgres]
         host = '127.0.0.1'
         port = {port}
         database = {database:?}
         user = {user:?}
         password_file = {password:?}
         tls = 'disable'

         [gateway]
         receipts = true
         health.listen = '0.0.0.0:9741'",
        signer = signer.ip(),
        replicas = replicas.each_ref().map(|host| host.ip().to_string()),
        gateway = gateway.ip(),
        cookie = bitcoind.cookie_file(),
        url = bitcoind.url(),
        data = around.folder().join("signer-data"),
        port = postgres.port(),
        database = postgres.database(),
        user = postgres.user(),
        password = postgres.password_file(),
    )
}

fn folder(setup: &Path, host: &Host) -> PathBuf {
    setup.join(host.ip().to_string())
}

fn command(program: &Path, configuration: &Path, arguments: &[&str]) -> Launch {
    Launch::new(program, [arguments, &["--config", &shown(configuration)]].concat())
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}
