//! Splits lists into pages that stay below gRPC's limit of 4 MB. A page token is a position in the list's order and not
//! a count, so that changes between two pages neither hide nor repeat other items.

use holdfast_model::{LazyList, Page, TransactionPlace};
use holdfast_proto::{error::Error, node::v1};

/// Identifies a call and its filters. Every page token starts with it, so that we reject a token from another query
/// instead of skipping or repeating items.
pub(super) struct Query(String);

/// The request of a call that lists something in pages.
pub(super) trait Paged: prost::Message {
    const CALL: &'static str;

    fn page_token(&mut self) -> &mut String;

    /// The request without its paging fields, and without other fields that may change between pages.
    fn filters(&self) -> Self;
}

impl Query {
    /// Strips the query's prefix from the request's page token.
    pub(super) fn of<Q: Paged>(request: &mut Q) -> Result<Self, Error> {
        let digest = holdfast_proto::call_digest(Q::CALL, &request.filters()).to_string();
        let mark = digest.chars().take(8).collect::<String>() + ".";
        let token = request.page_token();
        if !token.is_empty() {
            let place = token.strip_prefix(&mark).filter(|place| !place.is_empty());
            let why = "must be the next_page_token of an answer to this call with the same filters";
            *token = place.ok_or_else(|| Error::misuse("page_token", why))?.to_owned();
        }
        Ok(Self(mark))
    }

    /// The next page token for clients. An empty place is the end of the list.
    pub(super) fn token(&self, place: &str) -> String {
        if place.is_empty() { String::new() } else { format!("{}{place}", self.0) }
    }
}

macro_rules! paged {
    ($($call:literal $request:ident { $($free:ident)* })*) => {$(
        impl Paged for v1::$request {
            const CALL: &'static str = $call;

            fn page_token(&mut self) -> &mut String {
                &mut self.page_token
            }

            fn filters(&self) -> Self {
                let mut filters = self.clone();
                $(filters.$free = Default::default();)*
                filters
            }
        }
    )*};
}

// Times only bound a list that is ordered by time, and may be relative to now.
paged! {
    "ListAddresses" ListAddressesRequest { page_size page_token }
    "ListUtxos" ListUtxosRequest { page_size page_token }
    "ListTransactions" ListTransactionsRequest { page_size page_token skip_count }
    "ListWithdrawals" ListWithdrawalsRequest { page_size page_token }
    "ListLabels" ListLabelsRequest { page_size page_token }
    "ListBlockedNodes" ListBlockedNodesRequest { page_size page_token }
    "ListFronts" ListFrontsRequest { page_size page_token }
    "ListPeers" ListPeersRequest { page_size page_token }
    "ListChannels" ListChannelsRequest { page_size page_token }
    "ListChannelRecoveries" ListChannelRecoveriesRequest { page_size page_token }
    "ListInvoices" ListInvoicesRequest { page_size page_token since until }
    "ListPayments" ListPaymentsRequest { page_size page_token since until }
    "ListOffers" ListOffersRequest { page_size page_token }
    "ListLedgerEntries" ListLedgerEntriesRequest { page_size page_token since include_balance }
    "ListForwards" ListForwardsRequest { page_size page_token since until include_totals }
    "DescribeGraph" DescribeGraphRequest { page_size page_token }
}

const MOST_ITEMS: u32 = 1000;
const MOST_BYTES: usize = 3 << 20;
/// The page size of lists from the database, unless the caller asks for another.
const DEFAULT_ROWS: u32 = 100;

/// Selects a page of a list in the database, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rows {
    pub limit: u32,
    /// Only rows with a lower sequence number.
    pub before: Option<u64>,
}

impl Rows {
    /// Asks for one row more than the page has room for, to see whether another page follows.
    pub(super) fn of(page_size: i32, page_token: &str) -> Result<Self, Error> {
        let before = match page_token {
            "" => None,
            token => Some(token.parse().map_err(|_| Error::misuse("page_token", "must be a next_page_token"))?),
        };
        Ok(Self { limit: size(page_size, DEFAULT_ROWS)? + 1, before })
    }

    /// Returns the page and the token of the next one. The page may be shorter than requested, because rows can contain
    /// long texts from others, such as a payee's BOLT 12 invoice.
    pub(super) fn page<T: Row>(self, mut rows: Vec<T>) -> (Vec<T>, String) {
        let found = rows.len();
        rows.truncate(self.limit.saturating_sub(1) as usize);
        let rows = fitting(rows);
        let next = rows.last().filter(|_| rows.len() < found).map(|row| row.sequence().to_string());
        (rows, next.unwrap_or_default())
    }
}

