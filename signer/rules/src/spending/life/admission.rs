//! Lets a signed order begin a life, or renew one that has not paid.

use holdfast_proto::{identity::Identity, orders::USUAL_FEE_LIMIT_SAT};

use super::{OrderRecord, REMEMBERED_MS, Terms, edit_list, former, listed};
use crate::{
    Refusal, Rule,
    channel::Digest,
    orders::{Kind, Order, Purpose},
    purses::{self, PaidFrom},
    quorum, receipts,
    spending::{
        Books,
        approval::{DAY_MS, check_expiry},
        budget::valid_order,
        totals::{self, Charge, Total},
    },
};

/// An order that an operator of this node has signed.
#[derive(Clone)]
pub struct SignedOrder {
    pub by: Identity,
    /// Identifies the order. While it is recorded, a replay adds nothing.
    pub itself: Purpose,
    /// Its payee and its amount as the journal shows them.
    pub name: String,
    pub msat: u64,
    pub items: Vec<Item>,
    pub expires_ms: u64,
}

/// One thing that an order pays. For example, the order for a channel has its capacity, and may have a push.
#[derive(Clone)]
pub struct Item {
    pub payee: Payee,
    /// Tells it from other orders for its payee: the id of its idempotency key, or else the whole order.
    pub request: Vec<u8>,
    pub has_key: bool,
    pub msat: u64,
    /// The fee limit. That of an offer is a part of `msat`, and an on-chain one comes on top.
    pub fee_msat: u64,
    /// The part of a Lightning fee limit for which the leader asks no grant yet, so that no cap needs room for it.
    pub spare_msat: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Payee {
    Hash(Digest),
    /// An invoice of ours that the node pays in its books.
    Internal(Digest),
    Offer(Purpose),
    Address(Purpose),
    Push,
    /// A new channel.
    Channel,
    /// The fee of a bump, a close or a consolidation. All such orders share one life, so their unused limits do not add up.
    Miners,
}

/// How the approval policy has admitted an order. The default stands for a node without a policy.
#[derive(Clone, Copy, Default)]
pub struct Admitted {
    /// A payout outlasts this time, because the rest of its batch may wait for approval until then.
    pub waits_until_ms: u64,
    pub tier: Option<usize>,
}

impl SignedOrder {
    pub fn check_author(&self, books: &dyn Books) -> Result<(), Refusal> {
        books.node().admit(&self.by).or_else(|revoked| Rule::Order.refuse(revoked.why))
    }

    /// Returns the amount by which the policy chooses its approvers.
    pub fn cost_msat(&self) -> u64 {
        self.items.iter().map(Item::cost_msat).fold(0, u64::saturating_add)
    }

    /// Whether the signer has admitted this very order. One whose tier has filled up since then may ask for more votes.
    pub fn is_admitted(&self, books: &dyn Books) -> bool {
        let lacks_room = |item: &Item| {
            let life = item.life(books);
            let is_unused = !life.is_in_use() && !life.is_closed && life.rest_msat(books) == item.msat;
            item.has_key && is_unused && totals::left_msat(books, life.tier().as_slice()) < item.msat
        };
        let may_ask_again = matches!(&self.items[..], [item] if lacks_room(item));
        valid_order(books, &self.itself).is_some()
            && (!may_ask_again || quorum::wait_of(&self.itself).get(books).is_some())
    }

    /// Whether earlier orders allow all that it asks for, and have time left.
    pub fn adds_nothing(&self, books: &dyn Books) -> bool {
        self.items.iter().all(|item| item.is_covered(books, &item.life(books)) || former::covers(books, item))
    }

    /// Fails if its operator's cap has no room for its grant today. That only spares a later refusal, and counts nothing.
    pub fn check_cap(&self, books: &dyn Books) -> Result<(), Refusal> {
        let needed_msat = |item: &Item| match (item.payee, item.life(books)) {
            (Payee::Channel, _) => 0,
            (Payee::Miners, _) => item.fee_msat,
            (_, life) if life.is_closed || life.invoice.is_some() || former::covers(books, item) => 0,
            (_, life) => item.msat.saturating_sub(item.spare_msat).saturating_sub(life.granted_msat),
        };
        let msat = self.items.iter().map(needed_msat).fold(0, u64::saturating_add);
        let left_msat = totals::left_msat(books, &[self.cap()]);
        if msat > left_msat {
            let (name, sat, left_sat) = (&self.by.name, msat.div_ceil(1000), left_msat / 1000);
            return Rule::Order.refuse(holdfast_proto::amounts::grouped(&format!(
                "the order is for {sat}sat, and {name} may order {left_sat}sat more today: wait until midnight UTC, or \
                 raise `daily_orders_sat` in machines.toml (or in a handwritten signer.toml)"
            )));
        }
        Ok(())
    }

