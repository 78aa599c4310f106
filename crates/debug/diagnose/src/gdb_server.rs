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
use pollux_observer::hart::Tasks;
use pollux_observer::{Facts, Frozen, Kernel, Look, Record, Registers};
use pollux_replay::gdb::{Answers, Debugged};
use pollux_replay::{Timeline, TravelError};
use pollux_types::Icount;
use pollux_vmm::recording::{self, Log};
use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often gdb hears that a command is still at work.
const SAY_EVERY: Duration = Duration::from_millis(500);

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
    let refuse = |cause: &str| unsupported(format!("cannot debug {}: {cause}", args.target.display()));
    let workload = options.target(&args.target, false)?;
    let status = workload.as_ref().map(|workload| workload.status()).transpose()?;
    if let Some(status) = status.filter(|status| status.kind == MachineKind::Native) {
        ensure!(
            args.at.is_none() && args.listen.is_none() && args.engine.is_none(),
            refuse("--at, --listen and --engine do not apply to a native workload")
        );
        return gdb_native::attach(&status, &args.gdb_args, &options.client);
    }
    ensure!(args.gdb_args.is_empty(), refuse("arguments for gdb need a running native workload"));
    let listen = args.listen.as_deref().unwrap_or("127.0.0.1:1234");
    let listener = TcpListener::bind(listen).with_context(|| format!("cannot listen at {listen}"))?;
    let address = listener.local_addr()?;
    ensure!(
        address.ip().is_loopback(),
        unsupported(format!("cannot listen at {listen}: the gdb protocol has no authentication"))
            .hint("listen on 127.0.0.1 and forward the port with ssh")
    );
    let mut timeline = match &workload {
        Some(workload) => recording::instant_of(workload, args.engine)?,
        None => recording::timeline(&args.target, args.memory.0, args.engine)?,
    };
    if args.at.is_some() {
        recording::go_to(&mut timeline, args.at)?;
    }
    let mut debugged = Debugged::new(timeline, Box::new(Guide::default()));
    loop {
        let icount = debugged.timeline().icount();
        // The reader may have closed the pipe.
        let _ = writeln!(
            io::stderr(),
            "at icount {icount}; waiting for: gdb-multiarch -ex 'target remote {address}'"
        );
        let (stream, _) = listener.accept()?;
        let ended = GdbStub::new(stream).run_blocking::<EventLoop>(&mut debugged);
        debugged.forget();
        match ended {
            Ok(DisconnectReason::Kill) => return Ok(0),
            Ok(_) => {}
            Err(error) if error.is_target_error() => return Err(anyhow::anyhow!("{error}")),
            // The debugger died, or is none; the recording is as good as ever.
            Err(error) => tracing::warn!("gdb has disconnected: {error}"),
        }
    }
}

enum EventLoop {}

impl BlockingEventLoop for EventLoop {
    type Target = Debugged<Log>;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut Debugged<Log>,
        conn: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<TravelError<anyhow::Error>, io::Error>> {
        let mut fault = None;
        let mut goes_on = || match ConnectionExt::peek(conn) {
            Ok(said) => said.is_none(),
            Err(error) => {
                fault = Some(error);
                false
            }
        };
        let reason = target.run(&mut goes_on).map_err(WaitForStopReasonError::Target)?;
        match (reason, fault) {
            (Some(reason), _) => Ok(Event::TargetStopped(reason)),
            (None, Some(error)) => Err(WaitForStopReasonError::Connection(error)),
            (None, None) => {
                ConnectionExt::read(conn).map(Event::IncomingData).map_err(WaitForStopReasonError::Connection)
            }
        }
    }

    fn on_interrupt(_: &mut Debugged<Log>) -> Result<Option<Self::StopReason>, TravelError<anyhow::Error>> {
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

/// Knows the guest's kernel, once it has begun.
#[derive(Default)]
struct Guide {
    facts: Option<Rc<Facts>>,
}

impl Guide {
    fn kernel<'a>(&mut self, look: &'a dyn Look) -> Option<Kernel<'a>> {
        if self.facts.is_none() {
            self.facts = Kernel::open(look).ok().map(|kernel| kernel.facts());
        }
        self.facts.as_ref().map(|facts| facts.at(look))
    }

