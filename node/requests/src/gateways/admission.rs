//! Decides whether a call that a gateway has submitted may still spend, and charges its token once.

use holdfast_proto::{
    client_key::ClientKey,
    error::Error,
    node::{signed, v1},
    rule::Rule,
};

use super::{
    Gateways, Spending,
    budget::Budget,
    denials::{Moment, Subject},
    name,
};
use crate::{calls::limits, clock::unix_now};

/// What a gateway says about a client's call.
pub struct Submission {
    pub key: String,
    arrived: Moment,
    token: Option<String>,
    charge: Option<Charge>,
    refusal: Option<Error>,
}

struct Charge {
    limit_msat: u64,
    msat: u64,
}

impl Submission {
    /// `key` is the idempotency key of the call.
    pub fn parse(request: &v1::SubmitRequest, key: &str) -> Result<Self, Error> {
        let charge = |charge: &v1::TokenCharge| {
            Ok::<_, Error>(Charge {
                limit_msat: limits::msat("daily_limit_msat", charge.daily_limit_msat)?,
                msat: limits::msat("amount_msat", charge.amount_msat)?,
            })
        };
        let has_token = request.charge.is_some() || !request.token_id.is_empty();
        Ok(Self {
            key: ClientKey::parse(key)?.as_str().to_owned(),
            arrived: request.arrived.unwrap_or_default().into(),
            token: has_token.then(|| name("token_id", &request.token_id)).transpose()?.map(str::to_owned),
            charge: request.charge.as_ref().map(charge).transpose()?,
            refusal: request.refusal.as_ref().map(|refusal| Error::refused(refusal.rule(), &refusal.reason)),
        })
    }

    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }
}

impl Gateways {
    pub fn now(&self) -> v1::Moment {
        let elapsed_us = self.began.elapsed().as_micros().try_into().unwrap_or(i64::MAX);
        v1::Moment { term: signed(self.term), elapsed_us }
    }

    /// Stops the calls for `subject` that are on their way. Commit it before a client hears that nothing is paid.
    pub fn deny(&self, subject: Subject<'_>) {
        self.denials.add(subject, self.now().into());
        self.restore.failed();
    }

    /// Call it before [`Self::admit`]. Callers of [`Self::reserve`] may leave reservations open.
    pub async fn make_room(&self, call: &Submission) -> Result<(), Error> {
        let (Some(token), Some(Charge { limit_msat, msat })) = (&call.token, &call.charge) else { return Ok(()) };
        let left_msat = self.change_budget(token, |budget| budget.left_msat(*limit_msat))?;
        if left_msat < *msat { self.settle_ended(token).await } else { Ok(()) }
    }

    /// Reserves the call's cost under the name `reservation`, unless it is refused. Requests no commit.
    pub fn admit(&self, call: &Submission, payment_id: Option<[u8; 32]>, reservation: &str) -> Result<(), Error> {
        if let Some(refusal) = &call.refusal {
            return Err(refusal.clone());
        }
        self.must_not_be_revoked(call.token())?;
        let all = Subject::All(if payment_id.is_some() { Spending::Payments } else { Spending::Withdrawals });
        let mut subjects = payment_id.map(Subject::Payment).into_iter().chain([Subject::Key(&call.key), all]);
        let in_time = match subjects.any(|subject| self.denials.any_since(subject, call.arrived)) {
            true => Err(Error::refused(Rule::Late, "a client may have heard since that this is not paid")),
            false => Ok(()),
        };
        let (Some(token), Some(Charge { limit_msat, msat })) = (&call.token, &call.charge) else { return in_time };
        self.change_budget(token, |budget: &mut Budget| {
            // The budget answers first: the denial may be its own refusal, whose answer a takeover has lost.
            let mut reserved = budget.clone();
            reserved.reserve(unix_now(), *limit_msat, (reservation, &call.key), *msat)?;
            in_time.map(|()| *budget = reserved)
        })?
    }

    /// Replaces a reservation by its cost. Requests no commit.
    pub fn charge(&self, token: Option<&str>, reservation: &str, msat: u64) {
        if let Some(Err(error)) = token.map(|token| self.change_budget(token, |it| it.settle(reservation, msat))) {
            tracing::error!(%error, "a reservation stays in a macaroon's budget");
        }
    }

    /// Changes the amount of an open reservation.
    pub fn resize(&self, token: &str, reservation: &str, msat: u64) -> Result<(), Error> {
        self.change_budget(token, |it| it.resize(reservation, msat))?
    }
}
