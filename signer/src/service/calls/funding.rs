//! Channels that another wallet funds.

use std::collections::BTreeSet;

use holdfast_proto::{
    error::Error,
    fundings::{FundingId, digest},
    lightning::parse,
    signer::v1,
};

use super::wallet::check_weight;
use crate::{
    guard::Draft,
    rules::{Rule, spending::external},
    service::{
        onchain::funded_channel,
        sequence::{Call, Decision, Parsed},
    },
};

impl<'a> Call<'a> {
    pub fn confirm_funding(
        &mut self,
        request: v1::ConfirmFundingRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let (signer, v1::ConfirmFundingRequest { funding_id, transaction, outputs, cancel, .. }) =
            (self.signer, request);
        let id = FundingId(parse::array("funding_id", &funding_id)?);
        let transaction = parse::transaction("transaction", &transaction)?;
        self.about(&transaction);
        check_weight("transaction", &transaction)?;
        let indexes = outputs.iter().map(|index| *index as usize);
        let indexes: BTreeSet<usize> = indexes.filter(|index| *index < transaction.output.len()).collect();
        if outputs.is_empty() || outputs.len() != id.channels() || outputs.len() != indexes.len() {
            return Err(Error::misuse("outputs", "must name one output of the transaction for each channel"));
        }
        let txid = transaction.compute_txid();
        let digest = digest(signer.network, id, txid, &outputs);
        let decide = move |draft: &mut Draft<'_>| -> Result<(), Error> {
            for &index in &indexes {
                match (funded_channel(draft, &transaction, txid, index)?, cancel) {
                    (Some(keys_id), false) => {
                        external::confirm(draft, &signer.rules, id, &transaction, index, &keys_id)?
                    }
                    (Some(keys_id), true) => external::cancel(draft, &transaction, index, &keys_id),
                    (None, false) => Rule::FundingScript
                        .refuse(format!("output {index} is no channel of ours whose commitment the peer has signed"))?,
                    (None, true) => {}
                }
            }
            Ok(())
        };
        Decision::Several(Box::new(decide)).then(move || {
            let signature = if cancel { vec![] } else { signer.sign_as_node(&digest)?.serialize_compact().1.to_vec() };
            Ok(v1::SignatureResponse { signature })
        })
    }
}
