//! The certificate that clients check. Unlike the ports between Holdfast's programs, this one asks for no certificate, and
//! also speaks TLS 1.2: BTCPay Server needs that when it pins a certificate.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use holdfast_input::file;
use holdfast_ops::exit::Exit;
use holdfast_proto::tls::{self, read_private};
use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio_rustls::TlsAcceptor;

use crate::config::ApiConfig;

pub struct Certificate {
    files: [PathBuf; 2],
    current: Mutex<(Stamps, Loaded)>,
}

#[derive(Clone)]
struct Loaded {
    config: Arc<ServerConfig>,
    own: Option<Arc<CertificateDer<'static>>>,
    expires: Option<SystemTime>,
}

/// Changes if a file is written or replaced.
type Stamps = [Option<(u64, i64, i64)>; 2];

impl Certificate {
    /// The error has the exit code of a gateway that cannot start.
    pub fn load(config: &ApiConfig) -> Result<Self, (Exit, String)> {
        let files = [config.certificate.clone(), config.key.clone()];
        Ok(Self { current: Mutex::new((stamps(&files), read(&files)?)), files })
    }

    pub fn acceptor(&self) -> TlsAcceptor {
        self.current().config.into()
    }

    /// When the gateway's first certificate expires: this one, or the one that it shows to the replicas.
    pub fn first_expiry(&self, own: &tls::Credentials) -> SystemTime {
        self.current().expires.into_iter().fold(own.expires(), SystemTime::min)
    }

    /// The certificate that clients get now, without those of its authorities.
    pub fn own(&self) -> Option<CertificateDer<'static>> {
        self.current().own.as_deref().cloned()
    }

    /// With the newest files that are valid.
    fn current(&self) -> Loaded {
        let mut current = self.current.lock();
        let now = stamps(&self.files);
        if std::mem::replace(&mut current.0, now) != now {
            match read(&self.files) {
                Ok(config) => current.1 = config,
                Err((_, error)) => tracing::warn!(error, "the new certificate cannot be used: keeping the old one"),
            }
        }
        current.1.clone()
    }
}

/// The gateway's own certificate comes first.
pub fn chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let wrong = |why: String| format!("api.certificate: {}: {why}", file.display());
    let pem = file::pem(file).map_err(|error| wrong(format!("{error}: `holdfast-gateway init` creates it")))?;
    let chain =
        CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| wrong("must contain certificates in PEM".into()))
}

fn read([certificate, key]: &[PathBuf; 2]) -> Result<Loaded, (Exit, String)> {
    let chain = chain(certificate).map_err(|why| (Exit::Config, why))?;
    let own = chain.first().cloned().map(Arc::new);
    let expires = chain.first().and_then(tls::expires);
    let pem = read_private(key).map_err(|error| (error.service_exit(), format!("api.key: {error}")))?;
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| (Exit::Config, format!("api.key: {} must contain a key in PEM", key.display())))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| {
            // A renewal may have replaced only one of the two files so far.
            let exit =
                if matches!(error, rustls::Error::InconsistentKeys(_)) { Exit::Unavailable } else { Exit::Config };
            (exit, format!("api.certificate and api.key do not work together: {error}"))
        })?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Loaded { config: Arc::new(config), own, expires })
}

fn stamps(files: &[PathBuf; 2]) -> Stamps {
    files.each_ref().map(|file| fs::metadata(file).ok().map(|meta| (meta.ino(), meta.ctime(), meta.ctime_nsec())))
}
