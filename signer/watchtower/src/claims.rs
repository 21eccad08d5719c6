//! Finds the outputs of a closed channel that are ours, or will be.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bitcoin::{
    Amount, OutPoint, Script, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime,
    hashes::Hash,
    secp256k1::{PublicKey, SecretKey, ecdsa::Signature},
    transaction::Version,
};
use holdfast_proto::lightning::{CommitmentNumber, SpendableOutput};
use holdfast_signer_keys::{Secret, commitment_number};
use holdfast_signer_rules::{
    channel::{Bytes, Digest},
    ledger::{DUST_SAT, FundingSpend, Listed, Side},
};
use lightning::{
    chain::transaction::OutPoint as LdkOutPoint,
    ln::chan_utils::{
        HTLCOutputInCommitment, TxCreationKeys, get_countersigner_payment_script, get_htlc_redeemscript,
        get_keyed_anchor_redeemscript, get_revokeable_redeemscript, get_to_countersigner_keyed_anchor_redeemscript,
    },
    types::payment::PaymentPreimage,
};

use super::{
    blocks::{Chain, Mined},
    channel::{Channel, htlc},
};

/// An output that we can spend.
pub struct Claim {
    pub outpoint: OutPoint,
    pub output: TxOut,
    /// A description for operators.
    pub what: String,
    /// The first block that can include the transaction.
    pub from: u32,
    sequence: Sequence,
    lock_time: u32,
    /// The witness after our signature.
    pub witness: Vec<Vec<u8>>,
    pub key: Key,
}

/// How to sign for a claim.
pub enum Key {
    Balance(SpendableOutput),
    /// An output of a commitment that the peer has revoked.
    Revoked {
        secret: [u8; 32],
        htlc: Option<HTLCOutputInCommitment>,
    },
    /// A payment in the peer's commitment.
    TheirHtlc {
        point: PublicKey,
        htlc: HTLCOutputInCommitment,
    },
    OurHtlc(OurHtlc),
}

/// A payment in our commitment. The peer has signed the only transaction that spends it.
pub struct OurHtlc {
    pub number: CommitmentNumber,
    pub feerate_sat_per_kw: u32,
    pub htlc: HTLCOutputInCommitment,
    pub script: ScriptBuf,
    pub signature: Signature,
    pub preimage: Option<PaymentPreimage>,
}

/// Our remaining claims on a closed channel.
#[derive(Default)]
pub struct Claims {
    pub claims: Vec<Claim>,
    /// The funds that we cannot claim, and why.
    pub lost: Vec<String>,
    /// The peer may still turn an output into one that we can claim.
    pub waits: bool,
}

/// By payment hash.
pub type Preimages = BTreeMap<Digest, [u8; 32]>;

/// Calls its argument with the HTLCs of the peer's revoked commitments, until that breaks. `false` if some were out of reach.
type History<'a> = &'a dyn Fn(&mut dyn FnMut(&[Listed]) -> ControlFlow<()>) -> bool;

/// What the [`History`] has said about a revoked commitment's outputs. Reading it can take seconds, too long for each round.
#[derive(Default)]
pub(super) struct Recalled {
    htlcs: Vec<Listed>,
    absent: BTreeSet<TxOut>,
}

/// A smaller output is not worth waiting for.
const WORTH_WAITING: Amount = Amount::from_sat(1000);

/// The largest signature, with its sighash type.
const SIGNATURE: usize = 72;

/// The transaction that sweeps these outputs, without a fee yet. Its witnesses have room for our signatures.
pub fn sweep(claims: &[&Claim], home: &Script) -> Transaction {
    let input = |claim: &&Claim| {
        let mut witness = Witness::from_slice(&[[0_u8; SIGNATURE]]);
        claim.witness.iter().for_each(|element| witness.push(element));
        TxIn { previous_output: claim.outpoint, sequence: claim.sequence, witness, ..TxIn::default() }
    };
    let value = claims.iter().map(|claim| claim.output.value).sum();
    Transaction {
        version: Version::TWO,
        lock_time: LockTime::from_consensus(claims.iter().map(|claim| claim.lock_time).max().unwrap_or(0)),
        input: claims.iter().map(input).collect(),
        output: vec![TxOut { value, script_pubkey: home.to_owned() }],
    }
}

