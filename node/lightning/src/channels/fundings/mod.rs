//! Funds one or several channels with one transaction, of our wallet or of another.
//!
//! 1. Every peer accepts its channel, which gives its address.
//! 2. A wallet builds the transaction, and LDK gets only the outpoints.
//! 3. Every peer signs our first commitment, and those signatures are committed.
//! 4. Only now does the wallet sign. So no signed transaction exists before we could get all the money back.
//!
//! If a channel closes before step 4, as an unsigned one does at a takeover, the whole funding fails.

mod external;
mod record;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{Amount, FeeRate, Network, OutPoint, Psbt, ScriptBuf, TxOut, secp256k1::PublicKey};
use holdfast_chain::{Bitcoind, FeeEstimates};
use holdfast_commit::{
    broadcaster::BufferedBroadcaster,
    kv::BufferedKv,
    queue::{CommitLock, CommitQueue},
};
use holdfast_gossip::first_hop::{close_limits::CloseLimits, commitment_fee::has_anchors};
use holdfast_model::Effect;
use holdfast_proto::{error::Error, rule::Rule};
use holdfast_requests::calls::outcomes::Outcomes;
use holdfast_signer_client::with_slots;
use holdfast_wallet::{Pays, Reserve, SigningWallet, Spend, Wallet, WalletError};
use lightning::{
    chain::{chaininterface::BroadcasterInterface, transaction},
    ln::{channel_state::ChannelDetails, types::ChannelId},
    util::{config::UserConfig, errors::APIError},
};
use parking_lot::{Mutex, MutexGuard};

use self::record::Member;
pub use self::record::{Funding, Source, Stage};
use super::{unfunded::Unfunded, user_id};
use crate::ldk::{ChainMonitor, ChannelManager};

const NAMESPACE: &str = "fundings";
const FORMER_NAMESPACE: &str = "funding";
/// How long a peer may take to decline a channel, and to accept the next proposal.
const NEGOTIATION: Duration = Duration::from_secs(30);

pub struct Fundings {
    parts: FundingParts,
    /// Those that can still change. The key-value store has every one.
    known: Mutex<BTreeMap<u128, Funding>>,
    /// Why the signer, the wallet or the node last refused a funding. We tell the operator, but not the peer.
    refused: Mutex<Option<(u128, Error)>>,
}

pub struct FundingParts {
    pub network: Network,
    pub kv: Arc<BufferedKv>,
    pub queue: Arc<CommitQueue>,
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub wallet: Arc<Wallet>,
    pub signing_wallet: Arc<SigningWallet>,
    pub fees: Arc<FeeEstimates>,
    pub bitcoind: Arc<Bitcoind>,
    pub broadcaster: Arc<BufferedBroadcaster>,
    pub unfunded: Arc<Unfunded>,
    pub outcomes: Arc<Outcomes>,
    pub close_limits: Arc<CloseLimits>,
}

/// A channel to ask a peer for.
pub struct NewChannel {
    pub peer: PublicKey,
    pub user_id: u128,
    pub capacity_sat: u64,
    pub push_msat: u64,
    pub config: UserConfig,
}

#[derive(Debug, thiserror::Error)]
#[error("the record of a pending funding transaction `{0}` does not parse")]
pub struct FundingError(String);

/// Whether a stored funding has this transaction, signed or not.
pub fn is_stored(kv: &BufferedKv, txid: bitcoin::Txid) -> bool {
    let read = |name: &String| serde_json::from_slice::<Funding>(&kv.get(NAMESPACE, name)?).ok();
    kv.names(NAMESPACE).iter().filter_map(read).any(|funding| funding.txid == Some(txid))
}

