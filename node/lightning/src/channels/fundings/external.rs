//! Takes another wallet's transaction, first unsigned and then signed, and follows it into a block.

use std::{io, sync::Arc, time::Duration};

use bitcoin::{Psbt, Transaction, consensus};
use holdfast_chain::Sent;
use holdfast_commit::queue::CommitLock;
use holdfast_ops::tick;
use holdfast_proto::{
    error::Error,
    fundings::{FundingId, Proposal, check_signatures},
    node::v1,
};
use holdfast_requests::spend::Permit;
use lightning::chain::{BestBlock, chaininterface::BroadcasterInterface, channelmonitor::Balance};
use lightning_block_sync::{BlockSource, gossip::UtxoSource};
use tokio::{sync::watch, task::block_in_place};

use super::{Funding, NAMESPACE, Source, Stage};
use crate::channels::Channels;

/// Peers forget a channel after 2016 blocks (BOLT 2). The rest is for the transaction to confirm.
const PUBLISHED_WITHIN_BLOCKS: u32 = 1008;
/// For how long a reorganisation may still remove the transaction.
const BURIED_BLOCKS: u32 = 288;
/// The blocks that come within this time get one look.
const LOOK: Duration = Duration::from_secs(1);

impl Channels {
    pub async fn get_funding(&self, request: v1::GetFundingRequest) -> Result<v1::Funding, Error> {
        self.committed_funding(parse_id(&request.funding_id)?).await
    }

    pub async fn pending_fundings(&self) -> Result<v1::GetPendingFundingsResponse, Error> {
        let pending = self.fundings.those(|one| matches!(one.stage, Stage::Unsent | Stage::Sent | Stage::Broken));
        self.calls.committed().await?;
        Ok(v1::GetPendingFundingsResponse { fundings: pending.iter().map(|one| one.message(self.network)).collect() })
    }

    pub async fn propose_funding(&self, _: Permit, request: v1::ProposeFundingRequest) -> Result<v1::Funding, Error> {
        let (id, wrong) = (parse_id(&request.funding_id)?, |why: String| Error::misuse("psbt", why));
        let psbt = Psbt::deserialize(&request.psbt).map_err(|error| wrong(format!("is not a PSBT: {error}")))?;
        let proposal = Proposal::new(&psbt).map_err(wrong)?;
        if proposal
            .psbt()
            .inputs
            .iter()
            .flat_map(|input| &input.witness_utxo)
            .any(|coin| self.wallet.is_mine(&coin.script_pubkey))
        {
            return Err(wrong("spends a UTXO of the node's own wallet: open the channels without a PSBT".into()));
        }
        let tx = proposal.transaction();
        self.calls.confirm_pause().await;
        self.calls.must_sign()?;
        self.change_funding(id, |locked, mut funding| {
            self.must_match(&funding, "psbt", tx)?;
            if funding.txid.is_none() {
                funding.outputs().ok_or_else(|| Error::unavailable("the peers have not accepted yet"))?;
                funding.choose(tx, self.network).map_err(wrong)?;
                self.must_not_pay("psbt", tx, Funding::has_failed)?;
                self.fundings.ask_for_signatures(locked, Funding { transaction: Some(tx.clone()), ..funding });
            }
            Ok(())
        })?;
        let funding = self.negotiated(id).await?;
        if funding.stage == Stage::Unsent && funding.is_held() {
            let confirmation = hex::encode(self.ask_signers(&funding, false)?);
            self.change_funding(id, |locked, funding| {
                self.must_match(&funding, "psbt", tx)
                    .map(|()| self.fundings.save(locked, Funding { confirmation, ..funding }))
            })?;
        }
        self.committed_funding(id).await
    }

    pub async fn publish_funding(&self, _: Permit, request: v1::PublishFundingRequest) -> Result<v1::Funding, Error> {
        let (id, wrong) = (parse_id(&request.funding_id)?, |why: String| Error::misuse("transaction", why));
        let tx: Transaction = consensus::encode::deserialize_hex(&request.transaction)
            .map_err(|_| wrong("must be a transaction in hex".into()))?;
        check_signatures(&tx).map_err(wrong)?;
        let funding = self.funding(id)?;
        self.must_match(&funding, "transaction", &tx)?;
        // After a reorganisation, we lack the signatures of a transaction that the other wallet has sent itself.
        let is_wanted = |it: &Funding| {
            it.stage == Stage::Unsent
                || (it.stage == Stage::Sent && it.signed().is_none() && self.fundings.is_whole(it))
        };
        if block_in_place(|| is_wanted(&funding)) && !self.is_public(&funding).await.map_err(no_bitcoind)? {
            let is_unsafe = |of: &Funding| of.has_failed() || of.confirmation.is_empty() || of.txid != funding.txid;
            self.must_not_pay("transaction", &tx, is_unsafe)?;
            // The guard may have lost its records since.
            self.ask_signers(&funding, false)?;
            if let Sent::Rejected(why) = self.fundings.parts.bitcoind.would_accept(&tx).await.map_err(no_bitcoind)? {
                return Err(wrong(format!("bitcoind would reject it: {why}")));
            }
        }
        self.change_funding(id, |locked, funding| {
            self.must_match(&funding, "transaction", &tx)?;
            if is_wanted(&funding) {
                if !funding.is_held() || !self.fundings.is_whole(&funding) {
                    return Err(Error::unavailable("a peer has not signed yet, or has just left"));
                }
                self.fundings.parts.broadcaster.broadcast_transactions(&[&tx]);
                self.fundings.save(locked, Funding { stage: Stage::Sent, transaction: Some(tx), ..funding });
            }
            Ok(())
        })?;
        self.committed_funding(id).await
    }

