//! The main loop of the guest process. It creates or resumes a machine, and serves requests until the host process
//! exits.
//!
//! All machine state is in the memory file, once [`Core::save_fpstate`] has stored the CPU registers there. A copy of
//! the file is therefore a copy of the machine.

use crate::ipc::{GuestRequest, GuestResponse, IpcChannel, RunnerStop, dup_as_file};
use crate::native::code;
use crate::native::core::Core;
use crate::native::cpu::Cpu;
use crate::native::sys::enter;
use crate::native::sys::heap::{self, with_machine_heap};
use crate::native::sys::memory::{GuestMemory, MappedRootImage, is_guest_range_free};
use crate::native::sys::program::build_id;
use crate::native::sys::sandbox;
use crate::preemption::{FIRST_CHUNK, KILL_PROCESS};
use crate::snapshot::BUILD_MISMATCH;
use pollux_libos::AddressSpaceId;
use pollux_machine::StopReason;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A machine and the first response to the host process.
type StartResult = Result<(&'static mut Core, GuestResponse), String>;

pub(crate) fn serve(channel: &mut IpcChannel<File>) -> io::Result<()> {
    let result = match channel.receive()? {
        GuestRequest::Create { config, cpu, model, root_bytes } => create(&config, cpu, model, root_bytes),
        GuestRequest::Resume { build_id, root_bytes } => resume(build_id, root_bytes),
        _ => return Err(io::Error::other("received a request before the machine was created")),
    };
    let core = match result {
        Ok((core, response)) => {
            channel.send(&response)?;
            core
        }
        Err(reason) => return channel.send(&GuestResponse::Rejected { reason }),
    };
    serve_requests(channel, core)
}

fn serve_requests(channel: &mut IpcChannel<File>, core: &mut Core) -> io::Result<()> {
    // The dirty ranges of a preemption that have not been sent yet.
    let mut remaining = None;
    let mut chunk_flags = 0;
    loop {
        let response = match channel.receive()? {
            GuestRequest::Create { .. } | GuestRequest::Resume { .. } => {
                return Err(io::Error::other("received a request to create a second machine"));
            }
            GuestRequest::Run { inputs, until, release_snapshot, track_dirty } => {
                let stop = with_machine_heap(|| {
                    if release_snapshot {
                        core.discard_snapshot();
                    }
                    match track_dirty {
                        Some(true) => core.wants_dirty_tracking = true,
                        Some(false) => core.stop_dirty_tracking(),
                        None => {}
                    }
                    inputs.iter().for_each(|input| core.apply(input));
                    core.run(until)
                });
                run_response(core, stop)
            }
            GuestRequest::BeginSnapshot { inputs } => {
                with_machine_heap(|| {
                    inputs.iter().for_each(|input| core.apply(input));
                    core.discard_snapshot();
                    core.save_fpstate();
                    core.begin_snapshot();
                });
                GuestResponse::SnapshotStarted { build_id: build_id() }
            }
            // These allocations are not machine state, so they use the system allocator.
            GuestRequest::Preempt { force, kill, max_bytes } => {
                remaining = core.preemption_ranges(force, kill, max_bytes);
                chunk_flags = if kill { KILL_PROCESS } else { 0 };
                next_chunk(core, chunk_flags | FIRST_CHUNK, &mut remaining)
            }
            GuestRequest::NextChunk => next_chunk(core, chunk_flags, &mut remaining),
            GuestRequest::ResidentSize { space } => {
                GuestResponse::ResidentSize(core.resident_bytes(AddressSpaceId(space)))
            }
            GuestRequest::ChooseVictim { inputs } => {
                with_machine_heap(|| inputs.iter().for_each(|input| core.apply(input)));
                GuestResponse::Victim { victim: core.choose_victim(), system_bytes: system_bytes(core) }
            }
            GuestRequest::ApplyInputs { inputs } => {
                with_machine_heap(|| inputs.iter().for_each(|input| core.apply(input)));
                GuestResponse::Done
            }
            GuestRequest::Digest { inputs } => GuestResponse::Digest(with_machine_heap(|| {
                inputs.iter().for_each(|input| core.apply(input));
                core.digest()
            })),
            GuestRequest::Trace(enabled) => {
                core.os_mut().trace(enabled);
                GuestResponse::Done
            }
            GuestRequest::RecentOutput => GuestResponse::RecentOutput(core.os().recent_output().into()),
            GuestRequest::Unsupported => GuestResponse::Unsupported(core.os().report().features()),
        };
        channel.send(&response)?;
    }
}

fn next_chunk(core: &mut Core, flags: u8, remaining: &mut Option<Vec<Range<u64>>>) -> GuestResponse {
    let chunk = remaining.as_mut().and_then(|remaining| core.encode_preemption_chunk(flags, remaining));
    GuestResponse::PreemptionChunk(chunk.map(Into::into))
}

fn system_bytes(core: &Core) -> u64 {
    heap::high_water_mark().saturating_add(core.os().mapped_file_bytes())
}

fn run_response(core: &mut Core, stop: StopReason) -> GuestResponse {
    let reason = match stop {
        StopReason::Limit | StopReason::Output => RunnerStop::Limit,
        StopReason::Idle { wake } => RunnerStop::Idle(wake),
        StopReason::Halted => RunnerStop::Halted,
    };
    GuestResponse::Ran {
        reason,
        steps: core.steps(),
        is_mid_step: core.is_mid_step,
        dirty_pages: core.dirty_pages(),
        system_bytes: system_bytes(core),
        busy_thread: core.busy_thread(),
        memory_request: core.os().memory_request().map(|request| request.space.map(|space| space.0)),
        outputs: std::mem::take(&mut core.outputs),
        console_space: core.os_mut().console_input_space() as u64,
    }
}

fn with_context(context: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{context}: {error}")
}

/// Maps the heap and the root image at their fixed addresses.
fn map_memory(root_bytes: u64) -> Result<(GuestMemory, MappedRootImage), String> {
    if !is_guest_range_free().map_err(with_context("cannot read the process's memory map"))? {
        return Err(
            "the guest address range is already in use\nhint: start Pollux without `ulimit -s unlimited`".into()
        );
    }
    let file = dup_as_file(io::stdout()).map_err(with_context("cannot open the guest memory file"))?;
    let root = MappedRootImage::new(&file, root_bytes).map_err(with_context("cannot map the root image"))?;
    heap::map(&file).map_err(with_context("cannot map the library OS heap"))?;
    Ok((GuestMemory::new(file), root))
}

/// Installs the context at `addr` and sandboxes the process.
fn enter_sandbox(addr: usize, cpu: &Cpu) -> Result<(), String> {
    if !enter::install_context(addr) {
        return Err(
            "the host does not support FSGSBASE\nhint: use Linux 5.9 or later on a CPU from 2013 or later".into()
        );
    }
    code::initialize();
    sandbox::confine(cpu.has_cpuid_faulting()).map_err(with_context("cannot sandbox the guest process"))
}

/// Checks that the host supports the guest's CPU, and restricts the XSAVE components to match.
fn check_cpu(cpu: &Cpu, host: &Cpu) -> Result<(), String> {
    if cpu.is_supported_by(host) {
        enter::limit_components(cpu.components());
        return Ok(());
    }
    Err("the host CPU lacks features that the workload uses\n\
         hint: use CPUs from the same vendor on both hosts, and a --cpu model that both support \
         (x86-64-v3, x86-64-v2)"
        .into())
}

fn create(
    config: &crate::config::MachineConfig,
    saved_cpu: Option<Vec<u8>>,
    model: crate::CpuModel,
    root_bytes: u64,
) -> StartResult {
    let host = Cpu::of_host();
    let cpu = match saved_cpu {
        None => host.as_model(model),
        Some(bytes) => {
            Cpu::decode(&bytes).ok_or("unsupported CPU description in the snapshot\nhint: create the snapshot again")?
        }
    };
    check_cpu(&cpu, &host)?;
    let encoded_cpu = cpu.encode();
    let (ram, root) = map_memory(root_bytes)?;
    let context = enter::create_context();
    enter_sandbox(context, &cpu)?;
    let parts = enter::context_parts(context).ok_or("cannot allocate the guest context")?;
    let result: Result<&'static mut Core, String> = with_machine_heap(|| {
        // Clone these so that they live in the machine's heap.
        let (libos_config, _) = config.clone().into_parts(Arc::new(root));
        Ok(Box::leak(Box::new(Core::new(libos_config, cpu.clone(), ram, parts)?)))
    });
    let core = result?;
    heap::set_roots([context, std::ptr::from_mut(core).expose_provenance()]);
    Ok((core, GuestResponse::Created { cpu: encoded_cpu }))
}

fn resume(expected_build_id: u64, root_bytes: u64) -> StartResult {
    if build_id() != expected_build_id {
        return Err(BUILD_MISMATCH.into());
    }
    let (ram, _) = map_memory(root_bytes)?;
    let [context, core] = heap::roots();
    let core = heap::object_at::<Core>(core).ok_or("the snapshot is corrupt\nhint: create the snapshot again")?;
    check_cpu(core.cpu(), &Cpu::of_host())?;
    enter_sandbox(context, core.cpu())?;
    with_machine_heap(|| core.resume(ram)).map_err(with_context("cannot map guest memory"))?;
    let clock = core.clock();
    let response = GuestResponse::Resumed {
        steps: core.steps(),
        clock: (clock.base_icount, clock.base, clock.rate),
        is_mid_step: core.is_mid_step,
        console_space: core.os_mut().console_input_space() as u64,
    };
    Ok((core, response))
}