/// An item that the database numbers in the order of creation.
pub(super) trait Row: prost::Message {
    fn sequence(&self) -> i64;
}

macro_rules! rows {
    ($($name:ident)*) => {$(
        impl Row for v1::$name {
            fn sequence(&self) -> i64 {
                self.sequence
            }
        }
    )*};
}

rows! { Payment Invoice Offer Forward LedgerEntry }

/// An item that knows its position in the list, as text that sorts like the list.
pub(super) trait Listed: prost::Message {
    fn place(&self) -> String;
}

/// Returns the page after the position `page_token`, and the token of the next one.
pub(super) fn page<T: Listed>(items: Vec<T>, page_size: i32, page_token: &str) -> Result<(Vec<T>, String), Error> {
    let placed = items.into_iter().map(|item| (item.place(), item));
    let mut ahead: Vec<_> = placed.filter(|(place, _)| page_token.is_empty() || place.as_str() > page_token).collect();
    ahead.sort_by(|(a, _), (b, _)| a.cmp(b));
    first_page(ahead.into_iter().map(|(_, item)| item), page_size)
}

/// Like [`page`], for a list that only grows at its end.
pub(super) fn log_page<T: prost::Message>(
    items: Vec<T>,
    page_size: i32,
    page_token: &str,
) -> Result<(Vec<T>, String), Error> {
    let (length, start) = (items.len(), page_token.parse().unwrap_or(0));
    let page = fitting(items.into_iter().skip(start).take(size(page_size, MOST_ITEMS)? as usize).collect());
    let next = Some(start.saturating_add(page.len())).filter(|end| *end < length);
    Ok((page, next.map(|end| end.to_string()).unwrap_or_default()))
}

/// Like [`page`], for a list that may have a hundred thousand items.
pub(super) fn lazy_page<T: Listed>(
    items: LazyList<T>,
    page_size: i32,
    page_token: &str,
) -> Result<(Vec<T>, String), Error> {
    first_page(items.from(|item| item.place().as_str() > page_token), page_size)
}

/// An item of a list that grows with the node's age. The node reads only the page that follows a position.
pub(super) trait Sought: Listed {
    type Position;

    /// Parses a [`Listed::place`].
    fn position(place: &str) -> Option<Self::Position>;
}

/// Asks for one item more than the page has room for, so that [`first_page`] sees whether another page follows.
pub(super) fn wanted<T: Sought>(page_size: i32, page_token: &str) -> Result<Page<T::Position>, Error> {
    let after = match page_token {
        "" => None,
        token => Some(T::position(token).ok_or_else(|| Error::misuse("page_token", "must be a next_page_token"))?),
    };
    Ok(Page { after, limit: size(page_size, MOST_ITEMS)? as usize + 1 })
}

/// Returns the first of these items, and the token of the next page.
pub(super) fn first_page<T: Listed>(
    ahead: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    page_size: i32,
) -> Result<(Vec<T>, String), Error> {
    let ahead = ahead.into_iter();
    let found = ahead.len();
    let page = fitting(ahead.take(size(page_size, MOST_ITEMS)? as usize).collect());
    let next = page.last().filter(|_| page.len() < found).map(T::place).unwrap_or_default();
    Ok((page, next))
}

fn size(page_size: i32, default: u32) -> Result<u32, Error> {
    match u32::try_from(page_size) {
        Ok(0) => Ok(default),
        Ok(size) => Ok(size.min(MOST_ITEMS)),
        Err(_) => Err(Error::misuse("page_size", "must not be negative")),
    }
}

/// Keeps as many items as an answer has room for, but at least the first.
fn fitting<T: prost::Message>(mut items: Vec<T>) -> Vec<T> {
    let mut bytes = 0;
    let is_beyond = |item: &T| {
        bytes += item.encoded_len();
        bytes > MOST_BYTES
    };
    if let Some(end) = items.iter().position(is_beyond) {
        items.truncate(end.max(1));
    }
    items
}

impl Listed for v1::Peer {
    fn place(&self) -> String {
        self.node_id.clone()
    }
}

impl Listed for v1::BlockedNode {
    fn place(&self) -> String {
        self.node_id.clone()
    }
}

impl Listed for v1::Front {
    fn place(&self) -> String {
        self.name.clone()
    }
}

impl Listed for v1::Channel {
    fn place(&self) -> String {
        self.channel_id.clone()
    }
}

impl Sought for v1::Channel {
    type Position = [u8; 32];

