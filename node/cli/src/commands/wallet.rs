//! `holdfast wallet`, and its short form `holdfast address`.

mod payouts;

use std::path::PathBuf;

use holdfast_ops::exit::Exit;
use holdfast_orders::payee::{Lookup, Payee};
use holdfast_proto::{
    error::Error,
    node::{
        signed, status,
        v1::{self, LabelKind},
    },
    quorum::PENDING,
};
use serde_json::{Value, json};

use crate::{
    cluster::{Call, Client, Cluster, pages},
    commands::{Page, page},
    confirm,
    failure::Failure,
    idempotency::Once,
    lookup::{self, wrong_payee},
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
    /// Send everything except the reserve to an address; with --utxo, everything in those outputs
    SendAll {
        /// Address, bitcoin: URI or BIP 353 name to pay
        address: String,
        #[command(flatten)]
        how: How,
        /// Send nothing if there is more. Without it, a script relies on the balance that the replica reports
        #[arg(long, value_name = "AMOUNT")]
        at_most: Option<Amount>,
        /// Do not ask for confirmation; scripts are never asked
        #[arg(short, long)]
        yes: bool,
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
    /// Merge the smallest coins into one, so that later transactions need fewer
    Consolidate {
        /// Fee rate of the transaction [default: bitcoind's estimate for twelve blocks]
        #[arg(long, value_name = "SAT/VB")]
        fee_rate: Option<FeeRate>,
        /// Merge at most this many coins, up to 1400 [default: 500]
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

#[derive(Clone, Debug, clap::Args)]
pub struct How {
    /// Fee rate of the transaction [default: bitcoind's estimate for twelve blocks]
    #[arg(long, value_name = "SAT/VB")]
    fee_rate: Option<FeeRate>,
    /// Send nothing if the fee would be higher
    #[arg(long, value_name = "AMOUNT")]
    max_fee: Option<Amount>,
    /// Spend only this output; may be repeated
    #[arg(long = "utxo", value_name = "TXID:VOUT")]
    utxos: Vec<String>,
    /// Label for the transaction
    #[arg(long, default_value = "", hide_default_value = true)]
    label: String,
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
            let mut payouts = csv.as_deref().map_or(Ok(payouts), payouts::read)?;
            // The command line and the file's reader demand one.
            let first = payouts.remove(0);
            send(cluster, first.address, Sum::Sat(first.amount_sat), payouts, how).await
        }
        Command::Send { address, amount, how } => {
            let usage = |why: &str| Failure::new(Exit::Usage, why);
            let given =
                amount.map(|amount| amount.whole_sat().ok_or_else(|| usage("the amount must be in whole satoshi")));
            let (address, amount_sat) = destination(cluster, &address, given.transpose()?).await?;
            let amount_sat = amount_sat.ok_or_else(|| usage("the amount is missing: add one, such as 2500sat"))?;
            send(cluster, address, Sum::Sat(amount_sat), vec![], how).await
        }
        Command::SendAll { address, how, at_most, yes } => {
            let (address, None) = destination(cluster, &address, None).await? else {
                return Err(wrong_payee("asks for an amount: pay it with `holdfast wallet send`".into()));
            };
            let most = most(cluster, &how.utxos).await?;
            if at_most.is_some_and(|limit| most > limit.msat / 1000) {
                let why = format!("the wallet can send {most}sat, which exceeds --at-most");
                return sent_before(cluster, address, how).await?.ok_or_else(|| Failure::new(Exit::Data, why));
            }
            if !yes && confirm::has_reader(cluster) {
                confirm::confirm(&format!("Send {}, less the fee, to {address}?", shown::sat(most)))?;
            }
            send(cluster, address, Sum::All { most_sat: most }, vec![], how).await
        }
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
                0 => "no coins are worth merging at this fee rate".to_owned(),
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

/// The address to pay, and the amount that is `given_sat` or that the payee asks for.
async fn destination(cluster: &Cluster, text: &str, given_sat: Option<i64>) -> Result<(String, Option<i64>), Failure> {
    let mut payee = lookup::parse(text)?;
    let mut amount_sat = payee.amount_sat_or(given_sat.map(i64::unsigned_abs)).map_err(wrong_payee)?;
    if let Payee { address: None, lookup: Some(Lookup::Name(name)), .. } = &payee {
        payee = cluster.lookups().in_dns(name).await?;
        amount_sat = payee.amount_sat_or(amount_sat).map_err(wrong_payee)?;
    }
    let address = payee.address.clone().ok_or_else(|| wrong_payee(payee.is_not("an on-chain address")))?;
    Ok((address, amount_sat.map(signed)))
}

async fn utxos(cluster: &Cluster) -> Result<Vec<v1::Utxo>, Failure> {
    pages(async |page_token: String| {
        let request = v1::ListUtxosRequest { page_token, ..Default::default() };
        let list = cluster.on_leader(Call::Quick(None), async |mut c| c.list_utxos(request.clone()).await).await?;
        Ok((list.utxos, list.next_page_token))
    })
    .await
}

/// The most that can be sent: everything in these outputs or, if none are named, everything but the reserve.
async fn most(cluster: &Cluster, named: &[String]) -> Result<i64, Failure> {
    if named.is_empty() {
        let call = async |mut c: Client| c.get_balance(v1::GetBalanceRequest {}).await;
        let balance = cluster.on_leader(Call::Quick(None), call).await?;
        return Ok((balance.onchain_spendable_sat - balance.onchain_reserve_sat).max(0));
    }
    let utxos = utxos(cluster).await?;
    let is_named = |utxo: &&v1::Utxo| named.iter().any(|name| name.eq_ignore_ascii_case(&utxo.outpoint));
    Ok(utxos.iter().filter(is_named).map(|utxo| utxo.amount_sat).sum())
}

/// Returns the answer to an earlier `send-all` under this key, because deposits may have filled the wallet again since.
/// The request allows no amount and no fee, so it cannot begin a withdrawal.
async fn sent_before(cluster: &Cluster, address: String, how: How) -> Result<Option<Output>, Failure> {
    if how.once == Once::default() {
        return Ok(None);
    }
    let how = How { max_fee: Some(Amount { msat: 0 }), ..how };
    match send(cluster, address, Sum::All { most_sat: 0 }, vec![], how).await {
        Err(failure) if failure.field.as_deref() == Some("max_fee_sat") => Ok(None),
        answer => answer.map(Some),
    }
}

/// What the first payee gets.
enum Sum {
    Sat(i64),
    All { most_sat: i64 },
}

async fn send(
    cluster: &Cluster,
    address: String,
    sum: Sum,
    mut more_payouts: Vec<v1::Payout>,
    how: How,
) -> Result<Output, Failure> {
    let key = how.once.key()?;
    let is_estimated = how.fee_rate.is_none() && how.max_fee.is_none();
    for payout in &mut more_payouts {
        let what = orders::payout(&payout.address, payout.amount_sat.unsigned_abs());
        let order =
            what.map(|what| terms::withdrawal(what, 0, None, is_estimated.then_some(terms::FURTHER_FEE_LIMIT_SAT)));
        payout.order = orders::sign_terms(cluster, order.map(|it| terms::once(&key.to_string(), it)), LIFETIME).await?;
    }
    let (amount_sat, most_sat) = match sum {
        Sum::Sat(sat) => (Some(sat), sat),
        Sum::All { most_sat } => (None, most_sat.max(0)),
    };
    let (rate, max_fee_sat) = (how.fee_rate.map(|rate| rate.0), how.max_fee.map(|fee| fee.msat.unsigned_abs() / 1000));
    let first = orders::payout(&address, most_sat.unsigned_abs());
    let limit_sat = if is_estimated { Some(terms::USUAL_FEE_LIMIT_SAT) } else { max_fee_sat };
    let first = first.map(|payout| terms::withdrawal(payout, more_payouts.len(), rate, limit_sat));
    let order = orders::sign_terms(cluster, first.map(|it| terms::once(&key.to_string(), it)), LIFETIME).await?;
    let request = v1::SendCoinsRequest {
        address,
        amount_sat,
        fee_rate_sat_per_vb: how.fee_rate.map(|rate| rate.0),
        utxos: how.utxos,
        label: how.label,
        idempotency_key: key.to_string(),
        order,
        more_payouts,
        max_fee_sat: how.max_fee.map(|fee| fee.msat / 1000),
        send_when_approved: true,
        send_all: amount_sat.is_none(),
    };
    let call = async |mut c: Client| {
        let mut answer = c.send_coins(request.clone()).await?;
        match answer.get_mut().waiting.take() {
            // Makes the command wait, as for any other order.
            Some(waiting) => Err(status(Error::refused(PENDING, waiting.reason))),
            None => Ok(answer),
        }
    };
    let sent = shown::json(&cluster.on_leader(Call::Patient(Some(&key)), call).await?);
    let text = fields(&sent, &["txid", "first_txid", "amount_sat", "fee_sat"]);
    Ok(Output::ok(sent, text))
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
