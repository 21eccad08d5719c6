//! The ranges of the numbers that a store can hold.

use crate::batch::Effect;

/// The end of the year 9999, the last one that all readers of the rows support.
const LAST_SECOND: u64 = 253_402_300_799;

/// Checks that an effect can be written. Call it before you act on the effect: no batch that contains a bad one is ever
/// committed.
pub fn storable(effect: &Effect) -> Result<(), String> {
    match effect {
        Effect::Payment(change) => fit("amount in msat", [change.amount_msat, change.fee_msat].into_iter().flatten()),
        Effect::PaymentPart(part) => {
            fit("fee in msat", part.hops.iter().map(|hop| hop.fee_msat))?;
            fit("amount in msat", [part.amount_msat, part.fee_msat])?;
            fit("hold time", part.held_ms)
        }
        Effect::Receipts { receipts, .. } if receipts.iter().any(|receipt| receipt.amount_msat == 0) => {
            Err("the amount of a receipt must not be 0".into())
        }
        Effect::Receipts { receipts, .. } => fit("amount in msat", receipts.iter().map(|receipt| receipt.amount_msat)),
        Effect::OfferCreated { expires_at_s: Some(at_s), .. } if *at_s > LAST_SECOND => {
            Err(format!("expiry {at_s} is after the year 9999"))
        }
        Effect::OfferCreated { amount_msat, .. } => fit("amount in msat", *amount_msat),
        Effect::Forward { amount_msat, fee_msat, .. } => {
            fit("amount in msat", [*amount_msat, *fee_msat].into_iter().flatten())
        }
        Effect::Deposit(deposit) => fit("amount in sat", [deposit.amount_sat]),
        Effect::Ledger(entry) => fit("amount in msat", [entry.amount_msat]),
        Effect::PaymentKey { .. }
        | Effect::KeyReleased { .. }
        | Effect::CommitsLost
        | Effect::OfferDisabled { .. }
        | Effect::ChannelPending { .. }
        | Effect::ChannelReady { .. }
        | Effect::ChannelClosed { .. }
        | Effect::PeerAdded { .. }
        | Effect::PeerRemoved { .. }
        | Effect::Settled(_)
        | Effect::Recalled(_)
        | Effect::Broadcast { .. } => Ok(()),
    }
}

fn fit(name: &str, values: impl IntoIterator<Item = u64>) -> Result<(), String> {
    values.into_iter().try_for_each(|value| to_bigint(name, value).map(drop))
}

/// SQL has no unsigned integers. A value beyond its range is an error, never truncated.
pub fn to_bigint(name: &str, value: u64) -> Result<i64, String> {
    i64::try_from(value).map_err(|_| format!("{name} {value} exceeds 2^63 - 1"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::*;

    fn receipt(amount_msat: u64) -> Effect {
        let receipt = Receipt { payment_hash: [1; 32], amount_msat, signature: [2; 64] };
        Effect::Receipts { receipts: vec![receipt], announced: vec![] }
    }

    /// One effect for each number that an effect can contain.
    fn effects_with(number: u64) -> Vec<Effect> {
        let (id, direction) = ([1; 32], Direction::Outbound);
        let change = PaymentChange::new(id, direction, PaymentKind::Keysend, PaymentStatus::Pending);
        let part = |amount_msat, fee_msat, held_ms, hop_fee| {
            Effect::PaymentPart(PaymentPart {
                part_id: id,
                payment_id: id,
                direction,
                failure: None,
                channel: None,
                hops: vec![PartHop {
                    node_id: [2; 33],
                    channel: "1x1x1".into(),
                    fee_msat: hop_fee,
                    failure_code: None,
                }],
                amount_msat,
                fee_msat,
                held_ms: Some(held_ms),
                failed_channel: None,
            })
        };
        let forward = |amount_msat, fee_msat| Effect::Forward {
            event_id: id,
            incoming_channel: id,
            outgoing_channel: id,
            amount_msat,
            fee_msat,
        };
        vec![
            Effect::Payment(PaymentChange { amount_msat: Some(number), ..change.clone() }),
            Effect::Payment(PaymentChange { fee_msat: Some(number), ..change }),
            part(number, 0, 0, 0),
            part(0, number, 0, 0),
            part(0, 0, number, 0),
            part(0, 0, 0, number),
            receipt(number),
            forward(Some(number), None),
            forward(None, Some(number)),
            Effect::OfferCreated {
                offer_id: id,
                offer: "lno1".into(),
                amount_msat: Some(number),
                description: String::new(),
                label: None,
                expires_at_s: Some(LAST_SECOND),
            },
            Effect::Deposit(Deposit {
                outpoint: bitcoin::OutPoint::null(),
                address: String::new(),
                amount_sat: number,
                label: None,
                standing: DepositStanding::Unconfirmed,
                block: None,
                confirmations: 0,
            }),
        ]
    }

    #[test]
    fn a_receipt_must_have_an_amount() {
        assert!(storable(&receipt(0)).is_err());
    }

    #[test]
    fn every_number_must_fit_a_signed_column() {
        for effect in effects_with((1 << 63) - 1) {
            assert_eq!(storable(&effect), Ok(()));
        }
        for effect in effects_with(1 << 63) {
            assert!(storable(&effect).is_err(), "{effect:?}");
        }
    }
}
