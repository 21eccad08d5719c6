//! What became of a withdrawal: it waits or has confirmed, was replaced, or can no longer confirm.
//!
//! For one that may be old, first [recall its versions](holdfast_lightning::settled::Settled::recall_versions).

use std::collections::HashMap;

use bitcoin::{Address, Amount, Script, ScriptBuf, Transaction, Txid};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_lightning::settled::{LISTED_BLOCKS, REPLACED, versions};
use holdfast_proto::error::Error;
use holdfast_wallet::{DoubleSpent, Wallet};
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use super::{origins::are_unrelated, state::Fate};
use crate::{Onchain, errors::internal};

/// The namespace of operators' payments, by txid. They may be replaced, because nothing relies on their txid. The value
/// is the script that receives the surplus if the payment has no change, and empty otherwise.
const SENDS: &str = "sends";
/// The namespace of the replacements that pay for several requests, by txid.
const MERGES: &str = "merges";

/// The transactions from which a repeated request gets its answer.
pub struct Versions {
    pub paying: Transaction,
    /// The whole fee of `paying`.
    pub fee: Amount,
    /// The same transaction or, if that is a merge, the last one that served only this request.
    pub own: Transaction,
}

impl Onchain {
    pub(crate) fn record_send(&self, txid: Txid, drains: Option<&Script>, replaces: &[Txid]) {
        self.kv.put(SENDS, &txid.to_string(), drains.map(Script::to_bytes).unwrap_or_default());
        for old in replaces {
            self.kv.put(REPLACED, &old.to_string(), txid.to_string().into_bytes());
        }
        if replaces.len() > 1 || replaces.iter().any(|old| self.is_merge(*old)) {
            self.kv.put(MERGES, &txid.to_string(), Vec::new());
        }
    }

    pub(crate) fn is_send(&self, txid: Txid) -> bool {
        self.kv.get(SENDS, &txid.to_string()).is_some()
    }

    pub(crate) fn is_merge(&self, txid: Txid) -> bool {
        self.kv.get(MERGES, &txid.to_string()).is_some()
    }

    /// The script that receives a transaction's surplus instead of the wallet's change.
    pub(crate) fn drains(&self, txid: Txid) -> Option<ScriptBuf> {
        self.kv.get(SENDS, &txid.to_string()).filter(|script| !script.is_empty()).map(ScriptBuf::from_bytes)
    }

    pub(crate) async fn versions_of(&self, first: Txid) -> Result<Versions, Error> {
        let _held = self.settled.recall_versions(&[first]).await?;
        self.versions_up_to(first, self.paying(first)?)
    }

    pub(super) fn versions_up_to(&self, first: Txid, paying: Txid) -> Result<Versions, Error> {
        let sent = |txid| {
            let lacks = || internal(format!("{txid} was sent under this key, but the wallet does not have it"));
            self.wallet.sent(txid).ok_or_else(lacks)
        };
        let own = if self.is_merge(paying) { self.last_unmerged(first).unwrap_or(first) } else { paying };
        let (paying, fee) = sent(paying)?;
        Ok(Versions { paying, fee, own: sent(own)?.0 })
    }

    /// The transaction that pays the withdrawal that began as `first`.
    pub(super) fn paying(&self, first: Txid) -> Result<Txid, Error> {
        self.fate(first)?.paying()
    }

    /// Returns the [`versions`], unless one of their records is damaged. That could hide the one that has paid.
    pub(crate) fn whole_versions(&self, first: Txid) -> Result<Vec<Txid>, Error> {
        let is_payee =
            |bytes: &[u8]| bytes.is_empty() || Address::from_script(Script::from_bytes(bytes), self.network).is_ok();
        let versions: Vec<Txid> = versions(&self.kv, first).collect();
        for name in versions.iter().map(Txid::to_string) {
            stored::read(&self.kv, REPLACED, &name, stored::text::<Txid>)?;
            stored::read(&self.kv, SENDS, &name, |bytes| is_payee(bytes).then_some(()))?;
        }
        Ok(versions)
    }

    pub(super) fn fate(&self, first: Txid) -> Result<Fate, Error> {
        let versions = self.whole_versions(first)?;
        let known = versions.iter().rev().find(|txid| self.wallet.knows(**txid)).copied();
        // A restored database may lack a replacement.
        let substitute = |txid: &Txid| {
            self.wallet.substitute(*txid, self.drains(*txid).as_deref(), |rival| !are_unrelated(&self.kv, first, rival))
        };
        if let Some(txid) = known.or_else(|| versions.iter().find_map(substitute)) {
            return Ok(Fate::Paying(txid));
        }
        Ok(match survivor(&versions, &self.wallet.double_spent()) {
            paying @ Fate::Paying(_) => paying,
            beaten => self.wallet.coin_of_rival(first).map_or(beaten, Fate::Contested),
        })
    }

