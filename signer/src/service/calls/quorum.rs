//! The approval policy, the approvers' votes, and the gates at which other calls wait for them.

use std::{collections::BTreeSet, time::Duration};

use holdfast_proto::{
    error::Error,
    identity::Identity,
    lightning::parse,
    orders::{has_key, identity},
    quorum::{Ballot, VOTED_AT_ONCE, digest},
    signer::v1::{self, change::What as Change, order::What},
};
use lightning_invoice::Bolt11Invoice;
use prost::Message;

use super::orders::record_pass;
use crate::{
    guard::{Approval, Detail, Draft, Entry, Subject},
    rules::{
        Refusal, Rule,
        node::{NodeState, Pause},
        orders::{Kind, Purpose},
        quorum::{self, CHANGES, Class, Outcome, Waiting, pinned::PinnedRules, policy::Policy},
        spending::{
            Books,
            approval::{DAY_MS, check_expiry},
            budget::{note, valid_order},
            fees::needs_no_order,
            life::{Admitted, SignedOrder},
        },
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::SignerCore,
    },
};

/// The time that a request has to begin after its order has waited.
const TO_BEGIN_MS: u64 = 3600 * 1000;

impl<'a> Call<'a> {
    pub fn get_policy(&mut self, _: v1::GetPolicyRequest) -> Result<Parsed<'a, v1::GetPolicyResponse>, Error> {
        let signer = self.signer;
        let read = |draft: &mut Draft<'_>| -> Result<_, Error> {
            let draft = &*draft;
            let Some(policy) = &draft.node().policy else { return Ok(v1::GetPolicyResponse::default()) };
            let waiting = quorum::all(draft).map(|(_, order)| v1::WaitingOrder {
                order: order.order.clone(),
                ordered_by: order.by.clone(),
                approved_by: order.approvers(policy).into_keys().map(str::to_owned).collect(),
                expires: order.until_ms / 1000,
                due: order.release(draft, policy).map(|release| release.at_ms.div_ceil(1000)),
            });
            let network = draft.node().network.clone();
            Ok(v1::GetPolicyResponse { policy: Some(policy.to_wire()), waiting: waiting.collect(), network })
        };
        Decision::None.then(move || signer.guard.decide(read))
    }

    pub fn set_policy(&mut self, request: v1::SetPolicyRequest) -> Result<Parsed<'a, v1::SetPolicyResponse>, Error> {
        self.signer.guard.catch_up()?;
        if !request.remove.is_empty() {
            if request.policy.is_some() {
                return Err(Error::misuse("remove", "cannot come with a policy: make two calls"));
            }
            without(&self.signer.guard.node(), &request.remove)?;
            self.needs_quorum(Change::Remove(request.remove), |_| true)?;
            return Decision::node(|_| Err(no_policy())).then(|| Ok(v1::SetPolicyResponse {}));
        }
        let policy =
            self.signer.parse_policy(&self.signer.guard.node(), parse::required("policy", &request.policy)?)?;
        let next = policy.clone();
        let loosens = move |draft: &Draft<'_>| draft.node().policy.as_ref().is_some_and(|old| !next.only_tightens(old));
        self.needs_quorum(Change::Policy(policy.to_wire()), loosens)?;
        let set = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            replace_policy(draft, Some(policy.clone()));
            Ok(())
        };
        Decision::Several(Box::new(set)).then(|| Ok(v1::SetPolicyResponse {}))
    }

    pub fn cast_vote(&mut self, request: v1::CastVoteRequest) -> Result<Parsed<'a, v1::CastVoteResponse>, Error> {
        if !(1..=VOTED_AT_ONCE).contains(&request.digests.len()) {
            return Err(Error::misuse("digests", format!("must be 1 to {VOTED_AT_ONCE}")));
        }
        let digests = request.digests.iter().map(|digest| parse::array("digests", digest));
        let digests: Vec<[u8; 32]> = digests.collect::<Result<_, _>>()?;
        let (signer, vote) = (self.signer, parse::required("vote", &request.vote)?.clone());
        let (ballot, call) =
            if request.reject { (Ballot::Reject, "reject-order") } else { (Ballot::Approve, "approve-order") };
        if !ballot.is_signed(&vote, &digests) {
            return Ok(Rule::Quorum.refuse("the vote's signature does not match")?);
        }
        let digests = BTreeSet::from_iter(digests);
        let count = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            let name = draft.node().policy.as_ref().and_then(|policy| policy.name_of(&vote.key)).map(str::to_owned);
            let Some(name) = name else {
                return Ok(Rule::Quorum.refuse("the policy lacks this approval key: see `holdfast policy show`")?);
            };
            let named = quorum::all(draft).filter(|(_, order)| digests.contains(&order.digest));
            let named: Vec<_> = named.map(|(id, order)| (*id, order.clone())).collect();
            if named.is_empty() {
                return Err(Error::misuse("digests", "name no order that still waits: see `holdfast order list`"));
            }
            if ballot == Ballot::Reject && named.iter().any(|(_, order)| order.class == Class::Removal) {
                return Ok(Rule::Quorum.refuse("nobody can reject a removal: without the quorum, it expires")?);
            }
            // A gateway's key is the easiest to steal.
            let is_member = draft.node().policy.as_ref().is_some_and(|policy| policy.is_in_quorum(&name));
            if ballot == Ballot::Reject && !is_member && named.iter().any(|(_, order)| order.page() == CHANGES) {
                return Ok(Rule::Quorum.refuse(format!("{name} is not in the quorum, so cannot reject a change"))?);
            }
            for (id, mut order) in named {
                draft.enter(entry(format!("approver/{name}"), call, &order));
                order.votes.entry(vote.key.clone()).or_insert(draft.clock_ms());
                match ballot {
                    Ballot::Reject => quorum::reject(draft, &id, &order),
                    _ => quorum::edit(draft, order.page(), |page| drop(page.insert(id, order))),
                }
            }
            signer.make_due_changes(draft)
        };
        Decision::Several(Box::new(count)).then(|| Ok(v1::CastVoteResponse {}))
    }

    /// Under a policy, turns this call into an order that waits, if it `loosens` a limit.
    pub(super) fn needs_quorum(
        &mut self,
        change: Change,
        loosens: impl Fn(&Draft<'_>) -> bool + 'a,
    ) -> Result<(), Error> {
        // Votes for an earlier, equal change must not fit.
        let mut id = vec![0; 16];
        getrandom::fill(&mut id).map_err(|error| Error::Internal(format!("no random numbers: {error}")))?;
        let (class, name, sat) = match &change {
            Change::Resume(_) => (Class::Resume, "resume".to_owned(), 0),
            Change::Pass(pass) => (Class::Pass, format!("pass {}", hex::encode(&pass.id)), pass.amount_sat),
            Change::Limits(limits) => (Class::Change, "daily allowance".into(), limits.daily_allowance_sat()),
            Change::Readmit(identity) => (Class::Change, format!("readmission of {identity}"), 0),
            Change::Policy(_) => (Class::Change, "policy".into(), 0),
            Change::Remove(name) => (Class::Removal, format!("removal of {name}"), 0),
        };
        let node_id = self.signer.identity.public_key().serialize().to_vec();
        let order = v1::Order {
            node_id,
            id,
            change: v1::Change { what: Some(change.clone()) }.encode_to_vec(),
            ..Default::default()
        };
        let order = waiting(order.encode_to_vec(), order, class, name, sat.saturating_mul(1000), self.caller);
        self.gate = Some(Box::new(move |draft| {
            let Some(policy) = draft.node().policy.clone().filter(|_| loosens(draft)) else { return Ok(None) };
            let known = quorum::on_page(draft, CHANGES).find(|(_, it)| change_in(it).as_ref() == Some(&change));
            if let Some((_, known)) = known {
                return Ok(Some(quorum::pending(draft, known)));
            }
            quorum::begin(draft, &policy, Purpose::order(&order.order), &order)?;
            draft.enter(entry(order.by.clone(), "order-waits", &order));
            Ok(Some(quorum::pending(draft, &order)))
        }));
        Ok(())
    }

    /// Records an order before this call is decided, once it has the votes that a policy asks for.
    pub(super) fn record_order(&mut self, signed: &v1::SignedOrder, order: SignedOrder) -> Result<(), Error> {
        let shown = Shown::new(signed, order.name.clone(), order.cost_msat(), &order.by)?;
        let rules = &self.signer.rules;
        self.gate = Some(Box::new(move |draft| {
            order.check_author(draft)?;
            if !order.is_admitted(draft) {
                // Approvers need not be asked for a fee that the node may pay without any order.
                let is_small_fee = shown.only_fee_msat.is_some_and(|msat| needs_no_order(draft, rules, msat));
                let adds_nothing = is_small_fee || order.adds_nothing(draft);
                match shown.admit(draft, adds_nothing, order.check_cap(draft))? {
                    Admission::Answer(answer) => return Ok(Some(answer)),
                    Admission::Needless => {}
                    Admission::Until { expires_ms, admitted } => {
                        SignedOrder { expires_ms, ..order.clone() }.admit(draft, admitted)?;
                    }
                }
            }
            order.prefer(draft)?;
            Ok(None)
        }));
        Ok(())
    }

    /// The same for the order of a message, which counts as 1 sat.
    pub(super) fn approve_message(&mut self, signed: &v1::SignedOrder, by: &Identity) -> Result<(), Error> {
        let shown = Shown::new(signed, "message".into(), 1000, by)?;
        self.gate = Some(Box::new(move |draft| {
            if valid_order(draft, &shown.id).is_some_and(|known| known.kind == Kind::Ordered) {
                return Ok(None);
            }
            match shown.admit(draft, false, Ok(()))? {
                Admission::Answer(answer) => return Ok(Some(answer)),
                Admission::Until { admitted, .. } if draft.node().policy.is_some() => {
                    quorum::charge(draft, &shown.order, admitted.tier);
                    note(draft, shown.id, 0, 2 * DAY_MS);
                }
                _ => {}
            }
            Ok(None)
        }));
        Ok(())
    }

    /// Ends an order's wait like a rejection, or takes back its amount. A replica could as well not carry it out.
    pub(super) fn drop_order(
        &self,
        signed: &v1::SignedOrder,
        order: SignedOrder,
    ) -> Result<Parsed<'a, v1::ApproveResponse>, Error> {
        let shown = Shown::new(signed, order.name.clone(), order.cost_msat(), &order.by)?;
        let by = self.caller.to_string();
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            let mut has_waited = false;
            quorum::edit(draft, shown.order.page(), |page| has_waited = page.remove(&shown.id).is_some());
            if order.give_up(draft) || has_waited {
                draft.enter(entry(by.clone(), "order-dropped", &shown.order));
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(|| Ok(v1::ApproveResponse::default()))
    }

    /// Sets an order aside whose withdrawal was refused. Unlike a dropped order, it can be shown again.
    pub(super) fn return_order(
        &self,
        signed: &v1::SignedOrder,
        order: SignedOrder,
    ) -> Result<Parsed<'a, v1::ApproveResponse>, Error> {
        let shown = Shown::new(signed, order.name.clone(), order.cost_msat(), &order.by)?;
        let by = self.caller.to_string();
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            if order.set_aside(draft) {
                draft.enter(entry(by.clone(), "order-returned", &shown.order));
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(|| Ok(v1::ApproveResponse::default()))
    }
}

