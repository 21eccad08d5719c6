//! The store loses its last commits at a random step, while peers come and go. The [client](crate::client) withdraws as
//! through a gateway, and judges our answers. Deposits get their index in Postgres, so only the chaos test judges them.

use std::time::{Duration, Instant};

use bitcoin::OutPoint;
use holdfast_proto::{
    node::v1::{self, fence_request::Subject, submit_request::Call},
    signer::v1::{Payment as Ordered, order::What},
};
use lightning::types::payment::{PaymentHash, PaymentPreimage};

use super::{ENDS, OURS, Payment, Violation, World};
use crate::{
    client::{Answer, Client, Hash, PeerBooks},
    commits::Order,
    figures::{Figures, Plan},
    plan, run_all, seeds,
};

#[test]
fn p6_a_clients_books_equal_the_peers_after_lost_commits() {
    let (figures, failures) = run_all(seeds(4), |seed| {
        let thread = std::thread::Builder::new().name(format!("seed {seed}")).spawn(move || Run::play(seed));
        thread.unwrap().join().unwrap_or_else(|_| Err(vec![Violation::Panic("see above".into())]))
    });
    let Figures { runs, payments, settled, losses_accepted, .. } = figures;
    println!("{runs} runs, {losses_accepted} accepted losses, {payments} withdrawals, {settled} of them paid");
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
    assert!(runs == 1 || (losses_accepted > 0 && settled > 0), "the runs have lost or paid nothing");
}

/// The node takes back a lost payment's HTLC so late that the signer has counted it as spent.
#[test]
fn p6_a_lost_payment_whose_htlc_returns_late_can_be_declared_failed() {
    std::thread::spawn(|| Run::play(8_483_266)).join().unwrap().unwrap();
}

struct Run {
    world: World,
    client: Client,
    /// The steps that explain a finding.
    story: Vec<String>,
}

impl Run {
    fn play(seed: u64) -> Result<Figures, Vec<Violation>> {
        holdfast_seeded::seed_thread(seed);
        let world = World::new(Plan { fees_move: false, ..plan(seed, Order::Right) });
        let mut run = Self { world, client: Client::default(), story: Vec::new() };
        run.work(150);
        run.story.push("the commits from here on get lost".into());
        let old = run.world.store.back_up();
        run.work(250);
        run.story.push("the node starts from the old copy".into());
        run.world.restore(old);
        for link in &mut run.world.links {
            link.is_away = run.world.rng.one_in(2);
        }
        run.ask_about_all();
        run.work(60);
        run.accept_loss();
        run.ask_about_all();
        run.work(150);
        run.finish()
    }

    /// Begins a withdrawal, and takes up to `most` random steps.
    fn work(&mut self, most: u64) {
        self.withdraw();
        for _ in 0..self.world.rng.below(most) {
            let world = &mut self.world;
            let link = world.rng.below(2) as usize;
            match world.rng.below(200) {
                0 => world.crash(),
                1 => {
                    world.links[link].is_away ^= true;
                    world.disconnect(link);
                }
                2..5 => self.withdraw(),
                5..8 => {
                    let payment = world.rng.pick(&world.payments).unwrap().clone();
                    self.ask(&payment);
                }
                8..11 => self.advance(),
                11..13 => world.quiesce(),
                13..30 => world.connect(link),
                30..90 => world.deliver_one(),
                90..120 => world.fetch_our_messages(),
                120..140 => world.our_events(),
                140..175 => drop(world.commit_step()),
                _ => drop(world.ours.commits.acknowledge_step()),
            }
        }
    }

    fn withdraw(&mut self) {
        let world = &mut self.world;
        let preimage = PaymentPreimage(world.rng.bytes());
        let hash = PaymentHash::from(preimage);
        // Each is worth a claim on chain, where its amount identifies it.
        let amount_msat = 20_000_000 + 1000 * world.payments.len() as u64;
        let payment = Payment {
            hash,
            preimage,
            sender: OURS,
            receiver: ENDS[world.rng.below(2) as usize],
            amount_msat,
            claim: !world.rng.one_in(4),
            accepted: true,
            lost: false,
            sent: None,
            failed: false,
            claimed: false,
            parts: 1,
        };
        world.payments.push(payment.clone());
        // The order has room for a second payment, so that it does not hide the node's fault.
        world.ours.keys.order(What::Payment(Ordered { payment_hash: hash.0.to_vec(), amount_msat: 3 * amount_msat }));
        self.client.debit(hash.0, amount_msat);
        self.call(&payment, true);
    }

    fn ask_about_all(&mut self) {
        self.world.payments.clone().iter().for_each(|payment| self.ask(payment));
    }

    fn ask(&mut self, payment: &Payment) {
        let sends = self.client.unsure().contains(&payment.hash.0) && self.world.rng.one_in(2);
        self.call(payment, sends);
    }

