//! The file that holds a sealed seed: a readable header and a ciphertext.
//!
//! The header says which node the seed belongs to and what unseals it. It is authenticated with the ciphertext, so that
//! a seed sealed for one network or node is never taken for another's.

use std::{io, path::Path};

use bitcoin::{Network, secp256k1::PublicKey};
use chacha20poly1305::{
    XChaCha20Poly1305,
    aead::{Aead, KeyInit, Payload},
};
use cipher as _;
use holdfast_signer_keys::{Seed, error::CustodyError, random};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::private_file;

const VERSION: u32 = 1;
/// The subfolder in which a command prepares a sealed seed that is to replace the one beside it.
pub const DRAFT_FOLDER: &str = "resealing";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedSeed {
    pub header: Header,
    pub nonce: Vec<u8>,
    /// Ends with the AEAD's tag.
    pub ciphertext: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub network: Network,
    pub node_id: PublicKey,
    pub lock: Lock,
}

/// What unseals the seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lock {
    /// XChaCha20-Poly1305 under a key that Argon2id (RFC 9106) makes from a passphrase.
    Passphrase(Argon2id),
    /// A key of a PKCS#11 token.
    Token(TokenKeys),
    /// XChaCha20-Poly1305 under a data key that AWS KMS encrypted.
    Kms(DataKey),
    /// XChaCha20-Poly1305 under a data key that Vault's Transit engine encrypted.
    Vault(TransitKey),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Argon2id {
    pub memory_kib: u32,
    pub passes: u32,
    pub lanes: u32,
    pub salt: [u8; 16],
}

/// An encrypted data key. KMS binds it to the network and the node id (its encryption context).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataKey {
    /// The ARN of the KMS key that encrypted it, and can decrypt it.
    pub key: String,
    pub data_key: Vec<u8>,
}

/// A data key, and the key of Vault that encrypted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransitKey {
    pub mount: String,
    pub key: String,
    /// Vault's ciphertext: `vault:v<version>:<Base64>`.
    pub data_key: String,
}

impl TransitKey {
    /// The version of Vault's key. A `min_decryption_version` above it locks this file.
    pub fn version(&self) -> Option<&str> {
        Some(self.data_key.strip_prefix("vault:v")?.split_once(':')?.0)
    }
}

/// The CKA_IDs of the keys that `init` made in the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenKeys {
    /// The node's key pair, unless the node key derives from the seed.
    pub identity_id: Option<[u8; 16]>,
    pub seal_id: [u8; 16],
    pub cipher: TokenCipher,
}

/// How the token's key encrypts the seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenCipher {
    /// AES-256-GCM, inside the token.
    AesGcm,
    /// XChaCha20-Poly1305 under a key from an ECDH of the token's key with this point, for tokens without AES-GCM.
    Ecdh { ephemeral: PublicKey },
}

impl SealedSeed {
    /// Encrypts `seed` with XChaCha20-Poly1305 under `key`.
    pub fn seal(header: Header, key: &[u8; 32], seed: &Seed) -> Result<Self, CustodyError> {
        let nonce: Zeroizing<[u8; 24]> = random()?;
        let ciphertext = XChaCha20Poly1305::new(key.into())
            .encrypt(&(*nonce).into(), Payload { msg: seed.as_slice(), aad: &header.associated_data() })
            .map_err(|_| CustodyError::Wrong("the seed could not be encrypted".into()))?;
        Ok(Self { header, nonce: nonce.to_vec(), ciphertext })
    }

    /// Decrypts what [`seal`](Self::seal) encrypted. None if `key` is wrong, or if anything was changed.
    pub fn open(&self, key: &[u8; 32]) -> Option<Seed> {
        let nonce: [u8; 24] = self.nonce.as_slice().try_into().ok()?;
        let payload = Payload { msg: &self.ciphertext, aad: &self.header.associated_data() };
        let opened = Zeroizing::new(XChaCha20Poly1305::new(key.into()).decrypt(&nonce.into(), payload).ok()?);
        let mut seed = Seed::default();
        if opened.len() != seed.len() {
            return None;
        }
        seed.copy_from_slice(&opened);
        Some(seed)
    }

    /// Writes a new file. Never replaces one.
    pub fn create(&self, path: &Path) -> Result<(), CustodyError> {
        self.write(path, private_file::create)
    }

    /// Replaces the file atomically. Through a link, replaces its target, so that no old copy stays behind.
    pub fn replace(&self, path: &Path) -> Result<(), CustodyError> {
        self.write(path, |path, text| private_file::replace(&path.canonicalize()?, text))
    }

