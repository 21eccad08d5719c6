//! Thefts against a running signer, over the network. Whoever holds a replica's certificate can ask for anything, and all
//! peers may help. Each test is named after what the thief tries, and shows the honest request beside it.
//!
//! - [`script`]: the language; [`chain`]: blocks;
//! - [`balances`]: he gives our balance to a peer; [`payments`]: he pays with what did not come in;
//! - [`states`]: he repeats, replaces and revokes; [`closes`]: he closes channels;
//! - [`drains`]: he takes little, and often; [`signers`]: he asks two signers at once;
//! - [`orders`]: he uses operators' orders; [`wallet`]: he pays from the wallet;
//! - [`passes`]: he uses an operator's pass for more than the request that was refused.

mod balances;
mod chain;
mod closes;
mod drains;
mod orders;
mod passes;
mod payments;
mod script;
#[allow(dead_code, reason = "shared with the tests of the guard, which use more of it")]
#[path = "../guard/shared.rs"]
mod shared;
mod signers;
mod states;
mod wallet;
