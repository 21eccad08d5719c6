//! The on-chain wallet.

use std::{
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
};

use bitcoin::{Address, Script, Transaction, Txid, address::NetworkUnchecked, consensus::encode::deserialize_hex};
use holdfast_client::v1;
use tokio::time::timeout;
use tonic::Status;

use super::{
    convert::{fee_rate, outpoint, outpoint_text, seconds, unsigned},
    errors::{of_withdrawal, refuse},
    proto::{
        lnrpc::{self, AddressType, OutputScriptType},
        walletrpc,
    },
};
use crate::{
    gateway::{Call, POLL, new_key},
    leader::{ask, ask_all},
    methods::Answers,
    spending::RateFrom,
};

const ACCOUNT: &str = "default";
/// A subscription reports a transaction again if a reorganisation of up to this depth moves it.
const WATCHED_BLOCKS: i32 = 6;

fn only_account(account: &str) -> Result<(), Status> {
    refuse(&[("any account but the default", !account.is_empty() && account != ACCOUNT)])
}

/// The wallet spends confirmed coins first, and then its own change.
fn coin_choice(min_confs: i32, strategy: i32) -> Result<(), Status> {
    refuse(&[("min_confs above 1", min_confs > 1), ("coin_selection_strategy", strategy != 0)])
}

pub async fn balance(call: Call, request: lnrpc::WalletBalanceRequest) -> Result<lnrpc::WalletBalanceResponse, Status> {
    only_account(&request.account)?;
    let balance = ask!(call, get_balance, v1::GetBalanceRequest {}).await?;
    // LND shows a block reward in no balance until it has matured.
    let pending_sat = balance.onchain_pending_sat.saturating_sub(balance.onchain_immature_sat);
    let total_balance = balance.onchain_confirmed_sat.saturating_add(pending_sat);
    let mut confirmed_balance = balance.onchain_confirmed_sat;
    if request.min_confs > 1 {
        let tip = call.proven_height().await?;
        let coins = mature_coins(&call, false).await?;
        confirmed_balance = sat_at_depth(confirmed_balance, &coins, tip, request.min_confs);
    }
    let unconfirmed_balance = total_balance.saturating_sub(confirmed_balance);
    Ok(lnrpc::WalletBalanceResponse {
        total_balance,
        confirmed_balance,
        unconfirmed_balance,
        locked_balance: 0,
        reserved_balance_anchor_chan: balance.onchain_reserve_sat,
        account_balance: [(ACCOUNT.into(), lnrpc::WalletAccountBalance { confirmed_balance, unconfirmed_balance })]
            .into(),
    })
}

/// The coins that LND would know as unspent: all but the block rewards that have not matured.
pub(super) async fn mature_coins(call: &Call, include_mempool: bool) -> Result<Vec<v1::Utxo>, Status> {
    let request = v1::ListUtxosRequest { include_mempool, ..Default::default() };
    let mut coins: Vec<v1::Utxo> = ask_all!(call, list_utxos, utxos, request).await?;
    coins.retain(|coin| !coin.immature);
    Ok(coins)
}

/// Returns the part of the confirmed balance that has at least `min_confs` confirmations.
///
/// The list of coins is newer than the balance. Where the two disagree, the smaller result counts, because clients
/// credit this money.
fn sat_at_depth(confirmed_sat: i64, coins: &[v1::Utxo], tip: i32, min_confs: i32) -> i64 {
    let sum = |depths: RangeInclusive<i32>| {
        let within = coins.iter().filter(|coin| depths.contains(&confirmations(coin.block_height, tip)));
        within.map(|coin| coin.amount_sat).fold(0, i64::saturating_add)
    };
    confirmed_sat.saturating_sub(sum(1..=min_confs - 1)).min(sum(min_confs..=i32::MAX)).max(0)
}

pub async fn new_address(call: Call, request: lnrpc::NewAddressRequest) -> Result<lnrpc::NewAddressResponse, Status> {
    only_account(&request.account)?;
    let taproot = match AddressType::try_from(request.r#type) {
        Ok(AddressType::WitnessPubkeyHash | AddressType::UnusedWitnessPubkeyHash) => false,
        Ok(AddressType::TaprootPubkey | AddressType::UnusedTaprootPubkey) => true,
        _ => return Err(Status::invalid_argument("type must be WITNESS_PUBKEY_HASH (p2wkh) or TAPROOT_PUBKEY (p2tr)")),
    };
    // Even for an unused one: the last address may have been given to a customer.
    let new = ask!(call, new_address, v1::NewAddressRequest { idempotency_key: new_key()?, taproot }).await?;
    Ok(lnrpc::NewAddressResponse { address: new.address })
}

