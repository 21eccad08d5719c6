//! Closes channels for operators.

use std::time::{Duration, Instant};

use bitcoin::{Address, Script, Transaction};
use holdfast_chain::MAX_FEE_RATE;
use holdfast_commit::queue::CommitLock;
use holdfast_model::{KvKey, KvWrite};
use holdfast_proto::{error::Error, node::v1, rule::Rule};
use holdfast_requests::calls::parse;
use lightning::{
    chain::{chaininterface::FEERATE_FLOOR_SATS_PER_KW, channelmonitor::Balance},
    ln::{script::ShutdownScript, types::ChannelId},
    util::errors::APIError,
};
use tokio::{task::block_in_place, time::sleep};

use super::{
    Channels,
    open::{misuse, sat_per_kw},
};
use crate::ledger::note_cold_close;

/// In place of an address: the next one of the cold wallet.
const COLD: &str = "cold";
/// The namespace of destinations that operators named, by channel id.
const DESTINATIONS: &str = "close-destinations";
/// How long a cooperative close waits for a moment at which its channel is at rest, and how often it looks.
const PATIENCE: Duration = Duration::from_secs(3);
const AGAIN: Duration = Duration::from_millis(5);

impl Channels {
    pub async fn close(&self, request: v1::CloseChannelRequest) -> Result<v1::Channel, Error> {
        self.calls.must_run()?;
        let is_cold = request.address == COLD;
        let cold = if is_cold { Some(self.cold.unused().await?) } else { None };
        let wanted = CloseRequest::parse(&request, |address| match &cold {
            Some((cold, _)) => Ok(cold.clone()),
            None => parse::address(address, self.network),
        })?;
        let channel = match self.find(&request.channel_id) {
            Ok(channel) => channel,
            // A repeated call may come after the close.
            Err(Error::NotFound(_)) => {
                let closed = self.by_id(&parse::hash("channel_id", &request.channel_id)?).await?;
                return self.closed_before(closed, wanted.address.as_ref(), is_cold).await;
            }
            Err(error) => return Err(error),
        };
        // After a takeover, LDK shows a closing channel as open until its peer is back.
        let known = self.message(&channel);
        if known.state() == v1::ChannelState::Closing && !wanted.force {
            return self.closed_before(known, wanted.address.as_ref(), is_cold).await;
        }
        if self.restore.is_listening() || self.restore.doubt(&channel.channel_id).is_some() {
            self.restore.admit_soon().await?;
        }
        if !wanted.force {
            // LND ignores a `shutdown` for such a channel, and LDK would wait for its answer for ever.
            if channel.funding_txo.is_some() && !channel.is_channel_ready {
                let why = "is not ready yet: close it once its funding has confirmed, or force-close";
                return Err(Error::misuse("channel_id", why));
            }
            // A close that has begun and gets no signature ends as a force-close, so this cannot rely on the last poll.
            self.calls.set_paused(block_in_place(|| self.keys.paused_by())?);
            self.calls.must_sign()?;
        }
        let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
        let feerate = match wanted.fee_rate_sat_per_vb {
            Some(rate) => Some(sat_per_kw(parse::fee_rate("fee_rate_sat_per_vb", rate)?)),
            None => None,
        };
        // If the peer pays, LDK would force-close when it offers less.
        let feerate = feerate.filter(|_| channel.is_outbound);
        // LDK shows our balance only as far as it exceeds the reserve.
        let reserve_sat = channel.unspendable_punishment_reserve.filter(|_| channel.outbound_capacity_msat > 0);
        let balance_sat = channel.outbound_capacity_msat / 1000 + reserve_sat.unwrap_or(0);
        if let Some(sat_per_kw) = feerate {
            must_afford(sat_per_kw, balance_sat, "fee_rate_sat_per_vb", "lower it, or leave it out")?;
            self.calls.show_optional_order(&request.order).await?;
        }
        // We accept any fee that the peer pays. If we pay, the close should at least enter the mempool.
        let least = Some(self.fees.floor()).filter(|floor| channel.is_outbound && *floor > FEERATE_FLOOR_SATS_PER_KW);
        let least = least.filter(|_| !wanted.force);
        if let Some(sat_per_kw) = least {
            must_afford(
                sat_per_kw,
                balance_sat,
                "channel_id",
                "mempools take no lower rate now, so wait for lower fees",
            )?;
        }
        let feerate = feerate.max(least);
        let script = match &wanted.address {
            Some(address) => Some(self.destination(address)?),
            None => None,
        };
        let pays_cold = match &wanted.address {
            Some(address) => is_cold || block_in_place(|| self.cold.has(&address.script_pubkey()))?,
            None => false,
        };
        let destination = wanted.address.as_ref().map(|address| KvWrite::Put {
            key: KvKey { primary: DESTINATIONS.to_owned(), secondary: String::new(), key: hex::encode(id.0) },
            value: address.script_pubkey().into_bytes(),
        });
        let close = || match wanted.force {
            true => self.manager.force_close_broadcasting_latest_txn(&id, &peer, "closed by the operator".to_owned()),
            false => self.manager.close_channel_with_feerate_and_script(&id, &peer, feerate, script.clone()),
        };
        let begin = |_: &CommitLock<'_>| {
            self.calls.must_run()?;
            match close() {
                Err(error) if is_busy(&error) => return Ok(false),
                begun => begun.map_err(|error| explain(id, error))?,
            }
            if feerate.is_some() {
                self.calls.queue().begin_close(id, feerate);
            }
            if let Some(destination) = &destination {
                self.calls.queue().kv(destination.clone());
            }
            if pays_cold {
                note_cold_close(&self.prices.kv, id);
            }
            cold.iter().for_each(|(_, index)| index.used());
            Ok::<_, Error>(true)
        };
        let asked = Instant::now();
        while !block_in_place(|| self.calls.queue().with_state(begin))? {
            if asked.elapsed() > PATIENCE {
                return Err(match self.dialer.is_connected(&peer) {
                    true => Error::unavailable(format!("channel {id} is in the middle of an update: try again")),
                    false => Error::misuse("channel_id", "its peer is not connected: wait for it, or force-close"),
                });
            }
            sleep(AGAIN).await;
        }
        drop(cold);
        self.calls.committed().await?;
        // LDK forgets a channel as soon as it is force-closed.
        Ok(v1::Channel { state: v1::ChannelState::Closing.into(), usable: false, ..self.message(&channel) })
    }

    /// The signed closing transactions that no block has yet. The wallet learns of them even if bitcoind refuses them, so that
    /// an operator can raise their fee.
    pub fn unconfirmed_closes(&self, _: &CommitLock<'_>) -> Vec<Transaction> {
        let is_unconfirmed = |id: &ChannelId| {
            let balances = self.monitors.get_monitor(*id).map(|monitor| monitor.get_claimable_balances());
            balances.is_ok_and(|all| all.iter().any(|one| matches!(one, Balance::ClaimableOnChannelClose { .. })))
        };
        let closes = self.calls.queue().close_records().signed().into_iter().filter(|(id, _)| is_unconfirmed(id));
        let closes: Vec<Transaction> = closes.map(|(_, tx)| tx).collect();
        for tx in closes.iter().filter(|tx| !self.wallet.knows(tx.compute_txid())) {
            self.wallet.saw_unconfirmed(tx);
        }
        closes
    }

    /// The answer for a channel that was closing or closed when the call came. The close cannot change its destination, so
    /// this fails if the operator names one that an earlier call has not named.
    async fn closed_before(
        &self,
        channel: v1::Channel,
        address: Option<&Address>,
        is_cold: bool,
    ) -> Result<v1::Channel, Error> {
        let Some(address) = address else { return Ok(channel) };
        // Commits the destination that an earlier call named.
        self.calls.committed().await?;
        let named = self.calls.reader().records(DESTINATIONS).await?;
        let is_same = match named.iter().find(|(id, _)| *id == channel.channel_id) {
            Some((_, script)) if is_cold => block_in_place(|| self.cold.has(Script::from_bytes(script)))?,
            Some((_, script)) => address.matches_script_pubkey(Script::from_bytes(script)),
            None => false,
        };
        match is_same {
            true => Ok(channel),
            false => Err(Error::AlreadyExists(format!(
                "channel {} is closed or closing already, and does not pay to {address}",
                channel.channel_id
            ))),
        }
    }

    /// The script of an address to which the signer lets a close pay.
    fn destination(&self, address: &Address) -> Result<ShutdownScript, Error> {
        let destination = shutdown_script(address)?;
        let script = address.script_pubkey();
        let has_bound = self.wallet.is_mine(&script) && block_in_place(|| self.keys.loss()).bound_sat.is_some();
        if !self.wallet.is_known_to_signer(&script, has_bound) {
            let allowed = block_in_place(|| self.keys.close_destinations())?;
            if !allowed.contains(&script) && !block_in_place(|| self.cold.has(&script))? {
                let why = format!(
                    "{address} is not in the signer's rules.destinations or rules.cold_descriptor: name no address \
                     to close into the wallet, and send the money from there"
                );
                // The signers would refuse too, but a close that has begun cannot change its destination.
                return Err(Error::refused(Rule::CloseDestination, why));
            }
        }
        Ok(destination)
    }
}