    /// Sends the withdrawal under its key, or looks it up.
    fn call(&mut self, payment: &Payment, sends: bool) {
        let hash = payment.hash;
        let call = Some(Call::SendKeysend(v1::SendKeysendRequest {
            node_id: self.world.id(payment.receiver).to_string(),
            amount_msat: payment.amount_msat.cast_signed(),
            preimage: payment.preimage.to_string(),
            ..self.world.request(&hash.to_string())
        }));
        let node = self.world.ours.node.clone();
        let answer = self.world.witness(async move {
            if !sends {
                let request = v1::FenceRequest { subject: Some(Subject::PaymentId(hash.to_string())) };
                return node.fence(request).await.map(|found| found.payment.map_or(Answer::NotFound, read));
            }
            // The call would wait for the peers for some seconds.
            node.restore().admit()?;
            let request = v1::SubmitRequest { call, arrived: Some(node.gateways.now()), ..Default::default() };
            let v1::SubmitResponse { payment, refusal, .. } = node.submit(request).await?;
            Ok(payment.map_or_else(|| Answer::Unsure(format!("{refusal:?}")), read))
        });
        let answer = answer.unwrap_or_else(|error| Answer::Unsure(format!("{:.70}", error.to_string())));
        self.story.push(format!("{} {hash}: {answer:?}", if sends { "send" } else { "look up" }));
        self.client.hear(hash.0, answer);
    }

    /// Lets the leader continue all its payments, without waiting for their timers.
    fn advance(&mut self) {
        let payments = self.world.ours.node.payments.clone();
        self.world.call(async move { payments.sending.advance(Instant::now() + Duration::from_secs(60)).await });
    }

    fn accept_loss(&mut self) {
        let node = self.world.ours.node.clone();
        if self.world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind {
            self.story.push("the operator accepts the loss".into());
            self.world.figures.losses_accepted += 1;
            (0..2).for_each(|link| self.world.disconnect(link));
        }
    }

    /// All peers return, and the chain resolves the channels that they close.
    fn finish(mut self) -> Result<Figures, Vec<Violation>> {
        self.world.is_ending = true;
        self.world.links.iter_mut().for_each(|link| link.is_away = false);
        self.world.quiesce();
        self.accept_loss();
        for blocks in [0, 1, 1, 7, 100, 200, 7] {
            self.story.push(format!("{blocks} blocks"));
            (0..blocks).for_each(|_| self.world.mine());
            self.world.quiesce();
            self.repeat_unsure();
            if blocks > 1 && self.client.unsure().is_empty() {
                break;
            }
        }
        self.story.push("the last takeover".into());
        self.world.crash();
        self.world.quiesce();
        self.advance();
        self.repeat_unsure();
        self.client.unsure().into_iter().for_each(|hash| self.decide(hash));
        self.ask_about_all();

        let Self { world, client, story } = self;
        let peers = PeerBooks { received_msat: world.peers_received_msat.clone(), ..PeerBooks::default() };
        let findings = client.compare(&peers);
        if !findings.is_empty() {
            println!("seed {}:\n  {}", world.plan.seed, story.join("\n  "));
            return Err(findings.into_iter().map(Violation::Other).collect());
        }
        let settled = peers.received_msat.len() as u64;
        Ok(Figures { payments: world.payments.len() as u64, settled, ..world.figures.clone() })
    }

    fn repeat_unsure(&mut self) {
        self.advance();
        self.world.quiesce();
        for hash in self.client.unsure() {
            let payment = self.world.payment(PaymentHash(hash)).clone();
            self.call(&payment, true);
        }
    }

    /// The operator asks the payee about a withdrawal whose outcome the signers cannot tell.
    fn decide(&mut self, hash: Hash) {
        let payment = self.world.payment(PaymentHash(hash)).clone();
        let preimage = payment.claimed.then_some(payment.preimage.0);
        let payments = self.world.ours.node.payments.clone();
        self.world.around.bitcoind.show();
        let decided = self.world.call(async move { payments.sending.decide_lost(hash, preimage).await });
        self.story.push(format!("the operator decides {}: {decided:?}", payment.hash));
        // Only a watchtower takes back an HTLC that the store has lost, and the harness has none. So "pending" stays true.
        if decided.is_err() && !payment.claimed && self.is_unspent_on_chain(&payment) {
            self.client.hear(hash, Answer::Failed);
        }
    }

    fn is_unspent_on_chain(&self, payment: &Payment) -> bool {
        let chain = self.world.chain.lock().unwrap();
        self.world.channels.values().filter_map(|channel| chain.spender(&channel.funding)).any(|close| {
            let vout = close.output.iter().position(|output| output.value.to_sat() == payment.amount_msat / 1000);
            vout.is_some_and(|vout| chain.spender(&OutPoint::new(close.compute_txid(), vout as u32)).is_none())
        })
    }
}

fn read(payment: v1::Payment) -> Answer {
    match payment.status() {
        v1::PaymentStatus::Succeeded => Answer::Paid,
        v1::PaymentStatus::Failed => Answer::Failed,
        status => Answer::Unsure(format!("{status:?}")),
    }
}
