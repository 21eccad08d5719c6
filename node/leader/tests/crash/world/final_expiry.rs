//! How many blocks our invoices and offers ask for, and how many the node accepts.

use bitcoin::hashes::Hash;
use holdfast_proto::node::v1;
use lightning::{
    ln::{
        channel_state::CounterpartyForwardingInfo,
        channelmanager::{PaymentId, RecipientOnionFields},
    },
    types::payment::PaymentHash,
};
use lightning_invoice::Bolt11Invoice;

use super::{ENDS, OURS, Payment, World};

const AMOUNT_MSAT: u64 = 2_000_000;

#[test]
fn an_invoice_asks_for_a_day_and_demands_only_a_number_that_its_creator_names() {
    let mut world = World::with_payee();
    for (named, asked, left, is_paid) in [(None, 144, 42, true), (Some(80), 83, 42, false), (Some(80), 83, 80, true)] {
        let invoice = world.new_invoice(named);
        assert_eq!(invoice.min_final_cltv_expiry_delta(), asked);
        assert_eq!(world.is_paid_with(&invoice, left), is_paid, "{left} blocks for an invoice with {named:?}");
    }
}

#[test]
fn the_paths_of_an_offer_ask_for_a_day_beyond_the_peers_own_blocks() {
    const PEERS_BLOCKS: u16 = 80;
    let world = World::with_payee();
    let mut channel = world.ours.channels().remove(0);
    channel.counterparty.forwarding_info = Some(CounterpartyForwardingInfo {
        fee_base_msat: 0,
        fee_proportional_millionths: 0,
        cltv_expiry_delta: PEERS_BLOCKS,
    });
    let [path] = &world.payment_paths(&[channel], None)[..] else { panic!("one channel gives one path") };
    let peers = u16::try_from(path.blinded_hops().len() - 1).unwrap();
    assert_eq!(path.payinfo.cltv_expiry_delta, peers * PEERS_BLOCKS + 144);
}

impl World {
    fn new_invoice(&mut self, final_cltv_delta: Option<i32>) -> Bolt11Invoice {
        let receiving = self.ours.node.payments.receiving.clone();
        let request = v1::CreateInvoiceRequest { final_cltv_delta, ..Default::default() };
        self.call(async move { receiving.create_invoice(request).await }).unwrap().invoice.parse().unwrap()
    }

    /// A peer pays with an HTLC that leaves us this many blocks, whatever the invoice asks for.
    fn is_paid_with(&mut self, invoice: &Bolt11Invoice, blocks: u32) -> bool {
        let hash = PaymentHash(invoice.payment_hash().to_byte_array());
        let preimage = self.ours.manager.get_payment_preimage(hash, *invoice.payment_secret()).unwrap();
        let unpaid = self.payments[0].clone();
        self.payments.push(Payment {
            hash,
            preimage,
            sender: ENDS[0],
            receiver: OURS,
            amount_msat: AMOUNT_MSAT,
            ..unpaid
        });
        let mut route = self.route(ENDS[0], OURS, AMOUNT_MSAT, 1).unwrap();
        route.paths[0].hops[0].cltv_expiry_delta = blocks;
        let onion = RecipientOnionFields::secret_only(*invoice.payment_secret());
        self.peers[0].manager.send_payment_with_route(route, hash, onion, PaymentId(hash.0)).unwrap();
        self.settle_peer(0);
        self.quiesce();
        self.payment(hash).sent.is_some()
    }
}
