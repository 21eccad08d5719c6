//! Signs orders, with which the signer lets money leave. Reads what is paid from the command line and not from a replica's
//! answer, because a replica that was taken over could lie.

use std::{str::FromStr, time::Duration};

use bitcoin::{
    Address, Network,
    address::NetworkUnchecked,
    bech32::{NoChecksum, primitives::decode::CheckedHrpstring},
    hashes::Hash,
};
use holdfast_proto::{
    Message,
    exit::Exit,
    node::{Word, default_max_fee_msat, v1},
    orders,
    signer::v1::{OfferPayment, Payment, Payout, order::What},
};
use lightning_invoice::Bolt11Invoice;

use crate::{
    cluster::{Call, Client, Cluster},
    failure::Failure,
    values::{Amount, Hex32},
};

/// Payments begin within this time.
pub const LIFETIME: Duration = Duration::from_secs(3600);

/// Signs an order with your certificate. Without one, the order is empty, and the replica says what is wrong with the request.
pub async fn sign(cluster: &Cluster, what: Option<What>, lifetime: Duration) -> Result<Vec<u8>, Failure> {
    let Some(what) = what else { return Ok(vec![]) };
    let info = info(cluster).await?;
    let failed = |why: String| Failure::new(Exit::Software, format!("cannot sign an order: {why}"));
    let node_id = hex::decode(info.node_id).map_err(|error| failed(format!("the node's id: {error}")))?;
    let order = orders::sign(cluster.credentials(), &node_id, lifetime, what).map_err(|e| failed(e.to_string()))?;
    Ok(order.encode_to_vec())
}

/// Fails if this is not an address of the node's network. An order names only the script, so nobody would notice later.
pub async fn check_network(cluster: &Cluster, address: &str) -> Result<(), Failure> {
    let network = info(cluster).await?.network().word();
    match (Address::from_str(address.trim()), Network::from_str(&network)) {
        (Ok(address), Ok(network)) if address.is_valid_for_network(network) => Ok(()),
        _ => Err(Failure::new(Exit::Data, format!("{address} is not an address of the node's network, {network}"))),
    }
}

async fn info(cluster: &Cluster) -> Result<v1::GetInfoResponse, Failure> {
    cluster.on_leader(Call::Quick(None), async |mut c: Client| c.get_info(v1::GetInfoRequest {}).await).await
}

/// An order to pay an address. `None` if it is not an address.
pub fn payout(address: &str, amount_sat: u64) -> Option<What> {
    let address = Address::<NetworkUnchecked>::from_str(address.trim()).ok()?;
    // An order is for one node, which knows its network.
    let script_pubkey = address.assume_checked().script_pubkey().into_bytes();
    Some(What::Payout(Payout { script_pubkey, amount_sat }))
}

/// What asks for a payment.
pub struct Bill {
    payee: Payee,
    pub amount: Option<Amount>,
}

enum Payee {
    PaymentHash(Vec<u8>),
    /// An offer or a refund.
    Offer(Vec<u8>),
}

impl Bill {
    /// Reads an invoice, an offer, a refund or a payment hash. `None` if it is none of these.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if let Ok(Hex32(hash)) = text.parse() {
            return Some(Self { payee: Payee::PaymentHash(hex::decode(hash).ok()?), amount: None });
        }
        if let Ok(invoice) = Bolt11Invoice::from_str(text) {
            let payee = Payee::PaymentHash(invoice.payment_hash().to_byte_array().to_vec());
            return Some(Self { payee, amount: invoice.amount_milli_satoshis().and_then(amount) });
        }
        // A long offer may be split by `+` and spaces.
        let whole: String = text.chars().filter(|c| *c != '+' && !c.is_whitespace()).collect();
        let parsed = CheckedHrpstring::new::<NoChecksum>(&whole).ok()?;
        let offer: Vec<u8> = parsed.byte_iter().collect();
        match parsed.hrp().to_lowercase().as_str() {
            "lno" => Some(Self { amount: offer_msat(&offer).and_then(amount), payee: Payee::Offer(offer) }),
            "lnr" => Some(Self { amount: None, payee: Payee::Offer(offer) }),
            _ => None,
        }
    }

    /// An order to pay it. `None` if neither it nor the payer names an amount.
    pub fn order(self, given: Option<Amount>, max_fee: Option<Amount>) -> Option<What> {
        let amount_msat = given.or(self.amount)?.msat.unsigned_abs();
        let max_fee_msat = max_fee.map_or_else(|| default_max_fee_msat(amount_msat), |fee| fee.msat.unsigned_abs());
        let amount_msat = amount_msat.saturating_add(max_fee_msat);
        Some(match self.payee {
            Payee::PaymentHash(payment_hash) => What::Payment(Payment { payment_hash, amount_msat }),
            Payee::Offer(offer) => What::Offer(OfferPayment { offer, amount_msat }),
        })
    }
}

