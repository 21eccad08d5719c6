//! What a new node lacks before it should take money: a backup of its seed, and coins in the watchtower's reserve.
//!
//! The signers only report this, and the replicas act on it. No rule depends on it, because an old copy of the guard can
//! bring such a note back, and that must hold up no claim.

use crate::{
    notes::{Flag, Note},
    orders::Purpose,
};

/// `holdfast-signer init` raises this flag, and a backup removes it. An imported, restored or upgraded node never has it.
pub fn seed_lacks_backup() -> Flag {
    Note::at(Purpose::of(b"precaution", b"seed-lacks-backup"))
}

/// A watchtower raises this flag once its reserve has held enough for a first channel.
pub fn reserve_was_funded() -> Flag {
    Note::at(Purpose::of(b"precaution", b"reserve-was-funded"))
}

/// Until then, a watchtower keeps renewing this note, for the signers without a bitcoind. It expires, because the operator
/// may remove the watchtower.
pub fn reserve_is_awaited() -> Note<()> {
    Note::at(Purpose::of(b"precaution", b"reserve-is-awaited"))
}
