//! Tests the client while the signer is unavailable, and when it refuses a call.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bitcoin::{
    Network,
    constants::ChainHash,
    secp256k1::{All, PublicKey, Secp256k1, SecretKey},
};
use holdfast_proto::{identity::Role, signers::ECDHS_AT_ONCE};
use holdfast_signer_client::{Destinations, Error, Grpc, RemoteKeys, Transport, announce_term, v1};
use lightning::{
    ln::msgs::{UnsignedChannelUpdate, UnsignedGossipMessage},
    sign::{ChannelSigner, NodeSigner, Recipient, SignerProvider},
};

use super::signer::{InProcess, Server, TERM, keys, options};

const LAST: u64 = (1 << 48) - 1;

fn secp() -> Secp256k1<All> {
    Secp256k1::new()
}

fn point(byte: u8) -> PublicKey {
    SecretKey::from_slice(&[byte; 32]).unwrap().public_key(&secp())
}

/// Returns the message that `on_fatal` got. The call must end there.
fn fatal_of<T>(call: impl FnOnce() -> T) -> String {
    let panic = catch_unwind(AssertUnwindSafe(|| drop(call()))).expect_err("the call came back");
    panic.downcast_ref::<String>().cloned().unwrap_or_default()
}

#[test]
fn a_call_waits_until_the_signer_is_back() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let away = || Error::unavailable("the token is unavailable");
    // LDK cannot handle an error here, so the call waits even for refusals that pass.
    signer.order([away(), Error::Internal("a bug".into()), Error::refused("paused", "by an operator"), away()]);
    let secret = keys.ecdh(Recipient::Node, &point(7), None).unwrap();
    assert_eq!(signer.calls(), ["ecdh"; 5]);
    assert_eq!(keys.ecdh(Recipient::Node, &point(7), None).unwrap(), secret);
}

/// No signer answers like this, so nothing was decided, and an `Err` could close a channel.
#[test]
fn an_answer_that_no_signer_gives_is_no_refusal() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let channel = keys.derive_channel_signer([1; 32]);
    signer.order([Error::NotFound("no such call".into()), Error::AlreadyExists("it is there".into())]);
    // Refused by the real rule: nothing newer was validated.
    assert_eq!(channel.release_commitment_secret(LAST), Err(()));
    assert_eq!(signer.calls(), ["release_commitment_secret"; 3]);
}

/// LDK would close the channel, but an operator may still repair the guard.
#[test]
fn a_state_waits_until_the_guard_is_repaired() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let channel = keys.derive_channel_signer([1; 32]);
    let behind = || Error::refused("guard-behind", "there was a commit 7");
    signer.order([behind(), behind()]);
    // Refused by the real rule: no commitment of the peer was signed.
    let secret = SecretKey::from_slice(&[1; 32]).unwrap();
    assert_eq!(channel.validate_counterparty_revocation(LAST, &secret), Err(()));
    assert_eq!(signer.calls(), ["validate_counterparty_revocation"; 3]);
    assert!(!keys.take_deferred());
    // LDK repeats this one.
    signer.order([behind()]);
    assert_eq!(channel.release_commitment_secret(LAST), Err(()));
    assert_eq!(signer.calls(), ["release_commitment_secret"]);
    assert!(keys.take_deferred());
}

#[test]
fn only_a_rules_refusal_is_an_err() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let channel = keys.derive_channel_signer([1; 32]);
    signer.order([Error::refused("revoke-signed", "it was signed for broadcast")]);
    assert_eq!(channel.release_commitment_secret(LAST), Err(()));
    assert_eq!(signer.calls(), ["release_commitment_secret"], "a refusal is not asked again");
    // This time the real rule refuses, because no newer commitment was validated.
    assert_eq!(channel.release_commitment_secret(LAST), Err(()));
}

#[test]
fn the_rule_decides_whether_a_channel_waits_for_a_pass_and_not_the_text() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let channel = keys.derive_channel_signer([1; 32]);
    for (rule, why, waits) in [("balance", "other words", true), ("revoke-signed", "holdfast signer allow", false)] {
        signer.order([Error::refused(rule, why)]);
        assert_eq!((channel.release_commitment_secret(LAST), keys.take_deferred()), (Err(()), waits), "{rule}");
    }
}