pub async fn send_coins(call: Call, request: lnrpc::SendCoinsRequest) -> Result<lnrpc::SendCoinsResponse, Status> {
    let lnrpc::SendCoinsRequest {
        addr,
        amount,
        send_all,
        target_conf,
        sat_per_vbyte,
        sat_per_byte,
        label,
        min_confs,
        coin_selection_strategy,
        outpoints,
        spend_unconfirmed: _,
    } = request;
    coin_choice(min_confs, coin_selection_strategy)?;
    if send_all && amount != 0 {
        return Err(Status::invalid_argument("amount set while SendAll is active"));
    }
    let request = v1::SendCoinsRequest {
        address: addr,
        amount_sat: (!send_all).then_some(amount),
        send_all,
        fee_rate_sat_per_vb: fee_rate(&call, sat_per_vbyte, sat_per_byte, target_conf).await?,
        utxos: outpoints.iter().map(outpoint_text).collect(),
        label,
        ..Default::default()
    };
    let sent = call.send_coins(request, RateFrom::of_target(target_conf)).await.map_err(of_withdrawal)?;
    Ok(lnrpc::SendCoinsResponse { txid: sent.txid })
}

pub async fn send_many(call: Call, request: lnrpc::SendManyRequest) -> Result<lnrpc::SendManyResponse, Status> {
    let lnrpc::SendManyRequest {
        addr_to_amount,
        target_conf,
        sat_per_vbyte,
        sat_per_byte,
        label,
        min_confs,
        coin_selection_strategy,
        spend_unconfirmed: _,
    } = request;
    coin_choice(min_confs, coin_selection_strategy)?;
    let mut more_payouts = payouts(addr_to_amount);
    let first = more_payouts.pop().ok_or_else(|| Status::invalid_argument("AddrToAmount is empty"))?;
    let request = v1::SendCoinsRequest {
        address: first.address,
        amount_sat: Some(first.amount_sat),
        more_payouts,
        fee_rate_sat_per_vb: fee_rate(&call, sat_per_vbyte, sat_per_byte, target_conf).await?,
        label,
        ..Default::default()
    };
    let sent = call.send_coins(request, RateFrom::of_target(target_conf)).await.map_err(of_withdrawal)?;
    Ok(lnrpc::SendManyResponse { txid: sent.txid })
}

pub async fn estimate_fee(
    call: Call,
    request: lnrpc::EstimateFeeRequest,
) -> Result<lnrpc::EstimateFeeResponse, Status> {
    coin_choice(request.min_confs, request.coin_selection_strategy)?;
    let request = v1::QuoteFeeRequest {
        payouts: payouts(request.addr_to_amount),
        fee_rate_sat_per_vb: None,
        confirm_blocks: (request.target_conf != 0).then_some(request.target_conf.min(1008)),
        utxos: request.inputs.iter().map(outpoint_text).collect(),
    };
    let quote = ask!(call, quote_fee, request).await.map_err(of_withdrawal)?;
    let rate = quote.fee_rate_sat_per_vb.ceil() as i64;
    Ok(lnrpc::EstimateFeeResponse { fee_sat: quote.fee_sat, feerate_sat_per_byte: rate, sat_per_vbyte: unsigned(rate) })
}

fn payouts(amounts: BTreeMap<String, i64>) -> Vec<v1::Payout> {
    amounts.into_iter().map(|(address, amount_sat)| v1::Payout { address, amount_sat, order: vec![] }).collect()
}

pub async fn unspent(call: Call, request: lnrpc::ListUnspentRequest) -> Result<lnrpc::ListUnspentResponse, Status> {
    only_account(&request.account)?;
    Ok(lnrpc::ListUnspentResponse { utxos: coins(&call, request.min_confs, request.max_confs).await? })
}

pub async fn unspent_v2(
    call: Call,
    request: walletrpc::ListUnspentRequest,
) -> Result<walletrpc::ListUnspentResponse, Status> {
    only_account(&request.account)?;
    Ok(walletrpc::ListUnspentResponse { utxos: coins(&call, request.min_confs, max_confs(&request)?).await? })
}

