//! `Advance`: several steps of many channels in one call, with one commit.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use holdfast_proto::{
    error::Error,
    lightning::{htlc_to_ldk, parse},
    signer::v1::{self, step::Call as Wire, step_answer::Answer},
};

use crate::{
    guard::{Draft, Entry, Subject},
    rules::{Rule, channel::Bytes, ledger::Listed, receipts, spending::forward::Forward},
    service::{
        channels::recorded_outpoint,
        method::Method,
        sequence::{Answering, Call, Decision, Parsed, check_pause, is_refused_by},
        table::method_of,
    },
};

/// The most steps in one call. A busy leader sends a few for each channel.
const MAX_STEPS: usize = 1000;

impl<'a> Call<'a> {
    /// A refused step affects only the later ones of its channel, which rely on it.
    pub fn advance(&mut self, request: v1::AdvanceRequest) -> Result<Parsed<'a, v1::AdvanceResponse>, Error> {
        if request.steps.len() > MAX_STEPS {
            return Err(Error::misuse("steps", format!("are more than {MAX_STEPS}")));
        }
        if request.forwards.len() > MAX_STEPS {
            return Err(Error::misuse("forwards", format!("are more than {MAX_STEPS}")));
        }
        let forwards = request.forwards.iter().map(forward).collect::<Result<Vec<_>, _>>()?;
        let advice = Rc::new(RefCell::new(v1::AdvanceResponse::default()));
        let declined = Rc::new(Cell::new(0));
        let steps: Rc<Vec<_>> = Rc::new(request.steps.into_iter().map(|step| self.part(step)).collect());
        // The verdict of each step, in its latest run.
        let verdicts = Rc::new(RefCell::new(Vec::new()));
        let (signer, caller, more_to_come) = (self.signer, self.caller, request.more_to_come);
        let decide = {
            let (steps, verdicts, advice) = (Rc::clone(&steps), Rc::clone(&verdicts), Rc::clone(&advice));
            let declined = Rc::clone(&declined);
            move |draft: &mut Draft<'_>| {
                let mut refused = BTreeMap::new();
                let verdict = |part: &Part<'a>| {
                    let channel = part.subject.channel;
                    let verdict = refused
                        .get(&channel)
                        .map_or_else(|| part.decide(draft, more_to_come), |error: &Error| Err(error.clone()));
                    if let (Some(_), Err(error)) = (channel, &verdict) {
                        refused.insert(channel, error.clone());
                    }
                    verdict
                };
                *verdicts.borrow_mut() = steps.iter().map(verdict).collect::<Vec<Result<(), Error>>>();
                // These are not refusals: strangers can cause them, and must not reach the journal or the alerts.
                let obstacles: Vec<_> = forwards.iter().map(|forward| forward.grant(draft).err()).collect();
                declined.set(obstacles.iter().flatten().filter(|obstacle| obstacle.rule == Rule::LossBound).count());
                let mut advice = advice.borrow_mut();
                advice.obstacles =
                    obstacles.iter().map(|of| of.as_ref().map(ToString::to_string).unwrap_or_default()).collect();
                advice.declined_payments = receipts::declined(draft).iter().map(|hash| hash.0.to_vec()).collect();
                Ok(())
            }
        };
        Decision::Several(Box::new(decide)).then(move || {
            signer.metrics.declined(declined.get());
            let verdicts: Vec<Result<(), Error>> = verdicts.take();
            let old = steps.iter().zip(&verdicts).filter_map(|(part, verdict)| {
                is_refused_by(verdict.as_ref().err()?, part.if_repeated?).then_some(&part.entry)
            });
            let (repeats, mut late) = (signer.guard.repeats(old.collect()), Vec::new());
            let answer = |(part, verdict): (&Part<'a>, Result<(), Error>)| {
                let answered = verdict.and_then(|()| part.answer());
                let answer = answered.unwrap_or_else(|error| {
                    if repeats.contains(&&part.entry) {
                        signer.drop_late(caller, &part.subject, &error);
                        // The later steps of its channel fail with the same error.
                        late.push((part.subject.channel, error.clone()));
                    } else if !late.contains(&(part.subject.channel, error.clone())) {
                        signer.report(part.method, caller, part.subject.clone(), Default::default(), Some(&error));
                    }
                    Answer::Error(error.into())
                });
                v1::StepAnswer { answer: Some(answer) }
            };
            let answers = steps.iter().zip(verdicts).map(answer).collect();
            Ok(v1::AdvanceResponse { answers, ..advice.take() })
        })
    }

    /// Parses one step, as its own call would be.
    fn part(&self, step: v1::Step) -> Part<'a> {
        let mut call = Call::new(self.signer, self.caller);
        let (method, parsed) = match step.call {
            Some(Wire::ValidateHolderCommitment(request)) => (
                &method_of::validate_holder_commitment,
                call.validate_holder_commitment(request).map(|step| step.map(Answer::ValidateHolderCommitment)),
            ),
            Some(Wire::ValidateCounterpartyRevocation(request)) => (
                &method_of::validate_counterparty_revocation,
                call.validate_counterparty_revocation(request)
                    .map(|step| step.map(Answer::ValidateCounterpartyRevocation)),
            ),
            Some(Wire::ReleaseCommitmentSecret(request)) => (
                &method_of::release_commitment_secret,
                call.release_commitment_secret(request).map(|step| step.map(Answer::ReleaseCommitmentSecret)),
            ),
            Some(Wire::SignCounterpartyCommitment(request)) => (
                &method_of::sign_counterparty_commitment,
                call.sign_counterparty_commitment(request).map(|step| step.map(Answer::SignCounterpartyCommitment)),
            ),
            None => (&method_of::advance, Err(Error::misuse("steps", "has a step without a call"))),
        };
        let entry = call.entry(method.name);
        let (decision, answer) = match parsed {
            Ok(Parsed { decision, answer }) => (Ok(decision), Some(answer)),
            Err(error) => (Err(error), None),
        };
        Part {
            method,
            subject: call.subject,
            if_repeated: call.if_repeated,
            entry,
            decision,
            answer: RefCell::new(answer),
        }
    }
}

