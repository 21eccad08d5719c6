//! The state of a withdrawal. It is never stored: [`decide`] derives it from the facts.
//!
//! | state | facts | a request under its key | may a client refund? |
//! |---|---|---|---|
//! | `New` | nothing is stored, and its order is unused | begins | if that is refused |
//! | `Waiting` | its record is open | hears that it waits | no |
//! | `Failing` | its record is stopped, but the signers have not recorded that commit | `UNAVAILABLE` | no |
//! | `Pending` | its unsigned transaction is committed | asks for the same signature, or hears `UNAVAILABLE` | no |
//! | `Sent` | a version of its transaction has paid, or still can | gets that version | no |
//! | `Beaten` | all known versions have lost a coin, but one may still confirm | `UNAVAILABLE` | no |
//! | `Failed` | its key is closed, or it has been beaten for six blocks | is refused | yes |
//! | `Lost` | nothing is stored, but its order is tied to a coin | spends that coin, or hears "may be sent" | no |
//! | `Undecided` | lost records may have sent it, or it is new while a loss is undecided | "may be sent" | no |
//! | `Taken` | the key belongs to another request | "may be sent", unless that one cannot pay | only if it is refused |
//!
//! Four rarer facts lead to these states too:
//!
//! - A record that says `unknown`, a tied transaction that only the mempool has, or signers that cannot tell: `Undecided`.
//! - A record that says `sent`, while its key is not committed yet: `Pending`.
//! - Without a recent loss, an order whose transaction the wallet has under another key: `New`.
//! - Without a recent loss, an order that is tied to change which has been beaten for six blocks: `Failed`.
//!
//! Without a recent loss, only `attempt` asks the signers about the order, and then decides again.
//!
//! "May be sent" is an [`Error::MayBeDone`]. While the node is [held](holdfast_requests::restore), every
//! withdrawal gets that answer, because none of these facts can be trusted.

use std::fmt::Display;

use bitcoin::{OutPoint, Txid};
use holdfast_proto::{error::Error, rule::Rule, signer::v1::OrderState};
use holdfast_requests::{
    restore::{MAY_BE_LOST, may_be_done},
    spend::is_denial,
};
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use super::record::{Status, Withdrawal};

/// A state with an error gives that error as its answer.
pub(super) enum State {
    New,
    Waiting(Box<Withdrawal>),
    Failing,
    Pending(Error),
    Sent { first: Txid, paying: Txid },
    Beaten(Error),
    Failed(Error),
    Lost { coin: OutPoint },
    Undecided(Error),
    Taken,
}

/// The key says most, because it is committed with the outcome. The signers come next, because no restore sets them back.
pub(super) fn decide(Facts { key, record, order }: Facts) -> State {
    match key {
        KeyFact::Taken => State::Taken,
        KeyFact::Pending(error) => State::Pending(error),
        KeyFact::Closed => State::Failed(record.map_or_else(
            || Error::refused(Rule::Denied, "the withdrawal under this key has failed: use a new key"),
            |record| record.error(),
        )),
        KeyFact::Signed { first, fate } => match fate.paying() {
            Ok(paying) => State::Sent { first, paying },
            Err(error) if is_denial(&error) => State::Failed(error),
            Err(error) => State::Beaten(error),
        },
        KeyFact::Unused => match (by_order(order), record.map(by_record)) {
            (State::Lost { .. }, Some(State::Failed(error))) => State::Undecided(no_denial(error)),
            (State::New | State::Lost { .. }, Some(recorded)) => recorded,
            (state, _) => state,
        },
    }
}

fn by_record(record: Withdrawal) -> State {
    match record.state {
        Status::Waiting | Status::Approved if record.is_failing() => State::Failing,
        Status::Waiting | Status::Approved => State::Waiting(Box::new(record)),
        // The commit with its key is on its way.
        Status::Sent => State::Pending(record.error()),
        Status::Failed => State::Failed(record.error()),
        Status::Unknown => State::Undecided(record.error()),
    }
}

fn by_order(order: OrderFacts) -> State {
    let Some(loss) = order.loss else { return by_order_without_loss(order) };
    if loss.may_hide_request {
        return State::Undecided(may_be_done(MAY_BE_LOST));
    }
    if let Some(refusal) = order.refusal {
        return cannot_tell(&refusal);
    }
    match (order.state, order.found, order.tie) {
        (OrderState::Unknown | OrderState::Unpaid, ..) if loss.may_lack_orders => {
            let remedy = "look for it on the chain, and run `holdfast database decide --rest --failed`";
            State::Undecided(may_be_done(format!(
                "the guard has lost records, so the signers may have signed this withdrawal: {remedy}"
            )))
        }
        // It could take the coin of a lost withdrawal that the mempool has dropped. If both pay the same amount to the
        // same address, one output would then count for both.
        (OrderState::Unknown | OrderState::Unpaid, None, None) if loss.is_undecided => State::Undecided(may_be_done(
            "new withdrawals wait until the lost ones were repeated: repeat this one after an operator has run \
             `holdfast database decide --rest --failed`",
        )),
        (OrderState::Uncertain, ..) => State::Undecided(may_be_sent("the signers cannot tell")),
        (_, Some(paying), _) => State::Sent { first: paying, paying },
        (_, None, Some(tie)) => by_tie(&tie),
        (OrderState::Unknown | OrderState::Unpaid, None, None) => State::New,
        (OrderState::InUse | OrderState::CarriedOut, None, None) => {
            State::Undecided(may_be_sent("the signers have signed a transaction for its order"))
        }
    }
}

