//! `holdfast ledger`.

mod labels;

use std::{
    io::{self, Write},
    time::SystemTime,
};

use holdfast_ops::exit::Exit;
use holdfast_proto::node::{unix_ms, v1};
use serde_json::{Value, json};

use self::labels::Labels;
use crate::{
    cluster::{Call, Client, Cluster},
    commands::{Page, page},
    failure::Failure,
    output::Output,
    shown,
    values::When,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the movements of money, newest first
    List(List),
    /// Print the entries as CSV, newest first. Over all time, the column change_msat adds up to the node's money
    Export(Export),
    /// Compare the ledger with the money in the wallet and the channels. Exits with 70 if they differ
    Check,
}

#[derive(Debug, clap::Args)]
pub struct List {
    #[command(flatten)]
    page: Page,
    /// List oldest first, from the cursor of an earlier answer, or from 0, the beginning
    #[arg(long, value_name = "CURSOR", conflicts_with = "since")]
    after: Option<String>,
    /// List oldest first, from a day in UTC (2026-01-01), a time, or how long ago (30d)
    #[arg(long, value_name = "WHEN")]
    since: Option<When>,
}

#[derive(Debug, clap::Args)]
pub struct Export {
    /// Only entries from then on: a day in UTC (2026-01-01), a time, or how long ago (30d)
    #[arg(long, value_name = "WHEN")]
    since: Option<When>,
    /// Only entries before then
    #[arg(long, value_name = "WHEN")]
    until: Option<When>,
    /// Add a column with today's label of the payment, output, address or transaction. Without one, a rebalance says so,
    /// and other money that has left shows its idempotency key
    #[arg(long)]
    labels: bool,
    /// Add the columns label, idempotency_key, rebalance and txid, as they were booked
    #[arg(long)]
    details: bool,
    /// End with the rows opening-balance and closing-balance, which have the node's money in a column balance_msat
    #[arg(long)]
    balances: bool,
}

/// Entries are in the order of their times, unless the database's clock was set back. This allows for a day.
const DISORDER_MS: u64 = 86_400_000;

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::List(options) => list(cluster, options).await,
            Self::Export(options) => export(cluster, &options, io::stdout()).await.map(|()| Output::printed()),
            Self::Check => {
                let request = v1::CheckLedgerRequest {};
                Ok(show(&cluster.on_leader(Call::Quick(None), async |mut c| c.check_ledger(request).await).await?))
            }
        }
    }
}

async fn list(
    cluster: &Cluster,
    List { page: Page { limit, page_token }, after, since }: List,
) -> Result<Output, Failure> {
    let is_forward = after.is_some() || since.is_some();
    let since = since.map(|when| when.0);
    let request = v1::ListLedgerEntriesRequest { page_size: limit, page_token, after, since, ..Default::default() };
    let list = cluster.on_any(async |mut c| c.list_ledger_entries(request.clone()).await).await?;
    let columns = ["sequence", "create_time", "kind", "change_msat", "amount_msat", "reversal", "reference"];
    let (mut json, mut text) = page("entries", shown::all(&list.entries), &columns, &list.next_page_token);
    if is_forward {
        let cursor = list.cursor.ok_or_else(|| too_old("read the ledger forward"))?;
        text += &format!("\nto continue at any time: --after {cursor}\n");
        json["cursor"] = cursor.into();
    }
    Ok(Output::ok(json, text))
}

/// A replica ignores the fields of a request that it does not know.
fn too_old(task: &str) -> Failure {
    Failure::new(Exit::Unavailable, format!("the replica is too old to {task}: upgrade it"))
}

