//! A node from `holdfast init`, whose two signers keep the seed behind a real Vault. The test runs the folders unedited,
//! and takes the steps of `install.sh` and of the daily timer itself, because those need systemd.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    Deployment, Probe,
    kernel::has_landlock,
    ports::Port,
    process::{Launch, Process},
    programs::Programs,
    softhsm::SoftHsm,
    web,
};
use holdfast_softhsm_tests::{PROMPT, Turn};
use holdfast_test_vault::{KEY, Login, Vault};
use rustix::process::Signal;
use serde_json::Value;
use tokio::task::{block_in_place, spawn_blocking};

use super::init::{open_channel, pay};

const SIGNERS: [&str; 2] = ["127.0.0.1", "127.0.0.2"];
const REPLICA: &str = "127.0.0.3";

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_pays_through_a_sealed_vault_a_rotation_and_a_move_to_a_token_and_back() -> Result<()> {
    let _turn = spawn_blocking(Turn::take).await??;
    // Vault's processes die with the thread that starts them, and tokio ends its idle threads.
    let vault = block_in_place(Vault::start)?;
    let around = Deployment::builder().signers(2).counterparties(&["alice"]).infrastructure().await?;
    let in_vault =
        format!("backend = 'vault'\n[signer.custody.vault]\n{}", vault.settings(Login::AppRole, vault.folder()));
    let node = Node::install(&around, &in_vault).await?;
    open_channel(&around, async |arguments| node.cli(arguments).await).await?;

    either_signer_is_enough(&node).await?;
    only_the_daily_check_and_a_start_notice_a_sealed_vault(&node, &vault).await?;
    rotate_the_key(&node, &vault).await?;

    let token = around.token();
    let in_token = format!(
        "backend = 'pkcs11'\npkcs11 = {{ module = {:?}, token = 'pkcs11:token={}', pin_file = {:?} }}",
        token.module(),
        SoftHsm::TOKEN,
        token.pin_file()
    );
    node.move_seed(&in_token, "signer.old-1.toml", "pkcs11").await?;
    node.move_seed(&in_vault, "signer.old-2.toml", "vault").await?;
    assert_eq!(around.counterparty("alice").closed(), [""; 0]);
    Ok(())
}

async fn either_signer_is_enough(node: &Node<'_>) -> Result<()> {
    for signer in &node.signers {
        signer.process.kill()?;
        node.pay().await?;
        signer.start().await?;
    }
    Ok(())
}

async fn only_the_daily_check_and_a_start_notice_a_sealed_vault(node: &Node<'_>, vault: &Vault) -> Result<()> {
    const AGE: &str = r#"holdfast_signer_rehearsal_age_seconds{rehearsal="custody-check"}"#;
    let [first, second] = &node.signers;
    let is_overdue = async || {
        let age = web::metric(&web::get(&first.health, "/metrics").await?.body, AGE).context("no age of the check")?;
        anyhow::Ok(age > 26.0 * 3600.0)
    };
    assert!(is_overdue().await?);
    node.doctor_finds(&["never run", "never run"]).await?;
    for signer in &node.signers {
        signer.run(&["check-custody"])?;
    }
    assert!(!is_overdue().await?);

    block_in_place(|| vault.seal())?;
    let refusal = first.run(&["check-custody"]).unwrap_err().to_string();
    assert!(refusal.contains("exit status: 69"), "{refusal}");
    node.doctor_finds(&["is sealed"]).await?;
    second.process.kill()?;
    second.process.start()?;
    assert_eq!(block_in_place(|| second.process.wait_exit(2 * PROMPT))?.code(), Some(69));
    node.pay().await?;

    block_in_place(|| vault.unseal())?;
    second.start().await?;
    first.run(&["check-custody"])?;
    node.doctor_finds(&[]).await
}

/// In the manual's order. Once the old version is retired, a signer can start only with its new file.
async fn rotate_the_key(node: &Node<'_>, vault: &Vault) -> Result<()> {
    let version = block_in_place(|| vault.rotate(KEY))?;
    node.pay().await?;
    for signer in &node.signers {
        assert_eq!(signer.rewrap("signer.toml")?, node.id);
    }
    block_in_place(|| vault.retire_before(KEY, version))?;
    node.restart_signers().await?;
    node.pay().await
}

