//! Builds the transaction of a withdrawal that nothing has paid, and has it signed and sent.
//!
//! A restored database may lack a withdrawal that was sent. The signers still know its order, and one of its inputs.
//!
//! When a client repeats the withdrawal under its idempotency key, the node looks for the transaction in the mempool
//! and the chain. If neither has it, the node builds a new one with that same input, so only one of the two can
//! confirm. If it cannot spend that input, it answers that the withdrawal may be sent.

use std::ops::Range;

use bitcoin::{Amount, OutPoint};
use holdfast_proto::{
    client_key::Rail,
    error::Error,
    node::{signed, v1},
    quorum::is_pending,
    rule::Rule,
};
use holdfast_requests::calls::{
    idempotency::Key,
    parse,
    pending::{SendDetails, WithdrawalDetails},
};
use holdfast_wallet::Spend;

use super::{
    batch::show_all,
    record::WaitingWithdrawal,
    request::{Payees, Request, coins, order, orders, response},
    state::{Facts, State, decide, no_denial},
};
use crate::{
    Onchain,
    errors::{internal, wallet_error},
    publish::ReservedCoins,
};

impl Onchain {
    /// Returns once the transaction is durable.
    pub(super) async fn send_now(
        &self,
        asked: &Request,
        token: Option<&str>,
        waiting: Option<&WaitingWithdrawal>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let Request { message: request, payees, key } = asked;
        self.admit_withdrawal().await?;
        let scripts = payees.scripts().map(|script| script.to_hex_string()).collect();
        // A batch takes long to get its turns, so it first asks whether it still waits.
        if let (Some(waiting), [_, ..]) = (waiting, &request.more_payouts[..]) {
            self.calls.show_order(order(request, waiting.awaited)).await?;
        }
        let _turns = self.calls.turns_to_pay(scripts).await;
        if let Some(waiting) = waiting {
            self.calls.show_order(order(request, waiting.awaited)).await?;
        }
        // Only now, because a request without a key may have had an equal order signed during the wait.
        let tied = match decide(Facts { order: self.load_order(asked).await?, ..Facts::default() }) {
            State::New if waiting.is_none() => {
                key.iter().try_for_each(|key| key.may_begin(Rail::Onchain))?;
                asked.must_say_how_much().map(|()| None)?
            }
            State::New => None,
            State::Lost { coin } => Some(coin),
            state => return self.answer(asked, state).await,
        };
        let mut attempt = Attempt { request, payees: payees.clone(), token, waiting, tied, shown: 0 };
        match self.attempt(&mut attempt, key.clone()).await {
            Err(error) if tied.is_some() => Err(no_denial(error)),
            // The orders of a withdrawal that has waited are dropped when its record fails.
            Err(error @ (Error::Refused { .. } | Error::Misuse { .. })) if waiting.is_none() && !is_pending(&error) => {
                self.return_orders(request, 0..attempt.shown).await;
                Err(error)
            }
            sent => sent,
        }
    }

    async fn attempt(&self, attempt: &mut Attempt<'_>, key: Option<Key>) -> Result<v1::SendCoinsResponse, Error> {
        let Attempt { request, token, waiting, tied, .. } = *attempt;
        let last = request.more_payouts.len() as u32;
        // The signers have admitted the orders before the awaited one.
        let further = waiting.map_or(0, |waiting| waiting.awaited)..last;
        if !further.is_empty() {
            let _turn = self.turn().await;
            self.choose_within_fee(attempt).await?;
        }
        // This can take long, so it holds neither coins nor the turn.
        attempt.shown = last;
        let pending = show_all(further, |index| self.calls.show_order(order(request, index))).await?;

        let turn = self.turn().await;
        // "Everything" does not include later deposits, which nobody has approved.
        if let (Some(waiting), None) = (waiting, attempt.payees.amount_sat) {
            let all = self.choose_coins(attempt, &[])?;
            if attempt.payees.paid_sat(&all.psbt.unsigned_tx) > waiting.amount_sat {
                attempt.payees.amount_sat = Some(waiting.amount_sat);
            }
        }
        let (coins, fee) = self.choose_within_fee(attempt).await?;
        let amount_sat = attempt.payees.paid_sat(&coins.psbt.unsigned_tx);
        // One that may be sent must not begin to wait, because a cancellation would report it as failed.
        let may_wait = request.send_when_approved && tied.is_none();
        // Only now, so that a withdrawal that the wallet or bitcoind refuses leaves no order at the signers.
        self.show_last_order(request, pending, amount_sat, token, may_wait).await?;
        attempt.shown = last + 1;

        let withdrawal = Some(WithdrawalDetails {
            token: token.map(str::to_owned),
            order: hex::encode(&request.order),
            amount_sat: signed(amount_sat),
            fee_sat: signed(fee.to_sat()),
            has_rival: tied.is_some(),
        });
        let drains = attempt.payees.drains();
        let details = SendDetails { key, label: request.label.clone(), drains, withdrawal, ..SendDetails::default() };
        let coin_count = coins.psbt.inputs.len() as u64;
        match self.publish(turn, coins, details).await {
            Ok(tx) => Ok(response(&tx, fee, amount_sat)),
            Err(Error::Refused { rule: Rule::OnchainFee, why }) => {
                let ordered_sat = orders(request).map(|order| order.onchain_fee_sat).fold(0, u64::saturating_add);
                let remedy = smaller_parts(amount_sat, coin_count, fee.to_sat(), ordered_sat).unwrap_or_default();
                Err(Error::refused(Rule::OnchainFee, why + &remedy))
            }
            Err(error) => Err(error),
        }
    }

