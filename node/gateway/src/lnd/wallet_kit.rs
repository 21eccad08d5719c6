//! The wallet's fee rates, bumps, labels, accounts and sweeps.

use std::collections::HashMap;

use holdfast_client::{orders::terms, v1};
use holdfast_proto::node::count;
use tonic::Status;

use super::{
    convert::{bytes, fee_rate, hash, outpoint, outpoint_text, txid_text, unsigned},
    errors::refuse,
    proto::{
        lnrpc,
        walletrpc::{self, AddressType},
    },
    wallet,
};
use crate::{
    gateway::{Call, new_key},
    leader::{ask, ask_all},
};

/// For a bump that names neither a rate nor a target.
const BUMP_BLOCKS: i32 = 6;

pub async fn estimate_fee(
    call: Call,
    request: walletrpc::EstimateFeeRequest,
) -> Result<walletrpc::EstimateFeeResponse, Status> {
    let rate = fee_rate(&call, 0, 0, request.conf_target.max(0)).await?;
    let rate = rate.ok_or_else(|| Status::invalid_argument("conf_target must be at least 1"))?;
    let min_relay_fee_sat_per_kw = call.polled_info().await?.min_fee_rate_sat_per_kw.into();
    Ok(walletrpc::EstimateFeeResponse { sat_per_kw: (rate * 250.0).round() as i64, min_relay_fee_sat_per_kw })
}

/// Raises the fee of the output's transaction once, and at once.
pub async fn bump(call: Call, request: walletrpc::BumpFeeRequest) -> Result<walletrpc::BumpFeeResponse, Status> {
    let walletrpc::BumpFeeRequest {
        outpoint: output,
        target_conf,
        sat_per_byte,
        sat_per_vbyte,
        budget,
        deadline_delta,
        force: _,
        immediate: _,
    } = request;
    refuse(&[("budget", budget != 0), ("deadline_delta", deadline_delta != 0)])?;
    call.must_be_unlimited("raise the fee of a transaction")?;
    let output = outpoint(&outpoint_text(&output.ok_or_else(|| Status::invalid_argument("outpoint is missing"))?));
    // No block has this height, so the list has only the unconfirmed transactions.
    must_have_output(&wallet::read(&call, i32::MAX).await?, &output)?;
    let has_rate = sat_per_vbyte != 0 || sat_per_byte != 0;
    let target = if has_rate || target_conf != 0 { count(target_conf) } else { BUMP_BLOCKS };
    let mut request = v1::BumpTransactionRequest {
        txid: output.txid_str,
        fee_rate_sat_per_vb: fee_rate(&call, sat_per_vbyte, sat_per_byte.into(), target).await?.unwrap_or_default(),
        idempotency_key: new_key()?,
        ..Default::default()
    };
    // A replica's quote gets no order, because it could be any number.
    if has_rate {
        call.sign_terms(terms::fee(request.fee_rate_sat_per_vb), &mut request.order).await?;
    }
    let bumped = ask!(call, bump_transaction, request).await?;
    let how = if bumped.replacement { "replaced by" } else { "added the child" };
    Ok(walletrpc::BumpFeeResponse { status: format!("{how} {}", bumped.txid) })
}

/// Refuses an index beyond the outputs of a listed transaction. The leader judges a transaction that is not listed.
fn must_have_output(listed: &[v1::Transaction], output: &lnrpc::OutPoint) -> Result<(), Status> {
    let (index, found) = (output.output_index, listed.iter().find(|it| it.txid.eq_ignore_ascii_case(&output.txid_str)));
    match found.map(|transaction| transaction.outputs.len()) {
        Some(outputs) if index as usize >= outputs => Err(Status::invalid_argument(format!(
            "invalid output index {index} for transaction with {outputs} outputs"
        ))),
        _ => Ok(()),
    }
}

pub async fn label(
    call: Call,
    request: walletrpc::LabelTransactionRequest,
) -> Result<walletrpc::LabelTransactionResponse, Status> {
    let walletrpc::LabelTransactionRequest { txid, label, overwrite } = request;
    hash("txid", &txid)?;
    if label.is_empty() {
        return Err(Status::invalid_argument("cannot label transaction with empty label"));
    }
    let (reference, status) = (txid_text(&txid), format!("transaction label '{label}' added"));
    if !overwrite {
        let asked = v1::ListLabelsRequest { reference: reference.clone(), ..Default::default() };
        let labels: Vec<v1::Label> = ask_all!(call, list_labels, labels, asked).await?;
        if labels.iter().any(|label| label.reference == reference) {
            return Err(Status::already_exists("transaction already labelled"));
        }
    }
    ask!(call, set_label, v1::SetLabelRequest { reference, label }).await?;
    Ok(walletrpc::LabelTransactionResponse { status })
}

