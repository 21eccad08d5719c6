//! The orders, paid hashes, keys and caps that version 0.5 has noted stay in force. The notes' keys are spelt out here,
//! because they must not change.

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{orders::id_of_key, signer::v1::OrderState};
use holdfast_signer::rules::{
    orders::{Kind, Order, Purpose},
    spending::Books,
};

use super::{
    bound::{BTC, may_forward},
    outcomes::{of_hash, of_key, withdraw},
    quorum::operator,
    returned::admit,
    script::{hash_of, stopped_by},
    totals::{assert_left, capped, pay, set_revoked},
    wallet::stranger,
    world::World,
};

const SAT: u64 = BTC / 10;
const MSAT: u64 = SAT * 1000;
const HOUR_MS: u64 = 3600 * 1000;

pub fn key(kind: &str, subject: &[&[u8]]) -> [u8; 32] {
    sha256::Hash::hash(&[kind.as_bytes(), &[0], &subject.concat()].concat()).to_byte_array()
}

/// Returns the key of a note that shares its first bytes with another.
fn beside(note: [u8; 32], what: &str, shared: usize) -> [u8; 32] {
    let mut key = key("share-of", &[&note, what.as_bytes()]);
    key[..shared].copy_from_slice(&note[..shared]);
    key
}

fn note(world: &mut World, kind: Kind, hours: u64, notes: &[([u8; 32], u64)]) {
    let until_ms = world.now_ms() + hours * HOUR_MS;
    world.with_guard(|guard| {
        let noted = guard.decide(|draft| {
            for &(key, left_msat) in notes {
                draft.set_order(Purpose::from_id(key), Some(Order { left_msat, until_ms, kind }));
            }
            Ok(())
        });
        noted.unwrap();
    });
}

#[test]
fn an_earlier_order_pays_once_and_counts_only_if_it_had_failed() {
    let (mut world, of) = capped();
    let [open, failed, paid, revoked] = [1, 2, 3, 4].map(|payment| key("payment", &[&hash_of(payment)]));
    let owed = beside(failed, "owed to operator one", 2);
    let share = beside(revoked, &operator("one").to_string(), 16);
    note(&mut world, Kind::Ordered, 25, &[open, failed, owed, revoked, share].map(|key| (key, MSAT)));
    note(&mut world, Kind::Income, 25, &[(paid, 0)]);
    for payment in [1, 2] {
        world.order_payment(payment, SAT).unwrap();
        pay(&mut world, of, payment, SAT).unwrap();
    }
    for payment in 1..=3 {
        world.order_payment(payment, SAT).unwrap();
        stopped_by("payment-covered", pay(&mut world, of, payment, 1_000));
    }
    assert_eq!(of_hash(&world, 3).state(), OrderState::Uncertain);
    assert_left(&mut world, BTC - SAT);
    set_revoked(&world, true);
    stopped_by("payment-covered", pay(&mut world, of, 4, 1_000));
}

/// Its first HTLC has waited for a peer during the upgrade. Meanwhile, the allowance was used up, and a stranger has sent its hash.
#[test]
fn p9_an_approved_payment_gets_its_grant_after_the_upgrade_and_only_once() {
    for kind in [Kind::Ordered, Kind::Allowed] {
        let (mut world, of) = capped();
        let payer = world.channel(0, BTC);
        note(&mut world, kind, 24, &[(key("payment", &[&hash_of(1)]), MSAT)]);
        world.agree(payer, |terms| terms.incoming(1, 1_000).incoming(2, 1_000)).unwrap();
        assert_eq!([1, 2].map(|payment| may_forward(&world, [payer, of], payment, 1_000)), [false, true]);
        world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
        world.agree(of, |terms| terms.fails(1)).unwrap();
        world.agree(payer, |terms| terms.fails(1)).unwrap();
        pay(&mut world, of, 1, SAT).expect("LDK retries without asking");
        stopped_by("payment-covered", pay(&mut world, of, 1, 1_000));
    }
}

#[test]
fn an_earlier_key_pays_once() {
    // Its order has time left, is about to expire, or has expired.
    for hours in [25, 2, 0] {
        let (mut world, _) = capped();
        let address = key("payout", &[stranger(9).as_bytes()]);
        let [paid, open] = ["paid", "open"].map(|name| key("keyed", &[&address, &id_of_key(name)]));
        note(&mut world, Kind::Ordered, 2000, &[(beside(address, "total paid", 2), MSAT), (paid, 1), (open, MSAT + 1)]);
        note(&mut world, Kind::Ordered, hours, &[(address, MSAT), (beside(open, "contribution of a key", 2), MSAT)]);
        admit(&world, "open", SAT, 0);
        withdraw(&world, 1, SAT).unwrap();
        for name in ["paid", "open"] {
            admit(&world, name, SAT, 1);
            stopped_by("onchain-outputs", withdraw(&world, 2, 1_000));
        }
        assert_eq!(of_key(&world, "paid").state(), OrderState::Uncertain);
    }
}

#[test]
fn todays_cap_carries_over_and_outlasts_its_note() {
    let mut world = World::new(Some(0));
    let today = key("ordered-by", &[&(world.now_ms() / (24 * HOUR_MS)).to_be_bytes(), b"one"]);
    world.daily_orders_sat = Some(BTC);
    world.store = super::upgrade::earlier_guard();
    note(&mut world, Kind::Ordered, 48, &[(today, MSAT)]);
    world.order_payment(9, 1).unwrap();
    note(&mut world, Kind::Ordered, 0, &[(today, 0)]);
    assert_left(&mut world, BTC - SAT);
}
