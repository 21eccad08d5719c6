//! `onchain-fee`: limits each day's transaction fees. Without that, a thief could move the coins from one address of
//! ours to the next until nothing is left, or split them until none is worth spending.

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, TxOut};

use super::{
    books::Books,
    budget::{REPLACEABLE_MS, check_allowance, note, noted_msat, take_allowance},
    exclusion::Exclusion,
    life::onchain,
};
use crate::{
    Refusal, Rule, RulesConfig,
    bound::{
        Bound,
        memory_limit::{self, Need},
        watch,
    },
    notes::Tally,
    orders::{LASTING_MS, Purpose},
    pass::Pass,
    purses::{self, Limit},
    wallet::{Fee, Urgency, later_cost},
};

/// Enough for what a peer usually adds to our first offer for a cooperative close.
const LEAST_ROOM_MSAT: u64 = 5_000_000;

/// The daily limits on fees, by [`Urgency`]. They are parts of the bound.
pub fn daily_limits_sat(limits: &RulesConfig) -> [u64; 2] {
    Bound::of(limits).budgets().fees_sat
}

/// Adds the fee of a transaction to today's total. The daily allowance pays for any excess over the limit.
///
/// Anybody can cause fees with a deadline. So the allowance does not pay those while a watchtower [is ready](watch::is_ready)
/// to make the claims that are refused.
pub fn charge(
    books: &mut dyn Books,
    limits: &RulesConfig,
    outputs: &[TxOut],
    exclusion: &Exclusion,
    fee: Fee,
    urgency: Urgency,
) -> Result<(), Refusal> {
    charge_to(books, limits, exclusion, Payer::Wallet { outputs }, fee, urgency)
}

/// Whether today's limits have room for a fee twice as high. An order names a rate, and the transaction may be large.
pub fn needs_no_order(books: &dyn Books, limits: &RulesConfig, fee_msat: u64) -> bool {
    let msat = fee_msat.saturating_mul(2);
    let limit_msat = daily_limits_sat(limits)[Urgency::CanWait as usize].saturating_mul(1000);
    let excess_msat = msat.saturating_sub(limit_msat.saturating_sub(books.today().fees_msat));
    purses::check(books, Limit::Allowance, excess_msat).is_ok()
}

#[derive(Clone, Copy)]
enum Payer<'a> {
    /// The orders for these outputs pay first.
    Wallet { outputs: &'a [TxOut] },
    /// Peers cause these, so they get nothing of the fees that operators have ordered.
    Claim,
}

fn charge_to(
    books: &mut dyn Books,
    limits: &RulesConfig,
    exclusion: &Exclusion,
    payer: Payer<'_>,
    fee: Fee,
    urgency: Urgency,
) -> Result<(), Refusal> {
    if books.check_sound().is_err() {
        // Nothing can be recorded, but we must still be able to claim our funds.
        return fee.check();
    }
    // Only one transaction that excludes a coin can confirm, so a replacement costs only its additional fee.
    // A pass counts as charged.
    let coins: Vec<_> = exclusion.coins().iter().map(|coin| Purpose::fee(coin, urgency)).collect();
    let charged_msat = coins.iter().map(|coin| noted_msat(books, coin)).fold(0, u64::saturating_add);
    let cost_msat = msat(fee.amount).saturating_add(msat(fee.later));
    let more_msat = cost_msat.saturating_sub(charged_msat);
    let Some(first) = coins.first().filter(|_| more_msat > 0) else { return Ok(()) };
    // The node soon bumps the fee of a transaction with a deadline, and there may be no time for a second pass.
    let room_msat = if urgency == Urgency::Deadline { (msat(fee.amount) / 2).max(LEAST_ROOM_MSAT) } else { 0 };
    let pass =
        Pass { purpose: *first, msat: noted_msat(books, first).saturating_add(more_msat).saturating_add(room_msat) };
    fee.check().or_else(|Refusal { rule, why }| pass.refuse(rule, why))?;

    // The fee is noted in equal parts for the first `payers` inputs.
    let (payers, unordered_msat) = match payer {
        // A replacement keeps the first input, which is the anchor if there is one.
        Payer::Wallet { outputs } => {
            (1, more_msat - onchain::pay_fee(books, outputs, exclusion, more_msat, charged_msat > 0))
        }
        // The peer may claim any of the inputs first. Then the replacement has only the others.
        Payer::Claim => (coins.len(), more_msat),
    };
    let mut today = books.today();
    let limit_sat = daily_limits_sat(limits)[urgency as usize];
    let (key, fees_msat) = match urgency {
        Urgency::CanWait => ("onchain_daily_fee_sat", &mut today.fees_msat),
        Urgency::Deadline => ("onchain_daily_deadline_fee_sat", &mut today.deadline_fees_msat),
    };
    let left_msat = limit_sat.saturating_mul(1000).saturating_sub(*fees_msat);
    *fees_msat = fees_msat.saturating_add(unordered_msat);
    let excess_msat = unordered_msat.saturating_sub(left_msat);
    let is_too_much = |and: &str| {
        let set_by = format!("rules.{key}, as far as rules.max_daily_loss_sat has room for it");
        pass.refuse(Rule::OnchainFee, format!("today's fees would exceed {limit_sat}sat ({set_by}){and}"))
    };
    if excess_msat > 0 && urgency == Urgency::Deadline && watch::is_ready(books) {
        return is_too_much("");
    }
    // A client of LND's API can name no fee limit, and its next attempt may not spend the coin that the pass names.
    // The first backquotes of a refusal stay those of its pass.
    let remedy = match (payer, urgency) {
        (Payer::Wallet { .. }, Urgency::CanWait) => {
            " (wait until midnight UTC, or merge small UTXOs with 'holdfast wallet consolidate --max-fee AMOUNT')"
        }
        _ => "",
    };
    check_allowance(books, excess_msat).or_else(|_| is_too_much(&format!(" and the daily allowance{remedy}")))?;
    take_allowance(books, excess_msat)?;
    books.set_spending(today);
    let need = if urgency == Urgency::Deadline { Need::Deadline } else { Need::CanWait };
    let mut rest_msat = more_msat;
    for (coin, left) in coins.iter().zip((1..=payers as u64).rev()) {
        let part_msat = rest_msat / left;
        rest_msat -= part_msat;
        let total_msat = noted_msat(books, coin).saturating_add(part_msat);
        // Without the note, a replacement is charged in full.
        if memory_limit::check_note(books, coin, need).is_ok() {
            note(books, *coin, total_msat, REPLACEABLE_MS);
        }
    }
    Ok(())
}

