//! LDK's traits for the node's keys: identity, randomness, destinations, and the channels' signers.

mod orders;
mod proofs;
pub(crate) mod refused;

use std::{
    iter,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use bitcoin::{
    Block, Psbt, ScriptBuf, Transaction, TxOut, Witness,
    absolute::LockTime,
    consensus::Decodable,
    hashes::{Hash, sha256},
    secp256k1::{
        All, PublicKey, Scalar, Secp256k1,
        ecdh::SharedSecret,
        ecdsa::{RecoverableSignature, RecoveryId, Signature},
        schnorr,
    },
};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentNumber, made_after_losses, parameters_to_ldk, parse, spendable_to_wire},
    rule::Rule,
    signer::v1::{self, sign_gossip_request::Message as Gossip},
    signers::ECDHS_AT_ONCE,
    tls::Credentials,
};
use lightning::{
    ln::{
        chan_utils::ChannelTransactionParameters,
        inbound_payment::ExpandedKey,
        msgs::{UnsignedChannelUpdate, UnsignedGossipMessage},
        script::ShutdownScript,
    },
    offers::invoice::UnsignedBolt12Invoice,
    sign::{
        EntropySource, NodeSigner, OutputSpender, PeerStorageKey, ReceiveAuthKey, Recipient, SignerProvider,
        SpendableOutputDescriptor,
    },
    util::ser::Writeable,
};
use lightning_invoice::RawBolt11Invoice;
use zeroize::Zeroizing;

use crate::{
    ahead::Ahead,
    channel::RemoteChannelSigner,
    grpc::Grpc,
    metrics::Metrics,
    session::{ClientConfig, Options, Session, not_ours, off_the_workers},
    steps::Steps,
    transport::Transport,
    wire::{block_without_witnesses, psbt_for_signer, signature, without_witnesses},
};

/// A node's keys, which are held by a remote signer. Cheap to clone.
#[derive(Clone)]
pub struct RemoteKeys(Arc<Inner>);

struct Inner {
    session: Arc<Session>,
    info: v1::GetNodeInfoResponse,
    node_id: PublicKey,
    /// The secrets that LDK needs itself. They are zeroised when dropped, but LDK's copies are not.
    secrets: v1::GetReplicaSecretsResponse,
    destination_script: ScriptBuf,
    shutdown_script: ShutdownScript,
    destinations: Destinations,
    steps: Arc<Steps>,
    secrets_ahead: Arc<Ahead<PublicKey, Zeroizing<[u8; 32]>>>,
    policies_ahead: Arc<Ahead<sha256::Hash, Signature>>,
}

/// Where funds go when a channel closes.
#[derive(Clone)]
pub enum Destinations {
    /// To the scripts that LDK's `KeysManager` would use. The signer has their keys, and `spend_spendable_outputs`
    /// spends them.
    Signer,
    /// To a wallet. The signer must know the wallet's scripts as ours.
    Source(Arc<dyn DestinationSource>),
}

/// A wallet that gives out scripts. After an `Err`, LDK does not open or close the channel.
#[allow(clippy::result_unit_err)] // LDK's traits have no other error.
pub trait DestinationSource: Send + Sync {
    fn destination_script(&self, channel_keys_id: [u8; 32]) -> Result<ScriptBuf, ()>;
    fn shutdown_script(&self) -> Result<ShutdownScript, ()>;
}

impl<D: DestinationSource + 'static> From<Arc<D>> for Destinations {
    fn from(source: Arc<D>) -> Self {
        Self::Source(source)
    }
}

impl From<Arc<dyn DestinationSource>> for Destinations {
    fn from(source: Arc<dyn DestinationSource>) -> Self {
        Self::Source(source)
    }
}

impl RemoteKeys {
    /// Connects to the first signer that answers, and fetches the node's public data. `term` is the leader's term,
    /// which must have been announced. Blocks until the config's deadline at most.
    pub fn connect(
        config: ClientConfig,
        credentials: Credentials,
        term: u64,
        destinations: impl Into<Destinations>,
    ) -> Result<Self, Error> {
        let grpc = Grpc::new(&config.endpoints, &credentials)?;
        Self::over(Arc::new(grpc), config.options(), term, destinations)
    }

