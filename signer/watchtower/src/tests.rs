//! Recovers funds on a small chain in memory. Bitcoin Core's own interpreter checks every script.

mod hard_times;
mod unusual_spends;
mod watchtower;
mod world;

use std::{
    collections::BTreeMap,
    rc::Rc,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bitcoin::{
    Amount, OutPoint, Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime,
    hashes::{Hash, sha256},
    transaction::Version,
};
use holdfast_proto::lightning::{CommitmentFields, CommitmentNumber, parameters_to_wire};
use holdfast_signer_guard::{EmbeddedStore, GuardStore, StoreError};
use holdfast_signer_keys::{funding_output, secp};
use holdfast_signer_rules::{
    chain::ChainView,
    channel::{Bytes, ChannelState, Commitment, Endorsement, Funding, FundingOutpoint, Parameters},
    ledger::{FundingSpend, Listed, Money, Side},
    spending::Books,
};
use lightning::{
    chain::transaction::OutPoint as LdkOutPoint,
    ln::chan_utils::{
        ChannelTransactionParameters, CommitmentTransaction, CounterpartyChannelTransactionParameters,
        HTLCOutputInCommitment, TxCreationKeys, get_revokeable_redeemscript, make_funding_redeemscript,
    },
    sign::{ChannelSigner, InMemorySigner, KeysManager, ecdsa::EcdsaChannelSigner},
    types::features::ChannelTypeFeatures,
};
use prost::Message;
use zeroize::Zeroizing;

use self::world::{World, serve};
use super::*;
use crate::bitcoind::BitcoindConfig;

const START: u32 = 1000;
const PREIMAGE: [u8; 32] = [9; 32];
/// How long each side waits after it has closed.
const DELAYS: [u16; 2] = [10, 12];
const COIN: Amount = Amount::from_sat(500_000);
const FEERATE: FeeRate = FeeRate::from_sat_per_vb_u32(4);
/// The number of the newest commitments. The counterparty has revoked the one before.
const NUMBER: u64 = 1;

#[test]
fn a_channel_that_we_close_pays_out() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let paid = scene.bring_home();
        let closing = scene.world().spender(&scene.funding());
        // The peer's balance, the payment whose preimage we do not know, and the peer's anchor.
        assert_eq!(scene.left(closing), if anchors { vec![330, 40_000, 300_000] } else { vec![40_000, 300_000] });
        let ours = 608_000 + 20_000 + 30_000 + if anchors { COIN.to_sat() } else { 0 };
        assert!((ours - 15_000..ours).contains(&paid), "{paid}sat of {ours}");
    }
}

#[test]
fn a_channel_that_the_peer_closes_pays_out() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let closing = scene.peer_publishes(NUMBER);
        let paid = scene.bring_home();
        let expected = if anchors { vec![330, 330, 40_000, 300_000] } else { vec![40_000, 300_000] };
        assert_eq!(scene.left(closing), expected);
        let ours = 608_000 + 20_000 + 30_000;
        assert!((ours - 5_000..ours).contains(&paid), "{paid}sat of {ours}");
    }
}

#[test]
fn a_peer_that_publishes_a_revoked_commitment_loses_the_channel() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let closing = scene.peer_publishes(NUMBER - 1);
        let (mut chain, mut rounds) = (Chain::default(), 0);
        // One payment of the revoked commitment has ended since, so the record does not have it any more.
        let forgotten = scene.output(closing, 70_000);
        while !scene.round(&mut chain).tasks.is_empty() {
            rounds += 1;
            assert!(rounds < 5, "penalties do not wait");
        }
        let anchor = if anchors { vec![330, 330] } else { vec![] };
        assert_eq!(scene.left(closing), [anchor.clone(), vec![70_000]].concat());

        // The peer claims it, and would have to wait for its money.
        let outlook = scene.round(&mut chain);
        assert!(!outlook.is_finished() && outlook.lost[0].contains("70000sat"), "{:?}", outlook.lost);
        let second = scene.peer_moves(forgotten, NUMBER - 1);
        scene.round(&mut chain);
        assert!(scene.left(second).is_empty());
    }
}

