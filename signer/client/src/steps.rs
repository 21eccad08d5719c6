//! Lets calls about commitments share round trips, for a program that stores LDK's state in batches.
//!
//! LDK makes one call after another, and each waits for the signer and its store. Two kinds need not:
//! - **Facts.** LDK verifies the peer's signatures and secrets before it shows them to its signer. Nothing depends on
//!   the answer, so they wait here. They reach the signer before any later call about the same channel.
//! - **Answers.** LDK asks for a secret or a signature only after a batch is durable. The program knows then what it will
//!   ask, and fetches all answers at once. If LDK asks for something else, that call is made as usual.
//!
//! One call, `Advance`, carries the facts and the questions of all channels. The facts go first, because the signer lets a
//! payment leave through one channel only if it knows that the payment came in through another.
//!
//! - [`trimmed`]: the HTLCs that LDK does not show its signer; [`stored`]: what the next leader needs;
//! - [`outcomes`]: which HTLCs were settled;
//! - [`forwards`]: asks before an HTLC is forwarded; [`refusals`]: channels that cannot continue.

mod forwards;
mod outcomes;
mod refusals;
mod stored;
mod trimmed;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    slice,
    sync::Arc,
    time::Instant,
};

use bitcoin::Txid;
use holdfast_proto::{
    error::{Error, is_guard_behind},
    lightning::{ChannelRef, CommitmentFields, CommitmentNumber, htlc_to_wire},
    signer::v1::{self, step::Call, step_answer::Answer},
};
use lightning::{
    chain::transaction::OutPoint,
    ln::{
        chan_utils::{CommitmentTransaction, HTLCOutputInCommitment},
        types::ChannelId,
    },
    types::payment::PaymentPreimage,
};
use parking_lot::{Condvar, Mutex, MutexGuard};

pub use self::forwards::{Cover, Forward};
use self::{refusals::concerns_content, trimmed::funding_of};
use crate::{
    points::{Channels, Known},
    session::{Refused, Session, exceeds_limit, is_paused, off_the_workers},
    transport::Transport,
};

/// A request that LDK makes to its signer as soon as a monitor update is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The secret of the commitment before this one, which is ours and countersigned. Only ask for it when this one is
    /// durable: the signer never signs the older one after that.
    Revocation(NewCommitment),
    /// The signatures of this commitment of the counterparty.
    Signatures(NewCommitment),
}

/// A commitment, with the details from its monitor update that LDK does not pass to its signer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCommitment {
    pub transaction: CommitmentTransaction,
    /// The HTLCs that are too small for an output.
    pub trimmed: Vec<HTLCOutputInCommitment>,
    /// The preimages of the HTLCs that we have claimed. Empty for a commitment of ours, because LDK tells the signer.
    pub claimed: Vec<PaymentPreimage>,
}

impl NewCommitment {
    /// The id of its channel.
    pub fn channel_id(&self) -> Option<ChannelId> {
        funding_of(&self.transaction).map(ChannelId::v1_from_funding_outpoint)
    }
}

/// The facts that the signer does not know yet, and the calls that carry them.
pub struct Steps {
    session: Arc<Session>,
    pub(crate) channels: Channels,
    state: Mutex<State>,
    /// Notified when a channel's calls have ended.
    ended: Condvar,
}

#[derive(Default)]
struct State {
    /// Whether the program stores the facts. Otherwise, a crash would lose them, so each is its own call.
    deferring: bool,
    /// In the order in which LDK verified them.
    facts: Vec<Fact>,
    /// The number of facts since the start.
    verified: u64,
    /// Channels with a call in progress.
    busy: BTreeSet<KeysId>,
    /// Channels whose facts have to wait until an operator has repaired the guard, resumed signing, or let them pass.
    held: BTreeSet<KeysId>,
    /// Channels with a commitment of ours that the signer does not accept. The one before must not be revoked.
    unaccepted: BTreeSet<KeysId>,
    /// By funding output: a commitment of the counterparty that LDK will have signed.
    unsigned: BTreeMap<OutPoint, (Txid, Details)>,
    /// For each commitment of ours that LDK is validating right now.
    outcomes: BTreeMap<ChannelId, v1::Outcomes>,
    /// The incoming payments that the signer advises against, each with the time of that answer.
    declined: BTreeMap<Vec<u8>, Instant>,
}

/// What LDK does not tell its signer about a commitment.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Details {
    pub(crate) trimmed: Vec<v1::Htlc>,
    pub(crate) outcomes: Option<v1::Outcomes>,
}

type KeysId = [u8; 32];

