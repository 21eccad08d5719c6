//! Fee rates by purpose: what we bid, and what we demand of peers. They are refreshed in the background, so that nothing
//! waits for an estimate. docs/reference/fees.md gives the reasons.
//!
//! Our commitments with anchors are rarely published, so they pay only what mempools and peers demand:
//!
//! | rule | why |
//! |---|---|
//! | two thirds of the estimate for 100 blocks | Core Lightning refuses less than half of that estimate |
//! | at least 1.25 times the mempool's floor | an LDK peer closes a channel whose rate is below its floor |
//! | the rate can fall to 25 sat/vB at once, and then at most halves every three hours | a peer's floor can be higher than ours, and a restarted bitcoind forgets its own |
//! | below 25 sat/vB, it falls at once to eight times the estimate for two blocks | Core Lightning and Eclair refuse ten times theirs |
//! | at most 100 sat/vB, or ten times the floor | Eclair refuses more |
//! | above 10 sat/vB, the rate at most doubles with each block | an LDK peer closes a channel whose rate is far above its estimate |
//! | a rise waits until every channel that we have funded stays within the signers' limit on fees | LDK gives all those channels the same rate |
//!
//! One bitcoind can be wrong or compromised, so the node takes the median of their estimates. With two:
//!
//! | for | the node uses |
//! |---|---|
//! | a claim with a deadline | the higher rate, because overpaying costs less than missing the deadline |
//! | a demand on a peer | the lower rate |
//! | a commitment, a withdrawal or a sweep | its previous rate, moved just far enough to lie between the two. After a start, the lower rate |
//!
//! If a bitcoind can also estimate from its mempool, the node asks only for the estimate from recent blocks, which a
//! quiet minute does not lower.
//!
//! The node accepts these rates, in sat/vB, from a peer that has opened a channel:
//!
//! | commitment | at least | at most |
//! |---|---|---|
//! | with anchors | 1, because a child can pay the rest | 250, or the estimate for two blocks plus 10 % plus 10, if that is more |
//! | without anchors | half the estimate for 100 blocks | 250, or twice that sum, if that is more |

mod reports;

