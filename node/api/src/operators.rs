//! Access control for operators: the configuration gives each name a role, and each call requires one.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;

pub use holdfast_proto::roles::{OperatorRole, required};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    rule::Rule,
};
use serde::{Deserialize, Serialize};

/// Decides which calls an operator may make, by their role and by the certificates that were revoked.
#[derive(Debug)]
pub struct Operators {
    /// `None` while a replica without the table `[operators]` has not looked for the stored one.
    roles: RwLock<Option<Roles>>,
    revoked: RwLock<BTreeSet<String>>,
}

/// The table `[operators]`. Leaders store it with the same keys.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "Table")]
pub struct Roles {
    pub unlisted: OperatorRole,
    pub roles: BTreeMap<String, OperatorRole>,
    /// These operators may screen channels without being admins.
    pub screeners: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    unlisted: Option<OperatorRole>,
    #[serde(default)]
    roles: BTreeMap<String, OperatorRole>,
    #[serde(default)]
    screeners: BTreeSet<String>,
}

impl TryFrom<Table> for Roles {
    type Error = String;

    fn try_from(Table { unlisted, roles, screeners }: Table) -> Result<Self, String> {
        for name in roles.keys() {
            Identity::new("domain", Role::Operator, name).map_err(|error| format!("operators.roles: {error}"))?;
        }
        // With a table, only listed names have rights.
        let unlisted = unlisted.unwrap_or(OperatorRole::None);
        if unlisted == OperatorRole::None && roles.values().all(|role| *role == OperatorRole::None) {
            return Err("[operators] lets nobody in: give somebody a role in [operators.roles], or set unlisted".into());
        }
        if let Some(name) = screeners.iter().find(|name| !roles.contains_key(*name)) {
            return Err(format!("operators.screeners: `{name}` has no role: give it one in [operators.roles]"));
        }
        Ok(Self { unlisted, roles, screeners })
    }
}

impl Roles {
    /// The roles of a node that has never had the table: every operator's certificate has all rights.
    pub fn all_admins() -> Self {
        Self { unlisted: OperatorRole::Admin, roles: BTreeMap::new(), screeners: BTreeSet::new() }
    }

    /// What remains of these roles if they may be outdated: nobody may do more than read.
    pub fn at_most_reading(&self) -> Self {
        let lower = |role: OperatorRole| role.min(OperatorRole::Read);
        let roles = self.roles.iter().map(|(name, role)| (name.clone(), lower(*role))).collect();
        Self { unlisted: lower(self.unlisted), roles, screeners: self.screeners.clone() }
    }

    pub fn role_of(&self, name: &str) -> OperatorRole {
        self.roles.get(name).copied().unwrap_or(self.unlisted)
    }

    pub fn has_screeners(&self) -> bool {
        !self.screeners.is_empty()
    }

    /// Whether a certificate needs no entry to spend money.
    pub fn lets_anybody_spend(&self) -> bool {
        self.unlisted >= OperatorRole::Spend
    }

    /// The listed operators whose role lets them spend money.
    pub fn spenders(&self) -> impl Iterator<Item = &str> {
        self.roles.iter().filter(|(_, role)| **role >= OperatorRole::Spend).map(|(name, _)| name.as_str())
    }
}

impl Operators {
    /// Without `roles`, operators may only read, until [`Self::adopt`] is called.
    pub fn new(roles: Option<Roles>) -> Self {
        Self { roles: RwLock::new(roles), revoked: RwLock::default() }
    }

    /// The roles in force, if they are known.
    pub fn roles(&self) -> Option<Roles> {
        self.with_roles(Roles::clone)
    }

    /// Applies these roles from now on, also on open connections.
    pub fn adopt(&self, roles: Roles) {
        *self.roles.write() = Some(roles);
    }

    /// Refuses exactly these identities from now on, whatever their role.
    pub fn revoke(&self, identities: BTreeSet<String>) {
        *self.revoked.write() = identities;
    }

    /// Whether `caller` may make this call of `holdfast.node.v1.Node`.
    pub fn authorise(&self, caller: &Identity, method: &str) -> Result<(), Error> {
        let Some((_, needed)) = required(method) else {
            return Err(Error::Internal(format!(
                "{method} is missing from the table of required roles, so nobody may call it"
            )));
        };
        // A stream would stay open after the roles have come.
        if method == "WatchEvents" && self.with_roles(|_| ()).is_none() {
            return Err(roles_unknown());
        }
        if method == "ScreenChannels" && caller.role == Role::Operator {
            return match self.with_roles(|roles| roles.screeners.contains(&caller.name)).unwrap_or(false) {
                true => self.admit(caller, method, OperatorRole::Read, false),
                false => self.admit(caller, "without an entry in operators.screeners, ScreenChannels", needed, false),
            };
        }
        self.admit(caller, method, needed, REPLICAS.contains(&method))
    }

