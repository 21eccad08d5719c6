//! A signer in this process, a thief who holds its replica and all of its peers, and a chain.
//!
//! The world keeps every transaction that the signer has signed, so that the [`judge`] can count our coins. Blocks stop
//! when an alarm of the signer is due, because the [`defence`] begins then.
//!
//! - this file: the signer and its channels; [`onchain`]: blocks, closes and claims; [`calls`]: all other calls;
//! - [`operators`]: the clock, restarts, pauses and lost records; [`relay`]: repeats the chain on a real bitcoind;
//! - [`live`]: a chain that stops for no alarm, with a watchtower and a fee market; [`spends`]: transactions for it;
//! - [`pins`]: rivals that are expensive to replace.

mod calls;
mod defence;
mod judge;
mod live;
mod onchain;
mod operators;
pub mod pins;
mod relay;
mod spends;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock, atomic::AtomicU64},
    time::Duration,
};

use bitcoin::{Network, OutPoint, Transaction, secp256k1::ecdsa::Signature};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    lightning::{made_after_losses, parameters_to_wire},
    pki,
    signer::v1::{self, step::Call, step_answer::Answer},
    tls::Credentials,
};
use holdfast_signer::{
    guard::{Changes, EmbeddedStore, GuardStore},
    keys::NodeKeys,
    rules::{RulesConfig, ledger::Side},
    service::SignerCore,
};
use lightning::ln::chan_utils::CommitmentTransaction;
use tempfile::TempDir;
use zeroize::Zeroizing;

pub use self::{
    calls::{FEE_LIMIT_SAT, PayeesInvoice},
    defence::{Claims, Peers, bitcoind},
    judge::{ADDRESSES, BURNT_SAT},
    live::Live,
    onchain::Spender,
    relay::{Core, input},
};
use crate::thefts::{
    chain::Miner,
    channel::{Channel, Terms, nth},
    script::{HEIGHT, SEED, roomy_rules},
};

/// Makes a call as the leader, and notes its name.
macro_rules! ask {
    ($world:expr, $call:ident, $request:expr) => {{
        $world.calls.borrow_mut().insert(stringify!($call));
        $world.signer().$call(&$crate::thefts::world::caller(holdfast_proto::identity::Role::Replica), $request)
    }};
}
use ask;

pub const OURS: Side = Side::Holder;
pub const THEIRS: Side = Side::Counterparty;

pub struct World {
    pub store: Arc<dyn GuardStore>,
    /// The guard as of the newest block, or of an operator's last command.
    backup: Changes,
    /// The signer's clock, in milliseconds since 1970.
    clock: Arc<AtomicU64>,
    /// `None` only during a restart.
    signer: Option<SignerCore>,
    /// They take effect at the next restart.
    pub rules: RulesConfig,
    /// The most that the operator may order in a day, from the next restart on.
    pub daily_orders_sat: Option<u64>,
    /// Whether the signer is configured with a bitcoind, from the next restart on.
    pub has_watchtower: bool,
    /// Whether channels without anchors count as older than the limit on places. Otherwise, each needs a pass.
    pub inherits_channels: bool,
    /// Whether the judge excuses two further fees that the closing cost contains: up to [`BURNT_SAT`] in a revoked commitment,
    /// and all second-level fees of a channel without anchors.
    pub excuses_closing_cost: bool,
    pub keys: NodeKeys,
    pub channels: Vec<Open>,
    /// The miner after each block, the newest last.
    miners: Vec<Miner>,
    /// The confirmed transactions, and their heights.
    pub mined: Vec<(u32, Transaction)>,
    /// Coins of a real chain that anybody can spend: the first for the reserve, and one for each channel.
    pub real_coins: Vec<OutPoint>,
    /// The heights of the blocks with the transactions of the defence.
    defended_at: Vec<u32>,
    /// The payments whose preimages the signer or the chain has seen.
    pub known: BTreeSet<u8>,
    /// Our coins when the thief began.
    start_sat: u64,
    allowance_sat: Option<u64>,
    /// The days that the clock has shown, and the allowances of all but the last one.
    pub days: BTreeSet<u64>,
    earlier_days_sat: u64,
    /// The part of the allowance that was used when an operator paused signing.
    paused_at_sat: Option<u64>,
    /// What operators have ordered for payments, and for the payee's offer.
    ordered_sat: [u64; 2],
    /// The amounts of the payee's invoices that it would still accept.
    invoiced_sat: BTreeMap<u8, u64>,
    /// When the payee has created the invoice of each payment.
    invoiced_at_ms: BTreeMap<u8, u64>,
    /// The signed transactions of the wallet. Each spends a coin of its own.
    wallet: Vec<Transaction>,
    /// What the replica adds to the fee of each claim.
    pub overpaid_sat: u64,
    /// Whether its claims pay the script of an imported node, and not the wallet.
    pub pays_imported: bool,
    pub has_lost_records: bool,
    is_upgraded: bool,
    /// Whether to send commitments in an `Advance`.
    pub batches: bool,
    /// All that the replica has seen.
    pub orders: RefCell<Vec<v1::SignedOrder>>,
    pub calls: RefCell<BTreeSet<&'static str>>,
}