    pub async fn cancel_funding(&self, request: v1::CancelFundingRequest) -> Result<v1::Funding, Error> {
        let id = parse_id(&request.funding_id)?;
        let seen = self.funding(id)?;
        let mut is_alive = seen.may_be_signed() && self.is_public(&seen).await.map_err(no_bitcoind)?;
        if let (Stage::Sent, false, Some(tx)) = (seen.stage, is_alive, seen.signed()) {
            // It may be on its way to bitcoind.
            let sent = self.fundings.parts.bitcoind.send(std::slice::from_ref(tx)).await.map_err(no_bitcoind)?;
            is_alive = matches!(sent[..], [Sent::Accepted]);
        }
        self.change_funding(id, |locked, funding| match funding.stage {
            Stage::Cancelling | Stage::Failed => Ok(()),
            stage if is_alive || stage == Stage::Done => {
                Err(Error::misuse("funding_id", "its transaction is published: close the channels once they are ready"))
            }
            stage if stage != seen.stage => Err(Error::unavailable("the funding has just changed")),
            _ => {
                self.fundings.fail(locked, funding, "cancelled by the operator");
                Ok(())
            }
        })?;
        self.committed_funding(id).await
    }

    /// Runs until dropped. The other wallet can broadcast its transaction itself, even after a cancellation.
    pub async fn follow_fundings(self: Arc<Self>, mut blocks: watch::Receiver<()>) {
        let mut seen = None;
        loop {
            let tip = block_in_place(|| self.manager.current_best_block());
            if seen.replace(tip) != Some(tip) {
                // The monitors get a block after the manager, under this mutex.
                block_in_place(|| self.calls.queue().with_state(|_| ()));
                for funding in self.fundings.those(Funding::may_be_signed) {
                    if let Err(error) = self.follow_funding(&funding, tip).await {
                        tracing::debug!(%error, funding = %funding.name(), "cannot follow a funding at this block");
                    }
                }
            }
            let _ = blocks.changed().await;
            tick::next(LOOK).await;
        }
    }

    async fn follow_funding(&self, seen: &Funding, tip: BestBlock) -> Result<(), Error> {
        let is_mined = self.is_mined(seen).await.map_err(no_bitcoind)?;
        if !is_mined && seen.stage == Stage::Done && !self.lacks_output_at(seen, tip).await {
            return Ok(());
        }
        let is_cancelled = !is_mined && seen.stage == Stage::Cancelling;
        if is_cancelled {
            self.calls.must_sign()?;
            self.calls.committed().await?;
            self.ask_signers(seen, true)?;
        }
        self.change_funding(seen.id, |locked, funding| {
            if let Some(height) = funding.mined_at {
                if !is_mined {
                    self.fundings.unconfirm(locked, funding);
                } else if tip.height >= height + BURIED_BLOCKS {
                    self.fundings.save(locked, Funding { transaction: None, mined_at: None, ..funding });
                }
            } else if is_mined {
                funding.channels.iter().for_each(|member| self.unfunded.funded(&funding.channel_id(member)));
                self.claims.wake();
                let (stage, mined_at) = (Stage::Done, Some(tip.height));
                self.fundings.save(locked, Funding { stage, mined_at, failure: String::new(), ..funding });
            } else if is_cancelled {
                self.fundings.save(locked, Funding { stage: Stage::Failed, ..funding });
            } else if let (Stage::Sent, Some(tx)) = (funding.stage, funding.signed()) {
                self.fundings.parts.broadcaster.broadcast_transactions(&[tx]);
            }
            Ok(())
        })
    }

