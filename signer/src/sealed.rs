//! `[sealed]` of the configuration. It is part of a sealed signer's image, so no administrator can change whom it names.

use std::collections::BTreeMap;

use holdfast_proto::signer::v1;
use serde::Deserialize;

/// How long an order may wait under the first policy.
const LIFETIME_S: u64 = 24 * 3600;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SealedConfig {
    /// The approvers' keys by name, as `holdfast policy key` prints them.
    pub approval_keys: BTreeMap<String, String>,
    /// How many of them are the quorum.
    pub approvals: u32,
    /// The recipients of `age` to whom the shares of a backup are encrypted, by name.
    pub holders: BTreeMap<String, String>,
    /// How many shares restore the seed.
    pub threshold: u8,
}

impl SealedConfig {
    /// The policy of a guard that has none. The quorum can add tiers later.
    pub fn policy(&self) -> v1::Policy {
        let key = |(name, key): (&String, &String)| (name.clone(), hex::decode(key).unwrap_or_default());
        let of = self.approval_keys.keys().cloned().collect();
        v1::Policy {
            approvers: self.approval_keys.iter().map(key).collect(),
            quorum: Some(v1::Quorum { approvals: self.approvals, of, delay_s: 0 }),
            lifetime_s: LIFETIME_S,
            ..Default::default()
        }
    }

    /// One person alone must get nothing. The policy checks the approvers' keys.
    pub fn check(&self) -> Result<(), String> {
        let is_name =
            |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
        if self.approvals < 2 {
            return Err("`approvals` must be at least 2, or one person could do everything".into());
        }
        if self.approvals as usize > self.approval_keys.len() {
            return Err("`approvals` must be at most the number of `approval_keys`".into());
        }
        if self.threshold < 2 || usize::from(self.threshold) > self.holders.len() || self.holders.len() > 255 {
            return Err(
                "`threshold` must be at least 2, and at most the number of `holders`, who are at most 255".into()
            );
        }
        for (name, recipient) in &self.holders {
            if !is_name(name) {
                return Err(format!("the holder's name {name:?} must have only letters, digits, `-` or `_`"));
            }
            if !["age1", "ssh-"].iter().any(|start| recipient.starts_with(start)) {
                return Err(format!("holders.{name} must be the public key that `age-keygen` prints, or one of SSH"));
            }
            // An SSH key may end with a comment.
            let is_same = |other: &&String| other.split_whitespace().take(2).eq(recipient.split_whitespace().take(2));
            if self.holders.values().filter(is_same).count() > 1 {
                return Err(format!("{name} shares a key with another holder: give each their own"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_ssh_key_gets_only_one_share_whatever_its_comments() {
        let named =
            |keys: [&str; 2]| ["ann", "ben"].map(str::to_owned).into_iter().zip(keys.map(str::to_owned)).collect();
        let with =
            |keys| SealedConfig { approval_keys: named(["1", "2"]), approvals: 2, holders: named(keys), threshold: 2 };
        assert_eq!(with(["ssh-ed25519 A ann", "ssh-ed25519 B ann"]).check(), Ok(()));
        assert!(with(["ssh-ed25519 A ann", "ssh-ed25519  A ben"]).check().unwrap_err().contains("shares a key"));
    }
}
