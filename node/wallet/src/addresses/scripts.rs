//! The wallet's addresses, and the outputs that pay to them.
//!
//! Each receive key has two addresses, P2WPKH and taproot, of which the wallet gives out one. It watches both, so one
//! index and one pinned key serve them, and a restored database need not know which was given out.

use std::{collections::BTreeMap, mem, ops::Range, thread};

use bdk_wallet::{
    KeychainKind,
    chain::{DescriptorExt, DescriptorId, Indexer, keychain_txout, spk_txout::SpkTxOutIndex},
    descriptor::{DescriptorError, ExtendedDescriptor},
    miniscript::{Descriptor, DescriptorPublicKey},
};
use bitcoin::{
    Amount, CompressedPublicKey, OutPoint, Script, ScriptBuf, Transaction, TxOut, Txid,
    bip32::{ChildNumber, KeySource, Xpub},
    hashes::Hash,
    secp256k1::{PublicKey, SECP256K1},
};

use crate::addresses::receive_scripts::ReceiveScripts;

pub(crate) const KEYCHAINS: [KeychainKind; 2] = [KeychainKind::External, KeychainKind::Internal];

/// How many keys the wallet watches beyond those that it has given out.
const AHEAD: u32 = 25;

pub(crate) struct Scripts {
    branches: [Branch; 2],
    /// How many keys of each keychain are given out.
    next: [u32; 2],
    receive: ReceiveScripts,
    /// The change scripts, and the receive scripts that were paid.
    watched: SpkTxOutIndex<AddressIndex>,
    /// The addresses that settled transactions have paid to. `watched` lacks their outputs.
    settled: BTreeMap<AddressIndex, Received>,
    /// The outputs that a settled transaction has made or spent while the other side is still in memory, each with its
    /// address if that is the wallet's. A consolidation has hundreds, and BDK would need six times the memory for them.
    spent: BTreeMap<OutPoint, (Option<AddressIndex>, TxOut)>,
    /// While this is set, new transactions are not searched for the wallet's outputs.
    pub is_paused: bool,
    staged: keychain_txout::ChangeSet,
}

/// What an address has received from settled transactions, without those that have lost.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    pub payments: u64,
    pub sum: Amount,
}

impl Scripts {
    /// Takes the scripts that were derived `before`, if it has the same keys.
    pub(crate) fn new(branches: [Branch; 2], stored: &keychain_txout::ChangeSet, before: Option<&Self>) -> Self {
        let next = branches.each_ref().map(|branch| stored.last_revealed.get(&branch.id).map_or(0, |last| last + 1));
        let (receive, watched, settled, spent, staged) = Default::default();
        let mut this = Self { branches, next, receive, watched, settled, spent, is_paused: false, staged };
        for (keychain, next) in KEYCHAINS.into_iter().zip(next) {
            let mut derived = 0;
            if let Some(before) = before.filter(|before| before.branch(keychain).id == this.branch(keychain).id) {
                derived = next.min(before.next_index(keychain)) + AHEAD;
                if keychain == KeychainKind::External {
                    this.receive = before.receive.clone();
                    this.receive.truncate(derived);
                } else {
                    for (place, script) in before.watched.all_spks().range(places(keychain, 0..derived)) {
                        this.watched.insert_spk(*place, script.clone());
                    }
                }
            }
            this.watch(keychain, derived..next + AHEAD);
        }
        this
    }

