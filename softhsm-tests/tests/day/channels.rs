//! Fills the wallets, and opens the exchange's channels.

use anyhow::{Result, ensure};
use bitcoin::{Address, Amount};
use futures::future::try_join_all;
use holdfast_local::{Counterparty, Probe};
use holdfast_softhsm_tests::{PROMPT, rest::text};

use super::{
    exchange::Exchange,
    plan::{CHANNEL_SAT, PAYOUT_SAT, Size},
};

/// Each coin funds one channel. Our change is for the payouts and the reserve, and a peer's for its reserve.
const OUR_COIN: Amount = Amount::from_sat(CHANNEL_SAT + 3 * PAYOUT_SAT);
const PEERS_COIN: Amount = Amount::from_sat(CHANNEL_SAT + CHANNEL_SAT / 10);

/// Of the 32 places that `init` writes, the node keeps a quarter for named peers.
const STRANGERS_PLACES: usize = 24;

/// Each peer gets the same number of channels in each direction, so that every customer can pay and be paid.
pub async fn open(exchange: &Exchange<'_>, peers: &[Counterparty], size: Size) -> Result<()> {
    let (rounds, ours) = (size.channels / peers.len(), size.our_channels / peers.len());
    ensure!(
        size.our_channels.is_multiple_of(peers.len()) && (1..rounds).contains(&ours),
        "cannot fund {} of {} channels: choose a smaller multiple of {}",
        size.our_channels,
        size.channels,
        peers.len()
    );
    ensure!(
        size.channels - size.our_channels <= STRANGERS_PLACES,
        "a new node accepts only {STRANGERS_PLACES} channels of strangers: fund more of them yourself"
    );
    fill_wallets(exchange, peers, size.our_channels, rounds - ours).await?;
    let node_id = text(&exchange.cli(&["info"]).await?["node_id"]).parse()?;
    let leader = format!("{}:9735", exchange.machines.replicas[0].host.ip());
    let bitcoind = exchange.around.bitcoind();
    // One channel for each peer and block, because ldk-node would spend the same coin twice.
    for round in 0..rounds {
        let open = async |peer: &Counterparty| {
            if round >= ours {
                return peer.open_channel(node_id, &leader, CHANNEL_SAT, true).await.map(drop);
            }
            let (peer, capacity) = (format!("{}@{}", peer.node_id(), peer.address()), format!("{CHANNEL_SAT}sat"));
            exchange.cli(&["channel", "open", &peer, &capacity, "--announce"]).await.map(drop)
        };
        try_join_all(peers.iter().map(open)).await?;
        let are_sent = async || {
            let mempool = bitcoind.mempool().await?;
            let is_sent = |peer: &&Counterparty| {
                let mut fundings = peer.channels().into_iter().filter_map(|channel| channel.funding_txo);
                fundings.any(|funding| mempool.contains(&funding.txid))
            };
            let late: Vec<_> = peers.iter().filter(|peer| !is_sent(peer)).map(Counterparty::name).collect();
            Ok(Probe::when(late.is_empty(), (), || format!("none with {late:?} in round {round}")))
        };
        exchange.around.wait_for("the fundings", 2 * PROMPT, are_sent).await?;
        bitcoind.mine(1).await?;
        exchange.synced().await?;
    }
    bitcoind.mine(6).await?;
    exchange.synced().await?;
    all_usable(exchange, peers, size).await
}

/// Waits until both sides can use every channel.
pub async fn all_usable(exchange: &Exchange<'_>, peers: &[Counterparty], size: Size) -> Result<()> {
    let are_usable = async || {
        let listed = exchange.backend.get("/holdfast/v1/channels?page_size=500").await?;
        let ours = listed["channels"].as_array().into_iter().flatten().filter(|one| one["usable"] == true).count();
        let theirs = peers.iter().flat_map(Counterparty::channels).filter(|one| one.is_usable).count();
        Ok(Probe::when([ours, theirs] == [size.channels; 2], (), || format!("{ours} here, {theirs} at the peers")))
    };
    exchange.around.wait_for("all channels to be usable", 4 * PROMPT, are_usable).await
}

async fn fill_wallets(exchange: &Exchange<'_>, peers: &[Counterparty], ours: usize, each: usize) -> Result<()> {
    let answer = exchange.backend.get("/v1/newaddress").await?;
    let address = text(&answer["address"]).parse::<Address<_>>()?.assume_checked();
    let mut coins = vec![(address, OUR_COIN); ours];
    for peer in peers {
        coins.extend(vec![(peer.new_address().await?, PEERS_COIN); each]);
    }
    exchange.around.bitcoind().pay(&coins).await?;
    exchange.around.bitcoind().mine(6).await?;
    exchange.synced().await
}
