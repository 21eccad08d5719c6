//! The ledger as the kernel reads and changes it: sums of HTLCs, without any cover.

use std::collections::BTreeSet;

use holdfast_signer_kernel::{Book, ChannelId, Direction, Funding, Part, Sums};

use super::{FORFEITED, Htlc, Ledger, Listed, State};
use crate::bytes::Digest;

/// An HTLC that a close has left is unlikely to be claimed this many blocks after its expiry. Its output may be worth less
/// than the fee, and stay unspent for ever.
const ABANDONED: u32 = 144;

impl Ledger {
    /// Our balance if every payment fails that is not booked yet.
    #[cfg(test)]
    pub(crate) fn book_msat(&self) -> i64 {
        self.book.msat()
    }

    /// Opens the book of a new channel, into which we put this amount.
    pub(crate) fn fund(&mut self, msat: u64) {
        self.book = Book::funded_with(msat);
    }

    /// Lets the book follow the transactions, and returns how much they have given away.
    pub(crate) fn given_away_msat(&mut self) -> u64 {
        if self.ended {
            return 0;
        }
        let mut book = self.book;
        let transaction = |place: usize| Some((self.balances[place]?, sums(self.htlcs.iter(), place)));
        let lost_msat = book.follow(self.places().filter_map(transaction));
        self.book = book;
        lost_msat
    }

    pub(crate) fn part(&self, channel: ChannelId, hash: &Digest, funding: Funding, tip: u32) -> Part {
        // A peer could otherwise hold a part of the bound for ever, with an HTLC that never expires.
        let is_left = |htlc: &Htlc| htlc.listed.expiry.saturating_add(ABANDONED) < tip || !htlc.is_timely();
        let may_end = |htlc: &Htlc| htlc.is_pending() && htlc.states & FORFEITED == 0 && !(self.ended && is_left(htlc));
        let unbooked = || self.of(hash).iter().filter(|htlc| htlc.is_bookable());
        let is_open =
            |outgoing: bool| self.of(hash).iter().any(|htlc| htlc.listed.outgoing == outgoing && may_end(htlc));
        Part {
            channel,
            book: self.book,
            funding,
            transactions: self.places().map(|place| sums(unbooked(), place)).collect(),
            is_sending: is_open(true),
            is_receiving: is_open(false),
        }
    }

    /// Whether [`Self::book`] would change anything.
    pub(crate) fn has_unbooked(&self, hash: &Digest, direction: Direction) -> bool {
        self.of(hash).iter().any(|htlc| htlc.goes(direction) && (htlc.is_bookable() || !htlc.is_pending()))
    }

    /// Forgets the HTLCs that the kernel has booked. An abandoned one stays for the watchtower, but draws nothing more.
    pub(crate) fn book(&mut self, hash: &Digest, direction: Direction, book: Book) {
        let payment = self.range(hash);
        if direction == Direction::Outgoing {
            let ours = self.htlcs[payment.clone()].iter_mut().filter(|htlc| htlc.listed.outgoing);
            ours.for_each(|htlc| htlc.states |= FORFEITED);
        }
        self.htlcs.extract_if(payment, |htlc| htlc.goes(direction) && !htlc.is_pending()).for_each(drop);
        self.book = book;
        // If the two sides have ended an HTLC differently, all may now leave us more. Only a step may lower the book.
        if self.given_away_msat() > 0 {
            self.book = book;
        }
    }

    /// The most that has left for a payment through this channel, or can still leave.
    pub fn offered_msat(&self, hash: &Digest) -> u64 {
        self.sums(hash, true, |state, htlc| state != State::Absent && htlc.is_bookable()).max().unwrap_or(0)
    }

    /// How many incoming HTLCs are settled and not booked.
    pub(crate) fn settled_incoming(&self) -> usize {
        self.htlcs.iter().filter(|htlc| !htlc.listed.outgoing && htlc.is_settled()).count()
    }

    /// Returns the payments that may differ from those in `before`. This saves time when there are many.
    pub(crate) fn changed_since(&self, before: &Self) -> BTreeSet<Digest> {
        before.hashes().union(&self.hashes()).filter(|hash| !self.agrees(before, hash)).copied().collect()
    }

    pub(super) fn agrees(&self, before: &Self, hash: &Digest) -> bool {
        self.is_enforceable() == before.is_enforceable()
            && self.ends(hash).eq(before.ends(hash))
            && self.ends(hash).all(|(_, state)| state.is_some())
    }

    /// Each HTLC of a payment, and its state if that is the same in every transaction.
    fn ends(&self, hash: &Digest) -> impl Iterator<Item = (Listed, Option<State>)> {
        self.of(hash).iter().map(move |htlc| {
            let mut states = self.places().map(|place| htlc.state(place));
            let first = states.next();
            (htlc.listed, first.filter(|first| states.all(|state| state == *first)))
        })
    }
}

impl Htlc {
    fn goes(&self, direction: Direction) -> bool {
        self.listed.outgoing == (direction == Direction::Outgoing)
    }

    /// Whether the kernel sees it. An incoming HTLC matters to it only once it has ended in every transaction.
    fn is_bookable(&self) -> bool {
        if self.listed.outgoing { self.states & FORFEITED == 0 } else { !self.is_pending() }
    }
}

fn sums<'a>(htlcs: impl Iterator<Item = &'a Htlc>, place: usize) -> Sums {
    let mut sums = Sums::default();
    for htlc in htlcs {
        let sum = match (htlc.listed.outgoing, htlc.state(place)) {
            (true, State::Pending) => &mut sums.offered_msat,
            (true, State::Settled) => &mut sums.paid_msat,
            (false, State::Settled) => &mut sums.settled_msat,
            _ => continue,
        };
        *sum = sum.saturating_add(htlc.listed.amount_msat);
    }
    sums
}
