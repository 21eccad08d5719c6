//! A node from `holdfast init`, whose replicas and fronts are groups: all their machines have the same files, and
//! everybody knows the replicas only by one name.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, Amount};
use holdfast_local::{
    Deployment, Host, Probe,
    ports::Port,
    process::{Launch, Process},
    programs::Programs,
    web,
};
use holdfast_softhsm_tests::{PROMPT, Turn};
use ldk_node::{lightning_invoice::Bolt11Invoice, lightning_types::payment::PaymentHash};
use rustix::process::Signal;
use serde_json::Value;

const AMOUNT_MSAT: u64 = 600_000;

#[tokio::test(flavor = "multi_thread")]
async fn p7_groups_grow_and_shrink_until_no_first_address_remains_and_no_payment_fails() {
    let _turn = tokio::task::spawn_blocking(Turn::take).await.unwrap().unwrap();
    let around = Deployment::builder().counterparties(&["alice"]).durable(false).infrastructure().await.unwrap();
    let cloud = Cloud::new(&around).unwrap();
    let (mut replicas, mut fronts) = (Vec::new(), Vec::new());
    cloud.grow(&mut replicas, "node", 2).await.unwrap();
    cloud.grow(&mut fronts, "front", 2).await.unwrap();
    open_channel(&around, async |arguments| cloud.cli(arguments).await).await.unwrap();

    let (paid, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let keep_paying = async || {
        while !is_over.load(SeqCst) {
            pay(&around, async |arguments| cloud.cli(arguments).await).await.unwrap();
            paid.fetch_add(1, SeqCst);
        }
    };
    let payments_go_on = async || {
        let before = paid.load(SeqCst);
        let more = async || Ok(Probe::when(paid.load(SeqCst) > before + 3, (), || "too few".into()));
        around.wait_for("more payments", 2 * PROMPT, more).await.unwrap();
    };
    let scale = async {
        for (group, program) in [(&mut replicas, "node"), (&mut fronts, "front")] {
            cloud.grow(group, program, 3).await.unwrap();
            while group.len() > 2 {
                payments_go_on().await;
                let oldest = group.remove(0);
                cloud.publish(program, group).unwrap();
                oldest.process.signal(Signal::TERM).unwrap();
                let exited =
                    async || Ok(oldest.process.exited()?.map_or(Probe::Waiting("it runs".into()), Probe::Ready));
                assert!(around.wait_for("a machine to stop", PROMPT, exited).await.unwrap().success());
            }
        }
        payments_go_on().await;
        let leader = cloud.cli(&["info"]).await.unwrap()["replica"].clone();
        let name = leader.as_str().unwrap().strip_prefix("replicas.test/").unwrap();
        // It vanishes, and its address stays in DNS.
        let leader = replicas.iter().find(|replica| replica.process.name() == name).unwrap();
        leader.host.deafen().unwrap();
        leader.process.kill().unwrap();
        payments_go_on().await;
        is_over.store(true, SeqCst);
    };
    tokio::join!(keep_paying(), keep_paying(), scale);

    let names = async || {
        let listed = cloud.cli(&["front", "list"]).await?;
        let names: Vec<_> = listed["fronts"].as_array().context("a list")?.iter().map(|front| &front["name"]).collect();
        Ok(Probe::when(names == ["fronts/front-4", "fronts/front-5"], (), || listed.to_string()))
    };
    around.wait_for("the last two fronts", PROMPT, names).await.unwrap();
    let refused = cloud.cli(&["front", "cut", "fronts/front-4"]).await.unwrap_err().to_string();
    assert!(refused.contains("share its certificate, `fronts`"), "{refused}");
    assert_eq!(cloud.cli(&["front", "cut", "fronts"]).await.unwrap()["was_connected"], true);
    assert_eq!(around.counterparty("alice").closed(), [""; 0]);
}

#[test]
fn init_refuses_the_settings_that_a_program_would_refuse() -> Result<()> {
    const MACHINES: &str = "version = 2\nnetwork = 'regtest'\nsigners = ['keys']\nreplicas = 'replicas'\nfronts = 'fronts'\n\
        gateways = 'gateways'\nmachine_files = ['/login']\nsigner.bitcoind = { url = '127.0.0.1:1', login_file = '/login' }";
    let cli = Programs::find()?.cli;
    for platform in [
        "node.postgres.url_file = '/login'\nnode.bitcoind = { url = '127.0.0.1:1', cookie_file = '/cookie' }",
        "kubernetes = { release = 'ln', namespace = 'default' }",
    ] {
        let folder = tempfile::tempdir()?;
        let [file, out] = ["machines.toml", "out"].map(|name| folder.path().join(name).display().to_string());
        let init = |setting: &str| {
            fs::write(&file, format!("{MACHINES}\n{platform}\n{setting}"))?;
            Launch::new(&cli, ["init", &file, "--out", &out]).run()
        };
        for (setting, says) in [
            ("node.alias = 'a name that is too long for the gossip'", "longer than 32 bytes"),
            ("signer.rules.splices = true", "remove `rules.splices`"),
            ("front.peers.max_inbound = 10000000", "must be at most"),
            ("gateway.webhooks.shop.url = 'https://shop.example'", "secret_file"),
        ] {
            let error = format!("{:#}", init(setting).unwrap_err());
            assert!(error.contains(says) && !fs::exists(&out)?, "{setting}: {error}");
        }
        init("")?;
    }
    Ok(())
}

struct Cloud<'a> {
    around: &'a Deployment,
    programs: Programs,
    setup: PathBuf,
    /// Every machine's `/etc/hosts`, which stands for DNS.
    hosts: PathBuf,
    operator: Host,
    _signer: (Process, [Port; 2]),
}

