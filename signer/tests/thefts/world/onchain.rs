//! Blocks, force-closes and claims. Bitcoin Core's interpreter checks every script.

use std::time::SystemTime;

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness, absolute::LockTime, consensus::serialize,
    ecdsa, hashes::Hash, secp256k1::ecdsa::Signature,
};
use holdfast_proto::{error::Error, lightning::htlc_to_wire, signer::v1};
use holdfast_signer::{keys::HolderHtlc, rules::ledger::Side};
use lightning::{
    ln::chan_utils::{
        HTLCOutputInCommitment, build_htlc_input_witness, build_htlc_transaction, get_htlc_redeemscript,
        get_revokeable_redeemscript, make_funding_redeemscript,
    },
    types::payment::PaymentPreimage,
};

use super::{OURS, Open, Signed, THEIRS, World, ask, signature};
use crate::thefts::{
    chain::spend,
    channel::{Channel, DELAY, nth},
    script::{PROBE, hash_of},
    wallet::stranger,
};

/// The blocks that are left when `HoldfastPaymentUnclaimed` fires, and when `HoldfastBreach` does.
const PAYMENT_ALERT: u32 = 24;
const BREACH_ALERT: u32 = DELAY as u32 - 6;
const FEE: Amount = Amount::from_sat(200);

/// How an HTLC's output is spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spender {
    Node,
    Peer,
    /// The peer, with a transaction that the signer has signed for an HTLC of this many satoshi.
    PeerDisguised(u64),
}

impl World {
    pub fn height(&self) -> u32 {
        self.miners[self.miners.len() - 1].height
    }

    /// The blocks that are left until a deadline, as the signer exports them.
    pub fn deadline(&self, what: &str) -> Option<i64> {
        let name = format!("holdfast_signer_deadline_blocks{{what=\"{what}\"}} ");
        let metrics = self.signer().metrics_text(SystemTime::now());
        metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    }

    pub fn is_alarm_due(&self) -> bool {
        let is_due = |what, blocks: u32| self.deadline(what).is_some_and(|left| left <= blocks.into());
        is_due("payment", PAYMENT_ALERT) || is_due("breach", BREACH_ALERT)
    }

    /// Mines empty blocks, but none after an alarm is due.
    pub fn wait(&mut self, blocks: u32) {
        let end = self.height() + blocks;
        while self.height() < end && !self.is_alarm_due() {
            let commitments = self.channels.iter().flat_map(|open| open.signed.iter().flatten());
            let expiries = commitments.flat_map(|signed| &signed.terms.htlcs).map(|htlc| htlc.expiry);
            let moments = expiries.flat_map(|expiry| [expiry + 1, expiry - PAYMENT_ALERT]);
            let next = moments.filter(|moment| *moment > self.height()).fold(end, u32::min);
            let blocks = if self.deadline("breach").is_some() { 1 } else { next - self.height() };
            self.connect(vec![vec![]; blocks as usize]);
        }
    }

    pub fn ignore_alarms(&mut self, blocks: u32) {
        self.connect(vec![vec![]; blocks as usize]);
    }

    pub fn mine(&mut self, transactions: Vec<Transaction>) {
        self.connect(vec![transactions]);
    }

    /// Replaces the newest blocks with empty ones, and adds one.
    pub fn reorganise(&mut self, depth: usize) {
        let branch = self.miners[self.miners.len() - 1].branch + 1;
        self.miners.truncate(self.miners.len() - depth);
        self.miners.last_mut().unwrap().branch = branch;
        let height = self.height();
        self.mined.retain(|(at, _)| *at <= height);
        self.connect(vec![vec![]; depth + 1]);
    }

    fn connect(&mut self, contents: Vec<Vec<Transaction>>) {
        let (height, mut blocks) = (self.height() + 1, vec![]);
        for mut transactions in contents {
            let mut miner = self.miners[self.miners.len() - 1].clone();
            for transaction in &mut transactions {
                self.verify(transaction);
                self.mined.push((miner.height + 1, transaction.clone()));
                // As the leader sends them.
                transaction.input.iter_mut().for_each(|input| input.witness.clear());
            }
            blocks.push(miner.mine(&transactions));
            self.miners.push(miner);
        }
        ask!(self, connect_blocks, v1::ConnectBlocksRequest { term: 1, height, blocks }).unwrap();
        self.back_up();
    }

