//! Adopts an offer that is newer than the restored database. Until then, the node refuses its payments.
//!
//! The node cannot check that it has made the offer, because only the last hop of the offer's path can read the proof.
//! Payers of another node's offer never reach us, so its row would do nothing.

use std::sync::Arc;

use bitcoin::constants::ChainHash;
use holdfast_model::{Effect, KeyKind};
use holdfast_proto::{error::Error, node::v1::OwnedKind, scope::Scope};
use holdfast_requests::{
    calls::{idempotency::Key, limits::MAX_DURATION, parse},
    clock::since_epoch,
};
use lightning::offers::offer::{Amount, Offer};
use tokio::task::block_in_place;

use super::Offers;
use crate::bolt12;

const FIELD: &str = "references";

impl Offers {
    /// Gives the scope those of the offers that the database lacks, and returns how many these were. If one text is wrong,
    /// it adopts none.
    pub async fn adopt(self: &Arc<Self>, scope: &Scope, texts: &[&str]) -> Result<usize, Error> {
        self.calls.must_run()?;
        let offers: Vec<Offer> = texts.iter().map(|text| self.parse_own(text)).collect::<Result<_, _>>()?;
        let mut adopted = 0;
        for offer in offers {
            let id = offer.id().0;
            let name = format!("assigned:{}", hex::encode(id));
            let owner = Key::parse(&format!("{}{name}", scope.prefix(OwnedKind::Offer)), &[b"owner", &id])?;
            // Two scopes must not both get the offer, so their calls take turns under a key without a scope.
            let turn = Key::parse(&name, &[])?;
            let this = self.clone();
            let adopt = async move { this.adopt_one(&offer, owner).await };
            adopted += usize::from(self.calls.holding_key(turn.as_ref(), adopt).await?);
        }
        Ok(adopted)
    }

    async fn adopt_one(&self, offer: &Offer, owner: Option<Key>) -> Result<bool, Error> {
        let offer_id = offer.id().0;
        if self.calls.reader().offer(offer_id).await?.is_some() {
            return Ok(false);
        }
        let row = Effect::OfferCreated {
            offer_id,
            offer: offer.to_string(),
            amount_msat: if let Some(Amount::Bitcoin { amount_msats }) = offer.amount() {
                Some(amount_msats)
            } else {
                None
            },
            description: offer.description().map(|text| text.0.to_owned()).unwrap_or_default(),
            label: None,
            expires_at_s: offer.absolute_expiry().map(|expiry| expiry.as_secs()),
        };
        let effects = [row].into_iter().chain(owner.map(|key| key.stands_for(KeyKind::Owner, offer_id)));
        let queue = self.calls.queue();
        block_in_place(|| queue.with_state(|_| effects.for_each(|effect| queue.effect(effect))));
        self.calls.committed().await?;
        Ok(true)
    }

    /// Refuses an offer that this node cannot have made.
    fn parse_own(&self, text: &str) -> Result<Offer, Error> {
        let payee = parse::payee(FIELD, text)?;
        let (offer, _) = bolt12::offer(&payee).map_err(|why| Error::misuse(FIELD, why))?;
        let may_be_ours = offer.supports_chain(ChainHash::using_genesis_block(self.network))
            && offer.issuer_signing_pubkey().is_some()
            && !matches!(offer.amount(), Some(Amount::Currency { .. }))
            && offer.absolute_expiry().is_none_or(|expiry| expiry <= since_epoch() + MAX_DURATION);
        if !may_be_ours {
            let why = format!("this node has not made the offer that begins with {text:.60}: leave it out");
            return Err(Error::misuse(FIELD, why));
        }
        Ok(offer)
    }
}
