//! The hostile peer asks for the invoice of our offer in an onion message, and pays it over a blinded path (BOLT 12).

use std::sync::Arc;

use bitcoin::{
    Network,
    secp256k1::{Keypair, PublicKey, Secp256k1, Signing, Verification},
};
use holdfast_wire::message::encode;
use lightning::{
    blinded_path::{
        EmptyNodeIdLookUp, IntroductionNode, NodeIdLookUp,
        message::{BlindedMessagePath, MessageContext, MessageForwardNode, OffersContext},
    },
    io,
    ln::{
        channelmanager::{PaymentId, RecipientOnionFields},
        peer_handler::IgnoringMessageHandler,
    },
    offers::{invoice::Bolt12Invoice, invoice_request::UnsignedInvoiceRequest, nonce::Nonce, offer::Offer},
    onion_message::{
        messenger::{
            Destination, MessageRouter, OnionMessagePath, PeeledOnion, create_onion_message, peel_onion_message,
        },
        offers::OffersMessage,
        packet::OnionMessageContents,
    },
    routing::router::BlindedTail,
    sign::{KeysManager, NodeSigner, ReceiveAuthKey},
    types::payment::PaymentHash,
    util::ser::{Writeable, Writer},
};

use super::{
    cases::{Attack, Case, Choice},
    messages::INVOICE_REQUEST,
    panics,
    payments::{Party, Terms},
    peer::Role,
    run::Run,
};

/// The TLV types of an invoice request in an onion message, and of two of its records.
const REQUEST: u64 = 64;
const PAYER_ID: u64 = 88;
const SIGNATURE: u64 = 240;
/// Leaves room for the signature and the reply path in the largest onion.
const MAX_REQUEST: usize = 32_000;

impl Run<'_> {
    pub fn pay_offer(&mut self, case: &Case) -> Option<PaymentHash> {
        let (keys, secp) = (self.hostile.node.keys.clone(), Secp256k1::new());
        let offer =
            self.ours.manager.create_offer_builder_using_router(&OneHop(keys.clone())).unwrap().build().unwrap();
        self.store.invoices.offers.lock().unwrap().insert(offer.id().0, offer.to_string());
        let contents =
            Contents { kind: case.chosen(Choice::OnionContents, REQUEST), bytes: self.request(&offer, case) };
        let context = MessageContext::Offers(OffersContext::InboundPayment { payment_hash: PaymentHash([0; 32]) });
        let reply =
            BlindedMessagePath::one_hop(self.hostile.node.id, keys.get_receive_auth_key(), context, &*keys, &secp);
        let destination = Destination::BlindedPath(offer.paths()[0].clone());
        let path = OnionMessagePath { intermediate_nodes: vec![], destination, first_node_addresses: vec![] };
        let (_, message, _) =
            create_onion_message(&keys, &keys, &&EmptyNodeIdLookUp {}, &secp, path, contents, Some(reply)).unwrap();
        self.onion_replies.clear();
        if self.hostile.is_connected {
            // Our node's graph is empty here. LDK then finds a blinded path only while a single peer is connected.
            self.disconnect(Role::Customer);
            self.hostile.to_ours.push_back(encode(&message));
            self.send_hostile_messages();
        }
        self.settle();
        let reply = self.onion_replies.pop()?;
        let peeled =
            panics::excuse(|| peel_onion_message(&reply, &secp, &*keys, &self.log, &IgnoringMessageHandler {}));
        let PeeledOnion::Offers(OffersMessage::Invoice(invoice), ..) = peeled?.ok()? else { return None };
        self.pay_invoice(&invoice)
    }

    /// The peer signs it after the attack's change, if LDK can still read it.
    fn request(&mut self, offer: &Offer, case: &Case) -> Vec<u8> {
        let (keys, secp) = (self.hostile.node.keys.clone(), Secp256k1::new());
        let nonce = Nonce::from_entropy_source(&*keys);
        let honest = offer.request_invoice(&keys.get_expanded_key(), nonce, &secp, PaymentId([0; 32])).unwrap();
        let honest = honest.chain(Network::Regtest).unwrap().amount_msats(Terms::default().part_msat).unwrap();
        let mut parsed = INVOICE_REQUEST.parse(&honest.build_and_sign().unwrap().encode());
        parsed.records.remove(&SIGNATURE);
        parsed.records.insert(PAYER_ID, self.hostile.node.id.serialize().to_vec());
        if let Some(Attack::InvoiceRequest(edit)) = &case.attack {
            parsed.apply(edit, &self.names(), MAX_REQUEST);
            self.count_attack();
        }
        let payer = Keypair::from_secret_key(&secp, &keys.get_node_secret_key());
        let sign =
            |it: &UnsignedInvoiceRequest| Ok(secp.sign_schnorr_no_aux_rand(it.tagged_hash().as_digest(), &payer));
        let signed = panics::excuse(|| UnsignedInvoiceRequest::try_from(parsed.encode()).ok()?.sign(sign).ok());
        signed.flatten().map_or_else(|| parsed.encode(), |request| request.encode())
    }

    fn pay_invoice(&mut self, invoice: &Bolt12Invoice) -> Option<PaymentHash> {
        let begins_at =
            |id| invoice.payment_paths().iter().find(|it| *it.introduction_node() == IntroductionNode::NodeId(id));
        let path = begins_at(self.ours.id).cloned().or_else(|| {
            let mut path = begins_at(self.hostile.node.id)?.clone();
            path.advance_path_by_one(&self.hostile.node.keys, &&NextNode(self.ours.id), &Secp256k1::new()).ok()?;
            Some(path)
        })?;
        let payer = Party::Peer(Role::Hostile);
        let terms = Terms { part_msat: invoice.amount_msats(), ..Terms::default() };
        let mut route = self.route(payer, Party::Ours, terms)?;
        let last = &mut route.paths[0];
        last.blinded_tail = Some(BlindedTail {
            trampoline_hops: vec![],
            hops: path.blinded_hops().to_vec(),
            blinding_point: path.blinding_point(),
            excess_final_cltv_expiry_delta: 40,
            final_value_msat: std::mem::take(&mut last.hops[0].fee_msat),
        });
        self.send_payment(payer, route, invoice.payment_hash(), RecipientOnionFields::spontaneous_empty())
    }
}

#[derive(Debug)]
struct Contents {
    kind: u64,
    bytes: Vec<u8>,
}

impl Writeable for Contents {
    fn write<W: Writer>(&self, writer: &mut W) -> Result<(), io::Error> {
        writer.write_all(&self.bytes)
    }
}

impl OnionMessageContents for Contents {
    fn tlv_type(&self) -> u64 {
        self.kind
    }

    fn msg_type(&self) -> &'static str {
        "hostile"
    }
}

/// Gives an offer a path that begins at our node. The keys only provide entropy.
struct OneHop(Arc<KeysManager>);

impl MessageRouter for OneHop {
    fn find_path(&self, _: PublicKey, _: Vec<PublicKey>, _: Destination) -> Result<OnionMessagePath, ()> {
        Err(())
    }

    fn create_blinded_paths<T: Signing + Verification>(
        &self,
        recipient: PublicKey,
        key: ReceiveAuthKey,
        context: MessageContext,
        _: Vec<MessageForwardNode>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedMessagePath>, ()> {
        Ok(vec![BlindedMessagePath::one_hop(recipient, key, context, &*self.0, secp)])
    }
}

/// All channels of the hostile peer lead to this node.
struct NextNode(PublicKey);

impl NodeIdLookUp for NextNode {
    fn next_node_id(&self, _: u64) -> Option<PublicKey> {
        Some(self.0)
    }
}
