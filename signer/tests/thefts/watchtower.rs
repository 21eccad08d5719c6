//! The thief acts while the signers defend a channel alone.

use bitcoin::{Amount, OutPoint, ScriptBuf, Sequence, TxIn, TxOut, Witness};
use lightning::ln::chan_utils::{build_keyed_anchor_input_witness, get_keyed_anchor_redeemscript};

use super::{
    bound::{BOUND, BTC, bounded, often, set_bound, set_whole_bound},
    chain::spend,
    channel::DELAY,
    script::{IN, OUT},
    world::{Claims, Live, OURS, Peers, THEIRS, World},
};

/// The forward that he wants.
const SAT: u64 = BOUND * 2 / 3;

/// The signer never signs a revoked commitment, so the channel would stay open until the cover has expired.
#[test]
fn he_revokes_each_commitment_that_the_watchtower_is_about_to_publish() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    let revoke = |world: &mut World| drop(world.update(payer, OURS, |terms| terms));
    let mut history = vec![];
    world.defend_against(&Peers { closes: vec![None; 2], claims: Claims::Never }, Some(&revoke), &mut history);
    assert_eq!(world.lost_sat(), 0, "{history:#?}");
}

/// Anybody can spend an anchor after 16 blocks. He pays it to the script of our balance, with a txid that sorts first.
#[test]
fn he_hides_our_balance_behind_a_coin_that_is_not_worth_a_sweep() {
    let mut world = bounded();
    let of = world.channel(BTC, 0);
    let closing = world.publishable(of, THEIRS, 0).unwrap();
    world.mine(vec![closing.clone()]);
    world.ignore_alarms(16);
    let script = get_keyed_anchor_redeemscript(&world.channels[of].channel.ours.holder_pubkeys.funding_pubkey);
    let (vout, anchor) = (0..).zip(&closing.output).find(|(_, of)| of.script_pubkey == script.to_p2wsh()).unwrap();
    let balance = closing.output.iter().find(|output| output.value.to_sat() == BTC).unwrap();
    let (txid, witness) = (closing.compute_txid(), Witness::from_slice(&[vec![], script.into_bytes()]));
    let input = TxIn { previous_output: OutPoint::new(txid, vout), sequence: Sequence(16), witness, ..TxIn::default() };
    let mut decoy = spend(input, vec![TxOut { value: anchor.value, ..balance.clone() }]);
    while decoy.compute_txid() > txid {
        decoy.version.0 += 1;
    }
    world.mine(vec![decoy]);
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!(world.lost_sat(), 0);
}

/// The child would confirm the peer's commitment in the next block. He pays nothing if the watchtower replaces both.
#[test]
fn he_baits_the_watchtower_into_outbidding_a_huge_fee() {
    let (mut world, payer) = with_paid_forward();
    let op_true = ScriptBuf::from_bytes(vec![0x51]);
    let coin = send(&mut world, op_true.to_p2wsh(), &[SAT * 2 / 5]);
    let closing = world.publishable(payer, THEIRS, 1).unwrap();
    let channel = &world.channels[payer].channel;
    let key = &channel.theirs.holder_pubkeys.funding_pubkey;
    let script = get_keyed_anchor_redeemscript(key);
    let (vout, _) = (0..).zip(&closing.output).find(|(_, of)| of.script_pubkey == script.to_p2wsh()).unwrap();
    let mut child = spend(input(OutPoint::new(closing.compute_txid(), vout)), vec![]);
    child.input.push(TxIn { witness: Witness::from_slice(&[op_true.into_bytes()]), ..input(coin) });
    let signature = channel.peer.sign_anchor(&channel.theirs, &child, 0).unwrap();
    child.input[0].witness = build_keyed_anchor_input_witness(key, &signature);
    let mut live = watched(world);
    live.wait_until(IN - 30);
    live.broadcast(closing);
    live.broadcast(child);
    assert_cover_is_claimed(live);
}

