//! Clocks that are wrong and get corrected, and weeks that pass while no leader runs.

use holdfast_proto::signer::v1::{Payment as Paid, order::What};

use super::{OURS, World};
use crate::signer::Keys;

const HOUR: i64 = 3600;
const WEEKS: i64 = 21 * 24 * HOUR;

/// How far the node's and the signer's clocks are off in each life. Weeks pass before the list begins again.
const ERRORS: [[i64; 2]; 6] = [[0, 0], [2 * HOUR, 0], [-HOUR / 4, 0], [0, 2 * HOUR], [0, -HOUR / 4], [WEEKS, 0]];

impl World {
    /// Call it between two lives. The peers share the node's clock.
    pub(super) fn let_clocks_jump(&mut self) {
        let (life, lives) = (self.figures.crashes as usize, ERRORS.len());
        let (passed_s, [node_s, signer_s]) = ((life / lives) as i64 * WEEKS, ERRORS[life % lives]);
        holdfast_seeded::clock::shift(passed_s + node_s);
        self.signer.shift_clocks(passed_s + signer_s, passed_s);
    }

    /// An order does not last for weeks, so the operator repeats those of payments that have not ended.
    pub(super) fn repeat_expired_orders(&self, keys: &Keys) {
        if (self.figures.crashes as usize).is_multiple_of(ERRORS.len()) {
            let is_pending = |it: &&super::Payment| it.sender == OURS && !it.lost && it.sent.is_none() && !it.failed;
            for pending in self.payments.iter().filter(is_pending) {
                let (payment_hash, amount_msat) = (pending.hash.0.to_vec(), pending.amount_msat);
                keys.order(What::Payment(Paid { payment_hash, amount_msat }));
            }
        }
    }
}