    fn position(place: &str) -> Option<[u8; 32]> {
        hex::decode(place).ok()?.try_into().ok()
    }
}

impl Listed for v1::ChannelRecovery {
    fn place(&self) -> String {
        self.channel_id.clone()
    }
}

/// Newest first, with change addresses at the end.
impl Listed for v1::WalletAddress {
    fn place(&self) -> String {
        format!("{}-{:010}{}", u8::from(self.change), i32::MAX - self.index, if self.taproot { "t" } else { "" })
    }
}

impl Sought for v1::WalletAddress {
    /// Whether it is for change, its index, and whether it is taproot.
    type Position = (bool, u32, bool);

    fn position(place: &str) -> Option<Self::Position> {
        let (change, rest) = place.split_once('-')?;
        Some((change == "1", counted_down(rest.trim_end_matches('t'))?, rest.ends_with('t')))
    }
}

/// Largest first.
impl Listed for v1::Utxo {
    fn place(&self) -> String {
        format!("{:020}-{}", i64::MAX - self.amount_sat, self.outpoint)
    }
}

/// The unconfirmed ones, and then the newest first.
impl Listed for v1::Transaction {
    fn place(&self) -> String {
        format!("{:010}-{}", self.block_height.map_or(0, |height| i32::MAX - height), self.txid)
    }
}

impl Sought for v1::Transaction {
    type Position = TransactionPlace;

    fn position(place: &str) -> Option<TransactionPlace> {
        // The height of an unconfirmed one reads as the greatest, which has the same place.
        let (height, txid) = place.split_once('-')?;
        Some(TransactionPlace::new(Some(counted_down(height)?), txid.parse().ok()?))
    }
}

/// Parses a number that a place has subtracted from the greatest one, so that large ones come first.
fn counted_down(text: &str) -> Option<u32> {
    i32::MAX.cast_unsigned().checked_sub(text.parse().ok()?)
}

impl Listed for v1::Withdrawal {
    fn place(&self) -> String {
        format!("{:019}", i64::MAX - self.sequence)
    }
}

impl Listed for v1::Label {
    fn place(&self) -> String {
        format!("{}-{}", self.kind, self.reference)
    }
}

impl Sought for v1::Label {
    type Position = (v1::LabelKind, String);

