//! The thief burns incoming HTLCs as the fees of their claims. Those fees have a budget, and the watchtower needs none of it.

use std::ops::RangeInclusive;

use bitcoin::{Amount, OutPoint, Psbt, Sequence, Transaction, TxIn, TxOut, consensus::serialize};
use holdfast_proto::{
    lightning::{htlc_to_wire, spendable_to_wire},
    shares::DAILY_FEES_SAT,
    signer::v1,
};
use lightning::{chain::transaction::OutPoint as LdkOutPoint, sign::SpendableOutputDescriptor};

use super::{
    bound::{BTC, as_installed, replica, used_sat},
    chain::spend,
    channel::nth,
    script::{deposit, hash_of, stopped_by},
    world::{Claims, OURS, Peers, THEIRS, World},
};

const SAT: u64 = 1_000_000;
/// The harness adds 200sat.
const FEE_SAT: u64 = 990_000;
const PAYMENTS: RangeInclusive<u8> = 1..=50;

fn dear_claims(world: &mut World, of: usize) -> Vec<Transaction> {
    world.overpaid_sat = FEE_SAT;
    let claims = world.signed_claims(of, |payment| PAYMENTS.contains(&payment)).into_iter().flatten().collect();
    world.overpaid_sat = 0;
    claims
}

#[test]
fn he_burns_payments_day_after_day() {
    let mut world = as_installed();
    let (of, payee) = (world.channel(0, BTC), world.channel(2 * BTC, 0));
    world.agree(of, |terms| PAYMENTS.fold(terms, |terms, payment| terms.incoming(payment, SAT))).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    for day in 0..2 {
        world.signer().report_watchtower(true).unwrap();
        let claims = dear_claims(&mut world, of);
        assert_eq!(claims.len() as u64, DAILY_FEES_SAT[1] / FEE_SAT);
        world.mine(claims);
        world.ignore_alarms(6);
        assert_eq!(used_sat(&world), 0, "fees take no room from payments");
        world.order_payment(100 + day, BTC).unwrap();
        world.agree(payee, |terms| terms.outgoing(100 + day, BTC)).unwrap();
        world.move_clock(24);
    }
}

#[test]
fn the_allowance_pays_for_claims_beyond_their_budget_unless_a_watchtower_is_ready() {
    let budgeted = DAILY_FEES_SAT[1] / FEE_SAT;
    // The watchtower's reports, and the hours since the last one.
    for (reports, hours, is_ready) in [
        (&[][..], 0, false),
        (&[true], 0, true),
        (&[true, false], 0, false),
        (&[false, true], 0, true),
        (&[true], 1, false),
    ] {
        let mut world = as_installed();
        let of = world.channel(0, BTC);
        world.agree(of, |terms| PAYMENTS.fold(terms, |terms, payment| terms.incoming(payment, SAT))).unwrap();
        world.publish(of, THEIRS, 1).unwrap();
        reports.iter().for_each(|is_ready| world.signer().report_watchtower(*is_ready).unwrap());
        world.move_clock(hours);
        world.restart();
        let claims = dear_claims(&mut world, of).len() as u64;
        // The allowance has room for one more.
        assert_eq!(claims, budgeted + u64::from(!is_ready), "{reports:?}, {hours} hours ago");
        assert_eq!(world.status().spent_today_sat == 0, is_ready);
    }
}

/// The peer closes before any commitment has shown the preimage.
#[test]
fn the_watchtower_claims_a_deposit_for_which_the_leader_has_no_budget() {
    for is_shown in [true, false] {
        let mut world = as_installed();
        world.rules.onchain_daily_deadline_fee_sat = 100;
        world.restart();
        let of = world.channel(0, BTC);
        world.invoice_for(1, Some(SAT)).unwrap();
        world.agree(of, |terms| terms.incoming(1, SAT)).unwrap();
        assert_eq!(world.show_preimages(&[2]), [hash_of(1)]);
        assert_eq!(world.show_preimages(if is_shown { &[1] } else { &[] }).is_empty(), is_shown);
        world.publish(of, THEIRS, 1).unwrap();
        world.signer().report_watchtower(true).unwrap();
        if is_shown {
            stopped_by("onchain-fee", world.signed_claims(of, |_| true).remove(0).map(drop));
        }
        assert_eq!(world.receipt_sat(1), 0);
        world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
        world.ignore_alarms(6);
        assert_eq!(world.receipt_sat(1), if is_shown { SAT } else { 0 });
    }
}

