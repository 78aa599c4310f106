//! The interface between the life cycle and a kind of machine.
//!
//! A new kind adds a variant to `pollux_api::spec::MachineTransfer`, implements [`Kind`] for its settings and [`Guest`] for its
//! machine, and gets an arm in [`kind`].

pub mod check;
mod interface;
mod native;
mod orbit;
mod riscv;

pub use interface::{AnyBuilder, AnyMachine, Guest, Kind};
pub use native::serve_if_runner;

use anyhow::Result;
use pollux_api::Spec;
use pollux_api::spec::Machine;
use std::path::Path;

/// Returns the implementation for the kind of machine in `spec`.
#[must_use]
pub fn kind(spec: &Spec) -> &dyn Kind {
    match &spec.machine {
        Machine::Native(native) => native,
        Machine::Riscv(riscv) => riscv,
    }
}

/// Copies the boot files and the replicated disks of `spec` into the empty `directory`, and creates missing volumes there.
///
/// Returns a specification that names the copies relative to `directory`. Shared disks keep their absolute paths.
pub fn bundle(spec: &Spec, directory: &Path) -> Result<Spec> {
    Ok(Spec { machine: kind(spec).bundle(directory)?, ..spec.clone() })
}
