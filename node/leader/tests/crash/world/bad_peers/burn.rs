//! A funder has a commitment signed that is mostly fee, pays us its balance, and then publishes that commitment.

use std::pin::pin;

use bitcoin::Transaction;
use holdfast_chain::FeeReports;
use holdfast_lightning::peers::gate::fee_rates::FREE;
use holdfast_model::{Batch, KvKey, KvWrite};
use holdfast_payments::forwarding::burn_limit::StrandedBalance;
use holdfast_proto::node::{signed, v1};
use lightning::{
    events::{Event, HTLCHandlingFailureReason},
    ln::{LocalHTLCFailureReason, types::ChannelId},
};
use lightning_invoice::Bolt11Invoice;

use crate::{
    life::step,
    world::{CloseOrder, ENDS, OURS, World},
};

/// What SECURITY.md promises for one channel, besides the fees of our claims.
const PROMISED_SAT: u64 = 75_000;
const NAMESPACE: &str = "least-penalties";
const CAPACITY_SAT: u64 = 1_500_000;
/// How many HTLCs make the commitment expensive.
const HTLCS: usize = 20;
const HTLC_SAT: u64 = 20_000;
const ANCHORS_SAT: u64 = 660;
/// The weight of an HTLC-timeout transaction without anchors (BOLT 3).
const TIMEOUT_WEIGHT: u64 = 663;
/// Enough exchanges with a peer to add a batch of HTLCs and to remove it again.
const EXCHANGES: usize = 16;

#[test]
fn p9_an_old_commitment_burns_no_more_of_our_deposits_than_we_promise() {
    let mut world = World::with_default_signer();
    let (id, old) = world.liar_keeps_expensive_commitment();
    let receivable_sat = outputs_sat(&old) - ANCHORS_SAT + PROMISED_SAT;
    assert!(receivable_sat < CAPACITY_SAT - 200_000, "the commitment burns too little for this test");
    world.crash();
    world.quiesce();

    world.pay_to(ENDS[0], OURS, (receivable_sat + 1) * 1000, 1, true);
    assert_eq!(world.reasons_of_refusals(), [LocalHTLCFailureReason::TemporaryNodeFailure]);
    assert!(world.liar_pays(OURS, receivable_sat));
    assert!(!world.liar_pays(OURS, 1));
    assert_eq!(world.violations, []);

    let lost_sat = receivable_sat - world.gain_from_breach(id, &old);
    assert!((PROMISED_SAT..PROMISED_SAT + 15_000).contains(&lost_sat), "{lost_sat} sat are lost");
}

#[test]
fn p9_forwards_and_invoices_keep_to_the_burn_limit_until_the_operator_exempts_the_peer() {
    let mut world = World::with_default_signer();
    let (id, old) = world.liar_keeps_expensive_commitment();
    let limit_sat = outputs_sat(&old) - ANCHORS_SAT + PROMISED_SAT;
    // An invoice names the liar's channel that can bring the most, which is this one until it has paid.
    let named = [None, Some(limit_sat), Some(limit_sat + 1)].map(|sat| world.invoice_names(id, sat));
    assert_eq!(named, [true, true, false]);
    assert!(world.liar_pays(OURS, limit_sat - 20_000));

    let [StrandedBalance { channel, receivable_sat, stranded_sat }] = world.ours.node.stranded_balances()[..] else {
        panic!("the doctor must name one channel")
    };
    assert_eq!((channel, receivable_sat), (id.0, 20_000));

    // The liar also pays our fee of 1 sat.
    assert!(!world.liar_pays(ENDS[1], 20_000));
    assert!(world.liar_pays(ENDS[1], 19_999));

    world.around.burn_exempt_peers.insert(world.peers[0].id);
    world.crash();
    world.quiesce();
    assert_eq!(world.ours.node.stranded_balances(), []);
    assert!(world.liar_pays(OURS, stranded_sat));
    let left_msat = world.our_channel(id).unwrap().inbound_capacity_msat;
    assert!(left_msat < 2_000_000, "{left_msat} msat more were stranded");
    assert_eq!(world.violations, []);
}

