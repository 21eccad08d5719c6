//! Raises the fee of an unconfirmed transaction.

use std::{collections::BTreeSet, str::FromStr, sync::Arc};

use bitcoin::{FeeRate, Transaction, Txid, hashes::Hash};
use holdfast_lightning::settled::versions;
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, Key},
        mempool::unavailable,
        parse,
        pending::SendDetails,
    },
    spend::Permit,
};
use holdfast_wallet::{Bump, Outbid};
use tokio::task::block_in_place;

use super::{
    Onchain,
    errors::wallet_error,
    labels::{self, Kind},
    publish::ReservedCoins,
    withdrawals::origins,
};

impl Onchain {
    /// Replaces the transaction or its whole chain, or adds a child that pays for both.
    pub async fn bump(
        self: &Arc<Self>,
        _: Permit,
        request: v1::BumpTransactionRequest,
    ) -> Result<v1::BumpTransactionResponse, Error> {
        self.calls.must_run()?;
        let txid = Txid::from_str(&request.txid).map_err(|_| Error::misuse("txid", "must be 64 hex digits"))?;
        let feerate = parse::fee_rate("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb)?;
        let rate = feerate.to_sat_per_kwu().to_be_bytes();
        let kind: &[u8] = if request.chain { b"bump chain" } else { b"bump" };
        let key = Key::parse(&request.idempotency_key, &[kind, &txid.to_byte_array(), &rate])?;
        self.catch_up(&request.idempotency_key).await?;
        let this = self.clone();
        let bumped = self.calls.once(key, move |asked| async move {
            let new = match asked {
                Asked::Before(new) => {
                    let new = Txid::from_byte_array(new);
                    let txids = [vec![txid, new], origins::replaced_by(&this.kv, new)].concat();
                    let _held = this.settled.recall(&txids).await?;
                    return this.bumped(txid, new);
                }
                Asked::Now(key) => this.bump_now(&request, txid, feerate, key).await?,
            };
            this.bumped(txid, new)
        });
        bumped.await
    }

    /// Returns once the new transaction is durable.
    async fn bump_now(
        &self,
        request: &v1::BumpTransactionRequest,
        txid: Txid,
        feerate: FeeRate,
        key: Option<Key>,
    ) -> Result<Txid, Error> {
        let turn = self.turn().await;
        self.calls.show_optional_order(&request.order).await?;
        let _held = self.settled.recall_versions(&[txid]).await?;
        let versions = self.whole_versions(txid)?;
        if !self.wallet.knows(txid) {
            let newest = versions.into_iter().rfind(|later| self.wallet.knows(*later));
            return Err(Error::NotFound(match newest {
                Some(newest) => {
                    format!("the wallet has no transaction {txid}, because {newest} has replaced it: bump that")
                }
                None => format!(
                    "the wallet has no transaction {txid}, or another one has replaced it. Only its sender can bump a \
                     deposit, and the node chooses the fee of a force-close"
                ),
            }));
        }
        block_in_place(|| self.calls.queue().with_state(|_| self.adopt_replacement(txid)));
        let (coins, details) = match request.chain && self.is_send(txid) {
            true => self.build_merge(txid, feerate).await?,
            false => self.build_bump(txid, feerate)?,
        };
        // The newest transactions may still wait for the commit that has their owners, and allows their broadcast.
        self.calls.committed().await?;
        let is_package = match details.parent.and_then(|parent| self.wallet.transaction(parent)) {
            Some(parent) => self.mempool().needs_child(&parent).await?,
            None => false,
        };
        if !is_package {
            self.mempool().must_accept(&coins.psbt).await.map_err(|error| match error {
                Error::Misuse { field, why, .. } if !request.chain && self.is_send(txid) => {
                    Error::misuse(field, format!("{why}; to replace all connected withdrawals at once, add --chain"))
                }
                Error::Misuse { field, why, .. } => {
                    let advice = too_many_replaced(&why, &details.replaces, request.fee_rate_sat_per_vb)
                        .or_else(|| self.dropped_ancestors(&coins.psbt.unsigned_tx));
                    Error::misuse(field, why + &advice.unwrap_or_default())
                }
                other => other,
            })?;
        }
        let bumped = if details.replaces.is_empty() { vec![txid] } else { details.replaces.clone() };
        let owners = self.owners(&coins.psbt.unsigned_tx, &bumped).await?;
        let details = SendDetails { key, owners, label: self.shared_label(&bumped), ..details };
        let new = self.publish(turn, coins, details).await?.compute_txid();
        tracing::info!(?bumped, by = %new, "raised the fee of a transaction");
        Ok(new)
    }

    /// Returns advice if the mempool lacks more ancestors than this bump can carry into it.
    fn dropped_ancestors(&self, bump: &Transaction) -> Option<String> {
        let dropped = block_in_place(|| self.wallet.dropped());
        let ancestors = block_in_place(|| self.wallet.unconfirmed_ancestors(bump));
        let mut missing = ancestors.iter().map(Transaction::compute_txid).filter(|txid| dropped.contains(txid));
        let oldest = missing.next()?;
        missing.next()?;
        Some(format!(
            "; a bump carries only one dropped transaction into the mempool: bump {oldest} first or, if that must keep \
             its txid, wait until the mempool takes it again"
        ))
    }

    fn build_bump(&self, stuck: Txid, feerate: FeeRate) -> Result<(ReservedCoins<'_>, SendDetails), Error> {
        // A second bump of a transaction that must keep its id replaces the child of the first.
        let child = self.wallet.fee_child(stuck).filter(|child| self.is_send(*child) && !self.is_send(stuck));
        let txid = child.unwrap_or(stuck);
        let drains = self.drains(txid);
        let reserve = self.channels.exposure().reserve();
        let bump = self.wallet.build_bump(txid, feerate, reserve, self.is_send(txid), drains.as_ref());
        let (psbt, details) = match bump.map_err(wallet_error)? {
            Bump::Replacement(psbt) => {
                (psbt, SendDetails { parent: child.map(|_| stuck), replaces: vec![txid], drains, ..Default::default() })
            }
            // A child has a single output, and a later bump takes its fee from it.
            Bump::Child(psbt) => {
                let drains = psbt.unsigned_tx.output.first().map(|output| output.script_pubkey.clone());
                (psbt, SendDetails { parent: Some(txid), drains, ..Default::default() })
            }
        };
        Ok((ReservedCoins::new(&self.wallet, psbt), details))
    }

    async fn build_merge(&self, txid: Txid, feerate: FeeRate) -> Result<(ReservedCoins<'_>, SendDetails), Error> {
        let replaces = block_in_place(|| self.wallet.chain(txid, |txid| self.is_send(txid))).map_err(wallet_error)?;
        let evicted = self.bitcoind.evicted_with(&replaces).await.map_err(unavailable)?;
        let outbid = Outbid { fees: evicted.descendant_fees, feerate: evicted.chunk_rate };
        // A payee who got everything pays for their own transaction, but not for those of others.
        let drains = if replaces.len() == 1 { self.drains(txid) } else { None };
        let reserve = self.channels.exposure().reserve();
        let built = block_in_place(|| self.wallet.build_merge(&replaces, feerate, outbid, reserve, drains.as_ref()));
        let coins = ReservedCoins::new(&self.wallet, built.map_err(wallet_error)?);
        let parent = match &self.wallet.unconfirmed_parents(&coins.psbt.unsigned_tx)[..] {
            [only] => Some(only.compute_txid()),
            _ => None,
        };
        Ok((coins, SendDetails { parent, replaces, drains, ..Default::default() }))
    }

    /// Returns the key prefixes of the scopes that own the `bumped` transactions, or any that those have merged.
    async fn owners(&self, new: &Transaction, bumped: &[Txid]) -> Result<Vec<String>, Error> {
        let mut txids = self.wallet.conflicts(new);
        txids.retain(|old| versions(&self.kv, *old).any(|version| bumped.contains(&version)));
        txids.extend(bumped);
        let mut prefixes = BTreeSet::new();
        for txid in txids {
            let owner = self.calls.reader().owner(v1::OwnedKind::Transaction, txid.to_byte_array()).await?;
            prefixes.extend(owner.map(|scope| scope.prefix(v1::OwnedKind::Transaction)));
        }
        Ok(prefixes.into_iter().collect())
    }

    /// Returns the label that all these transactions have. Any other would show one client's text to another.
    fn shared_label(&self, txids: &[Txid]) -> String {
        let label = |txid: &Txid| labels::get(&*self.kv, Kind::Transaction, &txid.to_string()).unwrap_or_default();
        txids.iter().map(label).reduce(|one, other| if one == other { one } else { String::new() }).unwrap_or_default()
    }

    fn bumped(&self, old: Txid, new: Txid) -> Result<v1::BumpTransactionResponse, Error> {
        let (tx, fee) = self.wallet.sent(new).ok_or_else(|| {
            Error::NotFound(format!(
                "transaction {new}, created under this key, has since been replaced or double-spent"
            ))
        })?;
        let conflicts = self.wallet.conflicts(&tx);
        let replaced = conflicts.iter().filter(|txid| versions(&self.kv, **txid).nth(1) == Some(new));
        Ok(v1::BumpTransactionResponse {
            txid: new.to_string(),
            fee_sat: signed(fee.to_sat()),
            replacement: conflicts.contains(&old),
            replaced_txids: replaced.map(ToString::to_string).collect(),
        })
    }
}

/// Returns advice if bitcoind has refused a merge of this `chain`, parents first, for the number of its transactions.
///
/// Bitcoin Core lets a replacement evict 100. Before version 31, it counts each one again for every ancestor that shares an
/// input with the replacement. So 14 withdrawals that have each added a coin count as 105.
fn too_many_replaced(why: &str, chain: &[Txid], sat_per_vb: f64) -> Option<String> {
    let newest = chain.last()?;
    why.contains("too many potential replacements").then(|| {
        format!(
            "; Bitcoin Core before 31 cannot replace so long a chain: let its newest withdrawal pay for its ancestors \
             with `holdfast wallet bump {newest} --fee-rate {sat_per_vb}`, or upgrade bitcoind"
        )
    })
}
