//! The states of the hostile peer's channel, as our node sees them.

use lightning::ln::channel_state::{
    ChannelDetails, ChannelShutdownState as Shutdown, InboundHTLCStateDetails as Inbound,
    OutboundHTLCStateDetails as Outbound,
};

use super::{
    messages::{ACCEPT_CHANNEL, FUNDING_SIGNED, OPEN_CHANNEL, UPDATE_ADD_HTLC, UPDATE_FEE},
    scenarios::Scenario::{self, *},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    NoChannel,
    OpenReceived,
    AcceptSent,
    TheirFundingSigned,
    OpenSent,
    AcceptReceived,
    OurFundingSigned,
    Idle,
    IncomingUnsigned,
    IncomingSigned,
    IncomingCommitted,
    IncomingFulfilled,
    IncomingFailed,
    OutgoingSigned,
    OutgoingCommitted,
    OutgoingFulfilled,
    OutgoingFailed,
    FeeReceived,
    FeeSent,
    ShutdownSent,
    ResolvingHtlcs,
    NegotiatingClosingFee,
    Closed,
    Reconnected,
    Restarted,
}

/// Each state, and a scenario that passes through it.
pub const STATES: [(State, Scenario); 25] = [
    (State::NoChannel, PeerOpens),
    (State::OpenReceived, PeerOpens),
    (State::AcceptSent, PeerOpens),
    (State::TheirFundingSigned, PeerOpens),
    (State::OpenSent, WeOpen),
    (State::AcceptReceived, WeOpen),
    (State::OurFundingSigned, WeOpen),
    (State::Idle, PeerPays),
    (State::IncomingUnsigned, PeerPays),
    (State::IncomingSigned, PeerPays),
    (State::IncomingCommitted, PeerForwards),
    (State::IncomingFulfilled, PeerSendsKeysend),
    (State::IncomingFailed, WeFail),
    (State::OutgoingSigned, WePay),
    (State::OutgoingCommitted, CustomerPaysPeer),
    (State::OutgoingFulfilled, WePay),
    (State::OutgoingFailed, PeerFailsCustomer),
    (State::FeeReceived, PeerChangesFee),
    (State::FeeSent, WeChangeFee),
    (State::ShutdownSent, WeClose),
    (State::ResolvingHtlcs, CloseWithHtlc),
    (State::NegotiatingClosingFee, PeerCloses),
    (State::Closed, PeerCloses),
    (State::Reconnected, Reconnect),
    (State::Restarted, Crash),
];

/// What LDK does not show about a channel.
#[derive(Default)]
pub struct Progress {
    /// The types of the peer's messages, in their order.
    pub received: Vec<u16>,
    pub was_ready: bool,
    pub has_sent_fee: bool,
    /// [`State::Reconnected`] or [`State::Restarted`], until the peer's `channel_reestablish`.
    pub resuming: Option<State>,
}

/// With several HTLCs, a channel is in several states.
pub fn of(channel: Option<&ChannelDetails>, progress: &Progress) -> Vec<State> {
    let Some(channel) = channel else {
        return vec![match progress.received.last().copied() {
            _ if progress.was_ready => State::Closed,
            Some(OPEN_CHANNEL) => State::OpenReceived,
            _ => State::NoChannel,
        }];
    };
    let mut states = Vec::from_iter(progress.resuming);
    states.extend(match channel.channel_shutdown_state {
        Some(Shutdown::ShutdownInitiated) => Some(State::ShutdownSent),
        Some(Shutdown::ResolvingHTLCs) => Some(State::ResolvingHtlcs),
        Some(Shutdown::NegotiatingClosingFee) => Some(State::NegotiatingClosingFee),
        Some(Shutdown::ShutdownComplete) => Some(State::Closed),
        _ if channel.is_channel_ready => None,
        _ => Some(match (channel.is_outbound, channel.funding_txo) {
            (false, None) => State::AcceptSent,
            (false, Some(_)) => State::TheirFundingSigned,
            (true, _) if progress.received.contains(&FUNDING_SIGNED) => State::OurFundingSigned,
            (true, _) if progress.received.contains(&ACCEPT_CHANNEL) => State::AcceptReceived,
            (true, _) => State::OpenSent,
        }),
    });
    states.extend(channel.pending_inbound_htlcs.iter().filter_map(|htlc| {
        Some(match htlc.state.as_ref()? {
            Inbound::AwaitingRemoteRevokeToAdd => State::IncomingSigned,
            Inbound::Committed => State::IncomingCommitted,
            Inbound::AwaitingRemoteRevokeToRemoveFulfill => State::IncomingFulfilled,
            Inbound::AwaitingRemoteRevokeToRemoveFail => State::IncomingFailed,
        })
    }));
    states.extend(channel.pending_outbound_htlcs.iter().filter_map(|htlc| {
        Some(match htlc.state.as_ref()? {
            Outbound::AwaitingRemoteRevokeToAdd => State::OutgoingSigned,
            Outbound::Committed => State::OutgoingCommitted,
            Outbound::AwaitingRemoteRevokeToRemoveSuccess => State::OutgoingFulfilled,
            Outbound::AwaitingRemoteRevokeToRemoveFailure => State::OutgoingFailed,
        })
    }));
    states.extend(match progress.received.last().copied() {
        Some(UPDATE_ADD_HTLC) => Some(State::IncomingUnsigned),
        Some(UPDATE_FEE) => Some(State::FeeReceived),
        _ => None,
    });
    states.extend(progress.has_sent_fee.then_some(State::FeeSent));
    if states.is_empty() { vec![State::Idle] } else { states }
}
