//! The journal: who asked for what, and the verdict. Each commit adds a page, and each page authenticates the one
//! before.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    sync::Arc,
};

use holdfast_proto::{Message, signer::v1::PaymentNote};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    seal::{Kind, Mac, Sealer},
    store::{GuardStore, StoreError},
};

/// The content of a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PageContent {
    /// The MAC of the page before; zeros if this is the first. After a move, that page is in the other store.
    pub(super) after: Mac,
    /// The [`Fingerprint`](super::fingerprint::Fingerprint) of all records after this commit.
    pub(super) fingerprint: [u8; 32],
    /// Milliseconds since 1970, by the signer's clock.
    pub(super) at_ms: u64,
    /// The channels whose records this commit wrote.
    pub(super) channels: Vec<[u8; 32]>,
    pub(super) entries: Vec<Entry>,
    /// Refusals that were not written, because there were too many at once.
    pub(super) omitted: u64,
}

/// One request, and the verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The caller's identity, as in its certificate.
    pub caller: String,
    /// The call's name, such as `sign-closing`.
    pub call: String,
    pub subject: Subject,
    /// The rule that refused, and why. `None` if the request was permitted.
    pub refusal: Option<(String, String)>,
}

impl Entry {
    pub(super) fn repeats(&self, earlier: &Self) -> bool {
        let (now, then) = (&self.subject, &earlier.subject);
        (now.number, now.channel, &self.call) == (then.number, then.channel, &earlier.call)
            && earlier.refusal.is_none()
            // Earlier releases did not note the transaction.
            && (then.detail == now.detail || then.detail == Detail::None)
    }

    /// Returns an entry that the signer adds beside that of a request.
    pub(crate) fn of_signer(call: &str, detail: Detail) -> Self {
        let subject = Subject { detail, ..Subject::default() };
        Self { caller: "holdfast-signer".into(), call: call.into(), subject, refusal: None }
    }

    pub fn of_payment(call: &str, hash: [u8; 32], note: PaymentNote) -> Self {
        let note = PaymentNote { payment_hash: vec![], ..note }.encode_to_vec();
        Self::of_signer(call, Detail::Payment { hash, note })
    }

    /// For commands that change the guard themselves. They need no certificate, because they open the keys.
    pub fn of_command(call: &str) -> Self {
        Self { caller: "holdfast-signer guard".into(), call: call.into(), subject: Subject::default(), refusal: None }
    }
}

/// The subject of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub channel: Option<[u8; 32]>,
    /// A commitment's number.
    pub number: Option<u64>,
    pub term: Option<u64>,
    pub detail: Detail,
}

/// Further details of a request. Earlier versions stored an optional transaction here, which has the same encoding as
/// the first two variants. So add new ones at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    #[default]
    None,
    /// A transaction's id, in internal byte order.
    Transaction([u8; 32]),
    Approval(Approval),
    /// A payment of ours, with its encoded [`PaymentNote`].
    Payment {
        hash: [u8; 32],
        note: Vec<u8>,
    },
    /// The hash of a payment to us.
    Received([u8; 32]),
}

/// An approval to spend money.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    /// Such as `payment HASH` or `payout ADDRESS`.
    pub purpose: String,
    /// The most that may leave, including routing fees.
    pub amount_msat: u64,
    /// The identity of the operator who signed the order. `None` if the request had no order.
    pub ordered_by: Option<String>,
}

/// An entry as operators read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalEntry {
    /// The number of the commit that wrote it.
    pub commit: u64,
    pub at_ms: u64,
    pub entry: Entry,
}

/// The result of reading the whole journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalSummary {
    /// The first and the last commit in the journal. Older pages were deleted.
    pub commits: Option<(u64, u64)>,
    pub entries: u64,
    pub refusals: u64,
}

/// The journal of a store that signers may be using.
pub struct Journal {
    store: Arc<dyn GuardStore>,
    sealer: Sealer,
}

impl Journal {
    pub fn new(store: Arc<dyn GuardStore>, key: &Zeroizing<[u8; 32]>) -> Result<Self, StoreError> {
        Ok(Self { store, sealer: Sealer::new(key)? })
    }

