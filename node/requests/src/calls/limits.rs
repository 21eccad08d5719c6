//! Parses amounts, counts and durations of requests. Rejects amounts above 21 million bitcoin and durations above 100
//! years, and names the field. LDK and the store have limits of their own, but would reject such a value only after
//! half the work is done.

use std::{ops::RangeInclusive, time::Duration};

use holdfast_proto::error::Error;

/// 21 million bitcoin.
pub const MAX_SAT: u64 = 21_000_000 * 100_000_000;
const MAX_MSAT: u64 = MAX_SAT * 1000;
pub const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// An amount in millisatoshi.
pub fn msat(field: &str, amount_msat: i64) -> Result<u64, Error> {
    bounded(field, amount_msat, MAX_MSAT, "msat")
}

/// An amount in satoshi.
pub fn sat(field: &str, amount_sat: i64) -> Result<u64, Error> {
    bounded(field, amount_sat, MAX_SAT, "sat")
}

/// An amount in millisatoshi that may be absent.
pub fn optional_msat(field: &str, amount_msat: Option<i64>) -> Result<Option<u64>, Error> {
    amount_msat.map(|amount| msat(field, amount)).transpose()
}

/// An amount in millisatoshi that must not be 0.
pub fn payable_msat(field: &str, amount_msat: i64) -> Result<u64, Error> {
    match msat(field, amount_msat)? {
        0 => Err(Error::misuse(field, "must not be 0")),
        amount => Ok(amount),
    }
}

/// As [`payable_msat`], if it is there.
pub fn optional_payable_msat(field: &str, amount_msat: Option<i64>) -> Result<Option<u64>, Error> {
    amount_msat.map(|amount| payable_msat(field, amount)).transpose()
}

/// A count, a height or a number of blocks.
pub fn within(field: &str, value: i32, allowed: RangeInclusive<u32>) -> Result<u32, Error> {
    match u32::try_from(value) {
        Ok(value) if allowed.contains(&value) => Ok(value),
        _ => {
            let why = format!("must be from {} to {}, is {value}", allowed.start(), allowed.end());
            Err(Error::misuse(field, why))
        }
    }
}

/// A block's height.
pub fn height(field: &str, height: i32) -> Result<u32, Error> {
    within(field, height, 0..=i32::MAX as u32)
}

/// A duration of at most 100 years, which may be absent.
pub fn duration(field: &str, duration: Option<prost_types::Duration>) -> Result<Option<Duration>, Error> {
    let Some(given) = duration else { return Ok(None) };
    // Checked first, because the conversion panics on the lowest number.
    if given.seconds < 0 || given.nanos < 0 {
        return Err(Error::misuse(field, "must not be negative"));
    }
    match Duration::try_from(given) {
        Ok(duration) if duration <= MAX_DURATION => Ok(Some(duration)),
        _ => Err(Error::misuse(field, "must be at most 100 years")),
    }
}

fn bounded(field: &str, amount: i64, max: u64, unit: &str) -> Result<u64, Error> {
    match u64::try_from(amount) {
        Ok(amount) if amount <= max => Ok(amount),
        Ok(amount) => Err(Error::misuse(field, format!("{amount} {unit} exceeds 21 million bitcoin"))),
        Err(_) => Err(Error::misuse(field, format!("must not be negative, is {amount} {unit}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_values_are_refused_by_name_and_possible_ones_fit_a_column() {
        fn named<T: std::fmt::Debug>(refused: Result<T, Error>) -> String {
            match refused {
                Err(Error::Misuse { field, .. }) => field,
                other => panic!("{other:?}"),
            }
        }
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        assert_eq!(named(msat("amount_msat", MAX_MSAT as i64 + 1)), "amount_msat");
        assert_eq!(named(msat("amount_msat", -1)), "amount_msat");
        assert_eq!(named(payable_msat("amount_msat", 0)), "amount_msat");
        assert_eq!(named(optional_payable_msat("amount_msat", Some(0))), "amount_msat");
        assert_eq!(optional_payable_msat("amount_msat", None).unwrap(), None);
        assert_eq!(named(sat("amount_sat", MAX_SAT as i64 + 1)), "amount_sat");
        assert_eq!(named(within("max_hops", 20, 1..=19)), "max_hops");
        assert_eq!(named(height("from_height", -1)), "from_height");
        for wrong in [i64::MIN, -1, 9_300_000_000_000, i64::MAX] {
            assert_eq!(named(duration("expiry", seconds(wrong))), "expiry");
        }
        assert_eq!(duration("expiry", seconds(3600)).unwrap(), Some(Duration::from_secs(3600)));
        assert_eq!(duration("expiry", None).unwrap(), None);
        assert_eq!(msat("a", MAX_MSAT as i64).unwrap(), MAX_MSAT);
        i64::try_from(MAX_MSAT).unwrap();
    }
}
