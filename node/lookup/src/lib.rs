//! Asks the payee's servers how to pay a name or an LNURL.
//!
//! Only the command line and gateways do that. A replica must not connect wherever a customer tells it to, and an order must
//! be signed for the payee's own answer, not for one that a replica has passed on.
//!
//! For `user@domain`, BIP 353 comes first. If its DNSSEC signatures are wrong, nothing is paid. If the name has no
//! signed record or the resolver fails, the domain's web server is asked, unless the name begins with `₿`. That needs
//! HTTPS, and its invoice must be for our amount and, if it has a description hash, for what the service has described.

mod dns;
mod lnurl;

use std::{net::SocketAddr, path::PathBuf};

use holdfast_net::Outbound;
use holdfast_orders::payee::{Lookup, Name, Payee};

use self::dns::NoRecord;

#[derive(Clone, Debug, Default)]
pub struct Lookups {
    /// A resolver that supports DNSSEC. Without one, the system's.
    pub dns_server: Option<SocketAddr>,
    /// The CAs that may vouch for web servers. Without a file, the system's.
    pub ca_file: Option<PathBuf>,
    pub outbound: Outbound,
}

/// The answer to a lookup.
#[derive(Debug)]
pub struct Found {
    pub payee: Payee,
    /// The name or the host that answered.
    pub name: String,
    /// For an invoice that an LNURL service has just made: the service's description. It makes another invoice each time.
    pub service: Option<String>,
}

#[derive(Debug)]
pub struct Failure {
    pub cause: Cause,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The payee is unknown, or its answer must not be used.
    Payee,
    /// The service needs an amount.
    NoAmount,
    /// The DNS has no record that can be verified.
    NoRecord,
    Resolver,
    /// The web server gave no answer.
    Service,
    CaFile,
}

impl Failure {
    fn new(cause: Cause, message: String) -> Self {
        Self { cause, message }
    }
}

impl Lookups {
    /// Finds an invoice or an offer. An LNURL service gets the `note`.
    pub async fn lightning(&self, lookup: &Lookup, amount_msat: Option<u64>, note: &str) -> Result<Found, Failure> {
        let name = match lookup {
            Lookup::Lnurl(url) => return lnurl::invoice(self, url, amount_msat, note).await,
            Lookup::Name(name) => name,
        };
        match dns::payee(self.dns_server, name).await {
            Ok(payee) => Ok(Found { payee, name: name.to_string(), service: None }),
            // The web server's certificate proves the same domain.
            Err(NoRecord::Absent(_) | NoRecord::Unanswered(_)) if !name.is_dns_only => {
                let found = lnurl::invoice(self, &name.lnurl(), amount_msat, note).await?;
                Ok(Found { name: name.to_string(), ..found })
            }
            Err(why) => Err(why.failure(name)),
        }
    }

    /// Finds the ways to pay a name in the DNS, which may include an on-chain address.
    pub async fn in_dns(&self, name: &Name) -> Result<Payee, Failure> {
        dns::payee(self.dns_server, name).await.map_err(|why| why.failure(name))
    }
}