    fn answer(timeline: &mut Timeline<Log>, command: &str, say: &mut dyn FnMut(&str)) -> Result<String> {
        let words = std::iter::once("monitor").chain(command.split_whitespace());
        match Monitor::try_parse_from(words) {
            Ok(Monitor::Where) => Ok(place(timeline)),
            Ok(Monitor::Go { icount }) => {
                let (begun, mut said) = (Instant::now(), Instant::now());
                timeline.go_to_while(Icount(icount), &mut || {
                    if said.elapsed() > SAY_EVERY {
                        say(".");
                        said = Instant::now();
                    }
                    true
                })?;
                if begun.elapsed() > SAY_EVERY {
                    say("\n");
                }
                Ok(format!(
                    "{}gdb still caches the old registers: run `flushregs`, or step\n",
                    place(timeline)
                ))
            }
            // Clients of the port are not authenticated.
            Ok(Monitor::View(View::Core { .. } | View::Symbols { .. })) => {
                Ok("use `pollux observe` to write files\n".into())
            }
            Ok(Monitor::View(view)) => {
                let mut text = Vec::new();
                let look = Frozen::new(timeline.machine());
                views::write(&Kernel::open(&look)?, &view, false, &mut text)?;
                Ok(String::from_utf8_lossy(&text).into_owned())
            }
            Err(usage) => Ok(usage.to_string()),
        }
    }
}

fn place(timeline: &mut Timeline<Log>) -> String {
    let machine = timeline.machine();
    let seconds = machine.time().0 as f64 / 1e9;
    format!("icount {}, {seconds:.6} s on the guest's clock\n", machine.icount())
}

impl Answers<Log> for Guide {
    fn command(&mut self, timeline: &mut Timeline<Log>, command: &str, say: &mut dyn FnMut(&str)) {
        let answer = Self::answer(timeline, command, say);
        say(&answer.unwrap_or_else(|error| format!("{}\n", describe(&error))));
    }

    fn harts(&mut self, timeline: &mut Timeline<Log>) -> Vec<String> {
        let look = Frozen::new(timeline.machine());
        let tasks = self.kernel(&look).and_then(|kernel| kernel.tasks());
        look.harts().iter().map(|hart| at_work(tasks, &look, hart)).collect()
    }

    fn tasks(&mut self, timeline: &mut Timeline<Log>) -> Vec<(usize, String)> {
        let look = Frozen::new(timeline.machine());
        let Some(kernel) = self.kernel(&look) else { return Vec::new() };
        let threads = kernel.leaders().into_iter().flat_map(|leader| kernel.threads(&leader));
        let words = |task: Record<'_>| {
            kernel.standing(&task)?;
            let comm = views::plain(&task.text("comm").unwrap_or_default());
            let at =
                kernel.stack(&task).into_iter().next().map_or_else(String::new, |place| format!(", {place}"));
            let number = task.num("pid")? as usize;
            Some((number, format!("{comm} ({number}){at}")))
        };
        threads.filter_map(words).collect()
    }

    fn task(&mut self, timeline: &mut Timeline<Log>, number: usize) -> Option<Registers> {
        let look = Frozen::new(timeline.machine());
        let kernel = self.kernel(&look)?;
        let leaders = kernel.leaders();
        let mut threads = leaders.iter().flat_map(|leader| kernel.threads(leader));
        let task = threads.find(|task| task.num("pid") == Some(number as u64))?;
        kernel.standing(&task)
    }
}

/// What a hart is at.
pub(crate) fn at_work(tasks: Option<Tasks>, look: &dyn Look, hart: &Registers) -> String {
    let mode = match hart.get("mode") {
        Some(0) => "user",
        Some(1) => "kernel",
        _ => "firmware",
    };
    match tasks.and_then(|tasks| tasks.current(look, hart)) {
        Some(task) if task.pid == 0 => format!("idle, {mode}"),
        Some(task) => format!("{} ({}), {mode}", views::plain(&task.comm), task.tid),
        None => mode.into(),
    }
}
