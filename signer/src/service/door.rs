//! Rejects unauthorised callers before reading the body, and limits the others, so that nobody can fill the memory with
//! requests. Each identity has limits for the size of a request and for the number of calls in progress, over all its
//! connections.

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Poll},
};

use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    signers::LARGEST_REQUEST,
    tls::PeerIdentity,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::NamedService,
};

use super::{method::Method, signer::SignerCore, table::METHODS};

/// The most calls of one identity at once. More than a connection has streams, so that a replica can open a second one.
const CALLS: usize = 300;
/// How many of them may be large.
const LARGE_CALLS: usize = 4;

/// How large a request may be, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    /// For operators.
    Small,
    /// Enough for a commitment with the most HTLCs, and for any transaction that nodes relay.
    Medium,
    /// Enough for a PSBT with the transactions that it spends, or for several blocks.
    Large,
}

impl Size {
    pub(super) const fn bytes(self) -> usize {
        match self {
            Self::Small => 64 << 10,
            Self::Medium => 1 << 20,
            Self::Large => LARGEST_REQUEST,
        }
    }

    fn of(caller: &Identity, method: &Method) -> Self {
        match caller.role {
            Role::Replica if method.large => Self::Large,
            Role::Replica => Self::Medium,
            _ => Self::Small,
        }
    }
}

/// The calls in progress, by identity. There are few identities, because each needs a certificate.
#[derive(Clone, Default)]
pub(super) struct Places(Arc<Mutex<HashMap<Identity, [Arc<Semaphore>; 2]>>>);

impl Places {
    /// Hold the permits until the call is answered or given up.
    fn take(&self, caller: &Identity, size: Size) -> Result<Vec<OwnedSemaphorePermit>, Error> {
        let of_caller = {
            let mut all = self.0.lock();
            all.entry(caller.clone())
                .or_insert_with(|| [CALLS, LARGE_CALLS].map(|places| Arc::new(Semaphore::new(places))))
                .clone()
        };
        let needed = if size == Size::Large { 2 } else { 1 };
        let taken = of_caller.into_iter().take(needed).map(Semaphore::try_acquire_owned).collect::<Result<_, _>>();
        taken.map_err(|_| Error::unavailable(format!("{caller} has too many calls in progress")))
    }
}

#[derive(Clone)]
pub(super) struct Door<S> {
    pub(super) core: Arc<SignerCore>,
    pub(super) places: Places,
    /// The same service with three limits for the size of a request.
    pub(super) small: S,
    pub(super) medium: S,
    pub(super) large: S,
}

impl<S> Door<S> {
    /// Returns an error if the caller may not make the call. The service itself rejects unknown methods.
    fn refusal<B>(&self, request: &http::Request<B>) -> Option<Status> {
        let (method, PeerIdentity(caller)) = (called(request)?, request.extensions().get()?);
        self.core.authorise(caller, method).err().map(Status::from)
    }
}

/// The call that the path names, as in `/holdfast.signer.v1.Signer/SignWalletPsbt`.
fn called<B>(request: &http::Request<B>) -> Option<&'static Method> {
    let name = request.uri().path().rsplit('/').next()?;
    let is = |method: &&&Method| {
        method.name.bytes().filter(|letter| *letter != b'-').eq(name.bytes().map(|letter| letter.to_ascii_lowercase()))
    };
    METHODS.iter().find(is).copied()
}

impl<S> Service<http::Request<Body>> for Door<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<Self::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        // Generated services are always ready.
        self.small.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if let Some(status) = self.refusal(&request) {
            return Box::pin(async move { Ok(status.into_http()) });
        }
        let (Some(method), Some(PeerIdentity(caller))) = (called(&request), request.extensions().get()) else {
            // The service rejects it.
            return Box::pin(self.small.call(request));
        };
        let size = Size::of(caller, method);
        let places = match self.places.take(caller, size) {
            Ok(places) => places,
            Err(error) => return Box::pin(async move { Ok(Status::from(error).into_http()) }),
        };
        let answer = match size {
            Size::Small => self.small.call(request),
            Size::Medium => self.medium.call(request),
            Size::Large => self.large.call(request),
        };
        Box::pin(async move {
            let _places = places;
            answer.await
        })
    }
}

impl<S: NamedService> NamedService for Door<S> {
    const NAME: &'static str = S::NAME;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(role: Role, name: &str) -> Identity {
        Identity { domain: "test".into(), role, name: name.into() }
    }

    #[test]
    fn each_identity_has_its_own_places_and_gets_them_back() {
        let places = Places::default();
        let (one, other) = (identity(Role::Operator, "one"), identity(Role::Operator, "other"));
        let mut held: Vec<_> = (0..CALLS).map(|_| places.take(&one, Size::Small).unwrap()).collect();
        assert!(matches!(places.take(&one, Size::Small), Err(Error::Unavailable { .. })));
        places.take(&other, Size::Small).unwrap();
        held.pop();
        places.take(&one, Size::Small).unwrap();

        let replica = identity(Role::Replica, "one");
        let held: Vec<_> = (0..LARGE_CALLS).map(|_| places.take(&replica, Size::Large).unwrap()).collect();
        assert!(matches!(places.take(&replica, Size::Large), Err(Error::Unavailable { .. })));
        places.take(&replica, Size::Medium).unwrap();
        drop(held);
        places.take(&replica, Size::Large).unwrap();
    }

    /// Every method of the contract is found by its path.
    #[test]
    fn methods_are_found_by_their_paths() {
        let contract = include_str!("../../../proto/proto/holdfast/signer/v1/signer.proto");
        let names = contract.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let call = |name: &str| {
            let request = http::Request::builder().uri(format!("/holdfast.signer.v1.Signer/{name}")).body(()).unwrap();
            called(&request).map(|method| method.name)
        };
        let found: Vec<_> = names.map(|name| call(name).unwrap_or_else(|| panic!("{name} is not found"))).collect();
        assert_eq!(found.iter().collect::<std::collections::BTreeSet<_>>().len(), METHODS.len());
        assert_eq!(call("SignEverything"), None);
    }

    #[test]
    fn only_calls_that_need_it_may_be_large() {
        for method in METHODS {
            let replicas = match method.name {
                "sign-wallet-psbt" | "connect-blocks" => Size::Large,
                _ => Size::Medium,
            };
            for role in Role::ALL {
                let expected = if role == Role::Replica { replicas } else { Size::Small };
                assert_eq!(Size::of(&identity(role, "one"), method), expected, "{} {role}", method.name);
            }
        }
    }
}
