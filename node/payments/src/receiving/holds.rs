//! Hold invoices. Their payments wait until an operator settles or cancels them.
//!
//! The HTLCs are in LDK's manager, so a new leader can claim or fail them like the old one. This module keeps the state of
//! each hold invoice, and the block height at which the node cancels a payment by itself. That height comes before LDK's own
//! deadline, which comes before the one at which the channel would have to be closed.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use holdfast_commit::kv::BufferedKv;
use holdfast_model::KvKey;
use holdfast_proto::error::Error;
use lightning::{
    events::PaymentPurpose,
    types::payment::{PaymentPreimage, PaymentSecret},
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

const NAMESPACE: &str = "holds";

/// How many blocks before LDK's deadline a held payment is cancelled.
pub(crate) const MARGIN_BLOCKS: u32 = 6;

/// An ended hold invoice is remembered until nobody can pay it any more. LDK accepts payments for two hours after the
/// expiry, by the time of the newest block, which may be two hours ahead. One more hour allows for wrong clocks.
const REMEMBERED_S: u64 = 5 * 3600;

/// All hold invoices that can still be paid, or have been.
pub struct Holds {
    kv: Arc<BufferedKv>,
    holds: Mutex<HashMap<[u8; 32], Hold>>,
    /// The highest block time in this term. 0 before the first block.
    chain_time_s: AtomicU64,
    /// These two spare most looks a search of all invoices. No payment is due below this height.
    first_due: AtomicU32,
    /// The chain's time when expired invoices were last forgotten.
    forgotten_s: AtomicU64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Hold {
    /// Seconds since the Unix epoch, by the chain's time.
    expires_at_s: u64,
    state: State,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    Open,
    Accepted {
        cancel_height: u32,
        /// Set if LDK can derive the preimage from it. The preimage itself is not stored before it is used.
        payment_secret: Option<[u8; 32]>,
    },
    Settling {
        preimage: [u8; 32],
    },
    Ended {
        settled: bool,
    },
}

/// What to do with an incoming payment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The payment does not belong to a hold invoice.
    NotHeld,
    /// Hold it until this height at most.
    Hold { cancel_height: u32 },
    /// It came too late, its invoice has ended, or it was sent without the invoice.
    Refuse,
}

/// The action to take on an operator's request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Claim the payment with this preimage, or with the one that LDK derives from the secret.
    Claim(Result<PaymentPreimage, PaymentSecret>),
    /// Fail its HTLCs back, if there are any.
    Fail,
    /// The request was carried out before.
    Nothing,
}

#[derive(Debug, thiserror::Error)]
#[error("the record of a hold invoice `{0}` does not parse")]
pub struct HoldError(String);

impl Holds {
    pub fn load(loaded: &HashMap<KvKey, Vec<u8>>, kv: Arc<BufferedKv>) -> Result<Self, HoldError> {
        let parse = |(key, bytes): (&KvKey, &Vec<u8>)| {
            let mut hash = [0; 32];
            let hash = hex::decode_to_slice(&key.key, &mut hash).ok().map(|()| hash);
            let entry = hash.zip(serde_json::from_slice(bytes).ok());
            entry.ok_or_else(|| HoldError(key.key.clone()))
        };
        let holds = loaded.iter().filter(|(key, _)| key.primary == NAMESPACE).map(parse).collect::<Result<_, _>>()?;
        let (chain_time_s, first_due, forgotten_s) = Default::default();
        Ok(Self { kv, holds: Mutex::new(holds), chain_time_s, first_due, forgotten_s })
    }

    /// Notes the time of a new block, in seconds since the Unix epoch. LDK decides by block times whether an invoice
    /// has expired.
    pub fn saw_block(&self, time_s: u32) {
        self.chain_time_s.fetch_max(time_s.into(), Ordering::Relaxed);
    }

    /// The latest block time, in seconds since the Unix epoch.
    pub fn chain_time_s(&self) -> u64 {
        self.chain_time_s.load(Ordering::Relaxed)
    }

