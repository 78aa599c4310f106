//! The interface between a replica's life cycle and each type of machine (RISC-V VM, native workload).
//!
//! A new type adds a variant to `pollux_api::spec::Machine`, implements [`MachineFactory`] for its config and
//! [`HostedMachine`] for its machine, and gets an arm in [`factory`].

pub mod check;
mod interface;
mod native;
mod orbit;
mod riscv;

pub use interface::{AnyBuilder, AnyMachine, HostedMachine, MachineFactory};
pub use native::serve_if_runner;

use anyhow::Result;
use pollux_api::Spec;
use pollux_api::spec::Machine;
use std::path::Path;

/// Returns the factory for the type of machine in `spec`.
#[must_use]
pub fn factory(spec: &Spec) -> &dyn MachineFactory {
    match &spec.machine {
        Machine::Native(native) => native,
        Machine::Riscv(riscv) => riscv,
    }
}

/// Copies the boot files and the replicated disks of `spec` into the empty `directory`, and creates missing volumes there.
///
/// Returns a specification that names the copies relative to `directory`. Shared disks keep their absolute paths.
pub fn export_files(spec: &Spec, directory: &Path) -> Result<Spec> {
    crate::snapshot::check_disks(spec)?;
    Ok(Spec { machine: factory(spec).export_files(directory)?, ..spec.clone() })
}
