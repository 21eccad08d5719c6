//! Connects the [client](super::client) to a gateway, and reads the peers' books.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use hex::FromHex;
use holdfast_local::{Outcome, Probe, wait::wait_for};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use ldk_node::lightning_types::payment::PaymentHash;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::client::{Answer, Client, Hash, PeerBooks};

/// After this time, the client hangs up.
const PATIENCE: Duration = Duration::from_secs(4);

/// How the client finds out what has become of a withdrawal.
#[derive(Clone, Copy, Debug)]
pub enum Inquiry {
    Repeat,
    ByHash,
    ByKey,
}

pub struct Exchange<'a> {
    scene: &'a Scene,
    rest: Rest,
    pub client: Client,
    requests: BTreeMap<Hash, Request>,
    invoiced_msat: BTreeMap<Hash, u64>,
    pub findings: Vec<String>,
}

struct Request {
    route: String,
    body: Value,
    inquiry: Inquiry,
}

impl<'a> Exchange<'a> {
    pub fn new(scene: &'a Scene, rest: Rest) -> Self {
        let client = Client::default();
        Self { scene, rest, client, requests: BTreeMap::new(), invoiced_msat: BTreeMap::new(), findings: Vec::new() }
    }

    /// Returns an invoice for a deposit. With a hash, it is a hold invoice.
    pub async fn invoice(&mut self, amount_msat: u64, hash: Option<Hash>) -> Result<String> {
        let body = json!({ "amount_msat": amount_msat, "payment_hash": hash.map(hex::encode).unwrap_or_default() });
        let create = async || self.rest.ok("POST /holdfast/v1/invoices", body.clone()).await.map(Probe::Ready);
        let made = wait_for("an invoice", PROMPT, create).await?;
        self.invoiced_msat.insert(Hash::from_hex(text(&made["payment_hash"]))?, amount_msat);
        Ok(text(&made["invoice"]).to_owned())
    }

    /// Sends a withdrawal until it has reached a peer. The answers get lost.
    pub async fn withdraw(&mut self, hash: Hash, amount_msat: u64, mut body: Value, inquiry: Inquiry) -> Result<()> {
        let kind = if body["invoice"].is_null() { "keysend" } else { "invoice" };
        println!("withdrawal {}: {kind}, {inquiry:?}", hex::encode(hash));
        body["idempotency_key"] = key(hash).into();
        body["wait"] = "1s".into();
        self.client.debit(hash, amount_msat);
        self.requests.insert(hash, Request { route: format!("POST /holdfast/v1/payments/{kind}"), body, inquiry });
        wait_for("a withdrawal to reach its payee", PROMPT, async || {
            let answer = self.ask(hash, Inquiry::Repeat).await;
            let hash = PaymentHash(hash);
            let mut peers = self.scene.counterparties().iter();
            let has_arrived = peers.any(|peer| peer.holds(hash) || !peer.received_msat(hash).is_empty());
            Ok(Probe::when(has_arrived, (), || format!("{answer:?}")))
        })
        .await
    }

    /// Asks about every withdrawal once. The client repeats none that it has booked.
    pub async fn inquire(&mut self) {
        let unsure = self.client.unsure();
        let questions = self.requests.keys().map(|hash| self.inquire_about(*hash, unsure.contains(hash)));
        let answers = join_all(questions).await;
        for (hash, answer) in self.requests.keys().zip(answers) {
            self.client.hear(*hash, answer);
        }
    }

    /// Credits the deposits after the client's last index.
    pub async fn follow_index(&mut self) -> Result<()> {
        let path = format!("/holdfast/v1/payments?after_settle_sequence={}", self.client.index);
        let list = timeout(PATIENCE, self.rest.get(&path)).await.context("no list of deposits")??;
        for deposit in list["payments"].as_array().into_iter().flatten() {
            let [index, msat] = ["settle_sequence", "amount_msat"].map(|field| number(&deposit[field]).unsigned_abs());
            self.client.credit(index, Hash::from_hex(text(&deposit["payment_hash"]))?, msat);
        }
        Ok(())
    }

    /// Lets the client work until its books equal the peers'. Differences that remain become findings.
    pub async fn reconcile(&mut self, when: &str) {
        let equal = wait_for("equal books", PROMPT, async || {
            self.inquire().await;
            let listed = self.follow_index().await;
            let mut differences = self.client.compare(&self.peer_books());
            differences.extend(listed.err().map(|error| format!("{error:#}")));
            Ok(Probe::when(differences.is_empty(), (), || format!("\n  {}", differences.join("\n  "))))
        })
        .await;
        self.findings.extend(equal.err().map(|error| format!("{when}: {error:#}")));
    }

    async fn inquire_about(&self, hash: Hash, is_unsure: bool) -> Answer {
        match (self.requests[&hash].inquiry, is_unsure) {
            (Inquiry::Repeat, false) => self.ask(hash, Inquiry::ByHash).await,
            // A lost key tells the node nothing without its request.
            (Inquiry::ByKey, true) => match self.ask(hash, Inquiry::ByKey).await {
                Answer::Unsure(_) => self.ask(hash, Inquiry::Repeat).await,
                sure => sure,
            },
            (inquiry, _) => self.ask(hash, inquiry).await,
        }
    }

    async fn ask(&self, hash: Hash, inquiry: Inquiry) -> Answer {
        let look_up = |query: String| (format!("GET /holdfast/v1/payment?{query}"), Value::Null);
        let (route, body) = match inquiry {
            Inquiry::Repeat => (self.requests[&hash].route.clone(), self.requests[&hash].body.clone()),
            Inquiry::ByHash => look_up(format!("payment_id={}", hex::encode(hash))),
            Inquiry::ByKey => look_up(format!("idempotency_key={}", key(hash))),
        };
        match timeout(PATIENCE, self.rest.call(&route, body)).await {
            Ok(Ok((200, payment))) => match text(&payment["status"]) {
                "PAYMENT_STATUS_SUCCEEDED" => Answer::Paid,
                "PAYMENT_STATUS_FAILED" => Answer::Failed,
                status => Answer::Unsure(status.to_owned()),
            },
            Ok(Ok((404, _))) => Answer::NotFound,
            Ok(Ok((status, error))) => Answer::Unsure(format!("{status} {}", error["message"])),
            Ok(Err(error)) => Answer::Unsure(format!("{error:#}")),
            Err(_) => Answer::Unsure("no answer".into()),
        }
    }

    fn peer_books(&self) -> PeerBooks {
        let mut books = PeerBooks::default();
        for peer in self.scene.counterparties() {
            for &hash in self.requests.keys() {
                books.received_msat.extend(peer.received_msat(PaymentHash(hash)).into_iter().map(|msat| (hash, msat)));
            }
            for (&hash, &msat) in &self.invoiced_msat {
                if peer.outcomes(PaymentHash(hash)).iter().any(Outcome::is_success) {
                    books.deposited_msat.insert(hash, msat);
                }
            }
        }
        books
    }
}

fn key(hash: Hash) -> String {
    format!("withdrawal-{}", hex::encode(&hash[..8]))
}
