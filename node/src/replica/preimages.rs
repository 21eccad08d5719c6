//! Gives the signers the preimages of claimed payments whose peer has not settled them. The signers refuse
//! claims once the day's fees are used up, and their watchtower must then make them.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use holdfast_proto::{error::Error, signer::v1, signers::SHOWN_AT_ONCE};
use holdfast_signer_client::{Grpc, Transport};
use holdfast_store::postgres::PgReader;
use tokio::{task::spawn_blocking, time::sleep};

const EVERY: Duration = Duration::from_secs(3);

pub(super) struct Preimages {
    pub signers: Arc<Grpc>,
    pub store: Arc<PgReader>,
    pub term: u64,
}

impl Preimages {
    /// Runs until dropped.
    pub async fn hand_over(self) {
        loop {
            sleep(EVERY).await;
            let Err(error) = self.while_signers_answer().await;
            tracing::debug!(%error, "cannot give preimages to the signers now");
        }
    }

    async fn while_signers_answer(&self) -> Result<Infallible, Error> {
        let mut earlier = BTreeSet::new();
        loop {
            let wanted = self.show(vec![]).await?;
            // Most HTLCs settle by themselves within a second.
            let waiting: Vec<_> = wanted.intersection(&earlier).copied().collect();
            for hashes in waiting.chunks(SHOWN_AT_ONCE) {
                let found = self.store.claimed_preimages(hashes).await?;
                if !found.is_empty() {
                    self.show(found).await?;
                }
            }
            earlier = wanted;
            sleep(EVERY).await;
        }
    }

    async fn show(&self, preimages: Vec<Vec<u8>>) -> Result<BTreeSet<[u8; 32]>, Error> {
        let request = v1::ShowPreimagesRequest { term: self.term, preimages };
        let signers = self.signers.clone();
        let answer = spawn_blocking(move || signers.show_preimages(request)).await;
        let answer = answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))??;
        Ok(answer.wanted_hashes.into_iter().filter_map(|hash| hash.try_into().ok()).collect())
    }
}
