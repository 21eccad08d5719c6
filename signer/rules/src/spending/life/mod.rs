//! Every order has one life, whatever it pays: it is *admitted*, *in use* while it has a grant, and at last *carried out*
//! or *expired*.
//!
//! Orders with one hash share an [`OrderRecord`], and so do those with one idempotency key and payee. Its grant and all
//! that it has ever spent must fit its amount, so a repetition adds nothing. Only a grant counts against a cap.
//!
//! For an operator, that means:
//!
//! - An unused order lasts until a day after its expiry. Another for the same payment hash, or the same address and
//!   amount, adds nothing.
//! - A running Lightning payment keeps its money for up to 30 days, even if its operator is revoked.
//! - An order for an offer pays one unexpired invoice, up to that invoice's amount and the fee limit.
//! - One for a withdrawal covers every replacement that has the same first input. If another transaction spends that
//!   input, it is usable again after six confirmations.
//!
//! The modules:
//!
//! - `admission`: how a life begins; [`outcome`]: what has become of it;
//! - `lightning`: its grants for hashes and offers; [`onchain`]: those for addresses, channels and fees;
//! - [`archiving`]: how it leaves the memory;
//! - `former`: the orders that version 0.5 or earlier has recorded.

mod admission;
pub(crate) mod archiving;
pub(crate) mod former;
mod lightning;
pub mod onchain;
pub mod outcome;

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use self::onchain::RequiredInput;
pub use self::{
    admission::{Admitted, Item, Payee, SignedOrder},
    lightning::{
        Ending, OfferInvoice, covers, end_payment, give_back, give_up_offer, give_up_payment, grant_ended, has_left,
        is_ordered, is_paid, is_rebalance, room_msat, spend, take, use_internal, use_rebalance,
    },
};
use super::{
    Books,
    approval::DAY_MS,
    totals::{self, Charge, Total},
};
use crate::{
    archive::catalog::{self, Key},
    channel::Digest,
    orders::Purpose,
};

/// For so long after its last order, an idempotency key pays only once.
const REMEMBERED_MS: u64 = 90 * DAY_MS;
/// A record forgets nothing until it has this many lives, so that a quiet node can tell old outcomes.
const ROOM_FOR_OUTCOMES: usize = 32;
/// Anybody who can make withdrawals fail can leave unused orders for one payee. Only the newest stay in its list.
const MOST_LISTED: usize = 1024;

/// One record of lives. Unlike a note, no pass can name one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lives {
    by_id: BTreeMap<Purpose, OrderRecord>,
    /// A transaction or an invoice names only its payee. These are each payee's open lives, the last shown one last.
    by_payee: BTreeMap<Purpose, Vec<Purpose>>,
}

