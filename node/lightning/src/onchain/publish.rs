//! Turns a PSBT into a broadcast transaction: reserve the coins, sign, check, commit, broadcast.

use bitcoin::{FeeRate, Psbt, ScriptBuf, Transaction, Txid, hashes::Hash};
use holdfast_chain::Sent;
use holdfast_proto::{error::Error, node::v1};
use holdfast_wallet::Wallet;
use lightning::chain::chaininterface::{BroadcasterInterface, FEERATE_FLOOR_SATS_PER_KW};
use tokio::task::block_in_place;

use super::Onchain;
use crate::calls::idempotency::Key;

/// The namespace of operators' payments, by txid. They may be replaced, because nothing relies on their txid. The value
/// is the script that receives the surplus if the payment has no change, and empty otherwise.
pub const SENDS: &str = "sends";

/// The namespace of replacements, by the txid that was replaced.
pub const REPLACED: &str = "replaced";

/// The details to record about a new transaction.
#[derive(Default)]
pub struct Publishing<'a> {
    /// A parent whose fee this transaction also pays.
    pub parent: Option<&'a Transaction>,
    pub replaces: Option<Txid>,
    /// The script that receives the surplus if there is no change.
    pub drains: Option<&'a ScriptBuf>,
    /// The token and the answer of a withdrawal. A revocation or a cancellation can still stop it.
    pub withdrawal: Option<(Option<&'a str>, &'a v1::SendCoinsResponse)>,
}

impl Onchain {
    /// Asks the signer to sign the transaction, and checks that bitcoind would accept it.
    pub async fn sign(&self, coins: &ReservedCoins<'_>, parent: Option<&Transaction>) -> Result<Transaction, Error> {
        let tx = block_in_place(|| self.signing_wallet.sign(coins.psbt.clone()))?;
        if let Some(parent) = parent
            && !self.bitcoind.in_mempool(parent.compute_txid()).await.map_err(unavailable)?
        {
            // The parent's own fee is too low for the mempool, and bitcoind checks a package only when it is submitted.
            return Ok(tx);
        }
        match self.verdict(&tx).await? {
            Sent::Accepted => Ok(tx),
            Sent::Rejected(why) => Err(rejected(&why)),
        }
    }

    /// Like [`Self::sign`], but also returns a transaction that bitcoind will take only after a block.
    ///
    /// Mempools limit how many transactions may be connected. An earlier payee can use up that limit by spending their
    /// output, and so keep our change from being spent. The leader broadcasts the withdrawal again at each block.
    pub(super) async fn sign_withdrawal(&self, coins: &ReservedCoins<'_>) -> Result<Transaction, Error> {
        let tx = block_in_place(|| self.signing_wallet.sign(coins.psbt.clone()))?;
        if let Sent::Rejected(why) = self.verdict(&tx).await? {
            if !self.waits_for_room(&tx).await? {
                return Err(rejected(&why));
            }
            tracing::info!(txid = %tx.compute_txid(), why, "a withdrawal enters the mempool once its ancestors confirm");
        }
        Ok(tx)
    }

    /// Whether a full cluster keeps the transaction out of the mempool, and no fee in its chain is too low.
    async fn waits_for_room(&self, tx: &Transaction) -> Result<bool, Error> {
        let floor = match self.fees.floor() {
            // LDK rounds 1 sat/vB up.
            FEERATE_FLOOR_SATS_PER_KW => FeeRate::BROADCAST_MIN,
            floor => FeeRate::from_sat_per_kwu(floor.into()),
        };
        let Some(ancestors) = block_in_place(|| self.wallet.ancestors_paying(tx, floor)) else { return Ok(false) };
        self.bitcoind.waits_for_room(&ancestors, tx).await.map_err(unavailable)
    }

    /// Whether bitcoind would accept the transaction, once it has the parents.
    async fn verdict(&self, tx: &Transaction) -> Result<Sent, Error> {
        if self.bitcoind.would_accept(tx).await.map_err(unavailable)? == Sent::Accepted {
            return Ok(Sent::Accepted);
        }
        // The wallet has a transaction's change before its commit, and so before bitcoind.
        let mut parents = block_in_place(|| self.wallet.unconfirmed());
        parents.retain(|parent| {
            let txid = parent.compute_txid();
            tx.input.iter().any(|input| input.previous_output.txid == txid)
        });
        self.calls.committed().await?;
        for parent in parents {
            self.bitcoind.send(&[parent]).await.map_err(unavailable)?;
        }
        self.bitcoind.would_accept(tx).await.map_err(unavailable)
    }

    /// Commits a signed transaction, which broadcasts it. Returns once the transaction is durable.
    pub async fn publish(
        &self,
        coins: ReservedCoins<'_>,
        tx: &Transaction,
        publishing: Publishing<'_>,
        key: Option<Key>,
    ) -> Result<(), Error> {
        self.enqueue(coins, tx, publishing, key)?;
        self.published().await
    }

    /// Puts the transaction into the wallet, and into the next commit.
    pub(super) fn enqueue(
        &self,
        mut coins: ReservedCoins<'_>,
        tx: &Transaction,
        Publishing { parent, replaces, drains, withdrawal }: Publishing<'_>,
        key: Option<Key>,
    ) -> Result<(), Error> {
        let txid = tx.compute_txid();
        block_in_place(|| {
            self.calls.queue().with_state(|locked| -> Result<(), Error> {
                if let Some((key, (token, sent))) = key.as_ref().zip(withdrawal) {
                    // It is either sent now, or was cancelled or revoked.
                    self.unsent.set(key, None);
                    self.mark_sent(locked, &key.key, token, sent)?;
                }
                coins.keep();
                if let Some(old) = replaces {
                    self.wallet.replaced(old);
                    self.kv.put(REPLACED, &old.to_string(), txid.to_string().into_bytes());
                }
                self.wallet.saw_unconfirmed(tx);
                if let Some(key) = key {
                    self.calls.queue().effect(key.stands_for(txid.to_byte_array()));
                }
                self.kv.put(SENDS, &txid.to_string(), drains.map(|script| script.to_bytes()).unwrap_or_default());
                match parent {
                    Some(parent) => self.broadcaster.broadcast_transactions(&[parent, tx]),
                    None => self.broadcaster.broadcast_transactions(&[tx]),
                }
                Ok(())
            })
        })
    }

    pub(super) async fn published(&self) -> Result<(), Error> {
        self.calls.committed().await?;
        self.channels.restore.witnessed().await;
        Ok(())
    }
}

fn unavailable(error: std::io::Error) -> Error {
    Error::unavailable(format!("bitcoind is unavailable: {error}"))
}

fn rejected(why: &str) -> Error {
    Error::misuse("transaction", format!("bitcoind would reject it: {why}"))
}

/// A PSBT with reserved coins. Dropping this releases them, unless the transaction was published.
pub struct ReservedCoins<'a> {
    wallet: &'a Wallet,
    pub psbt: Psbt,
    kept: bool,
}

impl<'a> ReservedCoins<'a> {
    pub fn new(wallet: &'a Wallet, psbt: Psbt) -> Self {
        Self { wallet, psbt, kept: false }
    }

    fn keep(&mut self) {
        self.kept = true;
    }
}

impl Drop for ReservedCoins<'_> {
    fn drop(&mut self) {
        // The transaction was rejected, or the caller went away.
        if !self.kept {
            self.wallet.release(&self.psbt.unsigned_tx);
        }
    }
}
