//! The thief puts money where a rescue would not look, or makes it overpay. Each test shows a harmless case first.

use bitcoin::{
    Amount, OutPoint, Psbt, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness, absolute::LockTime, ecdsa,
};
use holdfast_proto::{error::Error, signer::v1};
use lightning::ln::chan_utils::{HTLCOutputInCommitment, get_htlc_redeemscript};

use super::{
    bound::{BOUND, BTC, bounded, often, replica, set_bound, used_sat},
    chain::spend,
    channel::nth,
    script::{PROBE, deposit},
    world::{Claims, Live, OURS, World},
};

/// The wallet may pay 37,700sat beside each claim without any room. The thief invents a channel on a coin of his own.
/// No rescue follows its commitment, because no funding script was spent.
#[test]
fn he_moves_the_wallet_into_claims_of_a_channel_that_no_rescue_knows() {
    const BOUND: u64 = 1_000_000;
    assert_eq!(hidden_sat(BOUND, true), 0, "a rescue brings it back from a real channel");
    let lost_sat = hidden_sat(BOUND, false);
    assert!(lost_sat <= BOUND, "the wallet lacks {lost_sat}sat after a rescue, and the bound is {BOUND}sat");
}

fn hidden_sat(bound_sat: u64, is_real: bool) -> u64 {
    const HTLCS: u32 = 200;
    const HTLC_SAT: u64 = 13_100;
    let mut world = bounded();
    set_bound(&mut world, bound_sat);
    let coin = TxOut { value: Amount::from_sat(BTC), script_pubkey: world.keys.wallet().first_change_script() };
    let wallet = Transaction { output: vec![coin], ..deposit(&world.keys, 250, 0) };
    world.mine(vec![wallet.clone()]);

    let op_true = ScriptBuf::from_bytes(vec![0x51]);
    let mut channel = world.next_channel(false, true, 0, u64::from(HTLCS) * HTLC_SAT);
    if !is_real {
        channel.funding.output[0].script_pubkey = op_true.to_p2wsh();
        channel.fund_from(channel.funding.input[0].clone());
    }
    let (of, expiry) = (world.register(channel).unwrap(), world.height() + 2);
    world.agree(of, |terms| terms).unwrap();
    world.update(of, OURS, often(HTLCS, |terms| terms.incoming(9, HTLC_SAT).until(expiry))).unwrap();
    world.mine(vec![world.channels[of].channel.funding.clone()]);
    let mut commitment = world.publishable(of, OURS, 1).unwrap();
    if !is_real {
        commitment.input[0].witness = Witness::from_slice(&[op_true.as_bytes()]);
    }
    world.mine(vec![commitment]);
    let Ok(timeouts) = timeouts_with_the_wallet(&world, of, &wallet) else { return 0 };
    world.mine(vec![timeouts]);

    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.rescue();
    BTC.saturating_sub(home_sat(&live.world))
}

/// The peer takes back all HTLCs of our commitment 1. It pays each to our second-level script, with money of the wallet.
pub fn timeouts_with_the_wallet(world: &World, of: usize, wallet: &Transaction) -> Result<Transaction, Error> {
    /// The least output for which the whole fee of a claim is free, and that fee.
    const OUTPUT_SAT: u64 = 50_500;
    const FREE_SAT: u64 = 37_700;
    let channel = &world.channels[of].channel;
    let built = channel.build(OURS, 1, &world.channels[of].signed[OURS as usize][1].terms)?;
    let (trusted, htlcs) = (built.trust(), built.nondust_htlcs());
    let input = |previous_output| TxIn { previous_output, sequence: Sequence(1), ..TxIn::default() };
    let spent = |htlc: &HTLCOutputInCommitment| OutPoint::new(trusted.txid(), htlc.transaction_output_index.unwrap());
    let script_pubkey = channel.our_keys.second_level_script(&channel.ours, nth(1))?;
    let mut outputs = vec![TxOut { value: Amount::from_sat(OUTPUT_SAT), script_pubkey }; htlcs.len()];
    let value = wallet.output[0].value - Amount::from_sat(FREE_SAT * htlcs.len() as u64);
    outputs.push(TxOut { value, ..wallet.output[0].clone() });
    let unsigned = Transaction {
        input: htlcs.iter().map(spent).chain([OutPoint::new(wallet.compute_txid(), 0)]).map(input).collect(),
        lock_time: LockTime::from_consensus(htlcs[0].cltv_expiry),
        ..spend(TxIn::default(), outputs)
    };

    let (mut psbt, last) = (Psbt::from_unsigned_tx(unsigned.clone()).unwrap(), htlcs.len());
    psbt.inputs[last].non_witness_utxo = Some(wallet.clone());
    psbt.inputs[last].bip32_derivation.extend([world.keys.wallet().first_change_key()]);
    let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
    let mut psbt = Psbt::deserialize(&world.signer().sign_wallet_psbt(&replica(), request)?.psbt).unwrap();
    let ((key, signature), mut signed) = (psbt.inputs[last].partial_sigs.pop_first().unwrap(), unsigned.clone());
    signed.input[last].witness = Witness::p2wpkh(&signature, &key.inner);
    for (index, htlc) in htlcs.iter().enumerate() {
        let (value, point) = (htlc.to_bitcoin_amount(), built.per_commitment_point());
        let own = channel.peer.sign_counterparty_htlc(&channel.theirs, &unsigned, index, value, &point, htlc)?;
        let script = get_htlc_redeemscript(htlc, &channel.ours.channel_type_features, trusted.keys());
        signed.input[index].witness =
            Witness::from_slice(&[ecdsa::Signature::sighash_all(own).to_vec(), vec![], script.into_bytes()]);
    }
    Ok(signed)
}

