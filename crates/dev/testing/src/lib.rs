//! Checks that the host has the prerequisites of a test. A test that needs more than Rust and a C compiler is marked
//! `#[ignore = "needs X"]` and starts with [`require!`]. If a prerequisite is missing, the test then fails instead of
//! passing without checking anything. The crate also reads golden files.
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

/// Returns the content of the calling crate's file `tests/golden/NAME`: `golden!("claim/v2/first", bytes)`.
///
/// If the file is missing and `POLLUX_WRITE_GOLDEN` is set, it is first created with `bytes`.
#[macro_export]
macro_rules! golden {
    ($name:expr, $bytes:expr) => {
        $crate::read_golden(env!("CARGO_MANIFEST_DIR"), &$name, &$bytes)
    };
}

/// Fails the test unless `bytes` equal the content of that file.
#[macro_export]
macro_rules! assert_golden {
    ($name:expr, $bytes:expr) => {{
        let name = &$name;
        let bytes = &$bytes;
        let is_same = $crate::golden!(*name, bytes[..]) == bytes[..];
        assert!(
            is_same,
            "the encoding differs from {name}\nhint: give the format a new version, with new golden files"
        );
    }};
}

#[doc(hidden)]
#[track_caller]
pub fn read_golden(crate_directory: &str, name: &str, bytes: &[u8]) -> Vec<u8> {
    let path = std::path::Path::new(crate_directory).join("tests/golden").join(name);
    if std::env::var_os("POLLUX_WRITE_GOLDEN").is_some() && !path.exists() {
        std::fs::create_dir_all(path.parent().expect("the path has a directory")).expect("create the directory");
        std::fs::write(&path, bytes).expect("write the golden file");
    }
    let hint = "POLLUX_WRITE_GOLDEN=1 creates it";
    std::fs::read(&path).unwrap_or_else(|error| panic!("cannot read {}: {error}\nhint: {hint}", path.display()))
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
    let hint = "run .ci/install-tools, and start a soak test with .ci/soak-tests";
    assert!(is_installed, "cannot run this test: {name} is not installed\nhint: {hint}");
}

/// Returns a command that runs this program, without arguments, in an emulated host with KVM. Returns `None` if this
/// host has KVM, or is the emulated one.
#[must_use]
pub fn rerun_with_kvm() -> Option<std::process::Command> {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let has_extensions = cpu.split_whitespace().any(|flag| flag == "vmx" || flag == "svm");
    if is_emulated() || (has_extensions && std::fs::File::options().write(true).open("/dev/kvm").is_ok()) {
        return None;
    }
    let mut command = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.ci/with-kvm"));
    command.arg(std::env::current_exe().expect("find this program"));
    Some(command)
}

/// Returns whether this program runs in the emulated host of `.ci/with-kvm`.
#[must_use]
pub fn is_emulated() -> bool {
    std::env::var_os("POLLUX_NESTED").is_some()
}

/// Runs `body`, the rest of the calling test, where `/dev/kvm` works.
///
/// On a host without KVM, `.ci/with-kvm` runs the whole test again in an emulated host, which sees this host's files.
/// Code before this call thus runs twice, and can prepare files quickly the first time. Call this on the test's thread.
#[track_caller]
pub fn with_kvm(body: impl FnOnce()) {
    let Some(mut command) = rerun_with_kvm() else { return body() };
    let thread = std::thread::current();
    command.args([thread.name().expect("a test's thread has its name"), "--exact", "--include-ignored", "--nocapture"]);
    let output = command.args(["--color", "never"]).output().expect("run .ci/with-kvm");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    println!("{text}");
    assert!(output.status.success() && text.contains("ok. 1 passed"), "the test has failed in the emulated host");
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "no-such-program is not installed")]
    fn missing_prerequisite_fails_the_test() {
        require!("sh", "/bin/sh", "no-such-program");
    }
}
