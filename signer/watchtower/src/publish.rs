//! Builds each kind of transaction, lets the rules decide, signs it, and sends it.

use bitcoin::{
    Amount, OutPoint, Sequence, Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime,
    ecdsa,
    hashes::Hash,
    secp256k1::{SecretKey, ecdsa::Signature},
    transaction::Version,
};
use holdfast_proto::error::Error;
use holdfast_signer_guard::{Detail, Entry, Subject};
use holdfast_signer_keys::{ANCHOR, HolderHtlc, Secret};
use holdfast_signer_rules::{
    channel::{Bytes, Step, Verdict, decide},
    ledger::Side,
    spending::Books,
};
use lightning::ln::chan_utils::{
    build_htlc_input_witness, build_htlc_transaction, build_keyed_anchor_input_witness, get_keyed_anchor_redeemscript,
};

use super::{
    Rescue, Scope,
    bid::Bid,
    budget::Terms,
    channel::{Channel, HalfSigned},
    claims::{self, Claim, Key, OurHtlc},
    coins::{Funded, Parent, SpendableUtxos},
    round::Outcome,
};
use crate::bitcoind::Sent;

pub(super) struct Publisher<'a> {
    pub rescue: &'a Rescue<'a>,
    pub spendable: SpendableUtxos<'a>,
    pub is_guard_away: bool,
    /// The height of the newest block.
    pub height: u32,
}

/// One signature, as the rules and the journal see it.
struct Request<'a> {
    channel: &'a Channel,
    call: &'static str,
    number: Option<u64>,
    step: Option<Step>,
}

