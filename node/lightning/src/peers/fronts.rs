//! The operators' calls for fronts, and the record of those that are cut off.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

use holdfast_hub::{FrontInfo, FrontState, Hub};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    node::{count, v1},
};

use crate::{calls::Calls, commit::kv::BufferedKv};

/// The name of a replica's own front. No certificate can have it, so nobody can cut it off.
pub const BUILT_IN: &str = "(built-in)";

/// Has an empty record for each front that is cut off.
const NAMESPACE: &str = "cut_fronts";

pub struct Fronts {
    calls: Arc<Calls>,
    kv: Arc<BufferedKv>,
    hub: Arc<Hub>,
    /// The fronts whose certificate an operator has revoked at the signers.
    revoked: Mutex<BTreeSet<String>>,
}

impl Fronts {
    pub(crate) fn load(calls: Arc<Calls>, kv: Arc<BufferedKv>, hub: Arc<Hub>, revoked: &[String]) -> Self {
        let fronts = Self { calls, kv, hub, revoked: Mutex::default() };
        fronts.set_revoked(revoked);
        fronts
    }

    pub fn list(&self) -> Vec<v1::Front> {
        let message = |FrontInfo { name, state, peers }| {
            let state = match state {
                FrontState::Connected => v1::FrontState::Connected,
                FrontState::Draining => v1::FrontState::Draining,
                FrontState::Cut => v1::FrontState::Cut,
            };
            v1::Front { name, state: state.into(), peer_count: count(peers) }
        };
        self.hub.fronts().into_iter().map(message).collect()
    }

    /// Takes effect at once, even while the commit waits for Postgres or the signer.
    pub async fn cut(&self, v1::CutFrontRequest { name }: v1::CutFrontRequest) -> Result<v1::CutFrontResponse, Error> {
        self.calls.must_run()?;
        Identity::new("any", Role::Front, &name).map_err(|why| Error::misuse("name", why.to_string()))?;
        let was_connected = self.hub.fronts().iter().any(|front| front.name == name && front.state != FrontState::Cut);
        self.change(|_| self.kv.put(NAMESPACE, &name, Vec::new()));
        tracing::warn!(front = name, "an operator has cut off a front");
        self.calls.committed().await?;
        Ok(v1::CutFrontResponse { was_connected })
    }

    pub async fn admit(&self, request: v1::AdmitFrontRequest) -> Result<v1::AdmitFrontResponse, Error> {
        self.calls.must_run()?;
        let name = &request.name;
        let was_cut = self.change(|revoked| {
            if revoked.contains(name) {
                let why = format!("the certificate of front {name} was revoked: see `holdfast-signer revoke --help`");
                return Err(Error::misuse("name", why));
            }
            let was_cut = self.kv.get(NAMESPACE, name).is_some();
            self.kv.delete(NAMESPACE, name);
            Ok(was_cut)
        })?;
        self.calls.committed().await?;
        Ok(v1::AdmitFrontResponse { was_cut })
    }

    /// Cuts off the fronts among these identities as well.
    pub fn set_revoked<'a>(&self, identities: impl IntoIterator<Item = &'a String>) {
        let identities = identities.into_iter().filter_map(|identity| identity.parse::<Identity>().ok());
        let fronts = identities.filter(|identity| identity.role == Role::Front).map(|front| front.name);
        self.change(|revoked| *revoked = fronts.collect());
    }

    /// Makes a change, and tells the hub the result. The lock keeps an older result from overtaking a newer one.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeSet<String>) -> T) -> T {
        let mut revoked = self.revoked.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut revoked);
        self.hub.cut(revoked.iter().cloned().chain(self.kv.names(NAMESPACE)).collect());
        result
    }
}