/// The preimage of a forwarded payment shows when its recipient claims it on the chain.
#[test]
fn preimages_are_learned_from_the_chain() {
    let scene = Scene::new(true);
    let closing = scene.peer_publishes(NUMBER);
    let mut chain = Chain::default();
    let mut claimable = || {
        let outlook = scene.rescue().look(&mut chain, FEERATE).unwrap();
        outlook.tasks.iter().any(|task| task.amount == Amount::from_sat(40_000))
    };
    assert!(!claimable());
    let witness = Witness::from_slice(&[vec![1; 71], UNKNOWN.to_vec(), vec![2; 133]]);
    let claim = spend(scene.output(closing, 20_000), witness, ScriptBuf::new());
    scene.world().mine(vec![claim]);
    assert!(claimable());
}

/// The preimage of a payment that the signer has not seen.
const UNKNOWN: [u8; 32] = [8; 32];

fn hash_of(preimage: [u8; 32]) -> Bytes<32> {
    Bytes(sha256::Hash::hash(&preimage).to_byte_array())
}

/// A guard's store that a test can take away.
struct Store {
    inner: EmbeddedStore,
    is_away: AtomicBool,
}

impl GuardStore for Store {
    fn read(&self, since: u64) -> Result<holdfast_signer_guard::Changes, StoreError> {
        self.inner.read(since)
    }

    fn append(&self, commit: &holdfast_signer_guard::Commit) -> Result<bool, StoreError> {
        match self.is_away.load(Ordering::SeqCst) {
            true => Err(StoreError::Unavailable("told to fail".into())),
            false => self.inner.append(commit),
        }
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<holdfast_signer_guard::Page>, StoreError> {
        self.inner.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        false
    }
}

/// A signer, and its bitcoind.
struct Node {
    keys: NodeKeys,
    guard: Guard,
    store: Arc<Store>,
    rules: RulesConfig,
    bitcoind: Bitcoind,
    scope: Scope,
    world: Arc<Mutex<World>>,
    _login: tempfile::NamedTempFile,
}

impl Node {
    fn new(coin: Amount) -> Rc<Self> {
        Self::with(coin, Scope::Everything { first_block: None })
    }

    /// Its wallet has one coin.
    fn with(coin: Amount, scope: Scope) -> Rc<Self> {
        let keys = NodeKeys::new(Zeroizing::new([1; 32]), Network::Regtest).unwrap();
        let mut world = World { height: START, ..World::default() };
        let (key, (fingerprint, path)) = keys.wallet().first_change_key();
        world.home = wallet_address(&keys, Network::Regtest).script_pubkey();
        world.descriptor = format!("wpkh([{fingerprint}/{path}]{key})#00000000");
        world.coins.insert(world.first_coin(), (TxOut { value: coin, script_pubkey: world.home.clone() }, START - 50));
        world.mine(vec![]);

        let store = Arc::new(Store { inner: EmbeddedStore::in_memory().unwrap(), is_away: AtomicBool::new(false) });
        let guard = Guard::open(store.clone(), &keys.guard_records_key(), Bytes([2; 33]), "regtest").unwrap();
        let world = Arc::new(Mutex::new(world));
        let login = tempfile::NamedTempFile::new().unwrap();
        let url = serve(Arc::clone(&world)).parse().unwrap();
        let config = BitcoindConfig { url, login_file: login.path().to_owned(), ca_file: None };
        let bitcoind = Bitcoind::new(config, Network::Regtest).unwrap();
        let node = Self { keys, guard, store, rules: RulesConfig::default(), bitcoind, scope, world, _login: login };
        node.has_seen(START + 1);
        Rc::new(node)
    }

    fn rescue(&self) -> Rescue<'_> {
        let Self { keys, guard, rules, bitcoind, scope, .. } = self;
        let home = wallet_address(keys, Network::Regtest).script_pubkey();
        Rescue { network: Network::Regtest, keys, guard, rules, bitcoind, home, scope: *scope }
    }

    fn world(&self) -> std::sync::MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    /// Sets the height of the signer's view of the chain.
    fn has_seen(&self, height: u32) {
        let seen = self.guard.decide(|draft| {
            draft.set_chain(ChainView::of_height(height));
            Ok(())
        });
        seen.unwrap();
    }

    fn record(&self, channels: &[([u8; 32], ChannelState)]) {
        // A decision must be stored within seconds, which a busy machine does not manage for thousands of records.
        for some in channels.chunks(50) {
            let recorded = self.guard.decide(|draft| {
                some.iter().for_each(|(id, state)| draft.set_channel(*id, state.clone()));
                Ok(())
            });
            recorded.unwrap();
        }
    }
}

/// A channel, usually of 1,000,000 sat, in the guard's record, and a chain that has its funding output.
struct Scene {
    node: Rc<Node>,
    id: [u8; 32],
    peer: InMemorySigner,
    parameters: ChannelTransactionParameters,
    payments: Vec<Listed>,
}

