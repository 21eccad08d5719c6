//! The client, and the faults that it meets. It follows "When a refund is safe" in docs/reference/api.md.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use bitcoin::Amount;
use fastrand::Rng;
use futures::future::join_all;
use holdfast_local::{Gateway, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene};
use tokio::{task::JoinHandle, time::sleep};

use super::{
    connection::{Connection, Macaroons, PATIENCE},
    judge::Judge,
    requests::{Answer, Form, Inputs, Key, Payee, Rail, Request, SCOPES, Transport, pick, spell},
};

/// How many requests are new in a round, and how many earlier ones it may repeat.
const NEW_REQUESTS: usize = 20;
const REPEATS: usize = 5;
/// The new keys of a round are spellings of this many stems.
const STEMS: u8 = 8;
/// Above the dust limit, in satoshi.
const FIRST_AMOUNT: u64 = 1000;

/// The program that gets `kill -9` in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Nobody,
    Leader,
    Gateway,
}

pub struct Player<'a> {
    scene: &'a Scene,
    gateways: [Gateway; 2],
    macaroons: Macaroons,
    judge: Judge<'a>,
    rng: Rng,
    seed: u64,
    /// Counts the rounds and conclusions of this seed.
    step: u32,
    next_amount: u64,
    /// The requests of this seed.
    requests: Vec<Request>,
}

/// A call that the client has made.
struct Flight {
    /// The indexes of its request and of its entry there. A call that creates an invoice has none.
    entry: Option<(usize, usize)>,
    /// The index of its gateway, unless it goes straight to the leader.
    gateway: Option<usize>,
    task: JoinHandle<Answer>,
}

impl<'a> Player<'a> {
    /// Gives the running node its UTXOs, a channel and two gateways.
    pub async fn start(scene: &'a Scene) -> Result<Self> {
        scene.fund_all(8, Amount::from_sat(5_000_000)).await?;
        scene.open_channel_to(scene.alice(), 2_000_000).await?;
        let gateways = [scene.start_gateway("gateway-1", "").await?, scene.start_gateway("gateway-2", "").await?];
        let mut macaroons = Macaroons::new();
        for scope in SCOPES {
            let flags = scope.map_or(Vec::new(), |name| vec!["--scope", name]);
            macaroons.insert(scope, gateways[0].token("spend", &flags)?);
        }
        Ok(Self {
            scene,
            gateways,
            macaroons,
            judge: Judge::new(scene).await?,
            rng: Rng::with_seed(0),
            seed: 0,
            step: 0,
            next_amount: FIRST_AMOUNT,
            requests: Vec::new(),
        })
    }

    pub fn gateways(&self) -> &[Gateway] {
        &self.gateways
    }

    /// Begins a history that shares no key and no amount with the earlier ones.
    pub fn begin(&mut self, seed: u64) {
        self.rng = Rng::with_seed(seed);
        self.seed = seed;
        self.step = 0;
        self.requests.clear();
    }

