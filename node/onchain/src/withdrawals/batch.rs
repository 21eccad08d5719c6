//! Shows the signers the orders of a batch, which has one for each payee.

use std::ops::Range;

use futures::{StreamExt, stream::FuturesOrdered};
use holdfast_proto::{error::Error, quorum::is_pending};

/// These calls share the guard's commits, and leave the signer room for payments.
const AT_ONCE: usize = 8;

/// The index of an order that waits for approval, and the signer's answer.
pub type Pending = (u32, Error);

/// Shows all orders, even if some wait, and returns the first that does. Stops at any other refusal.
pub async fn show_all<F>(indexes: Range<u32>, show: impl Fn(u32) -> F) -> Result<Option<Pending>, Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let (mut unshown, mut asked, mut first) = (indexes.clone(), FuturesOrdered::new(), None);
    for index in indexes {
        let room = AT_ONCE - asked.len();
        asked.extend(unshown.by_ref().take(room).map(&show));
        match asked.next().await {
            Some(Err(error)) if is_pending(&error) => first = first.or(Some((index, error))),
            Some(Err(error)) => {
                // The caller returns the orders next, so none may still be on its way.
                while asked.next().await.is_some() {}
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::rule::Rule;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn orders_share_round_trips_and_only_a_refusal_stops_them() {
        let (waits, refused) = (Error::refused(Rule::ApprovalPending, ""), Error::refused(Rule::Quorum, ""));
        for (rule, expected, round_trips) in
            [(Rule::ApprovalPending, Ok(Some((20, waits))), 250), (Rule::Quorum, Err(refused), 4)]
        {
            let began = Instant::now();
            let show = |index| async move {
                sleep(Duration::from_secs(1)).await;
                if index < 20 { Ok(()) } else { Err(Error::refused(rule, "")) }
            };
            assert_eq!(show_all(0..2000, show).await, expected);
            assert_eq!(began.elapsed().as_secs(), round_trips);
        }
    }
}
