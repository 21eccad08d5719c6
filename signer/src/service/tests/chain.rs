//! Blocks over the signer's API, and the scripts of real commitments.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use bitcoin::{OutPoint, consensus::serialize, constants::genesis_block};
use prost::Message;

use super::*;
use crate::{
    guard::Draft,
    rules::{
        chain::{Block, ChainView, Scripts},
        channel::{Bytes, ChannelState, Funding, FundingOutpoint, Parameters},
        ledger::{self, FundingSpend, Listed, Money},
        spending::Books,
    },
};

#[test]
fn blocks_are_connected_and_a_wrong_one_is_named() {
    let Side { core, caller, .. } = Side::new(1);
    let show =
        |blocks: Vec<Vec<u8>>| core.connect_blocks(&caller, v1::ConnectBlocksRequest { term: 1, height: 0, blocks });
    let genesis = genesis_block(Network::Regtest);
    assert_eq!(misused(show(vec![serialize(&genesis), vec![1, 2, 3]])), "blocks[1]");
    let mut false_work = genesis.clone();
    false_work.header.nonce += 1;
    while false_work.header.validate_pow(false_work.header.target()).is_ok() {
        false_work.header.nonce += 1;
    }
    assert_eq!(refused(show(vec![serialize(&false_work)])), "chain");
    assert_eq!(show(vec![]), Ok(v1::ConnectBlocksResponse::default()));
    let known = v1::ConnectBlocksResponse { block_hash: serialize(&genesis.block_hash()), ..Default::default() };
    assert_eq!(show(vec![serialize(&genesis)]), Ok(known.clone()));
    assert_eq!(show(vec![]), Ok(known));
}

#[test]
fn the_outputs_of_htlcs_are_found_in_the_commitments_of_both_sides() {
    for channel_type in TYPES {
        let (owner, other) = (Side::new(1), Side::new(2));
        let outpoint = lightning::chain::transaction::OutPoint { txid: Txid::from_byte_array([7; 32]), index: 0 };
        let wire = owner.parameters(&other, true, channel_type);
        let parameters = parameters_to_ldk("parameters", &wire, outpoint).unwrap();
        let commitment = owner.commitment(1, 800_000, &[htlc(true, 20_000, 1), htlc(false, 30_000, 2)]);
        let built = build(&parameters, &commitment);
        let transaction = built.trust().built_transaction().transaction.clone();
        assert_eq!(transaction.input[0].previous_output, OutPoint::new(outpoint.txid, 0));

        let mirrored = other.parameters(&owner, false, channel_type);
        for (signer, wire, side) in
            [(&owner, wire, ledger::Side::Holder), (&other, mirrored, ledger::Side::Counterparty)]
        {
            let parameters = Parameters { encoded: wire.encode_to_vec(), lasting: Bytes([0; 32]), parent: None };
            let outpoint = FundingOutpoint { txid: Bytes([7; 32]), vout: 0 };
            let funding = Funding { outpoint, parameters, counterparty: BTreeMap::new(), holder: BTreeMap::new() };
            let mut channel = ChannelState::default();
            channel.counterparty.points.insert(1, Bytes(owner.point(1).try_into().unwrap()));
            let listed = |htlc: &v1::Htlc| Listed {
                outgoing: htlc.offered == (side == ledger::Side::Holder),
                amount_msat: htlc.amount_msat,
                expiry: htlc.cltv_expiry,
                hash: Bytes(htlc.payment_hash.as_slice().try_into().unwrap()),
            };
            let listed: Vec<_> = commitment.htlcs.iter().map(listed).collect();
            let place = FundingSpend::Commitment(side, 1);
            let scripts = signer.core.of_htlcs(&KEYS_ID, &channel, (&funding, place), &listed).unwrap();
            for (htlc, script) in listed.iter().zip(scripts) {
                let value = sat(htlc.amount_msat / 1000);
                let is_its = |output: &&bitcoin::TxOut| output.script_pubkey == script && output.value == value;
                assert_eq!(transaction.output.iter().filter(is_its).count(), 1, "{side:?} {htlc:?}");
            }
        }
    }
}

