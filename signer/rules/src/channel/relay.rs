//! `commitment-relay`: we can close a channel alone only if Bitcoin nodes relay our commitment and its claims.

use bitcoin::{Amount, Weight};
use lightning::ln::chan_utils::{
    ChannelTransactionParameters, CommitmentTransaction, htlc_success_tx_weight, htlc_timeout_tx_weight,
};

use crate::{
    Refusal, Rule,
    orders::Purpose,
    pass::{Pass, Passes},
};

/// Bitcoin Core's dust limit for P2WSH. BOLT 2 allows no `dust_limit_satoshis` below 354.
const DUST_SAT: u64 = 330;
/// 1 sat/vB. All implementations offer at least 253.
const LEAST_SAT_PER_KW: u64 = 250;
/// The witness that spends a funding output, and the segwit marker (BOLT 3).
const WITNESS: Weight = Weight::from_wu(224);

/// Checks a commitment of ours.
pub fn check(
    passes: Passes<'_>,
    parameters: &ChannelTransactionParameters,
    commitment: &CommitmentTransaction,
) -> Result<(), Refusal> {
    let (trusted, kind) = (commitment.trust(), &parameters.channel_type_features);
    let (transaction, anchors) = (&trusted.built_transaction().transaction, kind.supports_anchors_zero_fee_htlc_tx());
    let paid: Amount = transaction.output.iter().map(|output| output.value).sum();
    let Some(fee_sat) = parameters.channel_value_satoshis.checked_sub(paid.to_sat()) else {
        return Rule::CommitmentRelay.refuse("our commitment pays more than the channel holds");
    };
    // With anchors, the wallet pays for the claims of HTLCs.
    let claim_rate = if anchors { 0 } else { u64::from(commitment.negotiated_feerate_per_kw()) };
    let claims = commitment.nondust_htlcs().iter().map(|htlc| {
        let weight = if htlc.offered { htlc_timeout_tx_weight(kind) } else { htlc_success_tx_weight(kind) };
        (htlc.amount_msat / 1000).saturating_sub(claim_rate * weight / 1000)
    });
    let smallest_sat = transaction.output.iter().map(|output| output.value.to_sat()).chain(claims).min().unwrap_or(0);
    if smallest_sat < DUST_SAT {
        let why = format!("our commitment or one of its claims has an output of {smallest_sat}sat, which is dust");
        return Rule::CommitmentRelay.refuse(why);
    }
    // If both sides add HTLCs at once, an honest funder may lack a part of the fee. Our anchor can make up for that, as
    // long as the commitment pays the 0.1 sat/vB that Bitcoin Core relays.
    let funders_sat = match parameters.is_outbound_from_holder {
        true => commitment.to_broadcaster_value_sat(),
        false => commitment.to_countersignatory_value_sat(),
    };
    let rate = if anchors && funders_sat == 0 { LEAST_SAT_PER_KW / 10 } else { LEAST_SAT_PER_KW };
    let least_sat = ((transaction.weight() + WITNESS).to_wu() * rate).div_ceil(1000);
    if fee_sat >= least_sat && (anchors || claim_rate >= LEAST_SAT_PER_KW) {
        return Ok(());
    }
    let funding = transaction.input.first().map(|input| input.previous_output).unwrap_or_default();
    let pass = Pass { purpose: Purpose::low_fee(&funding), msat: parameters.channel_value_satoshis * 1000 };
    let why = format!("our commitment (fee: {fee_sat}sat) or its claims pay too little to be relayed");
    pass.demand(passes, Rule::CommitmentRelay, why)
}
