//! Raises the fee of an unconfirmed transaction.

use std::{str::FromStr, sync::Arc};

use bitcoin::{FeeRate, ScriptBuf, Txid, hashes::Hash};
use holdfast_model::Effect;
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
};
use holdfast_wallet::Bump;
use lightning::sign::EntropySource;

use super::{
    Onchain,
    errors::{internal, wallet_error},
    labels::{self, Kind},
    publish::{Publishing, REPLACED, ReservedCoins, SENDS},
};
use crate::calls::{
    idempotency::{Asked, Key},
    parse,
};

impl Onchain {
    /// Replaces the transaction, or adds a child that pays for both.
    pub async fn bump(
        self: &Arc<Self>,
        request: v1::BumpTransactionRequest,
    ) -> Result<v1::BumpTransactionResponse, Error> {
        self.calls.must_run()?;
        let txid = Txid::from_str(&request.txid).map_err(|_| Error::misuse("txid", "must be 64 hex digits"))?;
        let feerate = parse::fee_rate("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb)?;
        let rate = feerate.to_sat_per_kwu().to_be_bytes();
        let key = Key::parse(&request.idempotency_key, &[b"bump", &txid.to_byte_array(), &rate])?;
        let this = self.clone();
        let bumped = self.calls.once(key, move |asked| async move {
            match asked {
                Asked::Before(new) => this.bumped_before(txid, Txid::from_byte_array(new)),
                Asked::Now(key) => {
                    this.calls.show_optional_order(&request.order).await?;
                    this.bump_now(txid, feerate, key).await
                }
            }
        });
        bumped.await
    }

    /// Returns once the new transaction is durable.
    async fn bump_now(
        &self,
        txid: Txid,
        feerate: FeeRate,
        key: Option<Key>,
    ) -> Result<v1::BumpTransactionResponse, Error> {
        let owner = self.calls.reader().owner(v1::OwnedKind::Transaction, txid.to_byte_array()).await?;
        if !self.wallet.knows(txid) {
            return Err(Error::NotFound(format!(
                "the wallet has no transaction {txid}, or another one has replaced it. A force-close is none of the \
                 wallet's: the node chooses its fee"
            )));
        }
        let is_ours = |txid: &Txid| self.kv.get(SENDS, &txid.to_string()).is_some();
        // A second bump of a transaction that must keep its id replaces the child of the first.
        let child = self.wallet.fee_child(txid).filter(|child| is_ours(child) && !is_ours(&txid));
        let (stuck, txid) = (txid, child.unwrap_or(txid));
        let sent = self.kv.get(SENDS, &txid.to_string());
        let drains = sent.clone().filter(|script| !script.is_empty()).map(ScriptBuf::from_bytes);
        let reserve = self.channels.exposure().reserve();
        let bump = self.wallet.build_bump(txid, feerate, reserve, sent.is_some(), drains.as_ref());
        let bump = bump.map_err(wallet_error)?;
        let coins = ReservedCoins::new(&self.wallet, bump.psbt().clone());
        let fee = coins.psbt.fee().map_err(internal)?;
        let (parent, replaces, drains) = match &bump {
            Bump::Replacement(_) => (child.and_then(|_| self.wallet.transaction(stuck)), Some(txid), drains),
            // A child has a single output, and a later bump takes its fee from it.
            Bump::Child(psbt) => {
                let own = psbt.unsigned_tx.output.first().map(|output| output.script_pubkey.clone());
                (self.wallet.transaction(txid), None, own)
            }
        };
        let tx = self.sign(&coins, parent.as_ref()).await?;
        let new = tx.compute_txid();
        if let Some(label) = labels::get(&*self.kv, Kind::Transaction, &txid.to_string()) {
            labels::set(&*self.kv, Kind::Transaction, &new.to_string(), &label)?;
        }
        if let Some(scope) = owner {
            // Random, because a key that a client has taken would fail the commit.
            let request = self.channels.keys.get_secure_random_bytes();
            let key = format!("{}bumped:{}", scope.prefix(v1::OwnedKind::Transaction), hex::encode(request));
            self.calls.queue().effect(Effect::PaymentKey { key, request, payment_id: new.to_byte_array() });
        }
        let publishing = Publishing { parent: parent.as_ref(), replaces, drains: drains.as_ref(), withdrawal: None };
        self.publish(coins, &tx, publishing, key).await?;
        tracing::info!(%txid, by = %new, fee_sat = fee.to_sat(), "raised the fee of a transaction");
        let replacement = replaces == Some(stuck);
        Ok(v1::BumpTransactionResponse { txid: new.to_string(), fee_sat: signed(fee.to_sat()), replacement, replaced_txids: vec![] })
    }

    /// Answers a repeated request.
    fn bumped_before(&self, old: Txid, new: Txid) -> Result<v1::BumpTransactionResponse, Error> {
        let (_, fee) = self.wallet.sent(new).ok_or_else(|| {
            Error::NotFound(format!(
                "transaction {new}, created under this key, has since been replaced or double-spent"
            ))
        })?;
        let replacement = self.kv.get(REPLACED, &old.to_string()).is_some();
        Ok(v1::BumpTransactionResponse { txid: new.to_string(), fee_sat: signed(fee.to_sat()), replacement, replaced_txids: vec![] })
    }
}
