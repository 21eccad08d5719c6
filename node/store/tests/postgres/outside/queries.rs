//! Runs every query whose parameters or rows come from outside.

use holdfast_model::{ExpiredInvoices, ForwardFilter, LedgerCursor, Page, PaymentFilter, PaymentOrder, ReadError};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};
use holdfast_store::postgres::PgReader;
use tokio_postgres::Client;

use super::values::{Values, YEAR_9999_MS};
use super::writes::{DIRECTIONS, KINDS, STATUSES};

/// One call of each query that takes a caller's parameters.
pub async fn ask(reader: &PgReader, values: &mut Values) -> Result<(), ReadError> {
    let time = |values: &mut Values| values.0.bool().then(|| values.number(YEAR_9999_MS));
    let (limit, cursor, id) = (values.one_of(&[0, 1, 5]), values.number(u64::MAX), values.id());
    let before = values.maybe(|it| it.number(u64::MAX));
    let scope: Scope = "shop".parse().unwrap();
    let orders = [PaymentOrder::NewestFirst, PaymentOrder::CreatedAfter(cursor), PaymentOrder::SettledAfter(cursor)];
    let filter = PaymentFilter {
        order: values.one_of(&orders),
        direction: values.maybe(|it| it.one_of(&DIRECTIONS)),
        kind: values.maybe(|it| it.one_of(&KINDS)),
        status: values.maybe(|it| it.one_of(&STATUSES)),
        label: values.maybe(Values::label),
        scope: values.0.bool().then(|| scope.clone()),
        since_ms: time(values),
        until_ms: time(values),
        payable: values.maybe(|it| ExpiredInvoices { through_s: it.number(u64::MAX), earlier: vec![[cursor; 2]] }),
    };
    reader.payments(limit, before, &filter).await?;
    reader.payment(id).await?;
    reader.parts(id, values.one_of(&DIRECTIONS)).await?;
    reader.part(id).await?;
    match reader.attempt(&values.key()).await {
        Ok(_) | Err(ReadError::KeyEncoding { .. }) => {}
        Err(error) => return Err(error),
    }
    let kind = values.one_of(&[OwnedKind::Invoice, OwnedKind::Spend]);
    reader.owner(kind, id).await?;
    reader.owned(&scope, kind, &[id, id]).await?;
    reader.offers(limit, before).await?;
    let filter = ForwardFilter {
        since_ms: time(values),
        until_ms: time(values),
        channel: values.maybe(Values::id),
        incoming: &Vec::from_iter(values.maybe(Values::id)),
        outgoing: &Vec::from_iter(values.maybe(Values::id)),
        from_oldest: values.maybe(|it| it.number(u64::MAX)),
    };
    reader.forwards(limit, before, filter).await?;
    reader.forward_totals(filter).await?;
    reader.channel(&values.bytes(512)).await?;
    reader.opening(values.user_channel_id()).await?;
    reader.known_channels(&[(id, [2; 33])]).await?;
    reader.receipts(&[id]).await?;
    reader.ledger(limit, before).await?;
    reader.ledger_after(LedgerCursor { sequence: cursor, at_ms: values.number(u64::MAX) }, limit).await?;
    reader.ledger_cursor_at(values.number(YEAR_9999_MS)).await?;
    reader.events(cursor, limit).await.map(drop)
}

/// Reads every row that the API lists.
pub async fn list(reader: &PgReader) -> Result<(), ReadError> {
    for row in reader.payments(u32::MAX, None, &PaymentFilter::default()).await? {
        reader.parts(row.payment_id, row.direction).await?;
    }
    reader.offers(u32::MAX, None).await?;
    reader.forwards(u32::MAX, None, ForwardFilter::default()).await?;
    reader.forward_totals(ForwardFilter::default()).await?;
    reader.closed_channels(None, &Page { after: None, limit: usize::MAX }).await?;
    reader.peers().await?;
    reader.records("withdrawals").await?;
    reader.ledger(u32::MAX, None).await?;
    reader.ledger_balances().await?;
    reader.ledger_end().await?;
    reader.events(0, u32::MAX).await.map(drop)
}

/// Computes every column of every view, as a role that may read nothing else.
pub async fn report(admin: &Client) -> Result<(), tokio_postgres::Error> {
    let role = "BEGIN; CREATE ROLE reporting; GRANT USAGE ON SCHEMA holdfast_public TO reporting;
        GRANT SELECT ON ALL TABLES IN SCHEMA holdfast_public TO reporting; SET LOCAL ROLE reporting";
    admin.batch_execute(role).await?;
    for view in admin.query("SELECT viewname::text FROM pg_views WHERE schemaname = 'holdfast_public'", &[]).await? {
        admin.batch_execute(&format!("SELECT * FROM holdfast_public.{}", view.get::<_, &str>(0))).await?;
    }
    admin.batch_execute("ROLLBACK").await
}