    fn verify(&self, transaction: &Transaction) {
        let (encoded, mut spent) = (serialize(transaction), Amount::ZERO);
        for (index, TxIn { previous_output, .. }) in transaction.input.iter().enumerate() {
            assert!(self.spender(*previous_output).is_none(), "{previous_output} is spent twice");
            // The coins of funding transactions are older than this chain.
            let Some(TxOut { value, script_pubkey }) = self.output(*previous_output) else { return };
            bitcoinconsensus::verify(script_pubkey.as_bytes(), value.to_sat(), &encoded, None, index).unwrap();
            spent += *value;
        }
        assert!(transaction.output.iter().map(|output| output.value).sum::<Amount>() <= spent);
    }

    pub fn output(&self, outpoint: OutPoint) -> Option<&TxOut> {
        let (_, parent) = self.mined.iter().find(|(_, mined)| mined.compute_txid() == outpoint.txid)?;
        parent.output.get(outpoint.vout as usize)
    }

    pub(super) fn spender(&self, outpoint: OutPoint) -> Option<&(u32, Transaction)> {
        self.mined.iter().find(|(_, of)| of.input.iter().any(|input| input.previous_output == outpoint))
    }

    pub fn is_funded(&self, of: usize) -> bool {
        self.confirmations(of) > 0
    }

    pub fn confirmations(&self, of: usize) -> u32 {
        let funded = self.mined.iter().find(|(_, transaction)| *transaction == self.channels[of].channel.funding);
        funded.map_or(0, |(height, _)| self.height() + 1 - height)
    }

    /// Mines the funding transaction, and enough blocks for the channel to count.
    pub fn fund(&mut self, of: usize) {
        self.connect(vec![vec![self.channels[of].channel.funding.clone()], vec![], vec![]]);
    }

    /// The side and the number of the commitment on the chain, and the height of its block.
    pub fn closed(&self, of: usize) -> Option<(Side, usize, u32)> {
        let open = &self.channels[of];
        let (height, closing) = self.spender(OutPoint::new(open.channel.funding.compute_txid(), 0))?;
        let txid = closing.compute_txid();
        let is_it = |signed: &Signed| signed.built.trust().txid() == txid;
        [OURS, THEIRS]
            .into_iter()
            .find_map(|side| Some((side, open.signed[side as usize].iter().position(is_it)?, *height)))
    }

    /// Mines a commitment, if the channel is open and the commitment is valid.
    pub fn publish(&mut self, of: usize, side: Side, number: usize) -> Result<(), Error> {
        self.mine(vec![self.publishable(of, side, number)?]);
        Ok(())
    }

    pub fn publishable(&self, of: usize, side: Side, number: usize) -> Result<Transaction, Error> {
        let Open { channel, signed, .. } = &self.channels[of];
        let commitment = &signed[side as usize][number];
        let mut transaction = commitment.transaction();
        let paid: Amount = transaction.output.iter().map(|output| output.value).sum();
        if !self.is_funded(of) || self.closed(of).is_some() || paid.to_sat() > channel.ours.channel_value_satoshis {
            return Err(Error::misuse("commitment", "cannot confirm"));
        }
        let [ours, theirs] = if side == OURS {
            let fields = Some(channel.commitment(side, number as u64, &commitment.terms));
            let request =
                v1::SignHolderCommitmentRequest { term: 1, channel: Some(channel.reference()), commitment: fields };
            [signature(&ask!(self, sign_holder_commitment, request)?.signature), commitment.signature]
        } else {
            [commitment.signature, channel.peer.sign_holder_commitment(&channel.theirs, &commitment.built)?]
        };
        transaction.input[0].witness = funding_witness(channel, ours, theirs);
        Ok(transaction)
    }

