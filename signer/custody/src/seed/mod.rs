//! The seed outside the process.
//!
//! - [`sealed`]: the file that holds an encrypted seed, which most custody backends use; [`summary`]: its header, for
//!   operators;
//! - [`backup`]: n shares, any k of which restore the seed;
//! - [`import`]: seeds of other programs.
//!
//! # Formats
//!
//! `seed.sealed` is a TOML file with a version, the network, the node id, parameters, a nonce and the ciphertext. All of
//! them are authenticated. A token that supports AES-GCM encrypts the seed itself. In all other cases, the cipher is
//! XChaCha20-Poly1305:
//!
//! | for | the cipher's key is |
//! |---|---|
//! | a passphrase | Argon2id with 64 MiB, 3 passes and 4 lanes. A file may ask for at most 256 MiB, 16 passes and 16 lanes |
//! | a token without AES-GCM | `HMAC-SHA256("holdfast seed sealed by ECDH with a token's key", 1 ‖ x(e·S) ‖ header)`. `S` is the token's key `holdfast-seal`, and the header has the fresh `e·G` |
//! | AWS KMS | a data key, bound to the network, the node id and a version. AWS never sees the seed, and may rotate its own key's material |
//! | Vault | a data key that a Transit key has encrypted. Vault never sees the seed |
//! | backup shares | fresh, and split by Shamir's scheme over GF(256) |
//!
//! Each share has the ciphertext, one point of the split key, the node id, the network, and the backup's number and date.
//! The node key signs all of that.

pub mod backup;
pub mod import;
pub mod sealed;
pub mod summary;
