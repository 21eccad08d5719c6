mod closes;
mod view;

use std::collections::BTreeMap;

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxMerkleNode, TxOut,
    absolute::LockTime,
    block::{Header, Version},
    transaction,
};
use holdfast_proto::signer::v1;
use prost::Message;

use super::*;
use crate::{
    channel::{ChannelState, Commitment, Funding, FundingOutpoint, Parameters, TxId},
    ledger::{FundingSpend, Listed, Money, Side},
};

/// Mines regtest blocks. Each branch has other ones.
#[derive(Clone)]
struct Miner {
    height: u32,
    last: BlockHash,
    branch: i64,
}

impl Miner {
    fn mine(&mut self, transactions: &[Transaction]) -> bitcoin::Block {
        self.height += 1;
        let script_sig = ScriptBuf::builder().push_int(self.height.into()).push_int(self.branch).into_script();
        let coinbase = transaction(TxIn { script_sig, ..TxIn::default() }, &[0]);
        let header = Header {
            version: Version::TWO,
            prev_blockhash: self.last,
            merkle_root: TxMerkleNode::all_zeros(),
            time: 1_700_000_000 + self.height * 600,
            bits: CompactTarget::from_consensus(0x207f_ffff),
            nonce: 0,
        };
        let mut block = bitcoin::Block { header, txdata: [&[coinbase][..], transactions].concat() };
        block.header.merkle_root = block.compute_merkle_root().unwrap();
        work_on(&mut block, true);
        self.last = block.block_hash();
        block
    }

    fn empty(&mut self, blocks: usize) -> Vec<bitcoin::Block> {
        (0..blocks).map(|_| self.mine(&[])).collect()
    }
}

fn work_on(block: &mut bitcoin::Block, valid: bool) {
    while block.header.validate_pow(block.header.target()).is_ok() != valid {
        block.header.nonce += 1;
    }
}

/// Its outputs have these values, and the value as their script.
fn transaction(input: TxIn, values: &[u64]) -> Transaction {
    let output = |sat: &u64| TxOut { value: Amount::from_sat(*sat), script_pubkey: script(*sat) };
    let output = values.iter().map(output).collect();
    Transaction { version: transaction::Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output }
}

fn script(sat: u64) -> ScriptBuf {
    ScriptBuf::from_bytes(sat.to_be_bytes().to_vec())
}

fn spend(transaction: &Transaction, index: u32) -> TxIn {
    TxIn { previous_output: OutPoint::new(transaction.compute_txid(), index), ..TxIn::default() }
}

fn id(transaction: &Transaction) -> TxId {
    Bytes(transaction.compute_txid().to_byte_array())
}

fn prepared(height: u32, blocks: &[bitcoin::Block]) -> Result<Vec<Block>, Refusal> {
    blocks.iter().zip(height..).map(|(block, height)| Block::new(height, block.clone())).collect()
}

/// A signer that has seen block 100.
struct World {
    view: ChainView,
    miner: Miner,
    channel: ChannelState,
}

impl World {
    fn new() -> Self {
        let mut miner = Miner { height: 99, last: BlockHash::all_zeros(), branch: 0 };
        let first = miner.mine(&[]);
        let mut world = Self { view: ChainView::default(), miner, channel: ChannelState::default() };
        world.show(100, &[first]).unwrap();
        world
    }

    fn show(&mut self, height: u32, blocks: &[bitcoin::Block]) -> Result<(), Refusal> {
        let blocks = prepared(height, blocks)?;
        if let Some(progress) = self.view.connect(Network::Regtest, height, &blocks)?
            && let Some(next) = progress.apply(&[0; 32], &self.channel, &Simple)
        {
            self.channel = next;
        }
        Ok(())
    }

    fn mine(&mut self, transactions: &[Transaction]) {
        let block = self.miner.mine(transactions);
        self.show(self.miner.height, &[block]).unwrap();
    }

    fn wait(&mut self, blocks: u32) {
        (0..blocks).for_each(|_| self.mine(&[]));
    }

    /// Replaces the blocks after `fork` with empty ones.
    fn reorganise(&mut self, fork: Miner) {
        let (depth, first) = ((self.miner.height - fork.height) as usize, fork.height + 1);
        self.miner = Miner { branch: self.miner.branch + 1, ..fork };
        let blocks = self.miner.empty(depth + 1);
        self.show(first, &blocks).unwrap();
    }

    fn open(&mut self, by_us: bool) -> Transaction {
        self.fund(by_us, CAPACITY)
    }

