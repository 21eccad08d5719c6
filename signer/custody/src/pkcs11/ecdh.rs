//! ECDH in the token. It takes two derivations, because one returns only x (see [`point::resolve`]).

use std::time::{Duration, Instant};

use bitcoin::secp256k1::{PublicKey, Secp256k1, SecretKey};
use cryptoki::{
    mechanism::{
        Mechanism,
        elliptic_curve::{EcKdf, Ecdh1DeriveParams},
    },
    object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle},
    session::Session,
};
use holdfast_signer_keys::{SharedSecret, error::CustodyError, random};
use zeroize::Zeroizing;

use super::{
    error::CallError,
    point::{self, Lookup, X},
    worker::Workers,
};

/// How the two derivations are issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// In one session, for a library or token that processes one call at a time.
    OneAfterAnother,
    /// In two sessions, which takes half the time if the token works on several calls at once.
    AtOnce,
}

/// SHA-256 of the compressed point `k * point`, where `shifted = point + G`.
pub fn shared(
    workers: &Workers,
    node_id: &PublicKey,
    point: PublicKey,
    shifted: PublicKey,
    pace: Pace,
) -> Result<SharedSecret, CustodyError> {
    if pace == Pace::AtOnce {
        let (x, shifted_x) = workers.call_both(
            move |connection, _| derive_x(&connection.session, connection.identity()?, &point),
            move |connection, _| derive_x(&connection.session, connection.identity()?, &shifted),
        )?;
        if let Some(product) = point::resolve(&x, &shifted_x, node_id) {
            return Ok(point::shared_secret(&product));
        }
        // One of the two answers was wrong. Ask again in one session, which reconnects if necessary.
    }
    workers.call(move |connection, _| {
        both(&connection.session, connection.identity()?, &point, &shifted, &connection.node_id)
    })
}

/// Both derivations in one session.
pub fn both(
    session: &Session,
    key: ObjectHandle,
    point: &PublicKey,
    shifted: &PublicKey,
    node_id: &PublicKey,
) -> Result<SharedSecret, CallError> {
    let (x, shifted_x) = (derive_x(session, key, point)?, derive_x(session, key, shifted)?);
    let product = point::resolve(&x, &shifted_x, node_id)
        .ok_or_else(|| CallError::false_answer("the PKCS#11 token derived with a key that is not the node's"))?;
    Ok(point::shared_secret(&product))
}

/// `CKM_ECDH1_DERIVE` with `CKD_NULL`: the x coordinate of the product (PKCS #11 v2.40, Current Mechanisms 2.3.8).
pub fn derive_x(session: &Session, key: ObjectHandle, point: &PublicKey) -> Result<X, CallError> {
    let encoded = point.serialize_uncompressed();
    let mechanism = Mechanism::Ecdh1Derive(Ecdh1DeriveParams::new(EcKdf::null(), &encoded));
    let template = [
        Attribute::Token(false),
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::KeyType(KeyType::GENERIC_SECRET),
        Attribute::Sensitive(false),
        Attribute::Extractable(true),
        Attribute::ValueLen(32.into()),
    ];
    let derived = session.derive_key(&mechanism, key, &template)?;
    let value = session.get_attributes(derived, &[AttributeType::Value]);
    session.destroy_object(derived)?;
    let value = value?.into_iter().find_map(|attribute| match attribute {
        Attribute::Value(bytes) => Some(Zeroizing::new(bytes)),
        _ => None,
    });
    let value =
        value.ok_or_else(|| CallError::refused("the PKCS#11 token does not return the value of a derived secret"))?;
    let mut x = X::default();
    // Some tokens omit leading zeros.
    match x.len().checked_sub(value.len()) {
        Some(zeros) => x[zeros..].copy_from_slice(&value),
        None => return Err(CallError::refused("the PKCS#11 token derived more than an x coordinate")),
    }
    Ok(x)
}

/// A fresh key.
pub fn fresh_key() -> Result<SecretKey, CustodyError> {
    loop {
        // Nearly every value is a key: all but one in 2^127.
        if let Ok(key) = SecretKey::from_slice(random::<32>()?.as_slice()) {
            return Ok(key);
        }
    }
}

/// Each pace is measured at least this often, because the machine may be busy with something else.
const LEAST_ROUNDS: usize = 3;
const MOST_ROUNDS: usize = 8;
/// Measuring stops after this time, once `LEAST_ROUNDS` are done.
const MEASURING_TIME: Duration = Duration::from_millis(600);

/// Measures both paces on this token, and chooses two calls at once if they take less than three quarters of the time.
/// Needs two sessions.
pub fn measure(workers: &Workers, node_id: &PublicKey) -> Result<Pace, CustodyError> {
    let secp = Secp256k1::new();
    let started = Instant::now();
    let (mut single, mut double) = (Duration::MAX, Duration::MAX);
    for round in 0..=MOST_ROUNDS {
        let point = fresh_key()?.public_key(&secp);
        let Lookup::Ask { shifted } = point::lookup(&point, node_id) else { continue };
        let before = Instant::now();
        shared(workers, node_id, point, shifted, Pace::OneAfterAnother)?;
        let between = Instant::now();
        shared(workers, node_id, point, shifted, Pace::AtOnce)?;
        // The first round only warms up: sessions are still being opened.
        if round > 0 {
            single = single.min(between - before);
            double = double.min(between.elapsed());
        }
        if round >= LEAST_ROUNDS && started.elapsed() > MEASURING_TIME {
            break;
        }
    }
    let pace = if double.as_secs_f64() < 0.75 * single.as_secs_f64() { Pace::AtOnce } else { Pace::OneAfterAnother };
    let (single, double) = (single.as_secs_f64() * 1e3, double.as_secs_f64() * 1e3);
    tracing::info!(?pace, one_after_another_ms = single, at_once_ms = double, "measured the PKCS#11 token's ECDH");
    Ok(pace)
}
