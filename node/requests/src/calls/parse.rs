//! Parses fields that several requests share. The errors name the field.

use std::{ops::RangeInclusive, str::FromStr, time::Duration};

use bitcoin::{Address, FeeRate, Network, secp256k1::PublicKey};
use holdfast_orders::payee::Payee;
use holdfast_proto::{
    error::Error,
    node::{signed, unix_ms},
};
use prost_types::Timestamp;

use super::limits;

const DEFAULT_WAIT: Duration = Duration::from_secs(60);
const LABEL_BYTES: usize = 1024;

pub fn node_id(text: &str) -> Result<PublicKey, Error> {
    PublicKey::from_str(text)
        .map_err(|_| Error::misuse("node_id", format!("{text:?} is not 66 hex digits of a node id")))
}

/// Parses 64 hex digits. `field` names the field in errors.
pub fn hash(field: &str, hex: &str) -> Result<[u8; 32], Error> {
    let mut hash = [0; 32];
    hex::decode_to_slice(hex, &mut hash).map_err(|_| Error::misuse(field, "must be 64 hex digits"))?;
    Ok(hash)
}

/// An operator's note, or `None` if it is empty.
pub fn label(label: String) -> Result<Option<String>, Error> {
    match label.len() {
        0 => Ok(None),
        1..=LABEL_BYTES => Ok(Some(label)),
        length => Err(Error::misuse("label", format!("must be at most {LABEL_BYTES} bytes, is {length}"))),
    }
}

/// How long to wait for the outcome.
pub fn wait(wait: Option<prost_types::Duration>) -> Result<Duration, Error> {
    Ok(limits::duration("wait", wait)?.unwrap_or(DEFAULT_WAIT))
}

/// The seconds that `google.protobuf.Timestamp` allows: the years 1 to 9999. Postgres knows later ones, but not all.
const SECONDS: RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// A moment in milliseconds since the Unix epoch, which may be absent.
pub fn time(field: &str, time: Option<Timestamp>) -> Result<Option<u64>, Error> {
    match &time {
        Some(given) if !SECONDS.contains(&given.seconds) => {
            Err(Error::misuse(field, format!("must be in the years 1 to 9999, is {} s after 1970", given.seconds)))
        }
        time => Ok(time.as_ref().map(unix_ms)),
    }
}

/// An invoice, an offer, an address or a URI, as people paste it.
pub fn payee(field: &str, text: &str) -> Result<Payee, Error> {
    text.parse().map_err(|why: String| Error::misuse(field, why))
}

/// The amount to pay over Lightning: the request's, or else that of the payee's URI.
pub fn amount_for(payee: &Payee, amount_msat: Option<i64>) -> Result<Option<u64>, Error> {
    let given = limits::optional_payable_msat("amount_msat", amount_msat)?;
    let amount = payee.amount_or(given).map_err(|why| Error::misuse("amount_msat", format!("the payee {why}")))?;
    limits::optional_msat("amount_msat", amount.map(signed))
}

/// An address for a call that cannot honour the amount in a URI.
pub fn address(text: &str, network: Network) -> Result<Address, Error> {
    match payee("address", text)? {
        Payee { amount_msat: Some(_), .. } => {
            Err(Error::misuse("address", "is a URI with an amount: give only its address"))
        }
        payee => address_of(&payee, network),
    }
}

pub fn address_of(payee: &Payee, network: Network) -> Result<Address, Error> {
    let wrong = |why: String| Error::misuse("address", why);
    let address = payee.onchain().map_err(wrong)?;
    let foreign = format!("{} is not an address of {network}", address.assume_checked_ref());
    address.require_network(network).map_err(|_| wrong(foreign))
}

/// A fee rate in satoshi per virtual byte.
pub fn fee_rate(field: &str, sat_per_vb: f64) -> Result<FeeRate, Error> {
    match sat_per_vb {
        // In whole sat/kvB, the rate is at most ten million.
        rate if (0.1..=10_000.0).contains(&rate) => {
            Ok(FeeRate::from_sat_per_kwu(((rate * 1000.0).round() as u64).div_ceil(4)))
        }
        rate => Err(Error::misuse(field, format!("must be from 0.1 to 10000 sat/vB, is {rate}"))),
    }
}

/// Like [`fee_rate`], but defaults to the usual rate, which is in satoshi per 1000 weight units.
pub fn fee_rate_or(field: &str, sat_per_vb: Option<f64>, usual_sat_per_kw: u32) -> Result<FeeRate, Error> {
    match sat_per_vb {
        Some(rate) => fee_rate(field, rate),
        None => Ok(FeeRate::from_sat_per_kwu(usual_sat_per_kw.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_beyond_the_calendar_is_refused_by_name() {
        let at = |seconds| time("since", Some(Timestamp { seconds, nanos: 5_000_000 }));
        assert_eq!(time("since", None).unwrap(), None);
        assert_eq!(at(1_700_000_000).unwrap(), Some(1_700_000_000_005));
        assert!(at(*SECONDS.end()).is_ok());
        for seconds in [i64::MAX, SECONDS.end() + 1, i64::MIN] {
            assert!(matches!(at(seconds), Err(Error::Misuse { field, .. }) if field == "since"), "{seconds}");
        }
    }
}
