//! Delivers events to the configured URLs: in order, and at least once.
//!
//! The node stores a cursor for each webhook, and lets one gateway at a time hold it. That gateway sends one event after the
//! other, and repeats each until the receiver accepts it. The next holder repeats what was sent since the last stored cursor.
//! A gateway whose attempts keep failing releases the cursor between them, because another may reach the receiver.

mod retries;
mod send;

use std::{
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use holdfast_client::{Error, Patience, v1};
use holdfast_proto::scope::Scope;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::Status;

pub use self::send::event_type;
use self::{
    retries::{Retries, Retry},
    send::Sender,
};
use crate::{
    config::WebhookConfig,
    confirmed::Confirmed,
    gateway::{Call, Gateway, new_key},
    token::Token,
};

const RENEW: Duration = Duration::from_secs(3);
/// With [`RENEW`], well below the 15 seconds after which the node gives the cursor to another gateway.
const RENEW_WITHIN: Duration = Duration::from_secs(8);
/// A busy webhook stores its cursor this often.
const STORE: Duration = Duration::from_millis(500);

pub struct Webhook {
    name: String,
    /// All, if it is empty.
    topics: Vec<v1::EventTopic>,
    scope: Option<Scope>,
    sender: Sender,
    holder: String,
    /// What this turn has shown about the receiver, as `HoldCursorRequest` reports it.
    problem: watch::Sender<Option<String>>,
}

/// How far this gateway had come at the end of its last turn.
#[derive(Default)]
struct Progress {
    cursor: Option<i64>,
    retries: Retries,
}

impl Webhook {
    pub fn new(name: &str, config: &WebhookConfig) -> Result<Self, String> {
        let sender = Sender::new(config).map_err(|why| format!("webhooks.{name}: {why}"))?;
        let holder = new_key().map_err(|status| status.message().to_owned())?;
        let scope = config.scope.as_deref().map(str::parse::<Scope>).transpose();
        let scope = scope.map_err(|error| format!("webhooks.{name}: {error}"))?;
        Ok(Self {
            name: name.into(),
            scope,
            topics: config.topics.iter().map(|topic| topic.0).collect(),
            sender,
            holder,
            problem: watch::Sender::default(),
        })
    }

    /// Equal on gateways that would deliver the same events to the same receiver.
    pub fn fingerprint(&self) -> String {
        let topics: std::collections::BTreeSet<_> = self.topics.iter().map(|topic| topic.as_str_name()).collect();
        let scope = self.scope.as_ref().map(Scope::to_string).unwrap_or_default();
        format!("{}/{scope}/{}/{}", self.name, Vec::from_iter(topics).join(","), self.sender.fingerprint())
    }

    /// Runs until the gateway stops.
    pub async fn run(self, gateway: Arc<Gateway>) {
        let delivered = watch::Sender::new(None);
        let turns = async {
            let mut progress = Progress::default();
            loop {
                let pause = self.take_turn(&gateway, &delivered, &mut progress).await.unwrap_or_else(|error| {
                    tracing::warn!(webhook = self.name, error = error.message(), "cannot deliver events");
                    RENEW
                });
                progress.cursor = delivered.send_replace(None).or(progress.cursor);
                sleep(pause).await;
            }
        };
        gateway.stopping.run_until_cancelled(turns).await;
        let cursor = *delivered.borrow();
        // If this fails, the next gateway waits for the lease to end.
        let _ = timeout(RENEW, self.hold(&gateway, cursor, true)).await;
    }

    /// Delivers for as long as this gateway holds the cursor. Returns how long to wait before asking for it again.
    async fn take_turn(
        &self,
        gateway: &Arc<Gateway>,
        delivered: &watch::Sender<Option<i64>>,
        progress: &mut Progress,
    ) -> Result<Duration, Status> {
        self.problem.send_replace(None);
        let v1::HoldCursorResponse { held, cursor } = self.hold(gateway, None, false).await?;
        if cursor != progress.cursor {
            // Another gateway has got further, so our failures are over.
            *progress = Progress { cursor, retries: Retries::default() };
            gateway.metrics.delayed(&self.name, 0);
        }
        if !held {
            return Ok(RENEW);
        }
        let events = match gateway.feed.subscribe_at(cursor, false).await {
            Err(status) if matches!(Error::from(status.clone()), Error::Misuse { .. }) => {
                tracing::error!(
                    webhook = self.name,
                    error = status.message(),
                    "events are lost; continuing with the oldest"
                );
                gateway.feed.subscribe_at(None, true).await?
            }
            events => events?,
        };
        delivered.send_replace(Some(events.cursor()));
        // The wait for the events may have outlasted the lease.
        if !self.hold(gateway, Some(events.cursor()), false).await?.held {
            return Ok(RENEW);
        }
        tracing::info!(webhook = self.name, cursor = events.cursor(), "delivering events");
        let pause = tokio::select! {
            lost = self.renew(gateway, delivered.subscribe()) => return lost.map(|()| RENEW),
            pause = self.deliver(gateway, Confirmed::new(gateway, events), delivered, &mut progress.retries) => pause?,
        };
        let cursor = *delivered.borrow();
        self.hold(gateway, cursor, true).await?;
        Ok(pause)
    }

    async fn renew(&self, gateway: &Gateway, mut delivered: watch::Receiver<Option<i64>>) -> Result<(), Status> {
        loop {
            sleep(STORE).await;
            let _ = timeout(RENEW - STORE, delivered.changed()).await;
            let cursor = *delivered.borrow_and_update();
            let answer = timeout(RENEW_WITHIN, self.hold(gateway, cursor, false)).await;
            if !answer.map_err(|_| Status::unavailable("no leader has stored the cursor in time"))??.held {
                return Ok(());
            }
        }
    }

    /// Delivers until another gateway should try, and returns for how long.
    async fn deliver(
        &self,
        gateway: &Arc<Gateway>,
        mut events: Confirmed<'_>,
        delivered: &watch::Sender<Option<i64>>,
        retries: &mut Retries,
    ) -> Result<Duration, Status> {
        let call = Call {
            gateway: gateway.clone(),
            token: Arc::new(Token { scope: self.scope.clone(), ..Token::nobody() }),
            patience: Patience::Limited,
            arrival: (Instant::now(), v1::Moment::default()),
            ticket: Arc::default(),
            is_subscription: true,
            key_flaw: None,
        };
        loop {
            for entry in call.visible(events.next().await?).await? {
                let is_wanted = self.topics.is_empty() || self.topics.contains(&entry.event.topic());
                if is_wanted
                    && let ControlFlow::Break(pause) = self.until_accepted(gateway, &entry.event, retries).await
                {
                    return Ok(pause);
                }
                delivered.send_replace(Some(events.cursor().min(entry.event.sequence)));
            }
            delivered.send_replace(Some(events.cursor()));
        }
    }

    /// Breaks with a pause if another gateway should try meanwhile.
    async fn until_accepted(
        &self,
        gateway: &Gateway,
        event: &v1::Event,
        retries: &mut Retries,
    ) -> ControlFlow<Duration> {
        while let Some(event) = gateway.still_true(event).await {
            let began = Instant::now();
            let Err(error) = self.sender.send(&event).await else { break };
            tracing::warn!(webhook = self.name, event = event.sequence, error, "a webhook has not accepted an event");
            let committed = event.commit_time.and_then(|time| SystemTime::try_from(time).ok());
            let age = committed.and_then(|time| time.elapsed().ok()).unwrap_or_default();
            gateway.metrics.delivered(&self.name, false);
            gateway.metrics.delayed(&self.name, age.as_secs().cast_signed());
            match retries.failed(began, Instant::now()) {
                Retry::Hold(pause) => sleep(pause).await,
                Retry::Release(pause) => {
                    self.problem.send_replace(Some(error));
                    return ControlFlow::Break(pause);
                }
            }
        }
        *retries = Retries::default();
        self.problem.send_replace(Some(String::new()));
        gateway.metrics.delivered(&self.name, true);
        gateway.metrics.delayed(&self.name, 0);
        ControlFlow::Continue(())
    }

    async fn hold(
        &self,
        gateway: &Gateway,
        cursor: Option<i64>,
        release: bool,
    ) -> Result<v1::HoldCursorResponse, Status> {
        let problem = self.problem.borrow().clone();
        let request =
            v1::HoldCursorRequest { name: self.name.clone(), holder: self.holder.clone(), cursor, release, problem };
        let answer = gateway.node.call(&request, |mut client, q| async move { client.hold_cursor(q).await });
        answer.await.map_err(|failure| failure.status())
    }
}
