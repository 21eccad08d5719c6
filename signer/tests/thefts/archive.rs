//! A long history leaves the signer's memory, and still protects the money.

use std::{fs, ops::ControlFlow, process::Command, sync::Arc, time::Instant};

use bitcoin::{
    FeeRate,
    hashes::{Hash, sha256},
};
use holdfast_proto::signer::v1;
use holdfast_signer::{
    guard::{EmbeddedStore, GuardStore, Located, Name, Relocation, inspect},
    rescue::{Chain, Scope},
    rules::{
        archive::{LEAST, Section},
        bound::revoked::Revoked,
        channel::{Bytes, Digest},
        ledger::Listed,
        notes::Tally,
        orders::{Kind, LASTING_MS, Order, Purpose},
        receipts,
        spending::Books,
    },
};
use tempfile::TempDir;

use super::{
    bound::{BOUND, BTC, bounded, set_bound},
    channel::Terms,
    floods::{set_quota, used_percent},
    quorum::operator,
    script::{HEIGHT, stopped_by},
    world::{Claims, Peers, THEIRS, World},
};
use crate::guard_postgres::fresh;

const PART_SAT: u64 = BTC / 2;

fn hash(payment: u8) -> Digest {
    Bytes(sha256::Hash::hash(&[payment; 32]).to_byte_array())
}

/// Enough rounds to search every record of notes.
fn archive(world: &World) {
    for _ in 0..64 {
        while world.signer().archive().unwrap() {}
    }
}

fn batches(world: &World, section: Section) -> usize {
    let mut count = 0;
    let mut each = |_: &[u8]| {
        count += 1;
        ControlFlow::Continue(())
    };
    world.store.archive().unwrap().read(&section.key(), &mut each).unwrap();
    count
}

/// The number of records with revoked HTLCs, and their size.
fn pages(world: &World) -> (usize, usize) {
    let records = world.store.read(0).unwrap().records.into_iter();
    let sizes: Vec<_> = records.filter(|(name, _)| matches!(name, Name::Revoked(..))).map(|(_, it)| it.len()).collect();
    (sizes.len(), sizes.iter().sum())
}

/// Moves the guard into a folder.
fn relocate(world: &mut World) -> TempDir {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let to: Arc<dyn GuardStore> = Arc::new(EmbeddedStore::create(&folder.path().join("guard")).unwrap());
    world.while_stopped(|world| {
        let (old, new) = (Located { store: &*world.store, name: "old" }, Located { store: &*to, name: "new" });
        let relocation = Relocation::prepare(old, new, &world.keys.guard_records_key()).unwrap().unwrap();
        relocation.leave().unwrap();
        relocation.arrive().unwrap();
        world.store = Arc::clone(&to);
    });
    folder
}

/// The peer's commitment 1 is all HTLCs, which it has paid us since.
fn pay_us_everything(world: &mut World, of: usize) {
    let add = |terms: Terms, payment| terms.incoming(payment, PART_SAT).until(HEIGHT + 100);
    world.agree(of, |terms| (1..=20).fold(terms, add)).unwrap();
    world.agree(of, |terms| (1..=20).fold(terms, Terms::claimed)).unwrap();
}

fn fail_htlcs(world: &mut World, of: usize, count: u8) -> Result<(), holdfast_proto::error::Error> {
    world.agree(of, |terms| (101..101 + count).fold(terms, |terms, id| terms.incoming(id, 5_000)))?;
    world.agree(of, |terms| (101..101 + count).fold(terms, Terms::fails))
}

/// Adds HTLCs that a penalty cannot tell from the real ones by their amount. Release 0.4 has numbered its pages like this.
fn age(world: &mut World, of: usize, thousands: std::ops::Range<u32>) {
    let keys_id = world.channels[of].channel.keys_id;
    let htlc = |expiry| Listed { hash: hash(0), outgoing: false, expiry, amount_msat: PART_SAT * 1000 };
    let now_ms = world.now_ms();
    world.with_guard(|guard| {
        guard.set_clock(move || now_ms);
        for thousand in thousands {
            let written = guard.decide(|draft| {
                let htlcs = (0..1000).map(|at| htlc(thousand * 1000 + at));
                draft.set_revoked(keys_id, u64::from(thousand % 4), Revoked(htlcs.collect()));
                Ok(())
            });
            written.unwrap();
            while guard.archive().unwrap() {}
        }
    });
}

fn breach_is_punished(world: &mut World, of: usize) {
    world.publish(of, THEIRS, 1).unwrap();
    assert_eq!(world.unspent_htlcs(of).len(), 20);
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!((world.unspent_htlcs(of).len(), world.deadline("breach")), (0, None));
}

