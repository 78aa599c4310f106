//! `pollux debug gdb`: serves the gdb remote protocol, with reverse execution.

use crate::gdb_native::NativeTarget;
use crate::native_replay::{self, NativeTimeline};
use crate::views::{self, View};
use crate::{DEFAULT_MEMORY, Options, VM_FLAGS, unsupported};
use anyhow::{Context, Result, ensure};
use clap::{Args, Parser};
use gdbstub::arch::Arch;
use gdbstub::common::Signal;
use gdbstub::conn::ConnectionExt;
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{DisconnectReason, GdbStub, MultiThreadStopReason};
use gdbstub::target::Target;
use pollux_api::ByteSize;
use pollux_api::describe;
use pollux_api::spec::{Engine, MachineKind};
use pollux_machine::Machine;
use pollux_observer::hart::TaskLayout;
use pollux_observer::{Kernel, KernelInfo, MemoryView, Record, Registers, SnapshotView};
use pollux_replay::Timeline;
use pollux_replay::gdb::{GdbTarget, GuestInfo};
use pollux_replica::history::recording::{self, RecordingReader};
use pollux_types::Icount;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often a long `monitor` command prints progress, so that gdb does not time out.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub struct GdbArgs {
    /// A recording, a snapshot's machine file, or a running workload, which is copied and keeps running
    target: PathBuf,
    /// Start at this instant [default: the start of the recording]
    #[arg(long, value_name = "ICOUNT")]
    at: Option<u64>,
    /// The loopback address for gdb; port 0 picks a free port [default: 127.0.0.1:1234]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Memory for intermediate snapshots, which speed up going backwards in a VM [default: 2G]
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// The execution engine [default: jit, where the host supports it]
    #[arg(long)]
    engine: Option<Engine>,
    /// The process of a native workload [default: 1]
    #[arg(long)]
    pid: Option<u32>,
}

pub(crate) fn run(args: &GdbArgs, options: &Options) -> Result<u8> {
    let unsupported_error = |cause: &str| unsupported(format!("cannot debug {}: {cause}", args.target.display()));
    let workload = options.target(&args.target, false)?;
    let is_native = match &workload {
        Some(workload) => workload.status()?.kind == MachineKind::Native,
        None => native_replay::is_native(&args.target),
    };
    ensure!(!is_native || (args.memory.is_none() && args.engine.is_none()), unsupported_error(VM_FLAGS));
    ensure!(is_native || args.pid.is_none(), unsupported_error("--pid applies only to a native workload"));
    let listen = args.listen.as_deref().unwrap_or("127.0.0.1:1234");
    let listener = TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
    let address = listener.local_addr()?;
    ensure!(
        address.ip().is_loopback(),
        unsupported(format!("cannot listen on {listen}: the gdb protocol has no authentication"))
            .hint("listen on 127.0.0.1 and forward the port with ssh")
    );
    if is_native {
        let mut timeline = match &workload {
            Some(workload) => NativeTimeline::of_machine(recording::copy_machine(workload)?),
            None => NativeTimeline::open(&args.target)?,
        };
        timeline.go_to(args.at.or(Some(timeline.start_icount)))?;
        return serve(&listener, NativeTarget::new(timeline, args.pid.unwrap_or(1))?);
    }
    let mut timeline = match &workload {
        Some(workload) => recording::timeline_of_workload(workload, args.engine)?,
        None => recording::timeline(&args.target, args.memory.unwrap_or(DEFAULT_MEMORY).0, args.engine)?,
    };
    if args.at.is_some() {
        recording::seek_to(&mut timeline, args.at)?;
    }
    serve(&listener, GdbTarget::new(timeline, Box::new(LinuxGuest::default())))
}

