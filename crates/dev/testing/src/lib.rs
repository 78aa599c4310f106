//! Checks that the host has the prerequisites of a test. A test that needs more than Rust and a C compiler is marked
//! `#[ignore = "needs X"]` and starts with [`require!`]. If a prerequisite is missing, the test then fails instead of
//! passing without checking anything.
#![forbid(unsafe_code)]

use std::os::unix::fs::MetadataExt;

/// Fails the test unless the host has every prerequisite: `require!("etcd")`, `require!(root, "ip")`.
///
/// `root` comes first. Each string is a program on `PATH` or in `/usr/sbin`, or the absolute path of a file.
#[macro_export]
macro_rules! require {
    (root $(, $name:expr)*) => {{
        $crate::require_root();
        $($crate::require_file($name);)*
    }};
    ($($name:expr),+) => {{
        $($crate::require_file($name);)+
    }};
}

#[doc(hidden)]
#[track_caller]
pub fn require_root() {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    assert!(is_root, "cannot run this test: it needs root\nhint: run it with sudo");
}

#[doc(hidden)]
#[track_caller]
pub fn require_file(name: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    // `Path::join` ignores the directory if `name` is an absolute path.
    let is_installed = directories.any(|directory| directory.join(name).is_file());
    assert!(is_installed, "cannot run this test: {name} is not installed\nhint: run .ci/install-tools");
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "no-such-program is not installed")]
    fn missing_prerequisite_fails_the_test() {
        require!("sh", "/bin/sh", "no-such-program");
    }
}