use std::{
    cell::Cell,
    io,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use bitcoin::Network;
use lightning::chain::chaininterface::{ConfirmationTarget, FEERATE_FLOOR_SATS_PER_KW, FeeEstimator};
use parking_lot::RwLock;
pub use reports::FeeReports;

use crate::Bitcoind;

/// The highest rate that the node ever uses by itself: 1000 sat/vB, which is also the signers' default limit.
pub const MAX_FEE_RATE: u32 = sat_per_vb(1000);

/// The wallet and the signers estimate weights differently, so the wallet stays a little below their limit.
const MAX_WALLET_RATE: u32 = sat_per_vb(990);

/// Up to here, the rate of our commitments with anchors falls slowly even if our floor is low, because a peer's may be higher.
/// With more, peers would refuse our new channels for hours after a spike.
const UNSEEN_FLOOR: u32 = sat_per_vb(25);

/// The highest fee for money that nobody else can take: 5 %, or up to half of a small amount.
pub fn unhurried_budget_sat(worth_sat: u64) -> u64 {
    const ALWAYS_SAT: u64 = 10_000;
    (worth_sat / 20).max(ALWAYS_SAT.min(worth_sat / 2))
}

/// The rates that LDK and the wallet ask for, in satoshi per 1000 weight units.
pub struct FeeEstimates {
    network: Network,
    market: RwLock<Option<Market>>,
    /// From the last leader.
    inherited: RwLock<Option<Fading>>,
    /// See [`Self::limit_anchors`].
    most_for_anchors: AtomicU32,
    /// See [`Self::hold_anchors`].
    ceiling_for_anchors: AtomicU32,
    /// The last change of the rates before which [`Self::anchors_lag`] was true.
    lagged_at: RwLock<Option<Instant>>,
}

impl FeeEstimates {
    pub fn new(network: Network) -> Self {
        Self {
            network,
            market: RwLock::default(),
            inherited: RwLock::default(),
            most_for_anchors: u32::MAX.into(),
            ceiling_for_anchors: u32::MAX.into(),
            lagged_at: RwLock::default(),
        }
    }

    /// False on the main network until bitcoind has answered once. A leader waits for that, because a wrong guess closes
    /// channels.
    pub fn ready(&self) -> bool {
        self.network != Network::Bitcoin || self.market.read().is_some()
    }

    /// Asks all bitcoinds. After an error, the rates stay as they were.
    pub async fn refresh(&self, bitcoind: &Bitcoind) -> io::Result<()> {
        self.update(&FeeReports::ask(bitcoind, self.ready()).await?);
        Ok(())
    }

    pub fn update(&self, reports: &FeeReports) {
        self.note_lag();
        let mut market = self.market.write();
        *market = Some(Market::new(reports, market.as_ref()));
    }

    /// The rate for transactions without a deadline: withdrawals, fundings, sweeps.
    pub fn usual(&self) -> u32 {
        self.get_est_sat_per_1000_weight(ConfirmationTarget::NonAnchorChannelFee).min(MAX_WALLET_RATE)
    }

    /// The rate for a transaction of the wallet that should be in one of the next blocks.
    pub fn hurried(&self) -> u32 {
        with_margin(self.urgent()).min(MAX_WALLET_RATE)
    }

    /// The first bid for a claim with a deadline.
    pub fn urgent(&self) -> u32 {
        self.get_est_sat_per_1000_weight(ConfirmationTarget::UrgentOnChainSweep)
    }

    /// The lowest rate that mempools accept.
    pub fn floor(&self) -> u32 {
        self.market().floor.now.clamp(FEERATE_FLOOR_SATS_PER_KW, MAX_FEE_RATE)
    }

    /// The rate below which our commitments with anchors must not fall: LDK peers close a channel that goes below their
    /// mempool's floor, and our bitcoinds forget theirs when they restart.
    pub fn least_for_anchors(&self) -> u32 {
        let (inherited, now) = (*self.inherited.read(), Instant::now());
        let market = self.market();
        let least = market.anchors_least.at(now).max(inherited.map_or(0, |least| least.at(now)));
        // No peer's floor is that far above what the next blocks take.
        if least <= UNSEEN_FLOOR { least.min(market.high_next.saturating_mul(8)) } else { least }
    }

    /// Returns the rate that our commitments with anchors get unless [`Self::hold_anchors`] holds it back.
    pub fn wanted_for_anchors(&self) -> u32 {
        let limited = self.market().anchors.min(self.most_for_anchors.load(Ordering::Relaxed));
        limited.max(self.least_for_anchors()).clamp(FEERATE_FLOOR_SATS_PER_KW, MAX_FEE_RATE)
    }

    /// Whether our commitments with anchors get a lower rate than peers may demand, as in the first blocks of a spike.
    fn anchors_lag(&self) -> bool {
        let Market { floor, slow, .. } = self.market();
        let demanded = for_anchors(floor.now, slow.now).min(MAX_FEE_RATE);
        self.get_est_sat_per_1000_weight(ConfirmationTarget::AnchorChannelFee) < demanded
    }

    /// Whether [`Self::anchors_lag`] was true at any moment from `since` until now.
    pub fn anchors_have_lagged(&self, since: Instant) -> bool {
        self.anchors_lag() || *self.lagged_at.read() >= Some(since)
    }

    fn note_lag(&self) {
        if self.anchors_lag() {
            *self.lagged_at.write() = Some(Instant::now());
        }
    }

    /// Keeps our commitments with anchors at or below this rate, unless [`Self::least_for_anchors`] is higher.
    pub fn limit_anchors(&self, most: u32) {
        self.note_lag();
        self.most_for_anchors.store(most, Ordering::Relaxed);
    }

    /// Keeps our commitments with anchors at or below this rate, whatever the floor demands.
    pub fn hold_anchors(&self, ceiling: u32) {
        self.note_lag();
        self.ceiling_for_anchors.store(ceiling, Ordering::Relaxed);
    }

    /// Takes the leader's [`Self::least_for_anchors`], for the time when this replica leads.
    pub fn inherit(&self, least: u32) {
        *self.inherited.write() = Some(Fading::new(least, Instant::now(), None));
    }

    /// Runs `connect_block` without any demand on the fee rates of peers.
    ///
    /// At each block, LDK force-closes the channels whose rate has been below our demand for a day. That would happen in
    /// the middle of a spike, with a commitment that cannot confirm.
    pub fn without_demands<T>(connect_block: impl FnOnce() -> T) -> T {
        let before = DEMANDS.replace(false);
        let result = connect_block();
        DEMANDS.set(before);
        result
    }

    /// Runs LDK's `tick`, which sets the rates of our commitments, and keeps those without anchors at or below `ceiling`.
    /// The wallet and cooperative closes use the same estimate, and must not be held back.
    pub fn hold_without_anchors<T>(ceiling: u32, tick: impl FnOnce() -> T) -> T {
        let before = CEILING_WITHOUT_ANCHORS.replace(ceiling);
        let result = tick();
        CEILING_WITHOUT_ANCHORS.set(before);
        result
    }

    fn market(&self) -> Market {
        let known = *self.market.read();
        known.unwrap_or_else(|| Market::new(&FeeReports::default(), None))
    }
}

impl FeeEstimator for FeeEstimates {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        let rate = match target {
            ConfirmationTarget::AnchorChannelFee => {
                self.wanted_for_anchors().min(self.ceiling_for_anchors.load(Ordering::Relaxed))
            }
            // Our commitments keep a spike's rate for hours. Above this estimate, their fees would count as dust, and LDK
            // would add no HTLC to them.
            ConfirmationTarget::MaximumFeeEstimate => self.market().rate(target).max(self.least_for_anchors()),
            ConfirmationTarget::NonAnchorChannelFee => self.market().rate(target).min(CEILING_WITHOUT_ANCHORS.get()),
            _ => self.market().rate(target),
        };
        rate.clamp(FEERATE_FLOOR_SATS_PER_KW, MAX_FEE_RATE)
    }
}

