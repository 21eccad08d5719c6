//! `order`, and the approval of a payment before it begins. A refusal in the middle of one would leave its HTLC pending.

use holdfast_proto::{identity::Identity, orders, signer::v1, tls::Credentials};

use super::{
    books::Books,
    budget::{check_allowance, draw, note, noted_msat, valid_order},
    forward::check_own_payment,
    life, repeats,
    totals::{self, Total},
};
use crate::{
    Refusal, Rule,
    bound::quota::{self, Need},
    channel::Digest,
    notes::Tally,
    orders::{Kind, Order, Purpose},
    pass::Pass,
    purses::{self, Limit, Payer, Purse, probes},
    receipts,
    revocation::{ANY_OPERATOR, attribute},
};

/// How long an order still applies after it has expired, so that the payment that it began can end.
pub const DAY_MS: u64 = 24 * 3600 * 1000;
/// An operator's clock may be this much ahead of ours.
const SKEW_MS: u64 = 5 * 60 * 1000;

/// Returns an order for this node, and the operator who has signed it. Without `approvers`, every operator may.
pub fn verify(
    trusted: Option<&Credentials>,
    approvers: Option<&[String]>,
    node_id: &[u8],
    signed: &v1::SignedOrder,
) -> Result<(Identity, v1::Order), Refusal> {
    let Some(trusted) = trusted else {
        return Rule::Order.refuse("this signer has no certificate of its own, so it cannot verify orders");
    };
    let (by, order) = orders::verify(trusted, signed).or_else(|why| Rule::Order.refuse(why))?;
    if approvers.is_some_and(|names| !names.contains(&by.name)) {
        return Rule::Order.refuse(format!("{} may not sign orders: see `approvers` in signer.toml", by.name));
    }
    if order.node_id != node_id {
        return Rule::Order.refuse(format!("it is for node {}", hex::encode(&order.node_id)));
    }
    // It could take the approval of a waiting order with its idempotency key, and would count as having no key.
    if order.expires == 0 {
        return Rule::Order.refuse("it has no expiry: sign a new one");
    }
    Ok((by, order))
}

pub fn check_expiry(books: &dyn Books, expires_ms: u64) -> Result<(), Refusal> {
    if expires_ms <= books.clock_ms() {
        return Rule::Order.refuse("it has expired: sign a new one, and check this machine's clock");
    }
    if expires_ms > books.clock_ms() + DAY_MS + SKEW_MS {
        return Rule::Order.refuse("it expires more than a day ahead");
    }
    Ok(())
}

/// An order that an operator of this node has signed.
#[derive(Clone)]
pub struct SignedOrder {
    pub by: Identity,
    /// Identifies the order. While it is recorded, a replay adds nothing.
    pub itself: Purpose,
    pub purpose: Purpose,
    /// The purpose as the journal shows it.
    pub name: String,
    /// The hash, if it orders a payment.
    pub payment: Option<Digest>,
    pub is_payout: bool,
    /// Identifies its idempotency key, if it pays an address, an offer or a push under one.
    pub key: Option<Purpose>,
    /// The same for the capacity of a new channel.
    pub funding_key: Option<Purpose>,
    pub msat: u64,
    /// The part of the amount that may go to fees, if it orders a payment to an offer.
    pub fee_limit_msat: Option<u64>,
    /// The capacity of a new channel, and a fee that the wallet may pay. Only a node with a bound needs them.
    pub funding_sat: u64,
    pub onchain_fee_msat: u64,
    pub expires_ms: u64,
}

/// How the approval policy has admitted an order. The default stands for a node without a policy.
#[derive(Clone, Copy, Default)]
pub struct Admitted {
    /// A payout outlasts this time, because the rest of its batch may wait for approval until then.
    pub waits_until_ms: u64,
    /// The tier that has counted the order.
    pub tier: Option<usize>,
    /// Whether the order has waited for votes or a delay. The policy would not admit it a second time.
    pub has_waited: bool,
}

impl SignedOrder {
    pub fn check_author(&self, books: &dyn Books) -> Result<(), Refusal> {
        books.node().admit(&self.by).or_else(|revoked| Rule::Order.refuse(revoked.why))
    }

