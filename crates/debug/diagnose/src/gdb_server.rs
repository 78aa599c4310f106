//! `pollux debug gdb`: serves the gdb remote protocol, with reverse execution, for a RISC-V machine.

use crate::views::{self, View};
use crate::{Options, gdb_native, unsupported};
use anyhow::{Context, Result, ensure};
use clap::{Args, Parser};
use gdbstub::common::Signal;
use gdbstub::conn::ConnectionExt;
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{DisconnectReason, GdbStub, MultiThreadStopReason};
use pollux_api::ByteSize;
use pollux_api::describe;
use pollux_api::spec::{Engine, MachineKind};
use pollux_machine::Machine;
use pollux_observer::hart::TaskLayout;
use pollux_observer::{Kernel, KernelInfo, MemoryView, Record, Registers, SnapshotView};
use pollux_replay::gdb::{GdbTarget, GuestInfo};
use pollux_replay::{SeekError, Timeline};
use pollux_types::Icount;
use pollux_vmm::recording::{self, RecordingReader};
use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often a long `monitor` command prints progress, so that gdb does not time out.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub struct GdbArgs {
    /// A recording, a snapshot's machine file, or a running workload. A VM is copied and keeps running; for a native
    /// workload the host's gdb is attached
    target: PathBuf,
    /// Start at this instant [default: the start of the recording]
    #[arg(long, value_name = "ICOUNT")]
    at: Option<u64>,
    /// The loopback address for gdb; port 0 picks a free port [default: 127.0.0.1:1234]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Memory for intermediate snapshots, which speed up going backwards
    #[arg(long, value_name = "SIZE", default_value = "2G")]
    memory: ByteSize,
    /// The execution engine [default: jit, where the host supports it]
    #[arg(long)]
    engine: Option<Engine>,
    /// For a native workload: arguments for gdb, such as -batch -ex bt
    #[arg(last = true)]
    gdb_args: Vec<OsString>,
}

pub(crate) fn run(args: &GdbArgs, options: &Options) -> Result<u8> {
    let unsupported_error = |cause: &str| unsupported(format!("cannot debug {}: {cause}", args.target.display()));
    let workload = options.target(&args.target, false)?;
    let status = workload.as_ref().map(|workload| workload.status()).transpose()?;
    if let Some(status) = status.filter(|status| status.kind == MachineKind::Native) {
        ensure!(
            args.at.is_none() && args.listen.is_none() && args.engine.is_none(),
            unsupported_error("--at, --listen and --engine do not apply to a native workload")
        );
        return gdb_native::attach(&status, &args.gdb_args, &options.client);
    }
    ensure!(args.gdb_args.is_empty(), unsupported_error("arguments for gdb need a running native workload"));
    let listen = args.listen.as_deref().unwrap_or("127.0.0.1:1234");
    let listener = TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
    let address = listener.local_addr()?;
    ensure!(
        address.ip().is_loopback(),
        unsupported(format!("cannot listen on {listen}: the gdb protocol has no authentication"))
            .hint("listen on 127.0.0.1 and forward the port with ssh")
    );
    let mut timeline = match &workload {
        Some(workload) => recording::timeline_of_workload(workload, args.engine)?,
        None => recording::timeline(&args.target, args.memory.0, args.engine)?,
    };
    if args.at.is_some() {
        recording::seek_to(&mut timeline, args.at)?;
    }
    let mut target = GdbTarget::new(timeline, Box::new(LinuxGuest::default()));
    loop {
        let icount = target.timeline().icount();
        // Ignore write errors, because the reader may have closed the pipe.
        let _ = writeln!(io::stderr(), "at icount {icount}; waiting for: gdb-multiarch -ex 'target remote {address}'");
        let (stream, _) = listener.accept()?;
        let result = GdbStub::new(stream).run_blocking::<EventLoop>(&mut target);
        target.reset();
        match result {
            Ok(DisconnectReason::Kill) => return Ok(0),
            Ok(_) => {}
            Err(error) if error.is_target_error() => return Err(anyhow::anyhow!("{error}")),
            // A broken connection does not affect the recording, so wait for the next client.
            Err(error) => tracing::warn!("gdb has disconnected: {error}"),
        }
    }
}

enum EventLoop {}

impl BlockingEventLoop for EventLoop {
    type Target = GdbTarget<RecordingReader>;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut GdbTarget<RecordingReader>,
        conn: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<SeekError<anyhow::Error>, io::Error>> {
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

    fn on_interrupt(_: &mut GdbTarget<RecordingReader>) -> Result<Option<Self::StopReason>, SeekError<anyhow::Error>> {
        Ok(Some(MultiThreadStopReason::Signal(Signal::SIGINT)))
    }
}

/// `monitor` commands.
#[derive(Parser)]
#[command(name = "monitor", disable_help_flag = true)]
enum Monitor {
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
                let (started, mut last_print) = (Instant::now(), Instant::now());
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
