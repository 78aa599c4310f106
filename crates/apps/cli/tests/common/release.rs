//! The release build of `pollux`. Clusters run it, because users do, and because a daemon that is not optimised needs
//! several times the CPU time. The other tests run [`POLLUX`], which has overflow checks and the hooks that inject faults.

use super::POLLUX;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// With this environment variable, clusters run [`POLLUX`] too, which saves a build after each edit.
const DEBUG_VARIABLE: &str = "POLLUX_TEST_DEBUG";

/// Returns the path of the binary. The first call runs `cargo build --release`, which can take minutes.
pub fn release_binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        // With `cargo test --release`, a build would replace the binary of the other tests.
        let is_optimised = !cfg!(debug_assertions);
        if is_optimised || std::env::var_os(DEBUG_VARIABLE).is_some() { POLLUX.to_owned() } else { build() }
    });
    &PATH
}

fn build() -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--release", "--package=pollux", "--message-format=json-render-diagnostics"]);
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../..")).stderr(Stdio::inherit());
    // Cargo describes this package to its tests. The build script of `ring` would take that for a change.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.output().expect("run cargo");
    assert!(output.status.success(), "cannot build the release binary: cargo has ended with {}", output.status);
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let message: serde_json::Value = serde_json::from_str(line).expect("cargo prints JSON");
        if let Some(path) = message["executable"].as_str() {
            return path.to_owned();
        }
    }
    panic!("cargo has named no executable");
}
