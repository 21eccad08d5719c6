//! One fault at a time, between us, a hub and a payee.

use holdfast_routing::{Memory, Obstacle, Pathfinder, Query, Report, Step, Time, Wishes, failure, part_identity};
use lightning::{
    blinded_path::{
        BlindedHop,
        payment::{BlindedPayInfo, BlindedPaymentPath},
    },
    routing::router::{Payee, PaymentParameters, RouteParameters},
    types::features::BlindedHopFeatures,
};

use crate::{
    judge,
    network::{Network, US},
    payer::{HASH, ID, Payer},
    payment::{Outcome, pay},
};

const HUB: usize = 1;
const PAYEE: usize = 2;
const OTHER: usize = 3;
/// The hub's side of its first channel with the payee.
const LAST: usize = 2;

fn public() -> Network {
    let mut network = Network::default();
    network.open(US, HUB, 2_000_000);
    network.open(HUB, PAYEE, 500_000);
    network
}

fn private() -> Network {
    let mut network = public();
    network.sides[LAST..].iter_mut().for_each(|side| side.is_public = false);
    network
}

/// Has a dearer way around the hub.
fn with_detour() -> Network {
    let mut network = public();
    network.open(US, OTHER, 2_000_000);
    let side = network.open(OTHER, PAYEE, 500_000);
    network.sides[side].announced.base_msat = 2000;
    network
}

fn send(network: &mut Network, payer: &mut Payer, sat: u64) -> Outcome {
    let invoice = network.invoice(PAYEE, sat);
    pay(network, payer, &invoice)
}

fn once(network: &Network, sat: u64, change: impl FnOnce(&mut RouteParameters)) -> Outcome {
    let mut invoice = network.invoice(PAYEE, sat);
    change(&mut invoice);
    pay(&mut network.clone(), &mut Payer::ours(network, &[]), &invoice)
}

/// Checks that the payment succeeds, and that the fault is one that stops LDK's router.
#[track_caller]
fn gets_through(network: &Network, sat: u64) -> Outcome {
    assert!(!send(&mut network.clone(), &mut Payer::ldk(network), sat).is_paid());
    let outcome = once(network, sat, |_| {});
    assert!(outcome.is_paid(), "{outcome:?}");
    outcome
}

#[test]
fn a_payment_waits_for_a_restart_and_for_a_free_slot() {
    for mut network in [public(), private()] {
        network.sides[LAST].full_until = 2000;
        gets_through(&network, 20_000);
        network.nodes[PAYEE].away = 0..20_000;
        assert!(gets_through(&network, 20_000).took < 25_000);
    }
}

#[test]
fn a_payee_that_stays_away_fails_later_payments_at_once() {
    let mut network = public();
    network.nodes[PAYEE].away = 0..u64::MAX;
    let mut payer = Payer::ours(&network, &[]);
    assert!(send(&mut network, &mut payer, 20_000).took < 40_000);
    let second = send(&mut network, &mut payer, 20_000);
    assert_eq!((second.attempts, second.obstacle), (1, Some(Obstacle::Offline { is_recent: false })));
}

#[test]
fn a_node_that_is_offline_is_not_tried_through_each_of_its_peers() {
    let mut network = Network::default();
    for peer in OTHER..OTHER + 20 {
        network.open(US, peer, 500_000);
        network.open(peer, PAYEE, 500_000);
    }
    network.nodes[PAYEE].away = 0..u64::MAX;
    let mut payer = Payer::ours(&network, &[]);
    send(&mut network, &mut payer, 20_000);
    assert_eq!(send(&mut network, &mut payer, 20_000).attempts, 3);
    network.nodes[PAYEE].away = 0..0;
    assert!(send(&mut network, &mut payer, 20_000).is_paid());
}

