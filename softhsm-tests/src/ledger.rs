//! The node's own ledger: its entries, and its comparison with the money.

use anyhow::Result;
use holdfast_local::{Client, Probe};
use holdfast_proto::node::v1::{self, LedgerAccountState as State, LedgerEntryKind};

use crate::{PROMPT, Scene};

impl Scene {
    /// Waits until the leader finds each account equal to its money, except those of channels that are still closing.
    pub async fn ledger_is_equal(&self) -> Result<v1::CheckLedgerResponse> {
        let is_equal = async || {
            let ask = async |mut client: Client| client.check_ledger(v1::CheckLedgerRequest {}).await;
            let check = self.operator().ask("a check of the ledger", PROMPT, ask).await?;
            let is_equal = check.accounts.iter().all(|one| matches!(one.state(), State::Equal | State::Closing));
            // Even a difference that goes away again would have raised an alarm.
            anyhow::ensure!(check.difference_msat == 0, "the ledger differs from the money: {check:#?}");
            Ok(Probe::when(is_equal, check.clone(), || format!("{check:#?}")))
        };
        self.wait_for("the ledger to equal the money", PROMPT, is_equal).await
    }

    /// All entries, oldest first, once the ledger equals the money.
    pub async fn entries(&self) -> Result<Entries> {
        self.ledger_is_equal().await?;
        let (mut entries, mut page_token) = (Vec::new(), String::new());
        loop {
            // Small pages, so that every test turns some.
            let request = v1::ListLedgerEntriesRequest { page_size: 20, page_token, ..Default::default() };
            let ask = async |mut client: Client| client.list_ledger_entries(request.clone()).await;
            let page = self.explain(self.operator().ask("the ledger", PROMPT, ask).await)?;
            entries.extend(page.entries);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                entries.reverse();
                return Ok(Entries(entries));
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Entries(pub Vec<v1::LedgerEntry>);

impl Entries {
    /// What the node has gained by entries of this kind, or lost if negative.
    pub fn change_msat(&self, kind: LedgerEntryKind) -> i64 {
        self.0.iter().filter(|entry| entry.kind() == kind).map(|entry| entry.change_msat).sum()
    }

    pub fn balance_msat(&self, account: &str) -> i64 {
        let sign =
            |entry: &v1::LedgerEntry| i64::from(entry.to_account == account) - i64::from(entry.from_account == account);
        self.0.iter().map(|entry| entry.amount_msat * sign(entry)).sum()
    }
}
