//! The settings that must be the same on every replica, because a failover may pick any of them.

use holdfast_api::Roles;
use holdfast_net::TorMode;
use holdfast_postgres::Copies;
use lightning::ln::msgs::SocketAddress;

use super::{Fingerprints, NodeConfig};

impl NodeConfig {
    /// `roles` are those in force, which may be the stored ones. They are `None` while they are unknown.
    pub fn fingerprints(&self, roles: Option<&Roles>) -> Fingerprints {
        let Self { postgres, wallet, channels, peers, fronts, tor, gossip, routing, events, doctor, .. } = self;
        let mut all = Fingerprints::default();
        all.add("alias", self.alias.as_str());
        all.add("color", hex::encode(self.color.to_bytes()));

        // Replicas see each other only in one database, and each may reach its servers under other names.
        all.add("postgres.host", postgres.servers.len());
        let copies = postgres.copies.map(|copies| match copies {
            Copies::Standby => "standby",
            Copies::Managed => "managed",
            Copies::One => "one",
        });
        all.add_set("postgres.copies", copies);

        all.add("wallet.reserve_fee_rate_sat_per_vb", wallet.reserve_fee_rate_sat_per_vb);
        all.add("wallet.reserve_htlcs_per_channel", wallet.reserve_htlcs_per_channel);
        all.add_set("wallet.reserve_per_channel_sat", wallet.reserve_per_channel_sat);
        all.add("wallet.deposit_confirmations", wallet.deposit_confirmations);
        all.add_set("wallet.consolidate_up_to_sat_per_vb", wallet.consolidate_up_to_sat_per_vb);
        all.add_set("wallet.ceiling_sat", wallet.ceiling_sat);

        all.add("channels.min_capacity_sat", channels.min_capacity_sat);
        all.add("channels.max_capacity_sat", channels.max_capacity_sat);
        all.add("channels.max_channels", channels.max_channels);
        all.add("channels.max_channels_per_peer", channels.max_channels_per_peer);
        all.add("channels.max_push_sat", channels.max_push_sat);
        all.add("channels.max_opens_per_hour", channels.max_opens_per_hour);
        all.add("channels.max_opens_per_hour_per_peer", channels.max_opens_per_hour_per_peer);
        all.add("channels.max_htlcs", channels.max_htlcs);
        all.add("channels.max_forward_percent", channels.max_forward_percent);
        all.add("channels.accept_announced", channels.accept_announced);
        all.add("channels.accept_unannounced", channels.accept_unannounced);
        all.add("channels.accept_unscreened", channels.accept_unscreened);
        all.add_set("channels.allowed_peers", &channels.allowed_peers);
        all.add_set("channels.zero_conf_peers", &channels.zero_conf_peers);
        all.add_set("channels.burn_exempt_peers", &channels.burn_exempt_peers);

        // If each replica announces where it listens itself, the address also leads to whichever leads.
        let own = SocketAddress::from(peers.listen);
        let announced = peers.announce.iter().map(|it| if *it == own { "listen".to_owned() } else { it.to_string() });
        all.add_set("peers.announce", announced);
        all.add("peers.leave_backup", peers.leave_backup);
        all.add("tor.socks", tor.socks.is_some());
        all.add("tor.mode", tor.mode == TorMode::All);
        all.add("fronts.listen", fronts.listen.is_some());
        all.add("fronts.timeout_ms", fronts.timeout.as_millis());
        all.add_set("gossip.rapid_sync_url", gossip.rapid_sync.as_ref().map(|source| &source.url));

        all.add_set("routing.avoid_nodes", &routing.avoid_nodes);
        all.add("routing.probes_per_hour", routing.probes_per_hour);
        all.add("routing.max_probe_sat", routing.max_probe_sat);

        if let Some(Roles { unlisted, roles, screeners }) = roles {
            all.add("operators.unlisted", unlisted);
            let exceptions = roles.iter().filter(|(_, role)| *role != unlisted);
            all.add_set("operators.roles", exceptions.map(|(name, role)| format!("{name} {role}")));
            all.add_set("operators.screeners", screeners);
        }

        all.add("events.keep_days", events.keep.as_secs());
        // The reasons are only for people.
        all.add_set("doctor.acknowledged", doctor.acknowledged.keys());
        all.add_set("doctor.database_space_gb", doctor.database_space_gb);
        all
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, path::Path};

