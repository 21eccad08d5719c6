//! The records that all gateways of a node share: what tokens have spent, which of them are revoked, which payments were
//! denied, and how far each webhook has come. The node knows only the ids of tokens.
//!
//! Uses `commit`, `calls`, `restore` and `spend`.

mod addresses;
mod admission;
mod budget;
mod cursor;
mod denials;
mod fence;
mod tokens;
mod withdrawals;

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Instant,
};

use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_model::{PaymentStatus, Reader};
use holdfast_proto::{error::Error, node::v1, rule::Rule};
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Notify;

pub use self::{admission::Submission, cursor::WebhookStatus, denials::Subject, fence::Spending};
use self::{budget::Budget, cursor::Cursor, denials::Denials, fence::Fence};
use crate::{
    calls::{Calls, idempotency::Turns, limits},
    clock::unix_now,
    restore::Restore,
};

const BUDGETS: &str = "token-budgets";
const REVOKED: &str = "revoked-tokens";
const CURSORS: &str = "webhook-cursors";

pub struct Gateways {
    calls: Arc<Calls>,
    kv: Arc<BufferedKv>,
    pub restore: Arc<Restore>,
    term: u64,
    began: Instant,
    denials: Denials,
    /// Says that a revoked token may have orders left at the signers.
    pub revoked: Notify,
    withdrawal_keys: Turns,
    /// By [`Spending`].
    fences: [Fence; 2],
    /// Each withdrawal keeps one alive from its admission to its commit.
    withdrawing: Mutex<Vec<Weak<()>>>,
    /// When the holder of each cursor called last. Locked while any record changes.
    renewed: Mutex<HashMap<String, Instant>>,
}

impl Gateways {
    pub fn new(calls: Arc<Calls>, kv: Arc<BufferedKv>, restore: Arc<Restore>, term: u64) -> Self {
        Self {
            denials: Denials::load(kv.clone(), term),
            calls,
            kv,
            restore,
            term,
            revoked: Notify::new(),
            withdrawal_keys: Turns::default(),
            fences: Default::default(),
            withdrawing: Mutex::default(),
            began: Instant::now(),
            renewed: Mutex::default(),
        }
    }

    /// Reserves a part of a token's daily limit, for a client that spends without `Submit`. [`Self::settle`] ends that.
    pub async fn reserve(&self, request: v1::ReserveBudgetRequest) -> Result<v1::ReserveBudgetResponse, Error> {
        self.calls.must_run()?;
        let (token, reservation) = (name("token_id", &request.token_id)?, name("reservation", &request.reservation)?);
        let limit_msat = limits::msat("daily_limit_msat", request.daily_limit_msat)?;
        let amount_msat = limits::msat("amount_msat", request.amount_msat)?;
        if self.calls.reader().payment_key(&request.idempotency_key).await?.is_none() {
            let names = (reservation, request.idempotency_key.as_str());
            let reserve = |budget: &mut Budget| budget.reserve(unix_now(), limit_msat, names, amount_msat);
            if self.change_budget(token, reserve)?.is_err() {
                self.settle_ended(token).await?;
                self.change_budget(token, reserve)??;
            }
        }
        self.calls.committed().await?;
        Ok(v1::ReserveBudgetResponse {})
    }

    /// Settles the payments whose end no gateway has waited for.
    async fn settle_ended(&self, token: &str) -> Result<(), Error> {
        for (reservation, key) in self.change_budget(token, |budget| budget.open())? {
            let cost_msat = self.calls.reader().attempt(&key).await?.and_then(|payment| match payment.status {
                PaymentStatus::Succeeded => payment.amount_msat?.checked_add(payment.fee_msat?),
                PaymentStatus::Failed => Some(0),
                _ => None,
            });
            if let Some(msat) = cost_msat {
                self.change_budget(token, |budget| budget.settle(&reservation, msat))?;
            }
        }
        Ok(())
    }

