//! Carries out what exposes keys or loosens a rule, once the approvers of the image have agreed.
//!
//! The guard has no part in that decision. So it works when the guard is lost, and an old copy brings back no approver.

use std::{collections::BTreeMap, fs};

use holdfast_proto::{error::Error, rule::Rule};
use holdfast_sealed::v1::{self, output, task::What};
use holdfast_signer::{
    private_file::{self, SecretText},
    seed::backup::Share,
};
use zeroize::Zeroizing;

use crate::{
    calls::busy,
    machine::{Machine, Work, internal},
    programs::{Listener, encrypt},
};

/// No backup has more.
const MOST_SHARES: usize = 255;

impl Work {
    pub fn keep(&mut self, share: Zeroizing<Vec<u8>>) -> Result<(), Error> {
        if self.shares.len() == MOST_SHARES {
            return Err(Error::misuse(
                "share",
                "the machine has too many: a restore, even one that fails, removes them",
            ));
        }
        self.shares.retain(|known| *known != share);
        self.shares.push(share);
        Ok(())
    }

    /// The shares of the one backup of this node that lacks the fewest. Any operator can give others.
    fn best_backup(&self, node_id: &str) -> Vec<&[u8]> {
        let mut backups = BTreeMap::<_, Vec<&[u8]>>::new();
        for bytes in &self.shares {
            let share = SecretText::decode(bytes).ok().and_then(|text| Share::parse(text.as_str()).ok());
            if let Some(common) = share.as_ref().map(Share::common).filter(|it| it.node_id.to_string() == node_id) {
                backups.entry((common.threshold, common.id)).or_default().push(bytes);
            }
        }
        let best =
            backups.into_iter().min_by_key(|((needed, _), given)| usize::from(*needed).saturating_sub(given.len()));
        best.map(|(_, given)| given).unwrap_or_default()
    }
}

impl Machine {
    /// Returns the exit code of the signer's command.
    pub async fn carry_out(&self, request: &v1::RunRequest, listener: &Listener) -> Result<u32, Error> {
        let mut work = self.work.try_lock().map_err(|_| busy())?;
        let (id, what) = self.admit(request, &mut work)?;
        let from = |block: Option<u32>| block.map(|block| format!("--from-block={block}"));
        let (words, options): (&[&str], Vec<String>) = match what {
            What::Backup(_) => return self.back_up(listener).await,
            What::AddSigner(new) => return self.hand_over(&id, &new, listener).await,
            What::Restore(node_id) => return self.restore(&node_id, &mut work, listener).await,
            What::WithdrawReserve(_) => return self.programs.run(&["reserve", "withdraw", "--yes"], listener).await,
            What::Init(_) => self.check_empty().map(|()| (&["init"][..], vec![]))?,
            What::AcceptLoss(_) => (&["guard", "accept-loss", "--yes"], vec![]),
            What::ResetChain(reset) => (&["guard", "reset-chain", "--yes"], Vec::from_iter(from(reset.from_block))),
            What::Rescue(v1::Rescue { to, from_block }) => {
                let options = [to.map(|to| format!("--to={to}")), from(from_block)];
                (&["rescue", "--yes", "--wait"], options.into_iter().flatten().collect())
            }
        };
        let _stopped = self.signer.stopped().await;
        let words: Vec<&str> = words.iter().copied().chain(options.iter().map(String::as_str)).collect();
        self.programs.run(&words, listener).await
    }

    /// Fails unless the task has the quorum.
    pub fn approved(&self, request: &v1::RunRequest) -> Result<(v1::Task, What), Error> {
        let parsed = request.parsed().map_err(|why| Error::misuse("task", why))?;
        let (names, needed) = (request.approved_by(&self.settings.approvers), self.settings.sealed.approvals as usize);
        if names.len() < needed {
            let missing = self.settings.approvers.keys().map(String::as_str).filter(|name| !names.contains(name));
            let (given, missing) = (names.len(), Vec::from_iter(missing).join(", "));
            let why =
                format!("the task has {given} of {needed} approvals: ask {missing} for `holdfast sealed approve`");
            return Err(Error::refused(Rule::Quorum, why));
        }
        tracing::warn!(task = parsed.1.describe(), approvers = names.join("+"), "a task has its quorum");
        Ok(parsed)
    }

    /// Returns the task's id, and what it asks for.
    fn admit(&self, request: &v1::RunRequest, work: &mut Work) -> Result<([u8; 32], What), Error> {
        let (task, what) = self.approved(request)?;
        let id = task.id.as_slice().try_into().map_err(|_| Error::misuse("task", "its id must be 32 bytes"))?;
        let why = if task.machine != self.fingerprint || task.challenge != self.challenge() {
            "the task is for another machine, or this one has restarted since: request it again"
        } else if !task.node_id.is_empty() && self.recorded_node() != Some(task.node_id) {
            "the task is for another node than the one on this machine's disk"
        } else if !work.begun.insert(task.id) {
            "the task was begun before, and each counts once: request it again"
        } else {
            return Ok((id, what));
        };
        Err(Error::refused(Rule::Quorum, why))
    }

    async fn back_up(&self, listener: &Listener) -> Result<u32, Error> {
        let (sealed, folder) = (&self.settings.sealed, self.programs.folder()?);
        let options = [
            format!("--shares={}", sealed.holders.len()),
            format!("--threshold={}", sealed.threshold),
            format!("--out={}", folder.path().display()),
        ];
        let made = self.programs.signer(&["backup"]).args(options).output().await.map_err(internal)?;
        if !made.status.success() {
            return Err(Error::unavailable(String::from_utf8_lossy(&made.stderr).trim().to_owned()));
        }
        let mut files = vec![];
        for (path, (name, recipient)) in String::from_utf8_lossy(&made.stdout).lines().zip(&sealed.holders) {
            let share = Zeroizing::new(fs::read_to_string(path).map_err(internal)?);
            let backup = hex::encode(&Share::parse(&share).map_err(internal)?.common().id[..4]);
            let content = encrypt(recipient, share.as_bytes()).await?;
            files.push(v1::File { name: format!("backup-{backup}-{name}.age"), content });
        }
        for file in files {
            listener.tell(output::What::File(file)).await;
        }
        Ok(0)
    }

    async fn restore(&self, node_id: &str, work: &mut Work, listener: &Listener) -> Result<u32, Error> {
        self.check_empty()?;
        let folder = self.programs.folder()?;
        let mut words = vec!["recover".to_owned(), "--yes".to_owned(), format!("--expect-node-id={node_id}")];
        for (number, share) in work.best_backup(node_id).into_iter().enumerate() {
            let path = folder.path().join(format!("share-{number}"));
            private_file::create(&path, share).map_err(internal)?;
            words.push(path.display().to_string());
        }
        work.shares.clear();
        let _stopped = self.signer.stopped().await;
        self.programs.run(&Vec::from_iter(words.iter().map(String::as_str)), listener).await
    }
}
