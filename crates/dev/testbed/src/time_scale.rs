//! The one setting for slow machines: a factor for the failure timeout of all workloads.

use pollux_api::Interval;
use pollux_api::spec::Protection;

/// The environment variable that holds the [`time_scale`].
pub const TIME_SCALE_ENV: &str = "POLLUX_TEST_TIME_SCALE";

/// The factor from [`TIME_SCALE_ENV`], or 1.
///
/// # Panics
///
/// If the variable is not a positive integer.
#[must_use]
pub fn time_scale() -> u32 {
    let Some(text) = std::env::var_os(TIME_SCALE_ENV) else { return 1 };
    match text.to_string_lossy().parse() {
        Ok(scale @ 1..) => scale,
        _ => panic!("{TIME_SCALE_ENV} must be a positive integer, but is {text:?}"),
    }
}

/// The failure timeout that a workload must be given, or `None` if it keeps the default.
#[must_use]
pub fn scaled_failure_timeout() -> Option<Interval> {
    failure_timeout_at(time_scale())
}

fn failure_timeout_at(scale: u32) -> Option<Interval> {
    if scale == 1 {
        return None;
    }
    Some(Interval(Protection::default().failure_timeout.0 * scale))
}

/// The flags of `pollux run` that apply the [`time_scale`]. There are none at a scale of 1.
#[must_use]
pub fn timeout_flags() -> Vec<String> {
    match scaled_failure_timeout() {
        Some(timeout) => vec![format!("--failure-timeout={timeout}")],
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_scale_above_one_sets_a_timeout() {
        assert_eq!(failure_timeout_at(1), None);
        assert_eq!(failure_timeout_at(10), Some(Interval::millis(3000)));
    }
}
