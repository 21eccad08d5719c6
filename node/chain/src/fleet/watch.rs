//! Checks each bitcoind twice a second, and has the others check the blocks that only it has.
//!
//! A replica cannot validate transactions. So if only bitcoind A has a new block, the replica submits it to the others:
//!
//! - If one of them accepts the block, or all are down or behind, the replica follows it.
//! - If one is up but the submission fails, the replica warns. It waits until another bitcoind has the block, or A has the
//!   next one. A longer wait could make a claim miss its deadline.
//! - If exactly one rejects it, either that one or A may be lying. The replica follows once A is six blocks ahead.
//! - If several reject it, the replica ignores it.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bitcoin::{Block, BlockHash, consensus::encode::serialize_hex};
use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_bitcoind::{Failure, Method, printable};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{Fleet, Member, fetch};
use crate::{
    tree::Unlinked,
    view::{Claim, Info, Report, SLOW},
};

/// Time between two checks, and the least of it when callers are waiting.
const PACE: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(50);
/// After this long without an answer, the next check uses a new connection.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a bitcoind may take to check another's blocks, and when a disputed block is checked again.
const VERDICT: Duration = Duration::from_secs(10);
/// How many blocks of a claim are checked. Nobody can afford to forge more.
const CHECKED: usize = 12;
/// If one bitcoind has a block and one calls it invalid, either may lie. Work decides, once the block has this lead.
const DECISIVE_LEAD: u32 = 6;
/// How many blocks the node stays behind at most because checks fail. Nobody has objected then, and claims have deadlines.
pub const MOST_UNCHECKED_LAG: u32 = 1;
/// Half of what consensus lets a block be ahead, so that a forger cannot aim between two clocks that differ a little.
const PLAUSIBLY_AHEAD: Duration = Duration::from_secs(3600);

enum Verdict {
    Valid,
    Invalid(String),
    /// The judge is up, but the block did not reach it, as behind a proxy that limits the size of requests.
    Failed(String),
    Unknown,
}

impl Fleet {
    pub(super) async fn watch(&self, member: &Member) {
        let mut poked = self.poked.subscribe();
        loop {
            poked.mark_unchanged();
            let mut look = self.look(member).await;
            if matches!(look, Err(Failure::Refused { .. })) {
                // A reorganisation between two calls makes bitcoind refuse the second.
                look = self.look(member).await;
            }
            self.update(|view| {
                let best = look.as_ref().ok().map(|(info, _)| info.best);
                let is_followed = best.is_some_and(|best| view.is_in_chain(best));
                if let Some(report) = view.reports.get_mut(&member.id) {
                    report.disputed.take_if(|(block, _)| is_followed || best.is_some_and(|best| best != *block));
                    (report.look, report.asked) = (Some(look.map_err(|failure| failure.to_string())), None);
                }
            });
            let ended = Instant::now();
            if timeout(PACE, poked.changed()).await.is_ok() {
                sleep(PAUSE.saturating_sub(ended.elapsed())).await;
            }
        }
    }

    async fn look(&self, member: &Member) -> Result<(Info, Duration), Failure> {
        let asked = self.asking(member);
        let info: Info = member.rpc.call_within(PATIENCE, Method::GetBlockchainInfo, &[]).await?;
        let took = asked.elapsed();
        if info.chain == self.view().network.to_core_arg() {
            self.link(member, &info).await?;
        }
        Ok((info, took))
    }

    /// Adds the bitcoind's chain to the tree. Goes upwards, so that a forged chain ends at its first header.
    async fn link(&self, member: &Member, info: &Info) -> Result<(), Failure> {
        let is_known = |hash: &BlockHash| self.view().header(hash).is_some();
        let insert = |header| self.view().tree_mut().map_or(Ok(()), |tree| tree.insert(header));
        let heights = {
            let view = self.view();
            view.tree().zip(view.tip()).map(|(tree, tip)| (tree.bottom().height, tip.height))
        };
        let Some((bottom, tip)) = heights else { return Ok(()) };
        if is_known(&info.best) || info.blocks < bottom {
            return Ok(());
        }
        match insert(fetch::header(&member.rpc, info.best).await?) {
            Err(Unlinked::Orphan) => {}
            inserted => return inserted.map_err(unlinked),
        }
        let (mut common, mut step) = (info.blocks.min(tip), 1);
        while !is_known(&member.rpc.call(Method::GetBlockHash, &[json!(common)]).await?) {
            if common == bottom {
                return Err(Failure::Lie(format!("its chain has had no block in common with ours since {bottom}")));
            }
            (common, step) = (common.saturating_sub(step).max(bottom), step * 2);
        }
        while common < info.blocks {
            self.asking(member);
            let last = info.blocks.min(common.saturating_add(fetch::HEADERS));
            let headers = fetch::headers_at(&member.rpc, common + 1..=last).await?;
            let top = headers.last().map(|header| header.block_hash());
            headers.into_iter().try_for_each(insert).map_err(unlinked)?;
            if top.and_then(|top| self.view().header(&top).map(|top| top.height)) != Some(last) {
                return Err(Failure::Lie(format!("its block {last} has another height")));
            }
            common = last;
        }
        if is_known(&info.best) { Ok(()) } else { Err(unlinked(Unlinked::Orphan)) }
    }

