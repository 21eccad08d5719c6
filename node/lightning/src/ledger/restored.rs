//! Books the payments that a [restore](holdfast_requests::restore) has found. They have no parts, so their channel is unknown.
//!
//! 1. Each channel that has moved on closes, and passes what its close does not explain to [`Account::unknown_channel`].
//! 2. After the last such close, the found payments are booked against that account.
//! 3. Only the remainder is `lost`, or a `recovery`. A payment that is found later takes its share of that back.
//!    Each loss of commits has its own remainder, so that a surplus after one cannot hide what is missing after another.

use std::collections::BTreeMap;

use hex::FromHex;
use holdfast_commit::{kv::BufferedKv, queue::CommitLock};
use holdfast_model::{Account, Direction, EntryKind, LedgerEntry, ReadError, UnbookedPayment};
use lightning::ln::types::ChannelId;
use serde::{Deserialize, Serialize};

use super::{
    Ledger, LedgerParts,
    channel::{REPORTED_BLOCKS, TRIMMED_MSAT},
    gain, read, write,
};

const DIRECTIONS: [Direction; 2] = [Direction::Inbound, Direction::Outbound];
/// The values of a found payment's record. It stays once it is booked, because the node may find a payment twice.
const WAITING: &[u8] = b"waiting";
const BOOKED: &[u8] = b"booked";
const REMAINDER: (&str, &str) = ("ledger", "remainder");

/// Records that a payment has succeeded in commits that the database has lost.
pub fn note_found(kv: &BufferedKv, direction: Direction, payment_id: [u8; 32]) {
    let name = hex::encode(payment_id);
    if kv.get(namespace(direction), &name).is_none() {
        kv.put(namespace(direction), &name, WAITING.to_vec());
    }
}

impl Ledger {
    /// Returns the channels whose payments the database may lack.
    pub(super) fn moved_on_channels(&self) -> Vec<ChannelId> {
        let books = self.books();
        let all = books.channels.iter().filter(|(id, book)| book.has_moved_on() || self.parts.restore.has_moved_on(id));
        all.map(|(id, _)| *id).collect()
    }

    /// Reads the found payments that wait for their entries.
    pub(super) async fn found_payments(&self) -> Result<Vec<UnbookedPayment>, ReadError> {
        let LedgerParts { kv, reader, .. } = &self.parts;
        let mut all = Vec::new();
        for direction in DIRECTIONS {
            let mut names = kv.names(namespace(direction));
            names.retain(|name| kv.get(namespace(direction), name).is_some_and(|value| value == WAITING));
            let ids: Vec<_> = names.into_iter().filter_map(|name| <[u8; 32]>::from_hex(name).ok()).collect();
            if !ids.is_empty() {
                all.extend(reader.unbooked_payments(direction, &ids).await?);
            }
        }
        Ok(all)
    }

    /// Takes steps 2 and 3, which empty the unknown channel. `balance_msat` is what that account has.
    pub(super) fn book_found(&self, _: &CommitLock<'_>, found: &[UnbookedPayment], balance_msat: i64) {
        let LedgerParts { kv, manager, restore, .. } = &self.parts;
        for payment in found {
            kv.put(namespace(payment.direction), &hex::encode(payment.payment_id), BOOKED.to_vec());
        }
        let (mut remainders, loss_ms) = (self.remainders(), restore.loss_accepted_ms().unwrap_or(0));
        self.book(remainders.explain(loss_ms, found, balance_msat, manager.current_best_block().height));
        write(kv, REMAINDER.0, REMAINDER.1, &remainders);
    }

    /// Drops the records of a restore that is over. Call it while no channel has moved on.
    pub(super) fn forget_restore(&self) {
        let LedgerParts { kv, restore, .. } = &self.parts;
        if kv.get(REMAINDER.0, REMAINDER.1).is_some() {
            kv.stage_delete(REMAINDER.0, REMAINDER.1);
        }
        if !restore.is_undecided() && restore.loss_accepted_ms().is_none() {
            for records in DIRECTIONS.map(namespace) {
                kv.names(records).iter().for_each(|name| kv.stage_delete(records, name));
            }
        }
    }

    pub(super) fn remainders(&self) -> Remainders {
        read(&self.parts.kv, REMAINDER.0, REMAINDER.1).unwrap_or_default()
    }
}

/// The remainder of each loss, by the Unix time in milliseconds at which an operator has accepted it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Remainders(BTreeMap<u64, Remainder>);

/// What the channels have moved beyond the found payments.
#[derive(Default, Serialize, Deserialize)]
struct Remainder {
    /// It is positive if money is missing.
    msat: i64,
    /// The height at which it last changed.
    height: u32,
}

