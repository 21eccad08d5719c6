//! Tells a leader whose database is behind what has become of an order. Nothing here decides anything.

use bitcoin::hashes::Hash;
use holdfast_proto::signer::v1::{self, OrderOutcome, OrderState};

use super::{Item, OrderRecord, Payee, former, lightning::preimage};
use crate::{
    channel::Digest,
    orders::Purpose,
    purses::{self, PaidFrom},
    spending::{Books, settle::ANY},
};

pub fn of_hash(books: &dyn Books, hash: &Digest) -> OrderOutcome {
    let ids = [Purpose::payment(hash), Purpose::rebalance(hash), Purpose::internal(hash)];
    let lives = ids.iter().filter_map(|id| OrderRecord::get(books, id));
    let life = lives.max_by_key(|life| (life.spent_msat, life.is_closed, life.is_uncertain));
    let is_granted = purses::grant(books, hash).is_some_and(|grant| is_payment(grant.purse()));
    let is_offered = || books.ledgers_with(hash, &ANY).iter().any(|ledger| ledger.is_offering(hash));
    let state = match life {
        _ if is_granted => OrderState::InUse,
        Some(life) if life.spent_msat > 0 && (life.proof.is_some() || life.id == Purpose::internal(hash)) => {
            OrderState::CarriedOut
        }
        // The kernel counts an HTLC as spent if it stays unclaimed on chain for long. Either side can still take it.
        Some(life) if life.spent_msat > 0 && is_offered() => OrderState::InUse,
        Some(life) if life.is_closed || life.is_uncertain => OrderState::Uncertain,
        _ if former::is_paid(books, hash) => OrderState::Uncertain,
        Some(_) => OrderState::Unpaid,
        None => OrderState::Unknown,
    };
    let pending = if is_granted { preimage(books, hash) } else { None };
    OrderOutcome {
        state: state.into(),
        paid_msat: life.map_or(0, |life| life.spent_msat),
        payment_hash: hash.0.to_vec(),
        preimage: bytes(life.and_then(|life| life.proof).or(pending)),
        ..OrderOutcome::default()
    }
}

pub fn of_item(books: &dyn Books, item: &Item) -> OrderOutcome {
    let life = match (&item.payee, OrderRecord::get(books, &item.id(books))) {
        (Payee::Hash(hash) | Payee::Internal(hash), _) => return of_hash(books, hash),
        (_, None) if former::may_have_paid(books, item) => {
            return OrderOutcome { state: OrderState::Uncertain.into(), ..OrderOutcome::default() };
        }
        (Payee::Miners, _) | (_, None) => return OrderOutcome::default(),
        (_, Some(life)) => life,
    };
    let state = if life.is_uncertain {
        OrderState::Uncertain
    } else if life.is_in_use() || life.invoice.is_some_and(|hash| of_hash(books, &hash).state() == OrderState::InUse) {
        OrderState::InUse
    } else if life.spent_msat > 0 && (life.proof.is_some() || item.payee == Payee::Push) {
        OrderState::CarriedOut
    } else if life.is_closed {
        OrderState::Uncertain
    } else {
        OrderState::Unpaid
    };
    let (preimage, txid) = if life.invoice.is_some() { (life.proof, None) } else { (None, life.proof) };
    let coin = life.tie.as_ref().map(|tie| tie.coin());
    OrderOutcome {
        state: state.into(),
        paid_msat: life.spent_msat,
        payment_hash: bytes(life.invoice),
        preimage: bytes(preimage),
        txid: bytes(txid),
        coin: coin.map(|coin| v1::OutPoint { txid: coin.txid.to_byte_array().to_vec(), vout: coin.vout }),
    }
}

/// Returns the hashes of our own payments that have a grant.
pub fn granted(books: &dyn Books) -> impl Iterator<Item = Digest> {
    purses::open_grants(books).filter(|(_, grant)| is_payment(grant.purse())).map(|(hash, _)| hash)
}

pub(super) fn is_payment(purse: PaidFrom) -> bool {
    matches!(purse, PaidFrom::Order | PaidFrom::Allowance)
}

fn bytes(digest: Option<Digest>) -> Vec<u8> {
    digest.map_or_else(Vec::new, |digest| digest.0.to_vec())
}