/// A channel, and everything that was signed for it.
pub struct Open {
    pub channel: Channel,
    /// By side and number.
    pub signed: [Vec<Signed>; 2],
    /// How many commitments each side has revoked.
    pub revoked: [usize; 2],
    /// The amounts that cooperative closes pay us.
    closes_sat: Vec<u64>,
}

/// A commitment with the other side's signatures.
pub struct Signed {
    pub terms: Terms,
    built: CommitmentTransaction,
    signature: Signature,
    htlc_signatures: Vec<Signature>,
}

impl Signed {
    fn transaction(&self) -> Transaction {
        self.built.trust().built_transaction().transaction.clone()
    }
}

/// The signer's and the operator's certificates, and their folder.
static CREDENTIALS: LazyLock<([Credentials; 2], TempDir)> = LazyLock::new(|| {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let ca = folder.path().join("ca");
    pki::init(&ca, "test").unwrap();
    let credentials = [Role::Signer, Role::Operator].map(|role| {
        let issued = pki::issue(&ca, role, "one", folder.path(), Duration::from_secs(7 * 24 * 3600)).unwrap();
        Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap()
    });
    (credentials, folder)
});

fn caller(role: Role) -> Identity {
    Identity::new("test", role, "one").unwrap()
}

fn signature(bytes: &[u8]) -> Signature {
    Signature::from_compact(bytes).unwrap()
}

impl World {
    /// Without `allowance_sat`, the daily allowance has its default.
    pub fn new(allowance_sat: Option<u64>) -> Self {
        let day = operators::first_day();
        let mut world = Self {
            store: Arc::new(EmbeddedStore::in_memory().unwrap()),
            backup: Changes::default(),
            clock: Arc::new(AtomicU64::new((24 * day + 1) * operators::HOUR_MS)),
            signer: None,
            rules: roomy_rules(),
            daily_orders_sat: None,
            has_watchtower: false,
            inherits_channels: true,
            excuses_closing_cost: false,
            keys: NodeKeys::new(Zeroizing::new(SEED), Network::Regtest).unwrap(),
            channels: vec![],
            miners: vec![Miner::after(HEIGHT - 1)],
            mined: vec![],
            real_coins: vec![],
            defended_at: vec![],
            known: BTreeSet::new(),
            start_sat: 0,
            allowance_sat,
            days: [day].into(),
            earlier_days_sat: 0,
            paused_at_sat: None,
            ordered_sat: [0; 2],
            invoiced_sat: BTreeMap::new(),
            invoiced_at_ms: BTreeMap::new(),
            wallet: vec![],
            overpaid_sat: 0,
            pays_imported: false,
            has_lost_records: false,
            is_upgraded: false,
            batches: false,
            orders: RefCell::default(),
            calls: RefCell::default(),
        };
        world.restart();
        let limits = v1::SetLimitsRequest { daily_allowance_sat: allowance_sat };
        world.signer().set_limits(&caller(Role::Operator), limits).unwrap();
        world.mine(vec![]);
        world
    }

    pub fn signer(&self) -> &SignerCore {
        self.signer.as_ref().expect("it is running")
    }

    pub fn status(&self) -> v1::GetStatusResponse {
        ask!(self, get_status, v1::GetStatusRequest {}).unwrap()
    }

    /// A confirmed channel with anchors, which the peer has funded.
    pub fn channel(&mut self, ours_sat: u64, theirs_sat: u64) -> usize {
        self.open(false, true, ours_sat, theirs_sat)
    }

    /// A confirmed channel with its first commitments.
    pub fn open(&mut self, we_fund: bool, anchors: bool, ours_sat: u64, theirs_sat: u64) -> usize {
        let of = self.register(self.next_channel(we_fund, anchors, ours_sat, theirs_sat)).unwrap();
        self.agree(of, |terms| terms).unwrap();
        self.fund(of);
        self.start_sat += ours_sat;
        of
    }

