//! Shows the header of a sealed seed to operators. Only opening the seed proves that the header is true.

use std::{io, path::Path};

use serde::Serialize;

use super::sealed::{Lock, SealedSeed, TokenCipher};

/// A name and a value to show. Never a secret.
pub type Fact = (&'static str, String);

/// The file of a sealed seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealedFile {
    Absent,
    Unreadable(String),
    Present(Summary),
}

/// The header of a sealed seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub network: String,
    pub node_id: String,
    /// Whether the node key was made in the token.
    pub identity_in_token: bool,
    pub lock: &'static str,
    #[serde(skip)]
    pub facts: Vec<Fact>,
}

impl SealedFile {
    pub fn read(path: &Path) -> Self {
        match path.symlink_metadata() {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Self::Absent,
            Err(e) => return Self::Unreadable(e.to_string()),
            Ok(_) => {}
        }
        match SealedSeed::read_any(path) {
            Ok(sealed) => Self::Present(Summary::of(&sealed)),
            Err(error) => Self::Unreadable(error.to_string()),
        }
    }
}

impl Summary {
    fn of(sealed: &SealedSeed) -> Self {
        let mut facts = vec![];
        let mut say = |name, value: String| facts.push((name, value));
        let (lock, identity_in_token) = match &sealed.header.lock {
            Lock::Passphrase(kdf) => {
                let (memory, passes, lanes) = (kdf.memory_kib, kdf.passes, kdf.lanes);
                say("key derivation", format!("argon2id, {memory} KiB, {passes} passes, {lanes} lanes"));
                ("passphrase", false)
            }
            Lock::Token(keys) => {
                if let Some(id) = keys.identity_id {
                    say("identity key id", hex::encode(id));
                }
                say("sealing key id", hex::encode(keys.seal_id));
                let cipher = match keys.cipher {
                    TokenCipher::AesGcm => "AES-256-GCM in the token",
                    TokenCipher::Ecdh { .. } => "ECDH in the token",
                };
                say("sealed by", cipher.into());
                ("token", keys.identity_id.is_some())
            }
            Lock::Kms(kms) => {
                say("sealing key", kms.key.clone());
                ("kms", false)
            }
            Lock::Vault(transit) => {
                say("sealing key", format!("{}/{}", transit.mount, transit.key));
                say("key version", transit.version().unwrap_or("unknown").into());
                ("vault", false)
            }
        };
        let (network, node_id) = (sealed.header.network.to_string(), sealed.header.node_id.to_string());
        Self { network, node_id, identity_in_token, lock, facts }
    }
}
