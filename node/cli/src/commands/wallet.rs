//! `holdfast wallet`, and its short form `holdfast address`.

mod payouts;
mod send;

use std::path::PathBuf;

use holdfast_proto::node::v1::{self, LabelKind};
use serde_json::{Value, json};

use self::send::How;
use crate::{
    cluster::{Call, Client, Cluster, pages},
    commands::{Page, page},
    failure::Failure,
    idempotency::Once,
    names::TransactionName,
    orders::{self, LIFETIME, terms},
    output::Output,
    shown::{self, fields, table},
    values::{Amount, FeeRate},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create an address to receive money
    NewAddress(NewAddress),
    /// List addresses and how much each received
    Addresses {
        /// Also list change addresses
        #[arg(long)]
        change: bool,
    },
    /// List unspent outputs
    Utxos,
    /// List the wallet's transactions, newest first
    Transactions {
        #[command(flatten)]
        page: Page,
    },
    /// Show what a transaction would cost now; without payees, only the fee rate
    Quote {
        /// An address and what it gets, such as bc1q...=2500sat
        #[arg(value_name = "ADDRESS=AMOUNT", value_parser = payout)]
        payouts: Vec<v1::Payout>,
        /// The transaction should confirm within this many blocks [default: 12]
        #[arg(long)]
        blocks: Option<i32>,
        /// Fee rate of the transaction, instead of an estimate
        #[arg(long, value_name = "SAT/VB", conflicts_with = "blocks")]
        fee_rate: Option<FeeRate>,
        /// Read the payees from a CSV file, as send-many does
        #[arg(long, value_name = "FILE", conflicts_with = "payouts")]
        csv: Option<PathBuf>,
    },
    /// Pay to several addresses in one transaction
    SendMany {
        /// An address and what it gets, such as bc1q...=2500sat
        #[arg(required_unless_present = "csv", value_name = "ADDRESS=AMOUNT", value_parser = payout)]
        payouts: Vec<v1::Payout>,
        /// Read the payees from a CSV file with the columns address, and amount_sat or amount_btc
        #[arg(long, value_name = "FILE", conflicts_with = "payouts")]
        csv: Option<PathBuf>,
        #[command(flatten)]
        how: How,
    },
    /// Pay to an address
    Send {
        /// Address, bitcoin: URI or BIP 353 name to pay
        address: String,
        /// Amount to send, such as 2500sat; needed unless the URI has one
        amount: Option<Amount>,
        #[command(flatten)]
        how: How,
    },
    /// Send everything except the wallet reserve to an address; with --utxo, everything in those outputs
    SendAll {
        /// Address, bitcoin: URI or BIP 353 name to pay
        address: String,
        #[command(flatten)]
        how: How,
        /// Send nothing if there is more. Without it, a script relies on the balance that the replica reports
        #[arg(long, value_name = "AMOUNT")]
        at_most: Option<Amount>,
    },
    /// Show what has become of a withdrawal: its state, its current transaction and its confirmations
    Withdrawal {
        /// The idempotency key under which it was sent
        idempotency_key: String,
    },
    /// List the withdrawals that have waited for approval, newest first
    Withdrawals {
        /// Only those that still wait
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        page: Page,
    },
    /// Cancel a withdrawal that waits, even an approved one
    Cancel {
        /// Its idempotency key
        idempotency_key: String,
    },
    /// Raise the fee of an unconfirmed transaction
    Bump {
        /// The transaction's id, or one of its outpoints
        txid: TransactionName,
        /// Fee rate to reach
        #[arg(long, value_name = "SAT/VB")]
        fee_rate: FeeRate,
        /// Replace it and all withdrawals that are connected with it by one transaction, which pays all their payees
        #[arg(long)]
        chain: bool,
        #[command(flatten)]
        once: Once,
    },
    /// Merge the smallest UTXOs into one, so that later transactions need fewer
    Consolidate {
        /// Fee rate of the transaction [default: bitcoind's estimate for twelve blocks]
        #[arg(long, value_name = "SAT/VB")]
        fee_rate: Option<FeeRate>,
        /// Merge at most this many UTXOs, up to 1400 [default: 500]
        #[arg(long, value_name = "COUNT")]
        max_coins: Option<i32>,
        /// Send nothing if the fee would be higher
        #[arg(long, value_name = "AMOUNT")]
        max_fee: Option<Amount>,
        #[command(flatten)]
        once: Once,
    },
    /// Label an address, a transaction or an output; without a text, remove the label
    Label {
        /// Address, transaction or output to label
        #[arg(value_name = "ADDRESS|TXID|TXID:VOUT")]
        reference: String,
        /// Text of the label
        #[arg(default_value = "")]
        label: String,
    },
    /// List labels; `--json | jq -c '.labels[]'` prints lines that other wallets can import (BIP 329)
    Labels,
    /// Show the watch-only descriptors, for other tools
    Descriptors,
    /// Search old blocks for transactions that the wallet missed
    Rescan {
        /// First block to search
        from_height: i32,
    },
}

