//! Settled transactions leave memory, and the node answers as before.

use bitcoin::Txid;
use holdfast_model::{Page, TransactionPlace};
use holdfast_proto::{
    error::Error,
    node::v1,
    signer::v1::{Payout, order::What},
};
use holdfast_requests::spend::Permit;

use super::{
    OURS, World,
    withdrawals::{payee, request, transaction},
};

#[test]
fn p8_a_settled_withdrawal_is_neither_paid_nor_booked_again() {
    let mut world = World::with_ordered_withdrawal();
    let sent = world.witness(world.withdrawal()).unwrap();
    let txid: Txid = sent.txid.parse().unwrap();
    world.quiesce();
    world.mine();
    // Another withdrawal spends its change.
    let script_pubkey = payee().script_pubkey();
    let change = transaction(&sent).output.into_iter().enumerate().filter(|(_, it)| it.script_pubkey != script_pubkey);
    let utxos = change.map(|(vout, _)| format!("{txid}:{vout}")).collect();
    world.ours.keys.order(What::Payout(Payout { script_pubkey: script_pubkey.into_bytes(), amount_sat: 70_000 }));
    let node = world.ours.node.clone();
    let next = v1::SendCoinsRequest { amount_sat: Some(70_000), idempotency_key: "next".into(), utxos, ..request() };
    world.witness(async move { node.onchain.send(Permit::for_test(), next).await }).unwrap();
    world.quiesce();
    world.mine();
    let height = world.chain.lock().unwrap().height();
    (0..2015).for_each(|_| world.chain.lock().unwrap().mine());
    world.mine();
    world.quiesce();

    let before = world.wallet_answers();
    let moves = |world: &mut World| {
        let settled = world.ours.node.onchain.settled.clone();
        world.call(async move { settled.move_some().await }).unwrap();
        assert!(!world.ours.chain.wallet.knows(txid));
        for channel in world.channels.values().filter(|channel| channel.funder == OURS) {
            assert!(world.ours.chain.wallet.knows(channel.funding.txid), "an open channel's funding stays");
        }
    };
    moves(&mut world);
    assert_eq!(world.wallet_answers(), before, "after the move");
    world.crash();
    assert_eq!(world.wallet_answers(), before, "after a takeover");

    *world.store.invoices.is_settled_away.lock().unwrap() = true;
    let answer = world.witness(world.withdrawal());
    assert!(matches!(answer, Err(Error::Unavailable { .. })), "a failed read is not absence: {answer:?}");
    *world.store.invoices.is_settled_away.lock().unwrap() = false;
    assert_eq!(world.witness(world.withdrawal()).unwrap(), sent);
    assert_eq!(world.wallet_answers(), before, "after a repeat");

    moves(&mut world);
    let node = world.ours.node.clone();
    let blocks = v1::RescanWalletRequest { from_height: 1, block_count: height.cast_signed() };
    let found = world.call(async move { node.onchain.rescan(blocks).await }).unwrap().txids;
    assert!(found.is_empty(), "{found:?}");
    assert_eq!(world.ours.node.restore().behind(), None);
    assert_eq!(world.wallet_answers(), before, "after a rescan");
    moves(&mut world);
    world.crash();
    assert_eq!(world.wallet_answers(), before, "after the second move");
}

impl World {
    /// The list of transactions, the wallet's balance, and the number of the ledger's entries.
    fn wallet_answers(&mut self) -> (Vec<v1::Transaction>, i64, u64) {
        let ledger = self.ours.node.ledger.clone();
        self.ours.queue.with_state(|locked| ledger.follow(locked));
        self.quiesce();
        let any = v1::ListTransactionsRequest::default;
        let all = self.transactions(any(), 1000);
        let reversed = Vec::from_iter(all.iter().rev().cloned());
        assert_eq!(self.transactions(any(), 3), all);
        assert_eq!(
            self.transactions(v1::ListTransactionsRequest { oldest_first: true, skip_count: 2, ..any() }, 3),
            reversed[2..]
        );
        for one in &all {
            assert_eq!(
                self.transactions(v1::ListTransactionsRequest { txid: one.txid.clone(), ..any() }, 3),
                std::slice::from_ref(one)
            );
            let (from_height, to_height) = (one.block_height.unwrap(), one.block_height);
            let of_block = Vec::from_iter(all.iter().filter(|it| it.block_height == to_height).cloned());
            assert_eq!(self.transactions(v1::ListTransactionsRequest { from_height, to_height, ..any() }, 3), of_block);
        }
        (all, self.ours.chain.wallet.balance().confirmed_sat.cast_signed(), self.store.ledger_entries)
    }

    /// Reads all pages.
    fn transactions(&mut self, request: v1::ListTransactionsRequest, limit: usize) -> Vec<v1::Transaction> {
        let onchain = self.ours.node.onchain.clone();
        self.call(async move {
            let mut all: Vec<v1::Transaction> = Vec::new();
            loop {
                let place = |it: &v1::Transaction| {
                    TransactionPlace::new(it.block_height.map(i32::cast_unsigned), it.txid.parse().unwrap())
                };
                let page = onchain.transactions(&request, Page { after: all.last().map(place), limit }).await.unwrap();
                if page.is_empty() {
                    return all;
                }
                assert!(page.len() <= limit && all.len() < 100);
                all.extend(page);
            }
        })
    }
}
