//! Answers operators and the status page from the replica's own state and from the database.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use async_trait::async_trait;
use holdfast_api::{Backend, Books, EventSource, Htlcs, NodeOps, Operators, Rows, Watched};
use holdfast_lightning::{
    channels::{HtlcsInFlight, backup, recovery::record},
    ledger::entry_message,
    peers::storage,
};
use holdfast_model::{Direction, LedgerCursor, LedgerTail, PaymentFilter, PaymentKind, PaymentOrder, PaymentStatus};
use holdfast_payments::{
    decode::decode,
    expiry::Expired,
    offers,
    receiving::lost::LostClaim,
    records::{self, current_payment_message, invoice_message, payment_message, undecided_message},
};
use holdfast_proto::{
    client_key::Rail,
    error::Error,
    node::{
        Word, count, duration, signed, timestamp, unix_ms,
        v1::{self, list_payments_request::Start},
    },
    scope::Scope,
};
use holdfast_requests::{
    calls::{
        key_use::KeyUse,
        parse::{hash, time},
    },
    gateways,
    restore::View,
};

use super::{Replica, Role, members};
use super::{calls::ApiCalls, chain::each_bitcoind, proofs::Proofs, receipts::Receipts};

#[async_trait]
impl Backend for Replica {
    fn leading(&self) -> Option<Arc<dyn NodeOps>> {
        let role = self.role.read();
        let Role::Leading { term, node, .. } = &*role else { return None };
        Some(Arc::new(ApiCalls(node.clone(), Receipts::new(self, *term), Proofs::new(self, *term))))
    }

    fn readiness(&self) -> Result<(), Vec<String>> {
        let bitcoind = self.bitcoind_part(&self.bitcoind.status());
        let parts = self.health.lock().parts(bitcoind);
        let mut away: Vec<String> =
            parts.into_iter().filter_map(|part| Some(format!("{}: {}", part.name, part.away?))).collect();
        if self.credentials.has_expired() {
            away.push("certificate: it has expired: issue a new one".into());
        }
        if away.is_empty() { Ok(()) } else { Err(away) }
    }

    fn watched(&self) -> Watched {
        let health = self.health.lock().clone();
        let chain = self.bitcoind.status();
        let [postgres, signer, bitcoind] = health.parts(self.bitcoind_part(&chain));
        let mut databases = members::postgres(&self.config.postgres.servers, &postgres, health.postgres_servers);
        databases.extend(health.guard_servers);
        Watched {
            parts: vec![postgres, signer, bitcoind],
            other_replicas: health.other_replicas.members(),
            fronts: health.fronts.members(),
            databases,
            custody: health.custody,
            signers: health.signers,
            paused_by: health.paused_by,
            limits: health.limits,
            bitcoind_height: chain.height,
            bitcoinds: each_bitcoind(chain),
            database_bytes: health.database_bytes,
            ledger: self.node().map(|node| node.ledger.latest_check()),
            certificates_expire: Some(self.credentials.expires()),
            findings: health.findings.map(|mut found| {
                if self.node().is_none() {
                    found.extend(health.leaderless);
                }
                self.with_current_findings(found)
            }),
            rehearsals: health.rehearsals,
            each_limit: health.each_limit,
            on_top_of_worst_day: health.on_top_of_worst_day,
        }
    }

    fn htlcs(&self) -> Option<Htlcs> {
        let HtlcsInFlight { inbound, outbound, inbound_msat, outbound_msat, nearest_deadline_blocks } =
            self.node()?.channels.htlcs_in_flight();
        Some(Htlcs { inbound, outbound, inbound_msat, outbound_msat, nearest_deadline_blocks })
    }

    async fn info(&self) -> Result<v1::GetInfoResponse, Error> {
        let (term, paused_by) = {
            let health = self.health.lock();
            (health.term, health.paused_by.clone().unwrap_or_default())
        };
        let mut info = v1::GetInfoResponse {
            network: v1::Network::from_word(&self.config.network.to_string()).unwrap_or_default().into(),
            alias: self.config.alias.as_str().into(),
            version: env!("CARGO_PKG_VERSION").into(),
            replica: self.name.clone(),
            signers: self.config.signer.endpoints.iter().map(ToString::to_string).collect(),
            term: signed(term),
            paused_by,
            ..Default::default()
        };
        let leading = match &*self.role.read() {
            Role::Leading { term, node, .. } => Some((*term, node.clone())),
            Role::StandingBy => None,
        };
        match leading {
            Some((term, node)) => {
                info.leading = true;
                info.term = signed(term);
                node.describe(&mut info);
                let newer = self.bitcoind.status().height.filter(|height| count(*height) > info.block_height);
                let behind = newer.map(|height| format!("the node has yet to process block {height}"));
                info.chain_trouble = self.chain_trouble().or(behind).unwrap_or_default();
                info.min_fee_rate_sat_per_kw = count(self.fees.floor());
            }
            None => {
                let node_id = *self.node_id.lock();
                info.node_id = node_id.map(hex::encode).unwrap_or_default();
            }
        }
        Ok(info)
    }

