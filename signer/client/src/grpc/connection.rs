//! The connection to one signer, which follows the signer's name to another machine.
//!
//! A name is resolved only for a new connection. A signer that has been replaced may keep running and refuse every call, so
//! its connection never breaks. The client therefore connects anew for as long as a signer cannot decide its calls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    identity::Role,
    tls::{self, Credentials},
};
use parking_lot::{Mutex, MutexGuard};
use tonic::transport::Channel;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two renewals, which each cost the signer a handshake.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Connection {
    endpoint: String,
    credentials: Credentials,
    channel: Mutex<Channel>,
    is_renewing: AtomicBool,
}

impl Connection {
    /// Connects at the first call. Must be called inside a runtime.
    pub(super) fn new(endpoint: &str, credentials: &Credentials) -> Arc<Self> {
        Arc::new(Self {
            endpoint: endpoint.to_owned(),
            credentials: credentials.clone(),
            channel: Mutex::new(tls::connect_lazy(endpoint, credentials, Role::Signer)),
            is_renewing: AtomicBool::new(false),
        })
    }

    pub(super) fn channel(&self) -> Channel {
        self.lock().clone()
    }

    /// Connects anew in the background. The old connection finishes its calls, and stays in use if no new one can be made,
    /// for example because a certificate has expired.
    pub(super) fn renew(self: &Arc<Self>) {
        if self.is_renewing.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            if let Ok(channel) = tls::connect(&this.endpoint, &this.credentials, Role::Signer, CONNECT_TIMEOUT).await {
                *this.lock() = channel;
            }
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            this.is_renewing.store(false, Ordering::Relaxed);
        });
    }

    fn lock(&self) -> MutexGuard<'_, Channel> {
        self.channel.lock()
    }
}