    /// A transaction draws from all orders for its address. So a repetition that asks for more than its key has
    /// contributed would use up the order of another withdrawal.
    pub fn check_repeat(&self, books: &dyn Books) -> Result<(), Refusal> {
        let own_msat = self.contributed_msat(books);
        let has_others = |all: Order| all.kind == Kind::Ordered && all.left_msat > own_msat;
        let asks_more = self.is_payout && self.owed_msat(books).is_some() && self.msat > own_msat;
        if asks_more && valid_order(books, &self.purpose).is_some_and(has_others) {
            return Rule::Order.refuse(
                "the first order of its idempotency key has expired or was smaller, and its address has another order: \
                 check that the withdrawal is unpaid, and use a new key",
            );
        }
        Ok(())
    }

    fn contributed_msat(&self, books: &dyn Books) -> u64 {
        self.key.map_or(0, |key| noted_msat(books, &key.contribution()))
    }

    /// All that it takes out of the bound's reach. A fee limit applies to the other orders for its offer too.
    pub fn cost_msat(&self) -> u64 {
        let paid_msat = self.msat.max(self.fee_limit_msat.unwrap_or(0));
        paid_msat.saturating_add(self.onchain_fee_msat).saturating_add(self.funding_sat.saturating_mul(1000))
    }

    /// Whether it repeats an order that is unused and has time left.
    pub fn adds_nothing(&self, books: &dyn Books) -> bool {
        let covers = |known: Order| {
            known.kind == Kind::Ordered && known.left_msat >= self.msat && known.until_ms > books.now_ms() + DAY_MS / 2
        };
        self.may_be_repeated(books)
            && valid_order(books, &self.purpose).is_some_and(covers)
            && self.funding_sat == 0
            && self.added_fee_msat(books) == 0
    }

    /// A payment is known by its hash, and a payout by its key, or else by its address and amount.
    fn may_be_repeated(&self, books: &dyn Books) -> bool {
        self.payment.is_some() || noted_msat(books, &self.unpaid_mark()) > 0
    }

    /// The note by which the repetition of a payout is recognised.
    pub(super) fn unpaid_mark(&self) -> Purpose {
        self.key.map_or(self.purpose.with_amount(self.msat), |key| key.contribution())
    }

    /// The part of the amount that is certainly unpaid, if its key has had an order before.
    fn owed_msat(&self, books: &dyn Books) -> Option<u64> {
        Some(self.msat.saturating_sub(repeats::paid_msat(books, &self.purpose, &self.key?)?))
    }

    /// The order that it raises. The replica knows the preimages of our invoices, and could keep the money. So the
    /// allowance has to lend it.
    fn raised(&self, books: &dyn Books) -> Purpose {
        let own = self.payment.filter(|hash| receipts::is_invoiced(books, hash));
        own.map_or(self.purpose, |hash| Purpose::rebalance(&hash))
    }

    /// What its part in the [`totals`] is noted for. A payout is taken back by its key.
    pub(super) fn counted_as(&self, books: &dyn Books) -> Purpose {
        self.key.filter(|_| self.is_payout).unwrap_or_else(|| self.raised(books))
    }

    /// The part of the amount that its key has not contributed already.
    fn added_msat(&self, books: &dyn Books) -> u64 {
        self.owed_msat(books).map_or(self.msat, |msat| msat.saturating_sub(noted_msat(books, &self.purpose)))
    }

    /// Most transactions pay less than their fee limit. If the limits added up, a replica could later burn all that is
    /// left. So an order only tops up the ordered fees, and only that much counts against its cap.
    fn added_fee_msat(&self, books: &dyn Books) -> u64 {
        self.onchain_fee_msat.saturating_sub(noted_msat(books, &Purpose::ordered_fees()))
    }

