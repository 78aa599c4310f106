//! Runs an orbit task, a guest function that executes in a forked copy of the machine.
//!
//! `crate::orbit` decides when to fork, and `pollux_replay::orbit` runs the task.

use super::interface::AnyMachine;
use crate::layer::LayerFile;
use crate::machine::engine;
use crate::machine::readonly_disks::ReadOnlyDisks;
use crate::orbit::{Job, Runner, Turn, lower_priority};
use anyhow::{Context, Result};
use pollux_api::spec::{Disk, VmSpec};
use pollux_libos::ORBIT_CONSOLE;
use pollux_machine::{CowSnapshot, TrackChanges};
use pollux_native::NativeMachine;
use pollux_replay::isolated::IsolatedVm;
use pollux_replay::orbit;
use pollux_riscv::{Boot, Config, RiscvMachine};
use pollux_sandbox::Sandbox;
use pollux_types::{ConsoleId, SlotId};
use std::any::Any;
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;

pub(super) fn riscv_runner(port: ConsoleId, riscv: VmSpec) -> Runner<AnyMachine> {
    Box::new(move |machine| {
        let riscv = riscv.clone();
        let run = move |turn: Turn<'_>| {
            let limits = turn.wait()?;
            lower_priority();
            // The process exits next, so the caller need not wait for the memory to be freed.
            let mut copy = ManuallyDrop::new(isolate(machine, &riscv)?);
            Ok(orbit::run(&mut copy, port, limits, |machine| machine.ram().changed_pages()))
        };
        Ok(Job { kept_fds: Vec::new(), run: Box::new(run) })
    })
}

/// The task runs in a sandboxed worker, which is killed with the forked child.
pub(super) fn native_runner(disks: Vec<Disk>, layer: Option<LayerFile>) -> Runner<AnyMachine> {
    Box::new(move |machine| {
        let native = (&mut **machine as &mut dyn Any).downcast_mut::<NativeMachine>();
        let source = native.ok_or(std::io::ErrorKind::Unsupported)?.pause_for_fork()?;
        let mut kept_fds = source.fds();
        kept_fds.extend(layer.iter().map(|layer| layer.file.as_raw_fd()));
        let disks = disks.clone();
        let layer = layer.clone();
        let run = move |turn: Turn<'_>| {
            // The replica's guest waits while the task may need its memory, so the task keeps its priority for so long.
            let mut copy = source.copy(lower_priority)?;
            if turn.is_queued {
                copy.copy_guest_memory()?;
            }
            let limits = turn.wait()?;
            let mut copy = ManuallyDrop::new(open_disks(&disks)?.with_layer(layer).isolate(copy.start()?));
            // The guest library forks, so each page that the task writes is a new one.
            let before = copy.machine().own_bytes();
            let written_pages = |machine: &NativeMachine| (machine.own_bytes().saturating_sub(before) / 4096) as usize;
            let outcome = orbit::run(&mut copy, ORBIT_CONSOLE, limits, written_pages);
            copy.machine().release_original();
            Ok(outcome)
        };
        Ok(Job { kept_fds, run: Box::new(run) })
    })
}

fn open_disks(disks: &[Disk]) -> Result<ReadOnlyDisks> {
    ReadOnlyDisks::open((0..=SlotId::MAX).zip(disks.iter().map(|disk| disk.path.clone())))
}

/// Takes the machine out of the forked replica, and enters the sandbox.
fn isolate(machine: &mut AnyMachine, riscv: &VmSpec) -> Result<IsolatedVm<ReadOnlyDisks>> {
    let riscv_machine: &mut RiscvMachine =
        (&mut **machine as &mut dyn Any).downcast_mut().context("not a RISC-V machine")?;
    let dummy_boot = Boot::Firmware { image: &[0; 4], kernel: None, initrd: None, command_line: "" };
    let placeholder = RiscvMachine::new(&Config { ram_bytes: 4 << 20, ..Config::default() }, dummy_boot);
    let mut machine = std::mem::replace(riscv_machine, placeholder?);
    // The child does not inherit the translated code. Dropping the engine would trigger copy-on-write of its
    // pages, which costs half the run time of a short task.
    std::mem::forget(machine.take_engine());
    machine.set_engine(engine::create(riscv.engine)?);
    machine.discard_snapshot();
    machine.start_tracking();
    let images = open_disks(&riscv.disks)?;
    Sandbox::new(pollux_sandbox::Job::Observer).enter()?;
    Ok(IsolatedVm::new(machine, images, pollux_io::clock::now().0))
}
