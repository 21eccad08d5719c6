//! `quorum`, `approval-pending`: under a [`policy`], an order counts only with its approvers' votes.
//!
//! Until then it waits in the guard, where no replica can hide it from an approver who would reject it. Each order
//! begins to wait at most once, so no vote counts twice. [`pinned`] keeps the signers' own limits within the policy.

pub mod pinned;
pub mod policy;

use std::collections::BTreeMap;

use holdfast_proto::quorum::request_id;
use serde::{Deserialize, Serialize};

use self::policy::{Policy, Quorum};
use super::{
    Refusal, Rule,
    notes::{Note, Stored},
    orders::Purpose,
    spending::{
        Books,
        approval::DAY_MS,
        totals::{Charge, Total},
    },
};

/// The page of the orders that loosen a limit. It has its own room, so that waiting payments cannot crowd them out.
pub const CHANGES: u16 = 256;
/// The most orders and bytes that may wait. Together they fit into one answer of gRPC's usual size.
const ROOM_FOR_SPENDS: (usize, usize) = (4096, 2 << 20);
const ROOM_FOR_CHANGES: (usize, usize) = (256, 256 << 10);

/// What has become of an order that has begun to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    Begun = 0,
    Rejected = 1,
    Taken = 2,
}

impl Stored for Wait {
    fn encode(self) -> u64 {
        self as u64
    }

    fn decode(stored: u64) -> Self {
        [Self::Rejected, Self::Taken].into_iter().find(|wait| wait.encode() == stored).unwrap_or(Self::Begun)
    }
}

pub fn wait_of(order: &Purpose) -> Note<Wait> {
    Note::at(Purpose::of(b"has-waited", &order.id()))
}

/// One record of waiting orders, by their identities.
pub type Page = BTreeMap<Purpose, Waiting>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The encoded order, and its digest, which approvers sign.
    pub order: Vec<u8>,
    pub digest: [u8; 32],
    /// The hash of its id, which all orders of one request share.
    pub request: [u8; 32],
    /// The hash of all but its id and expiry.
    pub terms: [u8; 32],
    pub class: Class,
    /// The most that it can cost.
    pub msat: u64,
    /// For the journal: its purpose, and its author's certificate.
    pub name: String,
    pub by: String,
    pub since_ms: u64,
    pub until_ms: u64,
    /// When each key has approved.
    pub votes: BTreeMap<Vec<u8>, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Class {
    /// It has an idempotency key, or pays an offer. An equal order is another request, and needs its own votes.
    #[serde(rename = "Offer")]
    Unique,
    /// Any other spending. Its caller may come back with an equal order under a new id. For both, a tier is enough.
    Spend,
    /// Needs the quorum. Passes can be urgent, so the delay is that of a tier, if one has room.
    Pass,
    /// Needs the quorum, but no delay: HTLCs expire during a pause.
    Resume,
    Change,
    /// Of an approver, who must not be able to block it. So nobody can reject it, and it always has room: at most one
    /// waits for each name.
    Removal,
}

/// When an order takes effect, and the tier whose daily total pays for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    pub at_ms: u64,
    pub tier: Option<usize>,
}

impl Waiting {
    pub fn page(&self) -> u16 {
        if matches!(self.class, Class::Unique | Class::Spend) { self.terms[0].into() } else { CHANGES }
    }

    /// Whether it asks for the same as an `earlier` order of its author, and brings no new vote.
    fn repeats(&self, earlier: &Self) -> bool {
        [self.class, earlier.class] == [Class::Spend; 2]
            && (self.terms, &self.by) == (earlier.terms, &earlier.by)
            && self.votes.keys().all(|key| earlier.votes.contains_key(key))
    }

