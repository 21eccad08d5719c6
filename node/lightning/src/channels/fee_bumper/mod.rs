//! Pays the fees of our commitments with anchors, and of their HTLCs, with the wallet's coins.
//!
//! LDK asks for each claim alone, at a rate that knows neither the claim's value nor the wallet. So its events are only
//! collected, and a *round* decides about all of them: [`stakes`] says what each claim is worth and when it is due, [`rates`]
//! what it bids, [`allot`] with which coins, and [`package`] builds its transactions. [`refused`] adds the
//! commitments that LDK cannot ask for, and [`reorganised`] those that it forgets. [`recall`] moves a coin from one
//! claim to another, and [`mod@split`] keeps the claims from holding all coins.
//!
//! Penalties, and the HTLCs of a peer's commitment, pay out of their own value, and LDK chooses their fee. It first bids the
//! estimate for 6 blocks, or for 12 if the channel had no HTLCs, but at most half of the value. It then follows a rising
//! estimate, or else adds 25 % every 15 blocks: at every third in the last 15, and at each in the last three. After an
//! outage, only the six newest of the missed blocks count.

mod allot;
mod package;
mod rates;
mod recall;
pub mod refused;
pub mod reorganised;
mod split;
mod stakes;
pub(super) mod weights;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bitcoin::{Amount, OutPoint, Transaction, Txid};
use holdfast_chain::FeeEstimates;
use holdfast_commit::encode::encode_monitor;
use holdfast_commit::{broadcaster::BufferedBroadcaster, events::LockedEventHandler, queue::CommitLock};
use holdfast_encoding::EncodedMonitor;
use holdfast_gossip::Logger;
use holdfast_signer_client::RemoteKeys;
use holdfast_wallet::{Bid, ClaimCoin, SigningWallet, Wallet};
use lightning::{
    chain::{
        ClaimId,
        chaininterface::{BroadcasterInterface, ConfirmationTarget, FeeEstimator},
        channelmonitor::Balance,
    },
    events::{EventsProvider, bump_transaction::BumpTransactionEvent},
    ln::types::ChannelId,
    sign::HTLCDescriptor,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub use self::rates::ANCHOR_SAT;
use self::{
    allot::{Allotment, Request, allot},
    rates::{Estimates, rate_of},
    recall::{Recall, recalls},
    split::{Split, split},
    stakes::Closing,
};
use super::{spends::ChannelSpends, unfunded::Unfunded};
use crate::ldk::ChainMonitor;

pub struct FeeBumper {
    pub broadcaster: Arc<BufferedBroadcaster>,
    pub keys: Arc<RemoteKeys>,
    pub wallet: Arc<Wallet>,
    pub signing_wallet: Arc<SigningWallet>,
    pub fees: Arc<FeeEstimates>,
    pub unfunded: Arc<Unfunded>,
    pub spends: Arc<ChannelSpends>,
    pub logger: Logger,
    pub claims: Arc<Claims>,
}

/// The claims that need the wallet's coins. A new leader's first round finds them again.
#[derive(Default)]
pub struct Claims {
    /// LDK's newest event for each.
    events: Mutex<HashMap<ClaimId, BumpTransactionEvent>>,
    /// What the last round did for each.
    served: Mutex<HashMap<ClaimId, Served>>,
    /// The channels' outputs that the last round has claimed, with or without coins.
    outputs: Mutex<Claimed>,
    due: Notify,
}

/// Each output's value, and the transaction that claims it, if that is signed.
pub type Claimed = BTreeMap<OutPoint, (Amount, Option<Txid>)>;

#[derive(Clone, Default)]
struct Served {
    /// The newest bid that was signed, and its transactions.
    signed: Option<(Bid, Vec<Transaction>)>,
    is_underfunded: bool,
    deadline: Option<u32>,
}

impl Claims {
    /// Asks for a round: a block or a claim is new.
    pub fn wake(&self) {
        self.due.notify_one();
    }

    pub async fn woken(&self) {
        self.due.notified().await;
    }

    /// Whether a claim with a deadline waits for a block.
    pub fn are_urgent(&self) -> bool {
        lock(&self.served).values().any(|served| served.deadline.is_some())
    }

    pub fn outputs(&self) -> Claimed {
        lock(&self.outputs).clone()
    }

    /// How many claims bid less than they should, because the wallet lacks coins or the signer refuses the fee.
    pub fn underfunded(&self) -> usize {
        lock(&self.served).values().filter(|served| served.is_underfunded).count()
    }
}

impl FeeBumper {
    /// Notes the event for the next round.
    pub fn handle(&self, event: BumpTransactionEvent) {
        let (id, _) = ids(&event);
        lock(&self.claims.events).insert(id, event);
        if !lock(&self.claims.served).contains_key(&id) {
            self.claims.wake();
        }
    }

    /// Broadcasts all claims again, with the bids that are due at `height`. `events` must pass LDK's requests for coins to
    /// [`Self::handle`].
    pub fn round(
        &self,
        locked: &CommitLock<'_>,
        monitors: &ChainMonitor,
        events: &impl LockedEventHandler,
        height: u32,
    ) {
        // A request from the blocks that a takeover has replayed may be settled already. Its coins would never become free.
        monitors.process_pending_events(&events.under(locked));
        lock(&self.claims.events).clear();
        let broadcaster = NoticesInputs { broadcaster: &self.broadcaster, inputs: RefCell::default() };
        let closing = self.repeat_claims(monitors, &broadcaster);
        let mut outputs = broadcaster.claimed(&self.spends);
        monitors.process_pending_events(&events.under(locked));
        let mut events = std::mem::take(&mut *lock(&self.claims.events));
        let served_by_ldk: BTreeSet<ChannelId> = events.values().map(|event| ids(event).1).collect();
        for channel in closing.keys().filter(|channel| !served_by_ldk.contains(*channel)) {
            match monitors.get_monitor(*channel).ok().and_then(|monitor| refused::close(&self.keys, &*monitor)) {
                Some((_, Some(event))) => drop(events.insert(ids(&event).0, event)),
                Some((commitment, None)) => self.broadcaster.broadcast_transactions(&[&commitment]),
                None => {}
            }
        }
        let before = lock(&self.claims.served).clone();
        let (mut served, mut bidding, mut requests) = (HashMap::new(), Vec::new(), Vec::new());
        for (id, mut event) in events {
            // A channel that closed during this round has asked for the next one.
            let Some(closing) = closing.get(&ids(&event).1) else { continue };
            if !self.keep_unspent(&mut event, monitors) {
                continue;
            }
            match self.request(&mut event, closing, before.get(&id), height) {
                Some(request) => {
                    bidding.push(event);
                    requests.push(request);
                }
                None => {
                    self.broadcast_commitment(&event);
                    served.insert(id, Served::default());
                }
            }
        }
        let mut coins = if requests.is_empty() { Vec::new() } else { self.wallet.claim_coins() };
        let mut allotments = allot(&requests, &coins, height);
        let upcoming = closing.values().map(|closing| closing.expiries.range(height + 1..).count()).sum();
        if let Some(split) = split(&requests, &allotments, &coins, upcoming, height) {
            self.split(&split);
            coins = self.wallet.claim_coins();
            allotments = allot(&requests, &coins, height);
        }
        let recalls = recalls(&requests, &allotments, &coins);
        if !recalls.is_empty() {
            recalls.iter().for_each(|recall| self.recall(recall));
            coins = self.wallet.claim_coins();
            allotments = allot(&requests, &coins, height);
        }
        for ((request, event), allotment) in requests.iter().zip(&bidding).zip(allotments) {
            let before = before.get(&request.id).cloned().unwrap_or_default();
            let now = self.serve(request, event, allotment, &coins, before);
            let txid = now.signed.as_ref().and_then(|(_, package)| package.last()).map(Transaction::compute_txid);
            outputs.extend(spent_by(event).into_iter().map(|(output, value)| (output, (value, txid))));
            served.insert(request.id, now);
        }
        *lock(&self.claims.served) = served;
        *lock(&self.claims.outputs) = outputs;
    }

    /// Makes LDK broadcast the claims that pay their own fees, and repeat its events for the others.
    fn repeat_claims(&self, monitors: &ChainMonitor, broadcaster: &NoticesInputs<'_>) -> HashMap<ChannelId, Closing> {
        let repeat = |id| {
            let monitor = monitors.get_monitor(id).ok().filter(|monitor| monitor.has_pending_claims())?;
            let fees = NoticesUrgency { fees: &self.fees, is_urgent: Cell::new(false) };
            monitor.rebroadcast_pending_claims(broadcaster, &fees, &self.logger);
            let balances = self.unfunded.left_in(&monitor);
            let on_close = balances.iter().filter(|balance| matches!(balance, Balance::ClaimableOnChannelClose { .. }));
            let has_htlcs = fees.is_urgent.get();
            let offered = match has_htlcs && on_close.clone().next().is_some() {
                true => EncodedMonitor::parse(&encode_monitor(&*monitor, 0))
                    .and_then(|encoded| encoded.commitments.offered_htlcs()),
                false => None,
            };
            let balance_sat = on_close.map(Balance::claimable_amount_satoshis).sum();
            let expiries = balances.iter().filter_map(|balance| match balance {
                Balance::MaybeTimeoutClaimableHTLC { claimable_height, .. } => Some(*claimable_height),
                _ => None,
            });
            Some((id, Closing { balance_sat, has_htlcs, offered, expiries: expiries.collect() }))
        };
        monitors.list_monitors().into_iter().filter_map(repeat).collect()
    }

    /// Takes the HTLCs that a block has settled out of a claim, and frees their coins. Returns whether anything is left.
    ///
    /// If LDK learns a preimage after the HTLC's output was spent, as by the watchtower, it asks for that claim for ever.
    fn keep_unspent(&self, event: &mut BumpTransactionEvent, monitors: &ChainMonitor) -> bool {
        let BumpTransactionEvent::HTLCResolution { channel_id, htlc_descriptors, .. } = event else { return true };
        let Ok(balances) = monitors.get_monitor(*channel_id).map(|monitor| monitor.get_claimable_balances()) else {
            return true;
        };
        let unsettled = balances.iter().filter_map(|balance| match balance {
            Balance::ContentiousClaimable { payment_hash, .. }
            | Balance::MaybeTimeoutClaimableHTLC { payment_hash, .. }
            | Balance::MaybePreimageClaimableHTLC { payment_hash, .. } => Some(payment_hash),
            _ => None,
        });
        let unsettled: BTreeSet<_> = unsettled.collect();
        // The parts of a payment share their hash. The spends tell them apart, but are kept only for a day.
        let spent: BTreeSet<_> =
            self.spends.confirmed().into_iter().flat_map(|tx| tx.input).map(|input| input.previous_output).collect();
        let is_settled = |htlc: &mut HTLCDescriptor| {
            spent.contains(&htlc.outpoint()) || !unsettled.contains(&htlc.htlc.payment_hash)
        };
        for settled in htlc_descriptors.extract_if(.., is_settled) {
            self.wallet.release_claims(settled.outpoint());
        }
        !htlc_descriptors.is_empty()
    }

    /// `None` if the claim needs no coins now.
    fn request(
        &self,
        event: &mut BumpTransactionEvent,
        closing: &Closing,
        before: Option<&Served>,
        height: u32,
    ) -> Option<Request> {
        let (id, _) = ids(event);
        let estimates = Estimates { urgent: self.fees.urgent(), usual: self.fees.usual() };
        let last = self.wallet.last_bid(&id);
        let about = last.as_ref().map_or(0, |bid| bid.rate).max(estimates.urgent);
        let earlier = last.as_ref().and_then(|bid| bid.deadline).or(before.and_then(|served| served.deadline));
        let claim = stakes::claim(event, closing, earlier, about, height).with_time_to_rise(last.as_ref(), height);
        let rate = claim.rate(last.as_ref(), estimates, height)?;
        let by_itself = match event {
            BumpTransactionEvent::ChannelClose { commitment_tx, commitment_tx_fee_satoshis, .. } => {
                rate_of(*commitment_tx_fee_satoshis, commitment_tx.weight().to_wu())
            }
            BumpTransactionEvent::HTLCResolution { .. } => 0,
        };
        let is_outbid = claim.deadline.is_none() || rate < estimates.urgent;
        // With a deadline, even a commitment that seems to pay enough gets a child, whose bid can rise.
        let rate = if claim.deadline.is_some() { rate.max(by_itself + 1) } else { rate };
        let is_child = matches!(event, BumpTransactionEvent::ChannelClose { .. });
        (rate > by_itself && claim.budget_sat() > 0).then_some(Request { id, claim, rate, is_outbid, is_child, last })
    }

    fn serve(
        &self,
        request: &Request,
        event: &BumpTransactionEvent,
        Allotment { bid, is_short }: Allotment,
        coins: &[ClaimCoin],
        before: Served,
    ) -> Served {
        let (id, channel) = ids(event);
        let signed = bid.and_then(|bid| match before.signed {
            Some(signed) if signed.0 == bid => Some(signed),
            older => {
                // The signers may refuse the fee, and a lower bid is better than none.
                let known = older.iter().map(|(bid, _)| bid).chain(&request.last);
                let lower = rates::halves(&bid, known.map(|bid| bid.rate).max().unwrap_or(0));
                [bid].into_iter().chain(lower).find_map(|bid| self.sign(event, bid, coins)).or(older)
            }
        });
        match &signed {
            Some((_, package)) => self.broadcaster.broadcast_transactions(&package.iter().collect::<Vec<_>>()),
            None => self.broadcast_commitment(event),
        }
        let bids = signed.as_ref().map_or(0, |(bid, _)| bid.rate);
        let is_underfunded = is_short || bids + rates::REPLACEMENT_RATE <= request.rate;
        if is_underfunded && !before.is_underfunded {
            tracing::warn!(
                %channel, claim = hex::encode(id.0), deadline = request.claim.deadline,
                wanted_sat_per_vb = request.rate / 250, bid_sat_per_vb = bids / 250,
                "a claim cannot pay the fee that it needs: send bitcoin to the wallet, and look for refusals by the \
                 signers"
            );
        }
        Served { signed, is_underfunded, deadline: request.claim.deadline }
    }

    fn sign(&self, event: &BumpTransactionEvent, bid: Bid, coins: &[ClaimCoin]) -> Option<(Bid, Vec<Transaction>)> {
        let (id, channel) = ids(event);
        if !self.wallet.reserve_for(id, &needs(event), &bid.coins) {
            // A withdrawal took one of the coins during this round.
            self.claims.wake();
            return None;
        }
        let package = package::build(self, event, &bid, coins)?;
        let (txid, Bid { rate, fee_sat, deadline, coins, .. }) = (package.last()?.compute_txid(), &bid);
        tracing::info!(%channel, %txid, sat_per_vb = rate / 250, fee_sat, deadline, ?coins, "bidding for a claim");
        self.wallet.record_bid(id, bid.clone());
        Some((bid, package))
    }

    /// If this fails, the claim takes the coins directly, which newer nodes relay.
    fn recall(&self, Recall { coins, fee_sat }: &Recall) {
        let built = self.wallet.build_recall(coins, Amount::from_sat(*fee_sat)).map_err(|error| error.to_string());
        match built.and_then(|psbt| self.signing_wallet.sign(psbt).map_err(|error| error.to_string())) {
            Ok(tx) => {
                tracing::info!(txid = %tx.compute_txid(), fee_sat, ?coins, "recalling UTXOs for a more urgent claim");
                self.wallet.recalled(&tx);
                self.broadcaster.broadcast_transactions(&[&tx]);
            }
            Err(error) => tracing::warn!(%error, ?coins, "cannot recall UTXOs for a more urgent claim"),
        }
    }

    /// If this fails, a claim takes the whole coin.
    fn split(&self, &Split { coin, pieces, piece_sat, fee_sat }: &Split) {
        let built =
            self.wallet.build_split(coin, &vec![Amount::from_sat(piece_sat); pieces], Amount::from_sat(fee_sat));
        let signed = built.map_err(|error| error.to_string()).and_then(|psbt| {
            let signed = self.signing_wallet.sign(psbt.clone());
            signed.inspect_err(|_| self.wallet.release(&psbt.unsigned_tx)).map_err(|error| error.to_string())
        });
        match signed {
            Ok(tx) => {
                tracing::info!(txid = %tx.compute_txid(), fee_sat, %coin, pieces, "splitting a UTXO for claims");
                self.wallet.saw_unconfirmed(&tx);
                self.broadcaster.broadcast_transactions(&[&tx]);
            }
            Err(error) => tracing::warn!(%error, %coin, "cannot split a UTXO for claims"),
        }
    }

    /// A commitment may confirm without a child, or with one of the peer's.
    fn broadcast_commitment(&self, event: &BumpTransactionEvent) {
        if let BumpTransactionEvent::ChannelClose { commitment_tx, .. } = event {
            self.broadcaster.broadcast_transactions(&[commitment_tx]);
        }
    }
}

/// LDK asks for the urgent rate exactly if a channel has HTLCs, and tells that in no other way.
///
/// Check this when you take a new LDK: versions after 0.2.9 may also ask for that rate after a breach.
struct NoticesUrgency<'a> {
    fees: &'a FeeEstimates,
    is_urgent: Cell<bool>,
}

