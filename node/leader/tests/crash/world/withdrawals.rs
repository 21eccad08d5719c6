//! A withdrawal that lost commits have sent on chain is neither denied nor paid again.

use std::future::pending;

use bitcoin::{Address, Network, Script, Transaction, consensus::encode::deserialize_hex};
use holdfast_proto::{
    error::Error,
    node::v1::{self, submit_request::Call},
    signer::v1::{OldCopies, Payout, order::What},
};
use holdfast_requests::spend::Permit;

use super::World;
use crate::{commits::Order, plan, signer::Heard};

pub(super) const AMOUNT_SAT: u64 = 1_000_000;

/// The primary of Postgres dies right after the signature, so the signers hear of no later commit.
#[test]
fn p6_a_failover_that_loses_a_signed_withdrawal_holds_the_node() {
    let mut world = World::with_ordered_withdrawal();
    let standby = world.store.back_up();
    let (node, recorded, heard) = (world.ours.node.clone(), world.around.progress.clone(), world.signer.heard());
    let before = signatures(&heard);
    let reporting = world.around.bitcoind.runtime.spawn(async move {
        loop {
            let progress = node.next_progress().await;
            if signatures(&heard) > before {
                return pending::<()>().await;
            }
            *recorded.lock().unwrap() = progress;
            node.restore().reported(progress);
        }
    });
    let sent = world.call(world.withdrawal()).unwrap();
    reporting.abort();
    world.quiesce();
    assert!(world.chain.lock().unwrap().knows(&transaction(&sent).compute_txid()));

    world.restore(standby);
    assert!(world.ours.node.restore().behind().is_some(), "a repeat would pay again");
}

#[test]
fn p6_no_leader_has_a_withdrawal_signed_before_the_signers_have_recorded_its_commit() {
    let mut world = World::with_ordered_withdrawal();
    let heard = world.signer.heard();
    let before = signatures(&heard);
    for leader in ["the first", "the next"] {
        let answer = world.call(world.withdrawal());
        assert!(matches!(&answer, Err(Error::Unavailable { what, .. }) if what.contains("is pending")), "{answer:?}");
        assert_eq!(signatures(&heard), before, "{leader} leader has asked for a signature");
        world.crash();
    }
    let sent = world.witness(world.withdrawal()).unwrap();
    assert_eq!(world.witness(world.withdrawal()).unwrap().txid, sent.txid);
    assert_eq!(signatures(&heard), before + 1);
}

/// The signers report the image's own count, as a guard from the same image does.
#[test]
fn p6_an_unmarked_image_is_held_by_a_withdrawal_that_it_does_not_know() {
    for is_mined in [true, false] {
        let mut world = World::with_ordered_withdrawal();
        let (image, progress) = (world.store.back_up(), *world.around.progress.lock().unwrap());
        let sent = world.witness(world.withdrawal()).unwrap();
        world.quiesce();
        if is_mined {
            world.mine();
        }
        *world.around.progress.lock().unwrap() = progress;
        world.restore(image);
        if !is_mined {
            world.ours.chain.wallet.saw_in_mempool(&transaction(&sent));
        }
        world.commit_all();
        world.crash();

        let node = world.ours.node.clone();
        let why = node.restore().behind().unwrap_or_default();
        assert!(why.contains(&format!("lacks the wallet's payment {}", sent.txid)), "mined: {is_mined}: {why}");
        assert!(world.repeat_is_in_doubt());
        let [next_address, _] = world.ours.chain.wallet.next_indexes();
        assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
        assert!(world.repeat_is_in_doubt() && world.ours.node.restore().view().may_lack_orders);
        assert_eq!(world.ours.chain.wallet.next_indexes()[0], next_address + 1000, "customers may have these");
    }
}

