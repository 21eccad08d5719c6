//! The invariants of all answers about a channel together. `signer/tests/guard` uses it for several signers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bitcoin::hashes::{Hash, sha256};
use lightning::ln::chan_utils::build_commitment_secret;

use super::rules::{
    channel::{Bytes, Commitment, Countersigned, Digest, Endorsement, FundingOutpoint, Parameters, Point, Step},
    ledger::{Listed, Money},
};

/// Remembers every answer, and asserts what must be true of all of them together.
#[derive(Default)]
pub struct Promises {
    pub registered: HashMap<FundingOutpoint, Parameters>,
    pub counterparty_signed: HashMap<(FundingOutpoint, u64), Digest>,
    pub counterparty_points: BTreeMap<u64, Point>,
    pub counterparty_revoked: BTreeSet<u64>,
    pub validated: HashMap<(FundingOutpoint, u64), Digest>,
    pub released: BTreeSet<u64>,
    pub signed: BTreeSet<u64>,
    pub closed: bool,
}

impl Promises {
    pub fn answered(&mut self, step: &Step) {
        match step {
            Step::Register { funding, parameters, early, .. } => {
                let first = self.registered.entry(*funding).or_insert_with(|| {
                    if let Some(early) = early {
                        assert_eq!(early.valid, Ok(()), "an invalid early commitment counted");
                        self.validated.insert((*funding, early.number), early.commitment.content);
                    }
                    parameters.clone()
                });
                assert_eq!(first, parameters, "channel-id-reuse");
            }
            Step::SignCounterparty { funding, number, point, commitment, .. } => {
                let first = *self.counterparty_signed.entry((*funding, *number)).or_insert(commitment.content);
                assert_eq!(first, commitment.content, "P5: two contents signed for commitment {number}");
                assert_eq!(self.counterparty_points.entry(*number).or_insert(*point), point, "two points");
                assert!(!self.counterparty_revoked.contains(number), "signed a revoked commitment {number}");
                let in_order = *number == 0 || self.counterparty_points.contains_key(&(number - 1));
                assert!(in_order, "signed commitment {number} before the one it follows");
                let numbers = self.counterparty_signed.keys().map(|(_, number)| *number).collect::<BTreeSet<_>>();
                let unrevoked = numbers.difference(&self.counterparty_revoked).count();
                assert!(unrevoked <= 2, "{unrevoked} unrevoked counterparty commitments");
            }
            Step::CounterpartyRevokes { number, secret: revealed, .. } => {
                assert_eq!(*revealed, secret(*number), "a wrong secret counted");
                self.counterparty_revoked.insert(*number);
            }
            Step::Validate { funding, commitment } => {
                assert_eq!(commitment.valid, Ok(()), "an unsigned commitment counted");
                assert!(!self.released.contains(&commitment.number));
                let content = commitment.commitment.content;
                let in_order = |number: u64| self.validated.keys().any(|(_, validated)| *validated == number - 1);
                assert!(commitment.number == 0 || in_order(commitment.number), "validated a number out of order");
                let before = self.validated.insert((*funding, commitment.number), content);
                if before.is_some_and(|before| before != content) {
                    assert!(!self.signed.contains(&commitment.number), "replaced after it was signed");
                    assert!(
                        commitment.number > 0 && !self.released.contains(&(commitment.number - 1)),
                        "replaced the only commitment left"
                    );
                }
            }
            Step::ReleaseSecret { number } => {
                if self.released.insert(*number) {
                    assert!(!self.closed, "P6: revoked after a close was signed");
                    assert!(self.signed.iter().all(|signed| signed > number), "P6: both signed and revoked");
                    let newer = self.validated.keys().any(|(_, validated)| *validated == number + 1);
                    assert!(newer, "revoked commitment {number} without a newer one");
                }
            }
            Step::SignHolder { funding, number, content }
            | Step::SignHolderHtlc { funding, number, txid: content, .. } => {
                assert!(!self.released.contains(number), "P6: both revoked and signed");
                assert_eq!(self.validated.get(&(*funding, *number)), Some(content), "signed what was not validated");
                self.signed.insert(*number);
            }
            Step::SignCounterpartyHtlc { txid, .. } => {
                let signed = self.counterparty_signed.values().any(|content| content == txid);
                assert!(signed, "claimed from a commitment that was never signed");
            }
            Step::SignClose { .. } => self.closed = true,
            Step::ValidateEarly { .. } => {}
            other => panic!("{other:?} is not driven"),
        }
    }
}

/// The counterparty's chain of secrets.
pub fn secret(number: u64) -> [u8; 32] {
    build_commitment_secret(&[3; 32], ((1 << 48) - 1) - number)
}

/// A substitute for the point of a secret, because the rules only compare points.
pub fn point_of(secret: [u8; 32]) -> Point {
    let mut point = [2; 33];
    point[1..].copy_from_slice(&sha256::Hash::hash(&secret).to_byte_array());
    Bytes(point)
}

pub fn outpoint(index: u8) -> FundingOutpoint {
    FundingOutpoint { txid: Bytes([index; 32]), vout: 0 }
}

/// Funding output 0 is the first; 1 and 2 splice it, and 3 has nothing to do with it.
pub fn parameters(index: u8, variant: u8) -> Parameters {
    let parent = [None, Some(0), Some(0), None][usize::from(index)];
    Parameters {
        encoded: vec![index, variant],
        lasting: Bytes([variant; 32]),
        parent: parent.map(|parent| Bytes([parent; 32])),
    }
}

pub fn commitment(side: u8, funding: u8, number: u64, content: u8) -> Commitment {
    let all = [side, funding, content].into_iter().chain(number.to_be_bytes()).collect::<Vec<u8>>();
    let hash = sha256::Hash::hash(&all).to_byte_array();
    Commitment { content: Bytes(hash), txid: Bytes(hash) }
}

/// Commitments with HTLCs of one satoshi.
pub fn money(htlcs: usize) -> Money {
    let htlc = Listed { outgoing: false, amount_msat: 1000, expiry: 500, hash: Bytes([1; 32]) };
    Money { htlcs: vec![htlc; htlcs], ..Money::default() }
}

pub fn countersigned(funding: u8, number: u64, content: u8, valid: bool) -> Countersigned {
    let valid = if valid { Ok(()) } else { Err("no".into()) };
    let (commitment, endorsement) = (commitment(1, funding, number, content), Endorsement::default());
    Countersigned { number, commitment, endorsement, money: money(0), valid }
}
