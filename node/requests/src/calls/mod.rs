//! Code shared by all operator calls. A call returns only after its changes are committed (P2), a request with an
//! idempotency key is executed once, and a handover refuses all requests for changes. The signer approves all spending.
//!
//! Uses `commit`, `restore`, the store, the signer, the wallet and the chain.

pub mod backlog;
pub mod idempotency;
pub mod key_use;
pub mod limits;
pub mod mempool;
pub mod outcomes;
pub mod parse;
pub mod pending;
mod sweep;

use std::{
    collections::BTreeSet,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_commit::{kv::BufferedKv, queue::CommitQueue};
use holdfast_model::Reader;
use holdfast_proto::{
    Message,
    error::Error,
    node::v1::OwnedKind,
    rule::Rule,
    scope::Scope,
    signer::v1::{GiveUp, OrderOutcome, PaymentNote, SignedOrder, approve_request::What},
};
use holdfast_signer_client::RemoteKeys;
use tokio::{
    sync::{Mutex, MutexGuard, OwnedMutexGuard, watch},
    task::spawn_blocking,
    time::sleep,
};

use self::{
    idempotency::{Asked, Key, Turns},
    key_use::{KeyUse, Stored},
};
use crate::spend::Permit;

/// Signers that share a guard look for each other's changes twice a second.
const SIGNERS_AGREE_WITHIN: Duration = Duration::from_secs(1);

/// Finds out whether a request's idempotency key was used before. It fails if the key belongs to another request.
pub type KeyLookup = Pin<Box<dyn Future<Output = Result<Asked, Error>> + Send>>;

/// Everything that executes operators' requests must share one instance.
pub struct Calls {
    queue: Arc<CommitQueue>,
    kv: Arc<BufferedKv>,
    reader: Arc<dyn Reader>,
    keys: Arc<RemoteKeys>,
    turns: Turns,
    payees: Turns,
    paying_out: Mutex<()>,
    handing_over: AtomicBool,
    /// The operator who has paused signing.
    paused_by: watch::Sender<Option<String>>,
}

impl Calls {
    /// `reader` must read from the primary, because a standby may lag behind.
    pub fn new(queue: Arc<CommitQueue>, kv: Arc<BufferedKv>, reader: Arc<dyn Reader>, keys: Arc<RemoteKeys>) -> Self {
        let (turns, paused_by) = (Turns::default(), watch::Sender::default());
        Self {
            queue,
            kv,
            reader,
            keys,
            turns,
            payees: Turns::default(),
            paying_out: Mutex::default(),
            handing_over: false.into(),
            paused_by,
        }
    }

    pub fn queue(&self) -> &Arc<CommitQueue> {
        &self.queue
    }

    pub fn reader(&self) -> &dyn Reader {
        &*self.reader
    }

    /// Fails during a handover. A request that must not begin after the handover must check again under the commit
    /// queue's mutex.
    pub fn must_run(&self) -> Result<(), Error> {
        match self.handing_over.load(Ordering::Acquire) {
            true => Err(Error::unavailable("this replica is handing over")),
            false => Ok(()),
        }
    }

    /// Fails while an operator has paused signing. Requests that need the signer would only wait.
    pub fn must_sign(&self) -> Result<(), Error> {
        self.paused_by.borrow().as_deref().map_or(Ok(()), |by| Err(paused(by)))
    }

    /// Asks a signer whether the pause that we know of still lasts. Call this before [`Self::must_sign`] can refuse a caller:
    /// the replica polls only once a second, and a client refunds a payment that was refused right after a resume.
    pub async fn confirm_pause(&self) {
        // The operator has told only one signer, and ours may hear of that a moment later.
        let second_look = self.keys.info().shared_guard.then_some(SIGNERS_AGREE_WITHIN);
        for delay in [Duration::ZERO].into_iter().chain(second_look) {
            if self.must_sign().is_ok() {
                return;
            }
            sleep(delay).await;
            let keys = self.keys.clone();
            // Without an answer, the last one stands.
            let Ok(Ok(by)) = spawn_blocking(move || keys.paused_by()).await else { return };
            self.set_paused(by);
        }
    }

    /// Call this whenever `by` may have changed.
    pub fn set_paused(&self, by: Option<String>) {
        self.paused_by.send_if_modified(|now| std::mem::replace(now, by.clone()) != by);
    }

    /// The operator who has paused signing.
    pub fn watch_pause(&self) -> watch::Receiver<Option<String>> {
        self.paused_by.subscribe()
    }

    /// Refuses requests from now on.
    pub fn stop(&self) {
        self.handing_over.store(true, Ordering::Release);
    }

    /// Asks the signer to approve spending. Call this before LDK promises the money to a peer, because a later refusal
    /// would leave that promise pending. `order` is the request's signed order, or empty. The signer is asked at once;
    /// the result says whether it agrees.
    pub fn approve(&self, order: &[u8], what: Option<What>) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        self.approve_part(order, what, 0, None)
    }

    /// Like [`Self::approve`], but a payment's order does not reserve `spare_msat` of it yet, and its note is kept.
    pub fn approve_part(
        &self,
        order: &[u8],
        what: Option<What>,
        spare_msat: u64,
        note: Option<PaymentNote>,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let order = signed_order(order);
        let keys = self.keys.clone();
        let asked = order.map(|order| spawn_blocking(move || keys.approve_part(order, what, vec![], spare_msat, note)));
        async move { asked?.await.map_err(|error| Error::Internal(format!("asking the signer: {error}")))? }
    }

    /// Shows the signer an operator's order, if the request has one.
    pub async fn show_order(&self, order: &[u8]) -> Result<(), Error> {
        if order.is_empty() { Ok(()) } else { self.approve(order, None).await }
    }

    /// The same, for a request that also works without one: an operator who is no approver may open channels and choose
    /// fees, within the signers' daily limits.
    pub async fn show_optional_order(&self, order: &[u8]) -> Result<(), Error> {
        match self.show_order(order).await {
            Err(Error::Refused { rule, why }) if !matches!(rule, Rule::ApprovalPending | Rule::Quorum) => {
                tracing::info!(rule = rule.name(), why, "continuing without the request's order");
                Ok(())
            }
            shown => shown,
        }
    }

    /// Has the signers drop an order whose request has failed for good.
    pub async fn drop_order(&self, order: &[u8]) -> Result<(), Error> {
        if order.is_empty() {
            return Ok(());
        }
        // An empty probe says that nothing will be spent.
        match self.approve(order, Some(What::Probe(Vec::new()))).await {
            // Repeating would not help: the signer cannot read the order, or no longer accepts its author.
            Err(Error::Misuse { .. } | Error::Refused { rule: Rule::Order, .. }) => Ok(()),
            dropped => dropped,
        }
    }

    /// Has the signers set an unused order aside, which frees its room in a tier. A retry can show it again.
    pub async fn return_order(&self, order: &[u8]) -> Result<(), Error> {
        if order.is_empty() { Ok(()) } else { self.approve(order, Some(What::GiveUp(GiveUp::default()))).await }
    }

    /// Asks the signers what has become of a request's order, which may be empty.
    pub async fn outcome_of_order(&self, order: &[u8]) -> Result<OrderOutcome, Error> {
        let Ok(Some(SignedOrder { order, .. })) = signed_order(order) else { return Ok(OrderOutcome::default()) };
        let keys = self.keys.clone();
        let answer = spawn_blocking(move || keys.outcomes_of_orders(&[order])).await;
        match answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))? {
            // The signers would never have admitted this order.
            Err(Error::Misuse { .. }) => Ok(OrderOutcome::default()),
            outcomes => Ok(outcomes?.pop().unwrap_or_default()),
        }
    }

    /// Equal orders without a key do not add up, so keep these from showing them until the transaction is signed.
    /// Every caller takes them in the same order, and before [`Self::turn_to_pay_out`].
    pub async fn turns_to_pay(&self, payees: BTreeSet<String>) -> Vec<OwnedMutexGuard<()>> {
        let mut turns = Vec::new();
        for payee in payees {
            turns.push(self.payees.take(&payee).await);
        }
        turns
    }

    /// The same for the order with the fee: those of all withdrawals do not add up.
    pub async fn turn_to_pay_out(&self) -> MutexGuard<'_, ()> {
        self.paying_out.lock().await
    }

    /// Waits until everything done so far is durable.
    pub fn committed(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        committed(&self.queue)
    }

    /// Runs `work` while no other call uses the key. The work continues even if the caller goes away.
    pub async fn once<T, F>(&self, key: Option<Key>, work: impl FnOnce(Asked) -> F + Send + 'static) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.once_with_lookup(key, move |lookup| async move { work(lookup.await?).await }).await
    }

    /// Like [`Self::once`], but `work` awaits the lookup itself, so that its own reads can share that round trip. It must
    /// change nothing until the lookup has answered.
    pub async fn once_with_lookup<T, F>(
        &self,
        key: Option<Key>,
        work: impl FnOnce(KeyLookup) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.under_key(key, false, work).await
    }

    /// Like [`Self::once`], for a request whose caller may refund, or spend again, after a refusal.
    pub async fn spend_once<T, F>(
        &self,
        permit: Permit,
        key: Option<Key>,
        work: impl FnOnce(Asked) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.spend_once_with_lookup(permit, key, move |lookup| async move { work(lookup.await?).await }).await
    }

    /// Like [`Self::once_with_lookup`], for a request that spends.
    pub async fn spend_once_with_lookup<T, F>(
        &self,
        _: Permit,
        key: Option<Key>,
        work: impl FnOnce(KeyLookup) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.under_key(key, true, work).await
    }

    async fn under_key<T, F>(
        &self,
        key: Option<Key>,
        spends: bool,
        work: impl FnOnce(KeyLookup) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.confirm_pause().await;
        let (kv, reader) = (self.kv.clone(), self.reader.clone());
        let held = key.clone();
        let lookup: KeyLookup = Box::pin(async move {
            let Some(key) = key else { return Ok(Asked::Now(None)) };
            let used = KeyUse::of(&key.key, Some(&*kv), &*reader).await?;
            let asked = match (&used.stored, used.conflict()) {
                (Stored::Done(row), _) if key.matches(row.request) => {
                    used.attempt().map(|_| Asked::Before(row.payment_id))?
                }
                (Stored::Pending(pending), _) if pending.serves(&key) => return Err(pending.error()),
                (_, Some(conflict)) => return Err(if spends { conflict } else { key_use::taken() }),
                (_, None) => Asked::Now(Some(key)),
            };
            Ok::<_, Error>(asked)
        });
        self.holding_key(held.as_ref(), async move { work(lookup).await }).await
    }

    /// Like [`Self::once`], but `work` must find out itself whether the key was used.
    pub async fn holding_key<T: Send + 'static>(
        &self,
        key: Option<&Key>,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        // Calls on both rails take turns under the withdrawal's spelling.
        let turn = key.map(|key| Scope::as_kind(&key.key, OwnedKind::Transaction));
        self.turns.see_through(turn.as_deref(), work).await
    }

    pub async fn use_of(&self, key: &str) -> Result<KeyUse, Error> {
        KeyUse::of(key, Some(&*self.kv), &*self.reader).await
    }
}

/// See [`Calls::committed`].
pub(crate) fn committed(queue: &CommitQueue) -> impl Future<Output = Result<(), Error>> + Send + use<> {
    let committed = queue.committed();
    async { committed.await.then_some(()).ok_or_else(|| Error::unavailable("this replica no longer leads")) }
}

/// Parses the field `order` of a request.
pub fn signed_order(order: &[u8]) -> Result<Option<SignedOrder>, Error> {
    let wrong =
        |_| Error::misuse("order", "is not a signed order: leave it out, or make one with `holdfast order sign`");
    (!order.is_empty()).then(|| SignedOrder::decode(order).map_err(wrong)).transpose()
}

/// The error for a request that needs the signer, while `by` has paused signing.
pub fn paused(by: &str) -> Error {
    Error::refused(Rule::Paused, format!("{by} has paused signing: end the pause with `holdfast signer resume`"))
}