/// An order that a replica has shown.
struct Shown {
    id: Purpose,
    order: Waiting,
    expires_ms: u64,
    /// Empty unless it pays one.
    invoice: String,
    /// The fee, if it orders nothing else.
    only_fee_msat: Option<u64>,
}

enum Admission {
    /// It counts, with this expiry.
    Until { expires_ms: u64, admitted: Admitted },
    /// The records allow all that it asks for already.
    Needless,
    /// It waits, or has just stopped waiting. Unlike an error, this keeps the changes to the records.
    Answer(Refusal),
}

impl Shown {
    fn new(signed: &v1::SignedOrder, name: String, msat: u64, by: &Identity) -> Result<Self, Error> {
        let terms =
            v1::Order::decode(signed.order.as_slice()).map_err(|error| Error::misuse("order", error.to_string()))?;
        // An approval for one purpose must not serve another.
        if !terms.change.is_empty() || (terms.what.is_some() && !terms.message_hash.is_empty()) {
            return Err(Error::misuse("order", "must be either for money or for a message"));
        }
        let is_unique = has_key(&terms) || matches!(terms.what, Some(What::Offer(_)));
        let class = if is_unique { Class::Unique } else { Class::Spend };
        let (expires_ms, invoice) = (terms.expires.saturating_mul(1000), terms.invoice.clone());
        let is_only_fee = terms.what == Some(What::Push(v1::Push::default())) && terms.funding_sat == 0;
        let only_fee_msat = is_only_fee.then(|| terms.onchain_fee_sat.saturating_mul(1000));
        let mut order = waiting(signed.order.clone(), terms, class, name, msat.max(1), by);
        if let Some(vote) = &signed.vote {
            if !Ballot::Author.is_signed(vote, &[order.digest]) {
                return Ok(Rule::Quorum.refuse("the vote's signature does not match")?);
            }
            order.votes.insert(vote.key.clone(), 0);
        }
        Ok(Self { id: Purpose::order(&identity(signed)), order, expires_ms, invoice, only_fee_msat })
    }