pub async fn sweeps(
    call: Call,
    _: walletrpc::PendingSweepsRequest,
) -> Result<walletrpc::PendingSweepsResponse, Status> {
    let sweep = |sweep: v1::Sweep| walletrpc::PendingSweep {
        outpoint: Some(outpoint(&sweep.outpoint)),
        amount_sat: sweep.amount_sat.try_into().unwrap_or(u32::MAX),
    };
    let sweeps = ask!(call, get_sweeps, v1::GetSweepsRequest {}).await?.sweeps;
    Ok(walletrpc::PendingSweepsResponse { pending_sweeps: sweeps.into_iter().map(sweep).collect() })
}

/// There are none, because the gateway refuses `LeaseOutput`. Clients add them to the balance.
pub async fn leases(_: Call, _: walletrpc::ListLeasesRequest) -> Result<walletrpc::ListLeasesResponse, Status> {
    Ok(walletrpc::ListLeasesResponse::default())
}

pub async fn accounts(
    call: Call,
    request: walletrpc::ListAccountsRequest,
) -> Result<walletrpc::ListAccountsResponse, Status> {
    let wallet = ask!(call, get_descriptors, v1::GetDescriptorsRequest {}).await?;
    let all = [
        account(AddressType::WitnessPubkeyHash, &wallet.receive, [wallet.next_receive_index, wallet.next_change_index]),
        account(AddressType::TaprootPubkey, &wallet.receive_taproot, [wallet.next_receive_index, 0]),
    ];
    let is_wanted = |it: &walletrpc::Account| {
        (request.name.is_empty() || request.name == it.name) && [0, it.address_type].contains(&request.address_type)
    };
    Ok(walletrpc::ListAccountsResponse { accounts: all.into_iter().flatten().filter(is_wanted).collect() })
}

pub async fn addresses(
    call: Call,
    request: walletrpc::ListAddressesRequest,
) -> Result<walletrpc::ListAddressesResponse, Status> {
    refuse(&[("account_name", !["", "default"].contains(&request.account_name.as_str()))])?;
    let asked = v1::ListAddressesRequest { include_change: true, ..Default::default() };
    let all: Vec<v1::WalletAddress> = ask_all!(call, list_addresses, addresses, asked).await?;
    let coins = super::wallet::mature_coins(&call, false).await?;
    let mut balances = HashMap::<String, i64>::new();
    for coin in coins {
        *balances.entry(coin.address).or_default() += coin.amount_sat;
    }
    let property = |it: &v1::WalletAddress| walletrpc::AddressProperty {
        address: it.address.clone(),
        is_internal: it.change,
        balance: balances.get(&it.address).copied().unwrap_or(0),
    };
    let accounts =
        [AddressType::WitnessPubkeyHash, AddressType::TaprootPubkey].map(|kind| walletrpc::AccountWithAddresses {
            name: "default".into(),
            address_type: kind.into(),
            addresses: all
                .iter()
                .filter(|it| it.taproot == (kind == AddressType::TaprootPubkey))
                .map(property)
                .collect(),
        });
    Ok(walletrpc::ListAddressesResponse { account_with_addresses: accounts.into() })
}

/// Of a descriptor such as `wpkh([fingerprint/path]key/0/*)`.
fn account(kind: AddressType, descriptor: &str, [external, internal]: [i32; 2]) -> Option<walletrpc::Account> {
    let (origin, key) = descriptor.split_once('[')?.1.split_once(']')?;
    let (fingerprint, path) = origin.split_once('/')?;
    Some(walletrpc::Account {
        name: "default".into(),
        address_type: kind.into(),
        extended_public_key: key.split_once('/')?.0.into(),
        master_key_fingerprint: bytes(fingerprint),
        derivation_path: format!("m/{}", path.replace('h', "'")),
        external_key_count: unsigned(external),
        internal_key_count: unsigned(internal),
        watch_only: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bump_must_name_an_output_that_its_transaction_has() {
        let outputs = vec![v1::TransactionOutput::default(); 2];
        let listed = [v1::Transaction { txid: "ab".repeat(32), outputs, ..Default::default() }];
        let check =
            |byte: &str, index: u32| must_have_output(&listed, &outpoint(&format!("{}:{index}", byte.repeat(32))));
        assert!(check("ab", 1).is_ok() && check("cd", 77).is_ok() && check("AB", 2).is_err());
        assert_eq!(check("ab", 77).unwrap_err().message(), "invalid output index 77 for transaction with 2 outputs");
    }
}