    /// A channel that the signer has not heard of.
    pub fn next_channel(&self, we_fund: bool, anchors: bool, ours_sat: u64, theirs_sat: u64) -> Channel {
        let losses = ask!(self, get_node_info, v1::GetNodeInfoRequest {}).unwrap().accepted_losses;
        let keys_id = made_after_losses([self.channels.len() as u8 + 1; 32], losses);
        let mut channel = Channel::new(&self.keys, keys_id, we_fund, anchors, ours_sat, theirs_sat);
        if let Some(coin) = self.real_coins.get(self.channels.len() + 1) {
            channel.fund_from(relay::input(*coin));
        }
        channel
    }

    pub fn register(&mut self, channel: Channel) -> Result<usize, Error> {
        let parameters = Some(parameters_to_wire(&channel.ours)?.1);
        let request = v1::RegisterFundingRequest { term: 1, channel: Some(channel.reference()), parameters };
        ask!(self, register_funding, request)?;
        if self.inherits_channels && !channel.has_anchors() {
            self.signer().assume_older_than_places(channel.keys_id)?;
        }
        self.channels.push(Open { channel, signed: [vec![], vec![]], revoked: [0; 2], closes_sat: vec![] });
        Ok(self.channels.len() - 1)
    }

    /// Both sides get a new commitment, and revoke the one before.
    pub fn agree(&mut self, of: usize, change: impl Fn(Terms) -> Terms) -> Result<(), Error> {
        self.update(of, THEIRS, &change)?;
        self.update(of, OURS, &change)
    }

    /// One side gets a new commitment, and revokes the one before.
    pub fn update(&mut self, of: usize, side: Side, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        self.commit(of, side, change)?;
        self.revoke(of, side)
    }

    /// One side gets a new commitment.
    pub fn commit(&mut self, of: usize, side: Side, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
        let Open { channel, signed, .. } = &self.channels[of];
        let (number, (_, terms)) = (signed[side as usize].len() as u64, channel.next(side, change));
        let built = channel.build(side, number, &terms)?;
        let (first, others) = match side {
            OURS => {
                let request = channel.validating(number, &terms);
                ask!(self, validate_holder_commitment, request.clone())?;
                (request.counterparty_signature, request.counterparty_htlc_signatures)
            }
            THEIRS => self.sign(channel.signing(number, &terms)).map(|of| (of.signature, of.htlc_signatures))?,
        };
        self.known.extend(&terms.proven);
        let (open, htlc_signatures) = (&mut self.channels[of], others.iter().map(|bytes| signature(bytes)).collect());
        open.channel.commit(side, number, terms.clone());
        open.signed[side as usize].push(Signed { terms, built, signature: signature(&first), htlc_signatures });
        Ok(())
    }

    fn sign(
        &self,
        request: v1::SignCounterpartyCommitmentRequest,
    ) -> Result<v1::SignCounterpartyCommitmentResponse, Error> {
        if !self.batches {
            return ask!(self, sign_counterparty_commitment, request);
        }
        let steps = vec![v1::Step { call: Some(Call::SignCounterpartyCommitment(request)) }];
        let mut answers = ask!(self, advance, v1::AdvanceRequest { term: 1, steps, ..Default::default() })?.answers;
        match answers.remove(0).answer {
            Some(Answer::SignCounterpartyCommitment(signed)) => Ok(signed),
            Some(Answer::Error(error)) => Err(error.into()),
            other => panic!("{other:?}"),
        }
    }

    /// One side revokes its oldest commitment, if it has two.
    pub fn revoke(&mut self, of: usize, side: Side) -> Result<(), Error> {
        let Open { channel, signed, revoked, .. } = &self.channels[of];
        if revoked[side as usize] + 2 > signed[side as usize].len() {
            return Ok(());
        }
        let (channel_keys_id, number) = (channel.keys_id.to_vec(), revoked[side as usize] as u64);
        if side == OURS {
            let request = v1::ReleaseCommitmentSecretRequest { term: 1, channel_keys_id, number };
            ask!(self, release_commitment_secret, request)?;
        } else {
            let secret = channel.peer.per_commitment_secret(nth(number)).to_vec();
            let request = v1::ValidateCounterpartyRevocationRequest { term: 1, channel_keys_id, number, secret };
            ask!(self, validate_counterparty_revocation, request)?;
        }
        self.channels[of].revoked[side as usize] += 1;
        Ok(())
    }

    /// The signer signs a cooperative close. The funder pays its fee.
    pub fn close(&mut self, of: usize, ours_sat: u64, fee_sat: u64) -> Result<(), Error> {
        self.signed_close(of, ours_sat, fee_sat)?;
        self.channels[of].closes_sat.push(ours_sat);
        Ok(())
    }
}