impl std::ops::Deref for Scene {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

fn payment(outgoing: bool, sat: u64, hash: Bytes<32>, expiry: u32) -> Listed {
    Listed { outgoing, amount_msat: sat * 1000, expiry, hash }
}

/// One payment from us, one to us with a known preimage, and one whose preimage is unknown.
fn usual_payments() -> Vec<Listed> {
    vec![
        payment(true, 20_000, Bytes([1; 32]), START + 20),
        payment(false, 30_000, hash_of(PREIMAGE), START + 20),
        payment(false, 40_000, hash_of(UNKNOWN), START + 20),
    ]
}

impl Scene {
    fn new(anchors: bool) -> Self {
        Self::of(&Node::new(COIN), 5, anchors, usual_payments())
    }

    /// Each channel of a node needs another `number`. The peer's balance is 300,000 sat.
    fn of(node: &Rc<Node>, number: u8, anchors: bool, payments: Vec<Listed>) -> Self {
        Self::with_capacity(node, number, anchors, payments, 1_000_000)
    }

    fn with_capacity(node: &Rc<Node>, number: u8, anchors: bool, payments: Vec<Listed>, sat: u64) -> Self {
        let id = [number; 32];
        let peer = KeysManager::new(&[2; 32], 42, 7, true).derive_channel_keys(&[6; 32]);
        let parameters = ChannelTransactionParameters {
            holder_pubkeys: node.keys.channel(&id).public_keys(None),
            holder_selected_contest_delay: DELAYS[0],
            is_outbound_from_holder: true,
            counterparty_parameters: Some(CounterpartyChannelTransactionParameters {
                pubkeys: peer.pubkeys(secp()),
                selected_contest_delay: DELAYS[1],
            }),
            funding_outpoint: Some(LdkOutPoint { txid: Txid::from_byte_array(id), index: 1 }),
            splice_parent_funding_txid: None,
            channel_type_features: match anchors {
                true => ChannelTypeFeatures::anchors_zero_htlc_fee_and_dependencies(),
                false => ChannelTypeFeatures::only_static_remote_key(),
            },
            channel_value_satoshis: sat,
        };
        let output = funding_output(&parameters).unwrap();
        let scene = Self { node: Rc::clone(node), id, peer, parameters, payments };
        scene.world().coins.insert(scene.funding(), (output, START - 100));
        scene.record(&[(id, scene.state())]);
        scene
    }

    fn balance_sat(&self) -> u64 {
        let pending_sat: u64 = self.payments.iter().map(|payment| payment.amount_msat / 1000).sum();
        self.parameters.channel_value_satoshis - 302_000 - pending_sat
    }

    fn is_closed(&self) -> bool {
        !self.world().coins.contains_key(&self.funding())
    }

    /// Notes in the guard's record that the last block has closed the channel, as a running signer does.
    fn has_seen_the_close(&self) {
        let (height, closing) = {
            let world = self.world();
            (world.height, world.spender(&self.funding()))
        };
        let mut state = (*self.guard.known_state(&self.id)).clone();
        state.sightings.spent = Some((height, Bytes(closing.to_byte_array())));
        self.record(&[(self.id, state)]);
    }