    /// Adds a hold invoice, created at `now_s` by the clock and payable for `expiry_s`. Returns false if the hash has one
    /// already.
    pub fn add(&self, hash: [u8; 32], now_s: u64, expiry_s: u64) -> bool {
        let mut holds = self.lock();
        if holds.contains_key(&hash) {
            return false;
        }
        let expires_at_s = now_s.max(self.chain_time_s.load(Ordering::Relaxed)).saturating_add(expiry_s);
        self.put(&mut holds, hash, Hold { expires_at_s, state: State::Open });
        true
    }

    /// Decides about a payment that has arrived, and that can be claimed until just before `claim_deadline`. Only a
    /// payment of the invoice is held, because LDK has checked its amount. Anyone who knows the preimage can send
    /// another amount without the invoice.
    pub fn arrived(
        &self,
        hash: [u8; 32],
        purpose: &PaymentPurpose,
        claim_deadline: Option<u32>,
        height: u32,
    ) -> Arrival {
        let mut holds = self.lock();
        let Some(hold) = holds.get(&hash).cloned() else { return Arrival::NotHeld };
        let PaymentPurpose::Bolt11InvoicePayment { payment_preimage, payment_secret } = purpose else {
            return Arrival::Refuse;
        };
        if let State::Settling { .. } | State::Ended { .. } = hold.state {
            return Arrival::Refuse;
        }
        let cancel_height = claim_deadline.unwrap_or(0).saturating_sub(MARGIN_BLOCKS);
        if height >= cancel_height {
            return Arrival::Refuse;
        }
        let state = State::Accepted { cancel_height, payment_secret: payment_preimage.map(|_| payment_secret.0) };
        self.put(&mut holds, hash, Hold { state, ..hold });
        Arrival::Hold { cancel_height }
    }

    pub fn contains(&self, hash: &[u8; 32]) -> bool {
        self.lock().contains_key(hash)
    }

    /// Whether a payment with this hash waits to be settled or cancelled.
    pub fn is_held(&self, hash: &[u8; 32]) -> bool {
        self.lock().get(hash).is_some_and(|hold| matches!(hold.state, State::Accepted { .. }))
    }

    /// Settles a held payment for the operator. If a `preimage` is given, it must match the hash.
    pub fn settle(&self, hash: [u8; 32], preimage: Option<PaymentPreimage>, height: u32) -> Result<Verdict, Error> {
        let mut holds = self.lock();
        let hold = holds.get(&hash).cloned().ok_or_else(|| unknown(hash))?;
        match (&hold.state, preimage) {
            (State::Open, _) => Err(misuse("is not paid yet")),
            (State::Accepted { cancel_height, .. }, _) if height >= *cancel_height => {
                Err(misuse("is being cancelled: its deadline has passed"))
            }
            (State::Accepted { .. }, Some(preimage)) => {
                self.put(&mut holds, hash, Hold { state: State::Settling { preimage: preimage.0 }, ..hold });
                Ok(Verdict::Claim(Ok(preimage)))
            }
            (State::Accepted { payment_secret: Some(secret), .. }, None) => {
                Ok(Verdict::Claim(Err(PaymentSecret(*secret))))
            }
            (State::Accepted { payment_secret: None, .. }, None) => {
                Err(Error::misuse("preimage", "is needed: the invoice was created for a payment hash of yours"))
            }
            (State::Settling { .. } | State::Ended { settled: true }, _) => Ok(Verdict::Nothing),
            (State::Ended { settled: false }, _) => Err(misuse("was cancelled")),
        }
    }

