//! Opens channels for operators.
//!
//! A [funding](super::fundings) that failed before anybody could sign it has cost nothing. So a leader starts over when it
//! gets the same request with the same key.

use std::{sync::Arc, time::Duration};

use bitcoin::{Amount, FeeRate, OutPoint, ScriptBuf, TxOut, Txid, hashes::Hash, secp256k1::PublicKey};
use holdfast_model::{Effect, KeyKind, Opening};
use holdfast_proto::{
    Message, closing,
    error::Error,
    fundings::{FundingId, MOST_CHANNELS},
    node::v1,
    rule::Rule,
    signer::v1::{Push, approve_request::What},
};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, Key},
        limits,
        mempool::Mempool,
        outcomes::Outcomes,
        parse,
    },
    restore::may_be_done,
    spend::Permit,
};
use holdfast_wallet::{Reserve, WalletError};
use lightning::util::{
    config::{ChannelHandshakeConfig, UserConfig},
    errors::APIError,
};
use tokio::{task::block_in_place, time::Instant};

use super::{
    Channels,
    fundings::{Funding, NewChannel, Source},
    places, user_id,
};
use crate::{peers::must_be_another, precautions};

/// The smallest channel that LDK opens.
const MIN_CAPACITY_SAT: u64 = 1000;
/// BOLT 2's limit, which keeps a commitment small enough to be relayed.
const MAX_HTLCS: u32 = 483;
/// How long the call waits for the peer's agreement. After that, the negotiation continues in the background.
const AGREED_WITHIN: Duration = Duration::from_secs(30);

impl Channels {
    pub async fn open(self: &Arc<Self>, permit: Permit, request: v1::OpenChannelRequest) -> Result<v1::Channel, Error> {
        let key = key(&request, &parse::node_id(&request.node_id)?)?;
        let fee_rate_sat_per_vb = request.fee_rate_sat_per_vb;
        let alone = v1::OpenChannelsRequest { channels: vec![request], fee_rate_sat_per_vb, ..Default::default() };
        let id = self.begin_once(permit, alone, key).await?;
        // An earlier release has left only the channel's row.
        if self.published_outpoint(id).await?.is_none() {
            self.negotiated(id).await?;
        }
        self.opened(id, self.published_outpoint(id).await?.unwrap_or_default()).await
    }

    pub async fn open_many(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::OpenChannelsRequest,
    ) -> Result<v1::Funding, Error> {
        if !(1..=MOST_CHANNELS).contains(&request.channels.len()) {
            return Err(Error::misuse("channels", format!("must be 1 to {MOST_CHANNELS}")));
        }
        if request.channels.iter().any(|one| one.fee_rate_sat_per_vb.is_some() || !one.idempotency_key.is_empty()) {
            return Err(Error::misuse("channels", "share the fee rate and the idempotency key: set those beside them"));
        }
        if request.external && request.fee_rate_sat_per_vb.is_some() {
            return Err(Error::misuse("fee_rate_sat_per_vb", "must be absent: the other wallet chooses the fee"));
        }
        let channels = request.channels.iter().map(|one| Ok(covered(one, &parse::node_id(&one.node_id)?)));
        let channels = channels.collect::<Result<_, Error>>()?;
        let asked = v1::OpenChannelsRequest { channels, external: request.external, ..Default::default() };
        let key = Key::parse(&request.idempotency_key, &[b"open many", &asked.encode_to_vec()])?;
        let id = self.begin_once(permit, request, key).await?;
        Ok(self.negotiated(id).await?.message(self.network))
    }

    async fn begin_once(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::OpenChannelsRequest,
        key: Option<Key>,
    ) -> Result<u128, Error> {
        self.calls.must_run()?;
        let this = self.clone();
        self.calls.spend_once(permit, key, move |asked| async move { this.begin_opening(request, asked).await }).await
    }

