use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt::Debug,
    mem,
    sync::{Arc, Mutex},
};

use bdk_wallet::KeychainKind;
use bitcoin::{Amount, Block, BlockHash, ScriptBuf, TxIn, hashes::Hash};
use holdfast_model::{Deposit, DepositStanding};
use lightning::chain::Listen;
use proptest::{
    collection::vec,
    test_runner::{Config, RngSeed, TestRunner},
};

use super::*;
use crate::{
    Form, Listed, Movement,
    addresses::scripts::AddressIndex,
    storage::records::BLOCKS_KEPT,
    tests::{Memory, Standby, all_addresses, block, open, pay, whole_list},
};

/// The index of an address that only a rescan finds.
const FAR: u32 = 150;

/// A leader with its standby and its database.
struct Node {
    wallet: Wallet,
    standby: Standby,
    kv: Arc<Memory>,
    table: BTreeMap<Txid, SettledTransaction>,
    /// Every report of a deposit, and of a payment that the wallet does not know.
    deposits: Arc<Mutex<Vec<Deposit>>>,
    unknown: Arc<Mutex<Vec<Txid>>>,
}

impl Node {
    fn new() -> Self {
        let (standby, kv, table, deposits, unknown) = Default::default();
        let mut node = Self { wallet: open(&kv), standby, kv, table, deposits, unknown };
        node.take_over();
        node
    }

    fn follow(&mut self) {
        self.standby.follow(self.kv.0.lock().unwrap().clone());
    }

    fn take_over(&mut self) {
        self.follow();
        let (deposits, unknown, tip) = (self.deposits.clone(), self.unknown.clone(), self.wallet.best_block().height);
        let newest = BTreeMap::from_iter(deposits.lock().unwrap().iter().map(|it| (it.outpoint, it.clone())));
        let may_change = |it: &Deposit| {
            it.standing < DepositStanding::Confirmed || it.block.is_some_and(|at| at.0 + Deposit::WATCHED_BLOCKS > tip)
        };
        let committed = newest.into_values().filter(may_change).collect();
        self.wallet = mem::take(&mut self.standby)
            .take_over(&self.kv)
            .with_deposits(1, committed, Box::new(move |deposit| deposits.lock().unwrap().push(deposit)))
            .with_unknown_payments(Box::new(move |tx| unknown.lock().unwrap().push(tx.compute_txid())));
        self.follow();
    }

    fn settle(&mut self) -> Vec<SettledTransaction> {
        let rows = self.wallet.settle(|_, _| false, |mined| mined.change_sat.to_be_bytes().into());
        for row in &rows {
            assert!(self.table.insert(row.txid, row.clone()).is_none(), "{} has moved twice", row.txid);
        }
        rows
    }

    /// Selects the rows as the store does.
    fn recall(&mut self, txids: &[Txid]) -> usize {
        let is_named = |row: &&SettledTransaction| row.parents.iter().chain([&row.txid]).any(|id| txids.contains(id));
        let families: HashSet<Txid> = self.table.values().filter(is_named).map(|row| row.family).collect();
        let rows = self.table.extract_if(.., |_, row| families.contains(&row.family));
        let rows: Vec<_> = rows.map(|(_, row)| row).collect();
        assert_eq!(self.wallet.recall(&rows).unwrap().len(), rows.len(), "one was in memory and in the table");
        rows.len()
    }

    /// Uses no clock, so that two wallets rank rivals alike.
    fn see(&self, tx: &Transaction, at: u32) {
        let mut inner = self.wallet.lock();
        inner.wallet.apply_unconfirmed(tx, at.into());
        self.wallet.record(&mut inner);
    }