    fn asking(&self, member: &Member) -> Instant {
        let now = Instant::now();
        self.report(member, |report| report.asked = Some(now));
        now
    }

    fn report(&self, member: &Member, change: impl FnOnce(&mut Report)) {
        if let Some(report) = self.view().reports.get_mut(&member.id) {
            change(report);
        }
    }

    pub(super) async fn check_claims(&self, member: &Member) {
        loop {
            let claim = self.until(|view| view.claim(member.id)).await;
            match self.check(&claim).await {
                Ok(()) => self.update(|view| {
                    view.adopt(claim.tip);
                    view.reports.get_mut(&member.id).map(|report| report.disputed.take());
                }),
                Err(why) => {
                    self.report(member, |report| report.disputed = Some((claim.tip, why)));
                    let is_over =
                        self.until(|view| view.claim(member.id).is_none_or(|new| new.tip != claim.tip).then_some(()));
                    let _ = timeout(VERDICT, is_over).await;
                }
            }
        }
    }

    /// Gives the blocks to the other bitcoinds: an invalid block does not spread, so they would never hear of it.
    async fn check(&self, claim: &Claim) -> Result<(), String> {
        let mut blocks = Vec::new();
        for hash in claim.blocks.iter().take(CHECKED) {
            blocks.push(self.block(*hash).await.map_err(|error| format!("withholds its block {hash}: {error}"))?);
        }
        let judges = self.members(&claim.judges);
        let mut verdicts: FuturesUnordered<_> = judges.iter().map(|judge| verdict(judge, &blocks)).collect();
        let mut objections = Vec::new();
        let mut failures = Vec::new();
        while let Some(verdict) = verdicts.next().await {
            match verdict {
                Verdict::Valid => {
                    // The judge has a new tip now.
                    self.poked.send_replace(());
                    return Ok(());
                }
                Verdict::Invalid(why) => objections.push(why),
                Verdict::Failed(why) => failures.push(why),
                Verdict::Unknown => {}
            }
        }
        match objections.len() {
            0 if failures.is_empty() || claim.lead > MOST_UNCHECKED_LAG => Ok(()),
            1 if claim.lead >= DECISIVE_LEAD => Ok(()),
            _ => Err([objections, failures].concat().join("; ")),
        }
    }
}

async fn verdict(judge: &Member, blocks: &[Arc<Block>]) -> Verdict {
    // A frozen bitcoind delays a block by a second, and only one that answers gets the time for a verdict.
    let best = match judge.rpc.call_within::<Info>(SLOW, Method::GetBlockchainInfo, &[]).await {
        Ok(info) => info.best,
        Err(why) => {
            tracing::warn!(bitcoind = judge.name, "a bitcoind cannot check another's block: {why}");
            return Verdict::Unknown;
        }
    };
    let has = blocks.iter().position(|block| block.block_hash() == best).map_or(0, |at| at + 1);
    let submit = async {
        let mut verdict = Verdict::Valid;
        for block in &blocks[has..] {
            let (hash, time, block) = (block.block_hash(), block.header.time, block.clone());
            let params = [judge.rpc.compute(move || Ok(json!(serialize_hex(&*block)))).await?];
            // The words are those of BIP 22.
            verdict = match judge.rpc.call::<Option<String>>(Method::SubmitBlock, &params).await?.as_deref() {
                None | Some("duplicate") => Verdict::Valid,
                Some("inconclusive" | "duplicate-inconclusive" | "prev-blk-not-found") => Verdict::Unknown,
                // Like a bitcoind that is behind, it can check no new block.
                Some("time-too-new") if is_timely(time, SystemTime::now()) => {
                    tracing::warn!(
                        bitcoind = judge.name,
                        "a bitcoind refuses new blocks because its clock is late: set it"
                    );
                    return Ok(Verdict::Unknown);
                }
                Some(why) => {
                    return Ok(Verdict::Invalid(format!(
                        "{} calls its block {hash} invalid: {}",
                        judge.name,
                        printable(why)
                    )));
                }
            };
        }
        Ok::<_, Failure>(verdict)
    };
    let why = match timeout(VERDICT, submit).await {
        Ok(Ok(verdict)) => return verdict,
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => format!("no verdict in {} s", VERDICT.as_secs()),
    };
    tracing::warn!(bitcoind = judge.name, "a bitcoind cannot check another's block: {why}");
    // One that has gone down meanwhile must delay nothing. Its own status reports it.
    match judge.rpc.call_within::<Info>(SLOW, Method::GetBlockchainInfo, &[]).await {
        Ok(_) => Verdict::Failed(format!("{} cannot check its block: {why}", judge.name)),
        Err(_) => Verdict::Unknown,
    }
}

fn is_timely(block_time: u32, now: SystemTime) -> bool {
    UNIX_EPOCH + Duration::from_secs(block_time.into()) <= now + PLAUSIBLY_AHEAD
}

fn unlinked(why: Unlinked) -> Failure {
    match why {
        Unlinked::Orphan => Failure::Refused { code: 0, message: why.to_string() },
        Unlinked::Forged(_) => Failure::Lie(why.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_from_the_future_is_not_blamed_on_the_judges_clock() {
        let now = UNIX_EPOCH + Duration::from_secs(10_000);
        assert_eq!([9_000, 10_600, 17_199].map(|time| is_timely(time, now)), [true, true, false]);
    }
}
