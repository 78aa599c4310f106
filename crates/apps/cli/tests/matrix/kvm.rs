//! The support table's column for VMs on KVM. `pollux-lab kvm-check` runs such VMs; the tests here need no KVM.

use super::keys::{SEED, entry, parse};
use crate::common::{ErrorCode, POLLUX, json_error};
use serde_json::{Value, json};

/// The commands that `kvm-check` runs in a cluster, and those that it runs without one.
const CLUSTER_COMMANDS: &str = include_str!("../../../../dev/lab/src/kvm/commands.txt");
const PAIR_COMMANDS: [&str; 2] = ["console", "snapshot create"];
/// The keys that `kvm-check` depends on.
const CHECKED_KEYS: &str = "name memory labels.NAME ports net.cluster machine.kvm.kernel \
    machine.kvm.on-reset machine.kvm.on-panic machine.kvm.initrd machine.kvm.append \
    machine.kvm.snapshot machine.kvm.cpus machine.kvm.disk.path";
/// A key or a table, a JSON value that is refused, and the reason.
const REFUSED_KEYS: [(&str, &str, &str); 11] = [
    ("version", "2", "other than 1"),
    ("clock", r#""virtual""#, "`virtual`"),
    ("rng-seed", SEED, "needs replay"),
    ("stop-signal", r#""SIGINT""#, "a VM has a power button"),
    ("health.command", r#"["true"]"#, "native workloads only"),
    ("history", r#"{ "dir": "history" }"#, "needs replay"),
    ("machine.kvm.bios", r#""bios""#, "RISC-V only"),
    ("machine.kvm.orbit", "true", "needs replay"),
    ("machine.kvm.engine", r#""jit""#, "RISC-V only"),
    ("protection.strategy", r#""lockstep""#, "other than `remus`"),
    ("protection.epoch-length", "5000", "needs replay"),
];

pub fn command_cell(command: &str) -> &'static str {
    match CLUSTER_COMMANDS.lines().find(|line| line.starts_with(&format!("{command} "))) {
        Some(line) if line.contains("error[") => "refused",
        None if !PAIR_COMMANDS.contains(&command) => "not tested",
        _ => "yes",
    }
}

pub fn key_cell(key: &str) -> String {
    let key = key.replace("riscv", "kvm");
    match REFUSED_KEYS.iter().find(|(refused, ..)| key.starts_with(refused)) {
        Some((.., reason)) => format!("refused: {reason}"),
        None if key.starts_with("machine.native") => "-".into(),
        None if CHECKED_KEYS.split(' ').any(|checked| checked == key) => "yes".into(),
        None => "not tested".into(),
    }
}

/// Runs a command on a specification that `change` has changed, and returns its error.
fn error_of(args: &[&str], change: impl FnOnce(&mut Value)) -> Option<pollux_api::Error> {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = json!({ "machine": { "kvm": { "kernel": "absent" } } });
    change(&mut spec);
    std::fs::write(dir.path().join("vm.toml"), toml::to_string(&spec).unwrap()).unwrap();
    let mut command = std::process::Command::new(POLLUX);
    command.current_dir(&dir).env("POLLUX_RUN_DIR", dir.path()).arg("--json").args(args).arg("vm.toml");
    json_error(&command.output().expect("run pollux").stderr)
}

#[test]
fn unsupported_keys_are_refused() {
    assert!(error_of(&["run", "--dry-run"], |_| ()).is_none());
    for (key, value, _) in REFUSED_KEYS {
        let error = error_of(&["run", "--dry-run"], |spec| *entry(spec, key) = parse(value)).expect(key);
        assert!(
            error.code == ErrorCode::InvalidSpec && error.message.contains(key) && error.hint.is_some(),
            "{error:?}"
        );
    }
}

#[test]
fn errors_name_the_other_kinds() {
    let names_others = |error: pollux_api::Error| {
        error.code == ErrorCode::Unsupported && error.hint.is_some_and(|hint| hint.contains("RISC-V"))
    };
    assert!(error_of(&["run", "--record", "recording"], |_| ()).is_some_and(names_others));
    assert_eq!(error_of(&["run"], |_| ()).map(names_others), Some(pollux_replica::machine::check_kvm().is_err()));
}
