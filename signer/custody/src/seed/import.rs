//! Imports the seeds of other programs: LDK and ldk-node.
//!
//! LDK's `KeysManager` takes 32 bytes. ldk-node has 64, from its file `keys_seed` or from a BIP 39 mnemonic. It makes a
//! BIP 32 master key of them, and gives the private half of that to `KeysManager`. Its on-chain wallet derives from the
//! whole master key (m/84'), so it cannot be restored from the 32 bytes.

use std::path::PathBuf;

use bip39::Mnemonic;
use bitcoin::{Network, bip32::Xpriv};
use holdfast_input::file;
use holdfast_signer_keys::{Seed, error::CustodyError};
use zeroize::Zeroizing;

use crate::private_file::{self, SecretText};

const PASSPHRASE: &str = "mnemonic's passphrase file";

/// The files that a seed comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// LDK's 32 bytes, binary or hexadecimal.
    Ldk(PathBuf),
    /// The 64 bytes of ldk-node's `keys_seed`, binary or hexadecimal.
    LdkNode(PathBuf),
    /// The BIP 39 mnemonic of ldk-node, and its passphrase if it has one.
    Mnemonic { words: PathBuf, passphrase: Option<PathBuf> },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    #[error(transparent)]
    Read(#[from] CustodyError),
    #[error("{}: {why}", path.display())]
    Content { path: PathBuf, why: String },
}

impl Origin {
    pub fn read(&self) -> Result<Seed, OriginError> {
        let (path, seed) = match self {
            Self::Ldk(path) => (path, parse_ldk(&private_file::read(path, "seed")?)),
            Self::LdkNode(path) => (path, parse_ldk_node(&private_file::read(path, "seed")?)),
            Self::Mnemonic { words, passphrase } => {
                let passphrase =
                    passphrase.as_deref().map(|path| private_file::read_line(path, PASSPHRASE)).transpose()?;
                let passphrase = passphrase.as_ref().map_or("", |passphrase| passphrase.as_str());
                let text =
                    SecretText::decode(&private_file::read(words, "mnemonic")?).map_err(|error| error.to_string());
                (words, text.and_then(|text| from_mnemonic(text.as_str(), passphrase)))
            }
        };
        seed.map_err(|why| OriginError::Content { path: path.clone(), why })
    }

    /// The seed that earlier releases imported if the passphrase file had a byte order mark. `None` without a passphrase.
    pub fn read_marked(&self) -> Result<Option<Seed>, OriginError> {
        let Self::Mnemonic { words, passphrase: Some(passphrase) } = self else { return Ok(None) };
        let passphrase = private_file::read_line(passphrase, PASSPHRASE)?.marked()?;
        let seed = from_mnemonic(private_file::read_text(words, "mnemonic")?.as_str(), passphrase.as_str());
        seed.map(Some).map_err(|why| OriginError::Content { path: words.clone(), why })
    }
}

/// As ldk-node derives LDK's seed from its 64 bytes.
pub(crate) fn from_ldk_node(entropy: &[u8; 64]) -> Seed {
    // A hash is not a valid key with a probability of 2^-127, and then ldk-node does not start either. The network only
    // changes how an extended key is printed.
    let mut master = Xpriv::new_master(Network::Bitcoin, entropy).expect("all but one in 2^127 hashes are valid keys");
    let seed = Zeroizing::new(master.private_key.secret_bytes());
    master.private_key.non_secure_erase();
    seed
}

/// As ldk-node derives LDK's seed from an English BIP 39 mnemonic. The passphrase may be empty.
pub(crate) fn from_mnemonic(words: &str, passphrase: &str) -> Result<Seed, String> {
    // Allocate the full capacity at once, because growing would leave copies in memory.
    let mut normal = Zeroizing::new(String::with_capacity(words.len()));
    for word in words.split_whitespace() {
        if !normal.is_empty() {
            normal.push(' ');
        }
        normal.push_str(word);
    }
    // Some people write them in capitals.
    normal.make_ascii_lowercase();
    let mnemonic = Mnemonic::parse(normal.as_str()).map_err(explain)?;
    Ok(from_ldk_node(&Zeroizing::new(mnemonic.to_seed(passphrase))))
}

/// Never quotes a word, because errors are printed and logged.
fn explain(error: bip39::Error) -> String {
    match error {
        bip39::Error::BadWordCount(count) => format!("has {count} words; a BIP 39 mnemonic has 12, 15, 18, 21 or 24"),
        bip39::Error::UnknownWord(index) => format!("word {} is not in BIP 39's English list", index + 1),
        bip39::Error::InvalidChecksum => "its checksum is wrong: a word is wrong, or out of order".into(),
        _ => "is not a BIP 39 mnemonic".into(),
    }
}