    /// Like [`Self::connect`], over an existing transport: one that a standby kept open, or a test's.
    pub fn over(
        transport: Arc<dyn Transport>,
        options: Options,
        term: u64,
        destinations: impl Into<Destinations>,
    ) -> Result<Self, Error> {
        let session = Session::new(transport, options, term);
        let info = session.attempt("get_node_info", |signer| signer.get_node_info(v1::GetNodeInfoRequest {}))?;
        let request = v1::GetReplicaSecretsRequest { term };
        let secrets = session.attempt("get_replica_secrets", |signer| signer.get_replica_secrets(request))?;
        let inner = Inner::new(session, info, secrets, destinations.into()).map_err(not_ours)?;
        Ok(Self(Arc::new(inner)))
    }

    pub fn node_id(&self) -> PublicKey {
        self.0.node_id
    }

    /// The signer's description of itself when we connected.
    pub fn info(&self) -> &v1::GetNodeInfoResponse {
        &self.0.info
    }

    /// Asks the signer to describe itself again. Blocks, and fails if no signer answers.
    pub fn current_info(&self) -> Result<v1::GetNodeInfoResponse, Error> {
        self.attempt("get_node_info", |signer| signer.get_node_info(v1::GetNodeInfoRequest {}))
    }

    /// Returns the scripts, other than the node's own, that the signer allows cooperative closes to pay to. Blocks: it
    /// asks the signer each time, because its configuration can change.
    pub fn close_destinations(&self) -> Result<Vec<ScriptBuf>, Error> {
        let ask = |signer: &dyn Transport| signer.get_node_info(v1::GetNodeInfoRequest {});
        let info = self.attempt("get_node_info", ask)?;
        Ok(info.close_destinations.into_iter().map(ScriptBuf::from_bytes).collect())
    }

    /// Returns whether the signer has, since the last check, refused a call that it may permit later: an operator has
    /// paused signing, has to repair the guard, or may allow the payment. `ChannelManager::signer_unblocked` repeats
    /// such calls.
    pub fn take_deferred(&self) -> bool {
        self.0.session.deferred.send_replace(false)
    }

    /// Waits until [`Self::take_deferred`] would return true.
    pub async fn until_deferred(&self) {
        let mut deferred = self.0.session.deferred.subscribe();
        // Cannot fail: the session has the sender.
        let _ = deferred.wait_for(|is_deferred| *is_deferred).await;
    }

    /// Sets whether LDK has seen blocks that the signer has not. Until the signer has them, it defers payments instead
    /// of refusing them.
    pub fn set_blocks_pending(&self, pending: bool) {
        self.0.session.blocks_pending.store(pending, Ordering::Relaxed);
    }

    /// The bound on a day's loss, and its use. Blocks until it answers.
    pub fn loss(&self) -> v1::Loss {
        let info = self.0.session.demand("get_node_info", |signer| signer.get_node_info(v1::GetNodeInfoRequest {}));
        info.loss.unwrap_or_default()
    }

    /// Like [`Self::loss`], but fails if no signer answers.
    pub fn try_loss(&self) -> Result<v1::Loss, Error> {
        Ok(self.current_info()?.loss.unwrap_or_default())
    }

    /// Returns the operator who has paused signing, if somebody has. Blocks.
    pub fn paused_by(&self) -> Result<Option<String>, Error> {
        let ask = |signer: &dyn Transport| signer.get_node_info(v1::GetNodeInfoRequest {});
        let info = self.attempt("get_node_info", ask)?;
        Ok(Some(info.paused_by).filter(|by| !by.is_empty()))
    }

    /// Like LDK's `sign_invoice`, but says why the signer has refused. Blocks.
    pub fn invoice_signature(&self, invoice: &RawBolt11Invoice) -> Result<RecoverableSignature, Error> {
        let signature = |bytes: &[u8], recovery_id| {
            RecoveryId::from_i32(recovery_id)
                .and_then(|id| RecoverableSignature::from_compact(bytes, id))
                .map_err(|e| Error::Internal(format!("the invoice's signature: {e}")))
        };
        let (session, text) = (&self.0.session, invoice.clone().sign(|_| signature(&[0; 64], 0))?.to_string());
        let request = v1::SignInvoiceRequest { term: session.term, invoice: text };
        let signed = session.decide("sign_invoice", |signer| {
            let answer = signer.sign_invoice(request.clone())?;
            signature(&answer.signature, i32::try_from(answer.recovery_id).unwrap_or(-1))
        });
        signed.inspect_err(|error| {
            session.refusal("sign_invoice", error.clone(), || false);
        })
    }