    /// Moves everything into a new index, except the outputs that it need not `keep`. BDK's index cannot forget one.
    pub(crate) fn take(&mut self, keep: impl Fn(OutPoint) -> bool) -> Self {
        let mut watched = SpkTxOutIndex::default();
        for (place, script) in self.watched.all_spks().range(places(KeychainKind::Internal, 0..u32::MAX)) {
            watched.insert_spk(*place, script.clone());
            if self.watched.is_used(place) {
                watched.mark_used(place);
            }
        }
        // An address must stay used, even if the wallet began to watch it only after its payment had settled.
        let is_only_proof =
            |place: &AddressIndex, coin: OutPoint| self.spent.contains_key(&coin) && !self.settled.contains_key(place);
        let kept = self.watched.txouts().filter(|(place, coin, _)| keep(*coin) || is_only_proof(place, *coin));
        for (place, outpoint, output) in kept {
            watched.insert_spk(*place, output.script_pubkey.clone());
            watched.scan_txout(outpoint, output);
        }
        Self {
            branches: self.branches.clone(),
            receive: mem::take(&mut self.receive),
            watched,
            settled: mem::take(&mut self.settled),
            spent: mem::take(&mut self.spent),
            staged: mem::take(&mut self.staged),
            ..*self
        }
    }

    pub(crate) fn settled(&self) -> &BTreeMap<AddressIndex, Received> {
        &self.settled
    }

    /// Returns what settled transactions have paid to an address, which counts as used from now on.
    pub(crate) fn settled_mut(&mut self, place: AddressIndex) -> &mut Received {
        self.watched.mark_used(&place);
        self.settled.entry(place).or_default()
    }

    /// Returns an output if exactly one of its maker and its spender is settled.
    pub(crate) fn spent(&self, coin: OutPoint) -> Option<&TxOut> {
        self.spent.get(&coin).map(|(_, output)| output)
    }

    /// Lists all such outputs from this one on.
    pub(crate) fn spent_from(&self, first: OutPoint) -> impl Iterator<Item = (&OutPoint, &TxOut)> {
        self.spent.range(first..).map(|(coin, (_, output))| (coin, output))
    }

    /// Takes the stored ones. Call it after the totals of the addresses are loaded.
    pub(crate) fn load_spent(&mut self, all: Vec<(OutPoint, TxOut)>) {
        let with_place = |(coin, output): (OutPoint, TxOut)| {
            let place = self.place(&output.script_pubkey);
            if place.is_some_and(|place| !self.settled.contains_key(&place)) {
                self.index_txout(coin, &output);
            }
            (coin, (place, output))
        };
        self.spent = all.into_iter().map(with_place).collect();
    }

    /// Adds or removes one. That never changes whether the output counts as the wallet's.
    pub(crate) fn set_spent(&mut self, coin: OutPoint, output: Option<TxOut>) {
        if let Some(output) = output {
            self.spent.insert(coin, (self.txout(coin).map(|(place, _)| *place), output));
        } else if let Some((Some(_), output)) = self.spent.remove(&coin) {
            self.index_txout(coin, &output);
        }
    }

    /// The index of the last key that any transaction has paid to.
    pub(crate) fn last_paid(&self, keychain: KeychainKind) -> Option<u32> {
        let in_memory = self.outputs(keychain, 0..u32::MAX).next_back().map(|(place, _)| place.index);
        in_memory.max(self.settled.range(places(keychain, 0..u32::MAX)).next_back().map(|(place, _)| place.index))
    }

    /// The indexes must continue those of the last call.
    fn watch(&mut self, keychain: KeychainKind, indexes: Range<u32>) {
        if keychain == KeychainKind::External {
            for (script, _) in self.branch(keychain).derive(indexes, &[Form::P2wpkh, Form::Taproot]) {
                self.receive.push(&script);
            }
        } else {
            for (script, place) in self.branch(keychain).derive(indexes, &[Form::P2wpkh]) {
                self.watched.insert_spk(place, script);
            }
        }
    }

    pub(crate) fn branch(&self, keychain: KeychainKind) -> &Branch {
        &self.branches[keychain as usize]
    }

    pub(crate) fn next_index(&self, keychain: KeychainKind) -> u32 {
        self.next[keychain as usize]
    }

