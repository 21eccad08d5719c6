//! Recovers the node's funds without the replicas and their database: from the guard's records, the keys, and any
//! bitcoind.
//!
//! Each round looks at the chain, and publishes what can be published now. It relies on nothing but the guard and the
//! chain, so a rescue can be interrupted at any point and started again.
//!
//! - [`bitcoind`]: the calls to it; [`blocks`]: follows closed channels through the blocks;
//! - [`channel`]: rebuilds our commitments; [`claims`]: finds our outputs after a close;
//! - [`outlook`]: the remaining tasks; [`coins`]: pays for transactions that cannot pay their own fee.

pub mod bitcoind;
pub mod blocks;
mod channel;
mod claims;
mod coins;
mod outlook;

#[cfg(test)]
mod tests;

use std::rc::Rc;

use bitcoin::{
    Address, Amount, CompressedPublicKey, FeeRate, Network, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, Weight,
    Witness,
    absolute::LockTime,
    ecdsa,
    hashes::Hash,
    secp256k1::{SecretKey, ecdsa::Signature},
    transaction::Version,
};
use holdfast_proto::error::Error;
use lightning::ln::chan_utils::{
    build_htlc_input_witness, build_htlc_transaction, build_keyed_anchor_input_witness, get_keyed_anchor_redeemscript,
};

pub use self::outlook::{Outlook, Task};
use self::{
    bitcoind::{Bitcoind, Sent},
    blocks::Chain,
    channel::{Channel, HalfSigned},
    claims::{Claim, Key, LONGEST_PAYMENT, OurHtlc, Preimages},
    coins::{Funded, Purse},
    outlook::Work,
};
use crate::{
    guard::{Detail, Entry, Guard, Subject},
    keys::{HolderHtlc, NodeKeys, Secret},
    rules::{
        RulesConfig,
        channel::{Bytes, ChannelState, Step, Timeout, Verdict, decide},
        ledger::Side,
        spending::Books,
    },
};

/// The context of a rescue.
pub struct Rescue {
    pub network: Network,
    pub keys: NodeKeys,
    pub guard: Guard,
    pub rules: RulesConfig,
    pub bitcoind: Bitcoind,
    /// The destination of the recovered funds.
    pub home: ScriptBuf,
    /// Where to begin searching for closed channels. By default, the guard's records determine it.
    pub first_block: Option<u32>,
}

/// The most blocks between a close and the last sweep: those of a payment, and `to_self_delay`.
const SETTLED: u32 = LONGEST_PAYMENT + 2016;
/// How many of the last blocks that the signer knows may have been replaced.
const REORGANISED: u32 = 144;
/// The value of an anchor (BOLT 3).
const ANCHOR: Amount = Amount::from_sat(330);

impl Rescue {
    /// The fee rate that bitcoind expects to be enough within about an hour.
    pub fn estimate(&self) -> Result<FeeRate, Error> {
        let estimate = match self.bitcoind.feerate()? {
            Some(estimate) => estimate,
            None if self.network != Network::Bitcoin => FeeRate::from_sat_per_vb_u32(4),
            None => return Err(Error::unavailable("bitcoind has no fee estimate yet: wait, or set --fee-rate")),
        };
        Ok(self.limited(estimate.max(self.bitcoind.least_feerate()?)))
    }

    /// The rate, or the highest one that the rules permit.
    pub fn limited(&self, feerate: FeeRate) -> FeeRate {
        feerate.min(FeeRate::from_sat_per_vb(self.rules.onchain_max_fee_rate_sat_per_vb).unwrap_or(FeeRate::MAX))
    }

