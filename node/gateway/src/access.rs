//! Decides whether a call may begin: by its token, the revocations, and the token's limits on rate.

use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_client::{Node, v1};
use holdfast_ops::{
    outage::Outage,
    tick,
    token_bucket::{Bucket, Rate},
};
use holdfast_proto::roles::OperatorRole;
use hyper::{HeaderMap, header::AUTHORIZATION};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::Status;

use crate::{
    clock::LeaderClock,
    config::Limits,
    token::{
        Token, TokenKey,
        in_use::InUse,
        list::{self, Rights},
        revoked,
    },
};

const LOOK: Duration = Duration::from_secs(1);
/// If the list of revocations is older, calls wait for a new one.
const FRESH: Duration = Duration::from_secs(5);
/// A leader that has refused to list a macaroon, for example because of the gateway's role, is left alone for this long.
const AFTER_REFUSAL: Duration = Duration::from_secs(60);
/// How often the gateway looks for macaroons that nobody has used for days.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// The doctor hears of only so many macaroons that expire.
const MOST_REPORTED: usize = 20;

pub struct Access {
    pub key: TokenKey,
    limits: Limits,
    patience: Duration,
    /// Only grows, so that a hijacked replica cannot take a revocation back.
    revoked: watch::Sender<HashSet<String>>,
    /// When the node last told us the revocations.
    listed: watch::Sender<Option<Instant>>,
    /// By token id. Only the key makes ids, so strangers cannot fill it.
    used: Mutex<HashMap<String, (Bucket, Arc<Semaphore>)>>,
    in_use: InUse,
    /// The term of the leader that last told us the revocations.
    term: watch::Sender<Option<i64>>,
}

impl Access {
    pub fn new(key: TokenKey, limits: Limits, patience: Duration) -> Self {
        Self {
            key,
            limits,
            patience,
            revoked: Default::default(),
            listed: Default::default(),
            used: Mutex::default(),
            in_use: InUse::default(),
            term: Default::default(),
        }
    }

    /// The token of the call `name`, which needs `role`. The call counts as open until the permit is dropped.
    pub async fn admit(
        &self,
        headers: &HeaderMap,
        name: &str,
        role: OperatorRole,
    ) -> Result<(Token, OwnedSemaphorePermit), Status> {
        if role == OperatorRole::None {
            return Ok((Token::nobody(), self.count("")?));
        }
        let token = self.token(headers)?;
        if !token.may_call(name, role) {
            // LND's clients compare this text.
            return Err(Status::permission_denied("permission denied"));
        }
        let permit = self.count(&token.id)?;
        if !is_fresh(&self.listed.borrow()) {
            let mut listed = self.listed.subscribe();
            if timeout(self.patience, listed.wait_for(is_fresh)).await.is_err() {
                return Err(Status::unavailable("no replica leads: the gateway's log says why"));
            }
            self.token(headers)?;
        }
        Ok((token, permit))
    }

    /// The token in the headers, if it is valid by what is known now.
    pub fn token(&self, headers: &HeaderMap) -> Result<Token, Status> {
        let bearer = || {
            let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then_some(token.as_bytes())
        };
        let macaroon = headers.get("macaroon").or(headers.get("grpc-metadata-macaroon")).map(|value| value.as_bytes());
        let text = macaroon.or_else(bearer).ok_or_else(|| Status::unauthenticated("expected 1 macaroon, got 0"))?;
        let invalid = |why: &str| Status::unauthenticated(format!("verification failed: the macaroon {why}"));
        let (token, expiries) = self.key.verify(text).map_err(invalid)?;
        if token.has_expired() {
            return Err(invalid("has expired"));
        }
        if self.revoked.borrow().contains(&token.id) {
            return Err(invalid("was revoked"));
        }
        let now_s = unix_now();
        self.in_use.note(&token.id, Rights::seen(&token, &expiries, now_s), now_s);
        Ok(token)
    }

    /// Completes when the token expires or is revoked.
    pub async fn ended(&self, token: &Token) {
        let expired = async {
            // In steps, because the clock may jump.
            while let Some(expires) = token.expires {
                let Ok(left) = Duration::try_from(expires - time::OffsetDateTime::now_utc()) else { return };
                sleep(left.min(Duration::from_secs(60))).await;
            }
            std::future::pending().await
        };
        let mut revoked = self.revoked.subscribe();
        tokio::select! {
            () = expired => {}
            _ = revoked.wait_for(|revoked| revoked.contains(&token.id)) => {}
        }
    }

    /// Whether the node has answered within the time that calls wait for it.
    pub fn has_node(&self) -> bool {
        self.silence().is_some_and(|silence| silence < self.patience.max(FRESH))
    }

    /// How long ago the node last answered, if it ever has.
    pub fn silence(&self) -> Option<Duration> {
        self.listed.borrow().map(|at| at.elapsed())
    }

    pub fn revoke(&self, ids: impl IntoIterator<Item = String>) {
        self.revoked.send_if_modified(|revoked| {
            let before = revoked.len();
            revoked.extend(ids);
            revoked.len() > before
        });
    }