    async fn leader(&self) -> Result<v1::GetLeaderResponse, Error> {
        let view = self.reader.leadership(20).await?;
        let took = |(phase, us)| (phase, duration(Duration::from_micros(us)));
        let takeovers = view.history.into_iter().map(|takeover| v1::Takeover {
            term: signed(takeover.term),
            replica: takeover.replica,
            elect_time: Some(timestamp(takeover.at_ms)),
            phases: takeover.phases_us.into_iter().map(took).collect(),
        });
        let elect_time = view.leader.as_ref().map(|leader| timestamp(leader.since_ms));
        let (leader, api_address) = view.leader.map(|leader| (leader.replica, leader.api_address)).unwrap_or_default();
        Ok(v1::GetLeaderResponse {
            term: signed(view.term),
            leading: self.node().is_some(),
            leader,
            api_address,
            elect_time,
            takeovers: takeovers.collect(),
        })
    }

    async fn diagnose(&self) -> v1::DiagnoseResponse {
        self.examine().await
    }

    async fn handover(&self, force: bool) -> Result<v1::HandoverResponse, Error> {
        if !force {
            self.must_have_no_failed_standby()?;
        }
        Ok(v1::HandoverResponse { term: signed(self.hand_over().await?) })
    }

    async fn revoked_tokens(
        &self,
        request: v1::ListRevokedTokensRequest,
    ) -> Result<v1::ListRevokedTokensResponse, Error> {
        if let Some(expires) = request.certificate_expire_time.and_then(|time| time.try_into().ok()) {
            let mut health = self.health.lock();
            health.gateways.hear(holdfast_api::caller(), expires, Instant::now());
        }
        if !request.setting_hashes.is_empty() {
            let name = format!("{}/{}", holdfast_api::caller(), request.host);
            let mut health = self.health.lock();
            health.gateway_settings.hear(name, request.setting_hashes.into_iter().collect(), Instant::now());
        }
        if !request.expiring_tokens.is_empty() {
            let mut health = self.health.lock();
            health.macaroons.hear(request.expiring_tokens, Instant::now());
        }
        let list = gateways::revoked_tokens(&*self.reader).await?;
        Ok(v1::ListRevokedTokensResponse { now: self.node().map(|node| node.gateways.now()), ..list })
    }

    async fn filter_owned(&self, request: v1::FilterOwnedRequest) -> Result<v1::FilterOwnedResponse, Error> {
        let scope: Scope = request.scope.parse()?;
        let ids = request.ids.iter().map(|id| hash("ids", id)).collect::<Result<Vec<_>, _>>()?;
        let owned = self.reader.owned(&scope, request.kind(), &ids).await?;
        Ok(v1::FilterOwnedResponse { ids: owned.iter().map(hex::encode).collect() })
    }

    fn operators(&self) -> Arc<Operators> {
        self.operators.clone()
    }

    fn events(&self) -> Arc<dyn EventSource> {
        self.feed.clone()
    }

