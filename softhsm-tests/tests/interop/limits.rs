//! The [generator that lives at a channel's limits](holdfast_softhsm_tests::limits), with LND and Core Lightning.

use std::{collections::HashMap, sync::Arc, thread};

use anyhow::{Result, anyhow};
use bitcoin::{Address, Amount, Network, OutPoint, secp256k1::PublicKey};
use holdfast_local::{Outcome, Probe, market::Market};
use holdfast_softhsm_tests::{
    Scene,
    limits::{self, Partner, View},
    seeds::for_each_seed,
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    peer::{self, Busy, Kind, Peer},
    stage::SOON,
};

#[test]
#[ignore = "needs LND: run `make interop`"]
fn p7_a_busy_channel_with_lnd_never_closes_by_our_fault() {
    for_each_seed("LND", async |seed, length| history(Kind::Lnd, seed, length).await.unwrap());
}

#[test]
#[ignore = "needs Core Lightning: run `make interop`"]
fn p7_a_busy_channel_with_cln_never_closes_by_our_fault() {
    for_each_seed("Core Lightning", async |seed, length| history(Kind::Cln, seed, length).await.unwrap());
}

async fn history(kind: Kind, seed: u64, length: u64) -> Result<usize> {
    const COINS: usize = 24;
    const COIN: Amount = Amount::from_sat(30_000_000);
    let scene = Scene::start(Scene::builder().counterparties(&[])).await?;
    // This restarts bitcoind, so it comes before the peer.
    let market = Market::open(&scene, 2).await?;
    let peer = kind.create(&scene, "peer").await?;
    let node_id = scene.explain(peer::start(&*peer).await)?.node_id.parse()?;
    let address = peer.new_address()?.parse::<Address<_>>()?.require_network(Network::Regtest)?;
    scene.bitcoind().pay(&vec![(address, COIN); COINS]).await?;
    scene.fund_all(COINS, COIN).await?;
    let has_coins = async || Ok(Probe::when(peer.confirmed_sat()? > 0, (), || "none".into()));
    scene.wait_for("the peer's coins", SOON, has_coins).await?;
    let partner = Other { kind, peer, node_id, outcomes: Arc::default() };
    let played = limits::play(&scene, market, &partner, (seed, length)).await;
    let log = || partner.peer.daemon().process.log_tail(12);
    scene.explain(played.map_err(|error| anyhow!("{error:#}\n--- {kind}\n{}", log())))
}

struct Other {
    kind: Kind,
    peer: Arc<dyn Peer>,
    node_id: PublicKey,
    /// The ends of its payments, by hash.
    outcomes: Arc<Mutex<Outcomes>>,
}

type Outcomes = HashMap<String, Result<Outcome>>;

impl Other {
    fn busy(&self) -> &dyn Busy {
        busy(&*self.peer)
    }
}

fn busy(peer: &dyn Peer) -> &dyn Busy {
    peer.busy().expect("the tests name only LND and Core Lightning")
}

impl Partner for Other {
    fn node_id(&self) -> PublicKey {
        self.node_id
    }

    fn port(&self) -> u16 {
        self.peer.daemon().port()
    }

    fn height(&self) -> Result<u32> {
        Ok(self.peer.info()?.height.try_into()?)
    }

    fn open(&self, node_id: PublicKey, capacity_sat: u64, sat_per_vb: u64) -> Result<()> {
        self.busy().open_private(&node_id.to_string(), capacity_sat, sat_per_vb)
    }

    fn begin_close(&self, funding: OutPoint) -> Result<()> {
        let peer = Arc::clone(&self.peer);
        // The judge sees how the close ends.
        thread::spawn(move || busy(&*peer).close_when_idle(funding));
        Ok(())
    }

    fn channels(&self) -> Result<Vec<View>> {
        self.busy().views()
    }

    fn invoice(&self, amount_msat: u64, held_hash: Option<[u8; 32]>) -> Result<String> {
        match held_hash {
            Some(hash) => self.busy().hold_invoice(amount_msat, hash),
            None => self.peer.invoice(amount_msat),
        }
    }

    fn release(&self, preimage: [u8; 32], _: u64, claims: bool) -> Result<()> {
        self.busy().release(preimage, claims)
    }

    fn has_claimed(&self, payment_hash: &str) -> Result<bool> {
        self.busy().has_claimed(payment_hash)
    }

    fn begin_payment(&self, invoice: &str, payment_hash: &str) -> Result<()> {
        let (peer, outcomes) = (Arc::clone(&self.peer), Arc::clone(&self.outcomes));
        let (invoice, payment_hash) = (invoice.to_owned(), payment_hash.to_owned());
        thread::spawn(move || {
            let outcome = busy(&*peer).pay_whole(&invoice);
            lock(&outcomes).insert(payment_hash, outcome);
        });
        Ok(())
    }

    fn has_paid(&self, payment_hash: &str) -> Result<Option<bool>> {
        match lock(&self.outcomes).get(payment_hash) {
            Some(Err(error)) => Err(anyhow!("the peer's payment {payment_hash}: {error:#}")),
            Some(Ok(outcome)) => Ok(Some(outcome.is_success())),
            None => Ok(None),
        }
    }

    /// LND stops the link while that is still passing the answers to its router: `link shutting down`.
    fn loses_answers_at_close(&self) -> bool {
        self.kind == Kind::Lnd
    }

    fn tolerated_crossings(&self) -> usize {
        self.busy().tolerated_crossings()
    }
}

fn lock(outcomes: &Mutex<Outcomes>) -> MutexGuard<'_, Outcomes> {
    outcomes.lock()
}