/// LDK also takes older kinds of addresses. But it may give them an output that is dust, and then force-closes.
fn shutdown_script(address: &Address) -> Result<ShutdownScript, Error> {
    let script = address.witness_program().and_then(|program| ShutdownScript::new_witness_program(&program).ok());
    script.ok_or_else(|| {
        let why = format!("{address} is no SegWit address: name one, or close into the wallet and send from there");
        Error::misuse("address", why)
    })
}

/// A request to close a channel.
#[derive(Debug)]
struct CloseRequest {
    force: bool,
    address: Option<Address>,
    fee_rate_sat_per_vb: Option<f64>,
}

impl CloseRequest {
    fn parse(
        request: &v1::CloseChannelRequest,
        address: impl Fn(&str) -> Result<Address, Error>,
    ) -> Result<Self, Error> {
        let v1::CloseChannelRequest { force, address: text, fee_rate_sat_per_vb, .. } = request;
        if *force && !text.is_empty() {
            let why = "must be empty with force: the commitment transaction pays to the wallet";
            return Err(Error::misuse("address", why));
        }
        if *force && fee_rate_sat_per_vb.is_some() {
            return Err(Error::misuse(
                "fee_rate_sat_per_vb",
                "must be absent with force: the commitment transaction has its own",
            ));
        }
        let most = MAX_FEE_RATE / 250;
        if fee_rate_sat_per_vb.is_some_and(|rate| rate > f64::from(most)) {
            let why = format!("must be at most {most} sat/vB: a close that the signers refuse ends as a force-close");
            return Err(Error::misuse("fee_rate_sat_per_vb", why));
        }
        let address = if text.is_empty() { None } else { Some(address(text)?) };
        Ok(Self { force: *force, address, fee_rate_sat_per_vb: *fee_rate_sat_per_vb })
    }
}