/// This world's leader never reads the whole mempool, as a real one has not just after its start.
#[test]
fn p6_a_recent_image_searches_the_mempool_before_it_withdraws() {
    let mut world = World::with_ordered_withdrawal();
    let (image, progress) = (world.store.back_up(), *world.around.progress.lock().unwrap());
    let sent = world.witness(world.withdrawal()).unwrap();
    world.quiesce();
    *world.around.progress.lock().unwrap() = progress;
    world.restore(image);
    assert_eq!(world.ours.node.restore().behind(), None);

    let heard = world.signer.heard();
    let before = signatures(&heard);
    assert!(world.repeat_is_in_doubt());
    assert_eq!(signatures(&heard), before);
    assert!(world.ours.node.restore().behind().is_some_and(|why| why.contains(&sent.txid)));
}

/// The token's limit has no effect on the repeat of a withdrawal that is in the mempool.
#[test]
fn p6_a_recent_image_searches_the_mempool_before_it_passes_on_a_gateways_refusal() {
    let mut world = World::restored_before_withdrawal();
    let node = world.ours.node.clone();
    let submitted = v1::SubmitRequest {
        call: Some(Call::SendCoins(request())),
        arrived: Some(node.gateways.now()),
        refusal: Some(v1::SubmitRefusal { rule: "token-limit".into(), reason: String::new() }),
        ..Default::default()
    };
    let answer = world.witness(async move { node.submit(submitted).await });
    assert!(matches!(answer, Err(Error::MayBeDone { .. })), "{answer:?}");
}

/// The withdrawal waits for approval in the image, and was approved and sent afterwards.
#[test]
fn p6_a_recent_image_searches_the_mempool_before_it_confirms_a_cancellation() {
    let mut world = World::restored_before_withdrawal();
    world.keep_withdrawal("payout");
    let onchain = world.ours.node.onchain.clone();
    let cancel = v1::CancelWithdrawalRequest { idempotency_key: "payout".into() };
    let answer = world.witness(async move { onchain.cancel_withdrawal(cancel).await });
    assert!(matches!(answer, Err(Error::MayBeDone { .. })), "{answer:?}");
}

/// The signers tell of the image in their answer to the report of the failure.
#[test]
fn p6_an_old_image_reports_no_failure_of_a_withdrawal_that_waited_in_it() {
    let mut world = World::new(plan(2, Order::Right));
    world.keep_withdrawal("payout");
    let node = world.ours.node.clone();
    let onchain = node.onchain.clone();
    let request = v1::CancelWithdrawalRequest { idempotency_key: "payout".into() };
    let cancel = world.around.bitcoind.runtime.spawn(async move { onchain.cancel_withdrawal(request).await });
    let leader = node.clone();
    let answer = world.call(async move {
        while !cancel.is_finished() {
            leader.restore().changed();
            let progress = leader.next_progress().await;
            leader.restore().saw_old_copies(OldCopies { serial: 1, held: false });
            leader.restore().reported(progress);
        }
        cancel.await.unwrap()
    });
    assert!(matches!(answer, Err(Error::MayBeDone { .. })), "{answer:?}");

    let listed = world.witness(async move {
        assert!(node.accept_database_loss().await.unwrap().was_behind);
        node.onchain.withdrawals(false).await.unwrap()
    });
    assert_eq!(listed[0].state(), v1::WithdrawalState::Unknown);
}

/// A client that misses its withdrawal in the list sends it again. The first one is sent once its record is repaired.
#[test]
fn p6_no_list_of_transactions_is_final_while_a_pending_record_is_damaged() {
    let mut world = World::with_ordered_withdrawal();
    let node = world.ours.node.clone();
    node.payments.sending.accepted.kv.put("pending-sends", "cut", b"{".to_vec());
    let fence = v1::FenceRequest { subject: Some(v1::fence_request::Subject::Withdrawals(true)) };
    let answer = world.witness(async move { node.fence(fence).await });
    assert!(matches!(&answer, Err(Error::Internal(why)) if why.contains("pending-sends/cut is damaged")), "{answer:?}");
}