/// Something that LDK has verified.
#[derive(Clone)]
struct Fact {
    number: u64,
    channel: KeysId,
    call: Call,
    stage: Stage,
    /// Why the signer has refused it the last time.
    refusal: Option<Error>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// A commitment of ours whose HTLCs without an output are not known yet. LDK lists them in a monitor update, which it
    /// may hold back until after a takeover. The signer would take their absence for a loss.
    Unlisted,
    Ready,
    /// A commitment of ours that the signer will never accept. It stays to show that the one before was not revoked.
    Rejected,
}

impl Fact {
    /// The funding output and the number, if this is a commitment of ours.
    fn commitment(&self) -> Option<(OutPoint, u64)> {
        let Call::ValidateHolderCommitment(request) = &self.call else { return None };
        let channel = ChannelRef::from_wire("channel", request.channel.as_ref()?).ok()?;
        Some((channel.funding, request.commitment.as_ref()?.number))
    }
}

impl State {
    fn add(&mut self, channel: KeysId, call: Call, stage: Stage) {
        let new = Fact { number: self.verified, channel, call, stage, refusal: None };
        // The last leader had verified such a commitment, but not stored it. So the peer has sent it again.
        if let Some(commitment) = new.commitment() {
            self.facts.retain(|old| {
                old.channel != channel || old.stage == Stage::Ready || old.commitment() != Some(commitment)
            });
        }
        self.facts.push(new);
        self.verified += 1;
    }

    /// The facts that are ready to send.
    fn complete(&self) -> impl Iterator<Item = &Fact> {
        self.facts.iter().filter(|fact| fact.stage == Stage::Ready)
    }
}

/// When a request has this many steps or bytes, the next channel goes into another one. The signer accepts more, but a
/// request that takes long to sign would look like a silent signer. A channel adds at most four steps.
const STEPS: usize = 128;
const BYTES: usize = 512 << 10;

impl Steps {
    pub(crate) fn new(session: Arc<Session>) -> Self {
        Self { session, channels: Channels::default(), state: Mutex::default(), ended: Condvar::new() }
    }

    /// Lets facts wait from now on, and shows the signer those that the last leader has `stored`.
    pub(crate) fn defer(&self, stored: &[u8]) -> Result<(), Error> {
        {
            let mut state = self.lock();
            let unreadable = |_| Error::Internal("the stored facts for the signer do not parse".into());
            state.restore(stored).map_err(unreadable)?;
            state.deferring = true;
        }
        self.tell_all();
        Ok(())
    }

    /// The facts that the signer may not know, encoded; empty if there are none. Store them with every batch, and read them
    /// only after the rest of the batch was encoded: so they include every fact that the batch depends on. `asks` are those
    /// of the monitor updates in the batch.
    pub fn facts(&self, asks: &[Ask]) -> Vec<u8> {
        self.expect(asks);
        self.lock().encode()
    }

    /// Fetches the answers to `asks`, and tells the signer all facts. Blocks until the signer answers. Whatever it
    /// refuses is left to LDK's own call. Call [`Self::facts`] with the same `asks` first.
    pub fn fetch(&self, asks: &[Ask]) {
        let questions = asks.iter().filter_map(|ask| self.question(ask));
        let mut questions: Waiting = questions
            .filter(|(channel, question)| !self.must_keep(channel, &question.call))
            .map(|(channel, question)| (channel, Some(question)))
            .collect();
        // Facts alone can wait for the next question.
        if !questions.is_empty() {
            let mut waiting = self.untold();
            waiting.append(&mut questions);
            self.advance(waiting);
        }
    }

    /// The channels with facts that are ready to send.
    fn untold(&self) -> Waiting {
        self.lock().complete().map(|fact| (fact.channel, None)).collect()
    }

    /// Tells the signer the facts about these channels, and asks the questions.
    fn advance(&self, mut waiting: Waiting) {
        let verified = self.lock().verified;
        while !waiting.is_empty() {
            let (turn, questions) = self.take_idle(&mut waiting, verified);
            if turn.channels.is_empty() {
                return;
            }
            let calls: Vec<Call> = questions.iter().map(|question| question.call.clone()).collect();
            let Ok(answers) = self.session.ask("advance", |signer| turn.advance(signer, &calls)) else { continue };
            for (question, answer) in questions.into_iter().zip(answers) {
                match answer {
                    Ok(answer) => question.known.keep_answer(question.call, answer),
                    Err(error) => tracing::debug!(%error, "LDK will ask the signer again"),
                }
            }
        }
    }