    fn position(place: &str) -> Option<Self::Position> {
        let (kind, reference) = place.split_once('-')?;
        Some((kind.parse::<i32>().ok()?.try_into().ok()?, reference.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coin(amount_sat: i64, outpoint: &str) -> v1::Utxo {
        v1::Utxo { amount_sat, outpoint: outpoint.into(), ..Default::default() }
    }

    #[test]
    fn pages_continue_although_the_list_changes_in_between() {
        let mut coins = vec![coin(5, "b:0"), coin(100, "a:0"), coin(5, "a:1"), coin(20, "c:0"), coin(1, "d:0")];
        let (first, next) = page(coins.clone(), 2, "").unwrap();
        assert_eq!(first, [coin(100, "a:0"), coin(20, "c:0")]);
        // The coin at which the page ended is spent, and a new one sorts before it.
        coins.retain(|coin| coin.outpoint != "c:0");
        coins.push(coin(50, "e:0"));
        let (second, next) = page(coins.clone(), 2, &next).unwrap();
        assert_eq!(second, [coin(5, "a:1"), coin(5, "b:0")]);
        let (third, next) = page(coins, 2, &next).unwrap();
        assert_eq!((third, next.as_str()), (vec![coin(1, "d:0")], ""));
        assert_eq!(page(Vec::<v1::Utxo>::new(), 0, "").unwrap().1, "");
    }

    #[test]
    fn a_token_is_good_for_the_query_that_it_came_from() {
        let list = |status: v1::PaymentStatus, label: &str, page_token: &str| v1::ListPaymentsRequest {
            status: status.into(),
            label: label.into(),
            page_token: page_token.into(),
            ..Default::default()
        };
        let failed = |page_token: &str| list(v1::PaymentStatus::Failed, "", page_token);
        let token = Query::of(&mut failed("")).unwrap().token("17");
        let since = Some(holdfast_proto::node::timestamp(1_700_000_000_000));
        for mut same in [failed(&token), v1::ListPaymentsRequest { page_size: 7, since, ..failed(&token) }] {
            assert_eq!(Query::of(&mut same).unwrap().token("17"), token);
            assert_eq!(same.page_token, "17");
        }
        let refused = |refused: Result<Query, Error>| {
            assert!(matches!(refused, Err(Error::Misuse { field, .. }) if field == "page_token"));
        };
        refused(Query::of(&mut list(v1::PaymentStatus::Succeeded, "", &token)));
        refused(Query::of(&mut list(v1::PaymentStatus::Failed, "rent", &token)));
        refused(Query::of(&mut v1::ListInvoicesRequest { page_token: token.clone(), ..Default::default() }));
        for made_up in ["17", "x", &token[..9]] {
            refused(Query::of(&mut failed(made_up)));
        }
        assert_eq!(Query::of(&mut failed("")).unwrap().token(""), "");
    }

    #[test]
    fn a_page_that_ends_the_list_says_so_and_no_page_is_too_long() {
        let peers: Vec<_> = (0..2500).map(|n| v1::Peer { node_id: format!("{n:04}"), ..Default::default() }).collect();
        let (first, next) = page(peers.clone(), 0, "").unwrap();
        assert_eq!((first.len(), next.as_str()), (1000, "0999"));
        assert_eq!(page(peers.clone(), i32::MAX, "").unwrap().0.len(), 1000);
        let (last, next) = page(peers.clone(), 500, "1999").unwrap();
        assert_eq!((last.len(), next.as_str()), (500, ""));
        assert!(matches!(page(peers, -1, ""), Err(Error::Misuse { field, .. }) if field == "page_size"));
    }

    #[test]
    fn a_page_of_rows_has_a_next_one_unless_it_is_the_last() {
        let payments = |count| (0..count).map(|n| v1::Payment { sequence: 50 - n, ..Default::default() }).collect();
        let rows = Rows::of(2, "").unwrap();
        assert_eq!(rows, Rows { limit: 3, before: None });
        let (page, next) = rows.page::<v1::Payment>(payments(3));
        assert_eq!((page.len(), next.as_str()), (2, "49"));
        assert_eq!(Rows::of(2, &next).unwrap().before, Some(49));
        assert_eq!(rows.page::<v1::Payment>(payments(2)).1, "");
        assert_eq!(Rows::of(0, "").unwrap().limit, 101);
        for (size, token, field) in [(-1, "", "page_size"), (0, "x", "page_token")] {
            assert!(matches!(Rows::of(size, token), Err(Error::Misuse { field: at, .. }) if at == field));
        }
    }

    #[test]
    fn a_page_ends_where_the_answer_would_be_too_long_but_never_before_its_first_row() {
        let payment = |bytes| v1::Payment { invoice: "x".repeat(bytes), sequence: 7, ..Default::default() };
        let rows = Rows { limit: 1001, before: None };
        let (page, next) = rows.page(vec![payment(64 << 10); 1000]);
        assert!((40..48).contains(&page.len()) && next == "7", "{}", page.len());
        assert_eq!(rows.page(vec![payment(10); 1000]).0.len(), 1000);
        assert_eq!(rows.page(vec![payment(MOST_BYTES * 2); 2]).0.len(), 1);
        assert!(rows.page(Vec::<v1::Payment>::new()).0.is_empty());
    }

    #[test]
    fn the_node_gets_the_position_at_which_a_page_has_ended() {
        fn after<T: Sought>(last: T) -> T::Position {
            wanted::<T>(0, &last.place()).unwrap().after.unwrap()
        }
        assert_eq!(after(v1::WalletAddress { index: 7, taproot: true, ..Default::default() }), (false, 7, true));
        assert_eq!(after(v1::WalletAddress { index: 0, change: true, ..Default::default() }), (true, 0, false));
        assert_eq!(after(v1::Channel { channel_id: "07".repeat(32), ..Default::default() }), [7; 32]);
        let label = v1::Label { kind: v1::LabelKind::Output.into(), reference: "a:1".into(), label: "x".into() };
        assert_eq!(after(label), (v1::LabelKind::Output, "a:1".into()));
        let txid = format!("{:064}", 1);
        for height in [None, Some(0), Some(900_000)] {
            let last = v1::Transaction { txid: txid.clone(), block_height: height, ..Default::default() };
            assert_eq!(after(last), TransactionPlace::new(height.map(i32::cast_unsigned), txid.parse().unwrap()));
        }
        assert!(wanted::<v1::Transaction>(0, "17").is_err());
    }

    #[test]
    fn addresses_come_newest_first_and_change_last() {
        let address = |index, change| v1::WalletAddress { index, change, ..Default::default() };
        let all = vec![address(0, true), address(2, false), address(10, false), address(10, true)];
        let (all, _) = page(all, 0, "").unwrap();
        assert_eq!(all, [address(10, false), address(2, false), address(10, true), address(0, true)]);
    }
}
