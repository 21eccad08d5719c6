//! The protections that a new node on `bitcoin` may lack only by its operator's choice.
//!
//! Only `init` and `import` ask. A restart, an upgrade or a recovery must never wait for such a choice.

use bitcoin::Network;
use holdfast_signer::config::SignerConfig;

use super::failure::{Exit, Failure};

#[derive(clap::Args)]
pub struct Choices {
    /// On bitcoin, accept a configuration without `operators` or `approvers`: every certificate can then spend everything
    #[arg(long)]
    without_roles: bool,
    /// On bitcoin, accept a configuration without `[bitcoind]`: nothing then defends the channels while no replica leads
    #[arg(long)]
    without_watchtower: bool,
}

impl Choices {
    /// Names everything that is still to be chosen.
    pub fn check(&self, config: &SignerConfig) -> Result<(), Failure> {
        if config.network != Network::Bitcoin {
            return Ok(());
        }
        let mut open = Vec::new();
        if (config.operators.is_none() || config.approvers.is_none()) && !self.without_roles {
            open.push(
                "every operator's certificate could spend everything: set `operators` and `approvers`, or pass \
                 --without-roles",
            );
        }
        if config.bitcoind.is_none() && !self.without_watchtower {
            open.push(
                "nothing would defend the channels while no replica leads: add [bitcoind], or pass --without-watchtower",
            );
        }
        if open.is_empty() {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Config,
            format!("a new node on bitcoin needs your choice, because {}", open.join("; and ")),
        ))
    }
}
