//! Names of KMS keys and of secrets, as configurations and AWS write them.

use std::{fmt, str::FromStr};

use serde::Deserialize;

/// A key as the configuration names it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum KeyName {
    Arn(KeyArn),
    /// The last part of an ARN: a UUID, or `mrk-` and 32 hexadecimal digits.
    Id(String),
    /// `alias/name` or its ARN. An alias can be moved to another key, so it only matters when a seed is sealed.
    Alias(String),
}

/// The ARN of one key: `arn:<partition>:kms:<region>:<account>:key/<id>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyArn(String);

impl KeyName {
    /// The name in the form that KMS expects.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Arn(arn) => &arn.0,
            Self::Id(name) | Self::Alias(name) => name,
        }
    }

    /// The key that decrypts a seed sealed by `recorded`: that one, or its replica in another region if the
    /// configuration names it. None if the configuration names another key.
    pub fn for_seed_of(&self, recorded: &KeyArn) -> Option<KeyArn> {
        match self {
            Self::Arn(arn) => arn.is_key_or_replica_of(recorded).then(|| arn.clone()),
            Self::Id(id) => (id == recorded.id()).then(|| recorded.clone()),
            Self::Alias(_) => Some(recorded.clone()),
        }
    }
}

impl KeyArn {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn id(&self) -> &str {
        self.part(5).trim_start_matches("key/")
    }

    /// Replicas of a multi-Region key share the id, the partition and the account, and decrypt each other's
    /// ciphertexts.
    pub fn is_key_or_replica_of(&self, other: &Self) -> bool {
        let same = |part| self.part(part) == other.part(part);
        self == other || (self.id().starts_with("mrk-") && same(1) && same(4) && same(5))
    }

    fn part(&self, index: usize) -> &str {
        // Parsing has verified that there are six parts.
        self.0.splitn(6, ':').nth(index).unwrap_or_default()
    }
}

impl fmt::Display for KeyArn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for KeyArn {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not the ARN of a KMS key (arn:aws:kms:<region>:<account>:key/<id>)");
        let parts: Vec<&str> = text.splitn(6, ':').collect();
        let ["arn", partition, "kms", region, account, key] = parts[..] else { return Err(wrong()) };
        let id = key.strip_prefix("key/").ok_or_else(wrong)?;
        match [partition, region, account, id].into_iter().all(is_plain) {
            true => Ok(Self(text.to_owned())),
            false => Err(wrong()),
        }
    }
}

impl TryFrom<String> for KeyName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let alias = |name: &str| name.strip_prefix("alias/").is_some_and(|name| !name.is_empty());
        if text.starts_with("arn:") {
            return match text.splitn(6, ':').nth(5).is_some_and(alias) {
                true => Ok(Self::Alias(text)),
                false => text.parse().map(Self::Arn),
            };
        }
        if alias(&text) {
            return Ok(Self::Alias(text));
        }
        match is_plain(&text) {
            true => Ok(Self::Id(text)),
            false => Err(format!("`{text}` does not name a KMS key: write its ARN, its id, or alias/<name>")),
        }
    }
}

/// The region in the name of a key, an alias or a secret, if that name is an ARN.
pub fn region_of(name: &str) -> Option<&str> {
    name.strip_prefix("arn:")?.split(':').nth(2)
}

fn is_plain(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// A secret by name or ARN.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct SecretName(String);

impl SecretName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The region of an ARN. A name has none.
    pub fn region(&self) -> Option<&str> {
        region_of(&self.0)
    }
}

impl TryFrom<String> for SecretName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let name = match text.splitn(7, ':').collect::<Vec<_>>()[..] {
            ["arn", _, "secretsmanager", region, account, "secret", name]
                if !region.is_empty() && !account.is_empty() =>
            {
                name
            }
            [name] => name,
            _ => "",
        };
        // Only the characters that Secrets Manager allows, because errors show the name.
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"/_+=.@-!".contains(&b);
        match !name.is_empty() && name.len() <= 512 && name.bytes().all(allowed) {
            true => Ok(Self(text)),
            false => Err(format!("`{text}` is neither the name nor the ARN of a secret")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "arn:aws:kms:eu-central-1:111122223333:key/1234abcd-12ab-34cd-56ef-1234567890ab";
    const MULTI: &str = "arn:aws:kms:eu-central-1:111122223333:key/mrk-1234abcd12ab34cd56ef1234567890ab";

    fn name(text: &str) -> KeyName {
        KeyName::try_from(text.to_owned()).unwrap()
    }

    #[test]
    fn keys_are_named_as_kms_names_them() {
        assert_eq!(name(KEY), KeyName::Arn(KEY.parse().unwrap()));
        assert_eq!(name(KEY).as_str(), KEY);
        assert_eq!(region_of(KEY), Some("eu-central-1"));
        assert!(matches!(name("1234abcd-12ab-34cd-56ef-1234567890ab"), KeyName::Id(_)));
        for alias in ["alias/holdfast", "arn:aws:kms:eu-central-1:111122223333:alias/holdfast"] {
            assert_eq!(name(alias), KeyName::Alias(alias.into()));
        }
        for wrong in [
            "",
            "alias/",
            "hold fast",
            "arn:aws:kms",
            "arn:aws:s3:eu-central-1:111122223333:key/1",
            "arn:aws:kms:eu-central-1:111122223333:key/",
            "arn:aws:kms::111122223333:key/1",
        ] {
            assert!(KeyName::try_from(wrong.to_owned()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_seed_is_opened_by_its_own_key_or_a_replica_of_it() {
        let recorded: KeyArn = KEY.parse().unwrap();
        let asked = |text: &str| name(text).for_seed_of(&recorded).map(|arn| arn.to_string());
        for same in [KEY, "1234abcd-12ab-34cd-56ef-1234567890ab", "alias/anything"] {
            assert_eq!(asked(same).as_deref(), Some(KEY));
        }
        assert_eq!(asked(&KEY.replace("1234abcd", "5678abcd")), None);
        assert_eq!(asked("5678abcd-12ab-34cd-56ef-1234567890ab"), None);
        // The same id elsewhere is another key, unless it is one of a multi-Region key.
        assert_eq!(asked(&KEY.replace("eu-central-1", "eu-west-1")), None);
        let multi: KeyArn = MULTI.parse().unwrap();
        let replica = MULTI.replace("eu-central-1", "eu-west-1");
        assert_eq!(name(&replica).for_seed_of(&multi).unwrap().as_str(), replica);
        assert_eq!(name(&MULTI.replace("1111", "9999")).for_seed_of(&multi), None);
    }

    #[test]
    fn secrets_have_a_name_or_an_arn() {
        let arn = "arn:aws:secretsmanager:eu-central-1:111122223333:secret:holdfast/mainnet/seed-a1b2c3";
        assert_eq!(SecretName::try_from(arn.to_owned()).unwrap().region(), Some("eu-central-1"));
        assert_eq!(SecretName::try_from("holdfast/mainnet/seed".to_owned()).unwrap().region(), None);
        for wrong in ["", "two words", "arn:aws:secretsmanager", "arn:aws:kms:r:1:key/1", "a:b", "line\nbreak"] {
            assert!(SecretName::try_from(wrong.to_owned()).is_err(), "{wrong}");
        }
    }
}