#[test]
fn p9_failed_htlcs_fill_neither_the_memory_nor_the_records() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    set_quota(&mut world, 1);
    let mut after_each = vec![];
    for _ in 0..5 {
        fail_htlcs(&mut world, of, 70).unwrap();
        assert!(pages(&world).1 > 70 * 40);
        archive(&world);
        after_each.push((pages(&world), used_percent(&world)));
    }
    assert_eq!(after_each, [((1, 42), 2); 5], "one empty record, and the channel's part of the quota");
    assert_eq!(batches(&world, Section::Revoked(world.channels[of].channel.keys_id)), 5);
}

#[test]
fn he_publishes_a_commitment_whose_htlcs_are_in_the_archive() {
    let mut world = bounded();
    let of = world.channel(0, 10 * BTC + 1_000_000);
    let section = Section::Revoked(world.channels[of].channel.keys_id);
    age(&mut world, of, 0..5);
    pay_us_everything(&mut world, of);
    fail_htlcs(&mut world, of, 20).unwrap();
    archive(&world);
    assert_eq!((pages(&world), batches(&world, section)), ((5, 5 * 42), 6));

    let _folder = relocate(&mut world);
    inspect(&*world.store, &world.keys.guard_records_key()).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    archive(&world);
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!((world.unspent_htlcs(of).len(), world.deadline("breach")), (0, None));
    archive(&world);
    assert_eq!(batches(&world, section), 0, "the channel has ended");
}

#[test]
fn p9_a_breach_makes_the_watchtower_read_the_archive_only_once() {
    let mut world = bounded();
    let of = world.channel(0, 10 * BTC + 1_000_000);
    let section = Section::Revoked(world.channels[of].channel.keys_id);
    pay_us_everything(&mut world, of);
    fail_htlcs(&mut world, of, 20).unwrap();
    archive(&world);
    world.publish(of, THEIRS, 1).unwrap();
    let (store, mut batches) = (world.store.archive().unwrap(), vec![]);
    let mut keep = |batch: &[u8]| {
        batches.push(batch.to_vec());
        ControlFlow::Continue(())
    };
    store.read(&section.key(), &mut keep).unwrap();
    let (bitcoind, mut chain) = (world.serve().1, Chain::default());
    let mut penalties_sat = || {
        let outlook = world.signer().rescue(&bitcoind, Scope::Deadlines).look(&mut chain, FeeRate::BROADCAST_MIN);
        outlook.unwrap().tasks.iter().map(|task| task.amount.to_sat()).sum::<u64>()
    };
    store.delete(&section.key()).unwrap();
    let without_htlcs = penalties_sat();
    store.add(&section.key(), &batches).unwrap();
    assert_eq!(penalties_sat(), without_htlcs + 20 * PART_SAT, "a search that has failed is repeated");
    store.delete(&section.key()).unwrap();
    assert_eq!(penalties_sat(), without_htlcs + 20 * PART_SAT);
}

#[test]
fn he_floods_the_archive() {
    let mut world = bounded();
    let of = world.channel(0, 10 * BTC + 1_000_000);
    let section = Section::Revoked(world.channels[of].channel.keys_id);
    age(&mut world, of, 0..100);
    set_quota(&mut world, 1);
    pay_us_everything(&mut world, of);
    fail_htlcs(&mut world, of, 20).unwrap();
    archive(&world);
    assert_eq!((batches(&world, section), used_percent(&world) >= 100), (100, true));
    breach_is_punished(&mut world, of);
    archive(&world);
    world.with_guard(|guard| {
        assert_eq!(guard.look(|draft| draft.channel_bytes()), 4_000, "only the channel's own record is left");
    });
}

#[test]
fn p9_a_long_history_leaves_the_archive_room_on_the_next_day() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    let section = Section::Revoked(world.channels[of].channel.keys_id);
    age(&mut world, of, 0..100);
    set_quota(&mut world, 1);
    fail_htlcs(&mut world, of, 40).unwrap();
    world.move_clock(24);
    archive(&world);
    assert_eq!((batches(&world, section), used_percent(&world)), (101, 2));
}

/// Adds notes to the record that has this one.
fn add_neighbours(world: &mut World, of: Purpose, count: u8, order: Order) {
    world.with_guard(|guard| {
        let added = guard.decide(|draft| {
            (0..count).for_each(|index| draft.set_order(of.beside(&index.to_string()), Some(order)));
            Ok(())
        });
        added.unwrap();
    });
}