    fn write(&self, path: &Path, write: fn(&Path, &[u8]) -> io::Result<()>) -> Result<(), CustodyError> {
        let text = format!("{PREAMBLE}{}", toml::to_string(&Document::from(self)).map_err(|e| fail(path, e))?);
        write(path, text.as_bytes()).map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => exists(path),
            _ => CustodyError::Unavailable(format!("sealed seed {}: {e}", path.display())),
        })
    }

    /// Reads the file, whichever node it belongs to.
    pub(crate) fn read_any(path: &Path) -> Result<Self, CustodyError> {
        let text = private_file::read_text(path, "sealed seed")?;
        let document: Document = toml::from_str(text.as_str()).map_err(|e| fail(path, e.message()))?;
        Self::try_from(document).map_err(|e| fail(path, e))
    }

    /// Reads the file. Fails if it belongs to another network or node.
    pub fn read(path: &Path, network: Network, node_id: &PublicKey) -> Result<Self, CustodyError> {
        let sealed = Self::read_any(path)?;
        if sealed.header.network != network {
            return Err(fail(path, format!("is for network {}, not {network}", sealed.header.network)));
        }
        if sealed.header.node_id != *node_id {
            return Err(fail(path, format!("belongs to node {}, not {node_id}", sealed.header.node_id)));
        }
        Ok(sealed)
    }
}

/// Refuses a path that exists, so that `init` stops before it creates any key.
pub fn refuse_existing(path: &Path) -> Result<(), CustodyError> {
    match path.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(CustodyError::Unavailable(format!("sealed seed {}: {e}", path.display()))),
        Ok(_) => Err(exists(path)),
    }
}

impl Header {
    /// The associated data of the AEAD: every field of the header, each after its length.
    pub(crate) fn associated_data(&self) -> Vec<u8> {
        let mut data = Vec::new();
        let mut put = |field: &[u8]| {
            data.extend_from_slice(&(field.len() as u32).to_be_bytes());
            data.extend_from_slice(field);
        };
        put(b"holdfast sealed seed");
        put(&VERSION.to_be_bytes());
        put(self.network.to_string().as_bytes());
        put(&self.node_id.serialize());
        match &self.lock {
            Lock::Passphrase(kdf) => {
                put(b"passphrase");
                put(&kdf.memory_kib.to_be_bytes());
                put(&kdf.passes.to_be_bytes());
                put(&kdf.lanes.to_be_bytes());
                put(&kdf.salt);
            }
            Lock::Token(keys) => {
                put(b"token");
                put(keys.identity_id.as_ref().map_or(&[], |id| id.as_slice()));
                put(&keys.seal_id);
                put(keys.cipher.name().as_bytes());
                if let TokenCipher::Ecdh { ephemeral } = keys.cipher {
                    put(&ephemeral.serialize());
                }
            }
            Lock::Kms(kms) => {
                put(b"kms");
                put(kms.key.as_bytes());
                put(&kms.data_key);
            }
            Lock::Vault(transit) => {
                put(b"vault");
                put(transit.mount.as_bytes());
                put(transit.key.as_bytes());
                put(transit.data_key.as_bytes());
            }
        }
        data
    }
}

const PREAMBLE: &str = "\
# The encrypted seed of a Holdfast signer. All channel and wallet keys derive from it, so keep a copy in a second place.
# Only what is named below can decrypt it. Do not edit this file: every field is authenticated.

";

