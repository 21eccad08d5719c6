//! The state that all calls share.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, OnceLock, Weak, mpsc::SyncSender},
    time::{Duration, SystemTime},
};

use bitcoin::{Network, secp256k1::ecdsa::Signature};
use holdfast_ops::outage::Outage;
use holdfast_proto::{error::Error, identity::Identity, lightning::ChannelRef, signer::v1, tls::Credentials};
use lightning::ln::chan_utils::ChannelTransactionParameters;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::{
    channels::{Channel, Channels},
    daily_check::DailyCheck,
    growth::Growth,
    guard_servers::GuardServers,
    leader::Heard,
    method::{Kind, Method},
    metrics::{Metrics, Now},
    readiness::Readiness,
    rehearsal::Rehearsal,
};
use crate::{
    custody::{Custody, Restart},
    error::CustodyError,
    guard::{Entry, Guard, GuardStore, StoreError, Subject},
    keys::{NodeIdentity, NodeKeys},
    memory::on_clean_stack,
    rules::{
        Rule, RulesConfig,
        bound::{self, Bound},
        channel::Bytes,
        closing::places,
        identity::{authorise, authorise_operator},
        old_copy::ChannelsAtStart,
        overview,
        pass::Pass,
        quorum::pinned::PinnedRules,
        spending::{
            Books,
            budget::{Allowance, has_pass},
            fees::daily_limits_sat,
        },
    },
};

/// A signer without its network. Threads share it, and calls for different channels do not wait for each other.
pub struct SignerCore {
    pub(super) custody: Arc<dyn Custody>,
    pub(super) identity: Arc<dyn NodeIdentity>,
    pub(super) network: Network,
    pub(super) rules: RulesConfig,
    /// The same, to compare with a policy.
    pub(super) pinned: PinnedRules,
    pub(super) keys: NodeKeys,
    pub(super) guard: Guard,
    pub(super) channels_at_start: ChannelsAtStart,
    pub(super) metrics: Metrics,
    pub(super) readiness: Readiness,
    /// Names the authority whose operators may sign orders. Without it, the signer refuses all orders.
    pub(super) credentials: Option<Credentials>,
    /// The operators who may change the node's record; `None`: all.
    operators: Option<Vec<String>>,
    /// The operators who may sign orders; `None`: all.
    pub(super) approvers: Option<Vec<String>>,
    pub(super) setup: Option<v1::Setup>,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) growth: Mutex<Growth>,
    pub(super) guard_servers: Option<GuardServers>,
    pub(super) restart: Option<(Restart, Rehearsal)>,
    pub(super) daily_check: Option<DailyCheck>,
    /// Set if it has a watchtower.
    pub(super) defence: OnceLock<Rehearsal>,
    pub(super) wake_watchtower: OnceLock<Weak<SyncSender<()>>>,
    pub(super) has_watchtower: bool,
    /// Wakes the task that notes the precautions when the watchtower has counted its reserve.
    pub(super) reserve_counted: Notify,
    channels: Channels,
    leader: Mutex<Heard>,
    /// Keyed by the name of the call, so that the log reports each kind of failure once in a while.
    outages: Mutex<BTreeMap<&'static str, Outage>>,
}