#[test]
fn a_stale_term_ends_the_process() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    signer.announce_term(v1::AnnounceTermRequest { term: TERM + 4 }).unwrap();
    let channel = keys.derive_channel_signer([1; 32]);
    assert!(fatal_of(|| channel.release_commitment_secret(LAST)).contains("term 7"));
    assert!(fatal_of(|| keys.ecdh(Recipient::Node, &point(7), None)).contains("term 7"));
}

#[test]
fn the_deadline_ends_the_process_instead_of_an_err() {
    let signer = InProcess::new();
    drop(keys(&signer));
    let keys =
        RemoteKeys::over(signer.clone(), options(Duration::from_millis(50)), TERM, Destinations::Signer).unwrap();
    signer.order(vec![Error::unavailable("for ever"); 100]);
    let channel = keys.derive_channel_signer([1; 32]);
    let said = fatal_of(|| channel.release_commitment_secret(LAST));
    assert!(said.contains("release_commitment_secret before the deadline"), "{said}");
}

#[test]
fn a_refusal_that_ldk_cannot_handle_ends_the_process() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let channel = keys.derive_channel_signer([1; 32]);
    let refuse = || signer.order([Error::refused("identity", "not a replica")]);
    refuse();
    assert!(fatal_of(|| keys.ecdh(Recipient::Node, &point(7), None)).contains("refused ecdh"));
    refuse();
    assert!(fatal_of(|| channel.pubkeys(&secp())).contains("refused get_channel_public_keys"));
    refuse();
    assert!(fatal_of(|| channel.get_per_commitment_point(LAST, &secp())).contains("refused get_per_commitment"));
    // A replica whose certificate is refused must not close its channels because of that.
    refuse();
    assert!(fatal_of(|| channel.release_commitment_secret(LAST)).contains("rule identity"));
    // Nor must it fail the payments that wait for approval.
    refuse();
    assert!(fatal_of(|| keys.approve(None, None, vec![])).contains("refused approve"));
    signer.order([Error::refused("order", "its author was revoked")]);
    assert!(keys.approve(None, None, vec![]).is_err());
}

#[test]
fn constant_answers_are_requested_once() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let one = keys.derive_channel_signer([1; 32]);
    let same = keys.derive_channel_signer([1; 32]);
    assert!(signer.calls().is_empty(), "a handle costs nothing");
    for n in 0..16 {
        one.get_per_commitment_point(LAST - n, &secp()).unwrap();
        same.get_per_commitment_point(LAST - n, &secp()).unwrap();
    }
    assert_eq!(one.pubkeys(&secp()), same.pubkeys(&secp()));
    keys.get_node_id(Recipient::Node).unwrap();
    assert_eq!(signer.calls(), ["get_per_commitment_points", "get_channel_public_keys"]);
    // The last number has no next.
    one.get_per_commitment_point(0, &secp()).unwrap();
    one.get_per_commitment_point(3, &secp()).unwrap();
    assert_eq!(signer.calls(), ["get_per_commitment_points"; 2]);
}

#[test]
fn ecdh_can_be_prefetched() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let asked_when_needed = keys.ecdh(Recipient::Node, &point(1), None).unwrap();
    signer.calls();
    keys.prefetch_ecdh([point(1), point(2)]);
    assert_eq!(signer.calls(), ["ecdh"]);
    assert_eq!(keys.ecdh(Recipient::Node, &point(1), None).unwrap(), asked_when_needed);
    keys.ecdh(Recipient::Node, &point(2), None).unwrap();
    assert!(signer.calls().is_empty());
    // If the prefetch failed, the client asks again when LDK needs the secret.
    signer.order([Error::unavailable("away")]);
    keys.prefetch_ecdh([point(3), point(4)]);
    keys.ecdh(Recipient::Node, &point(3), None).unwrap();
    keys.ecdh(Recipient::Node, &point(4), None).unwrap();
    assert_eq!(signer.calls(), ["ecdh"; 3]);
}

#[test]
fn prefetched_points_share_calls_and_get_their_own_secrets() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let points: Vec<_> = (1..=u8::MAX).map(point).take(ECDHS_AT_ONCE + 1).collect();
    let secrets = || Vec::from_iter(points.iter().map(|point| keys.ecdh(Recipient::Node, point, None).unwrap()));
    let one_by_one = secrets();
    signer.calls();
    // A point that repeats is fetched once.
    keys.prefetch_ecdh(points.iter().flat_map(|point| [*point; 2]));
    assert_eq!(secrets(), one_by_one);
    assert_eq!(signer.calls(), ["ecdh"; 2]);
}

