//! Repeats requests that have failed for a reason that may pass.
//!
//! Source: RFC 9110, section 10.2.3 (`Retry-After`); RFC 6585, section 4.

use crate::RegistryError;
use std::time::{Duration, Instant, SystemTime};

const MAX_ATTEMPTS: u32 = 5;
/// The pause after the first failure. It doubles after each further one.
const FIRST_DELAY: Duration = Duration::from_millis(250);
/// A registry that asks for a longer pause, as Docker Hub does at its rate limit, is not asked again.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Parses the value of `Retry-After`: seconds, or a date.
pub(crate) fn parse_retry_after(value: &str) -> Option<Duration> {
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    Some(httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).unwrap_or_default())
}

/// How often a session repeats a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryPolicy {
    max_attempts: u32,
    /// How long the failed attempts may take together, without the pauses.
    max_time: Duration,
}

impl RetryPolicy {
    /// A registry that is silent for the `timeout` is tried twice. A mirror is tried once, because the registry follows.
    pub(crate) fn new(timeout: Duration, is_mirror: bool) -> Self {
        Self { max_attempts: if is_mirror { 1 } else { MAX_ATTEMPTS }, max_time: 2 * timeout }
    }
}

/// Runs `request` until it succeeds or fails for good.
pub(crate) fn retry<T>(
    policy: RetryPolicy,
    mut request: impl FnMut() -> Result<T, RegistryError>,
) -> Result<T, RegistryError> {
    let mut spent = Duration::ZERO;
    for attempt in 1..policy.max_attempts {
        let started = Instant::now();
        let error = match request() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        spent += started.elapsed();
        let backoff = FIRST_DELAY * 2u32.pow(attempt - 1);
        let delay = match &error {
            RegistryError::Connection { .. } => backoff,
            RegistryError::Unavailable { retry_after, .. } => retry_after.unwrap_or_default().max(backoff),
            _ => return Err(error),
        };
        if delay > MAX_DELAY || spent >= policy.max_time {
            return Err(error);
        }
        tracing::warn!("{error}; trying again in {delay:.1?}");
        std::thread::sleep(delay);
    }
    request()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let values = ["7", "Sun, 06 Nov 1994 08:49:37 GMT", "soon", ""];
        assert_eq!(values.map(parse_retry_after), [Some(Duration::from_secs(7)), Some(Duration::ZERO), None, None]);
    }
}
