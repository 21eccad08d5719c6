//! Tests which signatures on orders are valid.

use super::*;
use crate::{
    identity::Identity,
    orders,
    signer::v1::{Push, SignedOrder, order::What},
};

const NODE_ID: [u8; 33] = [2; 33];
const ALICE: &str = "spiffe://d/operator/alice";

fn order(by: &Credentials) -> SignedOrder {
    orders::sign(by, &NODE_ID, Duration::from_secs(60), What::Push(Push { amount_msat: 7 })).unwrap()
}

fn refused(signer: &Credentials, order: &SignedOrder) -> String {
    orders::verify(signer, order).unwrap_err()
}

#[test]
fn an_operators_order_is_valid_and_a_changed_one_is_not() {
    let ca = Ca::new("d");
    let signer = ca.leaf(&["spiffe://d/signer/s"]);
    let signed = order(&ca.leaf(&[ALICE]));
    let (by, content) = orders::verify(&signer, &signed).unwrap();
    assert_eq!(by, ALICE.parse::<Identity>().unwrap());
    assert_eq!((content.node_id, content.what), (NODE_ID.to_vec(), Some(What::Push(Push { amount_msat: 7 }))));
    assert_ne!(order(&ca.leaf(&[ALICE])).order, signed.order, "two equal orders must differ");

    let mut changed = signed.clone();
    *changed.order.last_mut().unwrap() += 1;
    assert!(refused(&signer, &changed).contains("does not match"));
    // Another operator's certificate does not make it theirs.
    let other = order(&ca.leaf(&["spiffe://d/operator/bob"]));
    assert!(refused(&signer, &SignedOrder { certificates: other.certificates, ..signed }).contains("does not match"));
}

#[test]
fn only_a_valid_certificate_of_an_operator_can_sign() {
    let (ca, stranger) = (Ca::new("d"), Ca::new("d"));
    let signer = ca.leaf(&["spiffe://d/signer/s"]);
    assert!(refused(&signer, &order(&stranger.leaf(&[ALICE]))).contains("another CA"));
    assert!(refused(&signer, &order(&ca.leaf(&["spiffe://d/replica/a"]))).contains("not an operator"));
    assert!(refused(&signer, &order(&ca.leaf(&["spiffe://e/operator/alice"]))).contains("outside our trust domain"));
    assert!(refused(&signer, &SignedOrder::default()).contains("no certificate"));

    // Two certificates of one key, of which one has expired.
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let [valid, expired] = [Dates::Now, Dates::Past].map(|dates| ca.certify(&pair, &[ALICE], dates));
    let alice = Credentials::from_pem(valid.as_bytes(), pair.serialize_pem().as_bytes(), ca.pem.as_bytes()).unwrap();
    let expired = certificates(expired.as_bytes(), Path::new("expired")).unwrap()[0].to_vec();
    let late = SignedOrder { certificates: vec![expired], ..order(&alice) };
    assert!(refused(&signer, &late).contains("expired"));
}

#[test]
fn an_order_carries_the_certificates_up_to_the_authority() {
    let ca = Ca::new("d");
    let signer = ca.leaf(&["spiffe://d/signer/s"]);
    let between = ca.intermediate();
    let issued = between.issue(&[ALICE], Dates::Now);
    let chain = issued.pem + &between.pem;
    let alice = Credentials::from_pem(chain.as_bytes(), issued.key.as_bytes(), ca.pem.as_bytes()).unwrap();
    let mut signed = order(&alice);
    orders::verify(&signer, &signed).unwrap();
    signed.certificates.truncate(1);
    assert!(refused(&signer, &signed).contains("another CA"));
}