    /// Cancels a hold invoice for the operator, whether it is paid or not.
    pub fn cancel(&self, hash: [u8; 32]) -> Result<Verdict, Error> {
        let mut holds = self.lock();
        let hold = holds.get(&hash).cloned().ok_or_else(|| unknown(hash))?;
        match hold.state {
            State::Open | State::Accepted { .. } => {
                self.put(&mut holds, hash, Hold { state: State::Ended { settled: false }, ..hold });
                Ok(Verdict::Fail)
            }
            State::Ended { settled: false } => Ok(Verdict::Nothing),
            State::Settling { .. } | State::Ended { settled: true } => Err(misuse("is settled")),
        }
    }

    /// Notes that a claimed payment has succeeded. Returns the preimage, if it is known here.
    pub fn claimed(&self, hash: [u8; 32]) -> Option<PaymentPreimage> {
        self.end_settling(hash, true)
    }

    /// Notes that the payer has taken a claimed payment back.
    pub fn returned(&self, hash: [u8; 32]) {
        self.end_settling(hash, false);
    }

    fn end_settling(&self, hash: [u8; 32], settled: bool) -> Option<PaymentPreimage> {
        let mut holds = self.lock();
        let hold = holds.get(&hash).cloned()?;
        let State::Settling { preimage } = hold.state else { return None };
        self.put(&mut holds, hash, Hold { state: State::Ended { settled }, ..hold });
        Some(PaymentPreimage(preimage))
    }

    /// Returns the hold invoices whose payments must be failed back at this height.
    pub fn due(&self, height: u32) -> Vec<[u8; 32]> {
        self.lock().iter().filter(|(_, hold)| is_due(hold, height)).map(|(hash, _)| *hash).collect()
    }

    /// Ends and returns the hold invoices that are due. The `spared` ones stay due.
    pub fn take_due(&self, height: u32, spared: &[[u8; 32]]) -> Vec<[u8; 32]> {
        let mut holds = self.lock();
        if self.first_due.fetch_max(height.saturating_add(1), Ordering::Relaxed) > height {
            return Vec::new();
        }
        if !spared.is_empty() {
            self.first_due.fetch_min(height, Ordering::Relaxed);
        }
        let due = holds.iter().filter(|(hash, hold)| is_due(hold, height) && !spared.contains(hash));
        let due: Vec<_> = due.map(|(hash, hold)| (*hash, hold.clone())).collect();
        for (hash, hold) in &due {
            self.put(&mut holds, *hash, Hold { state: State::Ended { settled: false }, ..hold.clone() });
        }
        due.into_iter().map(|(hash, _)| hash).collect()
    }

    /// Forgets invoices that nobody can pay any more, by block time.
    pub fn forget(&self) {
        let now_s = self.chain_time_s.load(Ordering::Relaxed);
        if self.forgotten_s.swap(now_s, Ordering::Relaxed) == now_s {
            return;
        }
        let mut holds = self.lock();
        let is_over = |hold: &Hold| {
            let at_rest = matches!(hold.state, State::Open | State::Ended { .. });
            at_rest && now_s > hold.expires_at_s.saturating_add(REMEMBERED_S)
        };
        let over: Vec<_> = holds.iter().filter(|(_, hold)| is_over(hold)).map(|(hash, _)| *hash).collect();
        for hash in over {
            holds.remove(&hash);
            self.kv.delete(NAMESPACE, &hex::encode(hash));
        }
    }

    fn put(&self, holds: &mut HashMap<[u8; 32], Hold>, hash: [u8; 32], hold: Hold) {
        match serde_json::to_vec(&hold) {
            Ok(bytes) => self.kv.put(NAMESPACE, &hex::encode(hash), bytes),
            Err(error) => tracing::error!(%error, "cannot encode a hold invoice"),
        }
        if let State::Accepted { cancel_height, .. } = hold.state {
            self.first_due.fetch_min(cancel_height, Ordering::Relaxed);
        }
        holds.insert(hash, hold);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<[u8; 32], Hold>> {
        self.holds.lock()
    }
}

fn unknown(hash: [u8; 32]) -> Error {
    Error::NotFound(format!("no hold invoice has the payment hash {}", hex::encode(hash)))
}

fn misuse(why: &str) -> Error {
    Error::misuse("payment_hash", why)
}

fn is_due(hold: &Hold, height: u32) -> bool {
    matches!(hold.state, State::Accepted { cancel_height, .. } if height >= cancel_height)
}

#[cfg(test)]
mod tests {
    use holdfast_commit::queue::CommitQueue;