struct Node<'a> {
    around: &'a Deployment,
    id: String,
    // Dropped before the signers that it needs.
    _replica: Process,
    signers: [Signer; 2],
    setup: Setup,
}

impl<'a> Node<'a> {
    async fn install(around: &'a Deployment, custody: &str) -> Result<Self> {
        let setup = Setup::new(around)?;
        setup.init(custody)?;
        let signers = [0, 1].map(|index| Signer::new(around, &setup, index));
        let [first, second] = &signers;
        around.guard().administer(&first.command(&["guard", "schema"])?).await?;
        let id = first.run(&["init"])?;
        fs::create_dir(&second.data)?;
        fs::copy(first.data.join("seed.sealed"), second.data.join("seed.sealed"))?;
        second.run(&["join"])?;
        fs::write(setup.out.join("operator-admin/cli/pins"), first.run(&["pins"])?)?;
        tokio::try_join!(first.start(), second.start())?;

        let configuration = shown(&setup.out.join(REPLICA).join("node.toml"));
        let launch = Launch::new(&setup.programs.node, ["run", "--config", &configuration]);
        let replica = Process::new("replica", launch, around.logs());
        replica.start()?;
        let health = setup.replica_ports[1].address().to_string();
        replica.ready(2 * PROMPT, async || web::ready(&health).await).await?;
        Ok(Self { around, id, _replica: replica, signers, setup })
    }

    /// `old` is the file in which `holdfast init` keeps the earlier settings.
    async fn move_seed(&self, custody: &str, old: &str, backend: &str) -> Result<()> {
        let steps = self.setup.init(custody)?;
        ensure!(steps.contains(&format!("--from {old} --to signer.toml")), "{steps}");
        for signer in &self.signers {
            assert_eq!(signer.rewrap(old)?, self.id);
        }
        self.restart_signers().await?;
        self.pay().await?;
        let status = self.cli(&["signer", "status"]).await?;
        assert!((0..2).all(|signer| status["signers"][signer]["custody"] == backend), "{status}");
        assert_eq!(self.cli(&["info"]).await?["node_id"], self.id);
        Ok(())
    }

    async fn restart_signers(&self) -> Result<()> {
        for signer in &self.signers {
            block_in_place(|| signer.process.stop(Signal::TERM, 2 * PROMPT))?;
            signer.start().await?;
        }
        Ok(())
    }

    /// Waits until the doctor has one finding of the daily check for each of the `texts`, and no other.
    async fn doctor_finds(&self, texts: &[&str]) -> Result<()> {
        let is_found = async || {
            let mut doctor = std::process::Command::new(&self.setup.programs.cli);
            doctor.args(["--json", "--config", &self.setup.operator(), "doctor"]);
            let report = super::report(&block_in_place(|| doctor.output())?)?;
            let all = report["findings"].as_array().context("a list")?;
            let found: Vec<_> = all.iter().filter(|it| it["check"] == "custody-check").map(Value::to_string).collect();
            let is_right = found.len() == texts.len() && found.iter().zip(texts).all(|(it, text)| it.contains(text));
            let has_asked_both = all.iter().all(|it| it["check"] != "signer-down");
            Ok(Probe::when(is_right && has_asked_both, (), || format!("{report:#}")))
        };
        self.around.wait_for(&format!("the doctor to find {texts:?}"), PROMPT, is_found).await
    }

    async fn pay(&self) -> Result<()> {
        pay(self.around, async |arguments| self.cli(arguments).await).await
    }

    async fn cli(&self, arguments: &[&str]) -> Result<Value> {
        let operator = self.setup.operator();
        let arguments = [&["--json", "--timeout", "60s", "--config", &operator], arguments].concat();
        let launch =
            Launch::new(&self.setup.programs.cli, arguments).env("XDG_STATE_HOME", shown(self.around.folder()));
        Ok(serde_json::from_str(&spawn_blocking(move || launch.run()).await??)?)
    }
}

/// `machines.toml`, and the folders that `holdfast init` makes of it.
struct Setup {
    programs: Programs,
    /// All but the custody.
    description: String,
    out: PathBuf,
    /// For each signer, gRPC and health.
    signer_ports: [[Port; 2]; 2],
    /// The API, health and peers.
    replica_ports: [Port; 3],
}

