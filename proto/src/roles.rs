//! The roles of operators and of tokens, and the role that each call of `holdfast.node.v1.Node` requires.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Each role includes the rights of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OperatorRole {
    /// No rights: disables a certificate.
    None,
    /// Reads everything.
    Read,
    /// Receives money, and sets labels.
    Invoice,
    /// Spends money.
    Spend,
    /// Manages channels, peers and leadership.
    Admin,
}

impl OperatorRole {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Read => "read",
            Self::Invoice => "invoice",
            Self::Spend => "spend",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for OperatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A call's name with a static lifetime, and the role that it requires.
pub fn required(method: &str) -> Option<(&'static str, OperatorRole)> {
    CALLS.iter().find(|(name, _)| *name == method).copied()
}

/// Every call of the service, with its option `role` in node.proto. The build fails if a call has none.
pub const CALLS: &[(&str, OperatorRole)] = include!(concat!(env!("OUT_DIR"), "/roles.rs"));