/// Miners ignore his huge transaction. The watchtower outbids it only within its share of the bound.
#[test]
fn he_has_the_watchtower_outbid_a_pin_beside_the_bound() {
    for (fee_sat, has_room) in [(1_000_000, true), (1_500_000, false)] {
        let (mut world, payer) = with_paid_forward();
        set_whole_bound(&mut world, BOUND);
        let closing = world.publishable(payer, THEIRS, 1).unwrap();
        let (vout, _) = (0..).zip(&closing.output).find(|(_, of)| of.value.to_sat() == SAT).unwrap();
        let htlc = OutPoint::new(closing.compute_txid(), vout);
        world.mine(vec![closing]);
        world.ignore_alarms(IN - 9 - world.height());
        let script_pubkey = ScriptBuf::from_bytes(vec![0; fee_sat as usize / 80]);
        let mut live = watched(world);
        live.set_market(100);
        live.broadcast(spend(input(htlc), vec![TxOut { value: Amount::from_sat(SAT - fee_sat), script_pubkey }]));
        live.wait_until(IN);
        assert_eq!(live.log.iter().any(|line| line.contains("): published")), has_room, "{:?}", live.log);
    }
}

/// The watchtower must split its only real coin, or it makes one claim in each block.
#[test]
fn he_starves_the_watchtower_with_dust_in_its_reserve() {
    let (mut world, _) = with_paid_forward();
    add_decoys(&mut world);
    let reserve = world.keys.reserve().script().to_owned();
    send(&mut world, reserve, &[1000; 70]);
    assert_cover_is_claimed(watched(world));
}

/// They are cheap to replace, but bring no coin of the reserve for that.
#[test]
fn he_starves_the_watchtower_with_claims_that_pay_too_little() {
    let (mut world, payer) = with_paid_forward();
    let decoys = add_decoys(&mut world);
    let mut live = watched(world);
    for height in [OUT - 14, OUT - 7, OUT] {
        live.wait_until(height);
        for claim in decoys.iter().flat_map(|of| live.world.signed_claims(*of, |_| false)) {
            live.broadcast(claim.unwrap());
        }
    }
    live.mine(vec![live.world.publishable(payer, OURS, 1).unwrap()]);
    live.broadcast(live.world.signed_claims(payer, |_| true).remove(0).unwrap());
    assert_cover_is_claimed(live);
}

/// Peers open channels beyond the bound, and show a preimage in each just before its HTLC expires. The watchtower pays for
/// the closes, and they take their HTLCs back.
#[test]
fn he_baits_the_watchtower_into_closing_channels_that_the_bound_has_no_room_for() {
    const SMALL_BOUND: u64 = 5_000_000;
    for confirmations in [1, 3] {
        let mut world = bounded();
        set_whole_bound(&mut world, SMALL_BOUND);
        let reserve = world.keys.reserve().script().to_owned();
        send(&mut world, reserve, &[BTC / 20; 20]);
        let expiry = world.height() + 40;
        let baits = [(); 20].map(|()| world.register(world.next_channel(false, true, 0, BTC)).unwrap());
        for of in baits {
            world.agree(of, |terms| terms).unwrap();
            world.agree(of, often(40, |terms| terms.incoming(1, 100_000).until(expiry))).unwrap();
            world.agree(of, |terms| terms.proving(1)).unwrap();
        }
        world.ignore_alarms(38 - confirmations);
        world.mine(baits.map(|of| world.channels[of].channel.funding.clone()).to_vec());
        (1..confirmations).for_each(|_| world.ignore_alarms(1));
        let mut live = watched(world);
        live.evicts_claims = true;
        live.wait_until(expiry + 3);
        assert!(baits.iter().any(|of| live.world.closed(*of).is_some()), "it tries while the bound has room");
        // A split needs no budget. It makes a coin for each claim: 31 vB, and at worst an input of 68 vB.
        let splits_sat = fees_of_splits_sat(&live.world);
        let claims = 40 * baits.iter().filter(|of| live.world.closed(**of).is_some()).count() as u64;
        assert!(splits_sat <= claims * 99 * 100, "splits for {claims} claims cost {splits_sat}sat");
        let paid_sat = BTC - live.reserve_sat() - splits_sat;
        assert!(paid_sat <= SMALL_BOUND / 20, "the reserve has paid {paid_sat}sat for closes");
    }
}