thread_local! {
    static DEMANDS: Cell<bool> = const { Cell::new(true) };
    static CEILING_WITHOUT_ANCHORS: Cell<u32> = const { Cell::new(u32::MAX) };
}

/// What block space costs, from all bitcoinds together.
#[derive(Clone, Copy, Debug)]
struct Market {
    /// These three go into commitments and withdrawals, where a rate can be too high as well as too low.
    floor: Steady,
    usual: Steady,
    slow: Steady,
    /// For these three, too low is what loses money or channels.
    high_next: u32,
    high_soon: u32,
    high_usual: u32,
    /// For this one, too high is.
    low_slow: u32,
    /// The rate of our commitments with anchors, and its limit until the block after `height`.
    anchors: u32,
    anchors_limit: u32,
    /// What our floor has demanded of that rate, or a peer's may have.
    anchors_least: Fading,
    height: u32,
}

impl Market {
    /// The constants serve test networks and quiet times, when there are neither estimates nor full blocks.
    fn new(reports: &FeeReports, before: Option<&Self>) -> Self {
        let high_floor = middle(&reports.floor).map_or(0, |(_, high)| high);
        let high = |rates: &[u32], otherwise: u32| middle(rates).map_or(otherwise, |(_, high)| high).max(high_floor);
        let floor = Steady::new(&reports.floor, before.map(|market| market.floor), 0);
        let slow = Steady::new(&reports.slow, before.map(|market| market.slow), sat_per_vb(3));
        // LDK peers close a channel whose rate is ten times their own estimate, so they get a block to notice a jump.
        let anchors_limit = before.map_or(u32::MAX, |before| match before.height == reports.height {
            true => before.anchors_limit.min(before.anchors.saturating_mul(2).max(sat_per_vb(10))),
            false => before.anchors.saturating_mul(2).max(sat_per_vb(10)),
        });
        let (anchors, now) = (for_anchors(floor.now, slow.now).min(anchors_limit), Instant::now());
        let least = with_margin(floor.now).max(UNSEEN_FLOOR).min(anchors);
        let anchors_least = Fading::new(least, now, before.map(|it| it.anchors_least));
        Self {
            anchors,
            anchors_limit,
            anchors_least,
            height: reports.height,
            floor,
            usual: Steady::new(&reports.usual, before.map(|market| market.usual), sat_per_vb(4)),
            slow,
            // If it fell with lost estimates, the fees of our commitments would count as dust, and stop all payments.
            high_next: high(&reports.next, before.map_or(0, |before| before.high_next).max(sat_per_vb(20))),
            high_soon: high(&reports.soon, sat_per_vb(20)).max(with_margin(high_floor)),
            high_usual: high(&reports.usual, sat_per_vb(4)).max(with_margin(high_floor)),
            low_slow: middle(&reports.slow).map_or(0, |(low, _)| low),
        }
    }

