//! A forward's outgoing HTLC in a channel monitor, and the event with which a monitor reports its claim on chain.

use lightning::{
    chain::channelmonitor::MonitorEvent,
    types::payment::{PaymentHash, PaymentPreimage},
    util::ser::{BigSize, Writeable},
};

use crate::scanner::Scanner;

/// The first byte of `HTLCSource::PreviousHopData`. The other kind of source is a payment of ours.
const PREVIOUS_HOP: u8 = 1;

/// An HTLC that we have offered in order to forward another one.
#[derive(PartialEq, Eq)]
pub struct ForwardedHtlc {
    pub hash: PaymentHash,
    amount_msat: u64,
    /// Names the incoming HTLC, as `HTLCSource::write` encodes it.
    source: Vec<u8>,
}

impl ForwardedHtlc {
    /// Returns `None` if the HTLC with this source is no forward.
    pub(crate) fn new(hash: PaymentHash, amount_msat: u64, source: &[u8]) -> Option<Self> {
        (source.first() == Some(&PREVIOUS_HOP)).then(|| Self { hash, amount_msat, source: source.to_vec() })
    }

    /// Builds the event that tells the manager to settle the incoming HTLC. Its fields are private, so this decodes the
    /// records of an `HTLCUpdate`. Returns `None` if LDK cannot read them.
    pub fn claim_event(&self, preimage: PaymentPreimage) -> Option<MonitorEvent> {
        let sat = (self.amount_msat / 1000).to_be_bytes();
        let records: [(u8, &[u8]); 4] = [(0, &self.hash.0), (1, &sat), (2, &self.source), (4, &preimage.0)];
        let stream = records.map(|(kind, value)| [vec![kind], sized(value)].concat()).concat();
        Scanner(&sized(&stream)).read().map(MonitorEvent::HTLCEvent)
    }
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&BigSize(bytes.len() as u64).encode(), bytes].concat()
}