    /// Calls `each` for every entry after commit `since`. Fails at the first page that is not authentic, or that does
    /// not follow the one before.
    pub fn read(&self, since: u64, each: impl FnMut(JournalEntry)) -> Result<JournalSummary, StoreError> {
        read(&*self.store, &self.sealer, since, each)
    }

    /// Returns the newest `count` entries that are `wanted`, oldest first, and the newest commit. Reads no more of a
    /// long journal than it needs.
    pub fn newest(
        &self,
        count: usize,
        wanted: impl Fn(&JournalEntry) -> bool,
    ) -> Result<(Vec<JournalEntry>, u64), StoreError> {
        let Some((newest, _)) = self.store.read(NO_RECORDS)?.newest else { return Ok((vec![], 0)) };
        let oldest = self.store.journal(0, 1)?.first().map_or(newest, |(number, _)| *number);
        let mut pages = count.max(16) as u64;
        loop {
            let since = newest.saturating_sub(pages);
            let mut found = VecDeque::new();
            let summary = self.read(since, |entry| {
                if wanted(&entry) {
                    found.push_back(entry);
                }
                if found.len() > count {
                    found.pop_front();
                }
            })?;
            if found.len() == count || since < oldest {
                return Ok((found.into(), summary.commits.map_or(newest, |(_, last)| last)));
            }
            pages = pages.saturating_mul(4);
        }
    }

    /// The newest commit that is older than a time; 0 if there is none.
    pub fn commit_before(&self, at_ms: u64) -> Result<u64, StoreError> {
        commit_before(&*self.store, &self.sealer, at_ms)
    }
}

fn commit_before(store: &dyn GuardStore, sealer: &Sealer, at_ms: u64) -> Result<u64, StoreError> {
    // The clocks of several signers differ a little, so pages are only roughly in order.
    let at_ms = at_ms.saturating_sub(60_000);
    let (mut older, mut newer) = (0, store.read(NO_RECORDS)?.newest.map_or(0, |(number, _)| number));
    while older < newer {
        let middle = older + (newer - older) / 2;
        let next = store.journal(middle, 1)?.pop();
        let next = next.map(|(_, page)| sealer.open::<PageContent>(Kind::Page, &page)).transpose()?;
        match next {
            Some(page) if page.content.at_ms < at_ms => older = page.number,
            _ => newer = middle,
        }
    }
    Ok(older)
}

/// The details in some pages of the journal.
#[derive(Default)]
pub struct Excerpt {
    pub details: Vec<Detail>,
    /// The commit after which to continue.
    pub last: Option<u64>,
    /// Whether pages before or between these were deleted, lost or damaged.
    pub lacks_pages: bool,
}

/// Reads some pages after commit `after`, or from a time if that is 0.
/// Skips pages that are not authentic, so that they cannot block a recovery.
pub(super) fn details(
    store: &dyn GuardStore,
    sealer: &Sealer,
    since_ms: u64,
    after: u64,
) -> Result<Excerpt, StoreError> {
    let first = if after == 0 { commit_before(store, sealer, since_ms) } else { Ok(after.min(NO_RECORDS)) };
    let first = if matches!(first, Err(StoreError::Damaged(_))) { 0 } else { first? };
    let mut excerpt = Excerpt::default();
    for (number, sealed) in store.journal(first, PAGES)? {
        let page = sealer.open::<PageContent>(Kind::Page, &sealed);
        excerpt.lacks_pages |= page.is_err() || number != excerpt.last.unwrap_or(first).saturating_add(1);
        let entries = page.into_iter().flat_map(|page| page.content.entries);
        excerpt.details.extend(entries.map(|entry| entry.subject.detail));
        excerpt.last = Some(number);
        if excerpt.details.len() >= MOST_DETAILS {
            break;
        }
    }
    Ok(excerpt)
}

/// So many fit into an answer.
const MOST_DETAILS: usize = 5000;

/// The calls of the pages that end a journal in one store and continue it in another.
pub(super) const LEAVES: &str = "guard-leaves";
pub(super) const ARRIVES: &str = "guard-arrives";

