//! Restores a VM from a snapshot file whose kind of machine is not known in advance.

use super::interface::AnyMachine;
use super::interface::require_replay;
use super::kvm;
use super::snapshot_file::{load_machine, load_with};
use anyhow::Result;
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ErrorCode};
use pollux_machine::HeapMemory;
use pollux_native::PROBE_BYTES;
use pollux_riscv::RiscvMachine;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Returns the kind of machine in a snapshot file. An unreadable file counts as RISC-V, whose loader reports the error.
fn snapshot_kind(path: &Path) -> MachineKind {
    let mut prefix = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(PROBE_BYTES as u64).read_to_end(&mut prefix));
    match &prefix {
        prefix if pollux_native::is_native(prefix) => MachineKind::Native,
        prefix if kvm::is_snapshot(prefix) => MachineKind::Kvm,
        _ => MachineKind::Riscv,
    }
}

/// Restores a VM of either architecture from a snapshot file, for inspection. This needs no KVM.
///
/// Fails if the file cannot be read, is damaged or holds a native workload, and with `Unsupported` for an x86-64 VM on
/// another architecture.
pub fn load_vm(path: &Path) -> Result<AnyMachine> {
    match snapshot_kind(path) {
        MachineKind::Kvm => load_with(kvm::builder(Box::new(HeapMemory))?, path),
        _ => Ok(Box::new(load_snapshot(path)?)),
    }
}

/// Restores a RISC-V machine from a snapshot file.
///
/// Fails with `Unsupported` for a VM on KVM, with `Failed` for a native workload or an invalid snapshot, or if the
/// file cannot be read.
pub fn load_snapshot(path: &Path) -> Result<RiscvMachine> {
    let kind = snapshot_kind(path);
    require_replay(kind, &format!("use {}", path.display()))?;
    if kind == MachineKind::Native {
        let message = format!("cannot use {} as a VM: it holds a native workload", path.display());
        let hint = "continue it with `pollux run` and the spec.toml beside it";
        return Err(Error::new(ErrorCode::Failed, message).hint(hint).into());
    }
    load_machine(path)
}