impl FeeEstimator for NoticesUrgency<'_> {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        self.is_urgent.set(target == ConfirmationTarget::UrgentOnChainSweep);
        self.fees.get_est_sat_per_1000_weight(target)
    }
}

/// LDK shows the claims that pay their own fees only by broadcasting them.
struct NoticesInputs<'a> {
    broadcaster: &'a BufferedBroadcaster,
    inputs: RefCell<BTreeMap<OutPoint, Txid>>,
}

impl NoticesInputs<'_> {
    /// Those that are unspent outputs of a confirmed commitment or HTLC transaction.
    fn claimed(self, spends: &ChannelSpends) -> Claimed {
        let mut inputs = self.inputs.into_inner();
        let confirmed = if inputs.is_empty() { Vec::new() } else { spends.confirmed() };
        for input in confirmed.iter().flat_map(|tx| &tx.input) {
            inputs.remove(&input.previous_output);
        }
        let parents: HashMap<_, _> = confirmed.iter().map(|tx| (tx.compute_txid(), tx)).collect();
        let value = |of: OutPoint| Some(parents.get(&of.txid)?.output.get(of.vout as usize)?.value);
        inputs.into_iter().filter_map(|(output, txid)| Some((output, (value(output)?, Some(txid))))).collect()
    }
}

