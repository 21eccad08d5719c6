//! The protections of the standard node. Every way to get a new node takes them from here.
//!
//! The programs have the safe limits and switches by themselves, but those of version 0.8 do not. So that a rollback keeps
//! them, they are written too.

use toml::{Table, Value, toml};

use super::{
    description::{Description, GATEWAY, MONITOR},
    keys::{is_unlimited, whole_number},
    settings::{find, merge},
};

pub const MAX_DAILY_LOSS_SAT: i64 = 25_000_000;
pub const CHANNEL_PLACES: i64 = 32;
/// The node's default for `wallet.deposit_confirmations`.
const DEPOSIT_CONFIRMATIONS: i64 = 6;
/// A new node's `daily_repayments_sat` is this many times its first bound. If it followed a later one, a signer would
/// not start under an approval policy whose quorum has raised only the bound.
pub const REPAID_BOUNDS: u64 = 4;

impl Description {
    /// Returns the keys that protect a program, wherever it runs. The description's own keys go over them.
    pub fn protections(&self, program: &str) -> Table {
        match program {
            "signer" => self.signer_protections(),
            "node" => {
                let roles: Table =
                    self.names().into_iter().map(|name| (name.to_owned(), Value::from(self.role(name)))).collect();
                toml! {
                    operators = { unlisted = "none", roles = roles }
                    channels.accept_without_anchors = false
                    commits.move_history = true
                    wallet.fund_from_withdrawal_change = false
                }
            }
            "gateway" | "cli" => {
                // The keys do not exist yet, so `install.sh` fills this file.
                let pins = format!("{program}/pins");
                let mut keys = toml! { pins = pins };
                if program == "gateway" && self.began_with_receipts {
                    keys.insert("receipts".into(), true.into());
                }
                if program == "gateway" && self.proves_deposits {
                    keys.insert("deposit_confirmations".into(), self.deposit_confirmations().into());
                }
                keys
            }
            _ => Table::new(),
        }
    }

    /// Returns the lowest loss bound that the description gives a signer, or else the default.
    pub fn bound_sat(&self) -> u64 {
        let at = |host: &String| find(&self.own(host, "signer"), "rules.max_daily_loss_sat").and_then(whole_number);
        self.signers.iter().filter_map(at).min().unwrap_or(MAX_DAILY_LOSS_SAT.unsigned_abs())
    }

    /// Returns the most confirmations that a replica wants of a deposit.
    fn deposit_confirmations(&self) -> i64 {
        let mut most = None;
        for host in self.replicas.names() {
            let given = find(&self.own(host, "node"), "wallet.deposit_confirmations").and_then(whole_number);
            most = most.max(given.and_then(|it| i64::try_from(it).ok()).or(Some(DEPOSIT_CONFIRMATIONS)));
        }
        most.unwrap_or(DEPOSIT_CONFIRMATIONS)
    }

    fn signer_protections(&self) -> Table {
        let operators: Vec<_> =
            self.people().filter(|name| self.role(name) == "admin" && !self.is_capped(name)).collect();
        let approvers: Vec<_> =
            self.names().into_iter().filter(|name| matches!(self.role(name), "admin" | "spend")).collect();
        let mut keys = toml! {
            operators = operators
            approvers = approvers
        };
        if !self.writes_limits {
            return keys;
        }
        merge(&mut keys, &toml! { rules.max_daily_loss_sat = MAX_DAILY_LOSS_SAT });
        if let Some(bound_sat) = self.first_bound_sat {
            let repayments_sat = i64::try_from(bound_sat.saturating_mul(REPAID_BOUNDS)).unwrap_or(i64::MAX);
            let limits = toml! {
                rules.daily_repayments_sat = repayments_sat
                rules.channel_places = CHANNEL_PLACES
            };
            merge(&mut keys, &limits);
        }
        keys
    }

    fn role(&self, name: &str) -> &str {
        match find(&self.node, "operators.roles").and_then(|roles| roles.get(name)?.as_str()) {
            Some(role) => role,
            None if self.is_capped(name) => "spend",
            None if name == GATEWAY && self.cap(name).is_some_and(is_unlimited) => "spend",
            None if name == GATEWAY => "invoice",
            None if name == MONITOR => "read",
            None => "admin",
        }
    }

    fn is_capped(&self, name: &str) -> bool {
        self.cap(name).is_some_and(|cap| !is_unlimited(cap))
    }

    fn cap(&self, name: &str) -> Option<&Value> {
        self.signer.get("daily_orders_sat")?.get(name)
    }
}
