//! Errors in LND's terms.

use holdfast_client::Error;
use tonic::{Code, Status};

/// Our names of fields in errors, and LND's.
const FIELDS: [(&str, &str); 5] = [
    ("details.payment_secret", "payment_addr"),
    ("details.node_id", "dest"),
    ("retry_for", "timeout_seconds"),
    ("route.max_cltv_delta", "cltv_limit"),
    ("route.last_node_id", "last_hop_pubkey"),
];

/// LND's errors have no details. Its clients know that nothing was sent after PERMISSION_DENIED, and have never seen
/// FAILED_PRECONDITION.
pub fn status(status: Status) -> Status {
    let code = if status.code() == Code::FailedPrecondition { Code::PermissionDenied } else { status.code() };
    if let Error::Misuse { field, why } = Error::from(status.clone())
        && let Some((_, lnds)) = FIELDS.iter().find(|(ours, _)| *ours == field)
    {
        return Status::new(code, format!("{lnds}: {why}"));
    }
    Status::new(code, status.message())
}

/// Refuses the first of these fields that is set.
pub fn refuse(fields: &[(&str, bool)]) -> Result<(), Status> {
    match fields.iter().find(|(_, is_set)| *is_set) {
        Some((name, _)) => Err(Status::invalid_argument(format!("Holdfast does not support {name}: leave it out"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::misuse;

    #[test]
    fn the_wrong_field_gets_lnds_name_and_quoted_text_stays() {
        assert_eq!(status(misuse("retry_for", "is too long")).message(), "timeout_seconds: is too long");
        assert_eq!(status(misuse("label", "is `retry_for: 1`")).message(), "label: is `retry_for: 1`");
    }
}