    fn rate(&self, target: ConfirmationTarget) -> u32 {
        use ConfirmationTarget::*;
        match target {
            // Limits how much of a channel may go to fees and dust. It only rules out absurd rates.
            MaximumFeeEstimate => self.high_next.saturating_add(self.high_next / 10).saturating_add(sat_per_vb(10)),
            UrgentOnChainSweep => self.high_soon,
            // LDK also uses this for the penalty of a commitment without HTLCs.
            OutputSpendingFee => self.high_usual,
            NonAnchorChannelFee => self.usual.now.max(self.floor.now),
            AnchorChannelFee => self.anchors,
            // Nobody can raise the fee of such a commitment afterwards.
            MinAllowedNonAnchorChannelRemoteFee if DEMANDS.get() => self.low_slow / 2,
            // We can pay for these with a child, so no peer has to agree with us about the price.
            MinAllowedNonAnchorChannelRemoteFee | MinAllowedAnchorChannelRemoteFee | ChannelCloseMinimum => 0,
        }
    }
}

/// A rate that one of two bitcoinds cannot move alone.
#[derive(Clone, Copy, Debug)]
struct Steady {
    now: u32,
    /// Its last value that came from more than one bitcoind.
    agreed: Option<u32>,
}

impl Steady {
    fn new(rates: &[u32], before: Option<Self>, otherwise: u32) -> Self {
        let agreed = before.and_then(|before| before.agreed);
        // Two that disagree cannot outvote each other, so the last value breaks the tie.
        let now = middle(rates).map_or(otherwise, |(low, high)| agreed.unwrap_or(low).clamp(low, high));
        Self { now, agreed: if rates.len() > 1 { Some(now) } else { agreed } }
    }
}

/// A rate that falls no faster than the floor of a running bitcoind can.
#[derive(Clone, Copy, Debug)]
struct Fading {
    peak: u32,
    since: Instant,
}

impl Fading {
    /// Bitcoin Core's, for a mempool that is nearly empty. A fuller one takes up to four times as long.
    const HALF_LIFE: Duration = Duration::from_secs(3 * 3600);

    fn new(rate: u32, now: Instant, before: Option<Self>) -> Self {
        before.filter(|before| before.at(now) > rate).unwrap_or(Self { peak: rate, since: now })
    }

    fn at(self, now: Instant) -> u32 {
        // In whole minutes, so that all who ask at about the same time get the same rate.
        let minutes = now.saturating_duration_since(self.since).as_secs() / 60;
        let halvings = Duration::from_secs(minutes * 60).div_duration_f64(Self::HALF_LIFE);
        (f64::from(self.peak) / halvings.exp2()).round() as u32
    }
}

/// Core Lightning wants its mempool's minimum, and half of its estimate for 100 blocks. Eclair refuses more than ten times its
/// own rate, which is 10 sat/vB unless its mempool asks for more.
fn for_anchors(floor: u32, slow: u32) -> u32 {
    let most = floor.saturating_mul(10).max(sat_per_vb(100));
    (slow / 3 * 2).min(most).max(with_margin(floor))
}

/// The median twice, or the two values in the middle of an even number.
fn middle(rates: &[u32]) -> Option<(u32, u32)> {
    let mut rates = rates.to_vec();
    rates.sort_unstable();
    Some((*rates.get(rates.len().checked_sub(1)? / 2)?, rates[rates.len() / 2]))
}

/// Other mempools than ours may ask for a little more.
fn with_margin(floor: u32) -> u32 {
    floor.saturating_add(floor / 4)
}

const fn sat_per_vb(rate: u32) -> u32 {
    rate * 250
}

#[cfg(test)]
mod tests {
    use ConfirmationTarget::*;
    use lightning::chain::BestBlock;

    use super::*;
    use crate::Position;

    /// One bitcoind for each pair of its mempool's minimum and its estimate for every target, in sat/vB.
    fn reports(bitcoinds: &[(u32, u32)]) -> FeeReports {
        let (floor, all): (Vec<_>, Vec<_>) =
            bitcoinds.iter().map(|(floor, estimate)| (floor * 250, estimate.saturating_mul(250))).unzip();
        FeeReports { floor, next: all.clone(), soon: all.clone(), usual: all.clone(), slow: all, height: 0 }
    }

    fn estimates(history: &[&[(u32, u32)]]) -> impl Fn(ConfirmationTarget) -> u32 + use<> {
        let fees = FeeEstimates::new(Network::Bitcoin);
        history.iter().for_each(|bitcoinds| fees.update(&reports(bitcoinds)));
        move |target| fees.get_est_sat_per_1000_weight(target)
    }

    #[test]
    fn in_a_spike_peers_with_anchors_and_closes_need_only_the_lowest_rate() {
        let rate = estimates(&[&[(30, 300)]]);
        assert_eq!([MinAllowedAnchorChannelRemoteFee, ChannelCloseMinimum].map(&rate), [253, 253]);
        assert_eq!(rate(MinAllowedNonAnchorChannelRemoteFee), sat_per_vb(150));
        assert_eq!(FeeEstimates::without_demands(|| rate(MinAllowedNonAnchorChannelRemoteFee)), 253);
        assert_eq!(rate(MinAllowedNonAnchorChannelRemoteFee), sat_per_vb(150));
    }