    /// The record after both sides have signed commitment 1, and the peer has revoked commitment 0.
    fn state(&self) -> ChannelState {
        let (_, wire) = parameters_to_wire(&self.parameters).unwrap();
        let outpoint = FundingOutpoint { txid: Bytes(self.id), vout: 1 };
        let mut state = ChannelState::default();
        state.ledger.changed_on = holdfast_signer_rules::allowance::day(holdfast_signer_guard::clock::now_ms());
        let point = |number| Bytes(self.point(Side::Counterparty, number).serialize());
        state.counterparty.points = [(0, point(0)), (1, point(1))].into();
        state.counterparty.secrets.add(0, self.peer.release_commitment_secret(ldk(0)).unwrap());
        (state.counterparty.newest, state.counterparty.revoked) = (Some(1), Some(0));
        (state.holder.newest, state.holder.revoked) = (Some(1), Some(0));

        let (mut holder, mut counterparty) = (BTreeMap::new(), BTreeMap::new());
        for side in [Side::Holder, Side::Counterparty] {
            let commitment = self.commitment(side, NUMBER);
            let txid = Bytes(commitment.trust().txid().to_byte_array());
            let recorded = Commitment { content: Bytes([3; 32]), txid };
            let listed = |htlc: &HTLCOutputInCommitment| Listed {
                outgoing: htlc.offered == (side == Side::Holder),
                amount_msat: htlc.amount_msat,
                expiry: htlc.cltv_expiry,
                hash: Bytes(htlc.payment_hash.0),
            };
            let trimmed = Listed { outgoing: true, amount_msat: 100_000, expiry: START + 30, hash: Bytes([4; 32]) };
            let mut htlcs: Vec<_> = self.fields(side, NUMBER).htlcs.iter().map(listed).collect();
            htlcs.push(trimmed);
            let preimages = vec![(hash_of(PREIMAGE), Bytes(PREIMAGE))];
            let money = Money { balance_msat: self.balance_sat() * 1000, htlcs, preimages, ..Money::default() };
            state.ledger.commit(FundingSpend::Commitment(side, NUMBER), &money);
            if side == Side::Counterparty {
                counterparty.insert(NUMBER, recorded);
                continue;
            }
            holder.insert(NUMBER, recorded);
            let mirrored = self.mirrored();
            let signed = self.peer.sign_counterparty_commitment(&mirrored, &commitment, vec![], vec![], secp());
            let (signature, htlcs) = signed.unwrap();
            let signatures = std::iter::once(&signature).chain(&htlcs);
            state.endorsements.insert(NUMBER, Endorsement::new(&self.fields(side, NUMBER), signatures, &money));
        }
        let parameters = Parameters { encoded: wire.encode_to_vec(), lasting: Bytes([0; 32]), parent: None };
        state.fundings = vec![Funding { outpoint, parameters, counterparty, holder }];
        state
    }

    /// The channel as the peer sees it.
    fn mirrored(&self) -> ChannelTransactionParameters {
        ChannelTransactionParameters {
            holder_pubkeys: self.peer.pubkeys(secp()),
            holder_selected_contest_delay: DELAYS[1],
            is_outbound_from_holder: false,
            counterparty_parameters: Some(CounterpartyChannelTransactionParameters {
                pubkeys: self.parameters.holder_pubkeys.clone(),
                selected_contest_delay: DELAYS[0],
            }),
            ..self.parameters.clone()
        }
    }

    fn point(&self, side: Side, number: u64) -> bitcoin::secp256k1::PublicKey {
        let ours = self.keys.channel(&self.id);
        match side {
            Side::Holder => ours.per_commitment_point(CommitmentNumber::new("n", number).unwrap()),
            Side::Counterparty => self.peer.get_per_commitment_point(ldk(number), secp()).unwrap(),
        }
    }

    /// The revoked commitment had one more payment.
    fn fields(&self, side: Side, number: u64) -> CommitmentFields {
        let mut payments = self.payments.clone();
        let mut balances = [self.balance_sat(), 300_000];
        if number < NUMBER {
            payments.push(payment(true, 70_000, Bytes([2; 32]), START + 20));
            balances[0] -= 70_000;
        }
        let htlcs = payments.iter().map(|listed| channel::htlc(listed, side)).collect();
        let ours_first = side == Side::Holder;
        CommitmentFields {
            number: CommitmentNumber::new("n", number).unwrap(),
            per_commitment_point: self.point(side, number),
            to_broadcaster_sat: balances[usize::from(!ours_first)],
            to_countersignatory_sat: balances[usize::from(ours_first)],
            feerate_sat_per_kw: 500,
            htlcs,
        }
    }

    fn commitment(&self, side: Side, number: u64) -> CommitmentTransaction {
        let directed = match side {
            Side::Holder => self.parameters.as_holder_broadcastable(),
            Side::Counterparty => self.parameters.as_counterparty_broadcastable(),
        };
        self.fields(side, number).build(&directed, secp()).unwrap()
    }

    fn funding(&self) -> OutPoint {
        self.parameters.funding_outpoint.unwrap().into_bitcoin_outpoint()
    }

    /// The next block has a commitment of the peer.
    fn peer_publishes(&self, number: u64) -> Txid {
        let commitment = self.commitment(Side::Counterparty, number);
        let mut built = commitment.trust().built_transaction().transaction.clone();
        let keys = [self.parameters.holder_pubkeys.funding_pubkey, self.peer.pubkeys(secp()).funding_pubkey];
        built.input[0].witness.push(make_funding_redeemscript(&keys[0], &keys[1]));
        self.world().mine(vec![built]);
        commitment.trust().txid()
    }

