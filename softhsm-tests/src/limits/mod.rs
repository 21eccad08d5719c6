//! A generator that drives channels to their limits from both sides: balance, reserve, slots, dust, and the fee in a spike.
//!
//! A *history* opens channels with one [`Partner`] across a slow [wire], and plays [rounds](plan::Round). In each, both sides
//! pay at once, the wire stalls after some message, and something happens: a close, a takeover, or the peer's absence.
//! Between rounds, fees spike, so that a later round meets the rise of the rate. After each round, the [judge] has its say.
//!
//! CI plays one short history with `ldk-node`. `make interop` plays long ones with LND and Core Lightning. A seed repeats
//! the rounds, but not the scheduler.

mod judge;
mod ldk_node;
mod plan;
mod player;
mod wire;

use anyhow::Result;
use bitcoin::{OutPoint, secp256k1::PublicKey};

pub use self::{ldk_node::LdkNode, plan::Funders, player::play};

/// The other end of the channels. All calls block, and payment hashes are in hex.
pub trait Partner: Sync {
    fn node_id(&self) -> PublicKey;

    /// Its port for peers, on the loopback interface.
    fn port(&self) -> u16;

    /// The newest block that it has acted on.
    fn height(&self) -> Result<u32>;

    /// Opens a private channel with a connected node. Unless it knows better, its funding pays this rate.
    fn open(&self, node_id: PublicKey, capacity_sat: u64, sat_per_vb: u64) -> Result<()>;

    /// Begins a cooperative close, and does not wait for it.
    fn begin_close(&self, funding: OutPoint) -> Result<()>;

    fn channels(&self) -> Result<Vec<View>>;

    /// Makes an invoice. With a hash, the payment waits for [`Self::release`], if the partner can hold payments.
    fn invoice(&self, amount_msat: u64, held_hash: Option<[u8; 32]>) -> Result<String>;

    /// Claims a held payment or returns it. Does nothing if it holds none with that preimage.
    fn release(&self, preimage: [u8; 32], amount_msat: u64, claims: bool) -> Result<()>;

    fn has_claimed(&self, payment_hash: &str) -> Result<bool>;

    /// Pays in one part. A payee would wait for minutes before it gave up an incomplete payment.
    fn begin_payment(&self, invoice: &str, payment_hash: &str) -> Result<()>;

    /// Whether a payment of [`Self::begin_payment`] has succeeded, once it has ended.
    fn has_paid(&self, payment_hash: &str) -> Result<Option<bool>>;

    /// Whether its payment can stay pending although the HTLC has ended, if a cooperative close follows at once.
    fn loses_answers_at_close(&self) -> bool {
        false
    }

    /// How many HTLCs may cross its last payment in a channel that it has funded. It has kept the fee for no more.
    fn tolerated_crossings(&self) -> usize;
}

/// An open channel, as the partner sees it.
#[derive(Clone, Debug)]
pub struct View {
    pub funding: OutPoint,
    pub is_usable: bool,
    /// Holdfast's side before any fee, while no HTLC is pending. It may be rounded to a satoshi.
    pub our_msat: u64,
    /// The largest HTLC that the partner would offer now.
    pub sendable_msat: u64,
}
