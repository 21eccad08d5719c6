//! Takes the steps of a history on a deployment with the protections of `holdfast init`, and shows the judge what happens.

use std::{pin::pin, time::Instant};

use anyhow::{Error, Result, ensure};
use bitcoin::{Address, Amount, OutPoint, Txid, consensus::encode::serialize_hex};
use futures::future::{Either, select, try_join, try_join_all};
use holdfast_local::{Deployment, Probe, market::miner, programs::Programs, wait::wait_for};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

use super::{
    clients::{Answer, Clients, Request},
    facts::{FINAL, Facts},
    judge::{Judge, Withdrawal},
    network::Network,
    reasons::is_exception,
    steps::{Call, Fault, Moment, Rate, Step},
    tap::Tap,
};
use crate::money_on_chain::seeds;

/// Plays a history on a wallet with these coins. It goes on after a finding, and panics with all of them at the end.
pub async fn play(coins_sat: &[u64], steps: &[Step]) {
    let needs_standby =
        steps.iter().any(|step| matches!(step, Step::Crash | Step::Ask(_, Some((_, Fault::KillLeader)))));
    let builder = Deployment::builder().replicas(1 + usize::from(needs_standby)).default_allowance();
    let scene = Scene::install(builder.durable(false), Programs::find().unwrap()).await.unwrap();
    let history = async {
        let mut player = Player::start(&scene).await?;
        player.deposit(coins_sat).await?;
        let ended = player.take_all(steps).await;
        player.note(ended.err());
        ensure!(player.findings.is_empty(), "the first finding may cause the others:\n{}", player.findings.join("\n"));
        Ok(())
    };
    scene.explain(Box::pin(history).await).unwrap();
}

struct Player<'a> {
    scene: &'a Scene,
    clients: Clients<'a>,
    network: Network<'a>,
    tap: Tap,
    facts: Facts,
    judge: Judge,
    findings: Vec<String>,
    backup: Option<Backup>,
    began: Instant,
}

struct Backup {
    sql: String,
    /// How many of the signed transactions it surely has.
    signed: usize,
}

impl<'a> Player<'a> {
    async fn start(scene: &'a Scene) -> Result<Self> {
        let began = Instant::now();
        let network = Network::new(scene.bitcoind()).await?;
        scene.create_keys().await?;
        let tap = Tap::install(scene).await?;
        scene.start_holdfast().await?;
        let clients = Clients::start(scene).await?;
        let facts = Facts::new(scene).await?;
        Ok(Self {
            scene,
            clients,
            network,
            tap,
            facts,
            judge: Judge::default(),
            findings: Vec::new(),
            backup: None,
            began,
        })
    }

    async fn deposit(&mut self, coins_sat: &[u64]) -> Result<()> {
        self.tell(&format!("the wallet gets {} sat in {} coins", coins_sat.iter().sum::<u64>(), coins_sat.len()));
        let (_, mut client) = self.scene.leader().await?;
        let mut addresses = Vec::new();
        for taproot in [false, true] {
            let answer = client.new_address(v1::NewAddressRequest { taproot, ..Default::default() }).await?;
            addresses.push(answer.into_inner().address.parse::<Address<_>>()?.assume_checked());
        }
        // A PSBT has the whole transaction of each coin, so these stay small.
        for batch in coins_sat.chunks(25) {
            let amounts = batch.iter().copied().map(Amount::from_sat);
            let payments: Vec<_> = addresses.iter().cloned().cycle().zip(amounts).collect();
            let txid = self.scene.bitcoind().pay(&payments).await?;
            self.facts.coins.extend((0..).zip(batch).map(|(vout, sat)| (OutPoint { txid, vout }, *sat)));
        }
        self.scene.mine(1).await?;
        self.observe().await
    }

    async fn take_all(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps.iter().chain(&[Step::Rescue, Step::Mine(FINAL), Step::Rescue]) {
            self.take(step).await?;
        }
        self.repeat_all(Rate::Price(0), |it, _| it.is_accepted).await
    }