    pub fn admit(&self, books: &mut dyn Books, admitted: Admitted) -> Result<(), Refusal> {
        check_expiry(books, self.expires_ms)?;
        self.check_cap(books)?;
        for item in &self.items {
            let is_payout = matches!(item.payee, Payee::Address(_));
            let until_ms = DAY_MS + self.expires_ms.max(if is_payout { admitted.waits_until_ms } else { 0 });
            let known_ms = books.order(&self.itself).map_or(0, |known| known.until_ms);
            books.set_order(
                self.itself,
                Some(Order { left_msat: 0, until_ms: until_ms.max(known_ms), kind: Kind::Past }),
            );
            if !former::covers(books, item) {
                self.renew(books, item, admitted.tier.map(Total::Tier), until_ms);
            }
        }
        Ok(())
    }

    /// A new order replaces the terms of its life as a whole. So no operator can prolong or raise what another has signed.
    fn renew(&self, books: &mut dyn Books, item: &Item, tier: Option<Total>, until_ms: u64) {
        if let Payee::Hash(hash) = &item.payee
            && !receipts::is_invoiced(books, hash)
            && purses::grant(books, hash).is_some_and(|grant| grant.purse() == PaidFrom::Allowance)
        {
            purses::release(books, hash);
        }
        let mut life = item.life(books);
        former::replace(books, item);
        let is_remembered = item.has_key && life.id != life.payee;
        life.kept_ms = life.kept_ms.max(if is_remembered { books.now_ms() + REMEMBERED_MS } else { until_ms });
        let by = Some(self.by.to_string());
        let is_larger = |terms: &Terms| terms.by == by && (terms.msat > item.msat || terms.fee_msat > item.fee_msat);
        let is_needless = item.is_covered(books, &life) && life.terms.as_deref().is_some_and(is_larger);
        if !life.is_closed && !is_needless {
            life.free_reservation(books);
            let reserved = match (item.payee, &tier) {
                (Payee::Address(_), Some(tier)) if !life.is_in_use() => {
                    Some(Charge::new(books, vec![tier.clone()], item.cost_msat()))
                }
                _ => None,
            };
            if item.payee == Payee::Miners {
                life.fees_msat = 0;
            }
            let Item { has_key, msat, mut fee_msat, .. } = *item;
            if let (true, Some(Total::Tier(tier)), Some(policy)) = (item.has_usual_fee(), &tier, &books.node().policy) {
                fee_msat = fee_msat.min(policy.max_msat(*tier).saturating_sub(msat));
            }
            life.terms =
                Some(Box::new(Terms { by, has_key, msat, fee_msat, until_ms, cap: Some(self.cap()), tier, reserved }));
        }
        life.store(books);
    }

    /// Makes it the first choice for its payee's next payment. Call it whenever the leader shows an admitted order.
    pub fn prefer(&self, books: &mut dyn Books) -> Result<(), Refusal> {
        for item in &self.items {
            let life = item.life(books);
            if life.id == life.payee || former::unused_msat(books, item) > 0 {
                continue;
            }
            if life.is_in_use() || life.rest_msat(books) > 0 {
                edit_list(books, life.payee, |ids| {
                    ids.retain(|id| *id != life.id);
                    ids.push(life.id);
                });
            } else if matches!(item.payee, Payee::Address(_))
                && item.has_key
                && listed(books, &life.payee).any(|other| !other.is_in_use())
            {
                return Rule::Order.refuse(
                    "the order under this idempotency key has paid or was dropped, so a repeat could pay the address \
                     again: check that the withdrawal is unpaid, and use a new key",
                );
            }
        }
        Ok(())
    }

