//! Tells `install.sh` which differences between two configurations may weaken a protection.
//!
//! A change counts as weaker unless [`Change::is_as_safe`] knows it to be safe. So a new setting needs `--allow-weaker`
//! until it gets a rule there.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    path::Path,
};

use holdfast_ops::exit::Exit;
use holdfast_proto::roles::OperatorRole;
use serde_json::json;
use toml::{Table, Value};

use super::{
    disk::read,
    keys::unquoted,
    standard::{CHANNEL_PLACES, MAX_DAILY_LOSS_SAT, REPAID_BOUNDS},
};
use crate::{failure::Failure, output::Output};

/// Prints a line for each difference: `safe` or `weaker`, and then `table.key: old -> new`.
pub fn compare(program: &str, old: &Path, new: &Path) -> Result<Output, Failure> {
    // The parser's error would quote a line, which may have a password.
    let load = |file: &Path| {
        let invalid = |_| Failure::new(Exit::Config, format!("{} is not valid TOML", file.display()));
        read(file)?.parse::<Table>().map_err(invalid)
    };
    let lines = verdicts(program, &load(old)?, &load(new)?);
    Ok(Output::ok(json!({ "changes": lines }), lines.join("\n")))
}

fn verdicts(program: &str, old: &Table, new: &Table) -> Vec<String> {
    let [mut before, mut after] = [old, new].map(Settings::of);
    if program == "node" {
        let names: BTreeSet<_> = before.listed_operators().chain(after.listed_operators()).collect();
        before.fill_in_roles(old.contains_key("operators"), &names);
        after.fill_in_roles(new.contains_key("operators"), &names);
        // The replica has used the stored roles until now, and those may give unlisted operators nothing.
        if !old.contains_key("operators") && new.contains_key("operators") {
            before.0.remove(&["operators", "unlisted"].map(String::from)[..]);
        }
    }
    if program == "signer" {
        before.fill_in_limits(&after);
    }
    let keys: BTreeSet<_> = before.0.keys().chain(after.0.keys()).collect();
    let changes = keys.into_iter().map(|key| Change { key, before: before.0.get(key), after: after.0.get(key) });
    changes
        .filter(|change| change.before != change.after)
        .map(|change| format!("{} {change}", if change.is_as_safe(program) { "safe" } else { "weaker" }))
        .collect()
}

/// Each value of a configuration, by its tables and its key. The tables in an array have numbers.
#[derive(Default)]
struct Settings(BTreeMap<Vec<String>, Value>);

impl Settings {
    fn of(table: &Table) -> Self {
        let mut settings = Self::default();
        table.iter().for_each(|(key, value)| settings.add(vec![key.clone()], value));
        settings
    }

    fn add(&mut self, key: Vec<String>, value: &Value) {
        let below = |name: String| [&key[..], &[name]].concat();
        match value {
            Value::Table(table) => table.iter().for_each(|(name, value)| self.add(below(name.clone()), value)),
            Value::Array(tables) if tables.iter().any(Value::is_table) => {
                (1_u32..).zip(tables).for_each(|(number, table)| self.add(below(number.to_string()), table));
            }
            _ => drop(self.0.insert(key, unquoted(value))),
        }
    }

    /// Gives the signer's default to each limit that only `next` sets, because a first value can be higher than that.
    fn fill_in_limits(&mut self, next: &Self) {
        let key = |name: &str| ["rules", name].map(String::from).to_vec();
        let bound_sat =
            self.0.get(&key("max_daily_loss_sat")).and_then(Value::as_integer).unwrap_or(MAX_DAILY_LOSS_SAT);
        for (name, default) in [
            ("max_daily_loss_sat", MAX_DAILY_LOSS_SAT),
            ("daily_repayments_sat", bound_sat.saturating_mul(REPAID_BOUNDS.cast_signed())),
            ("channel_places", CHANNEL_PLACES),
        ] {
            if next.0.contains_key(&key(name)) {
                self.0.entry(key(name)).or_insert(Value::Integer(default));
            }
        }
    }

    fn listed_operators(&self) -> impl Iterator<Item = Vec<String>> {
        self.0.keys().filter(|key| key.starts_with(&["operators", "roles"].map(String::from))).cloned()
    }

