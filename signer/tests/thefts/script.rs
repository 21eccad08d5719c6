//! The language of the thefts: a signer on the network, and a thief who holds its replica and all of its peers.
//!
//! The thief opens channels, and asks for commitments by saying how their [`Terms`] change.

use std::{sync::Arc, time::Duration};

use bitcoin::{
    Amount, CompressedPublicKey, Network, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Txid,
    consensus::serialize,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    identity::Role,
    lightning::parameters_to_wire,
    pki,
    signer::v1::{self, signer_client::SignerClient},
    signers::{pass_amount, pass_id},
    tls::{self, Credentials},
};
use holdfast_signer::{
    custody::SeedOnly,
    guard::{EmbeddedStore, GuardStore},
    keys::NodeKeys,
    rules::{RulesConfig, ledger::Side},
    service::{SignerCore, serve},
};
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    runtime::{Builder, Runtime},
};
use tonic::{Response, Status, transport::Channel as Connection};
use zeroize::Zeroizing;

pub use super::channel::Terms;
use super::{
    chain::{Miner, spend},
    channel::{Channel, nth},
    shared::Shared,
};

pub type Client = SignerClient<Connection>;

/// The signer's seed. The thief does not know it, but the tests need the points and scripts that it would return.
pub const SEED: [u8; 32] = [1; 32];

/// Returns rules whose bound and places are out of a test's reach, so that another rule has to stop the thief.
pub fn roomy_rules() -> RulesConfig {
    RulesConfig {
        max_daily_loss_sat: Some(1000 * 100_000_000),
        daily_repayments_sat: Some(1000 * 100_000_000),
        channel_places: Some(10_000),
        ..RulesConfig::default()
    }
}

/// The height of the chain at first.
pub const HEIGHT: u32 = 1000;
/// When outgoing HTLCs expire, and when incoming ones do, as an honest node would have it.
pub const OUT: u32 = HEIGHT + 500;
pub const IN: u32 = OUT + 48;

pub struct Thief {
    pub runtime: Runtime,
    signers: Vec<Client>,
    operators: Vec<Client>,
    /// The signer that gets the next request.
    pub at: usize,
    pub operator: Credentials,
    pub replica: Credentials,
    pub keys: NodeKeys,
    channels: Vec<Channel>,
    miner: Miner,
    _folder: TempDir,
}

impl Thief {
    /// `allowance_sat` is the daily allowance.
    pub fn new(allowance_sat: u64) -> Self {
        Self::over(vec![Arc::new(EmbeddedStore::in_memory().unwrap())], allowance_sat, &roomy_rules())
    }

    /// Two signers share one guard.
    pub fn with_two_signers(allowance_sat: u64) -> Self {
        Self::with_two_signers_within(allowance_sat, &roomy_rules())
    }

    pub fn with_two_signers_within(allowance_sat: u64, rules: &RulesConfig) -> Self {
        let shared = Shared::new();
        Self::over(vec![shared.reliable(), shared.reliable()], allowance_sat, rules)
    }