impl Fundings {
    pub fn load(parts: FundingParts) -> Result<Self, FundingError> {
        let this = Self { parts, known: Mutex::default(), refused: Mutex::default() };
        let kv = &this.parts.kv;
        for name in kv.names(NAMESPACE) {
            let funding = this.read(&name).ok_or(FundingError(name))?;
            this.known().extend(funding.is_followed().then_some((funding.id, funding)));
        }
        for name in kv.names(FORMER_NAMESPACE) {
            let stored = u128::from_str_radix(&name, 16).ok().zip(kv.get(FORMER_NAMESPACE, &name));
            let funding = stored.and_then(|(id, bytes)| Funding::of_former(id, &bytes));
            let funding = funding.ok_or_else(|| FundingError(name.clone()))?;
            this.parts.queue.with_state(|locked| {
                this.save(locked, funding);
                kv.delete(FORMER_NAMESPACE, &name);
            });
        }
        Ok(this)
    }

    /// Ends the fundings whose channels did not survive the takeover.
    pub fn resume(&self, locked: &CommitLock<'_>) {
        for funding in self.those(|funding| funding.stage == Stage::Unsent) {
            if !self.is_whole(&funding) {
                self.lose(locked, funding, "the leader changed before every peer had signed");
            }
        }
    }

    /// Asks the peers, and returns the channels' temporary ids. `id` must be the first channel's user id.
    pub fn begin(
        &self,
        locked: &CommitLock<'_>,
        id: u128,
        source: Source,
        channels: Vec<NewChannel>,
    ) -> Result<Vec<ChannelId>, APIError> {
        let manager = &self.parts.manager;
        let mut funding = Funding::new(id, source, manager.current_best_block().height);
        let may_wait = source == Source::External || channels.len() > 1;
        let max_htlcs = manager.get_current_config().channel_handshake_config.our_max_accepted_htlcs;
        let our_htlcs = self.parts.close_limits.new_slots(max_htlcs);
        for NewChannel { peer, user_id, capacity_sat, push_msat, mut config } in channels {
            // A peer that asks for no confirmation would make its channel ready before the transaction exists.
            config.channel_handshake_limits.trust_own_funding_0conf &= !may_wait;
            let created = with_slots(our_htlcs, config.channel_handshake_config.our_max_accepted_htlcs, || {
                manager.create_channel(peer, capacity_sat, push_msat, user_id, None, Some(config))
            });
            let (temporary_id, peer) = (created.inspect_err(|_| self.close_channels(&funding))?.0, peer.to_string());
            funding.channels.push(Member { user_id, temporary_id, peer, capacity_sat, ..Member::default() });
        }
        let temporary = funding.channels.iter().map(|member| ChannelId(member.temporary_id)).collect();
        self.save(locked, funding);
        Ok(temporary)
    }

    /// Step 1, for one channel.
    pub fn accepted(
        &self,
        locked: &CommitLock<'_>,
        user_id: u128,
        channel: ChannelId,
        script: ScriptBuf,
        reserve: Reserve,
    ) {
        let Some((mut funding, at)) = self.unsent_of(user_id, channel) else { return };
        if self.has_lost_anchors(channel) {
            let why = format!(
                "peer {} has declined a channel with anchors, probably because the fee rate of our commitments is still \
                 below the market's: try again after a few blocks, unless `holdfast doctor` reports that a channel \
                 holds the rate back",
                funding.channels[at].peer
            );
            *self.refused() = Some((funding.id, Error::refused(Rule::CommitmentRateLow, why.clone())));
            return self.fail(locked, funding, &why);
        }
        funding.channels[at].script = Some(script);
        let (Source::Wallet { sat_per_kw }, Some(outputs)) = (funding.source, funding.outputs()) else {
            return self.save(locked, funding);
        };
        let built =
            self.attempt(outputs, sat_per_kw, reserve, &funding.without, |spend| self.parts.wallet.build_spend(spend));
        // A withdrawal has taken the confirmed coins while the peers answered.
        if let Err(error @ WalletError::WithdrawalChange) = &built {
            *self.refused() = Some((funding.id, Error::refused(Rule::ChangeUnconfirmed, error.to_string())));
        }
        let chosen = built.map_err(|error| error.to_string()).and_then(|psbt| {
            funding.psbt = hex::encode(psbt.serialize());
            funding.choose(&psbt.unsigned_tx, self.parts.network)
        });
        match chosen {
            Ok(()) => self.ask_for_signatures(locked, funding),
            Err(why) => self.fail(locked, funding, &format!("the channel cannot be funded: {why}")),
        }
    }

