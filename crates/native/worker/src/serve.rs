//! The main loop of a worker. The first worker creates or resumes the machine. Then each worker serves requests while
//! it holds the token, until the host process exits.
//!
//! All machine state is in the memory file, once the CPU's vector registers have been saved there. A copy of the file
//! is therefore a copy of the machine.

mod parallel;
mod pipeline;

use crate::core::{BackgroundThread, Core, RunEnd, StateEncoding};
use crate::host_clock::HostClock;
use crate::host_cpu::host_cpu;
use crate::sys::heap::{self, with_machine_heap};
use crate::sys::memory::{self, MappedRootImage};
use crate::sys::{enter, launcher, sandbox, vectors};
use crate::{code, peers, platform, tracking};
use pollux_libos::AddressSpaceId;
use pollux_runner_interface::cpu::Cpu;
use pollux_runner_interface::ipc::{GuestRequest, GuestResponse};
use pollux_runner_interface::mailbox::{self, Mailbox, StopCause, Word, WorkerState};
use pollux_runner_interface::memory_file::CowBounds;
use pollux_types::Input;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

const CORRUPT: &str = "the snapshot is corrupt; create the snapshot again";

struct Worker {
    index: usize,
    mailbox: Mailbox,
    /// The snapshot for which this process has write-protected the heap, or 0.
    snapshot: u32,
    /// The source of time with several CPUs.
    host_clock: HostClock,
    encoding: StateEncoding,
}

/// How a worker gives the token up, and which worker gets it next.
#[expect(clippy::large_enum_variant, reason = "it is returned once, and a box would cost each run an allocation")]
enum Release {
    /// The host process passes it on with its next request.
    Respond(GuestResponse, usize),
    /// The run continues there. This worker continues the detached thread, if there is one.
    Pass(usize, Option<Box<BackgroundThread>>),
}

/// Runs this process as a worker. The process's arguments are the worker's index and the size of the root image.
pub fn run_worker(encoding: StateEncoding) -> ! {
    // The linker drops a section to which nothing refers.
    std::hint::black_box(&launcher::VERSION);
    match std::env::args().skip(1).map(|arg| arg.parse()).collect::<Vec<_>>()[..] {
        [Ok(index), Ok(root_bytes)] => {
            if let Err(error) = serve(index, root_bytes, encoding) {
                eprintln!("runner: {error}");
            }
        }
        _ => eprintln!("cannot start the runner: only pollux can load it"),
    }
    std::process::exit(1)
}

/// Runs the worker `index`. Returns only after an error.
fn serve(index: usize, root_bytes: usize, encoding: StateEncoding) -> io::Result<()> {
    let file = memory::file();
    let mut worker =
        Worker { index, mailbox: Mailbox::open(file)?, snapshot: 0, host_clock: HostClock::default(), encoding };
    let root = MappedRootImage::new(root_bytes);
    let mapped = map_memory(file);
    if index == 0 {
        // This and the host's CPU description take milliseconds, which must not follow the first request of an upgrade.
        code::initialize();
        let host = host_cpu();
        worker.mailbox.wait_for_token(index);
        if mapped.is_ok() {
            worker.set_snapshot(worker.mailbox.get(Word::Snapshot));
        }
        let request = worker.receive()?;
        let response = mapped.and_then(|()| worker.start(request, root, &host));
        worker.mailbox.set(Word::Workers, 1);
        match response {
            Ok(response) => worker.respond(response, index)?,
            Err(reason) => return worker.respond(GuestResponse::Rejected { reason }, index),
        }
    } else {
        vectors::limit_components(worker.mailbox.get(Word::Components).into());
        mapped.and_then(|()| enter_sandbox()).map_err(io::Error::other)?;
        worker.mailbox.set(Word::Workers, index as u32 + 1);
    }
    if worker.mailbox.get(Word::Cpus) > 1 {
        return worker.serve_in_parallel(root);
    }
    loop {
        worker.mailbox.wait_for_token(index);
        let core = worker.open_machine()?;
        let release = worker.use_token(core)?;
        root.release_copied_pages();
        match release {
            Release::Respond(response, next) => worker.respond(response, next)?,
            Release::Pass(next, background) => worker.pass_token(next, background)?,
        }
    }
}

impl Worker {
    fn receive(&mut self) -> io::Result<GuestRequest> {
        let _ = self.mailbox.word(Word::Stop).compare_exchange(StopCause::Timeout as u32, 0, SeqCst, SeqCst);
        self.mailbox.read(None)
    }

    fn respond(&mut self, response: GuestResponse, next: usize) -> io::Result<()> {
        self.store_response(response)?;
        self.mailbox.state(self.index).store(WorkerState::Waiting as u32, SeqCst);
        self.announce_response(next);
        Ok(())
    }

