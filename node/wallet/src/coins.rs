//! The operators' view of the wallet: coins, addresses and descriptors. Also rescans old blocks.

use std::{cmp::Reverse, collections::BTreeSet, ops::Range, sync::Arc};

use bdk_wallet::{
    KeychainKind,
    chain::{BlockId, ChainPosition, ConfirmationBlockTime, TxUpdate},
};
use bitcoin::{Address, Amount, Block, OutPoint, Transaction, Txid};
use holdfast_model::Page;

use crate::{
    addresses::scripts::{AddressIndex, Form, KEYCHAINS, places},
    wallet::{Inner, Wallet, WalletError},
};

/// An unspent output.
#[derive(Clone, Debug)]
pub struct Coin {
    pub outpoint: OutPoint,
    pub value: Amount,
    pub address: Option<Address>,
    /// The height of its block.
    pub height: Option<u32>,
    pub is_change: bool,
    /// Promised to a transaction that is not sent yet, or reserved for the fees of a channel's close.
    pub is_promised: bool,
    /// Whether it is a block reward that the next block may not spend yet.
    pub is_immature: bool,
}

/// An address that was given out. [`Wallet::address_of`] looks it up, because a list shows few of many.
#[derive(Clone, Debug)]
pub struct GivenAddress {
    pub index: u32,
    pub form: Form,
    pub is_change: bool,
    /// The sum of all payments to it, unconfirmed ones included.
    pub received: Amount,
    pub is_used: bool,
}

impl Wallet {
    /// All coins, largest first.
    pub fn coins(&self) -> Vec<Coin> {
        let inner = self.lock();
        let network = inner.wallet.network();
        let mut coins: Vec<Coin> = inner
            .wallet
            .list_unspent()
            .map(|coin| Coin {
                outpoint: coin.outpoint,
                value: coin.txout.value,
                address: Address::from_script(&coin.txout.script_pubkey, network).ok(),
                height: match coin.chain_position {
                    ChainPosition::Confirmed { anchor, .. } => Some(anchor.block_id.height),
                    ChainPosition::Unconfirmed { .. } => None,
                },
                is_change: coin.keychain == KeychainKind::Internal,
                is_promised: inner.wallet.is_outpoint_locked(coin.outpoint) || inner.reservations.has(&coin.outpoint),
                is_immature: !inner.is_mature(coin),
            })
            .collect();
        coins.sort_by_key(|coin| (Reverse(coin.value), coin.outpoint));
        coins
    }

    /// The part of the pending balance that is in block rewards.
    pub fn immature_sat(&self) -> u64 {
        let inner = self.lock();
        if inner.wallet.view().rewards.is_empty() {
            return 0;
        }
        inner.wallet.list_unspent().filter(|coin| !inner.is_mature(coin)).map(|coin| coin.txout.value.to_sat()).sum()
    }

    /// One of the wallet's transactions and its fee, even if it has been replaced.
    pub fn sent(&self, txid: Txid) -> Option<(Transaction, Amount)> {
        let inner = self.lock();
        let tx = inner.wallet.tx_graph().get_tx(txid)?;
        let fee = inner.wallet.fee(&tx)?;
        Some((tx.as_ref().clone(), fee))
    }

