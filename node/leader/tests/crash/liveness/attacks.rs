//! Sits between the hostile peer's LDK and its socket, and changes, repeats, holds back and invents messages.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_wire::message::{decode, encode, kind};
use lightning::{
    ln::{channel_state::ChannelDetails, msgs::UpdateAddHTLC},
    types::payment::{PaymentHash, PaymentPreimage},
};

use super::{
    cases::{Attack, Case, Disorder, LEAST_INVENTED},
    layout::{ChannelNames, Edit, Names},
    messages::{HOP_PAYLOAD, KEYSEND, MESSAGES, Message, REVOKE_AND_ACK, UPDATE_ADD_HTLC, UPDATE_FAIL_HTLC},
    money::Books,
    onions,
    peer::Role,
    points::PointLies,
    run::Run,
    scenarios::Scenario,
    states::{self, Progress, State},
};

/// After so many messages in one case, the peer falls silent. Two nodes can answer each other for ever.
const MOST_SENT: u64 = 1200;
const MOST_INVENTED: usize = 12;

#[derive(Default)]
pub struct Hostility {
    /// `None` while the peer behaves.
    pub case: Option<Case>,
    pub progress: Progress,
    /// Our node's ids of the channels that the peer has given up.
    pub abandoned: BTreeSet<u128>,
    /// The payments to and from the peer in this case.
    pub payments: BTreeSet<PaymentHash>,
    pub keysend: Option<PaymentPreimage>,
    /// Whether the peer's LDK is told that we have no limits, so that it oversteps them with valid signatures.
    pub ignores_limits: bool,
    pub has_attacked: bool,
    pub points: PointLies,
    /// Whether the parts of the peer's payments take all its channels.
    pub spreads_parts: bool,
    /// What the peer has paid and signed, if the run judges money.
    pub books: Option<Books>,
    /// How many messages the peer's LDK has sent in this case.
    sent: u64,
    /// All that it has sent in this run.
    said: Vec<Vec<u8>>,
    delayed: Option<Vec<u8>>,
    /// The channel that it has named last.
    named: [u8; 32],
    /// The key in the last onion that it has received.
    onion_key: Option<PublicKey>,
}

impl Hostility {
    pub fn begin(&mut self, case: Case) {
        self.case = Some(case);
        self.payments.clear();
        self.keysend = None;
        self.has_attacked = false;
        self.sent = 0;
    }

    pub fn end(&mut self) {
        self.case = None;
        self.delayed = None;
        self.sent = 0;
    }

    pub fn attack(&self) -> Option<Attack> {
        self.case.as_ref()?.attack.clone()
    }
}