    /// All answers that need no recall, with their names.
    fn answers(&self) -> Vec<(&'static str, String)> {
        let wallet = &self.wallet;
        let settled = self.table.values().filter(|row| row.place.is_some());
        let mut listed = wallet.transactions(&whole_list());
        listed.extend(settled.clone().map(|row| Listed::of_settled(row).unwrap()));
        // A transaction whose block the wallet has missed shows that of any descendant. Even a restart changes which.
        let is_guessed = |txid| wallet.knows(txid) && wallet.lock().wallet.view().height(&txid).is_none();
        listed.sort_by_key(|it| it.txid);
        let listed = listed.iter().map(|it| {
            let block = if is_guessed(it.txid) { Err(it.block.is_some()) } else { Ok((it.block, it.time_s)) };
            let Movement { spent_sat, paid, .. } = wallet.movement_of(it);
            (it.txid, block, spent_sat, paid)
        });
        let mut coins = wallet.coins();
        coins.iter_mut().filter(|it| is_guessed(it.outpoint.txid)).for_each(|it| it.height = it.height.and(Some(0)));
        let history = wallet.history();
        let mut booked = BTreeMap::from_iter(history.transactions.iter().map(|it| (it.txid, it.change_sat)));
        booked
            .extend(settled.map(|row| (row.txid, i64::from_be_bytes(row.booked.clone().unwrap().try_into().unwrap()))));
        let lost = wallet.double_spent().into_iter().filter(|(_, lost)| lost.confirmations < BLOCKS_KEPT);
        vec![
            ("balance", text((wallet.balance(), history.coins_sat))),
            ("coins", text(coins)),
            ("addresses", text(all_addresses(wallet, true))),
            ("next addresses", text((wallet.next_indexes(), wallet.unpaid_in_a_row(), wallet.own_script()))),
            ("list", text(Vec::from_iter(listed))),
            ("ledger", text(booked)),
            ("unconfirmed", text(&wallet.lock().wallet.view().unconfirmed)),
            ("recently lost", text(BTreeMap::from_iter(lost))),
            ("deposits", text(self.deposits.lock().unwrap())),
            ("unknown payments", text(self.unknown.lock().unwrap())),
        ]
    }

    /// All that a repeated withdrawal asks about its transaction.
    fn answers_about(&mut self, tx: &Transaction) -> String {
        let txid = tx.compute_txid();
        self.recall(&[txid]);
        let wallet = &self.wallet;
        let spent_sat = wallet.movement(txid).filter(|_| wallet.knows(txid)).map(|it| it.spent_sat);
        let is_own = wallet.movement(txid).is_some_and(|it| it.spent_sat.iter().all(Option::is_some));
        let spenders = wallet.spenders(OutPoint { txid, vout: 0 }).into_iter().collect::<BTreeSet<_>>();
        let sent = is_own.then(|| (wallet.sent(txid), wallet.substitute(txid, None, |_| true)));
        text((wallet.knows(txid), wallet.double_spent().get(&txid), spent_sat, sent, spenders))
    }
}

fn text(value: impl Debug) -> String {
    format!("{value:?}")
}

/// One chain, and two nodes of one seed that follow it. Only the second moves anything.
struct World {
    nodes: [Node; 2],
    /// With their heights. The blocks between them are empty.
    chain: Vec<(u32, Block)>,
    mempool: Vec<Transaction>,
    made: Vec<Transaction>,
    /// The outputs that the seed can spend, even if the wallets have missed them.
    coins: Vec<(OutPoint, Amount)>,
    scripts: Vec<ScriptBuf>,
    far: Option<Txid>,
    salt: u32,
}

impl World {
    fn new() -> Self {
        let (chain, mempool, made, coins, scripts) = Default::default();
        Self { nodes: [Node::new(), Node::new()], chain, mempool, made, coins, scripts, far: None, salt: 0 }
    }

    fn both<T: PartialEq + Debug>(&mut self, mut ask: impl FnMut(&mut Node) -> T) -> T {
        let [plain, moving] = self.nodes.each_mut().map(&mut ask);
        assert_eq!(plain, moving);
        plain
    }

    /// A new address, or one that was given out before.
    fn address(&mut self, pick: usize) -> ScriptBuf {
        if self.scripts.is_empty() || !pick.is_multiple_of(3) {
            let script = self.both(|node| node.wallet.new_address().script_pubkey());
            self.scripts.push(script.clone());
            return script;
        }
        self.scripts[pick % self.scripts.len()].clone()
    }