    /// Registers a channel, and mines its funding transaction.
    fn fund(&mut self, by_us: bool, sat: u64) -> Transaction {
        let funding = transaction(TxIn { sequence: Sequence::ZERO, ..TxIn::default() }, &[sat]);
        let parameters = v1::ChannelParameters { is_outbound_from_holder: by_us, ..Default::default() };
        let parameters = Parameters { encoded: parameters.encode_to_vec(), lasting: Bytes([0; 32]), parent: None };
        let outpoint = FundingOutpoint { txid: id(&funding), vout: 0 };
        let (counterparty, holder) = (BTreeMap::new(), BTreeMap::new());
        self.channel.fundings = vec![Funding { outpoint, parameters, counterparty, holder }];
        self.mine(std::slice::from_ref(&funding));
        funding
    }

    /// Gives both sides a commitment with these HTLCs. Returns the counterparty's, which has outputs for those of at
    /// least 1000 satoshi.
    fn commit(&mut self, funding: &Transaction, htlcs: &[Listed]) -> Transaction {
        let values: Vec<u64> = htlcs.iter().map(|htlc| htlc.amount_msat / 1000).filter(|sat| *sat >= 1000).collect();
        let commitment = transaction(spend(funding, 0), &values);
        let money = Money { balance_msat: 1_000_000_000, htlcs: htlcs.to_vec(), ..Money::default() };
        let known = Commitment { content: Bytes([0; 32]), txid: id(&commitment) };
        self.channel.fundings[0].counterparty.insert(0, known);
        self.channel.ledger.commit(FundingSpend::Commitment(Side::Counterparty, 0), &money);
        self.channel.ledger.commit(FundingSpend::Commitment(Side::Holder, 0), &money);
        commitment
    }

    fn payments(&self) -> Vec<u8> {
        self.channel.ledger.hashes().iter().map(|hash| hash.0[0]).collect()
    }
}

const CAPACITY: u64 = 5_000_000;
/// The [`script`] of this value pays the node.
const HOME: u64 = 777_000;

struct Simple;

impl Payees for Simple {
    fn pays_home(&self, output: &TxOut) -> bool {
        output.script_pubkey == script(HOME).to_p2wsh()
    }

    fn to_remote(&self, _: &Funding) -> Option<ScriptBuf> {
        Some(script(HOME))
    }

    fn second_level(&self, _: &[u8; 32], funding: &Funding, _: u64) -> Option<(ScriptBuf, bool)> {
        Some((script(HOME), funding.decoded().channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc))
    }
}

impl Scripts for Simple {
    fn funds(&self, transaction: &Transaction, _: &Funding) -> bool {
        transaction.output[0].value.to_sat() == CAPACITY
    }

    fn of_htlcs(
        &self,
        _: &[u8; 32],
        _: &ChannelState,
        _: (&Funding, FundingSpend),
        htlcs: &[Listed],
    ) -> Option<Vec<ScriptBuf>> {
        Some(htlcs.iter().map(|htlc| script(htlc.amount_msat / 1000)).collect())
    }
}

fn htlc(outgoing: bool, sat: u64, payment: u8) -> Listed {
    Listed { outgoing, amount_msat: sat * 1000, expiry: 200, hash: Bytes([payment; 32]) }
}

fn refused(result: Result<(), Refusal>, why: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.rule == Rule::Chain && refusal.why.contains(why), "{refusal}");
}

#[test]
fn blocks_follow_each_other() {
    let mut world = World::new();
    let blocks = world.miner.empty(5);
    refused(world.show(102, &blocks[1..]), "block 101 is missing");
    refused(world.show(101, &blocks[1..]), "does not state this height");
    refused(world.show(101, &[&blocks[..1], &blocks[2..3]].concat()), "does not state this height");
    world.show(101, &blocks[..3]).unwrap();
    // Some of them again, as after a crash of the leader.
    world.show(102, &blocks[1..]).unwrap();
    assert_eq!((world.view.height, world.view.hashes().next()), (105, Some(world.miner.last)));
    let mut stranger = Miner { height: 105, last: BlockHash::all_zeros(), branch: 1 };
    refused(world.show(106, &stranger.empty(2)), "does not follow");
}

#[test]
fn a_block_needs_work_and_its_own_transactions() {
    let mut world = World::new();
    let good = world.miner.mine(&[]);
    let mut idle = good.clone();
    work_on(&mut idle, false);
    refused(world.show(101, &[idle]), "too little work");
    let mut other = good.clone();
    other.txdata.push(transaction(TxIn::default(), &[1]));
    refused(world.show(101, &[other]), "do not match its header");
    world.show(101, &[good]).unwrap();
}

