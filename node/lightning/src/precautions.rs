//! Keeps money away from a new node on `bitcoin` until its seed has a backup, and its watchtower can pay for claims.
//!
//! Only new addresses and new channels wait. Change, sweeps, closes and claims never do, because an old copy of the guard
//! can make the signers report a missing backup again.
//!
//! Uses the signer.

use std::fmt;

use holdfast_proto::{closing::FIRST_RESERVE_SAT, error::Error, rule::Rule};
use holdfast_signer_client::{RemoteKeys, v1::GetNodeInfoResponse as Info};

/// A precaution that the operator has not taken yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    SeedBackup,
    WatchtowerReserve,
}

/// Fails while the node may give out no address. Blocks if it has to ask a signer.
pub fn check_address(keys: &RemoteKeys) -> Result<(), Error> {
    address_is_allowed(keys.info(), || keys.current_info())
}

/// Returns what the node lacks for a new channel. Blocks. If no signer answers, their word at our start counts.
pub(crate) fn missing_for_channel(keys: &RemoteKeys) -> Option<Missing> {
    channel_lacks(keys.info(), || keys.current_info())
}

fn address_is_allowed(at_start: &Info, ask: impl FnOnce() -> Result<Info, Error>) -> Result<(), Error> {
    if is_mainnet(at_start) && at_start.seed_lacks_backup && ask()?.seed_lacks_backup {
        return Err(Missing::SeedBackup.into());
    }
    Ok(())
}

fn channel_lacks(at_start: &Info, ask: impl FnOnce() -> Result<Info, Error>) -> Option<Missing> {
    if !is_mainnet(at_start) {
        return None;
    }
    let now = ask().ok();
    match now.as_ref().unwrap_or(at_start) {
        Info { seed_lacks_backup: true, .. } => Some(Missing::SeedBackup),
        Info { reserve_lacks_funds: true, .. } => Some(Missing::WatchtowerReserve),
        _ => None,
    }
}

/// Whether this signer's node holds real money. On a test network, the doctor only mentions what is missing.
pub fn is_mainnet(info: &Info) -> bool {
    info.network == "bitcoin"
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SeedBackup => f.write_str(
                "the seed has no backup, so one lost disk would lose all money: run `holdfast-signer backup`",
            ),
            // This names no address, because a hijacked replica could name its own.
            Self::WatchtowerReserve => write!(
                f,
                "the watchtower reserve is too small to defend a channel: send {FIRST_RESERVE_SAT}sat to the address \
                 that `holdfast-signer reserve address` prints, and wait for a confirmation"
            ),
        }
    }
}

impl From<Missing> for Error {
    fn from(missing: Missing) -> Self {
        let rule = match missing {
            Missing::SeedBackup => Rule::SeedBackup,
            Missing::WatchtowerReserve => Rule::WatchtowerReserve,
        };
        Self::refused(rule, missing.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(network: &str, seed_lacks_backup: bool, reserve_lacks_funds: bool) -> Info {
        Info { network: network.into(), seed_lacks_backup, reserve_lacks_funds, ..Info::default() }
    }

    fn down() -> Result<Info, Error> {
        Err(Error::unavailable("no signer"))
    }

    #[test]
    fn a_new_mainnet_node_gives_an_address_only_after_the_backup() {
        let new = info("bitcoin", true, true);
        assert_eq!(address_is_allowed(&new, || Ok(new.clone())), Err(Missing::SeedBackup.into()));
        assert_eq!(address_is_allowed(&new, down), down().map(drop));
        assert_eq!(address_is_allowed(&new, || Ok(info("bitcoin", false, true))), Ok(()));
    }

    #[test]
    fn a_new_mainnet_node_gets_a_channel_only_after_the_backup_and_with_a_reserve() {
        let new = info("bitcoin", true, true);
        assert_eq!(channel_lacks(&new, down), Some(Missing::SeedBackup));
        assert_eq!(channel_lacks(&new, || Ok(info("bitcoin", true, false))), Some(Missing::SeedBackup));
        assert_eq!(channel_lacks(&new, || Ok(info("bitcoin", false, true))), Some(Missing::WatchtowerReserve));
        assert_eq!(channel_lacks(&new, || Ok(info("bitcoin", false, false))), None);
    }

    #[test]
    fn p7_other_nodes_wait_for_nothing_even_without_a_signer() {
        for other in [info("bitcoin", false, false), info("signet", true, true), info("regtest", true, true)] {
            assert_eq!((address_is_allowed(&other, down), channel_lacks(&other, down)), (Ok(()), None));
        }
    }
}
