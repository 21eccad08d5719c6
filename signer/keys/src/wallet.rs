//! The on-chain wallet: BIP 84, account 0. The replica watches it through an xpub. Each receive key also has a taproot
//! address without scripts.

use std::{cell::OnceCell, collections::BTreeMap};

use bitcoin::{
    EcdsaSighashType, Network, NetworkKind, Psbt, Script, ScriptBuf, TapSighashType, TxOut,
    bip32::{ChildNumber, DerivationPath, Fingerprint, KeySource, Xpub},
    ecdsa,
    secp256k1::{Message, PublicKey},
    sighash::{Prevouts, SighashCache},
    taproot,
};
use holdfast_proto::error::Error;

use super::{
    own_scripts::{Branches, FIRST, OwnScripts, WINDOW},
    secp::secp,
    secret::{ExtendedSecret, LockedExtended, Secret},
    sign::{p2wpkh, sign, sign_key_path},
};
use crate::memory::MemoryError;

/// The keys of an input or output, as a PSBT lists them.
type Derivations = BTreeMap<PublicKey, KeySource>;

pub struct Wallet {
    fingerprint: Fingerprint,
    origin: DerivationPath,
    account: LockedExtended,
    account_public: Xpub,
    /// The same as text. Replicas ask for the descriptors every second, and Base58 is slow.
    xpub: String,
    own: OwnScripts,
}

impl Wallet {
    pub(super) fn new(master: &ExtendedSecret, network: Network) -> Result<Self, MemoryError> {
        let coin = match NetworkKind::from(network) {
            NetworkKind::Main => 0,
            NetworkKind::Test => 1,
        };
        let path = [84, coin, 0].map(|index| ChildNumber::Hardened { index });
        let mut account = master.hardened(84);
        for child in &path[1..] {
            account = account.child(*child);
        }
        let account_public = Xpub::from_priv(secp(), account.expose());
        Ok(Self {
            fingerprint: master.expose().fingerprint(secp()),
            origin: path.to_vec().into(),
            own: OwnScripts::new(&account_public),
            xpub: account_public.to_string(),
            account_public,
            account: account.lock()?,
        })
    }

    /// Whether a script belongs to one of the wallet's first 50,000 addresses. The first foreign one takes seconds.
    pub fn owns(&self, script: &Script, branches: Branches) -> bool {
        self.own.contains(script, branches, WINDOW)
    }

    /// Whether a script belongs to one of the first few addresses.
    pub(super) fn owns_first(&self, script: &Script, branches: Branches) -> bool {
        self.own.contains(script, branches, FIRST)
    }

    /// Like [`Self::owns`], but always fast. `None` if the script is not that of the address that a PSBT names.
    pub fn owns_named(&self, script: &Script, branches: Branches, derivations: &Derivations) -> Option<bool> {
        let (_, path @ [branch, ChildNumber::Normal { index }]) = self.path(derivations)? else { return None };
        let key = self.account_public.derive_pub(secp(), &path).ok()?;
        (*p2wpkh(&key.public_key) == *script).then_some(branches.has(branch) && index < WINDOW)
    }

    /// Watch-only descriptor of the receive addresses.
    pub fn descriptor(&self) -> String {
        self.branch(0)
    }

    /// Watch-only descriptor of the receive keys' taproot addresses.
    pub fn taproot_descriptor(&self) -> String {
        self.branch(0).replacen("wpkh", "tr", 1)
    }

    /// Watch-only descriptor of change.
    pub fn change_descriptor(&self) -> String {
        self.branch(1)
    }

    /// The key of the first receive address, and how it derives.
    pub fn first_key(&self) -> (PublicKey, KeySource) {
        self.first_of(0)
    }

    /// The key of the first change address, and how it derives.
    pub fn first_change_key(&self) -> (PublicKey, KeySource) {
        self.first_of(1)
    }

    /// The script of the first change address.
    pub fn first_change_script(&self) -> ScriptBuf {
        p2wpkh(&self.first_change_key().0)
    }

    fn first_of(&self, branch: u32) -> (PublicKey, KeySource) {
        let path = [branch, 0].map(|index| ChildNumber::Normal { index });
        // An index has no key with a probability of 2^-127, and this one would have been noticed.
        let key = self.account_public.derive_pub(secp(), &path).expect("a normal child exists").public_key;
        (key, (self.fingerprint, self.origin.extend(path)))
    }

    fn branch(&self, branch: u32) -> String {
        format!("wpkh([{}/{}]{}/{branch}/*)", self.fingerprint, self.origin, self.xpub)
    }

