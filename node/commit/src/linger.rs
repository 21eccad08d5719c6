//! Lets the rows of concurrent payments share commits. With a fast database, each new invoice and each outcome would get one
//! of its own. A lone payment never waits, and neither does anything that a channel or a peer waits for.

use std::{collections::HashSet, time::Duration};

use holdfast_model::{Direction, Effect};
use tokio::time::Instant;

/// Payments that follow one another have fewer rows in one commit.
const CONCURRENT: usize = 3;
/// A fraction of the time that a payment waits for each other one anyway.
const PER_PAYMENT: Duration = Duration::from_millis(3);
const LONGEST: Duration = Duration::from_millis(25);
const REMEMBERED: Duration = Duration::from_millis(500);

/// The longest wait that a recent commit has justified, and when.
#[derive(Clone, Copy, Default)]
pub(super) struct Linger(Option<(Duration, Instant)>);

impl Linger {
    pub(super) fn time(self) -> Duration {
        self.0.filter(|(_, at)| at.elapsed() < REMEMBERED).map_or(Duration::ZERO, |(time, _)| time)
    }

    /// Counts the payments in a commit, without new invoices, which nobody may ever pay.
    pub(super) fn note(&mut self, effects: &[Effect]) {
        let id = |effect: &Effect| match effect {
            Effect::Payment(row) if row.direction == Direction::Outbound || row.invoice.is_none() => {
                Some(row.payment_id)
            }
            _ => None,
        };
        let payments = effects.iter().filter_map(id).collect::<HashSet<_>>().len();
        let time = (PER_PAYMENT * u32::try_from(payments).unwrap_or(u32::MAX)).min(LONGEST);
        if payments >= CONCURRENT && time >= self.time() {
            self.0 = Some((time, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{PaymentChange, PaymentKind, PaymentStatus};
    use lightning::ln::types::ChannelId;
    use tokio::time::sleep;

    use super::*;
    use crate::queue::CommitQueue;

    #[tokio::test(start_paused = true)]
    async fn only_the_rows_of_concurrent_payments_wait_and_never_a_channel() {
        let queue = CommitQueue::default();
        let new =
            |id: u8| PaymentChange::new([id; 32], Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Pending);
        let row = |id| Effect::Payment(new(id));
        let invoice = |id| Effect::Payment(PaymentChange { invoice: Some("lnbc1".into()), ..new(id) });
        let commit_ms = async || {
            let began = Instant::now();
            queue.linger(began).await;
            queue.pending().take();
            began.elapsed().as_millis()
        };
        (0..50).for_each(|id| queue.stateless_effect(invoice(id)));
        (0..50).for_each(|id| queue.effect(row(id % 2)));
        assert_eq!([commit_ms().await, commit_ms().await], [0, 0]);

        (0..5).for_each(|id| queue.effect(row(id)));
        assert_eq!([commit_ms().await, commit_ms().await], [0, 15]);
        let update = async {
            sleep(Duration::from_millis(3)).await;
            queue.pending().acks.push((ChannelId([7; 32]), 3));
            queue.wake();
        };
        assert_eq!(tokio::join!(commit_ms(), update).0, 3);

        sleep(REMEMBERED).await;
        assert_eq!(commit_ms().await, 0);
    }
}