    /// Frees what the orders of a refused request hold of a tier. The signers keep those that they have signed for.
    async fn return_orders(&self, request: &v1::SendCoinsRequest, indexes: Range<u32>) {
        if let Err(error) = show_all(indexes, |index| self.calls.return_order(order(request, index))).await {
            tracing::info!(%error, "the orders of a refused withdrawal may count against their tier until midnight");
        }
    }

    /// Returns a transaction that bitcoind would accept, and its fee.
    async fn choose_within_fee(&self, attempt: &Attempt<'_>) -> Result<(ReservedCoins<'_>, Amount), Error> {
        let Attempt { request, payees, .. } = attempt;
        let (coins, _) = self.mempool().select(|without| self.choose_coins(attempt, without)).await?;
        self.must_spare_other_orders(request, payees, &coins.psbt.unsigned_tx)?;
        let fee = coins.psbt.fee().map_err(internal)?;
        if let Some(most_sat) = request.max_fee_sat.filter(|most_sat| signed(fee.to_sat()) > *most_sat) {
            return Err(Error::misuse(
                "max_fee_sat",
                format!(
                    "is {most_sat}, and the fee would be {}sat: raise it, or choose a lower fee rate",
                    fee.to_sat()
                ),
            ));
        }
        Ok((coins, fee))
    }

    fn choose_coins(&self, attempt: &Attempt<'_>, without: &[OutPoint]) -> Result<ReservedCoins<'_>, Error> {
        let Attempt { request, payees, waiting, tied, .. } = attempt;
        let spend = Spend {
            pays: payees.pays(),
            coins: coins(&request.utxos)?,
            without: without.to_vec(),
            feerate: parse::fee_rate_or("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb, self.fees.usual())?,
            reserve: self.channels.exposure().reserve(),
            height: self.channels.manager.current_best_block().height,
        };
        let build = || {
            let built = match tied {
                Some(coin) => self.wallet.build_spend_with(&spend, *coin),
                None => self.wallet.build_spend(&spend),
            };
            built.inspect_err(|refusal| self.channels.divide_after(refusal))
        };
        let built = match build() {
            Err(refusal) if self.wallet.awaits_enough(&refusal) => {
                let why = "it needs a UTXO that a claim or another transaction holds: try again after the next block";
                return Err(Error::refused(Rule::ChangeUnconfirmed, why));
            }
            // The awaited coins may have become free since the refusal.
            Err(_) if waiting.is_some() => build(),
            built => built,
        };
        Ok(ReservedCoins::new(&self.wallet, built.map_err(wallet_error)?))
    }
}

/// One try to send a withdrawal.
struct Attempt<'a> {
    request: &'a v1::SendCoinsRequest,
    payees: Payees,
    token: Option<&'a str>,
    waiting: Option<&'a WaitingWithdrawal>,
    /// The coin to which an earlier signature has tied the order.
    tied: Option<OutPoint>,
    /// How many of the request's orders the signers may have admitted.
    shown: u32,
}

/// Advises a client whose withdrawal has so many coins that its fee exceeds its order. They can give no pass, and LND's
/// `SendCoins` has no fee limit. But each withdrawal orders a fee of its own.
fn smaller_parts(amount_sat: u64, coins: u64, fee_sat: u64, ordered_sat: u64) -> Option<String> {
    if fee_sat <= ordered_sat {
        return None;
    }
    // The outputs weigh about as much as one coin, and the fee may need another.
    let covered = (coins * ordered_sat / fee_sat).checked_sub(2).filter(|covered| *covered > 0)?;
    let part_sat = amount_sat / coins * covered;
    Some(format!(
        "; or withdraw in parts of at most {part_sat}sat, because its {coins} UTXOs cost {fee_sat}sat in fees, and a \
         withdrawal's order covers only {ordered_sat}sat of those"
    ))
}
