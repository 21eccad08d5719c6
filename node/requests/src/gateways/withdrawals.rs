//! Admits the withdrawals of gateways, and charges their tokens.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_proto::{error::Error, node::v1};
use parking_lot::MutexGuard;

use super::{BUDGETS, Gateways, Subject, Submission};
use crate::{
    calls::{key_use::Stored, pending::PendingSend},
    spend::is_denial,
};

impl Gateways {
    /// Runs `send` even if the caller goes away, and books its outcome. Before it begins a withdrawal, `send` must call
    /// [`Self::admit_withdrawal`].
    pub async fn withdraw(
        self: &Arc<Self>,
        call: Arc<Submission>,
        send: impl Future<Output = Result<v1::SendCoinsResponse, Error>> + Send + 'static,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let (this, key) = (self.clone(), call.key.clone());
        let whole = async move {
            let unlisted = Arc::new(());
            this.withdrawing().push(Arc::downgrade(&unlisted));
            let sent = send.await;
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

    /// Reserves the cost of a withdrawal whose key is unused, unless its token or a denial forbids it.
    pub async fn admit_withdrawal(&self, call: &Submission) -> Result<(), Error> {
        // An earlier leader may have left a reservation.
        self.charge_withdrawal(call.token(), &call.key, 0);
        self.make_room(call).await?;
        self.admit(call, None, &reservation(&call.key))
    }

    /// Replaces a withdrawal's reservation by its cost. Requests no commit.
    pub fn charge_withdrawal(&self, token: Option<&str>, key: &str, sat: i64) {
        self.charge(token, &reservation(key), sat.unsigned_abs() * 1000);
    }

    /// Waits for the withdrawals that have begun, and holds up no new one.
    pub(super) async fn withdrawals_ended(&self) -> Result<(), Error> {
        let begun = self.withdrawing().clone();
        while begun.iter().any(|it| it.strong_count() > 0) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // These outlast their calls, and even their leader. A damaged one is sent once an operator has repaired it.
        let mut pending = PendingSend::try_all(&self.kv)?;
        pending.retain(|it| it.details.withdrawal.is_some() && !it.is_signed);
        while pending.iter().any(|it| it.is_stored(&self.kv)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    fn withdrawing(&self) -> MutexGuard<'_, Vec<Weak<()>>> {
        let mut all = self.withdrawing.lock();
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
                    tracing::warn!(%error, token, "a reservation stays in the macaroon's budget until midnight");
                }
            }
        }
    }

    /// Releases the key's reservation unless something has waited, is pending or was sent under it. Needs the key's turn.
    async fn release_unused(&self, token: Option<&str>, key: &str) -> Result<(), Error> {
        if matches!(self.calls.use_of(key).await?.stored, Stored::Unused | Stored::Found(_)) {
            self.charge_withdrawal(token, key, 0);
        }
        Ok(())
    }
}

fn reservation(key: &str) -> String {
    format!("withdrawal {key}")
}
