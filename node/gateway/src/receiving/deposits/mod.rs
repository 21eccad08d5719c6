//! Reports on-chain money as mined only with [a proof](holdfast_proto::proofs) that begins at the signers' tip.
//!
//! [`claims`] reads what an event or a list asserts, and [`evidence`] verifies and remembers the leader's proofs. This file
//! asks for them. A claim without a proof is awaited, unless the leader disowns it or a proof contradicts it.

mod chain;
mod claims;
mod evidence;
#[cfg(test)]
mod tests;

use std::{collections::HashSet, sync::Arc, time::Duration};

use bitcoin::{block::Header, consensus};
use holdfast_client::{Error, Node, Pins, v1};
use holdfast_proto::{
    node::{self, count},
    proofs::PROVED_AT_ONCE,
};
use hyper::body::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync,
    time::{Instant, sleep, timeout},
};
use tonic::Status;

pub use self::claims::List;
use self::{
    claims::Claim,
    evidence::{Evidence, Proofs},
};
use super::{receipts::Verdict, refuse};
use crate::{
    feed::Entry,
    gateway::{Gateway, POLL},
};

/// Later events wait this long for a deposit's proof, and then overtake it.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);
/// A list that is still unproven after this time fails.
const LIST_TIMEOUT: Duration = Duration::from_secs(8);
const FIRST_RETRY: Duration = Duration::from_millis(50);
/// All subscribers want the same proofs at the same time, so each waits this long for the one that is asking.
const TURN: Duration = Duration::from_millis(500);

pub struct Deposits {
    pins: Arc<Pins>,
    /// A deposit is confirmed at this depth.
    confirmations: u32,
    evidence: Mutex<Evidence>,
    asking_for_proofs: sync::Mutex<()>,
    asking_for_headers: sync::Mutex<()>,
}

/// The leader's calls that return proofs.
pub trait Prover: Sync {
    fn prove(
        &self,
        request: v1::ProveTransactionsRequest,
    ) -> impl Future<Output = Result<v1::ProveTransactionsResponse, Status>> + Send;

    fn headers(
        &self,
        request: v1::GetBlockHeadersRequest,
    ) -> impl Future<Output = Result<v1::GetBlockHeadersResponse, Status>> + Send;
}

impl Prover for Node {
    async fn prove(&self, request: v1::ProveTransactionsRequest) -> Result<v1::ProveTransactionsResponse, Status> {
        let answer = self.call(&request, |mut client, q| async move { client.prove_transactions(q).await }).await;
        answer.map_err(|failure| failure.status())
    }

    async fn headers(&self, request: v1::GetBlockHeadersRequest) -> Result<v1::GetBlockHeadersResponse, Status> {
        let answer = self.call(&request, |mut client, q| async move { client.get_block_headers(q).await }).await;
        answer.map_err(|failure| failure.status())
    }
}

impl Deposits {
    pub fn new(pins: Arc<Pins>, confirmations: u32) -> Self {
        Self {
            pins,
            confirmations,
            evidence: Mutex::default(),
            asking_for_proofs: sync::Mutex::default(),
            asking_for_headers: sync::Mutex::default(),
        }
    }

    /// Returns one verdict for each event. An event that calls no deposit mined is true.
    pub async fn judge_events(&self, leader: &impl Prover, entries: &[Arc<Entry>]) -> Vec<Verdict> {
        let mut verdicts = vec![Verdict::True; entries.len()];
        let (mut positions, mut claims) = (Vec::new(), Vec::new());
        for (position, entry) in entries.iter().enumerate() {
            match Claim::of_event(&entry.event, self.confirmations) {
                Ok(None) => {}
                Ok(Some(claim)) => {
                    positions.push(position);
                    claims.push(claim);
                }
                Err(_) => verdicts[position] = Verdict::Unproven,
            }
        }
        let judged = self.judge(leader, &claims, EVENT_TIMEOUT).await;
        for (position, verdict) in positions.into_iter().zip(judged) {
            verdicts[position] = verdict;
        }
        let mut undone = HashSet::new();
        for (entry, verdict) in entries.iter().zip(&mut verdicts).rev() {
            if *verdict == Verdict::Unproven {
                tracing::warn!(
                    event = entry.event.sequence,
                    "left out a deposit's event: it is false, or its block is stale"
                );
            }
            match claims::outpoint(&entry.event) {
                Some((outpoint, true)) => _ = undone.insert(outpoint),
                // If it came after the event that undoes it, a client would credit the deposit again.
                Some((outpoint, false)) if *verdict == Verdict::Awaited && undone.contains(outpoint) => {
                    *verdict = Verdict::Unproven
                }
                _ => {}
            }
        }
        verdicts
    }

    /// Returns the first answer of `ask` in which every mined transaction is proven.
    ///
    /// It leaves none out, because a client that continues from a height would never see that one.
    pub async fn list<F>(
        &self,
        leader: &impl Prover,
        list: List,
        is_subscription: bool,
        ask: impl Fn() -> F,
    ) -> Result<Bytes, Status>
    where
        F: Future<Output = Result<Bytes, Status>>,
    {
        let mut began = None;
        let mut pause = FIRST_RETRY;
        loop {
            let answer = ask().await?;
            // A failover before the first answer does not count.
            let began = *began.get_or_insert_with(Instant::now);
            let claims = list.claims(answer.clone(), self.pins.network())?;
            let verdicts = self.judge(leader, &claims, LIST_TIMEOUT).await;
            let Some(first) = verdicts.iter().position(|verdict| *verdict != Verdict::True) else { return Ok(answer) };
            if !is_subscription && began.elapsed() >= LIST_TIMEOUT {
                let txid = claims[first].txid;
                let why = format!("the node has not proven that {txid} is mined: call again, or run `holdfast doctor`");
                return Err(node::status(Error::unavailable(why)));
            }
            sleep(pause).await;
            pause = POLL.min(2 * pause);
        }
    }

