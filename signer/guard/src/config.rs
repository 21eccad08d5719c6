//! `[guard]` of the signer's configuration: where the record of signatures is.

use std::{fmt, path::PathBuf};

pub use holdfast_postgres::Copies;
use holdfast_postgres::{PgConfig, PgTable};
use holdfast_signer_harden::Allowed;
use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "GuardTable")]
#[expect(clippy::large_enum_variant, reason = "a process has one of these")]
pub enum GuardConfig {
    /// A folder in `data_dir`, for a single signer.
    #[default]
    Embedded,
    /// A database that several signers share.
    Postgres(PostgresGuard),
}

#[derive(Clone, Debug)]
pub struct PostgresGuard {
    pub servers: PgConfig,
    pub copies: Copies,
}

impl GuardConfig {
    /// Adds what a confined process needs to reach the store.
    pub fn allow(&self, allowed: &mut Allowed) {
        let Self::Postgres(guard) = self else { return };
        for server in guard.servers.servers.iter().filter(|server| !server.is_socket()) {
            if server.is_name() { allowed.connect(server.port) } else { allowed.connect_by_address(server.port) }
        }
        // They are read again for each connection.
        guard.servers.clone().paths_mut().for_each(|file| allowed.read_replaceable(file));
    }

    pub fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        match self {
            Self::Embedded => vec![],
            Self::Postgres(guard) => guard.servers.paths_mut().collect(),
        }
    }
}

impl fmt::Display for PostgresGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<_> = self.servers.servers.iter().map(ToString::to_string).collect();
        write!(f, "database {} on {}", self.servers.database, servers.join(", "))
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum BackendName {
    #[default]
    Embedded,
    Postgres,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GuardTable {
    #[serde(default)]
    backend: BackendName,
    postgres: Option<PgTable>,
}

impl TryFrom<GuardTable> for GuardConfig {
    type Error = String;

    fn try_from(table: GuardTable) -> Result<Self, String> {
        match (table.backend, table.postgres) {
            (BackendName::Embedded, None) => Ok(Self::Embedded),
            (BackendName::Embedded, Some(_)) => {
                Err("[guard.postgres] does nothing with backend \"embedded\": remove it, or set backend = \"postgres\""
                    .into())
            }
            (BackendName::Postgres, None) => Err("backend \"postgres\" needs the table [guard.postgres]".into()),
            (BackendName::Postgres, Some(table)) => {
                let mut servers = table.check("guard.postgres")?;
                Ok(Self::Postgres(PostgresGuard { copies: servers.copies.take().unwrap_or_default(), servers }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_signer_harden::ConfinementConfig;

    use super::*;

    fn postgres(more: &str) -> Result<GuardConfig, String> {
        let text = format!(
            "backend = \"postgres\"\n[postgres]\nhost = [\"db-1.example\", \"db-2.example\"]\nport = [5432, 6432]\n\
             database = \"guard\"\nuser = \"signer\"\nca_file = \"/etc/db/ca.pem\"\n{more}"
        );
        toml::from_str(&text).map_err(|error| error.to_string())
    }

    #[test]
    fn every_table_and_key_must_have_a_meaning() {
        assert!(matches!(toml::from_str("").unwrap(), GuardConfig::Embedded));
        let GuardConfig::Postgres(guard) = postgres("").unwrap() else { panic!("not postgres") };
        assert_eq!(guard.copies, Copies::Standby);
        assert_eq!(guard.to_string(), "database guard on db-1.example:5432, db-2.example:6432");
        assert!(postgres("copys = \"one\"").unwrap_err().contains("copys"));
        assert!(postgres("copies = \"two\"").unwrap_err().contains("two"));
        assert!(postgres("tls = \"disable\"").unwrap_err().contains("guard.postgres.tls"));
        let error = |text: &str| toml::from_str::<GuardConfig>(text).unwrap_err().to_string();
        assert!(error("backend = \"postgres\"").contains("needs the table"));
        let idle = "[postgres]\nhost = \"/run\"\ndatabase = \"guard\"\nuser = \"signer\"\ntls = \"disable\"";
        assert!(error(idle).contains("does nothing"));
    }

    #[test]
    fn a_confined_signer_can_reach_the_database() {
        let mut allowed = Allowed::new(&ConfinementConfig::default()).unwrap();
        postgres("password_file = \"/etc/secret/password\"").unwrap().allow(&mut allowed);
        assert_eq!(allowed.connect_ports.iter().copied().collect::<Vec<_>>(), [5432, 6432]);
        for path in ["/etc/db", "/etc/secret", "/etc"] {
            assert!(allowed.read.contains(Path::new(path)), "{path}");
        }
    }
}