    fn over(stores: Vec<Arc<dyn GuardStore>>, allowance_sat: u64, rules: &RulesConfig) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = folder.path().join("ca");
        pki::init(&ca, "test").unwrap();
        let credentials = |role| {
            let issued = pki::issue(&ca, role, "one", folder.path(), Duration::from_secs(3600)).unwrap();
            Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap()
        };
        let [signer, operator, replica] = [Role::Signer, Role::Operator, Role::Replica].map(credentials);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (mut signers, mut operators) = (vec![], vec![]);
        for store in stores {
            let endpoint = start(&runtime, core_with(store, rules.clone()), &signer);
            let connect = |credentials: &Credentials| {
                let connected = tls::connect(&endpoint, credentials, Role::Signer, Duration::from_secs(10));
                SignerClient::new(runtime.block_on(connected).unwrap())
            };
            signers.push(connect(&replica));
            operators.push(connect(&operator));
        }
        let keys = NodeKeys::new(Zeroizing::new(SEED), Network::Regtest).unwrap();
        let (channels, miner) = (vec![], Miner::after(HEIGHT - 1));
        let mut thief =
            Self { runtime, signers, operators, at: 0, operator, replica, keys, channels, miner, _folder: folder };
        thief.ask(async |mut signer| signer.announce_term(v1::AnnounceTermRequest { term: 1 }).await).unwrap();
        thief.allow(allowance_sat);
        thief.mine(&[]);
        thief
    }

    /// Makes a call as the leader.
    pub fn ask<T>(&self, call: impl AsyncFnOnce(Client) -> Result<Response<T>, Status>) -> Result<T, Error> {
        Ok(self.runtime.block_on(call(self.signer(self.at)))?.into_inner())
    }

    /// Makes a call as an operator.
    pub fn operate<T>(&self, call: impl AsyncFnOnce(Client) -> Result<Response<T>, Status>) -> Result<T, Error> {
        Ok(self.runtime.block_on(call(self.operators[self.at].clone()))?.into_inner())
    }

    pub fn signer(&self, at: usize) -> Client {
        self.signers[at].clone()
    }

    /// Sets the daily allowance.
    pub fn allow(&self, sat: u64) {
        let limits = v1::SetLimitsRequest { daily_allowance_sat: Some(sat) };
        self.operate(async |mut signer| signer.set_limits(limits).await).unwrap();
    }

    /// Asserts that this rule has refused a request. Then an operator gives the pass that the refusal names.
    #[track_caller]
    pub fn pass(&self, rule: &str, refused: Result<(), Error>) {
        let request = pass_in(rule, refused);
        self.operate(async |mut signer| signer.allow(request).await).unwrap();
    }

    /// Shows the signer a new block.
    pub fn mine(&mut self, transactions: &[Transaction]) {
        let blocks = vec![self.miner.mine(transactions)];
        let request = v1::ConnectBlocksRequest { term: 1, height: self.miner.height, blocks };
        self.ask(async |mut signer| signer.connect_blocks(request).await).unwrap();
    }

    /// A channel that the peer has funded, and that gives us this balance from the beginning.
    pub fn channel(&mut self, ours_sat: u64, theirs_sat: u64) -> usize {
        let of = self.unfunded(false, ours_sat, theirs_sat);
        self.fund(of);
        of
    }

    /// A channel that we have funded. All of it is ours.
    pub fn own_channel(&mut self, sat: u64) -> usize {
        let of = self.unfunded(true, sat, 0);
        self.fund(of);
        of
    }

    /// Mines the funding transaction, and enough blocks for the channel to count.
    pub fn fund(&mut self, of: usize) {
        let funding = self.channels[of].funding.clone();
        self.mine(&[funding]);
        self.mine(&[]);
        self.mine(&[]);
    }

    /// A channel without a funding output on the chain.
    pub fn unfunded(&mut self, we_fund: bool, ours_sat: u64, theirs_sat: u64) -> usize {
        let of = self.register(we_fund, ours_sat, theirs_sat);
        self.begin(of, |terms| terms).unwrap();
        of
    }

    /// Both sides get their first commitment.
    pub fn begin(&mut self, of: usize, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        let (_, first) = self.channels[of].next(Side::Holder, change);
        self.sign_as(of, 0, &first, |_| ())?;
        self.validate_as(of, 0, &first)?;
        self.channels[of].terms = [first.clone(), first];
        Ok(())
    }

    /// A channel without any commitment.
    pub fn register(&mut self, we_fund: bool, ours_sat: u64, theirs_sat: u64) -> usize {
        let of = self.channels.len();
        self.channels.push(Channel::new(&self.keys, [of as u8 + 1; 32], we_fund, true, ours_sat, theirs_sat));
        self.register_again(of, |_| ()).unwrap();
        of
    }

    /// Registers the channel's parameters, with a change.
    pub fn register_again(&self, of: usize, alter: impl FnOnce(&mut v1::ChannelParameters)) -> Result<(), Error> {
        let (_, mut parameters) = parameters_to_wire(&self.channels[of].ours).unwrap();
        alter(&mut parameters);
        let channel = Some(self.channels[of].reference());
        let request = v1::RegisterFundingRequest { term: 1, channel, parameters: Some(parameters) };
        self.ask(async |mut signer| signer.register_funding(request).await).map(drop)
    }

    /// Both sides get a new commitment, and revoke the one before.
    pub fn agree(&mut self, of: usize, change: impl Fn(Terms) -> Terms) -> Result<(), Error> {
        self.sign(of, &change)?;
        self.peer_revokes(of);
        self.validate(of, &change)?;
        self.release(of).map(drop)
    }

    /// Our signer signs the peer's next commitment.
    pub fn sign(&mut self, of: usize, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        self.sign_altered(of, change, |_| ())
    }

    /// Like [`Self::sign`], with a last change of the request.
    pub fn sign_altered(
        &mut self,
        of: usize,
        change: impl FnOnce(Terms) -> Terms,
        alter: impl FnOnce(&mut v1::Commitment),
    ) -> Result<(), Error> {
        let (number, terms) = self.channels[of].next(Side::Counterparty, change);
        self.sign_as(of, number, &terms, alter)?;
        self.channels[of].commit(Side::Counterparty, number, terms);
        Ok(())
    }

    fn sign_as(
        &self,
        of: usize,
        number: u64,
        terms: &Terms,
        alter: impl FnOnce(&mut v1::Commitment),
    ) -> Result<(), Error> {
        let mut request = self.channels[of].signing(number, terms);
        alter(request.commitment.as_mut().expect("it has one"));
        self.ask(async |mut signer| signer.sign_counterparty_commitment(request).await).map(drop)
    }

    /// The request for the peer's next commitment, without sending it.
    pub fn signing(&self, of: usize, change: impl FnOnce(Terms) -> Terms) -> v1::SignCounterpartyCommitmentRequest {
        let (number, terms) = self.channels[of].next(Side::Counterparty, change);
        self.channels[of].signing(number, &terms)
    }

    /// The peer revokes its last commitment but one.
    pub fn peer_revokes(&self, of: usize) {
        let channel = &self.channels[of];
        let number = channel.newest[Side::Counterparty as usize] - 1;
        self.hear(of, number, channel.peer.per_commitment_secret(nth(number)).to_vec()).unwrap();
    }

    /// Tells the signer that the peer has revoked a commitment.
    pub fn hear(&self, of: usize, number: u64, secret: Vec<u8>) -> Result<(), Error> {
        let channel_keys_id = self.channels[of].keys_id.to_vec();
        let request = v1::ValidateCounterpartyRevocationRequest { term: 1, channel_keys_id, number, secret };
        self.ask(async |mut signer| signer.validate_counterparty_revocation(request).await).map(drop)
    }

    /// Our signer accepts our next commitment, which the peer has signed.
    pub fn validate(&mut self, of: usize, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        let (number, terms) = self.channels[of].next(Side::Holder, change);
        self.validate_as(of, number, &terms)?;
        self.channels[of].commit(Side::Holder, number, terms);
        Ok(())
    }

    fn validate_as(&self, of: usize, number: u64, terms: &Terms) -> Result<(), Error> {
        let request = self.channels[of].validating(number, terms);
        self.ask(async |mut signer| signer.validate_holder_commitment(request).await).map(drop)
    }

    /// Asks for the newest commitment of a side again, with other terms.
    pub fn again(&mut self, of: usize, side: Side, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        self.channels[of].newest[side as usize] -= 1;
        let asked = match side {
            Side::Holder => self.validate(of, change),
            Side::Counterparty => self.sign(of, change),
        };
        if asked.is_err() {
            self.channels[of].newest[side as usize] += 1;
        }
        asked
    }

    /// Our signer revokes our last commitment but one.
    pub fn release(&self, of: usize) -> Result<Vec<u8>, Error> {
        self.release_number(of, self.channels[of].newest[Side::Holder as usize] - 1)
    }

    pub fn release_number(&self, of: usize, number: u64) -> Result<Vec<u8>, Error> {
        let channel_keys_id = self.channels[of].keys_id.to_vec();
        let request = v1::ReleaseCommitmentSecretRequest { term: 1, channel_keys_id, number };
        Ok(self.ask(async |mut signer| signer.release_commitment_secret(request).await)?.secret)
    }

    /// Our signer signs one of our commitments for broadcast: the newest, or the one so many before it.
    pub fn broadcast(&self, of: usize, before: u64) -> Result<(), Error> {
        let channel = &self.channels[of];
        let number = channel.newest[Side::Holder as usize] - before;
        let commitment = Some(channel.commitment(Side::Holder, number, &channel.terms[Side::Holder as usize]));
        let request = v1::SignHolderCommitmentRequest { term: 1, channel: Some(channel.reference()), commitment };
        self.ask(async |mut signer| signer.sign_holder_commitment(request).await).map(drop)
    }

    /// Our signer signs a cooperative close, in which we get this much at `script`.
    pub fn close(&self, of: usize, ours_sat: u64, script: Vec<u8>) -> Result<(), Error> {
        self.close_with_fee(of, ours_sat, script, 1000)
    }

    pub fn close_with_fee(&self, of: usize, ours_sat: u64, script: Vec<u8>, fee_sat: u64) -> Result<(), Error> {
        let channel = &self.channels[of];
        let request = v1::SignClosingRequest {
            term: 1,
            channel: Some(channel.reference()),
            to_holder_sat: ours_sat,
            to_counterparty_sat: channel.ours.channel_value_satoshis - ours_sat - fee_sat,
            to_holder_script: script,
            to_counterparty_script: ScriptBuf::new_op_return([2; 4]).into_bytes(),
        };
        self.ask(async |mut signer| signer.sign_closing(request).await).map(drop)
    }

    /// Our signer signs an input of a penalty.
    pub fn punish(&self, of: usize, penalty: &Transaction, input_index: u32, amount_sat: u64) -> Result<(), Error> {
        let channel = &self.channels[of];
        let request = v1::SignJusticeRequest {
            term: 1,
            channel: Some(channel.reference()),
            per_commitment_secret: channel.peer.per_commitment_secret(nth(0)).to_vec(),
            amount_sat,
            htlc: None,
            transaction: serialize(penalty),
            input_index,
        };
        self.ask(async |mut signer| signer.sign_justice(request).await).map(drop)
    }

    /// Our signer signs an input that claims an HTLC of the peer's newest commitment. Both have the same index.
    pub fn claim(&self, of: usize, claim: &Transaction, input_index: u32) -> Result<(), Error> {
        let (channel, side) = (&self.channels[of], Side::Counterparty as usize);
        let commitment = channel.commitment(Side::Counterparty, channel.newest[side], &channel.terms[side]);
        let htlc = commitment.htlcs[input_index as usize].clone();
        let request = v1::SignCounterpartyHtlcRequest {
            term: 1,
            channel: Some(channel.reference()),
            per_commitment_point: commitment.per_commitment_point,
            amount_sat: htlc.amount_msat / 1000,
            htlc: Some(htlc),
            transaction: serialize(claim),
            input_index,
        };
        self.ask(async |mut signer| signer.sign_counterparty_htlc(request).await).map(drop)
    }

    /// The peer's newest commitment, as it would broadcast it.
    pub fn peers_commitment(&self, of: usize) -> Transaction {
        let channel = &self.channels[of];
        let side = Side::Counterparty as usize;
        let built = channel.build(Side::Counterparty, channel.newest[side], &channel.terms[side]).unwrap();
        built.trust().built_transaction().transaction.clone()
    }

    /// Our balance in the peer's newest commitment.
    pub fn balance_sat(&self, of: usize) -> u64 {
        self.channels[of].terms[Side::Counterparty as usize].ours_sat
    }

    pub fn funding(&self, of: usize) -> &Transaction {
        &self.channels[of].funding
    }
}