/// The last part of a payment can arrive long after the first, so a peer can close a channel in between.
#[test]
fn p9_the_burn_limit_holds_while_a_close_is_unconfirmed() {
    for (excess_sat, is_claimed) in [(0, true), (1, false)] {
        let mut world = World::with_default_signer();
        let (id, old) = world.liar_keeps_expensive_commitment();
        world.pay_to(ENDS[0], OURS, (outputs_sat(&old) - ANCHORS_SAT + PROMISED_SAT + excess_sat) * 1000, 1, true);
        let events: Vec<_> = (0..EXCHANGES).flat_map(|_| world.exchange_without_deciding()).collect();
        assert!(events.iter().any(|event| matches!(event, Event::PaymentClaimable { .. })));

        world.order(id, CloseOrder::Forced);
        let (ours, liar) = (&world.ours, world.peers[0].id);
        ours.queue.with_state(|_| ours.manager.force_close_broadcasting_latest_txn(&id, &liar, "test".into())).unwrap();
        world.liar_leaves();
        assert_eq!(world.payments.last().unwrap().claimed, is_claimed, "{excess_sat} sat beyond the limit");
    }
}

#[test]
fn p9_without_anchors_the_fees_of_second_level_transactions_count_as_burnt() {
    let mut world = World::with_anchors(false);
    let rate = FREE / 4;
    let (id, old) = world.liar_keeps_commitment_at(rate);
    // One output is the liar's balance, and we have none.
    let htlcs = old.output.len() as u64 - 1;
    let second_level_sat = htlcs * (TIMEOUT_WEIGHT * u64::from(rate) / 1000);
    let [limited] = world.ours.node.stranded_balances()[..] else { panic!("the doctor must name one channel") };
    assert_eq!((limited.channel, limited.receivable_sat), (id.0, outputs_sat(&old) - second_level_sat + PROMISED_SAT));
}

#[test]
fn p2_a_commitment_is_counted_in_the_database_before_its_signature_leaves() {
    let mut world = World::with_default_signer();
    world.market.set(FREE);
    let id = world.liar_opens(CAPACITY_SAT).unwrap();
    let first_sat = outputs_sat(&world.liars_commitment(id));
    world.pay_to(ENDS[0], OURS, HTLC_SAT * 1000, 1, false);
    let mut held_sat = first_sat;
    for _ in 0..EXCHANGES {
        world.exchange();
        held_sat = held_sat.min(outputs_sat(&world.liars_commitment(id)));
        let is_record = |key: &KvKey| key.primary == NAMESPACE && key.key == id.to_string();
        let (_, stored) = world.store.kv.iter().find(|(key, _)| is_record(key)).unwrap();
        let counted_sat = u64::from_be_bytes(stored[..].try_into().unwrap());
        assert!(counted_sat < held_sat, "{counted_sat} sat are counted, and the outputs hold {held_sat} with anchors");
        world.commit_all();
    }
    assert!(held_sat < first_sat - ANCHORS_SAT, "the liar has got no commitment with a higher fee");
}

#[test]
fn p8_a_damaged_record_stops_deposits_only_in_channels_that_the_peer_has_funded() {
    let mut world = World::with_default_signer();
    let keys = world.store.kv.keys().filter(|key| key.primary == NAMESPACE);
    let kv = keys.map(|key| KvWrite::Put { key: key.clone(), value: b"cut".to_vec() }).collect();
    world.store.apply(&Batch { kv, ..Batch::default() });
    world.crash();
    world.quiesce();
    for (funder, arrives) in [(OURS, true), (ENDS[0], false)] {
        let others = world.channels.iter().filter(|(_, it)| it.end == ENDS[0] && it.funder != funder);
        world.avoided = others.map(|(id, _)| *id).collect();
        for receiver in [OURS, ENDS[1]] {
            assert_eq!(world.liar_pays(receiver, 5000), arrives, "funder {funder}, receiver {receiver}");
        }
    }
}

