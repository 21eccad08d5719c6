//! The wallet's coins, for transactions that cannot pay their own fee.

use bitcoin::{
    Amount, CompressedPublicKey, FeeRate, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Weight,
    Witness, bip32::KeySource, secp256k1::PublicKey,
};
use holdfast_proto::error::Error;

use super::bitcoind::{Bitcoind, Found};
use crate::keys::Wallet;

/// Coins that may be spent, and where their change goes: to the wallet's first address.
pub struct Purse<'a> {
    wallet: &'a Wallet,
    feerate: FeeRate,
    /// The best one last.
    coins: Vec<Coin>,
}

#[derive(Clone, Debug)]
struct Coin {
    outpoint: OutPoint,
    output: TxOut,
    key: PublicKey,
    source: KeySource,
}

/// A transaction that pays its fee with coins. The last inputs and the last output are those of the purse.
pub struct Funded {
    pub transaction: Transaction,
    coins: Vec<Coin>,
}

/// A transaction that pays its own fee.
impl From<Transaction> for Funded {
    fn from(transaction: Transaction) -> Self {
        Self { transaction, coins: vec![] }
    }
}

/// How many addresses of each branch to search for coins. Searching all that count as ours would take much longer, and
/// a few coins are enough.
const ADDRESSES: u32 = 10_000;
/// Change below this amount is not worth an output.
const LEAST_CHANGE: Amount = Amount::from_sat(1000);

impl<'a> Purse<'a> {
    pub fn empty(wallet: &'a Wallet, feerate: FeeRate) -> Self {
        Self { wallet, feerate, coins: vec![] }
    }

    /// Searches all unspent outputs, which can take minutes.
    pub fn find(wallet: &'a Wallet, feerate: FeeRate, bitcoind: &Bitcoind) -> Result<Self, Error> {
        let found = bitcoind.scan(&[wallet.descriptor(), wallet.change_descriptor()], ADDRESSES)?;
        let coins: Vec<_> = found.iter().filter_map(Coin::new).collect();
        // If another transaction in the mempool spends a coin, the one with the higher fee wins.
        let busy = bitcoind.is_busy(coins.iter().map(|coin| coin.outpoint))?;
        let mut coins: Vec<_> = coins.into_iter().zip(busy).collect();
        coins.sort_by_key(|(coin, busy)| (!busy, coin.output.value, coin.outpoint));
        Ok(Self { coins: coins.into_iter().map(|(coin, _)| coin).collect(), ..Self::empty(wallet, feerate) })
    }

    /// Adds coins and change, so that the transaction pays for itself and for its `parent`, given by weight and fee.
    /// The other inputs are worth `spent`. They need witnesses of the right size, which this removes. Returns `None` if
    /// the coins do not suffice.
    pub fn fund(&mut self, mut transaction: Transaction, spent: Amount, parent: (Weight, Amount)) -> Option<Funded> {
        let (home, _) = self.wallet.first_key();
        transaction.output.push(TxOut { value: Amount::ZERO, script_pubkey: p2wpkh(&home) });
        let paid: Amount = transaction.output.iter().map(|output| output.value).sum();
        let (mut coins, mut total): (Vec<Coin>, _) = (vec![], spent);
        loop {
            let fee = self.feerate.fee_wu(transaction.weight() + parent.0)?;
            let fee = fee.checked_sub(parent.1).unwrap_or(Amount::ZERO);
            if let Some(change) = total.checked_sub(paid + fee)
                && change >= LEAST_CHANGE
                && let Some(output) = transaction.output.last_mut()
            {
                output.value = change;
                transaction.input.iter_mut().for_each(|input| input.witness.clear());
                return Some(Funded { transaction, coins });
            }
            let Some(coin) = self.coins.pop() else {
                self.coins.extend(coins.into_iter().rev());
                return None;
            };
            total += coin.output.value;
            transaction.input.push(TxIn {
                previous_output: coin.outpoint,
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                // A signature and a public key.
                witness: Witness::from_slice(&[vec![0_u8; 72], vec![0; 33]]),
                ..TxIn::default()
            });
            coins.push(coin);
        }
    }

    /// Signs the inputs of the purse.
    pub fn sign(&self, Funded { transaction, coins }: &mut Funded) -> Result<(), Error> {
        let internal = |error: &dyn std::fmt::Display| Error::Internal(format!("paying a fee: {error}"));
        let mut unsigned = transaction.clone();
        unsigned.input.iter_mut().for_each(|input| input.witness.clear());
        let mut psbt = Psbt::from_unsigned_tx(unsigned).map_err(|error| internal(&error))?;
        let first = transaction.input.len() - coins.len();
        for (input, coin) in psbt.inputs[first..].iter_mut().zip(&*coins) {
            input.witness_utxo = Some(coin.output.clone());
            input.bip32_derivation.insert(coin.key, coin.source.clone());
        }
        self.wallet.sign(&mut psbt)?;
        for ((input, signed), coin) in transaction.input[first..].iter_mut().zip(&psbt.inputs[first..]).zip(&*coins) {
            let signature = signed.partial_sigs.get(&bitcoin::PublicKey::new(coin.key));
            let signature = signature.ok_or_else(|| internal(&"the wallet has not signed for its own coin"))?;
            input.witness = Witness::p2wpkh(signature, &coin.key);
        }
        Ok(())
    }

    /// After bitcoind has accepted the transaction, its change can pay for the next one.
    pub fn take_change(&mut self, funded: &Funded) {
        let (key, source) = self.wallet.first_key();
        let vout = funded.transaction.output.len() - 1;
        let outpoint = OutPoint { txid: funded.transaction.compute_txid(), vout: vout as u32 };
        self.coins.push(Coin { outpoint, output: funded.transaction.output[vout].clone(), key, source });
    }
}

impl Coin {
    /// Returns `None` if bitcoind's descriptor does not say how the key derives.
    fn new(found: &Found) -> Option<Self> {
        // wpkh([fingerprint/path]key)#checksum
        let (source, key) = found.descriptor.strip_prefix("wpkh([")?.split_once(']')?;
        let (fingerprint, path) = source.split_once('/')?;
        let key = key.split(')').next()?.parse().ok()?;
        Some(Self {
            outpoint: found.outpoint,
            output: TxOut { value: found.value, script_pubkey: p2wpkh(&key) },
            key,
            source: (fingerprint.parse().ok()?, path.parse().ok()?),
        })
    }
}

/// The script of an address of the wallet.
fn p2wpkh(key: &PublicKey) -> ScriptBuf {
    ScriptBuf::new_p2wpkh(&CompressedPublicKey(*key).wpubkey_hash())
}
