//! Assembles the parts that open, close, back up and recover channels.

use std::{collections::BTreeSet, sync::Arc};

use holdfast_lightning::{
    channels::{
        CallParts, Channels,
        acceptance::Acceptance,
        backup::{ChannelBackups, ChannelKeys, returned::ReturnedBackups},
        events::ChannelEvents,
        fee_bumper::FeeBumper,
        fundings::{FundingParts, Fundings},
        history::History,
        prices::Prices,
        recovery::{
            asked::Asked,
            keeper::{Recoveries, RecoveryParts},
        },
        reserve::ReservePolicy,
        screeners::Screeners,
    },
    peers::dialer::Dialer,
    settled::Settled,
};
use holdfast_requests::calls::pending::PendingSend;
use lightning::ln::types::ChannelId;
use parking_lot::Mutex;

use super::{common::Common, peers::PeerGroup};
use crate::start::{error::StartError, shared::Shared, state::Core};

pub struct ChannelParts {
    pub acceptance: Acceptance,
    pub reserve: ReservePolicy,
    pub ceiling_sat: Option<u64>,
    pub history: Arc<History>,
    pub backups: Arc<ChannelBackups>,
    pub lost: BTreeSet<ChannelId>,
}

pub fn assemble(
    common: &Common,
    peers: &PeerGroup,
    parts: ChannelParts,
) -> Result<(Arc<Channels>, ChannelEvents), StartError> {
    let Common { core, metrics, unfunded, calls, outcomes, .. } = common;
    let Core { shared, wallet, routing, chain_monitor, manager, sweeper, restore, .. } = core;
    let Shared { network, keys, fees, queue, kv, .. } = shared;
    let ChannelParts { acceptance, reserve, ceiling_sat, history, backups, lost } = parts;
    let prices = Arc::new(Prices { manager: manager.clone(), kv: kv.clone() });
    let fundings = fundings(common)?;
    let events = ChannelEvents {
        prices,
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        queue: queue.clone(),
        keys: keys.clone(),
        wallet: wallet.clone(),
        fundings: fundings.clone(),
        fees: fees.clone(),
        fee_bumper: fee_bumper(common),
        sweeper: sweeper.clone(),
        unfunded: unfunded.clone(),
        history,
        restore: restore.clone(),
        dialer: peers.dialer.clone(),
        backups,
        acceptance,
        router: routing.router.clone(),
        screeners: Arc::new(Screeners::load(kv.clone())),
        reserve,
        open_requests: peers.open_requests.clone(),
        open_limiter: Mutex::default(),
        metrics: metrics.clone(),
    };
    let pending = PendingSend::all(kv).into_iter().filter(|it| !it.is_signed).flat_map(|it| it.coins);
    wallet.release_all_but(&pending.chain(fundings.coins()).collect());
    let parts = CallParts {
        calls: calls.clone(),
        network: *network,
        kv: kv.clone(),
        outcomes: outcomes.clone(),
        ceiling_sat,
        lost,
    };
    Ok((Arc::new(Channels::new(&events, parts)), events))
}

fn fundings(common: &Common) -> Result<Arc<Fundings>, StartError> {
    let Common { core, unfunded, outcomes, .. } = common;
    let Core { shared, wallet, memory, chain_monitor, manager, .. } = core;
    let Shared { network, fees, bitcoind, queue, kv, broadcaster, .. } = shared;
    let parts = FundingParts {
        close_limits: common.core.routing.router.close_limits.clone(),
        network: *network,
        kv: kv.clone(),
        queue: queue.clone(),
        manager: manager.clone(),
        wallet: wallet.clone(),
        fees: fees.clone(),
        bitcoind: bitcoind.clone(),
        broadcaster: broadcaster.clone(),
        unfunded: unfunded.clone(),
        outcomes: outcomes.clone(),
        monitors: chain_monitor.clone(),
        signing_wallet: memory.signing_wallet.clone(),
    };
    Ok(Arc::new(Fundings::load(parts)?))
}

fn fee_bumper(common: &Common) -> FeeBumper {
    let Core { shared: Shared { keys, fees, broadcaster, logger, .. }, wallet, memory, .. } = &common.core;
    FeeBumper {
        broadcaster: broadcaster.clone(),
        keys: keys.clone(),
        wallet: wallet.clone(),
        signing_wallet: memory.signing_wallet.clone(),
        fees: fees.clone(),
        logger: logger.clone(),
        unfunded: common.unfunded.clone(),
        spends: memory.spends.clone(),
        claims: Arc::default(),
    }
}

pub fn backups(
    common: &Common,
    peers: &PeerGroup,
    history: &Arc<History>,
    channel_keys: &ChannelKeys,
) -> ReturnedBackups {
    let Core { shared: Shared { keys, queue, kv, .. }, chain_monitor, manager, .. } = &common.core;
    let PeerGroup { dialer, storage, .. } = peers;
    let backups = Arc::new(ChannelBackups {
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        dialer: dialer.clone(),
        keys: keys.clone(),
        kv: kv.clone(),
        history: history.clone(),
        unfunded: common.unfunded.clone(),
        keys_ids: ChannelBackups::keys_ids(channel_keys),
        last: Mutex::default(),
        storage: storage.clone(),
    });
    ReturnedBackups {
        storage: storage.clone(),
        reader: common.reader.clone(),
        queue: queue.clone(),
        kv: kv.clone(),
        backups,
    }
}

pub fn recoveries(
    common: &Common,
    dialer: &Arc<Dialer>,
    settled: Arc<Settled>,
    asked: Arc<Asked>,
) -> Result<Arc<Recoveries>, StartError> {
    let Core { shared, records, wallet, memory, chain_monitor, manager, sweeper, .. } = &common.core;
    let Shared { network, keys, bitcoind, kv, .. } = shared;
    let parts = RecoveryParts {
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        calls: common.calls.clone(),
        kv: kv.clone(),
        keys: keys.clone(),
        network: *network,
        wallet: wallet.clone(),
        sweeper: sweeper.clone(),
        dialer: dialer.clone(),
        bitcoind: bitcoind.clone(),
        settled,
        asked,
        unfunded: common.unfunded.clone(),
        spends: memory.spends.clone(),
    };
    Ok(Arc::new(Recoveries::load(records, parts)?))
}
