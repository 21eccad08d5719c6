//! Sweeps and the on-chain wallet.

use bitcoin::{Psbt, Transaction, consensus, policy::MAX_STANDARD_TX_WEIGHT};
use holdfast_proto::{
    error::Error,
    lightning::{SpendableOutput, parse},
    signer::v1,
};

use crate::{
    guard::Draft,
    rules::{spending::fees, wallet::Urgency},
    service::{
        onchain::WalletSpend,
        sequence::{Call, Decision, Parsed},
    },
};

impl<'a> Call<'a> {
    pub fn sign_spendable_outputs(
        &mut self,
        request: v1::SignSpendableOutputsRequest,
    ) -> Result<Parsed<'a, v1::SignSpendableOutputsResponse>, Error> {
        let signer = self.signer;
        let transaction = parse::transaction("transaction", &request.transaction)?;
        self.about(&transaction);
        check_weight("transaction", &transaction)?;
        if request.outputs.len() > transaction.input.len() {
            return Err(Error::misuse("outputs", "are more than the transaction's inputs"));
        }
        let output = |(i, wire)| {
            let field = format!("outputs[{i}]");
            let output = SpendableOutput::from_wire(&field, wire)?;
            Ok((field, output))
        };
        let outputs = request.outputs.iter().enumerate().map(output).collect::<Result<Vec<_>, Error>>()?;
        let needs_sweep = signer.check_claim(&transaction)?;
        let value = |output: &SpendableOutput| (output.outpoint().into_bitcoin_outpoint(), output.output().value);
        let values: Vec<_> = outputs.iter().map(|(_, output)| value(output)).collect();
        let sweep = transaction.clone();
        let charge = move |draft: &mut Draft<'_>| {
            Ok(fees::charge_claim(draft, &signer.rules, &sweep, &values, Urgency::CanWait, needs_sweep)?)
        };
        Decision::Several(Box::new(charge)).then(move || {
            let sign = |(field, output): &(String, SpendableOutput)| {
                Ok(consensus::serialize(&signer.keys.sign_spendable_output(field, output, &transaction)?))
            };
            let witnesses = outputs.iter().map(sign).collect::<Result<Vec<_>, Error>>()?;
            signer.metrics.signed(witnesses.len());
            Ok(v1::SignSpendableOutputsResponse { witnesses })
        })
    }

    pub fn sign_wallet_psbt(
        &mut self,
        request: v1::SignWalletPsbtRequest,
    ) -> Result<Parsed<'a, v1::SignWalletPsbtResponse>, Error> {
        let signer = self.signer;
        let mut psbt = Psbt::deserialize(&request.psbt).map_err(|error| Error::misuse("psbt", error.to_string()))?;
        self.about(&psbt.unsigned_tx);
        check_weight("psbt", &psbt.unsigned_tx)?;
        let spend = WalletSpend::new(signer, &psbt)?;
        Decision::Several(Box::new(move |draft: &mut Draft<'_>| spend.decide(draft))).then(move || {
            let signed = signer.keys.wallet().sign(&mut psbt)?;
            signer.metrics.signed(signed);
            Ok(v1::SignWalletPsbtResponse { psbt: psbt.serialize() })
        })
    }
}

/// Each signature reads the whole transaction, and a new leader waits meanwhile.
pub(super) fn check_weight(field: &str, transaction: &Transaction) -> Result<(), Error> {
    match transaction.weight().to_wu() > u64::from(MAX_STANDARD_TX_WEIGHT) {
        true => Err(Error::misuse(field, "exceeds the standard weight limit")),
        false => Ok(()),
    }
}