    async fn take(&mut self, step: &Step) -> Result<()> {
        if !matches!(step, Step::Ask(..)) {
            self.tell(&format!("{step:?}"));
        }
        match *step {
            Step::Ask(ref calls, fault) => {
                let mut requests = Vec::new();
                for call in calls {
                    requests.extend(self.prepare(call).await?);
                }
                return self.ask(requests, fault).await.map(drop);
            }
            Step::PayeeSpends { pick, count, rate } => self.payee_spends(pick, count, rate).await?,
            Step::Spike(rise) => self.network.spike(rise).await?,
            Step::Price(rise) => self.network.price += rise,
            Step::Calm => {
                self.network.calm().await?;
                self.mine(1).await?;
            }
            Step::Mine(blocks) => self.mine(blocks).await?,
            Step::MineOld { pick } => self.mine_old(pick).await?,
            Step::Crash => self.scene.take_over().await?,
            Step::BackUp => self.backup = Some(self.back_up()?),
            Step::Restore => self.restore().await?,
            Step::Doctor => self.doctor().await?,
            Step::Rescue => self.rescue().await?,
        }
        // Nobody asks for anything now, so the node may have nothing signed.
        self.ask(Vec::new(), None).await.map(drop)
    }

    async fn prepare(&mut self, call: &Call) -> Result<Option<Request>> {
        Ok(match *call {
            Call::Withdraw(ref payments, rate) => {
                self.judge.withdrawals.push(Withdrawal::new(payments.clone(), self.network.rate(rate)));
                Some(self.withdrawal(self.judge.withdrawals.len() - 1, rate))
            }
            Call::Repeat { pick } => {
                let keys = self.keys(|it, facts| !it.is_paid(facts));
                choose(&keys, pick).map(|key| self.withdrawal(key, Rate::Floor))
            }
            Call::Bump { pick, chain, rate } => {
                let Some(key) = choose(&self.keys(is_owed), pick) else { return Ok(None) };
                // A repeat tells the current txid.
                self.ask(vec![self.withdrawal(key, Rate::Lowest)], None).await?;
                self.judge.withdrawals[key].txid.map(|txid| Request::Bump {
                    txid,
                    chain,
                    rate: self.network.rate(rate),
                })
            }
            Call::Consolidate(rate) => Some(Request::Consolidate { rate: self.network.rate(rate) }),
        })
    }

    /// The request under this key, at its first rate or at `least`.
    fn withdrawal(&self, key: usize, least: Rate) -> Request {
        let it = &self.judge.withdrawals[key];
        Request::Withdraw { key, payments: it.payments.clone(), rate: it.rate.max(self.network.rate(least)) }
    }

    /// The keys of the wanted withdrawals, except those that have no definite answer now.
    fn keys(&self, is_wanted: fn(&Withdrawal, &Facts) -> bool) -> Vec<usize> {
        let all = self.judge.withdrawals.iter().enumerate();
        all.filter(|(_, it)| is_wanted(it, &self.facts) && !it.is_dying(&self.facts)).map(|(key, _)| key).collect()
    }

    async fn repeat_all(&mut self, least: Rate, is_wanted: fn(&Withdrawal, &Facts) -> bool) -> Result<()> {
        for key in self.keys(is_wanted) {
            self.ask(vec![self.withdrawal(key, least)], None).await?;
        }
        Ok(())
    }

    /// Makes the requests at the same time, and has the answers judged. Returns the first refusal.
    async fn ask(&mut self, requests: Vec<Request>, fault: Option<(Moment, Fault)>) -> Result<Option<String>> {
        let before = self.facts.clone();
        let (answers, backup) = self.disturbed(&requests, fault).await?;
        self.backup = backup.or(self.backup.take());
        let calls: Vec<_> = requests.into_iter().zip(answers).collect();
        for (request, answer) in &calls {
            self.tell(&format!("{request:?}: {answer}"));
        }
        self.observe().await?;
        for (request, answer) in &calls {
            let Answer::Sent(txid, _) = *answer else { continue };
            ensure!(self.facts.signed.contains(&txid), "{request:?} got {txid}, which was never signed");
            // bitcoind cannot test a package before it is signed, so one below the floor stays outside.
            let is_cheap_package = matches!(request, Request::Bump { rate, .. } if (*rate as f64) < before.floor)
                && self.facts.package(txid).len() > 1;
            if !before.signed.contains(&txid) && !is_cheap_package {
                let relayed = self.relayed(txid).await;
                self.note(relayed.err());
            }
        }
        let findings = self.judge.hear(&before, &self.facts, &calls);
        self.note(findings);
        Ok(calls.into_iter().find_map(|(_, answer)| if let Answer::Refused(why) = answer { Some(why) } else { None }))
    }