/// Why the signer cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("custody: {0}")]
    Custody(#[from] CustodyError),
    #[error(transparent)]
    Guard(#[from] StoreError),
    #[error("{0}")]
    BeyondPolicy(String),
}

impl SignerCore {
    /// Decrypts the seed, loads the guard's records, and tests both.
    pub fn new(
        custody: Arc<dyn Custody>,
        network: Network,
        guard: Arc<dyn GuardStore>,
        rules: RulesConfig,
    ) -> Result<Self, StartError> {
        let keys = NodeKeys::new(custody.unseal()?, network)?;
        let node_id = Bytes(custody.identity().public_key().serialize());
        let guard = Guard::open(guard, &keys.guard_records_key(), node_id, &network.to_string())?;
        let pinned = PinnedRules::demanded_by(&rules);
        if let Some(policy) = &guard.node().policy {
            policy.rules.admit(&pinned).map_err(StartError::BeyondPolicy)?;
        }
        guard.set_bound(Bound::of(&rules));
        let core = Self {
            identity: custody.identity(),
            custody,
            network,
            rules,
            pinned,
            keys,
            metrics: Metrics::new(guard.metrics()),
            channels_at_start: guard.look(|draft| ChannelsAtStart::of(draft)),
            guard,
            readiness: Readiness::default(),
            credentials: None,
            operators: None,
            approvers: None,
            setup: None,
            data_dir: None,
            growth: Mutex::default(),
            guard_servers: None,
            restart: None,
            daily_check: None,
            defence: OnceLock::new(),
            wake_watchtower: OnceLock::new(),
            has_watchtower: false,
            reserve_counted: Notify::new(),
            channels: Channels::default(),
            leader: Mutex::default(),
            outages: Mutex::default(),
        };
        core.self_test();
        Ok(core)
    }

    /// Lets only these operators pause, revoke, set limits and give passes, if there is such a list.
    pub fn with_operators(self, operators: Option<Vec<String>>) -> Self {
        Self { operators, ..self }
    }

    /// Accepts only the orders of these operators, if there is such a list.
    pub fn with_approvers(self, approvers: Option<Vec<String>>) -> Self {
        Self { approvers, ..self }
    }

    /// Limits what these approvers may order in a day.
    pub fn with_daily_orders(self, daily_orders_sat: std::collections::BTreeMap<String, u64>) -> Self {
        self.guard.set_daily_orders(daily_orders_sat);
        self
    }

    /// Says whether a watchtower is configured. The signer then leaves penalties to it from the first call on.
    pub fn with_watchtower(mut self, is_configured: bool) -> Self {
        self.has_watchtower = is_configured;
        // The signer serves its metrics before the watchtower starts, and they must not deny that it has one.
        self.metrics.watch.configured.set(is_configured.into());
        self
    }

    /// Gives the rules another clock than the system's. It returns milliseconds since 1970.
    pub fn with_clock(self, clock: impl Fn() -> u64 + Send + 'static) -> Self {
        self.guard.set_clock(clock);
        self
    }

    /// Counts a channel's funding output as confirmed, for tests without a chain.
    #[cfg(feature = "_test_utils")]
    pub fn assume_confirmed(&self, keys_id: [u8; 32]) -> Result<(), Error> {
        self.guard.decide(|draft| {
            let mut channel = draft.channel(&keys_id).clone();
            channel.ledger.backed = true;
            draft.set_channel(keys_id, channel);
            Ok(())
        })
    }

    /// Treats a registered channel like one from before the limit on places, for tests of channels without anchors.
    #[doc(hidden)]
    pub fn assume_older_than_places(&self, keys_id: [u8; 32]) -> Result<(), Error> {
        self.guard.decide(|draft| {
            places::exempt(draft, &keys_id);
            Ok(())
        })
    }

    pub(super) fn rehearsals(&self) -> impl Iterator<Item = &Rehearsal> {
        self.restart.iter().map(|(_, rehearsal)| rehearsal).chain(self.defence.get())
    }

    fn rehearsal_ages(&self) -> Vec<(&'static str, Duration)> {
        let daily = self.daily_check.as_ref().map(|check| (DailyCheck::NAME, check.age(crate::clock::now_ms())));
        self.rehearsals().map(|it| (it.name, it.age())).chain(daily).collect()
    }

    pub(super) fn loss(&self) -> v1::Loss {
        let reserve_sat = self.metrics.watch.describe().and_then(|watchtower| watchtower.reserve_sat).unwrap_or(0);
        self.guard.look(|draft| bound::report(draft, &self.rules, reserve_sat))
    }

    pub(super) fn limits(&self) -> Vec<v1::Limit> {
        self.guard.look(|draft| overview::limits(draft, &self.rules))
    }

    /// Accepts orders of operators whose certificates come from the same authority as the signer's own.
    pub fn with_credentials(self, credentials: Credentials) -> Self {
        Self { credentials: Some(credentials), ..self }
    }

    /// A proof of the guard's newest commit, to be shown at the next start. `None` if the guard has lost commits: the
    /// earlier mark proves that.
    pub fn mark(&self) -> Result<Option<Vec<u8>>, StoreError> {
        match self.guard.impairment() {
            Some(_) => Ok(None),
            None => self.guard.mark().map(Some),
        }
    }

    /// The result changes whenever there is a new [mark](Self::mark).
    pub fn commits(&self) -> watch::Receiver<()> {
        self.guard.commits()
    }

    /// Compares the guard with a mark from an earlier run.
    pub fn show_mark(&self, mark: &[u8]) -> Result<(), Error> {
        self.guard.show_mark(mark)?;
        if self.guard.impairment().is_some() {
            self.self_test();
        }
        Ok(())
    }

    /// Proves that the guard can write and custody can sign. The result is the signer's readiness.
    pub fn self_test(&self) {
        let guard = self.guard.self_test().map_err(|error| match error {
            Error::Unavailable { what, .. } => what,
            error => error.to_string(),
        });
        let custody = || {
            on_clean_stack(|| self.custody.self_test()).map_err(|error| match error {
                CustodyError::Unavailable(what) => format!("custody unavailable: {what}"),
                CustodyError::Wrong(why) => format!("custody refused: {why}"),
            })
        };
        self.readiness.set(guard.and_then(|()| self.check_rules(&self.guard.node())).and_then(|()| custody()));
    }

    /// Why the signer is not ready, if it is not.
    pub(crate) fn not_ready(&self) -> Option<String> {
        self.readiness.not_ready()
    }

    /// How long all decisions by the guard's records have taken so far.
    pub fn rules_seconds(&self) -> f64 {
        self.metrics.rules_seconds()
    }

    /// The metrics in the OpenMetrics text format. Only the server knows when its certificate expires.
    pub fn metrics_text(&self, certificate_expires: SystemTime) -> String {
        let node = self.guard.node();
        self.metrics.text(&Now {
            term: node.term.newest,
            channels: self.guard.channel_count(),
            ready: self.not_ready().is_none(),
            paused: node.pause.is_some(),
            guard_sound: self.guard.unaccepted_loss().is_none(),
            records_used_percent: self.guard.look(|draft| bound::memory_limit::used_percent(draft)),
            loss: self.loss(),
            limits: self.limits(),
            allowance: self.guard.look(|draft| Allowance::of(draft)),
            daily_fees_sat: daily_limits_sat(&self.rules)[0],
            chain_height: self.guard.look(|draft| draft.chain().height),
            chain_age_seconds: self.chain_age_seconds().unwrap_or(0),
            deadlines: self.deadlines(),
            certificate_expires,
            disk_free_bytes: self.disk_free_bytes(),
            rehearsal_ages: self.rehearsal_ages(),
        })
    }

    /// Applies the rule `identity`, and reports a refusal.
    pub(super) fn authorise(&self, caller: &Identity, method: &'static Method) -> Result<(), Error> {
        let mut allowed = authorise(caller, method.name, method.open_to());
        if method.kind == Kind::Operate && !method.signed {
            allowed = allowed.and_then(|()| authorise_operator(caller, method.name, self.operators.as_deref()));
        }
        let refused = match allowed.and_then(|()| self.guard.node().admit(caller)) {
            Ok(()) => return Ok(()),
            Err(refusal) => refusal.into(),
        };
        self.report(method, caller, Subject::default(), Duration::ZERO, Some(&refused));
        Err(refused)
    }

    /// Counts a call. Enters a refusal in the journal, and logs every failure.
    pub(super) fn report(
        &self,
        method: &'static Method,
        caller: &Identity,
        subject: Subject,
        took: Duration,
        error: Option<&Error>,
    ) {
        let call = method.name;
        self.metrics.answered(call, took);
        let refused = |rule: &str, why: &str| {
            self.metrics.refused(rule);
            tracing::warn!(call, %caller, %subject, rule, why, "refused");
            let refusal = Some((rule.to_owned(), why.to_owned()));
            self.guard.enter(Entry {
                caller: caller.to_string(),
                call: call.into(),
                subject: subject.clone(),
                refusal,
            });
        };
        match error {
            None => {
                if let Some(lasted) = self.outage(call, Outage::over) {
                    tracing::info!(call, lasted_ms = lasted.as_millis() as u64, "answered again");
                }
            }
            Some(Error::Refused { rule, why }) => refused(rule.name(), why),
            Some(Error::StaleTerm { newest }) => refused(Rule::Term.name(), &format!("the newest term is {newest}")),
            Some(error @ Error::Misuse { .. }) => tracing::warn!(call, %caller, %subject, %error, "not answered"),
            Some(error) => {
                self.readiness.doubt();
                // Replicas repeat the call twice a second for as long as it fails.
                match self.outage(call, Outage::failed) {
                    true => tracing::warn!(call, %caller, %subject, %error, "not answered"),
                    false => tracing::debug!(call, %caller, %subject, %error, "not answered"),
                }
            }
        }
    }

    fn outage<T>(&self, call: &'static str, then: impl FnOnce(&Outage) -> T) -> T {
        then(self.outages.lock().entry(call).or_default())
    }

    /// For limits that apply while a request is parsed. Never call it within a decision.
    pub(super) fn has_pass(&self, pass: &Pass) -> bool {
        let is_known = || self.guard.look(|draft| has_pass(draft, pass));
        // The operator may have called another signer.
        is_known() || self.guard.catch_up().is_ok() && is_known()
    }

    pub(super) fn leader(&self) -> MutexGuard<'_, Heard> {
        self.leader.lock()
    }

    pub(super) fn channel(&self, keys_id: &[u8; 32]) -> Arc<Channel> {
        self.channels.get(&self.keys, keys_id)
    }

    /// A channel, and the parameters of one of its funding outputs.
    pub(super) fn registered(
        &self,
        of: &ChannelRef,
    ) -> Result<(Arc<Channel>, Arc<ChannelTransactionParameters>), Error> {
        let channel = self.channel(&of.keys_id);
        match self.parameters(&channel, of)? {
            Some(parameters) => Ok((channel, parameters)),
            None => Err(Error::misuse("channel.funding_outpoint", "is not registered")),
        }
    }

    /// The parameters of a funding output, if it is registered.
    pub(super) fn parameters(
        &self,
        channel: &Channel,
        of: &ChannelRef,
    ) -> Result<Option<Arc<ChannelTransactionParameters>>, Error> {
        if let Some(parameters) = channel.parameters(&of.funding) {
            return Ok(Some(parameters));
        }
        // The cache keeps them for good, and a registration that is not durable can lose to another signer's.
        match channel.load(&of.funding, &self.guard.durable_state(&of.keys_id).unwrap_or_default())? {
            Some(parameters) => Ok(Some(parameters)),
            // Another signer may have registered it.
            None => channel.load(&of.funding, &*self.guard.state(&of.keys_id)?),
        }
    }

    pub(super) fn signature(&self, signature: Signature) -> Result<v1::SignatureResponse, Error> {
        self.metrics.signed(1);
        Ok(v1::SignatureResponse { signature: signature.serialize_compact().to_vec() })
    }
}

pub(super) fn from_custody(error: CustodyError) -> Error {
    match error {
        CustodyError::Unavailable(what) => Error::unavailable(what),
        CustodyError::Wrong(what) => Error::Internal(format!("custody: {what}")),
    }
}