    /// Fails if it exceeds the rest of its operator's cap. Otherwise returns what counts against that, without its fee.
    /// A repetition adds nothing to an unused order, so it does not count what that has counted today.
    pub fn check_cap(&self, books: &dyn Books) -> Result<Option<u64>, Refusal> {
        if !books.daily_orders_sat().contains_key(&self.by.name) {
            return Ok(None);
        }
        let total = Total::Operator(self.by.name.clone());
        let repeated_msat = match valid_order(books, &self.raised(books)) {
            Some(Order { kind: Kind::Ordered, left_msat, .. }) if self.key.is_none() && self.may_be_repeated(books) => {
                left_msat.min(total.assigned_msat(books, &self.counted_as(books)))
            }
            _ => 0,
        };
        let ordered_msat = self.added_msat(books).saturating_sub(repeated_msat);
        let (msat, left_msat) = (ordered_msat.saturating_add(self.added_fee_msat(books)), total.left_msat(books));
        if msat > left_msat {
            let (name, sat, left_sat) = (&self.by.name, msat.div_ceil(1000), left_msat / 1000);
            return Rule::Order.refuse(format!(
                "it is for {sat}sat, and {name} may order {left_sat}sat more today: see `daily_orders_sat` in signer.toml"
            ));
        }
        Ok(Some(ordered_msat))
    }

    /// Charges its operator's cap, and notes its parts of that and of the `tier`, which has counted it already.
    fn count(&self, books: &mut dyn Books, tier: Option<usize>) -> Result<(), Refusal> {
        let mut parts = Vec::from_iter(tier.map(|tier| (Total::Tier(tier), self.msat, self.cost_msat())));
        if let Some(ordered_msat) = self.check_cap(books)? {
            let cap = Total::Operator(self.by.name.clone());
            let with_fee_msat = ordered_msat.saturating_add(self.added_fee_msat(books));
            cap.add(books, with_fee_msat);
            parts.push((cap, ordered_msat, with_fee_msat));
        }
        let counted_as = self.counted_as(books);
        for (total, msat, with_fee_msat) in parts {
            total.assign(books, &counted_as, msat);
            if self.is_payout {
                total.assign(books, &self.itself, with_fee_msat);
            }
        }
        Ok(())
    }

    /// Takes back what its key has added for an address and has certainly not paid, and returns how much. The order
    /// stays recorded, so nobody can replay it.
    pub fn take_back(&self, books: &mut dyn Books) -> u64 {
        self.forbid_undo(books);
        let Some((key, owed_msat)) = self.key.zip(self.owed_msat(books)) else { return 0 };
        // A revocation may have taken it already.
        let share_msat = noted_msat(books, &self.purpose.share_of(&self.by.to_string()));
        let msat = draw(books, key.contribution(), u64::MAX).min(owed_msat).min(share_msat);
        let taken_msat = draw(books, self.purpose, msat);
        totals::refund(books, &key, taken_msat);
        taken_msat
    }

    pub fn record(&self, books: &mut dyn Books, admitted: Admitted) -> Result<(), Refusal> {
        let Admitted { waits_until_ms, tier, has_waited } = admitted;
        let Self { by, itself, purpose, payment, msat, fee_limit_msat, expires_ms, .. } = self;
        if valid_order(books, itself).is_some() {
            return Ok(());
        }
        check_expiry(books, *expires_ms)?;
        let (owed_msat, added_msat) = (self.owed_msat(books), self.added_msat(books));
        let is_first = owed_msat.is_none() && !self.may_be_repeated(books);
        let fee_msat = self.added_fee_msat(books);
        self.count(books, tier)?;
        if let Some(key) = self.key {
            repeats::remember(books, purpose, key);
        }
        let msat = &owed_msat.unwrap_or(*msat);
        let until_ms = DAY_MS + if self.is_payout { waits_until_ms.max(*expires_ms) } else { *expires_ms };
        books.set_order(*itself, Some(Order { left_msat: 0, until_ms, kind: Kind::Ordered }));
        if let Some(hash) = payment {
            if purses::grant(books, hash).is_some_and(|grant| grant.purse() == Purse::Allowance) {
                purses::release(books, hash);
            }
        }
        let raised = self.raised(books);
        // The replica may call a payment failed, so that it is ordered again. Its payee must not get both orders.
        match valid_order(books, &raised).filter(|_| self.may_be_repeated(books)) {
            // An order for nothing, such as an open without a push, must not prolong an earlier one.
            _ if *msat == 0 => {}
            Some(Order { kind: Kind::Income, .. }) => {}
            Some(Order { kind: Kind::Ordered, left_msat, .. }) => {
                let granted_msat = payment.and_then(|hash| purses::grant(books, &hash)).map_or(0, |it| it.msat());
                add(books, raised, msat.saturating_sub(left_msat).saturating_sub(granted_msat), until_ms)
            }
            _ => add(books, raised, added_msat, until_ms),
        }
        attribute(books, raised, &by.to_string(), *msat);
        if self.is_payout && *msat > 0 && *msat == self.msat {
            let for_ms = until_ms - books.now_ms();
            note(books, self.unpaid_mark(), *msat, for_ms);
            if is_first && !has_waited && self.funding_sat == 0 {
                self.allow_undo(books, fee_msat, for_ms);
            }
        }
        let (open, mut funding_msat) = (Purpose::open(self.funding_sat), self.funding_sat.saturating_mul(1000));
        if let Some(key) = self.funding_key {
            if let Some(funded_msat) = repeats::paid_msat(books, &open, &key) {
                funding_msat = funding_msat.saturating_sub(funded_msat).saturating_sub(noted_msat(books, &open));
            }
            repeats::remember(books, &open, key);
        }
        for (purpose, msat) in [(open, funding_msat), (Purpose::ordered_fees(), fee_msat)] {
            if msat > 0 {
                add(books, purpose, msat, until_ms);
                attribute(books, purpose, &by.to_string(), msat);
            }
        }
        if let Some(msat) = fee_limit_msat {
            // All that the key has paid may have been fees.
            let unused_msat = noted_msat(books, &Purpose::fee_limit(purpose));
            let known_msat = owed_msat.map_or(0, |owed_msat| unused_msat.saturating_add(self.msat - owed_msat));
            add(books, Purpose::fee_limit(purpose), msat.saturating_sub(known_msat), until_ms + DAY_MS);
        }
        Ok(())
    }
}

