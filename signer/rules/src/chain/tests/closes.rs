//! Who gets each output of a closed channel, and when the ledger learns of it.

use std::slice::from_ref;

use super::*;
use crate::sightings::{Fate, Output, Sightings};

const THEIRS: FundingSpend = FundingSpend::Commitment(Side::Counterparty, 0);
const HASH: Digest = Bytes([1; 32]);

impl World {
    /// Opens a channel with these HTLCs in block 101, and confirms a side's commitment in block 102.
    fn closed_by(side: Side, htlcs: &[Listed]) -> (Self, Transaction) {
        let mut world = Self::new();
        let funding = world.open(true);
        let commitment = world.commit(&funding, htlcs);
        if side == Side::Holder {
            let Funding { holder, counterparty, .. } = &mut world.channel.fundings[0];
            mem::swap(holder, counterparty);
        }
        world.mine(from_ref(&commitment));
        (world, commitment)
    }

    /// Opens a channel with these HTLCs in block 101, and confirms an unknown transaction in block 102.
    fn breached(htlcs: &[Listed], outputs: &[u64]) -> (Self, Transaction) {
        let mut world = Self::new();
        let funding = world.open(true);
        world.commit(&funding, htlcs);
        let breach = transaction(spend(&funding, 0), outputs);
        world.mine(from_ref(&breach));
        (world, breach)
    }

    fn fates(&self) -> Vec<Fate> {
        self.channel.sightings.outputs.iter().map(|output| output.fate).collect()
    }
}

/// Spends the first output of a transaction to one script.
fn claim(of: &Transaction, sequence: u32, script: ScriptBuf, values: &[u64]) -> Transaction {
    let mut claim = transaction(TxIn { sequence: Sequence(sequence), ..spend(of, 0) }, values);
    claim.output[0].script_pubkey = script;
    claim
}

#[test]
fn each_htlc_gets_an_output_of_its_own() {
    let htlcs = [htlc(true, 3000, 4), htlc(true, 2000, 1), htlc(true, 2000, 2), htlc(true, 500, 3)];
    let (world, _) = World::closed_by(Side::Counterparty, &htlcs);
    let sightings = &world.channel.sightings;
    assert_eq!(Vec::from_iter(sightings.outputs.iter().map(|output| output.index)), [1, 2, u32::MAX, 0]);
    assert_eq!([2, 3].map(|index| sightings.has_forgotten(THEIRS, index)), [false, true]);
    assert!(!sightings.has_forgotten(FundingSpend::Commitment(Side::Holder, 0), 3));
    assert_eq!(sightings.unpunished(), None);
}

#[test]
fn the_peer_claims_from_their_commitment_only_with_a_second_level_transaction() {
    for (sequence, payee, is_ours) in [
        (1, script(1).to_p2wsh(), false),
        (2, script(1).to_p2wsh(), true),
        (1, script(1), true),
        (1, script(HOME).to_p2wsh(), true),
    ] {
        for outgoing in [true, false] {
            let (mut world, commitment) = World::closed_by(Side::Counterparty, &[htlc(outgoing, 2000, 1)]);
            world.mine(&[claim(&commitment, sequence, payee.clone(), &[2000])]);
            world.wait(4);
            assert!(!world.channel.ledger.is_settled());
            world.wait(1);
            let ledger = &world.channel.ledger;
            let moved = (ledger.offered_msat(&HASH) > 0, ledger.settled_msat(&HASH) > 0);
            assert_eq!(moved, (outgoing && !is_ours, !outgoing && is_ours), "{sequence}, {payee}");
            assert!(ledger.is_settled());
        }
    }
}

#[test]
fn we_claim_from_our_commitment_only_what_pays_us_the_whole_htlc() {
    use v1::ChannelType::{AnchorsZeroFeeHtlc, StaticRemoteKey};
    for (kind, sat_per_kw, payee, values, is_ours) in [
        (AnchorsZeroFeeHtlc, Some(2000), HOME, &[20_000, 5][..], true),
        (AnchorsZeroFeeHtlc, Some(2000), HOME, &[19_999], false),
        (AnchorsZeroFeeHtlc, Some(2000), 1, &[20_000], false),
        (StaticRemoteKey, Some(2000), HOME, &[18_594], true),
        (StaticRemoteKey, Some(2000), HOME, &[18_593], false),
        (StaticRemoteKey, Some(2000), HOME, &[18_594, 5], false),
        (StaticRemoteKey, None, HOME, &[1], true),
    ] {
        let (mut world, commitment) = World::closed_by(Side::Holder, &[htlc(false, 20_000, 1)]);
        let parameters = v1::ChannelParameters { channel_type: kind.into(), ..Default::default() };
        world.channel.fundings[0].parameters.encoded = parameters.encode_to_vec();
        if let Some(rate) = sat_per_kw {
            world.channel.endorsements.entry(0).or_default().feerate_sat_per_kw = rate;
        }
        world.mine(&[claim(&commitment, 1, script(payee), values)]);
        assert_eq!(world.fates(), [if is_ours { Fate::Ours(103) } else { Fate::Theirs(103) }], "{kind:?}, {values:?}");
    }
}