#[derive(Debug, clap::Args)]
pub struct NewAddress {
    /// Create a taproot address (bc1p...)
    #[arg(long)]
    taproot: bool,
    #[command(flatten)]
    once: Once,
}

const WITHDRAWAL: &[&str] = &["idempotency_key", "state", "amount_sat", "address", "token_id", "txid", "reason"];

pub async fn run(cluster: &Cluster, command: Command) -> Result<Output, Failure> {
    match command {
        Command::NewAddress(new) => new.run(cluster).await,
        Command::Addresses { change } => {
            let addresses = pages(async |page_token: String| {
                let request = v1::ListAddressesRequest { include_change: change, page_token, ..Default::default() };
                let call = async |mut c: Client| c.list_addresses(request.clone()).await;
                let list = cluster.on_leader(Call::Quick(None), call).await?;
                Ok((list.addresses, list.next_page_token))
            });
            let addresses = shown::all(&addresses.await?);
            let text = table(&addresses, &["address", "index", "change", "received_sat", "label"], "no addresses");
            Ok(Output::ok(json!({ "addresses": addresses }), text))
        }
        Command::Utxos => {
            let utxos = shown::all(&utxos(cluster).await?);
            let text = table(&utxos, &["outpoint", "amount_sat", "block_height", "reserved", "label"], "no outputs");
            Ok(Output::ok(json!({ "utxos": utxos }), text))
        }
        Command::Transactions { page: Page { limit, page_token } } => {
            let request = v1::ListTransactionsRequest {
                page_size: limit,
                page_token,
                include_mempool: true,
                ..Default::default()
            };
            let call = async |mut c: Client| c.list_transactions(request.clone()).await;
            let list = cluster.on_leader(Call::Quick(None), call).await?;
            let columns = ["txid", "time", "block_height", "change_sat", "fee_sat", "label"];
            let (json, text) = page("transactions", shown::all(&list.transactions), &columns, &list.next_page_token);
            Ok(Output::ok(json, text))
        }
        Command::Withdrawal { idempotency_key } => {
            let request = v1::GetWithdrawalRequest { idempotency_key };
            let call = async |mut c: Client| c.get_withdrawal(request.clone()).await;
            let found = shown::json(&cluster.on_leader(Call::Quick(None), call).await?);
            let text = fields(&found, &[WITHDRAWAL, &["first_txid", "confirmations", "fee_sat", "label"]].concat());
            Ok(Output::ok(found, text))
        }
        Command::Withdrawals { open, page: Page { limit, page_token } } => {
            let request = v1::ListWithdrawalsRequest { page_size: limit, page_token, only_open: open };
            let call = async |mut c: Client| c.list_withdrawals(request.clone()).await;
            let list = cluster.on_leader(Call::Quick(None), call).await?;
            let (json, text) = page("withdrawals", shown::all(&list.withdrawals), WITHDRAWAL, &list.next_page_token);
            let others =
                "\nthis lists only those that have waited for approval: `holdfast wallet transactions` has all";
            Ok(Output::ok(json, if list.withdrawals.is_empty() { text + others } else { text }))
        }
        Command::Cancel { idempotency_key } => {
            let request = v1::CancelWithdrawalRequest { idempotency_key };
            let call = async |mut c: Client| c.cancel_withdrawal(request.clone()).await;
            let failed = shown::json(&cluster.on_leader(Call::Quick(None), call).await?);
            let text = fields(&failed, WITHDRAWAL);
            Ok(Output::ok(failed, text))
        }
        Command::Quote { payouts, blocks, fee_rate, csv } => {
            let payouts = csv.as_deref().map_or(Ok(payouts), payouts::read)?;
            let fee_rate_sat_per_vb = fee_rate.map(|rate| rate.0);
            let request =
                v1::QuoteFeeRequest { payouts, confirm_blocks: blocks, fee_rate_sat_per_vb, ..Default::default() };
            let call = async |mut c: Client| c.quote_fee(request.clone()).await;
            let mut quote = shown::json(&cluster.on_leader(Call::Quick(None), call).await?);
            if let Some(sat) = request.payouts.iter().map(|payout| payout.amount_sat).reduce(i64::saturating_add) {
                (quote["payee_count"], quote["total_sat"]) = (request.payouts.len().into(), sat.into());
            }
            let text = fields(&quote, &["payee_count", "total_sat", "fee_rate_sat_per_vb", "fee_sat"]);
            Ok(Output::ok(quote, text))
        }
        Command::SendMany { payouts, csv, how } => {
            send::many(cluster, csv.as_deref().map_or(Ok(payouts), payouts::read)?, how).await
        }
        Command::Send { address, amount, how } => send::one(cluster, &address, amount, how).await,
        Command::SendAll { address, how, at_most } => send::all(cluster, &address, at_most, how).await,
        Command::Bump { txid: TransactionName(txid), fee_rate: FeeRate(fee_rate_sat_per_vb), chain, once } => {
            let key = once.key()?;
            let fee = terms::once(&key.to_string(), terms::fee(fee_rate_sat_per_vb));
            let order = orders::sign_terms(cluster, Some(fee), LIFETIME).await?;
            let idempotency_key = key.to_string();
            let request = v1::BumpTransactionRequest { order, txid, fee_rate_sat_per_vb, chain, idempotency_key };
            let call = async |mut c: Client| c.bump_transaction(request.clone()).await;
            let bumped = shown::json(&cluster.on_leader(Call::Patient(Some(&key)), call).await?);
            let text = fields(&bumped, &["txid", "fee_sat", "replacement", "replaced_txids"]);
            Ok(Output::ok(bumped, text))
        }
        Command::Consolidate { fee_rate, max_coins, max_fee, once } => {
            let key = once.key()?;
            let mut request = v1::ConsolidateCoinsRequest {
                fee_rate_sat_per_vb: fee_rate.map(|rate| rate.0),
                max_coins,
                max_fee_sat: max_fee.map(|fee| fee.msat / 1000),
                idempotency_key: key.to_string(),
                order: vec![],
            };
            request.order = orders::sign_terms(cluster, terms::consolidation(&request), LIFETIME).await?;
            let call = async |mut c: Client| c.consolidate_coins(request.clone()).await;
            let merged = cluster.on_leader(Call::Patient(Some(&key)), call).await?;
            let json = shown::json(&merged);
            let text = match merged.coin_count {
                0 => "no UTXOs are worth merging at this fee rate".to_owned(),
                _ => fields(&json, &["txid", "coin_count", "amount_sat", "fee_sat"]),
            };
            Ok(Output::ok(json, text))
        }
        Command::Label { reference, label } => {
            let request = v1::SetLabelRequest { reference, label };
            let call = async |mut c: Client| c.set_label(request.clone()).await;
            let set = label_json(&cluster.on_leader(Call::Quick(None), call).await?);
            let text = fields(&set, &["type", "ref", "label"]);
            Ok(Output::ok(set, text))
        }
        Command::Labels => {
            let labels = pages(async |page_token: String| {
                let request = v1::ListLabelsRequest { page_token, ..Default::default() };
                let call = async |mut c: Client| c.list_labels(request.clone()).await;
                let list = cluster.on_leader(Call::Quick(None), call).await?;
                Ok((list.labels, list.next_page_token))
            });
            let labels: Vec<Value> = labels.await?.iter().map(label_json).collect();
            let text = table(&labels, &["ref", "type", "label"], "no labels");
            Ok(Output::ok(json!({ "labels": labels }), text))
        }
        Command::Descriptors => {
            let call = async |mut c: Client| c.get_descriptors(v1::GetDescriptorsRequest {}).await;
            let descriptors = shown::json(&cluster.on_leader(Call::Quick(None), call).await?);
            let text = fields(
                &descriptors,
                &["receive", "receive_taproot", "next_receive_index", "change", "next_change_index"],
            );
            Ok(Output::ok(descriptors, text))
        }
        Command::Rescan { from_height } => rescan(cluster, from_height).await,
    }
}