    /// Spares the approvers a payment that could never be made.
    fn check_delay(&self, draft: &Draft<'_>, policy: &Policy) -> Result<(), Refusal> {
        let delay_s = policy.shortest_delay_s(self.order.msat);
        let due = Duration::from_millis(draft.clock_ms()) + Duration::from_secs(delay_s);
        match delay_s > 0 && self.invoice.parse::<Bolt11Invoice>().is_ok_and(|invoice| invoice.would_expire(due)) {
            true => Rule::Quorum.refuse(format!(
                "the invoice expires before the policy's delay of {} minutes ends: ask for one that lasts longer",
                delay_s.div_ceil(60)
            )),
            false => Ok(()),
        }
    }

    /// `cap` says whether its operator may still order that much today.
    fn admit(&self, draft: &mut Draft<'_>, adds_nothing: bool, cap: Result<(), Refusal>) -> Result<Admission, Refusal> {
        let Some(policy) = draft.node().policy.clone() else {
            // The leader still shows the orders that waited when the policy was dropped.
            if quorum::wait_of(&self.id).get(draft).is_some() {
                return Rule::Quorum.refuse("the order was never approved: repeat it with a new idempotency key");
            }
            return Ok(Admission::Until { expires_ms: self.expires_ms, admitted: Admitted::default() });
        };
        let is_due = |(id, it): (&Purpose, &Waiting)| *id == self.id && it.due(draft, &policy).is_some();
        if let Err(refusal) = &cap
            && quorum::on_page(draft, self.order.page()).any(is_due)
        {
            // Its caller hears that it has failed, so no replica may carry it out tomorrow.
            quorum::edit(draft, self.order.page(), |page| drop(page.remove(&self.id)));
            draft.enter(entry(self.order.by.clone(), "order-dropped", &self.order));
            return Ok(Admission::Answer(refusal.clone()));
        }
        let (outcome, is_new) = match quorum::resume(draft, &policy, self.id, self.order.page())? {
            Some(outcome) => (outcome, false),
            None => {
                check_expiry(draft, self.expires_ms)?;
                if adds_nothing {
                    note(draft, self.id, 0, 2 * DAY_MS);
                    return Ok(Admission::Needless);
                }
                cap?;
                (quorum::begin(draft, &policy, self.id, &self.order)?, true)
            }
        };
        let Outcome::Approved(approved, release) = outcome else {
            if is_new {
                self.check_delay(draft, &policy)?;
                draft.enter(entry(self.order.by.clone(), "order-waits", &self.order));
            }
            return Ok(Admission::Answer(quorum::pending(draft, &self.order)));
        };
        draft.enter(approval(&policy, &approved));
        let expires_ms = self.expires_ms.max(draft.clock_ms() + TO_BEGIN_MS);
        let admitted = Admitted { waits_until_ms: approved.until_ms, tier: release.tier };
        Ok(Admission::Until { expires_ms, admitted })
    }
}