/// The archive has the amount of the invoice for payment 1, which is 50,000 sat. Returns a channel to pay it through.
fn with_archived_invoice() -> (World, usize) {
    let mut world = bounded();
    let (of, note) = (world.channel(0, BTC), Tally::unpaid(&hash(1)).key());
    world.invoice_for(1, Some(50_000)).unwrap();
    add_neighbours(&mut world, note, LEAST as u8, Order { left_msat: 1, until_ms: LASTING_MS, kind: Kind::Income });
    world.move_clock(20 * 24);
    archive(&world);
    world.with_guard(|guard| assert_eq!(guard.look(|draft| draft.order(&note).copied()), None));
    (world, of)
}

fn pay(world: &mut World, of: usize, payment: u8, sat: u64) {
    world.agree(of, |terms| terms.incoming(payment, sat)).unwrap();
    world.agree(of, |terms| terms.claimed(payment)).unwrap();
}

#[test]
fn he_pays_a_little_to_an_invoice_in_the_archive() {
    for (invoiced_sat, paid_sat, receipt_sat) in [(None, 1_000, 0), (Some(1_000), 1_000, 0), (None, 50_000, 50_000)] {
        let (mut world, of) = with_archived_invoice();
        let _folder = relocate(&mut world);
        invoiced_sat.into_iter().for_each(|sat| world.invoice_for(1, Some(sat)).unwrap());
        pay(&mut world, of, 1, paid_sat);
        assert_eq!(world.receipt_sat(1), receipt_sat, "{invoiced_sat:?}, {paid_sat}");
    }
}

#[test]
fn p8_a_missing_part_of_the_archive_allows_nothing() {
    let (mut world, _) = with_archived_invoice();
    // An earlier loss of other records must not end the check.
    world.accept_loss();
    let of = world.channel(0, BTC);
    world.store.archive().unwrap().delete(&receipts::section(&hash(1)).key()).unwrap();
    (1..=2).for_each(|payment| pay(&mut world, of, payment, 1_000));
    assert_eq!([1, 2].map(|payment| world.receipt_sat(payment)), [0, 1_000]);
    let found = inspect(&*world.store, &world.keys.guard_records_key()).unwrap_err();
    assert!(found.to_string().contains("a part is missing or damaged"), "{found}");
    world.accept_loss();
    inspect(&*world.store, &world.keys.guard_records_key()).unwrap();
}

#[test]
fn p9_a_paid_invoice_leaves_one_note_and_its_hash_still_covers_nothing() {
    let mut world = bounded();
    let (of, thief) = (world.channel(0, 2 * BTC), world.channel(BTC, 0));
    world.invoice_for(1, Some(PART_SAT)).unwrap();
    for paid_sat in [PART_SAT, 2 * PART_SAT] {
        pay(&mut world, of, 1, PART_SAT);
        let keys = [Purpose::income(&hash(1)), Tally::unpaid(&hash(1)).key(), Tally::received(&hash(1)).key()];
        world.with_guard(|guard| {
            assert_eq!(guard.look(|draft| keys.map(|key| draft.order(&key).is_some())), [false, false, true]);
        });
        assert_eq!(world.receipt_sat(1), paid_sat);
    }
    for payment in [1, 2] {
        world.agree(of, |terms| terms.incoming(payment, 100_000).until(HEIGHT + 200)).unwrap();
    }
    world.signer().set_limits(&operator("alice"), v1::SetLimitsRequest { daily_allowance_sat: Some(0) }).unwrap();
    let mut forward = |payment| world.agree(thief, |terms| terms.outgoing(payment, 100_000).until(HEIGHT + 100));
    forward(2).unwrap();
    stopped_by("payment-covered", forward(1));
}

#[test]
fn p9_deposits_leave_the_share_of_tiny_keysends() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    set_quota(&mut world, 13);
    let deposit = Order { left_msat: 1, until_ms: world.now_ms() + 1_000_000, kind: Kind::Income };
    add_neighbours(&mut world, Tally::received(&hash(1)).key(), 4, deposit);
    world.agree(of, |terms| terms.incoming(1, 999)).unwrap();
    assert!(world.may_claim(1));
}

