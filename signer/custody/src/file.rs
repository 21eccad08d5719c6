//! The seed in a file, encrypted with a passphrase.
//!
//! This protects the seed on a stolen disk or backup. It does not protect it from an attacker on the running machine,
//! who can read the passphrase as well.

use std::path::Path;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_custody_config::FileCustody;
use holdfast_signer_keys::{Seed, error::CustodyError, memory::on_clean_stack, random};
use zeroize::Zeroizing;

use super::{backend::Custody, seed_only::SeedOnly};
use crate::{
    private_file::{self, SecretText},
    seed::sealed::{self, Argon2id, Header, Lock, SealedSeed},
};

const NAME: &str = "file";

/// The recommendation of RFC 9106, section 4, for machines with little memory: 64 MiB, three passes, four lanes.
const MEMORY_KIB: u32 = 64 * 1024;
const PASSES: u32 = 3;
const LANES: u32 = 4;
/// Limits for the header, which is used before it can be authenticated. An attacker who can write the file must not be
/// able to exhaust the machine's memory or time.
const MAX_MEMORY_KIB: u32 = 4 * MEMORY_KIB;
const MAX_PASSES: u32 = 16;
const MAX_LANES: u32 = 16;

/// Encrypts a fresh seed. Fails if the file exists.
pub fn init(config: &FileCustody, network: Network) -> Result<SeedOnly, CustodyError> {
    import(config, network, random()?)
}

/// Like [`init`], for an existing seed.
pub fn import(config: &FileCustody, network: Network, seed: Seed) -> Result<SeedOnly, CustodyError> {
    sealed::refuse_existing(&config.path)?;
    let backend = SeedOnly::new(NAME, &seed)?;
    seal(&config.passphrase_file, network, backend.node_id(), &seed)?.create(&config.path)?;
    Ok(backend)
}

/// Encrypts the seed with the passphrase in the file `new`, unless only that one opens it already.
pub fn change_passphrase(
    config: &FileCustody,
    network: Network,
    node_id: &PublicKey,
    new: &Path,
) -> Result<(), CustodyError> {
    match open(config, network, node_id) {
        Ok(backend) => seal(new, network, *node_id, &backend.unseal()?)?.replace(&config.path),
        Err(error) => {
            let changed = FileCustody { passphrase_file: new.to_owned(), ..config.clone() };
            open(&changed, network, node_id).map(drop).map_err(|_| error)
        }
    }
}

fn seal(passphrase: &Path, network: Network, node_id: PublicKey, seed: &Seed) -> Result<SealedSeed, CustodyError> {
    let passphrase = private_file::read_line(passphrase, "passphrase file")?;
    let kdf = Argon2id { memory_kib: MEMORY_KIB, passes: PASSES, lanes: LANES, salt: *random()? };
    let key = derive_key(passphrase.as_str(), &kdf)?;
    SealedSeed::seal(Header { network, node_id, lock: Lock::Passphrase(kdf) }, &key, seed)
}

/// Decrypts the seed, and checks that it has the keys of `node_id`.
pub fn open(config: &FileCustody, network: Network, node_id: &PublicKey) -> Result<SeedOnly, CustodyError> {
    let fail = |why: &str| CustodyError::Wrong(format!("sealed seed {}: {why}", config.path.display()));
    let sealed = SealedSeed::read(&config.path, network, node_id)?;
    let Lock::Passphrase(kdf) = &sealed.header.lock else {
        return Err(fail("is not sealed by a passphrase"));
    };
    let mut passphrases = private_file::readings(&config.passphrase_file, "passphrase file")?;
    if let [plain] = &passphrases[..] {
        // The file may have had a mark when an earlier release sealed the seed.
        passphrases.push(plain.marked()?);
    }
    let open = |passphrase: &SecretText| derive_key(passphrase.as_str(), kdf).map(|key| sealed.open(&key)).transpose();
    let seed = passphrases.iter().find_map(open);
    let has_spaces = passphrases.iter().any(|passphrase| passphrase.as_str().trim() != passphrase.as_str());
    let hint = if has_spaces { ". The spaces around the passphrase count as part of it" } else { "" };
    let seed =
        seed.ok_or_else(|| fail(&format!("does not open: the passphrase is wrong, or the file was changed{hint}")))??;
    let backend = SeedOnly::new(NAME, &seed)?;
    match backend.node_id() == *node_id {
        true => Ok(backend),
        false => Err(fail(&format!("gives node id {}, not the recorded {node_id}", backend.node_id()))),
    }
}

