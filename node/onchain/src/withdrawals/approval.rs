//! Continues a withdrawal that waits for approval, with or without its caller.
//!
//! Its caller hears only a committed state. It reserves no coins: the wallet chooses coins and fee after the approval.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::Transaction;
use holdfast_commit::queue::CommitLock;
use holdfast_ops::tick;
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
    quorum::is_pending,
    rule::Rule,
};
use holdfast_requests::{calls::parse, clock::unix_now, restore::Restore};
use tokio::{
    sync::Semaphore,
    task::{JoinSet, block_in_place},
    time::sleep,
};

use super::{
    batch::{Pending, show_all},
    record::{Status, WaitingWithdrawal, Withdrawal},
    request::{Payees, order, ordered},
    state::{State, decide},
};
use crate::Onchain;

const LOOK: Duration = Duration::from_secs(1);
/// Thousands can wait, and payments need the signers too.
const STEPS_AT_ONCE: usize = 4;

impl Onchain {
    /// How many withdrawals wait: for approval, or after it for a block.
    pub fn waiting_count(&self) -> usize {
        Withdrawal::open(&self.kv).map_or(0, |open| open.len())
    }

    /// Runs until dropped. Each withdrawal has its own task, so that a large batch holds up no other.
    pub async fn drive_withdrawals(self: &Arc<Self>) {
        let (mut tasks, mut newest, places) = (JoinSet::new(), 0, Arc::new(Semaphore::new(STEPS_AT_ONCE)));
        loop {
            let open = Withdrawal::unfinished(&self.kv)
                .inspect_err(|error| tracing::error!(%error, "cannot read the withdrawals"));
            for it in open.unwrap_or_default() {
                if it.sequence > newest {
                    newest = it.sequence;
                    tasks.spawn(self.clone().drive(it.key, places.clone()));
                }
            }
            while tasks.try_join_next().is_some() {}
            Withdrawal::until_unfinished(&self.kv).await;
            tick::next(LOOK).await;
        }
    }

    async fn drive(self: Arc<Self>, key: String, places: Arc<Semaphore>) {
        while let Some(it) = Withdrawal::get(&self.kv, &key).ok().flatten().filter(Withdrawal::may_be_sent) {
            let (began, place) = (Instant::now(), places.acquire().await);
            if self.calls.must_run().and(self.restore.admit()).is_ok()
                && let Err(error) = self.resume(&key, it.token).await
                && let Err(error) = self.change_withdrawal(&key, |it| note(it, &self.restore, error))
            {
                tracing::error!(%error, "cannot record the state of a withdrawal");
            }
            drop(place);
            if Withdrawal::get(&self.kv, &key).ok().flatten().is_some_and(|it| it.may_be_sent()) {
                sleep((4 * began.elapsed()).clamp(LOOK, 10 * LOOK)).await;
            }
        }
        while let Err(error) = self.finish(&key, &places).await {
            tracing::debug!(%error, ?key, "cannot finish a failed withdrawal yet");
            sleep(5 * LOOK).await;
        }
    }

    async fn finish(&self, key: &str, places: &Semaphore) -> Result<(), Error> {
        self.calls.must_run()?;
        self.publish_failure(key).await?;
        let _place = places.acquire().await;
        self.drop_orders(key).await
    }

