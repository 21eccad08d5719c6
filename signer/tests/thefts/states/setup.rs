//! The thief lies about a channel's parameters, or changes a channel that seems to have ended.

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use holdfast_proto::{
    error::Error,
    lightning::{CommitmentFields, parameters_to_wire},
    signer::v1,
};
use lightning::ln::chan_utils::ChannelPublicKeys;

use crate::thefts::{
    bound::{BOUND, BTC, bounded, often, replica, set_bound, sign_funding},
    channel::secp,
    places::{closing_cost_sat, set_places},
    script::{core_with, stopped_by},
    shared::{Fault, Shared},
    world::{OURS, THEIRS, World},
};

/// The signer that loses the race must forget the large value, or invented money in that channel would cover forwards.
#[test]
fn he_registers_a_channel_with_another_value_at_each_signer() {
    let (mut world, shared, is_slow) = (World::new(None), Shared::new(), Arc::new(AtomicBool::new(false)));
    let slow = Arc::clone(&is_slow);
    world.store = shared.connect(move |_| if slow.load(Ordering::SeqCst) { Fault::Lost } else { Fault::None });
    set_bound(&mut world, BOUND);
    let payee = world.channel(10 * BTC, 0);
    let other = core_with(shared.reliable(), world.rules.clone());
    let [real, mut invented] = [(); 2].map(|()| world.next_channel(false, true, 0, 100_000));
    (invented.ours.channel_value_satoshis, invented.theirs.channel_value_satoshis) = (10 * BTC, 10 * BTC);
    let [truth, lie] = [&real, &invented].map(|of| v1::RegisterFundingRequest {
        term: 1,
        channel: Some(of.reference()),
        parameters: Some(parameters_to_wire(&of.ours).unwrap().1),
    });

    is_slow.store(true, Ordering::SeqCst);
    world.signer().register_funding(&replica(), lie).unwrap_err();
    world.signer().sign_counterparty_commitment(&replica(), invented.signing(0, &invented.terms[0])).unwrap_err();
    other.register_funding(&replica(), truth.clone()).unwrap();
    is_slow.store(false, Ordering::SeqCst);
    let mut attempts = iter::repeat_with(|| world.signer().register_funding(&replica(), truth.clone())).take(10);
    assert!(attempts.any(|answer| answer.is_ok()));

    let payer = world.register(real).unwrap();
    world.fund(payer);
    world.channels[payer].channel = invented;
    let stolen = world
        .agree(payer, |terms| terms)
        .and_then(|()| world.agree(payer, |terms| terms.incoming(1, 9 * BTC)))
        .and_then(|()| world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)))
        .and_then(|()| world.agree(payee, |terms| terms.claimed(1)));
    assert!(matches!(stolen, Err(Error::Misuse { .. })), "{stolen:?}");
}

/// One transaction is then a commitment of both sides. The wallet would take our balance in it for an anchor, and burn it.
#[test]
fn he_gives_the_peer_our_own_keys() {
    for ours_sat in [BTC, 0] {
        let mut world = bounded();
        let mut channel = world.next_channel(false, true, ours_sat, BTC);
        let ours = channel.ours.holder_pubkeys.clone();
        let theirs = &mut channel.ours.counterparty_parameters.as_mut().unwrap().pubkeys;
        *theirs = match ours_sat {
            0 => ChannelPublicKeys { revocation_basepoint: theirs.revocation_basepoint, ..ours },
            _ => ChannelPublicKeys { funding_pubkey: theirs.funding_pubkey, ..ours },
        };
        let fields = CommitmentFields::from_wire("first", &channel.commitment(OURS, 0, &channel.terms[0])).unwrap();
        let sides = [channel.ours.as_holder_broadcastable(), channel.ours.as_counterparty_broadcastable()];
        let [one, other] = sides.map(|side| fields.build(&side, secp()).unwrap().trust().txid());
        assert_eq!(one, other);
        stopped_by("channel-id-reuse", world.register(channel));
    }
}

/// The channel has a signed close, but he can still publish its funding.
#[test]
fn he_raises_the_fee_of_a_channel_that_seems_cancelled() {
    let mut world = bounded();
    world.rules.max_commitment_fee_sat = 100_000;
    set_places(&mut world, 0);
    let of = world.register(world.next_channel(true, true, BTC, 0)).unwrap();
    world.agree(of, |terms| terms.gives(20_000)).unwrap();
    world.order_channel(BTC).unwrap();
    sign_funding(&world, of).unwrap();
    world.signed_close(of, BTC - 20_000, 1_000).unwrap();
    world.wait(1);
    world.move_clock(24);
    assert!(closing_cost_sat(&world) > 800_000);
    let validated = world.commit(of, OURS, often(50, |terms| terms.incoming(1, 400).feerate(250_000)));
    world.fund(of);
    stopped_by("commitment-feerate", validated);
}

/// The ledger still has the commitment that was on the chain, and the new one differs from it only in its fee.
#[test]
fn he_raises_the_fee_without_a_change_of_the_ledger() {
    let mut world = bounded();
    world.rules.max_commitment_fee_sat = 100_000;
    world.restart();
    let of = world.open(true, true, BTC - 20_000, 20_000);
    world.agree(of, often(50, |terms| terms.incoming(1, 400))).unwrap();
    world.commit(of, THEIRS, |terms| terms).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    world.revoke(of, THEIRS).unwrap();
    world.reorganise(1);
    let signed = world.commit(of, THEIRS, |terms| terms.feerate(250_000));
    world.wait(1);
    stopped_by("commitment-feerate", signed);
    world.commit(of, THEIRS, |terms| terms).unwrap();
}
