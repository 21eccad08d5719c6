//! Follows a schedule of faults while payments flow, and records what happens.

use std::{
    collections::HashSet,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    books::Balances,
    load::{Load, Sent, all_directions},
};
use serde_json::json;
use tokio::{sync::mpsc, time::sleep};

use crate::chaos::{
    faults::{Episode, Group},
    finals::States,
    health::claims_to_be_well,
    history::{History, Mode, Records, Strike},
    judge::{PROMISED, RESUMES, judge_episodes},
    world::World,
};

/// Each lane pays once in this time. Two cores would not keep up with much more.
const PACE: Duration = Duration::from_millis(1500);
/// How soon an ended program starts again, as in the units for systemd.
const RESTART: Duration = Duration::from_secs(1);
/// A second hang of a leader within five minutes starts the quarantine's search, which holds payments back on purpose.
/// So the run deletes the records of earlier hangs.
const FORGET_HANGS: &str = "DELETE FROM holdfast.kv WHERE primary_namespace = 'crashes'";

const RECORD_COMMITS: &str = "
    CREATE TABLE public.commits (id bigserial, term bigint, sequence bigint);
    CREATE FUNCTION public.record_commit() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN INSERT INTO public.commits (term, sequence) VALUES (NEW.term, NEW.sequence); RETURN NULL; END $$;
    CREATE TRIGGER record AFTER UPDATE ON holdfast.last_batch FOR EACH ROW EXECUTE FUNCTION public.record_commit();";

pub struct Run<'a> {
    world: World<'a>,
    load: Load,
    ends: mpsc::UnboundedReceiver<Sent>,
    before: Balances,
    fundings: Vec<bitcoin::OutPoint>,
    history: History,
}

impl<'a> Run<'a> {
    pub async fn start(world: World<'a>, mode: Mode) -> Result<Self> {
        let scene = world.scene;
        world.clusters[0].machines[0].run_with(&["sql"], RECORD_COMMITS)?;
        let before = scene.balances().await?;
        let channels = scene.counterparties().iter().flat_map(|peer| peer.channels());
        let fundings =
            channels.map(|channel| channel.funding_txo.context("a funding output")).collect::<Result<_>>()?;
        let lanes = all_directions(scene.alice(), scene.bob());
        let history = History {
            mode,
            began: Instant::now(),
            ended: Duration::ZERO,
            strikes: Vec::new(),
            restarts: Vec::new(),
            lanes: lanes.iter().map(|lane| (lane.from.name().into(), lane.to.name().into())).collect(),
            sent: Vec::new(),
            claims: Vec::new(),
            states: States::default(),
            errors: Vec::new(),
            records: None,
        };
        let (watcher, ends) = mpsc::unbounded_channel();
        let load = Load::paced(scene, lanes, Some(watcher), PACE).await?;
        Ok(Self { world, load, ends, before, fundings, history })
    }

    /// Begins no episode after `time`, or after one that went wrong. Prints the violations of each episode at its end.
    pub async fn follow(&mut self, schedule: impl Iterator<Item = Episode>, time: Duration) {
        let mut printed = HashSet::new();
        for episode in schedule {
            if self.now() >= time {
                return;
            }
            let played = self.play(&episode).await;
            for violation in judge_episodes(&self.history) {
                if printed.insert(violation.clone()) {
                    println!("{:7.1?} VIOLATION of {violation}", self.now());
                }
            }
            if let Err(error) = played {
                println!("{:7.1?} the run stops: {error:#}", self.now());
                return self.history.errors.push(format!("{error:#}"));
            }
        }
    }

    /// Lets the payments end, and reads the records of all parts.
    pub async fn finish(mut self) -> History {
        self.history.ended = self.now();
        let Self { world, load, mut ends, before, fundings, mut history } = self;
        let finished = load.finish().await;
        history.sent.extend(std::iter::from_fn(|| ends.try_recv().ok()));
        match async { read(&world, &before, &finished?, &fundings).await }.await {
            Ok(records) => history.records = Some(records),
            Err(error) => history.errors.push(format!("{error:#}")),
        }
        history
    }