/// A gdb target of any kind of machine.
pub(crate) trait Resumable:
    Target<Arch: Arch<Usize = u64>, Error: std::fmt::Display + Into<anyhow::Error>>
{
    fn icount(&mut self) -> u64;
    /// Forgets the breakpoints of a client that has left.
    fn reset(&mut self);
    /// Moves as gdb has requested. Returns `None` if `should_continue` has interrupted that.
    fn run(
        &mut self,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<Option<MultiThreadStopReason<u64>>, Self::Error>;
}

impl Resumable for GdbTarget<RecordingReader> {
    fn icount(&mut self) -> u64 {
        self.timeline().icount().0
    }

    fn reset(&mut self) {
        self.reset();
    }

    fn run(
        &mut self,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<Option<MultiThreadStopReason<u64>>, Self::Error> {
        self.run(should_continue)
    }
}

/// Serves one client after another, until one kills the target.
fn serve<T: Resumable>(listener: &TcpListener, mut target: T) -> Result<u8> {
    let address = listener.local_addr()?;
    loop {
        let icount = target.icount();
        // Ignore write errors, because the reader may have closed the pipe.
        let _ = writeln!(io::stderr(), "at icount {icount}; waiting for: gdb-multiarch -ex 'target remote {address}'");
        let (stream, _) = listener.accept()?;
        let result = GdbStub::new(stream).run_blocking::<EventLoop<T>>(&mut target);
        target.reset();
        match result {
            Ok(DisconnectReason::Kill) => return Ok(0),
            Ok(_) => {}
            Err(error) if error.is_target_error() => {
                let cause = error.into_target_error().expect("the guard has checked the kind");
                return Err(cause.into());
            }
            // A broken connection does not affect the recording, so wait for the next client.
            Err(error) => tracing::warn!("gdb has disconnected: {error}"),
        }
    }
}

struct EventLoop<T>(std::marker::PhantomData<T>);

impl<T: Resumable> BlockingEventLoop for EventLoop<T> {
    type Target = T;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut T,
        conn: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<T::Error, io::Error>> {
        let mut connection_error = None;
        let mut should_continue = || match ConnectionExt::peek(conn) {
            Ok(byte) => byte.is_none(),
            Err(error) => {
                connection_error = Some(error);
                false
            }
        };
        let reason = target.run(&mut should_continue).map_err(WaitForStopReasonError::Target)?;
        match (reason, connection_error) {
            (Some(reason), _) => Ok(Event::TargetStopped(reason)),
            (None, Some(error)) => Err(WaitForStopReasonError::Connection(error)),
            (None, None) => {
                ConnectionExt::read(conn).map(Event::IncomingData).map_err(WaitForStopReasonError::Connection)
            }
        }
    }

    fn on_interrupt(_: &mut T) -> Result<Option<Self::StopReason>, T::Error> {
        Ok(Some(MultiThreadStopReason::Signal(Signal::SIGINT)))
    }
}

/// `monitor` commands.
#[derive(Parser)]
#[command(name = "monitor", disable_help_flag = true)]
pub(crate) enum Monitor {
    /// Show the icount and the guest's clock
    Where,
    /// Go to an instant of the recording
    Go {
        /// Steps since boot
        icount: u64,
    },
    #[command(flatten)]
    View(View),
}

/// Caches the kernel's symbols and types, once the guest has booted.
#[derive(Default)]
struct LinuxGuest {
    kernel_info: Option<Rc<KernelInfo>>,
}

impl LinuxGuest {
    fn kernel<'a>(&mut self, memory_view: &'a dyn MemoryView) -> Option<Kernel<'a>> {
        if self.kernel_info.is_none() {
            self.kernel_info = Kernel::open(memory_view).ok().map(|kernel| kernel.info());
        }
        self.kernel_info.as_ref().map(|kernel_info| kernel_info.open_at(memory_view))
    }

    fn run_monitor_command(
        timeline: &mut Timeline<RecordingReader>,
        command: &str,
        print: &mut dyn FnMut(&str),
    ) -> Result<String> {
        let args = std::iter::once("monitor").chain(command.split_whitespace());
        match Monitor::try_parse_from(args) {
            Ok(Monitor::Where) => Ok(describe_instant(timeline)),
            Ok(Monitor::Go { icount }) => {
                let started = Instant::now();
                let mut last_print = Instant::now();
                timeline.seek_while(Icount(icount), &mut || {
                    if last_print.elapsed() > PROGRESS_INTERVAL {
                        print(".");
                        last_print = Instant::now();
                    }
                    true
                })?;
                if started.elapsed() > PROGRESS_INTERVAL {
                    print("\n");
                }
                Ok(format!(
                    "{}gdb still caches the old registers: run `flushregs`, or step\n",
                    describe_instant(timeline)
                ))
            }
            // gdb clients are not authenticated, so they must not write files on the host.
            Ok(Monitor::View(View::Core { .. } | View::Symbols { .. })) => {
                Ok("use `pollux observe` to write files\n".into())
            }
            Ok(Monitor::View(view)) => {
                let mut text = Vec::new();
                let memory_view = SnapshotView::new(timeline.machine());
                views::write(&Kernel::open(&memory_view)?, Default::default(), &view, false, &mut text)?;
                Ok(String::from_utf8_lossy(&text).into_owned())
            }
            Err(usage) => Ok(usage.to_string()),
        }
    }
}