    /// Adds a transaction to the mempool. It spends `inputs` or a stranger's coin, and its last output pays a stranger.
    fn send(&mut self, inputs: &[OutPoint], own: Vec<ScriptBuf>) -> Transaction {
        self.salt += 1;
        let mut tx = pay(ScriptBuf::new().to_p2wsh(), 1, self.salt);
        if !inputs.is_empty() {
            tx.input = inputs.iter().map(|coin| TxIn { previous_output: *coin, ..TxIn::default() }).collect();
        }
        let value = |coin| self.coins.iter().find(|it| it.0 == coin).map_or(Amount::ONE_BTC, |it| it.1);
        let value = tx.input.iter().map(|input| value(input.previous_output)).sum::<Amount>() / 3;
        let count = own.len() as u32;
        tx.output.splice(..0, own.into_iter().map(|script_pubkey| TxOut { value, script_pubkey }));
        self.coins.extend((0..count).map(|vout| (OutPoint::new(tx.compute_txid(), vout), value)));
        self.mempool.push(tx.clone());
        self.made.push(tx.clone());
        tx
    }

    /// Spends coins with or without change. The wallets may see that only in a block.
    fn withdraw(&mut self, inputs: &[OutPoint], pick: usize) {
        let change = (!pick.is_multiple_of(4)).then(|| self.both(|node| node.wallet.own_script()));
        let tx = self.send(inputs, Vec::from_iter(change));
        if !pick.is_multiple_of(5) {
            self.nodes.iter().for_each(|node| node.see(&tx, self.salt));
        }
    }

    fn mined(&self) -> impl Iterator<Item = &Transaction> {
        self.chain.iter().flat_map(|(_, block)| &block.txdata)
    }