    /// Lets calls about commitments share their round trips. For a program that stores the signer's [facts](Steps::facts)
    /// with every batch of LDK's state: `stored` is what it stored last, and empty at first. Call this before LDK uses these
    /// keys. Blocks until the signer knows the stored facts.
    pub fn share_trips(&self, stored: &[u8]) -> Result<Arc<Steps>, Error> {
        self.0.steps.defer(stored)?;
        Ok(self.0.steps.clone())
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.session.metrics
    }

    /// Signs those inputs of the PSBT that belong to the wallet. Blocks. The transactions of the coins come back
    /// without their witnesses.
    pub fn sign_wallet_psbt(&self, psbt: &Psbt) -> Result<Psbt, Error> {
        let request = v1::SignWalletPsbtRequest { term: self.0.session.term, psbt: psbt_for_signer(psbt)? };
        self.attempt("sign_wallet_psbt", |signer| {
            let answer = signer.sign_wallet_psbt(request.clone())?;
            let signed = Psbt::deserialize(&answer.psbt).map_err(|e| Error::Internal(format!("signed PSBT: {e}")))?;
            if signed.unsigned_tx != psbt.unsigned_tx {
                return Err(Error::Internal("the signed PSBT is of another transaction".into()));
            }
            Ok(signed)
        })
    }

    /// Shows the signer blocks, the first of which has this height. Returns the newest block that the signer knows, and
    /// also those before if `blocks` is empty. The last ones may lack their transactions, as `ConnectBlocksRequest` says.
    /// Blocks for a single attempt only, because newer blocks may come while no signer answers.
    pub fn connect_blocks(&self, height: u32, blocks: &[Block]) -> Result<v1::ConnectBlocksResponse, Error> {
        const CALL: &str = "connect_blocks";
        let Session { term, metrics, .. } = &*self.0.session;
        let blocks = blocks.iter().map(block_without_witnesses).collect();
        let request = v1::ConnectBlocksRequest { term: *term, height, blocks };
        let started = Instant::now();
        let answer = off_the_workers(|| self.0.session.transport().connect_blocks(request));
        metrics.answered(CALL, started.elapsed());
        if let Err(Error::Refused { rule, .. }) = &answer {
            metrics.refused(CALL, rule.name());
        }
        answer
    }

    /// Asks the signer to approve spending before a payment begins. Blocks. `order` is an operator's signed order, if
    /// any, and `what` describes the spending. For a payment to a BOLT 12 offer, `invoice` is the payee's invoice.
    pub fn approve(
        &self,
        order: Option<v1::SignedOrder>,
        what: Option<v1::approve_request::What>,
        invoice: Vec<u8>,
    ) -> Result<(), Error> {
        self.approve_part(order, what, invoice, 0, None)
    }

    /// Like [`Self::approve`], but a payment's order does not reserve `spare_msat` of it until you ask again with less.
    /// The signers keep the note in their journal, and [`Self::payments_since`] returns it.
    pub fn approve_part(
        &self,
        order: Option<v1::SignedOrder>,
        what: Option<v1::approve_request::What>,
        invoice: Vec<u8>,
        spare_msat: u64,
        note: Option<v1::PaymentNote>,
    ) -> Result<(), Error> {
        let request = v1::ApproveRequest { term: self.0.session.term, order, what, invoice, spare_msat, note };
        match self.attempt("approve", |signer| signer.approve(request.clone())) {
            // This replica was revoked. An error would fail a payment that the next leader can make.
            Err(Error::Refused { rule: Rule::Identity, why }) => {
                self.0.session.end(crate::Fatal::Refused { call: "approve", why: format!("rule identity: {why}") })
            }
            answer => answer.map(drop),
        }
    }

