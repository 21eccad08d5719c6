//! What the life of a hash gives to its grant in the kernel, and how an invoice takes over the order for its offer.

use super::{OrderRecord, Terms, choose, former, listed, outcome::is_payment};
use crate::{
    Refusal, Rule,
    channel::Digest,
    orders::Purpose,
    purses::{self, PaidFrom},
    spending::{
        Books,
        approval::{DAY_MS, SKEW_MS},
        settle::{ANY, offered_msat},
        totals,
    },
};

/// A rest of up to this fraction of a payment is more likely its fee limit than a further part.
const SMALLEST_PART: u64 = 16;
/// Small payments have large fee limits, and their grants must not pile up. The allowance can pay for so small a part.
const SMALLEST_PART_MSAT: u64 = 10_000_000;

fn life(books: &dyn Books, hash: &Digest) -> OrderRecord {
    OrderRecord::of(books, Purpose::payment(hash))
}

/// Returns how much [`take`] would give now.
pub fn room_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let life = life(books, hash);
    let pooled_msat = former::pooled_msat(books, &life.id).saturating_sub(life.granted_msat);
    life.room_msat(books).max(pooled_msat.min(totals::left_msat(books, &former::owed_totals(books, hash))))
}

/// Whether the order for a hash covers a payment, and its cap and tier have room for all of it but `spare_msat`.
pub fn covers(books: &dyn Books, hash: &Digest, msat: u64, spare_msat: u64) -> bool {
    msat <= room_msat(books, hash).max(life(books, hash).cover_msat(books, spare_msat))
}

/// Whether the order for a hash covers this amount, whatever its cap and tier have left.
pub fn is_ordered(books: &dyn Books, hash: &Digest, msat: u64) -> bool {
    life(books, hash).rest_msat(books) >= msat
}

pub fn take(books: &mut dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    let mut life = life(books, hash);
    if msat <= life.room_msat(books) {
        life.grant(books, msat);
    } else if msat <= room_msat(books, hash) {
        life.is_closed |= former::is_paid(books, hash);
        let owed = former::owed_totals(books, hash);
        life.grant_from(books, owed, msat);
    } else {
        return Rule::PaymentCovered.refuse(format!(
            "payment {hash:?} exceeds its order, or its operator's daily order limit: see `holdfast signer limits show`"
        ));
    }
    life.store(books);
    Ok(())
}

pub fn give_back(books: &mut dyn Books, hash: &Digest, msat: u64) {
    let mut life = life(books, hash);
    life.give_back(books, msat);
    life.store(books);
}

/// Call it while the ledgers still have the payment's HTLCs.
pub fn spend(books: &mut dyn Books, hash: &Digest, msat: u64) {
    let mut life = life(books, hash);
    life.spend(msat);
    // A pass or an upgrade may have granted more than the order.
    life.spent_msat = life.spent_msat.saturating_add(offered_msat(books, hash).saturating_sub(msat));
    life.proof = life.proof.or_else(|| preimage(books, hash));
    // A retry may have been signed by now, and must find the hash paid.
    life.kept_ms = life.kept_ms.max(books.now_ms() + DAY_MS + SKEW_MS);
    former::draw_pooled(books, &life.id, msat);
    store_with_offer(books, life);
}

pub fn grant_ended(books: &mut dyn Books, hash: &Digest) {
    enter_if_paid(books, hash);
    let life = life(books, hash);
    if let Some(offer) = life.offer.and_then(|id| OrderRecord::get(books, &id)).cloned()
        && !life.is_closed
    {
        // The next attempt has another invoice.
        OrderRecord { invoice: None, is_uncertain: offer.is_uncertain || life.is_uncertain, ..offer }.store(books);
        life.forget(books);
    }
}

/// Records that HTLCs of this hash were paid. Even if another purse has paid them, its order must not be called unpaid.
pub fn has_left(books: &mut dyn Books, hash: &Digest) {
    if purses::grant(books, hash).is_some_and(|grant| is_payment(grant.purse())) {
        enter_if_paid(books, hash);
    }
    for id in [Purpose::payment(hash), Purpose::rebalance(hash)] {
        if let Some(life) = OrderRecord::get(books, &id).filter(|life| life.proof.is_none()).cloned() {
            OrderRecord { is_uncertain: life.spent_msat == 0, proof: preimage(books, hash), ..life }.store(books);
        }
    }
}

/// A grant can end just before its HTLCs are booked, or long afterwards. Only until then do the ledgers have the preimage.
fn enter_if_paid(books: &mut dyn Books, hash: &Digest) {
    if offered_msat(books, hash) > 0
        && let Some(preimage) = preimage(books, hash)
    {
        books.enter_paid(hash, &preimage);
    }
}

/// What a leader says about a payment that it releases.
#[derive(Clone, Copy)]
pub enum Ending {
    /// No part of it is left. The signer does not see a preimage that only the chain has revealed, so the leader shows it.
    Final { preimage: Option<Digest> },
    /// The leader has not said that all parts have ended, so one may still wait for its peer.
    PartsMayFollow,
}

pub fn end_payment(books: &mut dyn Books, hash: &Digest, ending: Ending) {
    let mut life = life(books, hash);
    let drawn_msat = offered_msat(books, hash);
    let sent_msat = life.spent_msat.saturating_add(drawn_msat);
    match ending {
        // LDK cannot take that part back, so a refusal would hold its channel.
        Ending::PartsMayFollow
            if sent_msat > 0
                && life.granted_msat.saturating_sub(drawn_msat) > SMALLEST_PART_MSAT.max(sent_msat / SMALLEST_PART) =>
        {
            return;
        }
        Ending::Final { preimage }
            if life.is_closed || preimage.is_some() && OrderRecord::get(books, &life.id).is_some() =>
        {
            if let (None, Some(preimage)) = (life.proof, preimage) {
                books.enter_paid(hash, &preimage);
            }
            life.terms = None;
            life.proof = life.proof.or(preimage);
            life.is_closed = true;
            former::draw_pooled(books, &life.id, u64::MAX);
            store_with_offer(books, life);
        }
        Ending::PartsMayFollow | Ending::Final { .. } => {}
    }
    purses::release(books, hash);
}