impl Run<'_> {
    /// Our node's view of the channel that the hostile peer uses now.
    pub fn hostile_channel(&self) -> Option<ChannelDetails> {
        let channels = self.ours.manager.list_channels_with_counterparty(&self.hostile.node.id).into_iter();
        let current = channels.filter(|channel| !self.hostility.abandoned.contains(&channel.user_channel_id));
        current.max_by_key(|channel| (channel.funding_txo.is_some(), channel.channel_id.0))
    }

    pub fn names(&self) -> Names {
        let of = |channel: ChannelDetails| ChannelNames {
            id: channel.channel_id.0,
            short_id: channel.short_channel_id.unwrap_or_default(),
        };
        let own = self.hostile_channel().map_or(ChannelNames { id: self.hostility.named, short_id: 0 }, of);
        Names { node: self.hostile.node.id, own, foreign: of(self.customers_channel()) }
    }

    pub fn send_hostile_messages(&mut self) {
        self.between_steps();
        while let Some(honest) = self.hostile.to_ours.pop_front() {
            let (number, message) = (self.hostility.sent, Message::of(&honest));
            self.hostility.sent += 1;
            if let Some(channel) = message.parse(&honest).channel() {
                self.hostility.named.copy_from_slice(channel);
            }
            self.hostility.said.push(honest.clone());
            let tampered = self.tamper(honest);
            let mut all = self.hostility.points.rewrite(tampered);
            all.extend(self.hostility.delayed.take());
            match self.hostility.attack() {
                _ if number >= MOST_SENT => all.clear(),
                Some(Attack::Disorder(disorder, at)) if at == number => self.disorder(disorder, &mut all),
                _ => {}
            }
            for bytes in all {
                if self.hostile.is_connected && !self.send_as_hostile(&bytes) {
                    self.disconnect(Role::Hostile);
                }
            }
            self.between_steps();
        }
    }

    /// Anything can happen between two steps of the nodes.
    pub fn between_steps(&mut self) {
        if let Some(Attack::Invent(state, first)) = self.hostility.attack()
            && !self.hostility.has_attacked
            && self.states().contains(&state)
        {
            self.invent_several(first);
        }
        self.interrupt();
    }

    /// Applies the case's attack to a message of the peer's LDK.
    pub fn tamper(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        let (message, attack) = (Message::of(&bytes), self.hostility.attack());
        let key = self.hostile.node.keys.get_node_secret_key();
        if message.kind == UPDATE_ADD_HTLC {
            bytes = self.tamper_with_onion(decode(&bytes).unwrap(), attack.as_ref());
        }
        let mut parsed = message.parse(&bytes);
        let edit = match (attack, self.hostility.onion_key) {
            (Some(Attack::Message(name, edit)), _) if name == message.name => Some(edit),
            (Some(Attack::Failure(code, data)), Some(onion_key)) if message.kind == UPDATE_FAIL_HTLC => {
                *parsed.field("reason") = onions::failure_packet(&onion_key, &key, code, data);
                None
            }
            _ => return bytes,
        };
        self.count_attack();
        message.encode(parsed, edit.as_ref(), &self.names(), &[key])
    }

    /// Changes a message of our node before the peer's LDK sees it.
    pub fn mislead(&mut self, mut message: Incoming) -> Incoming {
        let hostility = &mut self.hostility;
        let Incoming::Channel(about_channel) = &mut message else { return message };
        match about_channel {
            ChannelMessage::UpdateAddHTLC(htlc) => {
                hostility.onion_key = htlc.onion_routing_packet.public_key.ok();
                let garbles = hostility.case.as_ref().is_some_and(|case| case.scenario == Scenario::PeerCannotRead);
                htlc.onion_routing_packet.hmac[0] ^= u8::from(garbles);
            }
            ChannelMessage::AcceptChannel(accept) if hostility.ignores_limits => {
                accept.common_fields.max_accepted_htlcs = 483;
                accept.channel_reserve_satoshis = 0;
            }
            ChannelMessage::OpenChannel(open) if hostility.ignores_limits => {
                open.common_fields.max_accepted_htlcs = 483;
                open.channel_reserve_satoshis = 0;
            }
            ChannelMessage::UpdateFee(_) => hostility.progress.has_sent_fee = true,
            _ => {}
        }
        message
    }

    /// Sends a message out of turn. It is the peer's last of this type, if there is one, but for the current channel.
    pub fn invent(&mut self, message: &'static Message, edit: Option<&Edit>) {
        self.connect(Role::Hostile);
        let names = self.names();
        let mut known = self.hostility.said.iter().chain(&self.hostile.to_ours);
        let last = known.rfind(|bytes| kind::of(bytes) == Some(message.kind));
        let mut parsed = last.map_or_else(|| message.layout.sample(&names), |bytes| message.parse(bytes));
        parsed.channel().into_iter().for_each(|channel| channel.copy_from_slice(&names.own.id));
        let bytes = message.encode(parsed, edit, &names, &[self.hostile.node.keys.get_node_secret_key()]);
        self.log.note(|| format!("--- invents {} with {edit:?}", message.name));
        self.count_attack();
        let states = self.states();
        self.tally.invented.extend(states.into_iter().map(|state| (state, message.name)));
        if !self.hostile.is_connected {
            return;
        }
        self.tally.hostile_messages += 1;
        let carried = self.send(Role::Hostile, &bytes);
        // If the message has only cost the socket, the peer carries on as if it had never sent it.
        if carried.message.is_some() && !carried.is_open {
            self.disconnect(Role::Hostile);
        }
        // The front stops reading from a peer whose gossip queries pile up, and hangs up only after half a minute.
        let queries = [kind::QUERY_SHORT_CHANNEL_IDS, kind::QUERY_CHANNEL_RANGE, kind::GOSSIP_TIMESTAMP_FILTER];
        if queries.contains(&message.kind) && bytes.len() > 1024 {
            self.hostile.socket = None;
        }
    }

    pub fn count_attack(&mut self) {
        self.hostility.has_attacked = true;
        self.tally.attacks += 1;
    }

    fn invent_several(&mut self, first: usize) {
        let before = self.states();
        for (count, message) in MESSAGES.iter().cycle().skip(first).take(MOST_INVENTED).enumerate() {
            if count >= LEAST_INVENTED && self.states() != before {
                break;
            }
            let edits = message.layout.edits();
            let edit = if self.rng.one_in(3) { None } else { self.rng.pick(&edits) };
            self.invent(message, edit);
        }
    }

    fn disorder(&mut self, disorder: Disorder, all: &mut Vec<Vec<u8>>) {
        self.count_attack();
        match disorder {
            Disorder::Drop => all.clear(),
            Disorder::Repeat => all.push(all[0].clone()),
            Disorder::Delay => self.hostility.delayed = all.pop(),
            Disorder::Replay => {
                let recent = self.hostility.said.rchunks(20).next().unwrap();
                all.insert(0, self.rng.pick(recent).unwrap().clone());
            }
            Disorder::Invent => {
                let first = self.rng.below(MESSAGES.len() as u64);
                self.invent_several(first as usize);
            }
        }
    }

    fn tamper_with_onion(&mut self, mut htlc: UpdateAddHTLC, attack: Option<&Attack>) -> Vec<u8> {
        let edit = if let Some(Attack::Payload(edit)) = attack { Some(edit) } else { None };
        let keysend = self.hostility.keysend.filter(|preimage| PaymentHash::from(*preimage) == htlc.payment_hash);
        if edit.is_some() {
            self.count_attack();
        }
        if edit.is_some() || keysend.is_some() {
            onions::rewrite_payload(&mut htlc, &self.our_key, |payload| {
                let mut parsed = HOP_PAYLOAD.parse(payload);
                parsed.records.extend(keysend.map(|preimage| (KEYSEND, preimage.0.to_vec())));
                edit.into_iter().for_each(|edit| parsed.apply(edit, &self.names(), onions::MAX_PAYLOAD));
                parsed.encode()
            });
        }
        encode(&htlc)
    }

    /// Returns whether the connection is still open.
    fn send_as_hostile(&mut self, bytes: &[u8]) -> bool {
        let (progress, kind) = (&mut self.hostility.progress, Message::of(bytes).kind);
        progress.received.push(kind);
        match kind {
            kind::CHANNEL_REESTABLISH | kind::CHANNEL_READY => progress.resuming = None,
            REVOKE_AND_ACK => progress.has_sent_fee = false,
            _ => {}
        }
        self.tally.hostile_messages += 1;
        self.send(Role::Hostile, bytes).is_open
    }

    fn states(&self) -> Vec<State> {
        states::of(self.hostile_channel().as_ref(), &self.hostility.progress)
    }
}
