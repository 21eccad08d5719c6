//! LND, through its REST API.

use anyhow::{Context, Result, anyhow};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{
    OutPoint, Txid,
    hashes::{Hash, sha256},
};
use holdfast_local::{Outcome, ports::Port, process::Launch, wait::unanswered};
use holdfast_softhsm_tests::limits::View;
use serde_json::{Value, json};

use super::{
    Busy, Channel, Daemon, Info, Peer, Site,
    json::{http, list, number, text},
};

pub struct Lnd {
    daemon: Daemon,
    rest: Port,
    _grpc: Port,
}

impl Lnd {
    pub fn create(site: Site<'_>) -> Result<Self> {
        let (port, rest, grpc) = (Port::lease()?, Port::lease()?, Port::lease()?);
        let bitcoind = site.deployment.bitcoind();
        let (user, password) = bitcoind.rpc_credentials();
        let settings = format!(
            "[Application Options]\nlisten={}\nrestlisten={}\nrpclisten={}\n\
             nobootstrap=true\nnoseedbackup=true\nno-macaroons=true\nno-rest-tls=true\ntrickledelay=100\n\
             debuglevel=info,PEER=debug\n\
             [Bitcoin]\nbitcoin.regtest=true\nbitcoin.node=bitcoind\n\
             [Bitcoind]\nbitcoind.rpchost={}\nbitcoind.rpcuser={user}\nbitcoind.rpcpass={password}\n\
             bitcoind.rpcpolling=true\nbitcoind.blockpollinginterval=200ms\nbitcoind.txpollinginterval=500ms\n\
             [gossip]\ngossip.sub-batch-delay=100ms\n",
            port.address(),
            rest.address(),
            grpc.address(),
            bitcoind.url(),
        );
        let launch = Launch::new(&site.program, [format!("--lnddir={}", site.home.display())]);
        Ok(Self { daemon: Daemon::new(site, launch, port, "lnd.conf", settings)?, rest, _grpc: grpc })
    }

    fn pay_in_parts(&self, invoice: &str, most_parts: u32) -> Result<Outcome> {
        let request = json!({
            "payment_request": invoice, "timeout_seconds": 60, "fee_limit_sat": 1000, "no_inflight_updates": true,
            "max_parts": most_parts
        });
        let answer = self.post("/v2/router/send", request)?;
        if answer["result"]["status"] == "SUCCEEDED" {
            return Ok(Outcome::Succeeded { fee_msat: number(&answer["result"]["fee_msat"])? });
        }
        // Or it would avoid the route for an hour.
        self.post("/v2/router/mc/reset", json!({}))?;
        if answer["result"]["status"] != "FAILED" {
            return Err(unanswered(anyhow!("the payment has not ended: {answer}")));
        }
        Ok(Outcome::Failed { reason: answer["result"].to_string() })
    }

    fn get(&self, path: &str) -> Result<Value> {
        http(&self.rest, &format!("GET {path}"), "", "")
    }
}

impl Peer for Lnd {
    fn post(&self, path: &str, body: Value) -> Result<Value> {
        http(&self.rest, &format!("POST {path}"), "", &body.to_string())
    }

    fn pending_funding(&self) -> Result<Option<Txid>> {
        let pending = self.get("/v1/channels/pending")?;
        let point = pending["pending_open_channels"][0]["channel"]["channel_point"].as_str();
        Ok(point.map(str::parse::<OutPoint>).transpose()?.map(|point| point.txid))
    }

    fn daemon(&self) -> &Daemon {
        &self.daemon
    }

    fn info(&self) -> Result<Info> {
        let (state, info) = (self.get("/v1/state")?, self.get("/v1/getinfo")?);
        if state["state"] != "SERVER_ACTIVE" || info["synced_to_chain"] != true {
            return Err(unanswered(anyhow!("LND is behind the chain")));
        }
        let (node_id, version) = (text(&info["identity_pubkey"])?, text(&info["version"])?);
        Ok(Info { node_id, version, height: number(&info["block_height"])? })
    }

    fn new_address(&self) -> Result<String> {
        text(&self.get("/v1/newaddress")?["address"])
    }

    fn confirmed_sat(&self) -> Result<u64> {
        number(&self.get("/v1/balance/blockchain")?["confirmed_balance"])
    }

    fn connect(&self, node_id: &str, address: &str) -> Result<()> {
        match self.post("/v1/peers", json!({"addr": {"pubkey": node_id, "host": address}})) {
            Err(error) if !format!("{error:#}").contains("already connected") => Err(error),
            _ => Ok(()),
        }
    }

    fn open(&self, node_id: &str, capacity_sat: u64, announce: bool) -> Result<()> {
        let request = json!({
            "node_pubkey_string": node_id, "local_funding_amount": capacity_sat, "private": !announce, "target_conf": 6
        });
        self.post("/v1/channels", request).map(drop)
    }

    fn channels(&self) -> Result<Vec<Channel>> {
        let parse = |channel: &Value| {
            Ok(Channel {
                funding: text(&channel["channel_point"])?.parse::<OutPoint>()?.txid,
                usable: channel["active"] == true,
                htlcs: list(&channel["pending_htlcs"]).len(),
                sat_per_kw: number(&channel["fee_per_kw"])?,
            })
        };
        list(&self.get("/v1/channels")?["channels"]).iter().map(parse).collect()
    }