    /// Returns the funding's id once the request is durable.
    async fn begin_opening(&self, request: v1::OpenChannelsRequest, asked: Asked) -> Result<u128, Error> {
        let (id, key, is_repeated) = match asked {
            Asked::Before(name) => (user_id::from_name(name), None, true),
            Asked::Now(key) => (self.new_id(&request)?, key, false),
        };
        if is_repeated && !self.came_to_nothing(id).await? {
            return Ok(id);
        }
        if key.is_some() {
            self.must_not_be_lost(&request.channels).await?;
        }
        let mut channels = Vec::new();
        for wanted in &request.channels {
            let user_id = if channels.is_empty() { id } else { user_id::new(&*self.keys) };
            channels.push(self.new_channel(wanted, user_id)?);
        }
        self.calls.must_sign()?;
        if let Some(missing) = block_in_place(|| precautions::missing_for_channel(&self.keys)) {
            return Err(missing.into());
        }
        let rate = request.fee_rate_sat_per_vb.map(|rate| parse::fee_rate("fee_rate_sat_per_vb", rate)).transpose()?;
        let source =
            if request.external { Source::External } else { Source::Wallet { sat_per_kw: rate.map(sat_per_kw) } };
        let unusable = self.check_funds(&channels, source).await?;
        block_in_place(|| self.check_places(&channels, &request.channels))?;
        let mut peers = Vec::new();
        for (channel, wanted) in channels.iter().zip(&request.channels) {
            self.reach(channel.peer, &wanted.address, is_repeated).await?;
            peers.push((channel.peer, wanted.address.clone()));
        }
        // Shows every order even after a refusal, so that approvers see all of them at once.
        let (mut pushed_msat, mut approved) = (0u64, Ok::<_, Error>(()));
        for (channel, wanted) in channels.iter().zip(&request.channels) {
            pushed_msat = pushed_msat.saturating_add(channel.push_msat);
            let shown = match channel.push_msat {
                0 => self.calls.show_optional_order(&wanted.order).await,
                _ => self.calls.approve(&wanted.order, Some(What::Push(Push { amount_msat: pushed_msat }))).await,
            };
            approved = approved.and(shown);
        }
        approved?;
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                self.calls.must_run()?;
                let is_taken = || self.manager.list_channels().iter().any(|channel| channel.user_channel_id == id);
                if !is_repeated && (self.fundings.get(id).is_some() || is_taken()) {
                    return Err(Error::misuse("funding_id", "was used for another request"));
                }
                self.fundings.begin(locked, id, source, channels).map_err(|error| blame(misuse("node_id", error)))?;
                self.fundings.leave_out(locked, id, unusable);
                if let Some(key) = key {
                    self.calls.queue().effect(key.stands_for(KeyKind::Channel, user_id::to_name(id)));
                }
                for (peer, address) in peers.iter().filter(|(_, address)| !address.is_empty()).cloned() {
                    self.calls.queue().effect(Effect::PeerAdded { node_id: peer.serialize(), address });
                }
                Ok::<_, Error>(())
            })
        })?;
        for (peer, address) in peers {
            if address.is_empty() {
                self.dialer.has_channel(peer);
            } else {
                self.dialer.add(peer, &address);
            }
        }
        self.calls.committed().await?;
        Ok(id)
    }

    /// Fails if lost commits may have funded these channels. Their key is lost too, so a repeat would fund others.
    async fn must_not_be_lost(&self, channels: &[v1::OpenChannelRequest]) -> Result<(), Error> {
        if self.restore.loss_accepted_ms().is_none() {
            return Ok(());
        }
        for v1::OpenChannelRequest { order, .. } in channels {
            if order.is_empty() {
                self.restore.doubt_if_undecided()?;
            }
            let outcome = self.calls.outcome_of_order(order).await?;
            if let Ok(txid) = Txid::from_slice(&outcome.txid) {
                return Err(may_be_done(format!(
                    "the database has lost this open, whose funding {txid} is signed: get its money back with \
                     `holdfast recover`, and use a new key for another channel"
                )));
            }
        }
        Ok(())
    }

    /// A channel of ours must not take a place that the node has promised to a peer.
    fn check_places(&self, channels: &[NewChannel], wanted: &[v1::OpenChannelRequest]) -> Result<(), Error> {
        let limits = &self.router.close_limits;
        // If no signer answers, the funding waits for one, which then applies its own limit.
        let info = self.keys.current_info().unwrap_or_default();
        let loss = info.loss.unwrap_or_default();
        let Some(free) = places::free(&loss, &self.manager, limits) else { return Ok(()) };
        let peers_htlcs = |config: &UserConfig| config.channel_handshake_config.our_max_accepted_htlcs;
        let our_htlcs = limits.new_slots(peers_htlcs(&self.manager.get_current_config()));
        let placed = channels.iter().zip(wanted).filter(|(_, wanted)| places::are_needed(&wanted.order, &info.limits));
        let needed: u64 = placed.map(|(new, _)| closing::places(our_htlcs + peers_htlcs(&new.config))).sum();
        if needed > free {
            let why = format!(
                "the channel needs {needed} of the signers' rules.channel_places, and {free} are free: ask an operator \
                 without a daily order limit to open it"
            );
            return Err(Error::refused(Rule::LossBound, why));
        }
        Ok(())
    }

    fn new_id(&self, request: &v1::OpenChannelsRequest) -> Result<u128, Error> {
        let id = match request.funding_id.as_str() {
            "" => FundingId::of_key(&user_id::new(&*self.keys).to_string(), request.channels.len()),
            text => text.parse().map_err(|why: String| Error::misuse("funding_id", why))?,
        };
        match id.channels() == request.channels.len() {
            true => Ok(u128::from_be_bytes(id.0)),
            false => Err(Error::misuse("funding_id", "its last byte must be the number of channels")),
        }
    }

    fn new_channel(&self, request: &v1::OpenChannelRequest, user_id: u128) -> Result<NewChannel, Error> {
        let peer = parse::node_id(&request.node_id)?;
        must_be_another(&self.manager, &peer)?;
        let Amounts { capacity_sat, push_msat } = Amounts::parse(request)?;
        if self.router.avoids(&peer) {
            return Err(Error::misuse("node_id", "is blocked, or in `routing.avoid_nodes`: choose another peer"));
        }
        let mut config = self.manager.get_current_config();
        config.channel_handshake_config.announce_for_forwarding = request.announce;
        set_limits(&mut config.channel_handshake_config, request, capacity_sat)?;
        Ok(NewChannel { peer, user_id, capacity_sat, push_msat, config })
    }

    async fn reach(&self, peer: PublicKey, address: &str, is_repeated: bool) -> Result<(), Error> {
        if !address.is_empty() {
            self.dialer.connect(peer, address).await?;
        } else if !self.dialer.hub().introduce(&peer).await {
            // After a takeover, peers may still be reconnecting.
            if is_repeated || self.dialer.is_hopeful(&peer) {
                return Err(Error::unavailable(format!("peer {peer}: not connected yet")));
            }
            return Err(Error::misuse("address", "is needed: the peer is not connected, so add its host and port"));
        }
        Ok(())
    }

    /// Waits until all peers have answered, and that is durable. If that takes too long, returns the funding as it is.
    pub(super) async fn negotiated(&self, id: u128) -> Result<Funding, Error> {
        let until = Instant::now() + AGREED_WITHIN;
        loop {
            let changed = self.outcomes.watch(user_id::to_name(id));
            let funding = self.funding(id)?;
            self.calls.committed().await?;
            if funding.has_failed() {
                // A handover ends negotiations, and the next leader may begin again.
                self.calls.must_run()?;
                let ended = Error::misuse("node_id", format!("the channel was not opened: {}", funding.failure));
                return Err(self.fundings.take_refusal(id).unwrap_or_else(|| blame(ended)));
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || !funding.waits_for_peers() {
                return Ok(funding);
            }
            Outcomes::wait(changed, left).await;
        }
    }

    /// The channel, or what is known of it so far.
    async fn opened(&self, channel: u128, funding_outpoint: String) -> Result<v1::Channel, Error> {
        let known = match self.by_id(&channel.to_be_bytes()).await {
            Err(Error::NotFound(_)) => v1::Channel {
                user_channel_id: format!("{channel:032x}"),
                state: v1::ChannelState::Pending.into(),
                ..Default::default()
            },
            known => known?,
        };
        Ok(v1::Channel { funding_outpoint, ..known })
    }

    /// Whether an earlier attempt ended without a signed transaction, so that it is safe to open other channels instead.
    async fn came_to_nothing(&self, id: u128) -> Result<bool, Error> {
        let has_ended = self.fundings.get(id).is_none_or(|funding| funding.has_failed() && !funding.may_be_signed());
        Ok(has_ended && self.published_outpoint(id).await?.is_none())
    }

    async fn published_outpoint(&self, channel: u128) -> Result<Option<String>, Error> {
        Ok(match self.calls.reader().opening(channel).await? {
            Some(Opening::Funded { funding_outpoint }) => Some(funding_outpoint),
            _ => None,
        })
    }

    /// Checks that the wallet and bitcoind would do their part, so that neither peers nor signers are asked in vain.
    /// Returns the coins that the funding must leave out.
    async fn check_funds(&self, channels: &[NewChannel], source: Source) -> Result<Vec<OutPoint>, Error> {
        let capacities = || channels.iter().map(|channel| channel.capacity_sat);
        let capacity_sat: u64 = capacities().sum();
        limits::sat("capacity_sat", capacity_sat.cast_signed())?;
        let reserve = capacities().fold(self.exposure(), |exposure, sat| exposure.with_new(sat)).reserve();
        let Source::Wallet { sat_per_kw } = source else {
            let missing = reserve.total.to_sat().saturating_sub(self.wallet.balance().spendable_sat);
            let why = format!(
                "needs the wallet reserve for its close, even if another wallet funds it: deposit {missing}sat first"
            );
            return if missing == 0 { Ok(Vec::new()) } else { Err(Error::misuse("capacity_sat", why)) };
        };
        let output = |sat| TxOut { script_pubkey: ScriptBuf::new().to_p2wsh(), value: Amount::from_sat(sat) };
        let outputs: Vec<TxOut> = capacities().map(output).collect();
        let preview = |without: &[OutPoint]| {
            let built = self.fundings.preview(outputs.clone(), sat_per_kw, reserve, without);
            built.map_err(|refusal| self.lacks_funds(refusal, capacity_sat, reserve))
        };
        let mempool = Mempool { calls: &self.calls, wallet: &self.wallet, bitcoind: self.fundings.bitcoind() };
        Ok(mempool.select(preview).await?.1)
    }

    fn lacks_funds(&self, refusal: WalletError, capacity_sat: u64, reserve: Reserve) -> Error {
        self.divide_after(&refusal);
        match refusal {
            WalletError::ReserveUnconfirmed { .. } => Error::refused(Rule::ReserveUnconfirmed, refusal.to_string()),
            WalletError::TooLarge { .. } => Error::misuse("capacity_sat", refusal.to_string()),
            WalletError::Wasteful { .. } | WalletError::WithdrawalChange => {
                Error::refused(Rule::ChangeUnconfirmed, refusal.to_string())
            }
            _ => {
                let (reserve, spendable) = (reserve.total.to_sat(), self.wallet.balance().spendable_sat);
                let why = format!(
                    "needs {capacity_sat}sat, a fee, and a wallet reserve of {reserve}sat for closes, but the wallet \
                     can spend only {spendable}sat: choose a smaller capacity, or wait until your deposits have \
                     confirmed"
                );
                Error::misuse("capacity_sat", why)
            }
        }
    }
}