#[test]
fn a_payment_is_claimed_when_all_its_incoming_htlcs_are() {
    let output = |outgoing, payment, fate| Output { index: 0, htlc: Some(htlc(outgoing, 2000, payment)), fate };
    let claimed = output(false, 1, Fate::Ours(103));
    for (outputs, expected) in [
        (vec![], false),
        (vec![claimed, output(false, 1, Fate::Unspent)], false),
        (vec![claimed, output(true, 1, Fate::Unspent), output(false, 2, Fate::Unspent)], true),
    ] {
        assert_eq!(Sightings { outputs, ..Sightings::default() }.has_claimed(&HASH), expected);
    }
}

#[test]
fn an_incoming_htlc_outlasts_the_close_while_its_forward_may_wait() {
    let dust = [Listed { expiry: 155, ..htlc(false, 500, 1) }];
    for (mut world, _) in [World::closed_by(Side::Counterparty, &dust), World::breached(&dust, &[330])] {
        world.wait(12);
        assert_eq!((world.view.height, world.payments()), (114, vec![1]));
        world.wait(1);
        assert!(world.payments().is_empty());
    }
}

#[test]
fn a_final_breach_ends_our_htlcs_unless_the_record_was_lost() {
    for (lost, drawn_msat) in [(false, 0), (true, 2_000_000)] {
        let (mut world, _) = World::breached(&[htlc(true, 2000, 1)], &[700_000]);
        world.channel.lost = lost;
        world.wait(4);
        assert_eq!(world.channel.ledger.offered_msat(&HASH), 2_000_000);
        world.wait(1);
        assert_eq!(world.channel.ledger.offered_msat(&HASH), drawn_msat);
    }
}

#[test]
fn an_unknown_spend_is_a_breach_unless_it_can_be_a_signed_close() {
    for (close_signed, lost, lock_time, sequence, is_breach) in [
        (false, false, 0, 0, true),
        (false, true, 0, 0, false),
        (true, false, 0x2000_0001, 0x8000_0001, true),
        (true, false, 0x2000_0001, 0, false),
        (true, false, 0, 0x8000_0001, false),
    ] {
        let mut world = World::new();
        let closing = claim(&world.open(true), sequence, script(1), &[700_000]);
        world.channel.close_signed = close_signed;
        world.channel.lost = lost;
        world.mine(&[Transaction { lock_time: LockTime::from_consensus(lock_time), ..closing }]);
        assert_eq!(world.channel.sightings.unpunished().is_some(), is_breach, "{lock_time:x}, {sequence:x}");
    }
}

#[test]
fn small_outputs_of_a_breach_count_only_if_they_add_up() {
    for (last_sat, watched) in [(838, 1), (839, 200)] {
        // With 839, the outputs below 1,000 sat have 100,000 sat together.
        let outputs = [&[HOME, 1000, 330, 331, last_sat][..], &[500; 197]].concat();
        assert_eq!(World::breached(&[], &outputs).0.fates().len(), watched);
    }
}

#[test]
fn a_penalty_follows_an_htlc_to_its_second_level() {
    let (mut world, breach) = World::breached(&[], &[20_000]);
    let moved = claim(&breach, 1, script(1).to_p2wsh(), &[20_000]);
    world.wait(7);
    let fork = world.miner.clone();
    world.mine(from_ref(&moved));
    assert_eq!(world.channel.sightings.unpunished(), Some(110));
    let coins = [spend(&breach, 0), spend(&moved, 0), spend(&moved, 1)];
    assert_eq!(
        coins.map(|coin| world.channel.sightings.created_at(coin.previous_output)),
        [Some(102), Some(110), None]
    );
    world.reorganise(fork);
    assert_eq!(world.channel.sightings.unpunished(), Some(102));
    let penalty = claim(&moved, 1, script(HOME), &[20_000]);
    world.mine(&[moved, penalty]);
    world.wait(4);
    assert_eq!((world.channel.sightings.unpunished(), world.channel.ledger.has_ended()), (None, false));
    world.wait(1);
    assert!(world.channel.ledger.has_ended());
}

#[test]
fn a_second_level_output_is_due_again_if_its_penalty_is_undone() {
    let (mut world, breach) = World::breached(&[], &[20_000]);
    let moved = claim(&breach, 1, script(1).to_p2wsh(), &[20_000]);
    world.mine(from_ref(&moved));
    let fork = world.miner.clone();
    world.mine(&[claim(&moved, 1, script(HOME), &[20_000])]);
    world.reorganise(fork);
    assert_eq!(world.channel.sightings.unpunished(), Some(103));
}

#[test]
fn a_reorganisation_undoes_the_claims_in_its_blocks() {
    let moved = |spent| Fate::Moved { height: 103, to: (HASH, 0), spent };
    for (fate, undone) in
        [(Fate::Ours(105), Fate::Unspent), (Fate::Theirs(105), Fate::Unspent), (moved(Some(105)), moved(None))]
    {
        assert_eq!([105, 106].map(|first| fate.before(first)), [undone, fate]);
    }
}

/// A node with thousands of channels must not copy each record for each block.
#[test]
fn a_block_skips_channels_whose_transactions_are_final() {
    let mut open = World::new();
    let funding = open.open(true);
    open.commit(&funding, &[htlc(false, 2000, 1)]);
    let (closed, _) = World::closed_by(Side::Counterparty, &[htlc(true, 2000, 1)]);
    for (world, final_at) in [(open, 106), (closed, 107)] {
        let concerns = |first: u32| Progress { first, before: first - 1, blocks: &[] }.concerns(&world.channel);
        assert_eq!([final_at, final_at + 1].map(concerns), [true, false]);
    }
}