#[test]
fn every_failure_is_routed_around_and_none_outlasts_its_cause() {
    for code in (0..16_u16).flat_map(|flags| (0..26).map(move |number| flags << 12 | number)) {
        if code > 1 && failure::name(code).starts_with("0x") {
            continue;
        }
        for (mut network, has_detour) in [(public(), false), (with_detour(), true)] {
            let mut payer = Payer::ours(&network, &[]);
            network.sides[LAST].answer = Some(code.to_be_bytes().into());
            let outcome = send(&mut network, &mut payer, 20_000);
            assert!(outcome.is_paid() == has_detour && outcome.attempts < 20, "{code:#x}: {outcome:?}");
            network.sides[LAST].answer = None;
            let outcome = send(&mut network, &mut payer, 20_000);
            assert!(outcome.is_paid() && outcome.attempts == 1, "{code:#x}: {outcome:?}");
        }
    }
}

#[test]
fn an_amount_is_split_over_channels_of_unknown_size() {
    for (second_sat, sat) in [(500_000, 700_000), (500_000, 950_000), (100_000, 560_000)] {
        let mut network = private();
        network.open_private(HUB, PAYEE, second_sat);
        gets_through(&network, sat);
    }
}

#[test]
fn an_amount_is_split_below_the_largest_htlc_of_a_channel() {
    let mut network = public();
    network.sides[LAST].real.max_msat = 100_000_000;
    assert_eq!(gets_through(&network, 400_000).parts.len(), 4);
}

#[test]
fn all_of_our_balance_can_go_to_a_peer() {
    let mut network = Network::default();
    for sat in [300_000, 70_000, 1000] {
        network.open(US, PAYEE, sat);
    }
    assert_eq!(once(&network, 371_000, |_| {}).parts.len(), 3);
}

#[test]
fn a_hop_gets_its_new_terms_whether_it_names_them_or_not() {
    for mut network in [public(), private()] {
        network.sides[LAST].real.base_msat = 11_000;
        network.sides[LAST].real.blocks = 144;
        let outcome = gets_through(&network, 20_000);
        assert_eq!((outcome.fee_msat, outcome.attempts), (11_020, 2));
        let limited = once(&network, 20_000, |it| it.max_total_routing_fee_msat = Some(11_019));
        assert_eq!(limited.obstacle, Some(Obstacle::FeeLimit { fee_msat: 11_020 }));
        network.nodes[HUB].sends_policies = false;
        assert!(gets_through(&network, 20_000).fee_msat < 22_000);
    }
}

#[test]
fn a_dead_end_fails_within_seconds_and_names_its_obstacle() {
    let obstacle = |network: &Network, sat, change: &dyn Fn(&mut PaymentParameters)| {
        let outcome = once(network, sat, |it| change(&mut it.payment_params));
        assert!(outcome.took < 7000, "{outcome:?}");
        outcome.obstacle
    };
    let mut network = private();
    network.sides[LAST].balance_msat = 300_000_000;
    for sat in [400_000, 600_000] {
        assert_eq!(obstacle(&network, sat, &|_| {}), Some(Obstacle::Liquidity));
    }
    for sat in [2_000_000, 3_000_000] {
        assert_eq!(obstacle(&network, sat, &|_| {}), Some(Obstacle::Balance { sendable_msat: 2_000_000_000 }));
    }
    assert_eq!(obstacle(&network, 5, &|it| it.max_path_length = 1), Some(Obstacle::OnionSize { hops: 2 }));
    assert_eq!(obstacle(&network, 5, &|it| it.previously_failed_channels = vec![0]), Some(Obstacle::NoChannel));
    assert_eq!(obstacle(&with_detour(), 600_000, &|it| it.max_path_count = 1), Some(Obstacle::PartLimit { parts: 2 }));
    let without_hints = PaymentParameters::from_node_id(network.nodes[PAYEE].id, 40);
    assert_eq!(obstacle(&network, 5, &|it| *it = without_hints.clone()), Some(Obstacle::UnknownPayee));
    for (blocks, expected) in [(1008, None), (1936, None), (1937, Some(Obstacle::ExpiryLimit { blocks: 2017 }))] {
        let late = |params: &mut PaymentParameters| {
            let Payee::Clear { final_cltv_expiry_delta, .. } = &mut params.payee else { unreachable!() };
            *final_cltv_expiry_delta = blocks;
        };
        assert_eq!(obstacle(&network, 5, &late), expected);
    }
    network.sides[LAST].answer = Some(failure::PERMANENT_CHANNEL_FAILURE.to_be_bytes().into());
    assert_eq!(obstacle(&network, 5, &|_| {}), Some(Obstacle::Unreachable));
}

