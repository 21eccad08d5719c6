//! `onchain-fee`: limits what the wallet and sweeps pay to miners in a day. Without that, a thief could move the coins
//! from one address of ours to the next until nothing is left.

use bitcoin::{Amount, OutPoint, Transaction};

use super::settle::{REPLACEABLE_MS, now_ms, take_allowance, valid_order};
use crate::{
    guard::Draft,
    rules::{
        Refusal, Rule, RulesConfig,
        orders::{Kind, Order, Purpose},
        wallet::{Urgency, check_fee},
    },
};

/// How long the signer remembers what the inputs of a sweep were said to be worth.
const SWEPT_MS: u64 = 365 * 24 * 3600 * 1000;

/// Adds the fee of a transaction to today's. The daily allowance pays for what exceeds their limit.
pub(super) fn charge(
    draft: &mut Draft<'_>,
    limits: &RulesConfig,
    transaction: &Transaction,
    fee: Amount,
    urgency: Urgency,
) -> Result<(), Refusal> {
    if draft.check_sound().is_err() {
        // Nothing can be recorded, and money must still come home.
        return Ok(());
    }
    // Only one transaction can spend a coin, so a replacement costs only what it adds.
    let now_ms = now_ms();
    let coins: Vec<_> = transaction.input.iter().map(|input| Purpose::fee(&input.previous_output, urgency)).collect();
    let charged_msat = coins.iter().map(|coin| noted_msat(draft, coin, now_ms)).fold(0, u64::saturating_add);
    let more_msat = msat(fee).saturating_sub(charged_msat);
    let Some(first) = coins.first().filter(|_| more_msat > 0) else { return Ok(()) };

    if urgency == Urgency::CanWait {
        let limit = limits.onchain_daily_fee_sat;
        let left_msat = limit.saturating_mul(1000).saturating_sub(draft.spending().on(now_ms).fees_msat);
        take_allowance(draft, Rule::OnchainFee, "the fee", more_msat.saturating_sub(left_msat), now_ms).or_else(|_| {
            Rule::OnchainFee.refuse(format!(
                "today's fees would exceed {limit} sat (rules.onchain_daily_fee_sat): wait until midnight UTC, or add {} sat \
                 to the daily allowance with `holdfast signer limits set`",
                (more_msat - left_msat) / 1000
            ))
        })?;
    }
    let mut today = draft.spending().on(now_ms);
    today.fees_msat = today.fees_msat.saturating_add(more_msat);
    draft.set_spending(today);
    let total_msat = noted_msat(draft, first, now_ms).saturating_add(more_msat);
    note(draft, *first, total_msat, REPLACEABLE_MS, now_ms);
    Ok(())
}

/// Charges the fee of a sweep. `values` is what the request says of the coins that it wants signed.
///
/// A signature commits to the value of its own input only. So a thief could ask once for each input, and hide or
/// understate the others. That is why each input counts with the most that any request has said of it.
pub(super) fn charge_sweep(
    draft: &mut Draft<'_>,
    limits: &RulesConfig,
    transaction: &Transaction,
    values: &[(OutPoint, Amount)],
) -> Result<(), Refusal> {
    if draft.check_sound().is_err() {
        return Ok(());
    }
    let (txid, now_ms) = (transaction.compute_txid(), now_ms());
    for (coin, value) in values {
        let swept = Purpose::swept(coin, &txid);
        if msat(*value) > noted_msat(draft, &swept, now_ms) {
            note(draft, swept, msat(*value), SWEPT_MS, now_ms);
        }
    }
    let inputs = transaction.input.iter().map(|input| Purpose::swept(&input.previous_output, &txid));
    let spent_msat = inputs.map(|swept| noted_msat(draft, &swept, now_ms)).fold(0, u64::saturating_add);
    let fee_msat = transaction.output.iter().map(|output| msat(output.value)).fold(spent_msat, u64::saturating_sub);
    let fee = Amount::from_sat(fee_msat / 1000);
    check_fee(limits, fee)?;
    charge(draft, limits, transaction, fee, Urgency::CanWait)
}

fn noted_msat(draft: &Draft<'_>, purpose: &Purpose, now_ms: u64) -> u64 {
    valid_order(draft, purpose, now_ms).map_or(0, |noted| noted.left_msat)
}

fn note(draft: &mut Draft<'_>, purpose: Purpose, left_msat: u64, for_ms: u64, now_ms: u64) {
    draft.set_order(purpose, Some(Order { left_msat, until_ms: now_ms + for_ms, kind: Kind::Ordered }), now_ms);
}

fn msat(amount: Amount) -> u64 {
    amount.to_sat().saturating_mul(1000)
}