    /// Reads the new blocks, and finds out what is left to do.
    pub fn look(&self, chain: &mut Chain, feerate: FeeRate) -> Result<Outlook, Error> {
        self.guard.catch_up()?;
        let (mut records, seen) = self.guard.look(|draft| {
            let records = draft.channels().map(|(id, state)| (id, state.clone()));
            (records.collect::<Vec<([u8; 32], ChannelState)>>(), draft.chain().height)
        });
        records.sort_by_key(|(id, _)| *id);
        let (mut outlook, mut channels, mut preimages) = (Outlook::default(), vec![], Preimages::new());
        for (id, state) in records {
            preimages.extend(state.ledger.htlcs().filter_map(|(listed, known)| Some((listed.hash, known?.0))));
            let spliced = state.fundings.len() > 1;
            match Channel::new(&self.keys, id, state)? {
                Some(channel) => channels.push(Rc::new(channel)),
                None if spliced => outlook.lost.push(format!("the channel with keys {} was spliced", hex::encode(id))),
                None => {}
            }
        }
        let fundings = channels.iter().map(|channel| channel.outpoint).collect();
        outlook.height = chain.read(&self.bitcoind, &fundings, || self.first_block(&channels, seen))?;
        preimages.extend(&chain.preimages);
        for channel in channels {
            if let Some(closing) = chain.spender(&channel.outpoint) {
                let claims = channel.claims(closing, chain, &preimages);
                outlook.add_closed(&channel, claims, &self.home, feerate);
            } else if self.bitcoind.is_unspent(&channel.outpoint)? {
                outlook.add_open(channel, feerate);
            } else {
                outlook.gone += 1;
            }
        }
        match self.bitcoind.height()? == outlook.height {
            true => Ok(outlook),
            // A new block may have closed a channel that now seems to be gone.
            false => self.look(chain, feerate),
        }
    }

    /// Where to begin searching for the transactions that have closed channels. `seen` is the last block that the
    /// signer knows.
    fn first_block(&self, channels: &[Rc<Channel>], seen: u32) -> Result<u32, Error> {
        let tip = self.bitcoind.height()?;
        if let Some(first) = self.first_block {
            return Ok(first.min(tip));
        }
        let mut first = tip;
        for channel in channels {
            let closed = match channel.state.sightings.spent {
                // The replicas have already swept those funds.
                Some((height, _)) if height + SETTLED < seen => continue,
                Some((height, _)) => height,
                None if self.bitcoind.is_unspent(&channel.outpoint)? => continue,
                None if seen > 0 => seen.saturating_sub(REORGANISED),
                None => tip.saturating_sub(SETTLED),
            };
            first = first.min(closed);
        }
        Ok(first)
    }

    /// Publishes every transaction that is valid in the next block, and calls `report` with the result of each task. If
    /// the rules or bitcoind refuse one, the others continue.
    pub fn carry_out(
        &self,
        outlook: &Outlook,
        feerate: FeeRate,
        mut report: impl FnMut(&Task, &str),
    ) -> Result<(), Error> {
        let wallet = self.keys.wallet();
        let mut purse = match outlook.due().any(|task| task.needs_coins(feerate)) {
            true => Purse::find(wallet, feerate, &self.bitcoind)?,
            false => Purse::empty(wallet, feerate),
        };
        for task in outlook.due() {
            let channel = &*task.channel;
            let done = match &task.work {
                Work::Publish(newest) => self.publish(channel, newest, feerate, &mut purse),
                Work::Claim(claim) => match &claim.key {
                    Key::OurHtlc(payment) => self.claim_in_ours(channel, claim, payment, &mut purse),
                    _ => self.claim(channel, claim, feerate),
                },
            };
            match done {
                Ok(done) => report(task, &done),
                Err(error @ Error::Unavailable { .. }) => return Err(error),
                Err(error) => report(task, &error.to_string()),
            }
        }
        Ok(())
    }

    /// Force-closes a channel. After the guard's decision, no signer revokes this commitment any more.
    fn publish(
        &self,
        channel: &Channel,
        newest: &HalfSigned,
        feerate: FeeRate,
        purse: &mut Purse,
    ) -> Result<String, Error> {
        let (funding, number) = (channel.funding.outpoint, newest.number.get());
        let Some(recorded) = channel.funding.holder.get(&number) else {
            return Err(Error::Internal(format!("commitment {number} is not recorded")));
        };
        let step = Step::SignHolder { funding, number, content: recorded.content };
        let unsigned = &newest.commitment.trust().built_transaction().transaction;
        self.permit(channel, "sign-holder-commitment", Some(number), unsigned, Some(step))?;
        let ours = channel.keys.sign_holder_commitment(&channel.parameters, &newest.commitment)?;
        let commitment = channel.publishable(newest, ours);
        if !channel.needs_child(newest, feerate) {
            return Ok(describe(&commitment, self.bitcoind.send(&commitment)?));
        }
        let Some(mut child) = self.child(channel, &commitment, purse)? else {
            let alone = describe(&commitment, self.bitcoind.send(&commitment)?);
            return Ok(format!("{alone}; {} to pay a higher fee", self.no_coin()));
        };
        purse.sign(&mut child)?;
        let sent = self.bitcoind.send_both(&commitment, &child.transaction)?;
        if sent == Sent::Accepted {
            purse.take_change(&child);
        }
        Ok(describe(&commitment, sent))
    }

