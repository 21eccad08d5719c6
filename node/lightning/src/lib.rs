//! Everything that touches LDK, in groups. Each group uses only those below it:
//!
//! - [`start`]: loads a node from the database and brings it up to date.
//! - [`run`]: the running node, its background loops, and the dispatch of LDK's events.
//! - [`settled`]: moves the wallet's old transactions out of memory. Any group that needs one gets it back from there.
//! - [`ledger`]: books every movement of money, and checks the books.
//! - [`onchain`]: the on-chain wallet.
//! - [`channels`]: opening, accepting, closing and recovering channels.
//! - [`payments`]: making, receiving and forwarding payments.
//! - [`peers`]: dialing peers, and the gate that every message about a channel passes through.
//! - [`gossip`]: the network graph, and finding routes in it.
//! - [`gateways`]: the records that gateways share, such as budgets.
//! - [`calls`]: code shared by all operator calls, such as idempotency keys.
//! - [`precautions`]: keeps money away from a new node that could lose it.
//! - [`restore`]: holds the node back if its database is an old copy.
//! - [`quarantine`]: sets aside what has crashed the last leaders.
//! - [`commit`]: makes state durable before anything that depends on it leaves the replica.

pub mod channels;
pub mod ldk;
pub mod ledger;
pub mod payments;
pub mod peers;
pub mod precautions;
pub mod settled;
pub mod sweeps;