impl Publisher<'_> {
    /// Force-closes a channel. After the guard's decision, no signer revokes this commitment any more.
    pub fn close(&mut self, channel: &Channel, newest: &HalfSigned, bid: &Bid) -> Result<Outcome, Error> {
        let (funding, number) = (channel.funding.outpoint, newest.number.get());
        let Some(recorded) = channel.funding.holder.get(&number) else {
            return Err(Error::Internal(format!("commitment {number} is not recorded")));
        };
        let guard = self.rescue.guard;
        guard.look_first(|draft| guard.listening().check_close(draft, &channel.id))?;
        let step = Some(Step::SignHolder { funding, number, content: recorded.content });
        let request = Request { channel, call: "sign-holder-commitment", number: Some(number), step };
        let permitted = self.permit(newest.unsigned(), &[request]);
        if matches!(permitted, Err(Error::Refused { .. })) {
            self.stop_revocations(channel)?;
        }
        permitted?;
        let ours = channel.keys.sign_holder_commitment(&channel.parameters, &newest.commitment)?;
        let commitment = channel.publishable(newest, ours);
        let Some(anchor) = channel.anchor(newest).filter(|_| channel.needs_child(newest, bid)) else {
            return self.send(&commitment);
        };
        let Some(mut child) = self.child(channel, newest, anchor, bid) else {
            let why = format!("{} to pay a higher fee", self.spendable.lack());
            return Ok(match self.send(&commitment)? {
                Outcome::Published(txid) => Outcome::Underpaid(txid, why),
                refused => Outcome::Stuck(format!("{refused}; {why}")),
            });
        };
        let terms = self.rescue.terms_of_close(channel, newest);
        let outcome = self.offer(anchor.txid, bid, &mut child, terms, |child| {
            let step = Some(Step::SignAnchor { funding, txid: Bytes(anchor.txid.to_byte_array()) });
            self.permit(&child.transaction, &[Request { channel, call: "sign-holder-anchor", number: None, step }])?;
            let signature = channel.keys.sign_anchor(&channel.parameters, &child.transaction, 0)?;
            let key = &channel.parameters.holder_pubkeys.funding_pubkey;
            child.transaction.input[0].witness = build_keyed_anchor_input_witness(key, &signature);
            self.spendable.sign(child)?;
            self.rescue.bitcoind.send_both(&commitment, &child.transaction)
        })?;
        if matches!(outcome, Outcome::Published(_)) {
            self.spendable.spend(&child);
        }
        Ok(outcome)
    }

    /// A replica could revoke or replace the planned commitment in every round. So one decision finds the newest one and
    /// marks it as signed. It may cost more than the plan has allowed for, so only the next round publishes it.
    fn stop_revocations(&self, channel: &Channel) -> Result<(), Error> {
        self.rescue.guard.decide_first(|draft| {
            let (state, funding) = (draft.channel(&channel.id), channel.funding.outpoint);
            let newest = state.funding(funding).and_then(|of| of.holder.last_key_value());
            let Some((&number, commitment)) = newest else { return Ok(()) };
            let step = Step::SignHolder { funding, number, content: commitment.content };
            if let Verdict::Next(next) = decide(self.rescue.rules, state, &step)? {
                draft.set_channel(channel.id, *next);
            }
            Ok(())
        })
    }

    /// A transaction that spends our anchor, so that coins pay for the commitment. Returns `None` if there are none.
    fn child(&self, channel: &Channel, newest: &HalfSigned, anchor: OutPoint, bid: &Bid) -> Option<Funded> {
        let script = get_keyed_anchor_redeemscript(&channel.parameters.holder_pubkeys.funding_pubkey);
        let spent = vec![TxOut { value: ANCHOR, script_pubkey: script.to_p2wsh() }];
        let child = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: vec![TxIn {
                previous_output: anchor,
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                witness: Witness::from_slice(&[vec![0_u8; 72], script.into_bytes()]),
                ..TxIn::default()
            }],
            output: vec![],
        };
        self.spendable.fund(child, spent, Some(Parent::of(channel, newest)), bid)
    }

    /// Claims a payment in our commitment, with the transaction that the peer has signed. It pays to ourselves, after
    /// `to_self_delay`. With anchors, the peer's signature lets us add coins.
    pub fn second_level(
        &mut self,
        channel: &Channel,
        claim: &Claim,
        payment: &OurHtlc,
        bid: &Bid,
    ) -> Result<Outcome, Error> {
        let transaction = unsigned(channel, claim.outpoint, payment);
        let publish = |funded: &mut Funded| self.send_second_level(channel, claim, payment, funded);
        if !channel.has_anchors() {
            // The peer's signature has fixed the fee.
            return Ok(outcome(transaction.compute_txid(), publish(&mut Funded::from(transaction))?));
        }
        let Some(mut funded) = self.spendable.fund(transaction, vec![claim.output.clone()], None, bid) else {
            return Ok(Outcome::Stuck(format!("not published: {} to pay the fee", self.spendable.lack())));
        };
        let terms = self.rescue.terms_of_second_level(channel, claim);
        let outcome = self.offer(funded.transaction.compute_txid(), bid, &mut funded, terms, publish)?;
        if matches!(outcome, Outcome::Published(_)) {
            self.spendable.spend(&funded);
        }
        Ok(outcome)
    }

    fn send_second_level(
        &self,
        channel: &Channel,
        claim: &Claim,
        payment: &OurHtlc,
        funded: &mut Funded,
    ) -> Result<Sent, Error> {
        funded.transaction.input.iter_mut().for_each(|input| input.witness.clear());

        let OurHtlc { number, feerate_sat_per_kw, .. } = *payment;
        let (transaction, htlc, commitment_txid) = (&funded.transaction, payment.htlc.clone(), claim.outpoint.txid);
        let step = Some(Step::SignHolderHtlc {
            funding: channel.funding.outpoint,
            number: number.get(),
            txid: Bytes(commitment_txid.to_byte_array()),
        });
        let request = HolderHtlc { transaction, input: 0, number, commitment_txid, feerate_sat_per_kw, htlc };
        let checked = channel.keys.second_level(&channel.parameters, &request)?;
        self.permit(transaction, &[Request { channel, call: "sign-holder-htlc", number: Some(number.get()), step }])?;
        funded.transaction.input[0].witness = witness(channel, payment, &channel.keys.sign_second_level(&checked)?);
        self.spendable.sign(funded)?;
        self.rescue.bitcoind.send(&funded.transaction)
    }

    /// Sweeps outputs that need no signature but ours. They pay their own fee.
    pub fn sweep(&self, claims: &[(&Channel, &Claim)], bid: &Bid) -> Result<Outcome, Error> {
        let home = &self.rescue.home;
        let mut transaction = claims::sweep(&claims.iter().map(|(_, claim)| *claim).collect::<Vec<_>>(), home);
        let (weight, all) = (transaction.weight(), transaction.output[0].value);
        let fee = bid.fee(weight).min(all.checked_sub(home.minimal_non_dust()).unwrap_or(Amount::ZERO));
        transaction.output[0].value = all - fee;
        let mut funded = Funded::from(transaction);
        funded.fee = fee;
        let terms = self.rescue.terms_of_sweep(claims, self.height);
        self.offer(funded.transaction.compute_txid(), bid, &mut funded, terms, |Funded { transaction, .. }| {
            let requests: Vec<_> = claims.iter().map(|(channel, claim)| request(channel, claim)).collect();
            self.permit(transaction, &requests)?;
            for (input, (channel, claim)) in claims.iter().enumerate() {
                transaction.input[input].witness = self.sign(channel, claim, transaction, input)?;
            }
            self.rescue.bitcoind.send(transaction)
        })
    }

    fn sign(
        &self,
        channel: &Channel,
        claim: &Claim,
        transaction: &Transaction,
        input: usize,
    ) -> Result<Witness, Error> {
        let (parameters, keys, value) = (&channel.parameters, &channel.keys, claim.output.value);
        let signature = match &claim.key {
            Key::Balance(output) => return self.rescue.keys.sign_spendable_output("output", output, transaction),
            Key::Revoked { secret, htlc } => {
                let secret = SecretKey::from_slice(secret).map_err(|error| Error::Internal(error.to_string()))?;
                keys.sign_justice(parameters, transaction, input, value, &Secret::new(secret), htlc.as_ref())?
            }
            Key::TheirHtlc { point, htlc } => {
                keys.sign_counterparty_htlc(parameters, transaction, input, value, point, htlc)?
            }
            Key::OurHtlc(_) => return Err(Error::Internal("this payment needs the peer's signature".into())),
        };
        let mut witness = Witness::new();
        witness.push_ecdsa_signature(&ecdsa::Signature::sighash_all(signature));
        claim.witness.iter().for_each(|element| witness.push(element));
        Ok(witness)
    }

    /// Lets the channels' rules decide, as they do for a replica's request, and enters the signatures in the journal.
    /// Both are durable when this returns, unless there is nothing to decide and the guard is away.
    fn permit(&self, transaction: &Transaction, requests: &[Request<'_>]) -> Result<(), Error> {
        let Rescue { guard, rules, .. } = self.rescue;
        let txid = transaction.compute_txid();
        let entry = |Request { channel, call, number, .. }: &Request<'_>| {
            self.rescue.entry(call, txid, Subject { channel: Some(channel.id), number: *number, ..Subject::default() })
        };
        if self.is_guard_away && requests.iter().all(|request| request.step.is_none()) {
            guard.with_priority(|| requests.iter().for_each(|request| guard.enter(entry(request))));
            return Ok(());
        }
        guard.decide_first(|draft| {
            for request in requests {
                let id = request.channel.id;
                if let Some(step) = &request.step
                    && let Verdict::Next(next) = decide(rules, draft.channel(&id), step)?
                {
                    draft.set_channel(id, *next);
                }
                draft.enter(entry(request));
            }
            Ok(())
        })
    }

    /// Calls `publish`, unless a rival pays enough or the rules refuse the fee. The outcome names `txid`.
    fn offer(
        &self,
        txid: Txid,
        bid: &Bid,
        funded: &mut Funded,
        terms: Terms,
        publish: impl FnOnce(&mut Funded) -> Result<Sent, Error>,
    ) -> Result<Outcome, Error> {
        let why = match bid.rival {
            Some(_) if bid.is_met(funded.weight) => return Ok(Outcome::InMempool),
            Some(rival) if funded.fee <= rival.fees => "we can pay",
            _ => match self.rescue.pay(funded, bid.estimate, terms, publish)? {
                Some(sent) => return Ok(outcome(txid, sent)),
                None if self.is_guard_away => "we may pay without the guard: bring its database back",
                None => "the daily loss limit has room for: raise rules.max_daily_loss_sat",
            },
        };
        Ok(Outcome::Stuck(match bid.rival {
            None => format!("its fee of {}sat is more than {why}", funded.fee.to_sat()),
            Some(rival) => {
                let (txid, rate) = (rival.txid, rival.feerate.to_sat_per_vb_floor());
                format!("{txid} is in the mempool at only {rate} sat/vB, and replacing it costs more than {why}")
            }
        }))
    }

    fn send(&self, transaction: &Transaction) -> Result<Outcome, Error> {
        Ok(outcome(transaction.compute_txid(), self.rescue.bitcoind.send(transaction)?))
    }
}

