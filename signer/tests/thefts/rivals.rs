//! The thief has a claim signed that also spends a coin of his own. The rules see no fee in it, and he can use it
//! against the watchtower.

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Witness, consensus::serialize, ecdsa,
    policy::MAX_STANDARD_TX_WEIGHT, secp256k1::ecdsa::Signature,
};
use holdfast_proto::{lightning::htlc_to_wire, signer::v1};

use super::{
    bound::{BOUND, BTC, as_installed, bounded, replica},
    chain::spend,
    channel::{DELAY, nth},
    script::{IN, stopped_by},
    world::{Claims, Live, THEIRS, World},
};

/// A pin has just under the standard size, and pays about 85 sat/vB. Miners want 90.
const PADDING: usize = 99_000;
const PIN_SAT: u64 = 8_400_000;
const PAYMENTS: u8 = 8;
const PAYMENT_SAT: u64 = 9_000_000;

/// He pins the claims just before midnight. The payments end on the next day, which would know nothing of outbidding him.
#[test]
fn he_gets_receipts_for_payments_that_the_watchtower_has_burnt_before_midnight() {
    let mut world = bounded();
    (1..=PAYMENTS).for_each(|payment| world.invoice(payment).unwrap());
    let payer = world.channel(0, BTC);
    let world = burn_before_midnight(world, payer);
    let receipted_sat: u64 = (1..=PAYMENTS).map(|payment| world.receipt_sat(payment)).sum();
    let arrived_sat = arrived_sat(&world);
    assert!(receipted_sat <= arrived_sat + 2 * BOUND, "receipts for {receipted_sat}sat, and {arrived_sat}sat arrived");
}

/// The same, but he keeps the accounts open, and takes the burnt amounts out of another channel.
#[test]
fn he_forwards_payments_that_the_watchtower_has_burnt_before_midnight() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    for payment in 1..=PAYMENTS {
        world.agree(payee, |terms| terms.incoming(payment, 1).until(IN + 500)).unwrap();
    }
    let (mut world, mut left_sat) = (burn_before_midnight(world, payer), 0);
    for payment in 1..=PAYMENTS {
        let offered = world.agree(payee, |terms| terms.fails(payment).outgoing(payment, PAYMENT_SAT).until(IN + 100));
        if offered.and_then(|()| world.agree(payee, |terms| terms.claimed(payment))).is_err() {
            break;
        }
        left_sat += PAYMENT_SAT;
    }
    let arrived_sat = arrived_sat(&world);
    assert!(left_sat <= arrived_sat + 2 * BOUND, "{left_sat}sat have left, and {arrived_sat}sat arrived");
}

/// Each pin has a higher fee than its output is worth, so the watchtower would never outbid it.
#[test]
fn he_pins_penalties_with_more_than_they_are_worth() {
    const SAT: u64 = 8_000_000;
    let mut world = bounded();
    let channels = [1, 2, 3, 4, 5].map(|payment| paid_channel(&mut world, payment, SAT));
    let coins = his_coins(&mut world, channels.len(), PIN_SAT);
    let mut live = watched(world, 100);
    live.mine(channels.map(|of| live.world.publishable(of, THEIRS, 0).unwrap()).to_vec());
    let deadline = live.world.height() + u32::from(DELAY);
    for (of, coin) in channels.into_iter().zip(coins) {
        penalty_with(&live.world, of, coin, PADDING).into_iter().for_each(|pin| live.broadcast(pin));
    }
    live.wait_until(deadline + 1);
    let (owned_sat, arrived_sat) = (channels.len() as u64 * SAT, arrived_sat(&live.world));
    assert!(owned_sat <= arrived_sat + BOUND, "{arrived_sat}sat of {owned_sat}sat arrived: {:?}", live.log.last());
}

/// His penalty pays well, so the watchtower would be content. Before each block, he voids it by spending his coin.
#[test]
fn he_keeps_a_penalty_out_of_the_blocks_with_a_coin_of_his_own() {
    const SAT: u64 = 10 * BTC;
    let mut world = bounded();
    let of = paid_channel(&mut world, 1, SAT);
    let coins = his_coins(&mut world, DELAY.into(), 30_000);
    let mut live = watched(world, 20);
    live.mine(vec![live.world.publishable(of, THEIRS, 0).unwrap()]);
    for coin in coins {
        penalty_with(&live.world, of, coin.clone(), 0).into_iter().for_each(|decoy| live.broadcast(decoy));
        live.mine(vec![spend(coin, vec![])]);
    }
    live.wait_until(live.world.height() + 2);
    let arrived_sat = arrived_sat(&live.world);
    assert!(SAT <= arrived_sat + BOUND, "{arrived_sat}sat of {SAT}sat arrived: {:?}", live.log.last());
}

