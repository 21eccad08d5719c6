//! Guard and database come back from one image. A peer knows secrets that this guard has never released.

use std::time::Duration;

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BTC, bounded, may_forward, replica},
    channel::nth,
    rescues::home,
    script::{IN, stopped_by},
    watchtower::{assert_cover_is_claimed, watched, with_paid_forward},
    world::{Live, OURS, THEIRS, World},
};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn p6_a_proof_stops_spending_and_keeps_the_images_commitments_unsigned() {
    let mut world = bounded();
    let [proven, idle, payer, payee] = [(); 4].map(|()| world.channel(BTC, BTC));
    world.restart();
    world.agree(payer, |terms| terms.incoming(1, 1_000)).unwrap();
    world.agree(payer, |terms| terms.incoming(2, 1_000)).unwrap();
    world.agree(payee, |terms| terms).unwrap();
    // The leader repeats this step from its database, so it does not show that the channel is up to date.
    world.commit(idle, OURS, |terms| terms).unwrap();
    assert!(may_forward(&world, [payer, payee], 1, 1_000));

    let held = show_secret(&world, proven, 0).unwrap();
    world.restart();
    assert_eq!(show_secret(&world, proven, 7), Ok(held));
    stopped_by("guard-behind", world.publishable(proven, OURS, 0));
    stopped_by("guard-behind", world.publishable(idle, OURS, 1));
    stopped_by("guard-behind", world.approve(3, 1_000, None));
    stopped_by("guard-behind", world.spend_coin(1_000, 0));
    assert!(!may_forward(&world, [payer, payee], 2, 1_000));

    world.agree(payee, |terms| terms.outgoing(1, 1_000)).expect("a forward that has begun goes on");
    world.publishable(payee, OURS, 2).unwrap();
}

#[test]
fn p9_only_a_secret_that_the_guard_has_not_released_holds_the_node_and_only_once() {
    let mut world = bounded();
    let [of, other] = [(); 2].map(|()| world.channel(BTC, BTC));
    world.agree(of, |terms| terms).unwrap();
    assert_eq!(show_secret(&world, of, 0), Ok(v1::OldCopies::default()));
    let relabelled = v1::PeerProof { number: 1, ..secret(&world, of, 0) };
    assert!(matches!(show(&world, relabelled), Err(Error::Misuse { .. })));
    let first = show_secret(&world, of, 1).unwrap();
    assert!(first.held && first.serial > 0);

    world.accept_loss();
    let accepted = Ok(v1::OldCopies { held: false, ..first });
    assert_eq!(show_secret(&world, of, 2), accepted);
    assert_eq!(show_secret(&world, other, 2), accepted);
    let secret = world.keys.channel(&[9; 32]).per_commitment_secret(nth(2)).to_vec();
    assert_eq!(show(&world, v1::PeerProof { channel_keys_id: vec![9; 32], number: 2, secret }), accepted);
    world.approve(3, 1_000, None).unwrap();
}

#[test]
fn p6_a_close_that_is_newer_than_the_image_holds_the_node() {
    for side in [Some(THEIRS), Some(OURS), None] {
        let close = |world: &World, of, number| match side {
            Some(side) => world.publishable(of, side, number).unwrap(),
            None => world.signed_close(of, BTC, 1_000).unwrap(),
        };
        let mut world = bounded();
        let [current, advanced, idle] = [(); 3].map(|()| world.channel(BTC, BTC));
        world.back_up();
        let image = world.copy_of_backup();
        world.agree(advanced, |terms| terms).unwrap();
        let newer = close(&world, advanced, 1);
        world.while_stopped(|world| world.store = image);

        world.mine(vec![close(&world, current, 0)]);
        world.approve(2, 1_000, None).expect("a close that the image knows proves nothing");
        world.mine(vec![newer]);
        stopped_by("guard-behind", world.spend_coin(1_000, 0));
        stopped_by("guard-behind", world.publishable(idle, OURS, 0));
    }
}