#[test]
fn a_bump_names_a_damaged_record_of_its_withdrawal() {
    for namespace in ["replaced", "sends"] {
        let mut world = World::with_ordered_withdrawal();
        let (txid, node) = (world.witness(world.withdrawal()).unwrap().txid, world.ours.node.clone());
        node.payments.sending.accepted.kv.put(namespace, &txid, vec![0xff, 0, 0xff]);
        let record = format!("{namespace}/{txid} is damaged");
        let bump = v1::BumpTransactionRequest { txid, fee_rate_sat_per_vb: 20.0, ..Default::default() };
        let answer = world.witness(async move { node.onchain.bump(Permit::for_test(), bump).await });
        assert!(matches!(&answer, Err(Error::Internal(why)) if why.contains(&record)), "{answer:?}");
    }
}

/// A backup that has the pending record is no older than the signature.
#[test]
fn p7_a_withdrawal_that_the_database_has_as_pending_holds_no_leader() {
    let mut world = World::with_ordered_withdrawal();
    let call = world.around.bitcoind.runtime.spawn(world.withdrawal());
    while world.store.kv.keys().all(|key| key.primary != "pending-sends") {
        assert!(!call.is_finished(), "it has ended without a record");
        world.commit_all();
    }
    let (backup, progress) = (world.store.back_up(), *world.around.progress.lock().unwrap());
    let sent = world.witness(call).unwrap().unwrap();
    world.quiesce();
    world.mine();

    *world.around.progress.lock().unwrap() = progress;
    world.restore(backup);
    assert_eq!(world.ours.node.restore().behind(), None);
    assert_eq!(world.witness(world.withdrawal()).unwrap().txid, sent.txid);
}

impl World {
    pub(super) fn with_ordered_withdrawal() -> Self {
        let world = Self::new(plan(2, Order::Right));
        let script_pubkey = payee().script_pubkey().into_bytes();
        world.ours.keys.order(What::Payout(Payout { script_pubkey, amount_sat: AMOUNT_SAT }));
        world
    }

    /// Sends the withdrawal to the mempool, and then starts from an unmarked image that lacks it.
    fn restored_before_withdrawal() -> Self {
        let mut world = Self::with_ordered_withdrawal();
        let (image, progress) = (world.store.back_up(), *world.around.progress.lock().unwrap());
        world.witness(world.withdrawal()).unwrap();
        world.quiesce();
        *world.around.progress.lock().unwrap() = progress;
        world.restore(image);
        assert_eq!(world.ours.node.restore().behind(), None);
        world
    }

    /// Calls today's leader, always under the same key.
    pub(super) fn withdrawal(&self) -> impl Future<Output = Result<v1::SendCoinsResponse, Error>> + Send + use<> {
        let node = self.ours.node.clone();
        async move { node.onchain.send(Permit::for_test(), request()).await }
    }

    /// Repeats the withdrawal as a gateway does.
    fn repeat_is_in_doubt(&mut self) -> bool {
        let node = self.ours.node.clone();
        let (call, arrived) = (Some(Call::SendCoins(request())), Some(node.gateways.now()));
        let answer =
            self.witness(async move { node.submit(v1::SubmitRequest { call, arrived, ..Default::default() }).await });
        matches!(answer, Err(Error::MayBeDone { .. }))
    }
}

pub(super) fn request() -> v1::SendCoinsRequest {
    v1::SendCoinsRequest {
        address: payee().to_string(),
        amount_sat: Some(AMOUNT_SAT.cast_signed()),
        fee_rate_sat_per_vb: Some(2.0),
        idempotency_key: "payout".into(),
        ..Default::default()
    }
}

pub(super) fn payee() -> Address {
    Address::p2wsh(Script::new(), Network::Regtest)
}

pub(super) fn transaction(sent: &v1::SendCoinsResponse) -> Transaction {
    deserialize_hex(&sent.transaction).unwrap()
}

/// Counts how often the node has asked the signer to sign for the wallet.
fn signatures(heard: &Heard) -> u64 {
    heard.calls.lock().unwrap().get("sign_wallet_psbt").copied().unwrap_or(0)
}