    /// Whether the channel lacks anchors only because of a fee spike. If a peer declines our commitment's rate, LDK offers
    /// a channel without anchors instead, and does not tell us the peer's reason. That channel would outlast the spike.
    fn has_lost_anchors(&self, id: ChannelId) -> bool {
        let is_downgraded = |channel: &ChannelDetails| {
            !has_anchors(channel) && channel.counterparty.features.supports_anchors_zero_fee_htlc_tx()
        };
        // The rate may have caught up since we proposed the channel.
        let now = Instant::now();
        self.parts.fees.anchors_have_lagged(now.checked_sub(NEGOTIATION).unwrap_or(now))
            && self.parts.manager.list_channels().iter().any(|it| it.channel_id == id && is_downgraded(it))
    }

    /// Step 2.
    fn ask_for_signatures(&self, locked: &CommitLock<'_>, funding: Funding) {
        let (manager, open) = (&self.parts.manager, self.open_channels(&funding));
        let ask = |member: &Member| {
            let channel = open.iter().find(|channel| channel.user_channel_id == member.user_id)?;
            let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
            let outpoint = transaction::OutPoint { txid: funding.txid?, index: member.vout };
            manager.unsafe_manual_funding_transaction_generated(id, peer, outpoint).ok()
        };
        match funding.channels.iter().try_for_each(ask) {
            Some(()) => self.save(locked, funding),
            None => self.fail(locked, funding, "a channel closed before it was funded"),
        }
    }

    /// Step 3, for one channel. After the last one, step 4 for our wallet.
    pub fn held(&self, locked: &CommitLock<'_>, user_id: u128, channel: ChannelId) {
        let Some((mut funding, at)) = self.unsent_of(user_id, channel) else { return };
        funding.channels[at].is_held = true;
        let Some(psbt) = funding.wallet_psbt().filter(|_| funding.is_held()) else { return self.save(locked, funding) };
        let open = self.open_channels(&funding);
        if open.len() < funding.channels.len() {
            return self.fail(locked, funding, "a channel closed before it was funded");
        }
        let tx = match self.parts.signing_wallet.sign(psbt) {
            Ok(tx) => tx,
            Err(error) => {
                tracing::error!(%error, %channel, "the signer refuses to fund a channel");
                let why = error.to_string();
                *self.refused() = Some((funding.id, error));
                return self.fail(locked, funding, &why);
            }
        };
        self.parts.wallet.saw_unconfirmed(&tx);
        self.parts.broadcaster.broadcast_transactions(&[&tx]);
        // In the same commit as the transaction, so that a repeated request finds the channel.
        for (channel, outpoint) in open.iter().filter_map(|channel| Some((channel, channel.funding_txo?))) {
            self.parts.queue.effect(Effect::ChannelPending {
                channel_id: channel.channel_id.0,
                user_channel_id: channel.user_channel_id,
                counterparty: channel.counterparty.node_id.serialize(),
                funding: outpoint.into_bitcoin_outpoint(),
            });
        }
        self.save(locked, Funding { stage: Stage::Done, psbt: String::new(), ..funding });
    }

    pub fn closed(&self, locked: &CommitLock<'_>, user_id: u128, channel: ChannelId, reason: &str) {
        let Some((funding, at)) = self.of(user_id, channel) else { return };
        if funding.stage != Stage::Done {
            self.write_off(&channel);
        }
        if funding.stage == Stage::Unsent {
            let peer = &funding.channels[at].peer;
            let why = if funding.channels.len() > 1 { format!("peer {peer}: {reason}") } else { reason.to_owned() };
            self.lose(locked, funding, &why);
        }
    }

