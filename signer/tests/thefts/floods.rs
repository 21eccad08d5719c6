//! The thief fills the signer's memory with records that cost him nothing, to stop the watchtower.

use bitcoin::{
    Amount, OutPoint, Transaction, TxIn, TxOut, Txid,
    consensus::serialize,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    signer::v1::{self, approve_request::What, spendable_output::Kind},
};
use holdfast_signer::rules::notes::Tally;
use holdfast_signer::rules::{channel::Bytes, orders::Purpose};

use super::{
    bound::{BTC, bounded, may_forward, replica},
    chain::spend,
    script::stopped_by,
    world::{Claims, Peers, World},
};

pub fn set_quota(world: &mut World, mb: u32) {
    world.rules.max_records_mb = mb;
    world.restart();
}

#[track_caller]
fn is_full<T>(result: Result<T, Error>) {
    let error = result.map(drop).unwrap_err();
    assert!(error.to_string().contains("max_records_mb"), "{error}");
    stopped_by::<()>("loss-bound", Err(error));
}

pub fn used_percent(world: &World) -> u64 {
    let text = world.signer().metrics_text(std::time::UNIX_EPOCH);
    text.lines().find_map(|line| line.strip_prefix("holdfast_signer_records_used_percent ")).unwrap().parse().unwrap()
}

/// Spends invented coins of 1,000 satoshi each.
fn invented(world: &World, salt: u8, coins: u32) -> Transaction {
    let txid = Txid::from_byte_array([salt; 32]);
    let input = (0..coins).map(|vout| TxIn { previous_output: OutPoint { txid, vout }, ..TxIn::default() }).collect();
    let home =
        TxOut { value: Amount::from_sat(u64::from(coins) * 999), script_pubkey: world.keys.destination_script() };
    Transaction { input, ..spend(TxIn::default(), vec![home]) }
}

fn sweep(world: &World, salt: u8, coins: u32) -> Result<(), Error> {
    let described = |vout| {
        let outpoint = Some(v1::OutPoint { txid: vec![salt; 32], vout });
        let output = Some(v1::TxOut { value_sat: 1_000, script_pubkey: world.keys.destination_script().into_bytes() });
        v1::SpendableOutput { kind: Some(Kind::Static(v1::StaticOutput { outpoint, output })) }
    };
    let (outputs, transaction) = ((0..coins).map(described).collect(), serialize(&invented(world, salt, coins)));
    let request = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction };
    world.signer().sign_spendable_outputs(&replica(), request).map(drop)
}

fn punish(world: &World, of: usize, salt: u8, coins: u32) -> Result<(), Error> {
    (0..coins).try_for_each(|input_index| {
        let request = v1::SignJusticeRequest {
            term: 1,
            channel: Some(world.channels[of].channel.reference()),
            per_commitment_secret: vec![1; 32],
            amount_sat: 1_000,
            htlc: None,
            transaction: serialize(&invented(world, salt, coins)),
            input_index,
        };
        world.signer().sign_justice(&replica(), request).map(drop)
    })
}

#[test]
fn he_floods_the_guard_with_sweeps() {
    let mut world = bounded();
    let of = world.channel(BTC, 0);
    set_quota(&mut world, 13);
    let refused = (0..=255).find(|salt| sweep(&world, *salt, 2).is_err()).unwrap();
    world.restart();
    is_full(sweep(&world, refused, 2));
    sweep(&world, 0, 2).unwrap();
    punish(&world, of, refused, 2).unwrap();
    is_full(sweep(&world, 0, 500));
    set_quota(&mut world, 1280);
    sweep(&world, 0, 500).unwrap();
}