    /// The votes of the keys that are still in the policy, by name.
    pub fn approvers<'a>(&self, policy: &'a Policy) -> BTreeMap<&'a str, u64> {
        self.votes.iter().filter_map(|(key, at_ms)| Some((policy.name_of(key)?, *at_ms))).collect()
    }

    /// `None` while it lacks votes.
    pub fn release(&self, books: &dyn Books, policy: &Policy) -> Option<Release> {
        // The signer that took a vote may have a slower clock, which must not shorten the delay.
        let mut votes = self.approvers(policy);
        votes.values_mut().for_each(|at_ms| *at_ms = books.own_ms(self, *at_ms));
        let by = |quorum: &Quorum, tier| {
            let met_ms = quorum.met_ms(&votes, books.own_ms(self, self.since_ms))?;
            // Nor must a faster one create a delay.
            let is_delayed = quorum.delay_s > 0 && self.class != Class::Resume;
            let at_ms = if is_delayed { met_ms + quorum.delay_s * 1000 } else { 0 };
            Some(Release { at_ms: at_ms.max(books.clock_ms()), tier })
        };
        let full = by(&policy.quorum, None);
        let has_tiers = self.page() != CHANGES || (self.class == Class::Pass && full.is_some());
        let tiers = policy.tiers.iter().enumerate().filter(|(index, tier)| {
            let total_msat = Total::Tier(*index).used_msat(books).saturating_add(self.msat);
            has_tiers && self.msat.div_ceil(1000) <= tier.max_sat && total_msat.div_ceil(1000) <= tier.daily_sat
        });
        tiers.filter_map(|(index, tier)| by(&tier.quorum, Some(index))).chain(full).min()
    }

    pub fn due(&self, books: &dyn Books, policy: &Policy) -> Option<Release> {
        self.release(books, policy).filter(|release| release.at_ms <= books.clock_ms())
    }
}

pub enum Outcome {
    /// With the votes that it had.
    Approved(Box<Waiting>, Release),
    Waits,
}

/// Decides about an order that is shown for the first time.
pub fn begin(books: &mut dyn Books, policy: &Policy, id: Purpose, order: &Waiting) -> Result<Outcome, Refusal> {
    let (since_ms, lifetime_ms) = (books.clock_ms(), policy.lifetime_s * 1000);
    let keys = order.votes.keys().filter(|key| policy.name_of(key).is_some());
    let votes = keys.map(|key| (key.clone(), since_ms)).collect();
    let order = Waiting { since_ms, until_ms: since_ms + lifetime_ms, votes, ..order.clone() };

    let is_twin = |it: &Waiting| [order.class, it.class] == [Class::Spend; 2] && it.terms == order.terms;
    let twins = on_page(books, order.page()).filter(|(_, it)| is_twin(it));
    let due = twins.chain([(&id, &order)]).find_map(|(id, it)| Some((*id, it.due(books, policy)?, it.clone())));
    if let Some((id, release, approved)) = due {
        end(books, &id, &approved, Wait::Taken);
        return Ok(Outcome::Approved(Box::new(approved), release));
    }
    // Its caller has come back too early. Approvers must not be asked twice.
    if on_page(books, order.page()).any(|(_, it)| order.repeats(it)) {
        return Ok(Outcome::Waits);
    }
    let is_change = order.page() == CHANGES;
    let (most, most_bytes) = if is_change { ROOM_FOR_CHANGES } else { ROOM_FOR_SPENDS };
    let sizes: Vec<_> =
        all(books).filter(|(_, it)| (it.page() == CHANGES) == is_change).map(|(_, it)| it.order.len()).collect();
    let is_full = sizes.len() >= most || sizes.iter().sum::<usize>() + order.order.len() > most_bytes;
    if is_full && order.class != Class::Removal {
        return Rule::Quorum.refuse("too many orders wait: approve or reject those in `holdfast order list`");
    }
    // Outlasts the order's own expiry, which is at most a day ahead.
    wait_of(&id).keep(books, Wait::Begun, lifetime_ms + 2 * DAY_MS);
    edit(books, order.page(), |page| drop(page.insert(id, order.clone())));
    Ok(Outcome::Waits)
}

