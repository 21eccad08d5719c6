//! Other nodes: which ones may open channels with us, and how we find each other again after a takeover, also through
//! Tor.

mod channel_policy;
mod connections;
mod limits;
mod onion_messages;
mod tor;