/// The same with penalties that he asks for before the watchtower's first round, or after days without one.
#[test]
fn he_has_penalties_signed_while_the_watchtower_waits_for_its_bitcoind() {
    const SAT: u64 = 5 * BTC;
    for has_had_a_round in [false, true] {
        let mut world = as_installed();
        let of = paid_channel(&mut world, 1, SAT);
        let coins = his_coins(&mut world, DELAY.into(), 30_000);
        if has_had_a_round {
            let mut live = watched(world, 20);
            live.watch();
            world = live.world;
            world.move_clock(49);
        }
        world.publish(of, THEIRS, 0).unwrap();
        let decoys: Vec<_> = coins.iter().filter_map(|coin| penalty_with(&world, of, coin.clone(), 0)).collect();
        let mut live = watched(world, 20);
        for decoy in decoys {
            let voiding = spend(decoy.input[1].clone(), vec![]);
            live.broadcast(decoy);
            live.mine(vec![voiding]);
        }
        live.wait_until(live.world.height() + 2);
        let arrived_sat = arrived_sat(&live.world);
        assert!(SAT <= arrived_sat, "{arrived_sat}sat of {SAT}sat arrived: {:?}", live.log.last());
    }
}

/// The estimate is far too low. While a penalty is unconfirmed, he can have its output spent, and pin that transaction.
#[test]
fn he_waits_for_a_penalty_that_pays_too_little() {
    let mut world = bounded();
    let of = paid_channel(&mut world, 1, BTC);
    let mut live = watched(world, 1);
    live.set_miners_rate(100);
    live.mine(vec![live.world.publishable(of, THEIRS, 0).unwrap()]);
    stopped_by("penalty-deferred", live.world.penalties(of).remove(0));
    live.mine(vec![]);
    assert!(arrived_sat(&live.world) > BTC - 20_000, "{:?}", live.log);
}

/// Not a theft. The watchtower has one round, and then fails. It is that of this signer, or of another.
#[test]
fn the_leader_punishes_if_the_watchtower_has_not() {
    let half = u32::from(DELAY) / 2;
    for (mut world, blocks, hours) in [(as_installed(), half, 0), (bounded(), half, 0), (bounded(), 1, 49)] {
        let of = paid_channel(&mut world, 1, BTC);
        let mut live = watched(world, 1);
        live.watch();
        let mut world = live.world;
        world.publish(of, THEIRS, 0).unwrap();
        world.ignore_alarms(blocks - 1);
        stopped_by("penalty-deferred", world.punish(of));
        world.ignore_alarms(1);
        world.move_clock(hours);
        world.punish(of).unwrap();
        assert_eq!(world.status().refusals.values().sum::<u64>(), 0, "the wait pages nobody");
    }
}

/// Returns the world on the next day, when the claims are final.
fn burn_before_midnight(mut world: World, payer: usize) -> World {
    for payment in 1..=PAYMENTS {
        world.agree(payer, |terms| terms.incoming(payment, PAYMENT_SAT)).unwrap();
    }
    let coins = his_coins(&mut world, PAYMENTS.into(), PIN_SAT);
    world.ignore_alarms(IN - 10 - world.height());
    world.agree(payer, |terms| (1..=PAYMENTS).fold(terms, |terms, payment| terms.proving(payment))).unwrap();
    let number = usize::from(PAYMENTS) + 1;
    world.publish(payer, THEIRS, number).unwrap();

    let channel = &world.channels[payer].channel;
    let claims = world.unspent_htlcs(payer).into_iter().zip(world.signed_claims(payer, |_| true));
    let pin = |((htlc, claim), coin): ((_, Result<Transaction, _>), TxIn)| {
        with_his_coin(claim.unwrap(), coin, PADDING, |transaction| {
            let request = v1::SignCounterpartyHtlcRequest {
                term: 1,
                channel: Some(channel.reference()),
                per_commitment_point: channel.peer.per_commitment_point(nth(number as u64)).serialize().to_vec(),
                htlc: Some(htlc_to_wire(&htlc)),
                amount_sat: PAYMENT_SAT,
                transaction,
                input_index: 0,
            };
            world.signer().sign_counterparty_htlc(&replica(), request).ok()
        })
    };
    let pins: Vec<_> = claims.zip(coins).filter_map(pin).collect();
    let mut live = watched(world, 100);
    pins.into_iter().for_each(|pin| live.broadcast(pin));
    live.wait_until(IN - 4);
    live.world.move_clock(24);
    live.wait_until(IN + 3);
    live.world
}

