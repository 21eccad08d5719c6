//! Explains LDK's errors about offers and refunds. LDK has only debug names for them.

use holdfast_proto::error::Error;
use lightning::offers::parse::{Bolt12ParseError, Bolt12SemanticError};

/// Why a text is not an offer or a refund.
pub fn parse_error(error: Bolt12ParseError) -> String {
    use Bolt12ParseError as E;
    match error {
        E::InvalidContinuation | E::InvalidLeadingWhitespace => "it has a misplaced space or +".into(),
        E::InvalidBech32Hrp => "it has the wrong prefix: offers begin with lno1, refunds with lnr1".into(),
        E::Bech32(_) => "it is not valid bech32: check that you copied it correctly".into(),
        E::Decode(_) => "it is incomplete or damaged: check that you copied all of it. This node cannot read a refund \
                         from Core Lightning: send it an offer instead"
            .into(),
        E::InvalidSemantics(error) => format!("it {}", semantic_error(error)),
        E::InvalidSignature(_) => "its signature is invalid".into(),
    }
}

/// Completes a sentence such as "the offer ...".
pub fn semantic_error(error: Bolt12SemanticError) -> &'static str {
    use Bolt12SemanticError as E;
    match error {
        E::AlreadyExpired => "has expired",
        E::UnsupportedChain | E::UnexpectedChain => "is for another network",
        E::MissingAmount => "has no amount",
        E::InvalidAmount | E::UnexpectedAmount => "has an invalid amount",
        E::InsufficientAmount => "asks for more than the given amount",
        E::InvalidCurrencyCode | E::UnsupportedCurrency => "is priced in a currency other than bitcoin",
        E::UnknownRequiredFeatures | E::UnexpectedFeatures => "requires a feature that this node does not support",
        E::MissingDescription => "has no description",
        E::MissingQuantity => "needs a quantity",
        E::InvalidQuantity | E::UnexpectedQuantity => "does not allow this quantity",
        E::MissingIssuerSigningPubkey | E::MissingPayerSigningPubkey | E::MissingSigningPubkey => "has no signing key",
        E::UnexpectedIssuerSigningPubkey | E::InvalidSigningPubkey => "has the wrong signing key",
        E::InvalidMetadata | E::UnexpectedMetadata | E::MissingPayerMetadata => "has missing or invalid metadata",
        E::DuplicatePaymentId => "is already being paid",
        E::MissingPaths | E::UnexpectedPaths | E::InvalidPayInfo => "has missing or invalid blinded paths",
        E::MissingCreationTime => "has no creation time",
        E::MissingPaymentHash => "has no payment hash",
        E::MissingSignature => "has no signature",
        E::UnexpectedPaymentHash | E::UnexpectedHumanReadableName => "has a field that BOLT 12 does not allow in it",
    }
}

pub fn not_begun(field: &str, error: Bolt12SemanticError) -> Error {
    match error {
        Bolt12SemanticError::MissingPaths => Error::unavailable(
            "a path to this node: open a public channel, or one with a peer that forwards onion messages",
        ),
        other => Error::misuse(field, semantic_error(other)),
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::PublicKey;
    use lightning::offers::offer::{Offer, OfferBuilder};

    use super::*;

    #[test]
    fn common_mistakes_are_explained() {
        let offer = OfferBuilder::new(PublicKey::from_slice(&[2; 33]).unwrap()).build().unwrap().to_string();
        for (text, says) in [
            (offer[..offer.len() - 8].to_owned(), "copied all of it"),
            (offer.replacen("lno", "lnr", 1), "offers begin with lno1"),
            (format!("{offer}!"), "not valid bech32"),
            (format!("{offer}+"), "misplaced"),
            ("lno1".to_owned(), "it has no signing key"),
        ] {
            let explained = parse_error(text.parse::<Offer>().unwrap_err());
            assert!(explained.contains(says), "{text}: {explained}");
        }
    }
}
