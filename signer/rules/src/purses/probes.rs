//! The hashes of probes. The leader has proved that they have no valid preimage, so their HTLCs need no purse.

use crate::{
    Refusal,
    bound::memory_limit::{self, Need},
    channel::Digest,
    notes::{Msat, Tally},
    orders::Purpose,
    spending::{Books, approval::DAY_MS},
};

/// A pass can name any note, but not with this amount.
const PROVEN: Msat = Msat(u64::MAX);

pub fn record(books: &mut dyn Books, hash: &Digest) -> Result<(), Refusal> {
    memory_limit::check_payment(books)?;
    memory_limit::check_note(books, &note(hash), Need::CanWait)?;
    note(hash).keep(books, PROVEN, DAY_MS);
    Ok(())
}

pub fn is_probe(books: &dyn Books, hash: &Digest) -> bool {
    note(hash).get(books) == Some(PROVEN)
}

/// Earlier versions have noted a probe under this key too.
fn note(hash: &Digest) -> Tally {
    Tally::at(Purpose::payment(hash))
}
