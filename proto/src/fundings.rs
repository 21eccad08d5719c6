//! Fundings that another wallet signs. The signers confirm with the node key that they hold a commitment for each of the
//! channels, and replicas only relay that. A commitment is worthless if the txid changes, so this also checks the inputs.

use std::{fmt, str::FromStr};

use bitcoin::{
    EcdsaSighashType, Network, Psbt, Script, ScriptBuf, TapSighashType, Transaction, TxIn, TxOut, Txid, Witness, ecdsa,
    hashes::{Hash, sha256},
    psbt,
    script::PushBytesBuf,
    taproot::ControlBlock,
};

/// The most channels in one funding.
pub const MOST_CHANNELS: usize = 100;
/// How many addresses of the cold descriptor the signers pay to.
pub const COLD_ADDRESSES: u32 = 1000;

/// The client chooses it. Its last byte is the number of channels, so a replica cannot leave one out of a confirmation,
/// and pass off an address of its own as change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FundingId(pub [u8; 16]);

impl FundingId {
    /// The same idempotency key gives the same id.
    pub fn of_key(key: &str, channels: usize) -> Self {
        let mut id = [u8::try_from(channels).unwrap_or(u8::MAX); 16];
        id[..15].copy_from_slice(&sha256::Hash::hash(key.as_bytes()).as_byte_array()[..15]);
        Self(id)
    }

    pub fn channels(self) -> usize {
        self.0[15].into()
    }
}

impl FromStr for FundingId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        bitcoin::hex::FromHex::from_hex(text.trim()).map(Self).map_err(|_| "must be 32 hex digits".to_owned())
    }
}

impl fmt::Display for FundingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// What the node key signs.
pub fn digest(network: Network, id: FundingId, txid: Txid, outputs: &[u32]) -> [u8; 32] {
    let outputs: Vec<u8> = outputs.iter().flat_map(|index| index.to_be_bytes()).collect();
    let (chain, txid) = (network.chain_hash().to_bytes(), txid.to_byte_array());
    let parts: [&[u8]; 5] = [b"holdfast funding v1\0", &chain, &id.0, &txid, &outputs];
    sha256::Hash::hash(&parts.concat()).to_byte_array()
}

/// A transaction whose txid no signature changes. It has no signatures, and none of the wallet's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    transaction: Transaction,
    psbt: Psbt,
    fee_sat: u64,
}

impl Proposal {
    pub fn new(given: &Psbt) -> Result<Self, String> {
        let mut transaction = given.unsigned_tx.clone();
        let mut psbt = Psbt::from_unsigned_tx(transaction.clone()).map_err(|error| error.to_string())?;
        if transaction.input.is_empty() {
            return Err("has no inputs: let your wallet choose the UTXOs".into());
        }
        for (index, (input, described)) in transaction.input.iter_mut().zip(&given.inputs).enumerate() {
            psbt.inputs[index] = fixed(input, described).map_err(|why| format!("input {index} {why}"))?;
        }
        let add = |sat: u64, output: &TxOut| sat.checked_add(output.value.to_sat());
        let spent = psbt.inputs.iter().flat_map(|input| &input.witness_utxo).try_fold(0, add);
        let sums = spent.zip(transaction.output.iter().try_fold(0, add));
        let fee_sat = sums.and_then(|(spent, paid)| spent.checked_sub(paid)).ok_or("pays more than its inputs have")?;
        Ok(Self { transaction, psbt, fee_sat })
    }

    /// Lacks only its witnesses.
    pub fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    /// All that a replica needs to know. Each input has its `witness_utxo`.
    pub fn psbt(&self) -> &Psbt {
        &self.psbt
    }

    pub fn fee_sat(&self) -> u64 {
        self.fee_sat
    }
}

const PARTLY_SIGNED: &str = "lets others change the transaction: sign it with SIGHASH_ALL";

/// Gives an input its final script, which is part of the txid.
fn fixed(input: &mut TxIn, described: &psbt::Input) -> Result<psbt::Input, &'static str> {
    let coin = match &described.non_witness_utxo {
        Some(parent) if parent.compute_txid() != input.previous_output.txid => None,
        Some(parent) => parent.output.get(input.previous_output.vout as usize),
        None => described.witness_utxo.as_ref(),
    };
    let coin = coin.ok_or("does not show the UTXO that it spends: export the PSBT from a wallet that knows it")?;
    if described.sighash_type.is_some_and(|kind| kind.to_u32() > EcdsaSighashType::All.to_u32()) {
        return Err(PARTLY_SIGNED);
    }
    let mut kept = psbt::Input { witness_utxo: Some(coin.clone()), ..Default::default() };
    let is_version_0 = |script: &Script| script.is_p2wpkh() || script.is_p2wsh();
    if !is_version_0(&coin.script_pubkey) && !coin.script_pubkey.is_p2tr() {
        // SegWit inside P2SH has only one valid script (BIP 141).
        let finalised = described.final_script_sig.as_ref().and_then(|script| script.redeem_script());
        let program = described.redeem_script.as_deref().or(finalised);
        let program = program.filter(|program| is_version_0(program) && program.to_p2sh() == coin.script_pubkey);
        let push = program.and_then(|program| PushBytesBuf::try_from(program.to_bytes()).ok());
        let push = push.ok_or("is not SegWit, so its signature could change the txid: choose other UTXOs")?;
        input.script_sig = ScriptBuf::builder().push_slice(push).into_script();
        kept.redeem_script = program.map(Script::to_owned);
    }
    Ok(kept)
}

/// Fails unless every input is signed, and no signature is valid in another transaction.
pub fn check_signatures(transaction: &Transaction) -> Result<(), String> {
    for (index, TxIn { witness, .. }) in transaction.input.iter().enumerate() {
        if witness.is_empty() {
            return Err(format!("input {index} has no SegWit signature: sign it with all keys that it needs"));
        }
        if !signs_everything(witness) {
            return Err(format!("input {index} {PARTLY_SIGNED}"));
        }
    }
    Ok(())
}

fn signs_everything(witness: &Witness) -> bool {
    // A key, a script, or a script and its control block follow the signatures.
    let others = match witness.last() {
        _ if witness.len() == 1 => 0,
        Some(last) if last.first().is_some_and(|byte| byte & 0xfe == 0xc0) && ControlBlock::decode(last).is_ok() => 2,
        _ => 1,
    };
    witness.iter().take(witness.len().saturating_sub(others)).all(|item| match ecdsa::Signature::from_slice(item) {
        Ok(signature) => signature.sighash_type == EcdsaSighashType::All,
        Err(_) => item.len() != 65 || item[64] == TapSighashType::All as u8,
    })
}
