//! Lets settled transactions leave the wallet and return, each together with the journal's note about it. Otherwise the
//! journal would reverse the entries of one that leaves, and book one that returns again.

use std::collections::HashSet;

use bitcoin::{OutPoint, Transaction, Txid};
use holdfast_commit::queue::CommitLock;
use holdfast_model::SettledTransaction;
use holdfast_proto::error::Error;
use holdfast_wallet::WalletError;

use super::{Books, Ledger, coin, journal::Note};

impl Ledger {
    /// Runs [`Wallet::settle`](holdfast_wallet::Wallet::settle). The transactions `in_use` stay, and so do those of the
    /// channels and sweeps that the node still follows. `None` while transactions wait to be booked.
    pub fn settle(&self, locked: &CommitLock<'_>, mut in_use: HashSet<Txid>) -> Option<Vec<SettledTransaction>> {
        self.follow(locked);
        let Books { journal, channels } = &mut *self.books();
        if !journal.is_current(&self.parts.wallet) {
            return None;
        }
        let swept = self.parts.sweeper.tracked_spendable_outputs();
        let outputs = self.channel_outputs(channels, &swept);
        let mut watched: HashSet<OutPoint> = swept.iter().map(|output| coin(&output.descriptor).0).collect();
        watched.extend(outputs.fundings.into_keys().chain(outputs.claimable.into_keys()));
        in_use.extend(watched.iter().map(|output| output.txid));
        let must_stay = |txid, tx: &Transaction| {
            in_use.contains(&txid) || tx.input.iter().any(|input| watched.contains(&input.previous_output))
        };
        // Cannot fail: it has only texts and numbers.
        let note = |mined: &_| serde_json::to_vec(&journal.settle(mined)).expect("it is valid JSON");
        Some(self.parts.wallet.settle(must_stay, note))
    }

    /// Runs [`Wallet::recall`](holdfast_wallet::Wallet::recall). After an error, nothing has changed.
    pub fn recall(&self, _: &CommitLock<'_>, rows: &[SettledTransaction]) -> Result<HashSet<Txid>, Error> {
        let damaged = |error: WalletError| Error::Internal(error.to_string());
        let mut notes = Vec::new();
        // The journal has booked exactly those that lists show.
        for row in rows.iter().filter(|row| row.place.is_some()) {
            let note = row.booked.as_ref().and_then(|bytes| serde_json::from_slice::<Note>(bytes).ok());
            notes.push((row.txid, note.ok_or_else(|| damaged(WalletError::Settled(row.txid)))?));
        }
        let mut books = self.books();
        let recalled = self.parts.wallet.recall(rows).map_err(damaged)?;
        for (txid, note) in notes.into_iter().filter(|(txid, _)| recalled.contains(txid)) {
            books.journal.recall(txid, note);
        }
        Ok(recalled)
    }
}
