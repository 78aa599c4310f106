//! The build of `pollux` that clusters run. CI passes in the release build, because users run that. The other tests always
//! run [`POLLUX`], which has overflow checks and the hooks that inject faults.

use super::POLLUX;
use std::sync::LazyLock;

/// The environment variable with the absolute path of the release build.
const RELEASE_VARIABLE: &str = "POLLUX_TEST_RELEASE";

/// Returns the path of the release build if the caller of the tests has given one, and otherwise [`POLLUX`].
pub fn release_binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| std::env::var(RELEASE_VARIABLE).unwrap_or_else(|_| POLLUX.into()));
    &PATH
}
