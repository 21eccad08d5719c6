//! Holdfast's own programs, and the operator who calls them. Uses `system` and `neighbours`.

pub mod front;
pub mod operator;
pub mod replica;
pub mod signer;
