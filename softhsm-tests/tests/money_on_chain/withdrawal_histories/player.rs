//! Takes the steps of a history on a deployment with the protections of `holdfast init`, and shows the judge what happens.

use std::{collections::BTreeSet, pin::pin, time::Instant};

use anyhow::{Context, Error, Result, ensure};
use bitcoin::{Address, Amount, OutPoint, Txid, consensus::encode::serialize_hex};
use futures::future::{Either, select, try_join, try_join_all};
use holdfast_local::{Deployment, Probe, market::miner, programs::Programs, wait::wait_for};
use holdfast_proto::{absence::LONG_BLOCKS, node::v1};
use holdfast_softhsm_tests::{PROMPT, Scene, seeds};

use super::{
    clients::{Answer, Clients, Request},
    copies::{Backup, Image, Standby, accept_image},
    facts::{FINAL, Facts},
    judge::{Judge, Withdrawal},
    network::Network,
    reasons::is_exception,
    steps::{Call, Fault, Moment, Rate, Step},
    tap::Tap,
};

/// Plays a history on a wallet with these coins. It goes on after a finding, and panics with all of them at the end.
/// Returns the rare events that it has met.
pub async fn play(coins_sat: &[u64], steps: &[Step]) -> BTreeSet<String> {
    let needs_standby =
        steps.iter().any(|step| matches!(step, Step::Crash | Step::Ask(_, Some((_, Fault::KillLeader)))));
    let builder = Deployment::builder().replicas(1 + usize::from(needs_standby)).default_allowance();
    let opens = steps.iter().any(|step| matches!(step, Step::Ask(calls, _) if matches!(calls[..], [Call::Open(..)])));
    let builder = builder.counterparties(if opens { &["alice"] } else { &[] });
    let scene = Scene::install(builder.durable(false), Programs::find().unwrap()).await.unwrap();
    let history = async {
        let mut player = Player::start(&scene).await?;
        player.deposit(coins_sat).await?;
        let ended = player.take_all(steps).await;
        player.note(ended.err());
        player.tell(&format!("met {:?}", player.met));
        ensure!(player.findings.is_empty(), "the first finding may cause the others:\n{}", player.findings.join("\n"));
        Ok(player.met)
    };
    scene.explain(Box::pin(history).await).unwrap()
}

struct Player<'a> {
    scene: &'a Scene,
    clients: Clients<'a>,
    network: Network<'a>,
    tap: Tap,
    facts: Facts,
    judge: Judge,
    findings: Vec<String>,
    /// The rare events that have really happened. A step may find nothing to do, and a call may miss its fault.
    met: BTreeSet<String>,
    backup: Option<Backup>,
    standby: Option<Standby>,
    image: Option<Image>,
    began: Instant,
}

