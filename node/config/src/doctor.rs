//! `[doctor]`.

use std::{collections::BTreeMap, num::NonZeroU32};

use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DoctorConfig {
    /// The reason for each risk that the operator accepts, by the name of its check.
    pub acknowledged: BTreeMap<String, String>,
    /// How large the node's database may get. SQL cannot see the free space on a server's disk.
    pub database_space_gb: Option<NonZeroU32>,
}
