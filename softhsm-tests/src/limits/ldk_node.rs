//! An `ldk-node` as the generator's partner.

use anyhow::{Context, Result, anyhow};
use bitcoin::{OutPoint, secp256k1::PublicKey};
use holdfast_local::{Counterparty, Outcome};
use ldk_node::{
    ChannelDetails, NodeError,
    lightning::{ln::channelmanager::PaymentId, routing::router::RouteParametersConfig},
    lightning_types::payment::{PaymentHash, PaymentPreimage},
    payment::PaymentStatus,
};
use tokio::runtime::Handle;

use super::{Partner, View};

/// LDK takes both anchors out of the funder's capacity.
const ANCHORS_MSAT: u64 = 660_000;

pub struct LdkNode<'a>(pub &'a Counterparty);

impl Partner for LdkNode<'_> {
    fn node_id(&self) -> PublicKey {
        self.0.node_id()
    }

    fn port(&self) -> u16 {
        self.0.port()
    }

    fn height(&self) -> Result<u32> {
        Ok(self.0.node().status().current_best_block.height)
    }

    fn open(&self, node_id: PublicKey, capacity_sat: u64, _: u64) -> Result<()> {
        // It stores an address, and would dial around the wire with a real one.
        Handle::current().block_on(self.0.open_channel(node_id, &self.0.address(), capacity_sat, false)).map(drop)
    }

    fn begin_close(&self, funding: OutPoint) -> Result<()> {
        let channel = self.0.channels().into_iter().find(|channel| channel.funding_txo == Some(funding));
        let channel = channel.context("ldk-node lacks the channel")?;
        match self.0.node().close_channel(&channel.user_channel_id, channel.counterparty_node_id) {
            // It begins no close while one of its HTLCs is unsigned.
            Ok(()) | Err(NodeError::ChannelClosingFailed) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn channels(&self) -> Result<Vec<View>> {
        let view = |channel: ChannelDetails| {
            Some(View {
                funding: channel.funding_txo?,
                is_usable: channel.is_usable,
                our_msat: our_msat(&channel)?,
                sendable_msat: channel.next_outbound_htlc_limit_msat,
            })
        };
        Ok(self.0.channels().into_iter().filter_map(view).collect())
    }

    fn invoice(&self, amount_msat: u64, held_hash: Option<[u8; 32]>) -> Result<String> {
        match held_hash {
            Some(hash) => Handle::current().block_on(self.0.hold_invoice(amount_msat, PaymentHash(hash))),
            None => Handle::current().block_on(self.0.invoice(amount_msat, "limits")),
        }
    }

    fn release(&self, preimage: [u8; 32], amount_msat: u64, claims: bool) -> Result<()> {
        let hash = PaymentHash::from(PaymentPreimage(preimage));
        match (self.0.holds(hash), claims) {
            (false, _) => Ok(()),
            (true, true) => Handle::current().block_on(self.0.claim(PaymentPreimage(preimage), amount_msat)),
            (true, false) => Handle::current().block_on(self.0.fail(hash)),
        }
    }

    fn has_claimed(&self, payment_hash: &str) -> Result<bool> {
        Ok(!self.0.received_msat(hash(payment_hash)?).is_empty())
    }

    fn begin_payment(&self, invoice: &str, _: &str) -> Result<()> {
        let invoice = invoice.parse().map_err(|error| anyhow!("{invoice}: {error:?}"))?;
        let route = RouteParametersConfig::default().with_max_path_count(1);
        match self.0.node().bolt11_payment().send(&invoice, Some(route)) {
            Ok(_) | Err(NodeError::PaymentSendingFailed) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn has_paid(&self, payment_hash: &str) -> Result<Option<bool>> {
        let hash = hash(payment_hash)?;
        // A payment without a route fails without an event.
        let id = PaymentId(hash.0);
        let has_failed = self.0.node().payment(&id).is_some_and(|payment| payment.status == PaymentStatus::Failed);
        Ok(self.0.outcomes(hash).first().map(Outcome::is_success).or(has_failed.then_some(false)))
    }

    fn tolerated_crossings(&self) -> usize {
        1
    }
}

/// LDK shows only what a side has above its reserve, so this uses a side that has some.
fn our_msat(channel: &ChannelDetails) -> Option<u64> {
    let (its_anchors_msat, our_anchors_msat) = if channel.is_outbound { (ANCHORS_MSAT, 0) } else { (0, ANCHORS_MSAT) };
    if channel.inbound_capacity_msat > 0 {
        let reserve_msat = channel.counterparty_unspendable_punishment_reserve * 1000;
        return Some(channel.inbound_capacity_msat + reserve_msat + our_anchors_msat);
    }
    let its_msat = channel.outbound_capacity_msat + channel.unspendable_punishment_reserve? * 1000 + its_anchors_msat;
    Some(channel.channel_value_sats * 1000 - its_msat)
}

fn hash(text: &str) -> Result<PaymentHash> {
    Ok(PaymentHash(hex::FromHex::from_hex(text)?))
}
