//! Decides when a replica examines itself again, so that `/readyz` and the status page follow an outage (P10).

use std::time::Duration;

use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Without a reason, the next examination comes after this many polls: one minute.
const POLLS: u32 = 12;

/// The signs of an outage that a replica sees without asking another part.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Symptoms {
    pub commit_waits: bool,
    pub is_unready: bool,
}

/// Waits until the findings may be out of date. `look` returns the symptoms, and whether the findings have an outage.
///
/// Lasting symptoms are no reason to hurry, because each examination may then leave threads waiting for LDK's locks.
pub(super) async fn until_due(before: Symptoms, look: impl Fn() -> (Symptoms, bool)) {
    for _ in 0..POLLS {
        sleep(POLL_INTERVAL).await;
        let (now, shows_outage) = look();
        if now != before || (shows_outage && now == Symptoms::default()) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn p10_findings_are_renewed_when_an_outage_begins_or_may_have_ended() {
        let well = Symptoms::default();
        let stuck = Symptoms { commit_waits: true, ..well };
        for (case, before, now, shows_outage, seconds) in [
            ("all is well", well, well, false, 60),
            ("it begins", well, stuck, false, 5),
            ("it lasts", stuck, stuck, true, 60),
            ("it ends", stuck, well, true, 5),
            ("only an examination can see its end", well, well, true, 5),
        ] {
            let began = Instant::now();
            until_due(before, || (now, shows_outage)).await;
            assert_eq!(began.elapsed().as_secs(), seconds, "{case}");
        }
    }
}
