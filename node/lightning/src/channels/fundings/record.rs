//! What the leaders remember about a funding transaction and its channels.

use bitcoin::{Address, Amount, Network, OutPoint, Psbt, ScriptBuf, Transaction, TxOut, Txid, hashes::Hash};
use holdfast_proto::{
    fundings::FundingId,
    node::{signed, v1},
};
use lightning::ln::types::ChannelId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Funding {
    /// Also the user id of its first channel.
    pub id: u128,
    pub source: Source,
    pub stage: Stage,
    pub channels: Vec<Member>,
    /// The chain's height when it began.
    pub height: u32,
    /// Present once the peers are asked to sign.
    pub txid: Option<Txid>,
    /// Our wallet's transaction, in hex, while its coins are promised.
    pub psbt: String,
    /// The unconfirmed change that bitcoind would not let our wallet's transaction spend.
    #[serde(default)]
    pub without: Vec<bitcoin::OutPoint>,
    /// Another wallet's transaction, until it is buried. It has witnesses if we have sent it.
    pub transaction: Option<Transaction>,
    /// The chain's height when we found that transaction in a block. Absent again once it is buried.
    pub mined_at: Option<u32>,
    /// The signers' signature, in hex.
    pub confirmation: String,
    pub failure: String,
}

/// The wallet that pays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Ours, at the operator's fee rate or else at the usual one.
    Wallet {
        sat_per_kw: Option<u32>,
    },
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Unsent,
    /// Another wallet's transaction waits for a block.
    Sent,
    /// A block has it, or our wallet has sent it and looks after it.
    Done,
    /// A channel has closed, but the other wallet may have sent the transaction. So the rest stay open.
    Broken,
    /// All channels are closed, and the signers do not know yet.
    Cancelling,
    Failed,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    pub user_id: u128,
    /// Events are matched by the channel's ids, because a new attempt repeats the user id.
    pub temporary_id: [u8; 32],
    pub peer: String,
    pub capacity_sat: u64,
    /// Present once the peer has accepted.
    pub script: Option<ScriptBuf>,
    pub vout: u16,
    /// Whether the peer's signature on our first commitment is durable.
    pub is_held: bool,
}

impl Funding {
    pub fn new(id: u128, source: Source, height: u32) -> Self {
        let [psbt, confirmation, failure] = <[String; 3]>::default();
        let (stage, channels) = (Stage::Unsent, vec![]);
        Self {
            id,
            source,
            stage,
            channels,
            height,
            txid: None,
            psbt,
            without: Vec::new(),
            transaction: None,
            mined_at: None,
            confirmation,
            failure,
        }
    }

    /// Earlier releases stored a PSBT for each channel. Only its funding output is P2WSH.
    pub(crate) fn of_former(user_id: u128, bytes: &[u8]) -> Option<Self> {
        let tx = Psbt::deserialize(bytes).ok()?.unsigned_tx;
        let (vout, output) = (0..=u16::MAX).zip(&tx.output).find(|(_, output)| output.script_pubkey.is_p2wsh())?;
        let (capacity_sat, script) = (output.value.to_sat(), Some(output.script_pubkey.clone()));
        Some(Self {
            channels: vec![Member { user_id, capacity_sat, script, vout, ..Member::default() }],
            txid: Some(tx.compute_txid()),
            psbt: hex::encode(bytes),
            ..Self::new(user_id, Source::Wallet { sat_per_kw: None }, 0)
        })
    }

    pub fn name(&self) -> FundingId {
        FundingId(self.id.to_be_bytes())
    }

    pub(crate) fn wallet_psbt(&self) -> Option<Psbt> {
        Psbt::deserialize(&hex::decode(&self.psbt).ok()?).ok()
    }

    /// Another wallet's transaction, unless that wallet has sent it without us.
    pub fn signed(&self) -> Option<&Transaction> {
        self.transaction.as_ref().filter(|tx| tx.input.iter().any(|input| !input.witness.is_empty()))
    }

    /// `None` until every peer has accepted.
    pub fn outputs(&self) -> Option<Vec<TxOut>> {
        let output = |member: &Member| {
            Some(TxOut { script_pubkey: member.script.clone()?, value: Amount::from_sat(member.capacity_sat) })
        };
        self.channels.iter().map(output).collect()
    }

    /// Takes this transaction, if it pays each channel once and exactly.
    pub fn choose(&mut self, tx: &Transaction, network: Network) -> Result<(), String> {
        for member in &mut self.channels {
            let pays = |(_, output): &(u16, &TxOut)| Some(&output.script_pubkey) == member.script.as_ref();
            let paying: Vec<_> = (0..=u16::MAX).zip(&tx.output).filter(pays).collect();
            match paying[..] {
                [(vout, output)] if output.value.to_sat() == member.capacity_sat => member.vout = vout,
                _ => {
                    let (sat, address) = (member.capacity_sat, member.address(network));
                    return Err(format!("must pay exactly {sat}sat to {address}, in one output"));
                }
            }
        }
        self.txid = Some(tx.compute_txid());
        Ok(())
    }

