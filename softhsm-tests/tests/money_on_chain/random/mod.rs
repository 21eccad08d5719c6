//! Random histories of payments, sends, closes, reorganisations, takeovers and restores. After each step, the ledger must
//! agree with bitcoind and the peers. `make histories` runs more and longer ones.
//!
//! A seed fixes the steps and their amounts, but not the timing of the programs.

mod channels;
mod judge;
mod payments;
mod restores;
mod wallet;
mod waste;

use std::{process::Output, time::Instant};

use anyhow::Result;
use holdfast_local::Counterparty;
use holdfast_softhsm_tests::{Scene, seeds};

use self::judge::Judge;
use super::many_coins::deposit_many;

#[derive(Clone, Copy, Debug)]
enum Step {
    Receive,
    /// Both peers pay one invoice.
    Collide,
    /// A peer pays an invoice that we have cancelled.
    Cancel,
    SettleHeld,
    CancelHeld,
    ReceiveForOffer,
    Pay,
    PayOffer,
    Keysend,
    Forward,
    Deposit,
    ReplaceDeposit,
    Withdraw,
    Bump,
    Mine,
    Reorganise,
    TakeOver,
    /// Closes the channel with a peer, or opens one if there is none.
    Channel,
    /// Starts from an old backup of the database.
    Restore,
}

/// The steps that a backup may lack.
const MOVES: [Step; 14] = {
    use Step::*;
    [
        Receive,
        Collide,
        Cancel,
        SettleHeld,
        CancelHeld,
        ReceiveForOffer,
        Pay,
        PayOffer,
        Keysend,
        Forward,
        Deposit,
        ReplaceDeposit,
        Withdraw,
        Bump,
    ]
};
/// The steps that may also happen while a payment is held.
const EVENTS: [Step; 3] = [Step::Mine, Step::Reorganise, Step::TakeOver];

#[test]
fn the_ledger_agrees_with_bitcoind_and_the_peers_after_every_step_of_a_random_history() {
    seeds::for_each_seed("ledger", run);
}

async fn run(seed: u64, rounds: u64) -> usize {
    let scene = Scene::with_channels().await.unwrap();
    deposit_many(&scene, 60, 1500).await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();
    let judge = Judge::new(&scene).await.unwrap();
    let rng = fastrand::Rng::with_seed(seed);
    let mut history = History { scene: &scene, rng, judge, began: Instant::now(), withdrawal: None };
    let mut taken = 0;
    // Each round has every kind of step.
    for _ in 0..rounds {
        let mut steps = [&MOVES[..], &EVENTS, &[Step::Channel, Step::Restore]].concat();
        history.rng.shuffle(&mut steps);
        taken += steps.len();
        for step in steps {
            scene.explain(history.take(step).await).unwrap();
            history.judge.agrees().await.unwrap();
        }
        scene.cli(&["wallet", "consolidate", "--max-coins", "5"]);
    }
    scene.explain(history.close_all().await).unwrap();
    waste::judge(&scene, since).await.unwrap();
    if seed.is_multiple_of(2) {
        scene.explain(history.lose_database().await).unwrap();
    }
    taken
}

struct History<'a> {
    scene: &'a Scene,
    rng: fastrand::Rng,
    judge: Judge<'a>,
    began: Instant,
    /// The amount in satoshi and the idempotency key of the newest withdrawal.
    withdrawal: Option<(u64, String)>,
}

impl History<'_> {
    /// A call may be refused, and a payment may fail: the judge asks the others what has happened.
    async fn take(&mut self, step: Step) -> Result<()> {
        let scene = self.scene;
        let mut peers = [scene.alice(), scene.bob()];
        self.rng.shuffle(&mut peers);
        let [peer, other] = peers;
        // Some are dust, and hardly any is a whole satoshi.
        let most_msat = if self.rng.bool() { 300_000 } else { 20_000_000 };
        let (msat, sat) = (self.rng.u64(1000..most_msat), self.rng.u64(10_000..200_000));
        self.tell(&format!("{step:?} ({}, {msat} msat or {sat} sat)", peer.name()));
        match step {
            Step::Receive => self.receive(&[peer], msat).await?,
            Step::Collide => self.receive(&peers, msat).await?,
            Step::Cancel => self.cancel(peer, msat).await?,
            Step::SettleHeld => self.hold(peer, msat, "settle").await?,
            Step::CancelHeld => self.hold(peer, msat, "cancel").await?,
            Step::Forward => self.forward(peer, other, msat).await?,
            // These would wait a long time for a route.
            Step::ReceiveForOffer | Step::Pay | Step::PayOffer | Step::Keysend if !has_channel(peer) => {}
            Step::ReceiveForOffer => self.receive_for_offer(peer, msat).await?,
            Step::Pay => self.send(&["pay", &peer.invoice(msat, "").await?], msat),
            Step::PayOffer => self.pay_offer(peer, msat),
            Step::Keysend => {
                self.send(&["payment", "keysend", &peer.node_id().to_string(), &format!("{msat}msat")], msat);
            }
            Step::Deposit => self.deposit(sat).await?,
            Step::ReplaceDeposit => self.replace_deposit(sat).await?,
            Step::Withdraw => drop(self.withdraw(sat)),
            Step::Bump => self.bump(sat),
            Step::Mine => scene.mine(self.rng.u32(1..8)).await?,
            Step::Reorganise => {
                // It undoes only these blocks, because LDK closes a channel whose funding is undone.
                let blocks = self.rng.u32(1..5);
                scene.mine(blocks).await?;
                scene.bitcoind().reorganise(blocks).await?;
                scene.synced().await?;
            }
            Step::TakeOver => {
                scene.take_over().await?;
                self.channels_usable().await?;
            }
            Step::Channel if has_channel(peer) => self.close(peer).await?,
            Step::Channel => self.open(peer, msat).await?,
            Step::Restore => Box::pin(self.restore()).await?,
        }
        Ok(())
    }

    fn tell(&self, what: &str) {
        seeds::tell(self.began, what);
    }

    fn pick(&mut self, steps: &[Step]) -> Step {
        steps[self.rng.usize(..steps.len())]
    }

    fn new_key(&mut self) -> String {
        format!("key-{}", self.rng.u64(..))
    }

    /// A repeated call must change nothing. Returns the second answer.
    fn twice(&self, line: &[&str], key: &str) -> Output {
        let line = [line, &["--idempotency-key", key]].concat();
        self.scene.cli(&line);
        self.scene.cli(&line)
    }
}

fn has_channel(peer: &Counterparty) -> bool {
    !peer.channels().is_empty()
}

/// A field of what a command has printed, if it has succeeded.
fn field(output: &Output, name: &str) -> Option<String> {
    Some(serde_json::from_slice::<serde_json::Value>(&output.stdout).ok()?[name].as_str()?.to_owned())
}