    /// Returns the receipts for payments to us. Blocks.
    pub fn receipts(&self, payment_hashes: &[[u8; 32]]) -> Result<v1::SignReceiptsResponse, Error> {
        // The revocation that makes a payment ours may still wait here.
        self.0.steps.tell_all();
        let payment_hashes = payment_hashes.iter().map(|hash| hash.to_vec()).collect();
        let request = v1::SignReceiptsRequest { term: self.0.session.term, payment_hashes };
        self.attempt("sign_receipts", |signer| signer.sign_receipts(request.clone()))
    }

    /// Returns the newest block that the signers have checked, with their signature. Blocks.
    pub fn sign_tip(&self) -> Result<v1::SignTipResponse, Error> {
        let term = self.0.session.term;
        self.attempt("sign_tip", |signer| signer.sign_tip(v1::SignTipRequest { term }))
    }

    /// Returns the signers' confirmation that another wallet may fund these outputs, or cancels it. Blocks.
    pub fn confirm_funding(
        &self,
        funding_id: [u8; 16],
        transaction: &bitcoin::Transaction,
        outputs: Vec<u32>,
        cancel: bool,
    ) -> Result<Vec<u8>, Error> {
        // The peers' signatures may still wait here.
        self.0.steps.tell_all();
        let (funding_id, transaction) = (funding_id.to_vec(), bitcoin::consensus::serialize(transaction));
        let request = v1::ConfirmFundingRequest { term: self.0.session.term, funding_id, transaction, outputs, cancel };
        Ok(self.attempt("confirm_funding", |signer| signer.confirm_funding(request.clone()))?.signature)
    }

    /// Like [`Self::close_destinations`], for the descriptor of a cold wallet. Empty if there is none.
    pub fn cold_descriptor(&self) -> Result<String, Error> {
        Ok(self.attempt("get_node_info", |signer| signer.get_node_info(v1::GetNodeInfoRequest {}))?.cold_descriptor)
    }

    /// Like LDK's `sign_message`, with an operator's order for it. Blocks.
    pub fn message_signature(&self, message: Vec<u8>, order: Option<v1::SignedOrder>) -> Result<String, Error> {
        let request = v1::SignMessageRequest { term: self.0.session.term, message, order };
        Ok(self.attempt("sign_message", |signer| signer.sign_message(request.clone()))?.signature)
    }

    /// Returns the guard's record of a channel. Blocks.
    pub fn channel_state(&self, channel_keys_id: [u8; 32]) -> Result<v1::GetChannelStateResponse, Error> {
        self.state_with_more(channel_keys_id, &[])
    }

    fn state_with_more(&self, first: [u8; 32], more: &[[u8; 32]]) -> Result<v1::GetChannelStateResponse, Error> {
        let more_keys_ids = more.iter().map(|id| id.to_vec()).collect();
        let request =
            v1::GetChannelStateRequest { channel_keys_id: first.to_vec(), with_parameters: false, more_keys_ids };
        let answer = self.attempt("get_channel_state", |signer| signer.get_channel_state(request.clone()))?;
        for (keys_id, state) in more.iter().zip(&answer.more).chain([(&first, &answer)]) {
            // LDK compares it with what the peer says when it resumes the channel.
            if let (Some(revoked), Some(point)) = (state.holder_revoked, &state.holder_revoked_point) {
                let number = CommitmentNumber::new("holder_revoked", revoked).map_err(not_ours)?;
                let point = parse::public_key("holder_revoked_point", point).map_err(not_ours)?;
                self.0.steps.channels.of(*keys_id).keep_points(number, &[point]);
            }
        }
        Ok(answer)
    }

    /// Like [`Self::channel_state`], with the channel's parameters and our newest commitment.
    pub fn whole_record(&self, channel_keys_id: [u8; 32]) -> Result<v1::GetChannelStateResponse, Error> {
        let request = v1::GetChannelStateRequest {
            channel_keys_id: channel_keys_id.to_vec(),
            with_parameters: true,
            more_keys_ids: vec![],
        };
        self.attempt("get_channel_state", |signer| signer.get_channel_state(request.clone()))
    }

    /// Returns the parameters of a channel's funding outputs, as the guard recorded them. Empty if it has no record.
    /// Blocks.
    pub fn recorded_parameters(&self, channel_keys_id: [u8; 32]) -> Result<Vec<ChannelTransactionParameters>, Error> {
        let state = self.whole_record(channel_keys_id)?;
        let funding = |of: &v1::RegisteredFunding| {
            let outpoint = parse::outpoint("outpoint", parse::required("outpoint", &of.outpoint)?)?;
            parameters_to_ldk("parameters", parse::required("parameters", &of.parameters)?, outpoint)
        };
        state.fundings.iter().map(funding).collect::<Result<_, _>>().map_err(not_ours)
    }

