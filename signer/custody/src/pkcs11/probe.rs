//! Checks the token's capabilities at every start, so that a missing one does not surface at the first payment.

use cryptoki::{
    mechanism::{MechanismInfo, MechanismType},
    slot::Slot,
};

use super::{
    error::{CallError, Cure},
    module::Entered,
};
use crate::seed::sealed::{TokenCipher, TokenKeys};

/// The mechanisms of one token.
pub struct Probe {
    label: String,
    through_p11_kit: bool,
    known: Vec<(MechanismType, MechanismInfo)>,
    /// Why the token has not described one of the mechanisms that it lists, if that may pass.
    outage: Option<CallError>,
}

struct Need {
    name: &'static str,
    mechanism: MechanismType,
    can: fn(&MechanismInfo) -> bool,
}

const ECDSA: Need =
    Need { name: "CKM_ECDSA (to sign as the node)", mechanism: MechanismType::ECDSA, can: MechanismInfo::sign };
const ECDH: Need = Need {
    name: "CKM_ECDH1_DERIVE (to talk to peers as the node)",
    mechanism: MechanismType::ECDH1_DERIVE,
    can: MechanismInfo::derive,
};
const MAKE_PAIR: Need = Need {
    name: "CKM_EC_KEY_PAIR_GEN (to make the node key)",
    mechanism: MechanismType::ECC_KEY_PAIR_GEN,
    can: MechanismInfo::generate_key_pair,
};
const UNSEAL_AES: Need = Need {
    name: "CKM_AES_GCM (to unseal the seed)",
    mechanism: MechanismType::AES_GCM,
    can: |info| info.encrypt() && info.decrypt(),
};
const MAKE_AES: Need = Need {
    name: "CKM_AES_KEY_GEN (to make the sealing key)",
    mechanism: MechanismType::AES_KEY_GEN,
    can: MechanismInfo::generate,
};
const UNSEAL_ECDH: Need = Need {
    name: "CKM_ECDH1_DERIVE (to unseal the seed)",
    mechanism: MechanismType::ECDH1_DERIVE,
    can: MechanismInfo::derive,
};

/// The kind of sealing key that `init` creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealKind {
    AesGcm,
    Ecdh,
}

impl Probe {
    pub fn of(entered: &Entered<'_>, slot: Slot) -> Result<Self, CallError> {
        let library = &entered.library;
        let mut known = vec![];
        let mut outage = None;
        for mechanism in library.get_mechanism_list(slot)? {
            match library.get_mechanism_info(slot, mechanism).map_err(CallError::from) {
                Ok(info) => known.push((mechanism, info)),
                Err(failure) if failure.cure == Cure::Reconnect => outage = Some(failure),
                Err(_) => {}
            }
        }
        let label = library.get_token_info(slot)?.label().to_owned();
        Ok(Self { label, through_p11_kit: entered.is_p11_kit(), known, outage })
    }

    /// Refuses a token that lacks a mechanism for these keys.
    pub fn can_use(&self, keys: &TokenKeys) -> Result<(), CallError> {
        let seal = match keys.cipher {
            TokenCipher::AesGcm => &UNSEAL_AES,
            TokenCipher::Ecdh { .. } => &UNSEAL_ECDH,
        };
        let identity: &[&Need] = if keys.identity_id.is_some() { &[&ECDSA, &ECDH] } else { &[] };
        match self.lacking(identity.iter().copied().chain([seal])) {
            lacking if lacking.is_empty() => Ok(()),
            lacking => Err(self.refusal(&lacking, "")),
        }
    }

    /// The kind of sealing key that the token can create. Prefers AES-GCM, because then no plaintext key leaves the
    /// token.
    pub fn can_make(&self, identity_in_token: bool) -> Result<SealKind, CallError> {
        let (aes, ecdh) = ([&UNSEAL_AES, &MAKE_AES], [&UNSEAL_ECDH, &MAKE_PAIR]);
        let seal = match (self.lacking(aes).is_empty(), self.lacking(ecdh).is_empty()) {
            (true, _) => Some(SealKind::AesGcm),
            (false, true) => Some(SealKind::Ecdh),
            (false, false) => None,
        };
        let mut lacking = match identity_in_token {
            true => self.lacking([&ECDSA, &ECDH, &MAKE_PAIR]),
            false => vec![],
        };
        let identity_lacks = !lacking.is_empty();
        if seal.is_none() {
            lacking.push(
                "CKM_AES_GCM with CKM_AES_KEY_GEN, or CKM_ECDH1_DERIVE with CKM_EC_KEY_PAIR_GEN (to seal the seed)",
            );
        }
        match seal {
            Some(kind) if !identity_lacks => Ok(kind),
            _ => {
                let hint = match seal {
                    Some(_) => {
                        "; `init --identity sealed` keeps the node key in the sealed seed, which this token supports"
                    }
                    None => "",
                };
                Err(self.refusal(&lacking, hint))
            }
        }
    }

    fn refusal(&self, lacking: &[&str], hint: &str) -> CallError {
        if let Some(outage) = &self.outage {
            return outage.clone();
        }
        let (label, lacking) = (&self.label, lacking.join(", "));
        CallError::refused(match self.through_p11_kit && self.lacking([&ECDH, &UNSEAL_AES]).len() == 2 {
            true => format!(
                "p11-kit does not pass on {lacking}: before version 0.25 it hides ECDH and AES-GCM, even if PKCS#11 \
                 token {label} has them; use p11-kit 0.26.2 or newer for both client and server"
            ),
            false => format!("PKCS#11 token {label} lacks {lacking}{hint}"),
        })
    }

    fn lacking<'n>(&self, needs: impl IntoIterator<Item = &'n Need>) -> Vec<&'static str> {
        let has =
            |need: &Need| self.known.iter().any(|(mechanism, info)| *mechanism == need.mechanism && (need.can)(info));
        needs.into_iter().filter(|need| !has(need)).map(|need| need.name).collect()
    }
}