impl Channel {
    /// Finds our claims after the transaction `closing` has spent the funding output.
    pub fn claims(&self, closing: &Mined, chain: &Chain, preimages: &Preimages, history: History<'_>) -> Claims {
        let txid = closing.transaction.compute_txid();
        let (unspent, found) = (chain.unspent(closing), Claims::default());
        let mut search = Search { channel: self, chain, closing, txid, unspent, preimages, history, found };
        match (self.our_number(&closing.transaction), commitment_number(&self.parameters, &closing.transaction)) {
            (Some(number), _) => search.our_commitment(number),
            (None, Some(number)) => search.their_commitment(number),
            // A cooperative close has paid us already.
            (None, None) => {}
        }
        search.found
    }

    /// Whether this transaction is a commitment that the peer has revoked.
    pub fn is_breach(&self, closing: &Transaction) -> bool {
        self.our_number(closing).is_none()
            && commitment_number(&self.parameters, closing)
                .is_some_and(|number| self.state.counterparty.secrets.get(number).is_some())
    }

    /// Returns the transaction's number if it is a commitment of ours. A guard that has lost the channel's newest record
    /// knows it by the script of our balance.
    fn our_number(&self, closing: &Transaction) -> Option<CommitmentNumber> {
        let txid = Bytes(closing.compute_txid().to_byte_array());
        if let Some((number, _)) = self.funding.holder.iter().find(|(_, commitment)| commitment.txid == txid) {
            return CommitmentNumber::new("number", *number).ok();
        }
        if !self.state.lost {
            return None;
        }
        let number = CommitmentNumber::new("number", commitment_number(&self.parameters, closing)?).ok()?;
        let ours = self.delayed_script(&self.keys_of(Side::Holder, &self.keys.per_commitment_point(number))).to_p2wsh();
        closing.output.iter().any(|output| output.script_pubkey == ours).then_some(number)
    }

    /// The script of our balance in the commitment of ours that has these keys.
    fn delayed_script(&self, keys: &TxCreationKeys) -> ScriptBuf {
        get_revokeable_redeemscript(
            &keys.revocation_key,
            self.peer.selected_contest_delay,
            &keys.broadcaster_delayed_payment_key,
        )
    }
}

struct Search<'a> {
    channel: &'a Channel,
    chain: &'a Chain,
    closing: &'a Mined,
    txid: Txid,
    unspent: BTreeMap<OutPoint, (TxOut, u32)>,
    preimages: &'a Preimages,
    history: History<'a>,
    found: Claims,
}

/// An HTLC, and the script and the value of its output.
struct Payment {
    htlc: HTLCOutputInCommitment,
    script: ScriptBuf,
    output: TxOut,
}

