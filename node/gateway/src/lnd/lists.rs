//! Pages of payments and invoices by LND's rules: after or before an index, and always oldest first.

use holdfast_client::v1::{self, find_imported_request::Start as Imported, list_payments_request::Start};
use holdfast_proto::node::{count, signed};
use tonic::Status;

use super::{
    convert::timestamp,
    imported::{self, Listed},
};
use crate::gateway::Call;

/// Limits the memory for one answer.
const LONGEST: usize = 20_000;

pub struct Page {
    /// `Unspecified` stands for all.
    pub statuses: &'static [v1::PaymentStatus],
    pub index_offset: u64,
    pub length: u64,
    pub reversed: bool,
    /// The first and the last second of creation, or 0.
    pub created: [u64; 2],
    pub include_parts: bool,
}

impl Page {
    /// `keep` filters the node's own entries, and `show` puts them in LND's terms.
    pub async fn read<T: Listed, F: Future<Output = Result<Vec<T>, Status>>>(
        &self,
        call: &Call,
        keep: fn(&v1::Payment) -> bool,
        show: impl FnOnce(Vec<v1::Payment>) -> F,
    ) -> Result<Vec<T>, Status> {
        let (length, offset) = (self.length.min(LONGEST as u64 + 1) as usize, signed(self.index_offset));
        let mut query = v1::FindImportedRequest {
            statuses: self.statuses.iter().map(|it| i32::from(*it)).filter(|it| *it != 0).collect(),
            since: self.period()[0],
            until: self.period()[1],
            start: Some(Imported::AfterIndex(offset)),
            ..Default::default()
        };
        let (earlier, own) = if self.reversed {
            let mut own = self.own(call, T::DIRECTION, offset, length, keep).await?;
            let last_index = imported::ask::<T>(call, v1::FindImportedRequest::default()).await?.last_index;
            own.retain(|payment| payment.sequence > last_index);
            query.start = Some(Imported::BeforeIndex(if offset == 0 { i64::MAX } else { offset }));
            let room = if last_index == 0 { 0 } else { length - own.len() };
            let mut earlier = if room == 0 { vec![] } else { imported::list(call, query, room).await?.entries };
            earlier.reverse();
            (earlier, own)
        } else {
            let earlier = imported::list(call, query, length).await?;
            let (after, room) = (offset.max(earlier.last_index), length - earlier.entries.len());
            (earlier.entries, self.own(call, T::DIRECTION, after, room, keep).await?)
        };
        must_fit(earlier.len() + own.len())?;
        Ok(earlier.into_iter().chain(show(own).await?).collect())
    }

    fn period(&self) -> [Option<prost_types::Timestamp>; 2] {
        [self.created[0], self.created[1].saturating_add((self.created[1] > 0).into())].map(timestamp)
    }

    async fn own(
        &self,
        call: &Call,
        direction: v1::PaymentDirection,
        offset: i64,
        length: usize,
        keep: fn(&v1::Payment) -> bool,
    ) -> Result<Vec<v1::Payment>, Status> {
        let start = match (self.reversed, offset) {
            (true, 0) => None,
            (true, index) => Some(Start::BeforeSequence(index)),
            (false, index) => Some(Start::AfterSequence(index)),
        };
        let (mut all, [since, until]) = (Vec::new(), self.period());
        for status in self.statuses {
            let mut request = v1::ListPaymentsRequest {
                page_size: count(length.max(100)),
                direction: direction.into(),
                status: (*status).into(),
                since,
                until,
                start,
                include_parts: self.include_parts,
                // LND lists an invoice that has expired as cancelled.
                only_payable: direction == v1::PaymentDirection::Inbound && *status == v1::PaymentStatus::Pending,
                ..Default::default()
            };
            let enough = all.len() + length;
            while all.len() < enough {
                let page = call.payments_page(&request).await?;
                all.extend(page.payments.into_iter().filter(keep));
                if page.next_page_token.is_empty() {
                    break;
                }
                request.page_token = page.next_page_token;
            }
        }
        Ok(cut(all, length, self.reversed))
    }
}

fn cut(mut all: Vec<v1::Payment>, length: usize, reversed: bool) -> Vec<v1::Payment> {
    all.sort_by_key(|payment| payment.sequence);
    // Its status may have changed between two queries.
    all.dedup_by_key(|payment| payment.sequence);
    let surplus = all.len().saturating_sub(length);
    all.drain(if reversed { 0..surplus } else { all.len() - surplus..all.len() });
    all
}

/// Refuses what it cannot answer whole, because clients take a short page for the end of the list.
fn must_fit(entries: usize) -> Result<(), Status> {
    if entries > LONGEST {
        let why = format!("more than {LONGEST} entries match: ask for fewer, and continue with index_offset");
        return Err(Status::invalid_argument(why));
    }
    Ok(())
}

/// The first and the last index of a page.
pub fn ends(page: &[impl Listed]) -> [u64; 2] {
    [page.first(), page.last()].map(|entry| entry.map_or(0, Listed::index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_whole_or_refused() {
        let ends_of = |count: i64, length, reversed| {
            let all = (1..=count).map(|sequence| v1::Payment { sequence, ..Default::default() }).collect();
            let page = cut(all, length, reversed);
            must_fit(page.len()).map(|()| [page[0].sequence, page[page.len() - 1].sequence]).map_err(|it| it.code())
        };
        assert_eq!(ends_of(5_056, LONGEST + 1, false), Ok([1, 5_056]));
        assert_eq!(ends_of(20_001, LONGEST, true), Ok([2, 20_001]));
        assert_eq!(ends_of(20_001, LONGEST + 1, false), Err(tonic::Code::InvalidArgument));
    }
}