fn key(request: &v1::OpenChannelRequest, peer: &PublicKey) -> Result<Option<Key>, Error> {
    Key::parse(&request.idempotency_key, &[b"open", &covered(request, peer).encode_to_vec()])
}

/// An idempotency key covers the channel, but not the peer's address, the fee rate or the order.
fn covered(request: &v1::OpenChannelRequest, peer: &PublicKey) -> v1::OpenChannelRequest {
    v1::OpenChannelRequest {
        node_id: peer.to_string(),
        address: String::new(),
        fee_rate_sat_per_vb: None,
        idempotency_key: String::new(),
        order: vec![],
        ..request.clone()
    }
}

pub fn sat_per_kw(rate: FeeRate) -> u32 {
    u32::try_from(rate.to_sat_per_kwu()).unwrap_or(u32::MAX)
}

/// Names the amount instead of the peer, if a refusal is about it. LDK and peers give their reasons only in words.
fn blame(refusal: Error) -> Error {
    const OF_CAPACITY: [&str; 8] =
        ["funding amount", "funding satoshis", "funding_", "channels of ", "capacity", "size", "reserve", "too small"];
    let Error::Misuse { field, why, .. } = refusal else { return refusal };
    let words = why.to_lowercase();
    if words.contains("push") {
        return Error::misuse("push_msat", why);
    }
    match OF_CAPACITY.iter().any(|word| words.contains(word)) {
        true => Error::misuse("capacity_sat", why),
        false => Error::misuse(field, why),
    }
}

