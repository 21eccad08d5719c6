//! Checks a TPM's quote against the release that a machine should run.
//!
//! | PCR | measures | is compared with |
//! |---|---|---|
//! | 7 | the firmware's keys for Secure Boot | the machine's fingerprint |
//! | 11 | the kernel image, which names the root's hash and so the configuration | the release |
//! | 12 | the image's generation, and whether this boot has created the disk | the release and the state |
//! | 13 | extensions of the system | zero |
//!
//! A quote has one fixed form here, so it is compared rather than parsed. `tpm2_checkquote` before version 5.7 would accept
//! one that is not a TPM's, or is of other PCRs (CVE-2024-29038 and CVE-2024-29039).

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use prost::Message;
use serde::Deserialize;

use crate::{sha256, v1};

/// As tpm2-tools name them.
pub const PCRS: &str = "sha256:7,11,12,13";

/// `TPM_GENERATED_VALUE` and `TPM_ST_ATTEST_QUOTE`. A restricted key signs these only in what the TPM itself has made.
const START: [u8; 6] = [0xff, 0x54, 0x43, 0x47, 0x80, 0x18];
/// The key's name: its length, the id of SHA-256, and the hash.
const NAME: usize = 2 + 2 + 32;
/// The clock, its counters, and the firmware's version.
const CLOCK: usize = 17 + 8;
/// One bank, SHA-256, with three bytes of bits for [`PCRS`].
const SELECTION: [u8; 10] = [0, 0, 0, 1, 0, 0x0b, 3, 0x80, 0x38, 0];
const DIGEST_LENGTH: [u8; 2] = [0, 32];

/// `release.json`, which is built with the image.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// In hex, when the boot is complete.
    pub pcr11: String,
    pub generation: u32,
}

/// Why a machine must not be trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    #[error("its quote is forged, or not an answer to this request")]
    Forged,
    #[error("its fingerprint is {0}: this is another TPM, or the keys for Secure Boot have changed")]
    Machine(String),
    #[error("it runs another image than the release that you expect")]
    Image,
    #[error("its boot has measured something that the image does not have, such as an add-on")]
    Boot,
    #[error("its quote is for another TLS key than that of the connection: somebody is in between")]
    Key,
}

/// What the TPM must include in its quote.
pub fn qualifying_data(nonce: &[u8; 32], state: &[u8]) -> [u8; 32] {
    sha256(&[b"holdfast attestation v1\0", nonce, state])
}

impl v1::Attestation {
    /// Identifies the TPM together with the firmware's keys. Without those, a foreign boot loader could fake the other PCRs.
    pub fn fingerprint(&self) -> String {
        hex::encode(sha256(&[&sha256(&[&self.key]), self.pcr(0)]))
    }

    /// The release that it claims to run.
    pub fn release(&self) -> Option<Release> {
        let state = v1::State::decode(self.state.as_slice()).ok()?;
        Some(Release { pcr11: hex::encode(self.pcr(1)), generation: state.generation })
    }

    /// Returns the state if the machine with this fingerprint runs the release, and has made the quote for this nonce.
    pub fn verify(&self, nonce: &[u8; 32], machine: &str, release: &Release) -> Result<v1::State, Distrust> {
        let state = v1::State::decode(self.state.as_slice()).ok().filter(|_| self.is_genuine(nonce));
        let state = state.ok_or(Distrust::Forged)?;
        if !self.fingerprint().eq_ignore_ascii_case(machine) {
            return Err(Distrust::Machine(self.fingerprint()));
        }
        if !hex::encode(self.pcr(1)).eq_ignore_ascii_case(&release.pcr11) || state.generation != release.generation {
            return Err(Distrust::Image);
        }
        let events = [
            format!("generation:{}", state.generation),
            format!("state:{}", if state.is_new { "created" } else { "opened" }),
        ];
        let extend = |pcr: [u8; 32], event: &String| sha256(&[&pcr, &sha256(&[b"holdfast:", event.as_bytes()])]);
        match self.pcr(2) == events.iter().fold([0; 32], extend) && self.pcr(3) == [0; 32] {
            true => Ok(state),
            false => Err(Distrust::Boot),
        }
    }

    fn is_genuine(&self, nonce: &[u8; 32]) -> bool {
        let asked = [&DIGEST_LENGTH[..], &qualifying_data(nonce, &self.state)].concat();
        let measured = [&SELECTION[..], &DIGEST_LENGTH, &sha256(&[&self.pcrs])].concat();
        let rest = || self.quote.strip_prefix(&START)?.get(NAME..)?.strip_prefix(&asked[..])?.get(CLOCK..);
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.key);
        self.pcrs.len() == 4 * 32 && rest() == Some(&measured) && key.verify(&self.quote, &self.signature).is_ok()
    }

    fn pcr(&self, index: usize) -> &[u8] {
        self.pcrs.get(32 * index..32 * (index + 1)).unwrap_or_default()
    }
}
