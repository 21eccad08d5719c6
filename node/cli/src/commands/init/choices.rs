//! What a description must state, because `init` cannot choose it safely.

use toml::Value;

use super::{
    description::{Description, GATEWAY},
    keys::one_or_many,
    settings::find,
};

impl Description {
    /// Describes the first choice that a new node still needs. An existing node never waits for these.
    pub fn open_choice(&self) -> Option<&'static str> {
        if !self.is_local() && self.lacks_bitcoind("signer") {
            return Some("the watchtower needs a bitcoind that no replica controls: add [signer.bitcoind]");
        }
        if self.lacks_bitcoind("signer") && self.signers.iter().any(|host| self.keeps_bitcoind_password(host)) {
            return Some("the watchtower has no login at bitcoind: add [signer.bitcoind] with `url` and `login_file`");
        }
        // `init` completes the settings of a local database with one copy, which is no choice of the operator.
        let stated = |host: &str| {
            if self.has_local_database() { self.own(host, "node") } else { self.node_settings(host, None) }
        };
        let lacks_copies = |host: &String| find(&stated(host), "postgres.copies").is_none();
        if self.network != "bitcoin" || !self.installed_on("node").iter().any(lacks_copies) {
            return None;
        }
        match &self.database {
            None if self.has_local_database() => Some(
                "the database would be on one disk, whose loss closes the channels: add [database] with several \
                 machines. To accept the risk, pass --one-copy, or set `copies = \"one\"` in the replica's \
                 [machine.\"HOST\".node.postgres]",
            ),
            None => Some(
                "a lost commit closes channels, so say where your Postgres keeps a second copy: set `copies` in \
                 [node.postgres] to \"standby\" for a synchronous standby, to \"managed\" for a disk that the provider \
                 replicates, or to \"one\" to accept the risk",
            ),
            Some(cluster) if cluster.voter => Some(
                "with a voter, choose what happens while a data machine is down: set `copies` in [node.postgres] to \
                 \"standby\", and payments wait, or to \"one\", and the loss of the other machine then closes channels",
            ),
            Some(_) => None,
        }
    }

    /// Whether the password for the replica's first bitcoind is only on its machine, so that the watchtower cannot share it.
    fn keeps_bitcoind_password(&self, host: &str) -> bool {
        let node = self.own(host, "node");
        let file = node.get("bitcoind").and_then(|all| one_or_many(all).first()?.get("password_file")?.as_str());
        file.is_some_and(|file| self.machine_files.iter().any(|kept| kept == file))
    }

    /// Returns the lines that a node must add before `init` gives it roles. Until now, its certificates may have had every
    /// right, and nobody knows which of them are in use.
    pub fn missing_rights(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let unlisted = find(&self.node, "operators.unlisted").and_then(Value::as_str);
        let roles = find(&self.node, "operators.roles");
        let lacks_table = unlisted.is_none() && roles.is_none();
        // Only the admins in `operators` may pause, revoke and give passes at the signers.
        let mut people = self.names();
        people.retain(|name| !self.service_operators().contains(name));
        let lacks_people = people.len() > self.operators.len() && !self.has_key("signer", "operators");
        if lacks_table || lacks_people {
            lines.push("# Add the name of each certificate that you have issued yourself.".into());
            lines.push(format!("operators = {}", Value::from(Vec::from_iter(people))));
        }
        if lacks_table {
            lines.push("node.operators.unlisted = \"none\"".into());
        }
        if matches!(unlisted, Some("spend" | "admin")) && !self.has_key("signer", "approvers") {
            lines.push(
                "# Name everybody who orders payments. Admins who pause or revoke must be in `operators`.".into(),
            );
            lines.push(format!("signer.approvers = {}", Value::from(self.operators.clone())));
        }
        let has_rights = |table: Option<&Value>| table.is_some_and(|table| table.get(GATEWAY).is_some());
        if !self.gateways.names().is_empty() && !has_rights(roles) && !has_rights(self.signer.get("daily_orders_sat")) {
            lines.push(format!(
                "# What the gateways may pay in a day. If they only receive, write: node.operators.roles.{GATEWAY} = \"invoice\""
            ));
            lines.push(format!("signer.daily_orders_sat.{GATEWAY} = 5000000"));
        }
        lines
    }
}
