//! Mutual TLS 1.3 between Holdfast's programs. Both sides present a certificate of the same authority. The SPIFFE
//! identity in the certificate identifies them, not a host name.
//!
//! A host name says where a process runs, which changes. A role says what it is, which does not. So a client says which
//! role it expects, and a server learns the caller from [`peer_identity`].
//!
//! - [`credentials`]: our own certificate; [`files`]: notices when it is renewed; [`loaded`]: ready for rustls;
//! - [`connect()`]: the client's side; [`serve`]: the server's; [`verify`]: the other side's certificate;
//! - [`revoked`]: the certificates that are no longer valid; [`coalesce`]: one packet for a request;
//! - [`uncertified`]: a server for whose key something else vouches; [`checked`]: the chains of recent orders.

mod checked;
mod coalesce;
mod connect;
mod credentials;
mod error;
mod files;
mod loaded;
mod revoked;
mod serve;
#[cfg(test)]
mod tests;
mod uncertified;
mod verify;

pub use self::{
    connect::{ConnectError, ConnectFailure, connect, connect_lazy, connect_lazy_with, reach},
    credentials::Credentials,
    error::{IdentityProblem, TlsError, read_private},
    serve::{PeerIdentity, TlsIncoming, incoming, peer_identity, server},
    uncertified::{reach_uncertified, serve_uncertified},
    verify::expires,
};
pub(crate) use self::{
    revoked::Revoked,
    verify::{hosts_of, identity_of, parse, uri_of},
};
