//! Checks what the day has left behind: at the signer, at the gateway, at the peers and in the blocks.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bitcoin::Address;
use holdfast_local::{Counterparty, Probe};
use holdfast_softhsm_tests::{
    PROMPT,
    coins::scan,
    rest::{number, text},
    signers::check_journal,
};
use serde_json::json;

use super::{
    customers::Ended,
    exchange::Exchange,
    plan::{Kind, PAYOUT_SAT},
};

/// The journal has no refusal and no pass, and nobody has changed the allowance. Returns the number of entries.
pub async fn journal(exchange: &Exchange<'_>) -> Result<usize> {
    let entries = exchange.journal().await?;
    check_journal(&entries, &[])?;
    let help = entries.iter().find(|entry| matches!(entry["call"].as_str(), Some("allow" | "set-limits")));
    ensure!(help.is_none(), "an operator has lifted a limit: {help:?}");
    Ok(entries.len())
}

/// Exactly the paid deposits have a receipt, each for its amount.
pub async fn receipts(exchange: &Exchange<'_>, ended: &[Ended]) -> Result<()> {
    let is_deposit = |one: &&Ended| matches!(one.payment.kind, Kind::Deposit | Kind::CancelledDeposit);
    let deposits: Vec<_> = ended.iter().filter(is_deposit).collect();
    for deposits in deposits.chunks(500) {
        let hashes: Vec<_> = deposits.iter().map(|one| one.hash.to_string()).collect();
        let answer = exchange.backend.ok("POST /holdfast/v1/receipts", json!({ "payment_hashes": hashes })).await?;
        let receipts = answer["receipts"].as_array().context("a list of receipts")?.iter();
        let found: BTreeMap<_, _> =
            receipts.map(|receipt| (text(&receipt["payment_hash"]), number(&receipt["amount_msat"]))).collect();
        for (deposit, hash) in deposits.iter().zip(&hashes) {
            let paid_msat = (deposit.payment.kind == Kind::Deposit).then_some(deposit.payment.amount_sat as i64 * 1000);
            let found_msat = found.get(hash.as_str()).copied();
            ensure!(found_msat == paid_msat, "the receipt of {deposit:?} is for {found_msat:?} msat");
        }
    }
    let missing = exchange.machines.gateway.metric("holdfast_gateway_receipts_missing_total").await?;
    ensure!(missing == 0.0, "the gateway has missed {missing} receipts");
    Ok(())
}

/// Each payee got a paid withdrawal once, and a failed one never. No channel was closed.
pub async fn peers(peers: &[Counterparty], ended: &[Ended]) -> Result<()> {
    for one in ended {
        let peer = &peers[one.payment.peer];
        let (received, expected) = match one.payment.kind {
            Kind::Withdrawal => {
                (peer.await_received_msat(one.hash, PROMPT).await?, vec![one.payment.amount_sat * 1000])
            }
            _ => (peer.received_msat(one.hash), Vec::new()),
        };
        ensure!(received == expected, "{} has received {received:?} msat for {one:?}", peer.name());
    }
    let closed: Vec<_> = peers.iter().flat_map(Counterparty::closed).collect();
    ensure!(closed.is_empty(), "channels were closed: {closed:?}");
    Ok(())
}

/// Waits until a payout is in the mempool, and returns its fee. As docs/how-to/limits.md says, a transaction that splits
/// our coins also counts with the fee for spending each additional one.
pub async fn fee_sat(exchange: &Exchange<'_>, txid: &str) -> Result<u64> {
    /// A P2WPKH input at the defended rate.
    const INPUT_SAT: u64 = 68 * 100;
    let look = async || {
        let entry = exchange.around.bitcoind().rpc("getmempoolentry", &[json!(txid)]).await;
        Ok(entry.map_or_else(|error| Probe::Waiting(error.to_string()), Probe::Ready))
    };
    let entry = exchange.around.wait_for("a payout in the mempool", PROMPT, look).await?;
    let paid_sat = (entry["fees"]["base"].as_f64().context("a fee")? * 1e8).round() as u64;
    let payout = exchange.around.bitcoind().unconfirmed(txid.parse()?).await?;
    let added_coins = (payout.output.len() - 1).saturating_sub(payout.input.len());
    Ok(paid_sat + added_coins as u64 * INPUT_SAT)
}

/// Blocks pay each address once.
pub async fn payouts(exchange: &Exchange<'_>, addresses: &[Address]) -> Result<()> {
    let descriptors: Vec<_> = addresses.iter().map(|address| format!("addr({address})")).collect();
    let scan = scan(exchange.around.bitcoind(), json!(descriptors)).await?;
    let coins = scan["unspents"].as_array().context("a list of coins")?;
    for address in addresses {
        let theirs = coins.iter().filter(|coin| coin["scriptPubKey"] == address.script_pubkey().to_hex_string());
        let sat: Vec<_> = theirs.filter_map(|coin| Some((coin["amount"].as_f64()? * 1e8).round() as u64)).collect();
        ensure!(sat == [PAYOUT_SAT], "{address} has {sat:?} sat");
    }
    Ok(())
}

/// The watchtower has read every block, and found no reason to act.
pub async fn watchtower(exchange: &Exchange<'_>) -> Result<()> {
    let (signer, tip) = (&exchange.machines.signer, f64::from(exchange.around.bitcoind().height().await?));
    let follows = async || {
        let is_up = signer.metric("holdfast_signer_watchtower_up").await? == 1.0;
        let read = signer.metric("holdfast_signer_chain_height").await?;
        let acted = signer.metric("holdfast_signer_watchtower_height").await?;
        let seen = || format!("up: {is_up}, has read block {read} of {tip}, and acted on {acted}");
        Ok(Probe::when(is_up && [read, acted] == [tip; 2], (), seen))
    };
    exchange.around.wait_for("the watchtower", 2 * PROMPT, follows).await?;
    let published = signer.metric("holdfast_signer_watchtower_transactions_total").await?;
    ensure!(published == 0.0, "the watchtower has published {published} transactions");
    Ok(())
}