    /// Makes many calls while commits stall, so that they share a commit. Then the victim dies, some answers are lost, and
    /// the client looks up some keys whose calls may still be on their way.
    pub async fn round(&mut self, inputs: Inputs, victim: Victim) -> Result<()> {
        self.step += 1;
        println!("HOLDFAST_SEED={}, round {}: inputs {inputs:?}, victim {victim:?}", self.seed, self.step);
        let scene = self.scene;
        let calls = self.draw_calls(inputs).await?;
        let doubted = self.draw_lookups(&calls, inputs);
        let connections = self.connect().await?;
        let (leader, _) = scene.leader().await?;
        let database = scene.postgres().client().await?;

        database.batch_execute("BEGIN; SELECT FROM holdfast.last_batch FOR UPDATE").await?;
        let flights = self.launch(&calls, &connections);
        self.until_taken_in(&flights).await?;
        sleep(Duration::from_millis(self.rng.u64(400..1200))).await;
        for flight in &flights {
            if self.rng.u8(..5) == 0 && flight.gateway.is_some() && inputs != Inputs::Inherited {
                flight.task.abort();
            }
        }

        let struck = self.rng.usize(..2);
        let dies_after_stall = self.rng.bool();
        let time_to_live = Duration::from_millis(self.rng.u64(..400));
        let gateway = &self.gateways[struck];
        let kill = || match victim {
            Victim::Nobody => Ok(()),
            Victim::Leader => leader.kill(),
            Victim::Gateway => gateway.process().kill(),
        };
        let strike = async {
            if !dies_after_stall {
                kill()?;
            }
            database.batch_execute("COMMIT").await?;
            if dies_after_stall {
                sleep(time_to_live).await;
                kill()?;
            }
            self.revive().await
        };
        let (revived, answers) = tokio::join!(strike, look_up(&connections[1 - struck], &doubted));
        revived?;
        self.book_lookups(&doubted, answers);
        self.book_calls(flights).await;
        scene.channels_usable(1).await?;
        // Withdrawals then spend confirmed UTXOs, and meet no limit on unconfirmed chains.
        scene.mine(1).await
    }

    /// Repeats each call that the last release has paid, exactly as it was.
    pub async fn repeat_inherited(&mut self) -> Result<()> {
        let arrivals = self.judge.arrivals().await?;
        let paid = self.requests.iter().enumerate();
        let paid = paid.filter(|(_, it)| it.inputs == Inputs::Inherited && arrivals.contains_key(&it.amount));
        let calls: Vec<(usize, Form)> = paid.map(|(index, it)| (index, it.calls[0].0)).collect();
        ensure!(!calls.is_empty(), "the release has paid nothing");
        let connections = self.connect().await?;
        let flights = self.launch(&calls, &connections);
        self.book_calls(flights).await;
        Ok(())
    }

    /// Looks up every key, pays under a fresh one on each rail, and has this seed's history judged.
    pub async fn conclude(&mut self) -> Result<()> {
        self.step += 1;
        let connections = self.connect().await?;
        let judged = self.requests.iter().filter(|it| it.inputs != Inputs::Inherited);
        let keys: BTreeSet<_> = judged.map(|it| (it.key.clone(), it.rail())).collect();
        let answers = look_up(&connections[0], &keys).await;
        self.book_lookups(&keys, answers);
        self.judge.await_outcomes(&self.requests).await;
        self.scene.mine(1).await?;

        for rail in [Rail::Lightning, Rail::Onchain] {
            let text = format!("fresh-{}-{}-{rail:?}", self.seed, self.step);
            let key = Key { scope: pick(&mut self.rng, &SCOPES), text };
            let index = self.add(key, rail, Inputs::All).await?;
            let request = &mut self.requests[index];
            let pay = async || {
                anyhow::Ok(match connections[1].clone().pay(request.clone(), Form::USUAL).await {
                    Answer::Open(seen) => Probe::Waiting(seen),
                    answer => Probe::Ready(answer),
                })
            };
            let answer = self.scene.wait_for("the outcome of a fresh key", PATIENCE, pay).await?;
            request.calls.push((Form::USUAL, answer));
            request.must_pay = true;
        }
        self.judge.examine(&self.requests, &connections[0]).await
    }

    /// Panics with all findings, and with the error that has ended the play early.
    pub fn must_have_found_nothing(&self, played: Result<()>) {
        let mut report = self.judge.report();
        if let Err(error) = played {
            report.push(format!("seed {} has ended early: {error:#}", self.seed));
        }
        if !report.is_empty() {
            self.scene.explain::<()>(Err(anyhow::Error::msg(report.join("\n\n")))).unwrap();
        }
    }