    /// Gives each of these operators the role that the node would. Without the table `[operators]`, everybody may be an admin.
    fn fill_in_roles(&mut self, has_table: bool, operators: &BTreeSet<Vec<String>>) {
        let default = if has_table { OperatorRole::None } else { OperatorRole::Admin };
        let key = ["operators", "unlisted"].map(String::from).to_vec();
        let unlisted = self.0.entry(key).or_insert(default.as_str().into()).clone();
        for operator in operators {
            self.0.entry(operator.clone()).or_insert_with(|| unlisted.clone());
        }
    }
}

/// A setting that differs. `None` means that it is unset.
struct Change<'a> {
    key: &'a [String],
    before: Option<&'a Value>,
    after: Option<&'a Value>,
}

impl Change<'_> {
    fn is_as_safe(&self, program: &str) -> bool {
        let key: Vec<_> = self.key.iter().map(String::as_str).collect();
        match (program, &key[..]) {
            // `install.sh` reviews the contents of these files.
            (_, ["tls", "certificate" | "key" | "ca"]) | ("cli" | "monitor", ["certificate" | "key" | "ca"]) => true,
            // Both ends of these connections prove their identity with certificates.
            ("cli" | "monitor", ["endpoints" | "signers"]) | (_, ["replicas" | "signer", "endpoints"]) => true,
            (_, ["instance"] | ["replicas", "timeout_ms" | "patience_s"] | ["telemetry", "sample_ratio"]) => true,
            (_, ["peers", "listen" | "announce" | "max_inbound" | "max_inbound_per_address"]) => true,
            (_, ["peers", "balancers"] | ["health", "names"] | ["health_names"]) => self.only_removes(),
            (_, ["health", "listen"] | ["health_listen"]) => self.stays_local(),
            (_, ["telemetry", "otlp_endpoint"]) => self.after.is_none(),
            (_, ["tor", "mode"]) => self.before != Some(&"all".into()),
            (_, ["tor", "socks"] | [.., "ca_file" | "rapid_sync_ca_file"]) => self.after.is_some(),
            (_, ["approval_key"]) => self.before.is_some(),
            (_, ["pins"]) => self.before.is_none(),
            ("node", ["postgres", key]) | ("signer", ["guard", "postgres", key]) => self.is_safe_for_postgres(key),
            ("signer", key) => self.is_safe_for_signer(key),
            ("node", key) => self.is_safe_for_node(key),
            ("gateway", key) => self.is_safe_for_gateway(key),
            _ => false,
        }
    }

    fn is_safe_for_signer(&self, key: &[&str]) -> bool {
        match key {
            ["listen"] | ["bitcoind", "login_file"] => true,
            ["custody", _, "passphrase_file" | "pin_file" | "sessions" | "timeout_ms"] => true,
            ["custody", "vault", "login", _] => true,
            ["custody", "vault", "addresses"] => self.only_removes(),
            // Without the list, every operator has the right.
            ["operators" | "approvers"] => self.before.is_none() || self.after.is_some() && self.only_removes(),
            ["daily_orders_sat", _] => self.before.is_none() || self.falls(),
            ["rules", "max_daily_loss_sat" | "daily_repayments_sat" | "channel_places"] => self.falls(),
            ["rules", "daily_funding_sat" | "dust_exposure_sat" | "max_commitment_fee_sat"] => self.falls(),
            ["rules", "defended_fee_rate_sat_per_vb"] => self.rises(),
            ["rules", "destinations"] => self.only_removes(),
            ["confinement", "read_paths" | "write_paths" | "connect_ports"] => self.only_removes(),
            ["confinement", "require"] => self.becomes_or_defaults_to(true),
            ["confinement", "allow_exec" | "allow_netlink"] => self.becomes_or_defaults_to(false),
            ["bitcoind", "url"] => self.after.is_some() && self.keeps_https(),
            ["guard", "backend"] => self.before != Some(&"postgres".into()),
            _ => false,
        }
    }

    fn is_safe_for_node(&self, key: &[&str]) -> bool {
        match key {
            ["alias" | "color"] | ["signer", "deadline_seconds"] | ["events", "keep_days"] => true,
            ["api", "listen" | "advertise"] | ["fronts", "listen" | "timeout_ms"] => true,
            ["routing", "probes_per_hour" | "max_probe_sat"] | ["commits", "interval_ms"] => true,
            ["bitcoind", .., "cookie_file" | "user" | "password_file"] => true,
            // Each of several bitcoinds checks the others.
            ["bitcoind", _, "url"] => self.after.is_some() && self.keeps_https(),
            ["bitcoind", "url"] | ["gossip", "rapid_sync_url"] => self.keeps_https(),
            ["operators", "unlisted"] if self.before.is_none() => text(self.after) == Some("none"),
            ["operators", "unlisted"] | ["operators", "roles", _] => {
                let role = |value: Option<&Value>| value?.clone().try_into::<OperatorRole>().ok();
                role(self.before).zip(role(self.after)).is_some_and(|(before, after)| after <= before)
            }
            ["wallet", "ceiling_sat"] => self.before.is_none() || self.falls(),
            ["wallet", "consolidate_up_to_sat_per_vb"] | ["channels", "max_push_sat"] => {
                self.after.is_none_or(|after| *after == 0.into()) || self.falls()
            }
            ["wallet", "reserve_fee_rate_sat_per_vb" | "reserve_htlcs_per_channel" | "reserve_per_channel_sat"]
            | ["wallet", "deposit_confirmations"]
            | ["channels", "min_capacity_sat"] => self.rises(),
            ["channels", "max_capacity_sat" | "max_channels" | "max_channels_per_peer" | "max_htlcs"]
            | ["channels", "max_opens_per_hour" | "max_opens_per_hour_per_peer" | "max_forward_percent"] => {
                self.falls()
            }
            [
                "channels",
                "accept_announced" | "accept_unannounced" | "accept_without_anchors" | "accept_unscreened",
            ]
            | ["wallet", "fund_from_withdrawal_change"] => self.before != Some(&false.into()),
            // An empty list admits every peer.
            ["channels", "allowed_peers"] => {
                items(self.before).is_some_and(<[_]>::is_empty)
                    || !items(self.after).is_some_and(<[_]>::is_empty) && self.only_removes()
            }
            ["commits", "move_history"] => self.after == Some(&true.into()),
            ["channels", "zero_conf_peers" | "burn_exempt_peers"] | ["operators", "screeners"] => self.only_removes(),
            ["routing", "avoid_nodes"] => is_subset(self.before, self.after),
            ["peers", "leave_backup"] => self.becomes_or_defaults_to(true),
            ["doctor", "acknowledged", _] => self.before.is_some(),
            _ => false,
        }
    }

    fn is_safe_for_gateway(&self, key: &[&str]) -> bool {
        match key {
            ["api", "certificate" | "key" | "token_key" | "drain_minutes"] => true,
            ["limits", "connections" | "calls_per_second" | "open_calls"] => true,
            ["webhooks", _, "secret_file" | "topics"] => true,
            ["webhooks", _, "url"] => self.keeps_https(),
            ["webhooks", _, "scope"] => self.before.is_none(),
            ["api", "listen"] => self.stays_local(),
            ["receipts"] => self.before != Some(&true.into()),
            ["deposit_confirmations"] => self.before.is_none() || self.rises(),
            ["lookup", "enabled"] => self.becomes_or_defaults_to(false),
            ["lookup", "private_addresses"] => self.only_removes(),
            _ => false,
        }
    }

    fn is_safe_for_postgres(&self, key: &str) -> bool {
        match key {
            "host" | "port" | "user" | "password_file" | "certificate_file" | "key_file" => true,
            "database" => self.before.is_none(),
            "url_file" => self.before.is_some(),
            "tls" => matches!(text(self.after), None | Some("require" | "verify-full")),
            "url" => {
                let [before, after] = [self.before, self.after].map(|url| ssl_mode(text(url)?));
                // In a URL, `require` does not check the name of the server.
                matches!(after, None | Some("verify-full")) || after == before
            }
            "copies" => text(self.after) == Some("standby") || text(self.before) == Some("one"),
            _ => false,
        }
    }

    /// Like [`Self::rises`], this is false if one side is unset, because only the program knows its default.
    fn falls(&self) -> bool {
        self.numbers().is_some_and(|(before, after)| after < before)
    }

    fn rises(&self) -> bool {
        self.numbers().is_some_and(|(before, after)| after > before)
    }

    fn numbers(&self) -> Option<(i64, i64)> {
        self.before?.as_integer().zip(self.after?.as_integer())
    }

    fn only_removes(&self) -> bool {
        is_subset(self.after, self.before)
    }

    fn becomes_or_defaults_to(&self, safe: bool) -> bool {
        self.after.is_none_or(|after| after.as_bool() == Some(safe))
    }

    fn keeps_https(&self) -> bool {
        let is_https = |url: &str| url.starts_with("https:");
        !text(self.before).is_some_and(is_https) || text(self.after).is_none_or(is_https)
    }

    /// Whether no other machine can newly reach this address. An unset one is local.
    fn stays_local(&self) -> bool {
        let is_local = |address: Option<&Value>| match address {
            None => Some(true),
            Some(address) => Some(address.as_str()?.parse::<SocketAddr>().ok()?.ip().is_loopback()),
        };
        is_local(self.after) == Some(true) || is_local(self.before) == Some(false)
    }
}

