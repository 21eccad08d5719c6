//! The page's first screen: each part of the deployment with its state, who leads, and where the keys are.

use std::collections::BTreeSet;

use super::text::lasted;
use crate::snapshot::{Part, Snapshot};

/// One replica, signer, front, database server or bitcoind.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub state: MemberState,
    /// Why it does not work, or else a figure about it. It may be empty.
    pub detail: String,
}

impl Member {
    pub fn new(name: impl Into<String>, state: MemberState, detail: impl Into<String>) -> Self {
        Self { name: name.into(), state, detail: detail.into() }
    }

    fn with_fact(mut self, fact: Option<String>) -> Self {
        if let Some(fact) = fact {
            self.detail = if self.detail.is_empty() { fact } else { format!("{fact}, {}", self.detail) };
        }
        self
    }
}

impl From<&Part> for Member {
    fn from(part: &Part) -> Self {
        match &part.away {
            Some(why) => Self::new(&part.name, MemberState::Down, why),
            None => Self::new(&part.name, MemberState::Up, part.took.map(lasted).unwrap_or_default()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    Leader,
    Primary,
    Standby,
    Up,
    Draining,
    Unknown,
    Paused,
    NotReady,
    CutOff,
    Down,
}

impl MemberState {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Primary => "primary",
            Self::Standby => "standby",
            Self::Up => "up",
            Self::Draining => "draining",
            Self::Unknown => "unknown",
            Self::Paused => "paused",
            Self::NotReady => "not ready",
            Self::CutOff => "cut off",
            Self::Down => "down",
        }
    }

    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Leader | Self::Primary | Self::Standby | Self::Up => "good",
            Self::Draining | Self::Unknown => "risk",
            Self::Paused | Self::NotReady | Self::CutOff | Self::Down => "bad",
        }
    }
}

/// What protects a signer's keys, as the signer reports it.
#[derive(Clone, Debug)]
pub struct Custody {
    /// The value of `custody.backend` in the signer's configuration.
    pub backend: String,
    /// Whether the node key stays in a token. Otherwise the signer derives it from the seed.
    pub has_node_key: bool,
}

impl Custody {
    fn describe(&self) -> String {
        let place = match self.backend.as_str() {
            "file" => "a passphrase",
            "pkcs11" => "a PKCS#11 token",
            "aws-kms" => "AWS KMS",
            "aws-secretsmanager" => "AWS Secrets Manager",
            "vault" => "Vault",
            newer => newer,
        };
        match self.has_node_key {
            true => format!("The node key stays in {place}, which also unlocks the signer's seed."),
            false => format!("The keys are in the signer's memory, unlocked by {place}."),
        }
    }
}

/// Says where the keys are, with one sentence for each kind of custody in use.
pub(super) fn keys(s: &Snapshot) -> BTreeSet<String> {
    s.watched.custody.values().map(Custody::describe).collect()
}

pub(super) struct Group {
    pub title: &'static str,
    pub members: Vec<Member>,
}

/// `us` is the name of this replica.
pub(super) fn groups(s: &Snapshot, us: &str) -> [Group; 5] {
    [
        Group { title: "Replicas", members: replicas(s, us) },
        Group { title: "Signers", members: signers(s) },
        Group { title: "Fronts", members: fronts(s) },
        Group { title: "Databases", members: s.watched.databases.clone() },
        Group { title: "bitcoind", members: bitcoinds(s) },
    ]
}

fn replicas(s: &Snapshot, us: &str) -> Vec<Member> {
    let state = match (s.leading, s.away.is_empty()) {
        (true, _) => MemberState::Leader,
        (false, true) => MemberState::Standby,
        (false, false) => MemberState::NotReady,
    };
    let mut all = s.watched.other_replicas.clone();
    all.push(Member::new(us, state, "serves this page"));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

fn signers(s: &Snapshot) -> Vec<Member> {
    let member = |signer: &Part| {
        let mut member = Member::from(signer);
        if signer.away.is_none() && s.watched.paused_by.is_some() {
            member.state = MemberState::Paused;
        }
        member.with_fact(s.watched.custody.get(&signer.name).map(|custody| custody.backend.clone()))
    };
    s.watched.signers.iter().map(member).collect()
}

fn fronts(s: &Snapshot) -> Vec<Member> {
    match (s.leading, s.watched.fronts.is_empty()) {
        (true, false) => s.watched.fronts.clone(),
        (true, true) => vec![Member::new("all", MemberState::Down, "none follows the leader")],
        (false, _) => vec![Member::new("all", MemberState::Unknown, "see the leader's page")],
    }
}

fn bitcoinds(s: &Snapshot) -> Vec<Member> {
    let mut all = Vec::new();
    for one in &s.watched.bitcoinds {
        let pruned = one.pruned_below.map(|oldest| format!("pruned below {oldest}"));
        all.push(
            Member::from(&one.part).with_fact(pruned).with_fact(one.height.map(|height| format!("block {height}"))),
        );
    }
    // They may answer, and still lack fee estimates or a block.
    if all.iter().any(|one| one.state == MemberState::Up) {
        let lack = s.watched.parts.iter().find(|part| part.name == "bitcoind").and_then(|part| part.away.as_ref());
        all.extend(lack.map(|why| Member::new("all", MemberState::NotReady, why)));
    }
    all
}