    async fn payment(&self, request: v1::GetPaymentRequest) -> Result<v1::Payment, Error> {
        if !request.idempotency_key.is_empty() {
            if !request.payment_id.is_empty() {
                return Err(Error::misuse("idempotency_key", "excludes payment_id: give only one of them"));
            }
            return self.attempt_of_key(&request.idempotency_key).await.map(payment_message);
        }
        let id = hash("payment_id", &request.payment_id)?;
        let direction = direction(request.direction)?;
        if let Some(node) = self.node().filter(|_| direction != Some(Direction::Inbound)) {
            node.payments.sending.has_begun(id).await?;
        }
        let mut claim = LostClaim::Decided;
        if let Some(node) = self.node().filter(|_| direction != Some(Direction::Outbound)) {
            node.payments.receiving.row_is_current(&id).await;
            claim = node.payments.receiving.find_lost_deposit(id).await?;
        }
        let ((expired, mut row), inbound_parts) = match direction {
            Some(Direction::Inbound) => {
                let row = Expired::read_with_row(&*self.reader, id);
                let (row, parts) = tokio::try_join!(row, self.reader.parts(id, Direction::Inbound))?;
                (row, Some(parts))
            }
            Some(direction) => ((Expired::default(), self.reader.payment_in(id, direction).await?), None),
            None => ((Expired::read(&*self.reader).await?, self.reader.payment(id).await?), None),
        };
        if row.is_none() && direction == Some(Direction::Outbound) {
            row = self.reader.sent_with_hash(id).await?;
        }
        self.must_be_current(row.as_ref()).await?;
        let is_inbound = row.as_ref().map(|row| row.direction).or(direction) == Some(Direction::Inbound);
        if row.as_ref().is_none_or(|row| !is_inbound && row.status == PaymentStatus::Failed) {
            let view = self.restore_view().await?;
            view.may_spend()?;
            if !is_inbound && row.is_none() {
                view.may_deny(Rail::Lightning)?;
            }
            if !is_inbound && view.may_lack_payments {
                // An error would fail each list and stream that has the old failure.
                return Ok(undecided_message(id, row));
            }
        }
        if row.is_none() {
            claim.must_be_decided()?;
        }
        let row = row.ok_or_else(|| Error::NotFound(format!("no payment has the id {}", request.payment_id)))?;
        let parts = match inbound_parts {
            _ if row.is_uncollected() => vec![],
            // One commit has all parts of a payment to us. If a success has none, they may have been read before it.
            Some(parts) if !parts.is_empty() || row.status != PaymentStatus::Succeeded => parts,
            _ => self.reader.parts(row.payment_id, row.direction).await?,
        };
        let mut parts: Vec<_> = parts.into_iter().map(records::part_message).collect();
        if let Some(node) = self.node() {
            node.payments.sending.resolve_last_aliases(&mut parts);
        }
        Ok(v1::Payment { parts, ..current_payment_message(row, &expired) })
    }

    async fn payments(&self, rows: Rows, request: v1::ListPaymentsRequest) -> Result<Vec<v1::Payment>, Error> {
        let number = |field, value: i64| u64::try_from(value).map_err(|_| Error::misuse(field, "must not be negative"));
        let (order, before) = match request.start {
            None => (PaymentOrder::NewestFirst, None),
            Some(Start::BeforeSequence(end)) => (PaymentOrder::NewestFirst, Some(number("before_sequence", end)?)),
            Some(Start::AfterSequence(last)) => (PaymentOrder::CreatedAfter(number("after_sequence", last)?), None),
            Some(Start::AfterSettleSequence(last)) => {
                (PaymentOrder::SettledAfter(number("after_settle_sequence", last)?), None)
            }
        };
        let direction = direction(request.direction)?;
        let expired = self.expired(direction).await?;
        let filter = PaymentFilter {
            order,
            direction,
            kind: None,
            status: status(request.status)?,
            label: Some(request.label).filter(|label| !label.is_empty()),
            scope: scope(&request.scope)?,
            since_ms: time("since", request.since)?,
            until_ms: time("until", request.until)?,
            payable: request.only_payable.then(|| expired.invoices()),
        };
        let rows = self.reader.payments(rows.limit, rows.before.or(before), &filter).await?;
        let mut parts = std::collections::HashMap::<_, Vec<_>>::new();
        if request.include_parts {
            let ids: Vec<_> = rows.iter().map(|row| row.payment_id).collect();
            for (payment, part) in self.reader.parts_of_all(&ids).await? {
                parts.entry(payment).or_default().push(records::part_message(part));
            }
        }
        let mut message = |row: holdfast_model::PaymentRow| {
            let mut parts = parts.remove(&(row.payment_id, row.direction == Direction::Inbound)).unwrap_or_default();
            if row.is_uncollected() {
                parts.clear();
            }
            if let Some(node) = self.node().filter(|_| !parts.is_empty()) {
                node.payments.sending.resolve_last_aliases(&mut parts);
            }
            v1::Payment { parts, ..current_payment_message(row, &expired) }
        };
        // Lost commits may have retried a failure.
        let is_failure = |row: &holdfast_model::PaymentRow| {
            row.direction == Direction::Outbound && row.status == PaymentStatus::Failed
        };
        let doubts_failures = match self.node() {
            Some(node) => node.restore().view().may_lack_payments,
            None => rows.iter().any(is_failure) && View::of_standby(&*self.reader).await?.may_lack_payments,
        };
        let shown = |row: holdfast_model::PaymentRow| match doubts_failures && is_failure(&row) {
            true => undecided_message(row.payment_id, Some(row)),
            false => message(row),
        };
        Ok(rows.into_iter().map(shown).collect())
    }

