//! Shows commits in the traces of the calls that wait for them.

use holdfast_ops::trace::TARGET;
use tracing::{Span, info_span};

/// The span of a commit that the calls in `waiting` wait for. A span has only one parent, so it belongs to the first
/// call, and follows from the others. Without a waiting call, there is no span.
pub fn commit(waiting: &[Span]) -> Span {
    let Some((first, others)) = waiting.split_first() else { return Span::none() };
    let span = info_span!(target: TARGET, parent: first, "commit", calls = waiting.len());
    for other in others {
        span.follows_from(other);
    }
    span
}

/// The span of a commit's write to Postgres.
pub fn write(commit: &Span) -> Span {
    match commit.is_none() {
        true => Span::none(),
        false => info_span!(target: TARGET, parent: commit, "postgres", otel.kind = "client"),
    }
}
