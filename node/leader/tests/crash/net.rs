//! The messages between the nodes, delivered one by one and in order on each link. They are encoded and decoded as in the
//! real hub.

use bitcoin::secp256k1::PublicKey;
use holdfast_hub::{Incoming, Outgoing};
use lightning::ln::msgs::{ChannelMessageHandler, MessageSendEvent};

#[derive(Clone, Debug)]
pub enum Message {
    Sent(Incoming),
    /// The sender disconnects.
    Disconnect,
}

/// The messages that the hub would send for an event, and their recipient.
pub fn messages(event: MessageSendEvent) -> Option<(PublicKey, Vec<Message>)> {
    let Outgoing::To { peer, messages, hang_up } = event.into() else { return None };
    let sent = messages.iter().map(|bytes| Message::Sent(Incoming::decode(bytes).expect("a valid message")));
    Some((peer, sent.chain(hang_up.then_some(Message::Disconnect)).collect()))
}

pub fn deliver(to: &dyn ChannelMessageHandler, from: PublicKey, message: Message) {
    if let Message::Sent(Incoming::Channel(message)) = message {
        message.deliver(from, to);
    }
}
