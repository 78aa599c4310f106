//! The systemd units in `packaging`, checked by systemd itself.

use crate::common::POLLUX;
use std::process::Command;

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_accepts_the_units() {
    pollux_testing::require!("systemd-analyze");
    verify("pollux.service", include_str!("../../../../packaging/pollux.service"));
    verify("pollux-witness.service", include_str!("../../../../packaging/pollux-witness.service"));
}

fn verify(name: &str, text: &str) {
    assert!(text.contains("\nExecStart=/usr/bin/pollux serve "));
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let unit = dir.path().join(name);
    // systemd checks that the program exists.
    std::fs::write(&unit, text.replace("/usr/bin/pollux", POLLUX)).unwrap();
    let output = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&unit).output();
    let output = output.expect("run the command");
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The unit also works with a systemd that is too old for this key.
    let is_complaint = |line: &str| line.contains(name) && !line.contains("'DelegateSubgroup'");
    assert!(output.status.success() && !stderr.lines().any(is_complaint), "{stderr}");
}
