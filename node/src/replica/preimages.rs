//! Gives the signers the preimages of claimed payments whose peer has not settled them. With a bound, the signers refuse
//! claims once the day's fees are used up, and their watchtower must then make them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use holdfast_proto::{error::Error, signer::v1, signers::SHOWN_AT_ONCE};
use holdfast_signer_client::{Grpc, Transport};
use holdfast_store::postgres::PgReader;
use tokio::{task::spawn_blocking, time::sleep};

const EVERY: Duration = Duration::from_secs(3);
/// How often to ask again whether the signers have a bound.
const SELDOM: Duration = Duration::from_secs(30);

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
            match self.while_signers_answer().await {
                Ok(()) => sleep(SELDOM).await,
                Err(error) => tracing::debug!(%error, "cannot give preimages to the signers now"),
            }
        }
    }

    /// Returns at once if the signers have no bound, which version 0.8 allows.
    async fn while_signers_answer(&self) -> Result<(), Error> {
        let info = self.ask(|signers| signers.get_node_info(v1::GetNodeInfoRequest {})).await?;
        if info.loss.is_none_or(|loss| loss.risk_budget_sat.is_none()) {
            return Ok(());
        }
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
        let answer = self.ask(move |signers| signers.show_preimages(request)).await?;
        Ok(answer.wanted_hashes.into_iter().filter_map(|hash| hash.try_into().ok()).collect())
    }

    async fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Grpc) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let signers = self.signers.clone();
        let answer = spawn_blocking(move || call(&signers)).await;
        answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))?
    }
}
