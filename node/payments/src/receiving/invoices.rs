//! Creates BOLT 11 invoices.

use std::{sync::Arc, time::Duration};

use bitcoin::hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256};
use holdfast_commit::queue::CommitLock;
use holdfast_gossip::{
    hints::{parse_hop, route_hints},
    payment_router::ASKED_CLTV_DELTA,
};
use holdfast_model::{Direction, Effect, KeyKind, PaymentChange, PaymentKind, PaymentRow, PaymentStatus};
use holdfast_proto::{Message, error::Error, node::v1, rule::Rule};
use holdfast_requests::{
    calls::{
        self,
        backlog::BacklogPermit,
        idempotency::{Asked, Key},
        limits, parse,
    },
    clock::since_epoch,
};
use lightning::{
    ln::channelmanager::MIN_FINAL_CLTV_EXPIRY_DELTA,
    sign::NodeSigner,
    types::payment::{PaymentHash, PaymentPreimage},
};
use lightning_invoice::{CreationError, RouteHint, SignedRawBolt11Invoice};
use tokio::sync::OwnedMutexGuard;
use zeroize::Zeroizing;

use super::{Receiving, arrivals::Watched, holds::MARGIN_BLOCKS, new_invoices::RowFacts};
use crate::{
    bolt11::Draft,
    expiry::{Expired, expires_s},
    records::{invoice_message, parsed_invoice_message},
    texts,
};

const DEFAULT_EXPIRY: Duration = Duration::from_secs(3600);
/// A day. Most of it is time to settle.
const DEFAULT_HOLD_DELTA: u16 = 144;
/// Leaves nine blocks, about 90 minutes, between the payment and its cancellation.
const MIN_HOLD_DELTA: u16 = MIN_FINAL_CLTV_EXPIRY_DELTA + MARGIN_BLOCKS as u16 + 6;
/// Payers limit the delay of a whole route, most of them to two weeks.
const MAX_DELTA: u16 = 1008;
/// Payers are asked for this many more blocks than we need, because blocks may be found while they pay.
const BLOCKS_ON_THE_WAY: u16 = 3;
const MAX_METADATA_BYTES: usize = 512;
/// In all given hints together. More could exceed the length that payers parse.
const MAX_HINT_HOPS: usize = 20;

/// A hash that the caller has chosen. Until the invoice's row is durable, only this keeps a second request from using it.
struct ChosenHash<'a> {
    hash: PaymentHash,
    preimage: Option<PaymentPreimage>,
    /// Whether the database has a payment to us with this hash. It is read after the watch begins.
    has_row: bool,
    /// Declared before the turn, and so dropped first: only one caller may watch a hash at a time.
    watched: Watched<'a>,
    _turn: OwnedMutexGuard<()>,
}

impl Receiving {
    pub async fn create_invoice(self: &Arc<Self>, request: v1::CreateInvoiceRequest) -> Result<v1::Invoice, Error> {
        let key = key(&request)?;
        let (this, place) = (self.clone(), self.backlog.invoices.enter()?);
        let _turn = self.backlog.bursts.admit(|| self.calls.queue().has_traffic()).await;
        self.calls.must_run()?;
        let made = self.calls.once_with_lookup(key, move |lookup| async move {
            let (asked, chosen) = tokio::join!(lookup, this.reserve_chosen_hash(&request));
            match asked? {
                Asked::Before(payment_hash) => {
                    let expired = Expired::read(this.calls.reader()).await?;
                    invoice_message(this.inbound_row(payment_hash).await?, &expired)
                }
                Asked::Now(key) => this.new_invoice(request, chosen?, key, place).await,
            }
        });
        made.await
    }

