//! The standard gRPC services: health checks (`grpc.health.v1`) and reflection.

use std::{sync::Arc, time::Duration};

use holdfast_ops::tick;
use holdfast_proto::node::FILE_DESCRIPTOR_SET;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};
use tonic_reflection::server::{v1, v1alpha};

use crate::Backend;

/// The health service that only the leader reports as serving.
const LEADER: &str = "leader";
/// The replica as a whole. Its status is that of `/readyz`.
const REPLICA: &str = "";

/// How often an open stream looks at its status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Answers health checks. The streams end when `stopping` changes.
pub(super) fn health(backend: Arc<dyn Backend>, stopping: watch::Receiver<()>) -> HealthServer<impl Health> {
    HealthServer::new(Checks { backend, stopping })
}

/// Works a status out when a client asks for it, so that a replica without such clients does no work.
struct Checks {
    backend: Arc<dyn Backend>,
    stopping: watch::Receiver<()>,
}

#[tonic::async_trait]
impl Health for Checks {
    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let is_serving = test_of(&request.get_ref().service)?;
        Ok(Response::new(answer(is_serving(&*self.backend))))
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let is_serving = test_of(&request.get_ref().service)?;
        let backend = self.backend.clone();
        let mut stopping = self.stopping.clone();
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let report = async {
                let mut reported = None;
                loop {
                    let now = is_serving(&*backend);
                    if reported.replace(now) != Some(now) {
                        // Fails only if the client has gone, which ends this task.
                        let _ = sender.send(Ok(answer(now))).await;
                    }
                    tick::next(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = sender.closed() => {}
                // Ends as well when the sender is dropped.
                _ = stopping.changed() => {}
                never = report => never,
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// Tells whether one service is serving.
type Test = fn(&dyn Backend) -> bool;

fn test_of(service: &str) -> Result<Test, Status> {
    let test: Test = match service {
        LEADER => |backend| backend.leading().is_some(),
        REPLICA => |backend| backend.readiness().is_ok(),
        _ => return Err(Status::not_found(format!("no such service: ask for `{LEADER}`, or leave the name empty"))),
    };
    Ok(test)
}

fn answer(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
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