impl fmt::Display for Change<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [before, after] = [self.before, self.after].map(|value| match value {
            None => "unset".to_owned(),
            Some(Value::String(text)) => text.clone(),
            Some(value) => value.to_string(),
        });
        // `install.sh` reads one change from each line.
        f.write_str(&format!("{}: {before} -> {after}", self.key.join(".")).replace(char::is_control, " "))
    }
}

fn text(value: Option<&Value>) -> Option<&str> {
    value?.as_str()
}

/// `None` if the value is no list. An unset list is empty.
fn items(list: Option<&Value>) -> Option<&[Value]> {
    list.map_or(Some(&[]), |list| list.as_array().map(Vec::as_slice))
}

fn is_subset(part: Option<&Value>, whole: Option<&Value>) -> bool {
    items(part).zip(items(whole)).is_some_and(|(part, whole)| part.iter().all(|item| whole.contains(item)))
}

fn ssl_mode(url: &str) -> Option<&str> {
    url.rsplit_once("sslmode=")?.1.split(['&', ' ']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(program: &str, old: &str, new: &str) -> Vec<String> {
        verdicts(program, &old.parse().unwrap(), &new.parse().unwrap())
    }

    fn weakens(program: &str, old: &str, new: &str) -> bool {
        let lines = changes(program, old, new);
        assert!(!lines.is_empty(), "{old} and {new} are the same");
        lines.iter().any(|line| line.starts_with("weaker "))
    }

    #[test]
    fn a_protection_may_only_become_stronger() {
        for (program, strong, weak) in [
            ("signer", "approvers = ['alice']", "approvers = ['alice', 'eve']"),
            ("signer", "operators = []", ""),
            ("signer", "daily_orders_sat.shop = 900", "daily_orders_sat.shop = 50_000"),
            ("signer", "rules.max_daily_loss_sat = 1", ""),
            ("signer", "rules.defended_fee_rate_sat_per_vb = 200", "rules.defended_fee_rate_sat_per_vb = 20"),
            ("signer", "", "rules.destinations = [\n'bc1q',\n]"),
            ("signer", "", "confinement = { require = false }"),
            ("signer", "", "confinement.allow_exec = true"),
            ("signer", "bitcoind.url = 'https://a:1'", "bitcoind.url = 'http://a:1'"),
            ("signer", "bitcoind.url = 'a:1'", ""),
            ("signer", "guard.backend = 'postgres'", ""),
            ("signer", "guard.postgres.ca_file = 'ca'", ""),
            ("signer", "custody.vault.ca_file = 'ca'", ""),
            (
                "signer",
                "custody.vault.addresses = ['https://a']",
                "custody.vault.addresses = ['https://a', 'https://b']",
            ),
            ("node", "", "channels.max_push_sat = 5000000"),
            ("node", "channels.max_capacity_sat = 100000", "channels.max_capacity_sat = 900000"),
            ("node", "channels.min_capacity_sat = 900000", "channels.min_capacity_sat = 100000"),
            ("node", "channels.accept_without_anchors = false", ""),
            ("node", "wallet.fund_from_withdrawal_change = false", ""),
            ("node", "commits.move_history = true", ""),
            ("node", "channels.allowed_peers = ['02ab']", "channels.allowed_peers = []"),
            ("node", "routing.avoid_nodes = ['02ab']", ""),
            ("node", "peers.leave_backup = true", "peers.leave_backup = false"),
            ("node", "health.listen = '[::1]:9737'", "health.listen = '0.0.0.0:9737'"),
            ("node", "[[bitcoind]]\nurl = 'https://a:1'", "[[bitcoind]]\nurl = 'a:1'"),
            ("node", "bitcoind = [{ url = 'a:1' }, { url = 'b:1' }]", "bitcoind = [{ url = 'a:1' }]"),
            ("node", "bitcoind = [{ url = 'a:1' }, { url = 'b:1' }]", "bitcoind.url = 'a:1'"),
            ("node", "postgres.url = 'postgres://a/b'", "postgres.url = 'postgres://a/b?sslmode=require'"),
            ("node", "postgres.tls = 'require'", "postgres.tls = 'verify-ca'"),
            ("node", "postgres.copies = 'standby'", "postgres.copies = 'one'"),
            ("node", "operators.roles.shop = 'invoice'", "operators.roles.shop = 'spend'"),
            ("node", "operators.roles.shop = 'admin'", ""),
            ("node", "[operators]\nunlisted = 'spend'\nroles.shop = 'read'", "operators.unlisted = 'spend'"),
            ("node", "[operators]", "operators.screeners = ['shop']"),
            ("front", "tor.mode = 'all'", "tor.mode = 'onion'"),
            ("gateway", "receipts = true", ""),
            ("gateway", "deposit_confirmations = 6", ""),
            ("gateway", "deposit_confirmations = 6", "deposit_confirmations = 0"),
            ("gateway", "receipts = 'true'", ""),
            ("node", "channels.accept_unscreened = 'false'", ""),
            ("signer", "rules.max_daily_loss_sat = '1000'", "rules.max_daily_loss_sat = '2000'"),
            ("gateway", "webhooks.shop.scope = 'shop'", ""),
            ("cli", "pins = 'cli/pins'", ""),
        ] {
            assert!(weakens(program, strong, weak), "{program}: {strong} -> {weak}");
            assert!(!weakens(program, weak, strong), "{program}: {weak} -> {strong}");
        }
    }

    /// A replica without the table uses the stored roles, and replaces them when it leads with a table.
    #[test]
    fn a_first_table_that_admits_unlisted_operators_may_widen_the_stored_roles() {
        for role in ["admin", "read"] {
            let lines = changes("node", "", &format!("operators.unlisted = '{role}'"));
            assert_eq!(lines, [format!("weaker operators.unlisted: unset -> {role}")]);
        }
        assert!(!weakens("node", "", "operators = { unlisted = 'none', roles = { ann = 'admin' } }"));
    }

    #[test]
    fn a_first_limit_is_weaker_if_it_exceeds_the_signers_default() {
        for (key, default) in
            [("max_daily_loss_sat", 25_000_000), ("daily_repayments_sat", 100_000_000), ("channel_places", 32)]
        {
            let set = |value: u64| format!("rules.{key} = {value}");
            assert!(weakens("signer", "", &set(default + 1)) && !weakens("signer", "", &set(default - 1)), "{key}");
            assert_eq!(changes("signer", "", &set(default)), [""; 0]);
        }
    }

    #[test]
    fn a_bound_in_quotes_sets_the_default_limit_on_repayments() {
        let bound = "rules.max_daily_loss_sat = '1000'";
        let lines = changes("signer", bound, &format!("{bound}\nrules.daily_repayments_sat = 4001"));
        assert_eq!(lines, ["weaker rules.daily_repayments_sat: 4000 -> 4001"]);
    }

    #[test]
    fn a_setting_without_a_rule_counts_as_weaker() {
        for (program, setting) in [
            ("signer", "custody.backend = 'file'"),
            ("signer", "rules.splices = true"),
            ("signer", "alias = 'safe only for a node'"),
            ("node", "channels.max_of_a_later_release = 1"),
            ("gateway", "lookup.dns_server = '10.0.0.2:53'"),
            ("front", "surprise = true"),
        ] {
            assert!(weakens(program, "", setting) && weakens(program, setting, ""), "{program}: {setting}");
        }
    }

    #[test]
    fn each_change_has_one_line_however_it_is_written() {
        let old = "alias = 'a'\nwallet = { ceiling_sat = 50_000 }\n[signer]\nendpoints = [\n  'a:1', # first\n]";
        let new = "alias = \"b\\nc\"\nsigner.endpoints = ['a:1']\n[wallet]\n\"ceiling_sat\" = 60000";
        assert_eq!(changes("node", old, new), ["safe alias: a -> b c", "weaker wallet.ceiling_sat: 50000 -> 60000"]);
    }
}
