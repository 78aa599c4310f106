//! Gives this program a mount namespace of its own. Its mounts and network namespaces then disappear with its last
//! process, however it exits. The control groups that it creates are below its own.

use anyhow::{Context, Result, ensure};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Set in the process that has the namespace.
const UNSHARED_ENV: &str = "POLLUX_LAB_UNSHARED";
/// `ip netns exec` copies the mounts. Only a shared mount disappears from these copies when it is unmounted here.
const SCRIPT: &str =
    r#"mount --make-rshared / && mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && exec "$0" "$@""#;

/// Executes this program again in a new mount namespace, and returns only there. Fails without root.
pub fn unshare_mounts() -> Result<()> {
    if std::env::var_os(UNSHARED_ENV).is_some() {
        return Ok(());
    }
    ensure!(rustix::process::geteuid().is_root(), "cannot create namespaces: not running as root");
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "--cgroup", "sh", "-c", SCRIPT])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1));
    Err(command.env(UNSHARED_ENV, "1").exec()).context("cannot start `unshare`")
}