    #[test]
    fn a_limit_lowers_only_our_commitments_with_anchors_and_not_below_the_floor() {
        let fees = FeeEstimates::new(Network::Bitcoin);
        fees.update(&reports(&[(100, 600)]));
        let rates = |most| {
            fees.limit_anchors(most);
            [AnchorChannelFee, NonAnchorChannelFee].map(|target| fees.get_est_sat_per_1000_weight(target) / 250)
        };
        assert_eq!([u32::MAX, sat_per_vb(160), sat_per_vb(100)].map(rates), [[400, 600], [160, 600], [125, 600]]);
        fees.hold_anchors(sat_per_vb(110));
        assert_eq!([u32::MAX, sat_per_vb(100)].map(rates), [[110, 600]; 2]);
    }

    #[test]
    fn a_lag_is_remembered_however_it_ends() {
        let ends: [fn(&FeeEstimates); 2] =
            [|fees| fees.limit_anchors(u32::MAX), |fees| fees.update(&reports(&[(1, 2)]))];
        for end in ends {
            let (fees, began) = (FeeEstimates::new(Network::Bitcoin), Instant::now());
            fees.update(&reports(&[(1, 60)]));
            fees.limit_anchors(sat_per_vb(10));
            assert!(fees.anchors_lag());
            end(&fees);
            assert!(!fees.anchors_lag() && fees.anchors_have_lagged(began));
            assert!(!fees.anchors_have_lagged(Instant::now() + Duration::from_secs(1)));
        }
    }

    #[test]
    fn core_lightning_and_eclair_accept_our_rate_for_commitments_with_anchors() {
        for floor in [1, 2, 8, 30, 120] {
            for slow in [1, 2, 5, 20, 150, 500].into_iter().filter(|slow| *slow >= floor) {
                let ours = f64::from(estimates(&[&[(floor, slow)]])(AnchorChannelFee)) / 250.0;
                let (floor, slow) = (f64::from(floor), f64::from(slow));
                let eclair_most = 10.0 * slow.min(10.0).max(1.25 * floor);
                let core_lightning_least = floor.max(slow / 2.0);
                assert!(ours <= eclair_most && ours >= floor, "{ours} at {floor}, {slow}");
                // No rate suits both if blocks are dear although mempools are empty.
                assert!(ours >= core_lightning_least || slow > 20.0 * floor.max(10.0), "{ours} at {floor}, {slow}");
            }
        }
    }

    #[test]
    fn one_liar_of_two_can_neither_lower_a_bid_nor_move_a_commitment() {
        let calm: &[_] = &[(1, 6), (1, 6)];
        let honest = estimates(&[calm]);
        let shared = [AnchorChannelFee, NonAnchorChannelFee];
        let dear = estimates(&[calm, &[(1, 6), (5000, u32::MAX)]]);
        assert_eq!(shared.map(&dear), shared.map(&honest));
        assert_eq!(dear(MinAllowedNonAnchorChannelRemoteFee), honest(MinAllowedNonAnchorChannelRemoteFee));
        assert_eq!([UrgentOnChainSweep, MaximumFeeEstimate].map(&dear), [MAX_FEE_RATE; 2]);

        let spike: &[_] = &[(100, 300), (100, 300)];
        let cheap = estimates(&[spike, &[(100, 300), (0, 0)]]);
        assert_eq!(shared.map(&cheap), shared.map(estimates(&[spike])));
        assert_eq!([UrgentOnChainSweep, OutputSpendingFee].map(&cheap), [sat_per_vb(300); 2]);
    }

    #[test]
    fn a_liar_that_was_alone_for_a_moment_does_not_keep_its_rate() {
        let (liar, both): (&[_], &[_]) = (&[(1, 900)], &[(1, 5), (1, 900)]);
        assert_eq!(estimates(&[liar, both])(NonAnchorChannelFee), sat_per_vb(5));
        assert_eq!(estimates(&[both, liar, both])(NonAnchorChannelFee), sat_per_vb(5));
    }

