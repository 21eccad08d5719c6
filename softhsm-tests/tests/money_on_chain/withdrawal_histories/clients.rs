//! The node's users: an exchange's program that withdraws through a gateway, and an operator with the `holdfast` command.

use std::fmt;

use anyhow::{Context, Result, bail};
use bitcoin::{OutPoint, Txid};
use holdfast_local::{Gateway, Probe, wait::wait_for};
use holdfast_proto::signers::ALLOW_COMMAND;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, text},
};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tonic::Code;

use super::steps::Payment;

/// How the node says that it cannot tell, since version 0.8 and before.
const IN_DOUBT: [&str; 2] = ["in doubt under rule", "may be sent"];

/// A call with all its values. Rates are in sat/vB.
#[derive(Clone, Debug)]
pub enum Request {
    /// `key` is the withdrawal's number in the history, and its idempotency key.
    Withdraw {
        key: usize,
        payments: Vec<Payment>,
        rate: u64,
    },
    Bump {
        txid: Txid,
        chain: bool,
        rate: u64,
    },
    Consolidate {
        rate: u64,
    },
    Open {
        sat: u64,
        rate: u64,
    },
}

#[derive(Debug)]
pub enum Answer {
    Sent(Txid, Value),
    /// The answer has a code on which clients refund.
    Refused(String),
    MayBeSent(String),
    NothingToConsolidate,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent(txid, _) => write!(f, "{:.8}", txid.to_string()),
            other => write!(f, "{other:?}"),
        }
    }
}

pub struct Clients<'a> {
    scene: &'a Scene,
    rest: Rest,
    /// False for version 0.6 in `HOLDFAST_PROGRAMS`, which then gets plain bumps.
    has_chain_flag: bool,
    gateway: Gateway,
}

impl<'a> Clients<'a> {
    pub async fn start(scene: &'a Scene) -> Result<Self> {
        let gateway = scene.start_gateway("gateway-1", "").await?;
        let has_chain_flag = has_chain_flag(scene);
        Ok(Self { scene, rest: Rest::with_role(&gateway, "spend", &[])?, has_chain_flag, gateway })
    }

    /// Continues with the programs that an upgrade has installed.
    pub async fn restart(&mut self) -> Result<()> {
        self.has_chain_flag = has_chain_flag(self.scene);
        self.gateway.stop()?;
        self.gateway.start().await
    }

    pub async fn ask(&self, request: &Request) -> Result<Answer> {
        let answer = match request {
            Request::Withdraw { key, payments, rate } => self.withdraw(*key, payments, *rate).await,
            Request::Bump { txid, chain, rate } => {
                let flag = if *chain && self.has_chain_flag { "--chain" } else { "" };
                self.run(&format!("wallet bump {txid} --fee-rate {rate} {flag}")).await
            }
            Request::Consolidate { rate } => {
                self.run(&format!("wallet consolidate --max-coins 5 --fee-rate {rate}")).await
            }
            Request::Open { sat, rate } => {
                let peer = self.scene.alice();
                self.run(&format!("channel open {}@{} {sat}sat --fee-rate {rate}", peer.node_id(), peer.address()))
                    .await
            }
        };
        answer.with_context(|| format!("{request:?}"))
    }

    /// Grants the pass that a refusal names. Returns false if it names none.
    pub fn grant_pass(&self, refusal: &str) -> bool {
        let Some(command) = refusal.split('`').find(|part| part.starts_with(ALLOW_COMMAND)) else { return false };
        self.scene.cli(&command.split(' ').skip(1).collect::<Vec<_>>()).status.success()
    }

    /// Repeats the call while the withdrawal is pending.
    async fn withdraw(&self, key: usize, payments: &[Payment], rate: u64) -> Result<Answer> {
        let payout = |payment: &Payment| json!({ "address": payment.address().to_string(), "amount_sat": payment.sat });
        let mut request = payout(&payments[0]);
        request["more_payouts"] = payments[1..].iter().map(payout).collect();
        request["fee_rate_sat_per_vb"] = json!(rate);
        request["idempotency_key"] = json!(format!("withdrawal-{key}"));
        wait_for("a definite answer", PROMPT, async || {
            let (_, answer) = self.rest.call("POST /holdfast/v1/wallet/transactions", request.clone()).await?;
            let message = answer["message"].as_str().unwrap_or_default().to_owned();
            Ok(match Code::from_i32(answer["code"].as_i64().unwrap_or(0) as i32) {
                Code::Ok => Probe::Ready(Answer::Sent(text(&answer["txid"]).parse()?, answer)),
                Code::InvalidArgument | Code::FailedPrecondition => Probe::Ready(Answer::Refused(message)),
                Code::Internal if IN_DOUBT.iter().any(|words| message.contains(words)) => {
                    Probe::Ready(Answer::MayBeSent(message))
                }
                Code::Unavailable => Probe::Waiting(message),
                _ => anyhow::bail!("{answer}"),
            })
        })
        .await
    }

    async fn run(&self, line: &str) -> Result<Answer> {
        let child = self.scene.begin(&line.split_whitespace().collect::<Vec<_>>())?;
        let output = spawn_blocking(move || child.wait_with_output()).await??;
        let error = String::from_utf8(output.stderr)?.trim().to_owned();
        match output.status.code() {
            Some(0) => {
                let answer: Value = serde_json::from_slice(&output.stdout)?;
                if answer["coin_count"] == 0 {
                    return Ok(Answer::NothingToConsolidate);
                }
                let txid = match answer["funding_outpoint"].as_str() {
                    Some(funding) => funding.parse::<OutPoint>()?.txid,
                    None => text(&answer["txid"]).parse()?,
                };
                Ok(Answer::Sent(txid, answer))
            }
            // A value is wrong, or a rule refuses.
            Some(65 | 77) => {
                Ok(Answer::Refused(text(&serde_json::from_str::<Value>(&error)?["error"]["message"]).into()))
            }
            _ => bail!("{}: {error}", output.status),
        }
    }
}

fn has_chain_flag(scene: &Scene) -> bool {
    String::from_utf8_lossy(&scene.cli(&["wallet", "bump", "--help"]).stdout).contains("--chain")
}