fn describe_instant(timeline: &mut Timeline<RecordingReader>) -> String {
    let machine = timeline.machine();
    let seconds = machine.time().0 as f64 / 1e9;
    format!("icount {}, {seconds:.6} s on the guest's clock\n", machine.icount())
}

impl GuestInfo<RecordingReader> for LinuxGuest {
    fn command(&mut self, timeline: &mut Timeline<RecordingReader>, command: &str, print: &mut dyn FnMut(&str)) {
        let response = Self::run_monitor_command(timeline, command, print);
        print(&response.unwrap_or_else(|error| format!("{}\n", describe(&error))));
    }

    fn harts(&mut self, timeline: &mut Timeline<RecordingReader>) -> Vec<String> {
        let memory_view = SnapshotView::new(timeline.machine());
        let tasks = self.kernel(&memory_view).and_then(|kernel| kernel.task_layout());
        memory_view.harts().iter().map(|hart| describe_hart(tasks, &memory_view, hart)).collect()
    }

    fn tasks(&mut self, timeline: &mut Timeline<RecordingReader>) -> Vec<(usize, String)> {
        let memory_view = SnapshotView::new(timeline.machine());
        let Some(kernel) = self.kernel(&memory_view) else { return Vec::new() };
        let threads = kernel.thread_group_leaders().into_iter().flat_map(|leader| kernel.threads(&leader));
        let describe_task = |task: Record<'_>| {
            kernel.saved_registers(&task)?;
            let comm = views::sanitize(&task.read_string("comm").unwrap_or_default());
            let top_frame =
                kernel.stack(&task).into_iter().next().map_or_else(String::new, |frame| format!(", {frame}"));
            let tid = task.read_u64("pid")? as usize;
            Some((tid, format!("{comm} ({tid}){top_frame}")))
        };
        threads.filter_map(describe_task).collect()
    }

    fn task(&mut self, timeline: &mut Timeline<RecordingReader>, tid: usize) -> Option<Registers> {
        let memory_view = SnapshotView::new(timeline.machine());
        let kernel = self.kernel(&memory_view)?;
        let leaders = kernel.thread_group_leaders();
        let mut threads = leaders.iter().flat_map(|leader| kernel.threads(leader));
        let task = threads.find(|task| task.read_u64("pid") == Some(tid as u64))?;
        kernel.saved_registers(&task)
    }
}

/// Describes a hart's current task and privilege mode.
pub(crate) fn describe_hart(tasks: Option<TaskLayout>, memory_view: &dyn MemoryView, hart: &Registers) -> String {
    let mode = match hart.get("mode") {
        Some(0) => "user",
        Some(1) => "kernel",
        _ => "firmware",
    };
    match tasks.and_then(|tasks| tasks.current_task(memory_view, hart)) {
        Some(task) if task.pid == 0 => format!("idle, {mode}"),
        Some(task) => format!("{} ({}), {mode}", views::sanitize(&task.comm), task.tid),
        None => mode.into(),
    }
}