/// LDK force-closes if the fee of a cooperative close exceeds the funder's balance.
fn must_afford(sat_per_kw: u32, balance_sat: u64, field: &str, remedy: &str) -> Result<(), Error> {
    /// With two outputs to Taproot addresses.
    const WEIGHT: u64 = 772;
    /// LDK lets the peer raise the fee by this much.
    const EXTRA_SAT: u64 = 1000;
    let fee_sat = u64::from(sat_per_kw) * WEIGHT / 1000 + EXTRA_SAT;
    if fee_sat <= balance_sat {
        return Ok(());
    }
    Err(Error::misuse(field, format!("may cost {fee_sat}sat, more than our balance in the channel: {remedy}")))
}

/// Whether LDK refuses only for now: a payment waits for its commit or its signature, or the peer is reconnecting.
fn is_busy(error: &APIError) -> bool {
    let (APIError::ChannelUnavailable { err } | APIError::APIMisuseError { err }) = error else { return false };
    err.starts_with("Cannot begin shutdown")
}

/// Explains LDK's refusal, and what to do about it.
fn explain(channel: ChannelId, error: APIError) -> Error {
    match error {
        APIError::APIMisuseError { err } if err.starts_with("Cannot override shutdown script") => Error::misuse(
            "address",
            format!("channel {channel} was opened with a fixed destination for its close: close it without an address"),
        ),
        APIError::IncompatibleShutdownScript { .. } => {
            Error::misuse("address", "the peer does not accept this kind of address: use a P2WPKH or P2WSH address")
        }
        other => misuse("channel_id", other),
    }
}