    /// Returns `None` if the request leaves the hash to the node.
    async fn reserve_chosen_hash(&self, request: &v1::CreateInvoiceRequest) -> Result<Option<ChosenHash<'_>>, Error> {
        let given_hash = optional_hash("payment_hash", &request.payment_hash)?.map(PaymentHash);
        let preimage = optional_hash("preimage", &request.preimage)?.map(PaymentPreimage);
        if is_hold(request) && preimage.is_some() {
            return Err(Error::misuse(
                "preimage",
                "excludes hold and payment_hash: to hold a payment, give only its hash",
            ));
        }
        let Some(hash) = given_hash.or(preimage.map(PaymentHash::from)) else { return Ok(None) };
        let turn = self.beginning.take(&format!("invoice {hash}")).await;
        let watched = self.arrivals.watch(hash.0);
        let has_row = self.has_row(hash.0).await?;
        Ok(Some(ChosenHash { hash, preimage, has_row, watched, _turn: turn }))
    }

    /// Returns the invoice once it is durable.
    ///
    /// Its three steps cannot overlap. The signers note the amount of each hash that they sign, so they must not see one that
    /// is in use. And the row has their signature, which they give only when that note is durable (P4).
    async fn new_invoice(
        &self,
        request: v1::CreateInvoiceRequest,
        chosen: Option<ChosenHash<'_>>,
        key: Option<Key>,
        place: BacklogPermit,
    ) -> Result<v1::Invoice, Error> {
        self.calls.must_sign()?;
        // Some payers take 0 for "any amount", and others refuse it.
        let amount_msat = limits::optional_payable_msat("amount_msat", request.amount_msat)?;
        let expiry = limits::duration("expiry", request.expiry)?.unwrap_or(DEFAULT_EXPIRY);
        let expiry =
            u32::try_from(expiry.as_secs()).map_err(|_| Error::misuse("expiry", "must be at most 100 years"))?;
        if expiry == 0 {
            return Err(Error::misuse("expiry", "must be at least a second"));
        }
        let holds = is_hold(&request);
        let given_hash = chosen.as_ref().map(|chosen| chosen.hash);
        let preimage = chosen.as_ref().and_then(|chosen| chosen.preimage);
        texts::must_lack_nul("description", &request.description)?;
        let description_hash = optional_hash("description_hash", &request.description_hash)?;
        if description_hash.is_some() && !request.description.is_empty() {
            return Err(Error::misuse("description_hash", "excludes description: give only one of them"));
        }
        if let Some(chosen) = &chosen {
            self.must_be_unused(chosen).await?;
        }
        let label = parse::label(request.label)?;
        let metadata = hex::decode(&request.metadata).map_err(|_| Error::misuse("metadata", "must be hex"))?;
        if metadata.len() > MAX_METADATA_BYTES {
            return Err(Error::misuse(
                "metadata",
                format!("must be at most {MAX_METADATA_BYTES} bytes, is {}", metadata.len()),
            ));
        }
        let delta = final_delta(request.final_cltv_delta, holds)?;
        let mut hints = given_hints(&request.route_hints)?;
        let registered = match given_hash {
            Some(hash) => {
                self.manager.create_inbound_payment_for_hash(hash, amount_msat, expiry, delta).map(|s| (hash, s))
            }
            None => self.manager.create_inbound_payment(amount_msat, expiry, delta),
        };
        let (payment_hash, payment_secret) =
            registered.map_err(|()| Error::misuse("amount_msat", "exceeds 21 million bitcoin"))?;
        let sign = || {
            if !request.only_given_hints {
                let channels = self.backlog.channels.since(place.entered, || self.manager.list_channels());
                let burn_limit = &self.forwards.screening.burn_limit;
                let accepting =
                    channels.iter().filter(|it| !burn_limit.may_refuse(self.calls.queue(), it, amount_msat));
                hints.extend(route_hints(accepting, amount_msat, &self.router, self.keys.node_id()));
            }
            self.sign(Draft {
                network: self.network,
                payee: self.manager.get_our_node_id(),
                payment_hash,
                payment_secret,
                amount_msat,
                description: request.description,
                description_hash,
                created: since_epoch(),
                expiry: Duration::from_secs(expiry.into()),
                final_cltv_delta: delta.map_or(ASKED_CLTV_DELTA, |delta| delta + BLOCKS_ON_THE_WAY),
                metadata: metadata.clone(),
                hints,
            })
        };
        let sign_unless_forwarding = || match given_hash {
            Some(hash) => self.forwards.screening.unless_forwarding(&*self.manager, hash, sign).unwrap_or_else(|| {
                let why = format!("an HTLC with the hash {hash} is in flight: use another hash, or wait until it ends");
                Err(Error::AlreadyExists(why))
            }),
            None => sign(),
        };
        let payment_hash = payment_hash.0;
        let record = |locked: &CommitLock<'_>, invoice: &SignedRawBolt11Invoice| {
            // Somebody who knows the preimage may have paid the hash while the signer worked.
            if chosen.as_ref().is_some_and(|it| it.watched.has_ended() || self.claims.contains(locked, &payment_hash)) {
                return Err(exists(payment_hash));
            }
            if self.expiry.is_ahead(since_epoch().as_secs()) {
                return Err(Error::unavailable("the leader, whose clock was just set back"));
            }
            if holds && !self.holds.add(payment_hash, invoice.data.timestamp.as_unix_timestamp(), expiry.into()) {
                return Err(exists(payment_hash));
            }
            self.expiry.created(locked, expires_s(invoice));
            self.arrivals.new_invoices.expect(locked, payment_hash);
            let row =
                PaymentChange::of_hash(payment_hash, Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Pending);
            let written = self.calls.queue().written_rows.request(payment_hash, row.direction, row.status);
            self.calls.queue().stateless_effect(Effect::Payment(PaymentChange {
                amount_msat,
                invoice: Some(invoice.to_string()),
                label,
                metadata: (!metadata.is_empty()).then(|| metadata.clone()),
                sealed_preimage: preimage.map(|preimage| self.toggle_seal(&payment_hash, preimage.0)),
                ..row
            }));
            if let Some(key) = key {
                self.calls.queue().stateless_effect(key.stands_for(KeyKind::Invoice, payment_hash));
            }
            // Under the mutex, or the commit may have begun, and this would wait for another one.
            Ok((self.calls.committed(), written))
        };
        let sign_and_record = || {
            let invoice = sign_unless_forwarding()?;
            let recorded = self.calls.queue().with_state(|locked| record(locked, &invoice))?;
            Ok::<_, Error>((invoice, recorded))
        };
        let (invoice, (committed, written)) = place.block(sign_and_record).await?;
        committed.await?;
        let row = match written.take() {
            Some(row) => row,
            None => self.inbound_row(payment_hash).await?,
        };
        self.arrivals.new_invoices.stored(&payment_hash, RowFacts::expiring(&row, Some(expires_s(&invoice))));
        Ok(parsed_invoice_message(row, &invoice, &Expired::default()))
    }

    /// Encrypts or decrypts the preimage of a hash. Otherwise, a reader of the database who is on the payment's route
    /// could take the payment.
    pub fn toggle_seal(&self, hash: &[u8; 32], preimage: [u8; 32]) -> [u8; 32] {
        let mut engine = HmacEngine::<sha256::Hash>::new(&Zeroizing::new(self.keys.get_receive_auth_key().0)[..]);
        engine.input(b"holdfast sealed preimage");
        engine.input(hash);
        let pad = Hmac::from_engine(engine).to_byte_array();
        std::array::from_fn(|at| preimage[at] ^ pad[at])
    }

    /// The preimage that the creator of the row's invoice has chosen.
    pub(crate) fn chosen_preimage(&self, row: &PaymentRow) -> Option<PaymentPreimage> {
        self.unseal(&row.payment_id, row.sealed_preimage?)
    }

    /// Decrypts a preimage. Returns `None` unless it has this hash.
    pub(super) fn unseal(&self, hash: &[u8; 32], sealed: [u8; 32]) -> Option<PaymentPreimage> {
        let preimage = PaymentPreimage(self.toggle_seal(hash, sealed));
        (PaymentHash::from(preimage).0 == *hash).then_some(preimage)
    }

    pub async fn reveal_preimage(
        &self,
        request: v1::RevealPreimageRequest,
    ) -> Result<v1::RevealPreimageResponse, Error> {
        let hash = parse::hash("payment_hash", &request.payment_hash)?;
        let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
        let row = row.filter(|row| row.status == PaymentStatus::Pending && !self.holds.contains(&hash));
        let preimage = row.and_then(|row| self.preimage_of(&row));
        Ok(v1::RevealPreimageResponse { preimage: preimage.map(|it| hex::encode(it.0)).unwrap_or_default() })
    }

    /// Returns the preimage of the row's invoice, unless only its creator has it.
    pub(super) fn preimage_of(&self, row: &PaymentRow) -> Option<PaymentPreimage> {
        self.chosen_preimage(row).or_else(|| {
            let invoice: SignedRawBolt11Invoice = row.invoice.as_ref()?.parse().ok()?;
            self.manager.get_payment_preimage(PaymentHash(row.payment_id), *invoice.payment_secret()?).ok()
        })
    }

    async fn must_be_unused(&self, chosen: &ChosenHash<'_>) -> Result<(), Error> {
        let payment_hash = chosen.hash.0;
        self.find_lost_deposit(payment_hash).await?.must_be_decided()?;
        // After a loss of commits, that search may have just restored the row.
        if chosen.has_row || (self.restore.loss_accepted_ms().is_some() && self.has_row(payment_hash).await?) {
            return Err(exists(payment_hash));
        }
        self.imported.must_not_contain(payment_hash, Direction::Inbound).await
    }

    async fn has_row(&self, payment_hash: [u8; 32]) -> Result<bool, Error> {
        Ok(self.calls.reader().payment_in(payment_hash, Direction::Inbound).await?.is_some())
    }

    /// Blocks while the signer is unavailable. The signer has verified the signature that it returns.
    fn sign(&self, draft: Draft) -> Result<SignedRawBolt11Invoice, Error> {
        let raw = draft.build().map_err(|error| match error {
            CreationError::DescriptionTooLong => Error::misuse("description", error.to_string()),
            _ => Error::refused(Rule::Invoice, error.to_string()),
        })?;
        let signature = self.keys.invoice_signature(&raw);
        raw.sign(|_| signature).map_err(|refusal| self.not_signed(refusal))
    }

    /// An operator may have paused the signer a moment ago.
    fn not_signed(&self, refusal: Error) -> Error {
        match self.keys.paused_by() {
            Ok(Some(by)) => calls::paused(&by),
            _ => refusal,
        }
    }
}

