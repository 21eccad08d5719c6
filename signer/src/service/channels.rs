//! A cache of channels, with their derived public keys and the parsed parameters of their funding outputs.

use std::{collections::HashMap, sync::Arc};

use bitcoin::{hashes::Hash, secp256k1::PublicKey};
use holdfast_proto::error::Error;
use lightning::{chain::transaction::OutPoint, ln::chan_utils::ChannelTransactionParameters};
use parking_lot::RwLock;

use crate::{
    keys::{ChannelKeys, NodeKeys},
    rescue::recorded_parameters,
    rules::channel::{Bytes, ChannelState, FundingOutpoint, Point},
};

/// The most channels in the cache. A node with more of them works, but slower.
const MOST: usize = 1 << 16;

#[derive(Default)]
pub(super) struct Channels(RwLock<HashMap<[u8; 32], Arc<Channel>>>);

pub(super) struct Channel {
    pub(super) keys: ChannelKeys,
    parameters: RwLock<Vec<Arc<ChannelTransactionParameters>>>,
}

impl Channels {
    pub(super) fn get(&self, keys: &NodeKeys, keys_id: &[u8; 32]) -> Arc<Channel> {
        if let Some(channel) = self.0.read().get(keys_id) {
            return Arc::clone(channel);
        }
        let channel = Arc::new(Channel { keys: keys.channel(keys_id), parameters: RwLock::default() });
        let mut channels = self.0.write();
        if channels.len() >= MOST {
            return channel;
        }
        Arc::clone(channels.entry(*keys_id).or_insert(channel))
    }
}

impl Channel {
    pub(super) fn parameters(&self, funding: &OutPoint) -> Option<Arc<ChannelTransactionParameters>> {
        let kept = self.parameters.read();
        kept.iter().find(|parameters| parameters.funding_outpoint.as_ref() == Some(funding)).cloned()
    }

    /// Takes the parameters from the channel's record, if the funding output is registered.
    pub(super) fn load(
        &self,
        funding: &OutPoint,
        state: &ChannelState,
    ) -> Result<Option<Arc<ChannelTransactionParameters>>, Error> {
        let Some(funding) = state.funding(recorded_outpoint(funding)) else { return Ok(None) };
        let parameters = Arc::new(recorded_parameters(funding)?);
        self.keep(Arc::clone(&parameters));
        Ok(Some(parameters))
    }

    pub(super) fn keep(&self, parameters: Arc<ChannelTransactionParameters>) {
        let mut kept = self.parameters.write();
        if !kept.contains(&parameters) {
            kept.push(parameters);
        }
    }
}

/// An outpoint as the guard records it.
pub(super) fn recorded_outpoint(outpoint: &OutPoint) -> FundingOutpoint {
    FundingOutpoint { txid: Bytes(outpoint.txid.to_byte_array()), vout: outpoint.index }
}

/// A per-commitment point as the guard records it.
pub(super) fn recorded_point(key: &PublicKey) -> Point {
    Bytes(key.serialize())
}
