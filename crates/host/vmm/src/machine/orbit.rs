//! Runs an orbit task, a guest function that executes in a forked copy of the RISC-V VM.
//!
//! `crate::orbit` decides when to fork, and `pollux_replay::orbit` runs the task.

use super::interface::AnyMachine;
use crate::engine;
use crate::orbit::Runner;
use crate::readonly_disks::ReadOnlyDisks;
use crate::sandbox::{self, SandboxScope};
use anyhow::{Context, Result, anyhow};
use pollux_api::spec::Riscv;
use pollux_codec::orbit::TaskStatus;
use pollux_machine::CowSnapshot;
use pollux_replay::isolated::IsolatedVm;
use pollux_riscv::{Boot, Config, RiscvMachine};
use pollux_types::{ConsoleId, SlotId};
use std::any::Any;

pub(super) fn runner(port: ConsoleId, riscv: Riscv) -> Runner<AnyMachine> {
    Box::new(move |machine, limits| match isolate(machine, &riscv) {
        Ok(mut isolated_vm) => {
            let outcome = pollux_replay::orbit::run(&mut isolated_vm, port, limits);
            // The process exits next, so the caller need not wait for the memory to be freed.
            std::mem::forget(isolated_vm);
            outcome
        }
        Err(_) => TaskStatus::Refused.into(),
    })
}

/// Takes the machine out of the forked replica, and enters the sandbox.
fn isolate(machine: &mut AnyMachine, riscv: &Riscv) -> Result<IsolatedVm<ReadOnlyDisks>> {
    let riscv_machine: &mut RiscvMachine =
        (&mut **machine as &mut dyn Any).downcast_mut().context("not a RISC-V machine")?;
    let dummy_boot = Boot::Firmware { image: &[0; 4], kernel: None, initrd: None, command_line: "" };
    let placeholder = RiscvMachine::new(&Config { ram_bytes: 4 << 20, ..Config::default() }, dummy_boot);
    let mut machine = std::mem::replace(riscv_machine, placeholder.map_err(|error| anyhow!("{error}"))?);
    // The child does not inherit the translated code. Dropping the engine would trigger copy-on-write of its
    // pages, which costs half the run time of a short task.
    std::mem::forget(machine.take_engine());
    machine.set_engine(engine::create(riscv.engine)?);
    machine.discard_snapshot();
    let images = ReadOnlyDisks::open((0..=SlotId::MAX).zip(riscv.disks.iter().map(|disk| disk.path.clone())))?;
    sandbox::enter(SandboxScope::Thread, None)?;
    Ok(IsolatedVm::new(machine, images, pollux_io::clock::now().0))
}
