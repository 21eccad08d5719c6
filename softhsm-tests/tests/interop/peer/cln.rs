//! Core Lightning, through the JSON-RPC on its socket.

use std::{
    io::{BufReader, Write},
    os::unix::net::UnixStream,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::OutPoint;
use holdfast_local::{Outcome, ports::Port, process::Launch, wait::unanswered};
use holdfast_softhsm_tests::limits::View;
use serde_json::{Value, json};

use super::{
    Busy, Channel, Daemon, Info, Peer, Site, bitcoind,
    json::{PATIENCE, first, list, number, text},
    on_path,
};

/// Its defaults for regtest differ from these.
const MAIN_NETWORK: &str = "watchtime-blocks=144\nfunding-confirms=3\nmax-concurrent-htlcs=30\ncltv-delta=34\n\
                            cltv-final=18\nfee-base=1000\nignore-fee-limits=false\nrescan=15\n";

pub struct Cln {
    daemon: Daemon,
}

impl Cln {
    pub fn create(site: Site<'_>) -> Result<Self> {
        let port = Port::lease()?;
        let beside = Some(bitcoind()?.with_file_name("bitcoin-cli")).filter(|path| path.is_file());
        let cli = beside.or_else(|| on_path("bitcoin-cli")).context("Core Lightning needs bitcoin-cli on PATH")?;
        let bitcoind = site.deployment.bitcoind();
        let (user, password) = bitcoind.rpc_credentials();
        // The log has our mistakes in gossip only at the level `debug`.
        let settings = format!(
            "network=regtest\nbind-addr={}\ndisable-dns\nannounce-addr-discovered=false\nautoconnect-seeker-peers=0\n\
             disable-plugin=cln-grpc\nlog-level=debug\ndev-bitcoind-poll=1\ndev-fast-gossip\n\
             bitcoin-cli={}\nbitcoin-datadir={}\nbitcoin-rpcconnect=127.0.0.1\nbitcoin-rpcport={}\n\
             bitcoin-rpcuser={user}\nbitcoin-rpcpassword={password}\n",
            port.address(),
            cli.display(),
            site.home.display(),
            bitcoind.rpc_port(),
        );
        // Its network's own file overrides the general one.
        std::fs::write(site.home.join("config"), settings + MAIN_NETWORK)?;
        std::fs::create_dir(site.home.join("regtest"))?;
        let arguments = ["--developer".to_owned(), format!("--lightning-dir={}", site.home.display())];
        let launch = Launch::new(&site.program, arguments);
        Ok(Self { daemon: Daemon::new(site, launch, port, "regtest/config", String::new())? })
    }

    fn call(&self, method: &str, parameters: Value) -> Result<Value> {
        let mut answer = self.answer(method, parameters).map_err(unanswered)?;
        if !answer["error"].is_null() {
            return Err(unanswered(anyhow!("{method}: {}", answer["error"])));
        }
        Ok(answer["result"].take())
    }

    fn answer(&self, method: &str, parameters: Value) -> Result<Value> {
        let mut socket = UnixStream::connect(self.daemon.home.join("regtest/lightning-rpc"))?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters});
        socket.write_all(request.to_string().as_bytes())?;
        first(BufReader::new(socket)).with_context(|| method.to_owned())
    }
}

impl Peer for Cln {
    fn daemon(&self) -> &Daemon {
        &self.daemon
    }

    fn info(&self) -> Result<Info> {
        let info = self.call("getinfo", json!({}))?;
        let is_synced = info["warning_bitcoind_sync"].is_null() && info["warning_lightningd_sync"].is_null();
        if !is_synced {
            return Err(unanswered(anyhow!("Core Lightning is behind the chain")));
        }
        Ok(Info {
            node_id: text(&info["id"])?,
            version: text(&info["version"])?,
            height: number(&info["blockheight"])?,
        })
    }

    fn new_address(&self) -> Result<String> {
        text(&self.call("newaddr", json!({"addresstype": "bech32"}))?["bech32"])
    }

    fn confirmed_sat(&self) -> Result<u64> {
        let funds = self.call("listfunds", json!({}))?;
        let confirmed = list(&funds["outputs"]).iter().filter(|output| output["status"] == "confirmed");
        confirmed.map(|output| Ok(number(&output["amount_msat"])? / 1000)).sum()
    }

