//! The properties of a call that are known before its request is read.

use holdfast_proto::identity::Role;

/// One call of the contract.
#[derive(Debug)]
pub(super) struct Method {
    /// As metrics and the log show it: `sign-invoice`.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) log: Log,
    /// Its request may hold many transactions.
    pub(super) large: bool,
    /// An operator's pause stops it, and so does a guard that has lost records. The others recover our own funds, or
    /// commit the node to nothing. The wallet's call also pays for claims, so the rules stop it by its outputs.
    pub(super) stoppable: bool,
    /// An approver's signature authorises it, so the caller need not be among the configured `operators`.
    pub(super) signed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It only reads, so operators may make it too.
    Look,
    /// Only operators may make it.
    Operate,
    /// A replica that wants to lead makes it.
    Announce,
    /// Only the leader of the newest term may make it.
    Lead,
    /// Like `Lead`, and it needs the node key, which may be in a token that hangs.
    Token,
}

/// Whether the journal has an entry for each call that succeeds. Refusals always have one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Log {
    /// No entry, because it commits the node to nothing, and may come a hundred times a second.
    Quiet,
    /// An entry, because it moves money, ends a state or reveals a secret.
    Logged,
}

impl Method {
    pub(super) const fn new(name: &'static str, kind: Kind, log: Log) -> Self {
        Self { name, kind, log, large: false, stoppable: false, signed: false }
    }

    /// No call is open to fronts. With ECDH alone, a compromised front could speak to peers as the node.
    pub(super) const fn open_to(&self) -> &'static [Role] {
        match self.kind {
            Kind::Look => &[Role::Replica, Role::Operator],
            Kind::Operate => &[Role::Operator],
            Kind::Announce | Kind::Lead | Kind::Token => &[Role::Replica],
        }
    }
}

/// Turns `sign_invoice` into `sign-invoice`.
pub(super) const fn with_dashes<const N: usize>(name: &str) -> [u8; N] {
    let mut bytes = [0; N];
    let mut i = 0;
    while i < N {
        let byte = name.as_bytes()[i];
        bytes[i] = if byte == b'_' { b'-' } else { byte };
        i += 1;
    }
    bytes
}
