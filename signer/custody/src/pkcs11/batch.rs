//! Batches ECDHs, so that each costs little more than one derivation.
//!
//! A derivation returns only x, so the sign of y is missing. One more derivation, for the sum of all points and G,
//! yields all signs at once: n waiting ECDHs take n + 1 derivations instead of 2n. This is for tokens that process one
//! call at a time. On others, each ECDH runs its two derivations in parallel ([`Pace`](super::ecdh::Pace)).

use std::{
    collections::VecDeque,
    sync::{Arc, mpsc},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer_keys::{SharedSecret, error::CustodyError};
use parking_lot::{Mutex, MutexGuard};

use super::{
    ecdh::{both, derive_x},
    error::CallError,
    point::{self, Lookup},
    worker::{Connection, Workers},
};

/// The most ECDHs in a batch. Finding their signs takes up to 2^n sums.
const MOST: usize = 4;

/// The waiting ECDHs. Each has put one job into the workers' queue, and every job serves those that have waited
/// longest.
#[derive(Default)]
pub struct Batches {
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    wanted: VecDeque<Wanted>,
    next: u64,
}

struct Wanted {
    number: u64,
    point: PublicKey,
    answer: mpsc::SyncSender<Result<SharedSecret, CallError>>,
}

impl Batches {
    /// SHA-256 of the compressed point `k * point`. `point` is not `-G`.
    pub fn shared(self: &Arc<Self>, workers: &Workers, point: PublicKey) -> Result<SharedSecret, CustodyError> {
        let deadline = workers.deadline();
        let (answer, answered) = mpsc::sync_channel(1);
        let number = self.lock().want(point, answer);
        let batches = self.clone();
        let served = workers.submit(deadline, move |connection, _| batches.serve(connection));
        if let Err(failure) = workers.wait(deadline, &served)
            && self.lock().forget(number)
        {
            return Err(failure);
        }
        // Another session has taken this ECDH, and will answer it or give it back.
        workers.wait(deadline, &answered).inspect_err(|_| {
            self.lock().forget(number);
        })
    }

    fn serve(&self, connection: &Connection) -> Result<(), CallError> {
        let batch = self.lock().take();
        let points: Vec<_> = batch.iter().map(|wanted| wanted.point).collect();
        match derive(connection, &points) {
            Ok(secrets) => {
                for (wanted, secret) in batch.into_iter().zip(secrets) {
                    // The caller may have given up.
                    let _ = wanted.answer.send(Ok(secret));
                }
                Ok(())
            }
            Err(failure) => {
                self.lock().give_back(batch);
                Err(failure)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }
}

impl Waiting {
    fn want(&mut self, point: PublicKey, answer: mpsc::SyncSender<Result<SharedSecret, CallError>>) -> u64 {
        self.next += 1;
        self.wanted.push_back(Wanted { number: self.next, point, answer });
        self.next
    }

    fn take(&mut self) -> Vec<Wanted> {
        let most = MOST.min(self.wanted.len());
        self.wanted.drain(..most).collect()
    }

    fn give_back(&mut self, batch: Vec<Wanted>) {
        batch.into_iter().rev().for_each(|wanted| self.wanted.push_front(wanted));
    }

    /// Returns whether it was still waiting.
    fn forget(&mut self, number: u64) -> bool {
        let before = self.wanted.len();
        self.wanted.retain(|wanted| wanted.number != number);
        self.wanted.len() < before
    }
}

/// Derives all secrets in one session.
fn derive(connection: &Connection, points: &[PublicKey]) -> Result<Vec<SharedSecret>, CallError> {
    let (session, key, node_id) = (&connection.session, connection.identity()?, &connection.node_id);
    if points.len() > 1
        && let Some(shifted) = point::shifted_sum(points)
    {
        let xs = points.iter().map(|point| derive_x(session, key, point)).collect::<Result<Vec<_>, _>>()?;
        if let Some(products) = point::resolve_all(&xs, &derive_x(session, key, &shifted)?, node_id) {
            return Ok(products.iter().map(point::shared_secret).collect());
        }
        // Either an attacker chose related points, or an answer was wrong. Doing one ECDH at a time tells which.
    }
    let one = |point: &PublicKey| match point::lookup(point, node_id) {
        Lookup::Known(product) => Ok(point::shared_secret(&product)),
        Lookup::Ask { shifted } => both(session, key, point, &shifted, node_id),
    };
    points.iter().map(one).collect()
}