/// The signer's own blocks have no time limit, and the watchtower waits for them.
#[test]
fn the_work_for_a_block_is_linear_in_the_channels_that_share_a_hash() {
    let look_ups = |channels: u8| {
        let Side { core, .. } = Side::new(1);
        let (hash, place) = (Bytes([1; 32]), |number| FundingSpend::Commitment(ledger::Side::Holder, number));
        let [pending, mut closed] = [false, true].map(|outgoing| {
            let htlcs = vec![Listed { outgoing, amount_msat: 1000, expiry: 200, hash }];
            let mut channel = ChannelState::default();
            channel.ledger.commit(place(0), &Money { htlcs, ..Money::default() });
            channel
        });
        closed.ledger.commit(place(1), &Money { preimages: vec![(hash, Bytes([2; 32]))], ..Money::default() });
        closed.ledger.clear();
        assert!(closed.ledger.has_payment(&hash));
        let block = [Block::new(0, genesis_block(Network::Regtest)).unwrap()];
        let connect = |draft: &mut Draft<'_>| {
            for id in 1..=channels {
                draft.set_channel([id; 32], if id % 2 == 0 { pending.clone() } else { closed.clone() });
            }
            let before = draft.look_ups.get();
            core.connect(draft, 0, &block).map(|()| draft.look_ups.get() - before)
        };
        core.guard.decide_first(connect).unwrap()
    };
    let [few, more, many] = [20, 110, 200].map(look_ups);
    assert!(few < more && many - more <= more - few, "{few}, {more} and {many}");
}

/// The next node has its money, and the node before could take back what it owes us.
#[test]
fn a_claimed_payment_that_does_not_come_in_raises_an_alarm() {
    let Side { core, .. } = Side::new(1);
    let hash = Bytes([1; 32]);
    let htlc = |outgoing| Listed { outgoing, amount_msat: 1000, expiry: 200, hash };
    let commit = |channel: &mut ChannelState, number, htlcs, preimages| {
        let money = Money { balance_msat: 0, htlcs, preimages, ..Money::default() };
        channel.ledger.commit(FundingSpend::Commitment(ledger::Side::Holder, number), &money);
    };
    let (mut paid, mut unpaid) = (ChannelState::default(), ChannelState::default());
    commit(&mut paid, 0, vec![htlc(true)], vec![]);
    commit(&mut paid, 1, vec![], vec![(hash, Bytes([2; 32]))]);
    commit(&mut unpaid, 0, vec![htlc(false)], vec![]);
    let rules = |draft: &mut Draft<'_>| {
        draft.set_chain(ChainView::of_height(100));
        draft.set_channel([1; 32], paid.clone());
        draft.set_channel([2; 32], unpaid.clone());
        Ok(())
    };
    core.guard.decide(rules).unwrap();
    assert_eq!(core.deadlines().get("payment").map(|deadline| deadline.blocks), Some(100));
}

#[test]
fn an_overdue_payment_raises_an_alarm() {
    let Side { core, .. } = Side::new(1);
    let channel = |outgoing, expiry| {
        let htlc = Listed { outgoing, amount_msat: 1000, expiry, hash: Bytes([1; 32]) };
        let mut channel = ChannelState::default();
        let money = Money { balance_msat: 0, htlcs: vec![htlc], ..Money::default() };
        channel.ledger.commit(FundingSpend::Commitment(ledger::Side::Holder, 0), &money);
        channel
    };
    for (height, left) in [(100, None), (101, Some(49)), (160, Some(-10))] {
        let rules = |draft: &mut Draft<'_>| {
            draft.set_chain(ChainView::of_height(height));
            draft.set_channel([1; 32], channel(true, 100));
            draft.set_channel([2; 32], channel(false, 150));
            Ok(())
        };
        core.guard.decide(rules).unwrap();
        assert_eq!(core.deadlines().get("payment").map(|deadline| deadline.blocks), left);
        let metrics = core.metrics_text(SystemTime::now());
        let line = left.map(|left| format!("holdfast_signer_deadline_blocks{{what=\"payment\"}} {left}\n"));
        assert!(line.is_none_or(|line| metrics.contains(&line)), "{metrics}");
    }
}

#[test]
fn a_stalled_watchtower_shows_as_down() {
    let Side { core, .. } = Side::new(1);
    for (silent_seconds, up) in [(0, 1), (300, 0)] {
        for (name, thread) in
            [("watchtower", &core.metrics.watch.watchtower_up), ("bitcoind", &core.metrics.watch.bitcoind_up)]
        {
            thread.set(Ok(()), Instant::now() - Duration::from_secs(silent_seconds));
            assert!(core.metrics_text(SystemTime::now()).contains(&format!("holdfast_signer_{name}_up {up}\n")));
        }
    }
}
