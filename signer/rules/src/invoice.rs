//! `invoice`: checks an invoice before the node signs it.

use bitcoin::{Network, secp256k1::PublicKey};
use lightning_invoice::{Currency, DEFAULT_EXPIRY_TIME, RawBolt11Invoice};

use super::{Refusal, Rule, RulesConfig, spending::approval::DAY_MS};

/// It must have our node id (named, or implied by the signature), our network, and an expiry within the limit.
pub fn check_invoice(
    limits: &RulesConfig,
    network: Network,
    node_id: &PublicKey,
    invoice: &RawBolt11Invoice,
) -> Result<(), Refusal> {
    let currency = match network {
        Network::Bitcoin => Currency::Bitcoin,
        Network::Testnet | Network::Testnet4 => Currency::BitcoinTestnet,
        Network::Signet => Currency::Signet,
        Network::Regtest => Currency::Regtest,
    };
    if invoice.currency() != currency {
        return Rule::Invoice.refuse(format!("it is for {:?}, not for {network}", invoice.currency()));
    }
    if invoice.payee_pub_key().is_some_and(|payee| payee.0 != *node_id) {
        return Rule::Invoice.refuse("it pays another node");
    }
    // The signed bytes do not show where the amount ends and the date begins. Until 2106, no date begins like text.
    if u32::try_from(invoice.data.timestamp.as_unix_timestamp()).is_err() {
        return Rule::Invoice.refuse("it is dated 2106 or later: check the replica's clock");
    }
    let expiry = expiry_secs(invoice);
    let limit = limits.invoice_max_expiry_secs;
    match expiry > limit {
        true => Rule::Invoice.refuse(format!(
            "it expires after {expiry} s, the limit is {limit} s: shorten that, or raise \
             rules.invoice_max_expiry_secs"
        )),
        false => Ok(()),
    }
}

/// The guard keeps a note until the invoice expires, so a late date must not get round the limit.
pub fn check_date(limits: &RulesConfig, invoice: &RawBolt11Invoice, now_ms: u64) -> Result<(), Refusal> {
    match expires_ms(invoice).saturating_sub(now_ms + DAY_MS) / 1000 > limits.invoice_max_expiry_secs {
        true => Rule::Invoice.refuse("it is dated more than a day ahead: check the replica's clock"),
        false => Ok(()),
    }
}

/// When it can no longer be paid, in milliseconds since 1970.
pub fn expires_ms(invoice: &RawBolt11Invoice) -> u64 {
    let expires = invoice.data.timestamp.as_unix_timestamp().saturating_add(expiry_secs(invoice));
    expires.saturating_mul(1000)
}

fn expiry_secs(invoice: &RawBolt11Invoice) -> u64 {
    invoice.expiry_time().map_or(DEFAULT_EXPIRY_TIME, |expiry| expiry.as_seconds())
}
