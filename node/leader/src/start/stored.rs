//! Everything that the last leader stored besides the channels themselves.

use std::{collections::HashMap, sync::Arc};

use holdfast_gossip::{
    Graph, MessageRouter, Router,
    cache::{GossipCache, Saver},
    payment_router::PaymentRouter,
};
use holdfast_lightning::{
    channels::spends::ChannelSpends,
    ldk::{NoFilter, Sweeper},
    sweeps::Sweeps,
};
use holdfast_model::{Caches, Deposit, KvKey, RoutingPolicy};
use holdfast_onchain::{labels, withdrawals::unknown};
use holdfast_payments::{offer_gate::KnownOffers, receiving::holds::Holds};
use holdfast_requests::restore::Restore;
use holdfast_wallet::{SigningWallet, Wallet, WarmWallet};
use lightning::{chain::BestBlock, util::ser::ReadableArgs};

use super::{error::StartError, shared::Shared};

/// The key-value store's content at the start.
pub type Records = HashMap<KvKey, Vec<u8>>;

pub struct WalletOptions {
    pub warm: WarmWallet,
    pub deposit_confirmations: u32,
    pub deposits: Vec<Deposit>,
}

pub fn open_wallet(
    shared: &Shared,
    records: &Records,
    restore: &Arc<Restore>,
    tip: BestBlock,
    options: WalletOptions,
) -> Result<Arc<Wallet>, StartError> {
    let Shared { network, keys, queue, kv, .. } = shared;
    let info = keys.info();
    let descriptors = [&info.wallet_descriptor, &info.wallet_change_descriptor].map(String::as_str);
    let wallet = Wallet::take_over(options.warm, descriptors, *network, records, tip, kv.clone())?;
    restore.watch_payments_after(wallet.best_block().height);
    let wallet = wallet.with_unknown_payments(unknown::reporter(kv.clone(), restore.clone()));
    let record = labels::deposit_recorder(queue, kv);
    Ok(Arc::new(wallet.with_deposits(options.deposit_confirmations, options.deposits, record)))
}

/// State that operators and payments rely on, but LDK forgets.
pub struct Memory {
    pub signing_wallet: Arc<SigningWallet>,
    pub spends: Arc<ChannelSpends>,
    pub holds: Arc<Holds>,
    pub offers: Arc<KnownOffers>,
}

impl Memory {
    pub fn load(shared: &Shared, records: &Records, wallet: &Arc<Wallet>) -> Result<Self, StartError> {
        let Shared { keys, kv, .. } = shared;
        Ok(Self {
            signing_wallet: Arc::new(SigningWallet::new(wallet.clone(), keys.clone())),
            spends: Arc::new(ChannelSpends::load(records, kv.clone())?),
            holds: Arc::new(Holds::load(records, kv.clone())?),
            offers: Arc::new(KnownOffers::load(records, kv.clone())?),
        })
    }
}

pub struct Routing {
    pub graph: Arc<Graph>,
    pub router: Arc<Router>,
    pub message_router: Arc<MessageRouter>,
    pub saver: Saver,
}

impl Routing {
    pub fn new(gossip: GossipCache, caches: Box<dyn Caches>, policy: RoutingPolicy, shared: &Shared) -> Self {
        let Shared { network, keys, .. } = shared;
        let (graph, map, memory, saver) = gossip.take_over(caches, *network);
        let router = Arc::new(PaymentRouter::new(graph.clone(), memory, policy, keys.clone()));
        router.pathfinder().map = Arc::new(map);
        holdfast_lightning::peers::blocklist::all(&shared.kv)
            .into_iter()
            .for_each(|node| router.set_blocked(node, true));
        let message_router = Arc::new(MessageRouter::new(graph.clone(), keys.clone(), router.clone()));
        Self { graph, router, message_router, saver }
    }
}

pub fn load_sweeper(
    shared: &Shared,
    records: &Records,
    wallet: &Arc<Wallet>,
    best_block: BestBlock,
) -> Result<Sweeper, StartError> {
    use lightning::util::persist::{
        OUTPUT_SWEEPER_PERSISTENCE_KEY, OUTPUT_SWEEPER_PERSISTENCE_PRIMARY_NAMESPACE,
        OUTPUT_SWEEPER_PERSISTENCE_SECONDARY_NAMESPACE,
    };
    let key = KvKey {
        primary: OUTPUT_SWEEPER_PERSISTENCE_PRIMARY_NAMESPACE.into(),
        secondary: OUTPUT_SWEEPER_PERSISTENCE_SECONDARY_NAMESPACE.into(),
        key: OUTPUT_SWEEPER_PERSISTENCE_KEY.into(),
    };
    let (broadcaster, fees) = (shared.broadcaster.clone(), shared.fees.clone());
    let keys = Arc::new(Sweeps { keys: shared.keys.clone(), fees: fees.clone() });
    let (wallet, kv, logger) = (wallet.clone(), shared.kv.clone(), shared.logger.clone());
    match records.get(&key) {
        Some(bytes) => {
            let args = (broadcaster, fees, None::<NoFilter>, keys, wallet, kv, logger);
            let read = <(BestBlock, Sweeper)>::read(&mut bytes.as_slice(), args);
            Ok(read.map_err(StartError::Sweeper)?.1)
        }
        // The sweeper writes its first record only when it has something to sweep.
        None => Ok(Sweeper::new(best_block, broadcaster, fees, None, keys, wallet, kv, logger)),
    }
}