/// Starts a signer, and returns its address.
fn start(runtime: &Runtime, core: SignerCore, credentials: &Credentials) -> String {
    let core = Arc::new(core.with_credentials(credentials.clone()));
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    runtime.spawn(serve(core, listener, credentials.clone(), std::future::pending()));
    endpoint
}

/// A signer without its network.
pub fn core_with(store: Arc<dyn GuardStore>, rules: RulesConfig) -> SignerCore {
    try_core_with(store, rules).unwrap()
}

pub fn try_core_with(
    store: Arc<dyn GuardStore>,
    rules: RulesConfig,
) -> Result<SignerCore, holdfast_signer::service::StartError> {
    SignerCore::new(Arc::new(SeedOnly::new("file", &SEED.into()).unwrap()), Network::Regtest, store, rules)
}

/// A transaction that pays the node's wallet. Each channel's funding transaction spends one.
pub fn deposit(keys: &NodeKeys, salt: u8, sat: u64) -> Transaction {
    let (key, _) = keys.wallet().first_key();
    let script_pubkey = ScriptBuf::new_p2wpkh(&CompressedPublicKey(key).wpubkey_hash());
    let previous_output = OutPoint::new(Txid::from_byte_array([salt; 32]), 0);
    let output = TxOut { value: Amount::from_sat(sat), script_pubkey };
    spend(TxIn { previous_output, ..TxIn::default() }, vec![output])
}

