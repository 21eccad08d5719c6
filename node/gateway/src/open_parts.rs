//! Adds up the parts of a payment whose routes clients choose.
//!
//! Of the orders for one hash, the signers count only the largest. So each part's order covers the others that are open
//! at this gateway. It cannot cover those of other gateways, because only a replica knows them, and it could lie.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::token::Token;

#[derive(Default)]
pub struct OpenParts(Mutex<Vec<Weak<OpenPart>>>);

/// Counts until it is dropped. Its amounts include fees.
pub struct OpenPart {
    hash: String,
    token: String,
    /// Without fees.
    delivered_msat: u64,
    pub msat: u64,
    /// Together with the earlier parts of its token, and with those of all tokens.
    pub of_token_msat: u64,
    pub of_all_msat: u64,
}

impl OpenParts {
    /// `None` if the parts would deliver more than `total_msat`. A hijacked replica could keep the excess of that order.
    pub fn add(
        &self,
        hash: &str,
        token: &Token,
        msat: u64,
        delivered_msat: u64,
        total_msat: u64,
    ) -> Option<Arc<OpenPart>> {
        let mut open = self.0.lock();
        open.retain(|part| part.strong_count() > 0);
        let others = || open.iter().filter_map(Weak::upgrade).filter(|part| part.hash == hash);
        if others().fold(delivered_msat, |sum, part| sum.saturating_add(part.delivered_msat))
            > total_msat.max(delivered_msat)
        {
            return None;
        }
        let add = |sum: u64, part: Arc<OpenPart>| sum.saturating_add(part.msat);
        let of_token_msat = others().filter(|part| part.token == token.id).fold(msat, add);
        let of_all_msat = others().fold(msat, add);
        let part = Arc::new(OpenPart {
            hash: hash.into(),
            token: token.id.clone(),
            delivered_msat,
            msat,
            of_token_msat,
            of_all_msat,
        });
        // No order may cover a part that is refused.
        if token.payment_limit_msat.is_none_or(|limit_msat| of_token_msat <= limit_msat) {
            open.push(Arc::downgrade(&part));
        }
        Some(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_part_raises_no_order_beyond_the_total() {
        let (open, token) = (OpenParts::default(), Token::nobody());
        let half = || open.add("split", &token, 51, 50, 100);
        let (first, second) = (half().unwrap(), half().unwrap());
        assert!(second.of_all_msat == 102 && half().is_none());
        drop(first);
        assert_eq!(half().unwrap().of_all_msat, 102);
        let without_total = [(); 2].map(|()| open.add("whole", &token, 101, 100, 0));
        assert!(matches!(without_total, [Some(_), None]));
    }
}
