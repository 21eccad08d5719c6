//! Tells replicas how this signer is set up, for `holdfast doctor`.

use std::time::{Instant, UNIX_EPOCH};

use bitcoin::hashes::{Hash, sha256};
use holdfast_postgres::Copies;
use holdfast_proto::signer::v1;

use super::{
    DailyCheck, SignerCore, growth::Growth, guard_servers::GuardServers, rehearsal::Rehearsal, self_test::CUSTODY,
};
use crate::{clock, config::SignerConfig, custody::Restart, error::CustodyError, guard::GuardConfig, harden::Confined};

impl SignerCore {
    pub fn with_setup(mut self, config: &SignerConfig, confined: &Confined) -> Result<Self, CustodyError> {
        let tls = [&config.tls.certificate, &config.tls.key, &config.tls.ca];
        let restart = Restart::of(&config.custody, config.network, &config.data_dir, tls)?;
        let name = match self.custody.backend() {
            _ if restart.is_complete() => "custody",
            "vault" => "vault-custody",
            _ => "aws-custody",
        };
        let rehearsal = Rehearsal::new(name, CUSTODY);
        // This start has just opened the seed.
        rehearsal.end(Instant::now(), Ok(true));
        self.restart = Some((restart, rehearsal));
        self.daily_check = DailyCheck::of(&config.custody, &config.data_dir);
        self.data_dir = Some(config.data_dir.clone());
        self.growth = Growth::load(&config.data_dir).into();
        self.guard_servers = GuardServers::of(&config.guard);
        if config.bitcoind.is_some() && matches!(config.guard, GuardConfig::Postgres(_)) {
            self.guard.mirror_in(config.data_dir.join("archive-copy"));
        }
        self.setup = Some(v1::Setup {
            unconfined_reason: confined.lack().map(ToString::to_string).unwrap_or_default(),
            sealed: config.sealed.is_some(),
            has_bitcoind: config.bitcoind.is_some(),
            guard_has_one_copy: matches!(&config.guard, GuardConfig::Postgres(guard) if guard.copies == Copies::One),
            rules_digest: sha256::Hash::hash(format!("{:?}", self.rules).as_bytes()).to_byte_array().into(),
            ..Default::default()
        });
        Ok(self)
    }

    pub(super) fn disk_free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(self.data_dir.as_deref()?).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    pub(super) fn setup(&self) -> Option<v1::Setup> {
        let expires = self.credentials.as_ref()?.expires().duration_since(UNIX_EPOCH).unwrap_or_default();
        let certificate_expires_ms = expires.as_secs().saturating_mul(1000);
        let daily_check = self.daily_check.as_ref().map(|check| check.describe(clock::now_ms()));
        Some(v1::Setup {
            clock_ms: clock::now_ms(),
            certificate_expires_ms,
            watchtower: self.metrics.watch.describe(),
            rehearsals: self.rehearsals().map(Rehearsal::describe).chain(daily_check).collect(),
            growth: Some(self.growth()),
            guard_servers: self.guard_servers.as_ref().map(GuardServers::seen).unwrap_or_default(),
            ..self.setup.clone()?
        })
    }
}