    /// The call that LDK is about to make, if the signer knows the channel's parameters.
    fn question(&self, ask: &Ask) -> Option<(KeysId, Question)> {
        let (Ask::Revocation(new) | Ask::Signatures(new)) = ask;
        let commitment = new.transaction.trust();
        let funding = funding_of(&new.transaction)?;
        let trimmed: Vec<_> = new.trimmed.iter().map(htlc_to_wire).collect();
        let (channel, known) = self.channels.registered(&funding)?;
        let term = self.session.term;
        let call = match ask {
            Ask::Revocation(_) => {
                let number = CommitmentNumber::from_ldk(commitment.commitment_number()).ok()?.previous()?.get();
                let channel_keys_id = channel.to_vec();
                Call::ReleaseCommitmentSecret(v1::ReleaseCommitmentSecretRequest { term, channel_keys_id, number })
            }
            Ask::Signatures(_) => Call::SignCounterpartyCommitment(v1::SignCounterpartyCommitmentRequest {
                term,
                channel: Some(ChannelRef { keys_id: channel, funding }.to_wire()),
                commitment: Some(v1::Commitment {
                    trimmed,
                    outcomes: self.details(&new.transaction).outcomes,
                    ..CommitmentFields::from_ldk(&commitment).ok()?.to_wire()
                }),
                inbound_htlc_preimages: new.claimed.iter().map(|preimage| preimage.0.to_vec()).collect(),
                // The signer has them from our own commitment.
                outbound_htlc_preimages: vec![],
            }),
        };
        Some((channel, Question { known, call }))
    }

    /// Queues a fact, if the program stores facts and the fact can wait.
    pub(crate) fn queue(&self, channel: KeysId, fact: &Call) -> bool {
        let mut state = self.lock();
        let waits = state.deferring && !is_first_commitment(fact);
        if waits {
            let stage = if matches!(fact, Call::ValidateHolderCommitment(_)) { Stage::Unlisted } else { Stage::Ready };
            state.add(channel, fact.clone(), stage);
        }
        waits
    }

    /// Makes one of the calls that `Advance` can carry, unless its answer is here.
    pub(crate) fn call<T>(
        &self,
        channel: KeysId,
        known: &Known,
        call: Call,
        parse: impl Fn(Answer) -> Result<T, Error>,
    ) -> Result<T, Refused> {
        let turn = self.turn(channel);
        if self.must_keep(&channel, &call) {
            tracing::error!(
                "not revoking a commitment, because the signer has refused the next one: close this channel"
            );
            return Err(Refused);
        }
        if let Some(Ok(answer)) = known.take_answer(&call).map(&parse) {
            known.decided(name(&call), None);
            return Ok(answer);
        }
        if let Call::ReleaseCommitmentSecret(request) = &call {
            self.hurry(&channel, request.number + 1);
        }
        let (pays, calls) = (moves_money(&call), slice::from_ref(&call));
        let decided = self.session.decide(name(&call), |signer| {
            if pays {
                // The payments may have come in through other channels.
                self.tell_all();
            }
            let answer = match turn.facts().is_empty() && !turn.is_more_to_come(calls) {
                true => alone(signer, call.clone()),
                false => turn.advance(signer, calls)?.remove(0),
            };
            match answer {
                // LDK must not wait for a block under its locks.
                Err(Error::Unavailable { .. }) if pays && self.session.lacks_blocks() => Ok(None),
                answer => parse(answer?).map(Some),
            }
        });
        known.decided(name(&call), decided.as_ref().err());
        match decided {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(self.session.defer(name(&call), "the signer lacks blocks")),
            Err(error) => Err(self.session.refusal(name(&call), error, || known.was_refused(&call))),
        }
    }

    fn must_keep(&self, channel: &KeysId, call: &Call) -> bool {
        matches!(call, Call::ReleaseCommitmentSecret(_)) && self.lock().unaccepted.contains(channel)
    }

    /// Tells the signer the facts about a channel. Blocks while another thread does so.
    pub(crate) fn tell(&self, channel: KeysId) {
        let turn = self.turn(channel);
        if !turn.facts().is_empty() {
            // A refusal was logged, and makes the next call fail by the signer's rules.
            let _ = self.session.ask("advance", |signer| turn.advance(signer, &[]));
        }
    }

    /// Tells the signer all facts, except about channels with a call in progress. Blocks until the signer answers.
    pub(crate) fn tell_all(&self) {
        self.advance(self.untold());
    }