/// Unlike the older call, the wallet kit takes a `max_confs` of 0 for no limit.
fn max_confs(request: &walletrpc::ListUnspentRequest) -> Result<i32, Status> {
    match (request.unconfirmed_only, request.min_confs, request.max_confs) {
        (true, 0, 0) => Ok(0),
        (true, ..) => Err(Status::invalid_argument("min_confs and max_confs must be zero if unconfirmed_only is true")),
        (false, _, 0) => Ok(i32::MAX),
        (false, _, most) => Ok(most),
    }
}

async fn coins(call: &Call, least: i32, most: i32) -> Result<Vec<lnrpc::Utxo>, Status> {
    if least > most {
        return Err(Status::invalid_argument("max confirmations must be >= min confirmations"));
    }
    let tip = call.proven_height().await?;
    let coins = mature_coins(call, least <= 0).await?;
    let coins = coins.into_iter().filter(|coin| !coin.reserved).map(|coin| {
        let address = coin.address.parse::<Address<NetworkUnchecked>>();
        let script = address.map(|it| it.assume_checked().script_pubkey()).unwrap_or_default();
        let kind = if script.is_p2tr() { AddressType::TaprootPubkey } else { AddressType::WitnessPubkeyHash };
        lnrpc::Utxo {
            address_type: kind.into(),
            pk_script: script.to_hex_string(),
            address: coin.address,
            amount_sat: coin.amount_sat,
            outpoint: Some(outpoint(&coin.outpoint)),
            confirmations: confirmations(coin.block_height, tip).into(),
        }
    });
    Ok(coins.filter(|coin| (least.into()..=most.into()).contains(&coin.confirmations)).collect())
}

pub async fn transactions(
    call: Call,
    request: lnrpc::GetTransactionsRequest,
) -> Result<lnrpc::TransactionDetails, Status> {
    only_account(&request.account)?;
    // The end -1, or none, includes the unconfirmed ones. With a start above the end, pages begin with the newest.
    let height = |given: i32, otherwise| {
        if given < 0 {
            i32::MAX
        } else if given == 0 {
            otherwise
        } else {
            given
        }
    };
    let (start, end) = (height(request.start_height, 0), height(request.end_height, i32::MAX));
    let selection = v1::ListTransactionsRequest {
        from_height: start.min(end),
        to_height: Some(start.max(end)).filter(|height| *height < i32::MAX),
        oldest_first: start <= end,
        skip_count: request.index_offset.into(),
        include_mempool: true,
        ..Default::default()
    };
    let most = if request.max_transactions == 0 { u32::MAX } else { request.max_transactions };
    // Both must precede the list, in any order.
    let (fenced, tip) = tokio::join!(call.fence_withdrawals(), call.proven_height());
    let tip = fenced.and(tip)?;
    let page = select(&call, selection, most as usize).await?;
    let mut transactions: Vec<_> = page.into_iter().map(|listed| transaction(listed, tip)).collect();
    sort(&mut transactions, request.reverse);
    let first_index = if transactions.is_empty() { 0 } else { request.index_offset.into() };
    Ok(lnrpc::TransactionDetails {
        first_index,
        last_index: first_index + transactions.len().saturating_sub(1) as u64,
        transactions,
    })
}

/// Puts the newest transaction of a page first, or with `reverse` the oldest. Those of one block keep their order.
fn sort(page: &mut [lnrpc::Transaction], reverse: bool) {
    page.sort_by_key(|it| if reverse { -it.num_confirmations } else { it.num_confirmations });
}

pub async fn one_transaction(
    call: Call,
    request: walletrpc::GetTransactionRequest,
) -> Result<lnrpc::Transaction, Status> {
    let txid =
        request.txid.parse::<Txid>().map_err(|_| Status::invalid_argument("txid must be 64 hex digits"))?.to_string();
    let selection = v1::ListTransactionsRequest { txid: txid.clone(), include_mempool: true, ..Default::default() };
    let tip = call.proven_height().await?;
    let found = select(&call, selection, 1).await?.pop();
    let found = found.ok_or_else(|| Status::not_found(format!("the wallet has no transaction {txid}")))?;
    Ok(transaction(found, tip))
}

