//! Asks LND's own router for routes, through the program in `../lnd`.

use std::{
    io::{BufRead, BufReader, BufWriter, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use lightning::{
    routing::router::{Path, Payee, RouteHop, RouteParameters},
    types::features::{ChannelFeatures, NodeFeatures},
};
use serde_json::{Value, json};

use crate::network::{Network, US};

pub struct Lnd {
    child: Child,
    requests: BufWriter<ChildStdin>,
    answers: BufReader<ChildStdout>,
    /// Those of the current payment.
    attempts: Vec<Path>,
    _folder: tempfile::TempDir,
}

impl Lnd {
    pub fn start(program: &str, network: &Network) -> Self {
        let (folder, mut command) = (tempfile::tempdir().unwrap(), Command::new(program));
        command.arg(network.nodes[US].id.to_string()).arg(folder.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
        let (requests, answers) =
            (BufWriter::new(child.stdin.take().unwrap()), BufReader::new(child.stdout.take().unwrap()));
        let mut lnd = Self { child, requests, answers, attempts: Vec::new(), _folder: folder };
        let ids: Vec<_> = network.nodes.iter().map(|node| node.id.to_string()).collect();
        for (at, side) in network.sides.iter().enumerate().filter(|(_, side)| side.is_public) {
            let terms = side.announced;
            lnd.tell(json!({
                "do": "side", "channel": at / 2, "from": ids[side.from], "to": ids[side.to], "msat": side.capacity_msat,
                "base": terms.base_msat, "ppm": terms.ppm, "blocks": terms.blocks, "least": terms.min_msat,
                "most": terms.max_msat, "enabled": terms.is_enabled,
            }));
        }
        lnd
    }

    /// One part, which may carry less than the amount.
    pub fn route(&mut self, network: &Network, params: &RouteParameters, parts: usize, now_s: u64) -> Option<Path> {
        if self.attempts.is_empty() {
            self.begin(params);
        }
        self.tell(json!({"do": "time", "now": now_s}));
        for ours in network.our_channels() {
            self.tell(json!({"do": "balance", "channel": ours.short_channel_id, "msat": ours.outbound_capacity_msat}));
        }
        let (msat, fee) = (params.final_value_msat, params.max_total_routing_fee_msat);
        self.tell(json!({"do": "route", "msat": msat, "fee": fee, "parts": parts}));
        self.requests.flush().unwrap();
        let answer = (&mut self.answers).lines().next().expect("LND's router has ended").unwrap();
        let legs: Vec<(u64, u64, u32)> = serde_json::from_str(&answer).unwrap();
        let (mut path, mut node) = (Path { hops: Vec::new(), blinded_tail: None }, US);
        for (at, &(short_channel_id, msat, expiry)) in legs.iter().enumerate() {
            let (_, next_msat, next_expiry) = legs.get(at + 1).copied().unwrap_or_default();
            node = network.sides[network.side(short_channel_id, node)].to;
            path.hops.push(RouteHop {
                pubkey: network.nodes[node].id,
                node_features: NodeFeatures::empty(),
                short_channel_id,
                channel_features: ChannelFeatures::empty(),
                fee_msat: msat - next_msat,
                cltv_expiry_delta: expiry - next_expiry,
                maybe_announced_channel: true,
            });
        }
        path.hops.first()?;
        self.attempts.push(path.clone());
        Some(path)
    }

    /// Our peer is hop 1.
    pub fn failed(&mut self, path: &Path, hop: usize, message: &[u8], now_s: u64) {
        self.tell(json!({"do": "time", "now": now_s}));
        self.tell(json!({"do": "failed", "attempt": self.number(path), "hop": hop, "message": message}));
    }

    pub fn finish(&mut self, settled: &[Path]) {
        settled.iter().for_each(|path| self.tell(json!({"do": "settled", "attempt": self.number(path)})));
        self.attempts.clear();
    }

    fn begin(&mut self, params: &RouteParameters) {
        let Payee::Clear { node_id, route_hints, final_cltv_expiry_delta: blocks, .. } = &params.payment_params.payee
        else {
            unreachable!("the benchmark has no blinded payee")
        };
        for hop in route_hints.iter().flat_map(|hint| &hint.0) {
            self.tell(json!({
                "do": "hint", "channel": hop.short_channel_id, "from": hop.src_node_id.to_string(),
                "base": hop.fees.base_msat, "ppm": hop.fees.proportional_millionths, "blocks": hop.cltv_expiry_delta,
            }));
        }
        self.tell(json!({"do": "pay", "to": node_id.to_string(), "msat": params.final_value_msat, "blocks": blocks}));
    }

    fn number(&self, path: &Path) -> usize {
        self.attempts.iter().position(|other| other == path).unwrap()
    }

    fn tell(&mut self, request: Value) {
        writeln!(self.requests, "{request}").unwrap();
    }
}

impl Drop for Lnd {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
