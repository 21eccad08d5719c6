//! Converts the contract's messages to the types of LDK and rust-bitcoin, and back.
//!
//! Messages may be hostile. Everything that would make LDK panic is an `Error::Misuse` with the path of the field: a
//! commitment number beyond 48 bits, values that exceed the channel's, an unknown channel type. The results are safe
//! for LDK's builders.

mod channel;
mod commitment;
mod creators;
mod onchain;
pub mod parse;

#[cfg(test)]
mod tests;

pub use channel::{
    ChannelRef, channel_type_to_ldk, channel_type_to_wire, is_made_after_losses, made_after_losses, outpoint_to_wire,
    parameters_to_ldk, parameters_to_wire, public_keys_to_ldk, public_keys_to_wire,
};
pub use commitment::{
    CommitmentFields, CommitmentNumber, MAX_FEERATE_SAT_PER_KW, MAX_HTLCS, htlc_to_ldk, htlc_to_wire, htlcs_to_ldk,
};
pub use creators::{attach_creators, attached_creators};
pub use onchain::{SpendableOutput, closing_to_ldk, spendable_to_wire, tx_out_to_wire};
