//! Decides what the hostile peer does in each seed. Consecutive seeds go through lists, so no value depends on luck.

use std::{collections::BTreeSet, sync::LazyLock};

use bitcoin::secp256k1::PublicKey;
use holdfast_hub::Incoming;

use super::{
    interruptions::{self, Interruption},
    layout::{ChannelNames, Edit, Names},
    messages::{HOP_PAYLOAD, INIT, INVOICE_REQUEST, MESSAGES},
    onions::{FailureData, failure_codes},
    scenarios::Scenario::{self, *},
    states::{STATES, State},
};
use crate::rng::Rng;

/// One exchange with the hostile peer.
#[derive(Clone, Debug)]
pub struct Case {
    pub scenario: Scenario,
    pub attack: Option<Attack>,
    /// Boundary values that the peer's LDK itself uses, and so signs.
    pub choices: Vec<(Choice, u64)>,
    /// Each comes after so many steps.
    pub interruptions: Vec<(Interruption, u64)>,
}

#[derive(Clone, Debug)]
pub enum Attack {
    /// Changes each message of this name.
    Message(&'static str, Edit),
    /// Changes the onion of each HTLC.
    Payload(Edit),
    InvoiceRequest(Edit),
    /// Fails each HTLC with this code.
    Failure(u16, FailureData),
    /// Sends messages out of turn, as long as the state lasts. They follow the table, from this index on.
    Invent(State, usize),
    /// Happens to the message that follows so many others.
    Disorder(Disorder, u64),
}

#[derive(Clone, Copy, Debug)]
pub enum Disorder {
    Drop,
    Repeat,
    /// The next message overtakes it.
    Delay,
    /// An older message precedes it.
    Replay,
    /// Invented messages precede it.
    Invent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    CapacitySat,
    PushMsat,
    OpeningRate,
    ToSelfDelay,
    HtlcMinimumMsat,
    ReserveMillionths,
    MaxHtlcs,
    Depth,
    /// With 0, the channel has no anchors.
    Anchors,
    /// How many blocks follow the funding at once.
    Confirmations,
    /// An index into [`FUNDINGS`](super::peer::FUNDINGS).
    Funding,
    AmountMsat,
    Parts,
    ExpiryDelta,
    FeeRate,
    ClosingRate,
    /// The length of the witness program that a close pays to. With 0, it pays to our own wallet.
    ClosingProgram,
    /// The TLV type of an onion message's contents.
    OnionContents,
}

impl Choice {
    pub fn is_about_opening(self) -> bool {
        CHOICES.iter().any(|(choice, scenarios, _)| *choice == self && scenarios.contains(&PeerOpens))
    }
}

const RATES: &[u64] = &[62_500, 253, 62_501, 25_000, 1_000_000, u32::MAX as u64];

/// An amount is cut down to what the channel can carry.
const CHOICES: &[(Choice, &[Scenario], &[u64])] = &[
    (
        Choice::AmountMsat,
        &[PeerPays, WePay, PeerSendsKeysend],
        &[u64::MAX, 1, 999, 353_999, 354_000, 546_000, 1_017_000],
    ),
    (Choice::AmountMsat, &[PeerForwards, CustomerPaysPeer], &[1, 353_999, 354_000]),
    (Choice::Parts, &[PeerPays, PeerForwards], &[50, 22, 23, 51, 484]),
    (Choice::ExpiryDelta, &[PeerPays, PeerForwards], &[499_999_000, 0, 1, 3, 39, 40, 41, 42, 1943, 1944, 2015, 2016]),
    (Choice::Funding, &[PeerOpens], &[1, 2, 3, 4]),
    (Choice::OnionContents, &[PeerPaysOffer], &[65, 66, 68, 70, 72, 74, 65_536, 65_538, 75_540, 75_544, u64::MAX]),
    (Choice::FeeRate, &[PeerChangesFee, CloseBesideFee], RATES),
    (Choice::ClosingRate, &[PeerCloses], &[u32::MAX as u64, 0, 253, 62_500, 1_000_000]),
    (Choice::ClosingProgram, &[PeerCloses, CloseWithHtlc], &[0, 2, 32, 40]),
    (Choice::CapacitySat, &[PeerOpens], &[1_000_000_000, 20_000, 19_999, 16_777_215, 16_777_216, 1_000_000_001]),
    (Choice::PushMsat, &[PeerOpens, WeOpen], &[0, 1, 353_999, 354_000, 990_000_000, 997_000_000, 1_000_000_000]),
    (Choice::OpeningRate, &[PeerOpens], RATES),
    (Choice::ToSelfDelay, &[PeerOpens, WeOpen], &[2016, 144, 2017, 65_535]),
    (Choice::HtlcMinimumMsat, &[PeerOpens, WeOpen], &[0, 989_999_999, 999_999_999]),
    (Choice::ReserveMillionths, &[PeerOpens, WeOpen], &[0, 400_000, 989_000]),
    (Choice::MaxHtlcs, &[PeerOpens, WeOpen], &[1, 483]),
    (Choice::Depth, &[PeerOpens, WeOpen], &[1, 144]),
];

/// The seeds of the short form. They reach each state, and put the largest number into each field of LDK's messages.
pub const SHORT_SEEDS: u64 = 14;

pub fn of_seed(seed: u64, rng: &mut Rng) -> Vec<Case> {
    let n = seed.saturating_sub(1) as usize;
    let at = |list: &[Case], index: usize| list[index % list.len()].clone();
    let last = if n.is_multiple_of(2) { at(&FAILURES, n / 2) } else { disorder(rng) };
    let edit = |index| at(&EDITS, 4 * n + index);
    let mut cases =
        vec![edit(0), invention(2 * n), edit(1), at(&CHOSEN, n), edit(2), invention(2 * n + 1), edit(3), last];
    // Shows that the scenarios get as far as they should.
    if n == 0 {
        cases.splice(..0, Scenario::PAYMENTS.map(Case::honest));
    }
    // Later seeds also combine their cases with others.
    for case in cases.iter_mut().filter(|_| seed > SHORT_SEEDS) {
        if rng.one_in(4) {
            let is_relevant = |other: &&Case| [case.scenario, PeerOpens].contains(&other.scenario);
            let relevant: Vec<_> = CHOSEN.iter().filter(is_relevant).collect();
            case.choices.extend(&rng.pick(&relevant).unwrap().choices);
        }
        if rng.one_in(4) {
            case.interruptions = interruptions::draw(rng, &interruptions::ALL);
        }
    }
    cases
}

impl Case {
    pub fn honest(scenario: Scenario) -> Self {
        Self { scenario, attack: None, choices: vec![], interruptions: vec![] }
    }

