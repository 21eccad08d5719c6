//! Coins that are reserved for the fees of LDK's on-chain claims.
//!
//! Until a claim is confirmed, LDK keeps replacing its transaction with one that pays more from the same coins. So the coins
//! stay reserved until none of the claim's transactions can confirm any more.

use std::collections::{BTreeSet, HashMap};

use bitcoin::{Block, OutPoint, Transaction};
use holdfast_model::KvKey;
use lightning::chain::{ClaimId, channelmonitor::ANTI_REORG_DELAY};
use serde::{Deserialize, Serialize};

use crate::storage::records::Kv;

const NAMESPACE: &str = "bumps";

/// The claims that have reserved coins. The database has one record for each.
#[derive(Default)]
pub struct Reservations(HashMap<ClaimId, Claim>);

#[derive(Debug, thiserror::Error)]
#[error("the record of the UTXOs reserved for claim `{0}` is malformed")]
pub struct ReservationError(String);

#[derive(Default, Serialize, Deserialize)]
struct Claim {
    /// The channel's funding output, and those that the claim spends.
    needs: BTreeSet<OutPoint>,
    coins: BTreeSet<OutPoint>,
    /// The height at which one of `needs` was spent. If the claim is not complete, LDK asks for coins again.
    spent_at: Option<u32>,
    #[serde(default)]
    bid: Option<Bid>,
    /// The last bid, if a block has taken only the commitment. Its transaction is useless then, but stays in mempools.
    #[serde(default)]
    stale_bid: Option<Bid>,
}

/// What a claim's transaction takes from the wallet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bid {
    /// In satoshi per 1000 weight units, for the transaction together with its parents.
    pub rate: u32,
    /// The height at which the rate was chosen.
    pub height: u32,
    pub deadline: Option<u32>,
    /// The weight of the claim without the wallet's inputs and outputs.
    pub weight: u64,
    pub coins: Vec<OutPoint>,
    pub fee_sat: u64,
    /// Into how many outputs the change is divided.
    pub pieces: u64,
}

impl Reservations {
    pub fn load(records: &HashMap<KvKey, Vec<u8>>) -> Result<Self, ReservationError> {
        let parse = |(key, value): (&KvKey, &Vec<u8>)| {
            let id = hex::decode(&key.key).ok().and_then(|id| id.try_into().ok());
            let claim = serde_json::from_slice(value).ok();
            id.map(ClaimId).zip(claim).ok_or_else(|| ReservationError(key.key.clone()))
        };
        records.iter().filter(|(key, _)| key.primary == NAMESPACE).map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub fn has(&self, coin: &OutPoint) -> bool {
        self.0.values().any(|claim| claim.coins.contains(coin))
    }

    pub fn coins(&self) -> BTreeSet<OutPoint> {
        self.0.values().flat_map(|claim| &claim.coins).copied().collect()
    }

    /// The claim for which the coin is reserved.
    pub fn holder(&self, coin: &OutPoint) -> Option<ClaimId> {
        self.0.iter().find(|(_, claim)| claim.coins.contains(coin)).map(|(id, _)| *id)
    }

    pub fn last_bid(&self, id: &ClaimId) -> Option<Bid> {
        self.0.get(id)?.bid.clone()
    }

    /// The bid of a child that still spends the coin, although its commitment has confirmed without it.
    pub fn stale_bid(&self, coin: &OutPoint) -> Option<Bid> {
        self.0.get(&self.holder(coin)?)?.stale_bid.clone()
    }

    pub fn record_bid(&mut self, kv: &Kv, id: ClaimId, bid: Bid) {
        self.change(kv, id, |claim| claim.bid = Some(bid));
    }

    /// Reserves coins for a claim. It keeps the earlier ones, because the transaction that spends them may still confirm.
    pub fn reserve(&mut self, kv: &Kv, id: ClaimId, needs: &BTreeSet<OutPoint>, coins: &[OutPoint]) {
        self.take(kv, coins, Some(id));
        self.change(kv, id, |claim| {
            claim.needs.clone_from(needs);
            claim.coins.extend(coins);
            claim.spent_at = None;
            claim.stale_bid = None;
        });
    }

    /// Takes coins from all claims but one.
    pub fn take(&mut self, kv: &Kv, coins: &[OutPoint], but: Option<ClaimId>) {
        let losers =
            self.0.iter().filter(|(id, claim)| Some(**id) != but && coins.iter().any(|c| claim.coins.contains(c)));
        for loser in losers.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(kv, loser, |claim| claim.coins.retain(|coin| !coins.contains(coin)));
        }
    }

    /// Records a transaction that bitcoind accepted, and returns whether it pays for a claim. If so, it has replaced the claim's
    /// earlier transactions, and coins that only those spent become free.
    pub fn sent(&mut self, kv: &Kv, tx: &Transaction) -> bool {
        let spent: Vec<_> = tx.input.iter().map(|input| input.previous_output).collect();
        let paid = self.0.iter().find(|(_, claim)| spent.iter().any(|coin| claim.coins.contains(coin)));
        let Some((id, claim)) = paid.map(|(id, claim)| (*id, claim)) else { return false };
        if !claim.coins.iter().all(|coin| spent.contains(coin)) {
            self.change(kv, id, |claim| claim.coins.retain(|coin| spent.contains(coin)));
        }
        true
    }

