//! Storage: writes the wallet's records, and reads them for a leader or a standby.

pub mod records;
pub mod remains;
pub mod warm;