/// Entries never change, and newer ones come before the first page. So the file is the ledger of one moment.
async fn export(cluster: &Cluster, options: &Export, out: impl Write) -> Result<(), Failure> {
    const COLUMNS: [&str; 10] = [
        "sequence",
        "create_time",
        "kind",
        "from_account",
        "to_account",
        "amount_msat",
        "change_msat",
        "reference",
        "block_height",
        "reversal",
    ];
    let period =
        options.since.map_or(0, |when| unix_ms(&when.0))..options.until.map_or(u64::MAX, |when| unix_ms(&when.0));
    if period.is_empty() {
        return Err(Failure::new(
            Exit::Usage,
            "--until must be later than --since: it names the first moment to leave out",
        ));
    }
    let now_ms = unix_ms(&SystemTime::now().into());
    if options.balances && options.until.or(options.since).is_some_and(|when| unix_ms(&when.0) > now_ms) {
        return Err(Failure::new(
            Exit::Usage,
            "--balances cannot show a time in the future: to end with today's balance, give a past --since and no --until",
        ));
    }
    let time = |entry: &v1::LedgerEntry| entry.create_time.as_ref().map_or(0, unix_ms);
    let labels = if options.labels { Some(Labels::fetch(cluster).await?) } else { None };
    let failed = |error: csv::Error| Failure::new(Exit::Io, format!("the export is incomplete: {error}"));
    let fetch = async |request: &v1::ListLedgerEntriesRequest| {
        let call = async |mut c: Client| c.list_ledger_entries(request.clone()).await;
        cluster.on_leader(Call::Quick(None), call).await
    };
    let mut columns = COLUMNS.to_vec();
    columns.extend(options.balances.then_some("balance_msat"));
    columns.extend((options.labels || options.details).then_some("label"));
    if options.details {
        columns.extend(["idempotency_key", "rebalance", "txid"]);
    }
    let row = |fields: &Value| columns.iter().map(|column| cell(&fields[column])).collect::<Vec<_>>();
    let mut file = csv::Writer::from_writer(out);
    file.write_record(&columns).map_err(failed)?;

    let mut request =
        v1::ListLedgerEntriesRequest { page_size: 1000, include_balance: options.balances, ..Default::default() };
    let mut list = fetch(&request).await?;
    let end = list.cursor.take();
    if options.balances && end.is_none() {
        return Err(too_old("show balances"));
    }
    // Both begin as today's balance. Going back in time, we take out each entry that is later than they are.
    let mut opening_msat = list.balance_msat.unwrap_or(0);
    let mut closing_msat = opening_msat;
    loop {
        for entry in list.entries.iter().filter(|entry| time(entry) >= period.start) {
            opening_msat = opening_msat.saturating_sub(entry.change_msat);
            if !period.contains(&time(entry)) {
                closing_msat = closing_msat.saturating_sub(entry.change_msat);
                continue;
            }
            let mut fields = shown::json(entry);
            if let Some(labels) = &labels {
                fields["label"] = labels.of(entry).into();
            }
            file.write_record(row(&fields)).map_err(failed)?;
        }
        let is_past = list.entries.iter().all(|entry| time(entry) < period.start.saturating_sub(DISORDER_MS));
        if list.next_page_token.is_empty() || is_past {
            break;
        }
        request.page_token = list.next_page_token;
        list = fetch(&request).await?;
    }
    if options.balances {
        // This fails if the database has meanwhile lost entries that the balance includes.
        fetch(&v1::ListLedgerEntriesRequest { page_size: 1, after: end, ..Default::default() }).await?;
        for (kind, when, msat) in
            [("opening-balance", options.since, opening_msat), ("closing-balance", options.until, closing_msat)]
        {
            let time = when.map(|when| shown::json(&when.0));
            let fields = json!({ "kind": kind, "create_time": time, "balance_msat": msat });
            file.write_record(row(&fields)).map_err(failed)?;
        }
    }
    file.flush().map_err(|error| failed(error.into()))
}

/// A spreadsheet runs a text that begins like a formula, and a label or the reference of a correction can be any text.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if text.starts_with(|first: char| first.is_alphanumeric()) => text.clone(),
        Value::String(text) => format!("'{text}"),
        other => other.to_string(),
    }
}

fn show(check: &v1::CheckLedgerResponse) -> Output {
    let columns = ["account", "state", "booked_msat", "held_msat", "difference_msat"];
    let mut text = shown::table(&shown::all(&check.accounts), &columns, "");
    if check.difference_msat != 0 {
        text += &format!("\nWARNING: the ledger differs from the money by {}\n", shown::msat(check.difference_msat));
    }
    if check.unexplained_close_msat != 0 {
        let amount = shown::msat(check.unexplained_close_msat);
        text += &format!("\nWARNING: recent closes differ from the ledger by {amount}; see `holdfast ledger list`\n");
    }
    if check.paid_twice_count > 0 {
        let count = check.paid_twice_count;
        text += &format!("\ninvoices paid more than once: {count}; see the SQL view holdfast_public.paid_twice\n");
    }
    Output { json: shown::json(check), text, exit: if check.difference_msat == 0 { Exit::Ok } else { Exit::Software } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_never_a_formula_and_a_number_stays_a_number() {
        let cells = [json!("=1+1"), json!("\t@SUM(A1)"), json!("-2"), json!(-2), json!("wallet"), json!(null)];
        assert_eq!(cells.map(|value| cell(&value)), ["'=1+1", "'\t@SUM(A1)", "'-2", "-2", "wallet", ""]);
    }
}