    /// A transaction that spends our anchor, so that the wallet pays for the commitment. It lacks the wallet's
    /// signatures. Returns `None` if the wallet has too little.
    fn child(&self, channel: &Channel, commitment: &Transaction, purse: &mut Purse) -> Result<Option<Funded>, Error> {
        let key = channel.parameters.holder_pubkeys.funding_pubkey;
        let script = get_keyed_anchor_redeemscript(&key);
        let anchor = (0..).zip(&commitment.output).find(|(_, output)| output.script_pubkey == script.to_p2wsh());
        let Some((vout, _)) = anchor else { return Ok(None) };
        let txid = commitment.compute_txid();
        let child = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: vec![TxIn {
                previous_output: OutPoint { txid, vout },
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                witness: Witness::from_slice(&[vec![0_u8; 72], script.into_bytes()]),
                ..TxIn::default()
            }],
            output: vec![],
        };
        let parent = (commitment.weight(), channel.fee_of(commitment));
        let Some(mut child) = purse.fund(child, ANCHOR, parent) else { return Ok(None) };
        let step = Step::SignAnchor { funding: channel.funding.outpoint, txid: Bytes(txid.to_byte_array()) };
        self.permit(channel, "sign-holder-anchor", None, &child.transaction, Some(step))?;
        let signature = channel.keys.sign_anchor(&channel.parameters, &child.transaction, 0)?;
        child.transaction.input[0].witness = build_keyed_anchor_input_witness(&key, &signature);
        Ok(Some(child))
    }

    /// Claims a payment in our commitment, with the transaction that the peer has signed. It pays to ourselves, after
    /// `to_self_delay`.
    fn claim_in_ours(
        &self,
        channel: &Channel,
        claim: &Claim,
        payment: &OurHtlc,
        purse: &mut Purse,
    ) -> Result<String, Error> {
        let OurHtlc { number, feerate_sat_per_kw, htlc, script, signature, preimage } = payment;
        let (kind, point) = (&channel.parameters.channel_type_features, channel.keys.per_commitment_point(*number));
        let witness = |ours: &Signature| build_htlc_input_witness(ours, signature, preimage, script, kind);
        let keys = channel.keys_of(Side::Holder, &point);
        let mut spent = htlc.clone();
        spent.transaction_output_index = Some(claim.outpoint.vout);
        let mut transaction = build_htlc_transaction(
            &claim.outpoint.txid,
            *feerate_sat_per_kw,
            channel.peer.selected_contest_delay,
            &spent,
            kind,
            &keys.broadcaster_delayed_payment_key,
            &keys.revocation_key,
        );
        let mut funded = if channel.has_anchors() {
            // Any signature has the right size.
            transaction.input[0].witness = witness(signature);
            match purse.fund(transaction, claim.output.value, (Weight::ZERO, Amount::ZERO)) {
                Some(funded) => funded,
                None => return Ok(format!("not published: {} to pay the fee", self.no_coin())),
            }
        } else {
            Funded::from(transaction)
        };
        let second_level = channel.keys.second_level(
            &channel.parameters,
            &HolderHtlc {
                transaction: &funded.transaction,
                input: 0,
                number: *number,
                commitment_txid: claim.outpoint.txid,
                feerate_sat_per_kw: *feerate_sat_per_kw,
                htlc: htlc.clone(),
            },
        )?;
        let step = Step::SignHolderHtlc {
            funding: channel.funding.outpoint,
            number: number.get(),
            txid: Bytes(claim.outpoint.txid.to_byte_array()),
            timeout: htlc.offered.then(|| timeout(&funded.transaction, htlc.payment_hash.0)),
        };
        self.permit(channel, "sign-holder-htlc", Some(number.get()), &funded.transaction, Some(step))?;
        purse.sign(&mut funded)?;
        funded.transaction.input[0].witness = witness(&channel.keys.sign_second_level(&second_level)?);
        let sent = self.bitcoind.send(&funded.transaction)?;
        if sent == Sent::Accepted && channel.has_anchors() {
            purse.take_change(&funded);
        }
        Ok(describe(&funded.transaction, sent))
    }

    /// Sweeps an output that needs no signature but ours.
    fn claim(&self, channel: &Channel, claim: &Claim, feerate: FeeRate) -> Result<String, Error> {
        let Some(mut transaction) = claim.sweep(&self.home, feerate) else {
            return Ok("not published: it is worth less than the fee".into());
        };
        transaction.input[0].witness = self.sign(channel, claim, &transaction)?;
        Ok(describe(&transaction, self.bitcoind.send(&transaction)?))
    }

    fn sign(&self, channel: &Channel, claim: &Claim, transaction: &Transaction) -> Result<Witness, Error> {
        let (parameters, keys, value) = (&channel.parameters, &channel.keys, claim.output.value);
        let signature = match &claim.key {
            Key::Balance(output) => {
                self.permit(channel, "sign-spendable-outputs", None, transaction, None)?;
                return self.keys.sign_spendable_output("output", output, transaction);
            }
            Key::Revoked { secret, htlc } => {
                self.permit(channel, "sign-justice", None, transaction, None)?;
                let secret = SecretKey::from_slice(secret).map_err(|error| Error::Internal(error.to_string()))?;
                keys.sign_justice(parameters, transaction, 0, value, &Secret::new(secret), htlc.as_ref())?
            }
            Key::TheirHtlc { point, htlc } => {
                let step = Step::SignCounterpartyHtlc {
                    funding: channel.funding.outpoint,
                    txid: Bytes(claim.outpoint.txid.to_byte_array()),
                    point: Bytes(point.serialize()),
                    timeout: (!htlc.offered).then(|| timeout(transaction, htlc.payment_hash.0)),
                };
                self.permit(channel, "sign-counterparty-htlc", None, transaction, Some(step))?;
                keys.sign_counterparty_htlc(parameters, transaction, 0, value, point, htlc)?
            }
            Key::OurHtlc(_) => return Err(Error::Internal("this payment needs the peer's signature".into())),
        };
        let mut witness = Witness::new();
        witness.push_ecdsa_signature(&ecdsa::Signature::sighash_all(signature));
        claim.witness.iter().for_each(|element| witness.push(element));
        Ok(witness)
    }

    /// Lets the channel's rules decide, as they do for a replica's request, and enters the signature in the journal.
    /// Both are durable when this returns.
    fn permit(
        &self,
        channel: &Channel,
        call: &str,
        number: Option<u64>,
        transaction: &Transaction,
        step: Option<Step>,
    ) -> Result<(), Error> {
        let detail = Detail::Transaction(transaction.compute_txid().to_byte_array());
        let subject = Subject { channel: Some(channel.id), number, detail, ..Subject::default() };
        let entry = Entry { caller: "holdfast-signer rescue".into(), call: call.into(), subject, refusal: None };
        self.guard.decide(|draft| {
            if let Some(step) = &step
                && let Verdict::Next(next) = decide(&self.rules, draft.channel(&channel.id), step)?
            {
                draft.set_channel(channel.id, *next);
            }
            draft.enter(entry.clone());
            Ok(())
        })
    }

    fn no_coin(&self) -> String {
        format!("the node's wallet has no coin. Send some to {}", wallet_address(&self.keys, self.network))
    }
}

/// The first address of the node's wallet.
pub fn wallet_address(keys: &NodeKeys, network: Network) -> Address {
    let (key, _) = keys.wallet().first_key();
    Address::p2wpkh(&CompressedPublicKey(key), network)
}

/// Describes bitcoind's answer.
fn describe(transaction: &Transaction, sent: Sent) -> String {
    match sent {
        Sent::Accepted => format!("published {}", transaction.compute_txid()),
        Sent::Rejected(why) if why.contains("insufficient fee") => {
            "the mempool already has such a transaction, with at least the same fee".into()
        }
        Sent::Rejected(why) => format!("bitcoind refuses {}: {why}", transaction.compute_txid()),
    }
}

fn timeout(transaction: &Transaction, hash: [u8; 32]) -> Timeout {
    Timeout { txid: Bytes(transaction.compute_txid().to_byte_array()), hash: Bytes(hash) }
}