impl Setup {
    fn new(around: &Deployment) -> Result<Self> {
        let signer_ports = [[Port::lease()?, Port::lease()?], [Port::lease()?, Port::lease()?]];
        let replica_ports = [Port::lease()?, Port::lease()?, Port::lease()?];
        let (url, cookie) = (around.bitcoind().url(), around.bitcoind().cookie_file());
        let [database, guard] = [around.postgres(), around.guard()].map(|server| {
            format!(
                "host = '127.0.0.1', port = {}, database = {:?}, user = {:?}, password_file = {:?}, tls = 'disable', copies = 'one'",
                server.port(),
                server.database(),
                server.user(),
                server.password_file()
            )
        });
        let mut description = format!(
            "network = 'regtest'
             signers = {SIGNERS:?}
             replicas = ['{REPLICA}']
             machine_files = [{cookie:?}]

             [node]
             api.listen = '{REPLICA}:{api}'
             health.listen = '{health}'
             peers.listen = '{peers}'
             bitcoind = {{ url = '{url}', cookie_file = {cookie:?} }}
             postgres = {{ {database} }}

             [signer]
             confinement.require = {is_confined}
             bitcoind = {{ url = '{url}', login_file = {cookie:?} }}
             guard = {{ backend = 'postgres', postgres = {{ {guard} }} }}\n",
            api = replica_ports[0].number(),
            health = replica_ports[1].address(),
            peers = replica_ports[2].address(),
            is_confined = has_landlock(),
        );
        for (host, [listen, health]) in SIGNERS.iter().zip(&signer_ports) {
            let (data, listen, health) = (data_dir(around, host), listen.number(), health.address());
            description += &format!(
                "[machine.'{host}'.signer]\ndata_dir = {data:?}\nlisten = '{host}:{listen}'\nhealth_listen = '{health}'\n"
            );
        }
        let out = around.folder().join("setup");
        Ok(Self { programs: Programs::find()?, description, out, signer_ports, replica_ports })
    }

    /// Returns the printed steps.
    fn init(&self, custody: &str) -> Result<String> {
        let file = self.out.with_file_name("machines.toml");
        fs::write(&file, format!("{}[signer.custody]\n{custody}", self.description))?;
        block_in_place(|| Launch::new(&self.programs.cli, ["init", &shown(&file), "--out", &shown(&self.out)]).run())
    }

    fn operator(&self) -> String {
        shown(&self.out.join("operator-admin/cli.toml"))
    }
}

struct Signer {
    process: Process,
    health: String,
    folder: PathBuf,
    data: PathBuf,
}

impl Signer {
    fn new(around: &Deployment, setup: &Setup, index: usize) -> Self {
        let folder = setup.out.join(SIGNERS[index]);
        let launch = Launch::new(&setup.programs.signer, ["run", "--config", &shown(&folder.join("signer.toml"))]);
        let launch = launch.env("SOFTHSM2_CONF", shown(around.token().configuration()));
        Self {
            process: Process::new(&format!("signer-{}", index + 1), launch, around.logs()),
            health: setup.signer_ports[index][1].address().to_string(),
            folder,
            data: data_dir(around, SIGNERS[index]),
        }
    }

    async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.process.ready(2 * PROMPT, async || web::ready(&self.health).await).await
    }

    fn run(&self, command: &[&str]) -> Result<String> {
        self.command(&[command, &["--config", &self.file("signer.toml")]].concat())
    }

    /// Returns the node id.
    fn rewrap(&self, from: &str) -> Result<String> {
        self.command(&["rewrap", "--in-place", "--from", &self.file(from), "--to", &self.file("signer.toml")])
    }

    fn command(&self, arguments: &[&str]) -> Result<String> {
        let mut launch = self.process.launch().clone();
        launch.arguments = arguments.iter().map(ToString::to_string).collect();
        Ok(block_in_place(|| launch.run())?.trim().to_owned())
    }

    fn file(&self, name: &str) -> String {
        shown(&self.folder.join(name))
    }
}

fn data_dir(around: &Deployment, host: &str) -> PathBuf {
    around.folder().join(format!("data-{host}"))
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}
