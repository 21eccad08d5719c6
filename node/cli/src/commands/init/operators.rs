//! Finds out who may order payments without a cap, and which rights a description seems to give by mistake.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::{
    description::{Description, GATEWAY},
    keys::is_unlimited,
    settings::find,
};

/// The settings that name operators, as a list or as the keys of a table.
const NAMING: [(&str, &str); 5] = [
    ("signer", "operators"),
    ("signer", "approvers"),
    ("signer", "daily_orders_sat"),
    ("node", "operators.roles"),
    ("node", "operators.screeners"),
];

impl Description {
    /// The operators from whom at least one signer takes orders of any amount.
    pub fn uncapped(&self) -> BTreeSet<String> {
        self.signers.iter().flat_map(|host| self.uncapped_at(host)).collect()
    }

    /// Describes each likely mistake, with its remedy. For example, a cap under a misspelt name limits nobody.
    pub fn doubtful_rights(&self) -> Vec<String> {
        let mut all = Vec::new();
        let mut known: Vec<&str> = self.service_operators();
        known.extend(self.people());
        for (program, settings) in self.tables() {
            for (_, key) in NAMING.iter().filter(|(owner, _)| *owner == program) {
                for name in named(settings, key).into_iter().flatten().filter(|name| !known.contains(name)) {
                    all.push(format!(
                        "{program}.{key} names `{name}`, but the operators are {}: correct the name, or add it to `operators`",
                        known.join(", ")
                    ));
                }
            }
        }
        let lacks_cap = |host: &String| {
            let is_meant =
                find(&self.own(host, "signer"), &format!("daily_orders_sat.{GATEWAY}")).is_some_and(is_unlimited);
            !is_meant && self.uncapped_at(host).contains(GATEWAY)
        };
        if self.signers.iter().any(lacks_cap) {
            all.push(
                "the gateways may order payments without a daily order limit, so a thief on their machines can take \
                 everything: set one such as `gateway = 5000000` in [signer.daily_orders_sat]. To accept that risk, set \
                 signer.daily_orders_sat.gateway to \"unlimited\""
                    .into(),
            );
        }
        all
    }

    fn uncapped_at(&self, signer: &str) -> BTreeSet<String> {
        let settings = self.signer_settings(signer, None, None);
        let approvers = named(&settings, "approvers").unwrap_or_default();
        let capped = named(&settings, "daily_orders_sat").unwrap_or_default();
        approvers.difference(&capped).map(|name| (*name).to_owned()).collect()
    }
}

fn named<'a>(settings: &'a Table, key: &str) -> Option<BTreeSet<&'a str>> {
    match find(settings, key)? {
        Value::Table(table) => Some(table.keys().map(String::as_str).collect()),
        list => Some(list.as_array()?.iter().filter_map(Value::as_str).collect()),
    }
}