#[test]
fn a_split_payment_leaves_no_part_with_a_payee_who_cannot_get_the_rest() {
    for is_public in [true, false] {
        let mut network = with_detour();
        network
            .sides
            .iter_mut()
            .filter(|side| side.from == PAYEE || side.to == PAYEE)
            .for_each(|side| side.is_public = is_public);
        network.sides[LAST].balance_msat = 100_000_000;
        let outcome = once(&network, 800_000, |_| {});
        assert!(outcome.took < 10_000 && outcome.obstacle == Some(Obstacle::Liquidity), "{outcome:?}");
        assert!(once(&network, 550_000, |_| {}).is_paid());
    }
}

#[test]
fn a_payment_goes_on_without_probes_that_a_hop_holds() {
    let (network, seconds) = (with_detour(), std::time::Duration::from_secs);
    let mut payer = Payer::ours(&network, &[]);
    let steps = [0, 4, 5].map(|s| {
        payer.step(&network, network.invoice(PAYEE, 800_000), &[], Time { age: seconds(s), left: seconds(60 - s) })
    });
    assert!(matches!(steps, [Step::Probe(_), Step::Wait(_), Step::Send(_)]), "{steps:?}");
}

#[test]
fn the_next_leader_goes_on_with_what_a_payment_has_learnt() {
    let network = with_detour();
    let [mut first, mut next] = [(); 2].map(|()| Payer::ours(&network, &[]));
    let route = |payer: &mut Payer| match payer.step(&network, network.invoice(PAYEE, 5), &[], Time::default()) {
        Step::Send(mut paths) => paths.remove(0),
        step => panic!("{step:?}"),
    };
    let (path, now_s, pathfinder) = (route(&mut first), first.clock_s, first.pathfinder().unwrap());
    pathfinder.sent(ID, HASH, path.clone(), Some([1; 32].into()), now_s);
    assert!(pathfinder.progress(ID).is_empty());
    pathfinder.failed(HASH, &path, Report::Channel(path.hops[1].short_channel_id), now_s);
    next.pathfinder().unwrap().resume(ID, &pathfinder.progress(ID), HASH, vec![], now_s);
    assert_ne!(route(&mut next).hops[0].pubkey, path.hops[0].pubkey);
}

#[test]
fn a_path_that_ldk_cannot_send_is_not_tried_again() {
    for (report, obstacle) in [(Report::TooLarge, Obstacle::OnionSize { hops: 2 }), (Report::NotSent, Obstacle::Slots)]
    {
        let network = public();
        let mut payer = Payer::ours(&network, &[]);
        let step = |payer: &mut Payer| payer.step(&network, network.invoice(PAYEE, 5), &[], Time::default());
        let Step::Send(paths) = step(&mut payer) else { panic!("no route") };
        payer.pathfinder().unwrap().sent(ID, HASH, paths[0].clone(), Some([1; 32].into()), 0);
        payer.pathfinder().unwrap().failed(HASH, &paths[0], report, 0);
        assert!(matches!(step(&mut payer), Step::Stuck));
        assert_eq!(payer.pathfinder().unwrap().finish(ID), Some(obstacle));
    }
}