fn derive_key(passphrase: &str, kdf: &Argon2id) -> Result<Zeroizing<[u8; 32]>, CustodyError> {
    if kdf.memory_kib > MAX_MEMORY_KIB || kdf.passes > MAX_PASSES || kdf.lanes > MAX_LANES {
        return Err(CustodyError::Wrong(format!(
            "the sealed seed asks for {} KiB of memory, {} passes and {} lanes, allowed are at most {MAX_MEMORY_KIB} \
             KiB, {MAX_PASSES} and {MAX_LANES}: the file was changed",
            kdf.memory_kib, kdf.passes, kdf.lanes
        )));
    }
    let fail = |e: argon2::Error| CustodyError::Wrong(format!("argon2id parameters of the sealed seed: {e}"));
    let params = Params::new(kdf.memory_kib, kdf.passes, kdf.lanes, Some(32)).map_err(fail)?;
    let mut memory = Zeroizing::new(Vec::new());
    memory.try_reserve_exact(params.block_count()).map_err(|_| {
        CustodyError::Unavailable(format!("cannot allocate {} KiB for the passphrase's key derivation", kdf.memory_kib))
    })?;
    memory.resize(params.block_count(), Block::default());
    let mut key = Zeroizing::new([0; 32]);
    // Argon2 copies the passphrase to the stack.
    on_clean_stack(|| {
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let (passphrase, key, memory) = (passphrase.as_bytes(), key.as_mut_slice(), memory.as_mut_slice());
        argon2.hash_password_into_with_memory(passphrase, &kdf.salt, key, memory)
    })
    .map_err(fail)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Custody, file};

    struct Fixture {
        _directory: tempfile::TempDir,
        config: FileCustody,
    }

    fn fixture() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let config = FileCustody {
            path: directory.path().join("seed.sealed"),
            passphrase_file: directory.path().join("passphrase"),
        };
        private_file::create(&config.passphrase_file, b"correct horse\n").unwrap();
        Fixture { _directory: directory, config }
    }

    #[test]
    fn the_same_seed_and_identity_come_back() {
        let fixture = fixture();
        let made = file::init(&fixture.config, Network::Regtest).unwrap();
        let node_id = made.identity().public_key();
        let opened = file::open(&fixture.config, Network::Regtest, &node_id).unwrap();
        assert_eq!(*made.unseal().unwrap(), *opened.unseal().unwrap());
        assert_eq!(opened.identity().public_key(), node_id);
        let text = fs::read_to_string(&fixture.config.path).unwrap();
        assert!(!text.contains(&hex::encode(*made.unseal().unwrap())));
    }

    #[test]
    fn a_seed_opens_with_or_without_a_mark_in_its_passphrase_file() {
        let (fixture, seed) = (fixture(), Seed::new([7; 32]));
        let node_id = SeedOnly::new(NAME, &seed).unwrap().node_id();
        let marked = "\u{feff}correct horse\r\n";
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        // Earlier releases sealed with the second one.
        for sealed_with in ["correct horse", "\u{feff}correct horse"] {
            let kdf = Argon2id { memory_kib: 8, passes: 1, lanes: 1, salt: [1; 16] };
            let key = derive_key(sealed_with, &kdf).unwrap();
            let header = Header { network: Network::Regtest, node_id, lock: Lock::Passphrase(kdf) };
            SealedSeed::seal(header, &key, &seed).unwrap().create(&fixture.config.path).unwrap();
            for saved in [b"correct horse", marked.as_bytes(), &utf16] {
                private_file::replace(&fixture.config.passphrase_file, saved).unwrap();
                assert_eq!(*file::open(&fixture.config, Network::Regtest, &node_id).unwrap().unseal().unwrap(), *seed);
            }
            fs::remove_file(&fixture.config.path).unwrap();
        }
    }

    #[test]
    fn a_wrong_passphrase_and_a_changed_file_are_refused() {
        let fixture = fixture();
        let node_id = file::init(&fixture.config, Network::Regtest).unwrap().identity().public_key();
        let open = || file::open(&fixture.config, Network::Regtest, &node_id).map(|_| ());

        let good = fs::read_to_string(&fixture.config.path).unwrap();
        // Each hexadecimal and decimal field in turn; network and node id have checks of their own before.
        for field in ["nonce", "ciphertext", "memory_kib", "passes", "lanes", "salt"] {
            let line = good.lines().find(|line| line.starts_with(&format!("{field} ="))).unwrap();
            let at = line.rfind(|c: char| c.is_ascii_hexdigit()).unwrap();
            let digit = if &line[at..=at] == "4" { "5" } else { "4" };
            let changed = good.replace(line, &format!("{}{digit}{}", &line[..at], &line[at + 1..]));
            assert_ne!(changed, good);
            fs::write(&fixture.config.path, changed).unwrap();
            assert!(matches!(open(), Err(CustodyError::Wrong(_))), "{field}");
        }
        fs::write(&fixture.config.path, good.replace("regtest", "signet")).unwrap();
        let other_network = file::open(&fixture.config, Network::Signet, &node_id).map(|_| ());
        assert!(matches!(other_network, Err(CustodyError::Wrong(_))));

        fs::write(&fixture.config.path, good).unwrap();
        assert_eq!(open(), Ok(()));
        fs::write(&fixture.config.passphrase_file, "correct hearse\n").unwrap();
        assert!(open().unwrap_err().to_string().contains("the passphrase is wrong"));
    }

    #[test]
    fn absent_is_not_empty() {
        let fixture = fixture();
        let made = file::init(&fixture.config, Network::Regtest).unwrap();
        let node_id = made.identity().public_key();
        assert!(matches!(file::init(&fixture.config, Network::Regtest), Err(CustodyError::Wrong(_))));
        fs::remove_file(&fixture.config.path).unwrap();
        let gone = file::open(&fixture.config, Network::Regtest, &node_id).map(|_| ());
        assert!(matches!(gone, Err(CustodyError::Unavailable(_))));
        assert!(!fixture.config.path.exists());
    }

    /// The header is used before it can be authenticated.
    #[test]
    fn excessive_parameters_are_refused_before_they_are_used() {
        let fixture = fixture();
        let node_id = file::init(&fixture.config, Network::Regtest).unwrap().identity().public_key();
        let good = fs::read_to_string(&fixture.config.path).unwrap();
        for (field, value, hostile) in [
            ("memory_kib", "65536", "4294967295"),
            ("memory_kib", "65536", "262145"),
            ("passes", "3", "4294967295"),
            ("lanes", "4", "16777215"),
        ] {
            let (was, is) = (format!("{field} = {value}\n"), format!("{field} = {hostile}\n"));
            assert!(good.contains(&was), "{good}");
            fs::write(&fixture.config.path, good.replace(&was, &is)).unwrap();
            let refusal = file::open(&fixture.config, Network::Regtest, &node_id).err().unwrap().to_string();
            assert!(refusal.contains(hostile) && refusal.contains("at most"), "{refusal}");
        }
        for (field, value) in [("memory_kib", "65536"), ("passes", "3"), ("lanes", "4")] {
            fs::write(&fixture.config.path, good.replace(&format!("{field} = {value}\n"), &format!("{field} = 0\n")))
                .unwrap();
            assert!(matches!(file::open(&fixture.config, Network::Regtest, &node_id), Err(CustodyError::Wrong(_))));
        }
    }

    /// Nothing is sealed with a passphrase that others can read, or with none.
    #[test]
    fn a_weak_passphrase_file_makes_and_opens_nothing() {
        use std::os::unix::fs::PermissionsExt;
        let fixture = fixture();
        let passphrase = &fixture.config.passphrase_file;
        let init = || file::init(&fixture.config, Network::Regtest).map(|_| ());
        let mode = |mode| fs::set_permissions(passphrase, fs::Permissions::from_mode(mode)).unwrap();
        mode(0o644);
        assert!(init().unwrap_err().to_string().contains("chmod 600"));
        mode(0o600);
        for empty in ["", "\n"] {
            fs::write(passphrase, empty).unwrap();
            assert!(init().unwrap_err().to_string().contains("is empty"));
        }
        fs::remove_file(passphrase).unwrap();
        assert!(matches!(init(), Err(CustodyError::Unavailable(_))));
        assert!(!fixture.config.path.exists());

        private_file::create(passphrase, b"correct horse\n").unwrap();
        let node_id = file::init(&fixture.config, Network::Regtest).unwrap().identity().public_key();
        let open = || file::open(&fixture.config, Network::Regtest, &node_id).map(|_| ());
        fs::set_permissions(&fixture.config.path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(open().unwrap_err().to_string().contains("chmod 600"));
        fs::set_permissions(&fixture.config.path, fs::Permissions::from_mode(0o600)).unwrap();
        mode(0o640);
        assert!(open().unwrap_err().to_string().contains("chmod 600"));
        mode(0o600);
        assert_eq!(open(), Ok(()));
    }

    #[test]
    fn an_imported_seed_is_the_one_that_comes_back() {
        let fixture = fixture();
        let seed = Zeroizing::new([7; 32]);
        let node_id = file::import(&fixture.config, Network::Regtest, seed.clone()).unwrap().identity().public_key();
        assert_eq!(*file::open(&fixture.config, Network::Regtest, &node_id).unwrap().unseal().unwrap(), *seed);
        let other = file::import(&fixture.config, Network::Regtest, Zeroizing::new([8; 32])).map(|_| ());
        assert!(matches!(other, Err(CustodyError::Wrong(_))));
        assert!(file::open(&fixture.config, Network::Regtest, &node_id).is_ok());
    }
}