/// The money that the node is about to spend.
pub enum Leaving {
    /// A payment, and its invoice if it pays an offer or a refund.
    Payment {
        hash: Digest,
        msat: u64,
        invoice: Option<OfferInvoice>,
    },
    /// An amount that the daily allowance will pay later, except for any part that an order covers.
    Later {
        what: &'static str,
        rule: Rule,
        purpose: Purpose,
        msat: u64,
    },
    Probe(Digest),
    /// The node pays an invoice of its own in its books.
    Internal {
        hash: Digest,
        msat: u64,
    },
    /// The node gives up what is ordered for a payment or an offer. A replica could as well not carry it out.
    Nothing {
        purpose: Purpose,
        hash: Option<Digest>,
    },
}

/// A BOLT 12 invoice that the issuer of its offer has signed.
pub struct OfferInvoice {
    pub offer: Purpose,
    pub msat: u64,
    pub expires_ms: u64,
}

impl OfferInvoice {
    /// Moves up to `wanted_msat` from the orders for the offer to the payment, and returns how much.
    ///
    /// Whoever has paid an invoice knows its preimage, and can take any HTLC with its hash. So an invoice draws its own
    /// amount once, and all invoices share the fee limit.
    fn draw(&self, books: &mut dyn Books, hash: &Digest, wanted_msat: u64) -> Result<u64, Refusal> {
        let Some(order) = valid_order(books, &self.offer) else { return Ok(0) };
        let fee_limit = valid_order(books, &Purpose::fee_limit(&self.offer)).filter(|_| order.kind != Kind::Pass);
        let drawn_msat = noted_msat(books, &Tally::drawn(hash));
        let own_msat = self.msat.saturating_sub(drawn_msat);
        let most_msat = fee_limit.map_or(u64::MAX, |limit| own_msat.saturating_add(limit.left_msat));
        let msat = wanted_msat.min(order.left_msat).min(most_msat);
        let is_paid = books.order(&Purpose::payment(hash)).is_some_and(|paid| paid.kind == Kind::Income);
        if msat == 0 || is_paid {
            return Ok(0);
        }
        let Some(valid_ms) = self.expires_ms.saturating_add(SKEW_MS).checked_sub(books.clock_ms()) else {
            return Rule::Order.refuse("the invoice for the offer has expired: pay again to request a new one");
        };
        quota::check_note(books, &Tally::drawn(hash), Need::CanWait)?;
        books.set_order(self.offer, Some(Order { left_msat: order.left_msat - msat, ..order }));
        repeats::count_payment(books, &self.offer, msat);
        draw(books, Purpose::fee_limit(&self.offer), msat.saturating_sub(own_msat));
        add(books, Purpose::payment(hash), msat, order.until_ms);
        attribute(books, Purpose::payment(hash), ANY_OPERATOR, msat);
        totals::transfer(books, &self.offer, &Purpose::payment(hash), msat);
        // A signer whose clock is late accepts the invoice for up to a day longer.
        note(books, Tally::drawn(hash), drawn_msat.saturating_add(msat), valid_ms + DAY_MS);
        Ok(msat)
    }
}