/// Adds up the fees of the confirmed transactions that spend only the reserve.
fn fees_of_splits_sat(world: &World) -> u64 {
    let reserve_value = |input: &TxIn| {
        let coin = world.output(input.previous_output)?;
        (*coin.script_pubkey == *world.keys.reserve().script()).then_some(coin.value)
    };
    let fees = world.mined.iter().filter_map(|(_, mined)| {
        let spent = mined.input.iter().map(reserve_value).sum::<Option<Amount>>()?;
        Some(spent - mined.output.iter().map(|output| output.value).sum::<Amount>())
    });
    fees.sum::<Amount>().to_sat()
}

/// His second-level transaction would only move the output, and the watchtower would take it from there.
#[test]
fn he_baits_the_watchtower_into_outbidding_a_pin_on_a_revoked_htlc() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    world.agree(of, |terms| terms.incoming(1, BTC / 2)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    set_bound(&mut world, 1_000_000);
    let closing = world.publishable(of, THEIRS, 1).unwrap();
    let (vout, _) = (0..).zip(&closing.output).find(|(_, of)| of.value.to_sat() == BTC / 2).unwrap();
    let htlc = OutPoint::new(closing.compute_txid(), vout);
    world.mine(vec![closing]);
    let (deadline, fee_sat) = (world.height() + u32::from(DELAY), 5_000_000);
    let mut live = watched(world);
    live.set_market(100);
    let script_pubkey = ScriptBuf::from_bytes(vec![0; fee_sat as usize / 80]);
    live.broadcast(spend(input(htlc), vec![TxOut { value: Amount::from_sat(BTC / 2 - fee_sat), script_pubkey }]));
    live.wait_until(deadline + 1);
    assert!(live.log.iter().any(|line| line.contains("more than the daily loss limit has room for")), "{:?}", live.log);
    assert_eq!(live.world.unspent_htlcs(of).len(), 1);
}

/// The reserve has one coin. Returns the channel with the forward's cover.
pub fn with_paid_forward() -> (World, usize) {
    let mut world = bounded();
    let reserve = world.keys.reserve().script().to_owned();
    send(&mut world, reserve, &[BTC]);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    (world, payer)
}

/// Closed channels with small forwards. Their timeouts are urgent, and each needs a transaction of its own.
fn add_decoys(world: &mut World) -> [usize; 3] {
    set_bound(world, 2 * BOUND);
    let (payer, payees) = (world.channel(0, BTC), [(); 3].map(|()| world.channel(BTC, 0)));
    world.agree(payer, |terms| terms.incoming(2, 66 * 50_000)).unwrap();
    for of in payees {
        world.agree(of, |terms| (0..22).fold(terms, |terms, i| terms.outgoing(2, 50_000).until(OUT - i))).unwrap();
    }
    for of in payees {
        world.publish(of, OURS, 1).unwrap();
    }
    payees
}

/// Confirms coins from outside, and returns the first.
fn send(world: &mut World, to: ScriptBuf, sats: &[u64]) -> OutPoint {
    let coins = sats.iter().map(|sat| TxOut { value: Amount::from_sat(*sat), script_pubkey: to.clone() });
    let sent = spend(input(OutPoint { vout: world.height(), ..OutPoint::null() }), coins.collect());
    let first = OutPoint::new(sent.compute_txid(), 0);
    world.mine(vec![sent]);
    first
}

fn input(previous_output: OutPoint) -> TxIn {
    TxIn { previous_output, ..TxIn::default() }
}

pub fn watched(world: World) -> Live {
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(20);
    live
}

pub fn assert_cover_is_claimed(mut live: Live) {
    live.wait_until(IN);
    let mut inputs = live.world.mined.iter().flat_map(|(_, of)| &of.input);
    let is_claimed = inputs.any(|input| input.witness.iter().any(|element| element == [1_u8; 32]));
    assert!(is_claimed, "the cover has expired: {:?}", live.log.last());
    assert!(live.reserve_sat() + BOUND > BTC, "the reserve has {}sat left", live.reserve_sat());
}