    /// Waits for the answers, and lets the fault strike if a call reaches its moment.
    async fn disturbed(
        &self,
        requests: &[Request],
        fault: Option<(Moment, Fault)>,
    ) -> Result<(Vec<Answer>, Option<Backup>)> {
        let answers = pin!(try_join_all(requests.iter().map(|request| self.clients.ask(request))));
        let Some((moment, fault)) = fault else { return Ok((answers.await?, None)) };
        let (leader, _) = self.scene.leader().await?;
        let (held, answers) = match select(self.tap.trap(moment), answers).await {
            Either::Left(trapped) => trapped,
            Either::Right((answers, _)) => return Ok((answers?, None)),
        };
        self.tell(&format!("{fault:?} when {moment:?}"));
        let strike = async {
            match fault {
                Fault::KillLeader => {
                    leader.kill()?;
                    drop(held);
                    self.scene.leader().await?;
                    leader.start().await?;
                }
                Fault::KillSigner => {
                    self.scene.signer().kill()?;
                    drop(held);
                    self.scene.signer().start().await?;
                }
                Fault::LoseMessage => drop(held),
                Fault::BackUp => return self.back_up().map(Some),
            }
            anyhow::Ok(None)
        };
        try_join(answers, strike).await
    }

    /// Waits until the mempool has a new transaction, or a still newer replacement.
    async fn relayed(&mut self, txid: Txid) -> Result<()> {
        wait_for(&format!("bitcoind to take {txid}"), PROMPT / 2, async || {
            let facts = &self.facts;
            let mut newer = facts.signed.iter().copied().skip_while(|other| *other != txid);
            if newer.any(|other| facts.is_public(other) && (other == txid || facts.conflict(other, txid))) {
                return Ok(Probe::Ready(()));
            }
            self.facts.mempool = self.scene.bitcoind().mempool().await?.into_iter().collect();
            Ok(Probe::Waiting("a client has this txid, but the mempool lacks it".into()))
        })
        .await
    }

    async fn observe(&mut self) -> Result<()> {
        for tx in self.tap.take_signed()? {
            let txid = tx.compute_txid();
            self.facts.add_signed(tx);
            self.tell(&format!("  signed {}", self.facts.describe(txid)));
        }
        self.facts.refused = self.tap.take_refused();
        self.facts.refresh(self.scene).await
    }

    async fn payee_spends(&mut self, pick: usize, count: usize, rate: Rate) -> Result<()> {
        let facts = &self.facts;
        let mut coins = Vec::new();
        for it in &self.judge.withdrawals {
            for txid in it.versions.iter().copied().filter(|txid| facts.mempool.contains(txid)) {
                let own = (0..).zip(&facts.tx(txid).output).filter(|(_, output)| **output == it.payments[0].output());
                coins.extend(own.map(|(vout, _)| (OutPoint { txid, vout }, it.payments[0])));
            }
        }
        coins.retain(|(coin, _)| facts.spenders(*coin).is_empty());
        let Some((coin, payment)) = choose(&coins, pick) else { return Ok(()) };
        let chain = self.network.spend_payment(coin, payment, count, rate).await?;
        self.tell(&format!("  {} transactions follow {coin}", chain.len()));
        chain.into_iter().for_each(|tx| self.facts.add(tx));
        Ok(())
    }

    async fn mine(&mut self, blocks: u32) -> Result<()> {
        let mined = miner::mine(self.scene.bitcoind(), self.network.price, &[]).await?;
        self.scene.bitcoind().mine_empty(blocks - 1).await?;
        self.follow(&mined).await
    }

    async fn mine_old(&mut self, pick: usize) -> Result<()> {
        let facts = &self.facts;
        let mut old = facts.signed.clone();
        old.retain(|txid| self.judge.published.contains(txid) && facts.is_open(*txid) && !facts.is_public(*txid));
        let Some(txid) = choose(&old, pick) else { return Ok(()) };
        let package = facts.package(txid);
        let raw: Vec<_> = package.iter().map(|txid| serialize_hex(facts.tx(*txid))).collect();
        miner::mine_only(self.scene.bitcoind(), &raw).await?;
        self.follow(&package).await
    }