    use super::*;

    const HASH: [u8; 32] = [1; 32];
    const PREIMAGE: PaymentPreimage = PaymentPreimage([2; 32]);

    fn holds() -> (Arc<BufferedKv>, Holds) {
        let kv = Arc::new(BufferedKv::new(Arc::new(CommitQueue::default()), []));
        let holds = Holds::load(&HashMap::new(), kv.clone()).unwrap();
        assert!(holds.add(HASH, 900, 100) && !holds.add(HASH, 900, 100));
        (kv, holds)
    }

    fn of_invoice(preimage: Option<PaymentPreimage>) -> PaymentPurpose {
        PaymentPurpose::Bolt11InvoicePayment { payment_preimage: preimage, payment_secret: PaymentSecret([3; 32]) }
    }

    /// The hold invoices as a new leader loads them.
    fn reloaded(kv: &Arc<BufferedKv>) -> Holds {
        let keys = kv.names(NAMESPACE);
        let records = keys.into_iter().map(|key| {
            let value = kv.get(NAMESPACE, &key).unwrap();
            (KvKey { primary: NAMESPACE.into(), secondary: String::new(), key }, value)
        });
        Holds::load(&records.collect(), kv.clone()).unwrap()
    }

    #[test]
    fn a_held_payment_waits_through_takeovers_and_is_settled_once() {
        let (kv, holds) = holds();
        assert!(holds.settle(HASH, Some(PREIMAGE), 100).is_err(), "nobody has paid it");
        assert_eq!(holds.arrived([9; 32], &of_invoice(None), Some(200), 100), Arrival::NotHeld);
        assert_eq!(
            holds.arrived(HASH, &of_invoice(None), Some(200), 100),
            Arrival::Hold { cancel_height: 200 - MARGIN_BLOCKS }
        );
        let holds = reloaded(&kv);
        assert!(holds.settle(HASH, None, 100).is_err(), "nobody knows the preimage");
        assert!(holds.settle(HASH, Some(PREIMAGE), 100) == Ok(Verdict::Claim(Ok(PREIMAGE))));
        let holds = reloaded(&kv);
        assert!(holds.settle(HASH, Some(PREIMAGE), 100) == Ok(Verdict::Nothing));
        assert!(holds.cancel(HASH).is_err());
        assert!(holds.take_due(1000, &[]).is_empty(), "what is being claimed is not cancelled");
        assert_eq!(holds.claimed(HASH), Some(PREIMAGE));
        assert_eq!(holds.arrived(HASH, &of_invoice(None), Some(200), 100), Arrival::Refuse, "paid a second time");
    }

    #[test]
    fn an_unsettled_payment_is_cancelled_in_time_and_for_good() {
        let (kv, holds) = holds();
        holds.arrived(HASH, &of_invoice(Some(PREIMAGE)), Some(200), 100);
        let cancel_height = 200 - MARGIN_BLOCKS;
        assert!(holds.take_due(cancel_height - 1, &[]).is_empty());
        assert!(holds.settle(HASH, None, cancel_height).is_err(), "too late, even before the payment is cancelled");
        assert!(holds.settle(HASH, None, cancel_height - 1) == Ok(Verdict::Claim(Err(PaymentSecret([3; 32])))));
        assert_eq!(reloaded(&kv).take_due(cancel_height, &[]), [HASH]);
        let holds = reloaded(&kv);
        assert!(holds.take_due(cancel_height, &[]).is_empty());
        assert!(holds.settle(HASH, Some(PREIMAGE), 100).is_err());
        assert_eq!(holds.arrived(HASH, &of_invoice(None), Some(300), 200), Arrival::Refuse);
    }