#[test]
fn he_aims_his_probes_at_one_record() {
    let mut world = bounded();
    set_quota(&mut world, 5);
    let bucket = |secret: &[u8]| Purpose::payment(&Bytes(sha256::Hash::hash(secret).to_byte_array())).bucket();
    let aim = bucket(&[1; 32]);
    let mut secrets = (0..u64::MAX).map(|count| count.to_be_bytes().repeat(8)).filter(|secret| bucket(secret) == aim);
    let mut probe = |world: &World| {
        let request = v1::ApproveRequest { term: 1, what: secrets.next().map(What::Probe), ..Default::default() };
        world.signer().approve(&replica(), request).map(drop)
    };
    probe(&world).unwrap();
    is_full(probe(&world).and_then(|()| probe(&world)));
    assert_eq!(used_percent(&world), 100);
    world.order_payment(1, 1_000).unwrap();
    world.approve(1, 1_000, None).unwrap();
    world.release(1).unwrap();
    world.move_clock(72);
    probe(&world).unwrap();
}

#[test]
fn p9_an_unpaid_invoice_makes_way_for_a_new_one_and_keeps_its_amount() {
    let note = |payment: u8| Tally::unpaid(&Bytes(sha256::Hash::hash(&[payment; 32]).to_byte_array())).key();
    let neighbour = |of: u8| (1..of).find(|other| note(*other).bucket() == note(of).bucket());
    let (first, second) = (1..200).find_map(|payment| Some((payment, neighbour(payment)?))).unwrap();
    let mut world = bounded();
    let of = world.channel(0, BTC);
    // Each record has room for one unpaid invoice, and for three notes that can wait.
    set_quota(&mut world, 7);
    world.invoice_for(first, Some(5_000)).unwrap();
    assert_eq!(used_percent(&world), 100);
    world.invoice_for(second, Some(5_000)).unwrap();
    world.move_clock(365 * 24);
    // The first receipt reads the archive, and the second must not take that for the answer to its own question.
    for (payment, sat, receipt_sat) in [(second, 5_000, 5_000), (first, 4_000, 0)] {
        world.agree(of, |terms| terms.incoming(payment, sat)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
        assert_eq!(world.receipt_sat(payment), receipt_sat);
    }
}

#[test]
fn he_floods_the_guard_with_channels_and_failed_htlcs() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    set_quota(&mut world, 1);
    is_full((0..50).try_for_each(|_| world.register(world.next_channel(false, true, 0, BTC)).map(drop)));
    assert_eq!(world.channels.len(), 40);
    world.agree(payer, |terms| terms.incoming(0, 5_000)).unwrap();
    assert!(may_forward(&world, [payer, payee], 0, 5_000));
    let add =
        |world: &mut World| world.agree(payer, |terms| (1..=225).fold(terms, |terms, id| terms.incoming(id, 5_000)));
    add(&mut world).unwrap();
    assert!(!may_forward(&world, [payer, payee], 1, 5_000));
    world.agree(payer, |terms| (1..=225).fold(terms, |terms, id| terms.fails(id))).unwrap();
    world.restart();
    is_full(add(&mut world));
    // 40 channels and 225 revoked HTLCs.
    set_quota(&mut world, 2);
    world.move_clock(24 * 365);
    assert_eq!(used_percent(&world), 57);
}

#[test]
fn a_full_guard_still_defends() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC / 10)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC / 10)).unwrap();
    // No room for any note, and then none for channels either.
    set_quota(&mut world, 1);
    is_full(world.invoice(2));
    is_full(world.spend_coin(1_000, 0));
    is_full(punish(&world, payer, 1, 2));
    set_quota(&mut world, 0);
    punish(&world, payer, 1, 1).unwrap();
    sweep(&world, 2, 1).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    let mut history = vec![];
    world.defend(&Peers { closes: vec![None; 2], claims: Claims::Never }, &mut history);
    assert_eq!(world.lost_sat(), 0, "{history:#?}");
}

#[test]
fn he_floods_one_record_with_tiny_grants() {
    let mut world = bounded();
    set_quota(&mut world, 5);
    let approve = |last: u8| {
        let mut payment_hash = super::script::hash_of(1);
        payment_hash[31] ^= last;
        let what = Some(What::Payment(v1::Payment { payment_hash, amount_msat: 1 }));
        world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).map(drop)
    };
    (1..=5).try_for_each(approve).unwrap();
    is_full(approve(6));
    world.order_payment(1, 1_000).unwrap();
    world.approve(1, 1_000, None).unwrap();
}