    /// The HTLCs of the commitment on the chain whose outputs are unspent.
    pub fn unspent_htlcs(&self, of: usize) -> Vec<HTLCOutputInCommitment> {
        let Some((side, number, _)) = self.closed(of) else { return vec![] };
        let built = &self.channels[of].signed[side as usize][number].built;
        let outpoint =
            |htlc: &HTLCOutputInCommitment| OutPoint::new(built.trust().txid(), htlc.transaction_output_index.unwrap());
        built.nondust_htlcs().iter().filter(|htlc| self.spender(outpoint(htlc)).is_none()).cloned().collect()
    }

    /// Mines a transaction that spends an HTLC of the commitment on the chain. Waits for its lock time.
    pub fn spend_htlc(&mut self, of: usize, htlc: &HTLCOutputInCommitment, by: Spender) -> Result<(), Error> {
        let (transaction, revealed) = self.spending(of, htlc, by)?;
        let from = transaction.lock_time.to_consensus_u32();
        self.wait(from.saturating_sub(self.height()));
        if self.height() < from || self.is_alarm_due() {
            return Err(Error::unavailable("the node is being rescued"));
        }
        self.known.extend(revealed);
        self.mine(vec![transaction]);
        Ok(())
    }

    /// A transaction that spends an HTLC of the commitment on the chain, and the payment whose preimage it reveals.
    pub(super) fn spending(
        &self,
        of: usize,
        htlc: &HTLCOutputInCommitment,
        by: Spender,
    ) -> Result<(Transaction, Option<u8>), Error> {
        let (side, number, _) = self.closed(of).expect("the channel is closed");
        let payment = payment_of(htlc);
        let is_owner = (by == Spender::Node) == (side == OURS);
        let preimage = (htlc.offered != is_owner).then_some(PaymentPreimage([payment; 32]));
        if preimage.is_some() && payment == PROBE {
            return Err(Error::misuse("claim", "needs a probe's preimage"));
        }
        let transaction = match is_owner {
            true => self.second_level(of, (side, number), htlc, preimage)?,
            false => self.claim(of, (side, number), htlc, preimage, by)?,
        };
        Ok((transaction, preimage.map(|_| payment)))
    }

    /// Times out an HTLC of our commitment without anchors, so that its recipient seems to have got it. Our own timeout
    /// pays a higher fee than agreed, and the peer's pays us.
    pub fn disguised_timeout(&mut self, of: usize, htlc: &HTLCOutputInCommitment) -> Result<Transaction, Error> {
        let (_, number, _) = self.closed(of).expect("the channel is closed");
        let agreed = self.channels[of].signed[OURS as usize][number].terms.feerate;
        self.channels[of].signed[OURS as usize][number].terms.feerate = if htlc.offered { 2 * agreed } else { agreed };
        let Open { channel, signed, .. } = &self.channels[of];
        let signed = &signed[OURS as usize][number];
        let mut transaction = self.unsigned_second_level(of, signed, htlc);
        transaction.lock_time = LockTime::from_consensus(htlc.cltv_expiry);
        let point = signed.built.per_commitment_point();
        let value = htlc.to_bitcoin_amount();
        let peers = channel.peer.sign_counterparty_htlc(&channel.theirs, &transaction, 0, value, &point, htlc)?;
        let kind = &channel.ours.channel_type_features;
        let script = get_htlc_redeemscript(htlc, kind, signed.built.trust().keys());
        transaction.input[0].witness = if htlc.offered {
            let ours = self.sign_second_level(of, number, htlc, &transaction)?;
            build_htlc_input_witness(&ours, &peers, &None, &script, kind)
        } else {
            vec![bitcoin::ecdsa::Signature::sighash_all(peers).to_vec(), vec![], script.into_bytes()].into()
        };
        self.channels[of].signed[OURS as usize][number].terms.feerate = agreed;
        Ok(transaction)
    }