    /// Returns the height that the leader names, as far as the signers have signed it.
    pub async fn signed_height(&self, leader: &impl Prover, named: i32) -> Result<i32, Status> {
        if self.height() < named {
            self.ask(leader, Vec::new()).await?;
        }
        Ok(self.height().min(named))
    }

    /// Asks once about the claims that are not proven yet, for at most `patience`.
    async fn judge(&self, leader: &impl Prover, claims: &[Claim], patience: Duration) -> Vec<Verdict> {
        let mut refuted = HashSet::new();
        if !self.unproven(claims).is_empty()
            && let Ok(Err(error)) = timeout(patience, self.learn(leader, claims, &mut refuted)).await
        {
            tracing::warn!(error = error.message(), "cannot get the proofs of deposits");
        }
        let mut verdicts = vec![Verdict::True; claims.len()];
        for position in self.unproven(claims) {
            verdicts[position] = if refuted.contains(&position) { Verdict::Unproven } else { Verdict::Awaited };
        }
        verdicts
    }

    /// Adds the positions of the false claims to `refuted`.
    async fn learn(&self, leader: &impl Prover, claims: &[Claim], refuted: &mut HashSet<usize>) -> Result<(), Status> {
        // After a new tip, the remembered proofs lack only its headers. If this fails, the next tip may do.
        let _ = self.link_claims(leader, claims).await;
        let turn = timeout(TURN, self.asking_for_proofs.lock()).await;
        let unproven = self.unproven(claims);
        for positions in unproven.chunks(PROVED_AT_ONCE) {
            let asked = Vec::from_iter(positions.iter().map(|position| claims[*position].place()));
            let proofs = self.ask(leader, asked).await?;
            refuted.extend(positions.iter().copied().filter(|position| proofs.refute(&claims[*position])));
        }
        drop(turn);
        self.link_claims(leader, claims).await
    }

    async fn ask(&self, leader: &impl Prover, transactions: Vec<v1::MinedTransaction>) -> Result<Proofs, Status> {
        let answer = leader.prove(v1::ProveTransactionsRequest { transactions }).await?;
        // An answer that does not verify refutes nothing. If the pins are wrong, correcting them then loses no event.
        let proofs = Proofs::verify(answer, &self.pins).map_err(refuse)?;
        self.evidence().add(&proofs);
        Ok(proofs)
    }

    async fn link_claims(&self, leader: &impl Prover, claims: &[Claim]) -> Result<(), Status> {
        let lowest = self.evidence().lowest_with_proof(claims);
        match lowest {
            Some(height) => self.link(leader, height).await,
            None => Ok(()),
        }
    }

    /// Follows the headers from the signed tip down to this height.
    async fn link(&self, leader: &impl Prover, height: u32) -> Result<(), Status> {
        while self.missing_headers(height).is_some() {
            let _turn = self.asking_for_headers.lock().await;
            let Some(request) = self.missing_headers(height) else { break };
            let answer = leader.headers(request.clone()).await?;
            let headers = answer.headers.iter().map_while(|bytes| consensus::deserialize::<Header>(bytes).ok());
            self.evidence().chain.extend(headers);
            if self.missing_headers(height) == Some(request) {
                return Err(Status::unavailable("the leader has not sent the header that leads to the signed tip"));
            }
        }
        Ok(())
    }

    fn missing_headers(&self, height: u32) -> Option<v1::GetBlockHeadersRequest> {
        self.evidence().chain.missing(height)
    }

    /// Returns the positions of the claims that the evidence does not prove.
    fn unproven(&self, claims: &[Claim]) -> Vec<usize> {
        let evidence = self.evidence();
        (0..claims.len()).filter(|position| !evidence.proves(&claims[*position])).collect()
    }

    fn height(&self) -> i32 {
        count(self.evidence().chain.height().unwrap_or(0))
    }

    fn evidence(&self) -> MutexGuard<'_, Evidence> {
        self.evidence.lock()
    }
}

/// Fetches the headers back to the wallet's oldest transaction, so that the first list need not wait for them.
pub async fn fetch_headers(gateway: Arc<Gateway>) {
    let Some(deposits) = gateway.deposits() else { return };
    while let Err(error) = link_oldest(deposits, &gateway.node).await {
        tracing::debug!(error = error.message(), "cannot fetch block headers yet");
        sleep(10 * POLL).await;
    }
}

async fn link_oldest(deposits: &Deposits, node: &Node) -> Result<(), Status> {
    let request = v1::ListTransactionsRequest { page_size: 1, oldest_first: true, ..Default::default() };
    let list = node.call(&request, |mut client, q| async move { client.list_transactions(q).await }).await;
    let list = list.map_err(|failure| failure.status())?;
    let Some(oldest) = list.transactions.first().and_then(|it| it.block_height) else { return Ok(()) };
    if deposits.signed_height(node, oldest).await? < oldest {
        return Err(Status::unavailable("the signers have not signed a tip yet"));
    }
    deposits.link(node, oldest.unsigned_abs()).await
}
