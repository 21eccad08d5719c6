//! The error of everything that stores or opens keys.

use crate::memory::MemoryError;

/// An error of a custody backend, a sealed seed or a secret file. The variant says whether to wait or to act.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CustodyError {
    /// The backend cannot be reached now, and may come back. A token without the configured key counts as unavailable,
    /// never as empty (P8).
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The backend does not match the record or the configuration: another key, other attributes, a changed file, a
    /// wrong PIN.
    #[error("{0}")]
    Wrong(String),
}

impl From<MemoryError> for CustodyError {
    fn from(error: MemoryError) -> Self {
        Self::Unavailable(error.to_string())
    }
}