/// An idempotency key covers everything in the request but the label.
fn key(request: &v1::CreateInvoiceRequest) -> Result<Option<Key>, Error> {
    let invoice = v1::CreateInvoiceRequest { label: String::new(), idempotency_key: String::new(), ..request.clone() };
    Key::parse(&request.idempotency_key, &[b"invoice", &invoice.encode_to_vec()])
}

/// Without its preimage, the node can only hold a payment.
fn is_hold(request: &v1::CreateInvoiceRequest) -> bool {
    request.hold || !request.payment_hash.is_empty()
}

fn given_hints(hints: &[v1::RouteHint]) -> Result<Vec<RouteHint>, Error> {
    let lengths = || hints.iter().map(|hint| hint.hops.len());
    if lengths().any(|hops| !(1..=12).contains(&hops)) || lengths().sum::<usize>() > MAX_HINT_HOPS {
        let why = format!("must have 1 to 12 hops each, and at most {MAX_HINT_HOPS} in all");
        return Err(Error::misuse("route_hints", why));
    }
    hints.iter().map(|hint| hint.hops.iter().map(parse_hop).collect::<Result<_, _>>().map(RouteHint)).collect()
}

fn optional_hash(field: &str, hex: &str) -> Result<Option<[u8; 32]>, Error> {
    (!hex.is_empty()).then(|| parse::hash(field, hex)).transpose()
}

fn exists(payment_hash: [u8; 32]) -> Error {
    Error::AlreadyExists(format!("an invoice has the payment hash {} already", hex::encode(payment_hash)))
}

/// How many blocks the last hop must leave us, in the form that LDK expects.
fn final_delta(asked: Option<i32>, holds: bool) -> Result<Option<u16>, Error> {
    let min = if holds { MIN_HOLD_DELTA } else { MIN_FINAL_CLTV_EXPIRY_DELTA };
    match asked {
        None => Ok(holds.then_some(DEFAULT_HOLD_DELTA)),
        Some(delta) => {
            let delta = limits::within("final_cltv_delta", delta, min.into()..=MAX_DELTA.into())?;
            // It is at most MAX_DELTA.
            Ok(u16::try_from(delta).ok())
        }
    }
}