    /// Fetches the shared secrets that LDK will need soon, for the onions of HTLCs that just arrived. Does not block.
    /// Points that you pass together share their calls to the signer.
    pub fn prefetch_ecdh(&self, points: impl IntoIterator<Item = PublicKey>) {
        // A token is slow, but serves separate calls at the same time.
        let at_once = if self.0.info.identity_in_token { 1 } else { ECDHS_AT_ONCE };
        let mut wanted =
            points.into_iter().fuse().filter_map(|point| Some((point, self.0.secrets_ahead.promise(point)?)));
        loop {
            let (points, promises): (Vec<_>, Vec<_>) = wanted.by_ref().take(at_once).unzip();
            let [first, more @ ..] = points.as_slice() else { return };
            let more_points = more.iter().map(|point| point.serialize().to_vec()).collect();
            let request = v1::EcdhRequest { more_points, ..self.ecdh_request(first, None) };
            let keep = move |answer: Result<v1::EcdhResponse, Error>| {
                let Ok(answer) = answer else { return };
                for (promise, secret) in
                    promises.into_iter().zip(iter::once(answer.shared_secret).chain(answer.more_secrets))
                {
                    promise.keep(shared_secret(secret).ok());
                }
            };
            self.0.session.transport().ecdh_ahead(request, Box::new(keep));
        }
    }

    /// Whether [`Self::prefetch_ecdh`] has brought this secret. Blocks for at most `patience`.
    pub fn has_ecdh(&self, point: &PublicKey, patience: std::time::Duration) -> bool {
        self.0.secrets_ahead.arrives(point, patience)
    }

    /// Fetches the signature of a channel's policy. Does not block: [`Self::channel_update_signature`] waits for it.
    pub fn prefetch_channel_update(&self, update: &UnsignedChannelUpdate) {
        let Some(promise) = self.0.policies_ahead.promise(digest(update)) else { return };
        let keep = move |answer: Result<v1::SignatureResponse, Error>| promise.keep(answer.and_then(signature).ok());
        self.0.session.transport().sign_gossip_ahead(self.channel_update_request(update), Box::new(keep));
    }

    /// Returns the signature of a channel's policy. Blocks until the signer has answered.
    pub fn channel_update_signature(&self, update: &UnsignedChannelUpdate) -> Signature {
        if let Some(signature) = self.0.policies_ahead.get(&digest(update)) {
            return signature;
        }
        let request = self.channel_update_request(update);
        self.0.session.demand("sign_gossip", |signer| signature(signer.sign_gossip(request.clone())?))
    }

    fn channel_update_request(&self, update: &UnsignedChannelUpdate) -> v1::SignGossipRequest {
        v1::SignGossipRequest { term: self.0.session.term, message: Some(Gossip::ChannelUpdate(update.encode())) }
    }

    /// Makes a call that LDK did not ask for. The caller handles failures, except that our term has ended.
    fn attempt<T>(&self, call: &'static str, attempt: impl Fn(&dyn Transport) -> Result<T, Error>) -> Result<T, Error> {
        match self.0.session.attempt(call, attempt) {
            Err(Error::StaleTerm { newest }) => self.0.session.end(crate::Fatal::StaleTerm { newest }),
            other => other,
        }
    }

    fn ecdh_request(&self, point: &PublicKey, tweak: Option<&Scalar>) -> v1::EcdhRequest {
        v1::EcdhRequest {
            term: self.0.session.term,
            point: point.serialize().to_vec(),
            tweak: tweak.map(|tweak| tweak.to_be_bytes().to_vec()),
            more_points: vec![],
        }
    }
}

