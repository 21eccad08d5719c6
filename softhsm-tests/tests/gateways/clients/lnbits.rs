//! LNbits' server with one wallet, through its own API.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, time::Duration};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    Gateway, Probe,
    ports::Port,
    process::{Launch, Process},
    wait::unanswered,
};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, number, text},
};
use serde_json::json;

use super::Shop;

/// It would look for extensions and prices on the internet.
const SETTINGS: [(&str, &str); 11] = [
    ("LNBITS_ALLOW_NEW_ACCOUNTS", "true"),
    ("AUTH_ALLOWED_METHODS", "user-id-only"),
    ("LNBITS_ADMIN_UI", "false"),
    ("LNBITS_EXTENSIONS_DEACTIVATE_ALL", "true"),
    ("LNBITS_EXTENSIONS_MANIFESTS", "[]"),
    ("LNBITS_WASM_EXTENSIONS_MANIFESTS", "[]"),
    ("LNBITS_EXCHANGE_RATE_PROVIDERS", "[]"),
    ("LNBITS_PRICE_AGGREGATOR_ENABLED", "false"),
    ("LNBITS_RATE_LIMIT_NO", "1000000"),
    ("LNBITS_FUNDING_SOURCE_PAY_INVOICE_WAIT_SECONDS", "60"),
    ("ENABLE_LOG_TO_FILE", "false"),
];

/// It has no prices, and hears of the other clients' invoices.
const EXPECTED: [&str; 3] = ["any Bitcoin price", "exchange rate", "No incoming payment found"];

pub struct Lnbits {
    process: Process,
    wallet: Rest,
    _port: Port,
}

impl Lnbits {
    pub async fn start(scene: &Scene, gateway: &Gateway, python: &str, is_grpc: bool) -> Result<Self> {
        let name = if is_grpc { "lnbits-grpc" } else { "lnbits-rest" };
        let (home, port, address) = (scene.folder().join(name), Port::lease()?, gateway.address());
        fs::create_dir(&home)?;
        let backend = match address.split_once(':').filter(|_| is_grpc) {
            Some((host, port)) => format!(
                "LNBITS_BACKEND_WALLET_CLASS=LndWallet\nLND_GRPC_ENDPOINT={host}\nLND_GRPC_PORT={port}\n\
                 LND_GRPC_CERT={}\nLND_GRPC_MACAROON={}",
                gateway.certificate().display(),
                gateway.token("spend", &[])?
            ),
            None => gateway.token("spend", &["--for", "lnbits", "--max-daily", "1000000sat"])?,
        };
        fs::write(home.join(".env"), SETTINGS.map(|(key, value)| format!("{key}={value}\n")).concat() + &backend)?;
        // It looks for its web pages in the working folder.
        let package = fs::read_dir(format!("{python}/lib"))?.next().context("no packages")??.path();
        symlink(package.join("site-packages/lnbits"), home.join("lnbits"))?;
        let (server, home, number) = (format!("{python}/bin/uvicorn"), home.display().to_string(), port.number());
        // One of its migrations forbids new accounts for the rest of that process, so the server must not run it.
        Launch::new("env", ["--chdir", &home, &format!("{python}/bin/lnbits-cli"), "db", "migrate"]).run()?;
        let launch =
            Launch::new("env", ["--chdir", &home, &server, "lnbits.__main__:app", "--port", &number.to_string()]);
        let (process, rest) = (Process::new(name, launch, scene.logs()), Rest::unpooled(&port.address().to_string())?);
        process.start()?;
        let answers = async || rest.get("/api/v1/health").await.map(|_| Probe::Ready(())).map_err(unanswered);
        process.ready(Duration::from_secs(120), answers).await?;
        let wallet = rest.ok("POST /api/v1/account", json!({ "name": "shop" })).await?;
        let wallet = rest.with_header("x-api-key", text(&wallet["adminkey"]).into());
        Ok(Self { process, wallet, _port: port })
    }
}

#[tonic::async_trait(?Send)]
impl Shop for Lnbits {
    fn name(&self) -> &str {
        self.process.name()
    }

    async fn invoice(&self, sat: u64, hold: Option<[u8; 32]>) -> Result<String> {
        let request = json!({ "out": false, "amount": sat, "memo": "a sale", "payment_hash": hold.map(hex::encode) });
        Ok(text(&self.wallet.ok("POST /api/v1/payments", request).await?["bolt11"]).into())
    }

    async fn settle(&self, preimage: [u8; 32]) -> Result<()> {
        self.wallet.ok("POST /api/v1/payments/settle", json!({ "preimage": hex::encode(preimage) })).await.map(drop)
    }

    async fn cancel(&self, hash: [u8; 32]) -> Result<()> {
        self.wallet.ok("POST /api/v1/payments/cancel", json!({ "payment_hash": hex::encode(hash) })).await.map(drop)
    }

    async fn pay(&self, invoice: &str) -> Result<()> {
        // Only its subscription can have credited the wallet.
        let is_credited = async || {
            let msat = self.balance_msat(&BTreeSet::new()).await?;
            Ok(Probe::when(msat > 500_000, (), || format!("{msat} msat")))
        };
        holdfast_local::wait::wait_for("a balance", holdfast_softhsm_tests::PROMPT, is_credited).await?;
        let payment = self.wallet.ok("POST /api/v1/payments", json!({ "out": true, "bolt11": invoice })).await?;
        ensure!(payment["status"] == "success", "{payment}");
        Ok(())
    }

    async fn balance_msat(&self, _: &BTreeSet<String>) -> Result<i64> {
        Ok(number(&self.wallet.get("/api/v1/wallet").await?["balance"]))
    }

    async fn errors(&self) -> Result<Vec<String>> {
        let log = fs::read_to_string(self.process.log()).context("its log")?;
        let since_start = log.lines().skip_while(|line| !line.contains("LNbits started"));
        ensure!(since_start.clone().count() > 0, "its log does not have its start");
        let problems = since_start.filter(|line| line.contains("WARNING") || line.contains("ERROR"));
        Ok(problems.filter(|line| !EXPECTED.iter().any(|text| line.contains(text))).map(Into::into).collect())
    }
}
