//! What the forked copy of a replica does with its RISC-V machine to run an Orbit task.
//!
//! `crate::orbit` decides when to fork, and `pollux_replay::orbit` runs the task.

use super::interface::AnyMachine;
use crate::engine;
use crate::orbit::Runner;
use crate::sandbox::{self, Who};
use crate::trial_disks::Images;
use anyhow::{Context, Result, anyhow};
use pollux_api::spec::Riscv;
use pollux_codec::orbit::Ending;
use pollux_machine::Freeze;
use pollux_replay::trial::Trial;
use pollux_riscv::{Boot, Computer, Config};
use pollux_types::{ConsoleId, SlotId};
use std::any::Any;

pub(super) fn runner(port: ConsoleId, riscv: Riscv) -> Runner<AnyMachine> {
    Box::new(move |machine, limits| match isolate(machine, &riscv) {
        Ok(mut trial) => {
            let outcome = pollux_replay::orbit::run(&mut trial, port, limits);
            // The process exits next, so the caller need not wait for the memory to be freed.
            std::mem::forget(trial);
            outcome
        }
        Err(_) => Ending::Refused.into(),
    })
}

/// Takes the machine out of the forked replica, and enters the sandbox.
fn isolate(machine: &mut AnyMachine, riscv: &Riscv) -> Result<Trial<Images>> {
    let computer: &mut Computer =
        (&mut **machine as &mut dyn Any).downcast_mut().context("not a RISC-V machine")?;
    let nothing = Boot::Firmware { image: &[0; 4], kernel: None, initrd: None, command_line: "" };
    let empty = Computer::new(&Config { ram_bytes: 4 << 20, ..Config::default() }, nothing);
    let mut machine = std::mem::replace(computer, empty.map_err(|error| anyhow!("{error}"))?);
    // The translated code has stayed with the parent. Freeing the engine would copy its pages, which took half the time
    // of a short task.
    std::mem::forget(machine.take_engine());
    machine.set_engine(engine::choose(riscv.engine)?);
    machine.thaw();
    let images = Images::open((0..=SlotId::MAX).zip(riscv.disks.iter().map(|disk| disk.path.clone())))?;
    sandbox::enter(Who::Thread, None)?;
    Ok(Trial::new(machine, images, pollux_io::clock::now().0))
}