    async fn payment_count(&self, request: &v1::ListPaymentsRequest) -> Result<i64, Error> {
        let (direction, scope) = (direction(request.direction)?, scope(&request.scope)?);
        Ok(self.reader.payment_count(&PaymentFilter { direction, scope, ..Default::default() }).await?)
    }

    async fn books(&self) -> Result<Books, Error> {
        let mut books = Books::default();
        for (account, msat) in self.reader.ledger_balances().await?.msat {
            let sum = if account == holdfast_model::Account::Wallet {
                &mut books.wallet_msat
            } else {
                &mut books.channels_msat
            };
            *sum = sum.saturating_add(msat);
        }
        Ok(books)
    }

    async fn invoice(&self, request: v1::GetInvoiceRequest) -> Result<v1::Invoice, Error> {
        let payment_hash = hash("payment_hash", &request.payment_hash)?;
        let mut claim = LostClaim::Decided;
        if let Some(node) = self.node() {
            node.payments.receiving.row_is_current(&payment_hash).await;
            claim = node.payments.receiving.find_lost_deposit(payment_hash).await?;
        }
        let (expired, row) = Expired::read_with_row(&*self.reader, payment_hash).await?;
        self.must_be_current(row.as_ref()).await?;
        match &row {
            None => self.restore_view().await?.may_spend().and(claim.must_be_decided())?,
            // Only a payment that was restored from its receipt has neither.
            Some(row) if row.status == PaymentStatus::Succeeded && row.invoice.is_none() && row.preimage.is_none() => {
                let why = "this hash is paid, but the database has lost its invoice: see `holdfast payment show`";
                return Err(Error::Internal(why.into()));
            }
            Some(_) => {}
        }
        let row = row.filter(|row| row.kind == PaymentKind::Bolt11);
        let unknown = || Error::NotFound(format!("no invoice has the payment hash {}", request.payment_hash));
        invoice_message(row.ok_or_else(unknown)?, &expired)
    }

    async fn invoices(&self, rows: Rows, request: v1::ListInvoicesRequest) -> Result<Vec<v1::Invoice>, Error> {
        let filter = PaymentFilter {
            order: PaymentOrder::NewestFirst,
            direction: Some(Direction::Inbound),
            kind: Some(PaymentKind::Bolt11),
            status: None,
            label: Some(request.label).filter(|label| !label.is_empty()),
            scope: scope(&request.scope)?,
            since_ms: time("since", request.since)?,
            until_ms: time("until", request.until)?,
            payable: None,
        };
        let expired = Expired::read(&*self.reader).await?;
        let rows = self.reader.payments(rows.limit, rows.before, &filter).await?;
        rows.into_iter().map(|row| invoice_message(row, &expired)).collect()
    }

    async fn forwards(&self, rows: Rows, request: v1::ListForwardsRequest) -> Result<v1::ListForwardsResponse, Error> {
        records::forwards(&*self.reader, &request, rows.limit, rows.before).await
    }

    async fn ledger_entries(&self, rows: Rows) -> Result<Vec<v1::LedgerEntry>, Error> {
        Ok(self.reader.ledger(rows.limit, rows.before).await?.into_iter().map(entry_message).collect())
    }

    async fn ledger_entries_after(&self, after: LedgerCursor, limit: u32) -> Result<Vec<v1::LedgerEntry>, Error> {
        match self.reader.ledger_after(after, limit).await? {
            LedgerTail::Entries(rows) => Ok(rows.into_iter().map(entry_message).collect()),
            LedgerTail::Lost { kept } => {
                let why = format!(
                    "the ledger lacks the entry of the cursor {after}, so the database was restored, or the cursor is \
                     from another node: after a restore, discard the entries with a sequence above {}, and continue \
                     after {kept}",
                    kept.sequence
                );
                Err(Error::misuse("after", why))
            }
        }
    }

    async fn ledger_cursor_at(&self, since: prost_types::Timestamp) -> Result<LedgerCursor, Error> {
        let since_ms = time("since", Some(since))?.unwrap_or(0);
        if since_ms > unix_ms(&SystemTime::now().into()) {
            let why = "is in the future, so its first entry is not known yet: ask again then, or give an earlier time";
            return Err(Error::misuse("since", why));
        }
        Ok(self.reader.ledger_cursor_at(since_ms).await?)
    }

