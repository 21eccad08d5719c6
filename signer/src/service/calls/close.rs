//! The end of a channel: cooperative closes, and claims on chain after a force-close.

use std::sync::Arc;

use bitcoin::{
    Amount, Script, Transaction, TxOut,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    lightning::{MAX_FEERATE_SAT_PER_KW, closing_to_ldk, htlc_to_ldk, parse},
    signer::v1,
    signers::SHOWN_AT_ONCE,
};

use super::wallet::check_weight;
use crate::{
    guard::Draft,
    keys::{HolderHtlc, Secret, funding_output},
    rescue::recorded_parameters,
    rules::{
        Refusal,
        bound::penalties,
        channel::{
            Bytes, Funding, Step, TxId,
            close::{Payee, check_share},
            funding::refuse_splice,
        },
        ledger::Money,
        preimages,
        spending::{Books, budget::has_pass, exclusion::Exclusion, fees, outputs},
        wallet::{Fee, Urgency},
    },
    service::{
        channels::{recorded_outpoint, recorded_point},
        sequence::{Call, Decision, Parsed},
    },
};

impl<'a> Call<'a> {
    pub fn sign_closing(
        &mut self,
        request: v1::SignClosingRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let (channel, parameters) = signer.registered(&of)?;
        let closing = closing_to_ldk(&request, &parameters)?;
        self.about(closing.trust().built_transaction());
        let script = Script::from_bytes(&request.to_holder_script);
        let payee = Payee::of(&signer.rules, request.to_holder_sat, script, |script| signer.keys.owns(script));
        let share = TxOut { value: Amount::from_sat(request.to_holder_sat), script_pubkey: script.to_owned() };
        let deposit = Some(share).filter(|share| !signer.is_home(share));
        // Outputs that are too small vanish, so their value is part of the fee.
        let fee_sat = parameters.channel_value_satoshis - request.to_holder_sat - request.to_counterparty_sat;
        let we_fund = parameters.is_outbound_from_holder;
        let money = Money::of_close(&signer.rules, we_fund, request.to_holder_sat, fee_sat);
        let own_fee_sat = Money::own_close_fee_sat(&signer.rules, we_fund, fee_sat);
        let own_fee = Fee::new(&signer.rules, Amount::from_sat(own_fee_sat));
        let peers_sat = request.to_counterparty_sat + fee_sat - own_fee_sat;
        let transaction = closing.trust().built_transaction().clone();
        let exclusion = Exclusion::new(&transaction, &[]);
        self.step(of.keys_id, Step::SignClose { funding: recorded_outpoint(&of.funding), payee, money })
            .and(move |draft| {
                let funding = of.funding.into_bitcoin_outpoint();
                check_share(draft.channel(&of.keys_id), &|pass| has_pass(&*draft, pass), &funding, peers_sat)?;
                // A close may have begun before the bound was set, and cannot change its address.
                if let Some(TxOut { value, script_pubkey }) = &deposit {
                    outputs::pay(draft, signer.network, &exclusion, script_pubkey, value.to_sat() * 1000)?;
                }
                fees::charge(draft, &signer.rules, &transaction.output, &exclusion, own_fee.clone(), Urgency::Deadline)
            })
            .then(move || signer.signature(channel.keys.sign_closing(&parameters, &closing)?))
    }

    pub fn sign_splice_input(
        &mut self,
        request: v1::SignSpliceInputRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        self.channel(&request.channel)?;
        Ok(refuse_splice()?)
    }

    /// With anchors, the whole value of the HTLC goes to our delayed output. Without them, it pays the fee as well.
    pub fn sign_holder_htlc(
        &mut self,
        request: v1::SignHolderHtlcRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let number = self.number("commitment_number", request.commitment_number)?;
        let commitment_txid = parse::txid("commitment_txid", &request.commitment_txid)?;
        let htlc = htlc_to_ldk("htlc", parse::required("htlc", &request.htlc)?)?;
        if let Some(preimage) = &request.preimage {
            let preimage: [u8; 32] = parse::array("preimage", preimage)?;
            if sha256::Hash::hash(&preimage).to_byte_array() != htlc.payment_hash.0 {
                return Err(Error::misuse("preimage", "does not hash to the payment hash"));
            }
        }
        if request.feerate_sat_per_kw > MAX_FEERATE_SAT_PER_KW {
            return Err(Error::misuse("feerate_sat_per_kw", format!("exceeds {MAX_FEERATE_SAT_PER_KW}")));
        }
        let (transaction, input) = self.transaction(&request.transaction, request.input_index)?;
        let (channel, parameters) = signer.registered(&of)?;
        let value = htlc.to_bitcoin_amount();
        let second_level = channel.keys.second_level(
            &parameters,
            &HolderHtlc {
                transaction: &transaction,
                input,
                number,
                commitment_txid,
                feerate_sat_per_kw: request.feerate_sat_per_kw,
                htlc,
            },
        )?;
        // `second_level` has checked that this output exists, and is worth no more than the HTLC.
        let fee = Fee::new(&signer.rules, value - transaction.output[input].value);
        let step = Step::SignHolderHtlc {
            funding: recorded_outpoint(&of.funding),
            number: number.get(),
            txid: Bytes(commitment_txid.to_byte_array()),
        };
        self.step(of.keys_id, step)
            .and(move |draft| {
                let exclusion = Exclusion::new(&transaction, &[]);
                fees::charge(draft, &signer.rules, &transaction.output, &exclusion, fee.clone(), Urgency::Deadline)
            })
            .then(move || signer.signature(channel.keys.sign_second_level(&second_level)?))
    }