/// The payment whose preimage is too long for a claim.
pub const PROBE: u8 = 255;

/// The hash of a payment. Its preimage repeats the payment's number.
pub fn hash_of(payment: u8) -> Vec<u8> {
    sha256::Hash::hash(&vec![payment; if payment == PROBE { 64 } else { 32 }]).to_byte_array().to_vec()
}

/// The rule of a request that waits for approvers.
pub const PENDING: &str = "approval-pending";

/// Asserts that this rule has refused a request.
#[track_caller]
pub fn stopped_by<T>(rule: &str, result: Result<T, Error>) {
    match result {
        Err(Error::Refused { rule: refused_by, why }) => assert_eq!(refused_by.name(), rule, "{why}"),
        Err(error) => panic!("not refused by {rule}: {error}"),
        Ok(_) => panic!("not refused by {rule}: the signer has agreed"),
    }
}

/// The pass that a refusal by this rule names.
#[track_caller]
pub fn pass_in(rule: &str, refused: Result<(), Error>) -> v1::AllowRequest {
    stopped_by(rule, refused.clone());
    let why = refused.unwrap_err().to_string();
    let command: Vec<_> = why.split('`').nth(1).expect(&why).split(' ').collect();
    let ["holdfast", "signer", "allow", amount, id] = command[..] else { panic!("{why}") };
    v1::AllowRequest { id: pass_id(id).unwrap().to_vec(), amount_sat: pass_amount(amount).unwrap() }
}