    /// A close in a newer block than `tip` would look like a reorganisation, because the monitors have not seen it.
    async fn lacks_output_at(&self, funding: &Funding, tip: BestBlock) -> bool {
        let bitcoind = &self.fundings.parts.bitcoind;
        let Some(output) = funding.channels.first().and_then(|first| funding.outpoint(first)) else { return false };
        // The first call waits until the second knows the block that its answer is about.
        matches!(bitcoind.is_output_unspent(output).await, Ok(false))
            && bitcoind.get_best_block().await.is_ok_and(|(hash, _)| hash == tip.block_hash)
    }

    async fn is_public(&self, funding: &Funding) -> io::Result<bool> {
        let Some(txid) = funding.txid else { return Ok(false) };
        Ok(self.fundings.parts.bitcoind.in_mempool(txid).await? || self.is_mined(funding).await?)
    }

    async fn is_mined(&self, funding: &Funding) -> io::Result<bool> {
        let first =
            funding.channels.first().and_then(|first| Some((funding.channel_id(first), funding.outpoint(first)?)));
        let Some((channel, output)) = first else { return Ok(false) };
        let is_open = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
        let is_spent = block_in_place(|| {
            self.monitors
                .get_monitor(channel)
                .is_ok_and(|monitor| !monitor.get_claimable_balances().iter().any(is_open))
        });
        Ok(is_spent || self.fundings.parts.bitcoind.unspent(output).await?.is_some())
    }

    /// Returns their confirmation, or tells them that the funding is cancelled.
    fn ask_signers(&self, funding: &Funding, cancel: bool) -> Result<Vec<u8>, Error> {
        let lacks_psbt = || Error::misuse("funding_id", "has no PSBT yet: run `holdfast funding verify`");
        let tx = funding.transaction.as_ref().ok_or_else(lacks_psbt)?;
        if !cancel && self.manager.current_best_block().height > funding.height + PUBLISHED_WITHIN_BLOCKS {
            return Err(Error::misuse("funding_id", "is so old that its peers may forget it: cancel it"));
        }
        let outputs = funding.channels.iter().map(|member| member.vout.into()).collect();
        block_in_place(|| self.keys.confirm_funding(funding.name().0, tx, outputs, cancel))
    }

    /// Fails unless the funding can go on with this transaction.
    fn must_match(&self, funding: &Funding, field: &str, tx: &Transaction) -> Result<(), Error> {
        if funding.source != Source::External {
            return Err(Error::misuse("funding_id", "is paid by the node's own wallet, and takes no transaction"));
        }
        if funding.has_failed() {
            return Err(Error::misuse("funding_id", format!("has failed, so never pay to it: {}", funding.failure)));
        }
        funding.txid.filter(|txid| *txid != tx.compute_txid()).map_or(Ok(()), |txid| {
            let why = format!(
                "is not {txid}, for which the peers sign: never broadcast it. To change it, cancel the funding"
            );
            Err(Error::misuse(field, why))
        })
    }

    /// Several fundings may share a transaction.
    fn must_not_pay(&self, field: &str, tx: &Transaction, is_unsafe: impl Fn(&Funding) -> bool) -> Result<(), Error> {
        let is_paid = |funding: &Funding| {
            let mut scripts = funding.channels.iter().flat_map(|member| &member.script);
            scripts.any(|script| tx.output.iter().any(|output| output.script_pubkey == *script))
        };
        let mut all = self.fundings.parts.kv.names(NAMESPACE).into_iter().filter_map(|name| self.fundings.read(&name));
        all.find(|funding| is_unsafe(funding) && is_paid(funding)).map_or(Ok(()), |funding| {
            let why =
                format!("pays to funding {}, which has failed or is not verified: do not broadcast it", funding.name());
            Err(Error::misuse(field, why))
        })
    }

    fn change_funding(
        &self,
        id: u128,
        change: impl FnOnce(&CommitLock<'_>, Funding) -> Result<(), Error>,
    ) -> Result<(), Error> {
        block_in_place(|| {
            self.calls
                .queue()
                .with_state(|locked| self.calls.must_run().and_then(|()| change(locked, self.funding(id)?)))
        })
    }

    async fn committed_funding(&self, id: u128) -> Result<v1::Funding, Error> {
        let funding = self.funding(id)?;
        self.calls.committed().await?;
        Ok(funding.message(self.network))
    }

    pub(in crate::channels) fn funding(&self, id: u128) -> Result<Funding, Error> {
        self.fundings.get(id).ok_or_else(|| Error::NotFound(format!("no funding has the id {id:032x}")))
    }
}

fn parse_id(text: &str) -> Result<u128, Error> {
    text.parse().map(|id: FundingId| u128::from_be_bytes(id.0)).map_err(|why: String| Error::misuse("funding_id", why))
}

fn no_bitcoind(error: io::Error) -> Error {
    Error::unavailable(format!("bitcoind is unavailable: {error}"))
}