#[test]
fn p9_a_flood_of_keysends_raises_the_alert_before_any_is_refused_and_aiming_at_one_record_does_not() {
    let mut world = bounded();
    // Each record has room for 20 tiny payments.
    set_quota(&mut world, 100);
    let tiny = Order { left_msat: 1, until_ms: world.now_ms() + 1_000_000, kind: Kind::Ordered };
    add_neighbours(&mut world, Tally::received(&hash(1)).key(), 20, tiny);
    assert!(used_percent(&world) < 40, "{}", used_percent(&world));

    let mut world = bounded();
    set_quota(&mut world, 100);
    world.with_guard(|guard| {
        let added = guard.decide(|draft| {
            (0..25_000u32).for_each(|it| {
                draft.set_order(
                    Purpose::income(&Bytes(sha256::Hash::hash(&it.to_be_bytes()).to_byte_array())),
                    Some(tiny),
                )
            });
            Ok(())
        });
        added.unwrap();
        let longest = |draft: &dyn Books| (0..Purpose::BUCKETS).filter_map(|it| Some(draft.orders(it)?.0.len())).max();
        assert!(guard.look(|draft| longest(draft)) < Some(20));
    });
    assert!((60..100).contains(&used_percent(&world)), "{}", used_percent(&world));
}

#[test]
fn p9_a_deposit_gets_its_receipt_if_its_notes_move_after_each_step() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    // With this quota, a single note is worth a move.
    set_quota(&mut world, 13);
    world.invoice_for(1, Some(50_000)).unwrap();
    for (sat, receipt_sat) in [(20_000, 0), (30_000, 50_000)] {
        archive(&world);
        pay(&mut world, of, 1, sat);
        archive(&world);
        let received = Tally::received(&hash(1)).key();
        world.with_guard(|guard| {
            assert!(guard.look(|draft| !draft.orders(received.bucket()).unwrap().0.contains_key(&received)));
        });
        assert_eq!(world.receipt_sat(1), receipt_sat);
    }
    let _folder = relocate(&mut world);
    assert_eq!(world.receipt_sat(1), 50_000);
}

/// Each record has room for ten notes.
#[test]
fn p9_keysends_stop_before_they_take_the_room_of_invoices() {
    for (notes, may_claim) in [(1, [true, true]), (2, [false, true]), (5, [false, false])] {
        for (sat, may_claim) in [999, 1_000].into_iter().zip(may_claim) {
            let mut world = bounded();
            let of = world.channel(0, BTC);
            set_quota(&mut world, 13);
            let received = Order { left_msat: 1, until_ms: world.now_ms() + 1_000_000, kind: Kind::Ordered };
            for record in [Tally::received(&hash(1)).key(), Purpose::income(&hash(1))] {
                add_neighbours(&mut world, record, notes, received);
            }
            world.agree(of, |terms| terms.incoming(1, sat)).unwrap();
            assert_eq!(world.may_claim(1), may_claim, "{sat}sat after {notes} notes");
            world.invoice(1).unwrap();
            assert!(world.may_claim(1));
            world.agree(of, |terms| terms.claimed(1)).unwrap();
            assert_eq!(world.receipt_sat(1), sat);
        }
    }
}

#[test]
fn p9_keysends_in_flight_count_against_their_share() {
    let record = |payment| Tally::received(&hash(payment)).key().bucket();
    let pairs = (1..200).flat_map(|one| (1..one).map(move |other| [one, other]));
    let pair = pairs.into_iter().find(|[one, other]| record(*one) == record(*other)).unwrap();
    let mut world = bounded();
    let of = world.channel(0, BTC);
    // Each record has room for one tiny keysend.
    set_quota(&mut world, 7);
    world.agree(of, |terms| pair.into_iter().fold(terms, |terms, payment| terms.incoming(payment, 999))).unwrap();
    assert_eq!(pair.into_iter().filter(|payment| world.may_claim(*payment)).count(), 1);
}

#[test]
fn p9_the_parts_of_one_payment_take_the_room_of_one_receipt() {
    let record = |payment| Tally::received(&hash(payment)).key().bucket();
    let mut pairs = (1..200).flat_map(|one| (1..one).map(move |other| [one, other]));
    let mut pair = pairs.find(|[one, other]| record(*one) == record(*other)).unwrap();
    pair.sort_by_key(|payment| hash(*payment));
    let [split, deposit] = pair;
    let mut world = bounded();
    let of = world.channel(0, BTC);
    // Each record has room for the receipts of nine invoices.
    set_quota(&mut world, 13);
    pair.into_iter().for_each(|payment| world.invoice(payment).unwrap());
    world.agree(of, |terms| (0..10).fold(terms, |terms, _| terms.incoming(split, 5_000))).unwrap();
    world.agree(of, |terms| terms.incoming(deposit, 5_000)).unwrap();
    assert_eq!(pair.map(|payment| world.may_claim(payment)), [true, true]);
}

