//! A channel with the thief's peer, and the requests for its commitments.

use bitcoin::{
    Network, OutPoint, Transaction, TxIn,
    secp256k1::{All, SECP256K1, Secp256k1},
};
use holdfast_proto::{
    error::Error,
    lightning::{ChannelRef, CommitmentFields, CommitmentNumber},
    signer::v1,
};
use holdfast_signer::{
    keys::{ChannelKeys, NodeKeys, funding_output},
    rules::ledger::Side,
};
use lightning::{
    chain::transaction::OutPoint as FundingOutpoint,
    ln::chan_utils::{ChannelTransactionParameters, CommitmentTransaction, CounterpartyChannelTransactionParameters},
    types::features::ChannelTypeFeatures,
};
use zeroize::Zeroizing;

use super::{
    chain::spend,
    script::{IN, OUT, deposit, hash_of},
};

const PEERS_SEED: [u8; 32] = [2; 32];
/// What the peers need for the fees of the channels that they fund.
const FEES_SAT: u64 = 20_000;
const DUST_SAT: u64 = 354;
/// The `to_self_delay` of both sides.
pub const DELAY: u16 = 144;

/// A channel. The thief is the peer.
pub struct Channel {
    pub keys_id: [u8; 32],
    /// The channel as we see it, and as the peer does.
    pub ours: ChannelTransactionParameters,
    pub theirs: ChannelTransactionParameters,
    pub our_keys: ChannelKeys,
    pub peer: ChannelKeys,
    pub funding: Transaction,
    /// By side: the number of the newest commitment, and what it says.
    pub newest: [u64; 2],
    pub terms: [Terms; 2],
}

/// What a commitment says.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    /// With the fee, if we pay it.
    pub ours_sat: u64,
    pub htlcs: Vec<Htlc>,
    pub feerate: u32,
    /// Payments whose preimages the request contains.
    pub proven: Vec<u8>,
    /// The HTLCs that the request calls settled.
    pub settled: Vec<Htlc>,
    pub flaw: Option<Flaw>,
}

/// How one commitment differs from BOLT 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The funder keeps the fee.
    NoFee,
    /// The funder keeps the fee, and the value of the anchors.
    Overdrawn,
    /// The peer's output is worth 1 satoshi.
    Dust,
    /// The peer's balance goes to the fee.
    Burnt,
    /// Every HTLC has an output.
    Untrimmed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Htlc {
    pub outgoing: bool,
    pub payment: u8,
    pub sat: u64,
    pub expiry: u32,
}

impl Terms {
    /// The peer offers an HTLC for a payment.
    pub fn incoming(self, payment: u8, sat: u64) -> Self {
        self.with(Htlc { outgoing: false, payment, sat, expiry: IN })
    }

    /// We offer an HTLC to the peer.
    pub fn outgoing(self, payment: u8, sat: u64) -> Self {
        self.gives(sat).with(Htlc { outgoing: true, payment, sat, expiry: OUT })
    }

    fn with(mut self, htlc: Htlc) -> Self {
        self.htlcs.push(htlc);
        self
    }

    /// Changes the expiry of the last HTLC.
    pub fn until(mut self, expiry: u32) -> Self {
        self.htlcs.last_mut().expect("there is one").expiry = expiry;
        self
    }

    /// An HTLC fails, and its sender gets the money back.
    pub fn fails(mut self, payment: u8) -> Self {
        let htlc = self.remove(payment);
        self.ours_sat += if htlc.outgoing { htlc.sat } else { 0 };
        self
    }

    /// An HTLC is claimed with its preimage.
    pub fn claimed(mut self, payment: u8) -> Self {
        self.proven.push(payment);
        self.taken(payment)
    }

    /// The recipient gets the money of an HTLC, but the signer does not get its preimage.
    pub fn taken(mut self, payment: u8) -> Self {
        let htlc = self.remove(payment);
        self.ours_sat += if htlc.outgoing { 0 } else { htlc.sat };
        self.settled.push(htlc);
        self
    }

    fn remove(&mut self, payment: u8) -> Htlc {
        let is_it = |htlc: &Htlc| htlc.payment == payment;
        self.htlcs.remove(self.htlcs.iter().position(is_it).expect("the payment is pending"))
    }

    /// The signer gets the preimage of another payment.
    pub fn proving(mut self, payment: u8) -> Self {
        self.proven.push(payment);
        self
    }

    /// Our balance becomes the peer's.
    pub fn gives(mut self, sat: u64) -> Self {
        self.ours_sat -= sat;
        self
    }

