//! Transactions of odd shapes, in which the hostile peer spends outputs that our monitors watch.

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness, absolute::LockTime, transaction::Version,
};

use super::run::Run;
use crate::rng::Rng;

#[derive(Clone, Debug)]
pub struct OddSpend {
    /// The length of each output's script.
    scripts: Vec<usize>,
    /// The length of each element of the witness. LDK tells claims of HTLCs apart by these.
    witness: Vec<usize>,
    /// Whether its lock time and sequence are those of a commitment.
    imitates_commitment: bool,
    has_second_input: bool,
}

impl OddSpend {
    pub fn draw(rng: &mut Rng) -> Self {
        let mut lengths = |least: u64, most: u64, from: &[usize]| -> Vec<usize> {
            (0..least + rng.below(most - least + 1)).map(|_| *rng.pick(from).unwrap()).collect()
        };
        let scripts = lengths(1, 3, &[0, 1, 22, 34, 10_001, 65_535, 65_536, 100_000]);
        let witness = lengths(0, 5, &[0, 1, 32, 33, 72, 133, 136, 139, 143, 70_000]);
        Self { scripts, witness, imitates_commitment: rng.one_in(2), has_second_input: rng.one_in(4) }
    }
}

impl Run<'_> {
    /// Spends an output that the peer controls, and mines that. Returns the new first output, unless `spent` was gone.
    pub fn spend_oddly(&mut self, spent: OutPoint, spend: &OddSpend) -> Option<OutPoint> {
        let (lock_time, sequence) = match spend.imitates_commitment {
            true => (0x2000_0000 | self.rng.below(1 << 24), 0x8000_0000 | self.rng.below(1 << 24)),
            false => (0, u32::MAX.into()),
        };
        let elements: Vec<_> = spend.witness.iter().map(|length| vec![1u8; *length]).collect();
        let first = TxIn {
            previous_output: spent,
            sequence: Sequence(sequence as u32),
            witness: Witness::from_slice(&elements),
            ..TxIn::default()
        };
        let mut others = self.chain.lock().unwrap().fund(ScriptBuf::new(), Amount::ZERO).input;
        others.truncate(spend.has_second_input.into());
        let output = |length: &usize| TxOut { value: Amount::from_sat(100), script_pubkey: vec![0x51; *length].into() };
        let tx = Transaction {
            version: Version::TWO,
            lock_time: LockTime::from_consensus(lock_time as u32),
            input: [vec![first], others].concat(),
            output: spend.scripts.iter().map(output).collect(),
        };
        let is_sent = self.chain.lock().unwrap().submit(&tx);
        self.mine_and_claim(1);
        is_sent.then(|| OutPoint::new(tx.compute_txid(), 0))
    }
}
