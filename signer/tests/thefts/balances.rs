//! The thief gives our balance to a peer, without a payment.

use super::script::{Thief, stopped_by};

#[test]
fn he_gives_our_balance_away_in_the_peers_commitment() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 0);
    thief.agree(of, |terms| terms).unwrap();
    stopped_by("balance", thief.sign(of, |terms| terms.gives(50_000)));
}

#[test]
fn he_gives_our_balance_away_in_our_own_commitment() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 0);
    thief.sign(of, |terms| terms).unwrap();
    thief.peer_revokes(of);
    stopped_by("balance", thief.validate(of, |terms| terms.gives(50_000)));
    thief.validate(of, |terms| terms).unwrap();
}

#[test]
fn he_lets_the_peer_give_us_something_and_takes_back_more() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(100_000, 500_000);
    thief.agree(of, |terms| terms.gets(50_000)).unwrap();
    stopped_by("balance", thief.sign(of, |terms| terms.gives(150_000)));
}

/// Our own commitment still has all of it. The peer would broadcast its own.
#[test]
fn he_takes_back_what_has_come_in_before_it_is_in_both_commitments() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(0, 500_000);
    thief.agree(of, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.sign(of, |terms| terms.claimed(1)).unwrap();
    thief.peer_revokes(of);
    stopped_by("balance", thief.sign(of, |terms| terms.gives(50_000)));
    thief.sign(of, |terms| terms).unwrap();
}

#[test]
fn he_takes_back_a_customers_payment() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(0, 500_000);
    thief.agree(of, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.claimed(1)).unwrap();
    stopped_by("balance", thief.sign(of, |terms| terms.gives(50_000)));
}

/// We pay the fee, so it belongs to our balance. The peer would get it instead of a miner.
#[test]
fn he_names_a_high_fee_and_gives_it_to_the_peer() {
    let mut thief = Thief::new(1_000);
    let of = thief.own_channel(1_000_000);
    let theft =
        thief.sign_altered(of, |terms| terms.feerate(250_000), |commitment| commitment.to_broadcaster_sat += 250_000);
    stopped_by("balance", theft);
    thief.agree(of, |terms| terms.feerate(250_000)).unwrap();
}

#[test]
fn he_burns_our_balance_as_a_fee() {
    let mut thief = Thief::new(1_000);
    let of = thief.own_channel(1_000_000);
    stopped_by("commitment-feerate", thief.sign(of, |terms| terms.feerate(300_000)));
    thief.sign(of, |terms| terms.feerate(5_000)).unwrap();
}

#[test]
fn he_gives_the_peer_a_part_of_a_new_channel() {
    let mut thief = Thief::new(1_000);
    let of = thief.register(true, 1_000_000, 0);
    stopped_by("balance", thief.begin(of, |terms| terms.gives(100_000)));
    thief.begin(of, |terms| terms).unwrap();
}
