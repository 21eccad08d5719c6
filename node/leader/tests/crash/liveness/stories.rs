//! The story of one channel with the hostile peer: it opens, carries payments, closes on chain, and is archived.
//!
//! A seed draws each move by itself, so that no story is written for a known fault.

use bitcoin::{Amount, OutPoint};
use lightning::ln::channelmanager::RecentPaymentDetails;

use super::{
    BLOCKS_TO_EXPIRY,
    cases::{Case, Choice},
    interruptions::{self, Interruption},
    money::{Books, Commitment},
    peer::{FUNDINGS, Funding, Role},
    points::PointLies,
    run::Run,
    scenarios::Scenario::{self, *},
    spends::OddSpend,
};
use crate::rng::Rng;

/// LDK archives a monitor 4,032 blocks after its last claim.
const BLOCKS_TO_ARCHIVE: u32 = 4032;
const DEPTH: u64 = 6;
const ANCHOR: Amount = Amount::from_sat(330);
/// After so many blocks, anybody may spend an anchor.
const ANCHOR_DELAY: u32 = 16;

#[derive(Debug)]
pub struct Story {
    opening: Case,
    lies: PointLies,
    /// It comes before the channel has its confirmations.
    early_exchange: Option<Case>,
    /// Whether the peer opens a second channel, and pays through both.
    has_two_channels: bool,
    exchanges: Vec<Case>,
    /// Whether the peer then lowers its fee rate, and pays us all that it can.
    drains: bool,
    published: Option<Commitment>,
    /// Each spends an output of the one before. The first spends a false funding, or an anchor.
    spends: Vec<OddSpend>,
    /// After the channel is archived, the peer opens another one in this way, under another node id.
    return_after_archiving: Option<Case>,
}

/// A value that stands twice is drawn twice as often.
const OPENINGS: &[(Choice, &[u64])] = &[
    (Choice::CapacitySat, &[200_000, 1_000_000, 2_000_000]),
    (Choice::PushMsat, &[0, 50_000_000]),
    (Choice::OpeningRate, &[253, 1000, 62_500]),
    (Choice::Anchors, &[1, 1, 1, 0]),
    (Choice::Confirmations, &[6, 6, 6, 6, 5, 1]),
    (Choice::Funding, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 3, 4, 5, 5]),
];

const EXCHANGES: &[Scenario] = &[
    PeerPays,
    PeerPays,
    PeerPays,
    PeerForwards,
    WeFail,
    WePay,
    CustomerPaysPeer,
    PeerChangesFee,
    PeerCloses,
    CloseWithHtlc,
];

/// A channel that lacks confirmations carries no payment.
const EARLY_EXCHANGES: &[Scenario] = &[PeerCloses, PeerCloses, PeerChangesFee];

const TERMS: &[(Choice, &[u64])] = &[
    (Choice::AmountMsat, &[354_000, 354_000, 100_000_000, u64::MAX]),
    (Choice::Parts, &[1, 2, 50]),
    (Choice::FeeRate, &[253, 62_500]),
];

const RETURNS: &[(Choice, &[u64])] = &[(Choice::Funding, &[2, 6, 6, 6])];

impl Story {
    pub fn of_seed(seed: u64) -> Self {
        // The run draws from the seed itself.
        let rng = &mut Rng::new(!seed);
        // Most stories meet only one kind of interruption, but often. That reaches more moments than a little of each.
        let kinds = match rng.below(6) {
            0 => vec![],
            1 => interruptions::ALL.to_vec(),
            _ => vec![*rng.pick(&interruptions::ALL).unwrap()],
        };
        let case = |rng: &mut Rng, scenarios: &[Scenario], choices: &[(Choice, &[u64])]| {
            let scenario = *rng.pick(scenarios).unwrap();
            let choices = choices.iter().map(|(choice, values)| (*choice, *rng.pick(values).unwrap())).collect();
            let is_calm = kinds.is_empty() || rng.one_in(4);
            let interruptions = if is_calm { vec![] } else { interruptions::draw(rng, &kinds) };
            Case { choices, interruptions, ..Case::honest(scenario) }
        };
        let opening = case(rng, &[PeerOpens, PeerOpens, WeOpen], OPENINGS);
        let is_early = opening.chosen(Choice::Confirmations, DEPTH) < DEPTH;
        let (lags, is_hasty) = if rng.one_in(4) { (!rng.one_in(4), !rng.one_in(4)) } else { (false, false) };
        let any = Commitment::Number(rng.below(50) as usize);
        let commitments = [Commitment::First, Commitment::Newest, Commitment::HighestFee, Commitment::HighestFee, any];
        Self {
            opening,
            lies: PointLies::new(lags, is_hasty),
            early_exchange: is_early.then(|| case(rng, EARLY_EXCHANGES, TERMS)),
            has_two_channels: rng.one_in(4),
            exchanges: (0..=rng.below(3)).map(|_| case(rng, EXCHANGES, TERMS)).collect(),
            drains: rng.one_in(2),
            published: if rng.one_in(8) { None } else { rng.pick(&commitments).copied() },
            spends: (0..rng.below(3)).map(|_| OddSpend::draw(rng)).collect(),
            return_after_archiving: rng.one_in(8).then(|| case(rng, &[PeerOpens], RETURNS)),
        }
    }

    fn funding(&self) -> Funding {
        match self.opening.scenario {
            PeerOpens => FUNDINGS[self.opening.chosen(Choice::Funding, 0) as usize],
            _ => Funding::Real,
        }
    }