    /// A page of the addresses that were given out, newest first; with `change`, those for change follow. A position says
    /// whether its address is for change, its index, and whether it is taproot.
    pub fn addresses(&self, change: bool, page: &Page<(bool, u32, bool)>) -> Vec<GivenAddress> {
        let inner = self.lock();
        let mut all = Vec::new();
        for keychain in KEYCHAINS.into_iter().take(if change { 2 } else { 1 }) {
            let mut end = inner.wallet.scripts().next_index(keychain);
            match page.after {
                Some((true, ..)) if keychain == KeychainKind::External => continue,
                Some((is_change, index, _)) if is_change == (keychain == KeychainKind::Internal) => {
                    end = end.min(index.saturating_add(1));
                }
                _ => {}
            }
            // Each key has at least one address, but the last page may have shown those of the first key.
            let count = u32::try_from(page.limit).unwrap_or(u32::MAX).saturating_add(1);
            let keys = received(&inner, keychain, end.saturating_sub(count)..end);
            for [p2wpkh, taproot] in keys.into_iter().rev() {
                // A restored database may not know the form, and anybody who has seen a key can pay to its other one.
                let is_taproot = taproot.is_used || !taproot.is_change && inner.taproot.given.contains(&taproot.index);
                all.extend((p2wpkh.is_used || !is_taproot).then_some(p2wpkh));
                all.extend(is_taproot.then_some(taproot));
            }
        }
        if let Some((is_change, index, is_taproot)) = page.after {
            let after = (is_change, Reverse(index), is_taproot);
            all.retain(|it| (it.is_change, Reverse(it.index), it.form == Form::Taproot) > after);
        }
        all.truncate(page.limit);
        all
    }

    pub fn address_of(&self, given: &GivenAddress) -> Address {
        let keychain = if given.is_change { KeychainKind::Internal } else { KeychainKind::External };
        self.lock().wallet.address(AddressIndex { keychain, index: given.index, form: given.form })
    }

    /// The receive address with this index.
    pub fn given(&self, index: u32, form: Form) -> GivenAddress {
        received(&self.lock(), KeychainKind::External, index..index + 1)[0][form as usize].clone()
    }

    /// The watch-only descriptors with their checksums: for receiving, and for change.
    pub fn descriptors(&self) -> [String; 2] {
        let inner = self.lock();
        KEYCHAINS.map(|keychain| inner.wallet.scripts().branch(keychain).descriptor.to_string())
    }

    /// The same for the taproot addresses, which have the keys and indexes of the other receive addresses.
    pub fn taproot_descriptor(&self) -> String {
        self.lock().wallet.scripts().branch(KeychainKind::External).taproot.to_string()
    }

    /// The next index of each descriptor.
    pub fn next_indexes(&self) -> [u32; 2] {
        let inner = self.lock();
        KEYCHAINS.map(|keychain| inner.wallet.scripts().next_index(keychain))
    }

    /// Searches a block of the wallet's chain for its transactions, and returns those that it had missed. First
    /// [recall](Self::recall) the relatives of all the block's transactions, or a settled one would count a second time.
    pub fn scan(&self, block: &Block, height: u32) -> Result<Vec<Txid>, WalletError> {
        let paid_ahead = self.paid_ahead(block);
        let mut inner = self.lock();
        let id = BlockId { height, hash: block.block_hash() };
        let tip = inner.wallet.latest_checkpoint();
        if height > tip.height() {
            return Ok(Vec::new());
        }
        if tip.get(height).is_some_and(|known| known.hash() != id.hash) {
            return Err(WalletError::Reorganised(height));
        }
        for AddressIndex { keychain, index, .. } in paid_ahead {
            inner.wallet.scripts_mut().reveal_to(keychain, index);
        }
        let is_overlooked = self.note_taproot_deposits(&inner, block) && inner.taproot.has_overlooked(height);
        let mut fresh = Vec::new();
        let mut update = TxUpdate::<ConfirmationBlockTime>::default();
        let anchor = ConfirmationBlockTime { block_id: id, confirmation_time: u64::from(block.header.time) };
        // The tracker forgets old deposits, and would report them again.
        let mut reported: BTreeSet<OutPoint> = BTreeSet::new();
        let mut made: BTreeSet<OutPoint> = BTreeSet::new();
        for tx in &block.txdata {
            let txid = tx.compute_txid();
            let mut ours = false;
            for (vout, output) in (0..).zip(&tx.output) {
                if inner.wallet.is_mine(&output.script_pubkey) {
                    made.insert(OutPoint { txid, vout });
                    ours = true;
                }
            }
            let spends =
                |outpoint: &OutPoint| made.contains(outpoint) || inner.wallet.scripts().txout(*outpoint).is_some();
            ours |= tx.input.iter().any(|input| spends(&input.previous_output));
            if ours {
                if inner.wallet.get_tx(txid).is_some_and(|known| known.chain_position.is_confirmed()) {
                    let outputs = made.range(OutPoint { txid, vout: 0 }..=OutPoint { txid, vout: u32::MAX });
                    let (old, new): (Vec<OutPoint>, Vec<OutPoint>) =
                        outputs.copied().partition(|output| inner.wallet.scripts().txout(*output).is_some());
                    // An earlier release may have stored the transaction for the sake of another output.
                    let was_seen =
                        |output: &OutPoint| !(is_overlooked && tx.output[output.vout as usize].script_pubkey.is_p2tr());
                    reported.extend(old.into_iter().filter(was_seen));
                    if !new.is_empty() {
                        fresh.push(txid);
                    }
                } else {
                    fresh.push(txid);
                }
                update.txs.push(Arc::new(tx.clone()));
                update.anchors.insert((anchor, txid));
            }
        }
        if !update.txs.is_empty() {
            inner.wallet.apply_update(tip.insert(id), update)?;
            self.record(&mut inner);
            let tip = inner.wallet.latest_checkpoint().height();
            self.deposited(&mut inner, |deposits, address| {
                let found = deposits.scanned(block, height, tip, address);
                found.into_iter().filter(|deposit| !reported.contains(&deposit.outpoint)).collect()
            });
        }
        inner.taproot.scanned(self.kv(), id);
        Ok(fresh)
    }
}