fn parse_ldk(content: &[u8]) -> Result<Seed, String> {
    match content.len() {
        64 if !is_hex(content) => Err("has 64 bytes, must have 32: is it ldk-node's keys_seed?".into()),
        _ => exactly(content),
    }
}

fn parse_ldk_node(content: &[u8]) -> Result<Seed, String> {
    exactly(content).map(|entropy| from_ldk_node(&entropy))
}

/// Reads `N` bytes, binary or hexadecimal.
fn exactly<const N: usize>(content: &[u8]) -> Result<Zeroizing<[u8; N]>, String> {
    let mut bytes = Zeroizing::new([0; N]);
    let text = file::decoded(content).unwrap_or_default();
    let text = text.trim_ascii().as_bytes();
    // If all bytes are hexadecimal digits, they encode a shorter secret.
    if content.len() == N && !is_hex(content) {
        bytes.copy_from_slice(content);
    } else if !(text.len() == 2 * N && is_hex(text) && hex::decode_to_slice(text, bytes.as_mut_slice()).is_ok()) {
        return Err(format!("has {} bytes, must have {N} or {} hexadecimal digits", content.len(), 2 * N));
    }
    if bytes.iter().all(|byte| *byte == 0) {
        return Err("has only zeros".into());
    }
    Ok(bytes)
}

fn is_hex(content: &[u8]) -> bool {
    content.iter().all(u8::is_ascii_hexdigit)
}

#[cfg(test)]
mod tests {
    use holdfast_signer_keys::SeedIdentity;

    use super::*;

    const WORDS: &str = "legal winner thank year wave sausage worth useful legal winner thank yellow";

    /// The second test vector of BIP 39, and its BIP 32 derivation, step by step.
    #[test]
    fn a_mnemonic_is_the_private_key_of_its_master_key() {
        let entropy: [u8; 64] = hex::decode(
            "2e8905819b8723fe2c1d161860e5ee1830318dbf49a83bd451cfb8440c28bd6fa457fe1296106559a3c80937a1c1069be3a3a5bd381ee6\
             260e8d9739fce1f607",
        )
        .unwrap()
        .try_into()
        .unwrap();
        let seed = from_mnemonic(WORDS, "TREZOR").unwrap();
        assert_eq!(*seed, *from_ldk_node(&entropy));
        for network in [Network::Bitcoin, Network::Regtest] {
            let master = Xpriv::new_master(network, &entropy).unwrap();
            assert_eq!(*seed, master.private_key.secret_bytes());
        }
        assert_ne!(*seed, *from_mnemonic(WORDS, "").unwrap());
    }

    #[test]
    fn spaces_lines_and_capitals_do_not_matter() {
        let seed = from_mnemonic(WORDS, "").unwrap();
        let shaped = WORDS.replace(' ', " \n\t").to_uppercase() + "\n";
        assert_eq!(*from_mnemonic(&shaped, "").unwrap(), *seed);
    }

    #[test]
    fn a_wrong_mnemonic_is_explained_without_its_words() {
        for (words, says) in [
            (String::new(), "0 words"),
            (WORDS.replace(" yellow", ""), "11 words"),
            (WORDS.replace("thank", "thanx"), "word 3 "),
            (WORDS.replace("yellow", "legal"), "checksum"),
        ] {
            let why = from_mnemonic(&words, "").unwrap_err();
            assert!(why.contains(says), "{why}");
            assert!(!why.contains("thanx") && !why.contains("legal"), "{why}");
        }
    }

    #[test]
    fn seeds_are_bytes_or_digits_and_of_one_length() {
        let seed = parse_ldk(&[7; 32]).unwrap();
        assert_eq!(*seed, [7; 32]);
        assert_eq!(*parse_ldk("07".repeat(32).as_bytes()).unwrap(), [7; 32]);
        assert_eq!(*parse_ldk(("07".repeat(32) + "\n").as_bytes()).unwrap(), [7; 32]);
        assert_eq!(*parse_ldk_node(&[7; 64]).unwrap(), *from_ldk_node(&[7; 64]));
        assert_eq!(*parse_ldk_node("07".repeat(64).as_bytes()).unwrap(), *from_ldk_node(&[7; 64]));
        assert!(SeedIdentity::new(&seed).is_ok());
        assert!(parse_ldk(&[7; 64]).unwrap_err().contains("keys_seed"));
        for content in [&[][..], &[7; 31], &[7; 33], &[b'g'; 65], &[0; 32], &[b'0'; 64], &[b'7'; 32]] {
            assert!(parse_ldk(content).is_err(), "{content:?}");
        }
        assert!(parse_ldk_node(&[7; 32]).is_err() && parse_ldk_node(&[0; 64]).is_err());
    }
}
