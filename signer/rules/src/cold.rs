//! `rules.cold_descriptor`: a wallet of the operator's that may get money without an order.

use std::{collections::BTreeSet, fmt, sync::Arc};

use bitcoin::{Network, NetworkKind, Script, ScriptBuf, TxIn, secp256k1::Secp256k1};
use holdfast_proto::fundings::COLD_ADDRESSES;
use miniscript::{Descriptor, DescriptorPublicKey, ForEachKey, descriptor::Wildcard};
use serde::Deserialize;

#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ColdWallet {
    descriptor: Arc<Descriptor<DescriptorPublicKey>>,
    scripts: Arc<BTreeSet<ScriptBuf>>,
    /// The largest size of an input that spends one of its coins.
    pub input_vb: u64,
}

impl ColdWallet {
    pub fn has(&self, script: &Script) -> bool {
        self.scripts.contains(script)
    }

    pub fn is_on(&self, network: Network) -> bool {
        let kind = NetworkKind::from(network);
        !self.descriptor.for_any_key(|key| matches!(key, DescriptorPublicKey::XPub(key) if key.xkey.network != kind))
    }
}

impl TryFrom<String> for ColdWallet {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        // The parser's error could quote a private key.
        const WRONG: &str = "cold_descriptor: must be an output descriptor with public keys and unhardened addresses, \
                             such as wpkh(xpub.../0/*). If it has a checksum, that must match";
        let given: Descriptor<DescriptorPublicKey> = text.trim().parse().map_err(|_| WRONG)?;
        // Of `<0;1>`, the first path has the receive addresses.
        let descriptor = given.into_single_descriptors().ok().and_then(|all| all.into_iter().next()).ok_or(WRONG)?;
        let is_hardened = |key: &DescriptorPublicKey| match key {
            DescriptorPublicKey::XPub(key) => {
                key.wildcard == Wildcard::Hardened || key.derivation_path.into_iter().any(|step| step.is_hardened())
            }
            _ => false,
        };
        if descriptor.for_any_key(is_hardened) || descriptor.sanity_check().is_err() {
            return Err(WRONG.into());
        }
        let secp = Secp256k1::verification_only();
        let script = |index| {
            Some(descriptor.derived_descriptor(&secp, index).ok()?.address(Network::Bitcoin).ok()?.script_pubkey())
        };
        let scripts: BTreeSet<_> = (0..COLD_ADDRESSES).map(script).collect::<Option<_>>().ok_or(WRONG)?;
        let input = TxIn::default().segwit_weight() + descriptor.max_weight_to_satisfy().map_err(|_| WRONG)?;
        Ok(Self { descriptor: Arc::new(descriptor), scripts: Arc::new(scripts), input_vb: input.to_vbytes_ceil() })
    }
}

/// With its checksum.
impl fmt::Display for ColdWallet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.descriptor)
    }
}

impl fmt::Debug for ColdWallet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::bip32::{ChildNumber, Xpriv, Xpub};

    use super::*;

    #[test]
    fn only_the_first_receive_addresses_of_a_public_descriptor_are_cold() {
        let (secp, private) = (Secp256k1::new(), Xpriv::new_master(Network::Regtest, &[7; 32]).unwrap());
        let public = Xpub::from_priv(&secp, &private);
        let cold = ColdWallet::try_from(format!(" wpkh([00112233/84h/1h/0h]{public}/<0;1>/*)\n")).unwrap();
        let has = |path: [u32; 2]| {
            let key = public.derive_pub(&secp, &path.map(ChildNumber::from)).unwrap().to_pub();
            cold.has(&ScriptBuf::new_p2wpkh(&key.wpubkey_hash()))
        };
        assert_eq!([[0, 0], [0, 999], [0, 1000], [1, 0]].map(has), [true, true, false, false]);
        assert!(cold.is_on(Network::Regtest) && !cold.is_on(Network::Bitcoin));
        for wrong in [
            format!("wpkh({private}/0/*)"),
            format!("wpkh({public}/0h/*)"),
            format!("wpkh({public}/0/*h)"),
            format!("wpkh({public}/0/*)#qqqqqqqq"),
            format!("pk({public}/0/*)"),
            public.to_string(),
        ] {
            assert!(!ColdWallet::try_from(wrong).unwrap_err().contains("tprv"));
        }
    }
}