    /// The peer takes an HTLC output of its own commitment, with a second-level transaction.
    fn peer_moves(&self, outpoint: OutPoint, number: u64) -> Txid {
        self.peer_moves_with(outpoint, number, Witness::new())
    }

    fn peer_moves_with(&self, outpoint: OutPoint, number: u64, witness: Witness) -> Txid {
        let (point, theirs) = (self.point(Side::Counterparty, number), self.peer.pubkeys(secp()));
        let keys = TxCreationKeys::from_channel_static_keys(&point, &theirs, &self.parameters.holder_pubkeys, secp());
        let delayed =
            get_revokeable_redeemscript(&keys.revocation_key, DELAYS[0], &keys.broadcaster_delayed_payment_key);
        let second = spend(outpoint, witness, delayed.to_p2wsh());
        let txid = second.compute_txid();
        self.world().mine(vec![second]);
        txid
    }

    /// Puts a transaction into the mempool that spends the outputs with these values.
    fn pin(&self, closing: Txid, taken: &[u64], fee: u64, padding: usize) {
        let mut pin = spend(OutPoint::null(), Witness::new(), ScriptBuf::new());
        let input = |sat: &u64| TxIn { previous_output: self.output(closing, *sat), ..TxIn::default() };
        pin.input = taken.iter().map(input).collect();
        pin.output[0].value = Amount::from_sat(taken.iter().sum::<u64>() - fee);
        pin.output[0].script_pubkey = ScriptBuf::from_bytes(vec![0; padding]);
        self.world().mempool.push(pin);
    }

    /// One round of the command, and a block.
    fn round(&self, chain: &mut Chain) -> Outlook {
        let outlook = self.rescue().look(chain, FEERATE).unwrap();
        let report = |task: &Task, done: &Outcome| assert!(matches!(done, Outcome::Published(_)), "{task}: {done}");
        self.rescue().carry_out(&outlook, FEERATE, report).unwrap();
        // Nothing changes if it is interrupted and runs again.
        let mempool = self.world().mempool.clone();
        self.rescue().carry_out(&outlook, FEERATE, |_, _| ()).unwrap();
        assert_eq!(self.world().mempool, mempool);
        self.world().mine_mempool();
        outlook
    }

    /// Like [`Self::round`], but tasks may fail. Returns what was reported.
    fn attempt(&self, chain: &mut Chain, sat_per_vb: u32) -> Vec<String> {
        let (feerate, mut said) = (FeeRate::from_sat_per_vb_u32(sat_per_vb), vec![]);
        let outlook = self.rescue().look(chain, feerate).unwrap();
        self.rescue().carry_out(&outlook, feerate, |task, done| said.push(format!("{task}: {done}"))).unwrap();
        self.world().mine_mempool();
        said
    }

    /// Repeats the command until nothing is left, and returns what has arrived.
    fn bring_home(&self) -> u64 {
        let mut chain = Chain::default();
        for _ in 0..100 {
            if self.round(&mut chain).is_finished() {
                let world = self.world();
                let home = world.coins.values().filter(|(output, _)| output.script_pubkey == world.home);
                let sat = home.map(|(output, _)| output.value.to_sat()).sum::<u64>();
                // The coin that was there before, unless it had to pay a fee.
                return sat - if world.coins.contains_key(&world.first_coin()) { COIN.to_sat() } else { 0 };
            }
        }
        panic!("it does not end");
    }

    /// The unspent outputs of a transaction.
    fn left(&self, txid: Txid) -> Vec<u64> {
        let world = self.world();
        let left = world.coins.iter().filter(|(outpoint, _)| outpoint.txid == txid);
        let mut left: Vec<_> = left.map(|(_, (output, _))| output.value.to_sat()).collect();
        left.sort();
        left
    }

    fn output(&self, txid: Txid, sat: u64) -> OutPoint {
        let world = self.world();
        let is_it = |(outpoint, (output, _)): &(&OutPoint, &(TxOut, u32))| {
            outpoint.txid == txid && output.value.to_sat() == sat
        };
        *world.coins.iter().find(is_it).unwrap().0
    }
}

/// A transaction that nobody has signed.
fn spend(previous_output: OutPoint, witness: Witness, script_pubkey: ScriptBuf) -> Transaction {
    Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: vec![TxIn { previous_output, witness, ..TxIn::default() }],
        output: vec![TxOut { value: Amount::from_sat(10_000), script_pubkey }],
    }
}

/// LDK counts commitments down.
fn ldk(number: u64) -> u64 {
    CommitmentNumber::new("n", number).unwrap().to_ldk()
}