    pub fn attacked(scenario: Scenario, attack: Attack) -> Self {
        Self { attack: Some(attack), ..Self::honest(scenario) }
    }

    pub fn choice_of(&self, choice: Choice) -> Option<u64> {
        self.choices.iter().find(|(made, _)| *made == choice).map(|(_, value)| *value)
    }

    pub fn chosen(&self, choice: Choice, usual: u64) -> u64 {
        self.choice_of(choice).unwrap_or(usual)
    }
}

/// Each boundary value in each message that LDK sends, in each of its scenarios. The most extreme come first.
static EDITS: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let channel = ChannelNames::default();
    let names = Names { node: PublicKey::from_slice(&[2; 33]).unwrap(), own: channel, foreign: channel };
    let mut ranked = Vec::new();
    let mut add = |scenarios: &[Scenario], rank: usize, attack: Attack| {
        let cases = scenarios.iter().map(|scenario| Case::attacked(*scenario, attack.clone()));
        ranked.extend((rank..).step_by(3).zip(cases));
    };
    for message in MESSAGES {
        for edit in message.layout.edits() {
            // A malformed message only ends the connection.
            let bytes = message.encode(message.layout.sample(&names), Some(&edit), &names, &[]);
            if message.kind == INIT || Incoming::decode(&bytes).is_some() {
                add(message.scenarios, edit.rank, Attack::Message(message.name, edit));
            }
        }
    }
    for edit in HOP_PAYLOAD.edits() {
        add(&[PeerPays, PeerForwards, PeerSendsKeysend, PeerPaysOffer], edit.rank, Attack::Payload(edit));
    }
    for edit in INVOICE_REQUEST.edits() {
        add(&[PeerPaysOffer], edit.rank, Attack::InvoiceRequest(edit));
    }
    in_order(ranked)
});

static CHOSEN: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let mut ranked = Vec::new();
    for (choice, scenarios, values) in CHOICES {
        for (later, scenario) in scenarios.iter().enumerate() {
            let case = |value: &u64| Case { choices: vec![(*choice, *value)], ..Case::honest(*scenario) };
            ranked.extend((later..).zip(values.iter().map(case)));
        }
    }
    in_order(ranked)
});

static FAILURES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let with = |data| failure_codes().map(move |code| Case::attacked(PeerFails, Attack::Failure(code, data)));
    FailureData::ALL.into_iter().flat_map(with).collect()
});

fn in_order(mut ranked: Vec<(usize, Case)>) -> Vec<Case> {
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, case)| case).collect()
}

/// An invention has at least so many messages, so that one round through the states sends each type.
pub const LEAST_INVENTED: usize = 3;

/// Each round through the states begins with the next type, so that each type comes first in each state.
fn invention(n: usize) -> Case {
    let (round, index) = (n / STATES.len(), n % STATES.len());
    let (state, scenario) = STATES[index];
    Case::attacked(scenario, Attack::Invent(state, LEAST_INVENTED * index + round))
}

fn disorder(rng: &mut Rng) -> Case {
    let all = [Disorder::Drop, Disorder::Repeat, Disorder::Delay, Disorder::Replay, Disorder::Invent];
    let attack = Attack::Disorder(*rng.pick(&all).unwrap(), rng.below(5));
    Case::attacked(*rng.pick(&Scenario::ALL).unwrap(), attack)
}

#[test]
fn p9_the_short_form_has_the_largest_number_in_each_field() {
    let largest = |cases: &[Case]| -> BTreeSet<_> {
        let is_largest = |attack: &&Attack| match attack {
            Attack::Message(_, edit) | Attack::Payload(edit) | Attack::InvoiceRequest(edit) => edit.rank == 0,
            _ => false,
        };
        cases.iter().flat_map(|case| &case.attack).filter(is_largest).map(|attack| format!("{attack:?}")).collect()
    };
    let short: Vec<_> = (1..=SHORT_SEEDS).flat_map(|seed| of_seed(seed, &mut Rng::new(seed))).collect();
    assert_eq!(largest(&short), largest(&EDITS), "raise SHORT_SEEDS");
}