    fn connect(&self, node_id: &str, address: &str) -> Result<()> {
        self.call("connect", json!({"id": format!("{node_id}@{address}")})).map(drop)
    }

    fn open(&self, node_id: &str, capacity_sat: u64, announce: bool) -> Result<()> {
        self.call("fundchannel", json!({"id": node_id, "amount": capacity_sat, "announce": announce})).map(drop)
    }

    fn channels(&self) -> Result<Vec<Channel>> {
        let parse = |channel: &Value| {
            let is_reestablished = channel["peer_connected"] == true && channel["reestablished"] != false;
            Ok(Channel {
                funding: text(&channel["funding_txid"])?.parse()?,
                usable: is_reestablished,
                htlcs: list(&channel["htlcs"]).len(),
                sat_per_kw: number(&channel["feerate"]["perkw"])?,
            })
        };
        let all = self.call("listpeerchannels", json!({}))?;
        list(&all["channels"]).iter().filter(|channel| channel["state"] == "CHANNELD_NORMAL").map(parse).collect()
    }

    fn close(&self, funding: OutPoint, force: bool) -> Result<()> {
        let all = self.call("listpeerchannels", json!({}))?;
        let channel = list(&all["channels"]).iter().find(|channel| channel["funding_txid"] == funding.txid.to_string());
        let channel = channel.context("Core Lightning does not know the channel")?;
        // It force-closes only after a cooperative close has timed out.
        let mut request = json!({"id": channel["channel_id"], "unilateraltimeout": if force { 1 } else { 60 }});
        if channel["to_us_msat"] == channel["total_msat"] {
            // Without estimates it offers 1 sat/vB at most, and LDK demands that rate for an output that we do not have.
            request["feerange"] = json!(["253perkw", "500perkw"]);
        }
        let closed = self.call("close", request)?;
        ensure!(closed["type"] == if force { "unilateral" } else { "mutual" }, "the wrong kind of close: {closed}");
        Ok(())
    }

    fn fee_ppm(&self, short_channel_id: &str, node_id: &str) -> Result<Option<u64>> {
        let known = self.call("listchannels", json!({"short_channel_id": short_channel_id}))?;
        let policy = list(&known["channels"]).iter().find(|policy| policy["source"] == node_id);
        policy.map(|policy| number(&policy["fee_per_millionth"])).transpose()
    }

    /// It needs the features in the node's announcement.
    fn can_message(&self, node_id: &str) -> Result<bool> {
        Ok(self.call("listnodes", json!({"id": node_id}))?["nodes"][0]["features"].is_string())
    }

    fn invoice(&self, amount_msat: u64) -> Result<String> {
        let request = json!({"amount_msat": amount_msat, "label": label(), "description": "interop"});
        text(&self.call("invoice", request)?["bolt11"])
    }

    fn received_msat(&self, payment_hash: &str) -> Result<u64> {
        let found = self.call("listinvoices", json!({"payment_hash": payment_hash}))?;
        let invoice = list(&found["invoices"]).first().context("Core Lightning does not know the invoice")?;
        Ok(invoice["amount_received_msat"].as_u64().unwrap_or(0))
    }

    fn pay(&self, invoice: &str) -> Result<Outcome> {
        let Value::Object(mut answer) = self.answer("xpay", json!({"invstring": invoice}))? else {
            anyhow::bail!("xpay's answer is not an object")
        };
        if let Some(paid) = answer.remove("result") {
            return Ok(Outcome::Succeeded {
                fee_msat: number(&paid["amount_sent_msat"])? - number(&paid["amount_msat"])?,
            });
        }
        // It takes a lost connection for a limit of the channel, and would remember that for an hour.
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        self.call("askrene-age", json!({"layer": "xpay", "cutoff": now + 1}))?;
        Ok(Outcome::Failed { reason: Value::Object(answer).to_string() })
    }

    fn offer(&self, amount_msat: u64) -> Result<String> {
        text(&self.call("offer", json!({"amount": format!("{amount_msat}msat"), "description": label()}))?["bolt12"])
    }