impl World {
    fn liar_keeps_expensive_commitment(&mut self) -> (ChannelId, Transaction) {
        // Our claims are cheap in this market.
        let (low, height) = (|| vec![500], self.tips[OURS].height);
        let reports = FeeReports { floor: vec![253], next: low(), soon: low(), usual: low(), slow: low(), height };
        self.around.fees.update(&reports);
        self.liar_keeps_commitment_at(FREE)
    }

    /// The liar opens a channel at this rate, offers HTLCs that we fail, and lowers the rate. Returns the channel, and the
    /// commitment with the highest fee, which is revoked by then.
    fn liar_keeps_commitment_at(&mut self, sat_per_kw: u32) -> (ChannelId, Transaction) {
        self.market.set(sat_per_kw);
        let id = self.liar_opens(CAPACITY_SAT).unwrap();
        (0..HTLCS).for_each(|_| self.pay_to(ENDS[0], OURS, HTLC_SAT * 1000, 1, false));
        let next = |_| {
            self.exchange_without_deciding();
            self.liars_commitment(id)
        };
        let old = (0..EXCHANGES).map(next).min_by_key(outputs_sat).unwrap();
        assert!(old.output.len() > HTLCS);
        self.quiesce();

        self.market.set(1000);
        self.peers[0].tick();
        self.settle_peer(0);
        self.quiesce();
        assert_eq!(self.our_channel(id).unwrap().feerate_sat_per_1000_weight, Some(1000));
        (id, old)
    }

    /// Delivers all messages, handles our events and commits. Payments to us keep waiting. Returns those events.
    fn exchange_without_deciding(&mut self) -> Vec<Event> {
        self.exchange();
        let witness = self.ours.witness();
        self.ours.node.handle_events(&witness, &self.ours.chain.events.onion_messenger, || ());
        let events = witness.seen.borrow().iter().map(|(event, _)| event.clone()).collect();
        self.judge(&witness);
        self.commit_all();
        events
    }

    /// Lets our node decide about the payments that are under way. Returns what it tells the payers of those that it refuses.
    fn reasons_of_refusals(&mut self) -> Vec<LocalHTLCFailureReason> {
        let mut reasons = Vec::new();
        for _ in 0..EXCHANGES {
            step(pin!(self.ours.node.payments.receiving.receive_ours()));
            for event in self.exchange_without_deciding() {
                if let Event::HTLCHandlingFailed { failure_reason, .. } = event
                    && let Some(HTLCHandlingFailureReason::Local { reason }) = failure_reason
                {
                    reasons.push(reason);
                }
            }
        }
        self.quiesce();
        reasons
    }

    /// Returns whether the payment arrives.
    fn liar_pays(&mut self, receiver: usize, sat: u64) -> bool {
        let index = self.payments.len();
        self.pay_to(ENDS[0], receiver, sat * 1000, 1, true);
        self.quiesce();
        let payment = &self.payments[index];
        assert!(payment.failed != payment.claimed, "{payment:?}");
        payment.claimed
    }

    /// Whether a new invoice for this amount has a hint through the channel.
    fn invoice_names(&mut self, id: ChannelId, sat: Option<u64>) -> bool {
        let receiving = self.ours.node.payments.receiving.clone();
        let request = v1::CreateInvoiceRequest { amount_msat: sat.map(|sat| signed(sat * 1000)), ..Default::default() };
        let made = self.call(async move { receiving.create_invoice(request).await }).unwrap();
        let short_id = self.our_channel(id).unwrap().get_inbound_payment_scid().unwrap();
        let hints = made.invoice.parse::<Bolt11Invoice>().unwrap().route_hints();
        hints.iter().flat_map(|hint| &hint.0).any(|hop| hop.short_channel_id == short_id)
    }
}

fn outputs_sat(commitment: &Transaction) -> u64 {
    commitment.output.iter().map(|output| output.value.to_sat()).sum()
}
