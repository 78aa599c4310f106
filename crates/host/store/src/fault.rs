//! Fault injection for tests and `pollux-lab chaos`: makes the store unreachable for one process, as a failed
//! mount or network on one host would.
//!
//! It requires the cargo feature `fault-injection`, and [`ENV_VAR`] in the environment.

use rustix::io::Errno;
use std::io;
use std::path::Path;

/// The environment variable with the path of a control file. The store is unreachable while that file exists.
pub const ENV_VAR: &str = "POLLUX_ARBITER_FAULT";

/// Fails while the fault is active. Every back end calls this before a request.
pub(crate) fn inject() -> io::Result<()> {
    std::env::var_os(ENV_VAR).map_or(Ok(()), |path| fail_if_exists(path.as_ref()))
}

fn fail_if_exists(path: &Path) -> io::Result<()> {
    if path.exists() { Err(Errno::TIMEDOUT.into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_unreachable_while_file_exists() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let file = directory.path().join("away");
        assert!(fail_if_exists(&file).is_ok() && inject().is_ok());
        std::fs::write(&file, "").expect("write the test file");
        assert_eq!(fail_if_exists(&file).expect_err("the fault must be injected").kind(), io::ErrorKind::TimedOut);
    }
}
