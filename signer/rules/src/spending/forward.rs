//! Grants forwards, and applies the cover rules to each of their steps.
//!
//! LDK cannot take an HTLC back once it is in a commitment, so a refusal at that point would hold the whole channel. That
//! is why the node asks first.
//!
//! Suppose that Alice pays Carol through us. Alice's HTLC *covers* Carol's if we can claim at least as much as we can lose.
//! To steal, a compromised replica must break that cover:
//!
//! | the replica tries to | the signer refuses, because |
//! |---|---|
//! | pay Carol without Alice's HTLC, use Alice's twice, or cancel it early | more could leave than we can claim. The signer adds up each payment over all channels |
//! | let both HTLCs expire together | we need time to claim from Alice. Her HTLC must expire at least 40 blocks after Carol's |
//! | swap Alice's HTLC for one that is about to expire | an HTLC is a cover only if it arrives 40 to 4032 blocks before its expiry |
//! | let Alice's HTLC expire, and then credit Carol | the cover is gone. An honest node would have closed Carol's channel by then |
//! | credit Carol without showing the preimage | we could not claim from Alice |
//! | invent Alice and her channel | a channel that a peer has opened counts only after three confirmations |
//! | forward a customer's payment to us | money for one of our invoices is ours, and covers nothing |
//! | ask for an invoice with the hash of a forward | that would turn the cover into income |

use std::collections::BTreeSet;

use super::{
    books::Books,
    costs::{Cost, Costs},
    lapsed,
    settle::{ANY, offered_msat},
};
use crate::{
    Refusal, Rule,
    bound::memory_limit,
    channel::{ChannelState, Digest, FundingOutpoint},
    ledger::{
        Account, Ledger, Listed,
        cost::{EXPIRY_DELTA, Payments},
    },
    purses::{self, PaidFrom, Payer, upgrade},
    receipts,
};

/// An HTLC that the node wants to forward.
pub struct Forward {
    /// Of the channel that it came through.
    pub funding: FundingOutpoint,
    pub incoming: Listed,
    /// The earliest and the latest expiry that the outgoing HTLC may have.
    pub expiries: [u32; 2],
}

impl Forward {
    /// Sets the money for a covered forward aside. A refusal changes nothing.
    pub fn grant(&self, books: &mut dyn Books) -> Result<(), Refusal> {
        books.check_sound()?;
        crate::old_copy::check(books)?;
        self.check(books)?;
        memory_limit::check_payment(books)?;
        let hash = &self.incoming.hash;
        let granted_msat = purses::grant(books, hash).map_or(0, |grant| grant.msat());
        // Parts of a payment look alike, so only their sum tells a further part from a repeated question.
        let most_msat = offered_msat(books, hash).saturating_add(purses::incoming_msat(books, hash));
        let total_msat = granted_msat.saturating_add(self.incoming.amount_msat).min(most_msat);
        purses::raise(books, hash, PaidFrom::Forwards, total_msat, Payer::Purse)?;
        purses::hold(books, hash, purses::QUEUED_MS);
        Ok(())
    }

    fn check(&self, books: &dyn Books) -> Result<(), Refusal> {
        let Self { funding, incoming, expiries } = self;
        let (hash, payments) = (&incoming.hash, OtherChannels { books, keys_id: &ANY });
        let channels: Vec<&ChannelState> = books.channels_with(hash).iter().map(|id| books.channel(id)).collect();
        let Some(channel) = channels.iter().find(|channel| channel.funding(*funding).is_some()) else {
            return Rule::PaymentCovered.refuse("the signer does not know the incoming HTLC");
        };
        if channel.sightings.spent.is_some() {
            return Rule::FundingSpent.refuse("the incoming channel has closed");
        }
        let has_outgoing =
            |channel: &&ChannelState| channel.ledger.htlcs().any(|(of, _)| of.outgoing && of.hash == *hash);
        // The ledgers keep a payment's HTLCs until the last has ended, and a peer could add to them for ever.
        if channels.iter().any(|channel| channel.ledger.has_paid(hash)) {
            return Rule::LossBound.refuse("a forward with the same hash was paid already");
        }
        if !is_forward(books, hash) {
            if channels.iter().any(|channel| may_have_claimed(channel, hash)) {
                return Rule::PaymentCovered.refuse("a payment to us has the same hash");
            }
            if upgrade::is_ordered(books, hash) {
                return Rule::PaymentCovered.refuse("a payment of ours has the same hash");
            }
        }
        let earliest = channels.iter().filter_map(|channel| channel.ledger.claimable_until(hash)).min();
        if earliest <= Some(payments.height() + EXPIRY_DELTA) && channels.iter().any(has_outgoing) {
            return Rule::PaymentCovered.refuse("an overdue forward has the same hash");
        }
        for expiry in *expiries {
            if books.chain().check_expiry(&|_| false, &Listed { outgoing: true, expiry, ..*incoming }).is_err() {
                let tip = payments.height();
                return Rule::HtlcExpiry
                    .refuse(format!("it may expire at block {expiry}, and the signer's tip is {tip}"));
            }
            if !channel.ledger.covers(incoming, expiry, &payments) {
                return Rule::PaymentCovered.refuse(match (payments.is_income(hash), channel.ledger.backed) {
                    (true, _) => "an invoice of ours has the same hash",
                    (_, false) => "the signer has not seen the incoming channel confirm",
                    _ => "the incoming HTLC would not cover the outgoing one",
                });
            }
        }
        Ok(())
    }
}

