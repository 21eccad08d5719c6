//! The names of the files with the tokens for the health listeners. `holdfast init` writes them, and the programs read them.

/// The replicas' token.
pub const NODE_TOKEN: &str = "node-health.token";
/// The signers' token, which no replica may know.
pub const SIGNER_TOKEN: &str = "signer-health.token";