    /// Takes the transactions that are valid after the chain, and after each other.
    fn valid<'a>(&self, offered: impl Iterator<Item = &'a Transaction>, may_conflict: bool) -> Vec<Transaction> {
        let mut taken: Vec<Transaction> = Vec::new();
        for tx in offered {
            let is_free = |input: &TxIn| {
                let coin = input.previous_output;
                let rivals = self.mined().chain(taken.iter().filter(|_| !may_conflict));
                (self.coins.iter().all(|it| it.0 != coin)
                    || self.mined().chain(&taken).any(|parent| parent.compute_txid() == coin.txid))
                    && rivals.flat_map(|other| &other.input).all(|other| other.previous_output != coin)
            };
            if tx.input.iter().all(is_free) {
                taken.push(tx.clone());
            }
        }
        taken
    }

    fn unspent(&self) -> Vec<OutPoint> {
        let all = || self.mined().chain(&self.mempool);
        let is_spent = |coin: &OutPoint| all().flat_map(|tx| &tx.input).any(|input| input.previous_output == *coin);
        let exists = |coin: &OutPoint| all().any(|tx| tx.compute_txid() == coin.txid);
        self.coins.iter().map(|it| it.0).filter(|coin| exists(coin) && !is_spent(coin)).collect()
    }

    fn height(&self) -> u32 {
        self.chain.last().map_or(0, |(height, _)| *height)
    }

    /// Mines the mempool, or a part of it. Wallets that miss the block see none of its transactions.
    fn mine(&mut self, height: u32, pick: usize, is_missed: bool) {
        self.salt += 1;
        let offered = (pick..).zip(&self.mempool).filter(|(at, _)| pick.is_multiple_of(2) || at % 3 > 0);
        let previous = match self.chain.last() {
            Some((last, block)) if last + 1 == height => block.block_hash(),
            _ if height == 1 => self.nodes[0].wallet.lock().wallet.latest_checkpoint().iter().last().unwrap().hash(),
            _ => BlockHash::hash(&height.to_be_bytes()),
        };
        let mut next = block(previous, self.salt, self.valid(offered.map(|(_, tx)| tx), false));
        next.header.time = self.salt;
        let seen = if is_missed { Block { txdata: Vec::new(), ..next } } else { next.clone() };
        self.nodes.iter().for_each(|node| node.wallet.block_connected(&seen, height));
        self.chain.push((height, next));
        self.mempool = self.valid(self.mempool.iter(), true);
    }

    /// Returns how many transactions it has recalled, and how many it has found.
    fn rescan(&mut self, index: usize) -> [usize; 2] {
        let (height, block) = self.chain[index].clone();
        let txids: Vec<Txid> = block.txdata.iter().map(Transaction::compute_txid).collect();
        let recalled = self.nodes[1].recall(&txids);
        if self.far.is_some_and(|far| txids.contains(&far)) {
            self.nodes.iter().for_each(|node| node.wallet.derive(FAR + 1, 0));
        }
        [recalled, self.both(|node| node.wallet.scan(&block, height).unwrap()).len()]
    }

    /// Returns what the step has covered.
    fn step(&mut self, step: u8, pick: usize) -> Vec<&'static str> {
        let (unspent, mut covered) = (self.unspent(), Vec::new());
        let coins = |count| Vec::from_iter(unspent.iter().copied().cycle().skip(pick).take(unspent.len().min(count)));
        match step {
            0 if self.far.is_none() => {
                let place = AddressIndex { keychain: KeychainKind::External, index: FAR, form: Form::P2wpkh };
                let far = self.nodes[0].wallet.lock().wallet.scripts().script(place);
                let own = vec![self.address(pick), far];
                self.far = Some(self.send(&[], own).compute_txid());
            }
            0..3 => {
                let own = (0..=pick % 2).map(|more| self.address(pick + more)).collect();
                self.send(&[], own);
            }
            3..8 if !unspent.is_empty() => self.withdraw(&coins(1 + pick % 3), pick),
            8..10 if !self.mempool.is_empty() => {
                let original = &self.mempool[pick % self.mempool.len()];
                let is_mined = |coin: &OutPoint| self.mined().any(|tx| tx.compute_txid() == coin.txid);
                let further = coins(pick % 2).into_iter().filter(is_mined);
                self.withdraw(&Vec::from_iter(further.chain([original.input[0].previous_output])), pick / 2);
            }
            10..13 => self.mine(self.height() + 1, pick, pick.is_multiple_of(3)),
            13 if !self.chain.is_empty() => {
                let (height, stale) = self.chain.pop().unwrap();
                self.mempool.splice(..0, stale.txdata);
                self.mine(height, pick, false);
            }
            14..17 => self.mine(self.height() + [1000, 2014, 2015, 2016][pick % 4], pick / 4, false),
            17..20 if !self.chain.is_empty() => match self.rescan(pick % self.chain.len()) {
                [0, _] => {}
                [_, 0] => covered.push("a rescan of settled transactions"),
                _ => covered.push("a rescan that finds a relative of one"),
            },
            20 => self.nodes.iter_mut().for_each(Node::follow),
            21 => {
                for node in &mut self.nodes {
                    if pick.is_multiple_of(2) {
                        node.standby = Standby::default();
                    }
                    node.take_over();
                }
                let has_links = self.nodes[1].kv.0.lock().unwrap().keys().any(|key| key.key.starts_with("spent-"));
                covered.extend(has_links.then_some("a takeover with a settled neighbour"));
            }
            22 if !self.made.is_empty() => {
                let tx = self.made[pick % self.made.len()].clone();
                self.both(|node| node.answers_about(&tx));
            }
            _ => {}
        }
        self.compare();
        if !pick.is_multiple_of(7) {
            let rows = self.nodes[1].settle();
            covered.extend(rows.iter().map(|row| if row.place.is_some() { "a move" } else { "a move of a loser" }));
            if !rows.is_empty() {
                self.compare();
            }
        }
        covered
    }

    fn compare(&self) {
        for ((name, plain), (_, moving)) in self.nodes[0].answers().into_iter().zip(self.nodes[1].answers()) {
            assert_eq!(plain, moving, "{name}");
        }
    }
}

#[test]
fn a_move_changes_no_answer() {
    compare_histories(60, RngSeed::Fixed(1));
}

/// `PROPTEST_CASES` and `PROPTEST_RNG_SEED` search further.
#[test]
fn a_move_changes_no_answer_in_many_histories() {
    let config = Config::default();
    compare_histories(config.cases, config.rng_seed);
}