    /// Returns the round's calls, each with the index of its request.
    async fn draw_calls(&mut self, inputs: Inputs) -> Result<Vec<(usize, Form)>> {
        // With one call for each inherited request, the judge knows which form has paid it.
        let may_repeat = inputs != Inputs::Inherited;
        let mut indexes = Vec::new();
        if may_repeat {
            indexes.extend((0..REPEATS).filter_map(|_| self.draw_earlier(inputs, usize::MAX)));
        }
        for _ in 0..NEW_REQUESTS {
            let rail = pick(&mut self.rng, &[Rail::Lightning, Rail::Lightning, Rail::Onchain]);
            let key = self.draw_key(rail, inputs);
            let index = self.add(key, rail, inputs).await?;
            let request = &mut self.requests[index];
            request.has_twin = self.rng.bool() && inputs != Inputs::Plain && matches!(request.payee, Payee::Invoice(_));
            indexes.push(index);
            if self.rng.u8(..3) == 0 && may_repeat {
                indexes.push(index);
            }
        }
        let mut calls = Vec::new();
        for index in indexes {
            calls.push((index, Form::draw(&mut self.rng, &self.requests[index].key, inputs)));
        }
        self.rng.shuffle(&mut calls);
        Ok(calls)
    }

    fn draw_key(&mut self, rail: Rail, inputs: Inputs) -> Key {
        let earlier = self.draw_earlier(inputs, NEW_REQUESTS).map(|index| self.requests[index].key.clone());
        let stem = format!("{}-{}-{}", self.seed, self.step, self.rng.u8(..STEMS));
        let new = Key { scope: pick(&mut self.rng, &SCOPES), text: spell(&mut self.rng, &stem, inputs) };
        let mut key = match (self.rng.u8(..8), earlier) {
            (0 | 1, Some(earlier)) => earlier,
            (2, Some(earlier)) => Key { scope: new.scope, text: earlier.text },
            _ => new,
        };
        // The last release lets a scope's key pay on both rails, so each scope keeps to one.
        if inputs == Inputs::Plain && key.scope.is_some() {
            key.scope = SCOPES[if rail == Rail::Lightning { 1 } else { 2 }];
        }
        key
    }

    /// Draws one of the newest `most` requests with these inputs.
    fn draw_earlier(&mut self, inputs: Inputs, most: usize) -> Option<usize> {
        let alike = (0..self.requests.len()).rev().filter(|index| self.requests[*index].inputs == inputs);
        let alike: Vec<usize> = alike.take(most).collect();
        self.rng.choice(alike)
    }

    async fn add(&mut self, key: Key, rail: Rail, inputs: Inputs) -> Result<usize> {
        let (scene, amount) = (self.scene, self.next_amount);
        self.next_amount += 1;
        let payee = match (rail, self.rng.u8(..3)) {
            (Rail::Onchain, _) => Payee::Address,
            (Rail::Lightning, 0) => Payee::Node(scene.alice().node_id().to_string()),
            (Rail::Lightning, _) => Payee::Invoice(scene.alice().invoice(amount, "a withdrawal").await?),
        };
        self.requests.push(Request::new(key, amount, payee, inputs));
        Ok(self.requests.len() - 1)
    }

    /// Draws the keys whose answers the client does not await. A lookup cannot stop a call that goes straight to a replica.
    fn draw_lookups(&mut self, calls: &[(usize, Form)], inputs: Inputs) -> BTreeSet<(Key, Rail)> {
        let mut doubted = BTreeSet::new();
        for (index, _) in calls {
            if self.rng.u8(..3) == 0 && inputs != Inputs::Inherited {
                doubted.insert((self.requests[*index].key.clone(), self.requests[*index].rail()));
            }
        }
        for (index, _) in calls.iter().filter(|(_, form)| form.transport == Transport::Replica) {
            doubted.retain(|(key, _)| *key != self.requests[*index].key);
        }
        doubted
    }