/// Whether the node may have claimed an incoming HTLC with this hash. After a force-close, no commitment would show that.
fn may_have_claimed(channel: &ChannelState, hash: &Digest) -> bool {
    let ledger = &channel.ledger;
    let is_closing = channel.holder.signed.is_some() || channel.sightings.spent.is_some();
    ledger.is_settling(hash)
        || ledger.settled_msat(hash) > 0
        || is_closing && ledger.pending_incoming().any(|htlc| htlc.hash == *hash)
}

/// No payment of ours begins while we may be forwarding one with its hash.
pub(super) fn check_own_payment(books: &dyn Books, hash: &Digest) -> Result<(), Refusal> {
    let payments = OtherChannels { books, keys_id: &ANY };
    let is_coming_in = payments.elsewhere(hash).iter().any(|ledger| ledger.claimable_until(hash).is_some());
    let is_granted = purses::grant(books, hash).is_some() && !is_forward(books, hash);
    if is_coming_in && !is_granted && !payments.is_income(hash) {
        let why = format!("payment {hash:?} has the hash of an HTLC that we are forwarding: pay when that has ended");
        return Rule::PaymentCovered.refuse(why);
    }
    Ok(())
}

/// What a step does to a channel's payments.
pub(super) struct Step<'a> {
    pub changed: &'a BTreeSet<Digest>,
    /// The payments that draw more, each with its purse.
    pub drawing: &'a [(Digest, PaidFrom)],
    /// The new outgoing HTLCs.
    pub offered: Vec<Listed>,
}

/// Adds what a step leaves uncovered of forwards to its costs.
pub(super) fn check_cover(
    books: &dyn Books,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    step: Step<'_>,
    costs: &mut Costs,
) {
    let before = &books.channel(keys_id).ledger;
    let others = OtherChannels { books, keys_id };
    next.ledger.mark_strays(before, |hash| others.account(hash, before).exposed_msat() > others.repaid_msat(hash));
    let is_forward = |hash: &&Digest| is_forward(books, hash) || step.drawing.contains(&(**hash, PaidFrom::Forwards));
    for hash in step.changed.iter().filter(is_forward) {
        let (rule, msat) = next.ledger.uncovered(before, hash, &step.offered, &others);
        costs.add(rule, Cost::Uncovered(*hash), msat);
    }
}

/// Charges for a forward whose hash gets an invoice of ours, because payments to an invoice cover nothing.
pub(crate) fn lose_cover(books: &mut dyn Books, hash: &Digest) -> Result<(), Refusal> {
    let before = account(books, &ANY, &books.channel(&ANY).ledger, hash);
    let after = Account { is_income: true, ledgers: before.ledgers.clone(), ..before };
    let mut costs = Costs::default();
    if let Some((rule, msat)) = after.loss_since(&before, OtherChannels { books, keys_id: &ANY }.repaid_msat(hash)) {
        costs.add(rule, Cost::Uncovered(*hash), msat);
    }
    costs.pay(books, &ANY)
}

pub(crate) fn is_forward(books: &dyn Books, hash: &Digest) -> bool {
    purses::grant(books, hash).is_some_and(|grant| grant.purse() == PaidFrom::Forwards)
}

/// Returns the account of a payment, if one channel has this ledger.
pub(super) fn account<'a>(books: &'a dyn Books, keys_id: &[u8; 32], ledger: &'a Ledger, hash: &Digest) -> Account<'a> {
    let mut ledgers = books.ledgers_with(hash, keys_id);
    ledgers.push(ledger);
    Account { hash: *hash, ledgers, is_income: receipts::is_invoiced(books, hash), height: books.chain().height }
}

/// The guard's view of payments in all channels but one.
struct OtherChannels<'a> {
    books: &'a dyn Books,
    keys_id: &'a [u8; 32],
}

impl Payments for OtherChannels<'_> {
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger> {
        self.books.ledgers_with(hash, self.keys_id)
    }

    fn repaid_msat(&self, hash: &Digest) -> u64 {
        purses::grant(self.books, hash).map_or(0, |grant| match grant.purse() {
            PaidFrom::Forwards => grant.repaid_msat(),
            PaidFrom::Order | PaidFrom::Allowance | PaidFrom::Probe => grant.msat(),
        })
    }

    fn claim_msat(&self) -> u64 {
        lapsed::claim_msat(self.books)
    }

    fn lapsed_msat(&self, hash: &Digest) -> u64 {
        lapsed::excused_msat(self.books, hash)
    }

    fn is_income(&self, hash: &Digest) -> bool {
        receipts::is_invoiced(self.books, hash)
    }

    fn height(&self) -> u32 {
        self.books.chain().height
    }
}
