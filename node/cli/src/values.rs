//! Parses values on the command line: amounts, times, ids.

use std::{
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

pub use holdfast_input::value::duration;
use holdfast_input::value::{self, pasted};
use holdfast_net::HostPort;
use holdfast_proto::node::{Word, signed};
use prost_types::Timestamp;
use time::{
    Date, OffsetDateTime,
    format_description::{StaticFormatDescription, well_known::Rfc3339},
    macros::format_description,
};

/// An amount with its unit. With a bare number, satoshi and millisatoshi would be easy to confuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount {
    pub msat: i64,
}

impl Amount {
    /// For amounts that exist only in whole satoshi.
    pub fn whole_sat(self) -> Option<i64> {
        (self.msat % 1000 == 0).then_some(self.msat / 1000)
    }
}

impl FromStr for Amount {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        value::msat(s).map(|msat| Self { msat: signed(msat) })
    }
}

/// An amount, or none if the payer chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AmountOrAny(pub Option<Amount>);

impl AmountOrAny {
    pub fn msat(self) -> Option<i64> {
        self.0.map(|amount| amount.msat)
    }
}

impl FromStr for AmountOrAny {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        if pasted(s).eq_ignore_ascii_case("any") { Ok(Self(None)) } else { s.parse().map(|amount| Self(Some(amount))) }
    }
}

/// A point in time: a day or a time in UTC, or how long ago.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct When(pub Timestamp);

impl FromStr for When {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        const DAY: StaticFormatDescription = format_description!("[year]-[month]-[day]");
        let s = pasted(s);
        let bad = || "must be a day (2026-01-31), a time (2026-01-31T12:00:00Z) or how long ago (30d)".to_owned();
        let at = if let Ok(day) = Date::parse(s, DAY) {
            day.midnight().assume_utc()
        } else if let Ok(time) = OffsetDateTime::parse(s, &Rfc3339) {
            time
        } else {
            let ago = duration(s).map_err(|_| bad())?;
            OffsetDateTime::from(SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH))
        };
        // Cannot overflow: a second has 10^9 nanoseconds.
        Ok(Self(Timestamp { seconds: at.unix_timestamp(), nanos: at.nanosecond() as i32 }))
    }
}

/// A node's public key: 66 hex digits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeId(pub String);

impl FromStr for NodeId {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        // LND prints a node as NODE_ID@HOST:PORT.
        let s = pasted(s.split_once('@').map_or(s, |(node_id, _)| node_id));
        match s.len() == 66 && is_hex(s) && (s.starts_with("02") || s.starts_with("03")) {
            true => Ok(Self(s.to_ascii_lowercase())),
            false => Err("must be a node id: 66 hex digits that begin with 02 or 03".into()),
        }
    }
}

/// A node, with its address if it is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node_id: NodeId,
    pub address: Option<HostPort>,
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        match pasted(s).split_once('@') {
            Some((node_id, address)) => Ok(Self { node_id: node_id.parse()?, address: Some(address.parse()?) }),
            None => Ok(Self { node_id: s.parse()?, address: None }),
        }
    }
}

/// A node and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    pub node_id: NodeId,
    pub address: HostPort,
}

impl FromStr for PeerAddress {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        match s.parse()? {
            Peer { node_id, address: Some(address) } => Ok(Self { node_id, address }),
            Peer { address: None, .. } => Err("needs an address: NODE_ID@HOST:PORT".into()),
        }
    }
}

/// 64 hex digits: a payment hash, a preimage, the id of a payment, a channel or an offer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hex32(pub String);

impl FromStr for Hex32 {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        let s = pasted(s);
        match s.len() == 64 && is_hex(s) {
            true => Ok(Self(s.to_ascii_lowercase())),
            false => Err("must be 64 hex digits".into()),
        }
    }
}

fn is_hex(s: &str) -> bool {
    s.chars().all(|c| c.is_ascii_hexdigit())
}

/// Satoshi per virtual byte, with at most three decimals.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FeeRate(pub f64);

impl FromStr for FeeRate {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        if s.contains(',') {
            return Err(value::COMMA.into());
        }
        let s = pasted(s).to_ascii_lowercase();
        let s = s.strip_suffix("sat/vb").unwrap_or(&s).trim_end();
        let decimals = s.split_once('.').map_or(0, |(_, decimals)| decimals.len());
        let is_plain = s.chars().all(|c| c.is_ascii_digit() || c == '.') && !s.starts_with('.') && !s.ends_with('.');
        match s.parse::<f64>() {
            Ok(0.0) => Err("must not be 0: such a transaction is not relayed".into()),
            Ok(rate) if is_plain && decimals <= 3 => Ok(Self(rate)),
            _ => Err("must be a fee rate in sat/vB, such as 12 or 1.5".into()),
        }
    }
}

/// A word of the API, such as `succeeded`.
pub fn word<T: Word + TryFrom<i32>>(s: &str) -> Result<T, String> {
    T::from_word(s).ok_or_else(|| {
        let all: Vec<_> = (1..).map_while(|number| T::try_from(number).ok()).map(T::word).collect();
        format!("must be one of {}", all.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_word_gets_the_right_ones() {
        let error = word::<holdfast_proto::node::v1::PaymentStatus>("IN_FLIGHT").unwrap_err();
        assert!(["pending", "succeeded", "failed"].iter().all(|status| error.contains(status)), "{error}");
    }

    #[test]
    fn amounts_have_units() {
        let amount = |s: &str| s.parse::<Amount>();
        assert_eq!(amount("2500sat"), Ok(Amount { msat: 2_500_000 }));
        assert_eq!(amount("2500msat"), Ok(Amount { msat: 2500 }));
        assert_eq!(amount("2500sat").unwrap().whole_sat(), Some(2500));
        assert_eq!(amount("2500msat").unwrap().whole_sat(), None);
        assert!(amount("2500").unwrap_err().contains("2500sat or 2500msat"));
        for bad in ["", "sat", "-1sat", "1,000sat", "9223372036854775807sat", "99999999999999999999msat"] {
            assert!(amount(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_point_in_time_is_a_day_a_time_or_how_long_ago() {
        for (text, seconds) in [
            ("1970-01-01", 0),
            ("2000-02-29", 951_782_400),
            ("2023-11-14T22:13:20Z", 1_700_000_000),
            ("2023-11-14T23:13:20+01:00", 1_700_000_000),
        ] {
            assert_eq!(text.parse(), Ok(When(Timestamp { seconds, nanos: 0 })), "{text}");
        }
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let When(ago) = "30d".parse().unwrap();
        assert!((30 * 86_400..31 * 86_400).contains(&(now - ago.seconds)));
        for bad in ["yesterday", "2023-02-29", "2023-13-01", "2023-1-1", "30", "", "99999999999d"] {
            assert!(bad.parse::<When>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fee_rates_are_satoshi_per_virtual_byte() {
        let rate = |s: &str| s.parse::<FeeRate>();
        for (text, sat_per_vb) in [("1", 1.0), ("12 sat/vB", 12.0), ("1.5", 1.5), ("0.25", 0.25), ("2.125", 2.125)] {
            assert_eq!(rate(text), Ok(FeeRate(sat_per_vb)));
        }
        for bad in ["", "0", "-1", "1.", ".5", "1.2345", "x", "1e3", "inf", "NaN"] {
            assert!(rate(bad).is_err(), "{bad}");
        }
    }
}