    fn pay_offer(&self, offer: &str, _: u64) -> Result<Outcome> {
        self.pay(&text(&self.call("fetchinvoice", json!({"offer": offer}))?["invoice"])?)
    }

    fn most_htlcs(&self) -> &'static str {
        "max-concurrent-htlcs=483\n"
    }

    fn fixed_fee_rate(&self, sat_per_vb: u64) -> Option<String> {
        Some(format!("force-feerates={}\n", sat_per_vb * 253))
    }

    fn complaints(&self) -> &'static [&'static str] {
        &["Received WARNING", "received WARNING", "Received WIRE_WARNING", "peer_in WIRE_ERROR", "Bad gossip order"]
    }

    fn busy(&self) -> Option<&dyn Busy> {
        Some(self)
    }
}

impl Busy for Cln {
    fn open_private(&self, node_id: &str, capacity_sat: u64, sat_per_vb: u64) -> Result<()> {
        // Its own estimate can lie just below the floor.
        let rate = format!("{}perkb", sat_per_vb * 1000);
        self.call("fundchannel", json!({"id": node_id, "amount": capacity_sat, "announce": false, "feerate": rate}))
            .map(drop)
    }

    fn close_when_idle(&self, funding: OutPoint) -> Result<()> {
        let all = self.call("listpeerchannels", json!({}))?;
        let channel = list(&all["channels"]).iter().find(|channel| channel["funding_txid"] == funding.txid.to_string());
        self.call("close", json!({"id": channel.context("no such channel")?["channel_id"]})).map(drop)
    }

    fn views(&self) -> Result<Vec<View>> {
        let view = |channel: &Value| {
            let (txid, vout) = (text(&channel["funding_txid"])?.parse()?, number(&channel["funding_outnum"])?);
            Ok(View {
                funding: OutPoint { txid, vout: vout.try_into()? },
                is_usable: channel["peer_connected"] == true && channel["reestablished"] != false,
                our_msat: number(&channel["total_msat"])? - number(&channel["to_us_msat"])?,
                sendable_msat: number(&channel["spendable_msat"])?,
            })
        };
        let all = self.call("listpeerchannels", json!({}))?;
        list(&all["channels"]).iter().filter(|channel| channel["state"] == "CHANNELD_NORMAL").map(view).collect()
    }

    /// It holds no payment without a plugin. A burst still fills its 30 slots for a moment.
    fn hold_invoice(&self, amount_msat: u64, _: [u8; 32]) -> Result<String> {
        self.invoice(amount_msat)
    }

    fn release(&self, _: [u8; 32], _: bool) -> Result<()> {
        Ok(())
    }

    fn has_claimed(&self, payment_hash: &str) -> Result<bool> {
        Ok(self.received_msat(payment_hash)? > 0)
    }

    fn pay_whole(&self, invoice: &str) -> Result<Outcome> {
        let bill = self.call("decode", json!({"string": invoice}))?;
        let all = self.call("listpeerchannels", json!({"id": bill["payee"]}))?;
        let open = list(&all["channels"]).iter().filter(|channel| channel["state"] == "CHANNELD_NORMAL");
        let Some(channel) = open.max_by_key(|channel| channel["spendable_msat"].as_u64()) else {
            return Ok(Outcome::Failed { reason: "no channel".into() });
        };
        let (hash, delay) = (&bill["payment_hash"], number(&bill["min_final_cltv_expiry"])? + 1);
        let hop = json!({
            "id": bill["payee"], "channel": channel["alias"]["local"], "amount_msat": bill["amount_msat"], "delay": delay
        });
        let payment = json!({"route": [hop], "payment_hash": hash, "payment_secret": bill["payment_secret"]});
        let mut answer = self.answer("sendpay", payment)?;
        if answer["error"].is_null() {
            answer = self.answer("waitsendpay", json!({"payment_hash": hash}))?;
        }
        Ok(match answer["error"].is_null() {
            true => Outcome::Succeeded { fee_msat: 0 },
            false => Outcome::Failed { reason: answer["error"].to_string() },
        })
    }

    /// Its buffer of twice the rate pays for that many.
    fn tolerated_crossings(&self) -> usize {
        8
    }
}

fn label() -> String {
    fastrand::u64(..).to_string()
}