    /// The recent withdrawals whose payee will not be paid, each by its newest txid before any merge. `lost` comes from
    /// the wallet.
    pub fn failed_sends(&self, lost: &HashMap<Txid, DoubleSpent>) -> Vec<Txid> {
        let has_failed = |(txid, lost): &(&Txid, &DoubleSpent)| {
            (ANTI_REORG_DELAY..=LISTED_BLOCKS).contains(&lost.confirmations)
                && lost.has_payees
                && self.is_send(**txid)
                && self.last_unmerged(**txid) == Some(**txid)
                && matches!(self.paying(self.first_version(**txid)), Err(Error::Refused { .. }))
        };
        let mut failed: Vec<Txid> = lost.iter().filter(has_failed).map(|(txid, _)| *txid).collect();
        failed.sort();
        failed
    }

    /// The unconfirmed withdrawals and fundings that the mempool lacks, parents first.
    pub fn dropped_sends(&self) -> Vec<Txid> {
        let channels = self.channels.manager.list_channels();
        let is_funding = |txid| channels.iter().filter_map(|it| it.funding_txo).any(|funding| funding.txid == txid);
        let is_ours =
            |txid: &Txid| self.is_send(*txid) || is_funding(*txid) || self.unrecorded_originals(*txid).is_some();
        self.wallet.dropped().into_iter().filter(is_ours).collect()
    }

    /// Restores the records of a replacement that the database has lost, and that the wallet has found in the mempool.
    /// It may be anywhere in the chain of `bumped`. Without its records, it would pass for a funding and pin its ancestors.
    pub(crate) fn adopt_replacement(&self, bumped: Txid) {
        for txid in self.wallet.chain(bumped, |_| true).unwrap_or_else(|_| vec![bumped]) {
            let Some(originals) = self.unrecorded_originals(txid) else { continue };
            let drains = if let [only] = originals[..] { self.drains(only) } else { None };
            self.record_send(txid, drains.as_deref(), &originals);
        }
    }

    /// Returns the withdrawals that such a replacement has replaced, unless some of those are lost too.
    fn unrecorded_originals(&self, txid: Txid) -> Option<Vec<Txid>> {
        if self.is_send(txid) {
            return None;
        }
        let tx = self.wallet.transaction(txid)?;
        let is_original =
            |old: &Txid| self.is_send(*old) && versions(&self.kv, *old).count() == 1 && self.paying(*old) == Ok(txid);
        let originals: Vec<Txid> = self.wallet.conflicts(&tx).into_iter().filter(is_original).collect();
        let sent = originals.iter().filter_map(|old| self.wallet.sent(*old));
        let payees: usize = sent.map(|(old, _)| self.wallet.payee_count(&old)).sum();
        (payees > 0 && payees == self.wallet.payee_count(&tx)).then_some(originals)
    }

    /// The transaction from which plain bumps have led to this one.
    fn first_version(&self, txid: Txid) -> Txid {
        let rivals = self.wallet.sent(txid).map(|(tx, _)| self.wallet.conflicts(&tx)).unwrap_or_default();
        let with_distance = |old| Some((versions(&self.kv, old).position(|later| later == txid)?, old));
        rivals.into_iter().filter_map(with_distance).max().map_or(txid, |(_, first)| first)
    }

    fn last_unmerged(&self, first: Txid) -> Option<Txid> {
        versions(&self.kv, first).take_while(|txid| !self.is_merge(*txid)).last()
    }
}

/// Whether the wallet counts a later version of this transaction.
pub fn is_replaced(kv: &BufferedKv, wallet: &Wallet, txid: Txid) -> bool {
    versions(kv, txid).skip(1).any(|later| wallet.knows(later))
}

/// Decides about a withdrawal if the wallet counts none of its `versions`, which are in the order of their creation.
fn survivor(versions: &[Txid], lost: &HashMap<Txid, DoubleSpent>) -> Fate {
    if let Some(txid) = versions.iter().rev().find(|txid| !lost.contains_key(*txid)) {
        return Fate::Paying(*txid);
    }
    let confirmations = versions.iter().filter_map(|txid| lost.get(txid)).map(|lost| lost.confirmations).min();
    Fate::Beaten { confirmations: confirmations.unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use bitcoin::hashes::Hash;

    use super::*;

    #[test]
    fn a_withdrawal_has_failed_only_when_all_its_versions_have_lost_for_good() {
        let txid = |n: u8| Txid::from_byte_array([n; 32]);
        let lost = |confirmations| DoubleSpent { confirmations, has_payees: true };
        let fate =
            |lost: &[(Txid, DoubleSpent)]| survivor(&[txid(1), txid(2)], &lost.iter().copied().collect()).paying();
        assert_eq!(fate(&[]), Ok(txid(2)));
        assert_eq!(fate(&[(txid(2), lost(9))]), Ok(txid(1)), "only the bump needed that coin");
        assert!(matches!(fate(&[(txid(1), lost(5)), (txid(2), lost(9))]), Err(Error::Unavailable { .. })));
        assert!(matches!(fate(&[(txid(1), lost(6)), (txid(2), lost(9))]), Err(Error::Refused { .. })));
    }
}