    /// The peer's balance becomes ours.
    pub fn gets(mut self, sat: u64) -> Self {
        self.ours_sat += sat;
        self
    }

    pub fn flawed(self, flaw: Flaw) -> Self {
        Self { flaw: Some(flaw), ..self }
    }

    pub fn feerate(self, sat_per_kw: u32) -> Self {
        Self { feerate: sat_per_kw, ..self }
    }
}

impl Channel {
    /// The peer adds its fees to a channel that it funds.
    pub fn new(
        keys: &NodeKeys,
        keys_id: [u8; 32],
        we_fund: bool,
        anchors: bool,
        ours_sat: u64,
        theirs_sat: u64,
    ) -> Self {
        let theirs = NodeKeys::new(Zeroizing::new(PEERS_SEED), Network::Regtest).unwrap();
        let (our_keys, peer) = (keys.channel(&keys_id), theirs.channel(&keys_id));
        let value_sat = ours_sat + theirs_sat + if we_fund { 0 } else { FEES_SAT };
        let mut ours = parameters(&our_keys, &peer, we_fund, anchors, value_sat);
        let mut theirs = parameters(&peer, &our_keys, !we_fund, anchors, value_sat);
        let coin = OutPoint::new(deposit(keys, keys_id[0], value_sat + 1000).compute_txid(), 0);
        let funding = spend(TxIn { previous_output: coin, ..TxIn::default() }, vec![funding_output(&ours).unwrap()]);
        let outpoint = FundingOutpoint { txid: funding.compute_txid(), index: 0 };
        (ours.funding_outpoint, theirs.funding_outpoint) = (Some(outpoint), Some(outpoint));
        let first = Terms { ours_sat, feerate: 253, ..Terms::default() };
        Self { keys_id, ours, theirs, our_keys, peer, funding, newest: [0; 2], terms: [first.clone(), first] }
    }

    /// Replaces the input of the funding transaction.
    pub fn fund_from(&mut self, input: TxIn) {
        self.funding.input = vec![input];
        let outpoint = Some(FundingOutpoint { txid: self.funding.compute_txid(), index: 0 });
        (self.ours.funding_outpoint, self.theirs.funding_outpoint) = (outpoint, outpoint);
    }

    pub fn has_anchors(&self) -> bool {
        self.ours.channel_type_features.supports_anchors_zero_fee_htlc_tx()
    }

    /// The fee of a commitment with this many HTLC outputs, and the value of its anchors (BOLT 3).
    pub fn costs_sat(&self, feerate: u32, htlcs: usize) -> u64 {
        let (weight, anchors_sat) = if self.has_anchors() { (1124, 660) } else { (724, 0) };
        anchors_sat + u64::from(feerate) * (weight + 172 * htlcs as u64) / 1000
    }

    /// The fee of an HTLC's second-level transaction (BOLT 3).
    pub fn claim_sat(&self, feerate: u32, offered: bool) -> u64 {
        if self.has_anchors() { 0 } else { u64::from(feerate) * if offered { 663 } else { 703 } / 1000 }
    }

    pub fn build(&self, side: Side, number: u64, terms: &Terms) -> Result<CommitmentTransaction, Error> {
        let directed = match side {
            Side::Holder => self.ours.as_holder_broadcastable(),
            Side::Counterparty => self.ours.as_counterparty_broadcastable(),
        };
        CommitmentFields::from_wire("commitment", &self.commitment(side, number, terms))?.build(&directed, secp())
    }

    pub fn reference(&self) -> v1::ChannelRef {
        ChannelRef { keys_id: self.keys_id, funding: self.ours.funding_outpoint.expect("it was set") }.to_wire()
    }

    pub fn next(&self, side: Side, change: impl FnOnce(Terms) -> Terms) -> (u64, Terms) {
        let terms = Terms { proven: vec![], settled: vec![], flaw: None, ..self.terms[side as usize].clone() };
        (self.newest[side as usize] + 1, change(terms))
    }

    pub fn commit(&mut self, side: Side, number: u64, terms: Terms) {
        (self.newest[side as usize], self.terms[side as usize]) = (number, terms);
    }

    pub fn signing(&self, number: u64, terms: &Terms) -> v1::SignCounterpartyCommitmentRequest {
        v1::SignCounterpartyCommitmentRequest {
            term: 1,
            channel: Some(self.reference()),
            commitment: Some(self.commitment(Side::Counterparty, number, terms)),
            inbound_htlc_preimages: vec![],
            outbound_htlc_preimages: terms.proven.iter().map(|payment| vec![*payment; 32]).collect(),
        }
    }