    /// Whether the peer keeps to the protocol until it publishes a commitment, and nobody pauses the signer.
    fn is_honest(&self) -> bool {
        let mut interruptions = self
            .exchanges
            .iter()
            .chain(&self.early_exchange)
            .chain([&self.opening])
            .flat_map(|case| &case.interruptions);
        self.lies == PointLies::default()
            && self.funding() == Funding::Real
            && interruptions.all(|(interruption, _)| *interruption != Interruption::Pause)
    }
}

impl Run<'_> {
    pub fn tell(&mut self, story: &Story) {
        self.note_move(story);
        self.hostility.books = Some(Books::default());
        self.hostility.points = story.lies;
        self.open_beside_customer(&story.opening);
        let false_output = self.hostile.false_output.filter(|_| story.funding() == Funding::OwnUtxo);
        if let Some(case) = &story.early_exchange {
            self.beside_customer(case, Self::perform);
            self.mine(DEPTH as u32);
        }
        if story.has_two_channels {
            self.hostility.spreads_parts = true;
            self.open_beside_customer(&Case::honest(PeerOpens));
        }
        for case in &story.exchanges {
            self.beside_customer(case, Self::perform);
        }
        if story.drains {
            self.drain();
        }
        if story.is_honest() {
            assert_eq!(*self.signer.heard().refusals.lock().unwrap(), [], "the signer refuses an honest peer");
        }

        let mut spent = self.end_on_chain(story).or(false_output.map(|it| it.into_bitcoin_outpoint()));
        for spend in &story.spends {
            spent = spent.and_then(|spent| self.spend_oddly(spent, spend));
        }
        self.must_end_payments();
        if let Some(case) = &story.return_after_archiving {
            self.note_move("archiving");
            self.replace_hostile_peer();
            self.hostility.points = PointLies::default();
            self.must_end_forwards();
            // The first blocks end the claims, and only then does LDK begin to count.
            [10, 10, 200, BLOCKS_TO_ARCHIVE].into_iter().for_each(|blocks| self.mine_and_claim(blocks));
            self.open_beside_customer(case);
        }
        self.finish(6);
    }

    fn open_beside_customer(&mut self, case: &Case) {
        self.connect(Role::Hostile);
        self.settle();
        self.beside_customer(case, |run, case| {
            run.between_steps();
            run.open(case.scenario == WeOpen, case);
        });
    }

    /// Pays in shrinking amounts, so that a refusal of the last payment does not save us.
    fn drain(&mut self) {
        self.beside_customer(&Case { choices: vec![(Choice::FeeRate, 253)], ..Case::honest(PeerPays) }, |run, case| {
            run.change_fee_by_peer(case);
        });
        for divisor in [2, 2, 1] {
            let Some(channel) = self.channel_at_peer(Role::Hostile) else { return };
            let choices =
                vec![(Choice::AmountMsat, channel.next_outbound_htlc_limit_msat / divisor), (Choice::Parts, 1)];
            self.beside_customer(&Case { choices, ..Case::honest(PeerPays) }, Self::perform);
        }
    }

    /// Publishes the story's commitment, and judges what our node recovers. Returns an anchor that anybody may spend.
    fn end_on_chain(&mut self, story: &Story) -> Option<OutPoint> {
        let channel = self.hostile_channel().filter(|_| story.funding() == Funding::Real)?;
        let commitment = self.publish(&channel, story.published?)?;
        self.note_move("the commitment is published");
        let has_anchors = channel.channel_type.is_some_and(|it| it.supports_anchors_zero_fee_htlc_tx());
        if has_anchors && !channel.is_outbound && !story.has_two_channels {
            self.must_recover(&commitment, story.opening.chosen(Choice::PushMsat, 0));
        }
        self.mine_and_claim(1);
        self.mine_and_claim(ANCHOR_DELAY);
        let vout = commitment.output.iter().position(|output| output.value == ANCHOR)?;
        Some(OutPoint::new(commitment.compute_txid(), vout as u32))
    }

    /// Each of our payments must end at the latest when its HTLC has expired. If it needs a takeover, the doctor must say so.
    fn must_end_payments(&mut self) {
        let unended = |run: &Self| -> Vec<_> {
            let hash = |payment| match payment {
                RecentPaymentDetails::Pending { payment_hash, .. } => Some(payment_hash),
                RecentPaymentDetails::Abandoned { payment_hash, .. } => Some(payment_hash),
                _ => None,
            };
            let stuck = run.ours.node.stuck_payments();
            let pending = run.ours.manager.list_recent_payments().into_iter().filter_map(hash);
            pending.filter(|hash| !stuck.contains(hash)).collect()
        };
        for _ in 0..BLOCKS_TO_EXPIRY / 3 {
            if unended(self).is_empty() {
                return;
            }
            self.mine_and_claim(3);
        }
        assert_eq!(unended(self), [], "these payments never end");
    }

    /// Each HTLC from or to the customer that the peer has left open must end, and the customer's channel must outlive it.
    ///
    /// This precedes a leap of many blocks, during which our node could neither claim an HTLC nor fail it back.
    fn must_end_forwards(&mut self) {
        for _ in 0..BLOCKS_TO_EXPIRY / 3 {
            let channel = self.customers_channel();
            if channel.pending_inbound_htlcs.is_empty() && channel.pending_outbound_htlcs.is_empty() {
                return;
            }
            self.mine_and_claim(3);
        }
        let channel = self.customers_channel();
        let unended = (channel.pending_inbound_htlcs, channel.pending_outbound_htlcs);
        assert_eq!(unended, (vec![], vec![]), "these forwards never end");
    }
}