/// Drops an ended HTLC from the records, so that the search for its output reads the whole archive.
fn forget(world: &mut World, of: usize, payment: u8) {
    let keys_id = world.channels[of].channel.keys_id;
    world.with_guard(|guard| {
        let written = guard.decide(|draft| {
            for (page, htlcs) in draft.revoked(&keys_id, 0) {
                let others = htlcs.0.iter().filter(|htlc| htlc.hash != hash(payment));
                draft.set_revoked(keys_id, page, Revoked(others.copied().collect()));
            }
            Ok(())
        });
        written.unwrap();
    });
}

#[test]
#[ignore = "a benchmark: run `make bench ONLY=history`"]
fn measure_a_long_history() {
    let status = || fs::read_to_string("/proc/self/status").unwrap();
    let heap = || status().lines().find_map(|line| Some(line.strip_prefix("RssAnon:")?.trim().to_owned())).unwrap();
    let worlds = [100, 1_000, 10_000].map(|thousands| {
        let mut world = bounded();
        let folder = relocate(&mut world);
        let of = world.channel(0, 10 * BTC + 1_000_000);
        (world, folder, of, thousands)
    });
    // A search leaves freed memory behind, so all histories come first.
    let worlds = worlds.map(|(mut world, folder, of, thousands)| {
        age(&mut world, of, 0..thousands);
        pay_us_everything(&mut world, of);
        forget(&mut world, of, 1);
        fail_htlcs(&mut world, of, 20).unwrap();
        archive(&world);
        println!("{} HTLCs: a heap of {}", thousands * 1000, heap());
        (world, folder, of, thousands)
    });
    for (mut world, _folder, of, thousands) in worlds {
        let began = Instant::now();
        world.publish(of, THEIRS, 1).unwrap();
        world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
        assert_eq!(world.unspent_htlcs(of).len(), 1);
        println!("{} HTLCs: {:.1?} to punish a breach", thousands * 1000, began.elapsed());
    }
}

/// `upgrade/67d0f5f.tar.gz` is the guard's folder as version 0.5 has left it after the same steps and a round of archiving.
#[test]
fn p8_a_penalty_reads_the_archive_of_version_0_5() {
    let mut world = bounded();
    let of = world.channel(0, 11 * BTC);
    pay_us_everything(&mut world, of);
    fail_htlcs(&mut world, of, 40).unwrap();

    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/thefts/upgrade/67d0f5f.tar.gz");
    let unpacked = Command::new("tar").args(["-xpzf", fixture, "--no-same-owner", "-C"]).arg(folder.path()).status();
    assert!(unpacked.unwrap().success());
    world.while_stopped(|world| world.store = Arc::new(EmbeddedStore::open(&folder.path().join("guard")).unwrap()));
    assert_eq!(batches(&world, Section::Revoked(world.channels[of].channel.keys_id)), 1);
    breach_is_punished(&mut world, of);
}

#[test]
fn p7_a_penalty_takes_archived_htlcs_while_postgres_is_down() {
    let postgres = fresh::postgres();
    let mut world = World::new(None);
    world.while_stopped(|world| world.store = Arc::new(postgres.store()));
    set_bound(&mut world, BOUND);
    let of = world.channel(0, 11 * BTC);
    pay_us_everything(&mut world, of);
    let folder = tempfile::tempdir().unwrap();
    // The first batch is older than the copy, and the others come one by one.
    for round in 0..3 {
        fail_htlcs(&mut world, of, 40).unwrap();
        archive(&world);
        if round > 0 {
            let (_, client) = world.serve();
            let guard = world.signer().rescue(&client, Scope::Deadlines).guard;
            guard.mirror_in(folder.path().join("copy"));
            guard.update_mirror().unwrap();
        }
    }
    world.publish(of, THEIRS, 1).unwrap();
    world.ignore_alarms(12);
    drop(postgres);

    let (node, client) = world.serve();
    let watchtower = world.signer().rescue(&client, Scope::Deadlines);
    let feerate = FeeRate::from_sat_per_vb_u32(4);
    let outlook = watchtower.look(&mut Chain::default(), feerate).unwrap();
    watchtower.carry_out(&outlook, feerate, |_, _| ()).unwrap();
    let taken_sat: u64 = node.lock().unwrap().mempool.iter().map(|penalty| penalty.output[0].value.to_sat()).sum();
    assert!(taken_sat > 11 * BTC - 100_000, "the penalties take {taken_sat}sat");
}
