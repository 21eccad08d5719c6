//! One file for each group of commands: its part of the command line, and what it does.

pub mod channel;
pub mod channel_backup;
pub mod database;
pub mod doctor;
pub mod drill;
pub mod forward;
pub mod front;
pub mod funding;
pub mod graph;
pub mod init;
pub mod invoice;
pub mod leader;
pub mod ledger;
pub mod manual;
pub mod node;
pub mod offer;
pub mod order;
pub mod payment;
pub mod peer;
pub mod pki;
pub mod policy;
pub mod quarantine;
pub mod rebalance;
pub mod recover;
pub mod refund;
pub mod sealed;
pub mod signer;
pub mod wallet;
pub mod watch;

use serde_json::{Value, json};

use crate::shown;

/// The options of lists that come in pages.
#[derive(Debug, clap::Args)]
pub struct Page {
    /// Number of entries per page
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(i32).range(1..=1000))]
    pub limit: i32,
    /// Continue where the previous page ended
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    pub page_token: String,
}

/// A page as JSON, under the name of its list, and as text.
pub fn page(name: &str, entries: Vec<Value>, columns: &[&str], next_page_token: &str) -> (Value, String) {
    let text = shown::table(&entries, columns, &format!("no {name}\n")) + &more(next_page_token);
    let token = (!next_page_token.is_empty()).then_some(next_page_token);
    (json!({ name: entries, "next_page_token": token }), text)
}

/// How to see the next page, if there is one.
pub fn more(next_page_token: &str) -> String {
    match next_page_token {
        "" => String::new(),
        token => format!("\nthere are more: add --page-token {token}\n"),
    }
}
