//! Lists the ledger in pages: newest first, or forward for a job that copies each entry once.

use holdfast_model::LedgerCursor;
use holdfast_proto::{
    error::Error,
    node::{
        unix_ms,
        v1::{self, ListLedgerEntriesRequest as Request, ListLedgerEntriesResponse as Response},
    },
};

use crate::{
    Backend,
    paging::{Query, Rows},
};

pub(super) async fn list(backend: &dyn Backend, mut request: Request) -> Result<Response, Error> {
    let query = Query::of(&mut request)?;
    let parse = |field, text: &str| text.parse::<LedgerCursor>().map_err(|why| Error::misuse(field, why));
    let after = match (&request.after, request.since) {
        (None, None) => None,
        (Some(_), Some(_)) => {
            return Err(Error::misuse("since", "excludes after: once you have a cursor, give only that"));
        }
        _ if request.include_balance => return Err(Error::misuse("include_balance", "excludes after and since")),
        _ if !request.page_token.is_empty() => Some(parse("page_token", &request.page_token)?),
        (Some(after), None) => Some(parse("after", after)?),
        (None, Some(since)) => Some(backend.ledger_cursor_at(since).await?),
    };
    let page = match after {
        Some(after) => oldest_first(backend, after, request.page_size).await?,
        None => newest_first(backend, &request).await?,
    };
    Ok(Response { next_page_token: query.token(&page.next_page_token), ..page })
}

async fn oldest_first(backend: &dyn Backend, after: LedgerCursor, page_size: i32) -> Result<Response, Error> {
    let rows = Rows::of(page_size, "")?;
    let (entries, next) = rows.page(backend.ledger_entries_after(after, rows.limit).await?);
    let cursor = entries.last().map_or(after, cursor_after).to_string();
    let next_page_token = if next.is_empty() { next } else { cursor.clone() };
    Ok(Response { entries, next_page_token, cursor: Some(cursor), balance_msat: None })
}

async fn newest_first(backend: &dyn Backend, request: &Request) -> Result<Response, Error> {
    let mut rows = Rows::of(request.page_size, &request.page_token)?;
    let mut page = Response::default();
    if request.include_balance && rows.before.is_none() {
        let (end, balance_msat) = backend.ledger_end().await?;
        // The balance lacks entries that are committed from now on.
        rows.before = Some(end.sequence + 1);
        page.cursor = Some(end.to_string());
        page.balance_msat = Some(balance_msat);
    }
    let (entries, next_page_token) = rows.page(backend.ledger_entries(rows).await?);
    Ok(Response { entries, next_page_token, ..page })
}

fn cursor_after(entry: &v1::LedgerEntry) -> LedgerCursor {
    LedgerCursor { sequence: entry.sequence.cast_unsigned(), at_ms: entry.create_time.as_ref().map_or(0, unix_ms) }
}