impl SignerCore {
    /// Fails while this signer's configuration allows more than the policy.
    pub(in crate::service) fn check_rules(&self, node: &NodeState) -> Result<(), String> {
        match &node.policy {
            Some(policy) => policy.rules.admit(&self.pinned),
            None if self.setup.as_ref().is_some_and(|setup| setup.sealed) => {
                Err("the guard of this sealed signer has no approval policy: a restart sets the image's".into())
            }
            None => Ok(()),
        }
    }

    /// Makes the changes whose delay is over.
    pub(super) fn end_delays(&self) {
        if self.guard.look(|draft| draft.check_sound().is_ok() && due_change(draft).is_some())
            && let Err(error) = self.guard.decide(|draft| self.make_due_changes(draft))
        {
            tracing::warn!(%error, "cannot make an approved change yet");
        }
    }

    fn make_due_changes(&self, draft: &mut Draft<'_>) -> Result<(), Error> {
        while let Some((id, order, release, approval)) = due_change(draft) {
            quorum::take(draft, &id, &order, release);
            // A change that no longer fits must not hold up the others.
            let refusal = self.change(draft, &order).err().map(|error| (Rule::Quorum.to_string(), error.to_string()));
            draft.enter(Entry { refusal, ..approval });
        }
        Ok(())
    }

