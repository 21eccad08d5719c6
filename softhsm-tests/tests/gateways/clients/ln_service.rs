//! The library ln-service, or the library `lightning` that it wraps, in the process of `ln-service.js`.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    Gateway, Probe,
    ports::Port,
    process::{Launch, Process},
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};

use super::Shop;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateways/clients/ln-service.js");
/// Each checks the fields of its answer, and throws if one is missing.
const LISTS: [&str; 14] = [
    "getWalletInfo",
    "getWalletVersion",
    "getHeight",
    "getChannels",
    "getPendingChannels",
    "getClosedChannels",
    "getChannelBalance",
    "getChainBalance",
    "getChainTransactions",
    "getUtxos",
    "getPeers",
    "getFeeRates",
    "getForwards",
    "getInvoices",
];

pub struct LnService {
    process: Process,
    rest: Rest,
    _port: Port,
}

impl LnService {
    /// Starts `library`, which `npm.sh` has installed in the folder `packages`.
    pub async fn start(scene: &Scene, gateway: &Gateway, library: &str, packages: &str) -> Result<Self> {
        let (port, file) = (Port::lease()?, scene.folder().join(format!("{library}.json")));
        let cert = hex::encode(fs::read(gateway.certificate())?);
        let login =
            json!({ "socket": super::by_name(gateway), "cert": cert, "macaroon": gateway.token("spend", &[])? });
        fs::write(&file, login.to_string())?;
        let launch = Launch::new("node", [SCRIPT, library, &file.display().to_string(), &port.number().to_string()]);
        let process = Process::new(library, launch.env("NODE_PATH", format!("{packages}/node_modules")), scene.logs());
        let rest = Rest::unpooled(&port.address().to_string())?;
        process.start()?;
        let is_subscribed = async || {
            rest.ok("POST /createInvoice", json!({})).await?;
            let seen = rest.get("/seen").await?;
            Ok(Probe::when(seen["invoices"] != json!([]), (), || seen.to_string()))
        };
        process.ready(PROMPT, is_subscribed).await?;
        Ok(Self { process, rest, _port: port })
    }

    /// Waits until the subscription has reported this invoice as paid, and returns that report.
    pub async fn confirmed(&self, scene: &Scene, hash: &str) -> Result<Value> {
        let is_confirmed = async || {
            let seen = self.rest.get("/seen").await?;
            let mut invoices = seen["invoices"].as_array().into_iter().flatten();
            let found = invoices.find(|it| it["id"] == hash && it["is_confirmed"] == true).cloned();
            Ok(found.map_or_else(|| Probe::Waiting(seen.to_string()), Probe::Ready))
        };
        scene.wait_for("the subscription to report a deposit", PROMPT, is_confirmed).await
    }

    pub async fn call(&self, function: &str, arguments: Value) -> Result<Value> {
        self.rest.ok(&format!("POST /{function}"), arguments).await
    }
}

#[tonic::async_trait(?Send)]
impl Shop for LnService {
    fn name(&self) -> &str {
        self.process.name()
    }

    async fn invoice(&self, sat: u64, hold: Option<[u8; 32]>) -> Result<String> {
        let invoice = match hold {
            Some(hash) => self.call("createHodlInvoice", json!({ "tokens": sat, "id": hex::encode(hash) })).await?,
            None => self.call("createInvoice", json!({ "tokens": sat, "description": "a sale" })).await?,
        };
        Ok(text(&invoice["request"]).into())
    }

    async fn settle(&self, preimage: [u8; 32]) -> Result<()> {
        self.call("settleHodlInvoice", json!({ "secret": hex::encode(preimage) })).await.map(drop)
    }

    async fn cancel(&self, hash: [u8; 32]) -> Result<()> {
        self.call("cancelHodlInvoice", json!({ "id": hex::encode(hash) })).await.map(drop)
    }

    async fn pay(&self, invoice: &str) -> Result<()> {
        let paid = self.call("payViaPaymentRequest", json!({ "request": invoice })).await?;
        let again = self.call("getPayment", json!({ "id": paid["id"] })).await?;
        ensure!(again["is_confirmed"] == true && again["payment"]["secret"] == paid["secret"], "{paid}, then {again}");
        Ok(())
    }

    async fn balance_msat(&self, hashes: &BTreeSet<String>) -> Result<i64> {
        let sum = |list: &Value, key: &str| {
            let list = list.as_array().context("no list")?.iter();
            let counted = list.filter(|it| it["is_confirmed"] == true && hashes.contains(text(&it["id"])));
            anyhow::Ok(counted.map(|it| number(&it[key])).sum::<i64>())
        };
        let (seen, paid) = (self.rest.get("/seen").await?, self.call("getPayments", json!({ "limit": 5000 })).await?);
        Ok(sum(&seen["invoices"], "received_mtokens")? - sum(&paid["payments"], "mtokens")?)
    }

    async fn errors(&self) -> Result<Vec<String>> {
        for function in LISTS {
            self.call(function, json!({})).await?;
        }
        Ok(serde_json::from_value(self.rest.get("/seen").await?["errors"].take())?)
    }
}
