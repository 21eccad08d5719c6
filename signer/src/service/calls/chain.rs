//! Blocks that the leader shows the signer, and the signer's word on the newest one.

use bitcoin::{ScriptBuf, Transaction, consensus, secp256k1::PublicKey};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentNumber, parse},
    proofs::tip_digest,
    signer::v1,
};
use lightning::{ln::chan_utils::HTLCOutputInCommitment, types::payment::PaymentHash};

use super::close::pays;
use crate::{
    guard::Draft,
    keys::htlc_scripts,
    rescue::recorded_parameters,
    rules::{
        bound::revoked,
        chain::{Block, Scripts},
        channel::{ChannelState, Funding},
        closing::places,
        ledger::{FundingSpend, Listed, Side},
        purses::{Draws, upgrade},
        spending::{Books, lapsed::Covers, life::onchain},
    },
    service::{
        sequence::{Call, Decision, Parsed},
        signer::SignerCore,
    },
};

impl<'a> Call<'a> {
    pub fn connect_blocks(
        &mut self,
        request: v1::ConnectBlocksRequest,
    ) -> Result<Parsed<'a, v1::ConnectBlocksResponse>, Error> {
        let signer = self.signer;
        let height = parse::block_height("height", request.height)?;
        let is_question = request.blocks.is_empty();
        let blocks = request.blocks.into_iter().enumerate().zip(height..);
        let blocks = blocks.map(|((i, bytes), height)| block(i, height, &bytes)).collect::<Result<Vec<_>, _>>()?;
        let connect = move |draft: &mut Draft<'_>| signer.connect(draft, height, &blocks);
        Decision::Several(Box::new(connect)).then(move || {
            if !is_question {
                signer.warn_of_deadlines();
            }
            let (height, mut hashes) = signer.guard.look(|draft| {
                let chain = draft.chain();
                let kept = if is_question { usize::MAX } else { 1 };
                (chain.height, chain.hashes().take(kept).map(|hash| consensus::serialize(&hash)).collect::<Vec<_>>())
            });
            let earlier_hashes = hashes.split_off(hashes.len().min(1));
            Ok(v1::ConnectBlocksResponse { height, block_hash: hashes.pop().unwrap_or_default(), earlier_hashes })
        })
    }

    pub fn sign_tip(&mut self, _: v1::SignTipRequest) -> Result<Parsed<'a, v1::SignTipResponse>, Error> {
        let signer = self.signer;
        Decision::None.then(move || {
            // A decision also sees the blocks that another signer has just added.
            let (height, hash) =
                signer.guard.decide(|draft| Ok((draft.chain().height, draft.chain().hashes().next())))?;
            let Some(hash) = hash else { return Ok(v1::SignTipResponse::default()) };
            let (_, signature) = signer.sign_as_node(&tip_digest(signer.network, height, hash))?.serialize_compact();
            Ok(v1::SignTipResponse { height, block_hash: consensus::serialize(&hash), signature: signature.to_vec() })
        })
    }
}

impl SignerCore {
    /// Adds blocks to the signer's view, the first of which has this height, and updates the channels that they concern.
    pub(in crate::service) fn connect(
        &self,
        draft: &mut Draft<'_>,
        height: u32,
        blocks: &[Block],
    ) -> Result<(), Error> {
        let mut chain = draft.chain().clone();
        let Some(progress) = chain.connect(self.network, height, blocks)? else { return Ok(()) };
        upgrade::ensure(draft)?;
        self.judge_closes(draft, &progress);
        let change = |(keys_id, channel): ([u8; 32], &ChannelState)| {
            progress.apply(&keys_id, channel, self).map(|next| (keys_id, next))
        };
        let changed: Vec<_> = draft.channels().filter_map(change).collect();
        let draws = Draws::before_blocks(draft);
        let covers = Covers::before_blocks(draft);
        changed.into_iter().for_each(|(keys_id, next)| draft.set_channel(keys_id, next));
        draft.set_chain(chain);
        covers.after_blocks(draft);
        draws.after_blocks(draft);
        onchain::follow_chain(draft, &progress);
        revoked::forget_closed(draft);
        places::follow_chain(draft);
        self.guard.listening().saw_blocks(draft);
        self.announce_block();
        Ok(())
    }
}

fn block(i: usize, height: u32, bytes: &[u8]) -> Result<Block, Error> {
    let block = consensus::deserialize(bytes).map_err(|error| {
        Error::misuse(format!("blocks[{i}]"), format!("is not a block in consensus encoding: {error}"))
    })?;
    Ok(Block::new(height, block)?)
}

impl Scripts for SignerCore {
    fn funds(&self, transaction: &Transaction, funding: &Funding) -> bool {
        pays(transaction, funding).unwrap_or(false)
    }

    fn of_htlcs(
        &self,
        keys_id: &[u8; 32],
        channel: &ChannelState,
        (funding, place): (&Funding, FundingSpend),
        htlcs: &[Listed],
    ) -> Option<Vec<ScriptBuf>> {
        let FundingSpend::Commitment(side, number) = place else { return None };
        let parameters = recorded_parameters(funding).ok()?;
        let (directed, point) = match side {
            Side::Holder => {
                let number = CommitmentNumber::new("number", number).ok()?;
                (parameters.as_holder_broadcastable(), self.channel(keys_id).keys.per_commitment_point(number))
            }
            Side::Counterparty => {
                let point = channel.counterparty.points.get(&number)?;
                (parameters.as_counterparty_broadcastable(), PublicKey::from_slice(&point.0).ok()?)
            }
        };
        let htlc = |listed: &Listed| HTLCOutputInCommitment {
            offered: listed.outgoing == (side == Side::Holder),
            amount_msat: listed.amount_msat,
            cltv_expiry: listed.expiry,
            payment_hash: PaymentHash(listed.hash.0),
            transaction_output_index: None,
        };
        Some(htlc_scripts(&directed, &point, htlcs.iter().map(htlc)))
    }
}