    /// Signs each input whose BIP 32 derivation leads to one of our keys, and returns how many it signed.
    pub fn sign(&self, psbt: &mut Psbt) -> Result<usize, Error> {
        let transaction = psbt.unsigned_tx.clone();
        let mut sighashes = SighashCache::new(&transaction);
        let (mut added, all_spent) = (0, OnceCell::new());
        for index in 0..psbt.inputs.len() {
            let field = format!("psbt.inputs[{index}]");
            let Some(key) = self.key_of(&psbt.inputs[index]) else { continue };
            let public = key.public_key();
            let output = spent_output(psbt, index, &field)?;
            if psbt.inputs[index].sighash_type.is_some_and(|kind| kind != EcdsaSighashType::All.into()) {
                return Err(Error::misuse(field, "only SIGHASH_ALL is signed"));
            }
            if output.script_pubkey == p2wpkh(&public) {
                let sighash = sighashes
                    .p2wpkh_signature_hash(index, &output.script_pubkey, output.value, EcdsaSighashType::All)
                    .map_err(|error| Error::misuse(field, error.to_string()))?;
                let signature = sign(&Message::from(sighash), &key, &public)?;
                psbt.inputs[index].partial_sigs.insert(public.into(), ecdsa::Signature::sighash_all(signature));
            } else if output.script_pubkey == ScriptBuf::new_p2tr(secp(), public.into(), None) {
                let spent = all_spent.get_or_init(|| spent_outputs(psbt)).as_ref().map_err(Error::clone)?;
                let sighash_type = TapSighashType::Default;
                let sighash = sighashes
                    .taproot_key_spend_signature_hash(index, &Prevouts::All(spent.as_slice()), sighash_type)
                    .map_err(|error| Error::misuse(field, error.to_string()))?;
                let signature = sign_key_path(&Message::from(sighash), &key)?;
                psbt.inputs[index].tap_key_sig = Some(taproot::Signature { signature, sighash_type });
            } else {
                return Err(Error::misuse(field, "the output spent is not an address of its derivation"));
            }
            added += 1;
        }
        Ok(added)
    }

    /// The key that the input's derivation leads to, if it is ours.
    fn key_of(&self, input: &bitcoin::psbt::Input) -> Option<Secret> {
        let (public, [branch, address]) = self.path(&input.bip32_derivation)?;
        let key = self.account.open().child(branch).child(address).secret();
        // A taproot descriptor tells only the x coordinate.
        (key.public_key().x_only_public_key().0 == public.x_only_public_key().0).then_some(key)
    }

    /// The first key with our origin, and its path from the account's. Ours have one key each, and hostile inputs may
    /// list thousands.
    fn path<'a>(&self, derivations: &'a Derivations) -> Option<(&'a PublicKey, [ChildNumber; 2])> {
        derivations.iter().find_map(|(public, (fingerprint, path))| {
            if *fingerprint != self.fingerprint {
                return None;
            }
            match path.as_ref().strip_prefix(self.origin.as_ref())? {
                [branch @ ChildNumber::Normal { index: 0 | 1 }, address @ ChildNumber::Normal { .. }] => {
                    Some((public, [*branch, *address]))
                }
                _ => None,
            }
        })
    }
}

/// A taproot signature commits to the outputs that all inputs spend.
fn spent_outputs(psbt: &Psbt) -> Result<Vec<TxOut>, Error> {
    (0..psbt.inputs.len()).map(|index| spent_output(psbt, index, &format!("psbt.inputs[{index}]"))).collect()
}

/// The output that the input spends. A PSBT contains it in one of two forms. If it contains both, they must agree.
pub fn spent_output(psbt: &Psbt, index: usize, field: &str) -> Result<TxOut, Error> {
    let outpoint = psbt.unsigned_tx.input[index].previous_output;
    let from_transaction = match &psbt.inputs[index].non_witness_utxo {
        Some(previous) if previous.compute_txid() != outpoint.txid => {
            return Err(Error::misuse(field, "non_witness_utxo is not the transaction spent"));
        }
        Some(previous) => Some(
            previous
                .output
                .get(outpoint.vout as usize)
                .ok_or_else(|| Error::misuse(field, "non_witness_utxo has no such output"))?,
        ),
        None => None,
    };
    match (from_transaction, &psbt.inputs[index].witness_utxo) {
        (Some(a), Some(b)) if a != b => Err(Error::misuse(field, "witness_utxo and non_witness_utxo differ")),
        (Some(output), _) | (None, Some(output)) => Ok(output.clone()),
        (None, None) => Err(Error::misuse(field, "lacks the output that it spends")),
    }
}
