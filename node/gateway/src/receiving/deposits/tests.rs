//! A leader with a chain in memory, which signs its own tips. It lies or falls behind where a test says so.

use std::future::ready;

use bitcoin::{
    Address, Amount, Block, BlockHash, Network, OutPoint, Transaction, TxIn, TxOut, Txid,
    bip32::{ChildNumber, Xpriv, Xpub},
    consensus::encode::serialize_hex,
    constants::genesis_block,
    hashes::Hash,
    secp256k1::{Message, Secp256k1},
};
use holdfast_client::v1::{
    EventKind::{DepositConfirmed, DepositMined, DepositSeen, DepositTakenBack},
    event::Subject,
};
use holdfast_proto::proofs::{BlockProof, HEADERS_AT_ONCE, tip_digest};
use tonic::Code;

use super::{claims::describe, *};
use crate::{
    contract::encode,
    receiving::receipts::Verdict::{Awaited, True, Unproven},
};

const NETWORK: Network = Network::Regtest;
const DEPTH: u32 = 3;
/// The branches of the wallet, and one that is not pinned.
const RECEIVE: u32 = 0;
const CHANGE: u32 = 1;
const FOREIGN: u32 = 2;

type Lie = fn(&mut v1::ProveTransactionsResponse);

struct Leader {
    blocks: Vec<Block>,
    mined: u32,
    tip: Option<v1::SignedTip>,
    /// It has the proofs of the blocks from this height on.
    first_proof: usize,
    lie: Lie,
    header_calls: Mutex<usize>,
}

impl Leader {
    fn new() -> Self {
        let blocks = vec![genesis_block(NETWORK)];
        Self { blocks, mined: 0, tip: None, first_proof: 0, lie: |_| (), header_calls: Mutex::default() }
    }

    /// Mines `count` blocks. The first has the transactions.
    fn mine(&mut self, count: u32, transactions: &[&Transaction]) {
        for number in 0..count {
            self.mined += 1;
            let mut block = self.blocks[0].clone();
            if number == 0 {
                block.txdata.extend(transactions.iter().copied().cloned());
            }
            block.header.prev_blockhash = self.blocks.last().unwrap().block_hash();
            block.header.merkle_root = block.compute_merkle_root().unwrap();
            block.header.nonce = self.mined;
            self.blocks.push(block);
        }
    }

    /// The signers catch up.
    fn sign(&mut self) {
        let height = self.blocks.len() as u32 - 1;
        let hash = self.blocks.last().unwrap().block_hash();
        let digest = Message::from_digest(tip_digest(NETWORK, height, hash));
        let signature = Secp256k1::new().sign_ecdsa(&digest, &key().private_key).serialize_compact().to_vec();
        self.tip = Some(v1::SignedTip { block_height: count(height), block_hash: hash.to_string(), signature });
    }

    fn find(&self, txid: &str) -> Option<(usize, &Transaction)> {
        let mut all =
            self.blocks.iter().enumerate().flat_map(|(height, block)| block.txdata.iter().map(move |tx| (height, tx)));
        all.find(|(_, tx)| tx.compute_txid().to_string() == txid)
    }

    fn deposit(&self, tx: &Transaction, confirmations: u32) -> v1::DepositEvent {
        let (height, _) = self.find(&tx.compute_txid().to_string()).unwrap();
        let (address, amount_sat) = describe(&tx.output[0], NETWORK);
        v1::DepositEvent {
            outpoint: OutPoint::new(tx.compute_txid(), 0).to_string(),
            address,
            amount_sat,
            confirmations: count(confirmations),
            block_height: count(height),
            block_hash: self.blocks[height].block_hash().to_string(),
            ..Default::default()
        }
    }

    fn listed(&self, tx: &Transaction) -> v1::Transaction {
        let v1::DepositEvent { address, amount_sat, block_height, block_hash, .. } = self.deposit(tx, 1);
        v1::Transaction {
            txid: tx.compute_txid().to_string(),
            change_sat: amount_sat,
            block_height: Some(block_height),
            block_hash,
            transaction: serialize_hex(tx),
            inputs: vec![v1::TransactionInput { outpoint: tx.input[0].previous_output.to_string(), own: false }],
            outputs: vec![v1::TransactionOutput { address, amount_sat, own: true }],
            ..Default::default()
        }
    }
}

