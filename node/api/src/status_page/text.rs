//! Writes names, amounts and times for people to read.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_proto::node::unix_ms;
use prost_types::Timestamp;
use time::{OffsetDateTime, format_description::StaticFormatDescription, macros::format_description};

/// Shortens a long name to a prefix that is long enough to find it by.
pub fn short(name: &str) -> String {
    match name.char_indices().nth(16) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Separates thousands with a narrow no-break space.
pub fn grouped(number: i64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

/// Millisatoshi, shown in satoshi.
pub fn sats(msat: i64) -> String {
    match msat % 1000 {
        0 => grouped(msat / 1000),
        rest => format!("{}.{rest:03}", grouped(msat / 1000)),
    }
}

pub fn lasted(took: Duration) -> String {
    match took.as_micros() {
        us @ ..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        us => format!("{:.2} s", us as f64 / 1e6),
    }
}

/// A time in UTC, because replicas and operators may be in different time zones.
pub fn utc(at: SystemTime) -> String {
    const FORMAT: StaticFormatDescription = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    OffsetDateTime::from(at).format(FORMAT).unwrap_or_default()
}

pub fn moment(time: Option<&Timestamp>) -> String {
    time.map(|time| utc(UNIX_EPOCH + Duration::from_millis(unix_ms(time)))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_amounts_are_readable() {
        assert_eq!(utc(UNIX_EPOCH + Duration::from_secs(1_700_000_000)), "2023-11-14 22:13:20 UTC");
        assert_eq!(grouped(1_234_567), "1\u{202f}234\u{202f}567");
        assert_eq!(sats(1_500), "1.500");
        assert_eq!(sats(2_000_000), "2\u{202f}000");
        assert_eq!(lasted(Duration::from_micros(1_234)), "1.2 ms");
        assert_eq!(short(&"ab".repeat(32)), "abababababababab…");
    }
}