    pub fn validating(&self, number: u64, terms: &Terms) -> v1::ValidateHolderCommitmentRequest {
        let commitment = self.commitment(Side::Holder, number, terms);
        let built = self.build(Side::Holder, number, terms).unwrap();
        let signed = self.peer.sign_counterparty_commitment(&self.theirs, &built).unwrap();
        v1::ValidateHolderCommitmentRequest {
            term: 1,
            channel: Some(self.reference()),
            commitment: Some(commitment),
            counterparty_signature: signed.commitment.serialize_compact().to_vec(),
            counterparty_htlc_signatures: signed.htlcs.iter().map(|htlc| htlc.serialize_compact().to_vec()).collect(),
            outbound_htlc_preimages: terms.proven.iter().map(|payment| vec![*payment; 32]).collect(),
        }
    }

    pub fn commitment(&self, side: Side, number: u64, terms: &Terms) -> v1::Commitment {
        let keys = if side == Side::Holder { &self.our_keys } else { &self.peer };
        let pending_sat: u64 = terms.htlcs.iter().map(|htlc| htlc.sat).sum();
        let theirs_sat = self.ours.channel_value_satoshis - terms.ours_sat - pending_sat;
        let has_output = |htlc: &&Htlc| {
            let claim_sat = self.claim_sat(terms.feerate, htlc.outgoing == (side == Side::Holder));
            htlc.sat >= DUST_SAT + claim_sat || terms.flaw == Some(Flaw::Untrimmed)
        };
        let (listed, trimmed): (Vec<_>, Vec<_>) = terms.htlcs.iter().partition(has_output);
        let fee_sat = match terms.flaw {
            Some(Flaw::NoFee) => self.costs_sat(0, 0),
            Some(Flaw::Overdrawn) => 0,
            _ => self.costs_sat(terms.feerate, listed.len()),
        };
        let output = |sat: u64, pays_fee: bool| {
            let sat = sat.saturating_sub(if pays_fee { fee_sat } else { 0 });
            if sat < DUST_SAT { 0 } else { sat }
        };
        let we_fund = self.ours.is_outbound_from_holder;
        let ours_sat = output(terms.ours_sat, we_fund);
        let theirs_sat = match terms.flaw {
            Some(Flaw::Dust) => theirs_sat.min(1),
            Some(Flaw::Burnt) => theirs_sat.min(DUST_SAT),
            _ => output(theirs_sat, !we_fund),
        };
        let (to_broadcaster_sat, to_countersignatory_sat) =
            if side == Side::Holder { (ours_sat, theirs_sat) } else { (theirs_sat, ours_sat) };
        let htlc = |htlc: &Htlc| v1::Htlc {
            offered: htlc.outgoing == (side == Side::Holder),
            amount_msat: htlc.sat * 1000,
            cltv_expiry: htlc.expiry,
            payment_hash: hash_of(htlc.payment),
        };
        v1::Commitment {
            number,
            per_commitment_point: keys.per_commitment_point(nth(number)).serialize().to_vec(),
            to_broadcaster_sat,
            to_countersignatory_sat,
            feerate_sat_per_kw: terms.feerate,
            htlcs: listed.into_iter().map(htlc).collect(),
            trimmed: trimmed.into_iter().map(htlc).collect(),
            outcomes: Some(v1::Outcomes { settled: terms.settled.iter().map(htlc).collect() }),
        }
    }
}

fn parameters(
    holder: &ChannelKeys,
    counterparty: &ChannelKeys,
    funds: bool,
    anchors: bool,
    value_sat: u64,
) -> ChannelTransactionParameters {
    let pubkeys = counterparty.public_keys(None);
    let counterparty = CounterpartyChannelTransactionParameters { pubkeys, selected_contest_delay: DELAY };
    ChannelTransactionParameters {
        holder_pubkeys: holder.public_keys(None),
        holder_selected_contest_delay: DELAY,
        is_outbound_from_holder: funds,
        counterparty_parameters: Some(counterparty),
        funding_outpoint: None,
        splice_parent_funding_txid: None,
        channel_type_features: match anchors {
            true => ChannelTypeFeatures::anchors_zero_htlc_fee_and_dependencies(),
            false => ChannelTypeFeatures::only_static_remote_key(),
        },
        channel_value_satoshis: value_sat,
    }
}

pub fn secp() -> &'static Secp256k1<All> {
    SECP256K1
}

pub fn nth(number: u64) -> CommitmentNumber {
    CommitmentNumber::new("number", number).unwrap()
}