impl Lives {
    /// After a loss of records, nobody knows which orders were carried out.
    pub fn lose(&mut self) {
        self.by_id.values_mut().for_each(OrderRecord::lose);
        self.by_payee.clear();
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OrderRecord {
    id: Purpose,
    payee: Purpose,
    /// The order that pays for further grants. There is none once it was given up, revoked or carried out.
    terms: Option<Box<Terms>>,
    granted_msat: u64,
    spent_msat: u64,
    /// The on-chain fees that it has paid beside its amount.
    fees_msat: u64,
    /// What its grant has added to the daily totals.
    charge: Option<Box<Charge>>,
    /// The coin that all its transactions exclude.
    tie: Option<Box<RequiredInput>>,
    /// The life of an offer has the hash of the invoice that pays it, and the life of that hash names the offer's.
    invoice: Option<Digest>,
    offer: Option<Purpose>,
    /// The preimage, or the id of the transaction.
    proof: Option<Digest>,
    /// Whether it has paid or may have, so that no signature renews it.
    is_closed: bool,
    /// Whether its payee has got money of which the signer cannot tell whether it was for this order.
    is_uncertain: bool,
    /// Whether version 0.6 has signed its push without counting it. It then serves no other channel. Nothing sets this now.
    is_promised: bool,
    /// Until then, the rules need this record. Afterwards, it only tells the outcome.
    kept_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Terms {
    /// Its author's certificate. There is none if an invoice has drawn from a pass, or from an order of version 0.5.
    by: Option<String>,
    has_key: bool,
    msat: u64,
    /// The fee limit. That of an offer is a part of `msat`, and an on-chain one comes on top.
    fee_msat: u64,
    until_ms: u64,
    cap: Option<Total>,
    tier: Option<Total>,
    /// The room that a payout holds in its tier. Other payments could use that up while the rest of its batch waits for votes.
    reserved: Option<Charge>,
}

impl OrderRecord {
    fn new(id: Purpose, payee: Purpose) -> Self {
        Self {
            id,
            payee,
            terms: None,
            granted_msat: 0,
            spent_msat: 0,
            fees_msat: 0,
            charge: None,
            tie: None,
            invoice: None,
            offer: None,
            proof: None,
            is_closed: false,
            is_uncertain: false,
            is_promised: false,
            kept_ms: 0,
        }
    }

    fn get<'a>(books: &'a dyn Books, id: &Purpose) -> Option<&'a Self> {
        Self::in_record(books, id).or_else(|| archiving::get(books, id))
    }

    fn in_record<'a>(books: &'a dyn Books, id: &Purpose) -> Option<&'a Self> {
        books.lives(id.bucket())?.by_id.get(id)
    }

    fn lose(&mut self) {
        if !self.is_closed {
            // The payee of a hash takes no second payment, so a new signature may try it again.
            let is_closed = self.payee != self.id;
            *self = Self { is_closed, is_uncertain: true, kept_ms: self.kept_ms, ..Self::new(self.id, self.payee) };
        }
        self.terms = None;
        self.granted_msat = 0;
    }

    /// Returns the only life that a payee such as a hash can have. It is empty if nobody has ordered anything.
    fn of(books: &dyn Books, payee: Purpose) -> Self {
        Self::get(books, &payee).cloned().unwrap_or_else(|| Self::new(payee, payee))
    }

    /// Returns the lives that are not in the archive.
    fn all(books: &dyn Books) -> impl Iterator<Item = &Self> {
        (0..Purpose::BUCKETS).filter_map(|record| books.lives(record)).flat_map(|lives| lives.by_id.values())
    }

    fn is_in_use(&self) -> bool {
        self.granted_msat > 0 || self.invoice.is_some() && !self.is_closed
    }

    /// An order in use does not expire.
    fn valid_terms(&self, books: &dyn Books) -> Option<&Terms> {
        self.terms.as_deref().filter(|terms| self.granted_msat > 0 || terms.until_ms > books.now_ms())
    }

    /// Returns how much of its amount is neither granted nor spent.
    fn rest_msat(&self, books: &dyn Books) -> u64 {
        let msat = self.valid_terms(books).map_or(0, |terms| terms.msat);
        msat.saturating_sub(self.granted_msat).saturating_sub(self.spent_msat)
    }

    /// Returns by how much its grant can rise today.
    fn room_msat(&self, books: &dyn Books) -> u64 {
        self.rest_msat(books).min(totals::left_msat(books, &self.totals()))
    }

    /// Returns the largest payment that it covers today, if `spare_msat` of the fee limit needs no grant yet.
    fn cover_msat(&self, books: &dyn Books, spare_msat: u64) -> u64 {
        self.rest_msat(books).min(self.room_msat(books).saturating_add(spare_msat))
    }

    /// Returns the totals that must have room for a further grant.
    fn totals(&self) -> Vec<Total> {
        self.terms.iter().filter_map(|terms| terms.cap.clone()).chain(self.tier()).collect()
    }

    fn tier(&self) -> Option<Total> {
        self.terms.as_ref().filter(|terms| terms.reserved.is_none())?.tier.clone()
    }

    /// Raises its grant by an amount for which it has room.
    fn grant(&mut self, books: &mut dyn Books, msat: u64) {
        if let Some(terms) = &mut self.terms
            && let Some(reserved) = terms.reserved.as_ref().filter(|reserved| !reserved.is_of_today(books))
        {
            // The tier has counted this much on an earlier day.
            terms.fee_msat = terms.fee_msat.min(reserved.msat().saturating_sub(terms.msat));
            terms.tier = None;
        }
        self.free_reservation(books);
        self.grant_from(books, self.totals(), msat);
    }

    fn grant_from(&mut self, books: &mut dyn Books, totals: Vec<Total>, msat: u64) {
        self.granted_msat = self.granted_msat.saturating_add(msat);
        self.charge = Some(Box::new(Charge::new(books, totals, msat).after(self.charge.as_deref())));
    }

    fn give_back(&mut self, books: &mut dyn Books, msat: u64) {
        let msat = msat.min(self.granted_msat);
        self.granted_msat -= msat;
        if let Some(charge) = &mut self.charge {
            charge.refund(books, msat);
        }
    }

    fn spend(&mut self, msat: u64) {
        self.granted_msat = self.granted_msat.saturating_sub(msat);
        self.spent_msat = self.spent_msat.saturating_add(msat);
        self.is_closed = true;
    }

    fn free_reservation(&mut self, books: &mut dyn Books) {
        if let Some(mut reserved) = self.terms.as_mut().and_then(|terms| terms.reserved.take()) {
            reserved.refund(books, u64::MAX);
        }
    }

    /// Ends its order, and spares what is granted.
    fn void(mut self, books: &mut dyn Books) {
        self.free_reservation(books);
        self.terms = None;
        self.store(books);
    }

    fn store(mut self, books: &mut dyn Books) {
        if self.granted_msat == 0 {
            self.charge = None;
        }
        if self == Self::get(books, &self.id).cloned().unwrap_or_else(|| Self::new(self.id, self.payee)) {
            return;
        }
        catalog::remove(books, Key::Life(self.id));
        let now_ms = books.now_ms();
        let lives = books.lives_mut(self.id.bucket());
        let mut ended = vec![];
        if lives.by_id.len() >= ROOM_FOR_OUTCOMES {
            // A coin may be invented, and then its life would never end.
            let is_over = |life: &Self| life.kept_ms <= now_ms && (life.tie.is_some() || !life.is_in_use());
            ended.extend(lives.by_id.values().filter(|life| is_over(life)).map(|life| life.payee));
            lives.by_id.retain(|_, life| !is_over(life));
        }
        ended.extend(self.terms.is_none().then_some(self.payee));
        lives.by_id.insert(self.id, self);
        ended.into_iter().for_each(|payee| edit_list(books, payee, |_| ()));
    }

    fn forget(self, books: &mut dyn Books) {
        catalog::remove(books, Key::Life(self.id));
        books.lives_mut(self.id.bucket()).by_id.remove(&self.id);
    }
}

