//! Which gateway delivers a webhook, and how far it has come.

use std::time::Duration;

use holdfast_proto::node::v1;
use serde::{Deserialize, Serialize};

/// node.proto promises this time.
const LEASE: Duration = Duration::from_secs(15);
const LONGEST_PROBLEM: usize = 200;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Cursor {
    holder: Option<String>,
    through: Option<i64>,
    problem: Option<String>,
}

/// What the doctor needs to know about a webhook.
pub struct WebhookStatus {
    pub name: String,
    /// Events through this one are delivered.
    pub through: Option<i64>,
    /// Why the last gateway has given up. `None` if one has delivered since.
    pub problem: Option<String>,
    /// For how long no gateway has held the cursor under this leader.
    pub silence: Duration,
}

impl Cursor {
    pub fn status(self, name: String, silence: Duration) -> WebhookStatus {
        WebhookStatus { name, through: self.through, problem: self.problem, silence }
    }

    /// The holder has not called for `silence`.
    pub fn hold(&mut self, request: &v1::HoldCursorRequest, silence: Duration) -> v1::HoldCursorResponse {
        let is_holder = self.holder.as_ref() == Some(&request.holder);
        if is_holder {
            match request.problem.as_deref() {
                None if request.cursor <= self.through => {}
                None | Some("") => self.problem = None,
                Some(problem) => self.problem = Some(problem.chars().take(LONGEST_PROBLEM).collect()),
            }
            self.through = request.cursor.or(self.through);
        }
        if is_holder || self.holder.is_none() || silence >= LEASE {
            self.holder = (!request.release).then(|| request.holder.clone());
        }
        v1::HoldCursorResponse { held: self.holder.as_ref() == Some(&request.holder), cursor: self.through }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_holder_moves_a_cursor_until_it_falls_silent_or_lets_go() {
        let mut stored = Cursor::default();
        let mut call = |holder: &str, cursor, release, silent_s| {
            let request =
                v1::HoldCursorRequest { name: "shop".into(), holder: holder.into(), cursor, release, problem: None };
            let answer = stored.hold(&request, Duration::from_secs(silent_s));
            (answer.held, answer.cursor)
        };
        assert_eq!(call("a", None, false, 0), (true, None));
        assert_eq!(call("a", Some(5), false, 99), (true, Some(5)));
        assert_eq!(call("b", Some(9), false, 14), (false, Some(5)));
        assert_eq!(call("b", Some(9), false, 15), (true, Some(5)));
        assert_eq!(call("a", Some(2), true, 0), (false, Some(5)));
        assert_eq!(call("b", Some(7), true, 0), (false, Some(7)));
        assert_eq!(call("a", None, false, 0), (true, Some(7)));
    }
}