    /// A reorganisation has removed another wallet's transaction. It is public and can confirm again, so the funding
    /// has not failed, even if its channels have closed.
    fn unconfirm(&self, locked: &CommitLock<'_>, funding: Funding) {
        let open = self.open_channels(&funding);
        let ids = funding.channels.iter().map(|member| funding.channel_id(member));
        ids.filter(|id| open.iter().all(|channel| channel.channel_id != *id)).for_each(|id| self.write_off(&id));
        self.save(locked, Funding { stage: Stage::Sent, mined_at: None, ..funding });
    }

    /// One of the channels is gone.
    fn lose(&self, locked: &CommitLock<'_>, funding: Funding, why: &str) {
        if !funding.may_be_signed() {
            return self.fail(locked, funding, why);
        }
        let failure = format!("{why}; do not broadcast the transaction, and cancel the funding");
        self.save(locked, Funding { stage: Stage::Broken, failure, ..funding });
    }

    /// Closes the channels, and frees the wallet's coins.
    fn fail(&self, locked: &CommitLock<'_>, funding: Funding, why: &str) {
        tracing::info!(funding = %funding.name(), why, "gave up a funding");
        if let Some(psbt) = funding.wallet_psbt() {
            self.parts.wallet.release(&psbt.unsigned_tx);
        }
        self.close_channels(&funding);
        let stage = if funding.may_be_signed() { Stage::Cancelling } else { Stage::Failed };
        self.save(locked, Funding { stage, failure: why.to_owned(), psbt: String::new(), ..funding });
    }

    fn close_channels(&self, funding: &Funding) {
        for channel in self.open_channels(funding) {
            let (id, peer, why) = (channel.channel_id, channel.counterparty.node_id, "the channel cannot be funded");
            // Fails only if it is gone already.
            let _ = self.parts.manager.force_close_broadcasting_latest_txn(&id, &peer, why.to_owned());
        }
        funding.channels.iter().for_each(|member| self.write_off(&funding.channel_id(member)));
    }

    /// Keeps the balance of a closed channel from counting.
    fn write_off(&self, channel: &ChannelId) {
        if self.parts.monitors.get_monitor(*channel).is_ok() {
            self.parts.unfunded.abandoned(channel);
        }
    }

    /// Builds a transaction as the wallet would in step 2, but takes no coins.
    pub fn preview(
        &self,
        outputs: Vec<TxOut>,
        chosen: Option<u32>,
        reserve: Reserve,
        without: &[OutPoint],
    ) -> Result<Psbt, WalletError> {
        self.attempt(outputs, chosen, reserve, without, |spend| self.parts.wallet.preview(spend))
    }

    /// Keeps these coins out of a funding that has just begun.
    pub(crate) fn leave_out(&self, locked: &CommitLock<'_>, id: u128, without: Vec<OutPoint>) {
        if let Some(funding) = self.get(id) {
            self.save(locked, Funding { without, ..funding });
        }
    }

    pub(super) fn bitcoind(&self) -> &Bitcoind {
        &self.parts.bitcoind
    }

    /// If a funding needs the coins that hold the reserve, it divides them itself. That is as safe as a transaction of
    /// their own, provided that it is in the same hurry.
    fn attempt<T>(
        &self,
        outputs: Vec<TxOut>,
        chosen: Option<u32>,
        reserve: Reserve,
        without: &[OutPoint],
        build: impl Fn(&Spend) -> Result<T, WalletError>,
    ) -> Result<T, WalletError> {
        let (fees, height) = (&self.parts.fees, self.parts.wallet.best_block().height);
        let rate = |otherwise: u32| FeeRate::from_sat_per_kwu(chosen.unwrap_or(otherwise).into());
        let spend = Spend {
            pays: Pays::Funding { outputs, awaited: self.awaited_change() },
            coins: vec![],
            without: without.to_vec(),
            feerate: rate(fees.usual()),
            reserve,
            height,
        };
        match build(&spend) {
            Err(WalletError::ReserveUnconfirmed { .. }) if chosen.is_none_or(|rate| rate >= fees.urgent()) => {
                let reserve = Reserve { confirmed: Amount::ZERO, ..reserve };
                build(&Spend { feerate: rate(fees.hurried()), reserve, ..spend })
            }
            built => built,
        }
    }

