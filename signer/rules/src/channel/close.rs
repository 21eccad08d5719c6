//! The rules of cooperative closes: `close-destination`, `close-htlcs`, `lost-channel`.

use bitcoin::{OutPoint, Script, ScriptBuf};

use super::{
    state::{ChannelState, FundingOutpoint},
    verdict::{Verdict, record, registered},
};
use crate::{
    Refusal, Rule, RulesConfig,
    ledger::{FundingSpend, Money},
    orders::Purpose,
    pass::{Pass, Passes},
};

/// The recipient of our balance in a cooperative close.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payee {
    /// Ourselves, a configured destination, or nobody, because our balance is zero.
    Holder,
    Stranger(ScriptBuf),
}

impl Payee {
    /// Calls `is_own` last, because searching the wallet's scripts can take a second or two.
    pub fn of(limits: &RulesConfig, sat: u64, script: &Script, is_own: impl FnOnce(&Script) -> bool) -> Self {
        match sat == 0 || limits.is_destination(script) || is_own(script) {
            true => Self::Holder,
            false => Self::Stranger(script.to_owned()),
        }
    }
}

/// Several closes with different fees may be signed. After the first one, the channel can only close.
pub(super) fn sign(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    payee: &Payee,
    money: &Money,
) -> Result<Verdict, Refusal> {
    if let Payee::Stranger(script) = payee {
        let script = script.to_hex_string();
        return Rule::CloseDestination
            .refuse(format!("script {script} is neither the node's own nor in rules.destinations"));
    }
    registered(state, outpoint)?;
    let mut next = Box::new(state.clone());
    next.close_signed = true;
    // After the record was lost, nobody knows what the channel holds.
    if !state.lost {
        if !state.ledger.is_settled() {
            return Rule::CloseHtlcs.refuse("a payment is still pending in this channel");
        }
        record(&mut next, FundingSpend::Close, money);
    }
    Ok(if *next == *state { Verdict::Same } else { Verdict::Next(next) })
}

/// `lost-channel`: where the record lacks the balance, an operator confirms the peer's share. That includes the fee if
/// the peer pays it, so one pass holds while they negotiate the fee.
pub fn check_share(state: &ChannelState, passes: Passes<'_>, funding: &OutPoint, sat: u64) -> Result<(), Refusal> {
    let why = match (state.lost, state.is_ledger_complete()) {
        _ if sat == 0 => return Ok(()),
        (true, _) => {
            format!("the record of channel {funding} was lost: check in your own books that {sat}sat are the peer's")
        }
        (false, false) => format!(
            "an earlier version has recorded channel {funding} without its balance: check in your own books that it is \
             open, and that {sat}sat are the peer's or in flight"
        ),
        (false, true) => return Ok(()),
    };
    Pass { purpose: Purpose::share(funding), msat: sat * 1000 }.demand(passes, Rule::LostChannel, why)
}

/// `close-htlcs`.
pub(super) fn check_open(state: &ChannelState) -> Result<(), Refusal> {
    match state.close_signed {
        true => Rule::CloseHtlcs.refuse("a close was signed"),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bitcoin::{WPubkeyHash, hashes::Hash};

    use super::*;
    use crate::{
        channel::{Bytes, Funding, Parameters},
        ledger::{Listed, Side},
    };

    #[test]
    fn a_close_pays_ourselves_or_a_configured_destination() {
        let script = |byte| ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([byte; 20]));
        let address = bitcoin::Address::from_script(&script(1), bitcoin::Network::Regtest).unwrap();
        let limits = RulesConfig { destinations: vec![address.into_unchecked()], ..RulesConfig::default() };
        let payee = |limits, sat, of| Payee::of(limits, sat, &script(of), |own| *own == *script(2));
        assert_eq!(payee(&limits, 1, 1), Payee::Holder);
        assert_eq!(payee(&limits, 1, 2), Payee::Holder);
        assert_eq!(payee(&limits, 1, 3), Payee::Stranger(script(3)));
        assert_eq!(payee(&limits, 0, 3), Payee::Holder);
        assert_eq!(payee(&RulesConfig::default(), 1, 1), Payee::Stranger(script(1)));
    }

    /// Its record may show payments that have ended since, and a balance that was paid out.
    #[test]
    fn a_channel_whose_record_was_lost_can_be_closed() {
        let outpoint = FundingOutpoint { txid: Bytes([7; 32]), vout: 0 };
        let parameters = Parameters { encoded: vec![], lasting: Bytes([0; 32]), parent: None };
        let (counterparty, holder) = (BTreeMap::new(), BTreeMap::new());
        let mut state = ChannelState {
            fundings: vec![Funding { outpoint, parameters, counterparty, holder }],
            ..ChannelState::default()
        };
        let pending = Listed { outgoing: true, amount_msat: 1_000, expiry: 500, hash: Bytes([1; 32]) };
        let money = Money { balance_msat: 9_000, htlcs: vec![pending], ..Money::default() };
        state.ledger.commit(FundingSpend::Commitment(Side::Holder, 0), &money);
        let close = |state: &ChannelState| sign(state, outpoint, &Payee::Holder, &Money::default());
        assert_eq!(close(&state).unwrap_err().rule, Rule::CloseHtlcs);
        state.lost = true;
        let Ok(Verdict::Next(closed)) = close(&state) else { panic!("refused") };
        assert_eq!((closed.close_signed, &closed.ledger), (true, &state.ledger));
    }
}