    async fn play(&mut self, episode: &Episode) -> Result<()> {
        States::add_invoice(self.world.scene).await?;
        if episode.faults.iter().any(|(fault, _)| fault.hangs_the_leader()) {
            self.world.clusters[0].machines[0].run_with(&["sql"], FORGET_HANGS)?;
        }
        let mut aimed = Vec::new();
        for (fault, _) in &episode.faults {
            aimed.push(self.world.aim(*fault).await?);
        }
        let struck = self.now();
        let first = self.history.strikes.len();
        for (aimed, (fault, pause)) in aimed.iter().zip(&episode.faults) {
            let began = self.now();
            let victims = self.world.strike(aimed).await.with_context(|| fault.to_string())?;
            println!("{began:7.1?} {fault} ({victims})");
            self.history.strikes.push(Strike { fault: *fault, victims, time: began..began });
            let until = Instant::now() + fault.onset() + *pause;
            while Instant::now() < until || (episode.must_hurt && !self.world.is_hurt(aimed).await?) {
                ensure!(until.elapsed() < RESUMES, "no part has noticed that {fault}");
                self.tick().await?;
            }
        }
        // With other faults, the node may not answer.
        if episode.faults.iter().all(|(fault, _)| fault.is_jump()) {
            self.history.states.observe(self.world.scene).await?;
        }
        // After a stall the repair still follows, so that the judge can read the books.
        let held = if episode.is_held { self.hold(episode).await } else { Ok(()) };
        for aimed in &aimed {
            self.world.repair(aimed).await.with_context(|| format!("the repair after {}", aimed.fault))?;
        }
        let repaired = self.now();
        println!("{repaired:7.1?} repaired");
        self.history.strikes[first..].iter_mut().for_each(|strike| strike.time.end = repaired);
        self.all_lanes_pay().await.context("after the repair")?;
        println!(
            "{:7.1?} all lanes pay, after a pause of {:.1?}",
            self.now(),
            self.history.longest_pause(&(struck..repaired))
        );
        held.context("before the repair")?;
        self.recover(aimed.iter().map(|aimed| aimed.fault.group())).await?;
        self.history.states.observe(self.world.scene).await?;
        self.world.mine().await
    }

    async fn hold(&mut self, episode: &Episode) -> Result<()> {
        if episode.faults.is_empty() {
            return self.tick_until(self.now() + Duration::from_secs(30)).await;
        }
        if episode.is_survivable() {
            return self.all_lanes_pay().await;
        }
        let struck = self.history.strikes.last().context("a fault")?.time.start;
        if episode.must_hurt {
            while claims_to_be_well(self.world.scene).await {
                ensure!(self.now() < struck + RESUMES, "the node reports no outage");
                self.tick().await?;
            }
            return Ok(());
        }
        // Payments in flight may still have ended just after the fault.
        self.tick_until(struck + PROMISED + PACE).await?;
        for _ in 0..3 {
            let asked = self.now();
            if claims_to_be_well(self.world.scene).await {
                self.history.claims.push(asked..self.now());
            }
            self.tick().await?;
        }
        Ok(())
    }

    async fn tick_until(&mut self, time: Duration) -> Result<()> {
        while self.now() < time {
            self.tick().await?;
        }
        Ok(())
    }

    /// Waits for the groups that were hit, and for the replicas, which may have ended because of that.
    async fn recover(&mut self, groups: impl Iterator<Item = Group>) -> Result<()> {
        let Self { world, history, .. } = self;
        for group in groups.chain([Group::Replicas]) {
            let supervise = async {
                loop {
                    sleep(RESTART).await;
                    restart(world, history)?;
                }
            };
            tokio::select! {
                recovered = world.recovered(group) => recovered,
                failed = supervise => failed,
            }?;
        }
        Ok(())
    }

    /// Waits until each lane has made a payment that begins from now on.
    async fn all_lanes_pay(&mut self) -> Result<()> {
        let (since, seen) = (Instant::now(), self.history.sent.len());
        loop {
            self.tick().await?;
            let fresh = self.history.sent[seen..].iter().filter(|sent| sent.began > since && sent.outcome.is_success());
            let has_paid =
                |(from, to): &(String, String)| fresh.clone().any(|sent| sent.from == *from && sent.to == *to);
            let stalled: Vec<_> = self.history.lanes.iter().filter(|lane| !has_paid(lane)).collect();
            if stalled.is_empty() {
                return Ok(());
            }
            ensure!(since.elapsed() < RESUMES, "these lanes did not pay within {RESUMES:?}: {stalled:?}");
        }
    }

    async fn tick(&mut self) -> Result<()> {
        sleep(RESTART).await;
        self.history.sent.extend(std::iter::from_fn(|| self.ends.try_recv().ok()));
        restart(&self.world, &mut self.history)
    }

    fn now(&self) -> Duration {
        self.history.began.elapsed()
    }
}

fn restart(world: &World<'_>, history: &mut History) -> Result<()> {
    for ended in world.supervise()? {
        println!("{:7.1?}   {ended}", history.began.elapsed());
        history.restarts.push((history.began.elapsed(), ended));
    }
    Ok(())
}

async fn read(world: &World<'_>, before: &Balances, sent: &[Sent], fundings: &[bitcoin::OutPoint]) -> Result<Records> {
    let scene = world.scene;
    let books = scene.books(before, sent).await?;
    scene.ledger_is_equal().await?;
    let mut spent_fundings = Vec::new();
    for funding in fundings {
        if scene.bitcoind().rpc("gettxout", &[json!(funding.txid), json!(funding.vout)]).await?.is_null() {
            spent_fundings.push(funding.to_string());
        }
    }
    let query = "SELECT json_agg(ARRAY[term, sequence] ORDER BY id) FROM public.commits";
    let commits = serde_json::from_str(&world.clusters[0].machines[0].run(&["sql", "-Atc", query])?)?;
    let mut panics = Vec::new();
    for log in world.logs() {
        let text = fs::read_to_string(log)?;
        panics.extend(
            text.lines().filter(|line| line.contains("panicked")).map(|line| format!("{}: {line}", log.display())),
        );
    }
    Ok(Records { books, spent_fundings, commits, journal: scene.journal()?, panics })
}