/// The content of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    version: u32,
    network: String,
    node_id: String,
    nonce: String,
    ciphertext: String,
    passphrase: Option<PassphraseTable>,
    token: Option<TokenTable>,
    kms: Option<KmsTable>,
    vault: Option<VaultTable>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PassphraseTable {
    kdf: String,
    cipher: String,
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenTable {
    cipher: String,
    identity_id: Option<String>,
    seal_id: String,
    ephemeral: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KmsTable {
    cipher: String,
    key: String,
    data_key: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct VaultTable {
    cipher: String,
    mount: String,
    key: String,
    data_key: String,
}

const KDF: &str = "argon2id";
const XCHACHA: &str = "xchacha20-poly1305";
const AES_GCM: &str = "aes-256-gcm";
const ECDH: &str = "ecdh-secp256k1-xchacha20-poly1305";

impl TokenCipher {
    fn name(&self) -> &'static str {
        match self {
            Self::AesGcm => AES_GCM,
            Self::Ecdh { .. } => ECDH,
        }
    }

    fn parse(name: &str, ephemeral: Option<&str>) -> Result<Self, String> {
        match (name, ephemeral) {
            (AES_GCM, None) => Ok(Self::AesGcm),
            (ECDH, Some(point)) => {
                let ephemeral = point.parse().map_err(|_| format!("ephemeral `{point}` is not a point"))?;
                Ok(Self::Ecdh { ephemeral })
            }
            (AES_GCM, Some(_)) => Err(format!("cipher {AES_GCM} has no field ephemeral")),
            (ECDH, None) => Err(format!("cipher {ECDH} needs the field ephemeral")),
            _ => Err(format!("cipher `{name}` is not known; this program reads {AES_GCM} and {ECDH}")),
        }
    }
}

impl From<&SealedSeed> for Document {
    fn from(sealed: &SealedSeed) -> Self {
        let (passphrase, token, kms, vault) = match &sealed.header.lock {
            Lock::Passphrase(kdf) => {
                let table = PassphraseTable {
                    kdf: KDF.into(),
                    cipher: XCHACHA.into(),
                    memory_kib: kdf.memory_kib,
                    passes: kdf.passes,
                    lanes: kdf.lanes,
                    salt: hex::encode(kdf.salt),
                };
                (Some(table), None, None, None)
            }
            Lock::Token(keys) => {
                let table = TokenTable {
                    cipher: keys.cipher.name().into(),
                    identity_id: keys.identity_id.map(hex::encode),
                    seal_id: hex::encode(keys.seal_id),
                    ephemeral: match keys.cipher {
                        TokenCipher::AesGcm => None,
                        TokenCipher::Ecdh { ephemeral } => Some(ephemeral.to_string()),
                    },
                };
                (None, Some(table), None, None)
            }
            Lock::Kms(kms) => {
                let table =
                    KmsTable { cipher: XCHACHA.into(), key: kms.key.clone(), data_key: hex::encode(&kms.data_key) };
                (None, None, Some(table), None)
            }
            Lock::Vault(transit) => {
                let TransitKey { mount, key, data_key } = transit.clone();
                (None, None, None, Some(VaultTable { cipher: XCHACHA.into(), mount, key, data_key }))
            }
        };
        Self {
            version: VERSION,
            network: sealed.header.network.to_string(),
            node_id: sealed.header.node_id.to_string(),
            nonce: hex::encode(&sealed.nonce),
            ciphertext: hex::encode(&sealed.ciphertext),
            passphrase,
            token,
            kms,
            vault,
        }
    }
}

impl TryFrom<Document> for SealedSeed {
    type Error = String;

    fn try_from(document: Document) -> Result<Self, String> {
        let Document { version, network, node_id, nonce, ciphertext, passphrase, token, kms, vault } = document;
        if version != VERSION {
            return Err(format!("has version {version}, this program reads {VERSION}"));
        }
        let named = |field: &str, want: &str, got: &str| match got == want {
            true => Ok(()),
            false => Err(format!("{field} `{got}` is not known; this program reads {want}")),
        };
        let lock = match (passphrase, token, kms, vault) {
            (Some(table), None, None, None) => {
                named("kdf", KDF, &table.kdf)?;
                named("cipher", XCHACHA, &table.cipher)?;
                let PassphraseTable { memory_kib, passes, lanes, .. } = table;
                Lock::Passphrase(Argon2id { memory_kib, passes, lanes, salt: array("salt", &table.salt)? })
            }
            (None, Some(table), None, None) => Lock::Token(TokenKeys {
                identity_id: table.identity_id.map(|id| array("identity_id", &id)).transpose()?,
                seal_id: array("seal_id", &table.seal_id)?,
                cipher: TokenCipher::parse(&table.cipher, table.ephemeral.as_deref())?,
            }),
            (None, None, Some(table), None) => {
                named("cipher", XCHACHA, &table.cipher)?;
                Lock::Kms(DataKey { key: table.key, data_key: bytes("data_key", &table.data_key)? })
            }
            (None, None, None, Some(VaultTable { cipher, mount, key, data_key })) => {
                named("cipher", XCHACHA, &cipher)?;
                Lock::Vault(TransitKey { mount, key, data_key })
            }
            _ => return Err("must have one of the tables passphrase, token, kms and vault".into()),
        };
        let network = network.parse().map_err(|_| format!("network `{network}` is not known"))?;
        let node_id = node_id.parse().map_err(|_| format!("node_id `{node_id}` is not a public key"))?;
        let header = Header { network, node_id, lock };
        Ok(Self { header, nonce: bytes("nonce", &nonce)?, ciphertext: bytes("ciphertext", &ciphertext)? })
    }
}

fn bytes(field: &str, text: &str) -> Result<Vec<u8>, String> {
    hex::decode(text).map_err(|e| format!("{field}: {e}"))
}

fn array<const N: usize>(field: &str, text: &str) -> Result<[u8; N], String> {
    bytes(field, text)?.try_into().map_err(|_| format!("{field} must have {N} bytes"))
}

fn exists(path: &Path) -> CustodyError {
    CustodyError::Wrong(format!("sealed seed {} already exists and is never replaced", path.display()))
}

fn fail(path: &Path, why: impl std::fmt::Display) -> CustodyError {
    CustodyError::Wrong(format!("sealed seed {}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cipher wipes its key and its key stream only with the feature `zeroize` of two crates.
    const _: fn() = || {
        fn is_wiped<T: zeroize::ZeroizeOnDrop>() {}
        is_wiped::<XChaCha20Poly1305>();
        is_wiped::<chacha20::XChaCha20>();
    };

    fn samples() -> [SealedSeed; 6] {
        let node_id = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798".parse().unwrap();
        let kdf = Argon2id { memory_kib: 65536, passes: 3, lanes: 4, salt: [7; 16] };
        let keys = TokenKeys { identity_id: Some([1; 16]), seal_id: [2; 16], cipher: TokenCipher::AesGcm };
        let ecdh = TokenKeys { cipher: TokenCipher::Ecdh { ephemeral: node_id }, ..keys };
        let child = TokenKeys { identity_id: None, ..keys };
        let key = "arn:aws:kms:eu-central-1:111122223333:key/1".to_owned();
        let kms = DataKey { key, data_key: vec![5; 96] };
        let transit = TransitKey { mount: "transit".into(), key: "node".into(), data_key: "vault:v1:AAAA".into() };
        let [keys, ecdh, child] = [keys, ecdh, child].map(Lock::Token);
        [Lock::Passphrase(kdf), keys, ecdh, child, Lock::Kms(kms), Lock::Vault(transit)].map(|lock| SealedSeed {
            header: Header { network: Network::Regtest, node_id, lock },
            nonce: vec![3; 12],
            ciphertext: vec![4; 48],
        })
    }

    #[test]
    fn a_sealed_seed_survives_its_file() {
        for sealed in samples() {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("seed.sealed");
            sealed.create(&path).unwrap();
            let node_id = sealed.header.node_id;
            assert_eq!(SealedSeed::read(&path, Network::Regtest, &node_id), Ok(sealed.clone()));
            assert!(matches!(SealedSeed::read(&path, Network::Bitcoin, &node_id), Err(CustodyError::Wrong(_))));
            let other = "02c6047f9441ed7d6d3045406e95c07cd85c778e4b8cef3ca7abac09b95c709ee5".parse().unwrap();
            assert!(matches!(SealedSeed::read(&path, Network::Regtest, &other), Err(CustodyError::Wrong(_))));
            assert!(matches!(sealed.create(&path), Err(CustodyError::Wrong(_))));
        }
    }

    #[test]
    fn each_field_of_the_header_is_authenticated() {
        for sealed in samples() {
            let header = sealed.header;
            let mut others = vec![Header { network: Network::Bitcoin, ..header.clone() }];
            others.push(Header { node_id: header.node_id.negate(&secp256k1::Secp256k1::new()), ..header.clone() });
            let changed: Vec<Lock> = match header.lock.clone() {
                Lock::Passphrase(kdf) => [
                    Argon2id { memory_kib: 8, ..kdf.clone() },
                    Argon2id { passes: 1, ..kdf.clone() },
                    Argon2id { lanes: 1, ..kdf.clone() },
                    Argon2id { salt: [8; 16], ..kdf },
                ]
                .map(Lock::Passphrase)
                .into(),
                Lock::Token(keys) => {
                    let ephemeral = header.node_id.negate(&secp256k1::Secp256k1::new());
                    [
                        TokenKeys { identity_id: Some([9; 16]), ..keys },
                        TokenKeys { identity_id: keys.identity_id.xor(Some([1; 16])), ..keys },
                        TokenKeys { seal_id: [9; 16], ..keys },
                        TokenKeys { cipher: TokenCipher::Ecdh { ephemeral }, ..keys },
                    ]
                    .map(Lock::Token)
                    .into()
                }
                Lock::Kms(kms) => {
                    let key = kms.key.replace("eu-central", "eu-west");
                    [DataKey { key, ..kms.clone() }, DataKey { data_key: vec![6; 96], ..kms }].map(Lock::Kms).into()
                }
                Lock::Vault(transit) => [
                    TransitKey { mount: "other".into(), ..transit.clone() },
                    TransitKey { key: "other".into(), ..transit.clone() },
                    TransitKey { data_key: "vault:v2:AAAA".into(), ..transit },
                ]
                .map(Lock::Vault)
                .into(),
            };
            others.extend(changed.into_iter().map(|lock| Header { lock, ..header.clone() }));
            for other in others {
                assert_ne!(other.associated_data(), header.associated_data());
            }
        }
    }
}
