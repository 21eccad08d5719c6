//! Refuses requests for disabled offers before LDK sees them.
//!
//! LDK keeps no list of offers: it answers requests for every offer of ours that has not expired.

use std::{collections::HashMap, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_gossip::MessageRouter;
use holdfast_lightning::ldk::ChannelManager;
use holdfast_model::KvKey;
use lightning::{
    offers::{invoice_error::InvoiceError, offer::OfferId},
    onion_message::{
        messenger::{MessageSendInstructions, Responder, ResponseInstruction},
        offers::{OffersMessage, OffersMessageHandler},
    },
};
use parking_lot::{Mutex, MutexGuard};

const NAMESPACE: &str = "disabled-offers";
const FEE_LIMITS: &str = "fee-limits";

/// Offers that an operator has disabled, and offers of others whose invoices we wait for.
pub struct KnownOffers {
    kv: Arc<BufferedKv>,
    /// By the offer's id.
    disabled: Mutex<HashMap<[u8; 32], PublicKey>>,
}

#[derive(Debug, thiserror::Error)]
#[error("the record of a disabled offer `{0}` does not parse")]
pub struct OfferError(String);

impl KnownOffers {
    pub fn load(loaded: &HashMap<KvKey, Vec<u8>>, kv: Arc<BufferedKv>) -> Result<Self, OfferError> {
        let parse = |(key, bytes): (&KvKey, &Vec<u8>)| {
            let mut id = [0; 32];
            let id = hex::decode_to_slice(&key.key, &mut id).ok().map(|()| id);
            id.zip(PublicKey::from_slice(bytes).ok()).ok_or_else(|| OfferError(key.key.clone()))
        };
        let disabled =
            loaded.iter().filter(|(key, _)| key.primary == NAMESPACE).map(parse).collect::<Result<_, _>>()?;
        Ok(Self { kv, disabled: Mutex::new(disabled) })
    }

    pub fn disable(&self, id: [u8; 32], key: PublicKey) {
        self.kv.put(NAMESPACE, &hex::encode(id), key.serialize().to_vec());
        self.disabled().insert(id, key);
    }

    pub(crate) fn is_disabled(&self, id: &OfferId) -> bool {
        self.disabled().contains_key(&id.0)
    }

    /// Each of our offers has its own signing key, which a request for the offer names.
    fn is_disabled_key(&self, key: &PublicKey) -> bool {
        self.disabled().values().any(|disabled| disabled == key)
    }

    /// Keeps the fee limit of a payment until its invoice arrives.
    pub(crate) fn limit_fee(&self, payment_id: &[u8; 32], max_fee_msat: u64) {
        self.kv.put(FEE_LIMITS, &hex::encode(payment_id), max_fee_msat.to_be_bytes().to_vec());
    }

    /// The payee's invoice has arrived, or will not be paid any more. Returns the payment's fee limit.
    pub fn answered(&self, payment_id: &[u8; 32]) -> Option<u64> {
        let name = hex::encode(payment_id);
        let limit = stored::read_or_skip(&self.kv, FEE_LIMITS, &name, stored::be_u64);
        self.kv.delete(FEE_LIMITS, &name);
        limit
    }

    fn disabled(&self) -> MutexGuard<'_, HashMap<[u8; 32], PublicKey>> {
        self.disabled.lock()
    }
}

/// Passes messages about offers on to the channel manager, except requests for a disabled offer.
pub struct OfferGate {
    manager: Arc<ChannelManager>,
    offers: Arc<KnownOffers>,
    router: Arc<MessageRouter>,
}

impl OfferGate {
    pub fn new(manager: Arc<ChannelManager>, offers: Arc<KnownOffers>, router: Arc<MessageRouter>) -> Self {
        Self { manager, offers, router }
    }

    /// A message may need a channel that has opened since the router last heard of our channels.
    fn before_sending(&self) {
        self.router.learn_channels(&self.manager.list_channels());
    }
}

impl OffersMessageHandler for OfferGate {
    fn handle_message(
        &self,
        message: OffersMessage,
        context: Option<lightning::blinded_path::message::OffersContext>,
        responder: Option<Responder>,
    ) -> Option<(OffersMessage, ResponseInstruction)> {
        if let OffersMessage::InvoiceRequest(request) = &message
            && request.issuer_signing_pubkey().is_some_and(|key| self.offers.is_disabled_key(&key))
        {
            let error = InvoiceError::from_string("the offer is no longer valid".into());
            self.before_sending();
            return responder.map(|responder| (OffersMessage::InvoiceError(error), responder.respond()));
        }
        self.manager.handle_message(message, context, responder).inspect(|_| self.before_sending())
    }

    fn release_pending_messages(&self) -> Vec<(OffersMessage, MessageSendInstructions)> {
        let messages = self.router.requests.with_repeats(self.manager.release_pending_messages());
        if !messages.is_empty() {
            self.before_sending();
        }
        messages
    }
}