    /// Waits until the gateways have no open call, so that [`Self::until_taken_in`] counts only new ones.
    async fn connect(&self) -> Result<Vec<Connection>> {
        self.revive().await?;
        let (_, leader) = self.scene.leader().await?;
        let mut connections = Vec::new();
        for gateway in &self.gateways {
            let is_idle = async || {
                let open = gateway.metric("open_calls").await?;
                anyhow::Ok(Probe::when(open == 0.0, (), || format!("{open} calls are open")))
            };
            self.scene.wait_for("a gateway's calls to end", PATIENCE, is_idle).await?;
            connections.push(Connection::open(gateway, leader.clone(), self.macaroons.clone()).await?);
        }
        Ok(connections)
    }

    /// Makes the calls, except those for a request that the client has refunded.
    fn launch(&mut self, calls: &[(usize, Form)], connections: &[Connection]) -> Vec<Flight> {
        let mut flights = Vec::new();
        for &(index, form) in calls {
            let (at, twin_shares_key) = (self.rng.usize(..connections.len()), self.rng.u8(..4) == 0);
            let request = &mut self.requests[index];
            if request.is_refunded() {
                continue;
            }
            if let Payee::Invoice(invoice) = &request.payee
                && request.has_twin
                && request.calls.is_empty()
            {
                let text = if twin_shares_key { request.key.text.clone() } else { String::new() };
                let twin = connections[at].clone().create_twin(invoice.clone(), Key { scope: request.key.scope, text });
                flights.push(Flight { entry: None, gateway: Some(at), task: tokio::spawn(twin) });
            }
            flights.push(Flight {
                entry: Some((index, request.calls.len())),
                gateway: (form.transport != Transport::Replica).then_some(at),
                task: tokio::spawn(connections[at].clone().pay(request.clone(), form)),
            });
            request.calls.push((form, Answer::Open("the client has hung up".into())));
        }
        flights
    }

    /// A refund is safe only against the calls that a gateway has read.
    async fn until_taken_in(&self, flights: &[Flight]) -> Result<()> {
        for (index, gateway) in self.gateways.iter().enumerate() {
            let has_all = async || {
                let awaited = flights.iter().filter(|it| it.gateway == Some(index) && !it.task.is_finished()).count();
                let open = gateway.metric("open_calls").await?;
                anyhow::Ok(Probe::when(open >= awaited as f64, (), || format!("{open} of {awaited}")))
            };
            self.scene.wait_for("a gateway to take the calls in", PROMPT, has_all).await?;
        }
        Ok(())
    }

    /// Starts the programs that have ended, as their supervisor would.
    async fn revive(&self) -> Result<()> {
        for replica in self.scene.replicas().iter().filter(|it| !it.process().is_running()) {
            replica.start().await?;
        }
        self.scene.leader().await?;
        for gateway in self.gateways.iter().filter(|it| !it.process().is_running()) {
            gateway.start().await?;
        }
        Ok(())
    }

    async fn book_calls(&mut self, flights: Vec<Flight>) {
        for flight in flights {
            match (flight.entry, flight.task.await) {
                (Some((index, call)), Ok(answer)) => self.requests[index].calls[call].1 = answer,
                (_, Err(error)) => assert!(error.is_cancelled(), "{error}"),
                (None, Ok(_)) => {}
            }
        }
    }

    /// An answer is about every request that the client has made under the key so far.
    fn book_lookups(&mut self, keys: &BTreeSet<(Key, Rail)>, answers: Vec<Answer>) {
        for ((key, rail), answer) in keys.iter().zip(answers) {
            for request in self.requests.iter_mut().filter(|it| it.key == *key && it.rail() == *rail) {
                request.lookups.push(answer.clone());
            }
        }
    }
}

async fn look_up(connection: &Connection, keys: &BTreeSet<(Key, Rail)>) -> Vec<Answer> {
    join_all(keys.iter().map(|(key, rail)| connection.look_up(key, *rail))).await
}