#[test]
fn p6_a_rescue_sweeps_our_own_force_close_that_is_newer_than_the_image() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.back_up();
    let image = world.copy_of_backup();
    world.agree(of, |terms| terms).unwrap();
    let close = world.publishable(of, OURS, 1).unwrap();
    world.while_stopped(|world| world.store = image);
    world.accept_loss();
    world.mine(vec![close]);

    let mut live = Live::new(world);
    live.rescue();
    assert!(home(&live.world).iter().sum::<u64>() > BTC - 50_000, "{:?}", live.log);
}

#[test]
fn a_peer_routes_a_payment_through_us_and_then_shows_its_proof() {
    let (mut world, _) = with_paid_forward();
    let old = world.channel(BTC, 0);
    assert!(show_secret(&world, old, 0).unwrap().held);
    assert_cover_is_claimed(watched(world));
}

#[test]
fn p6_the_watchtower_closes_no_channel_of_an_image_that_is_or_may_be_old() {
    for is_marked in [true, false] {
        let (mut world, payer) = with_paid_forward();
        world.restart();
        match is_marked {
            true => world.signer().mark_restored().unwrap(),
            false => world.signer().listen_first(HOUR),
        }
        world.ignore_alarms(IN - 20 - world.height());
        let mut live = watched(world);
        live.wait_until(IN - 15);
        assert!(live.world.closed(payer).is_none(), "{:?}", live.log);
        if !is_marked {
            heartbeat(&live.world, false);
            assert_cover_is_claimed(live);
        }
    }
}

#[test]
fn p6_after_six_missed_blocks_each_signer_waits_until_the_leader_has_heard_its_peers() {
    let mut world = bounded();
    let [closing, open] = [(); 2].map(|()| world.channel(BTC, BTC));
    world.signer().listen_first(HOUR);
    world.ignore_alarms(5);
    world.publishable(closing, OURS, 0).unwrap();
    world.ignore_alarms(1);
    for _signer in 0..2 {
        stopped_by("listening", world.publishable(open, OURS, 0));
        stopped_by("listening", world.spend_coin(1_000, 0));
        world.publishable(closing, OURS, 0).unwrap();
        world.restart();
        world.signer().listen_first(HOUR);
    }
    heartbeat(&world, false);
    heartbeat(&world, true);
    world.spend_coin(1_000, 0).unwrap();
    world.restart();
    world.signer().listen_first(HOUR);
    world.publishable(open, OURS, 0).unwrap();
}

#[test]
fn a_replica_tries_to_extend_the_wait() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.signer().listen_first(Duration::ZERO);
    heartbeat(&world, true);
    stopped_by("listening", world.publishable(of, OURS, 0));
    heartbeat(&world, true);
    world.ignore_alarms(6);
    world.publishable(of, OURS, 0).unwrap();
}

#[test]
fn p6_a_leader_that_comes_after_the_signers_wait_still_learns_of_the_absence() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.signer().listen_first(Duration::ZERO);
    world.ignore_alarms(6);
    stopped_by("listening", world.publishable(of, OURS, 0));
    world.ignore_alarms(1);
    let info = world.signer().get_node_info(&replica(), v1::GetNodeInfoRequest {}).unwrap();
    assert!(info.start_height.is_some(), "no leader has heard the peers yet");
}

fn heartbeat(world: &World, awaits_peers: bool) {
    world.signer().keep_term(&replica(), v1::KeepTermRequest { term: 1, awaits_peers, ..Default::default() }).unwrap();
}

fn show_secret(world: &World, of: usize, number: u64) -> Result<v1::OldCopies, Error> {
    show(world, secret(world, of, number))
}

fn secret(world: &World, of: usize, number: u64) -> v1::PeerProof {
    let channel = &world.channels[of].channel;
    let secret = channel.our_keys.per_commitment_secret(nth(number)).to_vec();
    v1::PeerProof { channel_keys_id: channel.keys_id.to_vec(), number, secret }
}

fn show(world: &World, proof: v1::PeerProof) -> Result<v1::OldCopies, Error> {
    let request = v1::KeepTermRequest { term: 1, proof: Some(proof), ..Default::default() };
    Ok(world.signer().keep_term(&replica(), request)?.old_copies.unwrap())
}