impl Remainders {
    /// Returns the entries of the payments, and those that take the rest of `balance_msat` from the unknown channel.
    fn explain(&mut self, loss_ms: u64, found: &[UnbookedPayment], balance_msat: i64, height: u32) -> Vec<LedgerEntry> {
        let account = Account::unknown_channel();
        let mut entries = Vec::new();
        for payment in found {
            let (amount_msat, fee_msat) = (payment.amount_msat.cast_signed(), payment.fee_msat.cast_signed());
            let changes = match payment.direction {
                Direction::Inbound => vec![(EntryKind::Received, amount_msat)],
                Direction::Outbound => vec![(EntryKind::Sent, -amount_msat), (EntryKind::RoutingFee, -fee_msat)],
            };
            for (kind, msat) in changes {
                let entry = gain(kind, &account, msat, hex::encode(payment.payment_id));
                entries.extend(entry.map(|entry| LedgerEntry { details: payment.details.clone(), ..entry }));
            }
        }
        let rest_msat = balance_msat + entries.iter().map(|entry| entry.change_msat(&account)).sum::<i64>();
        let remainder = self.0.entry(loss_ms).or_default();
        let now_msat = remainder.msat + rest_msat;
        for (kind, before, now) in [
            (EntryKind::Lost, remainder.msat.max(0), now_msat.max(0)),
            (EntryKind::Recovery, remainder.msat.min(0), now_msat.min(0)),
        ] {
            let entry = gain(kind, &account, before - now, loss_ms);
            entries.extend(entry.map(|entry| LedgerEntry { reversal: now.abs() < before.abs(), ..entry }));
        }
        if rest_msat != 0 {
            *remainder = Remainder { msat: now_msat, height };
        }
        entries
    }

    /// Adds up the sizes of those that are recent and more than dust.
    pub(super) fn unexplained_msat(&self, height: u32) -> i64 {
        let recent = self.0.values().filter(|it| height < it.height + REPORTED_BLOCKS);
        recent.map(|it| it.msat.abs()).filter(|msat| *msat > TRIMMED_MSAT).sum()
    }
}

/// The namespace of the found payments, by id.
fn namespace(direction: Direction) -> &'static str {
    match direction {
        Direction::Inbound => "ledger-found-inbound",
        Direction::Outbound => "ledger-found-outbound",
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::EntryDetails;
    use holdfast_proto::node::Word;

    use super::*;

    fn explained(remainder: &mut Remainders, found: &[(Direction, u64, u64)], balance_msat: i64) -> String {
        let payment = |&(direction, amount_msat, fee_msat): &(Direction, u64, u64)| UnbookedPayment {
            payment_id: [1; 32],
            direction,
            amount_msat,
            fee_msat,
            details: EntryDetails::default(),
        };
        let entries = remainder.explain(1, &Vec::from_iter(found.iter().map(payment)), balance_msat, 100);
        let change_msat = |entry: &LedgerEntry| entry.change_msat(&Account::unknown_channel());
        assert_eq!(entries.iter().map(change_msat).sum::<i64>(), -balance_msat);
        let line = |entry: &LedgerEntry| {
            format!("{}{} {:+}", entry.kind.word(), if entry.reversal { " back" } else { "" }, change_msat(entry))
        };
        entries.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_the_remainder_is_reported_and_a_late_payment_takes_its_share_back() {
        let mut remainder = Remainders::default();
        let entries = explained(&mut remainder, &[(Direction::Outbound, 2_000_000, 7)], -1_999_993);
        assert_eq!(entries, "sent -2000000, routing-fee -7, recovery +4000000");
        assert_eq!([243, 244].map(|height| remainder.unexplained_msat(height)), [4_000_000, 0]);
        let entries = explained(&mut remainder, &[(Direction::Inbound, 4_000_300, 0)], 0);
        assert_eq!(entries, "received +4000300, lost -300, recovery back -4000000");
        assert_eq!(remainder.unexplained_msat(100), 0);
    }

    #[test]
    fn the_remainder_of_one_loss_neither_hides_nor_renews_that_of_another() {
        let mut remainders = Remainders::default();
        remainders.explain(1, &[], -5_000_000, 100);
        let entries = remainders.explain(2, &[], 5_000_000, 200);
        let booked = Vec::from_iter(entries.iter().map(|it| (it.kind, it.reversal, it.reference.as_str())));
        assert_eq!(booked, [(EntryKind::Lost, false, "2")]);
        let stored: Remainders = serde_json::from_slice(&serde_json::to_vec(&remainders).unwrap()).unwrap();
        assert_eq!([243, 244, 344].map(|height| stored.unexplained_msat(height)), [10_000_000, 5_000_000, 0]);
    }
}