#[test]
fn a_false_hint_discredits_no_node() {
    for code in [failure::UNKNOWN_NEXT_PEER, failure::TEMPORARY_CHANNEL_FAILURE, failure::INVALID_ONION_PAYLOAD] {
        let (mut network, liar) = (public(), OTHER);
        let hint = network.open_private(HUB, liar, 500_000);
        network.sides[hint].answer = Some(code.to_be_bytes().into());
        let (mut payer, honest, lie) =
            (Payer::ours(&network, &[]), network.invoice(PAYEE, 5), network.invoice(liar, 5));
        let before = payer.quote(&network, &honest, &Wishes::default());
        assert!(pay(&mut network, &mut payer, &lie).attempts > 0 && before.is_some());
        assert_eq!(payer.quote(&network, &honest, &Wishes::default()), before, "{code:#x}");
    }
}

#[test]
fn a_quote_follows_the_wishes_of_its_caller() {
    let mut network = with_detour();
    network.sides[LAST].balance_msat = 0;
    let mut payer = Payer::ours(&network, &[]);
    send(&mut network, &mut payer, 20_000);
    let id = |node: usize| network.nodes[node].id.into();
    let quote = |payer: &mut Payer, wishes| {
        let (route, chance) = payer.quote(&network, &network.invoice(PAYEE, 20_000), &wishes).unwrap();
        (network.numbers[&route.paths[0].hops[0].pubkey], chance > 0.5)
    };
    for (wishes, expected) in [
        (Wishes::default(), (OTHER, true)),
        (Wishes { ignores_memory: true, ..Wishes::default() }, (HUB, true)),
        (Wishes { last_hop: Some(id(HUB)), ..Wishes::default() }, (HUB, false)),
        (Wishes { ignored_nodes: [id(OTHER)].into(), ..Wishes::default() }, (HUB, false)),
        (Wishes { ignored_pairs: [(id(US), id(OTHER))].into(), ..Wishes::default() }, (HUB, false)),
    ] {
        assert_eq!(quote(&mut payer, wishes), expected);
    }
    payer.pathfinder().unwrap().memory.reset();
    assert_eq!(quote(&mut payer, Wishes::default()), (HUB, true));
}

#[test]
fn a_minimum_raises_the_fee_but_never_the_amount() {
    let mut network = public();
    network.open(PAYEE, OTHER, 500_000);
    network.sides[LAST].announced.min_msat = 12_000;
    let amount_and_fee = |payee| {
        let route = Payer::ours(&network, &[]).quote(&network, &network.invoice(payee, 5), &Wishes::default())?.0;
        Some((route.get_total_amount(), route.paths[0].fee_msat()))
    };
    assert_eq!([PAYEE, OTHER].map(amount_and_fee), [None, Some((5000, 8000))]);
}

#[test]
fn no_htlc_goes_to_an_avoided_node() {
    let mut network = with_detour();
    let mut payer = Payer::ours(&network, &[HUB]);
    assert_eq!(send(&mut network, &mut payer, 5).parts[0].hops[0].pubkey, network.nodes[OTHER].id);
    for avoided in [&[PAYEE][..], &[HUB, OTHER]] {
        let mut payer = Payer::ours(&network, avoided);
        let outcome = send(&mut network, &mut payer, 5);
        assert_eq!((outcome.attempts, outcome.obstacle), (0, Some(Obstacle::Avoided)));
    }
}

#[test]
fn the_next_leader_knows_bad_channels_and_frequent_payees_until_that_fades() {
    let mut network = with_detour();
    network.sides[LAST].balance_msat = 0;
    let mut payer = Payer::ours(&network, &[]);
    for (attempts, to_probe) in [(2, None), (1, Some((network.nodes[PAYEE].id, 20_000_000)))] {
        assert_eq!(send(&mut network, &mut payer, 20_000).attempts, attempts);
        let stored = payer.pathfinder().unwrap().memory.encode();
        payer.take_over(&stored);
        assert_eq!(payer.pathfinder().unwrap().memory.next_to_probe(1), to_probe);
    }
    network.sides[LAST].balance_msat = 500_000_000;
    payer.clock_s += 24 * 3600;
    assert_eq!(send(&mut network, &mut payer, 20_000).fee_msat, 1020);
}

