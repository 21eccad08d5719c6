//! Tests which messages and receipts the node key signs.

use std::time::Duration;

use holdfast_proto::{orders::sign_terms, pki};

use super::{network::credentials, *};

#[test]
fn p4_a_replica_signs_only_the_messages_that_an_operator_has_ordered() {
    let (mut side, folder) = (Side::new(1), tempfile::tempdir().unwrap());
    pki::init(&folder.path().join("ca"), "test").unwrap();
    side.core.credentials = Some(credentials(folder.path(), Role::Signer));
    let [operator, replica] = [Role::Operator, Role::Replica].map(|role| credentials(folder.path(), role));
    let order = |by, message: &str, secs| {
        let message_hash = sha256::Hash::hash(message.as_bytes()).to_byte_array().to_vec();
        let terms = v1::Order { message_hash, ..Default::default() };
        Some(sign_terms(by, &side.core.status().node_id, Duration::from_secs(secs), terms).unwrap())
    };
    let sign =
        |order| side.core.sign_message(&side.caller, v1::SignMessageRequest { term: 1, message: b"yes".into(), order });
    for wrong in [None, order(&operator, "no", 600), order(&operator, "yes", 0), order(&replica, "yes", 600)] {
        assert_eq!(refused(sign(wrong)), "order");
    }
    sign(order(&operator, "yes", 600)).unwrap();
    // A longer one could be a node announcement, whatever its order says.
    let [longest, longer] = [19_000, 19_001].map(|length| {
        let message = "x".repeat(length);
        let order = order(&operator, &message, 600);
        side.core.sign_message(&side.caller, v1::SignMessageRequest { term: 1, message: message.into(), order })
    });
    longest.unwrap();
    assert!(matches!(longer, Err(Error::Misuse { field, .. }) if field == "message"));

    let revoke = v1::SetRevokedRequest { identity: operator.identity().to_string(), revoked: true };
    side.core.set_revoked(&Identity::new("test", Role::Operator, "security").unwrap(), revoke).unwrap();
    assert_eq!(refused(sign(order(&operator, "yes", 600))), "order");
}