fn compare_histories(cases: u32, rng_seed: RngSeed) {
    let config = Config { cases, rng_seed, failure_persistence: None, ..Config::default() };
    let covered = RefCell::new(BTreeSet::new());
    let run = TestRunner::new(config).run(&vec((0..23u8, 0..420usize), 20..70), |steps| {
        let mut world = World::new();
        for (step, pick) in steps {
            covered.borrow_mut().extend(world.step(step, pick));
        }
        for tx in world.made.clone() {
            world.nodes[1].settle();
            world.both(|node| node.answers_about(&tx));
        }
        world.compare();
        Ok(())
    });
    run.unwrap();
    assert_eq!(covered.borrow().len(), 5, "the runs have covered only {covered:?}");
}

#[test]
fn a_transaction_settles_when_it_and_the_spenders_of_its_coins_are_2016_blocks_deep() {
    let mut world = World::new();
    let own = vec![world.address(1), world.address(1)];
    let deposit = world.send(&[], own).compute_txid();
    world.mine(1, 0, false);
    let [first, second] = [0, 1].map(|vout| {
        let withdrawal = world.send(&[OutPoint::new(deposit, vout)], Vec::new()).compute_txid();
        world.mine(2 + vout, 0, false);
        withdrawal
    });
    for (height, settled) in [(2016, vec![]), (2017, vec![first]), (2018, vec![deposit, second])] {
        world.mine(height, 0, false);
        assert_eq!(Vec::from_iter(world.nodes[1].settle().iter().map(|row| row.txid)), settled, "at {height}");
    }
}

#[test]
fn ten_times_the_settled_transactions_leave_the_same_records() {
    let [(few, few_bytes), (many, many_bytes)] = [30, 300].map(|count| {
        let mut world = World::new();
        let (script, node) = (world.address(1), &mut world.nodes[1]);
        for height in 1..=count {
            let deposit = pay(script.clone(), 1000, height);
            let mut withdrawal = pay(ScriptBuf::new(), 900, height);
            withdrawal.input[0].previous_output = OutPoint::new(deposit.compute_txid(), 0);
            let mined = block(node.wallet.best_block().block_hash, height, vec![deposit, withdrawal]);
            node.wallet.block_connected(&mined, height);
        }
        node.wallet.block_connected(&block(BlockHash::all_zeros(), 0, vec![]), 3000);
        assert_eq!(node.settle().len(), 2 * count as usize);
        let inner = node.wallet.lock();
        assert_eq!(
            (inner.wallet.tx_graph().all_txouts().count(), inner.wallet.latest_checkpoint().iter().count()),
            (0, 3)
        );
        let records = node.kv.0.lock().unwrap();
        (records.len(), records.values().map(Vec::len).sum::<usize>())
    });
    // The address's count of payments and its sum each have one more digit.
    assert_eq!((many, many_bytes), (few, few_bytes + 2));
}

/// After a restore, the wallet may not yet watch an address that the lost commits have given out and spent from.
#[test]
fn a_rescan_books_a_spent_coin_of_a_settled_deposit_whose_address_was_unknown() {
    let mut world = World::new();
    world.step(0, 1);
    let deposit = world.far.unwrap();
    let change = world.both(|node| node.wallet.own_script());
    world.send(&[0, 1].map(|vout| OutPoint::new(deposit, vout)), vec![change]);
    must_be_exact_after_a_rescan(world);
}

/// The same with the other side in memory: the deposit stays for its first coin, and the spender of its second settles.
#[test]
fn a_rescan_books_a_settled_spender_of_a_coin_whose_address_was_unknown() {
    let mut world = World::new();
    world.step(0, 1);
    let deposit = world.far.unwrap();
    let change = world.both(|node| node.wallet.own_script());
    let spender = world.send(&[OutPoint::new(deposit, 1)], vec![change]).compute_txid();
    world.send(&[OutPoint::new(spender, 0)], Vec::new());
    must_be_exact_after_a_rescan(world);
}