    /// Frees the coins of claims that are too deep in the chain for a reorganisation to undo.
    pub fn connected(&mut self, kv: &Kv, block: &Block, height: u32) {
        if self.0.is_empty() {
            return;
        }
        let spenders: HashMap<_, _> =
            block.txdata.iter().flat_map(|tx| tx.input.iter().map(move |input| (input.previous_output, tx))).collect();
        let settled = self.0.iter().filter(|(_, claim)| claim.needs.iter().any(|output| spenders.contains_key(output)));
        for id in settled.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(kv, id, |claim| {
                let mut mined = claim.needs.iter().filter_map(|output| Some(spenders.get(output)?.compute_txid()));
                let is_only_parent = mined.all(|txid| claim.needs.iter().any(|output| output.txid == txid));
                let bid = claim.bid.take();
                claim.stale_bid = if is_only_parent { bid } else { None };
                claim.spent_at = Some(height);
            });
        }
        let is_over = |claim: &Claim| claim.spent_at.is_some_and(|spent_at| height + 1 >= spent_at + ANTI_REORG_DELAY);
        for id in self.0.iter().filter(|(_, claim)| is_over(claim)).map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(kv, id, |claim| claim.coins.clear());
        }
    }

    /// Frees the coins of the claims that need this output.
    pub fn release(&mut self, kv: &Kv, output: OutPoint) {
        let hopeless = self.0.iter().filter(|(_, claim)| claim.needs.contains(&output));
        for id in hopeless.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(kv, id, |claim| claim.coins.clear());
        }
    }

    /// Changes a claim and its record. A claim without coins has no record.
    fn change(&mut self, kv: &Kv, id: ClaimId, change: impl FnOnce(&mut Claim)) {
        let claim = self.0.entry(id).or_default();
        change(claim);
        let key = hex::encode(id.0);
        let recorded = match claim.coins.is_empty() {
            true => {
                self.0.remove(&id);
                kv.remove(NAMESPACE, "", &key, false)
            }
            // Cannot fail: plain data with string keys.
            false => kv.write(NAMESPACE, "", &key, serde_json::to_vec(claim).expect("a claim encodes")),
        };
        if let Err(error) = recorded {
            tracing::error!(%error, "the commit buffer refused the record of reserved UTXOs");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, sync::Arc};

    use bitcoin::{Amount, Txid, hashes::Hash};
    use lightning::chain::Listen;

    use super::*;
    use crate::{
        Reserve, Wallet,
        tests::{Memory, block, open, pay},
    };

    const COIN: u64 = 50_000;
    const CLOSE: ClaimId = ClaimId([1; 32]);
    const HTLC: ClaimId = ClaimId([2; 32]);

    /// An output of a channel; `pay` with the same salt spends it.
    fn output(salt: u32) -> OutPoint {
        OutPoint { txid: Txid::from_byte_array([7; 32]), vout: salt }
    }

    /// Opens a wallet with this many confirmed coins, and returns both.
    fn funded(kv: &Arc<Memory>, coins: u32) -> (Wallet, Vec<OutPoint>) {
        let wallet = open(kv);
        let paid: Vec<_> = (0..coins).map(|salt| pay(wallet.new_address().script_pubkey(), COIN, salt)).collect();
        let coins = paid.iter().map(|tx| OutPoint { txid: tx.compute_txid(), vout: 0 }).collect();
        mine(&wallet, paid);
        (wallet, coins)
    }

    fn mine(wallet: &Wallet, txdata: Vec<Transaction>) {
        let tip = wallet.best_block();
        wallet.block_connected(&block(tip.block_hash, tip.height, txdata), tip.height + 1);
    }

    fn spending(coins: &[OutPoint]) -> Transaction {
        let mut tx = pay(Default::default(), 1000, 0);
        tx.input = coins.iter().map(|coin| bitcoin::TxIn { previous_output: *coin, ..Default::default() }).collect();
        tx
    }

    fn holders(wallet: &Wallet) -> Vec<Option<ClaimId>> {
        wallet.claim_coins().iter().map(|coin| coin.holder).collect()
    }

    fn free(wallet: &Wallet) -> u64 {
        wallet.balance().spendable_sat
    }

    #[test]
    fn reserved_coins_stay_reserved_after_a_takeover() {
        let kv = Arc::new(Memory::default());
        let (first, coins) = funded(&kv, 1);
        assert_eq!(holders(&first), [None]);
        assert!(first.reserve_for(CLOSE, &[output(100)].into(), &coins));
        let bid = Bid { rate: 5000, height: 1, deadline: Some(30), weight: 1400, coins, fee_sat: 9000, pieces: 1 };
        first.record_bid(CLOSE, bid.clone());
        let next = open(&kv);
        next.release_all_but(&HashSet::new());
        for wallet in [first, next] {
            assert_eq!(free(&wallet), 0);
            let to = wallet.own_script();
            assert!(wallet.build_payment(to, Amount::from_sat(10_000), 250, 1, Reserve::default()).is_err());
            assert_eq!(holders(&wallet), [Some(CLOSE)]);
            assert_eq!(wallet.last_bid(&CLOSE).as_ref(), Some(&bid));
        }
    }

    #[test]
    fn the_coins_of_a_channel_that_was_never_funded_are_freed() {
        let kv = Arc::new(Memory::default());
        let (wallet, coins) = funded(&kv, 2);
        assert!(wallet.reserve_for(CLOSE, &[output(100), output(101)].into(), &coins[..1]));
        assert!(wallet.reserve_for(HTLC, &[output(102)].into(), &coins[1..]));
        wallet.release_claims(output(100));
        assert_eq!((free(&wallet), free(&open(&kv))), (COIN, COIN));
    }

    #[test]
    fn a_recall_turns_a_reserved_coin_into_a_free_one() {
        let kv = Arc::new(Memory::default());
        let (wallet, coins) = funded(&kv, 1);
        assert!(wallet.reserve_for(CLOSE, &[output(100)].into(), &coins));
        let recall = wallet.build_recall(&coins, Amount::from_sat(9000)).unwrap().unsigned_tx;
        assert_eq!(holders(&wallet), [Some(CLOSE)], "the signer may still refuse");
        wallet.recalled(&recall);
        let next = open(&kv);
        assert_eq!((holders(&next), free(&next), next.unconfirmed()), (vec![None], COIN - 9000, vec![recall]));
    }

    #[test]
    fn a_child_stays_known_as_stale_only_while_it_can_confirm() {
        let ours = spending(&[output(100)]);
        let theirs = pay(Default::default(), 2000, 100);
        let anchor = OutPoint { txid: ours.compute_txid(), vout: 0 };
        for (mined, is_stale) in
            [(vec![ours.clone()], true), (vec![theirs], false), (vec![ours, spending(&[anchor])], false)]
        {
            let kv = Arc::new(Memory::default());
            let (wallet, coins) = funded(&kv, 1);
            assert!(wallet.reserve_for(CLOSE, &[output(100), anchor].into(), &coins));
            let bid = Bid { rate: 5000, height: 1, deadline: None, weight: 1400, coins, fee_sat: 9000, pieces: 1 };
            wallet.record_bid(CLOSE, bid.clone());
            mine(&wallet, mined);
            assert_eq!(open(&kv).claim_coins()[0].stale_bid, is_stale.then_some(bid));
        }
    }

    #[test]
    fn a_record_without_a_bid_loads() {
        let key = KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: hex::encode(CLOSE.0) };
        let record = format!(r#"{{"needs":["{}"],"coins":["{}"],"spent_at":null}}"#, output(1), output(2));
        let loaded = Reservations::load(&[(key, record.into_bytes())].into()).unwrap();
        assert_eq!((loaded.holder(&output(2)), loaded.last_bid(&CLOSE)), (Some(CLOSE), None));
    }

    #[test]
    fn a_coin_that_was_promised_meanwhile_is_not_reserved() {
        let (wallet, coins) = funded(&Arc::new(Memory::default()), 1);
        wallet.build_payment(wallet.own_script(), Amount::from_sat(10_000), 250, 1, Reserve::default()).unwrap();
        assert!(!wallet.reserve_for(CLOSE, &[output(100)].into(), &coins));
    }

    #[test]
    fn coins_are_freed_when_no_reorganisation_can_undo_the_claim() {
        let (wallet, coins) = funded(&Arc::new(Memory::default()), 1);
        let reserve = || assert!(wallet.reserve_for(CLOSE, &[output(100), output(101)].into(), &coins));
        let settle = |salt| {
            mine(&wallet, vec![pay(Default::default(), 1000, salt)]);
            (2..ANTI_REORG_DELAY).for_each(|_| mine(&wallet, vec![]));
            assert_eq!(free(&wallet), 0);
        };
        reserve();
        settle(100);
        // LDK asks again: only a part of the claim was settled.
        reserve();
        mine(&wallet, vec![]);
        assert_eq!(free(&wallet), 0);
        settle(101);
        mine(&wallet, vec![]);
        assert_eq!(free(&wallet), COIN);
    }

    #[test]
    fn coins_of_a_replaced_transaction_are_freed() {
        let kv = Arc::new(Memory::default());
        let (wallet, coins) = funded(&kv, 3);
        for chosen in [&coins[..2], &coins[1..]] {
            assert!(wallet.reserve_for(CLOSE, &[output(100)].into(), chosen));
        }
        assert_eq!(free(&wallet), 0, "the first may still confirm");
        wallet.saw_unconfirmed(&spending(&coins[1..]));
        assert_eq!(free(&wallet), COIN);
        // Another claim takes one of them.
        assert!(wallet.reserve_for(HTLC, &[output(101)].into(), &coins[2..]));
        assert_eq!(HashSet::from_iter(holders(&wallet)), HashSet::from([None, Some(CLOSE), Some(HTLC)]));
        assert_eq!(free(&open(&kv)), COIN);
    }
}