    /// The coins that a funding may spend only once they are confirmed.
    fn awaited_change(&self) -> BTreeSet<OutPoint> {
        let channels = self.parts.manager.list_channels();
        let fundings: HashSet<_> =
            channels.iter().filter_map(|it| it.funding_txo).map(|funding| funding.txid).collect();
        self.parts.wallet.withdrawal_change(|txid| fundings.contains(&txid))
    }

    pub fn get(&self, id: u128) -> Option<Funding> {
        self.read(&format!("{id:032x}"))
    }

    pub(crate) fn take_refusal(&self, id: u128) -> Option<Error> {
        self.refused().take_if(|(funding, _)| *funding == id).map(|(_, refusal)| refusal)
    }

    /// Whether another wallet funds this new channel.
    pub fn is_external(&self, user_id: u128, channel: ChannelId) -> bool {
        self.of(user_id, channel).is_some_and(|(funding, _)| funding.source == Source::External)
    }

    /// The open channels whose money is still in a wallet.
    pub fn unpaid_channels(&self) -> HashSet<ChannelId> {
        let unsent = self.those(|funding| matches!(funding.stage, Stage::Unsent | Stage::Broken));
        unsent.iter().flat_map(|funding| funding.channels.iter().map(|member| funding.channel_id(member))).collect()
    }

    /// The coins of our wallet that unsent transactions will spend.
    pub fn coins(&self) -> HashSet<OutPoint> {
        let known = self.known();
        let inputs = known.values().filter_map(Funding::wallet_psbt).flat_map(|psbt| psbt.unsigned_tx.input);
        inputs.map(|input| input.previous_output).collect()
    }

    fn is_whole(&self, funding: &Funding) -> bool {
        self.open_channels(funding).len() == funding.channels.len()
    }

    fn open_channels(&self, funding: &Funding) -> Vec<ChannelDetails> {
        let mut channels = self.parts.manager.list_channels();
        channels.retain(|channel| position(funding, channel.user_channel_id, channel.channel_id).is_some());
        channels
    }

    fn unsent_of(&self, user_id: u128, channel: ChannelId) -> Option<(Funding, usize)> {
        self.of(user_id, channel).filter(|(funding, _)| funding.stage == Stage::Unsent)
    }

    /// A channel's funding, and its place there.
    fn of(&self, user_id: u128, channel: ChannelId) -> Option<(Funding, usize)> {
        self.known().values().find_map(|funding| position(funding, user_id, channel).map(|at| (funding.clone(), at)))
    }

    fn those(&self, is_wanted: impl Fn(&Funding) -> bool) -> Vec<Funding> {
        self.known().values().filter(|funding| is_wanted(funding)).cloned().collect()
    }

    fn read(&self, name: &str) -> Option<Funding> {
        serde_json::from_slice(&self.parts.kv.get(NAMESPACE, name)?).ok()
    }

    fn save(&self, locked: &CommitLock<'_>, funding: Funding) {
        // Cannot fail: plain data with string keys.
        let bytes = serde_json::to_vec(&funding).expect("a funding encodes");
        self.parts.kv.put(NAMESPACE, &funding.name().to_string(), bytes);
        self.parts.outcomes.notify(locked, &user_id::to_name(funding.id), &self.parts.queue);
        match funding.is_followed() {
            true => self.known().insert(funding.id, funding),
            false => self.known().remove(&funding.id),
        };
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u128, Funding>> {
        self.known.lock()
    }

    fn refused(&self) -> MutexGuard<'_, Option<(u128, Error)>> {
        self.refused.lock()
    }
}

/// Needs both ids: a peer can give its own channel any channel id.
fn position(funding: &Funding, user_id: u128, channel: ChannelId) -> Option<usize> {
    let has_id = |member: &Member| member.temporary_id == channel.0 || funding.channel_id(member) == channel;
    funding.channels.iter().position(|member| member.user_id == user_id && has_id(member))
}
