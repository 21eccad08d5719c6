//! `holdfast wallet send`, `send-many` and `send-all`.

use std::collections::BTreeSet;

use holdfast_ops::exit::Exit;
use holdfast_orders::payee::{Lookup, Payee};
use holdfast_proto::{
    error::Error,
    node::{signed, status, v1},
    rule::Rule,
};

use crate::{
    cluster::{Call, Client, Cluster},
    confirm::Consent,
    failure::Failure,
    idempotency::Once,
    key_files::Spellings,
    lookup::{self, wrong_payee},
    orders::{self, LIFETIME, terms},
    output::Output,
    shown::{self, fields},
    values::{Amount, FeeRate},
};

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
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn one(cluster: &Cluster, typed: &str, amount: Option<Amount>, how: How) -> Result<Output, Failure> {
    let usage = |why: &str| Failure::new(Exit::Usage, why);
    let given = amount.map(|amount| amount.whole_sat().ok_or_else(|| usage("the amount must be in whole satoshi")));
    let (address, amount_sat) = destination(cluster, typed, given.transpose()?).await?;
    let amount_sat = amount_sat.ok_or_else(|| usage("the amount is missing: add one, such as 2500sat"))?;
    how.consent.ask(cluster, &format!("Send {} to {address}?", shown::sat(amount_sat)))?;
    let command =
        Spellings::new(format!("send {typed}={amount_sat}")).or(parsed(typed, &address, &amount_sat.to_string()));
    send(cluster, &command, address, Sum::Sat(amount_sat), vec![], how).await
}

/// `payouts` must have at least one.
pub(super) async fn many(cluster: &Cluster, mut payouts: Vec<v1::Payout>, how: How) -> Result<Output, Failure> {
    let total = shown::sat(payouts.iter().map(|payout| payout.amount_sat).fold(0, i64::saturating_add));
    how.consent.ask(cluster, &format!("Send {total} to {} addresses?", payouts.len()))?;
    let spell = |address: fn(&str) -> String| {
        let mut rows = Vec::from_iter(payouts.iter().map(|it| format!("{}={}", address(&it.address), it.amount_sat)));
        rows.sort();
        format!("send {}", rows.join(" "))
    };
    let command = Spellings::new(spell(str::to_owned)).or([spell(canonical)]);
    let first = payouts.remove(0);
    send(cluster, &command, first.address, Sum::Sat(first.amount_sat), payouts, how).await
}

pub(super) async fn all(cluster: &Cluster, typed: &str, at_most: Option<Amount>, how: How) -> Result<Output, Failure> {
    let (address, None) = destination(cluster, typed, None).await? else {
        return Err(wrong_payee("asks for an amount: pay it with `holdfast wallet send`".into()));
    };
    let most = most(cluster, &how.utxos).await?;
    let utxos = BTreeSet::from_iter(how.utxos.iter().map(|utxo| utxo.to_ascii_lowercase()));
    let command = Spellings::new(format!("send {typed}=all {}", how.utxos.join(" "))).or(parsed(
        typed,
        &address,
        &format!("all {}", Vec::from_iter(utxos).join(" ")),
    ));
    if at_most.is_some_and(|limit| most > limit.msat / 1000) {
        let why = format!("the wallet can send {most}sat, which exceeds --at-most");
        return sent_before(cluster, &command, address, how).await?.ok_or_else(|| Failure::new(Exit::Data, why));
    }
    how.consent.ask(cluster, &format!("Send {}, less the fee, to {address}?", shown::sat(most)))?;
    send(cluster, &command, address, Sum::All { most_sat: most }, vec![], how).await
}

/// Spells a payment by its address, and by the name that was typed, because a name may yield a new address each time.
fn parsed(typed: &str, address: &str, sum: &str) -> Vec<String> {
    let name = match lookup::parse(typed) {
        Ok(Payee { lookup: Some(Lookup::Name(name)), .. }) => Some(name.to_string()),
        _ => None,
    };
    [canonical(address)].into_iter().chain(name).map(|payee| format!("send {payee}={sum}")).collect()
}

/// An address that does not parse stays as it is. The node refuses it.
fn canonical(address: &str) -> String {
    let parsed = address.parse::<Payee>().and_then(|payee| payee.onchain());
    parsed.map_or_else(|_| address.to_owned(), |parsed| parsed.assume_checked().to_string())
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

/// The most that can be sent: everything in these outputs or, if none are named, everything but the reserve.
async fn most(cluster: &Cluster, named: &[String]) -> Result<i64, Failure> {
    if named.is_empty() {
        let call = async |mut c: Client| c.get_balance(v1::GetBalanceRequest {}).await;
        let balance = cluster.on_leader(Call::Quick(None), call).await?;
        return Ok((balance.onchain_spendable_sat - balance.onchain_reserve_sat).max(0));
    }
    let utxos = super::utxos(cluster).await?;
    let is_named = |utxo: &&v1::Utxo| named.iter().any(|name| name.eq_ignore_ascii_case(&utxo.outpoint));
    Ok(utxos.iter().filter(is_named).map(|utxo| utxo.amount_sat).sum())
}

/// Returns the answer to an earlier `send-all` under this key, because deposits may have filled the wallet again since.
/// The request allows no amount and no fee, so it cannot begin a withdrawal.
async fn sent_before(
    cluster: &Cluster,
    command: &Spellings,
    address: String,
    how: How,
) -> Result<Option<Output>, Failure> {
    if how.once == Once::default() {
        return Ok(None);
    }
    let how = How { max_fee: Some(Amount { msat: 0 }), ..how };
    match send(cluster, command, address, Sum::All { most_sat: 0 }, vec![], how).await {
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
    command: &Spellings,
    address: String,
    sum: Sum,
    mut more_payouts: Vec<v1::Payout>,
    how: How,
) -> Result<Output, Failure> {
    let key = how.once.stored_key(cluster, command).await?;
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
            Some(waiting) => Err(status(Error::refused(Rule::ApprovalPending, waiting.reason))),
            None => Ok(answer),
        }
    };
    let sent = shown::json(&cluster.on_leader(Call::Patient(Some(&key)), call).await?);
    let text = fields(&sent, &["txid", "first_txid", "amount_sat", "fee_sat"]);
    Ok(Output::ok(sent, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payee_has_one_parsed_spelling() {
        const ADDRESS: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";
        let capitals = ADDRESS.to_uppercase();
        for typed in [ADDRESS, capitals.as_str(), format!("bitcoin:{capitals}?label=rent").as_str()] {
            let address = lookup::parse(typed).unwrap().address.unwrap();
            assert_eq!(parsed(typed, &address, "5"), [format!("send {ADDRESS}=5")]);
        }
        assert_eq!(parsed("\u{20bf}Alice@Example.com.", ADDRESS, "5")[1], "send alice@example.com=5");
    }
}