#[test]
fn policies_can_be_signed_ahead() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let update = |short_channel_id| UnsignedChannelUpdate {
        chain_hash: ChainHash::using_genesis_block(Network::Regtest),
        short_channel_id,
        timestamp: 1,
        message_flags: 1,
        channel_flags: 0,
        cltv_expiry_delta: 72,
        htlc_minimum_msat: 1,
        htlc_maximum_msat: 1000,
        fee_base_msat: 0,
        fee_proportional_millionths: 0,
        excess_data: vec![],
    };
    let signed_when_needed = keys.sign_gossip_message(UnsignedGossipMessage::ChannelUpdate(&update(1))).unwrap();
    signer.calls();
    keys.prefetch_channel_update(&update(1));
    keys.prefetch_channel_update(&update(2));
    assert_eq!(signer.calls(), ["sign_gossip"; 2]);
    assert_eq!(keys.channel_update_signature(&update(1)), signed_when_needed);
    assert_ne!(keys.channel_update_signature(&update(2)), signed_when_needed);
    assert!(signer.calls().is_empty());
    signer.order([Error::unavailable("away")]);
    keys.prefetch_channel_update(&update(3));
    keys.channel_update_signature(&update(3));
    assert_eq!(signer.calls(), ["sign_gossip"; 2]);
}

#[test]
fn a_signer_killed_and_restarted_is_a_pause() {
    let mut server = Server::start();
    let config = server.config(Duration::from_secs(60));
    let credentials = server.credentials(Role::Replica);
    assert_eq!(announce_term(&config, &credentials, TERM), Ok(TERM));
    let keys = RemoteKeys::connect(config, credentials, TERM, Destinations::Signer).unwrap();
    let before = keys.ecdh(Recipient::Node, &point(7), None).unwrap();

    server.kill();
    let waiting = thread::spawn({
        let keys = keys.clone();
        move || (keys.ecdh(Recipient::Node, &point(7), None).unwrap(), Instant::now())
    });
    let held = Duration::from_millis(300);
    thread::sleep(held);
    assert!(!waiting.is_finished(), "no signer can answer");
    let back = Instant::now();
    server.restart();
    let (after, answered) = waiting.join().unwrap();
    assert_eq!(after, before);
    assert!(answered > back);
}

#[test]
fn a_takeover_can_use_a_connection_that_was_warm() {
    let server = Server::start();
    let config = server.config(Duration::from_secs(10));
    let grpc = Arc::new(Grpc::new(&config.endpoints, &server.credentials(Role::Replica)).unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        assert_eq!(grpc.newest_term().await, Ok(0));
        assert_eq!(grpc.announce_term(5).await, Ok(5));
        assert_eq!(grpc.newest_term().await, Ok(5));
        // This also works inside a runtime with only one thread, which the call blocks.
        let keys = RemoteKeys::over(grpc.clone(), options(Duration::from_secs(10)), 5, Destinations::Signer).unwrap();
        assert_eq!(keys.info().newest_term, 5);
        drop(grpc);
        drop(keys);
    });
}

#[test]
fn a_worker_that_waits_does_not_hold_up_the_others() {
    let signer = InProcess::new();
    let keys = keys(&signer);
    signer.order(vec![Error::unavailable("away"); 6]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let waiting = tokio::spawn(async move { keys.ecdh(Recipient::Node, &point(1), None) });
        // The only worker is in the call; this task needs one too.
        let other = tokio::spawn(async { Instant::now() });
        let ran = other.await.unwrap();
        waiting.await.unwrap().unwrap();
        assert!(ran.elapsed() > Duration::from_millis(100), "the other task ran only after the call");
    });
}

#[test]
fn wrong_certificates_are_an_outage_and_no_refusal() {
    let server = Server::start();
    let other = Server::start();
    let config = server.config(Duration::from_millis(200));
    let strangers = other.credentials(Role::Replica);
    let error = RemoteKeys::connect(config, strangers, TERM, Destinations::Signer).err().unwrap();
    assert!(matches!(&error, Error::Unavailable { what, .. } if what.contains("another CA")), "{error}");
}