impl Inner {
    fn new(
        session: Session,
        info: v1::GetNodeInfoResponse,
        secrets: v1::GetReplicaSecretsResponse,
        destinations: Destinations,
    ) -> Result<Self, Error> {
        for (field, key) in [
            ("inbound_payment_key", &secrets.inbound_payment_key),
            ("peer_storage_key", &secrets.peer_storage_key),
            ("receive_auth_key", &secrets.receive_auth_key),
        ] {
            if key.len() != 32 {
                return Err(Error::misuse(field, format!("must be 32 bytes, is {}", key.len())));
            }
        }
        let shutdown = parse::script("shutdown_script", &info.shutdown_script)?;
        let session = Arc::new(session);
        Ok(Self {
            node_id: parse::public_key("node_id", &info.node_id)?,
            secrets,
            destination_script: parse::script("destination_script", &info.destination_script)?,
            shutdown_script: ShutdownScript::try_from(shutdown)
                .map_err(|_| Error::misuse("shutdown_script", "is not one of BOLT 2's forms"))?,
            destinations,
            steps: Arc::new(Steps::new(session.clone())),
            secrets_ahead: Arc::default(),
            policies_ahead: Arc::default(),
            info,
            session,
        })
    }
}

fn digest(update: &UnsignedChannelUpdate) -> sha256::Hash {
    sha256::Hash::hash(&update.encode())
}

fn key(bytes: &[u8]) -> [u8; 32] {
    bytes.try_into().expect("`Inner::new` checked the length")
}

pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    // Linux's getrandom cannot fail after boot. Without randomness we must not continue.
    getrandom::fill(&mut bytes).expect("the kernel has randomness");
    bytes
}

impl EntropySource for RemoteKeys {
    fn get_secure_random_bytes(&self) -> [u8; 32] {
        random_bytes()
    }
}

impl NodeSigner for RemoteKeys {
    fn get_expanded_key(&self) -> ExpandedKey {
        ExpandedKey::new(key(&self.0.secrets.inbound_payment_key))
    }

    fn get_peer_storage_key(&self) -> PeerStorageKey {
        PeerStorageKey { inner: key(&self.0.secrets.peer_storage_key) }
    }

    fn get_receive_auth_key(&self) -> ReceiveAuthKey {
        ReceiveAuthKey(key(&self.0.secrets.receive_auth_key))
    }

    fn get_node_id(&self, recipient: Recipient) -> Result<PublicKey, ()> {
        ours(recipient)?;
        Ok(self.0.node_id)
    }

    /// Never returns `Err` for a refusal, because LDK panics on one while it peels onions.
    fn ecdh(&self, recipient: Recipient, other_key: &PublicKey, tweak: Option<&Scalar>) -> Result<SharedSecret, ()> {
        ours(recipient)?;
        if tweak.is_none()
            && let Some(secret) = self.0.secrets_ahead.get(other_key)
        {
            self.metrics().ecdh_was_ahead();
            return Ok(SharedSecret::from_bytes(*secret));
        }
        let request = self.ecdh_request(other_key, tweak);
        let secret = self.0.session.demand("ecdh", |signer| shared_secret(signer.ecdh(request.clone())?.shared_secret));
        Ok(SharedSecret::from_bytes(*secret))
    }

    fn sign_invoice(&self, invoice: &RawBolt11Invoice, recipient: Recipient) -> Result<RecoverableSignature, ()> {
        ours(recipient)?;
        self.invoice_signature(invoice).map_err(|_| ())
    }

    /// Always refuses, because it would need a Schnorr signature with the node's key, which HSMs cannot make. LDK's own
    /// offers use derived keys and do not call this.
    fn sign_bolt12_invoice(&self, _invoice: &UnsignedBolt12Invoice) -> Result<schnorr::Signature, ()> {
        tracing::error!("refused to sign a BOLT 12 invoice with the node's key: make offers with derived keys");
        Err(())
    }

    fn sign_gossip_message(&self, message: UnsignedGossipMessage) -> Result<Signature, ()> {
        let message = match &message {
            // LDK panics on an Err here.
            UnsignedGossipMessage::ChannelUpdate(of) => return Ok(self.channel_update_signature(of)),
            UnsignedGossipMessage::ChannelAnnouncement(of) => Gossip::ChannelAnnouncement(of.encode()),
            UnsignedGossipMessage::NodeAnnouncement(of) => Gossip::NodeAnnouncement(of.encode()),
        };
        let request = v1::SignGossipRequest { term: self.0.session.term, message: Some(message) };
        let sign = |signer: &dyn Transport| signature(signer.sign_gossip(request.clone())?);
        self.0.session.ask("sign_gossip", sign).map_err(|_| ())
    }