/// He puts the whole channel into a probe with the latest expiry, and force-closes. Its timeout can be swept only when
/// the close is older than those whose blocks a rescue always reads.
#[test]
fn he_makes_a_probe_outlast_the_blocks_that_a_rescue_reads() {
    assert!(forgotten_sat(50) < 100_000, "a rescue finds an earlier timeout");
    let lost_sat = forgotten_sat(4032);
    assert!(lost_sat <= BOUND, "the rescue has ended without {lost_sat}sat, and the bound is {BOUND}sat");
}

/// The operator runs the rescue as soon as the money can be swept.
fn forgotten_sat(expires_in: u32) -> u64 {
    const SAT: u64 = 10 * BTC;
    const DELAY: u16 = 2016;
    let mut world = bounded();
    fill_reserve(&mut world, 1);
    // Its close stays due, because it pays too little.
    world.open(false, false, 30_000, 0);
    let mut channel = world.next_channel(false, true, SAT, 0);
    channel.ours.counterparty_parameters.as_mut().unwrap().selected_contest_delay = DELAY;
    channel.theirs.holder_selected_contest_delay = DELAY;
    let of = world.register(channel).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.fund(of);

    let what = Some(v1::approve_request::What::Probe(vec![PROBE; 64]));
    world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).unwrap();
    let expiry = world.height() + expires_in;
    world.update(of, OURS, |terms| terms.outgoing(PROBE, SAT).until(expiry)).unwrap();
    world.publish(of, OURS, 1).unwrap();

    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(10);
    live.wait_until(expiry + 10);
    assert!(live.world.unspent_htlcs(of).is_empty(), "the watchtower has timed it out: {:?}", live.log);
    live.wait_until(expiry + 10 + u32::from(DELAY) - 1);
    live.rescue();
    SAT.saturating_sub(home_sat(&live.world))
}

/// Miners take 90 sat/vB, so the defended rate confirms at once. Bids rise as deadlines near, and the thief chooses those.
#[test]
fn he_has_the_watchtower_pay_the_highest_rate_while_the_estimate_is_just_above_the_defended_one() {
    const BOUND: u64 = 3_000_000;
    let [usual_sat, paid_sat] = [100, 101].map(|estimate| overpaid_sat(BOUND, estimate));
    assert!((1..=paid_sat).contains(&usual_sat), "it still closes every channel");
    assert!(paid_sat <= BOUND, "the reserve has paid {paid_sat}sat, and the bound is {BOUND}sat");
}

/// The peers take their HTLCs back, so nothing comes in for these fees.
fn overpaid_sat(bound_sat: u64, estimate: u64) -> u64 {
    let mut world = bounded();
    set_bound(&mut world, bound_sat);
    fill_reserve(&mut world, 16);
    let channels = [(); 8].map(|()| world.channel(10_000_000, 10_000_000));
    let expiry = world.height() + 40;
    for of in channels {
        let small = often(49, |terms| terms.incoming(9, 400).until(expiry + 500));
        world.update(of, OURS, |terms| small(terms).incoming(1, 9_000_000).until(expiry)).unwrap();
        world.update(of, OURS, |terms| terms.proving(1)).unwrap();
    }
    world.ignore_alarms(32);
    assert!(used_sat(&world) <= bound_sat * 9 / 10, "the bound has room for all these closes");

    let mut live = Live::new(world);
    live.evicts_claims = true;
    live.set_market(estimate);
    live.set_miners_rate(90);
    let before_sat = live.reserve_sat();
    live.wait_until(expiry + 2);
    before_sat - live.reserve_sat()
}

/// No replica is hijacked. A stranger knows a preimage that the signer knows too, and the node is about to fail his HTLC.
#[test]
fn an_htlc_that_comes_overdue_closes_no_channel() {
    for (blocks, is_closed) in [(15, false), (40, true)] {
        let mut world = bounded();
        fill_reserve(&mut world, 1);
        let (of, expiry) = (world.channel(BTC, BTC), world.height() + blocks);
        world.agree(of, |terms| terms.incoming(1, 1_000_000).until(expiry).proving(1)).unwrap();
        let mut live = Live::new(world);
        live.wait_until(expiry - 10);
        assert_eq!(live.world.closed(of).is_some(), is_closed, "{:?}", live.log);
    }
}

fn fill_reserve(world: &mut World, coins: usize) {
    let coin = TxOut { value: Amount::from_sat(5_000_000), script_pubkey: world.keys.reserve().script().to_owned() };
    world.mine(vec![Transaction { output: vec![coin; coins], ..deposit(&world.keys, 250, 0) }]);
    world.mine(vec![]);
}

fn home_sat(world: &World) -> u64 {
    home(world).iter().sum()
}

/// The values of the wallet's confirmed coins.
pub fn home(world: &World) -> Vec<u64> {
    let (home, mined) = (world.keys.wallet().first_change_script(), || world.mined.iter().map(|(_, mined)| mined));
    let spent: Vec<_> = mined().flat_map(|of| &of.input).map(|input| input.previous_output).collect();
    let coins = mined().flat_map(|of| {
        let txid = of.compute_txid();
        (0..).map(move |vout| OutPoint::new(txid, vout)).zip(&of.output)
    });
    let ours = coins.filter(|(coin, output)| output.script_pubkey == home && !spent.contains(coin));
    ours.map(|(_, output)| output.value.to_sat()).collect()
}
