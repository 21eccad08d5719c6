//! Adds up the parts of a payment whose routes clients choose.
//!
//! Of the orders for one hash, the signers count only the largest. So each part's order covers the others that are open
//! at this gateway. It cannot cover those of other gateways, because only a replica knows them, and it could lie.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::token::Token;

#[derive(Default)]
pub struct OpenParts(Mutex<Vec<Weak<OpenPart>>>);

/// Counts until it is dropped. Its amounts include fees.
pub struct OpenPart {
    hash: String,
    token: String,
    pub msat: u64,
    /// Together with the earlier parts of its token, and with those of all tokens.
    pub of_token_msat: u64,
    pub of_all_msat: u64,
}

impl OpenParts {
    pub fn add(&self, hash: &str, token: &Token, msat: u64) -> Arc<OpenPart> {
        // Each change is a single step.
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|part| part.strong_count() > 0);
        let others = || open.iter().filter_map(Weak::upgrade).filter(|part| part.hash == hash);
        let add = |sum: u64, part: Arc<OpenPart>| sum.saturating_add(part.msat);
        let of_token_msat = others().filter(|part| part.token == token.id).fold(msat, add);
        let of_all_msat = others().fold(msat, add);
        let part = Arc::new(OpenPart { hash: hash.into(), token: token.id.clone(), msat, of_token_msat, of_all_msat });
        // No order may cover a part that is refused.
        if token.payment_limit_msat.is_none_or(|limit_msat| of_token_msat <= limit_msat) {
            open.push(Arc::downgrade(&part));
        }
        part
    }
}
