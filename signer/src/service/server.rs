//! The signer on the network: gRPC over mutual TLS.

use std::{future::Future, sync::Arc, time::Duration};

use holdfast_proto::{
    signer::v1::signer_server::SignerServer,
    tls::{self, Credentials},
};
use tokio::net::TcpListener;

use super::{
    door::{Door, Places, Size},
    growth::keep_measuring,
    guard_servers,
    self_test::{Pace, keep_rehearsing, keep_testing},
    signer::SignerCore,
    threads::Threads,
};

/// Calls on one connection: many more than may wait for the token, so that channels still move when it hangs.
const STREAMS: u32 = 200;

/// How long a connection lasts before the client has to connect again, and so to present a certificate that is still
/// valid. Calls in progress are answered. (Without tonic's grace period, because tonic 0.14 would then skip the
/// graceful shutdown.)
const CONNECTION_AGE: Duration = Duration::from_secs(3600);

/// Serves `core` on `listener` until `shutdown`, then finishes the calls in progress.
pub async fn serve(
    core: Arc<SignerCore>,
    listener: TcpListener,
    credentials: Credentials,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), tonic::transport::Error> {
    serve_with(core, listener, credentials, CONNECTION_AGE, shutdown).await
}

pub(super) async fn serve_with(
    core: Arc<SignerCore>,
    listener: TcpListener,
    credentials: Credentials,
    connection_age: Duration,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), tonic::transport::Error> {
    let tests = tokio::spawn(keep_testing(Arc::clone(&core), Pace::default()));
    let rehearsals = tokio::spawn(keep_rehearsing(Arc::clone(&core)));
    let probes = tokio::spawn(guard_servers::keep_probing(Arc::clone(&core)));
    let measurements = tokio::spawn(keep_measuring(Arc::clone(&core)));
    let threads = Arc::new(Threads::new(Arc::clone(&core)));
    let sized = |size: Size| SignerServer::from_arc(Arc::clone(&threads)).max_decoding_message_size(size.bytes());
    let [small, medium, large] = [Size::Small, Size::Medium, Size::Large].map(sized);
    let served = tls::server()
        .max_connection_age(connection_age)
        .max_concurrent_streams(STREAMS)
        .add_service(Door { core, places: Places::default(), small, medium, large })
        .serve_with_incoming_shutdown(tls::incoming(listener, credentials), shutdown)
        .await;
    tests.abort();
    rehearsals.abort();
    probes.abort();
    measurements.abort();
    served
}