#[test]
fn the_target_changes_as_the_network_prescribes() {
    // Blocks 30240, 32255 and 32256 of the main network.
    let (before, after) = (CompactTarget::from_consensus(0x1d00_ffff), CompactTarget::from_consensus(0x1d00_d86a));
    let last = Known { hash: Bytes([0; 32]), bits: before.to_consensus(), time: 1262152739 };
    let view = ChainView { height: 32255, blocks: [last].into(), periods: [Some(1261130161), None] };
    let allows = |view: &ChainView, height, bits| view.allows(Network::Bitcoin, height, bits);
    assert!(allows(&view, 32256, after) && !allows(&view, 32256, before));
    assert!(allows(&view, 32257, before) && !allows(&view, 32257, after));
    // If the signer has not seen the beginning of the period, it allows any possible adjustment.
    let unsure = ChainView { periods: [None, None], ..view };
    let impossible = Target::from(before).max_transition_threshold_unchecked().max_transition_threshold_unchecked();
    assert!(allows(&unsure, 32256, after) && !allows(&unsure, 32256, impossible.to_compact_lossy()));
    // A stranger's first block of the main network would be cheap otherwise.
    assert!(!ChainView::default().allows(Network::Bitcoin, 900_000, before));
    assert!(ChainView::default().allows(Network::Bitcoin, 900_000, CompactTarget::from_consensus(0x1702_0000)));
}

#[test]
fn test_networks_may_set_their_targets_in_their_own_ways() {
    let allows = |network, last: u32, height, next: u32| {
        let last = Known { hash: Bytes([0; 32]), bits: last, time: 1_700_060_450 };
        let view = ChainView { height: height - 1, blocks: [last].into(), periods: [Some(1_700_000_000), None] };
        view.allows(network, height, CompactTarget::from_consensus(next))
    };
    // After twenty minutes, testnet4 allows its easiest target. The next block has the usual one again, and a new period
    // starts from that of the last period's first block (BIP 94).
    let (usual, easiest) = (0x1903_a30c, 0x1d00_ffff);
    for (last, height, next) in [(usual, 4030, easiest), (easiest, 4031, usual), (easiest, 4032, usual - 1)] {
        assert!(allows(Network::Testnet4, last, height, next), "block {height}");
    }
    assert!(!allows(Network::Testnet4, easiest, 4031, 0x1d01_ffff));
    // A signet with a block every 30 seconds keeps its target after 2016 blocks, and changes it on a schedule of its own.
    let easiest = 0x1e03_77ae;
    assert!(allows(Network::Signet, easiest, 4032, easiest));
    assert!(allows(Network::Signet, easiest, 4033, easiest - 1));
    assert!(!allows(Network::Signet, easiest, 4032, easiest + 1));
}

#[test]
fn only_a_chain_with_more_work_replaces_another() {
    let mut world = World::new();
    let mut fork = Miner { branch: 1, ..world.miner.clone() };
    world.wait(3);
    let other = fork.empty(4);
    refused(world.show(101, &other[..3]), "does not have more work");
    assert_eq!(world.view.height, 103);
    // One block with the headers of the next ones is enough, because a request cannot hold many blocks.
    let headers = other[1..].iter().map(|block| bitcoin::Block { header: block.header, txdata: vec![] });
    let proven: Vec<_> = other[..1].iter().cloned().chain(headers).collect();
    world.show(101, &proven).unwrap();
    assert_eq!((world.view.height, world.view.hashes().next()), (101, Some(other[0].block_hash())));
    world.show(102, &other[1..]).unwrap();
    assert_eq!((world.view.height, world.view.hashes().next()), (104, Some(fork.last)));
}

#[test]
fn the_record_stays_small() {
    let mut world = World::new();
    let mut early = Miner { branch: 1, ..world.miner.clone() };
    world.wait(KEPT as u32 + 10);
    assert_eq!(world.view.hashes().count(), KEPT);
    assert!(postcard::to_vec(&world.view).unwrap().len() < 50 * KEPT);
    refused(world.show(101, &early.empty(KEPT + 20)), "does not follow one of the last 144 blocks");
}

#[test]
fn a_channel_counts_when_its_funding_is_deep_enough() {
    for (by_us, depth) in [(true, 1), (false, FUNDING_DEPTH)] {
        let mut world = World::new();
        let fork = world.miner.clone();
        world.open(by_us);
        for reached in 1..=depth {
            assert_eq!(world.channel.ledger.backed, reached == depth, "{reached} of {depth}");
            world.wait(1);
        }
        world.reorganise(fork);
        assert!(!world.channel.ledger.backed && world.channel.sightings.funded.is_none());
    }
}

#[test]
fn an_output_of_less_value_funds_nothing() {
    let mut world = World::new();
    world.fund(true, CAPACITY - 1);
    world.wait(FUNDING_DEPTH);
    assert!(!world.channel.ledger.backed);
}