/// Decides about an order that has begun to wait. `None` if it never has.
pub fn resume(books: &mut dyn Books, policy: &Policy, id: Purpose, page: u16) -> Result<Option<Outcome>, Refusal> {
    let Some(order) = on_page(books, page).find(|(known, _)| **known == id).map(|(_, order)| order.clone()) else {
        let why = match wait_of(&id).get(books) {
            None => return Ok(None),
            Some(Wait::Rejected) => "was rejected by an approver",
            Some(Wait::Taken) => "was used up by an identical request",
            Some(Wait::Begun) => "has expired without its approvals, or was withdrawn",
        };
        return Rule::Quorum.refuse(format!("the order {why}. Another attempt needs a new idempotency key"));
    };
    let Some(release) = order.due(books, policy) else { return Ok(Some(Outcome::Waits)) };
    end(books, &id, &order, Wait::Taken);
    Ok(Some(Outcome::Approved(Box::new(order), release)))
}

/// Ends the wait of a change, and charges its tier.
pub fn take(books: &mut dyn Books, id: &Purpose, order: &Waiting, release: Release) {
    end(books, id, order, Wait::Taken);
    charge(books, order, release.tier);
}

/// Charges the tier for a pass or a message. Orders for money count with their grants.
pub fn charge(books: &mut dyn Books, order: &Waiting, tier: Option<usize>) {
    Charge::new(books, Vec::from_iter(tier.map(Total::Tier)), order.msat);
}

pub fn reject(books: &mut dyn Books, id: &Purpose, order: &Waiting) {
    end(books, id, order, Wait::Rejected);
}

fn end(books: &mut dyn Books, id: &Purpose, order: &Waiting, how: Wait) {
    edit(books, order.page(), |page| drop(page.remove(id)));
    if let Some(known) = wait_of(id).get(books) {
        wait_of(id).keep(books, known.max(how), 0);
    }
}

/// The answer to a request whose order waits.
pub fn pending(books: &dyn Books, order: &Waiting) -> Refusal {
    let equal = || on_page(books, order.page()).map(|(_, it)| it).filter(|it| it.terms == order.terms);
    let itself = equal().find(|it| it.request == order.request);
    let order = itself.or_else(|| equal().find(|it| it.by == order.by)).unwrap_or(order);
    let id = request_id(all(books).filter(|(_, it)| it.request == order.request).map(|(_, it)| it.digest).collect());
    Refusal {
        rule: Rule::ApprovalPending,
        why: format!("the order waits: approvers run `holdfast order approve {id}`"),
    }
}

/// The ids of all requests that wait.
pub fn request_ids(books: &dyn Books) -> Vec<String> {
    let mut requests = BTreeMap::<_, Vec<_>>::new();
    all(books).for_each(|(_, order)| requests.entry(order.request).or_default().push(order.digest));
    requests.into_values().map(request_id).collect()
}

pub fn all(books: &dyn Books) -> impl Iterator<Item = (&Purpose, &Waiting)> {
    (0..=CHANGES).flat_map(move |page| on_page(books, page))
}

pub fn on_page(books: &dyn Books, page: u16) -> impl Iterator<Item = (&Purpose, &Waiting)> {
    books.waiting(page).into_iter().flatten().filter(move |(_, order)| order.until_ms > books.clock_ms())
}

/// Changes a page, and drops its expired orders. Writes no needless record, because earlier versions cannot read one.
pub fn edit(books: &mut dyn Books, number: u16, change: impl FnOnce(&mut Page)) {
    let mut page: Page = on_page(books, number).map(|(id, order)| (*id, order.clone())).collect();
    change(&mut page);
    if books.waiting(number).map_or(!page.is_empty(), |before| *before != page) {
        books.set_waiting(number, page);
    }
}
