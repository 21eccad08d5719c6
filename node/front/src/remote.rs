//! The link to a replica on another machine: gRPC over mutual TLS.

use std::{sync::Arc, time::SystemTime};

use holdfast_net::{HostPort, Instance};
use holdfast_ops::outage::Outage;
use holdfast_proto::{
    front::v1::{self, hub_client::HubClient},
    identity::Role,
    tls::{self, ConnectError, Credentials},
};
use holdfast_wire::link::{CALL_WINDOW, CONNECTION_WINDOW, Call, INSTANCE, Link, MAX_CALL_MESSAGE, Timeout, pump};
use parking_lot::Mutex;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming, transport::Channel};

pub struct Remote {
    replica: HostPort,
    credentials: Credentials,
    instance: Option<Instance>,
    timeout: Timeout,
    client: Mutex<Option<HubClient<Channel>>>,
    outage: Arc<Outage>,
}

impl Remote {
    /// Does not connect yet.
    pub fn new(replica: HostPort, credentials: Credentials, timeout: Timeout) -> Self {
        Self { replica, credentials, instance: None, timeout, client: Mutex::default(), outage: Arc::default() }
    }

    /// Tells the leader which of the fronts with this certificate calls.
    pub fn of_instance(self, instance: Option<Instance>) -> Self {
        Self { instance, ..self }
    }

    /// A second link to the same address, with a connection of its own.
    pub(crate) fn another(&self) -> Self {
        let new = Self::new(self.replica.clone(), self.credentials.clone(), self.timeout);
        Self { instance: self.instance.clone(), outage: self.outage.clone(), ..new }
    }

    fn connect(&self) -> HubClient<Channel> {
        let channel = tls::connect_lazy_with(self.replica.as_str(), &self.credentials, Role::Replica, |http2| {
            (http2.http2_keep_alive_interval(self.timeout.ping_after()))
                .keep_alive_timeout(self.timeout.answer_within())
                .initial_stream_window_size(CALL_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
        });
        HubClient::new(channel).max_decoding_message_size(MAX_CALL_MESSAGE)
    }

    /// A standby keeps a call that `may_wait` until it leads, so we cancel it when it is dropped. Any other call must still
    /// deliver what was sent before that.
    fn call<Q, A, F>(
        &self,
        may_wait: bool,
        open: impl FnOnce(HubClient<Channel>, Request<ReceiverStream<Q>>) -> F,
    ) -> Call<Q, A>
    where
        A: Send + 'static,
        F: Future<Output = Result<Response<Streaming<A>>, Status>> + Send + 'static,
    {
        let (ours, Call { sender, receiver }) = Call::pair();
        let client = self.client.lock().get_or_insert_with(|| self.connect()).clone();
        let mut request = Request::new(receiver.into());
        if let Some(instance) = self.instance.as_ref().and_then(|instance| instance.as_str().parse().ok()) {
            request.metadata_mut().insert(INSTANCE, instance);
        }
        let opening = Box::pin(open(client, request));
        let (replica, outage) = (self.replica.clone(), self.outage.clone());
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = opening => opened,
                () = sender.closed(), if may_wait => return,
            };
            match opened {
                Ok(response) => {
                    outage.over();
                    pump(response.into_inner(), sender, |_, _| ()).await;
                }
                Err(status) if outage.failed() => {
                    let why = match status.code() {
                        Code::Unimplemented => "this port is not for fronts: use the port in [fronts] listen".into(),
                        _ => ConnectError::in_chain(&status).map_or(status.message().into(), |e| e.why.to_string()),
                    };
                    match status.code() {
                        Code::PermissionDenied => tracing::warn!(%replica, why, "the leader refuses this front"),
                        _ => tracing::warn!(%replica, why, "cannot reach a replica; trying again"),
                    }
                }
                Err(_) => {}
            }
        });
        ours
    }
}

impl Link for Remote {
    fn follow(&self) -> Call<v1::FollowRequest, v1::FollowResponse> {
        // Use a new connection, so that this call does not wait behind those that are still failing on the old one.
        *self.client.lock() = None;
        self.call(true, |mut hub, requests| async move { hub.follow(requests).await })
    }

    fn certificate_expires(&self) -> Option<SystemTime> {
        Some(self.credentials.expires())
    }

    fn relay(&self) -> Call<v1::RelayRequest, v1::RelayResponse> {
        self.call(false, |mut hub, requests| async move { hub.relay(requests).await })
    }

    fn gossip(&self) -> Call<v1::Messages, v1::GossipResponse> {
        self.call(false, |mut hub, requests| async move { hub.gossip(requests).await })
    }
}