/// The node then lacks a signed transaction only if version 0.6 has discarded it, because bitcoind rejected it.
fn by_order_without_loss(order: OrderFacts) -> State {
    match (order.refusal, order.tie) {
        // Signers whose guard is behind cannot tell. They sign only for the cold wallet.
        (Some(Error::Refused { .. }), _) | (None, None) => State::New,
        (Some(refusal), _) => cannot_tell(&refusal),
        // Another request has used this order.
        (None, Some(tie)) if tie.is_in_wallet => State::New,
        (None, Some(tie)) if tie.is_coin_gone => {
            let why = "it spends the change of a transaction that was replaced, so its payee was not paid: send again \
             with a new key";
            State::Failed(Error::refused(Rule::DoubleSpent, why))
        }
        (None, Some(tie)) => by_tie(&tie),
    }
}

fn by_tie(tie: &RequiredInput) -> State {
    match tie.is_in_mempool {
        // The wallet adopts such a transaction once it has read the mempool.
        true => State::Undecided(may_be_sent(format!("the mempool has {}", tie.signed))),
        false => State::Lost { coin: tie.coin },
    }
}

#[derive(Default)]
pub(super) struct Facts {
    pub key: KeyFact,
    /// The record of its wait for approval.
    pub record: Option<Withdrawal>,
    pub order: OrderFacts,
}

/// What the request's idempotency key stands for.
#[derive(Default)]
pub(super) enum KeyFact {
    /// Neither an outcome nor a transaction, or the request has no key.
    #[default]
    Unused,
    /// A transaction that is on its way through the signers. The error names it.
    Pending(Error),
    /// A transaction that began as `first`.
    Signed { first: Txid, fate: Fate },
    /// The failure of a withdrawal that has waited.
    Closed,
    /// Another request.
    Taken,
}

/// What the chain has done to the versions of a signed transaction.
#[derive(Clone, Copy)]
pub(super) enum Fate {
    Paying(Txid),
    /// Other transactions have spent a coin of each version, the last of them so many blocks ago.
    Beaten {
        confirmations: u32,
    },
    /// The same, but a version that the database has lost can confirm until this coin is spent.
    Contested(OutPoint),
}

impl Fate {
    pub(super) fn paying(self) -> Result<Txid, Error> {
        let why = "another transaction has spent a UTXO of this withdrawal";
        Err(match self {
            Self::Paying(txid) => return Ok(txid),
            Self::Beaten { confirmations } => match ANTI_REORG_DELAY.saturating_sub(confirmations) {
                0 => Error::refused(
                    Rule::DoubleSpent,
                    format!("{why}, so its payee was not paid: send again with a new key"),
                ),
                blocks => {
                    Error::unavailable(format!("{why}, but may still be undone: ask again after {blocks} more blocks"))
                }
            },
            Self::Contested(coin) => Error::unavailable(format!(
                "a lost version of this withdrawal may still confirm: ask again once a transaction that spends {coin} \
                 has {ANTI_REORG_DELAY} confirmations"
            )),
        })
    }
}

/// What the signers know of the request's order. The default says that they were not asked.
#[derive(Default)]
pub(super) struct OrderFacts {
    pub loss: Option<Loss>,
    /// The signers have refused to tell.
    pub refusal: Option<Error>,
    pub state: OrderState,
    /// After a loss: the transaction of the wallet that has paid the order.
    pub found: Option<Txid>,
    pub tie: Option<RequiredInput>,
}

/// An operator has accepted that the database has lost commits.
#[derive(Clone, Copy)]
pub(super) struct Loss {
    /// The request has no order by which the signers could know it, and no operator has decided on the rest.
    pub may_hide_request: bool,
    /// No operator has decided on the rest, so clients may still have to repeat lost withdrawals.
    pub is_undecided: bool,
    /// The guard has gone back in time too.
    pub may_lack_orders: bool,
}

/// The first signature ties an order to one coin. Each other transaction for it must spend that coin, so only one confirms.
pub(super) struct RequiredInput {
    pub coin: OutPoint,
    /// The last transaction that the signers have signed for the order.
    pub signed: Txid,
    pub is_in_wallet: bool,
    pub is_in_mempool: bool,
    /// The coin was the change of a transaction that has been beaten for six blocks.
    pub is_coin_gone: bool,
}

/// Turns an error on which a client may refund into one on which they must not.
pub(super) fn no_denial(error: Error) -> Error {
    if is_denial(&error) { may_be_sent(format!("the node cannot replace it: {error}")) } else { error }
}

fn cannot_tell(refusal: &Error) -> State {
    State::Undecided(may_be_sent(format!("the signers cannot tell: {refusal}")))
}

fn may_be_sent(why: impl Display) -> Error {
    let remedy = "ask again after the next block, or look for it in the signers' journal";
    may_be_done(format!("the database has lost this withdrawal, and it may be sent ({why}): {remedy}"))
}

#[cfg(test)]
mod tests;
