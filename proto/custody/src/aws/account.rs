//! Checks which AWS account may receive a seed.
//!
//! Credentials may come from a metadata endpoint over plain HTTP, so an attacker on the network could supply those of
//! their own account. AWS itself answers over TLS, so the ARN in its answer is genuine. The signer compares the account
//! in it before a seed depends on it.

use serde::Deserialize;

/// An AWS account: twelve digits.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct AccountId(String);

impl AccountId {
    /// The account of `named` if that is an ARN, or else the configured one.
    ///
    /// # Errors
    /// Says what to configure if there is none, or if the two differ.
    pub fn of(named: &str, configured: Option<&Self>) -> Result<Self, String> {
        let in_name = account_of(named).map(|account| Self::try_from(account.to_owned())).transpose()?;
        match (in_name, configured) {
            (Some(named_one), Some(other)) if named_one != *other => {
                Err(format!("account = \"{}\" is not the account of {named}: remove it, or name another", other.0))
            }
            (Some(account), _) => Ok(account),
            (None, Some(account)) => Ok(account.clone()),
            (None, None) => Err(format!(
                "`{named}` does not name its AWS account, and the signer gives a seed only to an account that the \
                 configuration names: write the ARN instead, or add account = \"<12 digits>\""
            )),
        }
    }

    /// Refuses the `arn` in an answer of AWS if it belongs to another account.
    pub fn check(&self, arn: &str) -> Result<(), String> {
        match account_of(arn) == Some(&self.0) {
            true => Ok(()),
            false => Err(format!(
                "AWS answered with {arn}, which is not in account {}: the credentials belong to another account, which \
                 did not get the seed",
                self.0
            )),
        }
    }
}

impl TryFrom<String> for AccountId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.len() == 12 && text.bytes().all(|b| b.is_ascii_digit()) {
            true => Ok(Self(text)),
            false => Err(format!("`{text}` is not an AWS account: write its 12 digits, in quotes")),
        }
    }
}

/// `arn:<partition>:<service>:<region>:<account>:...`
fn account_of(name: &str) -> Option<&str> {
    name.strip_prefix("arn:").and_then(|rest| rest.split(':').nth(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARN: &str = "arn:aws:secretsmanager:eu-central-1:111122223333:secret:seed-a1b2c3";

    fn account(text: &str) -> AccountId {
        AccountId::try_from(text.to_owned()).unwrap()
    }

    #[test]
    fn an_account_is_named_by_the_arn_or_beside_the_name() {
        let (ours, other) = (account("111122223333"), account("999999999999"));
        assert_eq!(AccountId::of(ARN, None), Ok(ours.clone()));
        assert_eq!(AccountId::of(ARN, Some(&ours)), Ok(ours.clone()));
        assert_eq!(AccountId::of("seed", Some(&ours)), Ok(ours.clone()));
        assert!(AccountId::of(ARN, Some(&other)).unwrap_err().contains("is not the account of"));
        assert!(AccountId::of("seed", None).unwrap_err().contains("account = "));
        for wrong in ["", "11112222333", "1111222233334", "11112222333x"] {
            assert!(AccountId::try_from(wrong.to_owned()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_answer_of_another_account_is_refused() {
        let ours = account("111122223333");
        assert_eq!(ours.check(ARN), Ok(()));
        for wrong in [&ARN.replace("1111", "9999"), "seed", ""] {
            assert!(ours.check(wrong).is_err(), "{wrong}");
        }
    }
}