#[test]
fn a_blinded_path_gets_its_fee_and_the_expiry_that_it_demands_within_our_limit() {
    let network = public();
    let last_hop = |length, cltv_expiry_delta| {
        let id = network.nodes[PAYEE].id;
        let hops = vec![BlindedHop { blinded_node_id: id, encrypted_payload: vec![] }; length];
        let info = BlindedPayInfo {
            fee_base_msat: 7,
            fee_proportional_millionths: 0,
            cltv_expiry_delta,
            htlc_minimum_msat: 0,
            htlc_maximum_msat: 1000,
            features: BlindedHopFeatures::empty(),
        };
        let params =
            PaymentParameters::blinded(vec![BlindedPaymentPath::from_blinded_path_and_payinfo(id, id, hops, info)]);
        let params = RouteParameters::from_payment_params_and_value(params.with_max_total_cltv_expiry_delta(230), 1000);
        let path = Payer::ours(&network, &[]).quote(&network, &params, &Wishes::default())?.0.paths.remove(0);
        Some((path.hops[1].fee_msat, path.hops[1].cltv_expiry_delta, path.blinded_tail?.excess_final_cltv_expiry_delta))
    };
    assert_eq!([last_hop(1, 144), last_hop(2, 144), last_hop(1, 151)], [Some((0, 150, 150)), Some((7, 150, 6)), None]);
}

/// An invoice that expires soon leaves no room for the random delay, which makes most other parts differ.
#[test]
fn the_ledger_can_tell_equal_parts_apart_that_differ_only_in_their_blinded_paths() {
    let mut network = Network::default();
    network.open(US, HUB, 1_000_000);
    let (graph, channels, first) = (network.graph(), network.our_channels(), network.nodes[HUB].id);
    let mut pathfinder = Pathfinder::new(Memory::default(), Default::default());
    let [one, other] = [US, HUB].map(|node| {
        let hops = vec![BlindedHop { blinded_node_id: first, encrypted_payload: vec![] }; 2];
        let info = BlindedPayInfo {
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            cltv_expiry_delta: 144,
            htlc_minimum_msat: 0,
            htlc_maximum_msat: 100_000_000,
            features: BlindedHopFeatures::empty(),
        };
        let blinded = BlindedPaymentPath::from_blinded_path_and_payinfo(first, network.nodes[node].id, hops, info);
        let params = PaymentParameters::blinded(vec![blinded]).with_expiry_time(7200);
        let query = Query {
            graph: &graph.read_only(),
            payer: network.nodes[US].id,
            params: &RouteParameters::from_payment_params_and_value(params, 75_000_000),
            channels: &channels.iter().collect::<Vec<_>>(),
            hindrance: None,
            now_s: 0,
        };
        let path = pathfinder.route(ID, &query, 0).unwrap().paths.remove(0);
        pathfinder.sent(ID, HASH, path.clone(), None, 0);
        path
    });
    // The first part has the longest delay that the invoice allows.
    assert_eq!([&one, &other].map(|path| path.hops[0].cltv_expiry_delta), [144 + 6, 144 + 5]);
    assert_ne!(part_identity(&one), part_identity(&other));
}

#[test]
fn the_judge_counts_balances_fees_and_dead_nodes() {
    let mut network = with_detour();
    assert!(judge::is_possible(&network, PAYEE, 1_000_000_000, 5000));
    assert!(!judge::is_possible(&network, PAYEE, 1_000_000_001, 50_000));
    assert!(!judge::is_possible(&network, PAYEE, 1000, 999));
    network.nodes[HUB].away = 0..u64::MAX;
    assert!(!judge::is_possible(&network, PAYEE, 500_000_001, 50_000));
}
