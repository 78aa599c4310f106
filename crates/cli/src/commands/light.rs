//! `pollux light`: a RISC-V Linux program without a kernel under it (`pollux-light`).

use super::check::CheckArgs;
use super::program::{self, NativeArgs};
use super::record::{self, RecordArgs};
use super::run::{self, RunArgs};
use crate::config::{Vm, VmArgs};
use crate::guest::Guest;
use crate::journal::JournalArgs;
use anyhow::Result;
use clap::Args;
use pollux_libos::Arch;
use pollux_light::LightMachine;
use pollux_machine::OwnMemory;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct LightArgs {
    /// Write a recording, for `pollux replay`
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    #[command(flatten)]
    pub vm: VmArgs,
    /// The program, and its arguments
    #[arg(value_name = "PROGRAM", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<std::ffi::OsString>,
}

pub fn run(mut args: LightArgs) -> Result<u8> {
    let mut vm = std::mem::take(&mut args.vm);
    vm.name.get_or_insert_with(|| "light".into());
    let log = args.log.take();
    let start = move |vm: &Vm| {
        let setup = program::setup(&args.command, vm, Arch::Riscv64)?;
        let machine = LightMachine::new(setup, vm.machine.ram_bytes, Box::new(OwnMemory))?;
        Ok(Guest::Light(Box::new(machine)))
    };
    let (file, ignore_mark, native) = (None, Vec::new(), NativeArgs::default());
    match log {
        Some(log) => {
            record::record_guest(RecordArgs { log, file, vm, ignore_mark, digest_steps: None, native }, start)
        }
        None => {
            let args = RunArgs {
                file,
                vm,
                snapshot: None,
                trust_disks: false,
                stay: None,
                detach: false,
                ignore_mark,
                journal: JournalArgs::default(),
                native,
                check: CheckArgs::default(),
            };
            run::run_guest(args, start)
        }
    }
}
