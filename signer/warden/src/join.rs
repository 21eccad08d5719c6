//! The seed's way to a further sealed signer. It leaves encrypted to a key that exists only in the new machine's memory,
//! and only after that machine has proved that it runs the same image.

use std::fs;

use holdfast_proto::{error::Error, rule::Rule};
use holdfast_sealed::v1::{self, output, task::What};
use holdfast_signer::{guard::GuardConfig, private_file};
use prost::Message;
use zeroize::Zeroizing;

use crate::{
    calls::busy,
    machine::{Machine, internal, make_folder_of},
    programs::{Listener, decrypt, encrypt},
};

impl Machine {
    /// The quorum has vouched for the new machine's fingerprint, by approving a task that contains its attestation.
    pub async fn hand_over(&self, nonce: &[u8; 32], new: &v1::Attestation, listener: &Listener) -> Result<u32, Error> {
        let refused = |why: &str| Error::refused(Rule::Sealed, format!("the new machine gets no seed: {why}"));
        if matches!(self.settings.signer.guard, GuardConfig::Embedded) {
            return Err(refused("several signers need a guard in Postgres"));
        }
        let state = new.verify(nonce, &new.fingerprint(), &self.release).map_err(|why| refused(&why.to_string()))?;
        if !state.is_new || state.has_seed {
            return Err(refused("its disk must be empty, and created in this boot"));
        }
        let read = |path| fs::read(path).map(Zeroizing::new).map_err(|_| refused("this machine has none"));
        let (passphrase, seed) = (read(&self.settings.custody.passphrase_file)?, read(&self.settings.custody.path)?);
        let keys = Zeroizing::new([passphrase.trim_ascii(), b"\n", &seed].concat());
        let (name, content) =
            (format!("keys-{}.age", &new.fingerprint()[..8]), encrypt(&state.recipient, &keys).await?);
        listener.tell(output::What::File(v1::File { name, content })).await;
        Ok(0)
    }

    /// Anybody can encrypt a seed to this machine. So it takes only that of the node which the quorum has named.
    pub async fn join(&self, request: v1::JoinRequest, listener: &Listener) -> Result<u32, Error> {
        let _work = self.work.try_lock().map_err(|_| busy())?;
        self.check_empty()?;
        let foreign =
            || Error::misuse("keys", "are not for this machine, or it has restarted since: request them again");
        let (task, what) = self.approved(&request.task.unwrap_or_default())?;
        let is_for_us = |new: &v1::Attestation| {
            v1::State::decode(new.state.as_slice()).is_ok_and(|state| state.challenge == self.challenge())
        };
        if !matches!(&what, What::AddSigner(new) if is_for_us(new)) {
            return Err(foreign());
        }
        let keys = decrypt(&self.identity, &request.keys).await.map_err(|_| foreign())?;
        let end = keys.iter().position(|byte| *byte == b'\n').ok_or_else(foreign)?;
        let (passphrase_file, seed_file) = (&self.settings.custody.passphrase_file, &self.settings.custody.path);
        let own = Zeroizing::new(fs::read(passphrase_file).map_err(internal)?);
        let _stopped = self.signer.stopped().await;
        make_folder_of(seed_file).map_err(internal)?;
        private_file::replace(passphrase_file, &keys[..end]).map_err(internal)?;
        private_file::replace(seed_file, &keys[end + 1..]).map_err(internal)?;
        let result = self.programs.run(&["join", &format!("--expect-node-id={}", task.node_id)], listener).await;
        if result != Ok(0) {
            // A stranger's passphrase must not come to guard a later seed.
            private_file::replace(passphrase_file, &own).and_then(|()| fs::remove_file(seed_file)).map_err(internal)?;
        }
        result
    }
}
