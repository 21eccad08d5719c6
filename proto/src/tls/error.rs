//! Errors about certificates and their keys.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use holdfast_input::{
    file::{is_exposed, pem_from},
    secret::hidden,
};
use holdfast_ops::exit::Exit;
use zeroize::Zeroizing;

use crate::identity::{IdentityError, Role};

/// Each error names the file to look at.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {}: {source}", hidden(&file.to_string_lossy()))]
    Read { file: PathBuf, source: std::io::Error },
    #[error("{} may be read by others (mode {mode:03o}): chmod 600 {}", file.display(), file.display())]
    Exposed { file: PathBuf, mode: u32 },
    #[error("{} holds no {wants} in PEM", file.display())]
    Pem { file: PathBuf, wants: &'static str },
    #[error("{}: {problem}", file.display())]
    Identity { file: PathBuf, problem: IdentityProblem },
    #[error("{} expired on {since}: issue a new one", file.display())]
    Expired { file: PathBuf, since: String },
    #[error("{} is not valid before {from}: is this machine's clock right?", file.display())]
    NotYetValid { file: PathBuf, from: String },
    #[error("{} was not issued by the CA in {}", file.display(), ca.display())]
    OtherAuthority { file: PathBuf, ca: PathBuf },
    #[error("{} is not the key of {}", key.display(), certificate.display())]
    KeyMismatch { key: PathBuf, certificate: PathBuf },
    #[error("{} cannot be used: {why}", file.display())]
    Unusable { file: PathBuf, why: String },
}

impl TlsError {
    /// The exit code of a service that cannot start because of this. It is final only if waiting cannot help.
    pub fn service_exit(&self) -> Exit {
        match self {
            // The clock may not be set yet, or a renewal may have replaced only one of the two files so far.
            Self::Expired { .. } | Self::NotYetValid { .. } | Self::KeyMismatch { .. } => Exit::Unavailable,
            Self::Read { file, source } => match source.kind() {
                ErrorKind::NotFound
                | ErrorKind::PermissionDenied
                | ErrorKind::InvalidData
                | ErrorKind::InvalidInput
                | ErrorKind::InvalidFilename
                | ErrorKind::IsADirectory
                | ErrorKind::NotADirectory => Exit::Config.unless_awaiting(file),
                _ => Exit::Unavailable,
            },
            Self::Exposed { .. }
            | Self::Pem { .. }
            | Self::Identity { .. }
            | Self::OtherAuthority { .. }
            | Self::Unusable { .. } => Exit::Config,
        }
    }
}

/// Why a certificate has no identity, or the wrong one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityProblem {
    #[error("the certificate cannot be read: {0}")]
    Unreadable(String),
    #[error("the certificate has no identity: it needs a URI subject alternative name")]
    None,
    #[error("the certificate has {0} URI subject alternative names, must have one")]
    Several(usize),
    #[error("the certificate's identity {0}")]
    Malformed(IdentityError),
    #[error("the certificate belongs to {is}, outside our trust domain {ours}")]
    Domain { is: String, ours: String },
    #[error("the certificate belongs to {is}, not to a {expected}")]
    Role { is: String, expected: Role },
}

/// Reads a secret file. Refuses one that others may access.
pub fn read_private(file: &Path) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    let read = |source| TlsError::Read { file: file.to_owned(), source };
    let handle = fs::File::open(file).map_err(read)?;
    let metadata = handle.metadata().map_err(read)?;
    let mode = metadata.permissions().mode() & 0o777;
    if is_exposed(&metadata) {
        return Err(TlsError::Exposed { file: file.to_owned(), mode });
    }
    pem_from(handle).map_err(read)
}

pub(super) fn read(file: &Path) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    holdfast_input::file::pem(file).map_err(|source| TlsError::Read { file: file.to_owned(), source })
}
