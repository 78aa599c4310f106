//! Sizes and durations. Their text form always has a unit.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A number of bytes, written `512M`, `2GiB` or `4096B`. Units are powers of 1024, as in Docker and QEMU.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ByteSize(pub u64);

const UNITS: [(&str, u32); 4] = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];

impl ByteSize {
    /// Parses a size as Docker does: a number without a unit is bytes, and one with a unit may have decimals.
    ///
    /// Fails with a message if the number or the unit is invalid, or if the size is negative or does not fit 64 bits.
    pub fn parse_docker(text: &str) -> Result<Self, String> {
        let (number, unit) = text.split_at(text.trim_end_matches(|c: char| c.is_ascii_alphabetic()).len());
        let invalid = || format!("invalid size {text:?}: expected bytes, or a number and a unit, such as 512m");
        let Self(unit_bytes) =
            if unit.is_empty() { Self(1) } else { format!("1{unit}").parse().map_err(|_| invalid())? };
        let bytes = number.trim_end().parse::<f64>().map_err(|_| invalid())? * unit_bytes as f64;
        if (0.0..u64::MAX as f64).contains(&bytes) { Ok(Self(bytes as u64)) } else { Err(invalid()) }
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid size {text:?}: expected a number and a unit, such as 512M or 2G");
        let (digits, unit) = text.split_at(text.trim_end_matches(|c: char| c.is_ascii_alphabetic()).len());
        let unit = unit.to_ascii_uppercase();
        let is_unit = |prefix: &str| matches!(unit.strip_prefix(prefix), Some("" | "B" | "IB"));
        let shift = match UNITS.iter().find(|(prefix, _)| is_unit(prefix)) {
            Some((_, shift)) => *shift,
            None if unit == "B" => 0,
            None => return Err(invalid()),
        };
        let number: u64 = digits.parse().map_err(|_| invalid())?;
        number.checked_mul(1 << shift).map(Self).ok_or_else(|| format!("size {text:?} is too large"))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match UNITS.iter().find(|(_, shift)| self.0 > 0 && self.0.trailing_zeros() >= *shift) {
            Some((unit, shift)) => write!(f, "{}{unit}", self.0 >> shift),
            None => write!(f, "{}B", self.0),
        }
    }
}

/// A duration of at most one year, written `300ms`, `5s` or `1h 30m`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Interval(pub Duration);

/// The longest accepted interval. The limit prevents overflow in deadline arithmetic.
const MAX_INTERVAL: Duration = Duration::from_secs(366 * 24 * 3600);

impl Interval {
    /// An interval of `ms` milliseconds.
    #[must_use]
    pub const fn millis(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }

    /// The length in nanoseconds.
    #[must_use]
    pub fn nanos(self) -> u64 {
        u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX)
    }
}

impl FromStr for Interval {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match parse_duration(text) {
            Some(duration) if duration <= MAX_INTERVAL => Ok(Self(duration)),
            Some(_) => Err(format!("duration {text:?} is longer than one year")),
            None => Err(format!("invalid duration {text:?}: expected a number and a unit, such as 300ms or 5s")),
        }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&jiff::fmt::friendly::SpanPrinter::new().unsigned_duration_to_string(&self.0))
    }
}

/// Parses a duration such as `300ms`, `1h 30m` or `7days`. Returns `None` if it is invalid or negative.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let span: jiff::Span = text.parse().ok()?;
    // A month or a year has a length only from a given date on.
    let duration = span.to_duration(jiff::civil::date(1970, 1, 1)).ok()?;
    duration.try_into().ok()
}

/// Formats the time that is `since_1970` after the epoch as in RFC 3339: in UTC, with `digits` after the decimal point
/// of the seconds. A time after the year 9999 appears as the end of that year.
#[must_use]
pub fn format_rfc3339(since_1970: Duration, digits: usize) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH.checked_add(since_1970).unwrap_or(jiff::Timestamp::MAX);
    format!("{time:.digits$}")
}

/// Implements the conversions that let serde store a type as its `FromStr` and `Display` text.
macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )*};
}
pub(crate) use serde_as_text;

serde_as_text!(ByteSize, Interval);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_round_trip() {
        for (text, bytes) in [("512M", 512 << 20), ("2GiB", 2 << 30), ("64kb", 65_536), ("7B", 7), ("0G", 0)] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)));
            assert_eq!(ByteSize(bytes).to_string().parse(), Ok(ByteSize(bytes)));
        }
        for text in ["", "512", "M", "-1M", "1.5G", "1X", "1MM", "99999999999T", "é"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn durations_need_a_unit_and_round_trip() {
        for (text, ms) in [("300ms", 300), ("1.5s", 1500), ("1h 30m", 5_400_000), ("0s", 0), ("7days", 604_800_000)] {
            assert_eq!(text.parse(), Ok(Interval::millis(ms)));
            assert_eq!(Interval::millis(ms).to_string().parse(), Ok(Interval::millis(ms)));
        }
        for text in ["", "300", "-1s", "soon", "2years"] {
            assert!(text.parse::<Interval>().is_err(), "{text}");
        }
        assert_eq!([0, 300, 5_400_000].map(|ms| Interval::millis(ms).to_string()), ["0s", "300ms", "1h 30m"]);
    }

    #[test]
    fn times_have_a_fixed_number_of_digits_and_any_value_can_be_shown() {
        assert_eq!(format_rfc3339(Duration::from_millis(1900), 0), "1970-01-01T00:00:01Z");
        assert_eq!(format_rfc3339(Duration::from_millis(1900), 3), "1970-01-01T00:00:01.900Z");
        assert!(format_rfc3339(Duration::MAX, 0).starts_with("9999-12-"));
    }
}