    /// Runs until dropped. Each answer also sets the `clock`, and each call has a `report` on this gateway for the
    /// doctor.
    pub async fn follow_revocations(
        &self,
        node: &Node,
        clock: &LeaderClock,
        report: impl Fn() -> v1::ListRevokedTokensRequest,
    ) {
        let outage = Outage::default();
        loop {
            let request = report();
            match node.call(&request, |mut client, q| async move { client.list_revoked_tokens(q).await }).await {
                Ok(list) => {
                    if outage.over().is_some() {
                        tracing::info!("the node answers again");
                    }
                    clock.set(list.now);
                    if let Some(now) = list.now {
                        self.term.send_if_modified(|term| term.replace(now.term) != Some(now.term));
                    }
                    self.revoke(list.token_ids.clone());
                    self.listed.send_replace(Some(Instant::now()));
                    let _ = timeout(LOOK, self.restore_revocations(node, list.token_ids.into_iter().collect())).await;
                }
                Err(failure) if outage.failed() => tracing::error!(error = %failure.cause, "cannot call the node"),
                Err(_) => {}
            }
            tick::next(LOOK).await;
        }
    }

    /// Runs until dropped. Obeys the revocations in this machine's `folder`, whatever the replicas say.
    pub async fn follow_local_revocations(&self, folder: &Path) {
        let outage = Outage::default();
        loop {
            tick::next(LOOK).await;
            let folder = folder.to_owned();
            let loaded = spawn_blocking(move || revoked::load(&folder)).await;
            match loaded.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(ids) => self.revoke(ids),
                Err(error) if outage.failed() => tracing::error!(%error, "cannot read this machine's revocations"),
                Err(_) => {}
            }
        }
    }

    /// Runs until dropped. Adds the macaroons that clients use to the node's list, which may lack older ones.
    pub async fn keep_listed(&self, node: &Node) {
        let mut terms = self.term.subscribe();
        let mut revocations = self.revoked.subscribe();
        loop {
            let busy = self.busy();
            self.in_use.prune(&self.revoked.borrow(), &busy, unix_now());
            let term = *terms.borrow_and_update();
            if let Some(term) = term
                && !self.register_unlisted(node, term).await
            {
                let _ = timeout(AFTER_REFUSAL, terms.changed()).await;
                continue;
            }
            // A client could show wider rights with each call, and each registration costs a commit.
            sleep(LOOK).await;
            tokio::select! {
                () = self.in_use.changed() => {}
                _ = terms.changed() => {}
                _ = revocations.changed() => {}
                () = sleep(PRUNE_INTERVAL) => {}
            }
        }
    }

    /// Returns whether the leader of `term` has taken all macaroons that its list may lack.
    async fn register_unlisted(&self, node: &Node, term: i64) -> bool {
        for (id, rights) in self.in_use.unlisted(term) {
            if let Err(error) = list::register(node, &self.key, &id, &rights).await {
                tracing::info!(token = id, %error, "cannot add a macaroon to the node's list");
                return false;
            }
            self.in_use.mark_listed(&id, &rights, term);
        }
        true
    }

    /// Counts the macaroons in use that have expired or soon will.
    pub fn expiring_count(&self) -> usize {
        self.in_use.expiring(unix_now()).len()
    }

    /// Describes the earliest of those macaroons for the doctor.
    pub fn expiring(&self) -> Vec<v1::ExpiringToken> {
        let described = |(seconds, token_id): (i64, String)| v1::ExpiringToken {
            token_id,
            expire_time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        };
        self.in_use.expiring(unix_now()).into_iter().take(MOST_REPORTED).map(described).collect()
    }

    /// Repeats the revocations that a restored database lacks, for the gateways that start later.
    async fn restore_revocations(&self, node: &Node, listed: HashSet<String>) {
        let lost: Vec<_> = self.revoked.borrow().difference(&listed).cloned().collect();
        for token_id in lost {
            let request = v1::RevokeTokenRequest { token_id };
            match node.call(&request, |mut client, q| async move { client.revoke_token(q).await }).await {
                Ok(_) => tracing::warn!(token = request.token_id, "repeated a revocation that the node had lost"),
                Err(error) => tracing::debug!(token = request.token_id, %error, "cannot repeat a revocation"),
            }
        }
    }

    /// Returns the ids of the macaroons that have an open call.
    fn busy(&self) -> HashSet<String> {
        let most = self.limits.open_calls.get() as usize;
        let used = self.used.lock();
        used.iter().filter(|(_, (_, open))| open.available_permits() < most).map(|(id, _)| id.clone()).collect()
    }

    fn count(&self, id: &str) -> Result<OwnedSemaphorePermit, Status> {
        let Limits { calls_per_second, open_calls, .. } = self.limits;
        let (rate, now) = (Rate::per_second(calls_per_second.get()), Instant::now());
        let mut used = self.used.lock();
        let unused = || (Bucket::full(rate, now), Arc::new(Semaphore::new(open_calls.get() as usize)));
        let (bucket, open) = used.entry(id.to_owned()).or_insert_with(unused);
        if !bucket.take(rate, now) {
            return Err(Status::resource_exhausted(format!(
                "a macaroon may make {calls_per_second} calls a second: slow down"
            )));
        }
        let full =
            |_| Status::resource_exhausted(format!("a macaroon may have {open_calls} calls open: close some streams"));
        open.clone().try_acquire_owned().map_err(full)
    }
}

fn is_fresh(listed: &Option<Instant>) -> bool {
    listed.is_some_and(|at| at.elapsed() < FRESH)
}

fn unix_now() -> i64 {
    time::OffsetDateTime::now_utc().unix_timestamp()
}