    /// Whether `caller` may use `service`, which every gRPC server has: health checks, or reflection.
    pub fn authorise_standard(&self, caller: &Identity, service: &str) -> Result<(), Error> {
        self.admit(caller, service, OperatorRole::Read, true)
    }

    fn admit(&self, caller: &Identity, what: &str, needed: OperatorRole, replicas: bool) -> Result<(), Error> {
        if self.revoked.read().contains(&caller.to_string()) {
            return Err(Error::refused(Rule::Identity, format!("the certificate of {caller} was revoked")));
        }
        match caller.role {
            Role::Operator => match self.with_roles(|roles| roles.role_of(&caller.name)) {
                Some(has) if has >= needed => Ok(()),
                Some(has) => {
                    let name = &caller.name;
                    let mut why = format!("{what} needs the role {needed}, and operator {name} has {has}");
                    if self.with_roles(|roles| *roles == roles.at_most_reading()) == Some(true) {
                        why += &format!(
                            ". No operator may do more than read, perhaps because the database has lost data: add \
                             the table `[operators]` with `roles = {{ \"{name}\" = \"admin\" }}` and your other \
                             operators to each replica's configuration, and restart the replicas"
                        );
                    }
                    Err(Error::refused(Rule::Identity, why))
                }
                None if needed <= OperatorRole::Read => Ok(()),
                None => Err(roles_unknown()),
            },
            Role::Replica if replicas => Ok(()),
            role => Err(Error::refused(Rule::Identity, format!("{what} is not open to a {role}"))),
        }
    }

    fn with_roles<T>(&self, read: impl FnOnce(&Roles) -> T) -> Option<T> {
        self.roles.read().as_ref().map(read)
    }
}

/// A refusal would be final, and the caller may well have the role.
fn roles_unknown() -> Error {
    Error::unavailable("this replica has no table [operators], and has not read the stored roles from Postgres yet")
}

#[cfg(test)]
impl Default for Operators {
    fn default() -> Self {
        Self::new(Some(Roles::all_admins()))
    }
}

/// Calls that replicas may make.
const REPLICAS: [&str; 2] = ["GetInfo", "GetLeader"];

#[cfg(test)]
mod tests {
    use std::{env, fs, path::Path};

    use super::*;

    const CONTRACT: &str = include_str!("../../../proto/proto/holdfast/node/v1/node.proto");

    fn table(text: &str) -> Result<Roles, String> {
        toml::from_str(text).map_err(|error: toml::de::Error| error.to_string())
    }

    fn caller(role: Role, name: &str) -> Identity {
        Identity::new("test", role, name).unwrap()
    }