fn amount(msat: u64) -> Option<Amount> {
    i64::try_from(msat).ok().map(|msat| Amount { msat })
}

/// The amount that an offer asks for, unless it is in another currency (BOLT 12).
fn offer_msat(mut records: &[u8]) -> Option<u64> {
    const CURRENCY: u64 = 6;
    const AMOUNT: u64 = 8;
    // The records are in the order of their types.
    while let Some((kind, rest)) = big_size(records) {
        let (length, rest) = big_size(rest)?;
        let (value, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        match kind {
            CURRENCY => return None,
            AMOUNT => return Some(big_endian(value)),
            _ => records = rest,
        }
    }
    None
}

/// Splits off a number of variable length (BOLT 1).
fn big_size(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = bytes.split_first()?;
    let length = match first {
        0xfd => 2,
        0xfe => 4,
        0xff => 8,
        small => return Some((u64::from(*small), rest)),
    };
    let (number, rest) = rest.split_at_checked(length)?;
    Some((big_endian(number), rest))
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INVOICE: &str = "lnbc2500u1pvjluezsp5zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zygspp5qqqsyqcyq5rqwzqfqqqsyqcyq5rqwz\
                           qfqqqsyqcyq5rqwzqfqypqdq5xysxxatsyp3k7enxv4jsxqzpu9qrsgquk0rl77nj30yxdy8j9vdx85fkpmdla2087ne0xh8nhedh8w27\
                           kyke0lp53ut353s06fv3qfegext0eh0ymjpf39tuven09sam30g4vgpfna3rh";
    const OFFER: &str = "lno1pqps7sjqpgtyzm3qv4uxzmtsd3jjqer9wd3hy6tsw35k7msjzfpy7nz5yqcnygrfdej82um5wf5k2uckyypwa3eyt44h6txtxquqh7lz5\
                         djge4afgfjn7k4rgrkuag0jsd5xvxg";
    const OFFER_IN_DOLLARS: &str =
        "lno1qcp4256ypqpzwyq2p32x2um5ypmx2cm5dae8x93pqthvwfzadd7jejes8q9lhc4rvjxd022zv5l44g6qah82ru5rdpnpj";

    fn order(text: &str, given: Option<i64>, max_fee: Option<i64>) -> Option<What> {
        let amount = |msat: Option<i64>| msat.map(|msat| Amount { msat });
        Bill::parse(text).unwrap().order(amount(given), amount(max_fee))
    }

    #[test]
    fn an_order_names_the_payment_and_its_highest_cost() {
        let payment = |text, given, fee| match order(text, given, fee) {
            Some(What::Payment(Payment { payment_hash, amount_msat })) => (hex::encode(payment_hash), amount_msat),
            other => panic!("{other:?}"),
        };
        let hash = "0001020304050607080900010203040506070809000102030405060708090102";
        assert_eq!(payment(INVOICE, None, Some(7)), (hash.to_owned(), 250_000_007));
        let upper = INVOICE.to_uppercase();
        assert_eq!(payment(&upper, None, None), (hash.to_owned(), 250_000_000 + 2_550_000));
        assert_eq!(payment(hash, Some(5), Some(0)), (hash.to_owned(), 5));
        assert_eq!(order(hash, None, None), None);

        let offer = |text, given| match order(text, given, Some(0)) {
            Some(What::Offer(OfferPayment { offer, amount_msat })) => (offer, amount_msat),
            other => panic!("{other:?}"),
        };
        let (bytes, amount_msat) = offer(OFFER, None);
        assert_eq!((bytes.len(), amount_msat), (84, 1_000_000));
        let (start, end) = OFFER.split_at(20);
        assert_eq!(offer(&format!("{start}+\n  {end}"), Some(3_000_000)), (bytes, 3_000_000));
        assert_eq!(order(OFFER_IN_DOLLARS, None, None), None);
    }

    #[test]
    fn what_is_not_understood_is_not_ordered() {
        for text in ["", "lnbcrt1x", "bcrt1qx", "lni1qqqs"] {
            assert!(Bill::parse(text).is_none(), "{text}");
            assert_eq!(payout(text, 1), None);
        }
        let Some(What::Payout(order)) = payout("bc1qar0srrr7xfkvy5l643lydnw9re59gtzzwf5mdq", 7) else { panic!() };
        assert_eq!((order.script_pubkey.len(), order.amount_sat), (22, 7));
    }
}