    async fn resume(self: &Arc<Self>, key: &str, token: Option<String>) -> Result<(), Error> {
        let Some(waiting) = WaitingWithdrawal::get(&self.kv, key)? else { return Ok(()) };
        if let Err(error) = self.must_have_searched().await {
            return self.change_withdrawal(key, |it| it.reason = error.to_string().replace('\0', ""));
        }
        let request = self.parse_send(waiting.request.clone())?;
        let (key, this) = (request.key.clone(), self.clone());
        let step = async move {
            let sent = match decide(this.load_stored(&request).await?) {
                State::Waiting(_) => {
                    this.gateways.must_not_be_revoked(token.as_deref())?;
                    this.calls.must_sign()?;
                    Box::pin(this.send_now(&request, token.as_deref(), Some(&waiting))).await?
                }
                state => this.answer(&request, state).await?,
            };
            // The record is still open if a leader of version 0.3 has sent it.
            let mark = |locked: &CommitLock<'_>| {
                this.mark_sent(locked, &request.message.idempotency_key, sent.txid, sent.amount_sat, sent.fee_sat)
            };
            block_in_place(|| this.calls.queue().with_state(mark))
        };
        self.calls.holding_key(key.as_ref(), step).await
    }

    /// Stores a request whose order waits, unless it has ended meanwhile.
    fn keep(&self, waiting: &WaitingWithdrawal, token: Option<&str>, pending: &Error) -> Result<(), Error> {
        let request = &waiting.request;
        let mut new = Withdrawal {
            key: request.idempotency_key.clone(),
            request: self.parse_send(request.clone())?.key.map(|key| hex::encode(key.request)).unwrap_or_default(),
            created_ms: unix_now() * 1000,
            token: token.map(str::to_owned),
            address: parse::address_of(&parse::payee("address", &request.address)?, self.network)?.to_string(),
            payee_count: count(request.more_payouts.len() + 1),
            amount_sat: signed(waiting.amount_sat),
            label: request.label.clone(),
            ..Withdrawal::default()
        };
        note(&mut new, &self.restore, pending.clone());
        let store = |locked: &CommitLock<'_>| {
            match Withdrawal::get(&self.kv, &request.idempotency_key)? {
                Some(it) if !it.may_be_sent() => return Err(it.error()),
                Some(_) => {}
                None => {
                    Withdrawal { sequence: count(Withdrawal::count(&self.kv) + 1).into(), ..new }.put(locked, &self.kv)
                }
            }
            waiting.put(locked, &self.kv);
            Ok(())
        };
        block_in_place(|| self.calls.queue().with_state(store))
    }

    /// The signers charge an output to any order for its address. Without its own, a request would use up the approval
    /// of a withdrawal that waits for a block or for the rest of its batch.
    pub(super) fn must_spare_other_orders(
        &self,
        request: &v1::SendCoinsRequest,
        payees: &Payees,
        tx: &Transaction,
    ) -> Result<(), Error> {
        let own: HashMap<_, _> = ordered(request).map(|it| (it.script_pubkey, it.amount_sat)).collect();
        let scripts: HashSet<_> = payees.scripts().collect();
        let uncovered: HashSet<&[u8]> = tx
            .output
            .iter()
            .filter(|output| scripts.contains(&output.script_pubkey))
            .filter(|output| own.get(output.script_pubkey.as_bytes()).is_none_or(|sat| *sat < output.value.to_sat()))
            .map(|output| output.script_pubkey.as_bytes())
            .collect();
        if uncovered.is_empty() {
            return Ok(());
        }
        for other in Withdrawal::unfinished(&self.kv)?.iter().filter(|it| it.key != request.idempotency_key) {
            let Some(other) = WaitingWithdrawal::get(&self.kv, &other.key)? else { continue };
            if ordered(&other.request).any(|it| uncovered.contains(it.script_pubkey.as_slice())) {
                let why = "another withdrawal waits with an order for the same address: sign one for this whole amount";
                return Err(Error::refused(Rule::Order, why));
            }
        }
        Ok(())
    }

    /// Shows the first payee's order. If it or an `earlier` one waits, stores the request, provided that it `may_wait`.
    pub(super) async fn show_last_order(
        &self,
        request: &v1::SendCoinsRequest,
        earlier: Option<Pending>,
        amount_sat: u64,
        token: Option<&str>,
        may_wait: bool,
    ) -> Result<(), Error> {
        let last = request.more_payouts.len() as u32;
        let last = show_all(last..last + 1, |index| self.calls.show_order(order(request, index))).await?;
        // Only an answer that comes after all orders names the id of the whole request.
        let (awaited, error) = match (earlier, last) {
            (None, None) => return Ok(()),
            (None, Some(last)) => last,
            (Some((index, _)), Some((_, error))) => (index, error),
            (Some((index, error)), None) => {
                (index, self.calls.show_order(order(request, index)).await.err().filter(is_pending).unwrap_or(error))
            }
        };
        if may_wait {
            self.keep(&WaitingWithdrawal { request: request.clone(), awaited, amount_sat }, token, &error)?;
        }
        Err(error)
    }
}

/// Records why a step has not sent it. Nobody may be there to try again, so a temporary refusal must not end it.
fn note(it: &mut Withdrawal, restore: &Restore, error: Error) {
    // A guard that has lost records may have lost a rejection, so it must not be sent. It may also have lost a signature.
    if matches!(&error, Error::Refused { rule: Rule::GuardBehind, .. }) {
        it.fail(Rule::GuardBehind, "the signers have lost records, and it may be sent: look for it on the chain");
        it.state = Status::Unknown;
        return;
    }
    let error = restore.doubt_refusal(error);
    match &error {
        Error::Refused { rule, why } => match rule {
            Rule::ApprovalPending | Rule::Paused => it.reason.clone_from(why),
            Rule::ReserveUnconfirmed | Rule::ChangeUnconfirmed => {
                (it.state, it.reason) = (Status::Approved, format!("the withdrawal waits for a block ({rule})"));
            }
            // This replica's certificate was revoked. The next leader continues.
            Rule::Identity => {}
            _ => it.fail(*rule, why),
        },
        Error::Misuse { field, why, .. } => it.fail(Rule::Wallet, &format!("{field}: {why}")),
        _ => tracing::warn!(%error, key = ?it.key, "cannot continue a withdrawal yet"),
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::Amount;
    use holdfast_commit::kv::BufferedKv;
    use holdfast_wallet::WalletError;

    use super::*;
    use crate::errors::wallet_error;

    #[test]
    fn only_a_lasting_refusal_ends_a_waiting_withdrawal() {
        let restore = Restore::load(Arc::new(BufferedKv::new(Arc::default(), [])), Default::default());
        let after = |error: Error| {
            let mut it = Withdrawal::default();
            note(&mut it, &restore, error);
            if it.is_failing() { Status::Failed } else { it.state }
        };
        let sat = Amount::ONE_SAT;
        assert_eq!(after(wallet_error(WalletError::ReserveUnconfirmed { reserve: sat })), Status::Approved);
        assert_eq!(after(wallet_error(WalletError::Wasteful { coins: 9, fee: sat })), Status::Approved);
        assert_eq!(after(wallet_error(WalletError::Reserve { left: Amount::ZERO, reserve: sat })), Status::Failed);
        for error in [Error::refused("identity", ""), Error::refused("paused", ""), Error::unavailable("bitcoind")] {
            assert_eq!(after(error), Status::Waiting);
        }
        for rule in ["quorum", "order"] {
            assert_eq!(after(Error::refused(rule, "")), Status::Failed);
        }
        assert_eq!(after(Error::refused("guard-behind", "")), Status::Unknown, "lost records may have sent it");
        restore.note_stale(lightning::ln::types::ChannelId([1; 32]));
        assert_eq!(after(Error::refused("order", "")), Status::Waiting, "a held node denies nothing");
    }
}