    /// The table of calls in docs/reference/api.md comes from the contract's comments and roles.
    /// `HOLDFAST_WRITE_DOCS=1` writes it.
    #[test]
    fn the_documented_calls_are_those_of_the_contract() {
        const START: &str = "<!-- generated: calls -->\n";
        let (mut table, mut what) = ("\n| call | role | what it does |\n|---|---|---|\n".to_owned(), String::new());
        for line in CONTRACT.lines().map(str::trim) {
            if let Some(comment) = line.strip_prefix("// ") {
                what = format!("{what} {comment}");
            } else if let Some(name) = line.strip_prefix("rpc ").and_then(|rpc| rpc.split('(').next()) {
                let (_, role) = required(name).unwrap();
                table += &format!("| `{name}` | `{role}` |{what} |\n");
                what.clear();
            } else {
                what.clear();
            }
        }
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/api.md");
        let page = fs::read_to_string(&path).unwrap();
        let (before, written) = page.split_once(START).expect("docs/reference/api.md has the mark");
        if env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
            fs::write(&path, format!("{before}{START}{table}")).unwrap();
        } else {
            assert!(written == table, "docs/reference/api.md is out of date: run this test with HOLDFAST_WRITE_DOCS=1");
        }
    }

    #[test]
    fn until_it_knows_the_roles_a_replica_grants_only_reading_and_refuses_nothing_for_good() {
        let operators = Operators::new(None);
        let ann = caller(Role::Operator, "ann");
        for (method, needed) in holdfast_proto::roles::CALLS {
            match operators.authorise(&ann, method) {
                Ok(()) => assert!(*needed <= OperatorRole::Read, "{method}"),
                Err(error) => assert!(matches!(error, Error::Unavailable { .. }), "{method}: {error}"),
            }
        }
        assert!(operators.authorise(&ann, "Diagnose").is_ok());
        assert!(operators.authorise(&ann, "WatchEvents").is_err());
        operators.adopt(table("roles.ann = 'spend'").unwrap());
        assert!(operators.authorise(&ann, "WatchEvents").is_ok());
        assert!(operators.authorise(&ann, "SendCoins").is_ok());
        assert!(matches!(operators.authorise(&ann, "CloseChannel"), Err(Error::Refused { .. })));
        assert!(matches!(operators.authorise(&caller(Role::Operator, "eve"), "Diagnose"), Err(Error::Refused { .. })));
    }

    #[test]
    fn without_a_table_all_operators_are_admins_and_with_one_only_those_listed_have_rights() {
        assert_eq!(Roles::all_admins().role_of("anybody"), OperatorRole::Admin);
        let some = table("[roles]\nshop = \"invoice\"\nlost = \"none\"").unwrap();
        assert_eq!(some.role_of("shop"), OperatorRole::Invoice);
        assert_eq!(some.role_of("lost"), OperatorRole::None);
        assert_eq!(some.role_of("anybody"), OperatorRole::None);
        let spending = table("roles = { ann = 'admin', payroll = 'spend', shop = 'invoice' }").unwrap();
        assert_eq!(Vec::from_iter(spending.spenders()), ["ann", "payroll"]);
        let open = table("unlisted = \"read\"\n[roles]\nlost = \"none\"").unwrap();
        assert_eq!((open.role_of("anybody"), open.role_of("lost")), (OperatorRole::Read, OperatorRole::None));
    }

    #[test]
    fn outdated_roles_are_lowered_and_never_raised() {
        let roles = table(r#"roles = { ann = "admin", shop = "invoice", gone = "none" }"#).unwrap().at_most_reading();
        let [read, none] = [OperatorRole::Read, OperatorRole::None];
        assert_eq!(["ann", "shop", "gone", "eve"].map(|name| roles.role_of(name)), [read, read, none, none]);
    }

    #[test]
    fn after_a_loss_of_the_roles_the_refusal_has_a_table_that_ends_it() {
        let (operators, ann) =
            (Operators::new(Some(Roles::all_admins().at_most_reading())), caller(Role::Operator, "ann.b"));
        for (method, needed) in holdfast_proto::roles::CALLS {
            assert_eq!(operators.authorise(&ann, method).is_ok(), *needed <= OperatorRole::Read, "{method}");
        }
        let why = operators.authorise(&ann, "AcceptDatabaseLoss").unwrap_err().to_string();
        let quoted: Vec<_> = why.split('`').collect();
        assert_eq!(quoted[1], "[operators]");
        operators.adopt(table(quoted[3]).unwrap());
        assert_eq!(operators.authorise(&ann, "AcceptDatabaseLoss"), Ok(()));
    }

    #[test]
    fn an_invalid_table_is_refused() {
        for (text, says) in [
            ("", "lets nobody in"),
            ("[roles]\na = \"none\"", "lets nobody in"),
            ("[roles]\na = \"root\"", "root"),
            ("[roles]\n\"A b\" = \"read\"", "A b"),
            ("unlisted = \"everything\"", "everything"),
            ("screeners = ['b']\nroles.a = 'read'", "`b` has no role"),
            ("surprise = 1", "surprise"),
        ] {
            let error = table(text).unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }

    #[test]
    fn a_screener_gains_the_right_to_screen_and_no_other() {
        let roles = "roles = { gateway = 'invoice', shop = 'invoice', lost = 'none', ann = 'admin' }";
        let operators = Operators::new(Some(table(&format!("screeners = ['gateway', 'lost']\n{roles}")).unwrap()));
        let may = |name: &str, method: &str| operators.authorise(&caller(Role::Operator, name), method).is_ok();
        let calls = holdfast_proto::roles::CALLS.iter().map(|(method, _)| *method);
        let gained: Vec<_> = calls.filter(|method| may("gateway", method) != may("shop", method)).collect();
        assert_eq!(gained, ["ScreenChannels"]);
        assert_eq!(["gateway", "ann", "lost"].map(|name| may(name, "ScreenChannels")), [true, true, false]);
        assert!(operators.authorise(&caller(Role::Front, "gateway"), "ScreenChannels").is_err());
    }

    #[test]
    fn each_role_includes_those_before_it() {
        let roles =
            table("[roles]\nn = \"none\"\nr = \"read\"\ni = \"invoice\"\ns = \"spend\"\na = \"admin\"").unwrap();
        let operators = Operators::new(Some(roles));
        for (method, names) in
            [("ListPayments", "risa"), ("CreateInvoice", "isa"), ("SendCoins", "sa"), ("CloseChannel", "a")]
        {
            for name in ["n", "r", "i", "s", "a"] {
                let allowed = operators.authorise(&caller(Role::Operator, name), method);
                assert_eq!(allowed.is_ok(), names.contains(name), "{method} by {name}");
            }
        }
        let Err(Error::Refused { rule, why }) = operators.authorise(&caller(Role::Operator, "i"), "SendCoins") else {
            panic!("not refused");
        };
        assert_eq!(rule, Rule::Identity);
        assert_eq!(why, "SendCoins needs the role spend, and operator i has invoice");
        assert!(matches!(operators.authorise(&caller(Role::Operator, "a"), "NoSuchCall"), Err(Error::Internal(_))));
        for role in [Role::Replica, Role::Front, Role::Signer] {
            assert_eq!(operators.authorise(&caller(role, "a"), "GetLeader").is_ok(), role == Role::Replica);
            assert!(operators.authorise(&caller(role, "a"), "ListPayments").is_err());
        }
    }
}
