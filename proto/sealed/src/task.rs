//! Tasks that expose keys or loosen a rule, and the approvers' votes on them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::{
    quorum::{ApprovalKey, Ballot},
    signer::v1::Vote,
};
use prost::Message;

use crate::{
    sha256,
    v1::{self, task::What},
};

impl v1::RunRequest {
    /// No encoded order begins with a zero byte, so no vote on one fits a task.
    fn digest(&self) -> [u8; 32] {
        sha256(&[&[0], &self.task])
    }

    pub fn approve(&mut self, key: &dyn ApprovalKey) -> Result<(), String> {
        self.votes.push(Ballot::Approve.sign(key, &[self.digest()])?.encode_to_vec());
        Ok(())
    }

    /// The keys that have approved the task.
    pub fn voters(&self) -> BTreeSet<Vec<u8>> {
        let votes = self.votes.iter().filter_map(|vote| Vote::decode(vote.as_slice()).ok());
        votes.filter(|vote| Ballot::Approve.is_signed(vote, &[self.digest()])).map(|vote| vote.key).collect()
    }

    /// Those of these approvers who have approved it.
    pub fn approved_by<'a>(&self, approvers: &'a BTreeMap<String, Vec<u8>>) -> Vec<&'a str> {
        let voters = self.voters();
        approvers.iter().filter(|(_, key)| voters.contains(*key)).map(|(name, _)| name.as_str()).collect()
    }

    /// As a file that approvers pass around. Copies with different votes can be joined with `cat`.
    pub fn to_text(&self) -> String {
        let votes = self.votes.iter().map(|vote| format!("vote {}\n", hex::encode(vote)));
        format!("task {}\n{}", hex::encode(&self.task), votes.collect::<String>())
    }

    pub fn from_text(text: &str) -> Result<Self, String> {
        let (mut tasks, mut votes) = (BTreeSet::new(), BTreeSet::new());
        for (number, line) in (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty()) {
            match line.split_once(' ').map(|(kind, bytes)| (kind, hex::decode(bytes))) {
                Some(("task", Ok(bytes))) => tasks.insert(bytes),
                Some(("vote", Ok(bytes))) => votes.insert(bytes),
                _ => return Err(format!("line {number} is neither a task nor a vote")),
            };
        }
        match (tasks.pop_first(), tasks.is_empty()) {
            (Some(task), true) => Ok(Self { task, votes: Vec::from_iter(votes) }),
            (Some(_), false) => Err("has several tasks".into()),
            (None, _) => Err("has no task".into()),
        }
    }

    /// Fails unless this version knows all that the task says.
    pub fn parsed(&self) -> Result<(v1::Task, What), String> {
        let task = v1::Task::decode(self.task.as_slice()).ok().filter(|task| task.encode_to_vec() == self.task);
        task.and_then(|task| Some((task.clone(), task.what?)))
            .ok_or_else(|| "the task is damaged, or of another version".into())
    }
}

impl What {
    /// What an approver agrees to. It has text from the task's author.
    pub fn describe(&self) -> String {
        let from = |block: &Option<u32>| block.map(|block| format!(", from block {block}")).unwrap_or_default();
        match self {
            Self::Init(_) => "create a new node".into(),
            Self::Restore(node_id) => format!(
                "restore node {node_id:?} from shares. If its guard is lost, accept that: its channels can then only be closed"
            ),
            Self::Backup(_) => "give each holder a share of the seed".into(),
            Self::AddSigner(new) => format!("give THE WHOLE SEED to machine {}", new.fingerprint()),
            Self::Rescue(v1::Rescue { to, from_block }) => {
                let to = to.as_ref().map_or_else(|| "the node's wallet".into(), |to| format!("{to:?}"));
                format!("force-close all channels, and send their money to {to}{}", from(from_block))
            }
            Self::AcceptLoss(_) => {
                "accept that the guard has lost records: all channels can then only be closed".into()
            }
            Self::ResetChain(reset) => {
                format!("forget the known blocks, and trust bitcoind's{}", from(&reset.from_block))
            }
            Self::WithdrawReserve(_) => "move the watchtower reserve to the node's wallet".into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_a_file_can_be_joined_but_not_those_of_two_tasks() {
        let file = |task: u8, vote: u8| v1::RunRequest { task: vec![task], votes: vec![vec![vote]] }.to_text();
        let joined = v1::RunRequest::from_text(&[file(1, 2), file(1, 3).replace('\n', "\r\n"), file(1, 2)].concat());
        assert_eq!(joined, Ok(v1::RunRequest { task: vec![1], votes: vec![vec![2], vec![3]] }));
        for wrong in [file(1, 2) + &file(2, 2), String::new(), "task 0".into(), "vote 00".into()] {
            assert!(v1::RunRequest::from_text(&wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_approver_never_signs_a_field_that_they_cannot_see() {
        let mut task = v1::Task { what: Some(What::Backup(v1::Empty {})), ..Default::default() }.encode_to_vec();
        assert!(v1::RunRequest { task: task.clone(), votes: vec![] }.parsed().is_ok());
        task.extend([15 << 3, 1]);
        assert!(v1::RunRequest { task, votes: vec![] }.parsed().is_err());
    }
}
