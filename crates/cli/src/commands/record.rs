//! `pollux record`: a VM alone, with everything that enters it written down.

use super::program::NativeArgs;
use super::publish::Published;
use super::{build, publish, run};
use crate::config::{OnTerm, Vm, VmArgs};
use crate::desk;
use crate::guest::Guest;
use crate::{exit, marks, trusted};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_host::clock;
use pollux_host::mark::MarkName;
use pollux_host::ports::HostPorts;
use pollux_host::recorder::Recorder;
use pollux_machine::Pieces;
use pollux_protocol::Primary;
use pollux_types::{Generation, Lsn};
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct RecordArgs {
    /// The recording to write
    #[arg(long, value_name = "FILE")]
    pub log: PathBuf,
    /// The VM's description (TOML); every key is also a flag, and flags win
    #[arg(value_name = "VM.toml")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub vm: VmArgs,
    /// Use a disk image whose mark is against it: VM@GENERATION, as the refusal names it; may be repeated
    #[arg(long, value_name = "MARK")]
    pub ignore_mark: Vec<MarkName>,
    /// Write a state digest every so many steps as well, for a replay to compare: slow, and finds where the two part
    #[arg(long, value_name = "STEPS", value_parser = clap::value_parser!(u64).range(1..))]
    pub digest_steps: Option<u64>,
    #[command(flatten)]
    pub native: NativeArgs,
}

pub fn run(args: RecordArgs) -> Result<u8> {
    let native = args.native.clone();
    record_guest(args, |vm| match native.is_meant(&vm.args)? {
        true => run::start_native(&native, vm),
        false => build::build_machine(vm).map(|machine| Guest::Computer(Box::new(machine))),
    })
}

/// Records a machine of whichever kind, which `start` builds.
pub fn record_guest(args: RecordArgs, start: impl FnOnce(&Vm) -> Result<Guest>) -> Result<u8> {
    let default_name = args
        .file
        .as_deref()
        .and_then(Path::file_stem)
        .and_then(|s| s.to_str())
        .unwrap_or("recorded")
        .to_owned();
    let mut flags = VmArgs { native: args.native.native, ..args.vm }.merged_with(args.file.as_deref())?;
    build::prepare_volumes(&flags)?;
    let published = publish::plan(&mut flags, &default_name)?;
    let mut vm = flags.resolve(&default_name, build::disk_bytes)?;
    ensure!(
        vm.args.arbiter.is_none() && vm.args.backups()?.is_empty(),
        "a VM that is recorded runs alone, and no arbiter would know of it: leave --arbiter and --backup out, and record a copy of its disk"
    );
    vm.settings.digest_every_steps = args.digest_steps.unwrap_or(0);
    trusted::settle_vm(&mut vm)?;
    let (images, _) = build::open_disks(&vm.disks, false)?;
    marks::begin_alone(&vm.disks, &args.ignore_mark)?;
    let mut machine = start(&vm)?;
    machine.set_engine(vm.args.engine)?;
    // Outlives the network card that is plugged into it.
    let _switch;
    let mut ports = HostPorts::default();
    build::with_status(&ports, |status| status.vm.clone_from(&vm.name));
    let control = build::serve_control(&ports, &vm.name)?;
    build::stop_on_signals(&ports, OnTerm::Stop)?;
    _switch = published.map(Published::serve).transpose()?;
    if machine.has_desk() {
        desk::end_console(&ports, &vm.console);
    }
    build::plug_in(&vm, &mut ports, images)?;
    // Last: what is refused has written over nothing.
    let written = build::inputs(&vm).refuse(&args.log).map_err(anyhow::Error::from);
    let recorder = written
        .and_then(|()| {
            let mut snapshot = Pieces::of(&mut machine);
            Ok(Recorder::create(&args.log, snapshot.bytes(), &mut snapshot)?)
        })
        .with_context(|| format!("cannot write the recording {}", args.log.display()));
    let recorder = recorder.inspect_err(|_| drop(std::fs::remove_file(&control)))?;
    ports.set_recorder(recorder);
    let protocol = Primary::new_solo(vm.settings.protocol.clone(), Generation(0), clock::now(), Lsn(1));
    let (outcome, _) = run::run_live(machine, protocol, &vm, &mut ports);
    let _ = std::fs::remove_file(control);
    ports.finish_recording().with_context(|| format!("the recording {} is not whole", args.log.display()))?;
    Ok(exit::report(&outcome))
}
