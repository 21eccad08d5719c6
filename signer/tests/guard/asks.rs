//! Requests to a signer, and what the rules say about them.

use std::{collections::BTreeMap, sync::Arc};

use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
};
use holdfast_signer::{
    guard::{Entry, Guard, GuardStore, JournalEntry, StoreError, Subject},
    rules::{
        RulesConfig,
        channel::{Bytes, ChannelState, Delays, Step, Verdict, close::Payee, decide},
        ledger::Money,
        node::{NodeState, Pause},
        spending::Books,
    },
};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    history::{Call, Model, explain},
    promises::{Promises, commitment, countersigned, outpoint, parameters, point_of, secret},
};

fn write_node<S: serde::Serializer>(node: &NodeState, to: S) -> Result<S::Ok, S::Error> {
    postcard::to_vec(node).unwrap().serialize(to)
}

fn read_node<'de, D: serde::Deserializer<'de>>(from: D) -> Result<NodeState, D::Error> {
    Ok(postcard::from_bytes(&Vec::<u8>::deserialize(from)?).unwrap())
}

#[expect(clippy::large_enum_variant, reason = "a test has a few hundred of them")]
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    Announce {
        replica: u8,
        term: u64,
    },
    Pause(bool),
    Step {
        replica: u8,
        term: u64,
        channel: u8,
        step: Step,
    },
    /// Reads the record of a channel.
    Look {
        channel: u8,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    Done,
    Refused(String),
    Stale(u64),
    Misuse,
    State(Box<ChannelState>),
}

/// What all signers of a node know together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct World {
    #[serde(serialize_with = "write_node", deserialize_with = "read_node")]
    pub node: NodeState,
    #[serde(serialize_with = "write_each", deserialize_with = "read_each")]
    pub channels: BTreeMap<u8, ChannelState>,
}

/// A record may lack its last fields, so each needs its own length, as in the guard.
fn write_each<S: serde::Serializer>(channels: &BTreeMap<u8, ChannelState>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(channels.iter().map(|(id, state)| (id, postcard::to_vec(state).unwrap())))
}

fn read_each<'de, D: serde::Deserializer<'de>>(from: D) -> Result<BTreeMap<u8, ChannelState>, D::Error> {
    let records = BTreeMap::<u8, Vec<u8>>::deserialize(from)?;
    Ok(records.into_iter().map(|(id, bytes)| (id, postcard::from_bytes(&bytes).unwrap())).collect())
}

#[expect(clippy::large_enum_variant, reason = "a history has few changes")]
enum Change {
    Nothing,
    Node(NodeState),
    Channel(u8, Box<ChannelState>),
}

pub fn replica(n: u8) -> Identity {
    Identity::new("test", Role::Replica, &format!("r{n}")).unwrap()
}

pub fn keys_id(channel: u8) -> [u8; 32] {
    [channel; 32]
}

pub fn key() -> Zeroizing<[u8; 32]> {
    Zeroizing::new([7; 32])
}

pub fn try_open(store: Arc<dyn GuardStore>) -> Result<Guard, StoreError> {
    Guard::open(store, &key(), Bytes([2; 33]), "regtest")
}

pub fn open(store: Arc<dyn GuardStore>) -> Guard {
    try_open(store).unwrap()
}

impl Ask {
    pub fn step(channel: u8, step: Step) -> Self {
        Self::Step { replica: 1, term: 1, channel, step }
    }

    fn channel(&self) -> u8 {
        match self {
            Self::Step { channel, .. } | Self::Look { channel } => *channel,
            _ => 0,
        }
    }

    /// The same rules as in the service, in the same order.
    fn judge(&self, node: &NodeState, state: &ChannelState) -> Result<Change, Error> {
        match self {
            Self::Announce { replica: by, term } => Ok(match node.term.announce(&replica(*by), *term)? {
                Some(term) => Change::Node(NodeState { term, ..node.clone() }),
                None => Change::Nothing,
            }),
            Self::Pause(paused) => {
                let pause = paused.then(|| Pause { by: "alice".into(), at_ms: 0 });
                Ok(Change::Node(NodeState { pause, ..node.clone() }))
            }
            Self::Step { replica: by, term, channel, step } => {
                node.term.admit(&replica(*by), *term)?;
                if is_stoppable(step) {
                    node.check_pause()?;
                }
                let limits = RulesConfig::default();
                Ok(match decide(&limits, state, step)? {
                    Verdict::Same => Change::Nothing,
                    Verdict::Next(next) => Change::Channel(*channel, next),
                })
            }
            Self::Look { .. } => Ok(Change::Nothing),
        }
    }

    /// Asks a signer as its service does. The journal's entry names `id`. Returns `None` if there is no answer.
    pub fn to(&self, guard: &Guard, id: usize) -> Option<Answer> {
        match self.try_to(guard, id) {
            Ok(answer) => Some(answer),
            Err(Error::Unavailable { .. }) => None,
            Err(error) => Some(Answer::from(error)),
        }
    }

    fn try_to(&self, guard: &Guard, id: usize) -> Result<Answer, Error> {
        match self {
            Self::Look { channel } => {
                let state = guard.state(&keys_id(*channel))?;
                return Ok(Answer::State(Box::new((*state).clone())));
            }
            Self::Step { replica: by, term, .. } => guard.admit(&replica(*by), *term)?,
            _ => {}
        }
        let channel = keys_id(self.channel());
        guard.decide(|draft| {
            if let Self::Step { step, .. } = self
                && is_stoppable(step)
            {
                draft.check_sound()?;
            }
            match self.judge(draft.node(), draft.channel(&channel))? {
                Change::Nothing => {}
                Change::Node(node) => draft.set_node(node),
                Change::Channel(channel, state) => draft.set_channel(keys_id(channel), *state),
            }
            let call = id.to_string();
            draft.enter(Entry { caller: String::new(), call, subject: Subject::default(), refusal: None });
            Ok(Answer::Done)
        })
    }
}