/// Sends a transaction when the wallet first sees it, and when a block has it.
pub async fn subscribe(call: Call, _: lnrpc::GetTransactionsRequest, answers: Answers) -> Result<(), Status> {
    let (mut events, mut tip) = (call.gateway.feed.subscribe().await?, call.polled_info().await?);
    let mut from_height = tip.block_height - WATCHED_BLOCKS;
    let mut told = Told::new(&read(&call, from_height).await?, tip.block_height);
    let mut looks = 0;
    loop {
        let news = timeout(POLL, events.next()).await.unwrap_or(Ok(vec![]))?;
        news.iter().for_each(|entry| told.note(&entry.event));
        let now = call.polled_info().await?;
        let is_of_wallet = |topic| matches!(topic, v1::EventTopic::Onchain | v1::EventTopic::Deposit);
        if now.block_hash != tip.block_hash || news.iter().any(|entry| is_of_wallet(entry.event.topic())) {
            // The wallet has a funding or a sweep only when bitcoind has accepted it, a moment after its event.
            looks = 3;
        }
        if looks == 0 {
            continue;
        }
        (looks, tip) = (looks - 1, now);
        let proven_height = call.proven_height().await?;
        for listed in told.news(read(&call, from_height).await?) {
            answers.send(&transaction(listed, proven_height)).await;
        }
        from_height = from_height.max(tip.block_height - WATCHED_BLOCKS);
    }
}

/// The transactions that are no news to a subscriber. Its first list waits for other readers, so it can contain news.
struct Told {
    /// Each txid with its block hash.
    places: HashSet<(String, String)>,
    /// The unconfirmed ones of the first list. Only an event shows that one is news.
    assumed: HashSet<String>,
}

impl Told {
    /// The subscription began at `height`.
    fn new(first: &[v1::Transaction], height: i32) -> Self {
        Self {
            places: first.iter().filter(|it| it.block_height <= Some(height)).map(place).collect(),
            assumed: first.iter().filter(|it| it.block_height.is_none()).map(|it| it.txid.clone()).collect(),
        }
    }

    fn note(&mut self, event: &v1::Event) {
        let txid = match &event.subject {
            Some(v1::event::Subject::Transaction(sent)) => &sent.txid,
            Some(v1::event::Subject::Deposit(deposit)) => deposit.outpoint.split(':').next().unwrap_or_default(),
            _ => return,
        };
        if let Some(txid) = self.assumed.take(txid) {
            self.places.remove(&(txid, String::new()));
        }
    }

    /// Oldest first.
    fn news(&mut self, recent: Vec<v1::Transaction>) -> Vec<v1::Transaction> {
        let known = std::mem::replace(&mut self.places, recent.iter().map(place).collect());
        recent.into_iter().rev().filter(|listed| !known.contains(&place(listed))).collect()
    }
}

fn place(listed: &v1::Transaction) -> (String, String) {
    (listed.txid.clone(), listed.block_hash.clone())
}

pub(super) async fn read(call: &Call, from_height: i32) -> Result<Vec<v1::Transaction>, Status> {
    let request =
        v1::ListTransactionsRequest { from_height: from_height.max(0), include_mempool: true, ..Default::default() };
    ask_all!(call, list_transactions, transactions, request).await
}