    fn close(&self, funding: OutPoint, force: bool) -> Result<()> {
        let how = if force { "force=true" } else { "target_conf=6" };
        http(&self.rest, &format!("DELETE /v1/channels/{}/{}?{how}", funding.txid, funding.vout), "", "").map(drop)
    }

    fn fee_ppm(&self, short_channel_id: &str, node_id: &str) -> Result<Option<u64>> {
        let parts = short_channel_id.split('x').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let [block, tx, output] = parts.try_into().ok().context("a short channel id has three parts")?;
        let id = (block << 40 | tx << 16 | output).to_string();
        let graph = self.get("/v1/graph")?;
        let Some(edge) = list(&graph["edges"]).iter().find(|edge| edge["channel_id"] == id) else { return Ok(None) };
        let policy = &edge[if edge["node1_pub"] == node_id { "node1_policy" } else { "node2_policy" }];
        Ok(number(&policy["fee_rate_milli_msat"]).ok())
    }

    fn invoice(&self, amount_msat: u64) -> Result<String> {
        text(&self.post("/v1/invoices", json!({"value_msat": amount_msat, "private": true}))?["payment_request"])
    }

    fn received_msat(&self, payment_hash: &str) -> Result<u64> {
        number(&self.get(&format!("/v1/invoice/{payment_hash}"))?["amt_paid_msat"])
    }

    fn pay(&self, invoice: &str) -> Result<Outcome> {
        self.pay_in_parts(invoice, 16)
    }

    fn most_htlcs(&self) -> &'static str {
        ""
    }

    /// It reconsiders a channel's fee rate only every 10 to 60 minutes.
    fn fixed_fee_rate(&self, _: u64) -> Option<String> {
        None
    }

    fn complaints(&self) -> &'static [&'static str] {
        &["Received Warning(", "Received Error("]
    }

    fn busy(&self) -> Option<&dyn Busy> {
        Some(self)
    }
}

impl Busy for Lnd {
    fn open_private(&self, node_id: &str, capacity_sat: u64, sat_per_vb: u64) -> Result<()> {
        let request = json!({
            "node_pubkey_string": node_id, "local_funding_amount": capacity_sat, "private": true, "sat_per_vbyte": sat_per_vb
        });
        self.post("/v1/channels", request).map(drop)
    }

    fn close_when_idle(&self, OutPoint { txid, vout }: OutPoint) -> Result<()> {
        http(&self.rest, &format!("DELETE /v1/channels/{txid}/{vout}?target_conf=6&no_wait=true"), "", "").map(drop)
    }

    fn views(&self) -> Result<Vec<View>> {
        let view = |channel: &Value| {
            let (its_sat, is_funder) = (number(&channel["local_balance"])?, channel["initiator"] == true);
            let our_sat =
                if is_funder { number(&channel["remote_balance"])? } else { number(&channel["capacity"])? - its_sat };
            // As the funder, it keeps the fee of two more HTLCs at twice the rate. Its balance lacks the present fee.
            let weight = number(&channel["commit_weight"])?.max(1124) + 2 * 172;
            let buffer_sat = (2 * weight * number(&channel["fee_per_kw"])?).div_ceil(1000);
            let kept_sat = if is_funder { buffer_sat.saturating_sub(number(&channel["commit_fee"])?) } else { 0 };
            let reserve_sat = number(&channel["local_constraints"]["chan_reserve_sat"])?;
            Ok(View {
                funding: text(&channel["channel_point"])?.parse()?,
                is_usable: channel["active"] == true,
                our_msat: our_sat * 1000,
                sendable_msat: its_sat.saturating_sub(reserve_sat + kept_sat) * 1000,
            })
        };
        list(&self.get("/v1/channels")?["channels"]).iter().map(view).collect()
    }

    fn hold_invoice(&self, amount_msat: u64, hash: [u8; 32]) -> Result<String> {
        let request = json!({"value_msat": amount_msat, "hash": BASE64_STANDARD.encode(hash)});
        text(&self.post("/v2/invoices/hodl", request)?["payment_request"])
    }

    fn release(&self, preimage: [u8; 32], claims: bool) -> Result<()> {
        let hash = sha256::Hash::hash(&preimage);
        if self.get(&format!("/v1/invoice/{hash}"))?["state"] != "ACCEPTED" {
            return Ok(());
        }
        match claims {
            true => self.post("/v2/invoices/settle", json!({"preimage": BASE64_STANDARD.encode(preimage)})),
            false => self.post("/v2/invoices/cancel", json!({"payment_hash": BASE64_STANDARD.encode(hash)})),
        }
        .map(drop)
    }

    fn has_claimed(&self, payment_hash: &str) -> Result<bool> {
        Ok(self.get(&format!("/v1/invoice/{payment_hash}"))?["state"] == "SETTLED")
    }

    fn pay_whole(&self, invoice: &str) -> Result<Outcome> {
        self.pay_in_parts(invoice, 1)
    }

    /// Its buffer of twice the rate pays for that many.
    fn tolerated_crossings(&self) -> usize {
        8
    }
}