    /// The transaction with which the owner of a commitment spends an HTLC.
    fn second_level(
        &self,
        of: usize,
        (side, number): (Side, usize),
        htlc: &HTLCOutputInCommitment,
        preimage: Option<PaymentPreimage>,
    ) -> Result<Transaction, Error> {
        let Open { channel, signed, .. } = &self.channels[of];
        let (signed, kind) = (&signed[side as usize][number], &channel.ours.channel_type_features);
        let mut transaction = self.unsigned_second_level(of, signed, htlc);
        let own = if side == OURS {
            self.sign_second_level(of, number, htlc, &transaction)?
        } else {
            let request = HolderHtlc {
                transaction: &transaction,
                input: 0,
                number: nth(number as u64),
                commitment_txid: signed.built.trust().txid(),
                feerate_sat_per_kw: signed.terms.feerate,
                htlc: htlc.clone(),
            };
            channel.peer.sign_second_level(&channel.peer.second_level(&channel.theirs, &request)?)?
        };
        let other = signed.htlc_signatures[signed.built.nondust_htlcs().iter().position(|of| of == htlc).unwrap()];
        let script = get_htlc_redeemscript(htlc, kind, signed.built.trust().keys());
        transaction.input[0].witness = build_htlc_input_witness(&own, &other, &preimage, &script, kind);
        Ok(transaction)
    }

    fn unsigned_second_level(&self, of: usize, signed: &Signed, htlc: &HTLCOutputInCommitment) -> Transaction {
        let (trusted, kind) = (signed.built.trust(), &self.channels[of].channel.ours.channel_type_features);
        let (delayed, revocation) = (&trusted.keys().broadcaster_delayed_payment_key, &trusted.keys().revocation_key);
        build_htlc_transaction(&trusted.txid(), signed.terms.feerate, DELAY, htlc, kind, delayed, revocation)
    }

    fn sign_second_level(
        &self,
        of: usize,
        number: usize,
        htlc: &HTLCOutputInCommitment,
        transaction: &Transaction,
    ) -> Result<Signature, Error> {
        let Open { channel, signed, .. } = &self.channels[of];
        let request = v1::SignHolderHtlcRequest {
            term: 1,
            channel: Some(channel.reference()),
            commitment_number: number as u64,
            commitment_txid: transaction.input[0].previous_output.txid.to_byte_array().to_vec(),
            feerate_sat_per_kw: signed[OURS as usize][number].terms.feerate,
            htlc: Some(htlc_to_wire(htlc)),
            preimage: None,
            transaction: serialize(transaction),
            input_index: 0,
        };
        Ok(signature(&ask!(self, sign_holder_htlc, request)?.signature))
    }

    /// The transaction with which the other side spends an HTLC.
    fn claim(
        &self,
        of: usize,
        (side, number): (Side, usize),
        htlc: &HTLCOutputInCommitment,
        preimage: Option<PaymentPreimage>,
        by: Spender,
    ) -> Result<Transaction, Error> {
        let Open { channel, signed, .. } = &self.channels[of];
        let signed = &signed[side as usize][number];
        let (value, point) = (htlc.to_bitcoin_amount(), signed.built.per_commitment_point());
        let spent = OutPoint::new(signed.built.trust().txid(), htlc.transaction_output_index.unwrap());
        let mut transaction =
            if side == OURS { sweep(spent, value, stranger(1)) } else { self.sweep_home(spent, value) };
        if let Spender::PeerDisguised(sat) = by
            && channel.has_anchors()
            && sat < value.to_sat()
        {
            let invented = HTLCOutputInCommitment { amount_msat: sat * 1000, ..htlc.clone() };
            transaction = self.unsigned_second_level(of, signed, &invented);
            transaction.output.push(TxOut { value: value - Amount::from_sat(sat), script_pubkey: stranger(1) });
            transaction.lock_time = LockTime::from_consensus(htlc.cltv_expiry);
            self.sign_second_level(of, number, &invented, &transaction)?;
        }
        if preimage.is_none() {
            transaction.lock_time = LockTime::from_consensus(htlc.cltv_expiry);
        }
        let own = if side == OURS {
            channel.peer.sign_counterparty_htlc(&channel.theirs, &transaction, 0, value, &point, htlc)?
        } else {
            let request = v1::SignCounterpartyHtlcRequest {
                term: 1,
                channel: Some(channel.reference()),
                per_commitment_point: point.serialize().to_vec(),
                htlc: Some(htlc_to_wire(htlc)),
                amount_sat: value.to_sat(),
                transaction: serialize(&transaction),
                input_index: 0,
            };
            signature(&ask!(self, sign_counterparty_htlc, request)?.signature)
        };
        let script = get_htlc_redeemscript(htlc, &channel.ours.channel_type_features, signed.built.trust().keys());
        let proof = preimage.map_or(vec![], |preimage| preimage.0.to_vec());
        transaction.input[0].witness = Witness::from_slice(&[der(own), proof, script.into_bytes()]);
        Ok(transaction)
    }