    /// Counts the keys up to this one as given out.
    pub(crate) fn reveal_to(&mut self, keychain: KeychainKind, last: u32) {
        let (id, next) = (self.branch(keychain).id, self.next_index(keychain));
        if last >= next {
            self.watch(keychain, next + AHEAD..last + 1 + AHEAD);
            self.next[keychain as usize] = last + 1;
            self.staged.last_revealed.insert(id, last);
        }
    }

    /// The first change address that is neither paid to nor marked.
    pub(crate) fn unused_change(&mut self) -> AddressIndex {
        let all = places(KeychainKind::Internal, 0..self.next_index(KeychainKind::Internal));
        let place = self.watched.unused_spks(all.clone()).next().map_or(all.end, |(place, _)| *place);
        self.reveal_to(place.keychain, place.index);
        place
    }

    pub(crate) fn mark_used(&mut self, place: AddressIndex) {
        self.watched.mark_used(&place);
    }

    pub(crate) fn unmark_used(&mut self, place: AddressIndex) {
        if !self.settled.contains_key(&place) {
            self.watched.unmark_used(&place);
        }
    }

    pub(crate) fn script(&self, place: AddressIndex) -> ScriptBuf {
        let derive = || place.form.script(self.branch(place.keychain).key(place.index));
        let known = match place.keychain {
            KeychainKind::External => self.receive.of_key(place.index).map(|both| both[place.form as usize].to_owned()),
            KeychainKind::Internal => self.watched.spk_at_index(&place),
        };
        known.unwrap_or_else(derive)
    }

    pub(crate) fn place(&self, script: &Script) -> Option<AddressIndex> {
        let form = if script.is_p2tr() { Form::Taproot } else { Form::P2wpkh };
        let receives =
            self.receive.key_of(script).map(|index| AddressIndex { keychain: KeychainKind::External, index, form });
        receives.or_else(|| self.watched.index_of_spk(script.to_owned()).copied())
    }

    /// An output that pays to the wallet, even if it is spent or its transaction was replaced. It is absent once both its
    /// transaction and its spender are settled.
    pub(crate) fn txout(&self, outpoint: OutPoint) -> Option<(&AddressIndex, &TxOut)> {
        self.watched.txout(outpoint).or_else(|| {
            let (place, output) = self.spent.get(&outpoint)?;
            Some((place.as_ref()?, output))
        })
    }

    /// The outputs of these keys, in their order. Those of settled transactions may be absent.
    pub(crate) fn outputs(
        &self,
        keychain: KeychainKind,
        indexes: Range<u32>,
    ) -> impl DoubleEndedIterator<Item = (&AddressIndex, OutPoint)> {
        // BDK's own `outputs_in_range` includes the end of a range.
        let (Range { start, end }, least) = (places(keychain, indexes), OutPoint::new(Txid::all_zeros(), 0));
        self.watched.outpoints().range((start, least)..(end, least)).map(|(place, outpoint)| (place, *outpoint))
    }

    pub(crate) fn take_staged(&mut self) -> keychain_txout::ChangeSet {
        mem::take(&mut self.staged)
    }
}

impl Indexer for Scripts {
    /// Changes go through [`Self::take_staged`] instead.
    type ChangeSet = ();

    fn index_txout(&mut self, outpoint: OutPoint, txout: &TxOut) {
        if !self.is_paused
            && let Some(place) = self.place(&txout.script_pubkey)
        {
            self.watched.insert_spk(place, txout.script_pubkey.clone());
            self.watched.scan_txout(outpoint, txout);
            self.reveal_to(place.keychain, place.index);
        }
    }

    fn index_tx(&mut self, tx: &Transaction) {
        if self.is_paused {
            return;
        }
        let txid = tx.compute_txid();
        (0..).zip(&tx.output).for_each(|(vout, txout)| self.index_txout(OutPoint { txid, vout }, txout));
    }

    fn apply_changeset(&mut self, (): ()) {}

    fn initial_changeset(&self) {}

    fn is_tx_relevant(&self, tx: &Transaction) -> bool {
        self.watched.is_relevant(tx)
            || tx.input.iter().any(|input| self.txout(input.previous_output).is_some())
            || tx.output.iter().any(|output| self.receive.key_of(&output.script_pubkey).is_some())
    }
}

