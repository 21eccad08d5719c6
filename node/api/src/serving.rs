//! The standard gRPC services: health checks (`grpc.health.v1`) and reflection.

use std::{sync::Arc, time::Duration};

use holdfast_ops::tick;
use holdfast_proto::node::FILE_DESCRIPTOR_SET;
use tokio::sync::watch;
use tonic_health::{ServingStatus, server::HealthReporter};
use tonic_reflection::server::{v1, v1alpha};

use crate::Backend;

/// The health service that only the leader reports as serving.
const LEADER: &str = "leader";
/// The replica as a whole. Its status is that of `/readyz`.
const REPLICA: &str = "";

const LOOK: Duration = Duration::from_millis(100);

/// Keeps the statuses current until `stopping` changes, and then ends all streams that watch them.
pub(super) async fn report(backend: Arc<dyn Backend>, mut reporter: HealthReporter, mut stopping: watch::Receiver<()>) {
    let mut reported = None;
    loop {
        let is = (backend.leading().is_some(), backend.readiness().is_ok());
        // Reports only changes, because each report wakes all watchers.
        if reported != Some(is) {
            reporter.set_service_status(LEADER, status(is.0)).await;
            reporter.set_service_status(REPLICA, status(is.1)).await;
            reported = Some(is);
        }
        tokio::select! {
            // Ends as well when the sender is dropped.
            _ = stopping.changed() => break,
            () = tick::next(LOOK) => {}
        }
    }
    reporter.clear_service_status(LEADER).await;
    reporter.clear_service_status(REPLICA).await;
}

fn status(serving: bool) -> ServingStatus {
    if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

/// Lets clients such as grpcurl work without the `.proto` files. Python's client knows only the older protocol.
pub(super) fn reflection() -> (
    v1::ServerReflectionServer<impl v1::ServerReflection>,
    v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection>,
) {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    (builder().build_v1().ok())
        .zip(builder().build_v1alpha().ok())
        // Cannot fail: both are compiled in, and every test that serves the API parses them.
        .expect("the compiled descriptors are valid")
}