    use holdfast_input::config::documented_as_same;
    use toml::{Table, Value};

    use crate::COMMENTED_DEFAULT;

    use super::*;

    const PEER: &str = "['0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798']";

    /// The fingerprints of the example configuration with some roles, and with these dotted keys.
    fn with(keys: &str) -> Fingerprints {
        fn merge(table: &mut Table, more: Table) {
            for (key, value) in more {
                match (table.get_mut(&key), value) {
                    (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
                    (_, value) => drop(table.insert(key, value)),
                }
            }
        }
        let mut table: Table = format!("{COMMENTED_DEFAULT}[operators.roles]\nann = 'read'").parse().unwrap();
        merge(&mut table, keys.parse().unwrap());
        let config = NodeConfig::parse(&table.to_string(), Path::new("/")).unwrap();
        config.fingerprints(config.operators.as_ref())
    }

    #[test]
    fn exactly_the_settings_that_are_documented_as_the_same_are_compared() {
        let default = with("");
        let mut compared = BTreeSet::new();
        for (key, example) in documented_as_same(COMMENTED_DEFAULT) {
            // This mode needs a proxy.
            let needed = if key == "tor.mode" { "tor.socks = '127.0.0.1:9050'" } else { "" };
            let other = match (key.as_str(), example) {
                ("tor.mode", _) => "'all'".into(),
                ("alias", _) => "'other'".into(),
                ("color", _) => "'#000000'".into(),
                ("postgres.host", _) => "['db-1.example', 'db-2.example']".into(),
                ("peers.announce", _) => "['203.0.113.5:9735']".into(),
                ("operators.screeners", _) => "['ann']".into(),
                (_, "[]") => PEER.into(),
                (_, "true") => "false".into(),
                (_, "false") => "true".into(),
                // The other examples are numbers, or keys without a default.
                _ => example.parse::<u64>().map_or(example.to_owned(), |number| (number + 1).to_string()),
            };
            let mut differences = default.differences(&with(&format!("{needed}\n{key} = {other}")));
            differences.retain(|name| !needed.starts_with(name));
            assert!(matches!(differences[..], [name] if key.starts_with(name)), "{key} changes {differences:?}");
            compared.extend(differences);
        }
        assert_eq!(compared, default.0.keys().map(String::as_str).collect::<BTreeSet<_>>());
    }

    #[test]
    fn settings_with_one_meaning_do_not_differ() {
        for (one, other) in [
            ("", "wallet.deposit_confirmations = '6'"),
            ("", "color = '#1F6F54'"),
            ("", "postgres.host = '10.0.0.5'\npostgres.password_file = 'other'"),
            ("", "operators.roles.lost = 'none'"),
            ("peers.announce = ['a.example:1', 'b.example:1']", "peers.announce = ['b.example:1', 'a.example:1']"),
            (
                "peers = { listen = '10.0.0.1:1', announce = ['10.0.0.1:1'] }",
                "peers = { listen = '10.0.0.2:1', announce = ['10.0.0.2:1'] }",
            ),
            ("fronts.listen = '10.0.0.1:9738'", "fronts.listen = '10.0.0.2:9738'"),
            ("gossip.rapid_sync_url = 'https://a.example/v2'", "gossip.rapid_sync_url = 'https://a.example:443/v2/'"),
            ("doctor.acknowledged.clock = 'a test'", "doctor.acknowledged.clock = 'only a test'"),
        ] {
            assert_eq!(with(one), with(other), "{other}");
        }
    }
}
