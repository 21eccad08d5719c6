//! How far the transaction of a withdrawal has come, as its lookup and its events show it.

use bitcoin::{Address, BlockHash, Txid};
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
};
use holdfast_requests::calls::key_use::{FOUND_WITHDRAWALS, record_name};
use serde::{Deserialize, Serialize};

use super::fate::Versions;
use crate::{
    Onchain,
    labels::{self, Kind},
};

/// A withdrawal that has a signed transaction. Events store it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub key: String,
    pub stage: Stage,
    pub first_txid: Txid,
    /// The version that pays now or, if none does, the first one.
    pub txid: Txid,
    pub block: Option<Block>,
    /// The payee, unless there are several.
    pub address: String,
    pub payee_count: i32,
    pub amount_sat: i64,
    pub fee_sat: i64,
    pub label: String,
    pub rule: String,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Stage {
    /// A version has paid, or still can.
    Sent,
    /// All known versions have lost a coin, but one may still confirm.
    Beaten,
    Failed,
    /// The known versions have failed, but the database has lost the records of the others.
    Unknown,
}

/// The block that contains the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Block {
    pub height: u32,
    pub hash: BlockHash,
    pub confirmations: u32,
}

impl Onchain {
    /// Describes the withdrawal that began as `first`. If it may be old, recall its versions first.
    pub(super) fn progress(&self, key: &str, first: Txid) -> Result<Progress, Error> {
        let (stage, txid, rule, reason) = match self.paying(first) {
            Ok(txid) => (Stage::Sent, txid, String::new(), String::new()),
            Err(Error::Unavailable { what, .. }) => (Stage::Beaten, first, String::new(), what),
            Err(Error::Refused { .. }) if self.kv.get(FOUND_WITHDRAWALS, &record_name(key)).is_some() => {
                let reason = "the database has lost versions of its transaction: repeat the request to learn more";
                (Stage::Unknown, first, String::new(), reason.to_owned())
            }
            Err(Error::Refused { rule, why }) => (Stage::Failed, first, rule.to_string(), why),
            Err(error) => return Err(error),
        };
        let Versions { fee, own, .. } = self.versions_up_to(first, txid)?;
        // A later version may also pay for other requests. Only the payee of a sweep gets less after a bump.
        let own = if self.drains(first).is_some() { own } else { self.versions_up_to(first, first)?.own };
        let payees = self.wallet.payees(&own);
        let address = match &payees[..] {
            [only] => Address::from_script(&only.script_pubkey, self.network).ok(),
            _ => None,
        };
        let block = self.wallet.listed(txid).and_then(|listed| listed.block).map(|(height, hash)| Block {
            height,
            hash,
            confirmations: self.wallet.best_block().height.saturating_sub(height) + 1,
        });
        Ok(Progress {
            key: key.to_owned(),
            stage,
            first_txid: first,
            txid,
            block,
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            payee_count: count(payees.len()),
            amount_sat: signed(payees.iter().map(|output| output.value.to_sat()).sum()),
            fee_sat: signed(fee.to_sat()),
            label: labels::get(&*self.kv, Kind::Transaction, &first.to_string()).unwrap_or_default(),
            rule,
            reason,
        })
    }
}

impl From<Progress> for v1::Withdrawal {
    fn from(it: Progress) -> Self {
        let state = match it.stage {
            Stage::Sent => v1::WithdrawalState::Sent,
            Stage::Beaten => v1::WithdrawalState::Pending,
            Stage::Failed => v1::WithdrawalState::Failed,
            Stage::Unknown => v1::WithdrawalState::Unknown,
        };
        Self {
            idempotency_key: it.key,
            state: state.into(),
            address: it.address,
            payee_count: it.payee_count,
            amount_sat: it.amount_sat,
            label: it.label,
            rule: it.rule,
            reason: it.reason,
            txid: it.txid.to_string(),
            fee_sat: it.fee_sat,
            first_txid: if it.txid == it.first_txid { String::new() } else { it.first_txid.to_string() },
            confirmations: it.block.map_or(0, |block| count(block.confirmations)),
            block_height: it.block.map(|block| count(block.height)),
            block_hash: it.block.map(|block| block.hash.to_string()).unwrap_or_default(),
            ..Self::default()
        }
    }
}