    fn change_budget<T>(&self, token: &str, change: impl FnOnce(&mut Budget) -> T) -> Result<T, Error> {
        let _changing = self.lock();
        self.change(BUDGETS, token, change)
    }

    pub async fn settle(&self, request: v1::SettleBudgetRequest) -> Result<v1::SettleBudgetResponse, Error> {
        self.calls.must_run()?;
        let (token, spent_msat) =
            (name("token_id", &request.token_id)?, limits::msat("spent_msat", request.spent_msat)?);
        self.change_budget(token, |budget| budget.settle(&request.reservation, spent_msat))?;
        self.calls.committed().await?;
        Ok(v1::SettleBudgetResponse {})
    }

    pub async fn revoke(&self, request: v1::RevokeTokenRequest) -> Result<v1::RevokeTokenResponse, Error> {
        self.calls.must_run()?;
        self.kv.put(REVOKED, name("token_id", &request.token_id)?, vec![]);
        self.revoked.notify_one();
        self.calls.committed().await?;
        Ok(v1::RevokeTokenResponse {})
    }

    /// The steps that let money leave check this with a [`CommitLock`](holdfast_commit::queue::CommitLock), so nothing
    /// begins after a revocation has returned.
    pub fn must_not_be_revoked(&self, token: Option<&str>) -> Result<(), Error> {
        match token.filter(|token| self.kv.get(REVOKED, token).is_some()) {
            Some(token) => Err(Error::refused(Rule::TokenRevoked, format!("the macaroon {token} was revoked"))),
            None => Ok(()),
        }
    }

    pub async fn hold_cursor(&self, request: v1::HoldCursorRequest) -> Result<v1::HoldCursorResponse, Error> {
        self.calls.must_run()?;
        let webhook = name("name", &request.name)?;
        name("holder", &request.holder)?;
        let answer = {
            let mut renewed = self.lock();
            // The holder has a whole lease to find a new leader.
            let silence = renewed.get(webhook).unwrap_or(&self.began).elapsed();
            let answer = self.change(CURSORS, webhook, |cursor: &mut Cursor| cursor.hold(&request, silence))?;
            if answer.held {
                renewed.insert(webhook.to_owned(), Instant::now());
            }
            answer
        };
        // A deposed leader cannot commit, so it confirms no holder.
        if answer.held || request.release {
            self.calls.committed().await?;
        }
        Ok(answer)
    }

    /// Each webhook that a gateway has ever delivered.
    pub fn webhooks(&self) -> Vec<WebhookStatus> {
        let status = |name: String| {
            let cursor: Cursor = stored::read_or_skip(&self.kv, CURSORS, &name, stored::json)?;
            let silence = self.lock().get(&name).unwrap_or(&self.began).elapsed();
            Some(cursor.status(name, silence))
        };
        self.kv.names(CURSORS).into_iter().filter_map(status).collect()
    }

    /// Call it under [`Self::lock`]. Requests no commit.
    fn change<R, T>(&self, namespace: &str, name: &str, change: impl FnOnce(&mut R) -> T) -> Result<T, Error>
    where
        R: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    {
        let broken = |error| Error::Internal(format!("the record {namespace}/{name}: {error}"));
        let before: R = stored::read(&self.kv, namespace, name, stored::json)?.unwrap_or_default();
        let mut after = before.clone();
        let result = change(&mut after);
        if after != before {
            self.kv.stage(namespace, name, serde_json::to_vec(&after).map_err(broken)?);
        }
        Ok(result)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.renewed.lock()
    }
}

/// Any replica can read them.
pub async fn revoked_tokens(reader: &dyn Reader) -> Result<v1::ListRevokedTokensResponse, Error> {
    let token_ids = reader.records(REVOKED).await?.into_iter().map(|(id, _)| id).collect();
    Ok(v1::ListRevokedTokensResponse { token_ids, now: None })
}

fn name<'a>(field: &str, text: &'a str) -> Result<&'a str, Error> {
    match (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(text),
        false => Err(Error::misuse(field, "must be 1 to 128 ASCII characters, without spaces")),
    }
}