impl BroadcasterInterface for NoticesInputs<'_> {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        for tx in transactions {
            let txid = tx.compute_txid();
            self.inputs.borrow_mut().extend(tx.input.iter().map(|input| (input.previous_output, txid)));
        }
        self.broadcaster.broadcast_transactions(transactions);
    }
}

fn spent_by(event: &BumpTransactionEvent) -> Vec<(OutPoint, Amount)> {
    match event {
        BumpTransactionEvent::ChannelClose { anchor_descriptor: anchor, .. } => vec![(anchor.outpoint, anchor.value)],
        BumpTransactionEvent::HTLCResolution { htlc_descriptors: htlcs, .. } => {
            htlcs.iter().map(|it| (it.outpoint(), it.htlc.to_bitcoin_amount())).collect()
        }
    }
}

fn ids(event: &BumpTransactionEvent) -> (ClaimId, ChannelId) {
    match event {
        BumpTransactionEvent::ChannelClose { claim_id, channel_id, .. }
        | BumpTransactionEvent::HTLCResolution { claim_id, channel_id, .. } => (*claim_id, *channel_id),
    }
}

/// The outputs that the claim spends, and its channel's funding output.
fn needs(event: &BumpTransactionEvent) -> BTreeSet<OutPoint> {
    let channel = match event {
        BumpTransactionEvent::ChannelClose { anchor_descriptor: anchor, .. } => {
            Some(&anchor.channel_derivation_parameters)
        }
        BumpTransactionEvent::HTLCResolution { htlc_descriptors: htlcs, .. } => {
            htlcs.first().map(|htlc| &htlc.channel_derivation_parameters)
        }
    };
    let spent = spent_by(event).into_iter().map(|(output, _)| output);
    let funding = channel.and_then(|channel| channel.transaction_parameters.funding_outpoint);
    spent.chain(funding.map(|funding| funding.into_bitcoin_outpoint())).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