/// Names one address of the wallet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AddressIndex {
    pub keychain: KeychainKind,
    pub index: u32,
    pub form: Form,
}

pub(crate) fn places(keychain: KeychainKind, indexes: Range<u32>) -> Range<AddressIndex> {
    let first = |index| AddressIndex { keychain, index, form: Form::P2wpkh };
    first(indexes.start)..first(indexes.end)
}

/// The type of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    P2wpkh,
    /// Without scripts. Only for deposits.
    Taproot,
}

impl Form {
    pub(crate) fn of(coin: &TxOut) -> Self {
        if coin.script_pubkey.is_p2tr() { Self::Taproot } else { Self::P2wpkh }
    }

    fn script(self, key: PublicKey) -> ScriptBuf {
        match self {
            Self::P2wpkh => ScriptBuf::new_p2wpkh(&CompressedPublicKey(key).wpubkey_hash()),
            Self::Taproot => ScriptBuf::new_p2tr(SECP256K1, key.into(), None),
        }
    }
}

/// The keys of one keychain.
#[derive(Clone)]
pub(crate) struct Branch {
    pub descriptor: ExtendedDescriptor,
    /// The same keys as taproot addresses.
    pub taproot: ExtendedDescriptor,
    pub id: DescriptorId,
    keychain: KeychainKind,
    /// The descriptor would derive this key again for each address.
    parent: Xpub,
    source: KeySource,
}

impl Branch {
    /// Fails unless the descriptor has the signer's form.
    pub(crate) fn new(keychain: KeychainKind, descriptor: &ExtendedDescriptor) -> Result<Self, DescriptorError> {
        let parse = || {
            let Descriptor::Wpkh(only) = descriptor else { return None };
            let key @ DescriptorPublicKey::XPub(account) = only.as_inner() else { return None };
            Some(Self {
                descriptor: descriptor.clone(),
                taproot: Descriptor::new_tr(key.clone(), None).ok()?,
                id: descriptor.descriptor_id(),
                keychain,
                parent: account.xkey.derive_pub(SECP256K1, &account.derivation_path).ok()?,
                source: (key.master_fingerprint(), key.full_derivation_path()?),
            })
        };
        parse().ok_or(DescriptorError::InvalidHdKeyPath)
    }

    /// A key as a PSBT names it.
    pub(crate) fn derivation(&self, index: u32) -> (PublicKey, KeySource) {
        (self.key(index), (self.source.0, self.source.1.child(ChildNumber::Normal { index })))
    }

    /// Derives many scripts on all cores.
    pub(crate) fn derive(&self, indexes: Range<u32>, forms: &[Form]) -> Vec<(ScriptBuf, AddressIndex)> {
        const LEAST_SHARE: usize = 1000;
        let keychain = self.keychain;
        let scripts = move |index| {
            let key = self.key(index);
            forms.iter().map(move |&form| (form.script(key), AddressIndex { keychain, index, form }))
        };
        if indexes.len() <= LEAST_SHARE {
            return indexes.flat_map(scripts).collect();
        }
        let share = indexes.len().div_ceil(thread::available_parallelism().map_or(1, usize::from)).max(LEAST_SHARE);
        let end = indexes.end;
        thread::scope(|scope| {
            let derive = |first: u32| scope.spawn(move || Vec::from_iter((first..end).take(share).flat_map(scripts)));
            let shares: Vec<_> = indexes.step_by(share).map(derive).collect();
            let joined = shares.into_iter().map(thread::ScopedJoinHandle::join);
            joined.flat_map(|share| share.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    fn key(&self, index: u32) -> PublicKey {
        // An index has no key with a probability of 2^-127.
        self.parent.ckd_pub(SECP256K1, ChildNumber::Normal { index }).expect("a normal child exists").public_key
    }
}