/// Voids the orders of a revoked operator.
pub(crate) fn revoke(books: &mut dyn Books, operator: &str) {
    let is_theirs = |terms: &Terms| terms.by.as_ref().is_none_or(|by| by == operator);
    let theirs: Vec<OrderRecord> =
        OrderRecord::all(books).filter(|it| it.terms.as_deref().is_some_and(is_theirs)).cloned().collect();
    theirs.into_iter().for_each(|life| life.void(books));
    archiving::revoke(books, operator);
}

/// Returns how much the unused orders and passes for a push or an offer cover now. Their caps and tiers need no room for
/// `spare_msat`.
pub(crate) fn ordered_msat(books: &dyn Books, payee: &Purpose, spare_msat: u64) -> u64 {
    let unused = listed(books, payee).filter(|life| !life.is_in_use() && !life.is_promised);
    unused.map(|life| life.cover_msat(books, spare_msat)).fold(former::pooled_msat(books, payee), u64::saturating_add)
}

/// Lets orders and passes pay for up to this much of the push in a channel's first commitment, and returns how much.
///
/// Any wallet can fund the channel from then on, without asking the signer. So the push counts at once, and never returns.
pub fn push(books: &mut dyn Books, msat: u64) -> u64 {
    push_from(books, msat, |life| !life.is_promised)
}