impl Leaving {
    pub fn approve(&self, books: &mut dyn Books) -> Result<(), Refusal> {
        match self {
            Self::Payment { hash, msat, invoice } => reserve(books, hash, *msat, invoice.as_ref()),
            Self::Later { what, rule, purpose, msat } => {
                let pass = Pass { purpose: *purpose, msat: *msat };
                check_allowance(books, msat.saturating_sub(noted_msat(books, purpose)))
                    .or_else(|shortfall| pass.refuse(*rule, format!("the {what} {shortfall}")))
            }
            Self::Nothing { purpose, hash } => {
                hash.iter().for_each(|hash| purses::release(books, hash));
                let is_operators = |order: &Order| order.kind == Kind::Ordered && order.left_msat < u64::MAX;
                if let Some(order) = valid_order(books, purpose).filter(is_operators) {
                    let taken_msat = draw(books, *purpose, order.left_msat);
                    totals::refund(books, purpose, taken_msat);
                    draw(books, Purpose::fee_limit(purpose), u64::MAX);
                }
                Ok(())
            }
            Self::Internal { hash, msat } => receipts::record_internal(books, hash, *msat),
            Self::Probe(hash) => probes::record(books, hash),
        }
    }
}

/// Grants a payment: from its order if that covers all of it, and otherwise from the daily allowance.
fn reserve(books: &mut dyn Books, hash: &Digest, msat: u64, invoice: Option<&OfferInvoice>) -> Result<(), Refusal> {
    check_own_payment(books, hash)?;
    quota::check_payment(books)?;
    totals::resume(books, hash);
    let grant = purses::grant(books, hash);
    let more_msat = msat.saturating_sub(grant.map_or(0, |grant| grant.msat()));
    if let Some(invoice) = invoice {
        let wanted_msat = more_msat.saturating_sub(life::room_msat(books, hash));
        invoice.draw(books, hash, wanted_msat)?;
    }
    if grant.map_or(life::room_msat(books, hash) >= msat, |grant| grant.purse() == Purse::Order) {
        purses::raise(books, hash, Purse::Order, msat, Payer::Purse)?;
        purses::hold(books, hash, purses::QUEUED_MS);
        return Ok(());
    }
    quota::check_grant(books, hash)?;
    check_allowance(books, more_msat).or_else(|shortfall| {
        // The next attempt to pay an offer has another hash.
        let pass = Pass { purpose: invoice.map_or(Purpose::payment(hash), |invoice| invoice.offer), msat };
        let own =
            valid_order(books, &Purpose::rebalance(hash)).map_or("", |_| " to this node, for which no order counts,");
        pass.refuse(Rule::PaymentCovered, format!("payment {hash:?}{own} {shortfall}"))
    })?;
    if let Err(full) = purses::check(books, Limit::Allowance, more_msat)
        && purses::today(books).spent_msat(full.limit).saturating_add(more_msat) <= full.limit_msat
    {
        return Rule::NoRoom
            .refuse("HTLCs in flight take its room: try again when they end, or raise rules.max_daily_loss_sat");
    }
    purses::raise(books, hash, Purse::Allowance, msat, Payer::Purse)?;
    purses::hold(books, hash, DAY_MS);
    Ok(())
}

/// Increases the ordered amount.
fn add(books: &mut dyn Books, purpose: Purpose, msat: u64, until_ms: u64) {
    let known = valid_order(books, &purpose).filter(|known| known.kind != Kind::Allowed);
    let (left_msat, known_ms) = known.map_or((0, 0), |known| (known.left_msat, known.until_ms));
    let order =
        Order { left_msat: left_msat.saturating_add(msat), until_ms: until_ms.max(known_ms), kind: Kind::Ordered };
    books.set_order(purpose, Some(order));
}