fn is_stoppable(step: &Step) -> bool {
    matches!(step, Step::SignCounterparty { .. } | Step::ReleaseSecret { .. } | Step::SignClose { .. })
}

impl From<Error> for Answer {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused { rule, .. } => Self::Refused(rule.to_string()),
            Error::StaleTerm { newest } => Self::Stale(newest),
            Error::Misuse { .. } => Self::Misuse,
            other => panic!("{other}"),
        }
    }
}

impl World {
    pub fn new() -> Self {
        Self { node: NodeState::new(Bytes([2; 33]), "regtest".into()), channels: BTreeMap::new() }
    }
}

impl Model for World {
    type Ask = Ask;
    type Answer = Answer;

    fn answer(&mut self, ask: &Ask) -> Answer {
        let unknown = ChannelState::default();
        let state = self.channels.get(&ask.channel()).unwrap_or(&unknown);
        if let Ask::Look { .. } = ask {
            return Answer::State(Box::new(state.clone()));
        }
        match ask.judge(&self.node, state) {
            Ok(Change::Nothing) => {}
            Ok(Change::Node(node)) => self.node = node,
            Ok(Change::Channel(channel, state)) => drop(self.channels.insert(channel, *state)),
            Err(error) => return error.into(),
        }
        Answer::Done
    }

    fn key(&self) -> Vec<u8> {
        postcard::to_vec(&(&self.node, &self.channels)).unwrap()
    }
}

/// The `id` of requests that came before a test.
pub const BEFORE: usize = usize::MAX;

/// Checks the answers of all signers over one store, after the requests `before`. Their journal has each permitted
/// request, in an order that the rules permit, and one order explains what the callers saw.
pub fn check(before: &[Ask], store: Arc<dyn GuardStore>, calls: Vec<Call<Ask, Answer>>) {
    let guard = open(store);
    assert_eq!(guard.impairment(), None);
    let (mut entered, mut changed) = (vec![false; calls.len()], vec![0; calls.len()]);
    let (mut world, mut promises) = (World::new(), BTreeMap::<u8, Promises>::new());
    // Returns whether the request changed anything.
    let mut permit = |ask: &Ask| {
        let old = world.key();
        assert_eq!(world.answer(ask), Answer::Done, "the journal permits what the rules refuse: {ask:?}");
        if let Ask::Step { channel, step, .. } = ask {
            promises.entry(*channel).or_default().answered(step);
        }
        world.key() != old
    };
    for ask in before {
        permit(ask);
    }
    let each = |entry: JournalEntry| match entry.entry.call.parse().unwrap() {
        BEFORE => {}
        id => {
            changed[id] += usize::from(permit(&calls[id].ask));
            entered[id] = true;
        }
    };
    guard.journal(0, each).unwrap();
    assert_eq!(*guard.node(), world.node);
    for (channel, state) in &world.channels {
        assert_eq!(*guard.state(&keys_id(*channel)).unwrap(), *state);
    }
    let mut attempts = vec![];
    for ((call, entered), changed) in calls.into_iter().zip(entered).zip(changed) {
        let done = matches!(call.answered, Some((_, Answer::Done)));
        assert!(!done || entered, "the journal lacks {:?}", call.ask);
        // A commit that lasts without an answer is decided again, and may be refused then. If it changed nothing, the
        // search can do without it.
        let unanswered = Call { answered: None, ..call.clone() };
        attempts.extend((usize::from(done)..changed).map(|_| unanswered.clone()));
        attempts.extend(call.answered.is_some().then_some(call));
    }
    let mut first = World::new();
    before.iter().for_each(|ask| drop(first.answer(ask)));
    explain(first, &attempts).unwrap_or_else(|why| panic!("{why}"));
}

/// A channel of replica 1, which leads in term 1: commitment 0 of both sides, and our commitment 1.
pub fn opened(channel: u8) -> Vec<Ask> {
    let steps = [register(), sign(0, 0), validate(0, 0), validate(1, 0)];
    let steps = steps.into_iter().map(|step| Ask::step(channel, step));
    [Ask::Announce { replica: 1, term: 1 }].into_iter().chain(steps).collect()
}

pub fn register() -> Step {
    let delays = Delays { for_counterparty: 144, for_holder: 144 };
    Step::Register { funding: outpoint(0), parameters: parameters(0, 0), delays, paid_msat: 0, early: None }
}

pub fn sign(number: u64, content: u8) -> Step {
    let (point, commitment) = (point_of(secret(number)), commitment(0, 0, number, content));
    Step::SignCounterparty { funding: outpoint(0), number, point, commitment, money: Money::default() }
}

pub fn revoke(number: u64) -> Step {
    Step::CounterpartyRevokes { number, secret: secret(number), point: point_of(secret(number)) }
}

pub fn validate(number: u64, content: u8) -> Step {
    Step::Validate { funding: outpoint(0), commitment: countersigned(0, number, content, true) }
}

pub fn release(number: u64) -> Step {
    Step::ReleaseSecret { number }
}

pub fn broadcast(number: u64, content: u8) -> Step {
    Step::SignHolder { funding: outpoint(0), number, content: commitment(1, 0, number, content).content }
}

pub fn close() -> Step {
    Step::SignClose { funding: outpoint(0), payee: Payee::Holder, money: Money::default() }
}

/// A claim of an HTLC on the counterparty's commitment. It needs no new record.
pub fn claim(number: u64, content: u8) -> Step {
    let txid = commitment(0, 0, number, content).txid;
    Step::SignCounterpartyHtlc { funding: outpoint(0), txid, point: point_of(secret(number)) }
}