/// Both addresses of each of these keys, with what they have received.
fn received(inner: &Inner, keychain: KeychainKind, indexes: Range<u32>) -> Vec<[GivenAddress; 2]> {
    let (scripts, is_change) = (inner.wallet.scripts(), keychain == KeychainKind::Internal);
    let unused = |index, form| GivenAddress { index, form, is_change, received: Amount::ZERO, is_used: false };
    let mut all: Vec<_> =
        indexes.clone().map(|index| [unused(index, Form::P2wpkh), unused(index, Form::Taproot)]).collect();
    for (place, settled) in scripts.settled().range(places(keychain, indexes.clone())) {
        let paid = &mut all[(place.index - indexes.start) as usize][place.form as usize];
        (paid.received, paid.is_used) = (settled.sum, settled.payments > 0);
    }
    let outputs = scripts.outputs(keychain, indexes.clone());
    let outputs = outputs.filter(|(_, outpoint)| inner.wallet.view().positions.contains_key(&outpoint.txid));
    for (place, output) in outputs.filter_map(|(_, outpoint)| scripts.txout(outpoint)) {
        let paid = &mut all[(place.index - indexes.start) as usize][place.form as usize];
        (paid.received, paid.is_used) = (paid.received + output.value, true);
    }
    all
}

#[cfg(test)]
mod tests {
    use lightning::chain::Listen;

    use super::*;
    use crate::tests::{Memory, all_addresses, block, open, pay};

    #[test]
    fn addresses_come_newest_first_with_what_each_has_received() {
        let wallet = open(&Arc::new(Memory::default()));
        let [first, second] = [(); 2].map(|()| wallet.new_address().script_pubkey());
        let change = wallet.own_script();
        let paid = vec![pay(first.clone(), 1000, 1), pay(first.clone(), 2000, 2), pay(change.clone(), 500, 3)];
        wallet.block_connected(&block(wallet.best_block().block_hash, 1, paid), 1);
        let show = |given| (wallet.address_of(&given).script_pubkey(), given.received.to_sat(), given.is_used);
        let listed = |change| all_addresses(&wallet, change).into_iter().map(show).collect::<Vec<_>>();
        let expected = [(second, 0, false), (first, 3000, true), (change, 500, true)];
        assert_eq!(listed(true), expected);
        assert_eq!(listed(false), expected[..2]);
        let mut page = Page { after: None, limit: 1 };
        for address in expected {
            let [given] = &wallet.addresses(true, &page)[..] else { panic!("a page has one address") };
            assert_eq!(show(given.clone()), address);
            page.after = Some((given.is_change, given.index, given.form == Form::Taproot));
        }
        assert!(wallet.addresses(true, &page).is_empty());
    }
}
