//! The thief closes channels, and claims what they leave.

mod delays;

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Txid, WScriptHash, hashes::Hash};

use super::{
    chain::spend,
    script::{Thief, stopped_by},
};

fn with_channel() -> (Thief, usize, Vec<u8>) {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 500_000);
    let home = thief.keys.shutdown_script().into_bytes();
    (thief, of, home)
}

#[test]
fn he_closes_a_channel_to_his_own_address() {
    let (thief, of, home) = with_channel();
    let stranger = ScriptBuf::new_p2wsh(&WScriptHash::from_byte_array([7; 32])).into_bytes();
    stopped_by("close-destination", thief.close(of, 500_000, stranger));
    thief.close(of, 500_000, home).unwrap();
}

#[test]
fn he_gives_the_peer_more_in_a_close() {
    let (thief, of, home) = with_channel();
    stopped_by("balance", thief.close(of, 400_000, home.clone()));
    thief.close(of, 500_000, home).unwrap();
}

#[test]
fn he_gives_the_peer_everything_in_a_close() {
    let (thief, of, home) = with_channel();
    stopped_by("balance", thief.close(of, 0, home));
}

#[test]
fn he_gives_the_peer_more_in_a_second_close() {
    let (thief, of, home) = with_channel();
    thief.close(of, 500_000, home.clone()).unwrap();
    stopped_by("balance", thief.close(of, 400_000, home.clone()));
    thief.close(of, 500_000, home).unwrap();
}

#[test]
fn he_closes_a_channel_with_a_payment_that_is_ours() {
    let (mut thief, of, home) = with_channel();
    thief.agree(of, |terms| terms.incoming(1, 50_000)).unwrap();
    stopped_by("close-htlcs", thief.close(of, 500_000, home.clone()));
    thief.agree(of, |terms| terms.claimed(1)).unwrap();
    stopped_by("balance", thief.close(of, 500_000, home.clone()));
    thief.close(of, 550_000, home).unwrap();
}

#[test]
fn he_uses_a_channel_after_he_has_closed_it() {
    let (mut thief, of, home) = with_channel();
    thief.close(of, 500_000, home).unwrap();
    stopped_by("close-htlcs", thief.sign(of, |terms| terms));
}

#[test]
fn he_burns_many_channels_in_the_fees_of_their_closes() {
    let (mut thief, peers_channel, home) = with_channel();
    let channels: Vec<_> = (0..21).map(|_| thief.unfunded(true, 1_000_000, 0)).collect();
    let close = |of, fee_sat| thief.close_with_fee(of, 1_000_000 - fee_sat, home.clone(), fee_sat);
    channels[..20].iter().for_each(|of| close(*of, 500_000).unwrap());
    stopped_by("onchain-fee", close(channels[20], 1_001));
    close(channels[20], 1_000).unwrap();
    // Here, the peer pays the fee. And the wallet has a limit of its own.
    thief.close_with_fee(peers_channel, 500_000, home.clone(), 400_000).unwrap();
    thief.churn(99, 100_000).unwrap();
}

/// Spends the first outputs of a commitment, and pays the node.
fn claim(thief: &Thief, commitment: Txid, inputs: u32, sat: u64) -> Transaction {
    let input = |vout| TxIn { previous_output: OutPoint::new(commitment, vout), ..TxIn::default() };
    let home = TxOut { value: Amount::from_sat(sat), script_pubkey: thief.keys.wallet().first_change_script() };
    Transaction { input: (0..inputs).map(input).collect(), ..spend(TxIn::default(), vec![home]) }
}

#[test]
fn he_burns_many_channels_in_the_fees_of_penalties() {
    let (thief, of, _) = with_channel();
    let punish = |breach, fee_sat: u64| {
        thief.punish(of, &claim(&thief, Txid::from_byte_array([breach; 32]), 1, 9_000_000 - fee_sat), 0, 9_000_000)
    };
    // An honest node raises its fee until the penalty confirms. Only the highest counts.
    (1..=5).for_each(|step| punish(1, step * 1_000_000).unwrap());
    punish(2, 5_000_000).unwrap();
    thief.pass("onchain-fee", punish(3, 2_000));
    punish(3, 2_000).unwrap();
    // The pass has room for a replacement.
    punish(3, 7_000).unwrap();
    stopped_by("onchain-fee", punish(3, 8_001));
}

#[test]
fn he_has_a_claim_signed_input_by_input() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(0, 20_000_000);
    thief.agree(of, |terms| terms.incoming(1, 6_000_000).incoming(2, 6_000_000)).unwrap();
    let [half, all] =
        [5_999_000, 11_999_000].map(|sat| claim(&thief, thief.peers_commitment(of).compute_txid(), 2, sat));
    thief.claim(of, &half, 0).unwrap();
    stopped_by("onchain-fee", thief.claim(of, &half, 1));
    (0..2).for_each(|input| thief.claim(of, &all, input).unwrap());
}

/// Not a theft. LDK asks for every input, also after a refusal.
#[test]
fn one_pass_is_enough_for_a_penalty_with_many_inputs() {
    let (thief, of, _) = with_channel();
    let penalty = claim(&thief, Txid::from_byte_array([1; 32]), 20, 2_000_000);
    let sign = |input| thief.punish(of, &penalty, input, 1_000_000);
    let mut answers: Vec<_> = (0..20).map(sign).collect();
    thief.pass("onchain-fee", answers.remove(19));
    (0..20).for_each(|input| sign(input).unwrap());
}

/// The replica is honest here. It replaces its penalty whenever the peer has taken the first input.
#[test]
fn a_peer_splits_a_penalty_to_use_up_the_fees_of_the_day() {
    let (thief, of, _) = with_channel();
    for left in (1..=10).rev() {
        let mut penalty = claim(&thief, Txid::from_byte_array([1; 32]), 10, u64::from(left) * 600_000);
        penalty.input.drain(..10 - left as usize);
        (0..left).for_each(|input| thief.punish(of, &penalty, input, 1_000_000).unwrap());
    }
}