/// What a fault has done to the database.
enum Struck {
    Nothing,
    BackedUp(Backup),
    Lagged(Standby),
    /// The promoted standby surely has this many of the signed transactions.
    Promoted(usize),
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
            met: BTreeSet::new(),
            backup: None,
            standby: None,
            image: None,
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
        for peer in self.scene.counterparties() {
            // A peer accepts a channel only if it can pay for its close.
            self.scene.bitcoind().pay(&[(peer.new_address().await?, Amount::from_sat(1_000_000))]).await?;
        }
        self.scene.mine(1).await?;
        self.observe().await
    }

    async fn take_all(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps.iter().chain(&[Step::Rescue, Step::Mine(FINAL), Step::Rescue]) {
            self.take(step).await?;
            if matches!(step, Step::Boot) {
                return Ok(());
            }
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
                self.ask(requests, fault).await?;
                return if self.judge.is_loss_open { self.recover().await } else { Ok(()) };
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
            Step::BackUp => self.backup = Some(Backup::take(self.scene, &self.facts)?),
            Step::Restore => self.restore().await?,
            Step::Lag => self.standby = Some(Standby::lag(self.scene, &self.facts)?),
            Step::Promote => self.promote().await?,
            Step::Image => self.image = Some(Image::take(self.scene, &self.facts).await?),
            Step::Boot => self.boot().await?,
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
            Call::Open(sat, rate) => Some(Request::Open { sat, rate: self.network.rate(rate) }),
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
        let (answers, struck) = self.disturbed(&requests, fault).await?;
        let calls: Vec<_> = requests.into_iter().zip(answers).collect();
        for (request, answer) in &calls {
            self.tell(&format!("{request:?}: {answer}"));
        }
        self.observe().await?;
        self.note_opens(&calls);
        self.note_fault(struck, fault.map(|(moment, _)| moment));
        for (request, answer) in &calls {
            let Answer::Sent(txid, _) = *answer else { continue };
            ensure!(self.facts.signed.contains(&txid), "{request:?} got {txid}, which was never signed");
            // bitcoind cannot test a package before it is signed, so one below the floor stays outside.
            let is_cheap_package = matches!(request, Request::Bump { rate, .. } if (*rate as f64) < before.floor)
                && self.facts.package(txid).len() > 1;
            // The leader that has answered may have ended before its broadcast.
            let is_lost = self.facts.forgotten.contains(&txid);
            if !before.signed.contains(&txid) && !is_cheap_package && !is_lost {
                let relayed = self.relayed(txid).await;
                self.note(relayed.err());
            }
        }
        let findings = self.judge.hear(&before, &self.facts, &calls);
        self.note(findings);
        Ok(calls.into_iter().find_map(|(_, answer)| if let Answer::Refused(why) = answer { Some(why) } else { None }))
    }

    fn note_opens(&mut self, calls: &[(Request, Answer)]) {
        for (_, answer) in calls.iter().filter(|(request, _)| matches!(request, Request::Open { .. })) {
            if let Answer::Sent(txid, _) = answer {
                self.facts.fundings.insert(*txid);
                self.meet("a channel opens");
            } else {
                self.meet("an open is refused");
            }
        }
    }

    fn note_fault(&mut self, struck: Struck, moment: Option<Moment>) {
        match struck {
            Struck::Nothing => {}
            Struck::BackedUp(backup) => self.backup = Some(backup),
            Struck::Lagged(standby) => {
                self.standby = Some(standby);
                self.meet("the standby lags from within a withdrawal");
            }
            Struck::Promoted(signed) => {
                self.lose(signed);
                self.meet(match moment {
                    Some(Moment::Signed | Moment::Delivered(_)) => "a promotion after the signature",
                    _ => "a promotion before the signature",
                });
            }
        }
    }

    /// Waits for the answers, and lets the fault strike if a call reaches its moment.
    async fn disturbed(&self, requests: &[Request], fault: Option<(Moment, Fault)>) -> Result<(Vec<Answer>, Struck)> {
        let answers = pin!(try_join_all(requests.iter().map(|request| self.clients.ask(request))));
        let Some((moment, fault)) = fault else { return Ok((answers.await?, Struck::Nothing)) };
        let (leader, _) = self.scene.leader().await?;
        let (held, answers) = match select(self.tap.trap(moment), answers).await {
            Either::Left((held, answers)) => (held?, answers),
            Either::Right((answers, _)) => return Ok((answers?, Struck::Nothing)),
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
                Fault::BackUp => return Backup::take(self.scene, &self.facts).map(Struck::BackedUp),
                Fault::Lag => return Standby::lag(self.scene, &self.facts).map(Struck::Lagged),
                Fault::Promote => {
                    let standby = self.standby.as_ref().context("no standby lags")?;
                    standby.promote(self.scene, || _ = held.send(())).await?;
                    return Ok(Struck::Promoted(standby.signed));
                }
            }
            anyhow::Ok(Struck::Nothing)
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

    async fn restore(&mut self) -> Result<()> {
        let Some(backup) = self.backup.take() else { return Ok(()) };
        backup.restore(self.scene).await?;
        self.meet("a restore");
        self.lose(backup.signed);
        self.recover().await
    }

    async fn promote(&mut self) -> Result<()> {
        let Some(standby) = self.standby.take() else { return Ok(()) };
        standby.promote(self.scene, || {}).await?;
        self.meet("a promotion between calls");
        self.lose(standby.signed);
        self.recover().await
    }

    /// Notes that the database has returned to a copy with this many signed transactions.
    fn lose(&mut self, signed: usize) {
        self.facts.forgotten.extend(&self.facts.signed[signed..]);
        self.judge.is_loss_open = true;
        // The other copies may be of the history that has just ended.
        (self.backup, self.standby) = (None, None);
    }

    /// Does what the manual says after a loss of commits. Clients repeat their calls before the operator acts, too.
    async fn recover(&mut self) -> Result<()> {
        self.scene.synced().await?;
        let is_behind = self.is_held().await?;
        if is_behind {
            self.repeat_all(Rate::Lowest, |it, facts| it.is_accepted && it.is_lost(facts)).await?;
            self.scene.ok(&["database", "accept-loss", "--yes"]);
        }
        self.judge.is_loss_open = false;
        self.repeat_all(Rate::Lowest, |it, _| it.is_accepted).await?;
        if is_behind {
            self.scene.ok(&["database", "decide", "--rest", "--failed"]);
        }
        // Those that were never signed count as new, and so have waited for the decision.
        self.repeat_all(Rate::Lowest, |it, _| it.is_in_doubt && !it.is_accepted).await
    }

    async fn boot(&mut self) -> Result<()> {
        let image = self.image.take().context("no image was taken")?;
        // The node may stay held.
        self.scene.skip_last_ledger_check();
        image.boot(self.scene).await?;
        self.lose(image.database.signed);
        self.observe().await?;
        if self.judge.hear_boot(&self.facts, &image.coins) {
            self.meet("an image that must notice a withdrawal");
            // Only after a long absence does the node read the mempool before its first withdrawal.
            if self.scene.bitcoind().height().await? < image.height + LONG_BLOCKS {
                let is_held = async || Ok(Probe::when(self.is_held().await?, (), || "it takes requests".into()));
                wait_for("the node to notice the lost withdrawal", PROMPT, is_held).await?;
            }
        }
        if self.judge.withdrawals.iter().any(|it| it.is_exempt) {
            self.meet("an image that cannot notice a withdrawal");
        }
        self.repeat_all(Rate::Price(0), |it, facts| it.is_accepted && it.is_lost(facts)).await?;
        if self.is_held().await? {
            accept_image(self.scene).await?;
        }
        self.repeat_all(Rate::Price(0), |it, _| it.is_accepted).await
    }

    async fn is_held(&self) -> Result<bool> {
        Ok(!self.scene.info().await?.database_behind.is_empty())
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

    fn meet(&mut self, event: &str) {
        self.met.insert(event.to_owned());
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