    /// Consumes the response, because parts of it are in the heap, which only the holder of the token may change.
    fn store_response(&mut self, response: GuestResponse) -> io::Result<()> {
        self.mailbox.write(None, &response)
    }

    fn announce_response(&self, next: usize) {
        self.mailbox.set(Word::Holder, next as u32);
        self.mailbox.set(Word::Responses, self.mailbox.get(Word::Requests));
        self.wake_host();
    }

    fn wake_host(&self) {
        peers::wake_host(&self.mailbox);
    }

    /// Gives the token to the worker `next`, and then runs `background` until it stops.
    fn pass_token(&mut self, next: usize, background: Option<Box<BackgroundThread>>) -> io::Result<()> {
        let state = if background.is_some() { WorkerState::Computing } else { WorkerState::Waiting };
        enter::clear_exit_request();
        self.mailbox.state(self.index).store(state as u32, SeqCst);
        self.mailbox.set(Word::Holder, next as u32);
        self.mailbox.give_token(next);
        if let Some(thread) = background {
            self.mailbox.write(Some(self.index), &thread.run())?;
            self.mailbox.state(self.index).store(WorkerState::Arrived as u32, SeqCst);
            self.wake_host();
        }
        Ok(())
    }

    /// Returns the machine, after catching up with what has changed since this process last had the token.
    fn open_machine(&mut self) -> io::Result<&'static mut Core> {
        self.set_snapshot(self.mailbox.get(Word::Snapshot));
        let has_new_bounds = tracking::refresh();
        let core: &mut Core = heap::root().ok_or(io::ErrorKind::InvalidData)?;
        let count = self.mailbox.get(Word::Workers) as usize;
        with_machine_heap(|| core.set_workers(self.index, count.min(mailbox::MAX_WORKERS)));
        if has_new_bounds {
            with_machine_heap(|| core.refresh_tracking());
        }
        Ok(core)
    }

    fn set_snapshot(&mut self, snapshot: u32) {
        if std::mem::replace(&mut self.snapshot, snapshot) != snapshot {
            heap::set_copy_on_write(snapshot != 0);
            self.mailbox.set(Word::Snapshot, snapshot);
        }
    }

    /// Continues the run in progress, or else serves the next request.
    fn use_token(&mut self, core: &mut Core) -> io::Result<Release> {
        if !core.is_running() {
            let request = self.receive()?;
            self.collect_arrivals(core)?;
            if let Some(release) = self.handle(core, request)? {
                return Ok(release);
            }
        }
        loop {
            match with_machine_heap(|| core.run(|| self.mailbox.get(Word::Stop) != 0)) {
                RunEnd::PassToken(next) => return Ok(Release::Pass(next, None)),
                RunEnd::Detach => {
                    if let Some((next, thread)) = with_machine_heap(|| core.take_background_thread()) {
                        return Ok(Release::Pass(next, Some(Box::new(thread))));
                    }
                }
                RunEnd::Stop(reason) => {
                    let next = with_machine_heap(|| core.next_worker());
                    let next_run = core.next_run();
                    let report = core.report(reason);
                    if let Some(options) = next_run
                        && self.queue_report(&report)
                    {
                        drop(report);
                        self.start_next_run(core, options, reason)?;
                    } else {
                        return Ok(Release::Respond(GuestResponse::Ran(report), next));
                    }
                }
            }
        }
    }

    fn collect_arrivals(&mut self, core: &mut Core) -> io::Result<()> {
        for worker in core.background_workers() {
            if self.mailbox.is_in_state(worker, WorkerState::Arrived) {
                let arrival = self.mailbox.read(Some(worker))?;
                with_machine_heap(|| core.store_arrival(worker, &arrival));
            }
        }
        Ok(())
    }

    /// Passes the token to `worker`, which finds the same request, removes its mappings and returns the token to `holder`.
    fn release_mappings(&self, core: &mut Core, worker: usize, holder: usize) -> Release {
        if !core.is_worker_available(worker) {
            return Release::Respond(GuestResponse::Done, holder);
        }
        let platform = with_machine_heap(|| core.saved_platform());
        if worker != self.index {
            return Release::Pass(worker, None);
        }
        with_machine_heap(|| platform.release_mappings());
        Release::Respond(GuestResponse::Done, holder)
    }

    /// Applies the inputs of [`GuestRequest::Run`].
    fn apply_with_attachments(&self, core: &mut Core, inputs: &[Input], attached: &[u32]) {
        let mut lengths = attached.iter();
        let mut range = 0..0;
        for input in inputs {
            if let Input::DiskDone { slot, request, status, .. } = *input {
                range = range.end..range.end + lengths.next().map_or(0, |&len| len as usize);
                self.mailbox
                    .with_attached(range.clone(), |data| core.complete_disk_request(slot, request, status, data));
            } else {
                core.apply(input);
            }
        }
    }

    /// Returns `None` after starting a run. What is not machine state uses the system allocator.
    fn handle(&mut self, core: &mut Core, request: GuestRequest) -> io::Result<Option<Release>> {
        let apply = |core: &mut Core, inputs: &[Input]| {
            with_machine_heap(|| {
                for it in inputs.iter() {
                    core.apply(it);
                }
            })
        };
        let response = match request {
            GuestRequest::Create { .. }
            | GuestRequest::Resume
            | GuestRequest::ResumeCopy
            | GuestRequest::ImportState { .. }
            | GuestRequest::Continue => {
                return Err(io::Error::other("received a request to create a second machine"));
            }
            GuestRequest::Run { inputs, attached, scheduled, options } => {
                if options.release_snapshot {
                    self.set_snapshot(0);
                }
                with_machine_heap(|| core.start_run(options));
                if core.cpu_count() > 1 {
                    core.update_time(&mut self.host_clock);
                }
                with_machine_heap(|| self.apply_with_attachments(core, &inputs, &attached));
                with_machine_heap(|| core.schedule_inputs(&scheduled));
                with_machine_heap(|| core.reschedule());
                return Ok(None);
            }
            GuestRequest::BeginSnapshot { inputs } => {
                apply(core, &inputs);
                let private = with_machine_heap(|| core.saved_platform().begin_snapshot());
                GuestResponse::Bounds(CowBounds { private, heap_bytes: heap::high_water_mark() })
            }
            GuestRequest::EndAllocations => {
                let private = with_machine_heap(|| core.saved_platform().end_allocations());
                GuestResponse::Bounds(CowBounds { private, heap_bytes: heap::high_water_mark() })
            }
            GuestRequest::FindCounterSite => GuestResponse::CounterSite(with_machine_heap(|| core.find_counter_site())),
            GuestRequest::DirtyRanges { shared_only, max_bytes } => {
                GuestResponse::DirtyRanges(core.dirty_ranges(shared_only, max_bytes))
            }
            GuestRequest::HashPages { inputs, seed, ranges } => {
                apply(core, &inputs);
                GuestResponse::PageHashes(core.hash_pages(seed, &ranges).into())
            }
            GuestRequest::ReadPages { ranges } => GuestResponse::Pages(core.read_pages(&ranges)),
            GuestRequest::ThreadState => GuestResponse::ThreadState(with_machine_heap(|| core.thread_state())),
            GuestRequest::ResidentSize { space } => {
                GuestResponse::ResidentSize(core.resident_bytes(AddressSpaceId(space)))
            }
            GuestRequest::ChooseVictim { inputs } => {
                apply(core, &inputs);
                heap::trim(0);
                GuestResponse::Victim { victim: core.choose_victim(), cache_bytes: core.cache_bytes() }
            }
            GuestRequest::ReleaseMappings { worker, holder } => {
                return Ok(Some(self.release_mappings(core, worker.into(), holder.into())));
            }
            GuestRequest::EvictCleanPages { .. } | GuestRequest::RemoveWorkers { .. }
                if core.has_background_thread() =>
            {
                return Err(io::Error::other("received a request that a detached thread does not allow"));
            }
            GuestRequest::EvictCleanPages { bytes } => {
                let platform = with_machine_heap(|| core.saved_platform());
                with_machine_heap(|| platform.evict_clean_pages(bytes));
                GuestResponse::Evicted { evictable_bytes: platform.evictable_bytes(), cache_bytes: core.cache_bytes() }
            }
            GuestRequest::RemoveWorkers { count } => {
                with_machine_heap(|| core.saved_platform().remove_workers(count.into()));
                return Ok(Some(Release::Respond(GuestResponse::Done, 0)));
            }
            GuestRequest::ApplyInputs { inputs } => {
                apply(core, &inputs);
                with_machine_heap(|| _ = core.saved_platform());
                GuestResponse::Done
            }
            GuestRequest::ExportState { inputs, max_bytes } => {
                apply(core, &inputs);
                with_machine_heap(|| _ = core.saved_platform());
                match core.export(self.encoding, max_bytes) {
                    Ok(len) => GuestResponse::Exported { len, heap_bytes: heap::live_bytes() },
                    Err(reason) => GuestResponse::Rejected { reason },
                }
            }
            GuestRequest::Digest { inputs } => {
                apply(core, &inputs);
                GuestResponse::Digest(with_machine_heap(|| core.digest()))
            }
            GuestRequest::Trace(enabled) => {
                core.os_mut().trace(enabled);
                GuestResponse::Done
            }
            GuestRequest::Query { query, used_bytes } => {
                GuestResponse::QueryResult(core.query(&query, used_bytes).into())
            }
            GuestRequest::SingleStep { max_instructions, stops } => {
                GuestResponse::Stepped(with_machine_heap(|| core.single_step(max_instructions, &stops)))
            }
            GuestRequest::RecentOutput => GuestResponse::RecentOutput(core.os().recent_output().into()),
            GuestRequest::Unsupported => GuestResponse::Unsupported(core.os().report().features()),
        };
        Ok(Some(Release::Respond(response, self.index)))
    }

    /// Creates or resumes the machine. The error is a message for the user.
    fn start(&self, request: GuestRequest, root: MappedRootImage, host: &Cpu) -> Result<GuestResponse, String> {
        match request {
            GuestRequest::Create { config, cpu, choice } => {
                let cpu = match (cpu, &choice.limit) {
                    (Some(bytes), _) => Cpu::decode(&bytes),
                    (None, Some(limit)) => Some(host.limited_to(limit).as_model(choice.model)),
                    (None, None) => Some(host.as_model(choice.model)),
                };
                let cpu = cpu.ok_or("unsupported CPU description in the snapshot; create the snapshot again")?;
                self.confine_for(&cpu, host)?;
                with_machine_heap(|| {
                    // Clone these so that they live in the machine's heap.
                    let (libos_config, _) = config.clone().into_parts(Arc::new(root));
                    self.mailbox.set(Word::Cpus, libos_config.cpus);
                    Core::new(libos_config, cpu.clone()).map(|core| heap::set_root(Box::leak(Box::new(core))))
                })?;
                Ok(GuestResponse::Created { cpu: cpu.encode() })
            }
            GuestRequest::Resume | GuestRequest::ResumeCopy => {
                let core = heap::root::<Core>().ok_or(CORRUPT)?;
                self.confine_for(core.cpu(), host)?;
                if matches!(request, GuestRequest::ResumeCopy) {
                    with_machine_heap(|| core.saved_platform().mark_memory_in_original());
                }
                let heap_bytes = heap::high_water_mark();
                let private = with_machine_heap(|| core.saved_platform().resume(self.snapshot != 0));
                let cow = private.map(|private| CowBounds { private, heap_bytes });
                self.mailbox.set(Word::Cpus, core.cpu_count());
                let clock = core.clock();
                Ok(GuestResponse::Resumed {
                    cow,
                    steps: core.steps(),
                    clock: (clock.base_icount, clock.base, clock.rate),
                    console_space: core.os_mut().console_input_space() as u64,
                })
            }
            GuestRequest::ImportState { len } => {
                self.confine_for(host, host)?;
                heap::map_allocated_pages(memory::file());
                let mut result = Ok(());
                let encoding = self.encoding;
                self.mailbox
                    .with_state(len as usize, |state| result = Core::import(encoding, state, || Arc::new(root)));
                result.map(|()| GuestResponse::Done)
            }
            GuestRequest::Continue => {
                let core = heap::root::<Core>().ok_or(CORRUPT)?;
                self.confine_for(core.cpu(), host)?;
                self.mailbox.set(Word::Cpus, core.cpu_count());
                Ok(GuestResponse::Done)
            }
            _ => Err("received a request before the machine was created".into()),
        }
    }

    /// Checks that the host supports the guest's CPU, and sandboxes this process for it.
    fn confine_for(&self, cpu: &Cpu, host: &Cpu) -> Result<(), String> {
        let missing = host.features().missing_for_level_2();
        if !missing.is_empty() {
            return Err(format!(
                "the host CPU lacks features of x86-64-v2, which native workloads need: {}; \
                 if this host is a VM, set its CPU type to \"x86-64-v2-AES\" or \"host\"",
                missing.join(", ")
            ));
        }
        let differences = cpu.differences(host);
        if !differences.is_empty() {
            return Err(format!(
                "the host CPU lacks features that the workload uses: {}; \
                 use CPUs from the same vendor on both hosts, and a --cpu model that both support \
                 (x86-64-v3, x86-64-v2), or start the workload on the host with the fewest features; \
                 if this host is a VM, set its CPU type to \"host\"",
                differences.join(", ")
            ));
        }
        vectors::limit_components(cpu.components());
        self.mailbox.set(Word::Components, cpu.components() as u32);
        enter_sandbox()
    }
}

fn with_context(context: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{context}: {error}")
}

/// Maps the heap and the stubs at their fixed addresses, and the write log.
fn map_memory(file: &std::fs::File) -> Result<(), String> {
    heap::map(file).map_err(with_context("cannot map the library OS heap"))?;
    tracking::open_log(file).map_err(with_context("cannot map the write log"))?;
    platform::map_stubs().map_err(with_context("cannot map the syscall stubs"))
}

fn enter_sandbox() -> Result<(), String> {
    enter::install_context().map_err(with_context("cannot map the context of a worker"))?;
    sandbox::confine().map_err(with_context("cannot sandbox the guest process"))
}
