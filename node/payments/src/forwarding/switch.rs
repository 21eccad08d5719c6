//! The operators' switch that turns forwarding off.

use std::sync::Arc;

use holdfast_commit::kv::BufferedKv;
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::calls::Calls;

/// The record exists while forwarding is off.
const OFF: (&str, &str) = ("forwarding", "off");

pub(super) fn is_on(kv: &BufferedKv) -> bool {
    kv.get(OFF.0, OFF.1).is_none()
}

/// The operators' calls that read and set the switch.
pub struct ForwardingSwitch {
    pub(crate) calls: Arc<Calls>,
    pub(crate) kv: Arc<BufferedKv>,
}

impl ForwardingSwitch {
    pub fn forwarding(&self) -> v1::Forwarding {
        v1::Forwarding { enabled: is_on(&self.kv) }
    }

    pub async fn set_forwarding(&self, request: v1::SetForwardingRequest) -> Result<v1::Forwarding, Error> {
        self.calls.must_run()?;
        let enabled = request.enabled.ok_or_else(|| Error::misuse("enabled", "must be true or false"))?;
        match enabled {
            true => self.kv.delete(OFF.0, OFF.1),
            false => self.kv.put(OFF.0, OFF.1, Vec::new()),
        }
        tracing::info!(enabled, "an operator has switched forwarding");
        self.calls.committed().await?;
        Ok(v1::Forwarding { enabled })
    }
}