/// Voids the order for a hash. Its HTLCs keep their part.
pub fn give_up_payment(books: &mut dyn Books, hash: &Digest) {
    purses::release(books, hash);
    former::give_up(books, &Purpose::payment(hash));
    life(books, hash).void(books);
}

pub fn give_up_offer(books: &mut dyn Books, offer: &Purpose) {
    former::give_up(books, offer);
    let lives: Vec<OrderRecord> = listed(books, offer).cloned().collect();
    lives.into_iter().for_each(|life| life.void(books));
}

pub fn is_paid(books: &dyn Books, hash: &Digest) -> bool {
    life(books, hash).is_closed || former::is_paid(books, hash)
}

pub fn is_rebalance(books: &dyn Books, hash: &Digest) -> bool {
    OrderRecord::get(books, &Purpose::rebalance(hash)).is_some_and(|life| life.terms.is_some())
}

/// Uses up to this much of an order to pay ourselves, and returns how much.
pub fn use_rebalance(books: &mut dyn Books, hash: &Digest, msat: u64) -> u64 {
    let mut life = OrderRecord::of(books, Purpose::rebalance(hash));
    let ordered_msat = msat.min(life.room_msat(books));
    if ordered_msat > 0 {
        life.grant(books, ordered_msat);
        life.spend(ordered_msat);
        life.proof = life.proof.or_else(|| preimage(books, hash));
        life.store(books);
    }
    ordered_msat + former::draw_pooled(books, &Purpose::rebalance(hash), msat - ordered_msat)
}

/// Carries out the order for an internal payment of exactly this amount. Returns whether there was one.
pub fn use_internal(books: &mut dyn Books, hash: &Digest, msat: u64) -> bool {
    let mut life = OrderRecord::of(books, Purpose::internal(hash));
    if life.rest_msat(books) != msat || life.room_msat(books) < msat {
        return former::use_internal(books, hash, msat);
    }
    life.grant(books, msat);
    life.spend(msat);
    life.void(books);
    true
}

/// A BOLT 12 invoice that the issuer of its offer has signed.
pub struct OfferInvoice {
    pub offer: Purpose,
    pub msat: u64,
    pub expires_ms: u64,
}

impl OfferInvoice {
    /// Lends an order for the offer to the invoice's hash, if one covers `msat`, and grants `needed_msat` of that.
    ///
    /// Whoever has paid an invoice knows its preimage, and can take any HTLC with its hash. So an invoice gets no more than
    /// its own amount and the fee limit, and only once.
    pub(crate) fn take_order(
        &self,
        books: &mut dyn Books,
        hash: &Digest,
        msat: u64,
        needed_msat: u64,
    ) -> Result<(), Refusal> {
        let is_taken = purses::grant(books, hash).is_some() || is_paid(books, hash) || former::has_drawn(books, hash);
        let spare_msat = msat - needed_msat;
        if is_taken || covers(books, hash, msat, spare_msat) {
            return Ok(());
        }
        let gives = |books: &dyn Books, life: &OrderRecord| {
            let most_msat = self.msat.saturating_add(life.terms.as_ref().map_or(0, |terms| terms.fee_msat));
            let cover_msat = life.cover_msat(books, spare_msat);
            if life.is_in_use() || msat > most_msat.min(cover_msat) { 0 } else { cover_msat }
        };
        let chosen = choose(books, &self.offer, msat, gives).into_iter().next();
        let mut life = life(books, hash);
        if let Some(offer) = chosen {
            let lent = |terms: &Terms| Terms {
                msat: terms.msat.min(self.msat.saturating_add(terms.fee_msat)),
                ..terms.clone()
            };
            life.terms = offer.terms.as_deref().map(lent).map(Box::new);
            life.offer = Some(offer.id);
            OrderRecord { invoice: Some(*hash), ..offer }.store(books);
        } else if let Some(terms) = former::lend(books, self, msat) {
            life.terms = Some(Box::new(terms));
        } else {
            return Ok(());
        }
        let Some(valid_ms) = self.expires_ms.saturating_add(SKEW_MS).checked_sub(books.clock_ms()) else {
            return Rule::Order.refuse("the invoice for the offer has expired: pay again to request a new one");
        };
        // A signer whose clock is late accepts the invoice for up to a day longer.
        life.kept_ms = life.kept_ms.max(books.now_ms() + valid_ms + DAY_MS);
        life.store(books);
        purses::raise(books, hash, PaidFrom::Order, needed_msat, purses::Payer::Purse)
    }
}

/// Stores the life of a hash that has paid. The life of its offer is kept for longer, so it gets the outcome too.
fn store_with_offer(books: &mut dyn Books, life: OrderRecord) {
    if let Some(offer) = life.offer.and_then(|id| OrderRecord::get(books, &id)).cloned() {
        OrderRecord { spent_msat: life.spent_msat, proof: life.proof, is_closed: true, ..offer }.void(books);
    }
    life.store(books);
}

pub(super) fn preimage(books: &dyn Books, hash: &Digest) -> Option<Digest> {
    books.ledgers_with(hash, &ANY).into_iter().find_map(|ledger| ledger.preimage(hash))
}