/// Moves what is settled, and gives out addresses up to [`FAR`]. After a restart and a rescan, the bookings must add up to the coins.
fn must_be_exact_after_a_rescan(mut world: World) {
    [1, 3000].into_iter().for_each(|height| world.mine(height, 0, false));
    world.nodes[1].settle();
    for node in &mut world.nodes {
        node.wallet.skip_to([FAR + 1, 0]);
        node.standby = Standby::default();
        node.take_over();
    }
    for index in 0..world.chain.len() {
        world.rescan(index);
    }
    for (node, name) in world.nodes.iter().zip(["the plain wallet", "the wallet that moves"]) {
        let history = node.wallet.history();
        let in_memory: i64 = history.transactions.iter().map(|mined| mined.change_sat).sum();
        let notes = node.table.values().filter_map(|row| row.booked.clone());
        let settled: i64 = notes.map(|note| i64::from_be_bytes(note.try_into().unwrap())).sum();
        assert_eq!(in_memory + settled, history.coins_sat.cast_signed(), "{name}");
    }
}

#[test]
fn p8_a_damaged_row_is_an_error_that_changes_nothing() {
    let mut world = World::new();
    let own = vec![world.address(1)];
    let deposit = world.send(&[], own).compute_txid();
    world.send(&[OutPoint::new(deposit, 0)], Vec::new());
    [1, 3000].into_iter().for_each(|height| world.mine(height, 0, false));
    let mut rows = world.nodes[1].settle();
    rows[1].raw[0] ^= 1;
    let recalled = world.nodes[1].wallet.recall(&rows);
    assert!(matches!(recalled, Err(WalletError::Settled(txid)) if txid == rows[1].txid), "{recalled:?}");
    world.compare();
}

#[test]
fn a_consolidation_keeps_few_bytes_for_each_settled_deposit() {
    const COUNT: u32 = 1000;
    let mut world = World::new();
    let (script, node) = (world.address(1), &mut world.nodes[1]);
    let deposits = Vec::from_iter((0..COUNT).map(|salt| pay(script.clone(), 1000, salt)));
    let mut merge = pay(node.wallet.own_script(), 900 * u64::from(COUNT), 0);
    let spend = |tx: &Transaction| TxIn { previous_output: OutPoint::new(tx.compute_txid(), 0), ..TxIn::default() };
    merge.input = deposits.iter().map(spend).collect();
    node.wallet.block_connected(&block(node.wallet.best_block().block_hash, 1, deposits), 1);
    node.wallet.block_connected(&block(node.wallet.best_block().block_hash, 2, vec![merge.clone()]), 2);
    node.wallet.block_connected(&block(BlockHash::all_zeros(), 0, vec![]), 3000);
    assert_eq!(node.settle().len(), COUNT as usize);

    for when in ["after the move", "after a takeover"] {
        assert_eq!(node.wallet.fee(&merge), Some(Amount::from_sat(100 * u64::from(COUNT))), "{when}");
        assert_eq!(node.wallet.movement(merge.compute_txid()).unwrap().spent_sat, [Some(1000); COUNT as usize]);
        let inner = node.wallet.lock();
        let indexed = inner.wallet.scripts().outputs(KeychainKind::External, 0..u32::MAX).count();
        assert_eq!((inner.wallet.tx_graph().floating_txouts().count(), indexed), (0, 0), "in BDK {when}");
        drop(inner);
        node.take_over();
    }
    let records = node.kv.0.lock().unwrap();
    let spent = Vec::from_iter(records.iter().filter(|(key, _)| key.key.starts_with("spent-")));
    assert!(spent.len() <= 256, "{} records", spent.len());
    assert_eq!(spent.iter().map(|(_, bytes)| bytes.len()).sum::<usize>(), 67 * COUNT as usize);
}

#[test]
fn a_new_leader_watches_a_confirmed_deposit_only_as_long_as_the_last_would_have() {
    let mut world = World::new();
    let own = vec![world.address(1)];
    let coin = OutPoint::new(world.send(&[], own).compute_txid(), 0);
    world.mine(1, 0, false);
    for (tip, is_watched) in [(Deposit::WATCHED_BLOCKS, true), (Deposit::WATCHED_BLOCKS + 1, false)] {
        world.mine(tip, 0, false);
        let node = &world.nodes[0];
        let committed = Vec::from_iter(node.deposits.lock().unwrap().last().cloned());
        let next = open(&node.kv).with_deposits(1, committed, Box::new(|_| ()));
        let watches = [&node.wallet, &next].map(|wallet| !wallet.lock().deposits.inputs(&coin).is_empty());
        assert_eq!(watches, [is_watched; 2], "at {tip}");
    }
}
