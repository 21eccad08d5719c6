//! Limits the fee of cooperative closes of channels that we opened. We pay that fee.
//!
//! We accept any fee that costs less than a force-close. But LDK tells the peer the highest fee that it accepts, and an LDK
//! peer then asks for exactly that. So our first offer names the usual fee, and only a peer that does not agree is offered
//! more.
//!
//! Our first offer is also the lowest fee that LDK accepts, and it force-closes if a peer without ranges names less, or twice
//! names more than our highest. LND does both, and comes closer by a tenth each time it hears our fee. So we repeat our offer
//! until its fee is in our range.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    mem,
    ops::Deref,
    time::Duration,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::closing::weight;
use lightning::{
    chain::chaininterface::{ConfirmationTarget, FeeEstimator},
    ln::{
        channelmanager::AChannelManager,
        msgs::{ClosingSigned, MessageSendEvent},
        types::ChannelId,
    },
    util::config::ChannelConfigUpdate,
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a peer has to answer the first offer. LDK force-closes after a minute without an agreement.
const PATIENCE: Duration = Duration::from_secs(10);

/// The amount that the first offer adds to our own estimate: LDK's default.
const USUAL_EXTRA_SAT: u64 = 1000;

/// How much we would pay to get our money immediately, and not after the delay of a force-close.
const DELAY_SAT: u64 = 5000;

/// The weight of a commitment without HTLCs and of the child that pays for it (BOLT 3).
const COMMITMENT_AND_CHILD: u64 = weight::COMMITMENT + weight::CHILD;
/// The weight of the transaction that sweeps our delayed output.
const SWEEP: u64 = 480;

/// Limits the fees of closes, for the gate.
pub trait LimitFees: Send + Sync {
    /// Makes LDK accept what a force-close would cost at the current fee rates. Call it before LDK handles the peer's
    /// `shutdown`, which is when LDK computes its limits.
    fn raise_limit(&self, peer: &PublicKey, channel: &ChannelId);

    /// Lowers first offers to the usual fee, and repeats an offer with the full range if the peer has not answered.
    fn limit_offers(&self, events: &mut Vec<MessageSendEvent>);

    /// Whether the answer to the peer's offer is ours again. LDK must then not see the peer's.
    fn insists(&self, peer: &PublicKey, theirs: &ClosingSigned) -> bool;
}

/// Limits the fees of a manager's cooperative closes.
pub struct CloseFees<M, F> {
    manager: M,
    fees: F,
    patience: Duration,
    offers: Mutex<BTreeMap<ChannelId, Offer>>,
}

/// Our first offer for a channel.
struct Offer {
    peer: PublicKey,
    /// The offer as LDK created it, with the highest fee that we accept.
    whole: ClosingSigned,
    /// When the peer was offered less. `None` once it knows the whole offer.
    since: Option<Instant>,
    /// How far the peer's last fee was outside our range. This must shrink, or the two would haggle for ever.
    gap_sat: Option<u64>,
    is_due: bool,
}

impl<M: Deref, F: Deref> CloseFees<M, F>
where
    M::Target: AChannelManager,
    F::Target: FeeEstimator,
{
    pub fn new(manager: M, fees: F) -> Self {
        Self { manager, fees, patience: PATIENCE, offers: Mutex::default() }
    }

    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// The amount that LDK adds to its estimate. `None` if we do not pay for the close, or if the channel does not
    /// exist.
    fn extra(&self, peer: &PublicKey, channel: &ChannelId) -> Option<u64> {
        let channels = self.manager.get_cm().list_channels_with_counterparty(peer);
        let details = channels.into_iter().find(|details| details.channel_id == *channel && details.is_outbound)?;
        Some(details.config?.force_close_avoidance_max_fee_satoshis)
    }
}

impl<M, F> LimitFees for CloseFees<M, F>
where
    M: Deref + Send + Sync,
    M::Target: AChannelManager,
    F: Deref + Send + Sync,
    F::Target: FeeEstimator,
{
    fn raise_limit(&self, peer: &PublicKey, channel: &ChannelId) {
        if self.extra(peer, channel).is_none() {
            return;
        }
        let most = Some(force_close_cost(&*self.fees));
        let update = ChannelConfigUpdate { force_close_avoidance_max_fee_satoshis: most, ..Default::default() };
        if let Err(error) = self.manager.get_cm().update_partial_channel_config(peer, &[*channel], &update) {
            tracing::warn!(%channel, ?error, "cannot raise the fee limit for the close of a channel");
        }
    }

    fn limit_offers(&self, events: &mut Vec<MessageSendEvent>) {
        let mut offers = self.offers.lock();
        for event in events.iter_mut() {
            let MessageSendEvent::SendClosingSigned { node_id, msg } = event else { continue };
            match offers.entry(msg.channel_id) {
                // We have accepted the peer's fee. If our second offer crossed it, a range would make the peer go on.
                Entry::Occupied(_) if self.extra(node_id, &msg.channel_id).is_none() => {
                    if let Some(range) = &mut msg.fee_range {
                        (range.min_fee_satoshis, range.max_fee_satoshis) = (msg.fee_satoshis, msg.fee_satoshis);
                    }
                }
                // This is another round or another connection, so the peer did not agree to less.
                Entry::Occupied(mut offer) => (offer.get_mut().since, offer.get_mut().gap_sat) = (None, None),
                Entry::Vacant(offers) => {
                    let Some(extra) = self.extra(node_id, &msg.channel_id) else { continue };
                    let (peer, whole, since) = (*node_id, msg.clone(), Some(Instant::now()));
                    offers.insert(Offer { peer, whole, since, gap_sat: None, is_due: false });
                    if let Some(range) = &mut msg.fee_range {
                        let usual = (range.max_fee_satoshis + USUAL_EXTRA_SAT).saturating_sub(extra);
                        range.max_fee_satoshis = usual.clamp(msg.fee_satoshis, range.max_fee_satoshis);
                    }
                }
            }
        }
        offers.retain(|channel, offer| self.extra(&offer.peer, channel).is_some());
        for offer in offers.values_mut() {
            if offer.since.take_if(|since| since.elapsed() >= self.patience).is_some() {
                tracing::info!(channel = %offer.whole.channel_id, "the peer does not accept the usual fee for the close; offering more");
                offer.is_due = true;
            }
            if mem::take(&mut offer.is_due) {
                events.push(MessageSendEvent::SendClosingSigned { node_id: offer.peer, msg: offer.whole.clone() });
            }
        }
    }

    fn insists(&self, peer: &PublicKey, theirs: &ClosingSigned) -> bool {
        let mut offers = self.offers.lock();
        let Some(offer) = offers.get_mut(&theirs.channel_id).filter(|offer| offer.peer == *peer) else { return false };
        let lowest = offer.whole.fee_satoshis;
        let highest = offer.whole.fee_range.as_ref().map_or(lowest, |range| range.max_fee_satoshis);
        let gap = lowest.saturating_sub(theirs.fee_satoshis).max(theirs.fee_satoshis.saturating_sub(highest));
        let insists = theirs.fee_range.is_none() && gap > 0 && offer.gap_sat.replace(gap).is_none_or(|last| gap < last);
        if insists {
            (offer.since, offer.is_due) = (None, true);
        }
        insists
    }
}

/// The cost of a force-close to us.
fn force_close_cost(fees: &(impl FeeEstimator + ?Sized)) -> u64 {
    let cost = |weight, target| weight * u64::from(fees.get_est_sat_per_1000_weight(target)) / 1000;
    cost(COMMITMENT_AND_CHILD, ConfirmationTarget::UrgentOnChainSweep)
        + cost(SWEEP, ConfirmationTarget::OutputSpendingFee)
        + DELAY_SAT
}