    /// Waits until no call about the channel is in progress.
    fn turn(&self, channel: KeysId) -> Turn<'_> {
        let (channels, verified) = (vec![channel], self.lock().verified);
        if self.lock().busy.insert(channel) {
            return Turn { steps: self, channels, verified };
        }
        off_the_workers(|| {
            let mut state = self.lock();
            while !state.busy.insert(channel) {
                self.ended.wait(&mut state);
            }
        });
        Turn { steps: self, channels, verified }
    }

    /// Takes as many facts and questions as one request can carry. Leaves out channels with a call in progress, because that
    /// call tells their facts.
    fn take_idle(&self, waiting: &mut Waiting, verified: u64) -> (Turn<'_>, Vec<Question>) {
        let mut state = self.lock();
        let (mut channels, mut questions, mut steps, mut bytes) = (vec![], vec![], 0, 0);
        while steps < STEPS
            && bytes < BYTES
            && let Some((channel, question)) = waiting.pop_front()
        {
            if !channels.contains(&channel) {
                // LDK's own calls find out when the operator has acted.
                if state.held.contains(&channel) || !state.busy.insert(channel) {
                    continue;
                }
                channels.push(channel);
                for fact in state.complete().filter(|fact| fact.channel == channel) {
                    steps += 1;
                    bytes += fact.call.encoded_len();
                }
            }
            if let Some(question) = question {
                steps += 1;
                bytes += question.call.encoded_len();
                questions.push(question);
            }
        }
        (Turn { steps: self, channels, verified }, questions)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Channels with facts, and then questions about channels.
type Waiting = VecDeque<(KeysId, Option<Question>)>;

/// A call that LDK will make, and where it looks for the answer.
struct Question {
    known: Arc<Known>,
    call: Call,
}

/// The right to make calls about some channels. Only one thread has it, so the signer gets each fact once, and in order.
struct Turn<'a> {
    steps: &'a Steps,
    channels: Vec<KeysId>,
    /// The number of facts at the time when LDK decided on the calls. The calls do not depend on later facts.
    verified: u64,
}

impl Turn<'_> {
    fn facts(&self) -> Vec<Fact> {
        let state = self.steps.lock();
        state.complete().filter(|fact| self.channels.contains(&fact.channel)).cloned().collect()
    }

    /// Whether the signer lacks something that may cover a payment: a block, or a fact about another channel that another
    /// thread is telling it.
    fn is_signer_behind(&self) -> bool {
        let state = self.steps.lock();
        let is_missing = |fact: &Fact| {
            let is_told_here = self.channels.contains(&fact.channel);
            fact.number < self.verified && !is_told_here && !state.held.contains(&fact.channel)
        };
        self.steps.session.lacks_blocks() || state.complete().any(is_missing)
    }

    fn is_more_to_come(&self, calls: &[Call]) -> bool {
        calls.iter().any(moves_money) && self.is_signer_behind()
    }

    /// Tells the signer the facts about these channels, and makes `calls`. Needs one request, unless more is to come.
    fn advance(&self, signer: &dyn Transport, calls: &[Call]) -> Result<Vec<Result<Answer, Error>>, Error> {
        let more_to_come = self.is_more_to_come(calls);
        if more_to_come {
            // The signer decides facts at once, because they do not depend on other channels. So threads that wait for each
            // other's facts do not wait forever.
            self.send(signer, v1::AdvanceRequest::default())?;
        }
        let steps = calls.iter().map(|call| v1::Step { call: Some(call.clone()) }).collect();
        let answers = self.send(signer, v1::AdvanceRequest { steps, more_to_come, ..Default::default() })?.answers;
        Ok(answers.into_iter().map(outcome).collect())
    }

    /// Puts the facts in front of the request's steps. The response has only the answers to the latter.
    fn send(&self, signer: &dyn Transport, request: v1::AdvanceRequest) -> Result<v1::AdvanceResponse, Error> {
        let mut facts = self.facts();
        // No pass may ever come for a commitment. The signer must still get the peer's revocation after it.
        facts.sort_by_key(|fact| fact.commitment().is_some() && fact.refusal.as_ref().is_some_and(exceeds_limit));
        let steps: Vec<_> =
            facts.iter().map(|fact| v1::Step { call: Some(fact.call.clone()) }).chain(request.steps).collect();
        let expected = steps.len();
        if expected == 0 && request.forwards.is_empty() {
            return Ok(v1::AdvanceResponse::default());
        }
        let asked = Instant::now();
        let mut response = signer.advance(v1::AdvanceRequest { term: self.steps.session.term, steps, ..request })?;
        self.steps.note_declined(&response.declined_payments, asked);
        if response.answers.len() != expected {
            return Err(Error::Internal(format!("{} answers to {expected} steps", response.answers.len())));
        }
        for (fact, answer) in facts.iter().zip(response.answers.drain(..facts.len())) {
            self.told(fact, outcome(answer))?;
        }
        Ok(response)
    }

    /// Forgets a fact, unless it is needed again.
    fn told(&self, fact: &Fact, answer: Result<Answer, Error>) -> Result<(), Error> {
        let (mut state, call) = (self.steps.lock(), name(&fact.call));
        let kept = match answer {
            Ok(_) => {
                state.held.remove(&fact.channel);
                None
            }
            // The fact must be sent again.
            Err(error) if is_guard_behind(&error) || is_paused(&error) || exceeds_limit(&error) => {
                if state.held.insert(fact.channel) && exceeds_limit(&error) {
                    tracing::error!(call, %error, "the signer refused");
                }
                Some((Stage::Ready, error))
            }
            Err(error @ (Error::Refused { .. } | Error::Misuse { .. })) => {
                tracing::error!(call, %error, "the signer refused what LDK has accepted");
                if let Error::Refused { rule, .. } = &error {
                    self.steps.session.metrics.refused(call, rule.name());
                }
                let is_commitment = fact.commitment().is_some();
                state.unaccepted.extend(is_commitment.then_some(fact.channel));
                (is_commitment && concerns_content(&error)).then_some((Stage::Rejected, error))
            }
            // Nothing was decided.
            Err(error) => return Err(error),
        };
        let Some(index) = state.facts.iter().position(|other| other.number == fact.number) else { return Ok(()) };
        match kept {
            Some((stage, error)) => state.facts[index] = Fact { stage, refusal: Some(error), ..fact.clone() },
            None => drop(state.facts.remove(index)),
        }
        Ok(())
    }
}