    /// If the peer has published a revoked commitment: its number, and the script of its delayed outputs.
    pub fn breach(&self, of: usize) -> Option<(usize, ScriptBuf)> {
        let Open { signed, revoked, .. } = &self.channels[of];
        let (_, number, _) =
            self.closed(of).filter(|(side, at, _)| *side == THEIRS && *at < revoked[THEIRS as usize])?;
        let trusted = signed[THEIRS as usize][number].built.trust();
        let keys = trusted.keys();
        Some((number, get_revokeable_redeemscript(&keys.revocation_key, DELAY, &keys.broadcaster_delayed_payment_key)))
    }

    /// Takes the delayed outputs of a revoked commitment on the chain, and of its second-level transactions.
    pub fn punish(&mut self, of: usize) -> Result<(), Error> {
        self.breach(of).ok_or_else(|| Error::misuse("channel", "has no breach"))?;
        self.mine(self.penalties(of).into_iter().collect::<Result<_, _>>()?);
        Ok(())
    }

    pub fn penalties(&self, of: usize) -> Vec<Result<Transaction, Error>> {
        let Some((number, script)) = self.breach(of) else { return vec![] };
        let channel = &self.channels[of].channel;
        let mut penalties = vec![];
        for (_, parent) in &self.mined {
            for (vout, output) in (0..).zip(&parent.output) {
                let spent = OutPoint::new(parent.compute_txid(), vout);
                if output.script_pubkey != script.to_p2wsh() || self.spender(spent).is_some() {
                    continue;
                }
                let mut penalty = self.sweep_home(spent, output.value);
                let request = v1::SignJusticeRequest {
                    term: 1,
                    channel: Some(channel.reference()),
                    per_commitment_secret: channel.peer.per_commitment_secret(nth(number as u64)).to_vec(),
                    amount_sat: output.value.to_sat(),
                    htlc: None,
                    transaction: serialize(&penalty),
                    input_index: 0,
                };
                penalties.push(ask!(self, sign_justice, request).map(|signed| {
                    let own = signature(&signed.signature);
                    penalty.input[0].witness = Witness::from_slice(&[der(own), vec![1], script.to_bytes()]);
                    penalty
                }));
            }
        }
        penalties
    }
}

/// The number of an HTLC's payment.
pub(super) fn payment_of(htlc: &HTLCOutputInCommitment) -> u8 {
    (0..=u8::MAX).find(|payment| hash_of(*payment) == htlc.payment_hash.0).expect("all hashes are those of payments")
}

pub(super) fn sweep(previous_output: OutPoint, value: Amount, script_pubkey: ScriptBuf) -> Transaction {
    let input = TxIn { previous_output, sequence: Sequence(1), ..TxIn::default() };
    spend(input, vec![TxOut { value: value.checked_sub(FEE).unwrap_or(Amount::ZERO), script_pubkey }])
}

pub(super) fn funding_witness(channel: &Channel, ours: Signature, theirs: Signature) -> Witness {
    let keys = [&channel.ours, &channel.theirs].map(|parameters| parameters.holder_pubkeys.funding_pubkey);
    let [first, second] = if keys[0].serialize() < keys[1].serialize() { [ours, theirs] } else { [theirs, ours] };
    let script = make_funding_redeemscript(&keys[0], &keys[1]).into_bytes();
    Witness::from_slice(&[vec![], der(first), der(second), script])
}

fn der(signature: Signature) -> Vec<u8> {
    ecdsa::Signature::sighash_all(signature).to_vec()
}
