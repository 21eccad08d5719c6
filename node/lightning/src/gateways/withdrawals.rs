//! Admits the withdrawals of gateways, and charges their tokens.

use std::{
    sync::{Arc, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use holdfast_proto::{error::Error, node::v1};

use super::{BUDGETS, Gateways, Subject, Submission, is_denial};
use crate::calls::{pending::PendingSend, waiting::Withdrawal};

impl Gateways {
    /// Runs `send` if the call is admitted or repeated, even if the caller goes away. Its argument says whether it
    /// may begin a withdrawal: a repetition is not admitted, and a refused payment can free its key meanwhile.
    pub async fn withdraw<F: Future<Output = Result<v1::SendCoinsResponse, Error>> + Send + 'static>(
        self: &Arc<Self>,
        call: Submission,
        send: impl FnOnce(bool) -> F + Send + 'static,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let (this, key) = (self.clone(), call.key.clone());
        let whole = async move {
            let unlisted = Arc::new(());
            this.withdrawing().push(Arc::downgrade(&unlisted));
            let (is_new, name) = (this.release_unused(call.token(), &call.key).await?, reservation(&call.key));
            this.make_room(&call).await?;
            let admitted = if is_new { this.admit(&call, None, &name) } else { Ok(()) };
            let sent = match admitted {
                Ok(()) => send(is_new).await,
                Err(refusal) => Err(refusal),
            };
            match &sent {
                Ok(sent) if sent.waiting.is_some() => {}
                Ok(sent) => this.charge_withdrawal(call.token(), &call.key, sent.amount_sat + sent.fee_sat),
                Err(error) => {
                    if is_denial(error) {
                        this.deny(Subject::Key(&call.key));
                    }
                    this.release_unused(call.token(), &call.key).await?;
                }
            }
            this.calls.committed().await?;
            sent
        };
        self.withdrawal_keys.see_through(Some(&key), whole).await
    }

    /// Replaces a withdrawal's reservation by its cost. Requests no commit.
    pub fn charge_withdrawal(&self, token: Option<&str>, key: &str, sat: i64) {
        self.charge(token, &reservation(key), sat.unsigned_abs() * 1000);
    }

    /// Waits for the withdrawals that have begun, and holds up no new one.
    pub(super) async fn withdrawals_ended(&self) {
        let begun = self.withdrawing().clone();
        while begun.iter().any(|it| it.strong_count() > 0) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // These outlast their calls, and even their leader.
        let mut pending = PendingSend::all(&self.kv);
        pending.retain(|it| it.details.withdrawal.is_some() && !it.is_signed);
        while pending.iter().any(|it| it.is_stored(&self.kv)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn withdrawing(&self) -> MutexGuard<'_, Vec<Weak<()>>> {
        // Each change is a single step.
        let mut all = self.withdrawing.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|it| it.strong_count() > 0);
        all
    }

    /// Releases what earlier leaders have reserved for withdrawals that they did not commit.
    pub async fn release_lost_withdrawals(&self) {
        for token in self.kv.names(BUDGETS) {
            let open = self.change_budget(&token, |budget| budget.open()).unwrap_or_default();
            for (name, key) in open {
                if name != reservation(&key) {
                    continue;
                }
                let _turn = self.withdrawal_keys.take(&key).await;
                if let Err(error) = self.release_unused(Some(&token), &key).await {
                    tracing::warn!(%error, token, "a reservation stays in the token's budget until midnight");
                }
            }
        }
    }

    /// Releases the key's reservation if it is unused, and returns whether that is so. Needs the key's turn.
    async fn release_unused(&self, token: Option<&str>, key: &str) -> Result<bool, Error> {
        let is_unused = self.is_unused(key).await?;
        if is_unused {
            self.charge(token, &reservation(key), 0);
        }
        Ok(is_unused)
    }

    /// Whether nothing has waited, is pending or was sent under this key.
    async fn is_unused(&self, key: &str) -> Result<bool, Error> {
        Ok(!PendingSend::exists(&self.kv, key)
            && Withdrawal::get(&self.kv, key)?.is_none()
            && self.calls.reader().payment_key(key).await?.is_none())
    }
}

fn reservation(key: &str) -> String {
    format!("withdrawal {key}")
}