impl Prover for Leader {
    async fn prove(&self, request: v1::ProveTransactionsRequest) -> Result<v1::ProveTransactionsResponse, Status> {
        let mut answer = v1::ProveTransactionsResponse { tip: self.tip.clone(), ..Default::default() };
        for asked in request.transactions {
            let is_there = |height: usize| {
                count(height) == asked.block_height
                    && (asked.block_hash.is_empty() || asked.block_hash == self.blocks[height].block_hash().to_string())
            };
            match self.find(&asked.txid).filter(|(height, _)| is_there(*height)) {
                None => answer.disowned.push(asked),
                Some((height, _)) if height < self.first_proof => {}
                Some((height, tx)) => {
                    answer.block_proofs.extend(BlockProof::encode(&self.blocks[height], |_| true));
                    let pays = |branch: &u32| tx.output[0].script_pubkey == address(*branch).script_pubkey();
                    let own = [RECEIVE, CHANGE].into_iter().filter(pays);
                    let outputs =
                        own.map(|branch| v1::OwnOutput { change: branch == CHANGE, ..Default::default() }).collect();
                    answer.transactions.push(v1::OwnTransaction { transaction: consensus::serialize(tx), outputs });
                }
            }
        }
        (self.lie)(&mut answer);
        Ok(answer)
    }

    async fn headers(&self, request: v1::GetBlockHeadersRequest) -> Result<v1::GetBlockHeadersResponse, Status> {
        *self.header_calls.lock() += 1;
        let older = self.blocks[..=request.block_height as usize].iter().rev().take(request.header_count as usize);
        Ok(v1::GetBlockHeadersResponse { headers: older.map(|block| consensus::serialize(&block.header)).collect() })
    }
}

fn key() -> Xpriv {
    Xpriv::new_master(NETWORK, &[7; 32]).unwrap()
}

fn address(branch: u32) -> Address {
    let secp = Secp256k1::new();
    let path = [branch, 0].map(|index| ChildNumber::Normal { index });
    Address::p2wpkh(&Xpub::from_priv(&secp, &key()).derive_pub(&secp, &path).unwrap().to_pub(), NETWORK)
}

fn pay(branch: u32, sat: u64) -> Transaction {
    let input = vec![TxIn { previous_output: OutPoint::new(Txid::hash(&sat.to_be_bytes()), 0), ..TxIn::default() }];
    let output = vec![TxOut { value: Amount::from_sat(sat), script_pubkey: address(branch).script_pubkey() }];
    Transaction { input, output, ..genesis_block(NETWORK).txdata[0].clone() }
}

/// Returns the checks of a gateway that has just started.
fn gateway() -> Deposits {
    let account = Xpub::from_priv(&Secp256k1::new(), &key());
    let descriptors = [RECEIVE, CHANGE].map(|branch| format!("wpkh({account}/{branch}/*)"));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pins.toml");
    let node_id = account.public_key;
    std::fs::write(&file, format!("node_id = '{node_id}'\nnetwork = 'regtest'\ndescriptors = {descriptors:?}"))
        .unwrap();
    Deposits::new(Arc::new(Pins::load(&file).unwrap()), DEPTH)
}

fn event(kind: v1::EventKind, deposit: &v1::DepositEvent) -> Arc<Entry> {
    Entry::new(v1::Event { kind: kind.into(), subject: Some(Subject::Deposit(deposit.clone())), ..Default::default() })
}

async fn confirmed(gateway: &Deposits, leader: &Leader, deposit: &v1::DepositEvent) -> Verdict {
    gateway.judge_events(leader, &[event(DepositConfirmed, deposit)]).await[0]
}