    #[test]
    fn our_rate_for_commitments_with_anchors_at_most_doubles_with_each_block() {
        let fees = FeeEstimates::new(Network::Bitcoin);
        fees.update(&reports(&[(1, 3)]));
        let rates = [0, 0, 1, 1, 2, 3, 4, 5].map(|height| {
            fees.update(&FeeReports { height, ..reports(&[(100, 100)]) });
            fees.get_est_sat_per_1000_weight(AnchorChannelFee) / 250
        });
        assert_eq!(rates, [10, 10, 20, 20, 40, 80, 125, 125]);
    }

    #[test]
    fn bitcoinds_that_restart_in_a_spike_take_no_commitment_below_the_peers_floor() {
        let fees = FeeEstimates::new(Network::Bitcoin);
        fees.update(&reports(&[(20, 400), (20, 400)]));
        let highest = fees.get_est_sat_per_1000_weight(MaximumFeeEstimate);
        fees.update(&FeeReports { floor: vec![250; 2], ..FeeReports::default() });
        assert_eq!(fees.get_est_sat_per_1000_weight(AnchorChannelFee).div_ceil(250), 25);
        assert_eq!(fees.get_est_sat_per_1000_weight(MaximumFeeEstimate), highest);

        let (restarted, mut position) =
            (FeeEstimates::new(Network::Bitcoin), Position::from(BestBlock::from_network(Network::Bitcoin)));
        position.least_for_anchors = fees.least_for_anchors();
        restarted.inherit(Position::decode(&position.encode()).unwrap().least_for_anchors);
        assert_eq!(restarted.get_est_sat_per_1000_weight(AnchorChannelFee).div_ceil(250), 25);

        let least = fees.market().anchors_least;
        let later = [1, 2].map(|halvings| least.at(least.since + Fading::HALF_LIFE * halvings) / 250);
        assert_eq!(later, [12, 6]);
    }

    #[test]
    fn a_falling_estimate_takes_no_commitment_below_a_floor_that_only_the_peer_has() {
        let after = |estimate| estimates(&[&[(1, estimate)], &[(1, 6)]])(AnchorChannelFee);
        assert_eq!([6, 30, 150].map(after), [4, 20, 25].map(sat_per_vb));
    }

    #[test]
    fn a_fading_rate_stays_below_what_calm_peers_refuse() {
        let after = |estimate| estimates(&[&[(1, 150)], &[(1, estimate)]])(AnchorChannelFee);
        assert_eq!([1, 2, 4].map(after), [8, 16, 25].map(sat_per_vb));
    }

    #[test]
    fn a_held_rate_without_anchors_lasts_only_for_the_tick() {
        let rate = estimates(&[&[(1, 150)]]);
        let held =
            FeeEstimates::hold_without_anchors(sat_per_vb(20), || [NonAnchorChannelFee, AnchorChannelFee].map(&rate));
        assert_eq!(held, [20, 100].map(sat_per_vb));
        assert_eq!(rate(NonAnchorChannelFee), sat_per_vb(150));
    }

    #[test]
    fn after_a_spike_the_fees_of_our_commitments_are_no_dust() {
        let fees = estimates(&[&[(100, 300)], &[(1, 2)]]);
        let [ours, highest] = [AnchorChannelFee, MaximumFeeEstimate].map(fees);
        assert!(ours > sat_per_vb(100) && highest + 1 >= ours, "{ours} and {highest} sat/kw");
    }

    #[test]
    fn a_penalty_stays_above_the_floor_whether_its_channel_had_htlcs_or_not() {
        let rate = estimates(&[&[(40, 30)]]);
        assert_eq!([UrgentOnChainSweep, OutputSpendingFee].map(rate), [sat_per_vb(50); 2]);
    }

    #[test]
    fn two_of_three_decide() {
        for liar in [(0, 0), (900, 900)] {
            let rate = estimates(&[&[(1, 2)], &[(20, 50), liar, (20, 50)]]);
            assert_eq!([UrgentOnChainSweep, NonAnchorChannelFee].map(rate), [sat_per_vb(50); 2]);
        }
    }

    #[test]
    fn without_estimates_no_bid_is_below_the_mempools_minimum() {
        let fees = FeeEstimates::new(Network::Bitcoin);
        assert!(!fees.ready() && FeeEstimates::new(Network::Regtest).ready());
        fees.update(&FeeReports { floor: vec![sat_per_vb(40)], ..FeeReports::default() });
        assert!(fees.ready());
        for target in [UrgentOnChainSweep, OutputSpendingFee, NonAnchorChannelFee, AnchorChannelFee] {
            assert!(fees.get_est_sat_per_1000_weight(target) >= sat_per_vb(40), "{target:?}");
        }
    }
}