    pub fn outpoint(&self, member: &Member) -> Option<OutPoint> {
        self.txid.map(|txid| OutPoint::new(txid, member.vout.into()))
    }

    pub fn channel_id(&self, member: &Member) -> ChannelId {
        let funded = self.txid.map(|txid| ChannelId::v1_from_funding_txid(txid.as_byte_array(), member.vout));
        funded.unwrap_or(ChannelId(member.temporary_id))
    }

    pub fn is_held(&self) -> bool {
        self.channels.iter().all(|member| member.is_held)
    }

    /// Whether the signers may have told another wallet to sign.
    pub fn may_be_signed(&self) -> bool {
        self.source == Source::External && self.is_held()
    }

    /// Whether it can still change. Another wallet can broadcast a cancelled transaction at any time.
    pub fn is_followed(&self) -> bool {
        match self.stage {
            Stage::Done => self.mined_at.is_some(),
            Stage::Failed => self.may_be_signed(),
            _ => true,
        }
    }

    pub(crate) fn waits_for_peers(&self) -> bool {
        self.stage == Stage::Unsent && if self.txid.is_some() { !self.is_held() } else { self.outputs().is_none() }
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.stage, Stage::Broken | Stage::Cancelling | Stage::Failed)
    }

    pub fn message(&self, network: Network) -> v1::Funding {
        let state = match self.stage {
            Stage::Broken | Stage::Cancelling | Stage::Failed => v1::FundingState::Failed,
            Stage::Sent | Stage::Done => v1::FundingState::Published,
            Stage::Unsent if self.waits_for_peers() => v1::FundingState::Negotiating,
            Stage::Unsent if self.confirmation.is_empty() => v1::FundingState::NeedsPsbt,
            Stage::Unsent => v1::FundingState::NeedsSignature,
        };
        let output = |member: &Member| v1::FundingOutput {
            node_id: member.peer.clone(),
            capacity_sat: signed(member.capacity_sat),
            address: if self.has_failed() { String::new() } else { member.address(network) },
            channel_id: self.txid.map(|_| self.channel_id(member).to_string()).unwrap_or_default(),
            output_index: self.txid.map(|_| member.vout.into()),
        };
        v1::Funding {
            funding_id: self.name().to_string(),
            state: state.into(),
            external: self.source == Source::External,
            outputs: self.channels.iter().map(output).collect(),
            txid: self.txid.map(|txid| txid.to_string()).unwrap_or_default(),
            confirmation: self.confirmation.clone(),
            failure: self.failure.clone(),
        }
    }
}

impl Member {
    fn address(&self, network: Network) -> String {
        let address = self.script.as_ref().and_then(|script| Address::from_script(script, network).ok());
        address.map(|address| address.to_string()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{TxIn, absolute::LockTime, transaction::Version};

    use super::*;

    fn paying(amounts_sat: &[u64]) -> Transaction {
        let funding = |sat: &u64| TxOut { value: Amount::from_sat(*sat), script_pubkey: ScriptBuf::new().to_p2wsh() };
        let output = [TxOut::NULL].into_iter().chain(amounts_sat.iter().map(funding)).collect();
        Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![TxIn::default()], output }
    }

    #[test]
    fn a_failed_funding_is_followed_only_if_another_wallet_may_have_signed_it() {
        let ours = Source::Wallet { sat_per_kw: None };
        let followed = [(ours, true), (Source::External, false), (Source::External, true)].map(|(source, is_held)| {
            let channels = vec![Member { is_held, ..Member::default() }];
            Funding { stage: Stage::Failed, channels, ..Funding::new(1, source, 0) }.is_followed()
        });
        assert_eq!(followed, [false, false, true]);
    }

    #[test]
    fn an_earlier_releases_psbt_becomes_a_funding_that_takes_only_its_exact_output() {
        let psbt = Psbt::from_unsigned_tx(paying(&[5000])).unwrap();
        let stored = serde_json::to_vec(&Funding::of_former(u128::MAX, &psbt.serialize()).unwrap()).unwrap();
        let mut funding: Funding = serde_json::from_slice(&stored).unwrap();
        assert_eq!(funding.outpoint(&funding.channels[0]), Some(OutPoint::new(psbt.unsigned_tx.compute_txid(), 1)));
        assert_eq!((funding.id, funding.wallet_psbt(), funding.waits_for_peers()), (u128::MAX, Some(psbt), true));
        for amounts_sat in [&[][..], &[4999], &[5001], &[5000, 5000], &[5000, 1], &[5000]] {
            assert_eq!(funding.choose(&paying(amounts_sat), Network::Regtest).is_ok(), amounts_sat == [5000]);
        }
    }
}
