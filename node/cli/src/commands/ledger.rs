//! `holdfast ledger`.

use std::io::{self, Write};

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::Value;

use crate::{
    cluster::{Call, Client, Cluster},
    commands::{Page, page},
    failure::Failure,
    output::Output,
    shown,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the movements of money, newest first
    List {
        #[command(flatten)]
        page: Page,
    },
    /// Print all entries as CSV, newest first. The column change_msat adds up to the node's money
    Export,
    /// Compare the ledger with the money in the wallet and the channels. Exits with 70 if they differ
    Check,
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::List { page: Page { limit, page_token } } => {
                let request = v1::ListLedgerEntriesRequest { page_size: limit, page_token };
                let list = cluster.on_any(async |mut c| c.list_ledger_entries(request.clone()).await).await?;
                let columns =
                    ["sequence", "create_time", "kind", "change_msat", "amount_msat", "reversal", "reference"];
                let (json, text) = page("entries", shown::all(&list.entries), &columns, &list.next_page_token);
                Ok(Output::ok(json, text))
            }
            Self::Export => export(cluster, io::stdout()).await.map(|()| Output::printed()),
            Self::Check => {
                let request = v1::CheckLedgerRequest {};
                Ok(show(&cluster.on_leader(Call::Quick(None), async |mut c| c.check_ledger(request).await).await?))
            }
        }
    }
}

/// Entries never change, and newer ones come before the first page. So the file is the ledger of one moment.
async fn export(cluster: &Cluster, out: impl Write) -> Result<(), Failure> {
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
    let failed = |error: csv::Error| Failure::new(Exit::Io, format!("the export is incomplete: {error}"));
    let mut file = csv::Writer::from_writer(out);
    file.write_record(COLUMNS).map_err(failed)?;
    let mut request = v1::ListLedgerEntriesRequest { page_size: 1000, page_token: String::new() };
    loop {
        let call = async |mut c: Client| c.list_ledger_entries(request.clone()).await;
        let list = cluster.on_leader(Call::Quick(None), call).await?;
        for entry in shown::all(&list.entries) {
            file.write_record(COLUMNS.map(|column| cell(&entry[column]))).map_err(failed)?;
        }
        if list.next_page_token.is_empty() {
            return file.flush().map_err(|error| failed(error.into()));
        }
        request.page_token = list.next_page_token;
    }
}

/// A spreadsheet runs a text that begins like a formula, and the reference of a correction can be any text.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if text.starts_with(|first: char| first.is_ascii_alphanumeric()) => text.clone(),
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
    if check.paid_twice_count > 0 {
        let count = check.paid_twice_count;
        text += &format!("\ninvoices paid more than once: {count}; see the SQL view holdfast_public.paid_twice\n");
    }
    Output { json: shown::json(check), text, exit: if check.difference_msat == 0 { Exit::Ok } else { Exit::Software } }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_text_is_never_a_formula_and_a_number_stays_a_number() {
        let cells = [json!("=1+1"), json!("\t@SUM(A1)"), json!("-2"), json!(-2), json!("wallet"), json!(null)];
        assert_eq!(cells.map(|value| cell(&value)), ["'=1+1", "'\t@SUM(A1)", "'-2", "-2", "wallet", ""]);
    }
}