    /// Sets the order of a refused withdrawal aside until it is shown again. Returns whether it was unused.
    pub fn set_aside(&self, books: &mut dyn Books) -> bool {
        let Some((item, mut life)) = self.unused_payout(books) else { return false };
        // Without a key, a repetition finds its life only in the list.
        if item.has_key {
            edit_list(books, life.payee, |ids| ids.retain(|id| *id != life.id));
        }
        life.free_reservation(books);
        life.store(books);
        true
    }

    /// Voids the order of a withdrawal that has failed for good. Returns whether it was unused.
    pub fn give_up(&self, books: &mut dyn Books) -> bool {
        let keyed_payouts = self.items.iter().filter(|item| item.has_key && matches!(item.payee, Payee::Address(_)));
        keyed_payouts.for_each(|item| former::replace(books, item));
        let Some((Item { has_key: true, .. }, life)) = self.unused_payout(books) else { return false };
        life.void(books);
        true
    }

    fn unused_payout(&self, books: &dyn Books) -> Option<(&Item, OrderRecord)> {
        let item = self.items.iter().find(|item| matches!(item.payee, Payee::Address(_)))?;
        let life = item.life(books);
        (!life.is_in_use() && life.terms.is_some()).then_some((item, life))
    }

    fn cap(&self) -> Total {
        Total::Operator(self.by.name.clone())
    }
}

impl Item {
    /// Clients add a fee limit to each withdrawal. That asks no further approver, and shrinks to fit the tier.
    fn has_usual_fee(&self) -> bool {
        matches!(self.payee, Payee::Address(_)) && self.fee_msat <= self.msat.max(USUAL_FEE_LIMIT_SAT * 1000)
    }

    fn cost_msat(&self) -> u64 {
        match self.payee {
            Payee::Offer(_) => self.msat.max(self.fee_msat),
            _ if self.has_usual_fee() => self.msat,
            _ => self.msat.saturating_add(self.fee_msat),
        }
    }

    pub(super) fn purpose(&self, books: &dyn Books) -> Purpose {
        match &self.payee {
            // The replica knows the preimages of our invoices, and could keep the money. So the allowance has to lend it.
            Payee::Hash(hash) if receipts::is_invoiced(books, hash) => Purpose::rebalance(hash),
            Payee::Hash(hash) => Purpose::payment(hash),
            Payee::Internal(hash) => Purpose::internal(hash),
            Payee::Offer(purpose) | Payee::Address(purpose) => *purpose,
            Payee::Push => Purpose::push(),
            Payee::Channel => Purpose::open(self.msat / 1000),
            Payee::Miners => Purpose::ordered_fees(),
        }
    }

    pub(super) fn id(&self, books: &dyn Books) -> Purpose {
        match self.payee {
            Payee::Hash(_) | Payee::Internal(_) | Payee::Miners => self.purpose(books),
            Payee::Offer(_) | Payee::Address(_) | Payee::Push | Payee::Channel => {
                self.purpose(books).keyed(&self.request)
            }
        }
    }

    fn life(&self, books: &dyn Books) -> OrderRecord {
        let payee = self.purpose(books);
        // The replica may call a withdrawal failed, so that it is ordered again. Its payee must not get both.
        let is_twin = |life: &&OrderRecord| {
            let is_equal = life.terms.as_ref().is_some_and(|terms| !terms.has_key && terms.msat == self.msat);
            matches!(self.payee, Payee::Address(_)) && !self.has_key && is_equal && !life.is_in_use()
        };
        let known = OrderRecord::get(books, &self.id(books)).or_else(|| listed(books, &payee).find(is_twin));
        known.cloned().unwrap_or_else(|| {
            let is_closed = former::may_have_paid(books, self);
            OrderRecord { is_closed, is_uncertain: is_closed, ..OrderRecord::new(self.id(books), payee) }
        })
    }

    fn is_covered(&self, books: &dyn Books, life: &OrderRecord) -> bool {
        life.terms.as_ref().is_some_and(|terms| {
            let used_fee_msat = if self.payee == Payee::Miners { life.fees_msat } else { 0 };
            terms.until_ms > books.now_ms() + DAY_MS / 2
                && life.granted_msat.saturating_add(life.cover_msat(books, self.spare_msat)) >= self.msat
                && terms.fee_msat.saturating_sub(used_fee_msat) >= self.fee_msat
                && (terms.msat == self.msat || !matches!(self.payee, Payee::Internal(_)))
        })
    }
}