fn outcome(step: v1::StepAnswer) -> Result<Answer, Error> {
    match step.answer {
        Some(Answer::Error(error)) => Err(error.into()),
        Some(answer) => Ok(answer),
        None => Err(Error::Internal("a step without an answer".into())),
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.steps.lock();
        for channel in &self.channels {
            state.busy.remove(channel);
        }
        self.steps.ended.notify_all();
    }
}

/// Makes a call without the others.
fn alone(signer: &dyn Transport, call: Call) -> Result<Answer, Error> {
    Ok(match call {
        Call::ValidateHolderCommitment(request) => {
            Answer::ValidateHolderCommitment(signer.validate_holder_commitment(request)?)
        }
        Call::ValidateCounterpartyRevocation(request) => {
            Answer::ValidateCounterpartyRevocation(signer.validate_counterparty_revocation(request)?)
        }
        Call::ReleaseCommitmentSecret(request) => {
            Answer::ReleaseCommitmentSecret(signer.release_commitment_secret(request)?)
        }
        Call::SignCounterpartyCommitment(request) => {
            Answer::SignCounterpartyCommitment(signer.sign_counterparty_commitment(request)?)
        }
    })
}

/// Whether the signer's answer depends on payments in other channels. Facts only follow from what was signed before.
fn moves_money(call: &Call) -> bool {
    matches!(call, Call::SignCounterpartyCommitment(_))
}

/// Our first commitment cannot wait. Nothing is revoked for it, so the request that carries it could revoke it too, and the
/// signer would refuse that request when it is repeated (P5).
fn is_first_commitment(fact: &Call) -> bool {
    let Call::ValidateHolderCommitment(request) = fact else { return false };
    request.commitment.as_ref().is_some_and(|commitment| commitment.number == 0)
}

fn name(call: &Call) -> &'static str {
    match call {
        Call::ValidateHolderCommitment(_) => "validate_holder_commitment",
        Call::ValidateCounterpartyRevocation(_) => "validate_counterparty_revocation",
        Call::ReleaseCommitmentSecret(_) => "release_commitment_secret",
        Call::SignCounterpartyCommitment(_) => "sign_counterparty_commitment",
    }
}

fn keys_id(call: &Call) -> Option<KeysId> {
    let of = |channel: &Option<v1::ChannelRef>| channel.as_ref()?.channel_keys_id.as_slice().try_into().ok();
    match call {
        Call::ValidateHolderCommitment(request) => of(&request.channel),
        Call::SignCounterpartyCommitment(request) => of(&request.channel),
        Call::ValidateCounterpartyRevocation(request) => request.channel_keys_id.as_slice().try_into().ok(),
        Call::ReleaseCommitmentSecret(request) => request.channel_keys_id.as_slice().try_into().ok(),
    }
}