    async fn follow(&mut self, mined: &[Txid]) -> Result<()> {
        let ours = mined.iter().filter(|txid| self.facts.signed.contains(txid));
        let ours: Vec<_> = ours.map(|txid| format!("{:.8}", txid.to_string())).collect();
        self.tell(&format!("  mined [{}]; the price is {} sat/vB", ours.join(" "), self.network.price));
        self.scene.synced().await?;
        self.observe().await
    }

    fn back_up(&self) -> Result<Backup> {
        Ok(Backup { sql: self.scene.postgres().dump()?, signed: self.facts.signed.len() })
    }

    async fn restore(&mut self) -> Result<()> {
        let scene = self.scene;
        let Some(backup) = self.backup.take() else { return Ok(()) };
        scene.replicas().iter().try_for_each(|replica| replica.kill())?;
        scene.postgres().lose_database().await?;
        scene.postgres().client().await?.batch_execute(&backup.sql).await?;
        self.facts.forgotten.extend(&self.facts.signed[backup.signed..]);
        scene.start_replicas().await?;
        scene.synced().await?;
        let is_behind = !scene.info().await?.database_behind.is_empty();
        if is_behind {
            scene.ok(&["database", "accept-loss", "--yes"]);
        }
        self.repeat_all(Rate::Lowest, |it, _| it.is_accepted).await?;
        if is_behind {
            scene.ok(&["database", "decide", "--rest", "--failed"]);
        }
        Ok(())
    }

    async fn doctor(&self) -> Result<()> {
        wait_for("the doctor to name the command", PROMPT * 2, async || {
            let report = String::from_utf8(self.scene.cli(&["doctor"]).stdout)?;
            Ok(Probe::when(report.contains("wallet bump") && report.contains("--chain"), (), || report.clone()))
        })
        .await
    }

    async fn rescue(&mut self) -> Result<()> {
        let mut unbumpable = Vec::new();
        let has_debts = !self.keys(is_owed).is_empty();
        if has_debts {
            self.mine(1).await?;
        }
        let asked = self.facts.clone();
        self.repeat_all(Rate::Price(0), is_owed).await?;
        // What a repeat has just rebuilt pays the price, unless it has a parent.
        let mut stuck = self.facts.signed.clone();
        stuck.retain(|txid| asked.signed.contains(txid) || self.facts.package(*txid).len() > 1);
        for key in self.keys(is_owed) {
            let Some(txid) = self.judge.withdrawals[key].txid.filter(|txid| stuck.contains(txid)) else { continue };
            // The other withdrawals of its chain must need no second command.
            let chain = self.facts.cluster(txid, |other| self.facts.is_open(other));
            stuck.retain(|other| !chain.contains(other));
            let bump = Request::Bump { txid, chain: true, rate: self.network.rate(Rate::Price(2)) };
            let mut refusal = self.ask(vec![bump.clone()], None).await?;
            if refusal.as_ref().is_some_and(|why| self.clients.grant_pass(why)) {
                refusal = self.ask(vec![bump], None).await?;
                ensure!(refusal.is_none(), "the pass has not helped: {refusal:?}");
            }
            if refusal.is_some_and(|why| is_exception(&why)) {
                unbumpable.push(txid);
            }
        }
        if has_debts {
            self.mine(1).await?;
        }
        for (key, _) in self.judge.withdrawals.iter().enumerate().filter(|(_, it)| is_owed(it, &self.facts)) {
            self.tell(&format!("  withdrawal {key} is still unpaid"));
        }
        self.note(self.judge.check_paid(&asked, &self.facts, &unbumpable));
        Ok(())
    }

    fn note(&mut self, findings: impl IntoIterator<Item = Error>) {
        let known = self.findings.len();
        for finding in findings.into_iter().map(|finding| format!("{finding:#}")) {
            if !self.findings.contains(&finding) {
                self.tell(&format!("FINDING: {finding}"));
                self.findings.push(finding);
            }
        }
        if self.findings.len() > known {
            self.tell(&format!("  {}; the logs are in {}", self.facts.summary(), self.scene.logs().display()));
        }
    }

    fn tell(&self, what: &str) {
        seeds::tell(self.began, what);
    }
}

fn is_owed(withdrawal: &Withdrawal, facts: &Facts) -> bool {
    withdrawal.is_accepted && !withdrawal.is_paid(facts)
}

fn choose<T: Copy>(candidates: &[T], pick: usize) -> Option<T> {
    Some(candidates[pick.checked_rem(candidates.len())?])
}