fn forward(wire: &v1::Forward) -> Result<Forward, Error> {
    const FUNDING: &str = "forwards.funding_outpoint";
    const INCOMING: &str = "forwards.incoming";
    let funding = parse::outpoint(FUNDING, parse::required(FUNDING, &wire.funding_outpoint)?)?;
    let htlc = htlc_to_ldk(INCOMING, parse::required(INCOMING, &wire.incoming)?)?;
    let (hash, expiry, amount_msat) = (Bytes(htlc.payment_hash.0), htlc.cltv_expiry, htlc.amount_msat);
    Ok(Forward {
        funding: recorded_outpoint(&funding),
        incoming: Listed { hash, outgoing: false, expiry, amount_msat },
        expiries: [wire.earliest_expiry, wire.latest_expiry],
    })
}

struct Part<'a> {
    method: &'static Method,
    subject: Subject,
    if_repeated: Option<Rule>,
    entry: Entry,
    decision: Result<Decision<'a>, Error>,
    answer: RefCell<Option<Answering<'a, Answer>>>,
}

impl Part<'_> {
    fn decide(&self, draft: &mut Draft<'_>, more_to_come: bool) -> Result<(), Error> {
        let decision = self.decision.as_ref().map_err(Clone::clone)?;
        check_pause(draft, self.method)?;
        draft.attempt(|draft| decision.apply(draft, more_to_come))?;
        draft.enter(self.entry.clone());
        Ok(())
    }

    fn answer(&self) -> Result<Answer, Error> {
        // Each step is answered once.
        let answer = self.answer.take().ok_or_else(|| Error::Internal("a step was answered twice".into()))?;
        answer()
    }
}