#[test]
fn a_commitment_on_the_chain_decides_what_is_pending() {
    let mut world = World::new();
    let funding = world.open(true);
    let commitment = world.commit(&funding, &[htlc(true, 20_000, 1), htlc(true, 30_000, 2), htlc(true, 500, 3)]);
    // Only our own commitment has the fourth.
    let money = Money { balance_msat: 1_000_000_000, htlcs: vec![htlc(true, 40_000, 4)], ..Money::default() };
    world.channel.ledger.commit(FundingSpend::Commitment(Side::Holder, 1), &money);
    let on_chain = FundingSpend::Commitment(Side::Counterparty, 0);
    world.mine(std::slice::from_ref(&commitment));
    assert!(world.channel.sightings.is_spent_by(on_chain));
    assert!(world.channel.sightings.check_unspent(FundingSpend::Commitment(Side::Counterparty, 1)).is_ok());
    assert!(world.channel.sightings.check_unspent(FundingSpend::Commitment(Side::Counterparty, 2)).is_err());
    world.wait(4);
    assert_eq!(world.payments(), [1, 2, 3, 4], "the commitment is not final yet");
    world.wait(1);
    assert_eq!(world.payments(), [1, 2]);

    // We take back the first, and the peer claims the second.
    let (ours, mut theirs) = (transaction(spend(&commitment, 0), &[1]), transaction(spend(&commitment, 1), &[1]));
    (theirs.input[0].sequence, theirs.output[0].script_pubkey) = (Sequence(1), script(1).to_p2wsh());
    world.mine(&[ours, theirs]);
    world.wait(4);
    assert_eq!(world.payments(), [1, 2]);
    world.wait(1);
    assert_eq!(world.payments(), [2]);
    assert!(world.channel.ledger.backed);
    // What the peer has claimed has left, until the incoming payment is over.
    assert!(world.channel.sightings.outputs.is_empty());
    assert_eq!((world.payments(), world.channel.ledger.is_settled()), (vec![2], true));
}

#[test]
fn a_spend_can_be_undone_until_it_is_final() {
    for (depth, is_undone) in [(5, true), (6, false)] {
        let mut world = World::new();
        let funding = world.open(true);
        let commitment = world.commit(&funding, &[htlc(true, 20_000, 1)]);
        let fork = world.miner.clone();
        world.mine(&[commitment]);
        world.wait(depth - 1);
        world.reorganise(fork);
        assert_eq!(world.channel.sightings.spent.is_none(), is_undone, "{depth} blocks");
        assert!(world.channel.ledger.backed);
    }
}

#[test]
fn a_close_ends_everything_and_an_old_state_raises_an_alarm() {
    for is_old_state in [false, true] {
        let mut world = World::new();
        let funding = world.open(true);
        world.commit(&funding, &[htlc(true, 20_000, 1)]);
        world.channel.close_signed = true;
        let mut closing = transaction(spend(&funding, 0), &[700_000, 330, 800_000]);
        if is_old_state {
            closing.lock_time = LockTime::from_consensus(0x2000_0001);
            closing.input[0].sequence = Sequence(0x8000_0001);
        }
        world.mine(std::slice::from_ref(&closing));
        let closed = is_old_state.then_some(world.miner.height);
        assert!(world.channel.sightings.check_unspent(FundingSpend::Commitment(Side::Counterparty, 1)).is_err());
        assert_eq!(world.channel.sightings.unpunished(), closed);
        world.wait(5);
        assert_eq!(world.payments().is_empty(), !is_old_state, "the peer may take it until we have punished it");
        world.mine(&[transaction(spend(&closing, 0), &[1])]);
        assert_eq!(world.channel.sightings.unpunished(), closed);
        world.mine(&[transaction(spend(&closing, 2), &[1])]);
        assert_eq!(world.channel.sightings.unpunished(), None);
        world.wait(4);
        assert_eq!(world.payments().is_empty(), !is_old_state, "the penalty is not final yet");
        world.wait(1);
        assert!(world.payments().is_empty());
    }
}

/// An earlier version did not note the funding of its channels. Their peers have revoked something, though.
#[test]
fn a_coin_that_never_funded_the_channel_raises_no_alarm() {
    for revoked in [None, Some(0)] {
        let mut world = World::new();
        let coin = world.fund(false, 1);
        world.channel.counterparty.revoked = revoked;
        world.mine(&[transaction(spend(&coin, 0), &[700_000])]);
        assert_eq!(world.channel.sightings.unpunished().is_some(), revoked.is_some());
    }
}
