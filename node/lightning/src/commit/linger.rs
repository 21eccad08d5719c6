//! Lets the rows of concurrent payments share commits. With a fast database, each new invoice and each outcome would get one
//! of its own. A lone payment never waits, and neither does anything that a channel or a peer waits for.

use std::{collections::HashSet, time::Duration};

use holdfast_model::Effect;
use tokio::time::Instant;

/// Payments that follow one another have fewer rows in one commit.
const CONCURRENT: usize = 4;
/// A fraction of the time that a payment waits for each other one anyway.
const PER_PAYMENT: Duration = Duration::from_millis(2);
const LONGEST: Duration = Duration::from_millis(25);
const REMEMBERED: Duration = Duration::from_millis(500);

/// The longest wait that a recent commit has justified, and when.
#[derive(Clone, Copy, Default)]
pub(super) struct Linger(Option<(Duration, Instant)>);

impl Linger {
    pub(super) fn time(self) -> Duration {
        self.0.filter(|(_, at)| at.elapsed() < REMEMBERED).map_or(Duration::ZERO, |(time, _)| time)
    }

    /// Counts the payments in a commit. Up to `stateless` of them are new invoices, which nobody may ever pay.
    pub(super) fn note(&mut self, effects: &[Effect], stateless: usize) {
        let id = |effect: &Effect| if let Effect::Payment(row) = effect { Some(row.payment_id) } else { None };
        let payments = effects.iter().filter_map(id).collect::<HashSet<_>>().len().saturating_sub(stateless);
        let time = (PER_PAYMENT * u32::try_from(payments).unwrap_or(u32::MAX)).min(LONGEST);
        if payments >= CONCURRENT && time >= self.time() {
            self.0 = Some((time, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};
    use lightning::ln::types::ChannelId;
    use tokio::time::sleep;

    use super::*;
    use crate::commit::queue::CommitQueue;

    #[tokio::test(start_paused = true)]
    async fn only_the_rows_of_concurrent_payments_wait_and_never_a_channel() {
        let queue = CommitQueue::default();
        let row = |id: u8| {
            Effect::Payment(PaymentChange::new(
                [id; 32],
                Direction::Inbound,
                PaymentKind::Bolt11,
                PaymentStatus::Pending,
            ))
        };
        let commit_ms = async || {
            let began = Instant::now();
            queue.linger(began).await;
            queue.pending().take();
            began.elapsed().as_millis()
        };
        (0..50).for_each(|id| queue.stateless_effect(row(id)));
        (0..50).for_each(|_| queue.effect(row(99)));
        assert_eq!([commit_ms().await, commit_ms().await], [0, 0]);

        (0..5).for_each(|id| queue.effect(row(id)));
        assert_eq!([commit_ms().await, commit_ms().await], [0, 10]);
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
