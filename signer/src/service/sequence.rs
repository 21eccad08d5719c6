//! The sequence that every call follows: parse, decide, make durable, sign, answer.
//!
//! A call's function only parses the request. It returns a [`Parsed`]: the decision to make, and the answer to give
//! afterwards. So no call can sign before the decision is durable.

use std::time::Instant;

use bitcoin::{Transaction, hashes::Hash};
use holdfast_proto::{
    error::Error,
    identity::Identity,
    lightning::{ChannelRef, CommitmentNumber, parse},
    quorum::is_pending,
    signer::v1,
};

use super::{
    method::{Log, Method},
    signer::SignerCore,
    table::method_of,
};
use crate::{
    guard::{Detail, Draft, Entry, Subject},
    memory::on_clean_stack,
    rules::{
        Refusal, Rule,
        bound::memory_limit,
        channel::{ChannelState, Step, Verdict, decide},
        node::NodeState,
        purses::upgrade,
        spending::{Books, settle::settle},
    },
};

/// A call that is being answered.
pub(super) struct Call<'a> {
    pub(super) signer: &'a SignerCore,
    pub(super) caller: &'a Identity,
    /// For the journal. Filled in while the request is parsed.
    pub(super) subject: Subject,
    /// The change to record if the rules refuse the request.
    pub(super) if_refused: Option<SeveralRules<'a>>,
    pub(super) is_done: Option<IsDone<'a>>,
    /// The rule that refuses a commitment once it is revoked. Only the journal still knows its content.
    pub(super) if_repeated: Option<Rule>,
    pub(super) gate: Option<Gate<'a>>,
}

/// Comes before the decision. If it returns an answer, the call waits for approval, and only the gate's changes are kept.
type Gate<'a> = Box<dyn Fn(&mut Draft<'_>) -> Result<Option<Refusal>, Error> + 'a>;

/// The rule that refuses a request once it was carried out, and whether the records agree that it was.
pub(super) type IsDone<'a> = (Rule, Box<dyn Fn(&Draft<'_>) -> bool + 'a>);

/// A parsed request. Nothing is decided yet.
pub(super) struct Parsed<'a, T> {
    pub(super) decision: Decision<'a>,
    pub(super) answer: Answering<'a, T>,
}

