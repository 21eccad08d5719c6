//! Stands before a real bitcoind, and gives the answers that a real one would not give.

use std::ops::Deref;

pub use holdfast_fake_bitcoind::Answer;
use holdfast_fake_bitcoind::FakeBitcoind;
use holdfast_local::Bitcoind;
use tokio_rustls::TlsAcceptor;

pub struct Proxy(FakeBitcoind);

impl Proxy {
    pub async fn start(bitcoind: &Bitcoind, tls: Option<TlsAcceptor>) -> Self {
        Self(FakeBitcoind::proxy(bitcoind.url(), tls).await.unwrap())
    }

    /// The table of a replica that reaches `bitcoind` through the proxy.
    pub fn table(&self, bitcoind: &Bitcoind) -> String {
        bitcoind.table().replace(&bitcoind.url(), &format!("http://{}", self.address))
    }
}

impl Deref for Proxy {
    type Target = FakeBitcoind;

    fn deref(&self) -> &FakeBitcoind {
        &self.0
    }
}
