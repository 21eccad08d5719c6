//! The signer's state, for operators and replicas.

use std::sync::Arc;

use holdfast_proto::{
    error::Error,
    identity::{Identity, IdentityError, Role},
    lightning::{CommitmentFields, CommitmentNumber, parse},
    signer::v1::{self, change::What as Change},
};
use prost::Message;

use crate::{
    clock::now_ms,
    guard::Draft,
    rescue::channel::Channel,
    rules::{
        Refusal,
        channel::{ChannelState, Funding},
        node::{NodeState, Pause},
        quorum::{self, CHANGES, Class},
        revocation,
        spending::{Books, budget::Allowance},
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::SignerCore,
    },
};

/// The guard does nothing else while it copies their records.
const MORE_CHANNELS: usize = 255;

impl<'a> Call<'a> {
    pub fn get_status(&mut self, _: v1::GetStatusRequest) -> Result<Parsed<'a, v1::GetStatusResponse>, Error> {
        let signer = self.signer;
        Decision::None.then(move || Ok(signer.status()))
    }

    pub fn rehearse(&mut self, _: v1::RehearseRequest) -> Result<Parsed<'a, v1::RehearseResponse>, Error> {
        let signer = self.signer;
        Decision::None.then(move || {
            signer.rehearsals().for_each(|rehearsal| rehearsal.ask());
            Ok(v1::RehearseResponse {})
        })
    }

    pub fn get_channel_state(
        &mut self,
        request: v1::GetChannelStateRequest,
    ) -> Result<Parsed<'a, v1::GetChannelStateResponse>, Error> {
        let signer = self.signer;
        let keys_id = self.keys_id(&request.channel_keys_id)?;
        if request.more_keys_ids.len() > MORE_CHANNELS {
            let why = format!("must be at most {MORE_CHANNELS}, are {}", request.more_keys_ids.len());
            return Err(Error::misuse("more_keys_ids", why));
        }
        let more = request.more_keys_ids.iter().map(|id| parse::array("more_keys_ids", id));
        let more: Vec<[u8; 32]> = more.collect::<Result<_, _>>()?;
        Decision::None.then(move || {
            let (state, others) = signer.guard.decide(|draft| {
                let others: Vec<ChannelState> = more.iter().map(|id| draft.channel(id).clone()).collect();
                Ok((Arc::new(draft.channel(&keys_id).clone()), others))
            })?;
            let more = more.iter().zip(&others).map(|(id, state)| summary(signer, id, state));
            let wanted = state.fundings.iter().filter(|_| request.with_parameters);
            let fundings = wanted.map(registered).collect::<Result<_, _>>()?;
            let channel = request.with_parameters.then(|| Channel::new(&signer.keys, keys_id, state.clone()));
            let newest = channel.and_then(|channel| channel.ok()?.newest_commitment().ok());
            let fields = newest.as_ref().map(|newest| CommitmentFields::from_ldk(&newest.commitment)).transpose()?;
            Ok(v1::GetChannelStateResponse {
                holder_commitment: fields.map(|fields| fields.to_wire()),
                counterparty_signature: newest.map_or(vec![], |newest| newest.signature.serialize_compact().to_vec()),
                fundings,
                more: more.collect::<Result<_, _>>()?,
                ..summary(signer, &keys_id, &state)?
            })
        })
    }

    pub fn set_pause(&mut self, request: v1::SetPauseRequest) -> Result<Parsed<'a, v1::SetPauseResponse>, Error> {
        let pause = request.paused.then(|| Pause { by: self.caller.name.clone(), at_ms: now_ms() });
        let change = move |node: &NodeState| {
            // A second pause does not change who paused first.
            let pause = pause.as_ref().map(|pause| node.pause.as_ref().unwrap_or(pause).clone());
            Ok(NodeState { pause, ..node.clone() })
        };
        self.needs_quorum(Change::Resume(true), move |draft| !request.paused && draft.node().pause.is_some())?;
        // Votes to end an earlier pause must not end this one.
        let forget_votes = |draft: &mut Draft<'_>| -> Result<(), Refusal> {
            quorum::edit(draft, CHANGES, |page| page.retain(|_, order| order.class != Class::Resume));
            Ok(())
        };
        Decision::node(change).and(forget_votes).then(|| Ok(v1::SetPauseResponse {}))
    }

    pub fn set_revoked(&mut self, request: v1::SetRevokedRequest) -> Result<Parsed<'a, v1::SetRevokedResponse>, Error> {
        let identity: Identity =
            request.identity.parse().map_err(|error: IdentityError| Error::misuse("identity", error.to_string()))?;
        if identity == *self.caller {
            return Err(Error::misuse("identity", "is your own: use another operator's certificate"));
        }
        if !matches!(identity.role, Role::Replica | Role::Operator) {
            return Err(Error::misuse(
                "identity",
                format!("has the role {}, which may not call signers", identity.role),
            ));
        }
        let approver = (request.revoked && identity.role == Role::Operator).then(|| identity.to_string());
        let take_back = move |draft: &mut Draft<'_>| -> Result<(), Refusal> {
            if let Some(approver) = &approver {
                let orders = draft.open_orders();
                revocation::take_back(draft, approver, &orders);
            }
            Ok(())
        };
        let identity = identity.to_string();
        let name = identity.clone();
        self.needs_quorum(Change::Readmit(name.clone()), move |draft| {
            !request.revoked && draft.node().revoked.contains(&name)
        })?;
        let change = move |node: &NodeState| {
            let mut node = node.clone();
            match request.revoked {
                true => node.revoked.insert(identity.clone()),
                false => node.revoked.remove(&identity),
            };
            Ok(node)
        };
        Decision::node(change).and(take_back).then(|| Ok(v1::SetRevokedResponse {}))
    }
}

