//! Times and timeouts on the command line, in the forms that Docker accepts.
//!
//! Source: Docker's reference, `docker container logs`, "Retrieve logs until a specific point in time".

use pollux_api::Interval;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An instant, in nanoseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub fn now() -> Self {
        Self::from_time(SystemTime::now())
    }

    pub fn from_ms(ms: u64) -> Self {
        Self(ms.saturating_mul(1_000_000))
    }

    fn from_time(time: SystemTime) -> Self {
        Self(u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Returns `None` once the instant has passed.
    pub fn remaining(self) -> Option<Duration> {
        self.0.checked_sub(Self::now().0).filter(|ns| *ns > 0).map(Duration::from_nanos)
    }
}

impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        pollux_api::format_rfc3339(Duration::from_nanos(self.0), 9).fmt(f)
    }
}

impl FromStr for Timestamp {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
            && let Ok(since_1970) = format!("{text}s").parse::<jiff::SignedDuration>()
        {
            return Ok(Self(u64::try_from(since_1970.as_nanos()).unwrap_or(u64::MAX)));
        }
        if let Some(age) = pollux_api::parse_duration(text) {
            return Ok(Self::from_time(SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH)));
        }
        // A time without an offset is local.
        let local = || text.parse::<jiff::civil::DateTime>()?.to_zoned(jiff::tz::TimeZone::system());
        match text.parse::<jiff::Timestamp>().or_else(|_| local().map(|time| time.timestamp())) {
            Ok(time) => Ok(Self::from_time(time.into())),
            Err(_) => {
                Err("expected a time such as 2026-01-02T13:23:37Z, seconds since 1970, or an age such as 42m".into())
            }
        }
    }
}

/// Parses a duration, where a bare number is in seconds and -1 is the longest one.
pub fn parse_timeout(text: &str) -> Result<Interval, String> {
    match text.parse::<i64>() {
        Ok(-1) => "1year".parse(),
        Ok(seconds) => format!("{seconds}s").parse(),
        Err(_) => text.parse(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_as_docker_does() {
        let parse = |text: &str| text.parse::<Timestamp>().map(|time| time.0);
        for text in ["1767360217.5", "2026-01-02T13:23:37.5Z", "2026-01-02T15:23:37.5+02:00"] {
            assert_eq!(parse(text), Ok(1_767_360_217_500_000_000), "{text}");
        }
        assert_eq!(parse("0"), Ok(0));
        assert_eq!(parse("2026-01-02T13:23").unwrap() - parse("2026-01-02").unwrap(), 48_180_000_000_000);
        let age_s = (Timestamp::now().0 - parse("1h30m").unwrap()) / 1_000_000_000;
        assert!((5300..=5400).contains(&age_s), "{age_s}");
        assert!(parse("").is_err() && parse("yesterday").is_err());
        assert_eq!(Timestamp(1_500_000_000).to_string(), "1970-01-01T00:00:01.500000000Z");
    }

    #[test]
    fn bare_timeout_is_in_seconds() {
        assert_eq!(["10", "10s", "0"].map(parse_timeout), [10_000, 10_000, 0].map(|ms| Ok(Interval::millis(ms))));
        assert!(parse_timeout("-1").is_ok() && parse_timeout("-2").is_err());
    }
}