impl NewAddress {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let key = self.once.key()?;
        let request = v1::NewAddressRequest { idempotency_key: key.to_string(), taproot: self.taproot };
        let call = async |mut c: Client| c.new_address(request.clone()).await;
        let new = cluster.on_leader(Call::Quick(Some(&key)), call).await?;
        Ok(Output::ok(shown::json(&new), new.address))
    }
}

async fn utxos(cluster: &Cluster) -> Result<Vec<v1::Utxo>, Failure> {
    pages(async |page_token: String| {
        let request = v1::ListUtxosRequest { page_token, ..Default::default() };
        let list = cluster.on_leader(Call::Quick(None), async |mut c| c.list_utxos(request.clone()).await).await?;
        Ok((list.utxos, list.next_page_token))
    })
    .await
}

fn payout(text: &str) -> Result<v1::Payout, String> {
    let (address, amount) = text.split_once('=').ok_or("must be ADDRESS=AMOUNT, such as bc1q...=2500sat")?;
    let amount_sat = amount.parse::<Amount>()?.whole_sat().ok_or("the amount must be in whole satoshi")?;
    Ok(v1::Payout { address: address.to_owned(), amount_sat, order: vec![] })
}

/// A label in the format of BIP 329.
fn label_json(label: &v1::Label) -> Value {
    let kind = match label.kind() {
        LabelKind::Address => "addr",
        LabelKind::Transaction => "tx",
        LabelKind::Output => "output",
        LabelKind::Unspecified => "",
    };
    json!({ "type": kind, "ref": label.reference, "label": label.label })
}

/// Scans some blocks per call, so that no call takes long, and a takeover costs only the last one.
pub async fn rescan(cluster: &Cluster, from_height: i32) -> Result<Output, Failure> {
    let mut request = v1::RescanWalletRequest { from_height, block_count: 0 };
    let mut txids = Vec::new();
    loop {
        let call = async |mut c: Client| c.rescan_wallet(request).await;
        let part = cluster.on_leader(Call::Patient(None), call).await?;
        txids.extend(part.txids);
        if part.next_height > part.tip_height || part.next_height <= request.from_height {
            let blocks = part.next_height.saturating_sub(from_height);
            let text = format!(
                "searched {blocks} blocks from {from_height} and found {} transactions\n{}",
                txids.len(),
                txids.join("\n")
            );
            let json = json!({ "from_height": from_height, "to_height": part.next_height - 1, "txids": txids });
            return Ok(Output::ok(json, text));
        }
        request.from_height = part.next_height;
    }
}
