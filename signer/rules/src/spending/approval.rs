//! `order`, and the approval of a payment before it begins. A refusal in the middle of one would leave its HTLC pending.

use holdfast_proto::{identity::Identity, orders, signer::v1, tls::Credentials};

use super::{
    books::Books,
    budget::check_allowance,
    forward::check_own_payment,
    life::{self, OfferInvoice},
};
use crate::{
    Refusal, Rule,
    bound::memory_limit,
    channel::Digest,
    orders::Purpose,
    pass::Pass,
    purses::{self, Limit, PaidFrom, Payer, probes},
    receipts,
};

/// How long an order still applies after it has expired, so that the payment that it began can end.
pub const DAY_MS: u64 = 24 * 3600 * 1000;
/// An operator's clock may be this much ahead of ours.
pub(super) const SKEW_MS: u64 = 5 * 60 * 1000;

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
        return Rule::Order.refuse(format!(
            "{} may not sign orders: see their role in machines.toml (or `approvers` in a handwritten signer.toml)",
            by.name
        ));
    }
    if order.node_id != node_id {
        return Rule::Order
            .refuse(format!("the order is for another node, {}: sign one for this node", hex::encode(&order.node_id)));
    }
    // It could take the approval of a waiting order with its idempotency key.
    if order.expires == 0 {
        return Rule::Order.refuse("the order has no expiry: sign a new one");
    }
    Ok((by, order))
}

pub fn check_expiry(books: &dyn Books, expires_ms: u64) -> Result<(), Refusal> {
    if expires_ms <= books.clock_ms() {
        return Rule::Order.refuse("the order has expired: sign a new one, and check this machine's clock");
    }
    if expires_ms > books.clock_ms() + DAY_MS + SKEW_MS {
        return Rule::Order
            .refuse("the order expires more than a day ahead: check the clock of the machine that signed it");
    }
    Ok(())
}

/// The money that the node is about to spend.
pub enum PlannedSpend {
    /// A payment, and its invoice if it pays an offer or a refund.
    Payment {
        hash: Digest,
        msat: u64,
        /// The part of `msat` that an order need not grant yet.
        spare_msat: u64,
        invoice: Option<OfferInvoice>,
    },
    /// An amount that the daily allowance will pay later, except for any part that an order covers.
    Later {
        what: &'static str,
        rule: Rule,
        purpose: Purpose,
        msat: u64,
        spare_msat: u64,
    },
    Probe(Digest),
    /// The node pays an invoice of its own in its books.
    Internal {
        hash: Digest,
        msat: u64,
    },
    /// The node gives up what is ordered for a payment. A replica could as well not carry it out.
    NoPayment(Digest),
    /// The node gives up what is ordered for an offer.
    NoOffer(Purpose),
}

impl PlannedSpend {
    pub fn approve(&self, books: &mut dyn Books) -> Result<(), Refusal> {
        match self {
            Self::Payment { hash, msat, spare_msat, invoice } => {
                reserve(books, hash, *msat, *spare_msat, invoice.as_ref())
            }
            Self::Later { what, rule, purpose, msat, spare_msat } => {
                let pass = Pass { purpose: *purpose, msat: *msat };
                check_allowance(books, msat.saturating_sub(life::ordered_msat(books, purpose, *spare_msat))).or_else(
                    |shortfall| pass.refuse(*rule, format!("no order covers the whole {what}, so it {shortfall}")),
                )
            }
            Self::NoPayment(hash) => {
                life::give_up_payment(books, hash);
                Ok(())
            }
            Self::NoOffer(offer) => {
                life::give_up_offer(books, offer);
                Ok(())
            }
            Self::Internal { hash, msat } => receipts::record_internal(books, hash, *msat),
            Self::Probe(hash) => probes::record(books, hash),
        }
    }
}

/// Grants a payment: from its order if that covers all of it, and otherwise from the daily allowance.
fn reserve(
    books: &mut dyn Books,
    hash: &Digest,
    msat: u64,
    spare_msat: u64,
    invoice: Option<&OfferInvoice>,
) -> Result<(), Refusal> {
    check_own_payment(books, hash)?;
    memory_limit::check_ordered_payment(books)?;
    if purses::grant(books, hash).is_some() {
        // An overdue grant returns first, or asking again would keep its order for ever.
        purses::book(books, [*hash]);
    }
    let needed_msat = if spare_msat < msat { msat - spare_msat } else { msat };
    invoice.map_or(Ok(()), |invoice| invoice.take_order(books, hash, msat, needed_msat))?;
    let grant = purses::grant(books, hash);
    let more_msat = msat.saturating_sub(grant.map_or(0, |grant| grant.msat()));
    if grant.map_or(life::covers(books, hash, msat, msat - needed_msat), |grant| grant.purse() == PaidFrom::Order) {
        purses::raise(books, hash, PaidFrom::Order, needed_msat, Payer::Purse)?;
        purses::hold(books, hash, purses::QUEUED_MS);
        return Ok(());
    }
    if grant.is_none() && life::is_ordered(books, hash, msat) {
        return Rule::Order.refuse(format!(
            "payment {hash:?} exceeds what its operator or its tier may still order today: see `holdfast signer limits show`"
        ));
    }
    memory_limit::check_payment(books)?;
    memory_limit::check_grant(books, hash)?;
    check_allowance(books, more_msat).or_else(|shortfall| {
        // The next attempt to pay an offer has another hash.
        let pass = Pass { purpose: invoice.map_or(Purpose::payment(hash), |invoice| invoice.offer), msat };
        let why = match life::is_rebalance(books, hash) {
            true => format!("payment {hash:?} is a rebalance, so even with an order it {shortfall}"),
            false => format!("no order covers payment {hash:?}, so it {shortfall}"),
        };
        pass.refuse(Rule::PaymentCovered, why)
    })?;
    if let Err(full) = purses::check(books, Limit::Allowance, more_msat)
        && purses::today(books).spent_msat(full.limit).saturating_add(more_msat) <= full.limit_msat
    {
        return Rule::NoRoom.refuse(
            "HTLCs in flight leave too little of the daily loss limit: try again when they end, or raise \
             rules.max_daily_loss_sat",
        );
    }
    purses::raise(books, hash, PaidFrom::Allowance, msat, Payer::Purse)?;
    purses::hold(books, hash, DAY_MS);
    Ok(())
}