/// No record changes after this commit. It fits a database's signed integers.
pub(super) const NO_RECORDS: u64 = i64::MAX as u64;

/// How many pages to read at once.
const PAGES: usize = 1000;

/// Reads the journal after commit `since`, and calls `each` for every entry. Fails at the first page that is not
/// authentic, or that does not follow the one before.
pub(super) fn read(
    store: &dyn GuardStore,
    sealer: &Sealer,
    mut since: u64,
    mut each: impl FnMut(JournalEntry),
) -> Result<JournalSummary, StoreError> {
    let mut summary = JournalSummary::default();
    // The MAC of the last page, and whether the guard left the store then. It may have come back.
    let mut last: Option<(Mac, bool)> = None;
    loop {
        let pages = store.journal(since, PAGES)?;
        if pages.is_empty() {
            return Ok(summary);
        }
        for (number, sealed) in pages {
            let page = sealer.open::<PageContent>(Kind::Page, &sealed)?;
            let has = |call: &str| page.content.entries.iter().any(|entry| entry.call == call);
            let follows = last.is_none_or(|(mac, left)| mac == page.content.after || left && has(ARRIVES));
            let follows = follows && number > since;
            if page.number != number || !follows {
                let after = summary.commits.map_or(since, |(_, last)| last);
                return Err(StoreError::Damaged(format!(
                    "journal: a page between commits {after} and {number} is missing"
                )));
            }
            last = Some((page.mac, has(LEAVES)));
            since = number;
            summary.commits = Some((summary.commits.map_or(number, |(first, _)| first), number));
            for entry in page.content.entries {
                summary.entries += 1;
                summary.refusals += u64::from(entry.refusal.is_some());
                each(JournalEntry { commit: number, at_ms: page.content.at_ms, entry });
            }
            summary.refusals += page.content.omitted;
        }
    }
}

/// The channels whose records the journal mentions. Skips pages that are not authentic.
pub(super) fn channels(store: &dyn GuardStore, sealer: &Sealer) -> Result<BTreeSet<[u8; 32]>, StoreError> {
    let (mut since, mut channels) = (0, BTreeSet::new());
    loop {
        let pages = store.journal(since, PAGES)?;
        let Some((newest, _)) = pages.last() else { return Ok(channels) };
        since = *newest;
        let opened = pages.iter().filter_map(|(_, sealed)| sealer.open::<PageContent>(Kind::Page, sealed).ok());
        channels.extend(opened.flat_map(|page| page.content.channels));
    }
}

impl Subject {
    /// The transaction's id in display order.
    pub fn txid(&self) -> Option<String> {
        let Detail::Transaction(mut txid) = self.detail else { return None };
        txid.reverse();
        Some(hex::encode(txid))
    }

    pub fn approval(&self) -> Option<&Approval> {
        match &self.detail {
            Detail::Approval(approval) => Some(approval),
            _ => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.term.map(|term| format!("term {term}")),
            self.channel.map(|channel| format!("channel {}", hex::encode(channel))),
            self.number.map(|number| format!("commitment {number}")),
            self.txid().map(|txid| format!("transaction {txid}")),
            match &self.detail {
                Detail::Payment { hash, .. } | Detail::Received(hash) => Some(format!("hash {}", hex::encode(hash))),
                _ => self.approval().map(Approval::to_string),
            },
        ];
        f.write_str(&parts.into_iter().flatten().collect::<Vec<_>>().join(" "))
    }
}

impl fmt::Display for Approval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of up to {}sat", self.purpose, self.amount_msat.div_ceil(1000))?;
        self.ordered_by.as_ref().map_or(Ok(()), |by| write!(f, ", ordered by {by}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_of_earlier_versions_are_read() {
        let old = |transaction: Option<[u8; 32]>| (Some([1u8; 32]), Some(7u64), None::<u64>, transaction);
        let stored = postcard::to_vec(&vec![old(None), old(Some([2; 32]))]).unwrap();
        let new = |detail| Subject { channel: Some([1; 32]), number: Some(7), term: None, detail };
        assert_eq!(postcard::from_bytes(&stored), Ok(vec![new(Detail::None), new(Detail::Transaction([2; 32]))]));
    }
}