/// The decision to make before a request is answered.
pub(super) enum Decision<'a> {
    /// Nothing: the caller's role and term are enough.
    None,
    /// Whether the rules permit it, given the guard's record of a channel.
    Channel([u8; 32], ChannelRules<'a>),
    /// An update of the node's record.
    Node(NodeChange<'a>),
    /// Anything else: several steps, each with its own verdict, or one that needs other records.
    Several(SeveralRules<'a>),
}

/// Gives the answer. It is called at most once.
pub(super) type Answering<'a, T> = Box<dyn FnOnce() -> Result<T, Error> + 'a>;
type NodeChange<'a> = Box<dyn Fn(&NodeState) -> Result<NodeState, Error> + 'a>;
type SeveralRules<'a> = Box<dyn Fn(&mut Draft) -> Result<(), Error> + 'a>;
type ChannelRules<'a> = Box<dyn Fn(&ChannelState) -> Result<Verdict, Error> + 'a>;

impl<'a> Decision<'a> {
    pub(super) fn channel(keys_id: [u8; 32], rules: impl Fn(&ChannelState) -> Result<Verdict, Error> + 'a) -> Self {
        Self::Channel(keys_id, Box::new(rules))
    }

    pub(super) fn node(change: impl Fn(&NodeState) -> Result<NodeState, Error> + 'a) -> Self {
        Self::Node(Box::new(change))
    }

    /// Adds a rule that decides after this one has permitted the request.
    pub(super) fn and(self, rule: impl Fn(&mut Draft<'_>) -> Result<(), Refusal> + 'a) -> Self {
        Self::Several(Box::new(move |draft| {
            self.apply(draft, false)?;
            Ok(rule(draft)?)
        }))
    }

    /// Adds the answer, which is only called once the decision is durable. Signing belongs in there.
    pub(super) fn then<T>(self, answer: impl FnOnce() -> Result<T, Error> + 'a) -> Result<Parsed<'a, T>, Error> {
        Ok(Parsed { decision: self, answer: Box::new(answer) })
    }

    /// See [`settle`] for `more_to_come`.
    pub(super) fn apply(&self, draft: &mut Draft<'_>, more_to_come: bool) -> Result<(), Error> {
        match self {
            Self::None => {}
            Self::Channel(keys_id, rules) => {
                let verdict = rules(draft.channel(keys_id)).or_else(|error| {
                    // A record that may be stale cannot show that the request is wrong.
                    draft.check_sound()?;
                    Err(error)
                });
                if let Verdict::Next(next) = verdict? {
                    memory_limit::check_channel(&*draft, draft.channel(keys_id), &next)?;
                    settle(draft, keys_id, *next, more_to_come)?;
                }
            }
            Self::Node(change) => {
                let next = change(draft.node())?;
                if next != *draft.node() {
                    draft.set_node(next);
                }
            }
            Self::Several(decide) => decide(draft)?,
        }
        Ok(())
    }
}

impl<'a, T> Parsed<'a, T> {
    pub(super) fn map<U>(self, change: impl FnOnce(T) -> U + 'a) -> Parsed<'a, U>
    where
        T: 'a,
    {
        let answer = self.answer;
        Parsed { decision: self.decision, answer: Box::new(move || answer().map(change)) }
    }
}

impl SignerCore {
    /// Answers a call, counts it, and enters it in the journal. `term` is the term in which the caller claims to lead.
    pub(super) fn answer<'a, T>(
        &'a self,
        caller: &'a Identity,
        method: &'static Method,
        term: Option<u64>,
        parse: impl FnOnce(&mut Call<'a>) -> Result<Parsed<'a, T>, Error>,
    ) -> Result<T, Error> {
        self.authorise(caller, method)?;
        let started = Instant::now();
        let mut call = Call::new(self, caller);
        // Secret keys are only derived in here.
        let result = on_clean_stack(|| call.run(method, term, parse));
        let is_wait = |error: &Error| {
            is_pending(error)
                || [Rule::PenaltyDeferred, Rule::NoRoom, Rule::Listening]
                    .into_iter()
                    .any(|rule| is_refused_by(error, rule))
        };
        let mut error = result.as_ref().err().filter(|error| !is_wait(error));
        if let Some(error) = error.take_if(|error| call.came_second(method, error)) {
            self.drop_late(caller, &call.subject, error);
        }
        self.report(method, caller, call.subject, started.elapsed(), error);
        result
    }

    /// A replica asks another signer if the first is slow. By the time the slow one decides, the channel or the payment may
    /// have moved on. It still refuses, but that is no sign of an attack: the journal notes it, and no alert fires.
    pub(super) fn drop_late(&self, caller: &Identity, subject: &Subject, error: &Error) {
        tracing::info!(%error, "a request came again after it was carried out");
        let (caller, call) = (caller.to_string(), "drop-late-request".into());
        self.guard.enter(Entry { caller, call, subject: subject.clone(), refusal: None });
    }
}

pub(super) fn is_refused_by(error: &Error, expected: Rule) -> bool {
    matches!(error, Error::Refused { rule, .. } if *rule == expected)
}

impl<'a> Call<'a> {
    pub(super) fn new(signer: &'a SignerCore, caller: &'a Identity) -> Self {
        Self {
            signer,
            caller,
            subject: Subject::default(),
            if_refused: None,
            is_done: None,
            if_repeated: None,
            gate: None,
        }
    }

    fn came_second(&self, method: &Method, error: &Error) -> bool {
        let guard = &self.signer.guard;
        match (&self.is_done, self.if_repeated) {
            (Some((rule, is_done)), _) => is_refused_by(error, *rule) && guard.look(is_done),
            (_, Some(rule)) => is_refused_by(error, rule) && !guard.repeats(vec![&self.entry(method.name)]).is_empty(),
            _ => false,
        }
    }

    fn run<T>(
        &mut self,
        method: &Method,
        term: Option<u64>,
        parse: impl FnOnce(&mut Self) -> Result<Parsed<'a, T>, Error>,
    ) -> Result<T, Error> {
        let (guard, caller) = (&self.signer.guard, self.caller);
        // Reject a stale leader first: parsing may take a while.
        if let Some(term) = term {
            guard.admit(caller, term)?;
        }
        let Parsed { decision, answer } = parse(self)?;
        if !matches!((&decision, method.log), (Decision::None, Log::Quiet)) {
            let entry = (method.log == Log::Logged).then(|| self.entry(method.name));
            let decided = guard.decide(|draft| {
                let started = Instant::now();
                let verdict = check(draft, caller, method, term).and_then(|()| self.decide(draft, method, &decision));
                self.signer.metrics.decided(started.elapsed());
                let pending = verdict?;
                entry.iter().filter(|_| pending.is_none()).for_each(|entry| draft.enter(entry.clone()));
                Ok(pending)
            });
            if let (Err(Error::Refused { .. }), Some(record)) = (&decided, &self.if_refused) {
                // If this fails, the caller still needs to hear of the refusal.
                let _ = guard.decide(|draft| check(draft, caller, method, term).and_then(|()| record(draft)));
            }
            if let Some(pending) = decided? {
                return Err(pending.into());
            }
        }
        answer()
    }

    fn decide(
        &self,
        draft: &mut Draft<'_>,
        method: &Method,
        decision: &Decision<'_>,
    ) -> Result<Option<Refusal>, Error> {
        // The caller asks another signer then. A pause must work at any.
        if method.name != method_of::set_pause.name {
            self.signer.check_rules(draft.node()).map_err(Error::unavailable)?;
        }
        upgrade::ensure(draft)?;
        match self.gate.as_ref().map_or(Ok(None), |gate| gate(draft))? {
            None => decision.apply(draft, false).map(|()| None),
            pending => Ok(pending),
        }
    }

    /// The journal's entry, if the call is permitted.
    pub(super) fn entry(&self, call: &str) -> Entry {
        Entry { caller: self.caller.to_string(), call: call.into(), subject: self.subject.clone(), refusal: None }
    }

    /// Lets the channel's rules decide about `step`.
    pub(super) fn step(&self, keys_id: [u8; 32], step: Step) -> Decision<'a> {
        let limits = &self.signer.rules;
        Decision::channel(keys_id, move |state| Ok(decide(limits, state, &step)?))
    }

    pub(super) fn channel(&mut self, wire: &Option<v1::ChannelRef>) -> Result<ChannelRef, Error> {
        let channel = ChannelRef::from_wire("channel", parse::required("channel", wire)?)?;
        self.subject.channel = Some(channel.keys_id);
        Ok(channel)
    }

    pub(super) fn keys_id(&mut self, wire: &[u8]) -> Result<[u8; 32], Error> {
        let keys_id = parse::array("channel_keys_id", wire)?;
        self.subject.channel = Some(keys_id);
        Ok(keys_id)
    }

    pub(super) fn number(&mut self, field: &str, wire: u64) -> Result<CommitmentNumber, Error> {
        let number = CommitmentNumber::new(field, wire)?;
        self.subject.number = Some(number.get());
        Ok(number)
    }

    pub(super) fn about(&mut self, transaction: &Transaction) {
        self.subject.detail = Detail::Transaction(transaction.compute_txid().to_byte_array());
    }
}

/// The checks that every call must pass, against the newest records.
fn check(draft: &Draft<'_>, caller: &Identity, method: &Method, term: Option<u64>) -> Result<(), Error> {
    draft.node().admit(caller)?;
    if let Some(term) = term {
        draft.node().term.admit(caller, term)?;
    }
    check_pause(draft, method)
}

pub(super) fn check_pause(draft: &Draft<'_>, method: &Method) -> Result<(), Error> {
    if method.stoppable {
        draft.check_sound()?;
        draft.node().check_pause()?;
    }
    Ok(())
}
