//! `onchain-inputs`, `onchain-fee`: checks the inputs and the fee of an on-chain transaction.

use bitcoin::{Amount, Script, TxOut, Weight};

use super::{Refusal, Rule, RulesConfig};

/// A transaction that spends the wallet's coins, as far as these rules need it.
#[derive(Clone, Debug)]
pub struct Spend {
    pub inputs: Vec<Coin>,
    /// The sum of all outputs.
    pub outputs: Amount,
    /// The outputs that stay ours, and so will cost a fee again.
    pub kept: Vec<TxOut>,
    /// Without witnesses.
    pub weight: Weight,
}

/// The output that an input spends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Coin {
    /// The request contains the transaction that created this output.
    Proven(TxOut),
    /// An output of our own commitment, with this value.
    OfCommitment(Amount),
    /// Its value is unknown. The signatures on other inputs do not commit to it.
    Unproven,
}

/// A transaction's fee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fee {
    pub amount: Amount,
    /// How much more it will cost to spend our coins after this transaction than before.
    pub later: Amount,
    /// The limit for this one transaction.
    highest: Amount,
}

impl Fee {
    /// A fee whose rate has no limit.
    pub fn new(limits: &RulesConfig, amount: Amount) -> Self {
        Self { amount, later: Amount::ZERO, highest: Amount::from_sat(limits.onchain_max_fee_sat) }
    }

    pub fn check(&self) -> Result<(), Refusal> {
        let (fee, highest) = (self.amount.to_sat(), self.highest.to_sat());
        match fee > highest {
            true => Rule::OnchainFee.refuse(format!(
                "the fee is {fee}sat, rules.onchain_max_fee_sat and onchain_max_fee_rate_sat_per_vb allow {highest}sat"
            )),
            false => Ok(()),
        }
    }
}

/// Which daily limit of fees applies to a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    CanWait = 0,
    /// Waiting costs money: HTLCs expire, a breach goes unpunished, or a cooperative close ends by force.
    Deadline = 1,
}

/// The weight of a P2WPKH witness: the number of elements, and two elements with their lengths.
const WITNESS: Weight = Weight::from_wu(109);

/// The size of an input that spends a coin of the wallet.
const INPUT_VB: u64 = 68;

/// An address does not show its script. This covers 15 of 15 keys in P2WSH, and 3 of 5 in P2SH.
const UNKNOWN_INPUT_VB: u64 = 450;

/// How much more the `kept` coins lose than coins of the wallet with the values `before`, when they are spent at the
/// defended fee rate.
pub(crate) fn later_cost(limits: &RulesConfig, before: impl Iterator<Item = Amount>, kept: &[TxOut]) -> Amount {
    let rate = u64::from(limits.defended_fee_rate_sat_per_vb);
    let cost = |value: Amount, vb: u64| value.min(Amount::from_sat(vb * rate));
    let after: Amount = kept.iter().map(|coin| cost(coin.value, input_vb(limits, &coin.script_pubkey))).sum();
    after.checked_sub(before.map(|value| cost(value, INPUT_VB)).sum()).unwrap_or(Amount::ZERO)
}

fn input_vb(limits: &RulesConfig, script: &Script) -> u64 {
    match &limits.cold_descriptor {
        _ if script.is_p2wpkh() => INPUT_VB,
        Some(cold) if cold.has(script) => cold.input_vb,
        _ => UNKNOWN_INPUT_VB,
    }
}