struct Machine {
    process: Process,
    host: Host,
}

impl<'a> Cloud<'a> {
    fn new(around: &'a Deployment) -> Result<Self> {
        let (programs, folder, postgres) = (Programs::find()?, around.folder(), around.postgres());
        let ([description, setup, hosts, data], ports) = (
            ["machines.toml", "setup", "hosts", "data"].map(|name| folder.join(name)),
            [Port::lease()?, Port::lease()?],
        );
        let cookie = around.bitcoind().cookie_file();
        let text = format!(
            "network = 'regtest'\nsigners = ['127.0.0.1']\nreplicas = 'replicas.test'\nfronts = 'fronts'\n\
             machine_files = [{cookie:?}]\n[signer]\ndata_dir = {data:?}\nlisten = '{}'\nhealth_listen = '{}'\n\
             bitcoind = {{ url = '{}', login_file = {cookie:?} }}\n\
             [node]\nhealth.listen = '0.0.0.0:9737'\n\
             [node.postgres]\nhost = '127.0.0.1'\nport = {}\ndatabase = {:?}\nuser = {:?}\npassword_file = {:?}\ntls = 'disable'\n{}",
            ports[0].address(),
            ports[1].address(),
            around.bitcoind().url(),
            postgres.port(),
            postgres.database(),
            postgres.user(),
            postgres.password_file(),
            around.bitcoind().table().replace("[[", "[[node."),
        );
        fs::write(&description, text)?;
        fs::write(&hosts, "")?;
        let [description, out] = [&description, &setup].map(|path| path.display().to_string());
        Launch::new(&programs.cli, ["init", &description, "--out", &out]).run()?;

        let signer =
            |command| Launch::new(&programs.signer, [command, "--config", &format!("{out}/127.0.0.1/signer.toml")]);
        signer("init").run()?;
        fs::write(setup.join("operator-admin/cli/pins"), signer("pins").run()?)?;
        let process = Process::new("signer", signer("run"), around.logs());
        process.start()?;
        Ok(Self {
            around,
            programs,
            setup,
            hosts,
            operator: Host::new(true, around.logs())?,
            _signer: (process, ports),
        })
    }