async fn listed(gateway: &Deposits, leader: &Leader, list: List, answer: Bytes) -> Code {
    let answer = gateway.list(leader, list, false, || ready(Ok(answer.clone()))).await;
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn transactions(one: v1::Transaction) -> Bytes {
    encode(&v1::ListTransactionsResponse { transactions: vec![one], ..Default::default() })
}

#[tokio::test(start_paused = true)]
async fn no_event_passes_with_a_false_amount_address_or_depth() {
    let [real, change, foreign, young] =
        [(RECEIVE, 1), (CHANGE, 2), (FOREIGN, 3), (RECEIVE, 4)].map(|(to, sat)| pay(to, sat));
    let mut leader = Leader::new();
    leader.mine(DEPTH, &[&real, &change, &foreign]);
    leader.mine(DEPTH - 1, &[&young]);
    leader.sign();
    let gateway = gateway();
    let honest = leader.deposit(&real, DEPTH);
    let invented = OutPoint::new(Txid::all_zeros(), 0).to_string();
    for (deposit, expected) in [
        (honest.clone(), True),
        (v1::DepositEvent { amount_sat: 2, ..honest.clone() }, Unproven),
        (v1::DepositEvent { address: address(CHANGE).to_string(), ..honest.clone() }, Unproven),
        (v1::DepositEvent { outpoint: invented, ..honest.clone() }, Unproven),
        (v1::DepositEvent { outpoint: honest.outpoint.replace(":0", ":1"), ..honest.clone() }, Unproven),
        (v1::DepositEvent { outpoint: honest.outpoint.to_uppercase(), ..honest.clone() }, Unproven),
        (v1::DepositEvent { block_hash: BlockHash::all_zeros().to_string(), ..honest.clone() }, Unproven),
        (v1::DepositEvent { confirmations: 100, ..honest.clone() }, Awaited),
        (v1::DepositEvent { block_height: 1, ..leader.deposit(&young, DEPTH) }, Unproven),
        (leader.deposit(&young, 1), Awaited),
        (leader.deposit(&change, DEPTH), Unproven),
        (leader.deposit(&foreign, DEPTH), Unproven),
    ] {
        assert_eq!(confirmed(&gateway, &leader, &deposit).await, expected, "{deposit:?}");
    }
    let subject = Some(Subject::Payment(Default::default()));
    let disguised = Entry::new(v1::Event { kind: DepositConfirmed.into(), subject, ..Default::default() });
    let events = [event(DepositMined, &leader.deposit(&young, 1)), event(DepositSeen, &honest), disguised];
    assert_eq!(gateway.judge_events(&leader, &events).await, [True, Unproven, Unproven]);
}

#[tokio::test(start_paused = true)]
async fn no_forged_tip_header_branch_or_owner_proves_a_deposit() {
    let [real, foreign] = [pay(RECEIVE, 1), pay(FOREIGN, 2)];
    let lies: [(&Transaction, Lie); 4] = [
        (&real, |answer| answer.tip = None),
        (&real, |answer| answer.tip.as_mut().unwrap().signature[40] ^= 1),
        (&real, |answer| answer.block_proofs.clear()),
        (&foreign, |answer| answer.transactions[0].outputs.push(v1::OwnOutput::default())),
    ];
    let mut leader = Leader::new();
    leader.mine(DEPTH, &[&real, &foreign]);
    leader.sign();
    for (tx, lie) in lies {
        leader.lie = lie;
        assert_eq!(confirmed(&gateway(), &leader, &leader.deposit(tx, DEPTH)).await, Awaited);
    }

    // This chain is longer, and the signers have never seen it.
    let mut forger = Leader { tip: leader.tip, ..Leader::new() };
    let forged = pay(RECEIVE, 3);
    forger.mine(2 * DEPTH, &[&forged]);
    assert_eq!(confirmed(&gateway(), &forger, &forger.deposit(&forged, DEPTH)).await, Awaited);
}

#[tokio::test(start_paused = true)]
async fn a_block_reward_is_confirmed_only_once_it_has_matured() {
    let mut reward = pay(RECEIVE, 1);
    reward.input[0].previous_output = OutPoint::null();
    let (gateway, mut leader) = (gateway(), Leader::new());
    leader.mine(99, &[&reward]);
    for expected in [Awaited, True] {
        leader.sign();
        assert_eq!(confirmed(&gateway, &leader, &leader.deposit(&reward, DEPTH)).await, expected);
        leader.mine(1, &[]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_passes_only_if_each_mined_entry_is_proven() {
    let [real, foreign] = [pay(RECEIVE, 1), pay(FOREIGN, 2)];
    let (gateway, mut leader) = (gateway(), Leader::new());
    leader.mine(1, &[]);
    leader.mine(1, &[&real, &foreign]);
    leader.sign();
    let honest = leader.listed(&real);
    let refused = refuse(holdfast_client::Mismatch::new("a lie")).code();
    let inflated = vec![v1::TransactionOutput { amount_sat: 2, ..honest.outputs[0].clone() }];
    for (transaction, expected) in [
        (honest.clone(), Code::Ok),
        (v1::Transaction { block_height: None, block_hash: String::new(), ..leader.listed(&foreign) }, Code::Ok),
        (v1::Transaction { block_height: None, ..honest.clone() }, refused),
        (v1::Transaction { change_sat: 2, ..honest.clone() }, refused),
        (v1::Transaction { outputs: inflated, ..honest.clone() }, refused),
        (v1::Transaction { block_height: Some(1), ..honest.clone() }, Code::Unavailable),
        (leader.listed(&foreign), Code::Unavailable),
    ] {
        let answer = transactions(transaction.clone());
        assert_eq!(listed(&gateway, &leader, List::Transactions, answer).await, expected, "{transaction:?}");
    }
    let v1::DepositEvent { outpoint, address, .. } = leader.deposit(&real, 1);
    let coin = v1::Utxo { outpoint, address, ..Default::default() };
    for (amount_sat, height, expected) in [(1, 2, Code::Ok), (2, 2, Code::Unavailable), (1, 1, Code::Unavailable)] {
        let utxos = vec![v1::Utxo { amount_sat, block_height: Some(height), ..coin.clone() }];
        let answer = encode(&v1::ListUtxosResponse { utxos, ..Default::default() });
        assert_eq!(listed(&gateway, &leader, List::Utxos, answer).await, expected, "{amount_sat} {height}");
    }
    assert_eq!(gateway.signed_height(&leader, 1000).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn p7_a_deposit_survives_200_blocks_without_signers() {
    let (gateway, mut leader, tx) = (gateway(), Leader::new(), pay(RECEIVE, 1));
    leader.sign();
    leader.mine(200, &[&tx]);
    let deposit = leader.deposit(&tx, DEPTH);
    assert_eq!(confirmed(&gateway, &leader, &deposit).await, Awaited);
    let answer = transactions(leader.listed(&tx));
    let stream = gateway.list(&leader, List::Transactions, true, || ready(Ok(answer.clone())));
    assert!(timeout(10 * LIST_TIMEOUT, stream).await.is_err(), "a stream neither fails nor passes it");
    leader.sign();
    assert_eq!(confirmed(&gateway, &leader, &deposit).await, True);
    assert_eq!(listed(&gateway, &leader, List::Transactions, answer).await, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_reorganisation_drops_only_the_events_of_stale_blocks() {
    let (gateway, mut leader, tx) = (gateway(), Leader::new(), pay(RECEIVE, 1));
    leader.mine(10, &[&tx]);
    leader.sign();
    let (stale, stale_tip) = (leader.deposit(&tx, DEPTH), leader.tip.clone());
    assert_eq!(confirmed(&gateway, &leader, &stale).await, True);

    // The signers are still on the old fork, which has another block at this height, ten deep.
    leader.blocks.truncate(1);
    leader.mine(11, &[&tx]);
    let current = leader.deposit(&tx, DEPTH);
    assert_eq!(confirmed(&gateway, &leader, &current).await, Awaited);
    leader.sign();
    let events = [event(DepositConfirmed, &stale), event(DepositConfirmed, &current)];
    assert_eq!(gateway.judge_events(&leader, &events).await, [Unproven, True]);
    leader.tip = stale_tip;
    assert_eq!(gateway.judge_events(&leader, &events).await, [Unproven, True], "an old signature changes nothing");
}

#[tokio::test(start_paused = true)]
async fn an_event_never_comes_after_the_one_that_takes_it_back() {
    let (mut leader, tx) = (Leader::new(), pay(RECEIVE, 1));
    leader.mine(DEPTH, &[&tx]);
    let events =
        [event(DepositConfirmed, &leader.deposit(&tx, DEPTH)), event(DepositTakenBack, &leader.deposit(&tx, 0))];
    assert_eq!(gateway().judge_events(&leader, &events).await, [Unproven, True]);
}

/// A rescan, a restore, an upgrade and a rollback all leave old blocks without a proof for a while.
#[tokio::test(start_paused = true)]
async fn an_old_deposit_waits_for_its_proof_and_each_header_is_fetched_once() {
    let [old, new] = [pay(RECEIVE, 1), pay(RECEIVE, 2)];
    let (gateway, mut leader) = (gateway(), Leader { first_proof: 2, ..Leader::new() });
    leader.mine(2 * HEADERS_AT_ONCE, &[&old]);
    leader.mine(DEPTH, &[&new]);
    leader.sign();
    let events = [&old, &new].map(|tx| event(DepositConfirmed, &leader.deposit(tx, DEPTH)));
    assert_eq!(gateway.judge_events(&leader, &events).await, [Awaited, True]);
    leader.first_proof = 0;
    assert_eq!(gateway.judge_events(&leader, &events).await, [True, True]);
    assert_eq!(*leader.header_calls.lock(), 3);

    // The gateway remembers both proofs, and needs only the new header.
    leader.first_proof = usize::MAX;
    leader.mine(1, &[]);
    leader.sign();
    assert_eq!(gateway.signed_height(&leader, i32::MAX).await.unwrap(), count(leader.mined));
    assert_eq!(gateway.judge_events(&leader, &events).await, [True, True]);
    assert_eq!(*leader.header_calls.lock(), 4);
}