/// Charges the fee of a sweep, or of a claim. `values` are the values that the request declares for the inputs to sign.
/// With `needs_sweep`, it pays a script that the wallet does not know.
///
/// A signature commits to the value of its own input only. So a thief could ask once for each input, and hide or
/// understate the others. That is why each input counts with the highest value that any request has declared for it.
pub fn charge_claim(
    books: &mut dyn Books,
    limits: &RulesConfig,
    transaction: &Transaction,
    values: &[(OutPoint, Amount)],
    urgency: Urgency,
    needs_sweep: bool,
) -> Result<(), Refusal> {
    let inputs_msat = match books.check_sound() {
        // A lone input has no other to be combined with.
        Ok(()) if transaction.input.len() > 1 => remember_values(books, transaction, values, urgency)?,
        _ => values.iter().map(|(_, value)| msat(*value)).collect(),
    };
    let spent_msat = inputs_msat.iter().copied().fold(0, u64::saturating_add);
    let fee_msat = transaction.output.iter().map(|output| msat(output.value)).fold(spent_msat, u64::saturating_sub);
    let mut fee = Fee::new(limits, Amount::from_sat(fee_msat / 1000));
    // Every claim needs one output.
    fee.later = later_cost(limits, transaction.output.iter().take(1).map(|output| output.value), &transaction.output);
    if needs_sweep {
        let sat = transaction.output.iter().map(|output| output.value.to_sat()).fold(0, u64::saturating_add);
        fee.later += Amount::from_sat(sat - books.bound().after_sweep_sat(sat));
    }
    charge_to(books, limits, &Exclusion::new(transaction, &[]), Payer::Claim, fee, urgency)
}

/// Remembers an input of a refused claim. LDK asks for one after the other, so the last refusal names the whole fee.
pub fn remember_refused(
    books: &mut dyn Books,
    limits: &RulesConfig,
    claim: &Transaction,
    input: (OutPoint, Amount),
) -> Result<(), Refusal> {
    // An absurd value must not block the honest request for the same transaction.
    let fee_sat = claim.output.iter().map(|output| output.value.to_sat()).fold(input.1.to_sat(), u64::saturating_sub);
    if fee_sat <= limits.onchain_max_fee_sat && claim.input.len() > 1 {
        remember_values(books, claim, &[input], Urgency::Deadline)?;
    }
    Ok(())
}

/// Returns the values of the transaction's inputs as declared across all requests, in millisatoshi.
fn remember_values(
    books: &mut dyn Books,
    transaction: &Transaction,
    values: &[(OutPoint, Amount)],
    urgency: Urgency,
) -> Result<Vec<u64>, Refusal> {
    // No signature commits to a `script_sig`, so requests that differ only in those sign the same transaction.
    let mut signed = transaction.clone();
    signed.input.iter_mut().for_each(|input| input.script_sig = ScriptBuf::new());
    let txid = signed.compute_txid();
    let need = if urgency == Urgency::Deadline { Need::ClaimedValue } else { Need::SweptValue };
    for (coin, value) in values {
        let swept = Tally::swept(coin, &txid);
        memory_limit::check_note(books, &swept, need)?;
        // Signatures never expire, so their values must not either.
        note(books, swept, msat(*value), LASTING_MS);
    }
    let inputs = transaction.input.iter().map(|input| Tally::swept(&input.previous_output, &txid));
    Ok(inputs.map(|swept| noted_msat(books, &swept)).collect())
}

fn msat(amount: Amount) -> u64 {
    amount.to_sat().saturating_mul(1000)
}
