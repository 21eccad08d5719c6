//! The operators' calls for fronts, and the record of those that are cut off.

use std::sync::Arc;

use holdfast_commit::kv::BufferedKv;
use holdfast_hub::{FrontInfo, FrontState, Hub};
use holdfast_net::Instance;
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    node::{count, v1},
};
use holdfast_requests::calls::Calls;
use parking_lot::Mutex;

/// The name of a replica's own front. No certificate can have it, so nobody can cut it off.
pub const BUILT_IN: &str = "(built-in)";

/// Has an empty record for each front that is cut off.
const NAMESPACE: &str = "cut_fronts";

pub struct FrontControl {
    calls: Arc<Calls>,
    kv: Arc<BufferedKv>,
    hub: Arc<Hub>,
    /// Keeps an older list from reaching the hub after a newer one.
    telling: Mutex<()>,
}

impl FrontControl {
    pub fn load(calls: Arc<Calls>, kv: Arc<BufferedKv>, hub: Arc<Hub>) -> Self {
        let fronts = Self { calls, kv, hub, telling: Mutex::default() };
        fronts.tell_hub();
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
        let certificate = Instance::certificate(&name);
        if certificate != name {
            let why =
                format!("a front can choose another instance: cut off all that share its certificate, `{certificate}`");
            return Err(Error::misuse("name", why));
        }
        Identity::new("any", Role::Front, &name).map_err(|why| Error::misuse("name", why.to_string()))?;
        let is_connected =
            |front: &FrontInfo| Instance::certificate(&front.name) == name && front.state != FrontState::Cut;
        let was_connected = self.hub.fronts().iter().any(is_connected);
        self.kv.put(NAMESPACE, &name, Vec::new());
        self.tell_hub();
        tracing::warn!(front = name, "an operator has cut off a front");
        self.calls.committed().await?;
        Ok(v1::CutFrontResponse { was_connected })
    }

    pub async fn admit(&self, request: v1::AdmitFrontRequest) -> Result<v1::AdmitFrontResponse, Error> {
        self.calls.must_run()?;
        let was_cut = self.kv.get(NAMESPACE, &request.name).is_some();
        self.kv.delete(NAMESPACE, &request.name);
        self.tell_hub();
        self.calls.committed().await?;
        Ok(v1::AdmitFrontResponse { was_cut })
    }

    fn tell_hub(&self) {
        let _telling = self.telling.lock();
        self.hub.cut(self.kv.names(NAMESPACE).into_iter().collect());
    }
}