    fn sign_message(&self, message: &[u8]) -> Result<String, ()> {
        let request = v1::SignMessageRequest { term: self.0.session.term, message: message.to_vec(), order: None };
        let signed = self.0.session.ask("sign_message", |signer| signer.sign_message(request.clone()));
        signed.map(|answer| answer.signature).map_err(|_| ())
    }
}

impl SignerProvider for RemoteKeys {
    type EcdsaSigner = RemoteChannelSigner;

    /// Random ids need no counter that survives restarts. The signer refuses an id that was used before.
    fn generate_channel_keys_id(&self, _inbound: bool, _user_channel_id: u128) -> [u8; 32] {
        made_after_losses(crate::slots::marked(self.get_secure_random_bytes()), self.0.info.accepted_losses)
    }

    /// Returns a handle. It calls the signer only when LDK uses it.
    fn derive_channel_signer(&self, channel_keys_id: [u8; 32]) -> RemoteChannelSigner {
        RemoteChannelSigner::new(self.0.session.clone(), self.0.steps.clone(), channel_keys_id)
    }

    fn get_destination_script(&self, channel_keys_id: [u8; 32]) -> Result<ScriptBuf, ()> {
        match &self.0.destinations {
            Destinations::Signer => Ok(self.0.destination_script.clone()),
            Destinations::Source(source) => source.destination_script(channel_keys_id),
        }
    }

    fn get_shutdown_scriptpubkey(&self) -> Result<ShutdownScript, ()> {
        match &self.0.destinations {
            Destinations::Signer => Ok(self.0.shutdown_script.clone()),
            Destinations::Source(source) => source.shutdown_script(),
        }
    }
}

impl OutputSpender for RemoteKeys {
    fn spend_spendable_outputs(
        &self,
        descriptors: &[&SpendableOutputDescriptor],
        outputs: Vec<TxOut>,
        change_destination_script: ScriptBuf,
        feerate_sat_per_1000_weight: u32,
        locktime: Option<LockTime>,
        secp: &Secp256k1<All>,
    ) -> Result<Transaction, ()> {
        let (psbt, _) = SpendableOutputDescriptor::create_spendable_outputs_psbt(
            secp,
            descriptors,
            outputs,
            change_destination_script,
            feerate_sat_per_1000_weight,
            locktime,
        )?;
        let mut transaction = psbt.unsigned_tx;
        let spent = descriptors.iter().map(|descriptor| spendable_to_wire(descriptor)).collect::<Result<Vec<_>, _>>();
        let request = v1::SignSpendableOutputsRequest {
            term: self.0.session.term,
            outputs: spent.map_err(|error| tracing::error!(%error, "cannot sweep an output"))?,
            transaction: without_witnesses(&transaction),
        };
        let witnesses = self.0.session.ask("sign_spendable_outputs", |signer| {
            let answer = signer.sign_spendable_outputs(request.clone())?;
            if answer.witnesses.len() != descriptors.len() {
                return Err(Error::Internal("the sweep's witnesses do not match its inputs in number".into()));
            }
            let witness = |bytes: &Vec<u8>| {
                Witness::consensus_decode(&mut bytes.as_slice())
                    .map_err(|e| Error::Internal(format!("a sweep's witness: {e}")))
            };
            answer.witnesses.iter().map(witness).collect::<Result<Vec<_>, _>>()
        });
        // The inputs of LDK's PSBT have the order of the descriptors.
        for (input, witness) in transaction.input.iter_mut().zip(witnesses.map_err(|_| ())?) {
            input.witness = witness;
        }
        Ok(transaction)
    }
}

/// Refuses phantom nodes, which we do not support.
fn ours(recipient: Recipient) -> Result<(), ()> {
    match recipient {
        Recipient::Node => Ok(()),
        Recipient::PhantomNode => Err(()),
    }
}

fn shared_secret(bytes: Vec<u8>) -> Result<Zeroizing<[u8; 32]>, Error> {
    let bytes = Zeroizing::new(bytes);
    parse::array("shared_secret", &bytes).map(Zeroizing::new).map_err(not_ours)
}