    fn change(&self, draft: &mut Draft<'_>, order: &Waiting) -> Result<(), Error> {
        let mut node = draft.node().clone();
        match change_in(order).ok_or_else(|| Error::Internal("this version does not know the change".into()))? {
            Change::Resume(_) => node.pause = None,
            Change::Limits(limits) => node.limits.daily_allowance_sat = limits.daily_allowance_sat,
            Change::Readmit(identity) => _ = node.revoked.remove(&identity),
            Change::Pass(pass) => {
                record_pass(draft, Purpose::from_id(parse::array("id", &pass.id)?), order.msat, &order.by)
            }
            Change::Policy(policy) => {
                replace_policy(draft, Some(self.parse_policy(&node, &policy)?));
                return Ok(());
            }
            Change::Remove(name) => {
                replace_policy(draft, Some(without(&node, &name)?));
                return Ok(());
            }
        }
        draft.set_node(node);
        Ok(())
    }

    /// Refuses a policy that would stop this signer, so that one always goes on signing claims.
    fn parse_policy(&self, node: &NodeState, wire: &v1::Policy) -> Result<Policy, Error> {
        let own = PinnedRules::of(&self.rules);
        let kept = node.policy.as_ref().map_or(&own, |policy| &policy.rules);
        let policy = Policy::parse(wire, kept).and_then(|policy| policy.rules.admit(&self.pinned).map(|()| policy));
        policy.map_err(|why| Error::misuse("policy", why))
    }

    /// Sets a policy unless the guard has one. A guard that has lost records permits no payment anyway.
    pub fn begin_with(&self, policy: &v1::Policy) -> Result<(), Error> {
        self.guard.decide(|draft| {
            if draft.node().policy.is_none() && draft.check_sound().is_ok() {
                let policy = self.parse_policy(draft.node(), policy)?;
                replace_policy(draft, Some(policy));
                draft.enter(Entry::of_command("set-policy"));
            }
            Ok(())
        })
    }

    /// For `guard drop-policy`. No call over the network leads here.
    pub fn drop_policy(&self) -> Result<(), Error> {
        self.guard.decide(|draft| {
            replace_policy(draft, None);
            // Until a new policy is set, any certificate is enough.
            let pause = Some(Pause { by: "drop-policy".into(), at_ms: draft.clock_ms() });
            draft.set_node(NodeState { pause, ..draft.node().clone() });
            (0..=CHANGES).for_each(|page| quorum::edit(draft, page, |page| page.clear()));
            draft.enter(Entry::of_command("drop-policy"));
            Ok(())
        })
    }
}

fn without(node: &NodeState, approver: &str) -> Result<Policy, Error> {
    node.policy.as_ref().ok_or_else(no_policy)?.without(approver).map_err(|why| Error::misuse("remove", why))
}

fn no_policy() -> Error {
    Error::misuse("remove", "there is no approval policy")
}

/// A policy that waits was written against the old one, and could undo this change unnoticed.
fn replace_policy(draft: &mut Draft<'_>, policy: Option<Policy>) {
    if policy != draft.node().policy {
        draft.set_node(NodeState { policy, ..draft.node().clone() });
        quorum::edit(draft, CHANGES, |page| page.retain(|_, it| !matches!(change_in(it), Some(Change::Policy(_)))));
    }
}

fn due_change(draft: &Draft<'_>) -> Option<(Purpose, Waiting, quorum::Release, Entry)> {
    let policy = draft.node().policy.as_ref()?;
    let (id, order, release) =
        quorum::on_page(draft, CHANGES).find_map(|(id, order)| Some((id, order, order.due(draft, policy)?)))?;
    Some((*id, order.clone(), release, approval(policy, order)))
}

fn change_in(order: &Waiting) -> Option<Change> {
    v1::Change::decode(v1::Order::decode(order.order.as_slice()).ok()?.change.as_slice()).ok()?.what
}

/// [`quorum::begin`] fills in the times.
fn waiting(encoded: Vec<u8>, order: v1::Order, class: Class, name: String, msat: u64, by: &Identity) -> Waiting {
    Waiting {
        digest: digest(&encoded),
        order: encoded,
        request: digest(&order.id),
        terms: digest(&v1::Order { id: vec![], expires: 0, invoice: String::new(), ..order }.encode_to_vec()),
        class,
        msat,
        name,
        by: by.to_string(),
        since_ms: 0,
        until_ms: 0,
        votes: Default::default(),
    }
}

fn approval(policy: &Policy, order: &Waiting) -> Entry {
    entry(
        format!("approvers/{}", Vec::from_iter(order.approvers(policy).into_keys()).join("+")),
        "order-approved",
        order,
    )
}

fn entry(caller: String, call: &str, order: &Waiting) -> Entry {
    let about = Approval { purpose: order.name.clone(), amount_msat: order.msat, ordered_by: Some(order.by.clone()) };
    Entry {
        caller,
        call: call.into(),
        subject: Subject { detail: Detail::Approval(about), ..Subject::default() },
        refusal: None,
    }
}