impl Rescue<'_> {
    /// The journal's entry for a signature on this transaction.
    pub(super) fn entry(&self, call: &'static str, txid: Txid, subject: Subject) -> Entry {
        let caller =
            if self.scope == Scope::Deadlines { "holdfast-signer watchtower" } else { "holdfast-signer rescue" };
        let subject = Subject { detail: Detail::Transaction(txid.to_byte_array()), ..subject };
        Entry { caller: caller.into(), call: call.into(), subject, refusal: None }
    }
}

/// The output is on the chain and its sweep pays ourselves, so the rules have nothing to decide.
fn request<'a>(channel: &'a Channel, claim: &Claim) -> Request<'a> {
    let call = match &claim.key {
        Key::Balance(_) | Key::OurHtlc(_) => "sign-spendable-outputs",
        Key::Revoked { .. } => "sign-justice",
        Key::TheirHtlc { .. } => "sign-counterparty-htlc",
    };
    Request { channel, call, number: None, step: None }
}

/// The second-level transaction of one payment, with a witness of the right size.
fn unsigned(channel: &Channel, outpoint: OutPoint, payment: &OurHtlc) -> Transaction {
    let keys = channel.keys_of(Side::Holder, &channel.keys.per_commitment_point(payment.number));
    let mut spent = payment.htlc.clone();
    spent.transaction_output_index = Some(outpoint.vout);
    let mut transaction = build_htlc_transaction(
        &outpoint.txid,
        payment.feerate_sat_per_kw,
        channel.peer.selected_contest_delay,
        &spent,
        &channel.parameters.channel_type_features,
        &keys.broadcaster_delayed_payment_key,
        &keys.revocation_key,
    );
    transaction.input[0].witness = witness(channel, payment, &payment.signature);
    transaction
}

fn witness(channel: &Channel, payment: &OurHtlc, ours: &Signature) -> Witness {
    let OurHtlc { signature, preimage, script, .. } = payment;
    build_htlc_input_witness(ours, signature, preimage, script, &channel.parameters.channel_type_features)
}

fn outcome(txid: Txid, sent: Sent) -> Outcome {
    match sent {
        Sent::Accepted => Outcome::Published(txid),
        Sent::Rejected(why) => Outcome::Stuck(format!("bitcoind refuses {txid}: {why}")),
    }
}