/// Turns LDK's refusal into an error about `field`.
pub fn misuse(field: &str, error: APIError) -> Error {
    match error {
        APIError::APIMisuseError { err }
        | APIError::ChannelUnavailable { err }
        | APIError::InvalidRoute { err }
        | APIError::FeeRateTooHigh { err, .. } => Error::misuse(field, err),
        APIError::MonitorUpdateInProgress => Error::misuse(field, "the channel is waiting for a commit: try again"),
        APIError::IncompatibleShutdownScript { .. } => {
            Error::misuse(field, "the peer does not accept this type of address: use a SegWit version 0 address")
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Amounts {
    capacity_sat: u64,
    push_msat: u64,
}

impl Amounts {
    fn parse(request: &v1::OpenChannelRequest) -> Result<Self, Error> {
        let capacity_sat = limits::sat("capacity_sat", request.capacity_sat)?;
        if capacity_sat < MIN_CAPACITY_SAT {
            let why = format!("must be at least {MIN_CAPACITY_SAT}sat, is {capacity_sat}");
            return Err(Error::misuse("capacity_sat", why));
        }
        let push_msat = limits::msat("push_msat", request.push_msat)?;
        if push_msat / 1000 > capacity_sat {
            return Err(Error::misuse("push_msat", "exceeds the capacity"));
        }
        Ok(Self { capacity_sat, push_msat })
    }
}

/// Limits the HTLCs that the peer may offer us.
fn set_limits(
    config: &mut ChannelHandshakeConfig,
    request: &v1::OpenChannelRequest,
    capacity_sat: u64,
) -> Result<(), Error> {
    if let Some(msat) = limits::optional_msat("min_htlc_msat", request.min_htlc_msat)? {
        if msat == 0 || msat >= capacity_sat * 1000 {
            let why = format!("must be at least 1msat and less than the capacity, is {msat}msat");
            return Err(Error::misuse("min_htlc_msat", why));
        }
        config.our_htlc_minimum_msat = msat;
    }
    if let Some(htlcs) = request.max_htlcs {
        let htlcs = limits::within("max_htlcs", htlcs, 1..=MAX_HTLCS)?;
        config.our_max_accepted_htlcs = u16::try_from(htlcs).unwrap_or(u16::MAX);
    }
    if let Some(percent) = request.max_in_flight_percent {
        let percent = limits::within("max_in_flight_percent", percent, 1..=100)?;
        config.max_inbound_htlc_value_in_flight_percent_of_channel = u8::try_from(percent).unwrap_or(100);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::str::FromStr;

    use super::*;

    fn request() -> v1::OpenChannelRequest {
        v1::OpenChannelRequest { capacity_sat: 100_000, ..Default::default() }
    }

    #[test]
    fn a_key_covers_the_channel_but_not_its_fee_its_order_or_its_peers_address() {
        let peer = PublicKey::from_str("02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619").unwrap();
        let asked = |change: fn(&mut v1::OpenChannelRequest)| {
            let mut request = v1::OpenChannelRequest { idempotency_key: "k".into(), ..request() };
            change(&mut request);
            key(&request, &peer).unwrap().map(|key| key.request)
        };
        let first = asked(|_| ());
        assert!(first.is_some());
        assert_eq!(asked(|request| request.address = "peer.example:9735".into()), first);
        assert_eq!(asked(|request| request.fee_rate_sat_per_vb = Some(1.0)), first);
        assert_eq!(asked(|request| request.order = vec![1]), first);
        assert_ne!(asked(|request| request.capacity_sat += 1), first);
        assert_ne!(asked(|request| request.push_msat = 1), first);
        assert_ne!(asked(|request| request.announce = true), first);
        assert_eq!(asked(|request| request.idempotency_key.clear()), None);
    }

    fn field<T>(refused: Result<T, Error>) -> String {
        match refused {
            Err(Error::Misuse { field, .. }) => field,
            Err(other) => panic!("{other:?}"),
            Ok(_) => panic!("not refused"),
        }
    }

    #[test]
    fn impossible_amounts_are_refused_by_name() {
        let with =
            |capacity_sat, push_msat| Amounts::parse(&v1::OpenChannelRequest { capacity_sat, push_msat, ..request() });
        assert_eq!(with(1000, 1_000_000).unwrap(), Amounts { capacity_sat: 1000, push_msat: 1_000_000 });
        assert_eq!(field(with(999, 0)), "capacity_sat");
        assert_eq!(field(with(limits::MAX_SAT as i64 + 1, 0)), "capacity_sat");
        assert_eq!(field(with(1000, 1_001_000)), "push_msat");
        assert_eq!(field(with(i64::MAX, i64::MAX)), "capacity_sat");
    }

    #[test]
    fn a_refusal_names_the_amount_that_it_is_about() {
        for (why, name) in [
            (
                "Funding amount (1500) can't even pay fee for initial commitment transaction fee of 2810.",
                "capacity_sat",
            ),
            ("Suitable channel reserve not found. remote_channel_reserve was (1000)", "capacity_sat"),
            ("channels of less than 20000sat are not accepted", "capacity_sat"),
            ("channels that push money to us are not accepted", "push_msat"),
            ("channels are accepted from known peers only", "node_id"),
        ] {
            assert_eq!(field::<()>(Err(blame(Error::misuse("node_id", why)))), name, "{why}");
        }
    }

    #[test]
    fn limits_are_set_or_refused_by_name() {
        let set = |request: &v1::OpenChannelRequest| {
            let mut config = ChannelHandshakeConfig::default();
            set_limits(&mut config, request, 100_000).map(|()| config)
        };
        let all = v1::OpenChannelRequest {
            min_htlc_msat: Some(99_999_999),
            max_htlcs: Some(483),
            max_in_flight_percent: Some(1),
            ..request()
        };
        let config = set(&all).unwrap();
        assert_eq!(config.our_htlc_minimum_msat, 99_999_999);
        assert_eq!(config.our_max_accepted_htlcs, 483);
        assert_eq!(config.max_inbound_htlc_value_in_flight_percent_of_channel, 1);
        let unset = set(&request()).unwrap();
        assert_eq!(unset.our_max_accepted_htlcs, ChannelHandshakeConfig::default().our_max_accepted_htlcs);
        for (request, name) in [
            (v1::OpenChannelRequest { min_htlc_msat: Some(0), ..request() }, "min_htlc_msat"),
            (v1::OpenChannelRequest { min_htlc_msat: Some(100_000_000), ..request() }, "min_htlc_msat"),
            (v1::OpenChannelRequest { max_htlcs: Some(0), ..request() }, "max_htlcs"),
            (v1::OpenChannelRequest { max_htlcs: Some(484), ..request() }, "max_htlcs"),
            (v1::OpenChannelRequest { max_in_flight_percent: Some(101), ..request() }, "max_in_flight_percent"),
            (v1::OpenChannelRequest { max_in_flight_percent: Some(256 + 1), ..request() }, "max_in_flight_percent"),
        ] {
            assert_eq!(field(set(&request)), name);
        }
    }
}