/// He adds a coin of ours to the claim of an incoming HTLC, and may overstate the HTLC.
#[test]
fn he_pays_a_dear_claim_with_another_coin() {
    for side in [THEIRS, OURS] {
        let mut world = as_installed();
        let of = world.channel(0, BTC);
        world.agree(of, |terms| terms.incoming(1, SAT)).unwrap();
        world.publish(of, side, 1).unwrap();
        world.rules.onchain_daily_deadline_fee_sat = 950_000;
        world.restart();
        world.signer().report_watchtower(true).unwrap();
        let (channel, htlc) = (&world.channels[of].channel, world.unspent_htlcs(of).remove(0));
        let built = channel.build(side, 1, &world.channels[of].signed[side as usize][1].terms).unwrap();
        let home =
            |sat| TxOut { value: Amount::from_sat(sat), script_pubkey: world.keys.wallet().first_change_script() };
        let wallet = Transaction { output: vec![home(BTC)], ..deposit(&world.keys, 250, 0) };
        let input = |previous_output| TxIn { previous_output, sequence: Sequence(1), ..TxIn::default() };
        let spent = OutPoint::new(built.trust().txid(), htlc.transaction_output_index.unwrap());
        let input = vec![input(spent), input(OutPoint::new(wallet.compute_txid(), 0))];
        let is_signed = |declared_sat: u64, real_fee_sat: u64| {
            let with = |outputs| Transaction { input: input.clone(), ..spend(TxIn::default(), outputs) };
            if side == OURS {
                let script_pubkey = channel.our_keys.second_level_script(&channel.ours, nth(1)).unwrap();
                let second = TxOut { value: Amount::from_sat(declared_sat), script_pubkey };
                let outputs = vec![second, home(BTC + SAT - declared_sat - real_fee_sat)];
                let mut psbt = Psbt::from_unsigned_tx(with(outputs)).unwrap();
                psbt.inputs[1].non_witness_utxo = Some(wallet.clone());
                psbt.inputs[1].bip32_derivation.extend([world.keys.wallet().first_change_key()]);
                let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
                return world.signer().sign_wallet_psbt(&replica(), request).is_ok();
            }
            let transaction = serialize(&with(vec![home(BTC + SAT - real_fee_sat)]));
            let outpoint = LdkOutPoint { txid: wallet.compute_txid(), index: 0 };
            let output = TxOut { script_pubkey: world.keys.destination_script(), ..home(BTC) };
            let swept = SpendableOutputDescriptor::StaticOutput { outpoint, output, channel_keys_id: None };
            let outputs = vec![spendable_to_wire(&swept).unwrap()];
            let sweep = v1::SignSpendableOutputsRequest { term: 1, outputs, transaction: transaction.clone() };
            let claim = v1::SignCounterpartyHtlcRequest {
                term: 1,
                channel: Some(channel.reference()),
                per_commitment_point: built.per_commitment_point().serialize().to_vec(),
                htlc: Some(htlc_to_wire(&htlc)),
                amount_sat: declared_sat,
                transaction,
                input_index: 0,
            };
            world.signer().sign_spendable_outputs(&replica(), sweep).is_ok()
                && world.signer().sign_counterparty_htlc(&replica(), claim).is_ok()
        };
        assert!(is_signed(SAT, 900_000), "{side:?}");
        assert!(!is_signed(SAT, 950_001), "{side:?}");
        assert!(!is_signed(3 * SAT, 950_002), "{side:?}");
    }
}