    async fn grow(&self, group: &mut Vec<Machine>, program: &str, by: usize) -> Result<()> {
        let (folder, path, health) = match program {
            "node" => ("replicas.test", &self.programs.node, 9737),
            _ => ("fronts", &self.programs.front, 9739),
        };
        let configuration = self.setup.join(folder).join(format!("{program}.toml")).display().to_string();
        for _ in 0..by {
            let (name, host) = (format!("{program}-{}", group.len() + 1), Host::new(true, self.around.logs())?);
            let launch = self.on(&host, &name, &[&path.display().to_string(), "run", "--config", &configuration]);
            let (process, health) =
                (Process::new(&name, launch, self.around.logs()), format!("{}:{health}", host.ip()));
            process.start()?;
            process.ready(2 * PROMPT, async || web::ready(&health).await).await?;
            group.push(Machine { process, host });
        }
        self.publish(program, group)
    }

    /// Writes in place and at once, so that no lookup finds the file empty.
    fn publish(&self, program: &str, group: &[Machine]) -> Result<()> {
        if program == "node" {
            let lines: String = group.iter().map(|replica| format!("{} replicas.test\n", replica.host.ip())).collect();
            File::options().write(true).open(&self.hosts)?.write_all_at(format!("{lines:\n<300}").as_bytes(), 0)?;
        }
        Ok(())
    }

    fn on(&self, host: &Host, name: &str, command: &[&str]) -> Launch {
        let script = format!("hostname {name}; mount --bind {:?} /etc/hosts; exec \"$@\"", self.hosts);
        let launch = Launch::new("unshare", [&["--uts", "--mount", "sh", "-ec", &script, "sh"], command].concat());
        host.launch(launch.env("RESOLV_MULTI", "on"))
    }

    async fn cli(&self, arguments: &[&str]) -> Result<Value> {
        let [cli, file] =
            [&self.programs.cli, &self.setup.join("operator-admin/cli.toml")].map(|path| path.display().to_string());
        let command = [&[&cli, "--json", "--timeout", "60s", "--config", &file], arguments].concat();
        let launch = self.on(&self.operator, "laptop", &command);
        Ok(serde_json::from_str(&tokio::task::spawn_blocking(move || launch.run()).await??)?)
    }
}

/// Funds the node, and opens a channel to alice. `cli` runs `holdfast --json` as its operator.
pub async fn open_channel(around: &Deployment, cli: impl AsyncFn(&[&str]) -> Result<Value>) -> Result<()> {
    let (alice, bitcoind) = (around.counterparty("alice"), around.bitcoind());
    let address = cli(&["address"]).await?["address"].as_str().context("an address")?.parse::<Address<_>>()?;
    let coins = [address.assume_checked(), alice.new_address().await?].map(|to| (to, Amount::from_sat(20_000_000)));
    bitcoind.pay(&coins).await?;
    around.mine(1).await?;
    let peer = format!("{}@{}", alice.node_id(), alice.address());
    let has_coins = async || {
        let balance = cli(&["balance"]).await?;
        Ok(Probe::when(balance["onchain_confirmed_sat"].as_i64() > Some(0), (), || balance.to_string()))
    };
    around.wait_for("our coins", PROMPT, has_coins).await?;

    cli(&["channel", "open", &peer, "5000000sat"]).await?;
    around.bury_funding(alice, |_| true).await?;
    let usable = async || {
        let listed = cli(&["channel", "list"]).await?;
        let is_usable = listed["channels"][0]["usable"] == true && alice.channels().iter().any(|one| one.is_usable);
        Ok(Probe::when(is_usable, (), || listed.to_string()))
    };
    around.wait_for("the channel", 2 * PROMPT, usable).await
}

pub async fn pay(around: &Deployment, cli: impl AsyncFn(&[&str]) -> Result<Value>) -> Result<()> {
    let alice = around.counterparty("alice");
    let invoice = alice.invoice(AMOUNT_MSAT, "load").await?;
    let payment = cli(&["pay", &invoice]).await?;
    ensure!(payment["status"] == "succeeded", "{payment}");
    let hash = PaymentHash(*invoice.parse::<Bolt11Invoice>().ok().context("an invoice")?.payment_hash().as_ref());
    let received_msat = around.explain(alice.await_received_msat(hash, PROMPT).await)?;
    ensure!(received_msat == [AMOUNT_MSAT], "alice has received {received_msat:?}");
    Ok(())
}