impl Search<'_> {
    fn our_commitment(&mut self, number: CommitmentNumber) {
        let channel = self.channel;
        let point = channel.keys.per_commitment_point(number);
        let keys = channel.keys_of(Side::Holder, &point);
        let delay = channel.peer.selected_contest_delay;
        let delayed = channel.delayed_script(&keys);
        let delayed_output = delayed.to_p2wsh();
        for (outpoint, (output, height)) in &self.unspent {
            let Ok(index) = u16::try_from(outpoint.vout) else { continue };
            if output.script_pubkey != delayed_output {
                continue;
            }
            let key = Key::Balance(SpendableOutput::DelayedPayment {
                channel_keys_id: channel.id,
                outpoint: LdkOutPoint { txid: outpoint.txid, index },
                output: output.clone(),
                per_commitment_point: point,
                to_self_delay: delay,
                revocation_pubkey: keys.revocation_key,
            });
            let what = if outpoint.txid == self.txid { "our balance" } else { "a payment that we have claimed" };
            self.found.claims.push(Claim {
                outpoint: *outpoint,
                output: output.clone(),
                what: what.into(),
                from: height + u32::from(delay),
                sequence: Sequence::from_height(delay),
                lock_time: 0,
                witness: vec![vec![], delayed.to_bytes()],
                key,
            });
        }
        self.payments_in_ours(number, &keys, &delayed_output);
    }

    /// The peer has signed for each HTLC output, in their order.
    fn payments_in_ours(&mut self, number: CommitmentNumber, keys: &TxCreationKeys, delayed_output: &ScriptBuf) {
        let (channel, closing, csv) = (self.channel, self.closing, u32::from(self.channel.has_anchors()));
        let kind = &channel.parameters.channel_type_features;
        let to_peer = get_countersigner_payment_script(kind, &channel.peer.pubkeys.payment_point);
        let endorsement = channel.state.endorsements.get(&number.get());
        let signatures = endorsement.map_or(&[][..], |endorsement| &endorsement.signatures).iter().skip(1);
        let is_payment = |output: &TxOut| {
            output.script_pubkey != *delayed_output && output.script_pubkey != to_peer && !self.is_anchor(output)
        };
        let outputs: Vec<_> = (0..).zip(&closing.transaction.output).filter(|(_, output)| is_payment(output)).collect();
        if endorsement.is_none() && !outputs.is_empty() {
            self.found.lost.push("the signer lacks the peer's signatures on the payments in our commitment".into());
        }
        let place = FundingSpend::Commitment(Side::Holder, number.get());
        let mut payments = self.payments(Side::Holder, &channel.state.ledger.pending(place), keys);
        for ((vout, output), signature) in outputs.into_iter().zip(signatures) {
            let outpoint = OutPoint { txid: self.txid, vout };
            let Some(Payment { htlc, script, .. }) = self.take(&mut payments, place, outpoint, output) else {
                continue;
            };
            let Ok(signature) = Signature::from_compact(&signature.0) else { continue };
            let (preimage, from, what) = match (htlc.offered, self.preimage(&htlc)) {
                (true, _) => (None, htlc.cltv_expiry + 1, returned(&htlc)),
                (false, Some(preimage)) => (Some(PaymentPreimage(preimage)), 0, received(&htlc)),
                (false, None) => {
                    self.found.lost.push(unknown(&htlc));
                    continue;
                }
            };
            let feerate_sat_per_kw = endorsement.map_or(0, |endorsement| endorsement.feerate_sat_per_kw);
            self.found.claims.push(Claim {
                outpoint,
                output: output.clone(),
                what,
                from: from.max(closing.height + csv),
                sequence: Sequence::ZERO,
                lock_time: 0,
                witness: vec![],
                key: Key::OurHtlc(OurHtlc { number, feerate_sat_per_kw, htlc, script, signature, preimage }),
            });
        }
    }

    fn their_commitment(&mut self, number: u64) {
        let (channel, csv) = (self.channel, u16::from(self.channel.has_anchors()));
        let sequence = if csv > 0 { Sequence::from_height(csv) } else { Sequence::ENABLE_RBF_NO_LOCKTIME };
        self.balance_in_theirs(sequence, self.closing.height + u32::from(csv));
        let counterparty = &channel.state.counterparty;
        let secret = counterparty.secrets.get(number);
        let point = match &secret {
            Some(secret) => SecretKey::from_slice(secret).ok().map(|key| Secret::new(key).public_key()),
            None => counterparty.points.get(&number).and_then(|point| PublicKey::from_slice(&point.0).ok()),
        };
        let Some(point) = point else { return };
        let keys = channel.keys_of(Side::Counterparty, &point);
        if let Some(secret) = secret {
            return self.revoked(number, secret, &keys);
        }
        let place = FundingSpend::Commitment(Side::Counterparty, number);
        let mut payments = self.payments(Side::Counterparty, &channel.state.ledger.pending(place), &keys);
        // The ledger may lack this commitment.
        payments.extend(self.all_payments(&keys));
        for (vout, output) in (0..).zip(&self.closing.transaction.output) {
            let outpoint = OutPoint { txid: self.txid, vout };
            let Some(Payment { htlc, script, output }) = self.take(&mut payments, place, outpoint, output) else {
                continue;
            };
            // An HTLC that the peer has offered is incoming.
            let (proof, lock_time, what) = match (htlc.offered, self.preimage(&htlc)) {
                (false, _) => (vec![], htlc.cltv_expiry, returned(&htlc)),
                (true, Some(preimage)) => (preimage.to_vec(), 0, received(&htlc)),
                (true, None) => {
                    self.found.lost.push(unknown(&htlc));
                    continue;
                }
            };
            self.found.claims.push(Claim {
                outpoint,
                output,
                what,
                from: (lock_time + 1).max(self.closing.height + u32::from(csv)),
                sequence,
                lock_time,
                witness: vec![proof, script.into_bytes()],
                key: Key::TheirHtlc { point, htlc },
            });
        }
    }

    fn balance_in_theirs(&mut self, sequence: Sequence, from: u32) {
        let channel = self.channel;
        let kind = &channel.parameters.channel_type_features;
        let payment = channel.parameters.holder_pubkeys.payment_point;
        let script_pubkey = get_countersigner_payment_script(kind, &payment);
        // Anybody can pay this script from another output of the commitment.
        let is_ours = |(of, (output, _)): &(&OutPoint, &(TxOut, u32))| {
            of.txid == self.txid && output.script_pubkey == script_pubkey
        };
        let Some((outpoint, (output, _))) = self.unspent.iter().find(is_ours) else { return };
        let Ok(index) = u16::try_from(outpoint.vout) else { return };
        let key = Key::Balance(SpendableOutput::StaticPayment {
            channel_keys_id: channel.id,
            outpoint: LdkOutPoint { txid: outpoint.txid, index },
            output: output.clone(),
            channel_type: kind.clone(),
        });
        let proof = match channel.has_anchors() {
            true => get_to_countersigner_keyed_anchor_redeemscript(&payment).into_bytes(),
            false => payment.serialize().to_vec(),
        };
        self.found.claims.push(Claim {
            outpoint: *outpoint,
            output: output.clone(),
            what: "our balance".into(),
            from,
            sequence,
            lock_time: 0,
            witness: vec![proof],
            key,
        });
    }

    /// The whole channel is ours. But a guard without a bound forgot the HTLCs that ended, so their outputs cannot be
    /// claimed yet. When the peer takes them, it has to wait for `to_self_delay`, and we can claim them.
    fn revoked(&mut self, number: u64, secret: [u8; 32], keys: &TxCreationKeys) {
        let delay = self.channel.parameters.holder_selected_contest_delay;
        let delayed = get_revokeable_redeemscript(&keys.revocation_key, delay, &keys.broadcaster_delayed_payment_key);
        let mut payments = self.all_payments(keys);
        let our_balance = self.found.claims.first().map(|claim| claim.outpoint);
        let others = self.unspent.iter().filter(|(of, _)| of.txid == self.txid && Some(**of) != our_balance);
        let mut unknown: BTreeSet<&TxOut> = others.map(|(_, (output, _))| output).collect();
        // The guard keeps no smaller HTLC, and a search for one would read its whole archive.
        unknown.retain(|output| output.script_pubkey != delayed.to_p2wsh() && output.value.to_sat() >= DUST_SAT);
        for payment in &payments {
            unknown.remove(&payment.output);
        }
        payments.extend(self.recall(unknown, keys));
        let mut later = Amount::ZERO;
        let unspent = std::mem::take(&mut self.unspent);
        for (outpoint, (output, height)) in unspent {
            let payment = payments.iter().find(|payment| payment.output == output && outpoint.txid == self.txid);
            let (htlc, witness) = match payment {
                _ if output.script_pubkey == delayed.to_p2wsh() => (None, vec![vec![1], delayed.to_bytes()]),
                Some(payment) => {
                    let key = keys.revocation_key.to_public_key().serialize().to_vec();
                    (Some(payment.htlc.clone()), vec![key, payment.script.to_bytes()])
                }
                None => {
                    if outpoint.txid == self.txid && Some(outpoint) != our_balance && output.value >= WORTH_WAITING {
                        later += output.value;
                    }
                    continue;
                }
            };
            self.found.claims.push(Claim {
                outpoint,
                output,
                what: format!("penalty: the peer has published commitment {number}, which it had revoked"),
                from: height,
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                lock_time: 0,
                witness,
                key: Key::Revoked { secret, htlc },
            });
        }
        if later > Amount::ZERO {
            self.found.waits = true;
            self.found.lost.push(format!(
                "{}sat of the peer's revoked commitment can only be claimed within {delay} blocks after the peer moves \
                 them. Keep the watchtower or `rescue --wait` running",
                later.to_sat()
            ));
        }
    }

    /// The HTLCs that have ended, as far as they explain these outputs.
    fn recall(&self, mut unknown: BTreeSet<&TxOut>, keys: &TxCreationKeys) -> Vec<Payment> {
        let mut recalled = self.chain.recalled.borrow_mut();
        let Recalled { htlcs, absent } = recalled.entry(self.txid).or_default();
        let mut payments = self.payments(Side::Counterparty, htlcs, keys);
        unknown.retain(|output| !absent.contains(output) && payments.iter().all(|known| known.output != **output));
        if unknown.is_empty() {
            return payments;
        }
        let values: BTreeSet<u64> = unknown.iter().map(|output| output.value.to_sat()).collect();
        let is_whole = (self.history)(&mut |ended| {
            let listed: Vec<_> =
                ended.iter().filter(|htlc| values.contains(&(htlc.amount_msat / 1000))).copied().collect();
            for (payment, htlc) in self.payments(Side::Counterparty, &listed, keys).into_iter().zip(listed) {
                if unknown.remove(&payment.output) {
                    htlcs.push(htlc);
                    payments.push(payment);
                }
            }
            if unknown.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if is_whole {
            absent.extend(unknown.into_iter().cloned());
        }
        payments
    }

    /// All HTLCs that a commitment of the peer may have.
    fn all_payments(&self, keys: &TxCreationKeys) -> Vec<Payment> {
        let listed: Vec<_> = self.channel.state.ledger.htlcs().map(|(listed, _)| *listed).collect();
        self.payments(Side::Counterparty, &listed, keys)
    }

    fn payments(&self, side: Side, listed: &[Listed], keys: &TxCreationKeys) -> Vec<Payment> {
        let payment = |listed: &Listed| {
            let htlc = htlc(listed, side);
            let script = get_htlc_redeemscript(&htlc, &self.channel.parameters.channel_type_features, keys);
            let output = TxOut { value: htlc.to_bitcoin_amount(), script_pubkey: script.to_p2wsh() };
            Payment { htlc, script, output }
        };
        listed.iter().map(payment).collect()
    }

    /// Removes the HTLC of the next output, and returns it if that is unspent. Two outputs can differ in nothing but the
    /// expiry. Both the transaction and the ledger sort them by that (BOLT 3).
    fn take(
        &self,
        payments: &mut Vec<Payment>,
        place: FundingSpend,
        outpoint: OutPoint,
        output: &TxOut,
    ) -> Option<Payment> {
        let is_unspent = self.unspent.contains_key(&outpoint);
        // The ledger has forgotten its HTLC, so this output must not take the place of an equal one.
        if !is_unspent && self.channel.state.sightings.has_forgotten(place, outpoint.vout) {
            return None;
        }
        let at = payments.iter().position(|payment| payment.output == *output)?;
        let payment = payments.remove(at);
        is_unspent.then_some(payment)
    }

    fn is_anchor(&self, output: &TxOut) -> bool {
        let keys = [&self.channel.parameters.holder_pubkeys, &self.channel.peer.pubkeys];
        keys.iter().any(|keys| output.script_pubkey == get_keyed_anchor_redeemscript(&keys.funding_pubkey).to_p2wsh())
    }

    fn preimage(&self, htlc: &HTLCOutputInCommitment) -> Option<[u8; 32]> {
        self.preimages.get(&Bytes(htlc.payment_hash.0)).copied()
    }
}

fn returned(htlc: &HTLCOutputInCommitment) -> String {
    format!("payment {}, which nobody has claimed", short(htlc))
}

fn received(htlc: &HTLCOutputInCommitment) -> String {
    format!("payment {} to us, with its preimage", short(htlc))
}

fn unknown(htlc: &HTLCOutputInCommitment) -> String {
    let sat = htlc.amount_msat / 1000;
    format!("{sat}sat of payment {} to us go back to the peer, unless its preimage becomes known", short(htlc))
}

/// The beginning of the payment hash.
fn short(htlc: &HTLCOutputInCommitment) -> String {
    hex::encode(&htlc.payment_hash.0[..8])
}