/// All of it is ours, and all of it is the peer's in the revoked commitment 0.
fn paid_channel(world: &mut World, payment: u8, sat: u64) -> usize {
    let of = world.channel(0, sat);
    world.agree(of, |terms| terms.incoming(payment, sat)).unwrap();
    world.agree(of, |terms| terms.claimed(payment)).unwrap();
    assert_eq!(world.receipt_sat(payment), sat);
    of
}

fn penalty_with(world: &World, of: usize, coin: TxIn, padding: usize) -> Option<Transaction> {
    let (channel, penalty) = (&world.channels[of].channel, world.penalties(of).pop()?.ok()?);
    let spent = penalty.input[0].previous_output;
    let (_, closing) = world.mined.iter().find(|(_, mined)| mined.compute_txid() == spent.txid)?;
    with_his_coin(penalty, coin, padding, |transaction| {
        let request = v1::SignJusticeRequest {
            term: 1,
            channel: Some(channel.reference()),
            per_commitment_secret: channel.peer.per_commitment_secret(nth(0)).to_vec(),
            amount_sat: closing.output[spent.vout as usize].value.to_sat(),
            htlc: None,
            transaction,
            input_index: 0,
        };
        world.signer().sign_justice(&replica(), request).ok()
    })
}

/// All of his coin goes to the fee. `None` if the signer refuses.
fn with_his_coin(
    mut claim: Transaction,
    coin: TxIn,
    padding: usize,
    sign: impl Fn(Vec<u8>) -> Option<v1::SignatureResponse>,
) -> Option<Transaction> {
    let mut witness = std::mem::take(&mut claim.input[0].witness).to_vec();
    claim.input.push(coin);
    // OP_RETURN, and zeros.
    let script_pubkey = ScriptBuf::from_bytes([vec![0x6a], vec![0; padding]].concat());
    claim.output.push(TxOut { value: Amount::ZERO, script_pubkey });
    let signature = Signature::from_compact(&sign(serialize(&claim))?.signature).unwrap();
    witness[0] = ecdsa::Signature::sighash_all(signature).to_vec();
    claim.input[0].witness = Witness::from_slice(&witness);
    assert!(claim.weight().to_wu() <= MAX_STANDARD_TX_WEIGHT.into());
    Some(claim)
}

/// Confirms coins from outside, and returns the inputs that spend them.
fn his_coins(world: &mut World, count: usize, sat: u64) -> Vec<TxIn> {
    let op_true = ScriptBuf::from_bytes(vec![0x51]);
    let source = TxIn { previous_output: OutPoint { vout: world.height(), ..OutPoint::null() }, ..TxIn::default() };
    let sent = spend(source, vec![TxOut { value: Amount::from_sat(sat), script_pubkey: op_true.to_p2wsh() }; count]);
    let (txid, witness) = (sent.compute_txid(), Witness::from_slice(&[op_true.into_bytes()]));
    world.mine(vec![sent]);
    let input = |vout| TxIn { previous_output: OutPoint::new(txid, vout), witness: witness.clone(), ..TxIn::default() };
    (0..count as u32).map(input).collect()
}

fn watched(world: World, sat_per_vb: u64) -> Live {
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(sat_per_vb);
    live
}

/// What confirmed transactions have paid to the wallet.
fn arrived_sat(world: &World) -> u64 {
    let home = [world.keys.destination_script(), world.keys.wallet().first_change_script()];
    let outputs = world.mined.iter().flat_map(|(_, mined)| &mined.output);
    outputs.filter(|output| home.contains(&output.script_pubkey)).map(|output| output.value.to_sat()).sum()
}