/// Like [`push`], for one that version 0.6 has signed without counting it.
pub(super) fn uncounted_push(books: &mut dyn Books, msat: u64) -> u64 {
    push_from(books, msat, |life| life.is_promised && !life.is_in_use())
}

fn push_from(books: &mut dyn Books, msat: u64, fits: fn(&OrderRecord) -> bool) -> u64 {
    let gives = |books: &dyn Books, life: &OrderRecord| if fits(life) { life.room_msat(books) } else { 0 };
    let mut rest_msat = msat;
    for mut life in choose(books, &Purpose::push(), msat, gives) {
        let part_msat = rest_msat.min(life.room_msat(books));
        if part_msat > 0 {
            life.grant(books, part_msat);
            life.spend(part_msat);
            life.void(books);
            rest_msat -= part_msat;
        }
    }
    msat - rest_msat + former::draw_pooled(books, &Purpose::push(), rest_msat)
}

fn listed<'a>(books: &'a dyn Books, payee: &Purpose) -> impl DoubleEndedIterator<Item = &'a OrderRecord> + use<'a> {
    let ids = books.lives(payee.bucket()).and_then(|lives| lives.by_payee.get(payee));
    let lives = ids.into_iter().flatten().filter_map(|id| OrderRecord::in_record(books, id));
    lives.filter(|life| life.is_in_use() || life.valid_terms(books).is_some())
}

/// Changes the list of a payee's lives, and drops those that have ended.
fn edit_list(books: &mut dyn Books, payee: Purpose, change: impl FnOnce(&mut Vec<Purpose>)) {
    let unused = listed(books, &payee).filter(|life| !life.is_in_use());
    let surplus: Vec<Purpose> = unused.rev().skip(MOST_LISTED).map(|life| life.id).collect();
    let mut ids = listed(books, &payee).map(|life| life.id).filter(|id| !surplus.contains(id)).collect();
    change(&mut ids);
    let ids = (!ids.is_empty()).then_some(ids);
    if ids.as_ref() != books.lives(payee.bucket()).and_then(|lives| lives.by_payee.get(&payee)) {
        let lives = books.lives_mut(payee.bucket());
        lives.by_payee.remove(&payee);
        lives.by_payee.extend(ids.map(|ids| (payee, ids)));
    }
}

/// Returns the lives that can give something to a payment of `msat`, the likeliest first. `gives` tells how much.
///
/// A payment does not name its order. If several fit equally well, the sums stay right, but their outcomes are uncertain.
fn choose(
    books: &mut dyn Books,
    payee: &Purpose,
    msat: u64,
    gives: impl Fn(&dyn Books, &OrderRecord) -> u64,
) -> Vec<OrderRecord> {
    if msat == 0 {
        return vec![];
    }
    let lives = listed(books, payee).rev().map(|life| (gives(books, life), life));
    let lives = lives.filter(|(given_msat, life)| *given_msat > 0 || !life.is_in_use());
    let mut lives: Vec<_> = lives.map(|(given_msat, life)| (given_msat, life.clone())).collect();
    lives.sort_by_key(|(given_msat, life)| Reverse((life.is_in_use(), *given_msat == msat, *given_msat >= msat)));

    let has_exact = lives.iter().any(|(given_msat, _)| *given_msat == msat);
    let is_rival = |(given_msat, life): &(u64, OrderRecord)| !has_exact || *given_msat == msat || life.is_in_use();
    let rivals: Vec<_> = lives.iter_mut().filter(|life| is_rival(life)).collect();
    if !matches!(rivals[..], [(1.., _)]) {
        for (_, life) in rivals {
            life.is_uncertain = true;
            life.clone().store(books);
        }
    }
    lives.into_iter().filter(|(given_msat, _)| *given_msat > 0).map(|(_, life)| life).collect()
}