    #[test]
    fn a_payment_that_arrives_during_a_reorganisation_is_cancelled_at_a_height_that_was_seen() {
        let (_, holds) = holds();
        assert!(holds.take_due(200, &[]).is_empty());
        holds.arrived(HASH, &of_invoice(None), Some(200 + MARGIN_BLOCKS), 199);
        assert!(holds.take_due(199, &[]).is_empty());
        assert!(holds.take_due(200, &holds.due(200)).is_empty() && holds.is_held(&HASH));
        assert_eq!(holds.take_due(200, &[]), [HASH]);
    }

    #[test]
    fn a_payment_that_arrives_too_late_or_after_a_cancel_is_refused() {
        let (_, holds) = holds();
        assert_eq!(holds.arrived(HASH, &of_invoice(None), Some(100 + MARGIN_BLOCKS), 100), Arrival::Refuse);
        assert!(holds.cancel(HASH) == Ok(Verdict::Fail) && holds.cancel(HASH) == Ok(Verdict::Nothing));
        assert_eq!(holds.arrived(HASH, &of_invoice(None), Some(200), 100), Arrival::Refuse);
    }

    #[test]
    fn only_a_payment_of_the_invoice_is_held_for_it() {
        let (_, holds) = holds();
        let keysend = PaymentPurpose::SpontaneousPayment(PREIMAGE);
        assert_eq!(holds.arrived(HASH, &keysend, Some(200), 100), Arrival::Refuse);
        assert!(holds.settle(HASH, Some(PREIMAGE), 100).is_err(), "the keysend does not pay the invoice");
        assert_eq!(holds.arrived([9; 32], &keysend, Some(200), 100), Arrival::NotHeld);
        let arrival = holds.arrived(HASH, &of_invoice(None), Some(200), 100);
        assert_eq!(arrival, Arrival::Hold { cancel_height: 200 - MARGIN_BLOCKS });
        assert_eq!(
            holds.arrived(HASH, &keysend, Some(300), 100),
            Arrival::Refuse,
            "nor does it replace the held payment"
        );
        assert!(holds.settle(HASH, Some(PREIMAGE), 100) == Ok(Verdict::Claim(Ok(PREIMAGE))));
    }

    #[test]
    fn an_invoice_is_forgotten_only_when_nobody_can_pay_it() {
        let remembered = u32::try_from(REMEMBERED_S).unwrap();
        let (kv, holds) = holds();
        holds.forget();
        holds.saw_block(1000 + remembered);
        holds.saw_block(5);
        holds.forget();
        assert_eq!(kv.names(NAMESPACE).len(), 1);
        holds.arrived(HASH, &of_invoice(None), Some(200), 100);
        holds.saw_block(1001 + remembered);
        holds.forget();
        assert_eq!(kv.names(NAMESPACE).len(), 1, "a payment is held");
        holds.take_due(200, &[]);
        let later = reloaded(&kv);
        later.forget();
        assert_eq!(kv.names(NAMESPACE).len(), 1, "a new leader has seen no block yet");
        later.saw_block(1001 + remembered);
        later.forget();
        assert!(kv.names(NAMESPACE).is_empty());
    }

    #[test]
    fn an_invoice_is_remembered_by_block_time_if_blocks_are_ahead_of_the_clock() {
        let (kv, holds) = holds();
        let remembered = u32::try_from(REMEMBERED_S).unwrap();
        holds.saw_block(50_000);
        assert!(holds.add([7; 32], 1000, 100));
        holds.saw_block(50_100 + remembered);
        holds.forget();
        assert_eq!(kv.names(NAMESPACE), [hex::encode([7; 32])]);
        holds.saw_block(50_101 + remembered);
        holds.forget();
        assert!(kv.names(NAMESPACE).is_empty());
    }
}