#[cfg(test)]
mod tests {
    use std::str::FromStr;

    use super::*;

    fn parse(force: bool, address: &str, fee_rate_sat_per_vb: Option<f64>) -> Result<CloseRequest, Error> {
        let request =
            v1::CloseChannelRequest { force, address: address.into(), fee_rate_sat_per_vb, ..Default::default() };
        CloseRequest::parse(&request, |text| Ok(Address::from_str(text).unwrap().assume_checked()))
    }

    #[test]
    fn a_forced_close_takes_no_destination_and_no_fee_rate() {
        const ADDRESS: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";
        let field = |refused: Result<CloseRequest, Error>| match refused {
            Err(Error::Misuse { field, .. }) => field,
            other => panic!("{other:?}"),
        };
        assert_eq!(field(parse(true, ADDRESS, None)), "address");
        assert_eq!(field(parse(true, "", Some(1.0))), "fee_rate_sat_per_vb");
        let how = parse(false, ADDRESS, Some(1.0)).unwrap();
        assert_eq!(how.address.unwrap().to_string(), ADDRESS);
        assert!(parse(true, "", None).unwrap().address.is_none());
    }

    #[test]
    fn a_fee_rate_that_the_signers_would_refuse_begins_no_close() {
        assert_eq!([1000.0, 1000.5].map(|rate| parse(false, "", Some(rate)).is_ok()), [true, false]);
    }

    #[test]
    fn a_close_pays_only_to_a_segwit_address() {
        let script = Script::from_bytes(&[0x51]);
        let segwit = Address::p2wsh(script, bitcoin::Network::Regtest);
        assert_eq!(shutdown_script(&segwit).unwrap().into_inner(), segwit.script_pubkey());
        let refused = shutdown_script(&Address::p2sh(script, bitcoin::Network::Regtest).unwrap());
        assert!(matches!(refused, Err(Error::Misuse { field, .. }) if field == "address"));
    }

    #[test]
    fn the_funder_must_afford_the_fee_rate() {
        let affords = |sat_per_vb: u32| must_afford(sat_per_vb * 250, 19_340, "", "").is_ok();
        assert_eq!([95, 96, 900].map(affords), [true, false, false]);
    }

    #[test]
    fn ldks_refusals_of_a_destination_are_explained() {
        let id = ChannelId([7; 32]);
        let fixed = "Cannot override shutdown script for a channel with one already set".to_owned();
        let said = explain(id, APIError::APIMisuseError { err: fixed }).to_string();
        assert!(said.contains("fixed destination"), "{said}");
        let other = explain(id, APIError::APIMisuseError { err: "Shutdown already in progress".into() });
        assert!(
            matches!(&other, Error::Misuse { field, why, .. } if field == "channel_id" && why.contains("in progress"))
        );
    }
}
