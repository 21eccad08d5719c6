//! Checks that the signer, the database and bitcoind belong to the same node and network, and that a new node
//! lacks no protection by accident.

use bitcoin::Network;
use holdfast_config::NodeConfig;
use holdfast_store::postgres::StoreError;

use super::{RETRY, Replica, ReplicaError, network_name};

impl Replica {
    /// Fails if the signer, the database and bitcoind do not belong together. Waits until each of them has answered.
    pub(super) async fn must_fit(&self) -> Result<(), ReplicaError> {
        if !self.bitcoind.is_on_our_network().await {
            return Err(ReplicaError::WrongChain(self.config.network));
        }
        let info = loop {
            match self.signer.node_info().await {
                Ok(info) => break info,
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        };
        self.must_be_our_network(&info.network)?;
        let node = loop {
            match self.reader.node().await {
                // A new database has no node yet. Its first leader claims it.
                Ok(node) => break node,
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        };
        match node {
            Some((node_id, network)) if node_id != *info.node_id || network != info.network => {
                Err(ReplicaError::Store(StoreError::OtherNode {
                    found: hex::encode(node_id),
                    found_network: network,
                    expected: hex::encode(&info.node_id),
                    expected_network: info.network,
                }))
            }
            // Signers that have seen a leader belong to a node that is being recovered, which must wait for no choice.
            None if info.newest_term == 0 && info.accepted_losses == 0 => {
                open_choices(&self.config).map_or(Ok(()), |why| Err(ReplicaError::Choice(why)))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn must_be_our_network(&self, signers: &str) -> Result<(), ReplicaError> {
        match signers == network_name(self.config.network) {
            true => Ok(()),
            false => Err(ReplicaError::SignerNetwork { signers: signers.to_owned(), ours: self.config.network }),
        }
    }
}

/// Describes what the operator must still choose before this configuration creates a node.
fn open_choices(config: &NodeConfig) -> Option<String> {
    let choices = [
        (
            config.operators.is_none(),
            "every operator's certificate could spend everything: add [operators.roles], or accept that with \
             `unlisted = \"admin\"` in [operators]",
        ),
        (
            config.postgres.copies.is_none(),
            "a lost commit closes channels: set `copies` in [postgres] to \"standby\" or \"managed\", or accept that \
             with \"one\"",
        ),
    ];
    let open: Vec<_> = choices.into_iter().filter_map(|(is_open, why)| is_open.then_some(why)).collect();
    (config.network == Network::Bitcoin && !open.is_empty()).then(|| open.join("; and "))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_config::COMMENTED_DEFAULT;

    use super::*;

    #[test]
    fn a_new_node_on_bitcoin_needs_a_choice_about_roles_and_about_copies_which_may_be_none() {
        let open = |text: &str| open_choices(&NodeConfig::parse(text, Path::new("/")).unwrap()).unwrap_or_default();
        let with_copies = |text: &str| text.replace("# copies = \"standby\"", "copies = \"one\"");
        let with_roles = format!("{COMMENTED_DEFAULT}\n[operators]\nunlisted = \"admin\"");
        for (text, lacks_roles, lacks_copies) in [
            (COMMENTED_DEFAULT.to_owned(), true, true),
            (with_copies(COMMENTED_DEFAULT), true, false),
            (with_copies(&with_roles), false, false),
            (with_roles.clone(), false, true),
            (COMMENTED_DEFAULT.replace("network = \"bitcoin\"", "network = \"signet\""), false, false),
        ] {
            let open = open(&text);
            assert_eq!(
                (open.contains("[operators]"), open.contains("`copies`")),
                (lacks_roles, lacks_copies),
                "{open}"
            );
        }
    }
}
