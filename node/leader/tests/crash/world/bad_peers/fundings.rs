//! A peer names an output as its funding that is none.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bitcoin::{Amount, ScriptBuf, Sequence, Transaction, TxIn, TxOut, absolute::LockTime, transaction::Version};
use holdfast_model::MonitorKey;
use holdfast_signer_client::Fatal;
use lightning::{chain::transaction::OutPoint, ln::types::ChannelId};

use super::{CloseOrder, ENDS, OURS, World};
use crate::net::deliver;

#[test]
fn p9_no_script_in_the_spend_of_a_false_funding_stops_a_takeover() {
    let mut world = World::with_default_signer();
    let (id, spend) = world.spend_false_funding(&[0xffff, 0x1_0000, 0x1_0064, 0x2_0007]);
    world.must_take_over();
    let watched = world.ours.monitors.get_monitor(id).unwrap().get_outputs_to_watch();
    let (_, outputs) = watched.iter().find(|(txid, _)| *txid == spend.compute_txid()).unwrap();
    assert_eq!(outputs.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [0, 1, 2, 3], "it watches each output");
}

/// A monitor keeps the claim of its last payment, with the ids of all channels that the payment came through. Each start
/// repeats that claim in the monitors with those ids.
#[test]
fn p9_the_id_of_an_archived_channel_is_refused() {
    let mut world = World::with_default_signer();
    world.pay_to(ENDS[0], OURS, 10_000_000, 2, true);
    world.quiesce();
    assert!(world.payments[0].claimed && world.payments[0].parts == 2);
    let closed = world.channels_of(ENDS[0]).remove(0);
    world.peers[0].manager.close_channel(&closed.channel_id, &world.ours.id).unwrap();
    world.order(closed.channel_id, CloseOrder::Cooperative);
    world.settle_peer(0);
    world.pass_blocks(10);
    while world.ours.monitors.get_monitor(closed.channel_id).is_ok() {
        assert!(world.chain.lock().unwrap().height() < 5000, "the monitor is never archived");
        (0..500).for_each(|_| world.chain.lock().unwrap().mine());
        world.quiesce();
    }
    world.pass_blocks(1);
    // First the leader that has archived the monitor, and then its successor.
    for _ in 0..2 {
        world.liar_names_funding(closed.funding_txo.unwrap());
        let is_refused = world.our_channel(closed.channel_id).is_none();
        world.must_take_over();
        assert!(is_refused && world.ours.monitors.get_monitor(closed.channel_id).is_err());
    }

    // Version 0.9 has accepted such channels. A standby's rehearsal meets the panic before a takeover does.
    world.store.forget(MonitorKey(closed.channel_id.0));
    world.must_take_over();
    world.rehearse(world.stored()).unwrap();
    world.liar_names_funding(closed.funding_txo.unwrap());
    assert!(world.our_channel(closed.channel_id).is_some());
    let panic = catch_unwind(AssertUnwindSafe(|| world.rehearse(world.stored()))).unwrap_err();
    assert!(!panic.is::<Fatal>(), "the rehearsal has only lacked a signer");
}

impl World {
    /// The liar names a UTXO of its own as the funding, and spends it to scripts of these lengths.
    pub(super) fn spend_false_funding(&mut self, lengths: &[usize]) -> (ChannelId, Transaction) {
        let own = self.chain.lock().unwrap().fund(ScriptBuf::new(), Amount::from_sat(70_000));
        assert!(self.chain.lock().unwrap().submit(&own));
        self.pass_blocks(1);
        let funding = OutPoint { txid: own.compute_txid(), index: 0 };
        let id = self.liar_names_funding(funding);
        assert!(self.our_channel(id).is_some());
        self.liar_leaves();

        // LDK watches the outputs only if the lock time and the sequence are those of a commitment.
        let previous_output = funding.into_bitcoin_outpoint();
        let output = |length: &usize| TxOut { value: Amount::ZERO, script_pubkey: vec![0x6a; *length].into() };
        let spend = Transaction {
            version: Version::TWO,
            lock_time: LockTime::from_consensus(0x2000_0000),
            input: vec![TxIn { previous_output, sequence: Sequence(0x8000_0000), ..TxIn::default() }],
            output: lengths.iter().map(output).collect(),
        };
        assert!(self.chain.lock().unwrap().submit(&spend));
        self.pass_blocks(10);
        (id, spend)
    }

    /// The liar asks for a channel, and names this output as its funding. Returns the id that the channel would have.
    pub(super) fn liar_names_funding(&mut self, funding: OutPoint) -> ChannelId {
        let temporary = self.liar_asks(100_000);
        self.exchange();
        self.our_events();
        self.commit_all();
        self.fetch_our_messages();
        self.commit_all();
        self.fetch_our_messages();
        // The harness would answer the liar's event with a true funding.
        let liar = &self.peers[0];
        self.links[0].to_end.drain(..).for_each(|message| deliver(&*liar.handler, self.ours.id, message));
        liar.take_events();
        liar.manager.unsafe_manual_funding_transaction_generated(temporary, self.ours.id, funding).unwrap();
        self.settle_peer(0);
        // The liar's LDK would refuse our answer if it still had a monitor with that id, so it hears none.
        let named = std::mem::take(&mut self.links[0].to_ours);
        named.into_iter().for_each(|message| self.ours.receive(self.peers[0].id, message));
        self.disconnect(0);
        self.links[0].is_away = true;
        self.quiesce();
        self.links[0].is_away = false;
        ChannelId::v1_from_funding_outpoint(funding)
    }
}