/// Checks the inputs, and returns the fee. Its rate is limited, unless the transaction also pays for a commitment.
pub fn check_spend(limits: &RulesConfig, spend: &Spend) -> Result<Fee, Refusal> {
    let mut spent = Amount::ZERO;
    for (index, coin) in spend.inputs.iter().enumerate() {
        let value = match coin {
            Coin::Proven(output) if output.script_pubkey.is_witness_program() => output.value,
            // Anybody could change the txid, and a new channel relies on it.
            Coin::Proven(_) => {
                return Rule::OnchainInputs.refuse(format!("input {index} spends an output that is not segwit"));
            }
            Coin::OfCommitment(value) => *value,
            Coin::Unproven => {
                return Rule::OnchainInputs.refuse(format!("input {index} lacks the transaction that it spends"));
            }
        };
        spent = match spent.checked_add(value) {
            Some(sum) => sum,
            None => return Rule::OnchainInputs.refuse("the inputs exceed 21 million bitcoin"),
        };
    }
    let Some(fee) = spent.checked_sub(spend.outputs) else {
        return Rule::OnchainInputs.refuse("the outputs exceed the inputs");
    };
    let mut fee = Fee::new(limits, fee);
    let coins =
        spend.inputs.iter().filter_map(|coin| if let Coin::Proven(output) = coin { Some(output.value) } else { None });
    fee.later = later_cost(limits, coins, &spend.kept);
    if !spend.inputs.iter().any(|coin| matches!(coin, Coin::OfCommitment(_))) {
        let weight = spend.weight + WITNESS * spend.inputs.len() as u64;
        // A virtual byte is four weight units.
        let most = weight.to_wu().saturating_mul(limits.onchain_max_fee_rate_sat_per_vb) / 4;
        fee.highest = fee.highest.min(Amount::from_sat(most));
    }
    Ok(fee)
}

#[cfg(test)]
mod tests {
    use bitcoin::{ScriptBuf, WPubkeyHash, hashes::Hash};

    use super::*;

    fn output(sat: u64) -> TxOut {
        let script_pubkey = ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([7; 20]));
        TxOut { value: Amount::from_sat(sat), script_pubkey }
    }

    fn coin(sat: u64) -> Coin {
        Coin::Proven(output(sat))
    }

    fn spend(inputs: Vec<Coin>, outputs: u64) -> Spend {
        // One input and one output: 110 virtual bytes with the witness.
        Spend { inputs, outputs: Amount::from_sat(outputs), kept: vec![], weight: Weight::from_wu(331) }
    }

    fn refused(spend: &Spend) -> Option<Rule> {
        check_spend(&RulesConfig::default(), spend).and_then(|fee| fee.check()).err().map(|refusal| refusal.rule)
    }

    #[test]
    fn a_fee_is_limited_in_rate_and_in_total() {
        let limits = RulesConfig::default();
        let most = 110 * limits.onchain_max_fee_rate_sat_per_vb;
        assert_eq!(refused(&spend(vec![coin(10_000_000)], 10_000_000 - most)), None);
        assert_eq!(refused(&spend(vec![coin(10_000_000)], 10_000_000 - most - 1)), Some(Rule::OnchainFee));
        // If the transaction also pays for a commitment, only the total fee is limited.
        let anchor = || Coin::OfCommitment(Amount::from_sat(330));
        let paid = |fee: u64| spend(vec![coin(100_000_000), anchor()], 100_000_330 - fee);
        assert_eq!(refused(&paid(most + 1)), None);
        assert_eq!(refused(&paid(limits.onchain_max_fee_sat)), None);
        assert_eq!(refused(&paid(limits.onchain_max_fee_sat + 1)), Some(Rule::OnchainFee));
    }

    /// Two requests for one transaction could each show one coin and hide the other, and give a miner both.
    #[test]
    fn the_value_of_every_input_is_known() {
        let mut old = output(1000);
        old.script_pubkey = ScriptBuf::new();
        for inputs in [
            vec![coin(1000), Coin::Unproven],
            vec![Coin::Unproven, coin(1000)],
            vec![Coin::Proven(old)],
            vec![coin(1), coin(u64::MAX)],
        ] {
            assert_eq!(refused(&spend(inputs, 900)), Some(Rule::OnchainInputs));
        }
        assert_eq!(refused(&spend(vec![coin(1000)], 1001)), Some(Rule::OnchainInputs));
        assert_eq!(refused(&spend(vec![coin(1000)], 1000)), None);
    }
}