impl SignerCore {
    /// The answer to `GetStatus`.
    pub fn status(&self) -> v1::GetStatusResponse {
        let not_ready = self.not_ready();
        let node = self.guard.node();
        let (allowance, chain_height) = self.guard.look(|draft| (Allowance::of(draft), draft.chain().height));
        v1::GetStatusResponse {
            daily_allowance_sat: allowance.daily_sat,
            spent_today_sat: allowance.spent_sat,
            default_allowance: node.limits.daily_allowance_sat.is_none(),
            chain_height,
            limits: self.limits(),
            node_id: self.identity.public_key().serialize().to_vec(),
            network: self.network.to_string(),
            custody: self.custody.backend().into(),
            ready: not_ready.is_none(),
            not_ready_reason: not_ready.unwrap_or_default(),
            newest_term: node.term.newest,
            channels: self.guard.channel_count() as u64,
            signatures: self.metrics.signatures(),
            refusals: self.metrics.refusals().map(|(rule, count)| (rule.to_owned(), count)).collect(),
            version: env!("CARGO_PKG_VERSION").into(),
            paused_by: node.pause.as_ref().map(|pause| pause.by.clone()).unwrap_or_default(),
            revoked: node.revoked.iter().cloned().collect(),
            ..self.worst_day()
        }
    }

    /// The part of the status that tells what a day with a hijacked replica can cost.
    pub(super) fn worst_day(&self) -> v1::GetStatusResponse {
        let mut uncapped_operators = self.approvers.clone().unwrap_or_default();
        self.guard.look(|draft| uncapped_operators.retain(|name| !draft.daily_orders_sat().contains_key(name)));
        v1::GetStatusResponse {
            loss: Some(self.loss()),
            uncapped_operators,
            every_operator_may_order: self.approvers.is_none(),
            ..Default::default()
        }
    }
}

fn summary(
    signer: &SignerCore,
    keys_id: &[u8; 32],
    state: &ChannelState,
) -> Result<v1::GetChannelStateResponse, Error> {
    let point = |revoked| {
        let number = CommitmentNumber::new("holder_revoked", revoked)?;
        Ok::<_, Error>(signer.channel(keys_id).keys.per_commitment_point(number).serialize().to_vec())
    };
    Ok(v1::GetChannelStateResponse {
        known: state.known(),
        counterparty_number: state.counterparty.newest,
        counterparty_revoked: state.counterparty.revoked,
        holder_number: state.holder.newest,
        holder_revoked: state.holder.revoked,
        holder_signed: state.holder.signed,
        close_signed: state.close_signed,
        holder_revoked_point: state.holder.revoked.map(point).transpose()?,
        lost: state.lost,
        uncertain: signer.guard.impairment().is_some(),
        ..Default::default()
    })
}

fn registered(funding: &Funding) -> Result<v1::RegisteredFunding, Error> {
    let parameters = v1::ChannelParameters::decode(funding.parameters.encoded.as_slice())
        .map_err(|error| Error::Internal(format!("recorded parameters: {error}")))?;
    let outpoint = v1::OutPoint { txid: funding.outpoint.txid.0.to_vec(), vout: funding.outpoint.vout.into() };
    Ok(v1::RegisteredFunding { outpoint: Some(outpoint), parameters: Some(parameters) })
}