    async fn ledger_end(&self) -> Result<(LedgerCursor, i64), Error> {
        Ok(self.reader.ledger_end().await?)
    }

    async fn channel_backup(&self) -> Result<v1::ChannelBackup, Error> {
        let Some((node_id, network)) = self.reader.node().await? else {
            return Err(Error::unavailable("the database belongs to no node yet"));
        };
        let own = self.reader.records(backup::NAMESPACE).await?;
        let returned = self.reader.records(storage::NAMESPACE).await?;
        let recoveries = self.reader.records(record::NAMESPACE).await?;
        let channels = backup::export(own, returned, recoveries).map_err(Error::Internal)?;
        let network = v1::Network::from_word(&network).unwrap_or_default().into();
        Ok(v1::ChannelBackup { node_id: hex::encode(node_id), network, channels })
    }

    async fn offer(&self, request: v1::GetOfferRequest) -> Result<v1::Offer, Error> {
        let id = hash("offer_id", &request.offer_id)?;
        self.reader.offer(id).await?.map(records::offer_message).ok_or_else(|| offers::no_offer(id))
    }

    async fn offers(&self, rows: Rows) -> Result<Vec<v1::Offer>, Error> {
        Ok(self.reader.offers(rows.limit, rows.before).await?.into_iter().map(records::offer_message).collect())
    }

    fn decode(&self, request: v1::DecodeRequest) -> Result<v1::DecodeResponse, Error> {
        decode(&request.text)
    }
}

impl Replica {
    /// A held leader does not know yet which of its open invoices lost commits have settled.
    async fn must_be_current(&self, row: Option<&holdfast_model::PaymentRow>) -> Result<(), Error> {
        let is_open =
            row.is_some_and(|row| row.direction == Direction::Inbound && row.status != PaymentStatus::Succeeded);
        match self.node() {
            Some(node) if is_open => node.admit().await,
            _ => Ok(()),
        }
    }

    async fn attempt_of_key(&self, key: &str) -> Result<holdfast_model::PaymentRow, Error> {
        // Clients poll, and nobody refunds after this answer, so one query is enough for it.
        if let Some(row) = self.reader.attempt(key).await?.filter(|row| row.status != PaymentStatus::Failed) {
            return Ok(row);
        }
        let used = KeyUse::of(key, None, &*self.reader).await?;
        match used.attempt()? {
            Some(row) => Ok(row.clone()),
            None => Err(used.not_found(Rail::Lightning, &self.restore_view().await?)),
        }
    }

    /// After a loss of commits, only a leader that is no longer held may answer "failed" or "not found".
    async fn restore_view(&self) -> Result<View, Error> {
        match self.node() {
            Some(node) => node.admit().await.map(|()| node.restore().view()),
            None => View::of_standby(&*self.reader).await,
        }
    }

    /// Saves the query for outbound payments, which do not expire.
    async fn expired(&self, direction: Option<Direction>) -> Result<Expired, Error> {
        Ok(if direction == Some(Direction::Outbound) {
            Expired::default()
        } else {
            Expired::read(&*self.reader).await?
        })
    }
}

fn scope(name: &str) -> Result<Option<Scope>, Error> {
    (!name.is_empty()).then(|| name.parse()).transpose()
}

/// None if it is not specified.
fn direction(value: i32) -> Result<Option<Direction>, Error> {
    match v1::PaymentDirection::try_from(value) {
        Ok(v1::PaymentDirection::Unspecified) => Ok(None),
        Ok(v1::PaymentDirection::Inbound) => Ok(Some(Direction::Inbound)),
        Ok(v1::PaymentDirection::Outbound) => Ok(Some(Direction::Outbound)),
        Err(_) => Err(Error::misuse("direction", format!("has no value {value}"))),
    }
}

/// None if it is not specified.
fn status(value: i32) -> Result<Option<PaymentStatus>, Error> {
    match v1::PaymentStatus::try_from(value) {
        Ok(v1::PaymentStatus::Unspecified) => Ok(None),
        Ok(v1::PaymentStatus::Pending) => Ok(Some(PaymentStatus::Pending)),
        Ok(v1::PaymentStatus::Held) => Ok(Some(PaymentStatus::Held)),
        Ok(v1::PaymentStatus::Succeeded) => Ok(Some(PaymentStatus::Succeeded)),
        Ok(v1::PaymentStatus::Failed) => Ok(Some(PaymentStatus::Failed)),
        Err(_) => Err(Error::misuse("status", format!("has no value {value}"))),
    }
}