    pub fn sign_counterparty_htlc(
        &mut self,
        request: v1::SignCounterpartyHtlcRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let point = parse::public_key("per_commitment_point", &request.per_commitment_point)?;
        let htlc = htlc_to_ldk("htlc", parse::required("htlc", &request.htlc)?)?;
        let amount = parse::amount("amount_sat", request.amount_sat)?;
        let (transaction, input) = self.transaction(&request.transaction, request.input_index)?;
        let (channel, parameters) = signer.registered(&of)?;
        let fee = self.claim(&transaction, input, amount)?;
        let step = Step::SignCounterpartyHtlc {
            funding: recorded_outpoint(&of.funding),
            txid: spent_txid(&transaction, input),
            point: recorded_point(&point),
        };
        self.step(of.keys_id, step).and(fee).then(move || {
            let keys = &channel.keys;
            signer.signature(keys.sign_counterparty_htlc(&parameters, &transaction, input, amount, &point, &htlc)?)
        })
    }

    pub fn sign_justice(
        &mut self,
        request: v1::SignJusticeRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let secret = Secret::new(parse::secret_key("per_commitment_secret", &request.per_commitment_secret)?);
        let amount = parse::amount("amount_sat", request.amount_sat)?;
        let htlc = request.htlc.as_ref().map(|htlc| htlc_to_ldk("htlc", htlc)).transpose()?;
        let (transaction, input) = self.transaction(&request.transaction, request.input_index)?;
        let (channel, parameters) = signer.registered(&of)?;
        let fee = self.claim(&transaction, input, amount)?;
        let delayed = htlc.is_none().then_some(transaction.input[input].previous_output);
        let turn = move |draft: &mut Draft<'_>| {
            delayed.map_or(Ok(()), |coin| penalties::check(draft, signer.has_watchtower, &of.keys_id, coin, amount))
        };
        Decision::None.and(turn).and(fee).then(move || {
            let keys = &channel.keys;
            signer.signature(keys.sign_justice(&parameters, &transaction, input, amount, &secret, htlc.as_ref())?)
        })
    }

    /// The output is worth 330 satoshi. The wallet's inputs beside it have their own rules.
    pub fn sign_holder_anchor(
        &mut self,
        request: v1::SignHolderAnchorRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let (transaction, input) = self.transaction(&request.transaction, request.input_index)?;
        let (channel, parameters) = signer.registered(&of)?;
        if !parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx() {
            return Err(Error::misuse("channel", "has no anchors"));
        }
        let step = Step::SignAnchor { funding: recorded_outpoint(&of.funding), txid: spent_txid(&transaction, input) };
        self.step(of.keys_id, step)
            .then(move || signer.signature(channel.keys.sign_anchor(&parameters, &transaction, input)?))
    }

    pub fn show_preimages(
        &mut self,
        request: v1::ShowPreimagesRequest,
    ) -> Result<Parsed<'a, v1::ShowPreimagesResponse>, Error> {
        if request.preimages.len() > SHOWN_AT_ONCE {
            return Err(Error::misuse("preimages", format!("must be at most {SHOWN_AT_ONCE}")));
        }
        let with_hash = |bytes: &Vec<u8>| {
            let preimage: [u8; 32] = parse::array("preimages", bytes)?;
            Ok((Bytes(sha256::Hash::hash(&preimage).to_byte_array()), Bytes(preimage)))
        };
        let (signer, shown) =
            (self.signer, request.preimages.iter().map(with_hash).collect::<Result<Vec<_>, Error>>()?);
        Decision::None.then(move || {
            let wanted = signer.guard.decide(|draft| Ok(preimages::learn(draft, &shown)))?;
            Ok(v1::ShowPreimagesResponse { wanted_hashes: wanted.iter().map(|hash| hash.0.to_vec()).collect() })
        })
    }

    /// Checks that a claim pays the node, and returns the rule for its fee. `value` is that of the input to sign.
    fn claim(
        &mut self,
        transaction: &Transaction,
        input: usize,
        value: Amount,
    ) -> Result<impl Fn(&mut Draft<'_>) -> Result<(), Refusal> + use<'a>, Refusal> {
        let needs_sweep = self.signer.check_claim(transaction)?;
        let (limits, claim) = (&self.signer.rules, Arc::new(transaction.clone()));
        let values = [(claim.input[input].previous_output, value)];
        let refused = Arc::clone(&claim);
        self.if_refused = Some(Box::new(move |draft| Ok(fees::remember_refused(draft, limits, &refused, values[0])?)));
        Ok(move |draft: &mut Draft<'_>| {
            fees::charge_claim(draft, limits, &claim, &values, Urgency::Deadline, needs_sweep)
        })
    }

    fn transaction(&mut self, bytes: &[u8], index: u32) -> Result<(Transaction, usize), Error> {
        let (transaction, input) = parse::transaction_input("transaction", bytes, "input_index", index)?;
        self.about(&transaction);
        check_weight("transaction", &transaction)?;
        match transaction.input[input].script_sig.is_empty() {
            true => Ok((transaction, input)),
            false => Err(Error::misuse("transaction", "the input is not segwit: it has a script_sig")),
        }
    }
}

/// Whether the transaction pays a registered funding output, with exactly its script and value. The txid alone proves
/// nothing: a compromised replica could register an output under the txid of a revoked commitment.
pub(super) fn pays(transaction: &Transaction, funding: &Funding) -> Result<bool, Error> {
    if funding.outpoint.txid.0 != transaction.compute_txid().to_byte_array() {
        return Ok(false);
    }
    let expected = funding_output(&recorded_parameters(funding)?)?;
    Ok(transaction.output.get(usize::from(funding.outpoint.vout)) == Some(&expected))
}

fn spent_txid(transaction: &Transaction, input: usize) -> TxId {
    Bytes(transaction.input[input].previous_output.txid.to_byte_array())
}