/// Returns the first `most` transactions that a request selects.
async fn select(
    call: &Call,
    mut request: v1::ListTransactionsRequest,
    most: usize,
) -> Result<Vec<v1::Transaction>, Status> {
    let mut all = Vec::new();
    loop {
        request.page_size = i32::try_from(most - all.len()).unwrap_or(i32::MAX);
        let page = ask!(call, list_transactions, request.clone()).await?;
        all.extend(page.transactions);
        if page.next_page_token.is_empty() || all.len() >= most {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

fn confirmations(height: Option<i32>, tip: i32) -> i32 {
    height.map_or(0, |height| (tip - height).max(0) + 1)
}

fn transaction(listed: v1::Transaction, tip: i32) -> lnrpc::Transaction {
    let scripts = deserialize_hex::<Transaction>(&listed.transaction).map(|tx| tx.output).unwrap_or_default();
    let outputs = (0..).zip(listed.outputs).zip(scripts).map(|((output_index, output), raw)| lnrpc::OutputDetail {
        output_type: script_type(&raw.script_pubkey).into(),
        address: output.address,
        pk_script: raw.script_pubkey.to_hex_string(),
        output_index,
        amount: output.amount_sat,
        is_our_address: output.own,
    });
    let output_details: Vec<_> = outputs.collect();
    let spent =
        |input: v1::TransactionInput| lnrpc::PreviousOutPoint { outpoint: input.outpoint, is_our_output: input.own };
    lnrpc::Transaction {
        tx_hash: listed.txid,
        amount: listed.change_sat,
        num_confirmations: confirmations(listed.block_height, tip),
        block_hash: listed.block_hash,
        block_height: listed.block_height.unwrap_or(0),
        time_stamp: seconds(listed.time),
        total_fees: listed.fee_sat.unwrap_or(0),
        dest_addresses: output_details.iter().map(|it| it.address.clone()).filter(|it| !it.is_empty()).collect(),
        output_details,
        raw_tx_hex: listed.transaction,
        label: listed.label,
        previous_outpoints: listed.inputs.into_iter().map(spent).collect(),
    }
}

fn script_type(script: &Script) -> OutputScriptType {
    use OutputScriptType::*;
    let kinds = [
        (script.is_p2wpkh(), ScriptTypeWitnessV0PubkeyHash),
        (script.is_p2wsh(), ScriptTypeWitnessV0ScriptHash),
        (script.is_p2tr(), ScriptTypeWitnessV1Taproot),
        (script.is_witness_program(), ScriptTypeWitnessUnknown),
        (script.is_p2pkh(), ScriptTypePubkeyHash),
        (script.is_p2sh(), ScriptTypeScriptHash),
        (script.is_p2pk(), ScriptTypePubkey),
        (script.is_multisig(), ScriptTypeMultisig),
        (script.is_op_return(), ScriptTypeNulldata),
    ];
    kinds.into_iter().find(|(is_it, _)| *is_it).map_or(ScriptTypeNonStandard, |(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_first_list_hides_no_transaction_from_a_subscriber() {
        let listed = |(txid, block_height): (&str, Option<i32>)| v1::Transaction {
            txid: txid.into(),
            block_height,
            block_hash: block_height.map(|it| it.to_string()).unwrap_or_default(),
            ..Default::default()
        };
        let all = [("sent", None), ("stuck", None), ("mined", Some(101)), ("old", Some(100))].map(listed);
        let sent = v1::event::Subject::Transaction(v1::TransactionEvent { txid: "sent".into(), size_bytes: 200 });
        let (event, mut told) = (v1::Event { subject: Some(sent), ..Default::default() }, Told::new(&all, 100));
        for expected in [vec!["mined", "sent"], vec![]] {
            told.note(&event);
            assert_eq!(told.news(all.to_vec()).into_iter().map(|it| it.txid).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_repeated_batch_has_its_payees_in_the_same_order() {
        let batch = || {
            let addr_to_amount = (0..20).map(|sat| (format!("address {sat}"), sat)).collect();
            payouts(lnrpc::SendManyRequest { addr_to_amount, ..Default::default() }.addr_to_amount)
        };
        assert_eq!(batch(), batch());
    }

    #[test]
    fn a_coin_counts_from_the_confirmation_that_the_client_asks_for() {
        let coin = |(amount_sat, block_height)| v1::Utxo { amount_sat, block_height, ..Default::default() };
        let coins = [(1, Some(95)), (20, Some(96)), (300, Some(100)), (4000, None)].map(coin);
        assert_eq!([2, 5, 6, 7, i32::MAX].map(|depth| sat_at_depth(321, &coins, 100, depth)), [21, 21, 1, 0, 0]);
        assert_eq!(sat_at_depth(821, &coins, 100, 2), 21, "a coin of the balance has been spent since");
        assert_eq!(sat_at_depth(320, &coins, 100, 2), 20, "the oldest coin has matured since");
    }

    #[test]
    fn the_wallet_kit_lists_coins_of_any_age_unless_it_gets_a_limit() {
        for (unconfirmed_only, min_confs, given, expected) in [
            (false, 0, 0, Some(i32::MAX)),
            (false, 1, 0, Some(i32::MAX)),
            (false, 1, 6, Some(6)),
            (true, 0, 0, Some(0)),
            (true, 0, 6, None),
            (true, 1, 0, None),
        ] {
            let request =
                walletrpc::ListUnspentRequest { unconfirmed_only, min_confs, max_confs: given, ..Default::default() };
            assert_eq!(max_confs(&request).ok(), expected, "{request:?}");
        }
    }

    #[test]
    fn reverse_puts_the_oldest_transaction_first() {
        for (reverse, expected) in [(false, [0, 1, 7]), (true, [7, 1, 0])] {
            let mut page =
                [1, 0, 7].map(|num_confirmations| lnrpc::Transaction { num_confirmations, ..Default::default() });
            sort(&mut page, reverse);
            assert_eq!(page.map(|it| it.num_confirmations), expected);
        }
    }
}
